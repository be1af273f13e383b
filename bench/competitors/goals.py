"""The guards against regressions that docs/internals/performance.md defines, and the table of their results."""

import copy
import json
import math
from statistics import median

from entries import entry, info, markdown, run_interleaved, save, save_reports, table
from systems import Cell, Failure, builds, competitors, embedded, round_trips, tidelog

DISK, FAST = 'disk', 'ram-disk'
# A round of one second would give a tail only 20 latencies.
TAIL_ROUND_FACTOR = 2

RATE = 'records/s', lambda measured: measured['records_per_s']
P50 = 'µs', lambda measured: measured['latency_us']['p50']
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

    def compare_with(self, cell, competitor, own_entries, plot=False):
        """`own_entries` maps Tidelog's builds to entries. Returns their results and the baseline's, relative to the competitor."""
        variants = competitors(self.options, cell)
        base, baseline = (entry(self.options, cell, name, variants[name]) for name in (competitor, 'baseline'))
        entries = own_entries | dict(competitor=base, baseline=baseline)
        self.run(*entries.values())
        if plot:
            self.plotted += [each.report(entries['tidelog']) for each in (entries['tidelog'], base, baseline)]
        return {name: result(RATE, each, None if each is base else base) for name, each in entries.items()}

    def closed_loop(self, writers, competitor):
        cell = Cell('append', 1, writers, 1024)
        return self.compare_with(cell, competitor, self.bench(cell), plot=True)

    def p1(self):
        cell = Cell('append', 1, 1, 1024)
        tidelog_entries = {name: entry(self.options, cell, name, [(embedded, drivers, 'local-log', 'threads=1')]) for name, _, drivers in self.builds if drivers}
        yield '`LocalLog`, one blocking writer ÷ raft-engine', RATE, at_least(self.by_device(0.9, 1.05)), self.compare_with(cell, 'raft-engine', tidelog_entries)

    def p2(self):
        yield 'one node, W=256 ÷ raft-engine with batches', RATE, at_least(self.by_device(1.1, 1.25)), self.closed_loop(256, 'raft-engine-batched')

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
        """The workloads that the plot needs and no goal covers."""
        for writers, competitor in self.by_device([(1, 'raft-engine'), (16, 'raft-engine-batched')], []):
            yield f'one node, W={writers} ÷ {competitor}', RATE, None, self.closed_loop(writers, competitor)

    def rows(self, goal):
        for load, figure, target, results in getattr(self, goal.lower())():
            met = target[1](results) and not results['tidelog']['faults'] if target else None
            yield dict(goal=goal, load=load, device=self.name, unit=figure[0], target=target and target[0], met=met, results=results)


NAMES = ['S5', 'S7', 'S9', 'P1', 'P2', 'P9', 'P10', 'plots']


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
