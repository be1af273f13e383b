"""The workload clients. Each outcome is recorded in the ledger, which checks the history for consistency."""

import asyncio
import collections
import itertools
import random

import tidelog
from ledger import KEYS, Ledger
from rig import require, until
from tidelog import CORE, Connection, Record, now

LEASE_MS = 2000


class Clients:
    """A client pauses for `pace` seconds on average, and disconnects from a node that sends nothing for `silence` seconds."""

    def __init__(self, rig, pace=0.025, silence=0.7, sizes=(100,), **ledger):
        self.rig, self.counts, self.pace, self.silence, self.sizes = rig, rig.counts, pace, silence, sizes
        self.ledger, self.numbers, self.connections, self.leaders, self.tails = Ledger(**ledger), itertools.count(1), {}, {}, {}
        self.last_acked, self.ack_times, self.tasks, self.recovered = {}, collections.defaultdict(list), [], False
        # The index and the generation of each acknowledged record's entry, by partition and ordinal.
        self.entries = {}
        # All requests that need the same connection wait for one handshake.
        self.dials = {}
        # Failures that are reported at the end, because the run can continue after them.
        self.deferred_failures = set()

    def start(self, *coroutines):
        self.tasks += map(self.rig.spawn, coroutines)
        return self

    def load(self, pinned=True):
        """Starts writers and readers for each partition."""
        for p in self.rig.partitions:
            self.start(*[work(p) for work in [self.writer] * 3 + [self.session, self.reader] * 2])
            for address in self.rig.addresses():
                self.start(self.reader(p, address, 'local'))
                if pinned:
                    self.start(*[self.pipeline(0.02, work, p, address) for work in (self.pinned_append, self.pinned_read)])
        return self

    async def progress(self, count=20):
        """Waits for further acknowledgements in each partition."""
        targets = {p: len(self.ack_times[p]) + count for p in self.rig.partitions}
        await until('acknowledgements', lambda: all(len(self.ack_times[p]) > target for p, target in targets.items()))

    def gaps(self, begun, end, p=0):
        """The intervals without an acknowledgement."""
        return list(itertools.pairwise([begun, *(time for time in self.ack_times[p] if begun < time < end), end]))

    def longest_gap(self, begun, end, p=0):
        return max(b - a for a, b in self.gaps(begun, end, p))

    async def finish(self, seconds=60):
        """Stops the clients, and compares every replica with all responses that the clients received."""
        for task in self.tasks:
            task.cancel()

        async def read_end(p):
            """Reads the end of the log, which may also have records whose responses were lost."""
            begun, first = now(), max(1, self.ledger.committed[p].before(now()))
            response = await self.call_leader(p, tidelog.read(p, first))
            self.read(p, 'the leader', begun, first, response)
            return response.code == 'records'

        async def compare(partitions):
            for p in partitions:
                await until(f'a linearizable read of partition {p}', lambda: read_end(p), seconds)
                for id, node in self.rig.nodes.items():
                    begun = now()
                    await until(f'partition {p} to catch up on node {id}', lambda: self.audit(p, node.address, begun), seconds)

        await asyncio.gather(*map(compare, [iter(self.rig.partitions)] * 32))

    async def pause(self, factor=1):
        await asyncio.sleep(random.uniform(0, 2 * factor * self.pace))

    def record_event(self, event, **facts):
        self.ledger.record_event(now(), event, **facts)

    def payload(self, size=None, encode=bytes):
        payload = encode(b'%d ' % next(self.numbers) + b'x' * (size or random.choice(self.sizes)))
        self.record_event('sent', payload=payload)
        return payload

    async def dial(self, key):
        if connection := await Connection.open(key[0], 1 if self.silence < 1 else 2, self.rig.tls):
            self.connections[key] = connection
        return connection

    async def call(self, address, request, pinned=False):
        """Sends a request once. A pinned request uses a connection that outlasts a long pause of the node."""
        key = address, pinned
        if key not in self.connections or self.connections[key].dead:
            if key not in self.dials or self.dials[key].done():
                self.dials[key] = self.rig.spawn(self.dial(key))
            if not await asyncio.shield(self.dials[key]):
                return tidelog.UNSENT
        return await self.connections[key].call(request, *((90, 90) if pinned else (5, self.silence)))

    async def call_leader(self, p, request):
        address = self.leaders.get(p) or random.choice(self.rig.addresses())
        response = await self.call(address, request)
        if response.code == 'notleader':
            self.leaders[p] = response.extra.decode()
        else:
            self.leaders[p] = None if response.code in ('unsent', 'unknown', 'unavailable', 'nopart') else address
        unexpected_codes = 'invalid', 'crc', 'toolarge', 'expired', 'gap', 'old', 'reused', 'full', 'mismatch', 'diverged', 'sealed', 'deleted', 'quota', 'unfenced'
        require(response.code not in (*unexpected_codes, 'denied'), 'a rejection has no reason', address, request[:4], response)
        return response

    def record_outcome(self, p, payload, response, kind='append', fence=None, nth=0):
        """Records the outcome of an append's `nth` record, from the wire or from the CLI. Returns whether it was acknowledged."""
        if acked := response.code in ('appended', 'acked'):
            ordinal = response.ordinal + nth
            self.entries[p, ordinal] = response.index, response.generation
            self.record_event('acked', log=p, ordinal=ordinal, entry=(response.generation, payload), fence=fence)
            self.last_acked[p] = max(ordinal, self.last_acked.get(p, 0))
            self.ack_times[p].append(now())
        elif response.code != 'unknown':
            self.record_event('rejected', payload=payload)
        other = {'unknown': 'append unknown', 'unsent': 'append not sent', 'fenced': 'stale fence rejected'}
        self.counts[kind if acked else other.get(response.code, 'append rejected')] += 1
        return acked

    async def append(self, p, fence=None, size=None):
        """Each attempt has a unique payload, so the ledger can check that no rejected record reaches the log."""
        payload = self.payload(size)
        response = await self.call_leader(p, tidelog.append(p, [payload], fence=fence))
        return self.record_outcome(p, payload, response, 'append with a fence' if fence else 'append', fence)

    async def writer(self, p):
        while True:
            await self.append(p)
            await self.pause()

    async def session(self, p, stopped=None, encode=bytes):
        """Appends in a session, and retries each batch of up to three records until it is acknowledged. Ends between batches once `stopped` is set."""
        request = tidelog.open_session(p, next(self.numbers))
        while (opened := await self.call_leader(p, request)).code != 'opened':
            await self.pause(0.5)
        for sequence in itertools.takewhile(lambda _: not (stopped and stopped.is_set()), itertools.count(1)):
            batch = [self.payload(encode=encode) for _ in range(random.randint(1, 3))]
            while (response := await self.call_leader(p, tidelog.append(p, batch, opened.extra, sequence))).code != 'appended':
                await self.pause(0.5)
            for nth, payload in enumerate(batch):
                self.record_outcome(p, payload, response, 'append in a session', nth=nth)
            await self.pause()

    async def pipeline(self, interval, work, *arguments):
        """Starts `work` repeatedly, with up to 200 in flight, so that a paused leader resumes to requests that its successor has overtaken."""
        semaphore = asyncio.Semaphore(200)
        while await semaphore.acquire():
            self.rig.spawn(work(*arguments)).add_done_callback(lambda _: semaphore.release())
            await asyncio.sleep(interval)

    async def pinned_append(self, p, address):
        payload = self.payload()
        self.record_outcome(p, payload, await self.call(address, tidelog.append(p, [payload]), pinned=True))

    async def pinned_read(self, p, address):
        begun, first = now(), max(1, self.last_acked.get(p, 0) - 5)
        self.read(p, address, begun, first, await self.call(address, tidelog.read(p, first, max_bytes=4096), pinned=True))

    async def stream(self, rate, stopped):
        """Feeds `tidelog append` with `rate` records per second until `stopped` is set, and then waits for all outcomes."""
        process, payloads, begun = await self.rig.commands.appender(), [], now()

        async def feed():
            while not stopped.is_set():
                payloads.extend(self.payload() for _ in range(16))
                process.stdin.write(b'\n'.join(payloads[-16:]) + b'\n')
                await process.stdin.drain()
                await asyncio.sleep(begun + len(payloads) / rate - now())
            process.stdin.close()

        self.rig.spawn(feed())
        async for line in process.stdout:
            event = tidelog.parse_outcome(line)
            self.record_outcome(0, payloads[event.sequence - 1], event)

    def read(self, p, address, begun, first, response, fresh=True):
        """Records the response to a read. Returns where the next read starts, which is at a record known to be committed."""
        if response.code == 'truncated':
            self.record_event('begins', log=p, first=response.first)
            return response.first
        if response.code in ('records', 'beyond'):
            end, records = (response.end, response.records) if response.code == 'records' else (first, [])
            self.record_event('read', log=p, node=address, begun=begun, first=first, end=end, newest=response.newest, records=records, fresh=fresh)
            self.counts['read'] += response.code == 'records'
            return max(first, end - 1)
        return first

    async def reader(self, p, only=None, level='linearizable'):
        first, fresh = 1, level == 'linearizable'
        while True:
            await self.pause(1 if fresh else 2)
            begun, address = now(), only or random.choice(self.rig.addresses())
            response = await self.call(address, tidelog.read(p, first, level, wait=tidelog.wait_options() if fresh else b''))
            first = self.read(p, address, begun, first, response, fresh)

    async def audit(self, p, address, begun):
        """Reads the whole log of a replica. Returns whether the replica had all that was known before `begun`."""
        first = start = 1
        while True:
            response = await self.call(address, tidelog.read(p, first, 'local'))
            if response.code == 'truncated':
                first = start = self.read(p, address, begun, first, response)
                continue
            if response.code != 'records' or response.newest < self.ledger.committed[p].before(begun):
                return False
            self.read(p, address, begun, first, response)
            if (first := response.end) > response.newest:
                break
        self.counts['replica compared'] += 1
        self.counts['replica shortened by retention'] += start > 1
        return True

    async def command(self, request):
        return tidelog.result(await self.call_leader(CORE, request))

    async def keys(self):
        while True:
            await self.pause(0.75)
            key, begun, expected = b'k/%d' % random.randrange(3), now(), None
            response = await self.call(random.choice(self.rig.addresses()), tidelog.get(key))
            if response.code == 'answer':
                value, expected = tidelog.decode_get(response)
                self.record_event('got', key=key, begun=begun, value=value, version=expected)
                self.counts['key read'] += 1
            await self.pause(0.5)
            value = self.payload()
            match await self.command(tidelog.put(key, value, expected)):
                case 'put', version:
                    self.record_event('put', key=key, value=value, expected=expected, version=version)
                    self.last_acked[KEYS] = max(version, self.last_acked.get(KEYS, 0))
                    self.counts['key put'] += 1
                case kind, *_ if kind != 'unknown':
                    self.record_event('rejected', payload=value)
                    self.counts['key conflict'] += kind == 'conflict'

    async def leases(self):
        """Acquires a lease, appends with its fencing token, and tries the previous token. Then revokes the lease, or lets it expire."""
        previous_tokens = {}
        while True:
            await self.pause()
            name, holder, begun = random.randrange(2), b'h%d' % next(self.numbers), now()
            kind, *lease = await self.command(tidelog.grant(b'r%d' % name, holder, LEASE_MS))
            if kind != 'granted':
                continue
            token, resource = lease
            self.record_event('granted', holder=holder, begun=begun, token=token)
            self.counts['lease granted'] += 1
            since, p = now(), random.choice(self.rig.partitions[:4])
            if await self.append(p, (resource, token)) and name in previous_tokens:
                await self.append(p, (resource, previous_tokens[name]))
            previous_tokens[name] = token
            await self.pause(1.25)
            requested_at = now()
            if await self.command(tidelog.renew(token)) == ('kept',):
                begun = requested_at
                self.counts['lease kept'] += 1
            end, revoke = begun + LEASE_MS / 1000 * 0.99, random.random() < 0.5
            self.record_event('held', resource=resource, token=token, since=since, until=min(end, now()) if revoke else end)
            if revoke:
                await self.command(tidelog.revoke(token))

    async def tail(self, log):
        """Follows a log with `tidelog tail` or `tidelog kv watch`. One process runs until `restart_tails`."""
        commands = self.rig.commands
        while True:
            first = self.ledger.position(log) + 1
            with open(f'{self.rig.root}/tail-{log}.log', 'a') as errors:
                patient = dict(seconds=600, errors=errors)
                started = commands.watch('k/', first, **patient) if log == KEYS else commands.tail(log, first, **patient)
                process = self.tails[log] = await started
            while (line := await process.stdout.readline()).endswith(b'\n'):
                if isinstance(event := tidelog.parse_line(line), Record):
                    self.record_event('tailed', log=log, ordinal=event.ordinal, entry=(event.generation, event.payload))
                    self.counts['change watched' if log == KEYS else 'record tailed'] += 1
                elif event['event'] == 'lagged':
                    self.record_event('lagged', log=log, first=event['first'] + (log != KEYS))
                    self.counts['tail overtaken by retention'] += 1
                else:
                    require(event['event'] == 'caught_up' or self.recovered, 'a tail reports an event, and nothing was recovered', log, event)
            code = await process.wait()
            # A recovery of the core ends a watch.
            if code >= 0 and not (log == KEYS and self.recovered):
                self.deferred_failures.add(f'the tail of {log} has ended by itself: see tail-{log}.log')
            await self.pause(1.25)

    def restart_tails(self):
        """Restarts the tails, because a client cannot find a cluster whose addresses have all changed."""
        for process in self.tails.values():
            if process.returncode is None:
                process.kill()
