#!/usr/bin/env python3
"""Compares Tidelog with complete systems that fsync on a majority of three nodes before they acknowledge a record:
Apache BookKeeper, dragonboat, NATS JetStream, Apache Kafka and etcd.

  bench/competitors/complete.py build                                  # optional: a run builds what is missing
  bench/competitors/complete.py --dir /mnt/disk --save complete.json   # takes up to three hours
  bench/competitors/complete.py report complete.json --markdown complete.md --svg complete.svg

README.md in this directory describes how each system is run, and what favours whom."""

import argparse
import bisect
import contextlib
import datetime
import json
import os
import platform
import random
import re
import resource
import shutil
import signal
import sys
import time
from pathlib import Path

sys.dont_write_bytecode = True
import complete_report
import device
from clusters import COMPETITORS, TIDELOG_VARIANTS, EarlierTidelog, Tidelog, TimeLimitExceeded, build_emulated_disk
from compare import build, build_drivers, on_signals, run
from entries import info, save
from systems import Failure
from workloads import EMULATED_WRITE_US, WORKLOADS

FORMAT = 'tidelog-complete/2'
SYSTEMS = ['tidelog', *COMPETITORS]
FREE_BYTES_ADVISED = 30 << 30
TICKS_PER_SECOND = os.sysconf('SC_CLK_TCK')


class Counters:
    """Samples the counters of the device and of the CPUs during a turn, so that all systems are measured the same way."""

    def __init__(self, system):
        self.system, self.samples, self.process_ticks = system, [], {}

    def read(self, folder):
        for process in self.system.processes():
            with contextlib.suppress(OSError, IndexError):
                fields = Path(f'/proc/{process.pid}/stat').read_text().rpartition(')')[2].split()
                self.process_ticks[process.pid] = int(fields[11]) + int(fields[12])
        with open('/proc/stat') as stat:
            user, nice, system, _idle, _iowait, irq, softirq, steal = map(int, stat.readline().split()[1:9])
        cpu_ticks = sum(self.process_ticks.values()), user + nice + system + irq + softirq + steal, steal
        written, *_ = device.counters(folder) or [0]
        return *(ticks / TICKS_PER_SECOND for ticks in cpu_ticks), written, device.flushes(folder) or 0

    def at(self, moment):
        """Returns the counters at a moment, interpolated between the two nearest samples."""
        index = min(max(bisect.bisect(self.samples, (moment,)), 1), len(self.samples) - 1)
        (time_before, *before), (time_after, *after) = self.samples[index - 1:index + 1]
        fraction = (moment - time_before) / (time_after - time_before)
        return [first + (second - first) * fraction for first, second in zip(before, after)]

    def costs(self, measured):
        """Returns the costs of the measured window of a turn."""
        begin, seconds, records = measured['started_ms'] / 1000, measured['seconds'], measured['records']
        own_cpu, host_cpu, steal, written, flushes = (last - first for first, last in zip(self.at(begin), self.at(begin + seconds)))
        # `tidelog bench` and the driver of etcd report the CPU time of the servers plus the load themselves.
        if 'cpu_us_per_record' in measured:
            own_cpu = measured['cpu_us_per_record'] * records / 1e6
        return dict(cpu_us_per_record=own_cpu * 1e6 / records, other_cores=max(0, host_cpu - own_cpu) / seconds,
                    steal_cores=steal / seconds, flushes=round(flushes), bytes_written=round(written))


def take_turn(options, system, cell):
    """Measures one system once, and returns the fields of the turn for the result file."""
    counters = Counters(system)
    device.wait_until_quiet(options.dir)
    with device.sampled(options.dir, counters.samples, counters.read):
        measured = system.turn(cell)
    if measured.get('errors') or not measured['records']:
        raise Failure(f'{measured["records"]} records were acknowledged in the measured time, and {measured.get("errors", 0)} failed')
    measured.pop('written_gb_per_day', None)
    measured |= counters.costs(measured) | dict(records_per_s=measured['records'] / measured['seconds'])
    if cell.emulated_disks:
        # A system that bypasses the emulation would flush the real disk, or would be faster than the emulated one.
        if measured['flushes'] > 0.02 * measured['records'] or measured['latency_us']['p50'] < 0.8 * EMULATED_WRITE_US:
            raise Failure(f'the disks were not emulated: {measured["flushes"]} flushes, p50 {measured["latency_us"]["p50"]:.0f} µs')
        return dict(measured, flushed=True)
    # A flush must fall between the sending and the acknowledgement of each record, so it covers at most the records in
    # flight. The nodes share the disk, which can merge their flushes. The tolerance is for the edges of the window.
    flushes_min = 0.9 * measured['records'] / cell.writers - 1
    return dict(measured, flushed=measured['flushes'] >= flushes_min if device.needs_flushes(options.dir) else None)


def compare_workload(options, systems, cell, workload, save_results):
    """Runs all rounds of a workload, and adds each turn and each failure to `workload`."""
    remaining = [name for name in systems if systems[name].supports(cell)]
    for number in range(1, options.rounds + 1):
        info(f'{complete_report.workload_title(workload)}: round {number} of {options.rounds}')
        queue = random.sample(remaining, len(remaining))
        while queue:
            name, started_at = queue.pop(0), time.monotonic()
            try:
                turn = take_turn(options, systems[name], cell)
                workload['turns'].append(dict(turn, system=name, round=number, wall_seconds=round(time.monotonic() - started_at, 1)))
                info(f'{systems[name].title}: {turn["records_per_s"]:,.0f} records/s, p99 {turn["latency_us"]["p99"] / 1000:,.1f} ms, '
                     f'{turn["cpu_us_per_record"]:,.1f} µs of CPU time per record, {turn["flushes"]:,} flushes' + ' (TOO FEW)' * (turn['flushed'] is False))
            except (Failure, OSError, ValueError) as error:
                # One failure can be bad luck, such as a port that was taken. A time limit would only be exceeded again.
                gave_up = isinstance(error, TimeLimitExceeded) or any(failure['system'] == name for failure in workload['failures'])
                workload['failures'].append(dict(system=name, round=number, reason=str(error), gave_up=gave_up))
                info(f'{systems[name].title} {"did not finish" if gave_up else "failed, and will try again"}: {error}')
                if gave_up:
                    remaining.remove(name)
                else:
                    queue.append(name)
            save_results()


def describe_host(folder):
    model = re.search(r'model name\s*: (.*)', cpuinfo := Path('/proc/cpuinfo').read_text())
    mounts = [line.split() for line in Path('/proc/mounts').read_text().splitlines()]
    _, _, filesystem, *_ = max((mount for mount in reversed(mounts) if folder.is_relative_to(mount[1])), key=lambda mount: len(mount[1]))
    return dict(cpu=model[1] if model else platform.machine(), cores=len(os.sched_getaffinity(0)), virtual=' hypervisor' in cpuinfo,
                memory_bytes=os.sysconf('SC_PHYS_PAGES') * os.sysconf('SC_PAGE_SIZE'), kernel=platform.release(),
                device=device.whole_disk(folder).name, filesystem=filesystem)


def build_systems(options):
    """Returns the chosen systems, and the title and version of each."""
    classes = {}
    if 'tidelog' in options.systems:
        options.tidelog = options.tidelog or build('tidelog', '-p', 'tidelog-cli')
        classes = dict(tidelog=Tidelog) | TIDELOG_VARIANTS | ({'tidelog-before': EarlierTidelog} if options.before else {})
    build_emulated_disk()
    if 'etcd' in options.systems:
        options.drivers = options.drivers or build_drivers()
    classes |= {name: system for name, system in COMPETITORS.items() if name in options.systems}
    systems = {name: system(options) for name, system in classes.items()}
    return systems, {name: dict(title=system.title, version=system.build()) for name, system in systems.items()}


def compare(options):
    if (free := shutil.disk_usage(options.dir).free) < FREE_BYTES_ADVISED:
        info(f'warning: {options.dir} has {free >> 30} GiB free, and a full run can need {FREE_BYTES_ADVISED >> 30} GiB')
    # With 1,000 logs, some systems keep thousands of files open.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    systems, versions = build_systems(options)
    settings = {name: getattr(options, name) for name in ('rounds', 'seconds', 'warmup', 'settle', 'jvm_warmup', 'compiling', 'trials', 'limit')}
    results = dict(format=FORMAT, date=str(datetime.date.today()), host=describe_host(options.dir), options=settings, systems=versions, workloads=[])
    with contextlib.ExitStack() as stack:
        for system in systems.values():
            stack.callback(system.close)
        # A signal must not interrupt the cleanup.
        stack.callback(on_signals, signal.SIG_IGN)
        for name in options.workloads:
            cell = WORKLOADS[name]
            for system in systems.values():
                try:
                    system.drop_logs()
                except (Failure, OSError) as error:
                    info(f'{system.title} will be restarted: {error}')
            workload = dict(name=name, in_flight=cell.writers, payload=cell.payload, logs=cell.partitions, turns=[], failures=[])
            workload |= {field: getattr(cell, field) for field in ('rate', 'packed', 'state_machine', 'emulated_disks', 'steady')}
            results['workloads'].append(workload)
            compare_workload(options, systems, cell, workload, lambda: save(options.save, json.dumps(results, indent=1) + '\n'))
    print(complete_report.tables(results))
    info(f'wrote {options.save}')

    def is_faulty(workload):
        return any(each['gave_up'] for each in workload['failures']) or any(each['flushed'] is False for each in workload['turns'])

    if options.strict and any(map(is_faulty, results['workloads'])):
        raise Failure('a system did not finish, or acknowledged records without flushing them; see the notes above')


def load_results(path):
    try:
        results = json.loads(path.read_text())
    except ValueError:
        results = None
    if not isinstance(results, dict) or results.get('format') != FORMAT:
        raise Failure(f'{path} is not a result file of complete.py')
    return results


def merge_results(runs):
    """Combines the runs of one host. A workload that several runs have measured is taken from the last of them."""
    if any(each['host'] != runs[0]['host'] for each in runs):
        raise Failure('the result files are from different hosts, so report them separately')
    workloads = {workload['name']: workload for each in runs for workload in each['workloads']}
    systems = {name: system for each in runs for name, system in each['systems'].items()}
    return dict(runs[-1], systems=systems, workloads=[workloads[name] for name in WORKLOADS if name in workloads])


def report(options):
    results = merge_results(list(map(load_results, options.results)))
    if options.markdown:
        save(options.markdown, complete_report.tables(results))
    if options.svg:
        save(options.svg, complete_report.plot(results))
    if not (options.markdown or options.svg):
        print(complete_report.tables(results))


def arguments():
    def subset(choices, convert):
        def parse(text):
            if unknown := set(text.split(',')) - set(map(str, choices)):
                raise argparse.ArgumentTypeError(f'{min(unknown)!r} is not one of {", ".join(map(str, choices))}')
            return [convert(word) for word in dict.fromkeys(text.split(','))]

        return parse

    def add(flag, parse, default, text):
        parser.add_argument(flag, type=parse, default=default, help=text + ' (default: %(default)s)' * (default is not None))

    parser, path = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter), lambda text: Path(text).resolve()
    parser.add_argument('command', nargs='?', choices=COMMANDS, default='run', help='default: run')
    parser.add_argument('results', nargs='*', type=path, help='for report: the result files of one or more runs on the same host')
    add('--dir', path, None, 'a directory on the disk to measure')
    add('--save', path, 'complete.json', 'the result file, which is updated after every turn')
    add('--systems', subset(SYSTEMS, str), ','.join(SYSTEMS), 'the systems to measure')
    add('--workloads', subset(WORKLOADS, str), ','.join(WORKLOADS), 'the workloads, as named in README.md')
    add('--rounds', int, 5, 'turns of each system in each workload')
    add('--seconds', float, 2.5, 'measured time of a turn; it is doubled for 1,000 logs, quadrupled for a fixed rate, and 48 times as long for the steady load')
    add('--warmup', float, 1, 'seconds of load before the measured time of each turn')
    add('--settle', float, 12, 'the most seconds that Tidelog runs before a turn, until its WAL reuses segments; quadrupled for a fixed rate')
    add('--jvm-warmup', float, 120, 'the most seconds of warm-up for a new JVM cluster; each workload adds up to a fifth of that')
    add('--compiling', float, 0.15, 'the share of a core below which the JIT compilers count as quiet')
    add('--trials', int, 2, 'short trials of each way to batch, to choose the fastest')
    add('--limit', float, 90, 'seconds after which a step, such as creating the logs, counts as "did not finish"')
    parser.add_argument('--strict', action='store_true', help='exit with an error if a system did not finish or did not flush')
    add('--tidelog', path, None, 'a binary to use instead of building tidelog')
    add('--before', path, None, 'the binary of an earlier build of tidelog, which takes turns with the others')
    add('--drivers', path, None, 'a binary to use instead of building the Rust drivers')
    add('--markdown', path, None, 'for report: write the tables to this file')
    add('--svg', path, None, 'for report: write the plot to this file')
    options = parser.parse_args()
    if (options.command == 'report') != bool(options.results):
        parser.error('report needs a result file, and the other commands take none')
    if options.command == 'run' and not (options.dir and options.dir.is_dir() and options.save.parent.is_dir()):
        parser.error('--dir must be an existing directory, and --save a file in an existing directory')
    if min(options.rounds, options.seconds, options.trials, options.limit) <= 0 or min(options.warmup, options.settle, options.jvm_warmup) < 0:
        parser.error('--rounds, --seconds, --trials and --limit must be positive, and no time may be negative')
    return options


COMMANDS = dict(run=compare, build=build_systems, report=report)

if __name__ == '__main__':
    options = arguments()
    run(COMMANDS[options.command], options)
