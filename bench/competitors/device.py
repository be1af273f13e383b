"""The block device under test: its I/O counters, and a RAM disk that emulates a fast device."""

import contextlib
import ctypes
import fcntl
import itertools
import os
import subprocess
import tempfile
import threading
import time
from pathlib import Path

SAMPLE_SECONDS = 0.04
# An idle WAL resumes its segment rewrites after 0.1 s.
QUIET_SECONDS, QUIET_BYTES_MAX, QUIET_TRIES = 0.15, 256 << 10, 20
CLONE_NEWNS, LOOP_CTL_ADD, LOOP_CTL_REMOVE = 0x20000, 0x4C80, 0x4C81


def sysfs(folder):
    """Returns the directory in /sys of the block device of a folder. It does not exist if the folder is not on such a device."""
    number = folder.stat().st_dev
    return Path(f'/sys/dev/block/{os.major(number)}:{os.minor(number)}')


def counters(folder):
    """Returns the bytes written, the bytes read and the busy seconds of the device of a folder, or None without a device."""
    with contextlib.suppress(FileNotFoundError):
        fields = (sysfs(folder) / 'stat').read_text().split()
        return int(fields[6]) * 512, int(fields[2]) * 512, int(fields[9]) / 1000


def whole_disk(folder):
    """Like `sysfs`, but returns the disk instead of a partition, because only the disk has a queue and counts flushes."""
    path = sysfs(folder).resolve()
    return path.parent if (path / 'partition').exists() else path


def flushes(folder):
    """Returns the number of cache flushes that the disk of a folder has completed, or None if it does not count them."""
    with contextlib.suppress(FileNotFoundError, IndexError):
        return int((whole_disk(folder) / 'stat').read_text().split()[15])


def needs_flushes(folder):
    """Whether a write is only durable after a flush. That is so if the disk has a volatile cache that writes cannot bypass (FUA)."""
    with contextlib.suppress(FileNotFoundError):
        def setting(name):
            return (whole_disk(folder) / 'queue' / name).read_text().strip()

        # A virtual device, such as one of LVM, passes flushes on without counting them.
        return setting('write_cache') == 'write back' and setting('fua') == '0' and bool(flushes(folder))
    return False


def wait_until_quiet(folder):
    """Waits until the device is idle, so that the I/O of one round does not affect the next."""
    os.sync()

    def io_bytes():
        return sum((counters(folder) or ())[:2])

    for _ in range(QUIET_TRIES):
        before = io_bytes()
        time.sleep(QUIET_SECONDS)
        if io_bytes() - before <= QUIET_BYTES_MAX:
            return


@contextlib.contextmanager
def sampled(folder, samples, read=counters):
    """Periodically appends the time and the device counters to `samples`, so that all systems are measured the same way."""
    def sample():
        while not ended.wait(SAMPLE_SECONDS) and (now := read(folder)):
            samples.append((time.time(), *now))

    ended = threading.Event()
    threading.Thread(target=sample, daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def usage(samples, measured, payload):
    """Returns the device statistics for the measured interval of a round, or nothing if it has too few samples."""
    begin = measured.get('started_ms', 0) / 1000
    inside = [sample for sample in samples if begin <= sample[0] <= begin + measured['seconds']]
    if len(inside) < 2 or not measured['records']:
        return {}
    seconds, written, read, busy = (last - first for first, last in zip(inside[0], inside[-1]))
    payloads = measured['records_per_s'] * seconds * payload
    return dict(disk_bytes_per_payload_byte=written / payloads, disk_read_bytes_per_payload_byte=read / payloads,
                disk_busy_percent=min(100, 100 * busy / seconds), written_gb_per_day=written / seconds * 86400 / 1e9)


def run(*command):
    ended = subprocess.run(list(map(str, command)), capture_output=True, text=True)
    if ended.returncode:
        raise OSError(f'`{" ".join(ended.args)}` has failed: {ended.stderr.strip()}')


@contextlib.contextmanager
def new_loop_device():
    """Creates a new loop device, because the settings of the RAM disk would persist on an existing one."""
    with open('/dev/loop-control', 'rb') as control:
        for number in itertools.count(1000):
            with contextlib.suppress(FileExistsError):
                fcntl.ioctl(control, LOOP_CTL_ADD, number)
                break
        try:
            yield f'loop{number}'
        finally:
            # The kernel closes the files of killed processes a little later.
            for _ in range(300):
                with contextlib.suppress(OSError):
                    fcntl.ioctl(control, LOOP_CTL_REMOVE, number)
                    break
                time.sleep(0.1)
            else:
                raise OSError(f'/dev/loop{number} is still in use')


@contextlib.contextmanager
def ram_disk(gib):
    """Yields a directory on a RAM disk (ext4 on a loop device in memory), which emulates an NVMe disk with power-loss protection.

    Only this process and its children see the mounts, so the memory is freed even after SIGKILL."""
    if int(Path('/proc/meminfo').read_text().split('MemAvailable:')[1].split()[0]) >> 20 < gib + 2:
        raise OSError(f'the RAM disk needs {gib + 2} GiB of free memory. Give --fast-device a smaller size')
    if ctypes.CDLL(None).unshare(CLONE_NEWNS):
        raise OSError('the RAM disk needs the right to mount. Run the script as root')
    run('mount', '--make-rprivate', '/')
    with contextlib.ExitStack() as stack:
        name = stack.enter_context(new_loop_device())
        top = Path(tempfile.mkdtemp(prefix='ram-disk-'))
        stack.callback(top.rmdir)
        run('mount', '-t', 'tmpfs', '-o', f'huge=always,size={gib + 1}g', 'ram-disk', top)
        stack.callback(run, 'umount', '--lazy', top)
        run('dd', 'if=/dev/zero', f'of={top}/image', 'bs=4M', f'count={gib * 256}')
        (top / 'files').mkdir()
        try:
            run('losetup', f'/dev/{name}', top / 'image')
            Path(f'/sys/block/{name}/queue/write_cache').write_text('write through')
            run('mkfs.ext4', '-q', '-m0', '-E', 'nodiscard,lazy_itable_init=0,lazy_journal_init=0', f'/dev/{name}')
            run('mount', f'/dev/{name}', top / 'files')
        finally:
            # A mounted device is detached when it is unmounted.
            subprocess.run(['losetup', '--detach', f'/dev/{name}'], capture_output=True)
        yield top / 'files'
