"""A soak test of all features on one cluster, during faults. It needs the modules confluent-kafka and matplotlib."""

import asyncio
import collections
import contextlib
import functools
import itertools
import json
import os
import re
import shutil
import statistics

import intruder
import tidelog
from backups import run_json
from clients import Clients
from ledger import Ledger
from rig import CLIENTS, PORT, SlowCachedDisk, host, info, require, run_checked, until
from shaping import Shaper, both_ways
from tidelog import now, run
from tiering import expect_alarm, expect_no_alarm
from workload import (
    NODE,
    PASSWORD,
    SASL_PORT,
    TIMEOUT_SECONDS,
    USER,
    Audit,
    CompactedTopic,
    KafkaClients,
    encode_command,
    gateway_with_sasl,
    password_login,
    voters,
)

SHARDS, RETENTION, LOCAL_RETENTION = (1, 2, 1, 2, 1), 240, 45
SETTINGS = {'wal.budget': '64MiB', 'wal.segment_size': '16MiB', 'wal.cache': '8MiB', 'kafka.memory': '32MiB',
            'retention.age': f'{RETENTION}s', 'replication.leader_first': 'on'}
HOOKS = {'snapshot.interval': '20s'}
GRAY_FAULTS = 'shaped links', 'slow disk', 'hung disk'
FAULTS = *GRAY_FAULTS, 'kill', 'cut', 'power cut of one', 'lost drive', 'lost bucket', 'power cut of all'
# The counts that show that each feature was in use. A run may take `OVERTIME_SECONDS_MAX` longer until none of them, and no fault, is missing.
FEATURES = ('trim done', 'backup done', 'prune done', 'sorted segment seen', 'hostile client denied', 'record removed by compaction', 'truncation advanced',
            'login accepted', 'login rejected', 'archived records audited')
OVERTIME_SECONDS_MAX = 900
# This is far more than the kernel itself sends on a new device.
SHAPED_PACKETS_MIN = 500
# A restart would hide a leak, so only a power loss of all nodes stops this node, and only in the first third of a long run.
SURVIVOR, LONG_RUN_SECONDS = 1, 1800
SURVIVOR_COLOUR, OTHER_COLOUR, TEXT_COLOUR, MUTED_COLOUR = '#0b6fb8', '#a3adb8', '#1f2328', '#59636e'


async def use_bucket(rig, name):
    os.mkdir(bucket := f'{rig.root}/{name}')
    await run_json(rig, 'cluster', 'set', archive=bucket)


async def hostile_client(rig, own_partition):
    """Floods the client's own partition with blocking reads, sends unauthorized requests, and sends random bytes to all ports."""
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
        for port, tls in itertools.product((PORT, 9092, SASL_PORT), (None, identity.context())):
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

    async def record_memory(self):
        """Appends a line to memory.jsonl twice a minute, which shows afterwards where a node's memory has grown.

        The line has the cluster's status, with its queues and replicas, and the resident KiB of each node's large mappings."""

        def large_mappings(node):
            with open(f'/proc/{node.process.pid}/smaps') as smaps:
                mappings = re.findall(r'^(\w+-\w+) .*?^Rss: +(\d+) .*?^VmFlags: ([^\n]*)', smaps.read(), re.M | re.S)
            return [(addresses, int(resident), flags) for addresses, resident, flags in mappings if int(resident) >= 1024]

        while not await asyncio.sleep(30):
            mappings = {id: large_mappings(node) for id, node in self.rig.nodes.items() if node.process}
            line = {'minute': (now() - self.began) / 60, 'mappings': mappings, 'status': await self.rig.commands.json('status')}
            with open(f'{self.rig.root}/memory.jsonl', 'a') as file:
                print(json.dumps(line), file=file)

    def plot(self, path, version):
        """Draws the samples in the style of the plots of bench/competitors."""
        import matplotlib
        from matplotlib.figure import Figure

        matplotlib.rcParams.update({'svg.fonttype': 'none', 'font.sans-serif': ['Helvetica', 'Arial', 'DejaVu Sans'], 'font.size': 9,
                                    'text.color': TEXT_COLOUR, 'axes.spines.top': False, 'axes.spines.right': False})
        figure = Figure((8.33, 6), layout='constrained')
        figure.suptitle('Memory, file descriptors and disk use of five nodes during faults', x=0.01, ha='left', size=12, weight='bold')
        panels = figure.subplots(len(self.samples), sharex=True)
        for axes, (name, nodes) in zip(panels, self.samples.items()):
            for id, points in sorted(nodes.items(), key=lambda node: node[0] == SURVIVOR):
                style = dict(color=SURVIVOR_COLOUR, linewidth=1.5) if id == SURVIVOR else dict(color=OTHER_COLOUR, linewidth=0.8)
                axes.plot(*zip(*points[:: 1 + len(points) // 300]), **style)
            axes.set(ylabel=name, ylim=0)
        panels[0].set_title(f'Tidelog {version}. Blue: node {SURVIVOR}, which only stops if all nodes lose power. Grey: the other nodes.',
                            loc='left', size=9, color=MUTED_COLOUR)
        panels[-1].set(xlabel='minutes')
        figure.savefig(path, metadata={'Date': None} if path.endswith('.svg') else None)

    def check(self, must_plateau):
        for name, nodes in self.samples.items():
            values, quarter = [value for _, value in nodes[SURVIVOR]], len(nodes[SURVIVOR]) // 4
            before, last = statistics.median(values[-2 * quarter : -quarter]), statistics.median(values[-quarter:])
            info(f'{name} of node {SURVIVOR}: {before} in the third quarter, {last} in the last')
            require(not must_plateau or last <= (1.05 if name == 'resident MiB' else 1.15) * before, 'a resource does not level off', name)


class SnapshotLedger(Ledger):
    """The ledger of the native clients. The partition `digest` has no retention by age, because it is truncated after its snapshots.

    Clients cannot see which records a snapshot covers. A truncation beyond it would show as a wrong state after a restart, a replacement or a restore."""

    def __init__(self, digest):
        super().__init__(RETENTION)
        self.digest, self.digest_starts = digest, set()

    def begins(self, log, first):
        if log == self.digest:
            self.digest_starts.add(first)
        else:
            super().begins(log, first)


class Soak:
    """The load on a running cluster, its faults and its checks. `digest` is the id of the state machine's partition."""

    def __init__(self, rig, shaper, accounts, digest):
        self.rig, self.commands, self.shaper, self.accounts, self.digest = rig, rig.commands, shaper, accounts, digest
        self.native, self.kafka = Clients(rig, pace=0.3, silence=3, sizes=(100, 1000)), KafkaClients(rig, RETENTION, password_login(rig, 'SCRAM-SHA-512'))
        self.native.ledger, self.destination, self.stopped = SnapshotLedger(digest), f'{rig.root}/backups', asyncio.Event()
        self.audit = Audit(rig, self.native, self.kafka, digest)

    def start_load(self, *others):
        native, kafka = self.native, self.kafka
        native.start(*[work(p) for p in self.rig.partitions for work in (native.writer, native.session, native.reader)])
        native.start(native.keys(), native.leases(), kafka.produce(), self.accounts.produce(), self.maintain(), *others)
        native.start(*[group.consume() for group in kafka.groups])
        self.digest_writer = self.rig.spawn(native.session(self.digest, self.stopped, encode_command))

    async def stop_load(self):
        # The ledger needs the outcome of the last batch, because the log may be truncated before anybody has read that batch.
        self.stopped.set()
        await until('the last append to the state machine', self.digest_writer.done, TIMEOUT_SECONDS)
        for task in self.native.tasks:
            task.cancel()
        await asyncio.wait(self.native.tasks)
        for producer in self.kafka.producer, self.accounts.producer:
            require(not await asyncio.to_thread(producer.flush, TIMEOUT_SECONDS), 'a producer has undelivered records')

    async def maintain(self):
        async def attempt(name, *command):
            code, _, err = await tidelog.run(*command)
            self.rig.counts[f'{name} {"failed" if code else "done"}'] += 1
            if code:
                info(name, *err.splitlines()[-2:])

        while not await asyncio.sleep(30):
            # These records are too young for the retention, but old enough for the ledger.
            if end := self.native.ledger.highest[0].before(now() - 0.8 * RETENTION):
                await attempt('trim', *self.commands.line('log', 'trim', 'default', partition=0, before=end))
            await attempt('backup', *self.commands.line('backup', 'create', to=self.destination))
            await attempt('prune', tidelog.BIN, 'backup', 'prune', '--from', self.destination, '--keep', '2min')

    async def is_truncated(self):
        await asyncio.sleep(1)
        return (described := await self.commands.describe('digest')) and described['start'] > 0

    async def wait_for_appends(self, description):
        before, updated = self.audit.ends(), self.accounts.acked
        await until(description, lambda: self.accounts.acked > updated and all(end > before[it] for it, end in self.audit.ends().items()), TIMEOUT_SECONDS)

    async def victim(self, kind):
        """Each kind of fault hits in turn a replica of the state machine, of the compacted topic, and of a native log.

        Every second gray failure hits the survivor instead, because it needs no restart, and could cause a leak."""
        turn, survivor = self.rig.counts[kind], self.rig.nodes[SURVIVOR]
        if kind in GRAY_FAULTS and turn % 2:
            return survivor
        partition = (self.digest, await self.accounts.partition(), self.rig.random.choice(self.rig.partitions))[turn % 3]
        candidates = await until('the voters of a partition', lambda: voters(self.rig, partition), TIMEOUT_SECONDS)
        return self.rig.random.choice([node for node in candidates if node is not survivor])

    async def inject(self, kind):
        """A fault is counted once its effect has been observed."""
        rig, node = self.rig, await self.victim(kind)
        others, seconds = [it.id for it in rig.others(node)], rig.random.uniform(1, 12)
        info(kind, node.id)

        async def is_disk_reported():
            await asyncio.sleep(0.5)
            findings = [it for health in await self.commands.json('health', wait='0s') for it in health.get('findings', ())]
            return any(it['kind'] == 'disk_slow' and node.id in it['nodes'] for it in findings)

        async def endure(effect, has_effect):
            """A majority of each partition is healthy during a gray failure, so all appends must continue."""
            await asyncio.sleep(seconds)
            await until(effect, has_effect, TIMEOUT_SECONDS)
            await self.wait_for_appends(f'appends despite the {kind} of node {node.id}')

        if kind == 'lost drive':
            await self.lose_drive(node)
        elif kind == 'lost bucket':
            await self.lose_bucket()
        elif kind == 'cut':
            dropped = rig.network.dropped()
            with rig.network.cut([(node.id, other) for other in others if other != SURVIVOR]):
                await asyncio.sleep(seconds)
                await until('the cut to drop a packet', lambda: rig.network.dropped() > dropped)
        elif kind == 'shaped links':
            async with self.shaper.shape(both_ways([node.id], [CLIENTS, *others]), rig.random.uniform(20, 150), rig.random.uniform(20, 50)):
                await endure('packets on the shaped links', lambda: self.shaper.packets() >= SHAPED_PACKETS_MIN)
        elif kind in ('slow disk', 'hung disk'):
            delays = (rig.random.uniform(0.15, 0.4), 0) if kind == 'slow disk' else (SlowCachedDisk.FOREVER, SlowCachedDisk.FOREVER)
            with node.disk.delayed(*delays):
                await endure(f'`health` to name the disk of node {node.id}', is_disk_reported)
        else:
            await rig.crash(list(rig.nodes.values()) if 'all' in kind else [node], 'power' in kind)
        await asyncio.gather(*(it.ready() for it in rig.nodes.values()))
        rig.counts[kind] += 1

    async def lose_drive(self, node):
        async def is_rereplicated():
            await asyncio.sleep(2)
            return (placements := await self.commands.placements()) and not any(node.id in it['voters'] for it in placements)

        await node.wipe()
        await until('the replicas to move', is_rereplicated, TIMEOUT_SECONDS)
        node.start()
        await run_checked(*self.commands.line('node', 'replace', str(node.id), timeout='60s'), retry_seconds=TIMEOUT_SECONDS)

    async def lose_bucket(self):
        """The bucket's directory is replaced by an empty one, as if it were no longer mounted."""
        os.rename(bucket := f'{self.rig.root}/bucket', f'{bucket}.unmounted')
        os.mkdir(bucket)
        await expect_alarm(self.rig, 'has no identity file')
        await self.wait_for_appends('appends without the bucket')
        shutil.rmtree(bucket)
        os.rename(f'{bucket}.unmounted', bucket)
        await expect_no_alarm(self.rig)

    async def check_wrong_password(self):
        errors, login = [], password_login(self.rig, 'SCRAM-SHA-512', f'not {PASSWORD}')
        producer = self.kafka.library.Producer(login | {'log_level': 0, 'error_cb': lambda error: errors.append(error.name())})

        def is_rejected():
            producer.poll(0)
            return '_AUTHENTICATION' in errors

        await until('the rejection of a wrong password', is_rejected, TIMEOUT_SECONDS)
        self.rig.counts['login rejected'] += 1

    async def check(self):
        """All clients must make progress, and every replica must agree with the ledgers."""
        counts, produced = self.rig.counts, +self.kafka.acked
        await self.kafka.check_groups(self.kafka.committed())
        await self.wait_for_appends('appends to all partitions')
        await until('the consumer groups to catch up', lambda: all(it.committed >= produced for it in self.kafka.groups), TIMEOUT_SECONDS)
        events = await until('a leader', lambda: self.commands.describe('events'), TIMEOUT_SECONDS)
        await self.audit.check(self.audit.ends())
        counts['archived records audited'] += events['local_start'] > events['start']
        counts['record removed by compaction'] = await self.accounts.check()
        await self.check_wrong_password()
        # The first truncation precedes the faults, so it does not count.
        counts['truncation advanced'] = max(0, len(self.native.ledger.digest_starts) - 1)
        counts['sorted segment seen'] += sum(name.startswith('4') for it in self.rig.nodes.values() for name in os.listdir(f'{it.data}/shard-0000'))

    async def check_restore(self):
        """Restores a last backup into a new cluster, which takes the place of the current one."""
        rig, min_ends, committed = self.rig, self.audit.ends(), self.kafka.committed()
        await run_json(rig, 'backup', 'create', to=self.destination, timeout='60s')
        # Starting a cluster deletes the logs of the previous one, which the rig would search only at the end.
        require(not (panics := [line for line in rig.lines() if tidelog.PANICKED in line]), 'a process has panicked', *panics)
        for node in rig.nodes.values():
            shutil.copy(node.log, f'{node.log}.before-restore')
        backed_up, rig.network = now(), None
        await rig.start(1, (2, 1, 1), SETTINGS, environment=rig.environment, hooks=HOOKS)
        await use_bucket(rig, 'bucket-of-restore')
        await run_json(rig, 'restore', timeout='60s', **{'from': self.destination})
        restored = await until('a leader', lambda: self.commands.describe('digest'))
        require(restored['start'] > 0, 'the restored state does not depend on a snapshot', restored)
        await self.audit.check(min_ends, backed_up)
        await self.kafka.check_groups(committed)
        require(await self.accounts.check(), 'the restored topic is not compacted')
        rig.counts['restore'] += 1


def next_fault(rig, seconds, age):
    if seconds >= LONG_RUN_SECONDS and age > seconds / 6 and not rig.counts[FAULTS[-1]]:
        return FAULTS[-1]
    return rig.least_frequent(FAULTS[:-1] if seconds >= LONG_RUN_SECONDS and age > seconds / 3 else FAULTS)


async def together(rig, seconds=300, plot=''):
    """All features on five small disks with TLS, during kills, cuts, power losses, lost drives, a lost bucket, shaped links, and slow and hung disks.

    The load has native clients, Kafka clients with SCRAM logins and both group protocols, a hostile client, a tiered topic, a compacted topic, a typed
    state machine whose log is truncated after its snapshots, trims, retention, segment rewrites and backups.
    The ledgers validate every replica after each fault, and a restore at the end.
    The run continues after `seconds` until each fault and feature has occurred. From 30 minutes on, memory, descriptors and disk use must
    level off. `plot` names an SVG or PNG file for them, and memory.jsonl in the work folder has the details of the memory. Needs root."""
    for id in range(1, len(SHARDS) + 1):
        rig.enable_certificates().issue(id, host=host(id))
    rig.enable_tls()
    rig.serve, shaper, accounts = lambda node: (NODE, node.config, *node.seeds), Shaper(rig), CompactedTopic(rig)
    cli = functools.partial(run_json, rig, timeout='60s')
    await rig.start(3, SHARDS, SETTINGS, SlowCachedDisk, cuts=True, environment=gateway_with_sasl('sasl_ssl'), hooks=HOOKS)
    await run_json(rig, 'cluster', 'set', rereplicate_after='15s')
    await use_bucket(rig, 'bucket')
    tiering = '--config=remote.storage.enable=true', f'--config=local.retention.ms={LOCAL_RETENTION * 1000}'
    await cli('log', 'create', 'events', *tiering, partitions=4, retention_age=f'{RETENTION}s')
    await cli('log', 'create', 'digest', '--until-snapshotted')
    await cli('log', 'create', 'hostile')
    await run_json(rig, 'user', 'set', USER, input=f'{PASSWORD}\n'.encode())
    await run_json(rig, 'acl', 'grant', 'hostile', 'read,append', log='hostile')
    await run_json(rig, 'acl', 'grant', USER, 'read,append', log='events')
    await run_json(rig, 'acl', 'grant', USER, 'read', log=accounts.NAME)
    for group in 'readers-classic', 'readers-consumer', 'unused':
        await run_json(rig, 'acl', 'grant', USER, 'write', resources=group)
    await accounts.create()
    digest, hostile = [(await until('a leader', lambda: rig.commands.describe(log)))['id'] for log in ('digest', 'hostile')]
    soak, usage = Soak(rig, shaper, accounts, digest), Usage(rig)
    soak.start_load(hostile_client(rig, hostile), usage.watch(), usage.record_memory())
    # From here on, a node that restarts or gets a replica needs a snapshot to rebuild the state.
    await until('the first truncation', soak.is_truncated, TIMEOUT_SECONDS)
    await until('the consumer groups to commit', lambda: all(soak.kafka.committed().values()), TIMEOUT_SECONDS)
    await soak.check()

    def missing():
        return [it for it in (*FAULTS, *FEATURES) if not rig.counts[it]]

    while (age := now() - usage.began) < seconds or missing():
        require(age < seconds + OVERTIME_SECONDS_MAX, 'the run proves nothing about these', missing())
        await asyncio.sleep(rig.random.uniform(5, 25 if seconds < LONG_RUN_SECONDS else 75))
        await soak.inject(next_fault(rig, seconds, age))
        await soak.check()

    await soak.stop_load()
    if plot:
        usage.plot(plot, (await run(tidelog.BIN, '--version'))[1].split()[1])
    await soak.check_restore()
    usage.check(seconds >= LONG_RUN_SECONDS)
