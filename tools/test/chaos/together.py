"""A soak test of all features on one cluster, during faults. It needs the modules confluent-kafka and matplotlib."""

import asyncio, collections, contextlib, functools, itertools, os, shutil, statistics
import intruder, tidelog
from backups import run_json
from clients import Clients
from kafka import gateway
from rig import PORT, CachedDisk, host, run_checked, require, info, until
from tidelog import now
from workload import NODE, TIMEOUT_SECONDS, Audit, KafkaClients

SHARDS, RETENTION = (1, 2, 1, 2, 1), 240
SETTINGS = {'wal.budget': '64MiB', 'wal.segment_size': '16MiB', 'wal.cache': '8MiB', 'kafka.memory': '32MiB', 'snapshot.interval': '1min',
            'retention.age': f'{RETENTION}s', 'replication.leader_first': 'on'}
FAULTS = 'kill', 'cut', 'power cut of one', 'lost drive', 'power cut of all'
# A restart would hide a leak, so only a power loss of all nodes stops this node, and only in the first third of a long run.
SURVIVOR, LONG_RUN_SECONDS = 1, 1800


async def hostile_client(rig, own_partition):
    """Floods the client's own partition with blocking reads, sends unauthorized requests, and sends random bytes to both ports."""
    identity = rig.authority.issue('hostile')
    forbidden = [request for request, roles in intruder.requests(b'default', 0, 0, 1) if roles <= {'admin'}] + [tidelog.append(0, [b'forged'])]
    while not await asyncio.sleep(2):
        node = rig.others(None)[0]
        if connection := await tidelog.Connection.open(node.address, 3, identity.context()):
            futures = [connection.send(request) for request in rig.random.sample(forbidden, 5)]
            for _ in range(500):
                connection.send(tidelog.read(own_partition, 1, wait=tidelog.wait_options(seconds=60)))
            await asyncio.sleep(1)
            connection.close()
            require((codes := {it.result().code for it in futures}) <= {'denied', 'unknown', 'unavailable', 'busy'}, 'a hostile request has passed', codes)
            rig.counts['hostile client denied'] += 'denied' in codes
        for port, tls in itertools.product((PORT, 9092), (None, identity.context())):
            with contextlib.suppress(OSError):
                _, writer = await asyncio.wait_for(asyncio.open_connection(host(node.id), port, ssl=tls), 3)
                writer.write(rig.random.randbytes(5000))
                writer.close()


class Usage:
    """The resources of each node over time."""

    def __init__(self, rig):
        self.rig, self.began, self.samples = rig, now(), collections.defaultdict(lambda: collections.defaultdict(list))

    async def watch(self):
        while not await asyncio.sleep(3):
            for node in (it for it in self.rig.nodes.values() if it.process):
                values = node.usage()[1], len(os.listdir(f'/proc/{node.process.pid}/fd')), shutil.disk_usage(node.disk.path).used >> 20
                for name, value in zip(('resident MiB', 'descriptors', 'MiB on disk'), values):
                    self.samples[name][node.id].append(((now() - self.began) / 60, value))

    def plot(self, path):
        from matplotlib.figure import Figure

        for axes, (name, nodes) in zip((figure := Figure((9, 7), layout='tight')).subplots(3, sharex=True), self.samples.items()):
            for id, points in nodes.items():
                axes.plot(*zip(*points[:: 1 + len(points) // 300]), label=f'node {id}', linewidth=1)
            axes.set(ylabel=name, ylim=0)
        axes.set(xlabel='minutes')
        axes.legend(ncols=len(SHARDS))
        figure.savefig(path)

    def check(self, must_plateau):
        for name, nodes in self.samples.items():
            values, quarter = [value for _, value in nodes[SURVIVOR]], len(nodes[SURVIVOR]) // 4
            before, last = statistics.median(values[-2 * quarter : -quarter]), statistics.median(values[-quarter:])
            info(f'{name} of node {SURVIVOR}: {before} in the third quarter, {last} in the last')
            require(not must_plateau or last <= (1.05 if name == 'resident MiB' else 1.15) * before, 'a resource does not level off', name)


async def together(rig, seconds=300, plot=''):
    """Native and Kafka clients, a state machine, trims, retention, segment rewrites, backups, a hostile client and re-replication, on five small disks with TLS.

    The ledger validates every replica after each fault, and a restore at the end. From 30 minutes on, memory, descriptors and disk use must
    level off. `plot` names an SVG or PNG file for them. Needs root."""
    for id in range(1, len(SHARDS) + 1):
        rig.enable_certificates().issue(id, host=host(id))
    rig.enable_tls()
    rig.serve, commands, destination = lambda node: (NODE, node.config, *node.seeds), rig.commands, f'{rig.root}/backups'
    cli = functools.partial(run_json, rig, timeout='60s')
    await rig.start(3, SHARDS, SETTINGS, CachedDisk, cuts=True, environment=gateway)
    await run_json(rig, 'cluster', 'set', heal_after='15s')
    await cli('log', 'create', 'events', partitions=4, retention_age=f'{RETENTION}s')
    for log in 'digest', 'hostile':
        await cli('log', 'create', log)
    await run_json(rig, 'acl', 'grant', 'hostile', 'read,append', log='hostile')
    digest, hostile = [(await until('a leader', lambda: commands.describe(log)))['id'] for log in ('digest', 'hostile')]
    native, kafka, usage = Clients(rig, pace=0.3, silence=3, sizes=(100, 1000), retention=RETENTION), KafkaClients(rig, RETENTION), Usage(rig)
    audit = Audit(rig, native, kafka, digest)

    async def attempt(name, *command):
        code, _, err = await tidelog.run(*command)
        rig.counts[f'{name} {"failed" if code else "done"}'] += 1
        if code:
            info(name, *err.splitlines()[-2:])

    async def maintain():
        while not await asyncio.sleep(30):
            await attempt('trim', *commands.line('log', 'trim', 'digest', before=native.ledger.highest[digest].before(now() - RETENTION)))
            await attempt('backup', *commands.line('backup', 'create', to=destination))
            await attempt('prune', tidelog.BIN, 'backup', 'prune', '--from', destination, '--keep', '2min')

    async def lose_drive(node):
        async def is_rereplicated():
            await asyncio.sleep(2)
            return (placements := await commands.placements()) and not any(node.id in it['voters'] for it in placements)

        await node.wipe()
        await until('the replicas to move', is_rereplicated, TIMEOUT_SECONDS)
        node.start()
        await run_checked(*commands.line('member', 'replace', str(node.id), timeout='60s'), retry_seconds=TIMEOUT_SECONDS)

    native.start(*[work(p) for p in rig.partitions for work in (native.writer, native.session, native.reader)], native.session(digest))
    native.start(native.keys(), native.leases(), kafka.produce(), kafka.consume(), maintain(), hostile_client(rig, hostile), usage.watch())
    while (age := now() - usage.began) < seconds or not all(rig.counts[kind] for kind in FAULTS):
        await asyncio.sleep(rig.random.uniform(5, 25 if seconds < LONG_RUN_SECONDS else 75))
        kind, (node, *others) = rig.least_frequent(FAULTS[:-1] if seconds >= LONG_RUN_SECONDS and age > seconds / 3 else FAULTS), rig.others(rig.nodes[SURVIVOR])
        info(kind, node.id)
        rig.counts[kind] += 1
        if kind == 'lost drive':
            await lose_drive(node)
        elif kind == 'cut':
            with rig.network.cut([(node.id, other.id) for other in others]):
                await asyncio.sleep(rig.random.uniform(1, 12))
        else:
            await rig.crash(list(rig.nodes.values()) if 'all' in kind else [node], 'power' in kind)
        await asyncio.gather(*(node.ready() for node in rig.nodes.values()))
        before, produced = audit.ends(), +kafka.acked
        await kafka.check_group(+kafka.committed)
        await until('all clients to go on', lambda: all(end > before[partition] for partition, end in audit.ends().items()) and kafka.committed >= produced, TIMEOUT_SECONDS)
        await audit.check(audit.ends())
        rig.counts['sorted file seen'] += sum(name.startswith('4') for it in rig.nodes.values() for name in os.listdir(f'{it.data}/shard-0000'))

    for task in native.tasks:
        task.cancel()
    kafka.producer.flush(TIMEOUT_SECONDS)
    if plot:
        usage.plot(plot)
    min_ends, committed = audit.ends(), +kafka.committed
    await cli('backup', 'create', to=destination)
    backed_up, rig.network = now(), None
    await rig.start(1, (2, 1, 1), SETTINGS, environment=gateway)
    await cli('restore', **{'from': destination})
    await audit.check(min_ends, backed_up)
    await kafka.check_group(committed)
    usage.check(seconds >= LONG_RUN_SECONDS)
    missing = [it for it in ('trim done', 'backup done', 'prune done', 'sorted file seen', 'hostile client denied') if not rig.counts[it]]
    require(not missing, 'the run proves nothing about these', missing)
