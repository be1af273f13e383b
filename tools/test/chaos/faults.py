"""Scenarios of three nodes whose processes, links and disks fail, under clients that speak the wire format."""

import asyncio
import contextlib
import functools
import itertools
import signal
from typing import Literal

import tidelog
from clients import Clients
from ledger import falsify
from rig import CLIENTS, Disk, info, require, run_checked, until
from tidelog import now

GAP_MAX = 5
# The sum of the budgets for clients and for records from peers, the WAL's batches and cache, two peers' lanes, and the binary.
RESIDENT_MIB_MAX = 420
# The directions in which each network partition (cut) drops packets. L is the leader, and a and b are the followers.
CUTS = {'deaf leader': 'aL bL', 'mute leader': 'La Lb', 'isolated leader': 'aL bL La Lb', 'bridge': 'La aL'}
FOLLOWER_CUTS = {'deaf follower': 'La', 'mute follower': 'aL ab', 'isolated follower': 'La ba aL ab'}
FLAPS = {'flapping leader': 'aL bL', 'flapping follower': 'La ab', 'flapping links': None}


def links(rig, leader, directions):
    ids = dict(zip('Lab', [node.id for node in (leader, *rig.others(leader))]))
    return [(ids[source], ids[target]) for source, target in directions.split()]


def numbers(text):
    return [int(number) for number in text.split(',')]


async def stop(nodes, seconds):
    for node in nodes:
        node.send(signal.SIGSTOP)
    await asyncio.sleep(seconds)
    for node in nodes:
        node.send(signal.SIGCONT)


async def start_under_load(rig, shards, partitions=1, pinned=True, **cluster):
    await rig.start(partitions, numbers(shards), **cluster)
    clients = Clients(rig).load(pinned)
    await clients.progress()
    return clients


@contextlib.asynccontextmanager
async def episode(clients, name):
    """Appends must resume after the fault injected in this context. Prints the longest time without an acknowledgement."""
    begun = now()
    yield
    await asyncio.sleep(2)
    await clients.progress()
    info(f'{name}: longest gap {clients.longest_gap(begun, now()):.2f} s')


async def selftest(rig):
    """Falsifies a valid history in several ways. The ledger must detect each of them."""
    clients = await start_under_load(rig, '1,1,1')
    await asyncio.sleep(3)
    await clients.finish()
    rig.counts['falsified history noticed'] = falsified = falsify(clients.ledger.history)
    require(falsified >= 8, 'the history is too short to be falsified', falsified)


class Health:
    """Records the intervals with a healthy majority: two running nodes with writable disks, connected to each other and to the clients."""

    def __init__(self, ids):
        self.ids, self.faults, self.spans, self.since = ids, [], [], now()

    @contextlib.contextmanager
    def fault(self, *faults):
        """Each fault is the id of a node, or a (source, target) pair whose link is cut."""
        self.faults += faults
        self.update()
        yield
        for each in faults:
            self.faults.remove(each)
        self.update()

    def update(self):
        if self.since:
            self.spans.append((self.since, now()))
        needs = ({a, b, (a, b), (b, a), (CLIENTS, a), (CLIENTS, b)} for a, b in itertools.combinations(self.ids, 2))
        is_healthy = any(each.isdisjoint(self.faults) for each in needs)
        self.since = is_healthy and (self.spans.pop()[0] if self.since else now())


async def mix(rig, seconds=60, shards='1,1,1'):
    """Random kills, pauses, network partitions and frozen disks. Needs root.

    Also checks resident memory, `wal verify`, and that no gap between acknowledgements exceeds 5 s while a majority is healthy."""
    clients = await start_under_load(rig, shards, 2, disk=Disk, cuts=True, settings={'wal.segment_size': '16MiB', 'retention.bytes': '256MiB'})
    rng, health, begun = rig.random, Health(list(rig.nodes)), now()

    async def kill(node):
        async def until_ready(down, process):
            with down:
                await until(f'node {node.id} to be ready', lambda: node.process is not process or node.is_ready(), seconds + 60)

        # A process with pending writes to a frozen file system cannot exit before the thaw.
        if node.disk not in Disk.frozen:
            down = contextlib.ExitStack()
            down.enter_context(health.fault(node.id))
            await node.end()
            await asyncio.sleep(rng.choice([0, 0.1, 1, 3]))
            node.start()
            rig.spawn(until_ready(down, node.process))

    async def pause(node):
        with health.fault(node.id):
            await stop([node], rng.choice([0.2, 0.6, 1.5, 5]))

    async def freeze(node):
        with health.fault(node.id):
            await node.disk.freeze()
            await asyncio.sleep(rng.choice([0.5, 2, 6, 15]))
            node.disk.thaw()

    async def cut(node):
        (pairs,) = rng.choices([links(rig, node, 'La'), links(rig, node, CUTS['isolated leader']), [(CLIENTS, node.id)]], [5, 3, 2])
        with health.fault(*pairs), rig.network.cut(pairs):
            await asyncio.sleep(rng.uniform(0.1, 5))

    async def repeat(fault, *pauses):
        while now() < begun + seconds:
            await asyncio.sleep(rng.uniform(*pauses))
            rig.counts[fault.__name__] += 1
            await fault(rng.choice(list(rig.nodes.values())))

    async def watch_memory():
        while True:
            resident = max((node.usage()[1] for node in rig.nodes.values() if node.process), default=0)
            rig.counts['resident MiB'] = max(resident, rig.counts['resident MiB'])
            await asyncio.sleep(0.2)

    clients.start(watch_memory())
    await asyncio.gather(repeat(kill, 0.5, 5), repeat(pause, 0.5, 5), repeat(freeze, 2, 8), repeat(cut, 0.3, 4))
    await clients.progress()
    spans = health.spans + [(health.since, now())] * bool(health.since)
    await clients.finish()
    gaps = [(b - a, p, a - begun) for p in rig.partitions for span in spans for a, b in clients.gaps(*span, p)]
    info(f'a majority was well for {sum(b - a for a, b in spans):.0f} s; its longest gap was {max(gaps)[0]:.2f} s')
    require(max(gaps)[0] <= GAP_MAX, 'a gap while a majority was well (length, partition, time)', [gap for gap in gaps if gap[0] > GAP_MAX])
    require(rig.counts['resident MiB'] <= RESIDENT_MIB_MAX, 'a node exceeds its budget of memory')
    for node in rig.nodes.values():
        await node.end()
    for node in rig.nodes.values():
        await run_checked(*tidelog.verify(node.data))


async def cuts(rig, rounds=1, seconds=6, shards='1,1,1'):
    """One-way network partitions, a bridge and isolation for some seconds each, then flapping links. Needs root."""
    clients = await start_under_load(rig, shards, cuts=True)
    for name, directions in [*(CUTS | FOLLOWER_CUTS).items()] * rounds:
        pairs = links(rig, await rig.leader(), directions)
        async with episode(clients, name):
            with rig.network.cut(pairs):
                await asyncio.sleep(seconds)
    for name, directions in FLAPS.items():
        pairs = directions and links(rig, await rig.leader(), directions)
        async with episode(clients, name):
            for _ in range(8 * seconds):
                with rig.network.cut(pairs or [tuple(rig.random.sample(list(rig.nodes), 2))]):
                    await asyncio.sleep(0.2)
                await asyncio.sleep(0.2)
    await clients.finish()


async def stops(rig, rounds=6, seconds=30, shards='1,1,1'):
    """SIGSTOP of the leader and of two nodes in each round, then of all nodes for some seconds."""
    clients = await start_under_load(rig, shards)
    for length in itertools.islice(itertools.cycle([5, 1.5]), rounds):
        async with episode(clients, f'the leader for {length} s'):
            await stop([await rig.leader()], length)
        async with episode(clients, 'two nodes'):
            one, two = rig.random.sample(list(rig.nodes.values()), 2)
            await asyncio.gather(stop([one], 3), stop([two], rig.random.choice([3, 3, 5])))
    async with episode(clients, 'all nodes'):
        await stop(rig.nodes.values(), seconds)
    await clients.finish()


async def restarts(rig, seconds=60, shards='1,1,1'):
    """SIGKILL of a random node every two seconds."""
    clients = await start_under_load(rig, shards, 4, pinned=False)
    async with episode(clients, 'restarts'):
        for node in rig.random.choices(list(rig.nodes.values()), k=seconds // 2):
            await node.end()
            node.start()
            await asyncio.sleep(2)
    await clients.finish()


async def upgrade(rig, shards='2,1,1'):
    """A rolling upgrade, a rollback and a second upgrade. Then the feature level is raised, and a rollback is rejected.

    The later version is this binary with a test-only feature level. No gap between acknowledgements may exceed 5 s."""
    clients = await start_under_load(rig, shards, 2, pinned=False)
    nodes, begun, first = list(rig.nodes.values()), now(), (await rig.commands.status())[0]['feature_level']

    async def end(node):
        require(await node.end(signal.SIGTERM) == 0, 'a node has not stopped cleanly', node.id)
        await clients.progress()

    async def start(node, used):
        node.start()
        await node.ready()
        await rig.leader()
        await clients.progress()
        found = {each['node']: (each['feature_level'], each['feature_level_supported']) for each in await rig.commands.status()}
        require(found == {each.id: (used, first + each.later) for each in nodes}, 'wrong feature levels (used, supported)', found)

    for later in True, False, True:
        for node in rig.random.sample(nodes, len(nodes)):
            await end(node)
            node.later = later
            await start(node, first)
            rig.counts['upgrade' if later else 'roll-back'] += 1
            if any(other.later != later for other in nodes):
                code, _, err = await rig.commands.run_admin('raise')
                require(code == 1 and tidelog.NOT_UPGRADED in err, 'a raise with two versions was not rejected', code, err)
    code, _, err = await rig.commands.run_admin('raise')
    require(code == 0, 'the raise has failed', err)
    for node in nodes:
        await end(node)
        code, _, err = await tidelog.run('timeout', 30, *tidelog.serve(node.config, []))
        require(code == 1 and tidelog.TOO_OLD in err, 'a roll-back after the raise was not rejected', node.id, code, err)
        rig.counts['roll-back rejected'] += 1
        await start(node, first + 1)
    gap = max(clients.longest_gap(begun, now(), p) for p in rig.partitions)
    await clients.finish()
    info(f'longest gap {gap:.2f} s')
    require(gap <= GAP_MAX, 'too long without an acknowledgement')


async def hang(rig, who: Literal['leader', 'follower', 'two'] = 'leader', seconds=20, backend='uring', bulk=0, shards='1,1,1'):
    """The disks of one or two nodes hang. Needs root.

    --bulk adds this many records of 32 KiB per second."""
    clients = await start_under_load(rig, shards, disk=Disk, settings={'io.backend': backend})
    if bulk:
        clients.start(clients.pipeline(1 / bulk, clients.append, 0, None, 32768))
    leader = await rig.leader()
    follower = rig.others(leader)[0]
    disks = [node.disk for node in {'leader': [leader], 'follower': [follower], 'two': [leader, follower]}[who]]
    async with episode(clients, who):
        await asyncio.gather(*(disk.freeze() for disk in disks))
        await asyncio.sleep(seconds)
        info('resident MiB:', [node.usage()[1] for node in rig.nodes.values()])
        for disk in disks:
            disk.thaw()
    await clients.finish()


async def levels(rig, reads=1000, rounds=5, seconds=3600, shards='1,1,1'):
    """Reads at every consistency level while leaders are paused, killed, partitioned and replaced. None may be stale. Needs root.

    Within --seconds, --reads reads must complete at each level, and each fault must occur --rounds times. Local reads
    guarantee no freshness, so some of them must be observed to be stale; otherwise the check would prove nothing."""
    await rig.start(1, numbers(shards), {'replication.lease_reads': 'on'}, cuts=True)
    clients, counts, faults, stale, end = Clients(rig, pace=0.01), rig.counts, ['stop', 'kill', 'replace', *CUTS], [], now() + seconds

    def check_read(level, node, min_ordinal, future):
        response = future.result()
        counts[level] += response.code == 'records'
        is_stale = response.code in ('records', 'beyond') and response.newest < min_ordinal
        if level == 'local':
            counts['old local read'] += is_stale
        elif is_stale:
            stale.append((level, node.id, min_ordinal, response))

    async def reader(level, node):
        """Requests the record after the newest one that the read must reflect, without waiting for the responses."""
        connection, bound = None, 0.2 if level == 'stale' else 0
        while True:
            await asyncio.sleep(0.025)
            if not connection or connection.dead:
                connection = await tidelog.Connection.open(node.address, tls=rig.tls)
            min_ordinal = clients.ledger.highest[0].before(now() - bound)
            if connection and min_ordinal and len(connection.pending) < 2048:
                token = [connection.token(0, *clients.entries[0, min_ordinal])] * (level == 'session')
                # Only leaders serve a lease read that does not wait.
                request = tidelog.read(0, min_ordinal + 1, level, 64, b'' if level in ('lease', 'local') else tidelog.wait_options(bound, *token))
                for _ in range(1 if level == 'local' else 16):
                    connection.send(request).add_done_callback(functools.partial(check_read, level, node, min_ordinal))

    clients.start(clients.writer(0), clients.writer(0), *(reader(level, node) for level in tidelog.LEVELS for node in rig.nodes.values()))
    while any(counts[level] < reads for level in tidelog.LEVELS if level != 'local') or any(counts[fault] < rounds for fault in faults):
        require(now() < end, 'too few reads or faults in the time')
        leader, fault, length = await rig.leader(), rig.least_frequent(faults), rig.random.uniform(0.3, 2.5)
        if fault == 'stop':
            await stop([leader], length)
        elif fault == 'kill':
            await leader.end()
            await asyncio.sleep(length)
            leader.start()
        elif fault == 'replace':
            await rig.replace(leader)
        else:
            with rig.network.cut(links(rig, leader, CUTS[fault])):
                await asyncio.sleep(length)
        await asyncio.sleep(rig.random.uniform(0.5, 1.5))
        counts[fault] += 1
        require(not stale, 'a stale read', stale[:5])
    await clients.finish()
    require(not stale, 'a stale read', stale[:5])
    require(counts['old local read'], 'no local read was old, so the run proves nothing')


async def shards(rig, rounds=1, partitions=10000):
    """Nodes of 2, 1 and 4 shards with many partitions are killed in turn."""
    await rig.start(partitions, (2, 1, 4))
    clients, round_robin = Clients(rig, silence=2), itertools.cycle(rig.partitions)

    async def writer():
        for p in round_robin:
            while not await clients.append(p):
                await clients.pause(0.2)

    async def wait_for_appends():
        target = rig.counts['append'] + partitions // 2
        await until('acknowledgements', lambda: rig.counts['append'] >= target, 120)

    clients.start(*(writer() for _ in range(32)))
    for node in [*rig.nodes.values()] * rounds:
        await wait_for_appends()
        await node.end()
        await wait_for_appends()
        node.start()
        await node.ready()
    await clients.finish(120)
