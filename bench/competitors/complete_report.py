"""Turns a result file of complete.py into Markdown tables and an SVG plot."""

import html
import math
import re
from statistics import median

from entries import OTHER_CORES_MAX, markdown

DID_NOT_FINISH = 'did not finish'
PLOT_WIDTH, MARGIN, PANEL_GAP, NAME_WIDTH, VALUE_WIDTH, ROW_HEIGHT = 800, 20, 24, 104, 62, 19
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
    return f'{workload["in_flight"]:,} in flight, {size}, {logs:,} log{"s" * (logs > 1)}'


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


def against_best(turns):
    """Returns the competitor with the highest median rate, Tidelog's median divided by that, and the same ratio in each round."""
    competitors = {name: median(rates(own)) for name, own in turns.items() if own and name != 'tidelog'}
    if not competitors or not turns.get('tidelog'):
        return None
    best = max(competitors, key=competitors.get)
    by_round = [ours / theirs for ours, theirs in zip(rates(turns['tidelog']), rates(turns[best]))]
    return best, median(rates(turns['tidelog'])) / competitors[best], by_round


def notes(results, workload, name, turns):
    """Returns the chosen settings of a system in a workload, and all caveats of its figures."""
    found = [', '.join(f'{key}={value}' for key, value in turns[0]['variant'].items())] if turns and 'variant' in turns[0] else []
    caveats = {
        '**too few flushes**': lambda turn: turn['flushed'] is False,
        'flushes cannot be verified on this disk': lambda turn: turn['flushed'] is None,
        'JIT compilers still busy': lambda turn: turn.get('compiler_cores', 0) > results['options']['compiling'],
        'WAL segments not yet reused': lambda turn: turn.get('reused_segments') is False,
        f'over {OTHER_CORES_MAX} cores busy with other work': lambda turn: turn['other_cores'] > OTHER_CORES_MAX,
    }
    found += [f'{text} in {count} of {len(turns)} rounds' for text, applies in caveats.items() if (count := sum(map(applies, turns)))]
    if 0 < len(turns) < results['options']['rounds']:
        found.append(f'only {len(turns)} of {results["options"]["rounds"]} rounds')
    for failure in (failure for failure in workload['failures'] if failure['system'] == name):
        # The first line of a reason can begin with a whole command line.
        reason = failure['reason'].splitlines()[0].rpartition('` ')[2]
        found.append(f'round {failure["round"]}{"" if failure["gave_up"] else " was repeated"}: {reason}')
    return '; '.join(found)


def summary_table(results):
    def cell(turns):
        return 'not run' if turns is None else with_range(rates(turns)) + ' **without enough flushes**' * missed_flushes(turns) if turns else DID_NOT_FINISH

    def row(workload):
        turns, ratio = turns_by_system(results, workload), ''
        if comparison := against_best(turns):
            best, of_medians, by_round = comparison
            ratio = f'**{of_medians:.2f}** ({min(by_round):.2f} to {max(by_round):.2f}), {results["systems"][best]["title"]}'
        return [workload_title(workload), *(cell(turns.get(name)) for name in results['systems']), ratio]

    titles = [system['title'] for system in results['systems'].values()]
    return markdown(['Records/s', *titles, 'Tidelog ÷ best competitor'], map(row, results['workloads']))


def workload_table(results, workload):
    columns = {
        'Records/s': lambda turn: turn['records_per_s'],
        'p50 ms': lambda turn: turn['latency_us']['p50'] / 1000,
        'p99 ms': lambda turn: turn['latency_us']['p99'] / 1000,
        'CPU µs per record': lambda turn: turn['cpu_us_per_record'],
        'Flushes/s': lambda turn: turn['flushes'] / turn['seconds'],
        'Bytes written ÷ payload': lambda turn: turn['bytes_written'] / turn['records'] / workload['payload'],
    }

    def row(name, turns):
        figures = [with_range(list(map(figure, turns))) for figure in columns.values()] if turns else [DID_NOT_FINISH] + [''] * (len(columns) - 1)
        return [results['systems'][name]['title'], *figures, notes(results, workload, name, turns)]

    return markdown(['System', *columns, 'Settings and notes'], (row(*each) for each in turns_by_system(results, workload).items()))


def tables(results):
    """Returns a summary of the rates, followed by a table with the latencies and costs for each workload."""
    versions = ', '.join(f'{system["title"]} {system["version"]}' for system in results['systems'].values())
    introduction = (f'{host_description(results)}. Measured on {results["date"]} with {versions}.\n'
                    f'Each figure is the median of {results["options"]["rounds"]} interleaved rounds, with the range in parentheses. '
                    'The CPU time and the bytes written are those of all three nodes and the load generator.\n')
    details = (f'### {workload_title(workload)}\n\n{workload_table(results, workload)}' for workload in results['workloads'])
    return '\n'.join([introduction, summary_table(results), *details])


def text(x, y, content, colour=TEXT_COLOUR, size=12, anchor='start', bold=False):
    weight = ' font-weight="bold"' * bold
    return f'<text x="{x:.1f}" y="{y:.1f}" fill="{colour}" font-size="{size}" text-anchor="{anchor}"{weight}>{html.escape(content)}</text>'


def panel(results, workload, left, top, width):
    """Yields the SVG elements of one workload: a bar for each system, from the fastest to the slowest."""
    turns = turns_by_system(results, workload)
    yield text(left, top, workload_title(workload), size=13, bold=True)
    if comparison := against_best(turns):
        yield text(left + width, top, f'Tidelog ÷ best: {comparison[1]:.2f}', MUTED_COLOUR, size=11, anchor='end')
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
    width, panel_height = (PLOT_WIDTH - 2 * MARGIN - PANEL_GAP) // 2, 42 + len(results['systems']) * ROW_HEIGHT

    def corner(index):
        return MARGIN + index % 2 * (width + PANEL_GAP), 82 + index // 2 * panel_height

    title = 'Records per second, acknowledged after fsync on a majority of three nodes'
    elements = [text(MARGIN, 30, title, size=16, bold=True), text(MARGIN, 50, host_description(results), MUTED_COLOUR)]
    for index, workload in enumerate(results['workloads']):
        elements += panel(results, workload, *corner(index), width)
    legend = ['Longer is better. Each panel has its own scale.', f'Bars: median of {results["options"]["rounds"]} interleaved rounds. Lines: range.',
              'All nodes and the load share the cores and the disk.']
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
