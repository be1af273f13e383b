#!/usr/bin/env python3
"""Lets Tidelog and its rivals take turns on one disk, prints a table, and writes a result file.

  bench/rivals/compare.py --dir /mnt/disk --save rivals.json
  tidelog bench report rivals.json --out rivals.html

The script builds Tidelog and the drivers with cargo. README.md, beside it, says how each system is run."""

import argparse, contextlib, dataclasses, json, math, os, random, select, shlex, shutil, signal, socket, subprocess, sys, tempfile, time
from pathlib import Path
from statistics import median

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = {'etcd': 'etcd-server', 'fio': 'fio'}
# Tidelog's default segment, and its smallest batch.
SEGMENT_BYTES, BATCH_BYTES_MIN = 64 << 20, 8192
TRIAL_SECONDS, START_SECONDS_MAX = 0.4, 120
FREE_BYTES_MIN, OTHER_CORES_MAX = 4 << 30, 0.45


class Failure(Exception):
    pass


@dataclasses.dataclass(frozen=True)
class Cell:
    """A load. `operation` is append, a level of reads, or an operation of the consistent core."""

    operation: str
    nodes: int
    writers: int
    payload: int
    partitions: int
    pipelined: bool

    def __str__(self):
        load = f'{self.writers} in flight' if self.pipelined else f'W={self.writers}'
        load += f', {self.partitions} partitions' * (self.partitions > 1)
        return f'{self.operation}, {self.nodes} node{"s" * (self.nodes > 1)}, {self.payload} bytes, {load}'


class Turn(contextlib.ExitStack):
    """One round of one system, in a new directory. Its end kills its processes and removes its files."""

    def __init__(self, options, cell, seconds):
        super().__init__()
        self.options, self.cell, self.seconds, self.servers = options, cell, seconds, []
        self.dir = Path(self.enter_context(tempfile.TemporaryDirectory(prefix='rivals-', dir=options.dir)))
        self.log = self.enter_context(open(self.dir / 'log', 'a+', errors='replace'))

    def start(self, *command):
        # Variables must not change the settings. A session of its own lets one signal reach the children too.
        variables = {name: value for name, value in os.environ.items() if not name.startswith(('TIDELOG_', 'ETCD_'))}
        streams = dict(stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=self.log, text=True)
        process = subprocess.Popen(list(map(str, command)), cwd=self.dir, env=variables, start_new_session=True, **streams)
        self.callback(kill, process)
        return process

    def serve(self, *command):
        self.servers.append(self.start(*command))
        return self.servers[-1]

    def ready(self, server):
        """Returns the first line that a server prints."""
        line = select.select([server.stdout], [], [], START_SECONDS_MAX)[0] and server.stdout.readline()
        return line.strip() if line else self.fail(server, 'did not become ready')

    def result(self, *command):
        """Runs a load to its end, and returns the JSON that it prints."""
        process = self.start(*command)
        try:
            out, _ = process.communicate(timeout=self.options.warmup + self.seconds + START_SECONDS_MAX)
            return self.fail(process, f'has ended with code {process.returncode}') if process.returncode else json.loads(out)
        except subprocess.TimeoutExpired:
            self.fail(process, 'did not end')
        except ValueError:
            self.fail(process, f'printed no result, but {out[:200]!r}')

    def driver(self, *words, **values):
        values |= dict(writers=self.cell.writers, payload=self.cell.payload, seconds=self.seconds, warmup=self.options.warmup)
        values |= dict(servers=','.join(str(server.pid) for server in self.servers))
        return self.options.drivers, *words, *(f'{key}={value}' for key, value in values.items())

    def fail(self, process, what):
        self.log.seek(0)
        raise Failure('\n'.join([f'`{" ".join(process.args)}` {what}', *self.log.read().splitlines()[-12:]]))


def kill(process):
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.communicate()


def free_addresses(count):
    with contextlib.ExitStack() as stack:
        return ['%s:%d' % stack.enter_context(socket.create_server(('127.0.0.1', 0))).getsockname() for _ in range(count)]


# The systems. Each function runs a turn, and returns a report with one round.


def tidelog(turn, program, *flags):
    cell = turn.cell
    words = ['append', '--partitions', cell.partitions] if cell.operation == 'append' else ['read', '--level', cell.operation]
    words += ['--nodes', cell.nodes] * (cell.nodes > 1) + ['--pipelined' if cell.pipelined else '--closed', cell.writers]
    words += ['--payload', cell.payload, *flags, *(turn.options.flags or ())]
    run = '--rounds', 1, '--seconds', turn.seconds, '--warmup', turn.options.warmup, '--no-device', '--quiet', '--output', 'json'
    report = turn.result(program, 'bench', *words, '--dir', turn.dir, *run)
    report['rounds'][0] |= {name: report[name] for name in ('cpu_servers_us_per_record', 'disk_bytes_per_payload_byte')}
    return report


def tidelog_core(turn, program):
    cell, addresses = turn.cell, free_addresses(3)
    nodes = ', '.join(f'{{ id = {id}, address = "{address}" }}' for id, address in enumerate(addresses, 1))
    for id in 1, 2, 3:
        node = f'id = {id}\ndata_dir = "{id}"\nshards = 1\ncreate = true'
        (turn.dir / f'{id}.toml').write_text(f'[node]\n{node}\n[cluster]\nname = "rivals"\npartitions = 1\nreplication = 3\nnodes = [{nodes}]\n')
        turn.serve(program, 'serve', '--config', f'{id}.toml')
    for server in turn.servers:
        turn.ready(server)
    # A node is ready before the core has a leader.
    turn.result(program, 'core', 'put', 'started', '1', '--cluster', ','.join(addresses), '--output', 'json')
    said = turn.result(turn.options.core, ','.join(addresses), cell.operation, cell.writers, turn.seconds)
    shape = dict(mode='closed', writers=cell.writers, payload_bytes=cell.payload, nodes=3, parameters={'core': cell.operation})
    measured = dict(seconds=turn.seconds, records=round(said['per_s'] * turn.seconds), records_per_s=said['per_s'])
    workload = 'tail' if cell.operation == 'watch' else 'append'
    return dict(workload=workload, shape=shape, rounds=[dict(measured, latency_us=said['latency_us'])])


def embedded(turn, name, setting):
    return dict(rounds=[turn.result(*turn.driver(name, setting, dir='.'))])


def replicated(turn, name, setting):
    """The writers of a pipelined load are inside the leader's process."""

    def node(id, followers=''):
        (turn.dir / str(id)).mkdir()
        return turn.driver(f'{name}-node', setting, id=id, dir=id, followers=followers, inside=str(turn.cell.pipelined).lower())

    leader = node(1, ','.join(map(turn.ready, [turn.serve(*node(2)), turn.serve(*node(3))])))
    load = leader if turn.cell.pipelined else turn.driver('client', leader=turn.ready(turn.serve(*leader)))
    return dict(rounds=[turn.result(*load)])


def etcd(turn):
    addresses = free_addresses(6)
    clients, peers = addresses[:3], addresses[3:]
    cluster = ','.join(f'n{id}=http://{peer}' for id, peer in enumerate(peers))
    for id, (client, peer) in enumerate(zip(clients, peers)):
        flags = [f'--{flag}-client-urls=http://{client}' for flag in ('listen', 'advertise')]
        flags += [f'--{flag}-peer-urls=http://{peer}' for flag in ('listen', 'initial-advertise')]
        turn.serve('etcd', f'--name=n{id}', f'--initial-cluster={cluster}', '--logger=zap', '--log-level=error', *flags)
    operation = 'put' if turn.cell.operation == 'append' else turn.cell.operation
    return dict(rounds=[turn.result(*turn.driver('etcd', operation=operation, nodes=','.join(clients)))])


def fio(turn):
    """One durable write after the other, each of the pages that the payloads of all writers fill."""
    writers, block = turn.cell.writers, math.ceil(turn.cell.writers * turn.cell.payload / 4096) * 4096
    job = f'--name=fio --rw=write --bs={block} --size={max(SEGMENT_BYTES, block)} --overwrite=1 --direct=1 --sync=dsync'
    run = f'--time_based --runtime={turn.seconds * 1000:.0f}ms --ramp_time={turn.options.warmup * 1000:.0f}ms --output-format=json'
    write = turn.result('fio', *job.split(), *run.split())['jobs'][0]['write']
    nanos = {f'p{share:g}'.replace('.', ''): write['clat_ns']['percentile'][f'{share:f}'] for share in (50, 90, 99, 99.9)}
    latency = {name: value / 1000 for name, value in dict(nanos, max=write['clat_ns']['max']).items()}
    measured = dict(seconds=write['runtime'] / 1000, records=write['total_ios'] * writers, records_per_s=write['iops'] * writers)
    return dict(rounds=[dict(measured, latency_us=latency)])


def systems(options, cell):
    """Maps the name of each system of a cell to its variants. A variant is a function and its arguments."""
    ours = tidelog_core if cell.operation in OPERATIONS['core'] else tidelog
    builds = {name: [(ours, program)] for name, program in [('tidelog', options.tidelog), *options.also]}
    return builds | {name: variants for name, variants in rivals(options, cell).items() if variants and name in options.systems}


def rivals(options, cell):
    each = lambda name, *threads: [(embedded, name, f'threads={count}') for count in threads if count <= cell.writers]
    if cell.operation != 'append':
        return {'etcd': [(etcd,)]}
    if cell.partitions > 1:
        return {}
    if cell.nodes == 3:
        # Large batches gain most when they overlap.
        depths = (2, 4) if cell.writers * cell.payload >= 512 << 10 else (1, 2)
        floor = {'floor': [(replicated, 'floor', f'depth={depth}') for depth in depths]}
        raft = [(replicated, 'raft-rs', f'threads={threads}') for threads in (1, 2)]
        return floor if cell.pipelined else {'raft-rs': raft, 'etcd': [(etcd,)], **floor}
    # With one writer, a batch has one record and needs one thread.
    many = cell.writers > 1
    return {
        'raft-engine-batched': each('raft-engine', 1, 2) * many,
        'tidelog-threads': [(tidelog, options.tidelog, '--threads')] * many,
        'raft-engine': each('raft-engine', cell.writers),
        'floor': each('floor', 1, 2, 4),
        'fio': [(fio,)],
    }


OPERATIONS = {'append': ['append'], 'read': ['linearizable', 'stale'], 'core': ['put', 'grant', 'keep', 'watch']}
RIVALS = 'raft-engine', 'raft-engine-batched', 'raft-rs', 'etcd', 'floor', 'fio', 'tidelog-threads'


class Entry:
    """A system in a cell, and its rounds."""

    def __init__(self, options, cell, name, variants):
        self.options, self.cell, self.name, self.variants = options, cell, name, variants
        self.seconds, self.reports, self.notes = options.seconds, [], []

    def turn(self, variant, seconds):
        # The writes of the last turn must not fall into this one.
        os.sync()
        with Turn(self.options, self.cell, seconds) as turn:
            begun = round(time.time() * 1000)
            report = variant[0](turn, *variant[1:])
        if report['rounds'][0].get('errors'):
            raise Failure(f'{self.name} did not acknowledge every record ({self.cell}): {report["error_kinds"]}')
        if not report['rounds'][0]['records']:
            raise Failure(f'{self.name} acknowledged nothing in {seconds} s ({self.cell})')
        report['rounds'][0].setdefault('started_ms', begun)
        return report

    def prepare(self):
        """Short trials of appends choose a rival's fastest variant, and the time in which Tidelog fills a segment."""
        rate = lambda variant: self.turn(variant, min(TRIAL_SECONDS, self.seconds))['rounds'][0]['records_per_s']
        if len(self.variants) > 1:
            # One noisy trial must not give a rival its slower variant for all rounds.
            trials = [[rate(variant) for variant in self.variants] for _ in range(self.options.trials)]
            rates = [median(each) for each in zip(*trials)]
            self.variants = [self.variants[rates.index(max(rates))]]
            self.notes.append(f'{self.variants[0][-1]}: the fastest in short trials')
        if self.variants[0][0] is tidelog and self.options.longest > self.seconds:
            needed = 1.2 * self.segment_records() / rate(self.variants[0])
            self.seconds = max(self.seconds, round(min(needed, self.options.longest), 1))

    def segment_records(self):
        """An upper bound of the records in one of Tidelog's segments."""
        return SEGMENT_BYTES / max(self.cell.payload, BATCH_BYTES_MIN / self.cell.writers)

    def play(self, number):
        """Runs the round with this number, from 1. A system with fewer rounds spreads them over the run."""
        if len(self.reports) * self.options.rounds < number * dict(self.options.fewer).get(self.name, self.options.rounds):
            self.reports.append(self.turn(self.variants[0], self.seconds))

    def rounds(self):
        return [report['rounds'][0] for report in self.reports]

    def rate(self):
        return median(each['records_per_s'] for each in self.rounds())

    def report(self, ours):
        """Returns the rounds as one report. `ours`, Tidelog's entry in the cell, describes the load and the host."""
        notes, count = list(self.notes), lambda test: sum(map(test, self.rounds()))
        if busy := count(lambda each: each.get('other_cores', 0) > OTHER_CORES_MAX):
            notes.append(f'other work kept over {OTHER_CORES_MAX} cores busy in {busy} round(s)')
        if self.variants[0][0] is tidelog and self.cell.operation == 'append':
            if short := count(lambda each: each['records'] < self.segment_records()):
                notes.append(f'{short} round(s) may have no change of the segment')
        if self.cell.operation == 'watch':
            notes.append('a change is sent every 5 ms, so compare only the latencies')
        if self.name == 'floor' and self.rate() < ours.rate():
            notes.append('slower than Tidelog, so no bound in this run')
        common = {key: value for key, value in ours.reports[0].items() if key in ('workload', 'shape', 'host')}
        own = {key: value for key, value in self.reports[0].items() if key in ('build', 'settings', 'profile')}
        return dict(common, **own, name=self.name, rounds=self.rounds(), notes=notes)


def table(cell, entries, reports):
    print(f'\n| {cell} | Records/s | Lowest to highest | p50 µs | p99 µs | Processor µs | Tidelog ÷ it | Notes |\n' + '|---' * 8 + '|')
    for entry, report in zip(entries, reports):
        rates = [each['records_per_s'] for each in entry.rounds()]
        latencies = [f'{median(each["latency_us"][name] for each in entry.rounds()):,.0f}' for name in ('p50', 'p99')]
        processor = median(each.get('cpu_us_per_record', 0) for each in entry.rounds())
        row = entry.name, f'{entry.rate():,.0f}', f'{min(rates):,.0f} to {max(rates):,.0f}', *latencies
        row += f'{processor:,.1f}' if processor else '', f'{entries[0].rate() / entry.rate():.2f}', '; '.join(report['notes'])
        print('|', ' | '.join(row), '|')


def build(name, *flags):
    """Builds a program with cargo, and returns its path."""
    built = subprocess.run(['cargo', 'build', '--release', '--locked', '--message-format=json-render-diagnostics', *flags],
                           cwd=ROOT, stdout=subprocess.PIPE)
    if built.returncode:
        raise Failure(f'cargo could not build {name}; its messages are above')
    paths = (json.loads(line).get('executable') for line in built.stdout.splitlines())
    return next(path for path in paths if path and Path(path).name == name)


def plan(options):
    """Returns the entries of each cell. Tidelog's comes first."""
    nodes, payloads = options.nodes if options.workload == 'append' else [3], [100] if options.workload == 'core' else options.payload
    loads = [(n, w, False) for n in nodes for w in options.writers or ()] + [(3, w, True) for w in options.pipelined or ()]
    sizes = [(payload, count) for payload in payloads for count in options.partitions]
    cells = [Cell(o, n, w, *size, pipelined) for o in OPERATIONS[options.workload] for size in sizes for n, w, pipelined in loads]
    return {cell: [Entry(options, cell, *system) for system in systems(options, cell).items()] for cell in cells}


def compare(options):
    names = {entry.name for each in plan(options).values() for entry in each}
    if missing := sorted(name for name in names & PACKAGES.keys() if not shutil.which(name)):
        raise Failure(f'{" and ".join(missing)} not found. Run `apt-get install {" ".join(map(PACKAGES.get, missing))}`, or choose --systems')
    if shutil.disk_usage(options.dir).free < FREE_BYTES_MIN:
        raise Failure(f'{options.dir} has less than {FREE_BYTES_MIN >> 30} GiB free')
    if not shutil.which('cargo'):
        raise Failure('cargo not found. Install Rust')
    target = os.environ.get('CARGO_TARGET_DIR', 'target/rivals')
    options.drivers = build('rivals', '--manifest-path', 'bench/rivals/Cargo.toml', '--target-dir', target)
    options.tidelog = options.tidelog or build('tidelog', '-p', 'tidelog-tools')
    if options.workload == 'core':
        options.core = options.core or build('core', '-p', 'tidelog-bench', '--example', 'core')
    cells, begun = plan(options), time.monotonic()
    say = lambda text: print(f'{time.monotonic() - begun:4.0f} s  {text}', file=sys.stderr)
    for cell, each in cells.items() if options.workload == 'append' else ():
        say(f'trials: {cell}')
        for entry in each:
            entry.prepare()
    for number in range(1, options.rounds + 1):
        for cell, each in cells.items():
            say(f'round {number} of {options.rounds}: {cell}')
            for entry in random.sample(each, len(each)):
                entry.play(number)
    reports = {cell: [entry.report(each[0]) for entry in each] for cell, each in cells.items()}
    try:
        save(options.save, dict(format='tidelog-bench/1', reports=sum(reports.values(), [])))
    finally:
        for cell, each in cells.items():
            table(cell, each, reports[cell])
    say(f'wrote {options.save}; `tidelog bench report {options.save}` draws it')


def save(path, document):
    draft = path.with_name(f'{path.name}.{os.getpid()}')
    try:
        draft.write_text(json.dumps(document) + '\n')
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)


def arguments():
    def checked(convert, test, expected):
        def parse(text):
            with contextlib.suppress(ValueError):
                if test(value := convert(text)):
                    return value
            raise argparse.ArgumentTypeError(f'{text!r} is not {expected}')

        return parse

    within = lambda convert, low, high: checked(convert, lambda value: low <= value <= high, f'a number from {low} to {high}')
    listed = lambda parse: lambda text: list(dict.fromkeys(map(parse, text.split(','))))
    path = lambda test, expected: checked(lambda text: Path(text).resolve(), test, expected)
    writable = lambda folder: folder.is_dir() and os.access(folder, os.W_OK)
    program = path(lambda file: file.is_file() and os.access(file, os.X_OK), 'a program')
    result = path(lambda file: writable(file.parent) and (file.is_file() or not file.exists()), 'a file that can be written')
    is_free = lambda name: name and name not in ('tidelog', *RIVALS)
    other = lambda text: (checked(str, is_free, 'a free name')(text.partition('=')[0]), program(text.partition('=')[2]))
    fewer = lambda text: (text.partition('=')[0], within(int, 1, 1000)(text.partition('=')[2]))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)

    def add(flag, parse, default, text):
        parser.add_argument(flag, type=parse, default=default, help=text + ' (default: %(default)s)' * bool(default))

    parser.add_argument('workload', nargs='?', choices=OPERATIONS, default='append', help='default: append; the others run against etcd')
    parser.add_argument('--dir', required=True, type=path(writable, 'a directory that can be written'), help='on the disk to measure')
    add('--save', result, 'rivals.json', 'the result file')
    add('--nodes', listed(checked(int, (1, 3).__contains__, '1 or 3')), '1,3', 'for appends')
    add('--writers', listed(within(int, 1, 512)), None, 'each has one request in flight (default without --pipelined: 1,16,256)')
    add('--pipelined', listed(within(int, 1, 65536)), None, 'appends in flight over four connections to each of three nodes')
    add('--payload', listed(within(int, 16, 1 << 20)), '1024', 'in bytes, for appends and reads')
    add('--partitions', listed(within(int, 1, 65536)), '1', 'for appends; the rivals run only with one')
    add('--systems', listed(checked(str, (*RIVALS, 'none').__contains__, 'none or one of ' + ', '.join(RIVALS))), ','.join(RIVALS), 'beside Tidelog')
    add('--rounds', within(int, 1, 1000), '5', 'turns of each system')
    add('--fewer', listed(fewer), [], 'systems with fewer rounds, such as etcd=2,fio=3')
    add('--trials', within(int, 1, 100), '3', 'short turns of each variant of a rival, to choose the fastest')
    add('--seconds', within(float, 0.1, 60), '1.5', 'of a round')
    add('--longest', within(float, 0, 60), '20', 'seconds up to which a round of Tidelog is lengthened, so that it fills a segment')
    add('--warmup', within(float, 0, 60), '0.3', 'seconds before each round')
    add('--flags', shlex.split, None, 'further flags of `tidelog bench`, as in --flags=--inline')
    add('--tidelog', program, None, 'a program to use instead of building tidelog')
    parser.add_argument('--also', type=other, action='append', default=[], metavar='NAME=PROGRAM', help='a further build of tidelog; can be repeated')
    add('--core', program, None, 'a program to use instead of building the example core')
    options = parser.parse_args()
    if options.workload != 'append' and (options.pipelined or options.partitions != [1]):
        parser.error('--pipelined and --partitions are only for appends')
    if unknown := dict(options.fewer).keys() - {*RIVALS, *dict(options.also)}:
        parser.error(f'--fewer names {", ".join(sorted(unknown))}, which is neither a rival nor a build of --also')
    if not options.pipelined:
        options.writers = options.writers or [1, 16, 256]
    return options


def interrupted(*_):
    # A second signal must not stop the removal of processes and files.
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    raise Failure('interrupted; no result was written')


SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP

if __name__ == '__main__':
    for each in SIGNALS:
        signal.signal(each, interrupted)
    try:
        compare(arguments())
    except (Failure, OSError) as error:
        sys.exit(f'error: {error}')
