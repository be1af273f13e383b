"""Tidelog's external interfaces: its command line, its configuration file and its wire format.

The wire client is written from docs/internals/formats/wire.md, record.md and core.md, and shares no code with the product."""

import asyncio
import base64
import collections
import contextlib
import itertools
import json
import os
import signal
import ssl
import struct
import subprocess
from time import monotonic as now
from types import SimpleNamespace as Response

from google_crc32c import value as crc

BIN = os.environ.get('TIDELOG', 'target/release/tidelog')
REMOTE_WAL = os.environ.get('REMOTE_WAL', os.path.join(os.path.dirname(BIN), 'examples/remote_wal'))
CORE = NO_END = 2**64 - 1
# The ordinal of a record is its offset plus 1. The other modules use only ordinals. `rest` has the other fields that all replicas must agree on.
Record = collections.namedtuple('Record', 'ordinal generation payload rest', defaults=[None])

# The command line

# Texts in a node's output.
READY, PANICKED, ELECTED = '"event":"ready"', 'panicked', 'role=Leader'
CORE_SNAPSHOT = 'snapshot taken partition=core'
# In the error of a command that was interrupted.
REPEAT = 'run the command again'
# In the errors for raising the feature level before all nodes are upgraded, and for a rollback after it was raised.
NOT_UPGRADED, TOO_OLD = 'runs an earlier version', 'is too old'
ADMIN_COMMANDS = {
    'add': 'node add {node} --address {address} --timeout {seconds}s',
    'replace': 'node replace {node} --address {address} --timeout {seconds}s',
    'replace in place': 'node replace {node} --timeout {seconds}s',
    'remove': 'node remove {node} --timeout {seconds}s',
    'drain': 'node drain {node} --timeout {seconds}s',
    'undrain': 'node undrain {node} --timeout {seconds}s',
    'move': 'partition move {partition} --from {source} --to {node}',
    'cancel': 'partition move {partition} --cancel',
    'transfer': 'partition transfer-leader {partition} --to {node}',
    'raise': 'cluster finalize-upgrade',
    'set cursor': 'cursor set {name} --offset {offset}',
}


def reports_torn_write(line):
    return 'WAL opened epoch=' in line and 'findings=0' not in line


def configuration(node, initial_members, settings):
    """The text of a node's configuration file. `initial_members` maps ids to addresses, and `settings` maps dotted keys to values."""
    node_keys = {'id': node.id, 'shards': node.shards, 'data_dir': node.data, 'listen': node.address, 'zone': node.zone}
    keys = {'profile': ['laptop', 'balanced'], 'cluster.name': 'chaos', **{f'node.{key}': value for key, value in node_keys.items()}, **settings}
    nodes = ', '.join(f'{{ id = {id}, address = "{address}" }}' for id, address in initial_members.items())
    return ''.join(f'{key} = {json.dumps(value)}\n' for key, value in keys.items() if value is not None) + f'cluster.nodes = [{nodes}]\n'


def test_hooks(hooks):
    """The environment that changes a node's constants. `hooks` maps dotted names to values."""
    return {'TIDELOG_TEST_HOOKS': ','.join(f'{name}={value}' for name, value in hooks.items())}


def options(**values):
    """`a_b=1` becomes `--a-b 1`. None is left out."""
    return [word for name, value in values.items() if value is not None for word in ('--' + name.replace('_', '-'), str(value))]


def init(config, program=BIN):
    return program, 'init', '--config', config


def serve(config, seeds, later=False, program=BIN):
    return program, 'serve', *options(config=config, join=','.join(seeds) or None), *['--as-later-version'] * later


def remote_wal(addresses, directory):
    return REMOTE_WAL, ','.join(addresses), directory


def verify(directory, program=BIN):
    return program, 'wal', 'verify', directory


class Identity(collections.namedtuple('Identity', 'ca certificate key')):
    """The three files of a node or a client."""

    def settings(self):
        return {f'security.{key}': path for key, path in self._asdict().items()}

    def environment(self):
        return dict(zip(('TIDELOG_TLS_CA', 'TIDELOG_TLS_CERT', 'TIDELOG_TLS_KEY'), self))

    def options(self):
        return options(tls_ca=self.ca, tls_cert=self.certificate, tls_key=self.key)

    def context(self):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(self.ca)
        if self.certificate:
            context.load_cert_chain(self.certificate, self.key)
        return context


class CertificateAuthority:
    """A CA of `tidelog pki`. A holder is the id of a node, or the name of a client."""

    def __init__(self, directory, program=BIN):
        self.directory, self.ca, self.program = directory, f'{directory}/ca.pem', program
        self.pki('init', cluster_name='chaos')

    def pki(self, *words, **values):
        subprocess.run([self.program, 'pki', *words, *options(dir=self.directory, **values)], check=True, stdout=subprocess.DEVNULL)

    def issue(self, holder, again=False, **values):
        kind = 'node' if isinstance(holder, int) else 'client'
        identity = Identity(self.ca, *(f'{self.directory}/{kind}-{holder}.{end}' for end in ('pem', 'key')))
        if again or not os.path.exists(identity.key):
            self.pki('issue', kind, str(holder), **values)
        return identity


async def run(*command, input=b''):
    """The exit code, stdout and stderr. The process is killed if the task is cancelled."""
    pipe = subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*map(str, command), stdin=pipe, stdout=pipe, stderr=pipe)
    try:
        out, err = await process.communicate(input)
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
    return process.returncode, out.decode(errors='replace'), err.decode(errors='replace')


def parse_line(line):
    """Parses a line of `read`, `tail` or `kv watch` into a Record or an event dict. For a key change, `generation` holds the key."""
    parsed = json.loads(line)
    if 'key' in parsed:
        return Record(int(parsed['version']), parsed['key'].encode(), parsed['value'].encode())
    return Record(parsed['offset'] + 1, parsed['generation'], base64.b64decode(parsed['payload'])) if 'payload' in parsed else parsed


def parse_outcome(line):
    """Parses a line of `append`. Its `code` is `acked`, `rejected` or `unknown`."""
    parsed = json.loads(line)
    fields = {name: parsed.get(name) for name in ('sequence', 'index', 'generation', 'error')}
    return Response(code=parsed['outcome'], ordinal=parsed['offset'] + 1 if 'offset' in parsed else None, conflict='end' in parsed, **fields)


class Commands:
    """Runs CLI commands against the cluster whose current addresses `addresses` returns. Appends and reads use partition 0."""

    def __init__(self, addresses, program=BIN):
        self.addresses, self.program = addresses, program

    def line(self, *words, **values):
        return self.program, *words, *options(**values, cluster=','.join(self.addresses()))

    async def json(self, *words, **values):
        return [json.loads(line) for line in (await run(*self.line(*words, **values, output='json')))[1].splitlines()]

    async def spawn(self, *words, errors=None, **values):
        line = self.line(*words, **values, output='json')
        return await asyncio.create_subprocess_exec(*line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors)

    async def run_admin(self, kind, **values):
        return await run(*self.line(*ADMIN_COMMANDS[kind].format(**values).split()))

    async def follow(self, advice):
        """Runs a command that `status` suggests. Returns its output, and the `recover apply` that it may offer, for `accept`."""
        _, out, err = await run(*self.line(*advice.split()[1:]))
        return out + err, out.partition('to execute this plan: tidelog ')[2].split()

    async def accept(self, offer):
        return await run(*self.line(*offer, timeout='30s'))

    async def status(self):
        return await self.json('status')

    async def health(self):
        (health,) = await self.json('health', wait='0s')
        return health

    async def placements(self, moving=False):
        return await self.json('partition', 'list', *['--moving'] * moving)

    async def describe(self, log):
        """The first partition of a log, or None if it does not respond."""
        partitions = [partition for line in await self.json('log', 'describe', log) for partition in line['partitions']]
        return partitions[0] if partitions and 'end' in partitions[0] else None

    async def read(self, first=None, node=None):
        """The records and the ordinal of the newest one, or None after a failure. With `node`, it reads that node's own copy."""
        code, out, _ = await run(*self.line('read', **{'from': first and first - 1}, partition=0, node=node, consistency=node and 'local', output='json'))
        lines = [parse_line(line) for line in out.splitlines()]
        return None if code else (lines[:-1], lines[-1]['end'])

    async def append(self, payloads, seconds=None, in_flight=None, expect=None, sequence=None):
        """The outcomes. With `sequence`, the records go into a session, from that number on."""
        values = dict(timeout=seconds and f'{seconds}s', in_flight=in_flight, expect=expect, session=sequence and 's1', first_sequence=sequence)
        _, out, _ = await run(*self.line('append', **values, output='json'), input=b''.join(payload + b'\n' for payload in payloads))
        return [parse_outcome(line) for line in out.splitlines()]

    async def appender(self):
        """A process that reads one record per line, and prints the outcome of each."""
        return await self.spawn('append', in_flight=16, timeout='30s')

    async def tail(self, partition=0, first=None, node=None, seconds=None, errors=None):
        start = {'from': first - 1 if first else 'first'}
        return await self.spawn('tail', partition=partition, **start, node=node, timeout=seconds and f'{seconds}s', errors=errors)

    async def watch(self, prefix, first, seconds, errors):
        return await self.spawn('kv', 'watch', prefix, **{'from': first}, timeout=f'{seconds}s', errors=errors)


# The wire format

HEADER, ANSWER, RECORD = struct.Struct('<4sBBHIII5Q'), struct.Struct('<QB3xIQQ'), struct.Struct('<8xIBxBB8xQQQQ4xI')
REFUSED, CLIENT_HELLO, SERVER_HELLO, ANSWERS, RECORDS = 2, 16, 17, 48, 49
DATA, CARRIED = 2, 12  # kinds of entries
LEVELS = ['linearizable', 'local', 'stale', 'session', 'lease']
APPENDED_WITH_RESULTS, RESULT_BYTES_MAX = 4, 32768
CODES = {1: 'appended', 2: 'opened', 4: 'appended', 10: 'answer', 16: 'notleader', 17: 'busy', 18: 'fenced', 19: 'truncated', 20: 'unknown'}
CODES |= {21: 'expired', 22: 'gap', 23: 'old', 24: 'toolarge', 25: 'crc', 26: 'nopart', 27: 'ahead', 28: 'unavailable', 29: 'invalid'}
CODES |= {30: 'full', 31: 'full', 32: 'reused', 40: 'mismatch', 42: 'beyond', 43: 'diverged', 44: 'sealed', 45: 'deleted', 46: 'quota', 47: 'unfenced'}
CODES |= {50: 'denied'}
NOT_THE_PROTOCOL = 3  # a rejection code
UNKNOWN, UNSENT = Response(code='unknown'), Response(code='unsent')


def padded(data, unit=64):
    return data + bytes(-len(data) % unit)


def frame(kind, fields=(0, 0, 0, 0, 0), meta=b'', payload=b''):
    header = HEADER.pack(b'TIDW', 3, kind, 0, len(meta), crc(padded(meta)), len(payload), *fields)
    return struct.pack('<I', crc(header)) + header + padded(meta) + padded(payload)


async def read_frame(stream):
    """The arguments of `frame`."""
    magic, _, kind, _, meta, _, payload, *fields = HEADER.unpack((await stream.readexactly(64))[4:])
    assert magic == b'TIDW', magic
    return kind, fields, *[(await stream.readexactly(length + -length % 64))[:length] for length in (meta, payload)]


def first_result(results):
    """The result of an append's first record. It is empty if a reason takes the place of its length."""
    length = int.from_bytes(results[:2], 'little')
    return results[2 : 2 + length] if length <= RESULT_BYTES_MAX else b''


def responses(meta):
    """Yields each response in a frame of the kind ANSWERS: its request id, the parsed response, and its bytes."""
    at = 0
    while at < len(meta):
        request, code, length, a, b = ANSWER.unpack_from(meta, at)
        raw = meta[at : at + ANSWER.size + length]
        has_results = code == APPENDED_WITH_RESULTS
        code, extra = CODES.get(code, f'code {code}'), raw[ANSWER.size :]
        fields = {'truncated': dict(first=a + 1), 'beyond': dict(newest=b)}.get(code, {})
        if code == 'appended':
            fields = dict(ordinal=int.from_bytes(extra[:8], 'little') + 1, index=a, generation=b)
            extra = first_result(extra[8:]) if has_results else b''
        yield request, Response(code=code, extra=extra, **fields), padded(raw, 8)
        at += len(padded(raw, 8))


def kafka_records(batch):
    """The offset delta, the key and the value of each record in an uncompressed batch of format 2. Its numbers are in zigzag form."""
    at = 40

    def number():
        nonlocal at
        (value,) = decode(batch[at : at + 10], 'n')
        at += len(encode(value))
        return -(value & 1) ^ value >> 1

    def nullable_bytes():
        nonlocal at
        if (length := number()) < 0:
            return None
        at += length
        return batch[at - length : at]

    while at < len(batch):
        end = number() + at
        _attributes, _time, delta = (number() for _ in range(3))
        yield delta, nullable_bytes(), nullable_bytes()
        at = end


def records(data):
    """Yields the records in a buffer of complete entries. The last field of `rest` is the Kafka key, or None."""
    at = 0
    while at < len(data):
        length, kind, flags, framed, index, generation, offset, timestamp, count = RECORD.unpack_from(data, at)
        at += 64
        extension = data[at : at + 64] if flags & 1 else b''
        at += 64 * bool(flags)
        payload, session, found = data[at : at + length], extension[:16], []
        if kind == CARRIED:
            offset, length_and_time = struct.unpack_from('<Q24xQ', extension)
            batch_length = length_and_time % (1 << 22)
            session, found = b'', kafka_records(payload[:batch_length]) if batch_length else [(0, None, payload)]
        elif kind == DATA and framed == 2:
            found = kafka_records(payload)
        elif kind == DATA:
            found = [(delta, None, value) for delta, value in enumerate(decode(payload, 'b' * count) if framed else [payload])]
        for delta, key, value in found:
            yield Record(offset + delta + 1, generation, value, (index, timestamp, session, key))
        at += length + -length % 64


def relay_frame(kind, fields, meta, payload, rename, keep):
    """A node's frame as a proxy forwards it, and whether it has responses. `rename` must preserve the length of each address."""
    if kind == ANSWERS and not (meta := b''.join(raw for _, _, raw in responses(meta) if keep())):
        return b'', False
    return frame(kind, fields, rename(meta), payload), kind == ANSWERS


def with_crc(words):
    return words + struct.pack('<Q', crc(words))


def wait_options(staleness=0, token=(0, 0, 0, 0), seconds=1):
    """The payload of a read request: how long a replica may wait, the staleness bound, and the session's read position."""
    return with_crc(struct.pack('<6Q8x', seconds * 1_000_000, int(staleness * 1e6), *token))


# A request is its kind, the fields f1 to f4, its payload, and perhaps its metadata.


def open_session(partition, key):
    """The session's terms declare a random key, and no window."""
    return 33, partition, key, 1, 2 << 16, b''


def append(partition, batch, session=b'', sequence=0, fence=None):
    """`batch` is a list of records. `session` is the `extra` of the response to `open_session`. A fence is (resource, token)."""
    framed, payload = (0, batch[0]) if len(batch) == 1 else (1, encode(*batch))
    conditions = bytes(24) + fence[0].to_bytes(16, 'little') + struct.pack('<Q', fence[1]) if fence else b''
    head = crc(payload) | len(batch) << 32 | framed << 56
    return 44 if fence else 32, partition, int.from_bytes(session, 'little'), sequence, head, payload, conditions


def read(partition, first, level='linearizable', max_bytes=2 << 20, wait=b''):
    """`wait` comes from `wait_options`."""
    return 34, partition, first - 1, NO_END, max_bytes | LEVELS.index(level) << 32, wait or wait_options(seconds=0)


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


def command(*fields):
    return 51, 0, 0, 0, crc(encode(*fields)), encode(*fields)


def get(key):
    return 45, CORE, 0, 0, crc(encode(2, key)), wait_options() + encode(2, key)


def put(key, value, expected):
    return command(10, key, value, *([0] if expected is None else [1, expected]), 0)


def grant(resource, holder, ttl_ms):
    return command(12, resource, holder, ttl_ms)


def renew(token):
    return command(14, 1, token)


def revoke(token):
    return command(15, token)


def decode_get(response):
    """The value and the version in the response to `get`."""
    return decode(response.extra, 'nnnbbn')[-2:] if decode(response.extra, 'nnn')[2] else (None, 0)


def result(response):
    """The result of a command of the core, as a name and numbers."""
    if response.code != 'appended' or not response.extra:
        return ('unknown',) if response.code in ('appended', 'unknown') else ('rejected',)
    kind, a, b = decode(response.extra, 'nnn')
    return {0: ('put', a), 2: ('conflict',), 3: ('granted', a, b), 5: ('rejected',) if a else ('kept',)}.get(kind, ('rejected',))


class Connection:
    """A client connection. When it closes, each pending request gets the response UNKNOWN."""

    # The event loop has only weak references to its tasks.
    receivers = set()

    @classmethod
    async def open(cls, address, seconds=1, tls=None):
        """Returns None if the node sends no hello, or has not joined a cluster yet. `tls` is an `ssl` context."""
        self = cls()
        self.pending, self.numbers, self.dead, self.last_frame_at, self.writer = {}, itertools.count(1), False, now(), None
        with contextlib.suppress(OSError, EOFError):
            async with asyncio.timeout(seconds):
                reader, self.writer = await asyncio.open_connection(*address.split(':'), ssl=tls)
                self.writer.write(frame(CLIENT_HELLO))
                kind, fields, _, _ = await read_frame(reader)
            if kind == SERVER_HELLO and fields[1]:
                self.tag, self.task = fields[1] & 0xFFFFFFFF, asyncio.create_task(self.receive(reader))
                cls.receivers.add(self.task)
                self.task.add_done_callback(cls.receivers.remove)
                return self
        if self.writer:
            self.writer.transport.abort()

    async def receive(self, reader):
        with contextlib.closing(self), contextlib.suppress(OSError, EOFError):
            while (received := await read_frame(reader))[0] != REFUSED:
                (kind, fields, meta, payload), self.last_frame_at = received, now()
                if kind == RECORDS:
                    requested = [record for record in records(payload) if fields[1] < record.ordinal <= fields[2]]
                    self.resolve(fields[0], Response(code='records', end=fields[2] + 1, newest=struct.unpack_from('<8xQ', meta)[0], records=requested))
                elif kind == ANSWERS:
                    for request, response, _ in responses(meta):
                        self.resolve(request, response)
            if received[1][0] == NOT_THE_PROTOCOL:
                for request in list(self.pending):
                    self.resolve(request, Response(code='invalid', extra=received[2]))

    def resolve(self, request, response):
        if future := self.pending.pop(request, None):
            future.set_result(response)

    def close(self):
        if not self.dead:
            self.writer.transport.abort()
        self.dead = True
        for request in list(self.pending):
            self.resolve(request, UNKNOWN)

    def token(self, partition, index, generation):
        return self.tag, partition, generation, index

    def send(self, request):
        """Returns a future of the response, which must not be cancelled."""
        number, kind, fields, (payload, *meta) = next(self.numbers), request[0], request[1:5], request[5:]
        future = self.pending[number] = asyncio.get_running_loop().create_future()
        if self.dead or self.writer.is_closing():
            self.close()
        else:
            self.writer.write(frame(kind, (number, *fields), *meta, payload=payload))
        return future

    async def call(self, request, seconds=5, silence=5):
        """A node sends keep-alives to a client that waits, so the connection is closed after `silence` seconds without a frame."""
        response, end = self.send(request), now() + seconds
        while not response.done() and now() < end:
            await asyncio.wait([response], timeout=min(silence, end - now()))
            if not response.done() and now() - self.last_frame_at >= silence:
                self.close()
        return response.result() if response.done() else UNKNOWN
