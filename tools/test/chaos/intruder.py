"""Every kind of request as a hand-made frame, and a client that sends one without waiting for the node's greeting.

Like tidelog.py, this is written from docs/internals/formats. The permissions are those of docs/operations/security.md."""

import asyncio
import hashlib
import hmac
import struct
import subprocess
import tempfile
from pathlib import Path

import tidelog
from tidelog import CORE, Response, command, crc, encode, frame

ROLES = 'read-logs append-logs write-keys read-keys write-resources read-resources observe own-logs'.split()
DENIED, CANCEL = 12, 53  # a rejection code, and the only client frame that is not a request


def admin_request(*fields):
    covered = struct.pack('<II', 1, len(encode(*fields))) + encode(*fields)
    return 57, 0, 0, 0, 0, struct.pack('<I', crc(covered)) + covered


def requests(name, log, p, lease):
    """Pairs of a request and the roles that may send it. `name` is that of a log, a key and a resource. The deletion of the log is last."""

    def simple_request(kind, *fields):
        return kind, *(*fields, 0, 0, 0, 0)[:4], b''

    def operate(*fields):
        return 52, p, 0, 0, crc(encode(*fields)), encode(*fields)

    def query(*fields, partition=CORE):
        return 45, partition, 0, 0, crc(encode(*fields)), tidelog.wait_options() + encode(*fields)

    shape = 1, 0, 0, 0, 0, 1024, 0, 0, 0
    table = {
        'admin': [
            *(admin_request(0, p), admin_request(3, p, 0), admin_request(5, 1), admin_request(6, p), admin_request(9), admin_request(7, p, 99, 1), simple_request(54, p), simple_request(55, p), admin_request(4)),
            *(admin_request(1, p, 0, 1, 1, 0, 1), admin_request(2, 66, b'127.1.0.66:7100', 0, 0), admin_request(8, p, 1, 1, 99, 1, 1)),
            *(command(5, 1, 1), command(6, 1, 1), command(7, p), command(8, 1), command(9, p, 1, 2), command(23, 1)),
            *(command(28, b'nothing', 0, 1, 8, b''), command(40, 1, 1, 9000), command(41, 1, 0, 0), query(16, 0), operate(6, 9), tidelog.read(CORE, 1)),
            *(command(48, 0), command(49, b'file:///nowhere', 1), operate(10, *[0] * 7), operate(11, *[0] * 5)),
        ],
        # The commands that only nodes may send.
        '': [
            *(command(number, 0) for number in (0, 1, 4, 17, 18, 22, 27, 33, 36, 37, 38)),
            *(command(2, 1), command(3, 66), command(19, 1, 9, 9, 100, 1, 0, 0), command(20), command(34, 1, 0), command(39, p, 1, 1)),
            command(21, 66, 1, 1, 1, b'127.1.0.66:7100', b'', b'', 1, 0, 0),
        ],
        ' '.join(ROLES) + ' elsewhere': [simple_request(46, p)],
        'observe': [simple_request(35), query(0, 0), query(1, 0), query(9), query(10, 1), query(14, 0), query(15, 0)],
        'read-keys': [tidelog.get(name), query(3, name, 0), query(3, b'', 0), query(4, name, 1)],
        'write-keys': [tidelog.put(name, b'forged', None), command(11, name, 0)],
        'read-resources write-resources observe': [query(5, 0), query(6, name), query(7, name), query(8, name, 0)],
        'write-resources': [tidelog.grant(name, b'thief', 9000), command(13, name + b's', 1, b'thief', 9000), command(16, name, 0, 1)],
        # The core rejects these, unless the client owns the lease.
        'write-resources elsewhere': [tidelog.renew(lease), tidelog.revoke(lease)],
        'read-logs append-logs own-logs observe': [operate(5), query(11, name), query(12, log), query(13, log)],
        'read-logs': [tidelog.read(p, 1), query(0, partition=p)],
        'append-logs': [tidelog.append(p, [b'forged']), (58, *tidelog.append(p, [b'forged'] * 2)[1:]), tidelog.open_session(p, 1)],
        'own-logs': [
            *(tidelog.append(p, [b'forged'], fence=(7, 2**63)), operate(0, 1, 0, 0), operate(1, 0), operate(2, 1, 0, 0)),
            *(operate(3, b'cursor', 1, 0, 0, 0), operate(4, b'cursor', 0), command(24, 1, name + b'2', *shape, 0), command(25, log, 0, *shape, 0)),
            command(26, log, 0),
        ],
    }
    return [(request, {*roles.split(), 'admin'} if roles else set()) for roles, each in table.items() for request in each]


def proof(key_log, directory_key):
    """A node's proof of its data directory. `ssl` has no exporter, so this computes that of RFC 8446 from the session's key log."""
    secret = bytes.fromhex(key_log.split('EXPORTER_SECRET')[1].split()[1])
    hash = f'sha{8 * len(secret)}'
    for label, context, length in (b'tls13 EXPORTER-tidelog-directory', b'', len(secret)), (b'tls13 exporter', b'\1', 32):
        secret = hmac.digest(secret, struct.pack('>H', length) + encode(label, hashlib.new(hash, context).digest()) + b'\1', hash)[:length]
    with tempfile.TemporaryDirectory() as work:
        # OpenSSL 3.0 reads only version 1 of PKCS #8.
        Path(work, 'key').write_bytes(bytes.fromhex('302e020100') + directory_key[5:48])
        Path(work, 'value').write_bytes(secret)
        return directory_key[-32:] + subprocess.check_output('openssl pkeyutl -sign -rawin -keyform DER -inkey key -in value'.split(), cwd=work)


async def attempt(address, identity, request, directory_key=None):
    """Sends a request on a new connection. Returns the local address and the response.

    The response code is `connection denied` if the node rejects the connection as denied, and `closed` if no frame arrived."""
    reader, writer = await asyncio.open_connection(*address.split(':'))
    source, transport = '%s:%d' % writer.get_extra_info('sockname'), writer.transport
    async with asyncio.timeout(20):
        with tempfile.NamedTemporaryFile('r') as key_log:
            try:
                if identity:
                    (context := identity.context()).keylog_filename = key_log.name
                    context.set_alpn_protocols(['tidelog-node/1'] * bool(directory_key))
                    await writer.start_tls(context)
                directory_proof = proof(key_log.read(), directory_key) if directory_key else b''
                writer.write(directory_proof + frame(tidelog.CLIENT_HELLO) + frame(request[0], (1, *request[1:5]), *request[6:], payload=request[5]))
                await reader.readexactly(len(directory_proof))
                while True:
                    kind, fields, meta, _ = await tidelog.read_frame(reader)
                    if kind == tidelog.REFUSED:
                        return source, Response(code='connection denied' if fields[0] == DENIED else 'rejected', extra=meta)
                    if kind >= tidelog.ANSWERS:
                        return source, next(tidelog.responses(meta))[1] if kind == tidelog.ANSWERS else Response(code='answer', extra=b'')
            except (OSError, EOFError) as error:
                return source, Response(code='closed', extra=repr(error).encode())
            finally:
                transport.abort()
