#!/usr/bin/env python3
"""Serves one file through FUSE: an image in memory whose fsync takes a given time.

    slow_disk.py MOUNT_POINT GIB SYNC_MS

A loop device on MOUNT_POINT/image is a disk with a volatile cache and slow flushes. The program needs root, and ends when
MOUNT_POINT is unmounted. The messages are those of <linux/fuse.h>, version 7.31.
"""
import ctypes
import errno
import mmap
import os
import stat
import struct
import sys
import time

LOOKUP, FORGET, GETATTR, OPEN, READ, WRITE, STATFS, RELEASE = 1, 2, 3, 14, 15, 16, 17, 18
FSYNC, FLUSH, INIT, INTERRUPT, BATCH_FORGET = 20, 25, 26, 36, 42
BIG_WRITES, MAX_PAGES, DIRECT_IO = 1 << 5, 1 << 22, 1
ROOT, IMAGE = 1, 2
HEADER, WRITE_HEADER, WRITE_MAX = 40, 40, 1 << 20


def attributes(node, size):
    mode = stat.S_IFDIR | 0o700 if node == ROOT else stat.S_IFREG | 0o600
    return struct.pack('<6Q10I', node, size, size // 512, 0, 0, 0, 0, 0, 0, mode, 1, 0, 0, 0, 4096, 0)


def handle(operation, node, body, image, sync_s):
    """Returns the reply's bytes, or an error number."""
    if operation == WRITE:
        offset, size = struct.unpack_from('<8xQI', body)
        image[offset:offset + size] = body[WRITE_HEADER:WRITE_HEADER + size]
        return struct.pack('<I4x', size)
    if operation == READ:
        offset, size = struct.unpack_from('<8xQI', body)
        return image[offset:offset + size]
    if operation == FSYNC:
        time.sleep(sync_s)
        return b''
    if operation == INIT:
        return struct.pack('<4I2H2IH34x', 7, 31, 0, BIG_WRITES | MAX_PAGES, 16, 12, WRITE_MAX, 1, WRITE_MAX // 4096)
    if operation == LOOKUP:
        found = bytes(body) == b'image\0'
        return struct.pack('<4Q8x', IMAGE, 0, 3600, 3600) + attributes(IMAGE, len(image)) if found else errno.ENOENT
    if operation == GETATTR:
        return struct.pack('<Q8x', 3600) + attributes(node, len(image))
    if operation == OPEN:
        return struct.pack('<QI4x', 0, DIRECT_IO)
    if operation == STATFS:
        return struct.pack('<40x3I28x', 4096, 255, 4096)
    return b'' if operation in (FLUSH, RELEASE) else errno.ENOSYS


def serve(mount_point, gib, sync_ms):
    # Prefault all pages, so that the first write to a page is not slower than later writes.
    image = mmap.mmap(-1, int(gib) << 30, mmap.MAP_PRIVATE | mmap.MAP_POPULATE)
    device = os.open('/dev/fuse', os.O_RDWR)
    options = f'fd={device},rootmode=40000,user_id=0,group_id=0'
    if ctypes.CDLL(None, use_errno=True).mount(b'slow', os.fsencode(mount_point), b'fuse', 0, options.encode()):
        sys.exit(f'error: cannot mount {mount_point}: {os.strerror(ctypes.get_errno())}')
    request = memoryview(bytearray(WRITE_MAX + 4096))
    while True:
        try:
            size = os.readv(device, [request])
        except OSError as error:
            if error.errno == errno.ENODEV:
                return
            raise
        operation, unique, node = struct.unpack_from('<4xIQQ', request)
        if operation not in (FORGET, BATCH_FORGET, INTERRUPT):
            reply = handle(operation, node, request[HEADER:size], image, float(sync_ms) / 1000)
            error, reply = (reply, b'') if isinstance(reply, int) else (0, reply)
            os.writev(device, [struct.pack('<IiQ', 16 + len(reply), -error, unique), reply])


if __name__ == '__main__':
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    serve(*sys.argv[1:])
