"""Turns a result file of complete.py into Markdown tables and an SVG plot."""

import dataclasses
import html
import math
import re
from statistics import median

from entries import OTHER_CORES_MAX, markdown

DID_NOT_FINISH = 'did not finish'
PLOT_WIDTH, MARGIN, PANEL_GAP, NAME_WIDTH, VALUE_WIDTH, ROW_HEIGHT = 800, 20, 24, 104, 62, 19
# A turn is noted if the hypervisor has withheld more of a core than this.
STEAL_CORES_MAX = 0.05
TIDELOG_COLOUR, COMPETITOR_COLOUR, TEXT_COLOUR, MUTED_COLOUR = '#0b6fb8', '#a3adb8', '#1f2328', '#59636e'


def number(value):
    """Formats a value with three significant digits."""
    if not value:
        return '0'
    decimals = 2 - math.floor(math.log10(float(f'{value:.3g}')))
    return f'{round(value, decimals):,.{max(decimals, 0)}f}'


def with_range(values):
    return number(median(values)) + f' ({number(min(values))} to {number(max(values))})' * (len(values) > 1)


def workload_title(workload):
    payload, logs = workload['payload'], workload['logs']
    size = f'{payload} B' if payload % 1024 else f'{payload // 1024} KiB'
    load = f'{workload["rate"]:,} records/s' if workload['rate'] else f'{workload["in_flight"]:,} in flight'
    traits = dict(packed='packed', state_machine='state machine', emulated_disks='emulated disks', steady='steady load')
    return ', '.join([load, size, f'{logs:,} log{"s" * (logs > 1)}', *(text for trait, text in traits.items() if workload[trait])])


def host_description(results):
    host = results['host']
    cpu = host['cpu'].replace('(R)', '').replace('(TM)', '').replace(' Processor', '')
    kind = 'virtual machine' if host['virtual'] else 'host'
    return (f'One {kind}: {host["cores"]} cores ({cpu}), {host["memory_bytes"] / 2**30:.0f} GiB, '
            f'one disk ({host["device"]}, {host["filesystem"]}), Linux {host["kernel"].split("-")[0]}')


def turns_by_system(results, workload):
    """Maps each system that ran the workload to its turns. The list is empty for a system that did not finish."""
    turns = {name: [turn for turn in workload['turns'] if turn['system'] == name] for name in results['systems']}
    gave_up = {failure['system'] for failure in workload['failures'] if failure['gave_up']}
    return {name: [] if name in gave_up else own for name, own in turns.items() if own or name in gave_up}


def rates(turns):
    return [turn['records_per_s'] for turn in turns]


def missed_flushes(turns):
    return any(turn['flushed'] is False for turn in turns)


def is_competitor(name):
    return not name.startswith('tidelog')


def main_systems(results):
    """Returns Tidelog with its default settings, and the competitors."""
    return {name: system for name, system in results['systems'].items() if name == 'tidelog' or is_competitor(name)}


def against_best(turns):
    """Returns the competitor with the highest median rate, and Tidelog's rate divided by that competitor's in each round."""
    competitors = {name: median(rates(own)) for name, own in turns.items() if own and is_competitor(name)}
    if not competitors or not turns.get('tidelog'):
        return None
    best = max(competitors, key=competitors.get)
    return best, [ours / theirs for ours, theirs in zip(rates(turns['tidelog']), rates(turns[best]))]


def notes(results, workload, name, turns):
    """Returns the chosen settings of a system in a workload, and all caveats of its figures."""
    settings = [f'{key}={value}' for key, value in turns[0]['variant'].items() if (key, value) != ('records', 1)] if turns else []
    found = [', '.join(settings)] * bool(settings)
    caveats = {
        '**too few flushes**': lambda turn: turn['flushed'] is False,
        'flushes cannot be verified on this disk': lambda turn: turn['flushed'] is None,
        'JIT compilers still busy': lambda turn: turn.get('compiler_cores', 0) > results['options']['compiling'],
        'WAL segments not yet reused': lambda turn: turn.get('reused_segments') is False,
        f'over {OTHER_CORES_MAX} cores busy with other work': lambda turn: turn['other_cores'] > OTHER_CORES_MAX,
        f'over {STEAL_CORES_MAX} cores of steal time': lambda turn: turn['steal_cores'] > STEAL_CORES_MAX,
    }
    found += [f'{text} in {count} of {len(turns)} rounds' for text, applies in caveats.items() if (count := sum(map(applies, turns)))]
    if 0 < len(turns) < results['options']['rounds']:
        found.append(f'only {len(turns)} of {results["options"]["rounds"]} rounds')
    for failure in (failure for failure in workload['failures'] if failure['system'] == name):
        # The first line of a reason can begin with a whole command line.
        reason = failure['reason'].splitlines()[0].rpartition('` ')[2]
        found.append(f'round {failure["round"]}{"" if failure["gave_up"] else " was repeated"}: {reason}')
    return '; '.join(found)


def summary_table(results, heading, workloads):
    def cell(turns):
        return 'not run' if turns is None else with_range(rates(turns)) + ' **without enough flushes**' * missed_flushes(turns) if turns else DID_NOT_FINISH

    def row(workload):
        turns, ratio = turns_by_system(results, workload), ''
        if comparison := against_best(turns):
            best, by_round = comparison
            ratio = f'**{median(by_round):.2f}** ({min(by_round):.2f} to {max(by_round):.2f}), {results["systems"][best]["title"]}'
        return [workload_title(workload), *(cell(turns.get(name)) for name in main_systems(results)), ratio]

    titles = [system['title'] for system in main_systems(results).values()]
    return markdown([heading, *titles, 'Tidelog ÷ best competitor'], map(row, workloads))


def workload_table(results, workload):
    columns = {
        'Records/s': lambda turn: turn['records_per_s'],
        'p50 ms': lambda turn: turn['latency_us']['p50'] / 1000,
        'p99 ms': lambda turn: turn['latency_us']['p99'] / 1000,
        **({'p99.9 ms': lambda turn: turn['latency_us']['p999'] / 1000} if workload['rate'] else {}),
        'CPU µs per record': lambda turn: turn['cpu_us_per_record'],
        'Flushes/s': lambda turn: turn['flushes'] / turn['seconds'],
        'Bytes written ÷ payload': lambda turn: write_amplification(turn, workload),
    }

    def row(name, turns):
        figures = [with_range(list(map(figure, turns))) for figure in columns.values()] if turns else [DID_NOT_FINISH] + [''] * (len(columns) - 1)
        return [results['systems'][name]['title'], *figures, notes(results, workload, name, turns)]

    return markdown(['System', *columns, 'Settings and notes'], (row(*each) for each in turns_by_system(results, workload).items()))


def write_amplification(turn, workload):
    return turn['bytes_written'] / turn['records'] / workload['payload']


@dataclasses.dataclass
class Goal:
    """A figure of Tidelog, divided round by round by that of `base`, which is a system, 'best' or nothing."""

    title: str
    workload: str
    bound: float
    base: str = 'best'
    metric: str = 'rate'
    system: str = 'tidelog'

    def values(self, results, workload, system):
        def series(name):
            figures = dict(rate=lambda turn: turn['records_per_s'], written=lambda turn: write_amplification(turn, workload))
            return list(map(figures.get(self.metric, lambda turn: turn['latency_us'][self.metric]), turns.get(name, ())))

        turns = turns_by_system(results, workload)
        if not self.base:
            return series(system)
        base = (against_best(turns) or [None])[0] if self.base == 'best' else self.base
        return [ours / theirs for ours, theirs in zip(series(system), series(base))]

    def row(self, results, workload):
        before, now = (self.values(results, workload, system) for system in ('tidelog-before', self.system))
        if not now:
            return None
        is_lower_bound = self.metric == 'rate'
        is_met = median(now) >= self.bound if is_lower_bound else median(now) <= self.bound
        goal = f'at {"least" if is_lower_bound else "most"} {self.bound}'
        return [self.title, with_range(before) if before else '', with_range(now), goal, 'yes' if is_met else '**no**']


GOALS = [
    Goal('One writer ÷ the best competitor', '1', 1.25),
    Goal('The same with the profile `latency`', '1', 1.4, system='tidelog-profile'),
    *(Goal(f'Workload {number}, packed ÷ the best competitor', f'{number}-packed', bound) for number, bound in zip('2345', (1.8, 1.4, 1.7, 1.7))),
    *(Goal(f'Workload {number}, per record ÷ BookKeeper', number, 2.5, 'bookkeeper') for number in '2345'),
    Goal('Workload 2, packed: bytes written ÷ payload', '2-packed', 3.3, '', 'written'),
    Goal('A `Writer` with a state machine ÷ without', 'state-machine', 0.8, 'tidelog-log-only'),
    Goal('Emulated disks, profile `network-volume`: p50 ÷ BookKeeper', 'volumes', 0.85, 'bookkeeper', 'p50', 'tidelog-profile'),
    Goal('The same: p99 ÷ BookKeeper', 'volumes', 1.1, 'bookkeeper', 'p99', 'tidelog-profile'),
    Goal('2,000 records/s: p99.9 ÷ BookKeeper', 'latency', 0.8, 'bookkeeper', 'p999'),
]


def goals_table(results):
    workloads = {workload['name']: workload for workload in results['workloads']}
    rows = (goal.row(results, workloads[goal.workload]) for goal in GOALS if goal.workload in workloads)
    return markdown(['Measure', 'Before', 'Now', 'Goal', 'Met'], filter(None, rows))


def tables(results):
    """Returns summaries of the rates and the goals, followed by a table with the latencies and costs for each workload."""
    versions = ', '.join(f'{system["title"]} {system["version"]}' for system in results['systems'].values())
    introduction = (f'{host_description(results)}. Measured on {results["date"]} with {versions}.\n'
                    f'Each figure is the median of {results["options"]["rounds"]} interleaved rounds, with the range in parentheses. '
                    'The CPU time and the bytes written are those of all three nodes and the load generator.\n')
    details = (f'### {workload_title(workload)}\n\n{workload_table(results, workload)}' for workload in results['workloads'])
    closed_loops = [workload for workload in results['workloads'] if not workload['rate']]
    summaries = [summary_table(results, heading, workloads) for heading, packed in (('Records/s, packed', True), ('Records/s, one by one', False))
                 if (workloads := [workload for workload in closed_loops if workload['packed'] == packed])]
    return '\n'.join([introduction, *summaries, goals_table(results), *details])


def text(x, y, content, colour=TEXT_COLOUR, size=12, anchor='start', bold=False):
    weight = ' font-weight="bold"' * bold
    return f'<text x="{x:.1f}" y="{y:.1f}" fill="{colour}" font-size="{size}" text-anchor="{anchor}"{weight}>{html.escape(content)}</text>'


def at_their_best(results):
    """Returns the results of the numbered workloads, in which each system appends packed or single records, whichever is faster."""
    by_number = {}
    for workload in results['workloads']:
        if workload['name'][0].isdigit():
            by_number.setdefault(workload['name'][0], []).append(workload)
    results = dict(results, systems=main_systems(results))

    def merged(modes):
        candidates = [turns_by_system(results, mode) for mode in modes]
        best = {name: max((turns.get(name, []) for turns in candidates), key=lambda own: median(rates(own) or [0])) for name in results['systems']}
        failures = [failure for mode in modes for failure in mode['failures'] if not best.get(failure['system'], True)]
        return dict(modes[0], packed=False, turns=[turn for own in best.values() for turn in own], failures=failures)

    return dict(results, workloads=[merged(by_number[number]) for number in sorted(by_number)])


def panel(results, workload, left, top, width):
    """Yields the SVG elements of one workload: a bar for each system, from the fastest to the slowest."""
    turns = turns_by_system(results, workload)
    yield text(left, top, workload_title(workload), size=13, bold=True)
    if comparison := against_best(turns):
        yield text(left + width, top, f'Tidelog ÷ best: {median(comparison[1]):.2f}', MUTED_COLOUR, size=11, anchor='end')
    yield f'<path d="M{left} {top + 6}h{width}" stroke="#d1d9e0"/>'
    axis = left + NAME_WIDTH
    scale = (width - NAME_WIDTH - VALUE_WIDTH) / max((rate for own in turns.values() for rate in rates(own)), default=1)
    for row, name in enumerate(sorted(turns, key=lambda name: -median(rates(turns[name]) or [0]))):
        middle, is_tidelog, own = top + 21 + row * ROW_HEIGHT, name == 'tidelog', rates(turns[name])
        yield text(axis - 6, middle + 4, results['systems'][name]['title'], anchor='end', bold=is_tidelog)
        if not own:
            yield text(axis, middle + 4, DID_NOT_FINISH, MUTED_COLOUR)
            continue
        colour = TIDELOG_COLOUR if is_tidelog else COMPETITOR_COLOUR
        yield f'<rect x="{axis}" y="{middle - 7}" width="{max(median(own) * scale, 1):.1f}" height="14" fill="{colour}"/>'
        yield f'<path d="M{axis + min(own) * scale:.1f} {middle}H{axis + max(own) * scale:.1f}" stroke="{TEXT_COLOUR}"/>'
        yield text(axis + max(own) * scale + 5, middle + 4, number(median(own)) + '*' * missed_flushes(turns[name]), bold=is_tidelog)


def plot(results):
    """Returns an SVG with a panel for each workload. Its opaque background keeps it legible on a dark page."""
    results = at_their_best(results)
    width, panel_height = (PLOT_WIDTH - 2 * MARGIN - PANEL_GAP) // 2, 42 + len(results['systems']) * ROW_HEIGHT

    def corner(index):
        return MARGIN + index % 2 * (width + PANEL_GAP), 82 + index // 2 * panel_height

    title = 'Records per second, acknowledged after fsync on a majority of three nodes'
    elements = [text(MARGIN, 30, title, size=16, bold=True), text(MARGIN, 50, host_description(results), MUTED_COLOUR)]
    for index, workload in enumerate(results['workloads']):
        elements += panel(results, workload, *corner(index), width)
    legend = ['Longer is better. Each panel has its own scale.', f'Bars and ratios: medians of {results["options"]["rounds"]} rounds. Lines: range.',
              'All nodes and the load share the cores and the disk.', 'Records are packed into batches wherever that is faster.']
    legend += ['etcd has only one log.'] * ('etcd' in results['systems'])
    legend += ['* Too few flushes for these records to be durable.'] * any(missed_flushes(each['turns']) for each in results['workloads'])
    versions = [f'{system["title"]} {re.sub("-.*", "-dev", system["version"])}' for system in results['systems'].values()]
    legend += [', '.join(versions[first:first + 3]) for first in range(0, len(versions), 3)]
    left, top = corner(len(results['workloads']))
    elements += [text(left, top + 8 + line * 17, content, MUTED_COLOUR) for line, content in enumerate(legend)]
    height = top + max(panel_height - 18, 8 + len(legend) * 17)
    return '\n'.join([
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{PLOT_WIDTH}" height="{height}" viewBox="0 0 {PLOT_WIDTH} {height}" '
        'role="img" font-family="Helvetica, Arial, sans-serif">',
        f'<title>{title}</title>', '<rect width="100%" height="100%" fill="#fff"/>', *elements, '</svg>\n'])
