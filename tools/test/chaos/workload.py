"""Kafka clients with a ledger, and the audit of a cluster whose nodes are the example `embedded_broker`. It needs the module confluent-kafka.

The cluster has three logs: `default` for native clients, `events` with four partitions for Kafka clients, and `digest` for the state machine."""

import asyncio, collections, itertools, os
import tidelog
from backups import run_json
from kafka import brokers
from ledger import Ledger
from rig import require, until
from tidelog import crc, now

NODE = os.environ.get('EMBEDDED_BROKER', os.path.join(os.path.dirname(tidelog.BIN), 'examples/embedded_broker'))
TIMEOUT_SECONDS = 180


def pad_record(name):
    """Pads a name to a large record, so that the Kafka records fill the disks while the ledger stores only their names."""
    return name + b' ' + crc(name).to_bytes(4, 'little') * 1024


def unpad_record(value):
    require(value == pad_record(name := value.partition(b' ')[0]), 'a record has other bytes', name[:20])
    return name


class KafkaClients:
    """A librdkafka producer and consumer. Their ledger does not track generations."""

    def __init__(self, rig, retention):
        import confluent_kafka

        self.rig, self.ledger, self.library = rig, Ledger(retention), confluent_kafka
        self.acked, self.consumed, self.committed = (collections.Counter() for _ in range(3))
        tls = {f'ssl.{name}.location': path for name, path in rig.authority.issue('admin')._asdict().items()}
        self.settings = {'bootstrap.servers': brokers(rig), 'security.protocol': 'ssl', 'log_level': 0, 'reconnect.backoff.max.ms': 1000, **tls}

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
                    self.ledger.entry(p, offset + 1, (0, unpad_record(record.value())))
                    self.consumed[p] = max(self.consumed[p], offset + 1)
        finally:
            consumer.close()

    async def check_group(self, min_ends):
        (group,) = await run_json(self.rig, 'group', 'describe', 'readers', timeout='60s')
        stored = collections.Counter({it['partition']: it['offset'] or 0 for it in group['partitions']})
        require(stored >= min_ends, 'a committed offset has gone back', stored, min_ends)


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
            nodes = [self.rig.nodes[voter].address for it in await self.rig.commands.placements() if it['partition'] == id for voter in it['voters']]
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
        response = await self.native.call(address, (45, id, 0, 0, crc(b'?'), tidelog.wait_options() + b'?'))
        while entry := self.native.ledger.logs[self.digest].get(len(self.digests)):
            self.digests.append(crc(self.digests[-1] + entry[1]).to_bytes(4, 'little'))
        return response.code == 'answer' and response.extra in self.digests[min_end:]
