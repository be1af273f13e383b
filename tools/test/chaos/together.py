"""All features on one ageing cluster, during faults. It needs the modules confluent-kafka and matplotlib."""

import asyncio, collections, contextlib, functools, itertools, os, shutil, statistics
import intruder, tidelog
from backups import succeed
from clients import Clients
from kafka import brokers, gateway
from ledger import Ledger
from rig import PORT, CachedDisk, host, must, require, say, until
from tidelog import crc, now

NODE = os.environ.get('EMBEDDED_BROKER', os.path.join(os.path.dirname(tidelog.BIN), 'examples/embedded_broker'))
SHARDS, RETENTION, PATIENCE = (1, 2, 1, 2, 1), 240, 180
SETTINGS = {'wal.budget': '64MiB', 'wal.segment_size': '16MiB', 'wal.cache': '8MiB', 'kafka.memory': '32MiB', 'snapshot.interval': '1min',
            'retention.age': f'{RETENTION}s', 'replication.leader_first': 'on'}
FAULTS = 'kill', 'cut', 'power cut of one', 'lost drive', 'power cut of all'
# A restart would hide a leak. Only power cuts of all nodes end this one, and they stop after the first third of a long run.
SURVIVOR, LONG = 1, 1800


def inflated(name):
    """Kafka's records fill the disks, so the ledger keeps only their names."""
    return name + b' ' + crc(name).to_bytes(4, 'little') * 1024


def deflated(value):
    require(value == inflated(name := value.partition(b' ')[0]), 'a record has other bytes', name[:20])
    return name


class KafkaClients:
    """A producer and a consumer of librdkafka. Their ledger knows no generations."""

    def __init__(self, rig):
        import confluent_kafka

        self.rig, self.ledger, self.library = rig, Ledger(RETENTION), confluent_kafka
        self.acked, self.consumed, self.committed = (collections.Counter() for _ in range(3))
        tls = {f'ssl.{name}.location': path for name, path in rig.authority.issue('admin')._asdict().items()}
        self.settings = {'bootstrap.servers': brokers(rig), 'security.protocol': 'ssl', 'log_level': 0, 'reconnect.backoff.max.ms': 1000, **tls}

    def delivered(self, error, record):
        require(not error, 'the producer has failed', error)
        self.ledger.note(now(), 'acked', log=record.partition(), ordinal=record.offset() + 1, entry=(0, deflated(record.value())))
        self.acked[record.partition()] = record.offset() + 1
        self.rig.counts['record produced'] += 1

    async def produce(self):
        self.producer = self.library.Producer(self.settings | {'enable.idempotence': True, 'allow.auto.create.topics': False})
        for number in itertools.count():
            self.ledger.note(now(), 'sent', payload=(name := b'%d' % number))
            self.producer.produce('events', inflated(name), name, on_delivery=self.delivered)
            if number % 20 == 0:
                self.producer.poll(0)
                await asyncio.sleep(0.2)

    async def consume(self):
        def committed(error, partitions):
            self.committed |= collections.Counter({it.partition: it.offset for it in partitions if not error and not it.error})

        consumer = self.library.Consumer(self.settings | {'group.id': 'readers', 'auto.offset.reset': 'earliest', 'on_commit': committed})
        consumer.subscribe(['events'])
        try:
            while not await asyncio.sleep(0.2):
                for record in (it for it in consumer.consume(1000, 0) if not it.error()):
                    p, offset = record.partition(), record.offset()
                    require(offset <= self.consumed[p], 'the consumer has skipped records', p, offset, self.consumed[p])
                    self.ledger.entry(p, offset + 1, (0, deflated(record.value())))
                    self.consumed[p] = max(self.consumed[p], offset + 1)
        finally:
            consumer.close()

    async def check_group(self, least):
        (group,) = await succeed(self.rig, 'group', 'describe', 'readers', timeout='60s')
        stored = collections.Counter({it['partition']: it['offset'] or 0 for it in group['partitions']})
        require(stored >= least, 'a committed offset has gone back', stored, least)


async def harass(rig, own):
    """A client floods its own partition with waiting reads, asks for what it may not, and sends noise to both ports."""
    identity = rig.authority.issue('hostile')
    forbidden = [request for request, roles in intruder.requests(b'default', 0, 0, 1) if roles <= {'admin'}] + [tidelog.append(0, [b'forged'])]
    while not await asyncio.sleep(2):
        node = rig.others(None)[0]
        if connection := await tidelog.Connection.open(node.address, 3, identity.context()):
            asked = [connection.send(request) for request in rig.random.sample(forbidden, 5)]
            for _ in range(500):
                connection.send(tidelog.read(own, 1, wait=tidelog.patience(seconds=60)))
            await asyncio.sleep(1)
            connection.close()
            require((codes := {it.result().code for it in asked}) <= {'denied', 'unknown', 'unavailable', 'busy'}, 'a hostile request has passed', codes)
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
                values = node.usage()[1], len(os.listdir(f'/proc/{node.process.pid}/fd')), shutil.disk_usage(node.disk.at).used >> 20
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

    def check(self, must_level):
        for name, nodes in self.samples.items():
            values, quarter = [value for _, value in nodes[SURVIVOR]], len(nodes[SURVIVOR]) // 4
            before, last = statistics.median(values[-2 * quarter : -quarter]), statistics.median(values[-quarter:])
            say(f'{name} of node {SURVIVOR}: {before} in the third quarter, {last} in the last')
            require(not must_level or last <= (1.05 if name == 'resident MiB' else 1.15) * before, 'a resource does not level off', name)


async def together(rig, seconds=300, plot=''):
    """Native and Kafka clients, a state machine, trims, retention, passes, backups, a hostile client and healing, on five small disks with TLS.

    After each fault, the ledger judges every replica, and at the end a restore. From 30 minutes on, memory, descriptors and disk use must
    level off. `plot` names an SVG or PNG file for them. Needs root."""
    for id in range(1, len(SHARDS) + 1):
        rig.certify().issue(id, host=host(id))
    rig.secure()
    rig.serve, commands, destination = lambda node: (NODE, node.config, *node.seeds), rig.commands, f'{rig.root}/backups'
    done = functools.partial(succeed, rig, timeout='60s')
    await rig.start(3, SHARDS, SETTINGS, CachedDisk, cuts=True, environment=gateway)
    await succeed(rig, 'cluster', 'set', heal_after='15s')
    await done('log', 'create', 'events', partitions=4, retention_age=f'{RETENTION}s')
    for log in 'digest', 'hostile':
        await done('log', 'create', log)
    await succeed(rig, 'acl', 'grant', 'hostile', 'read,append', log='hostile')
    digest, hostile = [(await until('a leader', lambda: commands.describe(log)))['id'] for log in ('digest', 'hostile')]
    native, kafka, usage = Clients(rig, pace=0.3, silence=3, sizes=(100, 1000), retention=RETENTION), KafkaClients(rig), Usage(rig)
    ledgers = {('default', p): (native.ledger, p) for p in rig.partitions} | {('events', p): (kafka.ledger, p) for p in range(4)}
    ledgers['digest', 0], digests = (native.ledger, digest), [bytes(4)]

    def ends():
        return {place: ledger.highest[key].before(now()) for place, (ledger, key) in ledgers.items()}

    async def attempt(name, *command):
        code, _, err = await tidelog.run(*command)
        rig.counts[f'{name} {"failed" if code else "done"}'] += 1
        if code:
            say(name, *err.splitlines()[-2:])

    async def maintain():
        while not await asyncio.sleep(30):
            await attempt('trim', *commands.line('log', 'trim', 'digest', before=native.ledger.highest[digest].before(now() - RETENTION)))
            await attempt('backup', *commands.line('backup', 'create', to=destination))
            await attempt('prune', tidelog.BIN, 'backup', 'prune', '--from', destination, '--keep', '2min')

    async def has_records(address, id, place, least, since):
        (ledger, key), first = ledgers[place], 1
        while (answer := await native.ask(address, tidelog.read(id, first, 'local'))).code in ('records', 'truncated'):
            if answer.code == 'truncated':
                ledger.note(since or now(), 'begins', log=key, first=(first := answer.first))
                continue
            require([it.ordinal for it in answer.records] == list(range(first, first := answer.end)), 'a read has a gap', address, place)
            for ordinal, generation, payload, _ in answer.records:
                # A restore gives new generations.
                generation = ledger.logs[key].get(ordinal, [0])[0] if since else generation
                ledger.entry(key, ordinal, (0, deflated(payload)) if ledger is kafka.ledger else (generation, payload))
            if first > answer.newest:
                return answer.newest >= least

    async def has_state(address, id, least):
        answer = await native.ask(address, (45, id, 0, 0, crc(b'?'), tidelog.patience() + b'?'))
        while entry := native.ledger.logs[digest].get(len(digests)):
            digests.append(crc(digests[-1] + entry[1]).to_bytes(4, 'little'))
        return answer.code == 'answer' and answer.extra in digests[least:]

    async def audit(least, backed_up=None):
        async def agree(place, id):
            nodes = [rig.nodes[voter].address for it in await commands.places() if it['partition'] == id for voter in it['voters']]
            found = [await has_records(it, id, place, least[place], backed_up) and (place[0] != 'digest' or await has_state(it, id, least[place])) for it in nodes]
            return len(found) >= 3 and all(found)

        for log in 'default', 'events', 'digest':
            for it in (await done('log', 'describe', log))[0]['partitions']:
                await until(f'the replicas of {log} to agree with the ledger', lambda: agree((log, it['partition']), it['id']), PATIENCE)
        rig.counts['audit'] += 1

    async def lose_drive(node):
        async def is_healed():
            await asyncio.sleep(2)
            return (places := await commands.places()) and not any(node.id in it['voters'] for it in places)

        await node.wipe()
        await until('the replicas to move', is_healed, PATIENCE)
        node.start()
        await must(*commands.line('member', 'replace', str(node.id), timeout='60s'), patience=PATIENCE)

    native.start(*[work(p) for p in rig.partitions for work in (native.writer, native.session, native.reader)], native.session(digest))
    native.start(native.keys(), native.leases(), kafka.produce(), kafka.consume(), maintain(), harass(rig, hostile), usage.watch())
    while (age := now() - usage.began) < seconds or not all(rig.counts[kind] for kind in FAULTS):
        await asyncio.sleep(rig.random.uniform(5, 25 if seconds < LONG else 75))
        kind, (node, *others) = rig.rarest(FAULTS[:-1] if seconds >= LONG and age > seconds / 3 else FAULTS), rig.others(rig.nodes[SURVIVOR])
        say(kind, node.id)
        rig.counts[kind] += 1
        if kind == 'lost drive':
            await lose_drive(node)
        elif kind == 'cut':
            with rig.network.cut([(node.id, other.id) for other in others]):
                await asyncio.sleep(rig.random.uniform(1, 12))
        else:
            await rig.crash(list(rig.nodes.values()) if 'all' in kind else [node], 'power' in kind)
        await asyncio.gather(*(node.ready() for node in rig.nodes.values()))
        before, produced = ends(), +kafka.acked
        await kafka.check_group(+kafka.committed)
        await until('all clients to go on', lambda: all(end > before[place] for place, end in ends().items()) and kafka.committed >= produced, PATIENCE)
        await audit(ends())
        rig.counts['sorted file seen'] += sum(name.startswith('4') for it in rig.nodes.values() for name in os.listdir(f'{it.data}/shard-0000'))

    for task in native.tasks:
        task.cancel()
    kafka.producer.flush(PATIENCE)
    if plot:
        usage.plot(plot)
    least, committed = ends(), +kafka.committed
    await done('backup', 'create', to=destination)
    backed_up, rig.network = now(), None
    await rig.start(1, (2, 1, 1), SETTINGS, environment=gateway)
    await done('restore', **{'from': destination})
    await audit(least, backed_up)
    await kafka.check_group(committed)
    usage.check(seconds >= LONG)
    missing = [it for it in ('trim done', 'backup done', 'prune done', 'sorted file seen', 'hostile client denied') if not rig.counts[it]]
    require(not missing, 'the run proves nothing about these', missing)
