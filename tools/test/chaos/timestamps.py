"""Kafka's lookup by time, in a large partition of records with old timestamps."""

import asyncio
import bisect
import itertools

import tidelog
from backups import run_json
from control import Apache, Client, System
from kafka import brokers, gateway, java
from rig import info, require, until
from storage import MIB, io_bytes

TOPIC, VALUE_BYTES, YEAR_2015_MS, NOT_FOUND = 'archive', 4096, 1_420_070_400_000, (-1, -1)
READ_BYTES_MAX = 4 * MIB
# The lookup of the highest timestamp is a bisection among a thousand batches of 1 MB.
HIGHEST_READ_BYTES_MAX = 16 * MIB
# Nothing but the lookups may read from the disks, so there are no scrubs and no segment rewrites.
SETTINGS = {'scrub.rate': '0B', 'wal.budget': '16GiB', 'wal.cache': '16MiB', 'replication.balance_after': '0ms'}


async def old_timestamps(rig, system: System = 'tidelog', megabytes=1024):
    """Lookups by time in a partition of old, unordered timestamps are exact, also after a failover, a restart and a restore.

    Each reads a few MiB from the disks, even the first one. The work directory must not be in memory."""
    # The records are a second apart, give or take ten minutes. The highest timestamp is not the last one.
    timestamps = [YEAR_2015_MS + 1000 * number + rig.random.randrange(600_000) for number in range(megabytes * MIB // VALUE_BYTES)]
    timestamps[len(timestamps) * 9 // 10] = max(timestamps) + 1
    running_max = list(itertools.accumulate(timestamps, max))

    def expected(timestamp):
        offset = bisect.bisect_left(running_max, running_max[-1] if timestamp is None else timestamp)
        return (offset, timestamps[offset]) if offset < len(timestamps) else NOT_FOUND

    def bytes_read():
        return sum(io_bytes(node, 'read_bytes') for node in rig.nodes.values() if node.process)

    async def are_disks_idle():
        """A follower may still be catching up."""
        before = bytes_read()
        await asyncio.sleep(3)
        return bytes_read() == before

    async def check_lookups(phase):
        await until('the disks to be idle', are_disks_idle, 300)
        samples = [timestamp + rig.random.choice((-1, 0, 1)) for timestamp in rig.random.sample(timestamps, 30)]
        costs = []
        for timestamp in None, running_max[-1] + 1, running_max[-1], 0, *samples:
            before = bytes_read()
            found = await client.look_up(TOPIC, timestamp)
            costs.append(bytes_read() - before)
            require(found == expected(timestamp), 'a lookup is not exact', phase, timestamp, found, expected(timestamp))
            rig.counts['lookup'] += 1
        if rig.nodes:
            info(f'{phase}: a lookup reads at most {max(costs[1:]) >> 10} KiB, and that of the highest timestamp {costs[0] >> 10} KiB')
            require(0 < max(costs[1:]) <= READ_BYTES_MAX, 'a lookup reads too much, or not from the disk', phase, costs)
            require(costs[0] <= HIGHEST_READ_BYTES_MAX, 'the lookup of the highest timestamp reads too much', phase, costs)

    async def check_new_leader(phase):
        """The first lookups of a leader must be as cheap as any others. Kafka's own tool must agree with them."""

        async def highest():
            tool = java('org.apache.kafka.tools.GetOffsetShell', '--bootstrap-server', client.settings['bootstrap.servers'], '--topic', TOPIC, '--time', 'max-timestamp')
            rig.counts['run of kafka-get-offsets'] += 1
            return (await tidelog.run(*tool))[1].partition(f'{TOPIC}:0:')[2].strip()

        await check_lookups(phase)
        found = await until('the highest timestamp', highest, 600)
        require(found == str(expected(None)[0]), "the lookup of Kafka's tool is not exact", phase, found)

    async def start_nodes(shards):
        await rig.start(1, shards, SETTINGS, environment=gateway)
        return Client(brokers(rig))

    control = await Apache(rig).start() if system == 'kafka' else None
    client = Client(control.address) if control else await start_nodes((1, 1, 1))
    await client.create(TOPIC, settings={'retention.ms': '-1'})
    value = rig.random.randbytes(VALUE_BYTES)
    await client.produce(TOPIC, (dict(value=value, timestamp=timestamp) for timestamp in timestamps))
    await check_lookups('after the appends')
    if control:
        await control.restart()
        return await check_new_leader('after a restart')

    leader = rig.nodes[(await until('a leader', lambda: rig.commands.describe(TOPIC)))['leader']]
    await leader.end()
    await check_new_leader('after a failover')
    leader.start()
    await leader.ready()
    await rig.crash(list(rig.nodes.values()), cuts_power=False)
    for node in rig.nodes.values():
        await node.ready()
    await check_new_leader('after a restart')
    await run_json(rig, 'backup', 'create', to=(backups := f'{rig.root}/backups'))
    client = await start_nodes((1,))
    await run_json(rig, 'restore', **{'from': backups})
    await check_new_leader('after a restore')
