#!/usr/bin/env python3
"""Lets Tidelog's LocalLog and raft-engine take turns on one disk, and prints tables: appends, and the opening of a large log.

  bench/rivals/local.py --dir /mnt/disk

README.md, beside this script, says how each system is run."""

import argparse, os, random, shutil, signal, sys
from pathlib import Path
from statistics import median

sys.dont_write_bytecode = True
from compare import FREE_BYTES_MIN, OTHER_CORES_MAX, SIGNALS, Cell, Failure, Turn, build, interrupted

# A large log must be written within this time.
FILL_SECONDS_MAX = 3600


def appends(options, groups, writers):
    # Each system is a driver and its number of threads.
    systems = {'local-log-futures': ('local-log-futures', 1), 'local-log-threads': ('local-log', writers), 'raft-engine': ('raft-engine', writers)}
    if writers > 1:
        systems |= {'local-log-batched': ('local-log', 1), 'raft-engine-batched': ('raft-engine', 1)}
    rounds = {name: [] for name in systems}
    for _ in range(options.rounds):
        for name, (driver, threads) in random.sample(list(systems.items()), len(systems)):
            os.sync()
            with Turn(options, Cell('append', 1, writers, options.payload, groups, False), options.seconds) as turn:
                rounds[name].append(turn.result(*turn.driver(driver, dir='data', threads=threads, groups=groups)))
    rates = {name: [each['records_per_s'] for each in own] for name, own in rounds.items()}
    print(f'\n| {groups} group(s), W={writers} | Records/s | Lowest to highest | p50 µs | p99 µs | Processor µs | It ÷ raft-engine | Notes |\n' + '|---' * 8 + '|')
    for name, own in rounds.items():
        row = [name, f'{median(rates[name]):,.0f}', f'{min(rates[name]):,.0f} to {max(rates[name]):,.0f}']
        row += [f'{median(each["latency_us"][share] for each in own):,.0f}' for share in ('p50', 'p99')]
        row += [f'{median(each["cpu_us_per_record"] for each in own):,.1f}', f'{median(rates[name]) / median(rates["raft-engine"]):.2f}']
        busy = sum(each['other_cores'] > OTHER_CORES_MAX for each in own)
        print('|', ' | '.join(row), '|', f'other work disturbed {busy} round(s)' * bool(busy), '|', flush=True)


def opening(options, groups):
    print(f'\n| Opening {options.open_mib} MiB in {groups} group(s) | Seconds | Lowest to highest |\n' + '|---' * 3 + '|')
    for name in 'local-log', 'raft-engine':
        with Turn(options, Cell('append', 1, 1, options.payload, groups, False), FILL_SECONDS_MAX) as turn:
            run = lambda verb: turn.result(*turn.driver(f'{name}-{verb}', dir='data', threads=1, groups=groups, mib=options.open_mib))
            run('fill')
            times = []
            for _ in range(options.rounds):
                forget_pages(turn.dir / 'data')
                times.append(run('open')['seconds'])
        print(f'| {name} | {median(times):.3f} | {min(times):.3f} to {max(times):.3f} |', flush=True)


def forget_pages(folder):
    """Takes the files out of the page cache, as a restart of the machine does."""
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
    add = lambda flag, parse, default, text: parser.add_argument(flag, type=parse, default=default, help=text + ' (default: %(default)s)')
    parser.add_argument('--dir', required=True, type=lambda text: Path(text).resolve(), help='on the disk to measure')
    add('--groups', numbers, '1,1000', 'Raft groups')
    add('--writers', numbers, '1,16,256', 'each has one record in flight; an empty list leaves the appends out')
    add('--payload', positive, 1024, 'in bytes')
    add('--rounds', positive, 5, 'turns of each system')
    add('--seconds', float, 1.5, 'of a round')
    add('--warmup', float, 0.3, 'seconds before each round')
    add('--open-mib', int, 10240, 'the payload of the log that is opened; 0 leaves the opening out')
    parser.add_argument('--drivers', type=lambda text: Path(text).resolve(), help='a program to use instead of building the drivers')
    return parser.parse_args()


def compare(options):
    needed = FREE_BYTES_MIN + (options.open_mib << 20) * (options.payload + 128) // options.payload
    if shutil.disk_usage(options.dir).free < needed:
        raise Failure(f'{options.dir} has less than {needed >> 30} GiB free')
    target = os.environ.get('CARGO_TARGET_DIR', 'target/rivals')
    options.drivers = options.drivers or build('rivals', '--manifest-path', 'bench/rivals/Cargo.toml', '--target-dir', target)
    for groups in options.groups:
        for writers in options.writers:
            appends(options, groups, writers)
        if options.open_mib > 0:
            opening(options, groups)


if __name__ == '__main__':
    for each in SIGNALS:
        signal.signal(each, interrupted)
    try:
        compare(arguments())
    except (Failure, OSError) as error:
        sys.exit(f'error: {error}')
