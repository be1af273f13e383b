"""The performance goals that docs/reference/benchmarks.md defines, and the table of their results."""

import copy
import dataclasses
import json
import math
from statistics import median

from entries import entry, info, markdown, run_interleaved, save, save_reports, table
from systems import MIB, Cell, Failure, builds, competitors, disk_reads, embedded, loopback, round_trips, tidelog

DISK, FAST = 'disk', 'ram-disk'
IN_FLIGHT = 4096
# A round of one second would give a tail only 20 latencies.
TAIL_ROUND_FACTOR = 2
SCAN_PAYLOAD = 1024

RATE = 'records/s', lambda measured: measured['records_per_s']
P50 = 'µs', lambda measured: measured['latency_us']['p50']
CPU = 'µs', lambda measured: measured['cpu_us_per_record']
SCANNED = 'MiB/s', lambda measured: measured['records_per_s'] * SCAN_PAYLOAD / MIB
READ = 'bytes per byte', lambda measured: measured['metrics'].get('disk_read_bytes_per_payload_byte', math.nan)
WRITTEN = 'bytes per byte', lambda measured: measured.get('disk_bytes_per_payload_byte', math.nan)
GAP = 'ms', lambda measured: measured['metrics']['gap_ms']


def spread(values):
    values = [value for value in values if math.isfinite(value)]
    return dict(median=median(values), min=min(values), max=max(values)) if values else None


def series(figure, subject):
    return list(map(figure[1], subject.rounds()))


def summary(entries, values, bases=None):
    """Summarises one value per round, which `entries` measured. With `bases`, the result includes the per-round ratios to them."""
    ratios = [a / b for a, b in zip(values, bases or ()) if b]
    return dict(value=spread(values), ratio=spread(ratios), base=bases and spread(bases), faults=[fault for each in entries for fault in each.faults()])


def result(figure, subject, base=None):
    """Returns one metric of an entry. With `base`, the result includes the per-round ratios to that entry."""
    return summary([subject], series(figure, subject), base and series(figure, base))


def excess(figure, subjects, base):
    """Returns by how much the highest metric of `subjects` exceeds that of `base` in the same round."""
    rounds = zip(series(figure, base), *(series(figure, each) for each in subjects))
    return summary([base, *subjects], [max(values) - base_value for base_value, *values in rounds])


def score(measurement):
    return (measurement['ratio'] or measurement['value'] or {}).get('median', math.nan)


def at_least(bound):
    return bound and (f'≥ {bound}', lambda results: score(results['tidelog']) >= bound)


def at_most(bound):
    return f'≤ {bound}', lambda results: score(results['tidelog']) <= bound


class Goals:
    """The goals on one device. Each goal yields rows of the workload, the metric, the target, and the result of each column."""

    def __init__(self, options, name, folder):
        self.options, self.name, self.builds = copy.copy(options), name, builds(options)
        self.options.dir = folder
        self.tables, self.reports, self.plotted = [], [], []

    def by_device(self, disk, fast):
        return disk if self.name == DISK else fast

    def bench(self, cell, *flags, suffix=''):
        return {name: entry(self.options, cell, name + suffix, [(tidelog, program, *flags)]) for name, program, _ in self.builds}

    def current(self, cell, name, *flags):
        """Returns an entry of the current build alone, for flags that older builds do not have."""
        return entry(self.options, cell, name, [(tidelog, self.options.tidelog, *flags)])

    def run(self, *entries):
        run_interleaved(self.options, entries)
        self.tables.append(table(f'{self.name}: {entries[0].cell}', entries, entries[0]))
        self.reports += [dict(each.report(each), on=self.name, cell=str(each.cell)) for each in entries]
        print(self.tables[-1], flush=True)

    def compare_with(self, cell, competitor, *sides, plot=False):
        """Each side maps builds to entries. Returns the results of each side relative to the competitor, or else to the baseline."""
        variants = competitors(self.options, cell)
        others = {column: entry(self.options, cell, name, variants[name]) for column, name in dict(competitor=competitor, baseline='baseline').items() if name}
        self.run(*(each for side in sides for each in side.values()), *others.values())
        if plot:
            self.plotted += [each.report(sides[0]['tidelog']) for each in (sides[0]['tidelog'], *others.values())]
        base = others.get('competitor', others['baseline'])
        return [{name: result(RATE, each, None if each is base else base) for name, each in (side | others).items()} for side in sides]

    def closed_loop(self, nodes, writers, competitor):
        cell = Cell('append', nodes, writers, 1024)
        return self.compare_with(cell, competitor, self.bench(cell), plot=True)[0]

    def p1(self):
        cell = Cell('append', 1, 1, 1024)
        tidelog_entries = {name: entry(self.options, cell, name, [(embedded, drivers, 'local-log', 'threads=1')]) for name, _, drivers in self.builds if drivers}
        yield '`LocalLog`, one blocking writer ÷ raft-engine', RATE, at_least(self.by_device(0.9, 1.05)), *self.compare_with(cell, 'raft-engine', tidelog_entries)

    def p2(self):
        yield 'one node, W=256 ÷ raft-engine with batches', RATE, at_least(self.by_device(1.1, 1.25)), self.closed_loop(1, 256, 'raft-engine-batched')

    def p9(self):
        if self.name != FAST:
            return
        # An older build may not have the profile, so it runs with the defaults.
        cell = Cell('append', 1, 1, 128, rate=10_000)
        tidelog_entries = self.bench(cell) | {'tidelog': self.bench(cell, '--profile', 'endurance')['tidelog']}
        self.run(*tidelog_entries.values())
        yield '128 B at 10,000/s, with `endurance`: written ÷ payload', WRITTEN, at_most(8), {name: result(WRITTEN, tidelog_entries[name]) for name in tidelog_entries}

    def p10(self):
        tidelog_entries = self.bench(Cell('failover', 3, 1, 1024, rate=5000))
        self.run(*tidelog_entries.values())
        no_regression = 'kept', lambda results: all(score(results['tidelog']) <= measurement['value']['max'] for measurement in results.values())
        yield 'fail-over after a kill', GAP, no_regression if len(tidelog_entries) > 1 else None, {name: result(GAP, tidelog_entries[name]) for name in tidelog_entries}

    def s2(self):
        cell = Cell('append', 3, IN_FLIGHT, 128, pipelined=True)
        yield 'three nodes, pipelined, 128 B ÷ baseline', RATE, at_least(self.by_device(0.7, None)), *self.compare_with(cell, None, self.bench(cell))

    def s3(self):
        cell = Cell('append', 3, 1, 1024)
        yield 'three nodes, one blocking writer ÷ raft-rs', RATE, at_least(1.0), *self.compare_with(cell, 'raft-rs', self.bench(cell, '--threads'), plot=True)

    def s4(self):
        # By default a follower retains 64 MiB of each partition, which would fill the RAM disk.
        flags = self.by_device((), ('--set', 'retention.follower_bytes=16KiB'))
        # Only the first build of --also takes part, because the files of more builds would not fit on the RAM disk.
        subject, *bases = list(self.bench(Cell('append', 3, IN_FLIGHT, 1024, partitions=4000, pipelined=True), *flags).values())[:2]
        self.run(subject, *bases)
        results = {'tidelog': result(CPU, subject, *bases)} | {each.name: result(CPU, each) for each in bases}
        yield 'CPU time per record, 4,000 partitions' + ''.join(f' ÷ {each.name}' for each in bases), CPU, at_most(0.55) if bases else None, results

    def s5(self):
        cell = Cell('append', 3, 256, 128, pipelined=True)
        shared, plain = self.current(cell, 'tidelog-writer', '--workers', 2, '--writer'), self.current(cell, 'tidelog', '--workers', 2)
        self.run(shared, plain)
        yield '256 tasks on two threads: one shared `Writer` ÷ plain appends', RATE, at_least(0.8), {'tidelog': result(RATE, shared, plain)}

    def s7(self):
        cell = Cell('tail', 3, 1, 1024, rate=20)
        leaders = self.bench(cell, suffix=', leader')
        # An older build has no --follower, so the slower of two nodes counts, because only one of them can be the leader.
        nodes = [self.bench(cell, '--node', node, suffix=f', node {node}') for node in (1, 2)]
        followers = {name: [each[name] for each in nodes] for name in leaders} | {'tidelog': [self.current(cell, 'tidelog, follower', '--follower')]}
        echo = entry(self.options, cell, 'round trip', [(round_trips,)])
        sparse = [*leaders.values(), *(each for entries in followers.values() for each in entries), echo]
        for each in sparse:
            each.seconds *= TAIL_ROUND_FACTOR
        self.run(*sparse)
        round_trip = result(P50, echo)
        yield 'a tail at the leader, 20 records/s: p50', P50, None, {name: result(P50, each) for name, each in leaders.items()}
        yield 'a round trip on loopback, 20 a second: p50', P50, None, {'baseline': round_trip}
        target = '≤ one round trip', lambda results: score(results['tidelog']) <= score(round_trip)
        yield 'a tail at a follower: p50 minus that at the leader', P50, target, {name: excess(P50, followers[name], leaders[name]) for name in leaders}

    def s8(self):
        cell = Cell('scan', 3, 1, SCAN_PAYLOAD)
        # An older build has no --stream. Its plain scan equals a reader that does not read ahead.
        single = self.bench(cell) | {'tidelog': self.current(cell, 'tidelog', '--stream')}
        ten = self.current(dataclasses.replace(cell, writers=10), 'tidelog, ten readers', '--stream')
        limits = [entry(self.options, cell, name, [(function,)]) for name, function in (('disk', disk_reads), ('loopback', loopback))]
        self.run(*single.values(), ten, *limits)
        slower = list(map(min, *(series(SCANNED, each) for each in limits)))
        results = {name: summary([each], series(SCANNED, each), slower) for name, each in single.items()} | {'baseline': summary(limits, slower)}
        yield 'one reader of old records ÷ the slower of disk and loopback', SCANNED, at_least(0.7), results
        per_scan = summary([ten, single['tidelog']], [10 * value for value in series(READ, ten)], series(READ, single['tidelog']))
        yield 'disk bytes read per scan: ten readers ÷ one', READ, at_most(1.5), {'tidelog': per_scan}

    def s9(self):
        if self.name != FAST:
            return
        cell = Cell('append', 1, 1, 128, rate=30_000)
        tidelog_entries = self.bench(cell, '--profile', 'nvme')
        undelayed = self.current(cell, 'tidelog, no padding delay', '--profile', 'nvme', '--set', 'wal.padding_delay=0s')
        self.run(*tidelog_entries.values(), undelayed)
        yield '128 B at 30,000/s, with `nvme`: written ÷ payload', WRITTEN, at_most(16), {name: result(WRITTEN, each) for name, each in tidelog_entries.items()}
        yield 'the same: p50 minus that without `wal.padding_delay`', P50, at_most(100), {'tidelog': excess(P50, [tidelog_entries['tidelog']], undelayed)}

    def plots(self):
        """The workloads that the plots need and no goal covers."""
        for writers, competitor in self.by_device([(1, 'raft-engine'), (16, 'raft-engine-batched')], []):
            yield f'one node, W={writers} ÷ {competitor}', RATE, None, self.closed_loop(1, writers, competitor)
        for writers in 16, 256:
            yield f'three nodes, W={writers} ÷ raft-rs', RATE, None, self.closed_loop(3, writers, 'raft-rs')

    def rows(self, goal):
        for load, figure, target, results in getattr(self, goal.lower())():
            met = target[1](results) and not results['tidelog']['faults'] if target else None
            yield dict(goal=goal, load=load, device=self.name, unit=figure[0], target=target and target[0], met=met, results=results)


# complete.py measures S1, and `cargo xtask cost` measures S6.
NAMES = ['S2', 'S3', 'S4', 'S5', 'S7', 'S8', 'S9', 'P1', 'P2', 'P9', 'P10', 'plots']


def format_result(measurement):
    if not measurement or not measurement['value']:
        return ''

    def number(value):
        return f'{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}'

    def ranged(of):
        return f'{number(of["median"])} ({number(of["min"])} to {number(of["max"])})'

    text = f'{ranged(measurement["ratio"])}; {number(measurement["value"]["median"])}' if measurement['ratio'] else ranged(measurement['value'])
    return '; '.join([text, *measurement['faults']])


def goal_table(options, rows):
    columns = {name: name.capitalize() for name, *_ in options.also} | dict(tidelog='Tidelog', competitor='Competitor', baseline='Baseline')

    def line(row):
        return [row['goal'], row['load'], row['device'], row['target'] or '', {True: 'yes', False: '**no**', None: ''}[row['met']],
                *(format_result(row['results'].get(name)) for name in columns), row['unit']]

    legend = f'Medians of {options.rounds} round(s), with the lowest and the highest. A ratio is followed by the figure itself.\n\n'
    return legend + markdown(['Goal', 'Load', 'Device', 'Target', 'Met', *columns.values(), 'Unit'], map(line, rows))


def write(options, rows, devices, failures):
    reports, tables = [report for each in devices for report in each.reports], [text for each in devices for text in each.tables]
    save(options.save, json.dumps(dict(format='tidelog-goals/1', goals=rows, failures=failures, reports=reports)) + '\n')
    save(options.save.with_name(f'{options.save.stem}.md'), '\n'.join([goal_table(options, rows), *(f'Failed: {it}\n' for it in failures), *tables]))
    for each in devices:
        if each.plotted:
            save_reports(options.save.with_name(f'{options.save.stem}-{each.name}.json'), sorted(each.plotted, key=lambda it: it['shape']['writers']))


def measure(options, folders):
    """Writes the files after each goal. A goal that fails does not stop the others."""
    rows, failures, devices = [], [], [Goals(options, *each) for each in folders.items()]
    for goal in options.goals:
        for each in devices:
            info(f'{goal} on the {each.name}')
            try:
                for row in each.rows(goal):
                    rows.append(row)
            except (Failure, OSError) as error:
                failures.append(f'{goal} on the {each.name}')
                info(f'error: {error}')
            write(options, rows, devices, failures)
    print(goal_table(options, rows))
    if failures:
        raise Failure(f'not measured: {", ".join(failures)}; the errors are above')
