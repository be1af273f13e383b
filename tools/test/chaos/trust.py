"""The scenario `trust`: an open cluster changes to TLS, is attacked, gets another CA, and becomes open again. A load runs all the time."""

import asyncio, collections, contextlib, http.client, json, os, re, shutil, signal, socket, ssl
from pathlib import Path
import tidelog
from clients import Clients
from intruder import CANCEL, ROLES, attempt, requests
from monitoring import PROJECT, admin
from rig import PORT, host, must, require, say, until
from tidelog import CORE, Connection, Identity, run

NAME, AUDIT_LINES_A_SECOND, ETH_P_IP = 'secret', 20, 0x0800
SETTINGS = {'replication.heartbeat': '100ms', 'replication.election_timeout': '1s', 'replication.balance_after': '0s'}
PAST, PRESENT, FUTURE = (2001, 2002), (2001, 2201), (2200, 2201)


class OpenSsl:
    """A root and an intermediate CA with keys of RSA, made by `openssl` alone."""

    CONFIG = '[ca]\ndefault_ca = ca\ndatabase = index\nnew_certs_dir = .\nrand_serial = yes\nserial = serial\ndefault_md = sha256\n'
    CONFIG += 'copy_extensions = copy\nunique_subject = no\npolicy = policy\n[policy]\ncommonName = supplied\n'

    async def create(self, directory):
        self.at, self.ca = Path(directory), f'{directory}/root.pem'
        self.at.mkdir()
        (self.at / 'index').touch()
        (self.at / 'config').write_text(self.CONFIG)
        await self.sign('root', '-selfsign -keyfile root.key', 'basicConstraints=critical,CA:true')
        await self.sign('middle', '-cert root.pem -keyfile root.key', 'basicConstraints=critical,CA:true')
        return self

    async def sign(self, file, signer, extension, years=PRESENT):
        request = f'req -newkey rsa:2048 -nodes -keyout {file}.key -subj /CN={file} -addext {extension} -out request'
        dates = '-startdate %d0101000000Z -enddate %d0101000000Z' % years
        for line in request, f'ca -batch -notext -config config {signer} {dates} -in request -out {file}.pem':
            await must('env', '-C', self.at, 'openssl', *line.split())

    async def issue(self, name, years=PRESENT):
        file = f'{name.replace("/", "-")}-{years[0]}-{years[1]}'
        await self.sign(file, '-cert middle.pem -keyfile middle.key', f'subjectAltName=URI:tidelog://{name}', years)
        with open(self.at / f'{file}.pem', 'a') as chain:
            chain.write((self.at / 'middle.pem').read_text())
        return Identity(self.ca, chain.name, f'{self.at}/{file}.key')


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

    async def done(self, line, input=b''):
        code, out, err = await run(*self.rig.commands.line(*line.split(), output='json'), input=input)
        require(code == 0, 'a command has failed', line, out, err)
        return [json.loads(each) for each in out.splitlines()]

    async def fails(self, identity, line, text, commands=None):
        """Gives a command under another identity, or without TLS."""
        command = (commands or self.rig.commands).line(*line.split())
        code, out, err = await run('env', '-i', *command, *(identity.options() if identity else ()))
        require(code and text in out + err, 'a command must fail, and say why', identity, line, text, code, out, err)
        self.counts['command refused'] += 1

    def logged(self, *texts):
        return [line for line in self.rig.lines() if all(text in line for text in texts)]

    async def refused(self, address, who, identity, request, code, why, directory_key=None):
        source, answer = await attempt(address, identity, request, directory_key)
        # TLS tells the other end only the kind of its alert.
        require(answer.code == code and (b'ALERT' if code == 'closed' else why.encode()) in answer.extra, 'a wrong answer', who, request, answer)
        require(b'send this' not in answer.extra, 'the node does not understand a hand-made request', request)
        line = 'refused', f'who="{who}"', f'from={source} ', why
        await until(f'the audit line {line}', lambda: self.logged(*line), 10)
        self.counts['request refused and audited'] += 1

    async def served(self, identity, directory_key=None):
        for address in self.ports:
            _, answer = await attempt(address, identity, tidelog.get(b'other'), directory_key)
            require(answer.code in ('answer', 'notleader', 'unavailable', 'busy'), 'a rightful client is refused', identity, address, answer)

    async def restart_all(self, **security):
        self.rig.settings = {key: value for key, value in self.rig.settings.items() if not key.startswith('security.')}
        self.rig.settings |= {f'security.{key}': value for key, value in security.items()}
        for node in self.nodes.values():
            require(await node.end(signal.SIGTERM) == 0, 'a node did not stop cleanly', node.id)
            await self.bring_back(node)

    async def bring_back(self, node):
        async def connected():
            return [len(each.get('connected', ())) for each in await self.rig.commands.status()] == [2] * 3

        node.start()
        await node.ready()
        await until('channels between all nodes', connected)
        await self.clients.progress(3)
        self.counts['restart'] += 1

    # The parts, in their order

    async def capture(self):
        """A record travels to the leader, to two followers, and to a reader."""
        mark, flows, loop = os.urandom(8).hex().encode(), collections.defaultdict(bytes), asyncio.get_running_loop()
        record = mark * 2000

        def take():
            with contextlib.suppress(BlockingIOError):
                while packet := tap.recv(1 << 17, socket.MSG_DONTWAIT):
                    flows[packet[12:24]] += packet[20 + 4 * (packet[32] >> 4) :]

        def carriers():
            return sum(len(flow) > len(record) and (bool(self.rig.tls) or mark in flow) for flow in flows.values())

        with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_IP)) as tap:
            tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 24)
            loop.add_reader(tap, take)
            await self.done(f'append --log {NAME} --timeout 30s', record + b'\n')
            for id in self.nodes:
                await self.done(f'read --log {NAME} --node {id} --level linearizable')
            await until('the record in the capture: one append, two replications and three reads', lambda: carriers() >= 6, 5)
            loop.remove_reader(tap)
        require(not self.rig.tls or not any(mark in flow or b'TIDW' in flow for flow in flows.values()), 'the traffic is readable')

    async def change_to_tls(self):
        self.issue = self.rig.certify().issue
        await self.restart_all(mode='open')
        await self.restart_all(mode='tls', accept_plain=True)
        self.rig.secure()

        async def is_named():
            health = await self.rig.commands.health()
            return not health['healthy'] and any(it['kind'] == 'accepts_plain' for it in health['findings'])

        await until('the finding accepts_plain', is_named)
        for role in ROLES:
            right, _, subject = role.partition('-')
            await self.done(f'acl grant {role} {right} ' + (subject and f'--{subject}='))
        await self.done('acl grant elsewhere read,append,own --logs other')
        await self.done('acl grant elsewhere read,write --keys other --resources other')
        await self.restart_all(mode='tls')

    async def remove_a_node(self):
        """Its certificate and the key of its directory are believed only while it is a member."""
        node = await self.rig.new_node(4, 2)
        node.seeds = self.rig.addresses()
        node.start()
        await self.done(f'member add 4 --address {node.address} --timeout 60s')
        self.removed_key = Path(node.data, 'directory.key').read_bytes()
        await self.settle()
        await self.served(self.issue(4), self.removed_key)
        await node.end()
        await self.done('member remove 4 --timeout 60s')
        await self.settle()
        node.start()
        await until('the refusal of the removed node', lambda: self.logged('refused', 'who="node 4"', 'is no member'))
        await node.end()

    async def settle(self):
        """A change of rights returns when every node has applied it, and so all that came before."""
        await self.done(f'acl grant settled read --keys {next(self.clients.numbers)} --wait 30s')

    async def state(self):
        lines = f'read --log {NAME}', f'cursor list --log {NAME}', 'core list', 'lease list', 'acl list', 'partition list', 'log list'
        state = {line: await self.done(line) for line in lines}
        state['entries'] = max(it['last'] for node in await self.done('status') for it in node['partitions'] if it['partition'] == self.p)
        # The command `acl list` above is audited too.
        acts = [line for line in self.logged('audit', 'allowed') if 'list rights and quotas' not in line]
        return state | {'acts': len(acts), 'elections': len(self.logged(tidelog.ELECTED))}

    @contextlib.asynccontextmanager
    async def unchanged(self):
        before = await self.state()
        yield
        after = await self.state()
        require(before == after, 'a refused request has had an effect', *[(key, before[key], after[key]) for key in before if before[key] != after[key]])

    async def steal(self):
        """A stranger starts a node, and tries to make it the only replica of a partition."""
        node = await self.rig.new_node(66)
        Path(node.config).write_text(tidelog.configuration(node, self.rig.founders, self.rig.settings | {'security.mode': 'open'}))
        stranger = self.rig.spawn(run(*tidelog.serve(node.config, self.rig.addresses())))
        members = next(it['configuration'] for it in (await self.done('status'))[0]['partitions'] if it['partition'] == 0)
        steps = f'member add 66 --address {node.address}', f'partition reconfigure 0 --expect {members} --voters 66', 'read'
        steps = 'partition balance off', *(f'{step} --timeout 3s' for step in steps)
        async with self.unchanged():
            await until("the refusal of the stranger's node", lambda: self.logged('refused', 'anonymous', 'accepts only TLS'))
            thieves = (None, 'accepts only TLS'), (self.issue('observe'), 'lacks the right'), (self.issue(66), 'only for the running member')
            await asyncio.gather(*(self.fails(identity, step, text) for identity, text in thieves for step in steps))
        stranger.cancel()

    async def use_what_others_own(self):
        """A session is tried at both shards of its leader. The wrong shard redirects at first, and then passes the request on."""

        async def insist(connection, request):
            async def answered():
                answer = await connection.ask(request)
                self.counts['redirect before a hop'] += answer.code == 'notleader'
                return answer.code != 'notleader' and answer

            return await until('an answer of the leader', answered, 20)

        await self.done(f'acl grant owner append --logs {NAME}')
        leader = host((await self.rig.commands.describe(NAME))['leader'])
        for shard in 0, 1:
            owner, thief = [await Connection.open(f'{leader}:{PORT + shard}', 10, self.issue(it).context()) for it in ('owner', 'append-logs')]
            session, same_key = [await insist(it, tidelog.open_session(self.p, 5)) for it in (owner, thief)]
            require(same_key.code == 'opened' and same_key.extra != session.extra, 'two clients share a session', same_key)
            request = tidelog.append(self.p, [b'own'], session.extra, 1 + shard)
            async with self.unchanged():
                require((answer := await insist(thief, request)).code == 'denied', "a client has used another's session", answer)
            await until('its audit line', lambda: len(self.logged('refused', 'who="client append-logs"', 'session')) == 1 + shard, 10)
            require((answer := await insist(owner, request)).code == 'appended', 'the owner cannot use its session', answer)
            owner.close(), thief.close()
        require(self.counts['redirect before a hop'], 'no request has hopped, so the run proves nothing')
        (lease,) = await self.done(f'lease grant {NAME} --holder honest --ttl 10min')
        self.lease = lease['token']
        async with self.unchanged():
            await self.fails(self.issue('write-resources'), f'lease revoke {self.lease}', 'belongs to another')

    async def send_every_request(self):
        table = requests(NAME.encode(), self.log, self.p, self.lease + 1000)
        kinds = set(map(int, re.findall(r'^\| (\d+) \| \w+ \| client, node', (PROJECT / 'docs/formats/wire.md').read_text(), re.M)))
        require(not (missing := kinds ^ {tidelog.CLIENT_HELLO, CANCEL, *(request[0] for request, _ in table)}), 'a kind has no request', missing)
        callers = [(f'client {role}', self.issue(role), 'denied', ' may ') for role in (*ROLES, 'elsewhere', 'nothing', 'admin')]
        callers += [('anonymous', None, 'shut out', 'accepts only TLS'), ('anonymous', Identity(self.rig.authority.ca, None, None), 'closed', 'no certificate')]
        # A member's certificate without its directory, and a removed node with both.
        callers += [(f'node {id}', self.issue(id), 'shut out', 'only for the running member', self.removed_key) for id in (1, 4)]

        async def send(address, rows):
            for request, roles in rows:
                for who, identity, *refusal in callers:
                    if who.split()[-1] not in roles:
                        await self.refused(address, who, identity, request, *refusal)
                # Two of the callers are anonymous, and share their lines.
                await asyncio.sleep(3 / AUDIT_LINES_A_SECOND)

        async with self.unchanged():
            await asyncio.gather(*map(send, self.ports, [iter(table)] * len(self.ports)))
        leaders = {it['partition']: it['leader'] for it in (await self.done('status'))[0]['partitions']}
        for request, roles in table:
            for role in sorted(roles - {'admin'}):
                _, answer = await attempt(self.nodes[leaders[self.p if request[1] == self.p else CORE]].address, self.issue(role), request)
                require(answer.code not in ('denied', 'shut out', 'refused', 'closed'), 'a right does not count', role, request, answer)
                self.counts['request allowed'] += 1
        await until('the audit line of an act', lambda: self.logged('allowed', 'who="client own-logs"', f'delete a log ({NAME})'), 10)

    async def flood_the_audit(self):
        def counted():
            others = [int(re.search(r'count=(\d+)', line)[1]) for line in self.logged('who="client noisy"', 'not listed')]
            return others and sum(others) + len(self.logged('who="client noisy"', 'what=')) == len(answers)

        connection = await Connection.open(self.ports[0], 10, self.issue('noisy').context())
        answers = await asyncio.gather(*(connection.ask(self.read) for _ in range(10 * AUDIT_LINES_A_SECOND)))
        await until('the number of the refusals that have no line', counted, 10)
        connection.close()

    async def revoke(self):
        identity, down = self.issue('read-logs'), self.nodes[3]
        await down.end(signal.SIGTERM)
        connections = [await Connection.open(address, 10, identity.context()) for address in self.ports[:4]]
        await self.fails(self.issue('admin'), 'acl revoke read-logs --wait 2s', 'not confirmed by node 3')
        await until("the end of the revoked client's connections", lambda: all(each.dead for each in connections), 2)
        await self.bring_back(down)
        await self.settle()
        for address in self.ports:
            await self.refused(address, 'client read-logs', identity, self.read, 'shut out', 'is revoked')

    async def ask_the_admin_port(self):
        """Node 2 has `admin.tls`."""

        def status(node, client, path):
            plain, secure = http.client.HTTPConnection, http.client.HTTPSConnection
            connection = secure(admin(node), timeout=10, context=self.issue(client).context()) if client else plain(admin(node), timeout=10)
            with contextlib.closing(connection):
                connection.request('GET', path)
                (answer := connection.getresponse()).read()
                return answer.status

        for id, client, *expected in (1, None, 200, 200, 403), (2, None, 200, 403, 403), (2, 'nothing', 200, 200, 403), (2, 'admin', 200, 200, 200):
            seen = [await asyncio.to_thread(status, self.nodes[id], client, path) for path in ('/livez', '/metrics', '/debug/config')]
            require(seen == expected, 'the admin port answers wrongly', id, client, seen)
        for path in '/metrics/logs', '/metrics/clients':
            seen = [await asyncio.to_thread(status, self.nodes[1], client, path) for client in (None, 'nothing', 'observe', 'admin')]
            require(seen == [403, 403, 200, 200], 'a page with names does not follow the right observe', path, seen)

    async def rotate(self):
        """New certificates of the same CA, and then the steps of docs/security.md to the CA of `openssl`."""

        @contextlib.asynccontextmanager
        async def step():
            offsets = {node: os.path.getsize(node.log) for node in self.nodes.values()}
            yield
            await until('a reload', lambda: all('certificates are reloaded' in node.output(at) for node, at in offsets.items()), 10)
            self.rig.secure()
            await self.served(self.issue('admin'))
            await self.clients.progress(5)
            self.counts['rotation'] += 1

        disturbances = lambda: (self.counts['append unknown'], self.counts['append not sent'], len(self.logged(tidelog.ELECTED)))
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

    async def show_bad_certificates(self):
        """Each is shown by a client to a node, by a false node to a client, and to a node as its own."""

        async def show(as_client, as_node, why):
            (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(*as_node[1:])
            async with await asyncio.start_server(lambda *_: None, host(66), ssl=context) as server:
                false = tidelog.Commands(lambda: ['%s:%d' % server.sockets[0].getsockname()])
                await asyncio.gather(self.fails(as_client, 'read --timeout 1s', why), self.fails(self.issue('admin'), 'read --timeout 1s', why, false))
            # A node takes the name of its cluster from its own certificate.
            if 'cluster' not in why:
                await self.does_not_start(as_node, why)

        async def pair(cluster='chaos', years=PRESENT):
            return [await self.other.issue(f'{cluster}/{holder}', years) for holder in ('client/admin', 'node/1')]

        old = [Identity(self.other.ca, f'{self.old}/{file}.pem', f'{self.old}/{file}.key') for file in ('client-admin', 'node-1')]
        cases = [
            (*await pair(years=PAST), 'has expired'),
            (*await pair(years=FUTURE), 'is not valid yet'),
            (*await pair('chaos/wrong'), 'has no valid name'),
            (*await pair('another'), 'is for the cluster'),
            (*old, 'is not signed by a CA'),
        ]
        for as_client, _, why in cases:
            await self.refused(self.ports[1], 'anonymous', as_client, self.read, 'closed', why)
        for case in cases:
            await show(*case)
        await self.does_not_start(self.issue(2), 'names node 2, and this is node 1')

    async def does_not_start(self, identity, why):
        files = f'TIDELOG_SECURITY_CERTIFICATE={identity.certificate}', f'TIDELOG_SECURITY_KEY={identity.key}'
        code, _, err = await run('env', *files, *tidelog.serve(self.nodes[1].config, []))
        require(code and why in err, 'a node must refuse its files, and say why', why, err)

    async def talk_through_s_client(self):
        """The second frame is none, so the node ends the connection."""
        ca, certificate, key = self.issue('admin')
        line = f'openssl s_client -quiet -verify_return_error -connect {self.ports[1]} -CAfile {ca} -cert {certificate} -cert_chain {certificate} -key {key}'
        for version, is_served in ('-tls1_3', True), ('-tls1_2', False):
            process = await asyncio.create_subprocess_exec(*line.split(), version, **dict.fromkeys(('stdin', 'stdout', 'stderr'), asyncio.subprocess.PIPE))
            process.stdin.write(tidelog.frame(tidelog.CLIENT_HELLO))
            async with asyncio.timeout(20):
                if is_served:
                    require((await tidelog.read_frame(process.stdout))[0] == tidelog.SERVER_HELLO, 'the node does not greet s_client')
                _, err = await process.communicate(bytes(64))
            require(is_served or b'alert protocol version' in err, 'TLS 1.2 is not refused', err)

    async def check_file_modes(self):
        await self.done('snapshot take --partition core')
        for node in self.nodes.values():
            _, out, _ = await run('find', node.data, '-printf', '%y%m %P\n')
            require({line.split()[0] for line in out.splitlines()} == {'d700', 'f600'}, 'a data file is not private', out)
        os.chmod(readable := shutil.copy(self.issue(1).key, self.rig.root), 0o644)
        await self.does_not_start(self.issue(1)._replace(key=readable), 'others have access')

    async def change_to_open(self):
        await self.restart_all(mode='tls', accept_plain=True)
        for variable in self.issue('admin').environment():
            del os.environ[variable]
        self.rig.tls = None
        await self.restart_all(mode='open')
        self.rig.authority = None
        await self.restart_all()

    async def main(self):
        await self.done(f'log create {NAME} --timeout 30s')
        await self.done(f'core put {NAME} honest')
        await self.done(f'cursor set cursor --log {NAME} --offset 0')
        (log,) = await self.done(f'log describe {NAME}')
        self.log, self.p = int(log['id'], 16), log['partitions'][0]['id']
        self.clients.start(*(work(p) for p in self.rig.partitions for work in (self.clients.writer, self.clients.reader)))
        for part in (
            *(self.capture, self.change_to_tls, self.capture, self.steal, self.remove_a_node, self.use_what_others_own, self.send_every_request),
            *(self.flood_the_audit, self.revoke, self.ask_the_admin_port, self.rotate, self.show_bad_certificates, self.talk_through_s_client),
            *(self.check_file_modes, self.change_to_open, self.clients.finish),
        ):
            say(part.__name__.replace('_', ' '))
            await part()


async def trust(rig):
    """Strangers, lesser roles, a removed node and bad certificates are refused. The mode and the CA change under load. Needs openssl."""

    def environment(node):
        return {'TIDELOG_ADMIN_LISTEN': admin(node), 'TIDELOG_ADMIN_TLS': json.dumps(node.id == 2 and bool(rig.authority))}

    # The modes of the files must not depend on the mask.
    os.umask(0o022)
    await rig.start(2, (2, 2, 2), SETTINGS, environment=environment)
    await Run(rig).main()
