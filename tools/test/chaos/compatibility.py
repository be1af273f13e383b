"""Runs this build and an earlier release on the same directories and in one cluster. docs/reference/stability.md lists the guarantees."""

import asyncio, glob, itertools, json, os, re, signal, tarfile
from pathlib import Path
import tidelog
from clients import Clients
from rig import PROJECT, require, info, until
from tidelog import BIN, now

# The smallest WAL, so that little data causes checkpoints and segment rewrites. The timeouts suit a busy host.
SETTINGS = {'wal.budget': '64MiB', 'wal.checkpoint_every': '1MiB', 'replication.balance_after': '0ms', 'io.spin': '0us',
            'replication.heartbeat': '100ms', 'replication.election_timeout': '1s', 'replication.stall_timeout': '20s'}
SORTED_SEGMENTS, SUMMARIES, SNAPSHOTS = 'shard-*/*.sorted', 'shard-*/*.summary', 'snap/*/*.snap'
TIMEOUT_SECONDS = 120


def files(node, pattern):
    return set(glob.glob(f'{node.data}/{pattern}'))


class Cli(tidelog.Commands):
    """The commands of one version, which must succeed."""

    async def run_json(self, *words, input=b'', **values):
        return await run_json(*self.line(*words, **values, output='json'), input=input)

    async def append_all(self, log, payloads, partition=0):
        lines = await self.run_json('append', log=log, partition=partition, timeout=f'{TIMEOUT_SECONDS}s', input=b''.join(it + b'\n' for it in payloads))
        require([line['outcome'] for line in lines] == ['acked'] * len(payloads), 'an append has failed', lines)

    async def payloads(self, log, **values):
        return [tidelog.parse_line(json.dumps(line)).payload for line in await self.run_json('read', log=log, **values) if 'payload' in line]


async def run_json(*command, input=b''):
    code, out, err = await tidelog.run(*command, input=input)
    require(code == 0, 'a command has failed', command, code, out[-2000:], err)
    return [json.loads(line) for line in out.splitlines()]


class Filler:
    """A log that makes the nodes rewrite segments, because it mixes a few lasting records with many that are trimmed at once.

    The lasting records are in partition 0, and follow from their offsets. Partition 2 has the others, in the same shard."""

    NAME, GARBAGE, MARK = 'filler', 2, re.compile(rb'filler (\d{8}) ')

    def __init__(self):
        self.start = self.end = 0

    @staticmethod
    def record(offset):
        return (b'filler %08d ' % offset).ljust(4096, b'.')

    async def grow(self, cli):
        """Each lasting record comes with 1 MiB of garbage."""
        offsets = range(self.end, self.end + 12)
        await cli.append_all(self.NAME, [self.record(it) for it in offsets])
        await cli.append_all(self.NAME, [b'.' * (256 << 10)] * 4 * len(offsets), self.GARBAGE)
        self.end = offsets.stop
        await cli.run_json('log', 'trim', self.NAME, partition=self.GARBAGE, before=4 * self.end)

    async def trim(self, cli, offset):
        await cli.run_json('log', 'trim', self.NAME, partition=0, before=offset)
        self.start = offset

    async def check(self, cli, node):
        found = await cli.payloads(self.NAME, node=node.id, level='local', timeout=f'{TIMEOUT_SECONDS}s')
        require(found == [self.record(it) for it in range(self.start, self.end)], 'a node returns wrong records', node.id)

    def corrupt(self, node):
        """Flips a bit of a live record in a sorted segment."""
        for path in sorted(files(node, SORTED_SEGMENTS), reverse=True):
            if mark := next((it for it in self.MARK.finditer(Path(path).read_bytes()) if int(it[1]) >= self.start), None):
                with open(path, 'r+b') as file:
                    file.seek(mark.end())
                    file.write(b'/')
                return
        require(False, 'no sorted segment has a live record', node.id)


class TwoVersions:
    """A cluster in which each node runs either this build or the release. A version is named by the path of its `tidelog`."""

    def __init__(self, rig, release):
        self.rig, self.release, self.nodes = rig, release, list(rig.nodes.values())

    def name(self, program):
        return 'the release' if program == self.release else 'this build'

    def cli(self, program, node=None):
        return Cli((lambda: [node.address]) if node else self.rig.addresses, program)

    async def stop(self, node, stop_signal):
        code = await node.end(stop_signal)
        require(stop_signal == signal.SIGKILL or code == 0, 'a node has not stopped cleanly', node.id, code)

    async def verify(self, node):
        await asyncio.gather(*(run_json(*tidelog.verify(node.data, program), '--output', 'json') for program in (BIN, self.release)))
        self.rig.counts['directory verified by both'] += 1

    async def wait_until_in_sync(self):
        async def is_in_sync():
            health = await self.rig.commands.health()
            return health['nodes_up'] == len(self.nodes) and health['served'] == health['partitions'] and not health['under_replicated']

        await until('all replicas to be in sync', is_in_sync, TIMEOUT_SECONDS)

    async def transfer_leaders(self, cli, leader):
        async def leads_all():
            await tidelog.run(*cli.line('leader', 'transfer', '--all', to=leader.id))
            replicas = next((it['partitions'] for it in await cli.status() if it['node'] == leader.id), [])
            return replicas and all(replica['leader'] == leader.id for replica in replicas)

        await until(f'node {leader.id} to lead all partitions', leads_all, TIMEOUT_SECONDS)


class MixedCluster(TwoVersions):
    """Three nodes of `tidelog serve` under load, whose directories get every kind of file."""

    def __init__(self, rig, release):
        super().__init__(rig, release)
        self.clients, self.filler, self.numbers = Clients(rig, pace=0.1).load(pinned=False), Filler(), itertools.count()
        self.clients.start(self.clients.keys())

    async def settle(self):
        """Waits until all replicas are in sync, and compares each with the ledger."""
        await self.wait_until_in_sync()
        await self.clients.progress(5)
        for node, p in itertools.product(self.nodes, self.rig.partitions):
            begun = now()
            await until(f'partition {p} to catch up on node {node.id}', lambda: self.clients.audit(p, node.address, begun), TIMEOUT_SECONDS)

    async def age(self, program):
        """Makes each node rewrite segments and take a snapshot, and trims a part of its sorted segments."""
        cli, first = self.cli(program), self.filler.end
        before = {node: files(node, SORTED_SEGMENTS) for node in self.nodes}
        while not all(files(node, SORTED_SEGMENTS) - before[node] and files(node, SUMMARIES) for node in self.nodes):
            require(self.filler.end < first + 512, 'eight times the budget of the WAL has caused no segment rewrite')
            await self.filler.grow(cli)
        await self.filler.trim(cli, self.filler.start + 4)
        await cli.run_json('snapshot', 'take', partition='core')
        require(all(files(node, SNAPSHOTS) for node in self.nodes), 'a node has no snapshot')
        info(f'{self.name(program)} has rewritten segments, after {self.filler.end - first} MiB')

    async def switch(self, program, stops):
        """Stops some nodes at once, each with its own signal, and restarts them with `program`."""
        await asyncio.gather(*(self.stop(node, stop_signal) for node, stop_signal in stops.items()))
        for node, stop_signal in stops.items():
            await self.verify(node)
            self.rig.counts[f'opened by {self.name(program)} after {stop_signal.name}'] += 1
            node.program = program
            node.start()
        await self.settle()
        for node, stop_signal in stops.items():
            require('from the checkpoint' in node.output(node.started_at), 'a node has used no checkpoint', node.id)
            await self.filler.check(self.cli(program), node)
            info(f'node {node.id} runs {self.name(program)} after {stop_signal.name}')

    async def use_cli(self, program, leader):
        """Runs the CLI of `program` against a cluster in which a node of the other version leads all partitions."""
        cli, other, log = self.cli(program, leader), self.cli(leader.program), f'log-{next(self.numbers)}'
        destination, payloads = f'{self.rig.root}/backups', [b'%s %d' % (log.encode(), n) for n in range(10)]

        await cli.run_json('log', 'create', log)
        await self.transfer_leaders(cli, leader)
        await self.settle()
        require(len(await cli.run_json('status')) == len(self.nodes), 'the status lacks a node')
        errors = [it for it in (await cli.health())['findings'] if it['severity'] == 'error']
        require(not errors, 'the health has errors', errors)
        await cli.run_json('recover', 'plan')
        await cli.append_all(log, payloads)
        await cli.run_json('log', 'alter', log, quota='1GiB')
        await cli.run_json('cursor', 'set', 'reader', log=log, partition=0, offset=5)
        await cli.run_json('log', 'trim', log, partition=0, before=3)
        await cli.run_json('log', 'seal', log)
        require(await cli.payloads(log) == payloads[3:], 'a read returns wrong records', log)
        # Both versions add to one destination, and each restores the other's backup.
        (backup,) = await cli.run_json('backup', 'create', to=destination, skip=Filler.NAME)
        await run_json(other.program, 'backup', 'verify', '--from', destination, '--output', 'json')
        await other.run_json('restore', backup=backup['backup'], log=log, **{'from': destination, 'as': f'{log}-copy'})
        require(await cli.payloads(f'{log}-copy') == payloads[3:], 'a restored log has wrong records', log)
        await cli.run_json('log', 'delete', f'{log}-copy')
        require(f'{log}-copy' not in [it['name'] for it in await other.run_json('log', 'list')], 'a deleted log is listed', log)
        info(f'the commands of {self.name(program)} work with the leaders on {self.name(leader.program)}')

    async def repair(self, node):
        """Corrupts a record on a node, which fetches it from its peers."""

        async def is_intact():
            await asyncio.sleep(1)
            return (await tidelog.run(*tidelog.verify(node.data, node.program)))[0] == 0

        await self.stop(node, signal.SIGTERM)
        self.filler.corrupt(node)
        for program in BIN, self.release:
            code, out, _ = await tidelog.run(*tidelog.verify(node.data, program))
            require(code == 1, f'{self.name(program)} does not find the corruption', out)
        node.start()
        await node.ready()
        await until('the repair', is_intact, TIMEOUT_SECONDS)
        await self.settle()
        info(f'node {node.id} has repaired a record')


async def local_logs(root, release):
    """Each version reads a LocalLog, and copies it into a new one for the other. The release has recorded the first one."""
    with tarfile.open(PROJECT / 'tools/cli/tests/frozen/0.2/recorded.tar.gz') as archive:
        archive.extractall(root, [it for it in archive if it.name.split('/')[0] == 'local'])
    source, groups = f'{root}/local', []
    for number, program in enumerate((BIN, release, BIN)):
        copy = f'{root}/local-{number}'
        (report,) = await run_json(program, 'wal', 'repair', source, '--apply', '--into', copy, '--output', 'json')
        require(report['lossless'] and not report['refusal'], 'a LocalLog of the other version does not open', program, report)
        source, groups = copy, [*groups, {it['group']: it['kept'] for it in report['groups']}]
    require(groups[0] and groups == groups[:1] * 3, 'the versions find different entries in a LocalLog', groups)


async def compatibility(rig, release='target/release-53ea3c73/tidelog'):
    """A loaded cluster of an earlier release is upgraded to this build, rolled back, and upgraded for good.

    --release names the binary of that release."""
    require(os.access(release, os.X_OK) and release != BIN, '--release must name another binary than TIDELOG', release)
    await local_logs(rig.root, release)
    rig.program = release
    await rig.start(2, (2, 1, 1), SETTINGS)
    cluster, (clean, kill) = MixedCluster(rig, release), (signal.SIGTERM, signal.SIGKILL)
    first, second, third = rig.random.sample(cluster.nodes, 3)
    await cluster.cli(release).run_json('log', 'create', Filler.NAME, partitions=Filler.GARBAGE + 1)
    await cluster.settle()
    await cluster.age(release)

    await cluster.switch(BIN, {first: clean})
    await cluster.use_cli(release, leader=first)
    await cluster.switch(BIN, {second: kill})
    await cluster.use_cli(BIN, leader=third)
    await cluster.switch(BIN, {third: kill})

    await cluster.age(BIN)
    await cluster.repair(first)
    await cluster.switch(release, {first: kill})
    await cluster.switch(release, {second: clean, third: kill})
    await cluster.switch(BIN, {first: clean, second: kill, third: clean})

    before = (await rig.commands.status())[0]['feature_level']
    create_kv = 'log', 'create', 'kv', '--until-snapshotted'
    code, _, err = await tidelog.run(*cluster.cli(BIN).line(*create_kv))
    require(code == 1 and 'feature level 2' in err, 'a setting of level 2 was accepted at level 1', code, err)
    if max(it['level'] for it in await cluster.cli(BIN).run_json('cluster', 'raise')) == before:
        await cluster.switch(release, {first: clean})
    else:
        await cluster.stop(first, clean)
        code, _, err = await tidelog.run('timeout', 30, *tidelog.serve(first.config, [], program=release))
        require(code == 1 and tidelog.TOO_OLD in err, 'the release has not rejected a directory after the raise', code, err)
        rig.counts['rollback rejected'] += 1
        first.start()
        await cluster.settle()
        # The CLI of the release does not know the setting, but must be able to alter the log without losing it.
        await cluster.cli(BIN).run_json(*create_kv)
        await cluster.cli(release).run_json('log', 'alter', 'kv', quota='1GiB')
        (log,) = await cluster.cli(BIN).run_json('log', 'describe', 'kv')
        require(log['settings']['until_snapshotted'] and log['settings']['quota_bytes'], 'the release has lost a setting', log)
    await cluster.clients.finish()
