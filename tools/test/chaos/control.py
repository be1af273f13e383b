"""The parts that the scenarios for a move from Kafka share: Apache Kafka as their control, and a client that works with both systems."""

import asyncio
import contextlib
import os
import subprocess
from typing import Literal

from kafka import apache
from rig import host, require, run_checked, until
from tidelog import run

System = Literal['tidelog', 'kafka']


def start_program(rig, name, command):
    """Starts a program in the background, with its output in NAME.out."""
    with open(f'{rig.root}/{name}.out', 'a') as out:
        return subprocess.Popen([str(word) for word in command], stdin=subprocess.DEVNULL, stdout=out, stderr=out)


async def stop_program(program):
    require(program.poll() is None, 'a program has ended by itself', program.args)
    program.terminate()
    await until('a program to end', lambda: program.poll() is not None, 120)


class Apache:
    """A cluster of Apache Kafka with one broker, because a small host has no room for three beside the other Java programs.

    Its addresses differ from those of the nodes, so it can run beside them."""

    name, address, controller = 'apache', f'{host(1, 2)}:9092', f'{host(1, 2)}:9093'

    def __init__(self, rig):
        self.rig, self.process = rig, None

    async def start(self, settings=None):
        os.mkdir(folder := f'{self.rig.root}/{self.name}')
        single = {name: 1 for name in ('default.replication.factor', 'min.insync.replicas', 'offsets.topic.replication.factor', 'offsets.topic.num.partitions')}
        format, self.serve = apache.broker(folder, 1, [self.address], [self.controller], single | {'log.cleaner.backoff.ms': 1000} | (settings or {}))
        await run_checked(*format)
        await self.restart()
        return self

    async def restart(self):
        """Kills the broker if it is running, and starts it."""
        if self.process:
            self.process.kill()
            await until('the end of Apache Kafka', lambda: self.process.poll() is not None)
        self.process = start_program(self.rig, self.name, self.serve)

        async def is_up():
            require(self.process.poll() is None, f'Apache Kafka has ended: see {self.name}.out')
            return ' 1 brokers' in (await run('kcat', '-Lb', self.address))[1]

        await until('Apache Kafka', is_up, 300)


class Client:
    """Uses a cluster through confluent-kafka. Its blocking calls run on other threads. A record is (offset, timestamp, key, value)."""

    def __init__(self, brokers, settings=None):
        import confluent_kafka
        import confluent_kafka.admin

        self.library, self.api = confluent_kafka, confluent_kafka.admin
        self.settings = {'bootstrap.servers': brokers, 'log_level': 0, 'reconnect.backoff.max.ms': 1000, **(settings or {})}
        self.admin = self.api.AdminClient(self.settings)

    async def results(self, futures):
        return [await asyncio.to_thread(future.result) for future in futures.values()]

    async def create(self, topic, partitions=1, settings=None):
        await self.results(self.admin.create_topics([self.api.NewTopic(topic, partitions, config=settings or {})], operation_timeout=60))
        # A broker may learn of the topic a little later.
        await until(f'the topic {topic}', lambda: self.has_topic(topic))

    async def topics(self):
        """The number of partitions of each topic. This never creates one."""
        return {name: len(it.partitions) for name, it in (await asyncio.to_thread(self.admin.list_topics, timeout=60)).topics.items()}

    async def has_topic(self, topic):
        return topic in await self.topics()

    async def topic_settings(self, topic):
        (entries,) = await self.results(self.admin.describe_configs([self.api.ConfigResource('topic', topic)]))
        return {name: entry.value for name, entry in entries.items()}

    async def alter(self, topic, settings):
        changes = [self.api.ConfigEntry(name, value, incremental_operation=self.api.AlterConfigOpType.SET) for name, value in settings.items()]
        await self.results(self.admin.incremental_alter_configs([self.api.ConfigResource('topic', topic, incremental_configs=changes)]))

    async def try_look_up(self, topic, timestamp, partition=0):
        """The offset and timestamp for a time, or for the highest one if `timestamp` is None. Returns None after an error that is retriable."""
        spec = self.api.OffsetSpec.max_timestamp() if timestamp is None else self.api.OffsetSpec.for_timestamp(timestamp)
        try:
            (found,) = await self.results(self.admin.list_offsets({self.library.TopicPartition(topic, partition): spec}, request_timeout=30))
            # librdkafka reports this offset, without an error, when a request to a dead leader has timed out.
            if found.offset != self.library.OFFSET_INVALID:
                return found.offset, found.timestamp
        except self.library.KafkaException as failure:
            retriable = 'LEADER_NOT_AVAILABLE', 'NOT_LEADER_FOR_PARTITION', 'FENCED_LEADER_EPOCH', '_TRANSPORT', '_TIMED_OUT'
            require(failure.args[0].name() in retriable, 'a lookup has failed for good', topic, timestamp, failure)
        # The admin client keeps the leaders and their epochs that it has once cached.
        self.admin = self.api.AdminClient(self.settings)

    async def look_up(self, topic, timestamp, partition=0):
        return await until('the answer to a lookup', lambda: self.try_look_up(topic, timestamp, partition), 300)

    async def check_lookups(self, rig, topic, partition=0):
        """Lookups by time find the records that a consumer sees. They are repeated if compaction removes records meanwhile."""

        async def compare():
            records = await self.read(topic, partition)
            highest = max(record[1] for record in records)
            times = [None, 0, highest + 1, *(record[1] + rig.random.choice((-1, 0, 1)) for record in rig.random.choices(records, k=20))]
            found = [await self.look_up(topic, time, partition) for time in times]
            expected = [next((record[:2] for record in records if record[1] >= (highest if time is None else time)), (-1, -1)) for time in times]
            require(found == expected or records != await self.read(topic, partition), 'a lookup by time is not exact', topic, times, found, expected)
            return found == expected

        await until('compaction to pause', compare, 180)

    def producer(self, settings=None):
        defaults = {'enable.idempotence': True, 'allow.auto.create.topics': False, 'message.timeout.ms': 600_000, 'queue.buffering.max.kbytes': 32 << 10}
        return self.library.Producer(self.settings | defaults | (settings or {}))

    async def produce(self, topic, records, on_ack=lambda message: None, settings=None):
        """Produces each record exactly once, or fails. A record is given as the arguments of `Producer.produce`."""
        producer, errors = self.producer(settings), []

        def send():
            for record in records:
                while True:
                    with contextlib.suppress(BufferError):
                        producer.produce(topic, **record, on_delivery=lambda error, message: errors.append(error) if error else on_ack(message))
                        break
                    producer.poll(0.1)
            producer.flush()

        await asyncio.to_thread(send)
        require(not errors, 'the producer has failed', topic, *errors[:1])

    def consumer(self, group, settings=None):
        return self.library.Consumer(self.settings | {'group.id': group, 'enable.auto.commit': False, 'check.crcs': True} | (settings or {}))

    async def read(self, topic, partition=0, is_growing=False):
        """The records that a new consumer gets.

        librdkafka reports the end of a partition only after an empty response, which a busy producer prevents. With `is_growing`, the read
        therefore ends at the high-water mark of the latest response."""

        def consume():
            records = []
            with contextlib.closing(self.consumer('unused', {'enable.partition.eof': True, 'auto.offset.reset': 'error'})) as consumer:
                consumer.assign([source := self.library.TopicPartition(topic, partition, self.library.OFFSET_BEGINNING)])
                while (message := consumer.poll(120)) is not None:
                    if not (error := message.error()):
                        records.append((message.offset(), message.timestamp()[1], message.key(), message.value()))
                        if is_growing and consumer.get_watermark_offsets(source, cached=True)[1] == message.offset() + 1:
                            return records
                    elif error.name() == '_PARTITION_EOF':
                        return records
                    else:
                        require(error.name() in ('_TRANSPORT', 'NOT_LEADER_FOR_PARTITION'), 'a consumer has failed', topic, error)
            require(False, 'a consumer does not reach the end', topic, partition, len(records))

        return await asyncio.to_thread(consume)
