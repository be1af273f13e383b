"""Some nodes on loopback, and a client that appends to them without a pause. Needs no root."""

import base64, collections, contextlib, json, os, shutil, signal, socket, statistics, subprocess, sys, threading, time

BIN = os.environ.get('TIDELOG', 'target/release/tidelog')


def free_addresses(count):
    with contextlib.ExitStack() as held:
        sockets = [held.enter_context(socket.create_server(('127.0.0.1', 0))) for _ in range(count)]
        return [f'127.0.0.1:{s.getsockname()[1]}' for s in sockets]


class Cluster:
    """`shards`: those of each initial member. `address`: that of shard 0 of each node. As a context, it runs."""

    def __init__(self, name, partitions=1, extra='', shards=(1, 1, 1), replication=3):
        self.root = os.environ.get('CHAOS_DIR', '/tmp/tidelog-chaos') + f'/{name}-{os.getpid()}'
        shutil.rmtree(self.root, ignore_errors=True)
        os.makedirs(self.root)
        self.nodes = tuple(range(1, len(shards) + 1))
        free = free_addresses(sum(shards))
        self.addresses = {i: [free.pop() for _ in range(count)] for i, count in zip(self.nodes, shards)}
        self.address = {i: each[0] for i, each in self.addresses.items()}
        self.all = ','.join(self.address.values())
        self.procs = {}
        members = ',\n'.join(f'{{ id = {i}, addresses = {json.dumps(each)} }}' for i, each in self.addresses.items())
        self.common = f'[cluster]\nname = "{name}"\nnodes = [\n{members}\n]\npartitions = {partitions}\nreplication = {replication}\n{extra}'
        for i, count in zip(self.nodes, shards):
            self.configure(i, count)

    def __enter__(self):
        try:
            self.start_all()
        except BaseException:
            self.end()
            raise
        return self

    def __exit__(self, *_):
        self.end()

    def configure(self, i, shards):
        with open(f'{self.root}/n{i}.toml', 'w') as config:
            config.write(f'profile = ["laptop", "balanced"]\n[node]\nid = {i}\nshards = {shards}\ncreate = true\ndata_dir = "{self.dir(i)}"\n{self.common}')

    def newcomer(self):
        """Starts one more node, which waits for `member add`."""
        i = max(self.address) + 1
        self.address[i] = free_addresses(1)[0]
        self.common = self.common.replace('nodes = [\n', f'nodes = [\n{{ id = {i}, address = "{self.address[i]}" }},\n')
        self.configure(i, 1)
        self.start(i, join=True)
        return i

    def dir(self, i):
        return f'{self.root}/d{i}'

    def start(self, i, join=False, program=BIN):
        command = [program, 'serve', '--config', f'{self.root}/n{i}.toml']
        if join:
            command += ['--join', ','.join(a for n, a in self.address.items() if n != i)]
        with open(f'{self.root}/n{i}.log', 'a') as log:
            self.procs[i] = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True)
        return self.procs[i]

    def start_all(self):
        for i in self.nodes:
            self.start(i)
        for i in self.nodes:
            self.ready(i)

    def ready(self, i):
        for line in self.procs[i].stdout:
            if '"ready"' in line:
                return
        sys.exit(f'node {i} ended before it was ready; its log: {self.root}/n{i}.log')

    def kill(self, i):
        self.procs[i].kill()
        self.procs[i].wait()

    def run(self, *args, **options):
        return subprocess.run([BIN, *args, '--cluster', self.all], capture_output=True, text=True, **options)

    def bench(self, *args):
        """The report of one round of `tidelog bench append`."""
        servers = ['--servers', ','.join(str(p.pid) for p in self.procs.values())] if '--rate' not in args else []
        said = self.run('bench', 'append', *map(str, args), *servers, '--rounds', '1', '--no-device', '--output', 'json')
        return json.loads(said.stdout or sys.exit(said.stderr))

    def leader(self):
        """The leader of partition 0, when all nodes agree."""
        end = time.monotonic() + 30
        while time.monotonic() < end:
            nodes = [json.loads(line) for line in self.run('status', '--output', 'json').stdout.splitlines()]
            known = {p['leader'] for n in nodes for p in n['partitions'] if p['partition'] == 0}
            if len(known) == 1 and None not in known and sum(n['reachable'] for n in nodes) == len(self.address):
                return known.pop()
            time.sleep(0.05)
        sys.exit(f'the nodes do not agree on a leader: {nodes}')

    def end(self):
        for p in self.procs.values():
            if p.poll() is None:
                p.kill()
                p.wait()
        if not os.environ.get('KEEP'):
            shutil.rmtree(self.root, ignore_errors=True)


class Load:
    """`tidelog append` with IN_FLIGHT records in flight, at most `rate` a second (0: no limit). Record N begins with N.

    `gaps`: (end, length) of every time without an acknowledgement, in seconds. `outcomes`: how many of each. `acked`: index -> N."""

    def __init__(self, cluster, rate=0):
        self.gaps, self.outcomes, self.others, self.acked = [], collections.Counter(), {}, {}
        self.rate, self.stopped = rate, False
        command = [BIN, 'append', '--cluster', cluster.all, '--in-flight', os.environ.get('IN_FLIGHT', '16'), '--timeout', '30s']
        self.process = subprocess.Popen([*command, '--output', 'json'], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.feeder = threading.Thread(target=self.feed, daemon=True)
        self.taker = threading.Thread(target=self.take, daemon=True)
        self.feeder.start()
        self.taker.start()

    def feed(self):
        begun, number = time.monotonic(), 0
        try:
            while not self.stopped:
                piece = b''.join(b'%-249d\n' % n for n in range(number + 1, number + 17))
                number += 16
                self.process.stdin.write(piece)
                self.process.stdin.flush()
                if self.rate:
                    time.sleep(max(0, begun + number / self.rate - time.monotonic()))
        except (OSError, ValueError):
            pass

    def take(self):
        last, rest = time.time(), b''
        while piece := os.read(self.process.stdout.fileno(), 1 << 16):
            now = time.time()
            *lines, rest = (rest + piece).split(b'\n')
            acked = 0
            for said in map(json.loads, lines):
                self.outcomes[said['outcome']] += 1
                if said['outcome'] == 'acked':
                    acked += 1
                    self.acked[said['index']] = said['sequence']
                else:
                    self.others.setdefault((said['outcome'], said.get('error', '')), now)
            if acked:
                self.gaps.append((now, now - last))
                last = now

    def finish(self):
        """No more records; waits for the outcome of each."""
        self.stopped = True
        self.feeder.join()
        self.process.stdin.close()
        self.taker.join()
        self.process.wait()

    def judge(self, cluster):
        """Compares each node's log with the acknowledged records, and returns the faults."""
        wrong = []
        last = max(self.acked)
        for node in cluster.nodes:
            end = time.monotonic() + 60
            while time.monotonic() < end:
                state = [json.loads(line) for line in cluster.run('status', '--output', 'json').stdout.splitlines()]
                if any(n['node'] == node and n['partitions'][0]['high_water'] >= last for n in state if n['reachable']):
                    break
                time.sleep(0.1)
            reader = subprocess.Popen(
                [BIN, 'read', '--level', 'local', '--node', str(node), '--cluster', cluster.all, '--output', 'json'], stdout=subprocess.PIPE, text=True
            )
            found, seen = {}, set()
            for line in map(json.loads, reader.stdout):
                if 'payload' in line:
                    number = int(base64.b64decode(line['payload']))
                    if number in seen:
                        wrong.append(f'node {node}: record {number} is twice in the log')
                    seen.add(number)
                    found[line['index']] = number
            if reader.wait() != 0:
                wrong.append(f'node {node} cannot be read')
            lost = [index for index, number in self.acked.items() if found.get(index) != number]
            if lost:
                wrong.append(f'node {node}: {len(lost)} acknowledged records are not at their place, the first at index {min(lost)}')
        return wrong

    def end(self):
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGKILL)
            self.process.wait()


def percentile(values, part):
    return sorted(values)[min(len(values) - 1, int(part * len(values)))]


def medians(reports):
    """The medians of some reports of `Cluster.bench`, as text."""
    rate, cpu = (statistics.median(report[field] for report in reports) for field in ('records_per_s', 'cpu_servers_us_per_record'))
    p99 = statistics.median(report['latency_us']['p99'] for report in reports) / 1000
    return f'{rate:,.0f} records/s, p99 {p99:.1f} ms, {cpu:.1f} µs of the servers for each'
