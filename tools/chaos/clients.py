"""A light load of all kinds of operations. Each outcome goes to the ledger. Formats: docs/formats/wire.md and core.md."""

import asyncio, base64, itertools, json, random, struct, subprocess
from hosts import BIN, Failure
from ledger import KEYS, Ledger
from wire import Conn, Gone, crc, now, records

CORE = 2**64 - 1
LEASE_MS = 2000
# The payload of a read that any replica may keep waiting for a second.
PATIENCE = struct.pack('<6Q', 1_000_000, 0, 0, 0, 0, 0)
PATIENCE += struct.pack('<Q', crc(PATIENCE))


def encode(*fields):
    """Numbers and byte strings in postcard."""
    out = b''
    for field in fields:
        if isinstance(field, bytes):
            out += encode(len(field)) + field
        else:
            out += bytes([field]) if field < 128 else bytes([field & 127 | 128]) + encode(field >> 7)
    return out


def decode(data, shape):
    """The first fields of postcard: `n` in the shape is a number, `b` a byte string."""
    data, fields = iter(data), []
    for kind in shape:
        number = 0
        for shift, byte in enumerate(data):
            number |= (byte & 127) << 7 * shift
            if byte < 128:
                break
        fields.append(number if kind == 'n' else bytes(itertools.islice(data, number)))
    return fields


async def pause(mean):
    await asyncio.sleep(random.uniform(0, 2 * mean))


class Clients:
    """`addresses` returns the present addresses of the nodes."""

    def __init__(self, root, partitions, addresses, counts):
        self.root, self.partitions, self.addresses, self.counts = root, range(partitions), addresses, counts
        self.ledger, self.numbers, self.connections, self.leaders, self.tails = Ledger(), itertools.count(), {}, {}, {}
        self.last_acked, self.recovered = {}, False
        # Failures after which the run can go on.
        self.wrong = set()

    def all(self):
        each = [work(p) for p in self.partitions for work in (self.writer, self.reader, self.tail)]
        each += [self.session(p) for p in self.partitions[::3]]
        return each + [self.tail(KEYS)] + [work() for work in (self.keys, self.leases) for _ in range(3)]

    def note(self, event, **facts):
        self.ledger.note(now(), event, **facts)

    def payload(self, size=None):
        payload = b'%d ' % next(self.numbers) + b'x' * (size or random.choice((0, 50, 200, 5000)))
        self.note('sent', payload=payload)
        return payload

    async def ask(self, address, *request):
        """One attempt. The answer is ('unsent',) without a connection, and ('unknown',) if the node does not answer."""
        connection = self.connections.get(address)
        if not connection or connection.dead:
            host, port = address.split(':')
            try:
                connection = await Conn.open(host, int(port))
            except (OSError, EOFError, asyncio.TimeoutError):
                return ('unsent',)
            other = self.connections.get(address)
            if other and not other.dead:
                connection.close()
                connection = other
            elif not connection.hello[1]:
                connection.close()
                return ('unsent',)
            self.connections[address] = connection
        try:
            return await asyncio.wait_for(connection.send(*request), 5)
        except (Gone, asyncio.TimeoutError):
            return ('unknown',)

    async def ask_leader(self, p, *request):
        address = self.leaders.get(p) or random.choice(self.addresses())
        answer = await self.ask(address, *request)
        if answer[0] == 'notleader':
            self.leaders[p] = answer[3].decode()
        else:
            self.leaders[p] = None if answer[0] in ('unsent', 'unknown', 'unavailable', 'nopart') else address
        if answer[0] in ('invalid', 'crc', 'toolarge', 'expired', 'gap', 'old', 'reused', 'full'):
            raise Failure(f'{address} answers the request {request[:4]} with {answer}')
        return answer

    def acked(self, p, answer, payload, kind, fence=None):
        self.note('acked', log=p, index=answer[1], entry=(answer[2], payload), fence=fence)
        self.last_acked[p] = max(answer[1], self.last_acked.get(p, 0))
        self.counts[kind] += 1

    async def append(self, p, fence=None, size=None):
        """Each attempt has a payload of its own, so the ledger checks every refusal."""
        payload = self.payload(size)
        if fence:
            conditions = bytes(24) + fence[0].to_bytes(16, 'little') + struct.pack('<Q16x', fence[1])
            answer = await self.ask_leader(p, 44, p, 0, 0, crc(payload) | crc(conditions) << 32, conditions + payload)
        else:
            answer = await self.ask_leader(p, 32, p, 0, 0, crc(payload), payload)
        if answer[0] == 'appended':
            self.acked(p, answer, payload, 'append with a fence' if fence else 'append', fence)
        elif answer[0] == 'unknown':
            self.counts['append unknown'] += 1
        else:
            self.note('refused', payload=payload)
            self.counts['stale fence refused' if answer[0] == 'fenced' else 'append refused'] += answer[0] != 'unsent'
        return answer[0]

    async def writer(self, p):
        while True:
            await self.append(p)
            await pause(0.4)

    async def session(self, p):
        """Repeats each append until it is acknowledged."""
        while (opened := await self.ask_leader(p, 33, p, 1, 1))[0] != 'opened':
            await pause(0.2)
        for sequence in itertools.count(1):
            payload = self.payload()
            while (answer := await self.ask_leader(p, 32, p, *struct.unpack('<Q', opened[3]), sequence, crc(payload), payload))[0] != 'appended':
                await pause(0.2)
            self.acked(p, answer, payload, 'append in a session')
            await pause(0.4)

    def read(self, p, address, begun, first, answer):
        entries = [(index, (generation, payload if kind == 2 else None)) for kind, index, generation, payload, *_ in records(answer[4])]
        self.note('read', log=p, node=address, begun=begun, first=first, end=answer[1], high_water=answer[2], entries=entries)

    async def reader(self, p):
        """Linearizable reads at any node. Each begins at an entry that is known to be committed."""
        first = 1
        while True:
            await pause(0.4)
            begun, address = now(), random.choice(self.addresses())
            answer = await self.ask(address, 52, p, first, 0, 2 << 20, PATIENCE)
            if answer[0] == 'records':
                self.read(p, address, begun, first, answer)
                self.counts['read'] += 1
                first = max(first, answer[1] - 1)
            elif answer[0] == 'truncated':
                self.note('begins', log=p, first=(first := answer[1]))
            elif answer[0] == 'ahead':
                self.note('read', log=p, node=address, begun=begun, first=first, end=first, high_water=answer[2], entries=[])

    async def audit(self, p, address, begun):
        """Reads the whole log of a replica. Returns whether the replica had all that was known before `begun`."""
        first = start = 1
        while True:
            answer = await self.ask(address, 34, p, first, 0, 2 << 20 | 1 << 32)
            if answer[0] == 'truncated':
                first = start = answer[1]
                self.note('begins', log=p, first=first)
                continue
            if answer[0] != 'records' or answer[2] < self.ledger.highest[p].before(begun):
                return False
            self.read(p, address, begun, first, answer)
            if (first := answer[1]) > answer[2]:
                break
        self.counts['replica compared'] += 1
        self.counts['replica shortened by retention'] += start > 1
        return True

    async def command(self, *fields):
        """The result of a command of the core. It is b'' if the outcome is unknown, and None after a refusal."""
        command = encode(*fields)
        answer = await self.ask_leader(CORE, 51, 0, 0, 0, crc(command), command)
        return answer[3] if answer[0] == 'appended' else b'' if answer[0] == 'unknown' else None

    async def keys(self):
        while True:
            await pause(0.3)
            key, begun, expected = b'k/%d' % random.randrange(3), now(), None
            question = encode(2, key)
            answer = await self.ask(random.choice(self.addresses()), 45, CORE, 0, 0, crc(question), PATIENCE + question)
            if answer[0] == 'answer':
                *_, value, expected = decode(answer[3], 'nnnbbn') if decode(answer[3], 'nnn')[2] else (None, 0)
                self.note('got', key=key, begun=begun, value=value, version=expected)
                self.counts['key read'] += 1
            await pause(0.2)
            value = self.payload()
            result = await self.command(10, key, value, *([0] if expected is None else [1, expected]), 0)
            if result and result[0] == 0:
                version = decode(result, 'nn')[1]
                self.note('put', key=key, value=value, expected=expected, version=version)
                self.last_acked[KEYS] = max(version, self.last_acked.get(KEYS, 0))
                self.counts['key put'] += 1
            elif result != b'':
                self.note('refused', payload=value)
                self.counts['key conflict'] += bool(result) and result[0] == 2

    async def leases(self):
        """Gets a lease, raises the fence, and tries the fence of its lease before. It then revokes the lease, or lets it expire."""
        earlier = {}
        while True:
            await pause(0.4)
            name, holder, begun = random.randrange(2), b'h%d' % next(self.numbers), now()
            result = await self.command(12, b'r%d' % name, holder, LEASE_MS)
            if not result or result[0] != 3:
                continue
            _, token, resource = decode(result, 'nnn')
            self.note('granted', holder=holder, begun=begun, token=token)
            self.counts['lease granted'] += 1
            since, p = now(), random.choice(self.partitions[:4])
            if await self.append(p, (resource, token)) == 'appended' and name in earlier:
                await self.append(p, (resource, earlier[name]))
            earlier[name] = token
            await pause(0.5)
            asked = now()
            if await self.command(14, 1, token) == encode(5, 0):
                begun = asked
                self.counts['lease kept'] += 1
            until, revoke = begun + LEASE_MS / 1000 * 0.99, random.random() < 0.5
            self.note('held', resource=resource, token=token, since=since, until=min(until, now()) if revoke else until)
            if revoke:
                await self.command(15, token)

    async def tail(self, log):
        """`tidelog tail`, or `tidelog core watch`. One process runs until `restart_tails`."""
        command = ['core', 'watch', 'k/'] if log == KEYS else ['tail', '--partition', str(log), '--timeout', '10min']
        while True:
            options = ['--from', str(self.ledger.position(log) + 1), '--output', 'json', '--cluster', ','.join(self.addresses())]
            with open(f'{self.root}/tail-{log}.log', 'a') as errors:
                process = self.tails[log] = await asyncio.create_subprocess_exec(BIN, *command, *options, stdout=subprocess.PIPE, stderr=errors)
            while (line := await process.stdout.readline()).endswith(b'\n'):
                said = json.loads(line)
                if 'key' in said:
                    self.note('tailed', log=log, index=said['version'], entry=(said['key'].encode(), said['value'].encode()))
                    self.counts['change watched'] += 1
                elif 'payload' in said:
                    self.note('tailed', log=log, index=said['index'], entry=(said['generation'], base64.b64decode(said['payload'])))
                    self.counts['record tailed'] += 1
                elif said['event'] == 'lagged':
                    self.note('lagged', log=log, first=said['first'])
                    self.counts['tail overtaken by retention'] += 1
                elif said['event'] != 'caught_up' and not self.recovered:
                    raise Failure(f'the tail of {log} says {said}, and nothing was recovered')
            # A recovery of the core ends a watch.
            if await process.wait() >= 0 and not (log == KEYS and self.recovered):
                self.wrong.add(f'the tail of {log} has ended by itself: see tail-{log}.log')
            await pause(0.5)

    def restart_tails(self):
        """A client cannot find a cluster whose addresses have all changed."""
        for process in self.tails.values():
            if process.returncode is None:
                process.kill()
