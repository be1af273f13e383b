"""The consumer group protocol (KIP-848), with three clients in one group.

A member is a program in net/kafka/judges with the arguments BROKERS PROTOCOL NAME. It leaves the group when its standard input ends.
It prints `NAME takes P`, `NAME releases P`, `NAME loses P` and `NAME reads P OFFSET`, each line with one write. All members append to
the same file, whose order is therefore that of the events."""

import asyncio
import collections
import contextlib
import itertools
import subprocess
import sys
from pathlib import Path

from control import Apache, Client, System
from kafka import JUDGES, SOURCES, brokers, gateway, java
from rig import info, require, until

NAME, PARTITIONS = 'mixed', 12
PROGRAMS = {
    'java': java(SOURCES / 'GroupMember.java'),
    'librdkafka': (sys.executable, SOURCES / 'group_member.py'),
    'franz-go': (JUDGES / 'franz-go-member/hello',),
}


class Group:
    def __init__(self, rig, servers):
        self.rig, self.servers, self.client = rig, servers, Client(servers)
        self.events, self.members, self.numbers = Path(rig.root, 'events'), {}, itertools.count()
        self.committed = collections.Counter()

    def join(self, program, protocol):
        name = f'{program}-{protocol}-{next(self.numbers)}'
        with self.events.open('a') as out, open(f'{self.rig.root}/{name}.out', 'w') as err:
            self.members[name] = subprocess.Popen([*map(str, PROGRAMS[program]), self.servers, protocol, name], stdin=subprocess.PIPE, stdout=out, stderr=err)
        return name

    async def leave(self, name):
        process = self.members.pop(name)
        process.stdin.close()
        await until(f'{name} to leave', lambda: process.poll() is not None, 120)
        require(process.returncode == 0, 'a member has failed', name)

    def kill(self, name):
        process = self.members.pop(name)
        process.kill()
        process.wait()
        with self.events.open('a') as out:
            out.write(''.join(f'{name} releases {partition}\n' for partition in range(PARTITIONS)))

    def replay(self):
        """Checks the events so far. Returns the owner of each partition, and the records that have been read."""
        owners, read = {}, set()
        for name, event, *numbers in map(str.split, self.events.read_text().splitlines()):
            partition = int(numbers[0])
            require(event != 'loses', 'a member was fenced, although it has kept its session', name, partition)
            if event == 'takes':
                require(owners.setdefault(partition, name) == name, 'a partition has two owners', partition, name, owners)
            elif event == 'reads':
                read.add((partition, int(numbers[1])))
            elif owners.get(partition) == name:
                del owners[partition]
        return owners, read

    async def check_offsets(self):
        """Asks through a consumer that does not join. The admin client can abort the process if the coordinator dies (librdkafka issue 4605)."""
        partitions = [self.client.library.TopicPartition(NAME, partition) for partition in range(PARTITIONS)]
        try:
            with contextlib.closing(self.client.consumer(NAME)) as consumer:
                found = await asyncio.to_thread(consumer.committed, partitions, timeout=5)
        except self.client.library.KafkaException:
            return
        offsets = collections.Counter({it.partition: max(it.offset, 0) for it in found})
        require(offsets >= self.committed, 'a committed offset has gone back', self.committed, offsets)
        self.committed = offsets

    async def settle(self, step, protocol='consumer'):
        """Waits until the members with this protocol share all partitions, and have read and committed new records in each of them."""
        info(step)
        self.rig.counts['step'] += 1
        written = set()
        records = [dict(value=b'x', partition=partition) for partition in range(PARTITIONS)]
        await self.client.produce(NAME, records, lambda message: written.add((message.partition(), message.offset())))

        async def is_settled():
            require(all(process.poll() is None for process in self.members.values()), 'a member has ended by itself', step)
            # franz-go commits the records of a poll only at the next poll, so records must keep coming.
            await self.client.produce(NAME, records)
            await asyncio.sleep(0.5)
            await self.check_offsets()
            owners, read = self.replay()
            shares = collections.Counter(owners.values())
            is_shared = len(owners) == PARTITIONS and shares.keys() >= {name for name in self.members if protocol in name}
            is_committed = all(self.committed[partition] > offset for partition, offset in written)
            return is_shared and shares.keys() <= self.members.keys() and written <= read and is_committed

        await until(f'the group to settle after {step}', is_settled, 180)


async def consumer_protocol(rig, system: System = 'tidelog', rounds=2):
    """A group changes from the classic protocol to `group.protocol=consumer` one member at a time. Then Java, librdkafka and franz-go share it,
    while members join, leave and are killed, and the coordinator is killed.

    No partition may have two owners, no member may be fenced, no committed offset may go back, and every record must be read."""
    control = await Apache(rig).start() if system == 'kafka' else None
    if not control:
        await rig.start(environment=gateway)
    group = Group(rig, control.address if control else brokers(rig))
    await group.client.create(NAME, PARTITIONS)

    async def kill_coordinator():
        if control:
            return await control.restart()
        client = Client(group.servers)
        (described,) = await client.results(client.admin.describe_consumer_groups([NAME], request_timeout=60))
        require(described.type.name == 'CONSUMER' and described.members, 'the group has another description', described.type)
        await rig.crash([rig.nodes[described.coordinator.id]], cuts_power=False)

    first, second = group.join('java', 'classic'), group.join('librdkafka', 'classic')
    await group.settle('the start of the classic members', 'classic')
    await group.leave(first)
    group.join('java', 'consumer')
    await group.settle('the replacement of the first member', 'classic')
    await group.leave(second)
    group.join('librdkafka', 'consumer')
    group.join('franz-go', 'consumer')
    await group.settle('the replacement of the last member')
    for program in list(PROGRAMS) * rounds:
        old = next(name for name in group.members if name.startswith(program))
        group.join(program, 'consumer')
        await asyncio.sleep(rig.random.uniform(0, 6))
        await kill_coordinator()
        await group.settle(f'a join of {program} and a kill of the coordinator')
        await group.leave(old)
        await group.settle(f'the departure of {old}')
    group.kill(rig.random.choice(sorted(group.members)))
    await group.settle('the kill of a member')
    read = group.replay()[1]
    require(all(offset == 0 or (partition, offset - 1) in read for partition, offset in read), 'a record was skipped')
