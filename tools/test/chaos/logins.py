"""Kafka clients that log in with passwords, on two listeners."""

import asyncio
import contextlib
import itertools
import json
import os
import pathlib
import struct
import sys

import tidelog
from backups import run_json
from control import Apache, Client, System
from kafka import JUDGES, SOURCES, java
from rig import host, info, require, run_checked, until
from tidelog import now

TOPIC, PARTITIONS = 'shop-orders', 6
MECHANISMS, CLIENTS = ('PLAIN', 'SCRAM-SHA-256', 'SCRAM-SHA-512'), ('kcat', 'java', 'confluent-kafka', 'franz-go')
# The network and the port of each listener. Their hosts differ, so a client notices if it is given an address of the other one.
LISTENERS = {'SASL_SSL': (3, 9094), 'SASL_PLAINTEXT': (4, 9095)}
# SCRAM separates its fields with commas and equals signs.
PASSWORDS = {'shop': 'two,apples=4', 'intern': 'three pears', 'admin': 'one plum'}
SASL_HANDSHAKE, SASL_AUTHENTICATE, SASL_AUTHENTICATION_FAILED = 17, 36, 58
FLOOD_CONNECTIONS, FLOOD_HOST, GAP_SECONDS_MAX = 400, '127.9.0.1', 5


def address(id, protocol):
    network, port = LISTENERS[protocol]
    return f'{host(id, network)}:{port}'


async def plain_login(broker, user, password, source='127.0.0.1'):
    """Logs in without TLS and without a library. Returns the error code and the connection."""
    reader, writer = await asyncio.open_connection(*broker.split(':'), local_addr=(source, 0))
    token = f'\0{user}\0{password}'.encode()
    try:
        for key, version, body in (SASL_HANDSHAKE, 1, b'\0\5PLAIN'), (SASL_AUTHENTICATE, 0, struct.pack('>i', len(token)) + token):
            writer.write(struct.pack('>ihhih', 10 + len(body), key, version, 0, 0) + body)
            (length,) = struct.unpack('>i', await reader.readexactly(4))
            _, code = struct.unpack_from('>ih', await reader.readexactly(length))
        return code, reader, writer
    except BaseException:
        writer.transport.abort()
        raise


class Logins:
    """The checks. `control` is the cluster of Apache Kafka, or None if the rig's nodes are tested."""

    def __init__(self, rig, control):
        self.rig, self.control, self.ids, self.numbers = rig, control, [1] if control else [1, 2, 3], itertools.count()
        self.certificate, self.key = f'{rig.root}/brokers.pem', f'{rig.root}/brokers.key'

    def brokers(self, protocol):
        return ','.join(address(id, protocol) for id in self.ids)

    def settings(self, protocol, mechanism, user, password):
        tls = {'ssl.ca.location': self.certificate} if protocol == 'SASL_SSL' else {}
        return {'security.protocol': protocol, 'sasl.mechanism': mechanism, 'sasl.username': user, 'sasl.password': password, **tls}

    def client(self, user):
        return Client(self.brokers('SASL_SSL'), self.settings('SASL_SSL', 'SCRAM-SHA-512', user, PASSWORDS[user]))

    async def start(self):
        names = ','.join(f'IP:{host(id, LISTENERS["SASL_SSL"][0])}' for id in self.ids)
        await run_checked('openssl', 'req', '-x509', '-newkey', 'rsa:2048', '-nodes', '-subj', '/CN=brokers', '-addext', f'subjectAltName={names}',
                          '-keyout', self.key, '-out', self.certificate)
        self.admin = await (self.start_apache() if self.control else self.start_nodes())
        await self.admin.create(TOPIC, PARTITIONS)
        # This user is created through Kafka's protocol, with the salts and hashes of librdkafka.
        api = self.admin.api
        self.scram_mechanisms = api.ScramMechanism.SCRAM_SHA_256, api.ScramMechanism.SCRAM_SHA_512
        for user, mechanism in itertools.product(('shop', 'intern') if self.control else ('intern',), self.scram_mechanisms):
            await self.alter_user(api.UserScramCredentialUpsertion(user, api.ScramCredentialInfo(mechanism, 4096), PASSWORDS[user].encode()))
        await until('the users', lambda: self.all_brokers_answer('intern', is_accepted=True))

    async def alter_user(self, change):
        await self.admin.results(self.admin.admin.alter_user_scram_credentials([change]))

    async def all_brokers_answer(self, user, is_accepted):
        """Kafka's requests for users respond before every broker has the change."""
        settings = [f'-X{name}={value}' for name, value in self.settings('SASL_PLAINTEXT', MECHANISMS[-1], user, PASSWORDS[user]).items()]
        codes = [(await tidelog.run('kcat', '-Lm', 3, '-b', address(id, 'SASL_PLAINTEXT'), *settings))[0] for id in self.ids]
        return all((code == 0) == is_accepted for code in codes)

    async def start_nodes(self):
        def environment(node):
            inside = f'[{{ name = "inside", listen = "{address(node.id, "SASL_PLAINTEXT")}", advertise = "{address(node.id, "SASL_PLAINTEXT")}", protocol = "sasl_plaintext" }}]'
            keys = dict(LISTEN=address(node.id, 'SASL_SSL'), ADVERTISE=f'127.{LISTENERS["SASL_SSL"][0]}.0.{{id}}:{{port}}', PROTOCOL='sasl_ssl', LISTENERS=inside)
            keys |= dict(TLS_CERTIFICATE=self.certificate, TLS_KEY=self.key, REBALANCE_DELAY='0s')
            return {f'TIDELOG_KAFKA_{key}': value for key, value in keys.items()}

        self.rig.enable_tls()
        await self.rig.start(settings={'replication.balance_after': '0ms'}, environment=environment)
        for user in 'admin', 'shop':
            await run_json(self.rig, 'user', 'set', user, input=f'{PASSWORDS[user]}\n'.encode())
        for user in 'shop', 'intern':
            await run_json(self.rig, 'acl', 'grant', user, 'read,append', logs='shop-')
            await run_json(self.rig, 'acl', 'grant', user, 'write', resources='shop-')
        return self.client('admin')

    async def start_apache(self):
        """Kafka's PLAIN users are part of its configuration. Its own listener on port 9092 needs no login."""
        # Kafka 4.4 rejects the SCRAM nonce of librdkafka before 2.6.1, which Debian's kcat uses.
        os.environ['LD_LIBRARY_PATH'] = str(JUDGES / 'librdkafka/installed/lib')
        control, keystore = self.control, pathlib.Path(self.rig.root, 'keystore.pem')
        keystore.write_text(pathlib.Path(self.key).read_text() + pathlib.Path(self.certificate).read_text())
        listeners = ''.join(f',{protocol}://{address(1, protocol)}' for protocol in LISTENERS)
        settings = {'listeners': f'PLAINTEXT://{control.address},CONTROLLER://{control.controller}{listeners}', 'inter.broker.listener.name': 'PLAINTEXT'}
        settings |= {'listener.security.protocol.map': 'CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,SASL_PLAINTEXT:SASL_PLAINTEXT'}
        settings |= {'sasl.enabled.mechanisms': ','.join(MECHANISMS), 'ssl.keystore.type': 'PEM', 'ssl.keystore.location': keystore}
        users = ' '.join(f'user_{user}="{password}"' for user, password in PASSWORDS.items())
        for protocol, mechanism in itertools.product(LISTENERS, MECHANISMS):
            module = f'plain.PlainLoginModule required {users};' if mechanism == 'PLAIN' else 'scram.ScramLoginModule required;'
            settings[f'listener.name.{protocol}.{mechanism}.sasl.jaas.config'.lower()] = f'org.apache.kafka.common.security.{module}'
        await control.start(settings)
        return Client(control.address)

    async def run_client(self, name, protocol, mechanism, user, password, topic=TOPIC):
        """Produces a record, and consumes it in a new group. Returns whether that has worked, and the client's output."""
        word = f'shop-{next(self.numbers)}'
        if name == 'kcat':
            settings = [f'-X{key}={value}' for key, value in self.settings(protocol, mechanism, user, password).items()]
            kcat = 'timeout', 120, 'kcat', '-b', self.brokers(protocol), *settings
            code, out, err = await tidelog.run(*kcat, '-Pt', topic, '-Xmessage.timeout.ms=30000', input=f'{word}\n'.encode())
            if code == 0:
                code, out, err = await tidelog.run(*kcat, '-G', word, '-e', '-Xauto.offset.reset=earliest', topic)
        else:
            program = {'java': java(SOURCES / 'Login.java'), 'confluent-kafka': (sys.executable, SOURCES / 'login.py'), 'franz-go': [JUDGES / 'franz-go-login/hello']}[name]
            code, out, err = await tidelog.run('timeout', 120, *program, self.brokers(protocol), protocol, mechanism, user, password, self.certificate, topic, word)
        return code == 0 and word in out.split(), out + err

    def audited(self, *texts):
        return sum(all(text in line for text in ('audit', 'rejected', *texts)) for line in self.rig.lines())

    async def expect_accepted(self, *login):
        has_worked, output = await self.run_client(*login)
        require(has_worked, 'a client with the right password has failed', login, output[-2000:])
        self.rig.counts['login accepted'] += 1

    async def expect_rejected(self, name, protocol, mechanism, user, password):
        line = f'the {mechanism} login of user', user
        before = self.audited(*line)
        has_worked, output = await self.run_client(name, protocol, mechanism, user, password)
        require(not has_worked and 'authentication failed' in output.lower(), 'a login must fail, and say why', name, protocol, mechanism, user, output[-2000:])
        if not self.control:
            await until(f'the audit line {line}', lambda: self.audited(*line) > before, 10)
        self.rig.counts['login rejected'] += 1

    async def check_passwords(self):
        for protocol in LISTENERS:
            settings = [f'-X{name}={value}' for name, value in self.settings(protocol, 'PLAIN', 'shop', PASSWORDS['shop']).items()]

            async def lists_own_listener():
                code, out, _ = await tidelog.run('kcat', '-LJ', '-b', address(1, protocol), *settings)
                return code == 0 and sorted(it['name'] for it in json.loads(out)['brokers']) == self.brokers(protocol).split(',')

            await until(f'the addresses of the listener {protocol}', lists_own_listener)
        for login in itertools.product(CLIENTS, LISTENERS, MECHANISMS):
            await self.expect_accepted(*login, 'shop', PASSWORDS['shop'])
            await self.expect_rejected(*login, 'shop', PASSWORDS['intern'])
        for mechanism in MECHANISMS:
            await self.expect_rejected('kcat', 'SASL_SSL', mechanism, 'nobody', PASSWORDS['shop'])
        if not self.control:
            has_worked, output = await self.run_client('kcat', 'SASL_SSL', 'PLAIN', 'shop', PASSWORDS['shop'], topic='default')
            require(not has_worked and 'Topic authorization failed' in output, 'a user has more permissions than its name', output)

    async def check_removal(self):
        """Apache Kafka closes no connections, and cannot remove a PLAIN user while it runs."""
        for mechanism in MECHANISMS:
            await self.expect_accepted('kcat', 'SASL_SSL', mechanism, 'intern', PASSWORDS['intern'])
        if self.control:
            for mechanism in self.scram_mechanisms:
                await self.alter_user(self.admin.api.UserScramCredentialDeletion('intern', mechanism))
            await until('the removal', lambda: self.all_brokers_answer('intern', is_accepted=False))
        else:
            connections = [await plain_login(address(id, 'SASL_PLAINTEXT'), 'intern', PASSWORDS['intern']) for id in self.ids]
            require(not any(code for code, _, _ in connections), 'a hand-made login has failed')
            await run_json(self.rig, 'user', 'remove', 'intern')
            await until('the connections of a removed user to close', lambda: all(reader.at_eof() or reader.exception() for _, reader, _ in connections), 10)
        for name, mechanism in itertools.product(CLIENTS, MECHANISMS[bool(self.control) :]):
            await self.expect_rejected(name, self.rig.random.choice(list(LISTENERS)), mechanism, 'intern', PASSWORDS['intern'])

    async def guess_passwords(self, broker):
        """A broker may also close the connection, or leave it waiting."""
        for number in itertools.count():
            try:
                code, _, writer = await plain_login(broker, 'shop', f'guess {number}', FLOOD_HOST)
                writer.transport.abort()
                require(code == SASL_AUTHENTICATION_FAILED, 'a wrong password is not rejected', code)
                self.rig.counts['guess rejected'] += 1
            except (OSError, EOFError):
                self.rig.counts['guess disconnected'] += 1
                await asyncio.sleep(0.1)

    async def stay_silent(self, broker):
        while not await asyncio.sleep(0.1):
            with contextlib.suppress(OSError):
                reader, writer = await asyncio.open_connection(*broker.split(':'), local_addr=(FLOOD_HOST, 0))
                with contextlib.closing(writer):
                    await reader.read()

    async def check_flood(self, seconds):
        """The flood has more connections than a node admits before their logins. It aims at the password of a user that is working."""
        rig, started_at = self.rig, now()
        elections, lines_before = sum(tidelog.ELECTED in line for line in rig.lines()), self.audited()
        flood = [rig.spawn(self.guess_passwords(address(1, 'SASL_PLAINTEXT'))) for _ in range(FLOOD_CONNECTIONS * 3 // 4)]
        flood += [rig.spawn(self.stay_silent(address(1, 'SASL_SSL'))) for _ in range(FLOOD_CONNECTIONS // 4)]
        await until('the flood', lambda: rig.counts['guess rejected'] >= 100)
        for login in itertools.cycle(itertools.product(MECHANISMS, LISTENERS)):
            await self.expect_accepted('kcat', *reversed(login), 'shop', PASSWORDS['shop'])
            rig.counts['login during the flood'] += 1
            if now() - started_at >= seconds and rig.counts['login during the flood'] >= 6:
                break
        for task in flood:
            task.cancel()
        require(sum(tidelog.ELECTED in line for line in rig.lines()) == elections, 'the flood has caused elections')
        if not self.control:
            # A node logs 20 rejections of unauthenticated clients in a second, and only counts the others.
            lines = self.audited() - lines_before
            require(self.audited(f'from={FLOOD_HOST}:') and lines <= 20 * (now() - started_at + 2), 'the flood is not audited, or fills the log', lines)

    async def bystander(self, gaps):
        """Produces to every partition over connections from before the rejections, and notes how long each round takes."""
        producer, errors = self.client('shop').producer(), []
        while not await asyncio.sleep(0.5):
            started_at = now()
            for partition in range(PARTITIONS):
                producer.produce(TOPIC, b'bystander', partition=partition, on_delivery=lambda error, _: error and errors.append(error))
            require(await asyncio.to_thread(producer.flush, 60) == 0 and not errors, 'a bystander has failed', errors)
            gaps.append(now() - started_at)


async def logins(rig, system: System = 'tidelog', seconds=30):
    """kcat, Java, confluent-kafka and franz-go log in with PLAIN and SCRAM, on a listener with TLS and on one without.

    Wrong passwords, an unknown user, a removed user and a flood of `seconds` must be rejected and audited, and must not disturb another client."""
    checks, gaps = Logins(rig, Apache(rig) if system == 'kafka' else None), []
    await checks.start()
    bystander = rig.spawn(checks.bystander(gaps))
    await until('the bystander', lambda: gaps)
    await checks.check_passwords()
    await checks.check_removal()
    await checks.check_flood(seconds)
    rounds = len(gaps)
    await until('the bystander', lambda: len(gaps) > rounds)
    bystander.cancel()
    # The first round includes the bystander's own logins.
    info(f'the slowest of {len(gaps)} rounds of the bystander has taken {max(gaps[1:]):.2f} s')
    require(max(gaps[1:]) <= GAP_SECONDS_MAX, 'a bystander was delayed')
    require(not [line for line in rig.lines() if any(password in line for password in (*PASSWORDS.values(), 'guess 0'))], 'a node has logged a password')
