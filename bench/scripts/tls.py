"""Measures the cost of TLS and the effect of quotas, with the rig of tools/chaos. TIDELOG names the program, and CHAOS_DIR a folder on the
disk to measure. The variants of a part take turns, and each figure is the median of the rounds."""

import asyncio, collections, contextlib, glob, json, multiprocessing, os, re, resource, select, signal, socket, ssl, sys, time
from pathlib import Path
from statistics import median

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(__file__) + '/../../tools/chaos')
import tidelog
from monitoring import admin, get
from rig import Rig, main, require, until
from tidelog import now


class Cluster(Rig):
    """One of two clusters that run side by side."""

    @classmethod
    async def of(cls, rig, tls, nodes=3, settings={}):
        os.makedirs(root := f'{rig.root}/{now()}')
        self = cls(root, 1)
        self.name, self.authority = ('TLS', rig.certify()) if tls else ('plain', None)
        await self.start(1, [1] * nodes, settings, environment=lambda node: {'TIDELOG_ADMIN_LISTEN': admin(node)} if tls and nodes > 1 else {})
        await self.do('log', 'describe', 'default', timeout='30s')
        return self

    async def new_node(self, *arguments):
        node = await super().new_node(*arguments)
        node.network = 1 if self.authority else 2
        return node

    async def end(self):
        await asyncio.gather(*(node.end() for node in self.nodes.values()))

    def line(self, *words, client='admin', **values):
        return *self.commands.line(*words, **values), *(self.authority.issue(client).options() if self.authority else ())

    async def do(self, *words, input=b'', **values):
        code, out, err = await tidelog.run(*self.line(*words, **values), input=input)
        require(code == 0, 'a command has failed', words, out[-300:], err)
        return out

    async def bench(self, warmup=0.3, **values):
        """Appends of 1 KiB. A rate that was not reached is a result too."""
        servers = ','.join(str(node.process.pid) for node in self.nodes.values())
        line = self.line('bench', 'append', '--no-device', '--quiet', rounds=1, warmup=warmup, servers=servers, output='json', **values)
        _, out, err = await tidelog.run(*line)
        require(out, 'a measurement has failed', err)
        result = json.loads(out)
        latencies = {f'{it} in µs': result['latency_us'][it] for it in ('p50', 'p99')}
        return latencies | {'records/s': result['records_per_s'], "nodes' µs/record": result['cpu_servers_us_per_record'], 'errors': result['errors']}

    async def counters(self, name):
        """The values of a metric, by node and by the end of the bucket."""
        values = collections.Counter()
        for node in self.nodes.values():
            for labels, value in re.findall(rf'^tidelog_{name}(\{{.*\}}) (\S+)', (await get(admin(node), '/metrics'))[1], re.M):
                values[node, float(end[1]) if (end := re.search(r'\ble="(.*?)"', labels)) else None] += float(value)
        require(values, 'a metric is missing', name)
        return values


async def compare(title, rounds, variants):
    """Prints each figure with its range, and its ratio to that of the first variant."""
    figures = collections.defaultdict(lambda: collections.defaultdict(list))
    for round in range(rounds):
        for name, measure in list(variants.items())[:: -1 if round % 2 else 1]:
            for figure, value in (await measure()).items():
                figures[figure][name].append(value)
    print(title)
    for figure, values in figures.items():
        base = median(values.get(first := next(iter(variants)), [0]))
        ratio = lambda name: f' = {median(values[name]) / base:.2f} ×' if base and name != first else ''
        print(f'  {figure}:', '; '.join(f'{name} {median(it):.1f} ({min(it):.1f} to {max(it):.1f}){ratio(name)}' for name, it in values.items()))


async def appends(rig, rounds=5, seconds=1.5):
    """A lone writer and a pipelined load, on three plain nodes and on three with TLS."""
    both = [await Cluster.of(rig, tls) for tls in (False, True)]
    for title, load in ('a lone writer', dict(closed=1)), ('1,024 records in flight', dict(pipelined=1024)):
        await compare(title, rounds, {it.name: lambda it=it: it.bench(seconds=seconds, **load) for it in both})
    await asyncio.gather(*(it.end() for it in both))


async def handshakes(rig, rounds=3, connections=300):
    """A node's processor time for a connection: accept, handshake, hello and close."""

    async def connect(cluster):
        node, tls = cluster.nodes[1], cluster.authority and cluster.authority.issue('admin').context()
        used = lambda: sum(int(Path(path).read_text().split()[0]) for path in glob.glob(f'/proc/{node.process.pid}/task/*/schedstat'))
        before = used()
        for _ in range(connections):
            require(connection := await tidelog.Connection.open(node.address, 5, tls), 'a connection has failed')
            connection.close()
            await connection.task
        return {"the node's µs": (used() - before) / 1000 / connections}

    both = [await Cluster.of(rig, tls, 1) for tls in (False, True)]
    await compare('a connection', rounds, {it.name: lambda it=it: connect(it) for it in both})
    await asyncio.gather(*(it.end() for it in both))


def attack(address, silent, counts):
    """Keeps 128 copies of a ClientHello under way, and opens a silent connection for each that the node closes. It computes no keys.

    `counts` gets the number of answered hellos, and the most silent connections that were open."""
    os.nice(19)
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), sent := ssl.MemoryBIO(), server_hostname='node').do_handshake()
    (host, port), poll, sockets, missing = address.split(':'), select.epoll(), {}, {sent.read(): 128, b'': silent}
    while True:
        for first_bytes, count in missing.items():
            for _ in range(min(count, 100)):
                (new := socket.socket()).connect((host, int(port)))
                new.send(first_bytes)
                poll.register(new, select.EPOLLIN)
                sockets[new.fileno()] = new, first_bytes
                missing[first_bytes] -= 1
        for number, _ in poll.poll(0):
            ended, first_bytes = sockets.pop(number)
            with ended, contextlib.suppress(OSError):
                counts[0] += bool(ended.recv(1) and first_bytes)
            missing[first_bytes] += 1
        counts[1] = max(counts[1], silent - missing[b''])
        time.sleep(0.01)


async def storm(rig, rounds=3, seconds=3.0, rate=2000, silent=5000):
    """An open loop, while its leader gets a storm of handshakes and silent connections. The nodes may keep 5,000 of these."""

    async def measure(attacked):
        async def find_leader():
            appended = await cluster.counters('append_seconds_count') - before
            return next((node for (node, _), count in appended.items() if count > 20), None)

        before, counts = await cluster.counters('append_seconds_count'), multiprocessing.Array('q', 2, lock=False)
        honest = rig.spawn(cluster.bench(rate=rate, seconds=seconds, warmup=1.5))
        leader = await until('the first appends', find_leader)
        elections = lambda: sum(tidelog.ELECTED in line for line in cluster.lines())
        turns, elected, begun = await cluster.counters('turn_seconds_bucket'), elections(), now()
        if attacked:
            (attacker := multiprocessing.get_context('fork').Process(target=attack, args=(leader.address, silent, counts))).start()
        figures = await honest
        if attacked:
            require(attacker.is_alive() and counts[0], 'the storm has failed')
            attacker.kill()
            attacker.join()
            figures |= {'hellos answered/s': counts[0] / (now() - begun), 'silent connections': counts[1]}
        # A node publishes its figures periodically. Those of this round must not count for the next one.
        await asyncio.sleep(1)
        turns = await cluster.counters('turn_seconds_bucket') - turns
        longest = min(end for (node, end), count in turns.items() if node is leader and count == turns[leader, float('inf')])
        return figures | {"the leader's longest turn is under, in ms": 1000 * longest, 'elections': elections() - elected}

    resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
    cluster = await Cluster.of(rig, True, settings={'limits.unspoken_connections': 5000, 'replication.balance_after': '0s'})
    await compare(f'{rate} records/s with TLS', rounds, {'calm': lambda: measure(False), 'storm': lambda: measure(True)})
    await cluster.end()


async def greedy(rig, rounds=3, seconds=2.0, rate=1000, quota='5MB'):
    """An open loop beside a client that keeps 1,024 records in flight, with and without a quota of bytes a second."""

    async def measure(other):
        beside = other and rig.spawn(cluster.bench(client=other, pipelined=1024, warmup=0.7, seconds=seconds + 0.5))
        figures = await cluster.bench(client='victim', rate=rate, partitions=3, warmup=0.7, seconds=seconds)
        del figures["nodes' µs/record"]
        return figures | ({"the other's records/s": (await beside)['records/s']} if other else {})

    cluster = await Cluster.of(rig, True)
    for client in 'victim', 'free', 'limited':
        await cluster.do('acl', 'grant', client, 'read,append,own', logs='bench-')
        await cluster.do('acl', 'grant', client, 'observe')
    await cluster.do('quota', 'set', 'limited', bytes_per_second=quota)
    variants = {'alone': None, 'no quota': 'free', f'{quota}/s': 'limited'}
    await compare(f'{rate} records/s beside a greedy client', rounds, {name: lambda it=it: measure(it) for name, it in variants.items()})
    await cluster.end()


async def copies(rig, megabytes=16):
    """The bytes that one node copies with memcpy and its kin, for each byte of records of 64 KiB. Needs valgrind.

    The node uses the blocking back-end. The copies of the kernel are not counted."""
    payloads = (b'x' * 65535 + b'\n') * 16 * megabytes

    async def copied(tls, steps):
        cluster = await Cluster.of(rig, tls, 1, {'io.backend': 'blocking'})
        await (node := cluster.nodes[1]).end(signal.SIGTERM)
        node.start(under=('valgrind', '--tool=dhat', '--mode=copy', '--fair-sched=yes', '--num-callers=1', '--read-inline-info=no', '--dhat-out-file=/dev/null'))
        await node.ready()
        await cluster.do('log', 'describe', 'default', timeout='60s')
        await cluster.do('append', input=payloads if steps > 0 else b'x\n', in_flight=1, timeout='60s')
        require(steps < 2 or (await cluster.do('read', timeout='60s')).encode() == payloads, 'a read differs')
        await node.end(signal.SIGTERM)
        return int(re.search(r'Total: +([\d,]+) bytes', node.output())[1].replace(',', '')) / len(payloads)

    async def count(name, tls):
        idle, appended, read = [await copied(tls, steps) for steps in range(3)]
        return f'  {name}: {appended - idle:.2f} for an append, {read - appended:.2f} for a read'

    print('copies of a byte', *await asyncio.gather(count('plain', False), count('TLS', True)), sep='\n')


PARTS = [appends, handshakes, storm, greedy, copies]


async def everything(rig):
    """All parts, in about three minutes."""
    for part in PARTS:
        await part(rig)


main(__doc__, [everything, *PARTS])
