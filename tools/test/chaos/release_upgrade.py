"""The upgrade from the release 0.2.0 with all features in use. It needs the module confluent-kafka.

The steps are those of docs/operations/rolling-upgrade.md. The nodes are each version's example `embedded_broker`. It has no clean shutdown,
so every restart follows a kill; the scenario `compatibility` covers clean shutdowns."""

import asyncio, collections, contextlib, copy, itertools, math, os, signal
import intruder, tidelog
from clients import Clients
from compatibility import SETTINGS, Cli, TwoVersions
from control import Client
from kafka import brokers, gateway
from ledger import Ledger
from rig import host, run_checked, require, info, until
from tidelog import BIN, now
from workload import NODE, PASSWORD, TIMEOUT_SECONDS, Audit, KafkaClients, gateway_with_sasl, sasl_brokers

TIMEOUT, BACKUP_INTERVAL_SECONDS = f'{TIMEOUT_SECONDS}s', 10
RAISE_FEATURE_LEVEL = intruder.admin_request(9)
# A backup's id and the version that took it, and what the clients knew when it began.
Backup = collections.namedtuple('Backup', 'id program time ends committed topic_settings')


class TrimLedger(Ledger):
    """The ledger of logs without a retention by age. A log may lose only the records up to its ordinal in `trimmed`."""

    def __init__(self):
        super().__init__()
        self.trimmed = collections.Counter()

    def begins(self, log, first):
        require(first - 1 <= self.trimmed[log], 'a record was removed early', log, first, self.trimmed[log])


class Topics:
    """Three topics, and the settings that DescribeConfigs must report for them.

    `limited` has a small `max.message.bytes`, `tuned` has settings that 0.2.0 does not know, and `accounts` is to be compacted."""

    LIMIT, LIMIT_MAX = 'max.message.bytes', 2 << 20
    # This build packs the settings without an effect into one property if a topic has more than 16.
    TUNED = {LIMIT: 10 << 20, 'retention.ms': 604800000, 'delete.retention.ms': 1000, 'min.compaction.lag.ms': 1000, 'max.compaction.lag.ms': 9000,
             'segment.bytes': 1 << 20, 'segment.ms': 9000, 'segment.jitter.ms': 1, 'segment.index.bytes': 4096, 'index.interval.bytes': 512,
             'compression.type': 'zstd', 'compression.gzip.level': 5, 'compression.lz4.level': 5, 'compression.zstd.level': 5, 'preallocate': 'true',
             'file.delete.delay.ms': 1000, 'local.retention.bytes': 1 << 30, 'local.retention.ms': 9000, 'remote.log.copy.disable': 'true'}
    # A gateway of 0.2.0 does not unpack that property, so only these settings are compared while such a gateway may respond.
    COMMON = LIMIT, 'retention.ms', 'cleanup.policy', 'message.timestamp.type', 'delete.retention.ms', 'segment.bytes', 'segment.ms'

    def __init__(self, rig, kafka):
        self.rig, self.kafka, self.settings, self.updates = rig, kafka, collections.defaultdict(dict), []

    def client(self):
        """Returns a new client, because an admin request fails on a connection to a node that was killed."""
        return Client(brokers(self.rig), self.kafka.settings)

    def expect(self, topic, settings):
        """Records a change, and returns its values as text."""
        self.settings[topic] |= {name: str(min(value, self.LIMIT_MAX) if name == self.LIMIT else value) for name, value in settings.items()}
        return {name: str(value) for name, value in settings.items()}

    async def create(self, topic, settings):
        await self.client().create(topic, settings=self.expect(topic, settings))

    async def alter(self, topic, settings):
        await self.client().alter(topic, self.expect(topic, settings))

    async def check_settings(self):
        client, is_upgraded = self.client(), all(node.program == BIN for node in self.rig.nodes.values())
        for topic, expected in self.settings.items():
            found = await client.topic_settings(topic)
            wrong = {name: (found.get(name), value) for name, value in expected.items() if found.get(name) != value and (is_upgraded or name in self.COMMON)}
            require(not wrong, 'a topic has other settings (found, expected)', topic, wrong)
        limit = int(self.settings['limited'][self.LIMIT])
        producer = client.producer({'enable.idempotence': False, 'message.timeout.ms': 1000 * TIMEOUT_SECONDS})

        def send(size):
            errors = []
            producer.produce('limited', bytes(size), on_delivery=lambda error, _: errors.append(error and error.name()))
            producer.flush()
            return errors[0]

        # The limit includes the header of the batch. The partition's leader may learn of a new limit a little later.
        await until(f'the limit of {limit} bytes', lambda: asyncio.to_thread(lambda: (send(limit - 200), send(limit)) == (None, 'MSG_SIZE_TOO_LARGE')))

    async def update_accounts(self):
        records = [dict(key=b'key-%d' % (number % 10), value=b'%d' % number) for number in range(200)]
        await self.client().produce('accounts', records, lambda it: self.updates.append((it.offset(), it.key(), it.value())))

    def newest_updates(self):
        return {*{update[1]: update for update in sorted(self.updates)}.values()}

    async def read_accounts(self):
        found = {(offset, key, value) for offset, _, key, value in await self.client().read('accounts')}
        require(self.newest_updates() <= found <= {*self.updates}, 'a compacted topic has wrong records', sorted(found))
        return found


class Upgrade(TwoVersions):
    """A cluster under load that moves between the versions. The rig's own commands, which include the audit's, are those of the release."""

    def __init__(self, rig, release, digest):
        super().__init__(rig, release)
        self.native, self.kafka = Clients(rig, pace=0.3, silence=3, sizes=(100, 1000)), KafkaClients(rig, retention=10**9)
        self.native.ledger, self.digest, self.stopped = TrimLedger(), digest, asyncio.Event()
        self.audit, self.topics = Audit(rig, self.native, self.kafka, digest), Topics(rig, self.kafka)
        self.destination, self.backup_lock, self.backup_programs = f'{rig.root}/backups', asyncio.Lock(), itertools.repeat(release)

    async def start_load(self):
        native, kafka = self.native, self.kafka
        native.start(*[work(p) for p in self.rig.partitions for work in (native.session, native.reader)], native.session(self.digest))
        native.start(native.keys(), native.leases(), native.tail(0), kafka.produce(), kafka.consume())
        self.appender = self.rig.spawn(native.stream(50, self.stopped))
        await until('the consumer group to commit', lambda: kafka.committed.total(), TIMEOUT_SECONDS)
        native.start(self.back_up_periodically())

    async def stop_load(self):
        self.stopped.set()
        await self.appender
        async with self.backup_lock:
            for task in self.native.tasks:
                task.cancel()
            await asyncio.wait(self.native.tasks)
        self.native.tails[0].kill()
        require(not await asyncio.to_thread(self.kafka.producer.flush, TIMEOUT_SECONDS), 'the producer has undelivered records')
        await self.audit.check(self.audit.ends())
        self.native.ledger.settled()

    async def check(self, stage):
        """Every client must make progress, and every replica, state machine, group offset and topic setting must be correct."""
        await asyncio.gather(*(node.ready() for node in self.nodes))
        await self.wait_until_in_sync()
        await self.kafka.check_group(+self.kafka.committed)
        # Only the release's `tidelog append` sends appends without a session or a fence, which are counted as 'append'.
        before, produced, appended = self.audit.ends(), +self.kafka.acked, self.rig.counts['append']
        conditions = {
            'appends to all partitions': lambda: all(end > before[partition] for partition, end in self.audit.ends().items()),
            'the consumer group to catch up': lambda: self.kafka.committed >= produced,
            'an append of the release': lambda: self.rig.counts['append'] > appended,
            'the tail of the release to catch up': lambda: self.native.ledger.position(0) > before['default', 0],
        }
        for description, condition in conditions.items():
            await until(description, condition, TIMEOUT_SECONDS)
        require(not self.native.deferred_failures, 'a client has failed', *self.native.deferred_failures)
        await self.audit.check(self.audit.ends())
        await self.topics.check_settings()
        info(stage)

    async def back_up(self, program):
        """Takes a backup, and trims the records in it from the state machine's log. Later backups and restarts then depend on snapshots."""
        async with self.backup_lock:
            known = now(), self.audit.ends(), +self.kafka.committed, copy.deepcopy(self.topics.settings)
            cli, trimmed = self.cli(program), self.native.ledger.trimmed
            (created,) = await cli.run_json('backup', 'create', to=self.destination, timeout=TIMEOUT)
            backup = Backup(created['backup'], program, *known)
            self.rig.counts[f'backup by {self.name(program)}'] += 1
            # The consumer groups' log may lose records between backups, and so does `digest` once it is truncated after its snapshots.
            if trimmed[self.digest] < math.inf:
                require(all(it['log'] == '__consumer_offsets' for it in created['gaps']), 'a backup has a gap', created)
                trimmed[self.digest] = end = backup.ends['digest', 0]
                # The backup's cursor blocks the trim until it expires, if a kill has kept the backup from removing it.
                await run_checked(*cli.line('log', 'trim', 'digest', before=end), retry_seconds=TIMEOUT_SECONDS)
            return backup

    async def back_up_periodically(self):
        while not await asyncio.sleep(BACKUP_INTERVAL_SECONDS):
            await self.back_up(next(self.backup_programs))

    async def take_snapshots(self):
        cli = Cli(lambda: [node.address for node in self.nodes if node.process], self.release)
        await cli.run_json('snapshot', 'take', partition='core', timeout=TIMEOUT)
        await cli.run_json('snapshot', 'take', log='digest', partition=0, timeout=TIMEOUT)

    async def kill_all(self):
        await self.rig.crash(self.nodes, cuts_power=False)
        self.rig.counts['kill of all'] += 1

    async def switch(self, node, program):
        """Kills a node, and restarts it with `program` after its peers have trimmed records that it is missing."""
        await self.stop(node, signal.SIGKILL)
        end = self.audit.ends()['digest', 0]
        await self.verify(node)
        await until('an append without the node', lambda: self.audit.ends()['digest', 0] > end + 3, TIMEOUT_SECONDS)
        await self.take_snapshots()
        await self.back_up(node.program)
        node.program = program
        node.start()
        await node.ready()
        await self.wait_until_in_sync()
        self.rig.counts[f'switch to {self.name(program)}'] += 1

    async def roll(self, program):
        """A rolling restart. The node whose version is in the minority gets all leaderships, so that each version replicates to the other."""
        order, kill_after = self.rig.random.sample(self.nodes, 3), self.rig.random.choice((0, 1))
        for step, (node, minority) in enumerate(zip(order, (order[0], order[2], None))):
            await self.switch(node, program)
            if step == kill_after:
                await self.kill_all()
                await asyncio.gather(*(it.ready() for it in self.nodes))
            if minority:
                await self.transfer_leaders(self.cli(self.release, minority), minority)
                await self.expect_rejection(tidelog.NOT_UPGRADED, 'cluster', 'finalize-upgrade')
            await self.check(f'node {node.id} runs {self.name(program)}')

    async def expect_rejection(self, reason, *words, input=b''):
        code, _, err = await tidelog.run(*self.cli(BIN).line(*words), input=input)
        require(code == 1 and reason in err, 'a command was not rejected', words, code, err)

    async def levels(self):
        return {it['node']: it['feature_level'] for it in await self.rig.commands.status() if it['reachable']}

    async def finalize(self):
        first, second, third = self.rig.random.sample(self.nodes, 3)

        async def raise_first():
            await intruder.attempt(first.address, self.rig.authority.issue('admin'), RAISE_FEATURE_LEVEL)
            return (await self.levels()).get(first.id) == 2

        # The command sends this request to one node after another, too quickly for a kill to fall reliably between two of them.
        await until(f'node {first.id} to raise its feature level', raise_first)
        await self.kill_all()
        await self.check(f'only node {first.id} uses feature level 2')
        require((levels := await self.levels()) == {first.id: 2, second.id: 1, third.id: 1}, 'a kill has changed a feature level', levels)

        command = self.cli(BIN).line('cluster', 'finalize-upgrade', timeout='10s')
        running = self.rig.spawn(tidelog.run(*command))
        await asyncio.sleep(self.rig.random.uniform(0, 0.2))
        await self.rig.crash([second], cuts_power=False)
        code, _, err = await running
        require(code in (0, 1), 'finalizing has crashed', code, err)
        self.rig.counts['finalizing interrupted' if code else 'finalizing not interrupted'] += 1
        await second.ready()
        await self.wait_until_in_sync()
        await run_checked(*command, retry_seconds=60)
        require((levels := await self.levels()) == {node.id: 2 for node in self.nodes}, 'a node has not raised its feature level', levels)
        await self.check('the upgrade is finalized')

    async def use_level_2(self):
        """Compaction, truncation after snapshots, and logins. A restart and a replacement then have to rebuild the state from snapshots."""
        cli, topics = self.cli(BIN), self.topics

        async def is_compacted():
            await asyncio.sleep(1)
            return await topics.read_accounts() == topics.newest_updates()

        async def is_truncated():
            await self.take_snapshots()
            return (described := await cli.describe('digest')) and described['start'] > end

        await until('compaction', is_compacted, TIMEOUT_SECONDS)
        async with self.backup_lock:
            self.native.ledger.trimmed[self.digest], end = math.inf, self.audit.ends()['digest', 0]
            await cli.run_json('log', 'alter', 'digest', '--until-snapshotted')
            await until('the truncation after a snapshot', is_truncated, TIMEOUT_SECONDS)
        await cli.run_json('user', 'set', 'shop', input=f'{PASSWORD}\n'.encode())
        self.rig.environment = gateway_with_sasl('sasl_plaintext')
        await self.kill_all()
        await self.check('all nodes have restarted with the features of level 2')
        login = {'security.protocol': 'sasl_plaintext', 'sasl.mechanism': 'SCRAM-SHA-256', 'sasl.username': 'shop', 'sasl.password': PASSWORD}
        client = Client(sasl_brokers(self.rig), login)
        await client.produce('limited', [dict(value=b'logged in')], settings={'enable.idempotence': False, 'message.timeout.ms': 60_000})
        await self.rig.replace(node := self.rig.random.choice(self.nodes))
        await self.check(f'node {node.id} is replaced')

    async def restore(self, backup, program):
        """Restores a backup into a new cluster of `program`, which takes the place of the current cluster."""
        rig, library = self.rig, self.kafka.library
        # Starting a cluster deletes the logs of the previous one, which the rig would search only at the end.
        require(not (panics := [line for line in rig.lines() if tidelog.PANICKED in line]), 'a process has panicked', *panics)
        rig.program = rig.commands.program = program
        await rig.start(1, (1, 2, 1), SETTINGS, environment=gateway)
        await self.cli(program).run_json('restore', backup=backup.id, timeout=TIMEOUT, **{'from': self.destination})
        await self.audit.check(backup.ends, backup.time)
        await self.kafka.check_group(backup.committed)
        with contextlib.closing(self.topics.client().consumer('readers')) as consumer:
            found = await asyncio.to_thread(consumer.committed, [library.TopicPartition('events', p) for p in backup.committed], TIMEOUT_SECONDS)
        require(all(it.offset >= backup.committed[it.partition] for it in found), 'a restored group would go back', found, backup.committed)
        self.topics.settings = backup.topic_settings
        await self.topics.check_settings()
        await self.topics.read_accounts()
        rig.counts['restore'] += 1
        info(f'{self.name(program)} has restored backup {backup.id}, which {self.name(backup.program)} has taken')


async def release_upgrade(rig, release='target/release-53ea3c73/tidelog'):
    """A cluster of 0.2.0 with TLS, Kafka clients, a state machine and backups is upgraded, rolled back, upgraded again and finalized, during kills.

    The ledgers validate every replica after each step, and then restores of backups of both versions. --release names the `tidelog` of that
    release, beside which its example `embedded_broker` must be."""
    servers = {BIN: NODE, release: os.path.join(os.path.dirname(release), 'embedded_broker')}
    require(release != BIN, '--release must name another binary than TIDELOG', release)
    require(not (missing := [it for it in (*servers, *servers.values()) if not os.access(it, os.X_OK)]), 'a program is missing', *missing)
    rig.program = rig.commands.program = release
    rig.serve, old_cli = lambda node: (servers[node.program], node.config, *node.seeds), Cli(rig.addresses, release)
    for id in 1, 2, 3:
        rig.enable_certificates().issue(id, host=host(id))
    rig.enable_tls()
    await rig.start(2, (2, 1, 1), SETTINGS, environment=gateway)
    await old_cli.run_json('log', 'create', 'events', partitions=4, timeout=TIMEOUT)
    await old_cli.run_json('log', 'create', 'digest', timeout=TIMEOUT)
    upgrade = Upgrade(rig, release, (await until('a leader', lambda: old_cli.describe('digest')))['id'])
    topics = upgrade.topics
    await topics.create('limited', {Topics.LIMIT: 10000, 'retention.ms': 86400000, 'message.timestamp.type': 'LogAppendTime'})
    await topics.create('accounts', {'cleanup.policy': 'compact', 'segment.ms': 1000})
    await topics.update_accounts()
    await old_cli.run_json('acl', 'grant', 'shop', 'read,append', log='limited')
    await upgrade.start_load()
    await upgrade.check('all nodes run the release')
    await upgrade.take_snapshots()
    # The first backup is followed by a trim, so the state in the second one cannot be rebuilt from its records.
    await upgrade.back_up(release)
    before_upgrade = await upgrade.back_up(release)

    upgrade.backup_programs = itertools.cycle((BIN, release))
    await upgrade.roll(BIN)
    await topics.create('tuned', Topics.TUNED)
    (tuned,) = await old_cli.run_json('log', 'describe', 'tuned')
    require('other.configs' in tuned['properties'], 'the run proves nothing about packed settings', tuned)
    # This build stores a limit above its maximum, or a default value, as a property too. A later change of the log's own setting must win.
    await topics.alter('limited', {Topics.LIMIT: 10 << 20, 'retention.ms': 604800000})
    await old_cli.run_json('log', 'alter', 'limited', record_bytes_max='20KiB', retention_age='48h')
    topics.expect('limited', {Topics.LIMIT: 20 << 10, 'retention.ms': 48 * 3600_000})
    await old_cli.run_json('log', 'alter', 'tuned', quota='1GiB')
    await topics.check_settings()

    await upgrade.roll(release)
    await topics.alter('limited', {Topics.LIMIT: 30000})
    await topics.alter('tuned', {'segment.jitter.ms': 2, 'segment.ms': 8000})
    await topics.check_settings()

    await upgrade.roll(BIN)
    await topics.alter('tuned', {'local.retention.ms': 8000})
    await upgrade.expect_rejection('feature level 2', 'log', 'alter', 'digest', '--until-snapshotted')
    await upgrade.expect_rejection('feature level 2', 'user', 'set', 'shop', input=f'{PASSWORD}\n'.encode())
    require(await topics.read_accounts() == {*topics.updates}, 'a topic was compacted at feature level 1')
    # The release cannot back up a compacted log, so the guide says to upgrade the backup job before finalizing.
    upgrade.backup_programs = itertools.repeat(BIN)
    before_finalizing = await upgrade.back_up(release)
    await upgrade.finalize()
    await upgrade.use_level_2()
    await upgrade.stop_load()
    after_finalizing = await upgrade.back_up(BIN)

    for backup in before_upgrade, before_finalizing, after_finalizing:
        await upgrade.restore(backup, BIN)
    # This is the only way back to the release after finalizing.
    await upgrade.restore(before_upgrade, release)
