"""A real Prometheus watches a cluster. Each alert has a fault here, and its runbook must end that fault.

A fault is a generator with the name of its runbook. It begins the fault and yields the `Signs`. It is resumed at each step of the
runbook that has no commands, and does there what the page asks of the operator."""

import asyncio, contextlib, ctypes, dataclasses, glob, json, math, os, re, signal, subprocess, urllib.error, urllib.parse, urllib.request
from pathlib import Path
import tidelog
from clients import Clients
from faults import stop
from rig import PROJECT, CachedDisk, host, must, require, say, until
from tidelog import now, run

SHIPPED = PROJECT / 'tools/monitoring'
PROMETHEUS, NAMED_WITHIN, MIB = '127.0.0.1:9090', 30, 1 << 20
PTRACE_SEIZE, PTRACE_INTERRUPT, WAIT_ALL = 0x4206, 0x4207, 0x40000000
FAULTS = {}


def admin(node):
    return f'{host(node.id)}:7180'


async def get(address, path):
    """The status code and the page. The code is None if nothing answers."""

    def ask():
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f'http://{address}{path}', timeout=10) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as answer:
            return answer.code, answer.read().decode()
        except OSError as error:
            return None, str(error)

    return await asyncio.to_thread(ask)


async def watch(what, look, holds, seconds=60):
    """Waits until `holds` accepts the result of `look`. A failure shows the last result."""
    end = now() + seconds
    while True:
        seen = await look()
        require(now() < end, f'waited {seconds} s in vain for {what}', seen)
        if holds(seen):
            return seen
        await asyncio.sleep(0.5)


class Prometheus:
    """Runs the shipped files, but a minute of the rules lasts a second. `promtool test rules` checks their true times."""

    def __init__(self, rig):
        self.ids = {admin(node): id for id, node in rig.nodes.items()}
        rules = re.sub(r'\b(\d+)m\b', r'\1s', (SHIPPED / 'alerts.yml').read_text()).replace('* 3600', '* 60')
        config = re.sub('targets: .*', f'targets: {list(self.ids)}', (SHIPPED / 'prometheus.yml').read_text()).replace('15s', '1s')
        Path(rig.root, 'alerts.yml').write_text(rules)
        Path(rig.root, 'prometheus.yml').write_text(config)
        with open(f'{rig.root}/prometheus.log', 'w') as log:
            options = '--config.file=prometheus.yml', '--storage.tsdb.path=memory/series', f'--web.listen-address={PROMETHEUS}'
            subprocess.Popen(['prometheus', *options], cwd=rig.root, stdin=subprocess.DEVNULL, stderr=log)

    async def ask(self, path, **values):
        code, page = await get(PROMETHEUS, f'/api/v1/{path}?{urllib.parse.urlencode(values)}')
        require(code == 200, 'Prometheus refuses a request', path, values, page)
        return json.loads(page)['data']

    async def firing(self):
        """The nodes of each alert that fires, by the name of its runbook."""
        nodes = {}
        for alert in (await self.ask('alerts'))['alerts']:
            if alert['state'] == 'firing':
                id = int(alert['labels'].get('node') or self.ids[alert['labels']['instance']])
                nodes.setdefault(Path(alert['annotations']['runbook']).stem, set()).add(id)
        return nodes

    async def check_files(self):
        await must('promtool', 'check', 'config', SHIPPED / 'prometheus.yml')
        await must('promtool', 'test', 'rules', SHIPPED / 'alerts.test.yml')
        await watch('Prometheus', lambda: get(PROMETHEUS, '/-/ready'), lambda answer: answer[0] == 200)
        rules = [rule for group in (await self.ask('rules'))['groups'] for rule in group['rules']]
        pages = sorted(PROJECT / rule['annotations'].get('runbook', rule['name']) for rule in rules)
        for kind, others in ('runbook', PROJECT.glob('docs/runbooks/*')), ('fault', map(runbook, FAULTS)):
            require(pages == (others := sorted(others)), f'each alert needs one {kind} of its own', set(pages) ^ set(others))
        for rule in rules:
            require(f'alertname: {rule["name"]}\n' in (SHIPPED / 'alerts.test.yml').read_text(), 'an alert has no test', rule['name'])

    async def check_dashboard(self):
        for panel in json.loads((SHIPPED / 'dashboard.json').read_text())['panels']:
            for target in panel['targets']:
                query = target['expr'].replace('$cluster', 'chaos').replace('$__rate_interval', '1m')
                # A query with `or` has a result even if its metric is missing.
                for each in query, *re.findall(r'tidelog_\w+', query):
                    await watch(each, lambda: self.ask('query', query=each), has_numbers)


def has_numbers(data):
    return any(math.isfinite(float(series['value'][1])) for series in data['result'])


def runbook(name):
    return PROJECT / f'docs/runbooks/{name}.md'


@dataclasses.dataclass
class Signs:
    """The way in which a fault must show."""

    finding: str | None  # its kind in `cluster health`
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
        return await self.clients.ask_leader(p, tidelog.append(p, [b'x' * size]))

    async def order(self, kind, **values):
        code, _, err = await self.rig.commands.order(kind, **values)
        require(code == 0, 'a command has failed', kind, err)

    async def calm(self):
        await watch('the end of all moves', lambda: self.rig.commands.places(moving=True), lambda moves: not moves, 180)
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

    async def named(self, kind, holds):
        """Waits until `holds` accepts the nodes that `cluster health` names in its findings of this kind."""

        def is_named(health):
            return holds({id for finding in health['findings'] if finding['kind'] == kind for id in finding['nodes']})

        begun, health = now(), await watch(f'{kind} on the right nodes', self.rig.commands.health, is_named, NAMED_WITHIN)
        say(f'named after {now() - begun:.0f} s:', next(it['text'] for it in health['findings'] if it['kind'] == kind))

    async def run(self, name):
        self.node = await self.rig.leader()
        self.followers = [node for node in await self.voters(0) if node is not self.node]
        say(f'{name}: node {self.node.id} leads, and {ids(self.followers)} follow')
        signs = await anext(operator := FAULTS[name](self, self.node))
        begun = now()
        if signs.finding:
            await self.named(signs.finding, lambda nodes: nodes == ids(signs.nodes))
        alerting = ids(signs.alerting or signs.nodes)
        alerts = await watch(f'{name} to fire on {alerting}', self.prometheus.firing, lambda it: name in it and it[name] <= alerting)
        say(f'fires after {now() - begun:.0f} s: {alerts}')
        await self.probe(signs.unready)
        await self.follow(name, operator, {'NODE': self.node.id, 'ADMIN': admin(self.node), **signs.variables})
        say(f'the runbook is done after {now() - begun:.0f} s')
        await self.calm()
        say(f'healthy after {now() - begun:.0f} s')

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
    """The last round of `work` is not interrupted."""

    async def repeat():
        while goes_on:
            await work()

    goes_on, task = True, rig.spawn(repeat())
    yield
    goes_on = False
    await task


def take_space(node, most=math.inf):
    """Lets a file beside the data directory grow, and returns it."""
    with open(path := Path(node.disk.at, 'ballast'), 'ab') as file, contextlib.suppress(OSError):
        os.posix_fallocate(file.fileno(), file.tell(), min(most, 1 << 30))
    return path


def set_clock(node, lead):
    """Returns the file from which libfaketime takes the lead of the node's wall clock."""
    (new := Path(node.config).with_suffix('.new')).write_text(lead)
    return str(new.replace(new.with_suffix('.clock')))


@fault
async def node_down(drill, node):
    await node.end()
    yield Signs('node_down', [node])
    node.start()


@fault
async def node_hangs(drill, node):
    """The thread of the last shard is stopped, as by a debugger."""
    threads = Path(f'/proc/{node.process.pid}/task').iterdir()
    shard = max(int(thread.name) for thread in threads if (thread / 'comm').read_text().startswith('tidelog-shard'))
    for request in PTRACE_SEIZE, PTRACE_INTERRUPT:
        require(ctypes.CDLL(None).ptrace(request, shard, None, None) == 0, 'ptrace is refused')
    os.waitpid(shard, WAIT_ALL)
    yield Signs('shard_silent', [node], unready={node: 'shards'})
    await asyncio.gather(node.end(), asyncio.to_thread(os.waitpid, shard, WAIT_ALL))
    node.start()


@fault
async def node_slow(drill, node):
    async def run_a_tenth():
        await stop([node], 0.27)
        await asyncio.sleep(0.03)

    async with repeating(drill.rig, run_a_tenth):
        yield Signs('node_slow', [node])


@fault
async def disk_slow(drill, node):
    async def hold_writes():
        await node.disk.freeze()
        await asyncio.sleep(0.4)
        node.disk.thaw()
        await asyncio.sleep(0.02)

    async with repeating(drill.rig, hold_writes):
        yield Signs('disk_slow', [node])


@fault
async def partition_stuck(drill, node):
    for follower in drill.followers:
        await follower.disk.freeze()
    named = drill.rig.spawn(drill.named('partition_stuck', lambda nodes: node.id in nodes))
    yield Signs('disk_slow', drill.followers, drill.rig.nodes.values(), dict.fromkeys(drill.followers, 'disk'))
    await named
    for follower in drill.followers:
        follower.disk.thaw()


@fault
async def bad_link(drill, node):
    with drill.rig.network.cut([(node.id, drill.followers[0].id)]):
        yield Signs('peer_unreachable', [node, drill.followers[0]])


@fault
async def clock_skew(drill, node):
    set_clock(node, '+300')
    yield Signs('clock_skew', [node])
    set_clock(node, '+0')


@fault
async def damage(drill, node):
    """One byte of a committed record changes on the disk."""
    mark = b'this record will be damaged'
    await drill.rig.commands.append([mark, *[b'a later record'] * 10], in_flight=1)
    for path in Path(node.data).glob('shard-*/**/*'):
        if path.is_file() and (at := path.read_bytes().find(mark)) >= 0:
            with open(path, 'r+b') as segment:
                os.pwrite(segment.fileno(), b'T', at)
                os.fsync(segment)
    yield Signs('damage', [node])
    await node.wipe()
    node.start()


@fault
async def under_replicated(drill, node):
    """A node comes back without its data."""
    await node.wipe()
    node.start()
    yield Signs('under_replicated', [node], drill.rig.others(node), {node: 'admitted'})


@fault
async def move_stuck(drill, node):
    """The leader cannot reach the new replica. The core's leader can, or it would take the move back."""
    target = next(other for other in drill.rig.others(node) if other not in drill.followers)
    await drill.order('transfer', partition='core', node=min(ids(await drill.voters(tidelog.CORE)) - {node.id, target.id}))
    with drill.rig.network.cut([(node.id, target.id)]):
        await drill.order('move', partition=0, source=drill.followers[0].id, node=target.id)
        yield Signs('move_stuck', [node], variables={'PARTITION': 0})
        await watch('the cancelled move to end', drill.prometheus.firing, lambda alerts: 'move-stuck' not in alerts)


@fault
async def cursor_behind(drill, node):
    await drill.order('set cursor', name='reader', offset=(await drill.rig.commands.describe('default'))['end'])
    await drill.rig.commands.append([b'x' * (MIB // 16)] * 17, in_flight=1)
    yield Signs('cursor_behind', [node], variables={'CURSOR': 'reader', 'LOG': 'default', 'PARTITION': 0})


@fault
async def certificate_expires(drill, node):
    """The node reads its files in the directory of the CA, so the operator has nothing to copy."""
    # A certificate begins an hour before it is issued, so this one is in the last tenth of its life.
    drill.rig.authority.issue(node.id, again=True, valid='6min')
    minutes = f'ceil((tidelog_certificate_expiry_timestamp_seconds{{node="{node.id}"}} - time()) / 60) == 6'
    await watch(minutes, lambda: drill.prometheus.ask('query', query=minutes), has_numbers)
    yield Signs('certificate_expires', [node], variables={'PKI': drill.rig.authority.directory})


@fault
async def disk_filling(drill, node):
    """Only Prometheus knows the trend."""

    async def grow():
        take_space(node, 5 * MIB)
        await asyncio.sleep(1)

    async with repeating(drill.rig, grow):
        yield Signs(None, [node], variables={'LOG': 'default', 'SIZE': '128MiB'})
    take_space(node, 0).unlink()


@fault
async def disk_full(drill, node):
    """The WAL lacks space when it has used up its prepared segments."""

    async def is_full():
        await drill.append(0, MIB // 2)
        return 'disk is full' in (await get(admin(node), '/readyz'))[1]

    ballast = take_space(node)
    await until('the end of the prepared segments', is_full)
    yield Signs('disk_full', [node], unready={node: 'disk'})
    ballast.unlink()


@fault
async def leaderless(drill, node):
    """Two replicas of partition 0 are lost for good."""
    lost = [node, drill.followers[0]]
    await asyncio.gather(*(each.wipe() for each in lost))
    yield Signs('unavailable', lost, set(drill.rig.nodes.values()) - set(lost), variables={'LOST': ' '.join(map(str, ids(lost)))})
    yield  # Neither node can run again.
    for each in lost:
        each.start()


@fault
async def backup_old(drill, node):
    """This fault is the last, because it comes back by itself."""
    await must(*drill.rig.commands.line('backup', 'create', to=f'{drill.rig.root}/backups'))
    await watch('the age', lambda: drill.prometheus.ask('query', query='tidelog_backup_age_seconds > 10'), has_numbers)
    yield Signs('backup_old', [await drill.rig.leader(tidelog.CORE)], variables={'DESTINATION': 'backups'})


async def monitoring(rig, faults=','.join(FAULTS)):
    """Each alert fires in a real Prometheus, and its runbook makes the cluster healthy again. Needs root.

    Also checks the metrics, the rules and the dashboard, the probes, and that `cluster health` names node and cause within 30 s."""
    require(set(names := faults.split(',')) <= set(FAULTS), '--faults takes only these names', *FAULTS)
    require(faketime := glob.glob('/usr/lib/*/faketime/libfaketimeMT.so.1'), 'libfaketime is missing: install it')

    def environment(node):
        clock = {'FAKETIME_TIMESTAMP_FILE': set_clock(node, '+0'), 'FAKETIME_CACHE_DURATION': '1', 'FAKETIME_DONT_FAKE_MONOTONIC': '1'}
        return {'TIDELOG_ADMIN_LISTEN': admin(node), 'LD_PRELOAD': faketime[0], **clock}

    # On a busy host the nodes would rightly call themselves slow. So they get priority, and disks in memory.
    os.nice(-15)
    os.symlink(os.path.abspath(tidelog.BIN), f'{rig.root}/tidelog')
    timing = {'replication.heartbeat': '100ms', 'replication.election_timeout': '1s', 'replication.balance_after': '0s'}
    settings = {**timing, 'admin.cursor_bytes': '1MiB', 'admin.backup_age': '25s', 'scrub.every': '10s', 'security.mode': 'open'}
    rig.certify()
    await rig.start(6, [2] * 5, settings, CachedDisk, cuts=True, environment=environment)
    drill = Drill(rig)
    await drill.prometheus.check_files()
    await drill.prometheus.check_dashboard()
    await drill.calm()
    for name in names:
        await drill.run(name)
        rig.counts[name] += 1
    for path in '/metrics', '/metrics/logs':
        _, page = await get(admin(drill.node), path)
        code, *said = await run('promtool', 'check', 'metrics', input=page.encode())
        require(code == 0 and '\ntidelog_' in page, 'promtool refuses a page, or it is empty', path, *said)
