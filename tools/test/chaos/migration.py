"""The migration guide, followed as written: its commands are taken from the page."""

import asyncio
import collections
import contextlib
import itertools
import os
import pathlib
import re
import shlex
import subprocess
import time
import tomllib

from control import Apache, Client, System
from kafka import brokers, gateway, java
from rig import PROJECT, info, require, until
from suites import BROKERS, start_apache

GUIDE, GROUP, PARTITIONS, BACKLOG, YEAR_2015_MS = PROJECT / 'docs/guide/migrate-from-kafka.md', 'billing', 3, 6000, 1_420_070_400_000
# Apart from those that the guide names, these are settings for parts of Kafka that Tidelog does not have, or beyond its limits.
TOPICS = {
    'orders': {},
    'profiles': {'cleanup.policy': 'compact', 'segment.ms': '1000', 'min.cleanable.dirty.ratio': '0.1', 'delete.retention.ms': '3600000'},
    'ledger': {'retention.ms': '-1', 'max.message.bytes': str(10 << 20), 'local.retention.ms': '-2', 'compression.gzip.level': '9', 'flush.messages': '1000'},
}
# MirrorMaker does not copy a setting that the topics inherit from their broker, so the guide has a step for that.
INHERITED_BYTES = str(10 << 30)
TOOLS = {
    'kafka-configs.sh': java('org.apache.kafka.tools.ConfigCommand'),
    'kafka-consumer-groups.sh': java('org.apache.kafka.tools.consumer.group.ConsumerGroupCommand'),
    'connect-mirror-maker.sh': java('org.apache.kafka.connect.mirror.MirrorMaker', jars='mirror'),
}
ACTIONS = 'Stop the producers', 'Stop the consumers', 'Start the consumers', 'Start the producers'


class Shell:
    """One Bash that has Kafka's scripts in its path. It ends at the first command that fails."""

    async def start(self, root):
        self.folder = pathlib.Path(root, 'shell')
        self.folder.mkdir()
        for name, command in TOOLS.items():
            (self.folder / name).write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
            (self.folder / name).chmod(0o755)
        environment = os.environ | {'PATH': f'{self.folder}:{os.environ["PATH"]}'}
        self.process = await asyncio.create_subprocess_exec('bash', '-e', cwd=self.folder, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        return self

    async def run(self, commands):
        """Returns the lines that the commands have printed."""
        (self.folder / 'commands').write_text(commands)
        self.process.stdin.write(b'source ./commands </dev/null; printf "\\n-- done\\n"\n')
        lines = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(900):
                while line := await self.process.stdout.readline():
                    if line == b'-- done\n':
                        return [line for line in lines if line]
                    lines.append(line.decode(errors='replace').strip())
        require(False, 'commands of the guide have failed, or do not end. MirrorMaker logs to shell/mm2.log', commands, lines[-20:])


class Application:
    """A producer and a consumer group, which can be stopped and started against either cluster. Every value is unique."""

    def __init__(self, rig):
        self.rig, self.numbers, self.running = rig, itertools.count(), {}
        self.acked, self.consumed = collections.defaultdict(list), collections.Counter()
        # The newest value of each key of the compacted topic, as the producer and as the consumer see it.
        self.profiles, self.consumed_profiles = {}, {}

    async def send(self, client, count, is_old=False):
        def on_ack(message):
            self.acked[message.topic()].append(message.value())
            if message.topic() == 'profiles':
                self.profiles[message.key()] = message.value()

        def record(topic):
            number, random = next(self.numbers), self.rig.random
            # A ledger that is kept for ever has old timestamps, and they are not in order.
            timestamp = YEAR_2015_MS + 1000 * (number + random.randrange(100)) if is_old and topic == 'ledger' else int(time.time() * 1000)
            return dict(key=b'key-%d' % random.randrange(300), value=b'value-%d' % number, timestamp=timestamp)

        for topic in TOPICS:
            await client.produce(topic, [record(topic) for _ in range(count)], on_ack)

    async def produce(self, client, stopped):
        while not stopped.is_set():
            await self.send(client, 20)
            await asyncio.sleep(0.5)

    async def consume(self, client, stopped):
        """The consumer commits only what it has processed, and does so once more when it closes."""
        consumer = client.consumer(GROUP, {'enable.auto.commit': True, 'auto.commit.interval.ms': 1000, 'auto.offset.reset': 'earliest'})
        consumer.subscribe(list(TOPICS))
        while not stopped.is_set():
            for message in await asyncio.to_thread(consumer.consume, 1000, 0.2):
                require(not (message.error() and message.error().fatal()), 'the consumer has failed', message.error())
                if not message.error():
                    self.consumed[message.value()] += 1
                    if message.topic() == 'profiles':
                        self.consumed_profiles[message.key()] = message.value()
        await asyncio.to_thread(consumer.close)

    async def act(self, action, client):
        verb, _, role = action.split()
        if verb == 'Start':
            work, stopped = self.produce if role == 'producers' else self.consume, asyncio.Event()
            self.running[role] = self.rig.spawn(work(client, stopped)), stopped
        else:
            task, stopped = self.running.pop(role)
            stopped.set()
            await task

    def has_consumed_all(self):
        """Compaction may remove older values before the consumer sees them."""
        return self.consumed_profiles == self.profiles and all(self.consumed[value] for value in self.acked['orders'] + self.acked['ledger'])


async def prepare_source(source, application):
    """Fills the topics. Deletion and compaction give the copies other offsets than the originals, so the group's offsets must be translated."""
    for topic, settings in TOPICS.items():
        await source.create(topic, PARTITIONS, settings)
    await source.produce('orders', [dict(value=b'deleted', partition=number % PARTITIONS) for number in range(100 * PARTITIONS)])
    await source.results(source.admin.delete_records([source.library.TopicPartition('orders', partition, 100) for partition in range(PARTITIONS)]))
    await application.send(source, BACKLOG, is_old=True)
    for role in 'producers', 'consumers':
        await application.act(f'Start the {role}', source)

    async def is_compacted():
        await asyncio.sleep(1)
        return len(records := await source.read('profiles')) < records[-1][0]

    await until('Kafka to compact its topic', is_compacted, 180)


async def check_settings(source, target):
    """The settings arrive, and so does a later change."""
    for topic, settings in TOPICS.items():
        copied = await target.topic_settings(topic)
        # Tidelog reports the limit and the flushes that it really has.
        expected = {name: value for name, value in settings.items() if name not in ('max.message.bytes', 'flush.messages')} | {'retention.bytes': INHERITED_BYTES}
        require(expected.items() <= copied.items() and (await target.topics())[topic] == PARTITIONS, 'a topic has other settings', topic, expected, copied)

    async def has_changed():
        await asyncio.sleep(1)
        return (await target.topic_settings('orders'))['retention.ms'] == '-1'

    await source.alter('orders', {'retention.ms': '-1'})
    await until('a changed setting to be copied', has_changed, 180)


async def check_records(rig, source, target):
    """Both clusters have the same records, and a lookup by time finds the same one in each."""
    for topic, partition in itertools.product(TOPICS, range(PARTITIONS)):
        originals, copies = await source.read(topic, partition), await target.read(topic, partition)
        if topic == 'profiles':
            # The clusters compact at different times, so only the newest records must agree.
            newest = [{key: (timestamp, value) for _, timestamp, key, value in records} for records in (originals, copies)]
            require(newest[0] == newest[1], 'the copy of a compacted topic differs', partition)
            await target.check_lookups(rig, topic, partition)
            continue
        require([it[1:] for it in originals] == [it[1:] for it in copies], 'the copy of a topic differs', topic, partition)
        positions = [{record[0]: position for position, record in enumerate(records)} | {-1: None} for records in (originals, copies)]
        for timestamp in None, 0, 2**62, *(record[1] + rig.random.choice((0, 1)) for record in rig.random.sample(originals, 20)):
            found = [await client.look_up(topic, timestamp, partition) for client in (source, target)]
            records = [(position[offset], found_ms) for position, (offset, found_ms) in zip(positions, found)]
            require(records[0] == records[1], 'the clusters disagree about a time', topic, partition, timestamp, found)
            rig.counts['lookup compared'] += 1


async def migration(rig, system: System = 'tidelog'):
    """MirrorMaker 2 moves a plain, a compacted and an unlimited topic with a live group from Apache Kafka, by the commands of the migration guide.

    The settings must arrive, lookups by time must agree with the source, and the consumers must switch over without missing a record.
    The control moves them to three other brokers of Apache Kafka."""
    page = GUIDE.read_text()
    source = Client((await Apache(rig).start({'log.retention.bytes': INHERITED_BYTES})).address)
    if system == 'kafka':
        await start_apache(rig.root, {'auto.create.topics.enable': 'false', 'offsets.topic.num.partitions': 1})
    else:
        section = tomllib.loads(re.search('```toml\n(.*?)```', page, re.S)[1])['kafka']
        await rig.start(settings={f'kafka.{key}': value for key, value in section.items() if key != 'listen'}, environment=gateway)
    target = Client(BROKERS if system == 'kafka' else brokers(rig))
    application, shell = Application(rig), await Shell().start(rig.root)
    await prepare_source(source, application)

    async def check_lookup(lines):
        require(len(lines) == 2 and lines[0] == lines[1], 'the lookup of the guide finds different records', lines)
        await check_records(rig, source, target)

    checks, actions = {'Check the settings': lambda _: check_settings(source, target), 'Check a lookup by time': check_lookup}, []
    for title, text in re.findall(r'^## \d+\. (.*?)\n(.*?)(?=^## )', page, re.M | re.S):
        info(title)
        lines = []
        for commands, action in re.findall(rf'```bash\n(.*?)```|\*\*({"|".join(ACTIONS)})', text, re.S):
            if action:
                if action == 'Start the consumers':
                    consumed_before = application.consumed.copy()
                await application.act(action, target)
                actions.append(action)
                continue
            # The addresses are the only part of the page that a reader must change.
            for name, client in ('SOURCE', source), ('TARGET', target):
                commands = re.sub(f'^{name}=.*', f'{name}={client.settings["bootstrap.servers"]}', commands, flags=re.M)
            lines += await shell.run(commands)
        if check := checks.pop(title, None):
            await check(lines)
    require(not checks and tuple(actions) == ACTIONS, 'the guide has other steps than this scenario expects', list(checks), actions)

    acked_before = len(application.acked['orders'])
    await until('new records', lambda: len(application.acked['orders']) >= acked_before + 200, 120)
    await application.act('Stop the producers', target)
    await until('the consumers to get every record', application.has_consumed_all, 120)
    await application.act('Stop the consumers', target)
    # A group that had lost its offsets would miss nothing either. The guide waits until the group has no lag in the target.
    repeated = [value for value in consumed_before if application.consumed[value] > consumed_before[value]]
    require(not repeated, 'the consumers have not continued where they stopped', len(repeated))
    rig.counts['record consumed'] = len(application.consumed)
