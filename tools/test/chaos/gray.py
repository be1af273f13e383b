"""Gray failures: links and disks that work, but slowly."""

import asyncio
import contextlib
import itertools
import subprocess

import tidelog
from clients import Clients
from rig import CLIENTS, SlowDisk, info, require, run_checked, until
from shaping import Shaper, both_ways
from tidelog import now

BULK_LOG, BULK_RECORD_BYTES, MIB = 'bulk', 64 << 10, 1 << 20
SMALL_APPENDS_PER_SECOND = 40


def bulk_record(sequence):
    return (b'%d ' % sequence).ljust(BULK_RECORD_BYTES - 1, b'x') + b'\n'


class GrayRun:
    """The phases of the scenario. A violated rule is added to `failures`, so that the later phases still print their figures."""

    def __init__(self, rig, seconds):
        self.rig, self.commands, self.seconds, self.failures = rig, rig.commands, seconds, []
        self.clients, self.shaper, self.bulk_sequences = Clients(rig), Shaper(rig), {}

    def check(self, condition, rule):
        if not condition:
            info('VIOLATED:', rule)
            self.failures.append(rule)

    async def generations(self):
        """The highest generation of each partition, which every election raises."""
        highest = {}
        for replica in (replica for node in await self.commands.status() for replica in node['partitions']):
            highest[replica['partition']] = max(replica['generation'], highest.get(replica['partition'], 0))
        return highest

    @contextlib.asynccontextmanager
    async def small_appends(self, phase):
        """Runs `tidelog append` at a steady rate during the context. No append may fail. Prints the latencies."""
        clients, stopped = self.clients, asyncio.Event()
        sent_before, acked_before = len(clients.ledger.sent_at), len(clients.ack_times[0])
        stream = self.rig.spawn(clients.stream(SMALL_APPENDS_PER_SECOND, stopped))
        await clients.progress()
        yield
        stopped.set()
        await stream
        sent, acked = list(clients.ledger.sent_at.values())[sent_before:], clients.ack_times[0][acked_before:]
        self.check(len(acked) == len(sent), f'{phase}: {len(sent) - len(acked)} of {len(sent)} small appends have failed')
        # The command prints the outcomes in the order of its input, so they match the sends unless one has failed.
        if len(acked) == len(sent):
            ms = sorted(1000 * (end - begun) for begun, end in zip(sent, acked))
            info(f'{phase}: {len(ms)} small appends, median {ms[len(ms) // 2]:.0f} ms, p90 {ms[len(ms) * 9 // 10]:.0f} ms, max {ms[-1]:.0f} ms')

    async def write_bulk(self, mbit):
        """Appends to the bulk log as fast as `tidelog append` accepts records. No append may fail."""
        process, begun = await self.commands.spawn('append', BULK_LOG, timeout='30s'), now()

        async def feed():
            for sequence in itertools.takewhile(lambda _: now() < begun + self.seconds, itertools.count(1)):
                process.stdin.write(bulk_record(sequence))
                await process.stdin.drain()
            process.stdin.close()

        self.rig.spawn(feed())
        outcomes = [tidelog.parse_outcome(line) async for line in process.stdout]
        self.bulk_sequences = {outcome.ordinal: outcome.sequence for outcome in outcomes if outcome.code == 'acked'}
        acked, rate = len(self.bulk_sequences), len(self.bulk_sequences) * BULK_RECORD_BYTES / 125_000 / (now() - begun)
        info(f'the bulk writer got {rate:.1f} of {mbit} Mbit/s')
        self.check(0 < acked == len(outcomes), f'{len(outcomes) - acked} of {len(outcomes)} bulk appends have failed')

    async def narrow_links(self, round_trip_ms, mbit):
        before = await self.generations()
        async with self.shaper.shape(both_ways(self.rig.nodes, self.rig.nodes), round_trip_ms, mbit):
            async with self.small_appends('beside a bulk writer on narrow links'):
                await self.write_bulk(mbit)
            after = await self.generations()
        self.check(after == before, f'a bulk writer has caused elections: the generations were {before}, and are {after}')

    async def far_read(self, round_trip_ms):
        """Reads the bulk log over a long link. It must have every acknowledged record at its offset."""
        async with self.shaper.shape(both_ways([CLIENTS], self.rig.nodes), round_trip_ms):
            process = await asyncio.create_subprocess_exec(*self.commands.line('read', BULK_LOG), stdout=subprocess.PIPE, limit=4 * MIB)
            begun, ordinal = now(), 0
            async for record in process.stdout:
                sequence = self.bulk_sequences.get(ordinal := ordinal + 1)
                require(sequence is None or record == bulk_record(sequence), 'a bulk record differs', ordinal)
            require(await process.wait() == 0 and ordinal >= max(self.bulk_sequences, default=0), 'bulk records are missing', ordinal)
            mib = ordinal * BULK_RECORD_BYTES / MIB
            info(f'a reader {round_trip_ms} ms away read {mib:.0f} MiB at {mib / (now() - begun):.1f} MiB/s')

    async def slow_disks(self):
        return {id for finding in (await self.commands.health())['findings'] if finding['kind'] == 'disk_slow' for id in finding['nodes']}

    async def leader_disk(self, phase, **delays):
        """Slows down the disk of the leader of the small appends. `health` must name it."""
        leader = await self.rig.leader()

        async def is_named():
            await asyncio.sleep(0.5)
            return leader.id in await self.slow_disks()

        async def is_forgotten():
            return not await is_named()

        await until(f'`health` to stop naming the disk of node {leader.id}', is_forgotten)
        async with self.small_appends(phase):
            with leader.disk.delayed(**delays):
                begun = now()
                await until(f'`health` to name the disk of node {leader.id}', is_named)
                info(f'{phase}: `health` names node {leader.id} after {now() - begun:.1f} s')
                await asyncio.sleep(begun + self.seconds - now())
        info(f'{phase}: node {(await self.rig.leader()).id} leads now')


async def gray(rig, seconds=20, round_trip=80, mbit=50, flush=200):
    """A bulk writer on narrow and long links, a distant reader, and a leader whose disk is slow and then hangs. Needs root.

    Each fault lasts `seconds`. `round_trip` and the time of a slow `flush` are in milliseconds. Latencies are printed, but not checked."""
    run = GrayRun(rig, seconds)
    # Without leader balancing, a new generation can only come from a fault.
    await rig.start(disk=SlowDisk, cuts=True, settings={'replication.balance_after': '0ms', 'scrub.rate': '0B'})
    await run_checked(*rig.commands.line('log', 'create', BULK_LOG, partitions=1))
    run.clients.start(run.clients.reader(0), run.clients.tail(0))
    async with run.small_appends('without faults'):
        await asyncio.sleep(seconds / 4)
    await run.narrow_links(round_trip, mbit)
    await run.far_read(round_trip)
    await run.leader_disk("the leader's disk is slow", flush=flush / 1000)
    await run.leader_disk("the leader's disk hangs", flush=SlowDisk.FOREVER, transfer=SlowDisk.FOREVER)
    await until('the tail to catch up', lambda: run.clients.ledger.position(0) >= run.clients.last_acked[0])
    await run.clients.finish()
    run.clients.record_event('settled')
    require(not (failures := [*run.failures, *run.clients.deferred_failures]), 'rules were violated', *failures)
