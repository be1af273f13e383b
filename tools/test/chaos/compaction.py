"""Compaction by key, as Kafka clients see it."""

import asyncio
import collections
import functools
import pathlib

import tidelog
from backups import run_json
from control import Apache, Client, System, start_program, stop_program
from kafka import JUDGES, SOURCES, brokers, gateway, java
from rig import CachedDisk, info, require, run_checked, until
from storage import MIB
from tidelog import crc, now

TOPIC, VALUE_BYTES, STEPS = 'accounts', 600, 15
# Kafka never compacts its newest segment, so the segments are as small as it allows. The dirty ratio keeps its default.
TOPIC_SETTINGS = {'cleanup.policy': 'compact', 'segment.bytes': str(MIB), 'delete.retention.ms': '60000'}
# At this rate, a cycle takes several seconds, so that a fault can hit it.
SETTINGS = {'wal.budget': '64MiB', 'wal.segment_size': '16MiB', 'wal.cache': '8MiB'}
HOOKS = {'kafka.compaction_rate': '16MiB'}
# Twice the WAL's budget, and four segments that are being written or are spare. A million updates have three times as much.
DISK_BYTES_MAX = (2 * 64 + 4 * 16) * MIB
FAULTS = 'kill of the leader', 'kill of all', 'power cut of the leader', 'power cut of all', 'replacement of the leader'


def value_of(number):
    return (b'%d ' % number).ljust(VALUE_BYTES, b'%x' % (crc(b'%d' % number) & 15))


class Updates:
    """Generates the updates, and checks a consumer's records against the acknowledged ones.

    A tenth of the keys is deleted at random steps, and another tenth is no longer updated, so it must be carried through many cycles."""

    def __init__(self, rig, keys):
        self.rig, self.sent, self.acked, self.newest = rig, 0, {}, {}
        self.active = [b'key-%d' % number for number in range(keys)]
        self.retired_per_step = keys // 10 // (STEPS // 2)

    def next_step(self, count, retires):
        numbers, self.sent = range(self.sent, self.sent + count), self.sent + count
        self.rig.random.shuffle(self.active)
        # Each key is updated at least once in a step, so that a tombstone always has a value to delete.
        keys = self.active + self.rig.random.choices(self.active, k=max(0, count - len(self.active)))
        records = [dict(key=key, value=value_of(number)) for key, number in zip(keys, numbers)]
        for _ in range(self.retired_per_step * retires):
            records.append(dict(key=self.active.pop(), value=None))
            self.active.pop()
        return records

    def on_ack(self, message):
        offset, key, value = message.offset(), message.key(), message.value()
        self.acked[offset] = key, None if value is None else int(value.partition(b' ')[0])
        self.newest[key] = max(self.newest.get(key, -1), offset)

    def live(self):
        """The offset of the newest record of each key that is not deleted."""
        return {key: offset for key, offset in self.newest.items() if self.acked[offset][1] is not None}

    def live_bytes(self):
        return sum(len(key) + VALUE_BYTES for key in self.live())

    def check(self, records):
        state, previous = {}, -1
        for offset, _, key, value in records:
            require(previous < offset and offset in self.acked, 'a record is out of order, or was never acknowledged', previous, offset)
            acked_key, number = self.acked[offset]
            require((key, value) == (acked_key, None if number is None else value_of(number)), 'an offset has another record', offset, key)
            state[key], previous = None if value is None else offset, offset
        state, live = {key: offset for key, offset in state.items() if offset is not None}, self.live()
        require(state.keys() <= live.keys(), 'a deleted key has come back', sorted(state.keys() - live.keys())[:5])
        require(state == live, 'the newest value of a key is missing', sorted(live.items() - state.items())[:5])
        self.rig.counts['record compared'] += len(records)


def size_of(records):
    return sum(len(key) + len(value or b'') for _, _, key, value in records)


async def leader_status(rig):
    """The leader's node and its status of the topic's partition, or None."""
    replicas = [(node['node'], it) for node in await rig.commands.status() for it in node.get('partitions', ()) if it['log'] == TOPIC and it['role'] == 'leader']
    return max(((rig.nodes[id], it) for id, it in replicas), key=lambda pair: pair[1]['generation'], default=None)


async def fault_during_cycle(rig):
    """Waits until a cycle appends its first entry, and injects a fault. The producer must be idle. Counts the fault if it has hit a cycle."""
    (leader, previous), deadline, is_in_cycle = await until('a leader', lambda: leader_status(rig)), now() + 30, False
    while not is_in_cycle and now() < deadline:
        leader, current = await until('a leader', lambda: leader_status(rig))
        # Only a cycle appends entries now, and its last entry moves the log start.
        is_in_cycle = current['high_water'] > previous['high_water'] and all(current[it] == previous[it] for it in ('generation', 'log_start'))
        previous = current
        await asyncio.sleep(0 if is_in_cycle else 0.05)
    kind = rig.least_frequent(FAULTS)
    rig.counts[kind if is_in_cycle else 'fault between cycles'] += 1
    info(kind, 'during a cycle' if is_in_cycle else 'between cycles')
    if 'replacement' in kind:
        await rig.replace(leader)
    else:
        await rig.crash([leader] if 'leader' in kind else list(rig.nodes.values()), 'power' in kind)
    for node in rig.nodes.values():
        await node.ready()


async def check_compacted(rig, client, updates):
    """Waits until compaction has finished. Every read meanwhile must be correct too."""

    async def is_small():
        await asyncio.sleep(2)
        updates.check(records := await client.read(TOPIC))
        return size_of(records) < 3 * updates.live_bytes() and records

    records = await until('a consumer to get less than three times the live bytes', is_small, 300)
    info(f'a consumer gets {size_of(records) / updates.live_bytes():.2f} times the live bytes')
    await client.check_lookups(rig, TOPIC)
    if not rig.nodes:
        return

    async def stored_ratio():
        described = await rig.commands.describe(TOPIC)
        return described and (ratio := described['bytes'] / updates.live_bytes()) < 3 and ratio

    async def has_no_tombstones():
        return all(value is not None for *_, value in await is_small() or [[None]])

    def disk_bytes():
        """A file may disappear while it is counted."""
        try:
            return max(sum(path.stat().st_blocks * 512 for path in pathlib.Path(node.data).rglob('*')) for node in rig.nodes.values())
        except FileNotFoundError:
            return disk_bytes()

    info(f'the log holds {await until("the log to shrink", stored_ratio, 300):.2f} times the live bytes')
    await until('the tombstones to expire', has_no_tombstones, 300)
    await until('the disk space to come back', lambda: disk_bytes() <= DISK_BYTES_MAX, 300)
    info(f'the largest data directory has {disk_bytes() // MIB} MiB')


async def check_replicas(rig, client, updates):
    """Each replica serves the same records, both as the leader of a Kafka consumer and to `tidelog read`."""
    for node in rig.nodes.values():
        await run_checked(*rig.commands.line('partition', 'transfer-leader', '--all', to=node.id), retry_seconds=60)

        async def are_equal():
            """A cycle may end between the two reads."""
            updates.check(records := await client.read(TOPIC))
            native = await run_json(rig, 'read', TOPIC, partition=0, node=node.id, timeout='60s')
            return [line['offset'] for line in native if 'payload' in line] == [record[0] for record in records]

        await until(f'`tidelog read` to show the records of a Kafka consumer on node {node.id}', are_equal, 120)


async def compaction(rig, system: System = 'tidelog', updates=1_000_000, keys=10_000):
    """A compacted topic gets a million updates to 10,000 keys, while kills, power cuts and replacements hit its cycles. Then it is backed up and restored.

    A new consumer must always get each key's newest value at its original offset, and no deleted key. In the end, the log must hold less than
    three times the live bytes, and the disk space must come back. Apache Kafka is only killed. Needs root."""
    per_step, updates = updates // STEPS + 1, Updates(rig, keys)
    control = await Apache(rig).start() if system == 'kafka' else None
    if not control:
        await rig.start(settings=SETTINGS, disk=CachedDisk, environment=gateway, hooks=HOOKS)
    client = Client(control.address if control else brokers(rig))
    await client.create(TOPIC, settings=TOPIC_SETTINGS)

    async def has_room():
        """The disks are smaller than the sum of the updates, and the faults set compaction back."""
        described = await rig.commands.describe(TOPIC)
        return described and described['bytes'] < 2 * per_step * VALUE_BYTES

    for step in range(STEPS):
        await client.produce(TOPIC, updates.next_step(per_step, retires=step < STEPS // 2), updates.on_ack)
        if not control:
            await fault_during_cycle(rig)
        elif step % 5 == 2:
            await control.restart()
        updates.check(await client.read(TOPIC))
        if not control:
            await until('compaction to catch up', has_room, 300)
    await check_compacted(rig, client, updates)
    if control:
        return
    require(all(rig.counts[kind] for kind in FAULTS), 'a kind of fault has never hit a cycle, so the run proves too little')
    await check_replicas(rig, client, updates)

    await run_json(rig, 'backup', 'create', to=(backups := f'{rig.root}/backups'))
    await run_checked(tidelog.BIN, 'backup', 'verify', '--from', backups)
    await rig.start(settings=SETTINGS, disk=CachedDisk, environment=gateway, hooks=HOOKS)
    await run_json(rig, 'restore', **{'from': backups})
    client = Client(brokers(rig))
    updates.check(records := await client.read(TOPIC))
    require(size_of(records) < 3 * updates.live_bytes(), 'the restored log is not compacted')
    await check_replicas(rig, client, updates)
    # The restored log continues at the same offset, and is compacted again.
    end = max(updates.acked) + 1
    await client.produce(TOPIC, step := updates.next_step(per_step, retires=False), updates.on_ack)
    require(max(updates.acked) + 1 == end + len(step), 'the restored log continues at another offset', end)
    await check_compacted(rig, client, updates)


async def compacted_gaps(rig, system: System = 'tidelog'):
    """librdkafka, Java and KafkaJS read compacted topics in every codec, with gaps around large values and after expired tombstones."""
    control = await Apache(rig).start() if system == 'kafka' else None
    if not control:
        await rig.start(environment=gateway)
    client = Client(servers := control.address if control else brokers(rig))
    large = rig.random.randbytes(800 << 10)
    records = [dict(key=key, value=large) for key in (b'a', b'b', b'a', b'c', b'c')]
    records += [dict(key=b'%d' % (number % 700), value=value_of(number)) for number in range(2000)]
    records += [dict(key=key, value=value) for value in (large, None) for key in (b'd', b'e')]
    topics = ['none', 'gzip', 'snappy', 'lz4', 'zstd']
    for topic in topics:
        await client.create(topic, settings={'cleanup.policy': 'compact', 'segment.ms': '1000', 'max.compaction.lag.ms': '1000', 'delete.retention.ms': '1000'})
        # The time of a tombstone begins with the first cycle in which it is not the last record.
        await client.produce(topic, [*records, dict(key=b'last', value=b'last')], settings={'compression.type': topic})

    async def is_compacted(topic):
        # Kafka closes a segment only at an append.
        await asyncio.sleep(2)
        await client.produce(topic, [dict(key=b'last', value=b'last')])
        found = await client.read(topic)
        return [(key, value) for _, _, key, value in found if key != b'last'] == expected

    newest = {record['key']: index for index, record in enumerate(records)}
    expected = [(it['key'], it['value']) for index, it in enumerate(records) if newest[it['key']] == index and it['value'] is not None]
    for topic in topics:
        await until(f'the topic {topic} to be compacted', functools.partial(is_compacted, topic), 180)
    # KafkaJS has no other codecs built in.
    for name, command, readable in ('Java', java(SOURCES / 'ReadTopic.java'), topics), ('KafkaJS', ['node', JUDGES / 'kafkajs/kafkajs.js'], topics[:2]):
        code, out, err = await tidelog.run('timeout', 120, *command, servers, *readable)
        require(code == 0, f'{name} does not reach the end', out[-300:], err[-300:])
        found = sorted((topic, int(offset), int(length)) for topic, offset, length in map(str.split, out.splitlines()) if int(offset) < len(records))
        wanted = sorted((topic, newest[key], len(value)) for topic in readable for key, value in expected)
        require(found == wanted, f'{name} gets other records', sorted(set(found) ^ set(wanted))[:5])
        rig.counts['record compared'] += len(found)


async def streams_restore(rig, system: System = 'tidelog', words=1000, waves=12):
    """Kafka Streams counts words until its changelog is compacted, and then restores its counts from that changelog into an empty directory."""
    control = await Apache(rig).start() if system == 'kafka' else None
    if not control:
        await rig.start(environment=gateway)
    client = Client(servers := control.address if control else brokers(rig))
    for topic in 'words', 'counts':
        await client.create(topic)
    start, sent = functools.partial(java, SOURCES / 'StreamsCount.java', servers), collections.Counter()

    async def count(names):
        """Nothing fails here, so the counts must be exact even without transactions."""
        sent.update(names)
        await client.produce('words', [dict(value=name) for name in names])

        async def are_counted():
            await asyncio.sleep(0.5)
            require(streams.poll() is None, 'Streams has ended: see streams.out')
            counts = collections.Counter({key: int(value) for _, _, key, value in await client.read('counts')})
            require(counts <= sent, 'a word was counted twice', (counts - sent).most_common(3))
            return counts == sent

        await until('the counts', are_counted, 180)

    streams, names = start_program(rig, 'streams', start(f'{rig.root}/state')), [b'word-%d' % number for number in range(words)]
    await count(names)
    (changelog,) = (topic for topic in await client.topics() if topic.endswith('-changelog'))
    require((await client.topic_settings(changelog))['cleanup.policy'] == 'compact', 'the changelog is not a compacted topic')
    await client.alter(changelog, {'segment.ms': '1000', 'min.cleanable.dirty.ratio': '0.01'})
    for _ in range(waves):
        # The last word is never sent again, so its only record must survive every cycle.
        await count(rig.random.sample(names[:-1], words // 2))
        await asyncio.sleep(1)

    async def is_compacted():
        # Kafka closes a segment only at an append.
        await count(names[:1])
        records = await client.read(changelog)
        rig.counts['changelog records'], rig.counts['changelog offsets'] = len(records), records[-1][0] + 1
        return len(records) < 2 * words < records[-1][0]

    await until('the changelog to be compacted', is_compacted, 180)
    await stop_program(streams)
    streams = start_program(rig, 'streams', start(f'{rig.root}/new-state'))
    await count(names)
