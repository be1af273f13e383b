"""Clients of all kinds. Each outcome goes to the ledger."""

import asyncio, collections, itertools, random
import tidelog
from ledger import KEYS, Ledger
from rig import require, until
from tidelog import CORE, Connection, Record, now

LEASE_MS = 2000


class Clients:
    """A client pauses for `pace` seconds on average, and leaves a node that is silent for `silence` seconds."""

    def __init__(self, rig, pace=0.025, silence=0.7, sizes=(100,), **ledger):
        self.rig, self.counts, self.pace, self.silence, self.sizes = rig, rig.counts, pace, silence, sizes
        self.ledger, self.numbers, self.connections, self.leaders, self.tails = Ledger(**ledger), itertools.count(1), {}, {}, {}
        self.last_acked, self.ack_times, self.tasks, self.recovered = {}, collections.defaultdict(list), [], False
        # The index and the generation of each acknowledged record's entry, by partition and ordinal.
        self.entries = {}
        # All requests that need the same connection wait for one handshake.
        self.dials = {}
        # Failures after which the run can go on.
        self.wrong = set()

    def start(self, *works):
        self.tasks += map(self.rig.spawn, works)
        return self

    def load(self, pinned=True):
        """Appends and reads of each partition."""
        for p in self.rig.partitions:
            self.start(*[work(p) for work in [self.writer] * 3 + [self.session, self.reader] * 2])
            for address in self.rig.addresses():
                self.start(self.reader(p, address, 'local'))
                if pinned:
                    self.start(*[self.pipeline(0.02, work, p, address) for work in (self.pinned_append, self.pinned_read)])
        return self

    async def progress(self, count=20):
        """Waits for further acknowledgements in each partition."""
        goals = {p: len(self.ack_times[p]) + count for p in self.rig.partitions}
        await until('acknowledgements', lambda: all(len(self.ack_times[p]) > goal for p, goal in goals.items()))

    def gaps(self, begun, end, p=0):
        """The spans without an acknowledgement."""
        return list(itertools.pairwise([begun, *(time for time in self.ack_times[p] if begun < time < end), end]))

    def longest_gap(self, begun, end, p=0):
        return max(b - a for a, b in self.gaps(begun, end, p))

    async def finish(self, seconds=60):
        """Stops the clients, and compares every replica with all that they were told."""
        for task in self.tasks:
            task.cancel()

        async def read_end(p):
            """The log may also have records whose answers were lost."""
            begun, first = now(), max(1, self.ledger.committed[p].before(now()))
            answer = await self.ask_leader(p, tidelog.read(p, first))
            self.read(p, 'the leader', begun, first, answer)
            return answer.code == 'records'

        async def compare(partitions):
            for p in partitions:
                await until(f'a linearizable read of partition {p}', lambda: read_end(p), seconds)
                for id, node in self.rig.nodes.items():
                    begun = now()
                    await until(f'partition {p} to catch up on node {id}', lambda: self.audit(p, node.address, begun), seconds)

        await asyncio.gather(*map(compare, [iter(self.rig.partitions)] * 32))

    async def pause(self, factor=1):
        await asyncio.sleep(random.uniform(0, 2 * factor * self.pace))

    def note(self, event, **facts):
        self.ledger.note(now(), event, **facts)

    def payload(self, size=None):
        payload = b'%d ' % next(self.numbers) + b'x' * (size or random.choice(self.sizes))
        self.note('sent', payload=payload)
        return payload

    async def dial(self, key):
        if connection := await Connection.open(key[0], 1 if self.silence < 1 else 2, self.rig.tls):
            self.connections[key] = connection
        return connection

    async def ask(self, address, request, pinned=False):
        """One attempt. A pinned one has a connection that outlasts a long stop of the node."""
        key = address, pinned
        if key not in self.connections or self.connections[key].dead:
            if key not in self.dials or self.dials[key].done():
                self.dials[key] = self.rig.spawn(self.dial(key))
            if not await asyncio.shield(self.dials[key]):
                return tidelog.UNSENT
        return await self.connections[key].ask(request, *((90, 90) if pinned else (5, self.silence)))

    async def ask_leader(self, p, request):
        address = self.leaders.get(p) or random.choice(self.rig.addresses())
        answer = await self.ask(address, request)
        if answer.code == 'notleader':
            self.leaders[p] = answer.extra.decode()
        else:
            self.leaders[p] = None if answer.code in ('unsent', 'unknown', 'unavailable', 'nopart') else address
        unfounded = 'invalid', 'crc', 'toolarge', 'expired', 'gap', 'old', 'reused', 'full', 'mismatch', 'diverged', 'sealed', 'deleted', 'quota', 'unfenced'
        require(answer.code not in (*unfounded, 'denied'), 'a refusal has no reason', address, request[:4], answer)
        return answer

    def told(self, p, payload, answer, kind='append', fence=None, nth=0):
        """Notes the outcome of an append, from the wire or from the command line, for its `nth` record. Returns whether it was acknowledged."""
        if acked := answer.code in ('appended', 'acked'):
            ordinal = answer.ordinal + nth
            self.entries[p, ordinal] = answer.index, answer.generation
            self.note('acked', log=p, ordinal=ordinal, entry=(answer.generation, payload), fence=fence)
            self.last_acked[p] = max(ordinal, self.last_acked.get(p, 0))
            self.ack_times[p].append(now())
        elif answer.code != 'unknown':
            self.note('refused', payload=payload)
        other = {'unknown': 'append unknown', 'unsent': 'append not sent', 'fenced': 'stale fence refused'}
        self.counts[kind if acked else other.get(answer.code, 'append refused')] += 1
        return acked

    async def append(self, p, fence=None, size=None):
        """Each attempt has a payload of its own, so the ledger checks every refusal."""
        payload = self.payload(size)
        answer = await self.ask_leader(p, tidelog.append(p, [payload], fence=fence))
        return self.told(p, payload, answer, 'append with a fence' if fence else 'append', fence)

    async def writer(self, p):
        while True:
            await self.append(p)
            await self.pause()

    async def session(self, p):
        """Repeats each batch of up to three records until it is acknowledged."""
        request = tidelog.open_session(p, next(self.numbers))
        while (opened := await self.ask_leader(p, request)).code != 'opened':
            await self.pause(0.5)
        for sequence in itertools.count(1):
            batch = [self.payload() for _ in range(random.randint(1, 3))]
            while (answer := await self.ask_leader(p, tidelog.append(p, batch, opened.extra, sequence))).code != 'appended':
                await self.pause(0.5)
            for nth, payload in enumerate(batch):
                self.told(p, payload, answer, 'append in a session', nth=nth)
            await self.pause()

    async def pipeline(self, interval, work, *arguments):
        """Begins `work` again and again, with up to 200 under way. A stopped leader so wakes up to requests that its successor has overtaken."""
        room = asyncio.Semaphore(200)
        while await room.acquire():
            self.rig.spawn(work(*arguments)).add_done_callback(lambda _: room.release())
            await asyncio.sleep(interval)

    async def pinned_append(self, p, address):
        payload = self.payload()
        self.told(p, payload, await self.ask(address, tidelog.append(p, [payload]), pinned=True))

    async def pinned_read(self, p, address):
        begun, first = now(), max(1, self.last_acked.get(p, 0) - 5)
        self.read(p, address, begun, first, await self.ask(address, tidelog.read(p, first, most=4096), pinned=True))

    async def stream(self, rate, stopped):
        """Feeds `tidelog append` with `rate` records a second, until the event `stopped`. It then waits for each outcome."""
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
            said = tidelog.outcome(line)
            self.told(0, payloads[said.sequence - 1], said)

    def read(self, p, address, begun, first, answer, fresh=True):
        """Notes the answer to a read. Returns where the next read begins: at a record that is known to be committed."""
        if answer.code == 'truncated':
            self.note('begins', log=p, first=answer.first)
            return answer.first
        if answer.code in ('records', 'beyond'):
            end, records = (answer.end, answer.records) if answer.code == 'records' else (first, [])
            self.note('read', log=p, node=address, begun=begun, first=first, end=end, newest=answer.newest, records=records, fresh=fresh)
            self.counts['read'] += answer.code == 'records'
            return max(first, end - 1)
        return first

    async def reader(self, p, only=None, level='linearizable'):
        first, fresh = 1, level == 'linearizable'
        while True:
            await self.pause(1 if fresh else 2)
            begun, address = now(), only or random.choice(self.rig.addresses())
            answer = await self.ask(address, tidelog.read(p, first, level, wait=tidelog.patience() if fresh else b''))
            first = self.read(p, address, begun, first, answer, fresh)

    async def audit(self, p, address, begun):
        """Reads the whole log of a replica. Returns whether the replica had all that was known before `begun`."""
        first = start = 1
        while True:
            answer = await self.ask(address, tidelog.read(p, first, 'local'))
            if answer.code == 'truncated':
                first = start = self.read(p, address, begun, first, answer)
                continue
            if answer.code != 'records' or answer.newest < self.ledger.committed[p].before(begun):
                return False
            self.read(p, address, begun, first, answer)
            if (first := answer.end) > answer.newest:
                break
        self.counts['replica compared'] += 1
        self.counts['replica shortened by retention'] += start > 1
        return True

    async def command(self, request):
        return tidelog.result(await self.ask_leader(CORE, request))

    async def keys(self):
        while True:
            await self.pause(0.75)
            key, begun, expected = b'k/%d' % random.randrange(3), now(), None
            answer = await self.ask(random.choice(self.rig.addresses()), tidelog.get(key))
            if answer.code == 'answer':
                value, expected = tidelog.found(answer)
                self.note('got', key=key, begun=begun, value=value, version=expected)
                self.counts['key read'] += 1
            await self.pause(0.5)
            value = self.payload()
            match await self.command(tidelog.put(key, value, expected)):
                case 'put', version:
                    self.note('put', key=key, value=value, expected=expected, version=version)
                    self.last_acked[KEYS] = max(version, self.last_acked.get(KEYS, 0))
                    self.counts['key put'] += 1
                case kind, *_ if kind != 'unknown':
                    self.note('refused', payload=value)
                    self.counts['key conflict'] += kind == 'conflict'

    async def leases(self):
        """Gets a lease, raises the fence, and tries the fence of its lease before. It then revokes the lease, or lets it expire."""
        earlier = {}
        while True:
            await self.pause()
            name, holder, begun = random.randrange(2), b'h%d' % next(self.numbers), now()
            kind, *lease = await self.command(tidelog.grant(b'r%d' % name, holder, LEASE_MS))
            if kind != 'granted':
                continue
            token, resource = lease
            self.note('granted', holder=holder, begun=begun, token=token)
            self.counts['lease granted'] += 1
            since, p = now(), random.choice(self.rig.partitions[:4])
            if await self.append(p, (resource, token)) and name in earlier:
                await self.append(p, (resource, earlier[name]))
            earlier[name] = token
            await self.pause(1.25)
            asked = now()
            if await self.command(tidelog.keep(token)) == ('kept',):
                begun = asked
                self.counts['lease kept'] += 1
            end, revoke = begun + LEASE_MS / 1000 * 0.99, random.random() < 0.5
            self.note('held', resource=resource, token=token, since=since, until=min(end, now()) if revoke else end)
            if revoke:
                await self.command(tidelog.revoke(token))

    async def tail(self, log):
        """`tidelog tail`, or `tidelog core watch`. One process runs until `restart_tails`."""
        commands = self.rig.commands
        while True:
            first = self.ledger.position(log) + 1
            with open(f'{self.rig.root}/tail-{log}.log', 'a') as errors:
                started = commands.watch('k/', first, errors) if log == KEYS else commands.tail(log, first, seconds=600, errors=errors)
                process = self.tails[log] = await started
            while (line := await process.stdout.readline()).endswith(b'\n'):
                if isinstance(said := tidelog.printed(line), Record):
                    self.note('tailed', log=log, ordinal=said.ordinal, entry=(said.generation, said.payload))
                    self.counts['change watched' if log == KEYS else 'record tailed'] += 1
                elif said['event'] == 'lagged':
                    self.note('lagged', log=log, first=said['first'] + (log != KEYS))
                    self.counts['tail overtaken by retention'] += 1
                else:
                    require(said['event'] == 'caught_up' or self.recovered, 'a tail reports an event, and nothing was recovered', log, said)
            # A recovery of the core ends a watch.
            if await process.wait() >= 0 and not (log == KEYS and self.recovered):
                self.wrong.add(f'the tail of {log} has ended by itself: see tail-{log}.log')
            await self.pause(1.25)

    def restart_tails(self):
        """A client cannot find a cluster whose addresses have all changed."""
        for process in self.tails.values():
            if process.returncode is None:
                process.kill()
