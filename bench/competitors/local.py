#!/usr/bin/env python3
"""Benchmarks Tidelog's LocalLog and raft-engine in interleaved rounds on one disk: appends, and the recovery of a large log.

  bench/competitors/local.py --dir /mnt/disk

README.md in this directory describes how each system is run."""

import argparse
import os
import shutil
import sys
from pathlib import Path
from statistics import median

sys.dont_write_bytecode = True
from compare import FREE_BYTES_MIN, build_drivers, run
from entries import entry, run_interleaved, table
from systems import Cell, Failure, SystemRun, embedded

# A large log must be written within this time.
FILL_SECONDS_MAX = 3600


def appends(options, groups, writers):
    # Each system is a driver and its number of threads.
    systems = {'local-log-futures': ('local-log-futures', 1), 'local-log-threads': ('local-log', writers), 'raft-engine': ('raft-engine', writers)}
    if writers > 1:
        systems |= {'local-log-batched': ('local-log', 1), 'raft-engine-batched': ('raft-engine', 1)}
    cell = Cell('append', 1, writers, options.payload, groups)

    def variant(driver, threads):
        return embedded, options.drivers, driver, f'threads={threads}', f'groups={groups}'

    entries = {name: entry(options, cell, name, [variant(*system)]) for name, system in systems.items()}
    run_interleaved(options, list(entries.values()))
    print(table(f'{groups} group(s), W={writers}', list(entries.values()), entries['raft-engine']), flush=True)


def recovery(options, groups):
    def drive(system_run, driver):
        return system_run.result(*system_run.driver(driver, dir='data', threads=1, groups=groups, mib=options.open_mib))

    print(f'\n| Opening {options.open_mib} MiB in {groups} group(s) | Seconds | Lowest to highest |\n' + '|---' * 3 + '|')
    for name in 'local-log', 'raft-engine':
        with SystemRun(options, Cell('append', 1, 1, options.payload, groups), 0, FILL_SECONDS_MAX) as system_run:
            drive(system_run, f'{name}-fill')
            times = []
            for _ in range(options.rounds):
                drop_page_cache(system_run.dir / 'data')
                times.append(drive(system_run, f'{name}-open')['seconds'])
        print(f'| {name} | {median(times):.3f} | {min(times):.3f} to {max(times):.3f} |', flush=True)


def drop_page_cache(folder):
    """Evicts the files from the page cache, as a reboot would."""
    os.sync()
    for path in filter(Path.is_file, folder.iterdir()):
        with open(path, 'rb') as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def arguments():
    def positive(text):
        if int(text) < 1:
            raise ValueError
        return int(text)

    def numbers(text):
        return [positive(word) for word in text.split(',') if word]

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)

    def add(flag, parse, default, text):
        return parser.add_argument(flag, type=parse, default=default, help=text + ' (default: %(default)s)')

    parser.add_argument('--dir', required=True, type=lambda text: Path(text).resolve(), help='on the disk to measure')
    add('--groups', numbers, '1,1000', 'Raft groups')
    add('--writers', numbers, '1,16,256', 'each has one record in flight; an empty list leaves the appends out')
    add('--payload', positive, 1024, 'in bytes')
    add('--rounds', positive, 5, 'turns of each system')
    add('--seconds', float, 1.5, 'of a round')
    add('--warmup', float, 0.3, 'the least seconds before each round')
    add('--settle', float, 60, 'the most seconds that a trial waits for the reuse of a segment, which sets the warm-up')
    add('--longest', float, 10, 'seconds up to which a round of small batches is lengthened, so that it fills a segment')
    parser.set_defaults(fewer=[])
    add('--open-mib', int, 10240, 'the payload of the log that is opened; 0 leaves the opening out')
    parser.add_argument('--drivers', type=lambda text: Path(text).resolve(), help='a program to use instead of building the drivers')
    return parser.parse_args()


def compare(options):
    needed = FREE_BYTES_MIN + (options.open_mib << 20) * (options.payload + 128) // options.payload
    if shutil.disk_usage(options.dir).free < needed:
        raise Failure(f'{options.dir} has less than {needed >> 30} GiB free')
    options.drivers = options.drivers or build_drivers()
    for groups in options.groups:
        for writers in options.writers:
            appends(options, groups, writers)
        if options.open_mib > 0:
            recovery(options, groups)


if __name__ == '__main__':
    run(compare, arguments())
