"""A FUSE server for a single file whose I/O can be slow or hang. `rig.SlowDisk` puts a loop device on it.

Arguments: the file that stores the bytes, the mount point (a file), and a file with the `DELAYS`, which may change at any time.
The server prints an empty line once it is mounted, and exits when it is unmounted. The messages are those of linux/fuse.h."""

import contextlib
import ctypes
import errno
import os
import stat
import struct
import sys
import time

# The seconds that each flush takes, and those that each read and write takes.
DELAYS = struct.Struct('dd')
FORGET, GETATTR, SETATTR, OPEN, READ, WRITE, RELEASE, FSYNC, FLUSH, INIT, INTERRUPT, BATCH_FORGET = 2, 3, 4, 14, 15, 16, 18, 20, 25, 26, 36, 42
REQUEST, RESPONSE, TRANSFER = struct.Struct('<4xIQ24x'), struct.Struct('<IiQ'), struct.Struct('<8xQI20x')
BIG_WRITES, MAX_PAGES, DIRECT_IO = 1 << 5, 1 << 22, 1
PAGE, TRANSFER_MAX = 4096, 1 << 20


class SlowFile:
    def __init__(self, image, delays):
        self.image, self.delays = os.open(image, os.O_RDWR), os.open(delays, os.O_RDONLY)

    def wait(self, is_flush):
        """Reads the delay repeatedly, so that lowering it also ends the request that is waiting."""
        begun = time.monotonic()
        while (left := begun + DELAYS.unpack(os.pread(self.delays, DELAYS.size, 0))[not is_flush] - time.monotonic()) > 0:
            time.sleep(min(left, 0.02))

    def respond(self, operation, body):
        """The body of the response, or None if the operation is not supported."""
        if operation == INIT:
            return struct.pack('<4I2H2IH34x', 7, 31, 0, BIG_WRITES | MAX_PAGES, 16, 12, TRANSFER_MAX, 1, TRANSFER_MAX // PAGE)
        if operation in (GETATTR, SETATTR):
            valid_seconds, inode, size, links = 3600, 1, os.fstat(self.image).st_size, 1
            return struct.pack('<Q8x3Q36x2I12xI4x', valid_seconds, inode, size, size // 512, stat.S_IFREG | 0o600, links, PAGE)
        if operation == OPEN:
            return struct.pack('<8xI4x', DIRECT_IO)
        if operation in (READ, WRITE):
            offset, length = TRANSFER.unpack_from(body)
            self.wait(is_flush=False)
            if operation == READ:
                return os.pread(self.image, length, offset)
            return struct.pack('<I4x', os.pwrite(self.image, body[TRANSFER.size :][:length], offset))
        if operation == FSYNC:
            self.wait(is_flush=True)
        return b'' if operation in (FSYNC, FLUSH, RELEASE) else None

    def serve(self, path):
        fuse, libc = os.open('/dev/fuse', os.O_RDWR), ctypes.CDLL(None, use_errno=True)
        if libc.mount(b'slow', path.encode(), b'fuse', 0, f'fd={fuse},rootmode={stat.S_IFREG:o},user_id=0,group_id=0'.encode()):
            raise OSError(ctypes.get_errno(), 'cannot mount a FUSE file', path)
        print(flush=True)
        buffer = memoryview(bytearray(TRANSFER_MAX + PAGE))
        while True:
            try:
                request = buffer[: os.readv(fuse, [buffer])]
            except OSError as error:
                if error.errno == errno.ENODEV:
                    return
                raise
            operation, number = REQUEST.unpack_from(request)
            if operation not in (FORGET, BATCH_FORGET, INTERRUPT):
                body = self.respond(operation, request[REQUEST.size :])
                code, body = (-errno.ENOSYS, b'') if body is None else (0, body)
                with contextlib.suppress(FileNotFoundError):  # the request was aborted
                    os.write(fuse, RESPONSE.pack(RESPONSE.size + len(body), code, number) + body)


if __name__ == '__main__':
    image, path, delays = sys.argv[1:]
    SlowFile(image, delays).serve(path)
