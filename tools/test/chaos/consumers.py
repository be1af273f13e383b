"""Many Kafka consumers that wait on many partitions. They speak the protocol directly, because hundreds of real clients would overload a small host."""

import asyncio
import itertools
import re
import struct

from backups import run_json
from kafka import gateway
from rig import host, info, require, until
from tidelog import crc, now

TOPIC, PRODUCE, FETCH, METADATA = b'wide', 0, 1, 3
# A partition in a Fetch request of version 7 (index, offset, log start offset, limit), and in the response up to its records.
REQUESTED, FETCHED = struct.Struct('>iqqi'), struct.Struct('>ihqqqii')
# Partitions in a response that have neither an error nor records. Skipping them in Python would be too slow.
IDLE_PARTITIONS = re.compile(rb'(?:.{4}\0\0.{24}\0{8})*', re.S)
# A list of one topic, up to its list of partitions.
ONE_TOPIC = struct.pack('>ih', 1, len(TOPIC)) + TOPIC


def record_batch():
    """A batch with one record, whose value is `x`."""
    payload = struct.pack('>hiqqqhii', 0, 0, 0, 0, -1, -1, -1, 1) + b'\x0e\0\0\0\x01\x02x\0'
    return struct.pack('>qiibI', 0, len(payload) + 9, -1, 2, crc(payload)) + payload


class Broker:
    """A connection to a gateway. The scenario fails if the gateway closes it."""

    @classmethod
    async def connect(cls, id):
        self = cls()
        self.reader, self.writer = await asyncio.open_connection(host(id), 9092)
        return self

    async def call(self, key, version, body):
        self.writer.write(struct.pack('>ihhih', 10 + len(body), key, version, 0, 0) + body)
        length, _ = struct.unpack('>ii', await self.reader.readexactly(8))
        return await self.reader.readexactly(length - 4)

    async def metadata(self):
        return await self.call(METADATA, 0, ONE_TOPIC)


def parse_metadata(response):
    """Returns the number of brokers, and each partition's leader and number of in-sync replicas."""
    position = 0

    def take(format):
        nonlocal position
        values = struct.unpack_from('>' + format, response, position)
        position += struct.calcsize('>' + format)
        return values

    (broker_count,), partitions = take('i'), {}
    for _ in range(broker_count):
        take(f'{take("ih")[1]}si')
    for _ in range(take(f'ihh{len(TOPIC)}si')[-1]):
        _, index, leader, replica_count = take('hiii')
        partitions[index] = leader, len(take(f'{take(f"{replica_count}ii")[-1]}i'))
    return broker_count, partitions


async def consume(rig, broker, offsets, uses_session):
    """Fetches the partitions in `offsets` for ever, and advances their offsets."""
    connection, session, epoch = await Broker.connect(broker), 0, 0 if uses_session else -1
    encoded = {index: REQUESTED.pack(index, 0, -1, 1 << 20) for index in offsets}
    listed = encoded
    while True:
        head = struct.pack('>iiiibii', -1, 500, 1, 50 << 20, 0, session, epoch)
        response = await connection.call(FETCH, 7, head + ONE_TOPIC + struct.pack('>i', len(listed)) + b''.join(listed.values()) + bytes(4))
        _, code, session, topic_count = struct.unpack_from('>ihii', response)
        require(code == 0 and bool(session) == uses_session, 'a Fetch has failed, or has no session', broker, code, session)
        position, changed = 10 + len(ONE_TOPIC) + 4, {}
        while topic_count and (position := IDLE_PARTITIONS.match(response, position).end()) < len(response):
            index, code, *_, length = FETCHED.unpack_from(response, position)
            require(code == 0, 'a partition has an error in a Fetch', broker, index, code)
            position += FETCHED.size
            end = position + length
            while position < end:
                offset, length = struct.unpack_from('>qi', response, position)
                require(offset == offsets[index], 'a consumer has received another offset', index, offset, offsets[index])
                offsets[index], position = offset + 1, position + 12 + length
            changed[index] = encoded[index] = REQUESTED.pack(index, offsets[index], -1, 1 << 20)
        if uses_session:
            listed, epoch = changed, epoch + 1
        rig.counts['fetch'] += 1


async def waiting_consumers(rig, seconds=300, consumers=200, partitions=1000, rate=5):
    """Kafka consumers wait on all partitions of a topic on three nodes, while `rate` records a second go to random partitions.

    Every second consumer uses fetch sessions. No election may happen, no Metadata response may change, and every consumer must get every record."""
    await rig.start(settings={'replication.balance_after': '0ms'}, environment=gateway)
    await run_json(rig, 'log', 'create', TOPIC.decode(), partitions=partitions, timeout='120s')
    observers, producers = [{id: await Broker.connect(id) for id in rig.nodes} for _ in range(2)]

    async def generations():
        return {(node['node'], it['partition']): it['generation'] for node in await rig.commands.status() for it in node['partitions']}

    async def settled():
        """The generations and the brokers' responses, once all brokers agree and nothing has changed for three seconds."""
        states = []
        for _ in range(2):
            await asyncio.sleep(3 * len(states))
            states.append((await generations(), {id: await observer.metadata() for id, observer in observers.items()}))
        first, *others = map(parse_metadata, states[0][1].values())
        is_complete = first[0] == 3 and len(first[1]) == partitions and all(leader > 0 and in_sync == 3 for leader, in_sync in first[1].values())
        return is_complete and others == [first] * 2 and states[0] == states[1] and states[0]

    generations_before, expected = await until('the leaders to settle', settled, 120)
    require(len(generations_before) >= 3 * partitions, 'the status does not list all replicas', len(generations_before))
    leaders = {index: leader for index, (leader, _) in parse_metadata(expected[1])[1].items()}
    ends, positions, slowest = dict.fromkeys(leaders, 0), [], 0

    async def observe(id):
        nonlocal slowest
        while True:
            asked_at, response = now(), await observers[id].metadata()
            slowest = max(slowest, now() - asked_at)
            if response != expected[id]:
                broker_count, reported = parse_metadata(response)
                wrong = {index: reported.get(index) for index, leader in leaders.items() if reported.get(index) != (leader, 3)}
                require(False, 'a Metadata response has changed', id, broker_count, len(wrong), list(wrong.items())[:10])
            rig.counts['metadata'] += 1
            await asyncio.sleep(0.1)

    for id in rig.nodes:
        rig.spawn(observe(id))
    for number, id in itertools.product(range(consumers), set(leaders.values())):
        positions.append({index: 0 for index, leader in leaders.items() if leader == id})
        rig.spawn(consume(rig, id, positions[-1], uses_session=number % 2 == 0))
    end, batch = now() + seconds, record_batch()
    while now() < end:
        index = rig.random.randrange(partitions)
        request = struct.pack('>hhi', -1, -1, 30_000) + ONE_TOPIC + struct.pack('>iii', 1, index, len(batch)) + batch
        outcome = struct.unpack_from('>hq', await producers[leaders[index]].call(PRODUCE, 3, request), len(ONE_TOPIC) + 8)
        require(outcome == (0, ends[index]), 'a record was not appended at the end', index, outcome)
        ends[index] += 1
        rig.counts['record'] += 1
        await asyncio.sleep(1 / rate)

    def missing():
        """The number of missing records on each connection that has any."""
        return {number: count for number, offsets in enumerate(positions) if (count := sum(ends[index] - offset for index, offset in offsets.items()))}

    deadline = now() + 60
    while lagging := missing():
        require(now() < deadline, 'after 60 s, these connections are still missing records', len(lagging), list(lagging.items())[:20])
        await asyncio.sleep(0.2)
    elected = {partition for (_, partition), _ in (await generations()).items() - generations_before.items()}
    require(not elected, 'partitions have had elections', len(elected))
    info(f'the slowest Metadata response took {slowest * 1000:.0f} ms; CPU seconds and MiB of the nodes:', *(node.usage() for node in rig.nodes.values()))
