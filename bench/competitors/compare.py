#!/usr/bin/env python3
"""Benchmarks Tidelog and its competitors in interleaved rounds on one disk, prints a table, and writes a result file.

  bench/competitors/compare.py --dir /mnt/disk --save competitors.json
  tidelog bench report competitors.json --out competitors.html
  bench/competitors/compare.py goals --dir /mnt/disk --fast-device --save goals.json

The script builds Tidelog and the drivers with cargo. README.md in this directory describes how each system is run."""

import argparse
import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

sys.dont_write_bytecode = True
import device
import goals
from entries import check, entry, info, run_interleaved, save_reports, table
from systems import COMPETITORS, OPERATIONS, Cell, Failure, systems

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = {'etcd': 'etcd-server', 'fio': 'fio'}
FREE_BYTES_MIN = 4 << 30


def build(name, *flags):
    """Builds a binary with cargo, and returns its path."""
    if not shutil.which('cargo'):
        raise Failure('cargo not found. Install Rust')
    built = subprocess.run(['cargo', 'build', '--release', '--locked', '--message-format=json-render-diagnostics', *flags],
                           cwd=ROOT, stdout=subprocess.PIPE)
    if built.returncode:
        raise Failure(f'cargo could not build {name}; its messages are above')
    paths = (json.loads(line).get('executable') for line in built.stdout.splitlines())
    return next(path for path in paths if path and Path(path).name == name)


def build_drivers():
    return build('competitors', '--manifest-path', 'bench/competitors/Cargo.toml', '--target-dir', os.environ.get('CARGO_TARGET_DIR', 'target/competitors'))


def plan(options):
    """Maps each cell (a workload configuration) to its entries, one per system. Tidelog's entry comes first."""
    nodes, payloads = options.nodes if options.workload == 'append' else [3], options.payload
    loads = [(n, w, False) for n in nodes for w in options.writers or ()] + [(3, w, True) for w in options.pipelined or ()]
    sizes = [(payload, count) for payload in payloads for count in options.partitions]
    cells = [Cell(o, n, w, *size, pipelined) for o in OPERATIONS[options.workload] for size in sizes for n, w, pipelined in loads]
    return {cell: [entry(options, cell, *system) for system in systems(options, cell).items()] for cell in cells}


def main(options):
    names = set() if options.workload == 'goals' else {each.name for entries in plan(options).values() for each in entries}
    if missing := sorted(name for name in names & PACKAGES.keys() if not shutil.which(name)):
        raise Failure(f'{" and ".join(missing)} not found. Run `apt-get install {" ".join(map(PACKAGES.get, missing))}`, or choose --systems')
    if options.dir and shutil.disk_usage(options.dir).free < FREE_BYTES_MIN:
        raise Failure(f'{options.dir} has less than {FREE_BYTES_MIN >> 30} GiB free')
    options.drivers = options.drivers or build_drivers()
    options.tidelog = options.tidelog or build('tidelog', '-p', 'tidelog-cli')
    with contextlib.ExitStack() as stack:
        folders = {goals.DISK: options.dir} if options.dir else {}
        if options.fast_device:
            folders[goals.FAST] = stack.enter_context(device.ram_disk(options.fast_device))
            # A signal must not interrupt the cleanup.
            stack.callback(on_signals, signal.SIG_IGN)
        if options.workload == 'goals':
            goals.measure(options, folders)
        else:
            [options.dir] = folders.values()
            compare(options)


def compare(options):
    reports = []
    for cell, entries in plan(options).items():
        run_interleaved(options, entries)
        check(entries)
        print(table(f'{goals.FAST}: ' * bool(options.fast_device) + str(cell), entries, entries[0]), flush=True)
        reports += [each.report(entries[0]) for each in entries]
    save_reports(options.save, reports)
    info(f'wrote {options.save}; `tidelog bench report {options.save}` draws it')


def arguments():
    def checked(convert, test, expected):
        def parse(text):
            with contextlib.suppress(ValueError):
                if test(value := convert(text)):
                    return value
            raise argparse.ArgumentTypeError(f'{text!r} is not {expected}')

        return parse

    def within(convert, low, high):
        return checked(convert, lambda value: low <= value <= high, f'a number from {low} to {high}')

    def listed(parse):
        return lambda text: list(dict.fromkeys(map(parse, text.split(','))))

    def path(test, expected):
        return checked(lambda text: Path(text).resolve(), test, expected)

    def writable(folder):
        return folder.is_dir() and os.access(folder, os.W_OK)

    program = path(lambda file: file.is_file() and os.access(file, os.X_OK), 'a program')
    result = path(lambda file: writable(file.parent) and (file.is_file() or not file.exists()), 'a file that can be written')

    def is_free(name):
        return name and name not in ('tidelog', 'competitor', *COMPETITORS)

    def fewer(text):
        return text.partition('=')[0], within(int, 1, 1000)(text.partition('=')[2])

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)

    def other(text):
        name, _, programs = text.partition('=')
        tidelog, _, drivers = programs.partition(',')
        return checked(str, is_free, 'a free name')(name), program(tidelog), program(drivers) if drivers else None

    def add(flag, parse, default, text):
        parser.add_argument(flag, type=parse, default=default, help=text + ' (default: %(default)s)' * bool(default))

    parser.add_argument('workload', nargs='?', choices=[*OPERATIONS, 'goals'], default='append', help='default: append; read runs against etcd')
    parser.add_argument('--dir', type=path(writable, 'a directory that can be written'), help='on the disk to measure')
    parser.add_argument('--fast-device', nargs='?', const=12, type=within(int, 4, 1024), metavar='GIB',
                        help='measure on a RAM disk of this size, which approximates an NVMe disk (12); needs root. Only goals takes --dir as well')
    add('--save', result, 'competitors.json', 'the result file; goals writes further files beside it')
    add('--goals', listed(checked(str, goals.NAMES.__contains__, 'a goal')), ','.join(goals.NAMES), 'for goals')
    add('--nodes', listed(checked(int, (1, 3).__contains__, '1 or 3')), '1,3', 'for appends')
    add('--writers', listed(within(int, 1, 512)), None, 'each has one request in flight (default without --pipelined: 1,16,256)')
    add('--pipelined', listed(within(int, 1, 65536)), None, 'appends in flight over four connections to each of three nodes')
    add('--payload', listed(within(int, 16, 1 << 20)), '1024', 'in bytes, for appends and reads')
    add('--partitions', listed(within(int, 1, 65536)), '1', 'for appends; the competitors run only with one')
    add('--systems', listed(checked(str, (*COMPETITORS, 'none').__contains__, 'none or one of ' + ', '.join(COMPETITORS))), ','.join(COMPETITORS), 'beside Tidelog')
    add('--rounds', within(int, 1, 1000), None, 'turns of each system (default: 5; 10 for goals)')
    add('--fewer', listed(fewer), [], 'systems with fewer rounds, such as etcd=2,fio=3')
    add('--trials', within(int, 1, 100), '5', 'short turns of each variant of a competitor, to choose the fastest')
    add('--seconds', within(float, 0.1, 60), None, 'of a round (default: 1.5; 1 for goals)')
    add('--longest', within(float, 0, 60), '10', 'seconds up to which a round of small batches is lengthened, so that it fills a segment')
    add('--settle', within(float, 0, 3600), '60', 'the most seconds that Tidelog warms up until its WAL reuses segments')
    add('--warmup', within(float, 0, 60), '0.3', 'seconds before each round')
    add('--flags', shlex.split, None, 'further flags of `tidelog bench`, as in --flags=--inline')
    add('--tidelog', program, None, 'a program to use instead of building tidelog')
    parser.add_argument('--also', type=other, action='append', default=[], metavar='NAME=PROGRAM[,DRIVERS]',
                        help='a further build of tidelog, and for P1 of the drivers; can be repeated')
    add('--drivers', program, None, 'a program to use instead of building the drivers')
    options = parser.parse_args()
    is_goals = options.workload == 'goals'
    options.rounds, options.seconds = options.rounds or (10 if is_goals else 5), options.seconds or (1 if is_goals else 1.5)
    if not (options.dir or options.fast_device) or (options.dir and options.fast_device and not is_goals):
        parser.error('give --dir or --fast-device; only goals takes both')
    if is_goals and options.fewer:
        parser.error('goals compares round by round, so it takes no --fewer')
    if options.workload != 'append' and (options.pipelined or options.partitions != [1]):
        parser.error('--pipelined and --partitions are only for appends')
    if unknown := dict(options.fewer).keys() - {*COMPETITORS, *(name for name, *_ in options.also)}:
        parser.error(f'--fewer names {", ".join(sorted(unknown))}, which is neither a competitor nor a build of --also')
    if not options.pipelined:
        options.writers = options.writers or [1, 16, 256]
    return options


def on_signals(handler):
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, handler)


def interrupted(*_):
    # A second signal must not interrupt the cleanup of processes and files.
    on_signals(signal.SIG_IGN)
    sys.exit('error: interrupted')


def run(main, options):
    on_signals(interrupted)
    try:
        main(options)
    except (Failure, OSError) as error:
        sys.exit(f'error: {error}')


if __name__ == '__main__':
    run(main, arguments())
