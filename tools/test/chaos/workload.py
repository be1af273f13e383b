"""Kafka clients with a ledger, and the audit of a cluster whose nodes are the example `embedded_broker`. It needs the module confluent-kafka.

The cluster has three logs: `default` for native clients, `events` with four partitions for Kafka clients, and `digest` for the state machine.
A `CompactedTopic` adds a fourth."""

import asyncio
import collections
import contextlib
import functools
import itertools
import os
import random

import tidelog
from backups import run_json
from control import Client
from kafka import brokers, gateway
from ledger import Ledger
from rig import host, require, until
from tidelog import crc, now

NODE = os.environ.get('EMBEDDED_BROKER', os.path.join(os.path.dirname(tidelog.BIN), 'examples/embedded_broker'))
TIMEOUT_SECONDS = 180
SASL_PORT, USER, PASSWORD = 9094, 'shop', 'two apples'


def gateway_with_sasl(protocol):
    """The environment of nodes that have a second Kafka listener, on which clients log in with a password."""

    def environment(node):
        address = f'{host(node.id)}:{SASL_PORT}'
        return gateway(node) | {'TIDELOG_KAFKA_LISTENERS': f'[{{ name = "users", listen = "{address}", advertise = "{address}", protocol = "{protocol}" }}]'}

    return environment


def sasl_brokers(rig):
    return ','.join(f'{host(id)}:{SASL_PORT}' for id in rig.nodes)


def certificate_login(rig):
    """The settings of a Kafka client that presents the certificate of `admin`."""
    tls = {f'ssl.{name}.location': path for name, path in rig.authority.issue('admin')._asdict().items()}
    return {'bootstrap.servers': brokers(rig), 'security.protocol': 'ssl', **tls}


def password_login(rig, mechanism, password=PASSWORD):
    """The settings of a Kafka client that logs in as `USER` over TLS. It has no certificate."""
    sasl = {'sasl.mechanism': mechanism, 'sasl.username': USER, 'sasl.password': password}
    return {'bootstrap.servers': sasl_brokers(rig), 'security.protocol': 'sasl_ssl', 'ssl.ca.location': rig.authority.ca, **sasl}


async def voters(rig, partition):
    return [rig.nodes[voter] for it in await rig.commands.placements() if it['partition'] == partition for voter in it['voters']]


def pad_record(name):
    """Pads a name to a large record, so that the Kafka records fill the disks while the ledger stores only their names."""
    return name + b' ' + crc(name).to_bytes(4, 'little') * 1024


def unpad_record(value):
    require(value == pad_record(name := value.partition(b' ')[0]), 'a record has other bytes', name[:20])
    return name


def fnv1a(name):
    return functools.reduce(lambda hash, byte: (hash ^ byte) * 0x01000193 & 0xFFFFFFFF, name, 0x811C9DC5).to_bytes(4, 'little')


# The schema tag of the typed state machine, as docs/internals/formats/typed.md defines it.
DIGEST_TAG = b'\xf7' + fnv1a(b'digest')[:3] + fnv1a(b'postcard')[:2] + (1).to_bytes(2, 'little')


def encode_command(text):
    return DIGEST_TAG + tidelog.encode(text)


def decode_command(record):
    """The length of the text takes one or two bytes."""
    value = record.removeprefix(DIGEST_TAG)
    return value[1 if value[0] < 128 else 2 :]


class Group:
    """A consumer group with one member, which reads the topic of `clients`. The group is named after its protocol."""

    def __init__(self, clients, protocol):
        self.clients, self.protocol, self.name = clients, protocol, f'readers-{protocol}'
        self.consumed, self.committed = collections.Counter(), collections.Counter()

    async def consume(self):
        def committed(error, partitions):
            self.committed |= collections.Counter({it.partition: it.offset for it in partitions if not error and not it.error})

        settings = {'group.id': self.name, 'group.protocol': self.protocol, 'auto.offset.reset': 'earliest', 'on_commit': committed}
        consumer = self.clients.library.Consumer(self.clients.settings | settings)
        consumer.subscribe(['events'])
        try:
            while not await asyncio.sleep(0.2):
                for record in (it for it in consumer.consume(1000, 0) if not it.error()):
                    p, offset = record.partition(), record.offset()
                    require(offset <= self.consumed[p], 'the consumer has skipped records', self.name, p, offset, self.consumed[p])
                    self.clients.ledger.entry(p, offset + 1, (0, unpad_record(record.value())))
                    self.consumed[p] = max(self.consumed[p], offset + 1)
        finally:
            consumer.close()

    async def check_offsets(self, min_ends):
        (group,) = await run_json(self.clients.rig, 'group', 'describe', self.name, timeout='60s')
        stored = collections.Counter({it['partition']: it['offset'] or 0 for it in group['partitions']})
        require(stored >= min_ends, 'a committed offset has gone back', self.name, stored, min_ends)


class KafkaClients:
    """A librdkafka producer, and a group for each group protocol. Their ledger does not track generations. By default, they log in with a certificate."""

    def __init__(self, rig, retention, login=None):
        import confluent_kafka

        self.rig, self.ledger, self.library = rig, Ledger(retention), confluent_kafka
        self.acked, self.groups = collections.Counter(), [Group(self, protocol) for protocol in ('classic', 'consumer')]
        self.settings = {'log_level': 0, 'reconnect.backoff.max.ms': 1000, **(login or certificate_login(rig))}

    def delivered(self, error, record):
        require(not error, 'the producer has failed', error)
        self.ledger.record_event(now(), 'acked', log=record.partition(), ordinal=record.offset() + 1, entry=(0, unpad_record(record.value())))
        self.acked[record.partition()] = record.offset() + 1
        self.rig.counts['record produced'] += 1

    async def produce(self):
        self.producer = self.library.Producer(self.settings | {'enable.idempotence': True, 'allow.auto.create.topics': False})
        for number in itertools.count():
            self.ledger.record_event(now(), 'sent', payload=(name := b'%d' % number))
            self.producer.produce('events', pad_record(name), name, on_delivery=self.delivered)
            if number % 20 == 0:
                self.producer.poll(0)
                await asyncio.sleep(0.2)

    def committed(self):
        """The offsets that each group has committed so far."""
        return {group: +group.committed for group in self.groups}

    async def check_groups(self, committed):
        for group, min_ends in committed.items():
            await group.check_offsets(min_ends)


class CompactedTopic:
    """A compacted topic with one partition, its producer and its ledger.

    The only producer is idempotent, so the nth update must get the ordinal n. The ledger is therefore the list of the updates, and it determines
    the newest value of every key at any end of the log. The number of keys is bounded, so the topic's size must level off."""

    NAME, SETTINGS = 'accounts', {'cleanup.policy': 'compact', 'delete.retention.ms': '60000'}
    # The first keys are written only once, so every cycle must carry them. Rare keys stay deleted until their tombstones have expired.
    CONSTANT_KEYS, RARE_KEYS, FREQUENT_KEYS = 20, 200, 50

    def __init__(self, rig):
        # An update is a key, and whether it deletes that key. `acked` is the number of acknowledged updates.
        self.rig, self.updates, self.acked = rig, [], 0

    async def create(self):
        client = Client(brokers(self.rig), certificate_login(self.rig))
        await client.create(self.NAME, settings=self.SETTINGS)
        self.producer = client.producer()

    async def partition(self):
        return (await until(f'a leader of {self.NAME}', lambda: self.rig.commands.describe(self.NAME), TIMEOUT_SECONDS))['id']

    def record(self, ordinal):
        key, is_tombstone = self.updates[ordinal - 1]
        return key, None if is_tombstone else b'%d ' % ordinal + crc(b'%d' % ordinal).to_bytes(4, 'little') * 256

    def next_update(self):
        if len(self.updates) < self.CONSTANT_KEYS:
            return b'constant-%d' % len(self.updates), False
        if random.random() < 0.1:
            return b'rare-%d' % random.randrange(self.RARE_KEYS), random.random() < 0.3
        return b'frequent-%d' % random.randrange(self.FREQUENT_KEYS), random.random() < 0.05

    def delivered(self, error, record):
        require(not error, 'the producer has failed', error)
        self.acked += 1
        found = record.offset() + 1, record.key(), record.value()
        require(found == (self.acked, *self.record(self.acked)), 'an update was acknowledged at another offset', self.acked, found[:2])
        self.rig.counts['key updated'] += 1

    async def produce(self):
        while not await asyncio.sleep(0.25):
            for _ in range(5):
                self.updates.append(self.next_update())
                key, value = self.record(len(self.updates))
                self.producer.produce(self.NAME, key=key, value=value, on_delivery=self.delivered)
            self.producer.poll(0)

    def validate(self, reader, records, end):
        """`records` are the (ordinal, key, value) that a reader has got from the start of the log up to the ordinal `end`."""
        require(end <= len(self.updates), 'a record that nobody sent', reader, end)
        previous = 0
        for ordinal, key, value in records:
            require(previous < ordinal <= end, 'a compacted log is out of order', reader, previous, ordinal, end)
            require((key, value) == self.record(ordinal), 'an offset has another record', reader, ordinal, key)
            previous = ordinal

        def live(ordinals):
            newest = {self.updates[ordinal - 1][0]: ordinal for ordinal in ordinals}
            return {key: ordinal for key, ordinal in newest.items() if not self.updates[ordinal - 1][1]}

        found, expected = live(record[0] for record in records), live(range(1, end + 1))
        require(found.keys() <= expected.keys(), 'a deleted key has come back', reader, sorted(found.keys() - expected.keys())[:5])
        require(found == expected, 'the newest value of a key is missing', reader, sorted(expected.items() - found.items())[:5])

    async def read_replica(self, node, partition):
        """The records of a node's own copy and its last ordinal, or None if the node cannot serve them now."""
        if not (connection := await tidelog.Connection.open(node.address, 5, self.rig.tls)):
            return None
        with contextlib.closing(connection):
            records, first = [], 1
            while (response := await connection.call(tidelog.read(partition, first, 'local'))).code == 'records':
                records += [(it.ordinal, it.rest[-1], it.payload) for it in response.records]
                if response.end > response.newest:
                    return records, response.newest
                require(response.end > first, 'a read does not advance', node.id, first)
                first = response.end
            require(response.code not in ('truncated', 'invalid'), 'a compacted log cannot be read from its start', node.id, first, response)

    async def check(self):
        """Every replica, and a new Kafka consumer with a password, must have the newest value of each key.

        Returns the number of records that compaction has removed on the replica that has removed the fewest."""
        min_end, partition, removed = self.acked, await self.partition(), []

        async def replicas_agree():
            removed.clear()
            for node in await voters(self.rig, partition):
                if not (found := await self.read_replica(node, partition)) or found[1] < min_end:
                    return False
                records, end = found
                self.validate(f'node {node.id}', records, end)
                removed.append(end - len(records))
            return len(removed) >= 3

        async def consumer_agrees():
            client = Client(sasl_brokers(self.rig), password_login(self.rig, 'SCRAM-SHA-256'))
            records = [(offset + 1, key, value) for offset, _, key, value in await client.read(self.NAME, is_growing=True)]
            # Compaction never removes the last record of a log.
            self.validate('a consumer', records, end := records[-1][0] if records else 0)
            return end >= min_end

        await until(f'the replicas of {self.NAME} to agree with the ledger', replicas_agree, TIMEOUT_SECONDS)
        await until(f'a consumer of {self.NAME} to agree with the ledger', consumer_agrees, TIMEOUT_SECONDS)
        self.rig.counts['login accepted'] += 1
        return min(removed)


class Audit:
    """Compares every replica and its state machine with the clients' ledgers. `digest` is the id of the state machine's partition."""

    def __init__(self, rig, native, kafka, digest):
        self.rig, self.native, self.kafka, self.digest, self.digests = rig, native, kafka, digest, [bytes(4)]
        # The ledger of each partition, and the partition's key in that ledger.
        self.ledgers = {('default', p): (native.ledger, p) for p in rig.partitions} | {('events', p): (kafka.ledger, p) for p in range(4)}
        self.ledgers['digest', 0] = native.ledger, digest

    def ends(self):
        return {partition: ledger.highest[key].before(now()) for partition, (ledger, key) in self.ledgers.items()}

    async def check(self, min_ends, backed_up=None):
        """`min_ends` comes from `ends`. For a restored cluster, `backed_up` is the time of the backup."""

        async def agree(partition, id):
            nodes = [node.address for node in await voters(self.rig, id)]
            end = min_ends[partition]
            found = [await self.has_records(it, id, partition, end, backed_up) and (partition[0] != 'digest' or await self.has_state(it, id, end)) for it in nodes]
            return len(found) >= 3 and all(found)

        for log in 'default', 'events', 'digest':
            for it in (await run_json(self.rig, 'log', 'describe', log, timeout='60s'))[0]['partitions']:
                await until(f'the replicas of {log} to agree with the ledger', lambda: agree((log, it['partition']), it['id']), TIMEOUT_SECONDS)
        self.rig.counts['audit'] += 1

    async def has_records(self, address, id, partition, min_end, since):
        (ledger, key), first = self.ledgers[partition], 1
        while (response := await self.native.call(address, tidelog.read(id, first, 'local'))).code in ('records', 'truncated'):
            if response.code == 'truncated':
                ledger.record_event(since or now(), 'begins', log=key, first=(first := response.first))
                continue
            require([it.ordinal for it in response.records] == list(range(first, first := response.end)), 'a read has a gap', address, partition)
            for ordinal, generation, payload, _ in response.records:
                # A restore gives new generations.
                generation = ledger.logs[key].get(ordinal, [0])[0] if since else generation
                ledger.entry(key, ordinal, (0, unpad_record(payload)) if ledger is self.kafka.ledger else (generation, payload))
            if first > response.newest:
                return response.newest >= min_end

    async def has_state(self, address, id, min_end):
        response = await self.native.call(address, (45, id, 0, 0, crc(DIGEST_TAG), tidelog.wait_options() + DIGEST_TAG))
        while entry := self.native.ledger.logs[self.digest].get(len(self.digests)):
            self.digests.append(crc(self.digests[-1] + decode_command(entry[1])).to_bytes(4, 'little'))
        return response.code == 'answer' and response.extra in self.digests[min_end:]
