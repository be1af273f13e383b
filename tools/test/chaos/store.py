"""The scenario `remote-wal`: the example `remote_wal`, a key-value store with its write-ahead logs in the cluster, is killed and fenced."""

import asyncio
import glob
import itertools
import os
import signal
import subprocess

import tidelog
from rig import info, require, until

# The keys of `unique` are written once, so any lost write is detected. `wide` overwrites a few keys, and provides the data volume.
TABLES, WIDE_GROUPS, WIDE_BYTES, BATCH = ('unique', 'wide'), 16, 4000, 4
SETTINGS = {'wal.segment_size': '16MiB', 'wal.spare_segments': 1, 'retention.follower_bytes': '4MiB'}
HOOKS = {'wal.checkpoint_every': '4MiB'}
# Nine segments: those that two checkpoints and lagging followers need, those of recent starts, and spares.
# A log holds at most what the store writes over a few flushes.
DISK_MIB_MAX, RECLAIM_SECONDS, LOG_BYTES_MAX = 144, 10, 1 << 20
KILLS = ['store', 'take-over', 'node', 'store and node', 'all nodes']


class Store:
    """One process of the example."""

    @classmethod
    async def start(cls, rig):
        self, pipe = cls(), subprocess.PIPE
        with open(f'{rig.root}/store.log', 'a') as log:
            command = tidelog.remote_wal(rig.addresses(), f'{rig.root}/tables')
            self.process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=log, limit=1 << 28)
        return self

    async def call(self, *words):
        """The response, or None if the process exits first."""
        self.process.stdin.write(' '.join(words).encode() + b'\n')
        line = await self.process.stdout.readline()
        return line.decode().strip() if line.endswith(b'\n') else None

    async def put(self, table, pairs):
        return await self.call('put', table, *(f'{key}={value}' for key, value in pairs.items())) == 'ok'

    async def scan(self, table):
        line = await self.call('scan', table)
        return None if line is None else dict(pair.split('=') for pair in line.split())

    def send(self, number):
        if self.process.returncode is None:
            self.process.send_signal(number)


class Run:
    """`expected` has the pairs that the store must have. `open` is the unacknowledged batch, whose outcome the next store decides for good."""

    def __init__(self, rig):
        self.rig, self.counts, self.numbers = rig, rig.counts, itertools.count(1)
        self.expected, self.open, self.store, self.writer, self.stopped, self.bytes = {table: {} for table in TABLES}, None, None, None, False, 0

    def batch(self, table):
        number = next(self.numbers)
        group, value = (number, str(number)) if table == 'unique' else (number % WIDE_GROUPS, f'{number}-'.ljust(WIDE_BYTES, 'x'))
        return table, {f'{group}.{part}': value for part in range(BATCH)}

    async def write(self, store):
        """Returns False if the store has ended."""
        while not self.stopped:
            table, pairs = batch = self.open = self.batch(self.rig.random.choice(TABLES))
            if not await store.put(table, pairs):
                return False
            if self.open is batch:
                self.expected[table] |= pairs
                self.open = None
            require(pairs.items() <= self.expected[table].items(), 'the old writer has acknowledged a batch that the new one lacks', table, [*pairs])
            self.counts['batch acknowledged'] += 1
            self.bytes += sum(map(len, pairs.values()))
        return True

    async def acquire_writer(self):
        """Starts a store, and compares all that it has replayed. Returns False if it has found no cluster in time."""
        store = await Store.start(self.rig)
        for table in TABLES:
            if (found := await store.scan(table)) is None:
                self.counts['start repeated'] += 1
                return False
            if self.open and self.open[0] == table:
                pairs, self.open = self.open[1], None
                present = sum(found.get(key) == value for key, value in pairs.items())
                require(present in (0, BATCH), 'a batch is there in part', table, [*pairs], present)
                self.counts['open batch found' if present else 'open batch absent'] += 1
                self.expected[table] |= pairs if present else {}
            differences = sorted({key for key, _ in found.items() ^ self.expected[table].items()})
            require(not differences, 'the store lacks an acknowledged write, or has one that it must not have', table, differences[:8])
        self.store = store
        return True

    async def logs(self):
        """The only partition of each table's log."""
        return [await until(f'a description of {table}', lambda: self.rig.commands.describe(f'table-{table}')) for table in TABLES]

    async def measure(self):
        """Each start takes a segment, and freeing one takes a rewrite and two checkpoints, which the next kill would interrupt.
        So a node that is above the limit gets a few seconds without kills, while the load continues."""

        def size(path):
            try:
                return os.path.getsize(path)
            except FileNotFoundError:
                return 0

        def is_within_limit(node):
            used = sum(map(size, glob.glob(f'{node.data}/**', recursive=True))) >> 20
            self.counts['most MiB on a disk'] = max(used, self.counts['most MiB on a disk'])
            return used <= DISK_MIB_MAX

        for node in self.rig.nodes.values():
            await until(f'node {node.id} to use at most {DISK_MIB_MAX} MiB', lambda: is_within_limit(node), RECLAIM_SECONDS)

    async def progress(self):
        target = self.counts['batch acknowledged'] + self.rig.random.randint(5, 150)
        await until('acknowledgements', lambda: self.writer.done() or self.counts['batch acknowledged'] >= target)
        return not self.writer.done()

    async def resume(self):
        await until('a store that has replayed its logs', self.acquire_writer)
        self.stopped, self.writer = False, self.rig.spawn(self.write(self.store))

    async def kill_store(self):
        self.store.send(signal.SIGKILL)
        await self.writer

    async def restart(self, nodes):
        await asyncio.gather(*(node.end() for node in nodes))
        await asyncio.sleep(self.rig.random.choice([0, 0.2, 1]))
        for node in nodes:
            node.start()

    async def supersede(self):
        """A second process acquires the writer while the first is paused. The first then resumes, and must not change any log."""
        old, self.stopped = self.store, True
        old.send(signal.SIGSTOP)
        await until('a second store', self.acquire_writer)
        ends = [log['end'] for log in await self.logs()]
        old.send(signal.SIGCONT)
        require(not (await self.writer and await old.put(*self.batch(self.rig.random.choice(TABLES)))), 'the old writer has acknowledged a new batch')
        require(await old.process.wait() == 1, 'the old writer has not ended with an error')
        require(ends == [log['end'] for log in await self.logs()], 'the old writer has appended', ends)
        self.stopped, self.writer = False, self.rig.spawn(self.write(self.store))

    async def kill(self, kind):
        nodes = list(self.rig.nodes.values())
        victims = nodes if kind == 'all nodes' else [self.rig.random.choice(nodes)] * ('node' in kind)
        if kind == 'take-over':
            await self.supersede()
        elif 'store' in kind:
            await asyncio.gather(self.kill_store(), self.restart(victims))
            await self.resume()
        else:
            await self.restart(victims)
        for node in victims:
            await node.ready()
        if not await self.progress():
            require(kind == 'all nodes', 'the store has ended, although a majority was there: see store.log', kind)
            await self.resume()
        self.counts[kind] += 1


async def remote_wal(rig, kills=100, megabytes=300):
    """The example `remote_wal` and the nodes are killed, and a second store acquires the writer while the first is paused.

    Every acknowledged write survives, batches are atomic, the fenced writer never appends again, and disk usage stays flat. The load
    continues after the kills until --megabytes are written. REMOTE_WAL names the example's binary."""
    await rig.start(settings=SETTINGS, hooks=HOOKS)
    run = Run(rig)
    await run.resume()
    for _ in range(kills):
        await run.kill(rig.least_frequent(KILLS, 3))
        await run.measure()
    while run.bytes < megabytes << 20:
        require(await run.progress(), 'the store has ended: see store.log')
        await run.measure()
    await run.kill_store()
    await until('the last replay', run.acquire_writer)
    require(all(log['bytes'] <= LOG_BYTES_MAX for log in await run.logs()), 'a log is not trimmed', await run.logs())
    info(f'{run.bytes >> 20} MiB written')
