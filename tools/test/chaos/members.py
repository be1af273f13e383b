"""The scenario `members`: membership changes during faults, under a workload with all kinds of operations.

Each round begins on a healthy cluster and destroys at most one disk, so nothing that was acknowledged may be lost."""

import asyncio
import collections
import contextlib
import json
import signal

import tidelog
from clients import Clients
from ledger import KEYS, falsify
from rig import CachedDisk, Failure, info, require
from tidelog import CORE, now

PARTITIONS, INITIAL_MEMBERS, SHARDS, RETENTION = 12, range(1, 6), 2, 60
# Seconds after the last fault: until the commands that `status` suggests are run, and until the round fails.
INTERVENE_AFTER, CONVERGENCE_TIMEOUT = 30, 120
# A run of this many seconds must have covered everything that is listed below.
FULL_RUN_SECONDS = 900
CHANGES = ['add', 'add again', 'drain', 'undrain', 'remove', 'remove a lost node', 'replace', 'new address', 'all new addresses', 'move', 'cancel']
FAULTS = ['kill', 'SIGTERM', 'SIGSTOP', 'one-way cut', 'power cut of one', 'power cut of several', 'power cut of all']
OTHERS = ['command killed', 'fault during a command', 'packet dropped', 'torn write found', 'snapshot of the core', 'replica shortened by retention']
OPERATIONS = ['append', 'append in a session', 'append with a fence', 'append rejected', 'append unknown', 'stale fence rejected', 'read']
OPERATIONS += ['record tailed', 'replica compared', 'key put', 'key conflict', 'key read', 'change watched', 'lease granted', 'lease kept']
SETTINGS = {'wal.sync': 'fdatasync', 'wal.budget': '64MiB', 'replication.balance_after': '10s'}
SETTINGS |= {'retention.age': f'{RETENTION}s', 'retention.follower_bytes': '16KiB'}
HOOKS = {'wal.checkpoint_every': '1MiB', 'snapshot.interval': '20s', 'retention.removed_age': '30s'}


class Run:
    def __init__(self, rig):
        self.rig, self.random, self.counts, self.nodes = rig, rig.random, rig.counts, rig.nodes
        self.zones, self.drained, self.removed_ids, self.last_id = self.random.random() < 0.5, set(), [], max(INITIAL_MEMBERS)
        self.clients = Clients(rig, pace=0.4, silence=5, sizes=(0, 50, 200, 5000), retention=RETENTION)
        self.commands, self.command_begins, self.status, self.leaders = 0, asyncio.Event(), [], {}

    @contextlib.asynccontextmanager
    async def locked(self, nodes):
        """Locks the nodes, so that nothing else stops or starts them, and yields those that are still members."""
        async with contextlib.AsyncExitStack() as locks:
            for node in sorted(nodes, key=lambda node: node.id):
                await locks.enter_async_context(node.lock)
            yield [node for node in nodes if node.process]

    # Changes

    async def attempt(self, kind, **values):
        """Runs an admin command once, and may kill it midway. Returns whether it succeeded."""
        self.commands += 1
        self.command_begins.set()
        try:
            async with asyncio.timeout(self.random.expovariate(4) if self.random.random() < 0.35 else None):
                code, out, err = await self.rig.commands.run_admin(kind, **values)
            info('   ', kind, values, '->', code, (err if code else out).strip()[-400:].replace('\n', ' | '))
            return code == 0
        except asyncio.TimeoutError:
            info('   ', kind, values, '-> killed')
            self.counts['command killed'] += 1
        finally:
            self.commands -= 1

    async def run_admin(self, kind, node):
        while not await self.attempt(kind, node=node.id, address=node.address, seconds=15):
            await asyncio.sleep(0.5)

    async def retire(self, node):
        async with self.locked([node]):
            await node.end()
            del self.nodes[node.id]
            await node.disk.destroy()

    async def change(self, kind, node=None):
        info('change:', kind, node.id if node else '')
        if kind in ('add', 'add again'):
            self.last_id += kind == 'add'
            node = await self.rig.new_node(self.last_id if kind == 'add' else self.removed_ids.pop(), SHARDS)
            node.seeds, node.network = self.rig.addresses(), self.random.randint(1, 250)
            node.start()
            self.nodes[node.id] = node
            await self.run_admin('add', node)
        elif kind in ('drain', 'undrain'):
            await self.run_admin(kind, node)
            self.drained ^= {node.id}
        elif kind in ('remove', 'remove a lost node'):
            if kind != 'remove':
                await self.retire(node)
            await self.run_admin('remove', node)
            if kind == 'remove':
                await self.retire(node)
            self.drained.discard(node.id)
            self.removed_ids.append(node.id)
        elif kind == 'replace':
            async with self.locked([node]):
                await node.wipe()
                node.network = self.random.choice((node.network, self.random.randint(1, 250)))
                node.start()
            await self.run_admin('replace', node)
        elif kind in ('new address', 'all new addresses'):
            async with self.locked([node] if kind == 'new address' else list(self.nodes.values())) as nodes:
                await asyncio.gather(*(each.end(self.random.choice((signal.SIGKILL, signal.SIGTERM))) for each in nodes))
                for each in nodes:
                    each.network = (each.network + self.random.randrange(249)) % 250 + 1
                if kind == 'all new addresses':
                    self.clients.restart_tails()
                    # Each node gets one valid seed address.
                    for before, each in zip(nodes[-1:] + nodes, nodes):
                        each.seeds = [before.address]
                for each in nodes:
                    each.start()
            self.command_begins.set()
        else:
            while not await self.move(cancel=kind == 'cancel'):
                await asyncio.sleep(0.5)
        self.counts[kind] += 1

    async def move(self, cancel):
        placements = [placement for placement in await self.rig.commands.placements() if placement['partition'] != CORE]
        if not placements:
            return False
        placement = self.random.choice(placements)
        p, targets = placement['partition'], sorted(self.nodes.keys() - self.drained - set(placement['voters']))
        if not targets or not await self.attempt('move', partition=p, source=self.random.choice(placement['voters']), node=self.random.choice(targets)):
            return False
        if cancel:
            # The command fails if the move has progressed too far.
            self.counts['move taken back'] += bool(await self.attempt('cancel', partition=p))
        return True

    def plan(self):
        """One or two changes, of different nodes. At least four nodes stay undrained, and at most one disk is lost."""
        free, changes = list(self.nodes.values()), []
        spare = len(free) - len(self.drained) > 4
        allowed = set(CHANGES)
        if len(free) > 5:
            allowed -= {'add', 'add again'}
        if not self.removed_ids:
            allowed -= {'add again'}
        if not spare:
            allowed -= {'drain'} if self.drained else {'drain', 'remove', 'remove a lost node'}
        allowed -= {'drain'} if self.drained else {'undrain'}
        for _ in range(self.random.randint(1, 2)):
            kind = self.rig.least_frequent(sorted(allowed & {'add', 'add again'} if len(self.nodes) < 5 and not changes else allowed), 3)
            of_drained = kind == 'undrain' or kind.startswith('remove') and not spare
            candidates = [node for node in free if node.id in self.drained or not of_drained]
            if not candidates:
                break
            node = None if kind in ('add', 'add again', 'all new addresses', 'move', 'cancel') else self.random.choice(candidates)
            changes.append((kind, node))
            if kind == 'all new addresses':
                break
            free = [each for each in free if each is not node]
            allowed -= {'all new addresses'}
            for exclusive in {'add', 'add again'}, {'drain', 'undrain', 'remove', 'remove a lost node'}, {'replace', 'remove a lost node'}:
                if kind in exclusive:
                    allowed -= exclusive
        return changes

    # Faults

    async def fault(self, kind, preferred):
        everyone = list(self.nodes.values())
        first = self.random.choice([node for node in everyone if node.id in preferred] * 2 + everyone)
        others = self.rig.others(first)
        more = {'power cut of one': 0, 'power cut of several': self.random.randint(1, 2), 'power cut of all': len(others)}
        seconds = self.random.choice((0.1, 1, 2, 4, 7, 13))
        if kind == 'one-way cut':
            pairs = [(first.id, other.id) for other in others[: self.random.choice((1, 2, len(others)))]]
            pairs = pairs if self.random.random() < 0.5 else [pair[::-1] for pair in pairs]
            with self.rig.network.cut(pairs):
                self.record_fault(kind, pairs, seconds + 1)
                return await asyncio.sleep(seconds + 1)
        async with self.locked([first] + others[: more.get(kind, self.random.choice((0, 0, 1)))]) as nodes:
            self.record_fault(kind, [node.id for node in nodes], seconds)
            if kind in ('kill', 'SIGTERM'):
                await asyncio.gather(*(node.end(signal.SIGKILL if kind == 'kill' else signal.SIGTERM) for node in nodes))
                await asyncio.sleep(seconds)
            elif kind == 'SIGSTOP':
                self.signal(nodes, signal.SIGSTOP)
                await asyncio.sleep(seconds)
                return self.signal(nodes, signal.SIGCONT)
            else:
                if self.random.random() < 0.6:
                    await self.tear(nodes)
                # A host that loses power sees no disk error, and does not close its connections to peers.
                self.signal(nodes, signal.SIGSTOP)
                for node in nodes:
                    node.disk.cut_power()
                with self.rig.network.cut([(node.id, other.id) for node in nodes for other in everyone if other is not node]):
                    await asyncio.gather(*(node.end() for node in nodes))
                    await asyncio.gather(asyncio.sleep(seconds), *(node.disk.restore_power() for node in nodes))
            for node in nodes:
                node.start()

    async def tear(self, nodes):
        """Causes torn writes: the nodes write multi-page records, and only some pages become durable. This needs `sync = "fdatasync"`."""
        await asyncio.gather(*(node.disk.freeze() for node in nodes))
        for p in self.random.sample(range(PARTITIONS), PARTITIONS):
            self.rig.spawn(self.clients.append(p, size=9000))
        await asyncio.sleep(0.2)
        await asyncio.gather(*(asyncio.to_thread(node.disk.tear, node.process) for node in nodes))

    def signal(self, nodes, number):
        for node in nodes:
            node.send(number)

    def record_fault(self, kind, victims, seconds):
        info('fault:', kind, victims, f'for {seconds} s')
        self.counts[kind] += 1
        self.counts['fault during a command'] += self.commands > 0

    async def faults(self, preferred, targeted):
        """Injects two faults in a row. If `targeted`, the first fault comes right after the start of a change."""
        if targeted:
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self.command_begins.wait(), 15)
        for _ in range(2):
            await asyncio.sleep(self.random.expovariate(6 if targeted else 0.6))
            await self.fault(self.rig.least_frequent(FAULTS, 3), preferred)

    # Convergence

    async def divergence(self):
        """Returns the reason why the cluster has not converged, or None."""
        self.status = await self.rig.commands.status()
        with open(f'{self.rig.root}/status.json', 'w') as file:
            json.dump(self.status, file, indent=1)
        members, undrained, replicas = set(self.nodes), self.nodes.keys() - self.drained, collections.defaultdict(dict)
        seen = {(node['node'], node['address'], node['reachable']) for node in self.status}
        if differences := seen ^ {(node.id, node.address, True) for node in self.nodes.values()}:
            return f'status and the running nodes differ in {differences}'
        for node in self.status:
            for replica in node['partitions']:
                replicas[replica['partition']][node['node']] = replica
                if replica['excluded'] or replica['contradicted'] or replica['lost']:
                    raise Failure(f'no disk went back in time, but node {node["node"]} shows {replica}')
        for node in self.status:
            if node['waiting'] or node['waits'] or set(node['connected']) != members - {node['node']}:
                return f'node {node["node"]}: connected to {node["connected"]}, {node["waiting"]} {node["waits"]}'
        placements = {placement['partition']: placement for placement in await self.rig.commands.placements()}
        for p in [*range(PARTITIONS), CORE]:
            views = {(r['leader'], tuple(r['voters']), tuple(r['learners']), bool(r.get('outgoing') or r['corrupt_entries'])) for r in replicas[p].values()}
            if len(views) != 1:
                return f'the replicas {list(replicas[p])} of partition {p} differ: {views}'
            leader, voters, learners, unfinished = views.pop()
            if p == CORE:
                is_expected = {*voters, *learners} == members and len(voters) in ((3,) if len(undrained) < 5 else (3, 5) if self.zones else (5,))
            else:
                placement = {key: value for key, value in placements.get(p, {}).items() if key not in ('partition', 'log', 'number', 'configuration', 'leader')}
                is_expected = len(voters) == 3 and not learners and placement == {'voters': list(voters), 'learners': []}
            if not is_expected or unfinished or leader not in voters or not undrained >= set(voters) or replicas[p].keys() != {*voters, *learners}:
                return f'partition {p} is on {list(replicas[p])}: leader {leader}, voters {voters}, learners {learners}, in the map {placements.get(p)}'
            self.leaders[p] = leader
        self.replicas = replicas

    async def run_suggested_commands(self):
        """Runs the commands that `status` suggests for operations that have waited a long time."""
        waits = [wait for node in self.status for wait in node.get('waits', []) if wait['waited_ms'] > INTERVENE_AFTER * 1000]
        for kind, command in {(wait['kind'], wait['command']) for wait in waits}:
            output, offer = await self.rig.commands.follow(command)
            info(f'status names `{command}` for a wait of the kind {kind}:\n{output}')
            self.counts[f'command for a wait of the kind {kind}'] += 1
            if offer:
                self.clients.recovered = True
                info(*offer, await self.rig.commands.accept(offer))
                self.counts['recovery'] += 1

    async def converge(self, changes=()):
        """Waits until the changes are done, the cluster is healthy, every log accepts writes, and replicas and tails have caught up."""
        faults_ended_at = intervened_at = now()
        acked, target, last = dict(self.clients.last_acked), None, None
        while True:
            reason = await self.divergence()
            if not all(change.done() for change in changes):
                reason = f'a command has not succeeded; {reason}'
            if not reason and (idle := [log for log in [*range(PARTITIONS), KEYS] if self.clients.last_acked.get(log) == acked.get(log)]):
                reason = f'nothing was acknowledged in {idle}'
            if not reason:
                target = target or (now(), dict(self.clients.last_acked))
                if lagging := [log for log, ordinal in target[1].items() if self.clients.ledger.position(log) < ordinal]:
                    reason = f'the tails of {lagging} are behind'
            if not reason:
                each = [(p, id) for p in range(PARTITIONS) for id in self.replicas[p]]
                if lagging := [(p, id) for p, id in each if not await self.clients.audit(p, self.nodes[id].address, target[0])]:
                    reason = f'the replicas {lagging} (partition, node) are behind'
            if not reason:
                if now() - faults_ended_at > INTERVENE_AFTER / 2:
                    info('the last obstacle was:', last)
                self.clients.record_event('settled')
                return now() - faults_ended_at
            if now() - faults_ended_at > CONVERGENCE_TIMEOUT:
                raise Failure(f'no convergence within {CONVERGENCE_TIMEOUT} s: {reason}')
            if now() - intervened_at > INTERVENE_AFTER:
                info('not converged:', reason)
                await self.run_suggested_commands()
                intervened_at = now() - INTERVENE_AFTER / 2
            last = reason
            await asyncio.sleep(0.7)

    # The run

    async def round(self):
        async def later(kind, node):
            await asyncio.sleep(self.random.uniform(0, 2))
            await self.change(kind, node)

        plan = self.plan()
        preferred = {self.leaders[CORE], *(node.id for _, node in plan if node)} | {self.last_id + 1}
        self.command_begins.clear()
        changes = [self.rig.spawn(later(*change)) for change in plan]
        await asyncio.gather(self.faults(preferred, True), self.faults(preferred, False))
        info('healed')
        return await self.converge(changes)

    async def age(self):
        """Replaces the data directories of all initial members, and waits until the log of each core replica starts after a snapshot."""
        for id in INITIAL_MEMBERS:
            for change in [('add',), ('remove', self.nodes[id])] if id % 2 else [('replace', self.nodes[id])]:
                await self.converge([self.rig.spawn(self.change(*change))])
        end = now() + CONVERGENCE_TIMEOUT
        while not all(replica['snapshot'] and replica['first_readable'] > 1 for replica in self.replicas[CORE].values()):
            if now() > end:
                raise Failure('the core takes no snapshots')
            await self.converge()
        self.counts.clear()

    async def main(self, seconds, aged):
        info('three zones' if self.zones else 'no zones')
        zone, clients = lambda id: f'zone-{id % 3}' if self.zones else 'none', self.clients
        await self.rig.start(PARTITIONS, [SHARDS] * len(INITIAL_MEMBERS), SETTINGS, CachedDisk, cuts=True, zone=zone, hooks=HOOKS)
        clients.start(*(work(p) for p in range(PARTITIONS) for work in (clients.writer, clients.reader, clients.tail)))
        clients.start(*map(clients.session, range(0, PARTITIONS, 3)), clients.tail(KEYS), *(work() for work in [clients.keys, clients.leases] * 3))
        await self.converge()
        if aged:
            await self.age()
        end = now() + seconds
        while now() < end:
            elapsed = await self.round()
            self.counts['round'] += 1
            info(f'round {self.counts["round"]} has converged in {elapsed:.1f} s: nodes {sorted(self.nodes)}, drained {sorted(self.drained)}')
        self.counts['falsified history noticed'] = falsify(clients.ledger.history, retention=RETENTION)
        self.counts['packet dropped'] = self.rig.network.dropped()
        for line in self.rig.lines():
            self.counts['snapshot of the core'] += tidelog.CORE_SNAPSHOT in line
            self.counts['torn write found'] += tidelog.reports_torn_write(line)
        missing = [kind for kind in CHANGES + FAULTS + OTHERS + OPERATIONS if not self.counts[kind]]
        require(not clients.deferred_failures, 'a client has failed', *clients.deferred_failures)
        require(seconds < FULL_RUN_SECONDS or not missing, 'these have never happened', *missing)


async def members(rig, seconds=60, aged=False):
    """Membership changes during kills, pauses, one-way network partitions and power losses. Needs root.

    With --aged, all initial members are removed or replaced first, and the core takes snapshots."""
    await Run(rig).main(seconds, aged)
