"""The scenario `trust`: under constant load, a plaintext cluster switches to TLS, is attacked, rotates its CA, and returns to plaintext."""

import asyncio
import collections
import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import ssl
from pathlib import Path

import tidelog
from clients import Clients
from intruder import CANCEL, ROLES, admin_request, attempt, requests
from monitoring import PROJECT, admin
from rig import PORT, host, info, require, run_checked, until
from tidelog import CORE, Connection, Identity, run

NAME, AUDIT_LINES_A_SECOND, ETH_P_IP = 'secret', 20, 0x0800
SETTINGS = {'replication.heartbeat': '100ms', 'replication.election_timeout': '1s', 'replication.balance_after': '0s'}
PAST, PRESENT, FUTURE = (2001, 2002), (2001, 2201), (2200, 2201)


class OpenSsl:
    """A root and an intermediate CA with RSA keys, created with `openssl` alone."""

    CONFIG = '[ca]\ndefault_ca = ca\ndatabase = index\nnew_certs_dir = .\nrand_serial = yes\nserial = serial\ndefault_md = sha256\n'
    CONFIG += 'copy_extensions = copy\nunique_subject = no\npolicy = policy\n[policy]\ncommonName = supplied\n'

    async def create(self, directory):
        self.directory, self.ca = Path(directory), f'{directory}/root.pem'
        self.directory.mkdir()
        (self.directory / 'index').touch()
        (self.directory / 'config').write_text(self.CONFIG)
        await self.sign('root', '-selfsign -keyfile root.key', 'basicConstraints=critical,CA:true')
        await self.sign('middle', '-cert root.pem -keyfile root.key', 'basicConstraints=critical,CA:true')
        return self

    async def sign(self, file, signer, extension, years=PRESENT):
        request = f'req -newkey rsa:2048 -nodes -keyout {file}.key -subj /CN={file} -addext {extension} -out request'
        dates = '-startdate %d0101000000Z -enddate %d0101000000Z' % years
        for line in request, f'ca -batch -notext -config config {signer} {dates} -in request -out {file}.pem':
            await run_checked('env', '-C', self.directory, 'openssl', *line.split())

    async def issue(self, name, years=PRESENT):
        file = f'{name.replace("/", "-")}-{years[0]}-{years[1]}'
        await self.sign(file, '-cert middle.pem -keyfile middle.key', f'subjectAltName=URI:tidelog://{name}', years)
        with open(self.directory / f'{file}.pem', 'a') as chain:
            chain.write((self.directory / 'middle.pem').read_text())
        return Identity(self.ca, chain.name, f'{self.directory}/{file}.key')


def install(path, *sources):
    """Replaces a file atomically."""
    (new := Path(f'{path}.next')).touch(0o600)
    new.write_text(''.join(Path(source).read_text() for source in sources))
    new.replace(path)


class Run:
    def __init__(self, rig):
        self.rig, self.counts, self.nodes, self.clients = rig, rig.counts, rig.nodes, Clients(rig, pace=0.05, silence=5)
        self.ports = [f'{host(id)}:{PORT + shard}' for id in rig.nodes for shard in (0, 1)]
        self.read = tidelog.read(0, 1, 'local', 1)

    async def run_json(self, line, input=b''):
        code, out, err = await run(*self.rig.commands.line(*line.split(), output='json'), input=input)
        require(code == 0, 'a command has failed', line, out, err)
        return [json.loads(each) for each in out.splitlines()]

    async def expect_failure(self, identity, line, text, commands=None):
        """Runs a command under another identity, or without TLS, and requires an error that contains `text`."""
        command = (commands or self.rig.commands).line(*line.split())
        code, out, err = await run('env', '-i', *command, *(identity.options() if identity else ()))
        require(code and text in out + err, 'a command must fail, and say why', identity, line, text, code, out, err)
        self.counts['command rejected'] += 1

    def logged(self, *texts):
        return [line for line in self.rig.lines() if all(text in line for text in texts)]

    async def expect_rejected(self, address, who, identity, request, code, reason, directory_key=None):
        source, response = await attempt(address, identity, request, directory_key)
        # TLS tells the other end only the kind of its alert.
        require(response.code == code and (b'ALERT' if code == 'closed' else reason.encode()) in response.extra, 'a wrong answer', who, request, response)
        require(b'send this' not in response.extra, 'the node does not understand a hand-made request', request)
        line = 'rejected', f'principal="{who}"', f'from={source} ', reason
        await until(f'the audit line {line}', lambda: self.logged(*line), 10)
        self.counts['request rejected and audited'] += 1

    async def expect_served(self, identity, directory_key=None):
        for address in self.ports:
            _, response = await attempt(address, identity, tidelog.get(b'other'), directory_key)
            require(response.code in ('answer', 'notleader', 'unavailable', 'busy'), 'a rightful client is rejected', identity, address, response)

    async def restart_all(self, **security):
        self.rig.settings = {key: value for key, value in self.rig.settings.items() if not key.startswith('security.')}
        self.rig.settings |= {f'security.{key}': value for key, value in security.items()}
        for node in self.nodes.values():
            require(await node.end(signal.SIGTERM) == 0, 'a node did not stop cleanly', node.id)
            await self.restart_node(node)

    async def restart_node(self, node):
        async def connected():
            return [len(each.get('connected', ())) for each in await self.rig.commands.status()] == [2] * 3

        node.start()
        await node.ready()
        await until('channels between all nodes', connected)
        await self.clients.progress(3)
        self.counts['restart'] += 1

    # The steps of the scenario, in order

    async def capture(self):
        """Captures the packets of a record on its way to the leader, two followers and a reader. With TLS, none may be readable."""
        mark, flows, loop = os.urandom(8).hex().encode(), collections.defaultdict(bytes), asyncio.get_running_loop()
        record = mark * 2000

        def take():
            with contextlib.suppress(BlockingIOError):
                while packet := tap.recv(1 << 17, socket.MSG_DONTWAIT):
                    flows[packet[12:24]] += packet[20 + 4 * (packet[32] >> 4) :]

        def flows_with_record():
            return sum(len(flow) > len(record) and (bool(self.rig.tls) or mark in flow) for flow in flows.values())

        with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_IP)) as tap:
            tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 24)
            loop.add_reader(tap, take)
            await self.run_json(f'append {NAME} --timeout 30s', record + b'\n')
            for id in self.nodes:
                await self.run_json(f'read {NAME} --partition 0 --node {id} --consistency linearizable')
            await until('the record in the capture: one append, two replications and three reads', lambda: flows_with_record() >= 6, 5)
            loop.remove_reader(tap)
        require(not self.rig.tls or not any(mark in flow or b'TIDW' in flow for flow in flows.values()), 'the traffic is readable')

    async def change_to_tls(self):
        self.issue = self.rig.enable_certificates().issue
        await self.restart_all(mode='plaintext')
        await self.restart_all(mode='prefer_tls')
        self.rig.enable_tls()

        async def is_reported():
            health = await self.rig.commands.health()
            return not health['healthy'] and any(it['kind'] == 'accepts_plaintext' for it in health['findings'])

        await until('the finding accepts_plaintext', is_reported)
        for role in ROLES:
            permission, _, subject = role.partition('-')
            await self.run_json(f'acl grant {role} {permission} ' + (subject and f'--{subject}='))
        await self.run_json('acl grant elsewhere read,append,own --logs other')
        await self.run_json('acl grant elsewhere read,write --keys other --resources other')
        await self.restart_all(mode='tls')

    async def remove_node(self):
        """A node's certificate and directory key are trusted only while it is a member."""
        node = await self.rig.new_node(4, 2)
        node.seeds = self.rig.addresses()
        node.start()
        await self.run_json(f'node add 4 --address {node.address} --timeout 60s')
        self.removed_key = Path(node.data, 'directory.key').read_bytes()
        await self.settle()
        await self.expect_served(self.issue(4), self.removed_key)
        await node.end()
        await self.run_json('node remove 4 --timeout 60s')
        await self.settle()
        node.start()
        await until('the rejection of the removed node', lambda: self.logged('rejected', 'principal="node 4"', 'is not a known member'))
        await node.end()

    async def settle(self):
        """A permission change returns once every node has applied it, and therefore all earlier commands too."""
        await self.run_json(f'acl grant settled read --keys {next(self.clients.numbers)} --wait 30s')

    async def state(self):
        lines = f'read {NAME} --partition 0', f'cursor list {NAME}', 'kv list', 'lease list', 'acl list', 'partition list', 'log list'
        state = {line: await self.run_json(line) for line in lines}
        state['entries'] = max(it['last'] for node in await self.run_json('status') for it in node['partitions'] if it['partition'] == self.p)
        # The command `acl list` above is audited too.
        audited_actions = [line for line in self.logged('audit', 'allowed') if 'list permissions and quotas' not in line]
        return state | {'acts': len(audited_actions), 'elections': len(self.logged(tidelog.ELECTED))}

    @contextlib.asynccontextmanager
    async def unchanged(self):
        before = await self.state()
        yield
        after = await self.state()
        require(before == after, 'a rejected request has had an effect', *[(key, before[key], after[key]) for key in before if before[key] != after[key]])

    async def hijack_partition(self):
        """An attacker starts a node, and tries to make it the only replica of a partition."""
        node = await self.rig.new_node(66)
        Path(node.config).write_text(tidelog.configuration(node, self.rig.initial_members, self.rig.settings | {'security.mode': 'plaintext'}))
        rogue_node = self.rig.spawn(run(*tidelog.serve(node.config, self.rig.addresses())))
        members = next(it['configuration'] for it in (await self.run_json('status'))[0]['partitions'] if it['partition'] == 0)
        steps = f'node add 66 --address {node.address}', f'partition reconfigure 0 --expect {members} --voters 66', 'read --partition 0'
        steps = 'cluster set --balancing off', *(f'{step} --timeout 3s' for step in steps)
        async with self.unchanged():
            await until('the rejection of the unauthenticated node', lambda: self.logged('rejected', 'anonymous', 'accepts only TLS'))
            attackers = (None, 'accepts only TLS'), (self.issue('observe'), 'missing permission'), (self.issue(66), 'only be used by the running member')
            await asyncio.gather(*(self.expect_failure(identity, step, text) for identity, text in attackers for step in steps))
        rogue_node.cancel()

    async def use_foreign_session_and_lease(self):
        """A session is tried at both shards of its leader. The wrong shard redirects at first, and then forwards the request."""

        async def call_until_served(connection, request):
            async def try_call():
                response = await connection.call(request)
                self.counts['redirect before a hop'] += response.code == 'notleader'
                return response.code != 'notleader' and response

            return await until('an answer of the leader', try_call, 20)

        await self.run_json(f'acl grant owner append --logs {NAME}')
        leader = host((await self.rig.commands.describe(NAME))['leader'])
        for shard in 0, 1:
            owner, attacker = [await Connection.open(f'{leader}:{PORT + shard}', 10, self.issue(it).context()) for it in ('owner', 'append-logs')]
            session, same_key = [await call_until_served(it, tidelog.open_session(self.p, 5)) for it in (owner, attacker)]
            require(same_key.code == 'opened' and same_key.extra != session.extra, 'two clients share a session', same_key)
            request = tidelog.append(self.p, [b'own'], session.extra, 1 + shard)
            async with self.unchanged():
                require((response := await call_until_served(attacker, request)).code == 'denied', "a client has used another's session", response)
            await until('its audit line', lambda: len(self.logged('rejected', 'principal="client append-logs"', 'session')) == 1 + shard, 10)
            require((response := await call_until_served(owner, request)).code == 'appended', 'the owner cannot use its session', response)
            owner.close(), attacker.close()
        require(self.counts['redirect before a hop'], 'no request has hopped, so the run proves nothing')
        (lease,) = await self.run_json(f'lease grant {NAME} --holder honest --ttl 10min')
        self.lease = int(lease['token'])
        async with self.unchanged():
            await self.expect_failure(self.issue('write-resources'), f'lease revoke {self.lease}', 'belongs to another')

    async def send_every_request(self):
        table = requests(NAME.encode(), self.log, self.p, self.lease + 1000)
        kinds = set(map(int, re.findall(r'^\| (\d+) \| \w+ \| client, node', (PROJECT / 'docs/internals/formats/wire.md').read_text(), re.M)))
        require(not (missing := kinds ^ {tidelog.CLIENT_HELLO, CANCEL, *(request[0] for request, _ in table)}), 'a kind has no request', missing)
        callers = [(f'client {role}', self.issue(role), 'denied', ' may ') for role in (*ROLES, 'elsewhere', 'nothing', 'admin')]
        callers += [('anonymous', None, 'connection denied', 'accepts only TLS'), ('anonymous', Identity(self.rig.authority.ca, None, None), 'closed', 'no certificate')]
        # A member's certificate without its directory, and a removed node with both.
        callers += [(f'node {id}', self.issue(id), 'connection denied', 'only be used by the running member', self.removed_key) for id in (1, 4)]

        async def send(address, rows):
            for request, roles in rows:
                for who, identity, *rejection in callers:
                    if who.split()[-1] not in roles:
                        await self.expect_rejected(address, who, identity, request, *rejection)
                # Two of the callers are anonymous, so they share one rate limit of the audit log.
                await asyncio.sleep(3 / AUDIT_LINES_A_SECOND)

        async with self.unchanged():
            await asyncio.gather(*map(send, self.ports, [iter(table)] * len(self.ports), strict=True))
        leaders = {it['partition']: it['leader'] for it in (await self.run_json('status'))[0]['partitions']}
        for request, roles in table:
            for role in sorted(roles - {'admin'}):
                _, response = await attempt(self.nodes[leaders[self.p if request[1] == self.p else CORE]].address, self.issue(role), request)
                require(response.code not in ('denied', 'connection denied', 'rejected', 'closed'), 'a right does not count', role, request, response)
                self.counts['request allowed'] += 1
        await until('the audit line of an act', lambda: self.logged('allowed', 'principal="client own-logs"', f'delete a log ({NAME})'), 10)

    async def flood_audit_log(self):
        def counted():
            others = [int(re.search(r'count=(\d+)', line)[1]) for line in self.logged('principal="client noisy"', 'not listed')]
            return others and sum(others) + len(self.logged('principal="client noisy"', 'action=')) == len(responses)

        connection = await Connection.open(self.ports[0], 10, self.issue('noisy').context())
        responses = await asyncio.gather(*(connection.call(self.read) for _ in range(10 * AUDIT_LINES_A_SECOND)))
        await until('the number of the rejections that have no line', counted, 10)
        connection.close()

    async def revoke(self):
        identity, down = self.issue('read-logs'), self.nodes[3]
        await down.end(signal.SIGTERM)
        connections = [await Connection.open(address, 10, identity.context()) for address in self.ports[:4]]
        await self.expect_failure(self.issue('admin'), 'acl revoke read-logs --wait 2s', 'not confirmed by node 3')
        await until("the end of the revoked client's connections", lambda: all(each.dead for each in connections), 2)
        await self.restart_node(down)
        await self.settle()
        for address in self.ports:
            await self.expect_rejected(address, 'client read-logs', identity, self.read, 'connection denied', 'is revoked')

    async def check_admin_port(self):
        """Node 2 has `admin.tls`."""

        def status(node, client, path):
            plain, secure = http.client.HTTPConnection, http.client.HTTPSConnection
            connection = secure(admin(node), timeout=10, context=self.issue(client).context()) if client else plain(admin(node), timeout=10)
            with contextlib.closing(connection):
                connection.request('GET', path)
                (response := connection.getresponse()).read()
                return response.status

        for id, client, *expected in (1, None, 200, 200, 403), (2, None, 200, 403, 403), (2, 'nothing', 200, 200, 403), (2, 'admin', 200, 200, 200):
            seen = [await asyncio.to_thread(status, self.nodes[id], client, path) for path in ('/livez', '/metrics', '/debug/config')]
            require(seen == expected, 'the admin port answers wrongly', id, client, seen)
        for path in '/metrics/logs', '/metrics/groups', '/metrics/clients':
            seen = [await asyncio.to_thread(status, self.nodes[1], client, path) for client in (None, 'nothing', 'observe', 'admin')]
            require(seen == [403, 403, 200, 200], 'a page with names does not follow the right observe', path, seen)

    async def rotate(self):
        """New certificates of the same CA, and then the steps of docs/operations/security.md to the CA of `openssl`."""

        @contextlib.asynccontextmanager
        async def step():
            offsets = {node: os.path.getsize(node.log) for node in self.nodes.values()}
            yield
            await until('a reload', lambda: all('certificates reloaded' in node.output(at) for node, at in offsets.items()), 10)
            self.rig.enable_tls()
            await self.expect_served(self.issue('admin'))
            await self.clients.progress(5)
            self.counts['rotation'] += 1

        def disturbances():
            return self.counts['append unknown'], self.counts['append not sent'], len(self.logged(tidelog.ELECTED))

        self.other = await OpenSsl().create(f'{self.rig.root}/openssl')
        new = {id: await self.other.issue(f'chaos/node/{id}') for id in self.nodes} | {'admin': await self.other.issue('chaos/client/admin')}
        self.old, ca = shutil.copytree(self.rig.authority.directory, f'{self.rig.root}/old'), self.rig.authority.ca
        before, stream = disturbances(), self.rig.spawn(self.clients.stream(200, stopped := asyncio.Event()))
        async with step():
            for holder in new:
                self.issue(holder, again=True)
        async with step():
            install(ca, ca, self.other.ca)
        async with step():
            for holder, identity in new.items():
                install(self.issue(holder).certificate, identity.certificate)
                install(self.issue(holder).key, identity.key)
        async with step():
            install(ca, self.other.ca)
        stopped.set()
        await stream
        require(disturbances() == before, 'a rotation has disturbed: unknown appends, unsent ones, elections', before, disturbances())

    async def present_bad_certificates(self):
        """Each certificate is presented by a client to a node, by a fake node to a client, and to a node as its own."""

        async def show(as_client, as_node, reason):
            (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(*as_node[1:])
            async with await asyncio.start_server(lambda *_: None, host(66), ssl=context) as server:
                fake_node = tidelog.Commands(lambda: ['%s:%d' % server.sockets[0].getsockname()])
                await asyncio.gather(self.expect_failure(as_client, 'read --partition 0 --timeout 1s', reason), self.expect_failure(self.issue('admin'), 'read --partition 0 --timeout 1s', reason, fake_node))
            # A node takes the name of its cluster from its own certificate.
            if 'cluster' not in reason:
                await self.expect_start_failure(as_node, reason)

        async def pair(cluster='chaos', years=PRESENT):
            return [await self.other.issue(f'{cluster}/{holder}', years) for holder in ('client/admin', 'node/1')]

        old = [Identity(self.other.ca, f'{self.old}/{file}.pem', f'{self.old}/{file}.key') for file in ('client-admin', 'node-1')]
        cases = [
            (*await pair(years=PAST), 'has expired'),
            (*await pair(years=FUTURE), 'is not valid yet'),
            (*await pair('chaos/wrong'), 'has no valid name'),
            (*await pair('another'), 'is for cluster'),
            (*old, 'is not signed by a CA'),
        ]
        for as_client, _, reason in cases:
            await self.expect_rejected(self.ports[1], 'anonymous', as_client, self.read, 'closed', reason)
        for case in cases:
            await show(*case)
        await self.expect_start_failure(self.issue(2), 'is for node 2, but this is node 1')

    async def expect_start_failure(self, identity, reason):
        files = f'TIDELOG_SECURITY_CERTIFICATE={identity.certificate}', f'TIDELOG_SECURITY_KEY={identity.key}'
        code, _, err = await run('env', *files, *tidelog.serve(self.nodes[1].config, []))
        require(code and reason in err, 'a node must refuse its files, and say why', reason, err)

    async def connect_with_s_client(self):
        """The second frame is invalid, so the node closes the connection."""
        ca, certificate, key = self.issue('admin')
        line = f'openssl s_client -quiet -verify_return_error -connect {self.ports[1]} -CAfile {ca} -cert {certificate} -cert_chain {certificate} -key {key}'
        for version, is_served in ('-tls1_3', True), ('-tls1_2', False):
            process = await asyncio.create_subprocess_exec(*line.split(), version, **dict.fromkeys(('stdin', 'stdout', 'stderr'), asyncio.subprocess.PIPE))
            process.stdin.write(tidelog.frame(tidelog.CLIENT_HELLO))
            async with asyncio.timeout(20):
                if is_served:
                    require((await tidelog.read_frame(process.stdout))[0] == tidelog.SERVER_HELLO, 'the node does not greet s_client')
                _, err = await process.communicate(bytes(64))
            require(is_served or b'alert protocol version' in err, 'TLS 1.2 is not rejected', err)

    async def check_file_modes(self):
        # The request 0 takes a snapshot. The core is on one of a node's shards, so all ports get it.
        for port in self.ports:
            await attempt(port, self.issue('admin'), admin_request(0, CORE))
        await until('a snapshot on each node', lambda: len(self.logged(tidelog.CORE_SNAPSHOT)) >= len(self.nodes))
        for node in self.nodes.values():
            _, out, _ = await run('find', node.data, '-printf', '%y%m %P\n')
            require({line.split()[0] for line in out.splitlines()} == {'d700', 'f600'}, 'a data file is not private', out)
        os.chmod(readable := shutil.copy(self.issue(1).key, self.rig.root), 0o644)
        await self.expect_start_failure(self.issue(1)._replace(key=readable), 'accessible to other users')

    async def change_to_plaintext(self):
        await self.restart_all(mode='prefer_tls')
        for variable in self.issue('admin').environment():
            del os.environ[variable]
        self.rig.tls = None
        await self.restart_all(mode='plaintext')
        self.rig.authority = None
        await self.restart_all()

    async def main(self):
        await self.run_json(f'log create {NAME} --timeout 30s')
        await self.run_json(f'kv put {NAME} honest')
        await self.run_json(f'cursor set {NAME} cursor --offset 0')
        (log,) = await self.run_json(f'log describe {NAME}')
        self.log, self.p = int(log['id'], 16), log['partitions'][0]['id']
        self.clients.start(*(work(p) for p in self.rig.partitions for work in (self.clients.writer, self.clients.reader)))
        for part in (
            *(self.capture, self.change_to_tls, self.capture, self.hijack_partition, self.remove_node, self.use_foreign_session_and_lease, self.send_every_request),
            *(self.flood_audit_log, self.revoke, self.check_admin_port, self.rotate, self.present_bad_certificates, self.connect_with_s_client),
            *(self.check_file_modes, self.change_to_plaintext, self.clients.finish),
        ):
            info(part.__name__.replace('_', ' '))
            await part()


async def trust(rig):
    """Unauthenticated clients, insufficient roles, a removed node and bad certificates are rejected. The mode and the CA change under load. Needs openssl."""

    def environment(node):
        return {'TIDELOG_ADMIN_LISTEN': admin(node), 'TIDELOG_ADMIN_TLS': json.dumps(node.id == 2 and bool(rig.authority))}

    # The file modes must not depend on the umask.
    os.umask(0o022)
    await rig.start(2, (2, 2, 2), SETTINGS, environment=environment)
    await Run(rig).main()
