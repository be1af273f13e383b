"""A real Prometheus monitors a cluster. Each alert has a fault here, and its runbook must resolve that fault.

A fault is a generator named after its runbook. It injects the fault and yields what is `Expected`. It is resumed at each step of the
runbook that has no commands, and then performs the operator's manual action."""

import asyncio
import contextlib
import ctypes
import dataclasses
import glob
import json
import math
import os
import re
import signal
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import tidelog
from clients import Clients
from control import Client
from faults import stop
from kafka import brokers, gateway
from rig import PROJECT, CachedDisk, host, info, require, run_checked, until
from tidelog import now, run

SHIPPED = PROJECT / 'tools/monitoring'
PROMETHEUS, DETECTION_TIMEOUT, MIB = '127.0.0.1:9090', 30, 1 << 20
PTRACE_SEIZE, PTRACE_INTERRUPT, WAIT_ALL = 0x4206, 0x4207, 0x40000000
FAULTS = {}


def admin(node):
    return f'{host(node.id)}:7180'


async def get(address, path):
    """The status code and the body. The code is None if there is no response."""

    def call():
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f'http://{address}{path}', timeout=10) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as response:
            return response.code, response.read().decode()
        except OSError as error:
            return None, str(error)

    return await asyncio.to_thread(call)


async def watch(description, poll, predicate, seconds=60):
    """Waits until `predicate` accepts the result of `poll`. A failure shows the last result."""
    end = now() + seconds
    while True:
        observed = await poll()
        require(now() < end, f'waited {seconds} s in vain for {description}', observed)
        if predicate(observed):
            return observed
        await asyncio.sleep(0.5)


class Prometheus:
    """Runs the shipped configuration, with each minute in the rules shortened to a second. `promtool test rules` checks the real durations."""

    def __init__(self, rig):
        self.ids = {admin(node): id for id, node in rig.nodes.items()}
        rules = re.sub(r'\b(\d+)m\b', r'\1s', (SHIPPED / 'alerts.yml').read_text()).replace('* 3600', '* 60')
        config = re.sub('targets: .*', f'targets: {list(self.ids)}', (SHIPPED / 'prometheus.yml').read_text()).replace('15s', '1s')
        Path(rig.root, 'alerts.yml').write_text(rules)
        Path(rig.root, 'prometheus.yml').write_text(config)
        with open(f'{rig.root}/prometheus.log', 'w') as log:
            options = '--config.file=prometheus.yml', '--storage.tsdb.path=memory/series', f'--web.listen-address={PROMETHEUS}'
            subprocess.Popen(['prometheus', *options], cwd=rig.root, stdin=subprocess.DEVNULL, stderr=log)

    async def call(self, path, **values):
        code, page = await get(PROMETHEUS, f'/api/v1/{path}?{urllib.parse.urlencode(values)}')
        require(code == 200, 'Prometheus rejects a request', path, values, page)
        return json.loads(page)['data']

    async def firing(self):
        """The nodes of each alert that fires, by the name of its runbook."""
        nodes = {}
        for alert in (await self.call('alerts'))['alerts']:
            if alert['state'] == 'firing':
                id = int(alert['labels'].get('node') or self.ids[alert['labels']['instance']])
                nodes.setdefault(Path(alert['annotations']['runbook']).stem, set()).add(id)
        return nodes

    async def check_files(self):
        await run_checked('promtool', 'check', 'config', SHIPPED / 'prometheus.yml')
        await run_checked('promtool', 'test', 'rules', SHIPPED / 'alerts.test.yml')
        await watch('Prometheus', lambda: get(PROMETHEUS, '/-/ready'), lambda response: response[0] == 200)
        rules = [rule for group in (await self.call('rules'))['groups'] for rule in group['rules']]
        pages = sorted(PROJECT / rule['annotations'].get('runbook', rule['name']) for rule in rules)
        for kind, others in ('runbook', PROJECT.glob('docs/operations/runbooks/*')), ('fault', map(runbook, FAULTS)):
            require(pages == (others := sorted(others)), f'each alert needs one {kind} of its own', set(pages) ^ set(others))
        for rule in rules:
            require(f'alertname: {rule["name"]}\n' in (SHIPPED / 'alerts.test.yml').read_text(), 'an alert has no test', rule['name'])

    async def check_dashboard(self):
        for panel in json.loads((SHIPPED / 'dashboard.json').read_text())['panels']:
            for target in panel['targets']:
                query = target['expr'].replace('$cluster', 'chaos').replace('$__rate_interval', '1m')
                # A query with `or` has a result even if its metric is missing.
                for each in query, *re.findall(r'tidelog_\w+', query):
                    await watch(each, lambda: self.call('query', query=each), has_numbers)


def has_numbers(data):
    return any(math.isfinite(float(series['value'][1])) for series in data['result'])


def runbook(name):
    return PROJECT / f'docs/operations/runbooks/{name}.md'


@dataclasses.dataclass
class Expected:
    """The findings, alerts and probe failures that a fault must cause."""

    finding: str | None  # its kind in `tidelog health`
    nodes: list  # the nodes that these findings name, and no others
    alerting: list = None  # the nodes that the alert may name, if they are not the same
    unready: dict = dataclasses.field(default_factory=dict)  # the check of /readyz that fails on a node
    variables: dict = dataclasses.field(default_factory=dict)  # for the runbook


def ids(nodes):
    return {node.id for node in nodes}


def fault(function):
    FAULTS[function.__name__.replace('_', '-')] = function


class Drill:
    """Runs one fault at a time. `node` leads partition 0 when the fault begins, and `followers` have its other replicas."""

    def __init__(self, rig):
        self.rig, self.prometheus, self.clients = rig, Prometheus(rig), Clients(rig, pace=0.2)
        self.clients.start(*(self.write(p) for p in rig.partitions))

    async def write(self, p):
        while True:
            await self.append(p, 100)
            await self.clients.pause()

    async def append(self, p, size):
        return await self.clients.call_leader(p, tidelog.append(p, [b'x' * size]))

    async def run_admin(self, kind, **values):
        code, _, err = await self.rig.commands.run_admin(kind, **values)
        require(code == 0, 'a command has failed', kind, err)

    async def wait_until_healthy(self):
        await watch('the end of all moves', lambda: self.rig.commands.placements(moving=True), lambda moves: not moves, 180)
        await watch('the end of all alerts', self.prometheus.firing, lambda alerts: not alerts)
        await watch('a healthy cluster', self.rig.commands.health, lambda health: health['healthy'])
        await self.probe({})

    async def probe(self, unready):
        for node in self.rig.nodes.values():
            check = unready.get(node)
            for path, fails in ('/readyz', check), ('/livez', check == 'shards'), ('/metrics', False):
                code, text = (None, '') if not node.process else (503, f'[-] {check} failed') if fails else (200, '')
                await watch(f'{path} of node {node.id}', lambda: get(admin(node), path), lambda it: it[0] == code and text in it[1], 10)

    async def voters(self, partition):
        replicas = [it for node in await self.rig.commands.status() for it in node['partitions'] if it['partition'] == partition]
        return [self.rig.nodes[id] for id in max(replicas, key=lambda it: it['last'])['voters']]

    async def wait_for_finding(self, kind, predicate):
        """Waits until `predicate` accepts the nodes that `tidelog health` names in its findings of this kind."""

        def is_reported(health):
            return predicate({id for finding in health['findings'] if finding['kind'] == kind for id in finding['nodes']})

        begun, health = now(), await watch(f'{kind} on the right nodes', self.rig.commands.health, is_reported, DETECTION_TIMEOUT)
        info(f'named after {now() - begun:.0f} s:', next(it['text'] for it in health['findings'] if it['kind'] == kind))

    async def run(self, name):
        self.node = await self.rig.leader()
        self.followers = [node for node in await self.voters(0) if node is not self.node]
        info(f'{name}: node {self.node.id} leads, and {ids(self.followers)} follow')
        expected = await anext(operator := FAULTS[name](self, self.node))
        begun = now()
        if expected.finding:
            await self.wait_for_finding(expected.finding, lambda nodes: nodes == ids(expected.nodes))
        alerting = ids(expected.alerting or expected.nodes)
        alerts = await watch(f'{name} to fire on {alerting}', self.prometheus.firing, lambda it: name in it and it[name] <= alerting)
        info(f'fires after {now() - begun:.0f} s: {alerts}')
        await self.probe(expected.unready)
        await self.follow(name, operator, {'NODE': self.node.id, 'ADMIN': admin(self.node), **expected.variables})
        info(f'the runbook is done after {now() - begun:.0f} s')
        await self.wait_until_healthy()
        info(f'healthy after {now() - begun:.0f} s')

    async def follow(self, name, operator, variables):
        variables |= {'TIDELOG_CLUSTER': ','.join(self.rig.addresses()), 'PATH': f'{self.rig.root}:{os.environ["PATH"]}'}
        shell = 'env', '-C', self.rig.root, *(f'{key}={value}' for key, value in variables.items()), 'bash', '-euxc'
        for step in re.split(r'^\d+\. ', runbook(name).read_text(), flags=re.M)[1:]:
            if not (blocks := re.findall('```sh\n(.*?)```', step, re.S)):
                await anext(operator, None)
            for commands in blocks:
                with open(f'{self.rig.root}/runbooks.log', 'a') as log:
                    code, out, err = await run(*shell, commands)
                    log.write(err + out)
                require(code == 0, 'a step of a runbook has failed', name, err, out)


@contextlib.asynccontextmanager
async def repeating(rig, work):
    """Repeats `work` while the context is active. The last iteration is not interrupted."""

    async def repeat():
        while is_running:
            await work()

    is_running, task = True, rig.spawn(repeat())
    yield
    is_running = False
    await task


def fill_disk(node, max_bytes=math.inf):
    """Grows a ballast file next to the data directory, and returns its path."""
    with open(path := Path(node.disk.path, 'ballast'), 'ab') as file, contextlib.suppress(OSError):
        os.posix_fallocate(file.fileno(), file.tell(), min(max_bytes, 1 << 30))
    return path


def set_clock(node, offset):
    """Sets the offset of the node's wall clock, and returns the file from which libfaketime reads it."""
    (new := Path(node.config).with_suffix('.new')).write_text(offset)
    return str(new.replace(new.with_suffix('.clock')))


@fault
async def node_down(drill, node):
    await node.end()
    yield Expected('node_down', [node])
    node.start()


@fault
async def node_hangs(drill, node):
    """The thread of the last shard is stopped, as by a debugger."""
    threads = Path(f'/proc/{node.process.pid}/task').iterdir()
    shard = max(int(thread.name) for thread in threads if (thread / 'comm').read_text().startswith('tidelog-shard'))
    for request in PTRACE_SEIZE, PTRACE_INTERRUPT:
        require(ctypes.CDLL(None).ptrace(request, shard, None, None) == 0, 'ptrace is denied')
    os.waitpid(shard, WAIT_ALL)
    yield Expected('shard_unresponsive', [node], unready={node: 'shards'})
    await asyncio.gather(node.end(), asyncio.to_thread(os.waitpid, shard, WAIT_ALL))
    node.start()


@fault
async def node_slow(drill, node):
    async def run_a_tenth():
        await stop([node], 0.27)
        await asyncio.sleep(0.03)

    async with repeating(drill.rig, run_a_tenth):
        yield Expected('node_slow', [node])


@fault
async def disk_slow(drill, node):
    async def hold_writes():
        await node.disk.freeze()
        await asyncio.sleep(0.4)
        node.disk.thaw()
        await asyncio.sleep(0.02)

    async with repeating(drill.rig, hold_writes):
        yield Expected('disk_slow', [node])


@fault
async def partition_stuck(drill, node):
    for follower in drill.followers:
        await follower.disk.freeze()
    named = drill.rig.spawn(drill.wait_for_finding('partition_stuck', lambda nodes: node.id in nodes))
    yield Expected('disk_slow', drill.followers, drill.rig.nodes.values(), dict.fromkeys(drill.followers, 'disk'))
    await named
    for follower in drill.followers:
        follower.disk.thaw()


@fault
async def bad_link(drill, node):
    with drill.rig.network.cut([(node.id, drill.followers[0].id)]):
        yield Expected('peer_unreachable', [node, drill.followers[0]])


@fault
async def clock_skew(drill, node):
    set_clock(node, '+300')
    yield Expected('clock_skew', [node])
    set_clock(node, '+0')


@fault
async def corruption(drill, node):
    """One byte of a committed record changes on the disk."""
    mark = b'this record will be corrupted'
    await drill.rig.commands.append([mark, *[b'a later record'] * 10], in_flight=1)
    for path in Path(node.data).glob('shard-*/**/*'):
        if path.is_file() and (at := path.read_bytes().find(mark)) >= 0:
            with open(path, 'r+b') as segment:
                os.pwrite(segment.fileno(), b'T', at)
                os.fsync(segment)
    yield Expected('corruption', [node])
    await node.wipe()
    node.start()


@fault
async def under_replicated(drill, node):
    """A node comes back without its data."""
    await node.wipe()
    node.start()
    yield Expected('under_replicated', [node], drill.rig.others(node), {node: 'admitted'})


@fault
async def move_stuck(drill, node):
    """The leader cannot reach the new replica. The followers cannot reach each other, because one of them would otherwise take over."""
    target = next(other for other in drill.rig.others(node) if other not in drill.followers)
    with drill.rig.network.cut([(node.id, target.id), tuple(ids(drill.followers))]):
        await drill.run_admin('move', partition=0, source=drill.followers[0].id, node=target.id)
        yield Expected('move_stuck', [node], variables={'PARTITION': 0})
        await watch('the cancelled move to end', drill.prometheus.firing, lambda alerts: 'move-stuck' not in alerts)


@fault
async def cursor_behind(drill, node):
    await drill.run_admin('set cursor', name='reader', offset=(await drill.rig.commands.describe('default'))['end'])
    await drill.rig.commands.append([b'x' * (MIB // 16)] * 17, in_flight=1)
    yield Expected('cursor_behind', [node], variables={'CURSOR': 'reader', 'LOG': 'default', 'PARTITION': 0})


@fault
async def certificate_expires(drill, node):
    """The node reads its files in the directory of the CA, so the operator has nothing to copy."""
    # A certificate is backdated by an hour, so this one is in the last tenth of its validity period.
    drill.rig.authority.issue(node.id, again=True, valid='6min')
    minutes = f'ceil((tidelog_certificate_expiry_timestamp_seconds{{node="{node.id}"}} - time()) / 60) == 6'
    await watch(minutes, lambda: drill.prometheus.call('query', query=minutes), has_numbers)
    yield Expected('certificate_expires', [node], variables={'PKI': drill.rig.authority.directory})


@fault
async def disk_filling(drill, node):
    """Only Prometheus knows the trend."""

    async def grow():
        fill_disk(node, 5 * MIB)
        await asyncio.sleep(1)

    async with repeating(drill.rig, grow):
        yield Expected(None, [node], variables={'LOG': 'default', 'SIZE': '128MiB'})
    fill_disk(node, 0).unlink()


@fault
async def disk_full(drill, node):
    """The WAL runs out of space once it has used up its spare segments."""

    async def is_full():
        await drill.append(0, MIB // 2)
        return 'disk is full' in (await get(admin(node), '/readyz'))[1]

    # Otherwise the partition may move to another node before the spare segments are used up.
    await run_checked(*drill.rig.commands.line('cluster', 'set', balancing='off'))
    ballast = fill_disk(node)
    await until('the end of the prepared segments', is_full)
    yield Expected('disk_full', [node], unready={node: 'disk'})
    ballast.unlink()
    await run_checked(*drill.rig.commands.line('cluster', 'set', balancing='on'))


@fault
async def leaderless(drill, node):
    """Two replicas of partition 0 are lost for good."""
    lost = [node, drill.followers[0]]
    await asyncio.gather(*(each.wipe() for each in lost))
    yield Expected('unavailable', lost, set(drill.rig.nodes.values()) - set(lost), variables={'LOST': ' '.join(map(str, ids(lost)))})
    yield  # Neither node can run again.
    for each in lost:
        each.start()


@fault
async def possible_loss(drill, node):
    """An adopted directory begins a recovery epoch, as a truncation does. Every node has a replica of the core."""
    # A partition that has just left the node would raise the alarm during a later fault, if balancing brought it back.
    await run_checked(*drill.rig.commands.line('cluster', 'set', balancing='off'))
    await node.end(signal.SIGTERM)
    # Tidelog recognises a copy by its identity file, so the large WAL need not be copied.
    await run_checked('cp', '-a', identity := f'{node.data}/identity', f'{identity}.copy')
    os.replace(f'{identity}.copy', identity)
    await run_checked(tidelog.BIN, 'node', 'adopt', node.data)
    node.start()
    yield Expected('possible_loss', drill.rig.nodes.values())


def kcat(drill, *words):
    return 'kcat', '-b', brokers(drill.rig), *words


@contextlib.asynccontextmanager
async def kafka_topic(drill, settings=None):
    """Creates the topic `events`. Deletes it and the consumer groups afterwards, so that the other faults find the usual partitions."""
    await Client(brokers(drill.rig)).create('events', settings=settings)
    yield
    await run_checked(*drill.rig.commands.line('log', 'delete', 'events', '--yes'))
    await run(*drill.rig.commands.line('log', 'delete', '__consumer_offsets', '--internal', '--yes'))


async def produce(drill, lines):
    code, _, err = await run(*kcat(drill, '-Pt', 'events', '-K:'), input=lines)
    require(code == 0, 'kcat cannot produce', err)


async def use_kafka(drill):
    """Produces a record, and consumes the topic in the group `billing`, which then commits and leaves."""
    await produce(drill, b'key:first\n')
    await run_checked(*kcat(drill, '-G', 'billing', '-e', '-Xauto.offset.reset=earliest', 'events'))


@fault
async def group_stuck(drill, node):
    """The consumer has its partition, but stores no offset."""
    async with kafka_topic(drill):
        await use_kafka(drill)
        hanging = kcat(drill, '-G', 'billing', '-q', '-Xenable.auto.offset.store=false', 'events')
        with subprocess.Popen(hanging, stdout=subprocess.DEVNULL) as consumer:
            try:
                await produce(drill, b'key:second\n')
                stall = await watch('the stall', lambda: drill.prometheus.call('query', query='tidelog_kafka_group_stalled_seconds > 9'), has_numbers)
                coordinator = drill.rig.nodes[int(stall['result'][0]['metric']['node'])]
                yield Expected('group_stuck', [coordinator], variables={'GROUP': 'billing'})
            finally:
                consumer.terminate()
        await use_kafka(drill)
        await watch('the group to recover', drill.prometheus.firing, lambda alerts: 'group-stuck' not in alerts)


@fault
async def compaction_failing(drill, node):
    """The keys exceed the drill's `kafka.memory`, and the leader cannot create the file in which it sorts them."""
    async with kafka_topic(drill, {'cleanup.policy': 'compact'}):
        partition = next(it['partition'] for status in await drill.rig.commands.status() for it in status['partitions'] if it['log'] == 'events')
        leader = await drill.rig.leader(partition)
        await run_checked('chattr', '+i', leader.data)
        await produce(drill, b''.join(b'%d:x\n' % key for key in range(40_000)))
        failures = f'increase(tidelog_kafka_compaction_failures_total{{node="{leader.id}"}}[5s]) > 0'
        await watch('a failed cycle', lambda: drill.prometheus.call('query', query=failures), has_numbers)
        yield Expected('compaction_failing', [leader])
        await run_checked('chattr', '-i', leader.data)
        await watch('a successful cycle', drill.prometheus.firing, lambda alerts: 'compaction-failing' not in alerts, 120)


@fault
async def archive_failing(drill, node):
    """The directory that serves as the bucket disappears, as if it were not mounted."""
    os.rename(bucket := f'{drill.rig.root}/archive', f'{bucket}.away')
    yield Expected('archive_failing', drill.rig.nodes.values())
    os.rename(f'{bucket}.away', bucket)


@fault
async def backup_old(drill, node):
    """This fault runs last, because it recurs by itself."""
    await run_checked(*drill.rig.commands.line('backup', 'create', to=f'{drill.rig.root}/backups'))
    await watch('the age', lambda: drill.prometheus.call('query', query='tidelog_backup_age_seconds > 10'), has_numbers)
    yield Expected('backup_old', [await drill.rig.leader(tidelog.CORE)], variables={'DESTINATION': 'backups'})


ALL_FAULTS = ','.join(FAULTS)


async def monitoring(rig, faults=ALL_FAULTS):
    """Each alert fires in a real Prometheus, and its runbook makes the cluster healthy again. Needs root.

    Also checks the metrics, the rules and the dashboard, the probes, and that `tidelog health` names node and cause within 30 s."""
    require(set(names := faults.split(',')) <= set(FAULTS), '--faults takes only these names', *FAULTS)
    require(faketime := glob.glob('/usr/lib/*/faketime/libfaketimeMT.so.1'), 'libfaketime is missing: install it')

    def environment(node):
        clock = {'FAKETIME_TIMESTAMP_FILE': set_clock(node, '+0'), 'FAKETIME_CACHE_DURATION': '1', 'FAKETIME_DONT_FAKE_MONOTONIC': '1'}
        return {'TIDELOG_ADMIN_LISTEN': admin(node), 'LD_PRELOAD': faketime[0], **clock, **gateway(node)}

    # On a busy host the nodes would correctly report themselves as slow, so they get a higher priority and RAM disks.
    os.nice(-15)
    os.symlink(os.path.abspath(tidelog.BIN), f'{rig.root}/tidelog')
    timing = {'replication.heartbeat': '100ms', 'replication.election_timeout': '1s', 'replication.balance_after': '0s'}
    settings = {**timing, 'admin.cursor_bytes': '1MiB', 'admin.backup_age': '25s', 'kafka.memory': '16MiB', 'security.mode': 'plaintext'}
    rig.enable_certificates()
    await rig.start(6, [2] * 5, settings, CachedDisk, cuts=True, environment=environment, hooks={'scrub.every': '10s', 'admin.group_stall': '10s'})
    os.mkdir(bucket := f'{rig.root}/archive')
    await run_checked(*rig.commands.line('cluster', 'set', archive=bucket))
    drill = Drill(rig)
    await drill.prometheus.check_files()
    async with kafka_topic(drill), repeating(rig, lambda: use_kafka(drill)):
        await drill.prometheus.check_dashboard()
    await drill.wait_until_healthy()
    for name in names:
        await drill.run(name)
        rig.counts[name] += 1
    for path in '/metrics', '/metrics/logs':
        _, page = await get(admin(drill.node), path)
        code, *output = await run('promtool', 'check', 'metrics', input=page.encode())
        require(code == 0 and '\ntidelog_' in page, 'promtool rejects a page, or it is empty', path, *output)
