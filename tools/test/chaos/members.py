"""The scenario `members`: changes of the members during faults, under a load of all kinds of operations.

Each round begins on a healthy cluster and destroys at most one disk, so nothing that was acknowledged may be lost."""

import asyncio, collections, contextlib, json, signal
import tidelog
from clients import Clients
from ledger import KEYS, falsify
from rig import CachedDisk, Failure, require, say
from tidelog import CORE, now

PARTITIONS, FOUNDERS, SHARDS, RETENTION = 12, range(1, 6), 2, 60
# Seconds after the last fault: until the commands that `status` names are given, and until the round fails.
HELP_AFTER, BOUND = 30, 120
# A run of this many seconds must have had everything that is listed below.
COMPLETE = 900
CHANGES = ['add', 'add again', 'drain', 'undrain', 'remove', 'remove a lost node', 'replace', 'new address', 'all new addresses', 'move', 'cancel']
FAULTS = ['kill', 'SIGTERM', 'SIGSTOP', 'one-way cut', 'power cut of one', 'power cut of several', 'power cut of all']
OTHERS = ['command killed', 'fault during a command', 'packet dropped', 'torn write found', 'snapshot of the core', 'replica shortened by retention']
OPERATIONS = ['append', 'append in a session', 'append with a fence', 'append refused', 'append unknown', 'stale fence refused', 'read']
OPERATIONS += ['record tailed', 'replica compared', 'key put', 'key conflict', 'key read', 'change watched', 'lease granted', 'lease kept']
SETTINGS = {'wal.sync': 'fdatasync', 'wal.budget': '64MiB', 'wal.checkpoint_every': '1MiB', 'replication.balance_after': '10s'}
SETTINGS |= {'snapshot.interval': '20s', 'retention.age': f'{RETENTION}s', 'retention.follower_bytes': '16KiB', 'retention.removed_age': '30s'}


class Run:
    def __init__(self, rig):
        self.rig, self.random, self.counts, self.nodes = rig, rig.random, rig.counts, rig.nodes
        self.zones, self.drained, self.left, self.last_id = self.random.random() < 0.5, set(), [], max(FOUNDERS)
        self.clients = Clients(rig, pace=0.4, silence=5, sizes=(0, 50, 200, 5000), retention=RETENTION)
        self.commands, self.command_begins, self.status, self.leaders = 0, asyncio.Event(), [], {}

    @contextlib.asynccontextmanager
    async def holding(self, nodes):
        """Those of the nodes that are still members. Nothing else stops or starts them meanwhile."""
        async with contextlib.AsyncExitStack() as locks:
            for node in sorted(nodes, key=lambda node: node.id):
                await locks.enter_async_context(node.lock)
            yield [node for node in nodes if node.process]

    # Changes

    async def attempt(self, kind, **values):
        """Gives a command once, and may kill it. Returns whether it has succeeded."""
        self.commands += 1
        self.command_begins.set()
        try:
            async with asyncio.timeout(self.random.expovariate(4) if self.random.random() < 0.35 else None):
                code, out, err = await self.rig.commands.order(kind, **values)
            say('   ', kind, values, '->', code, (err if code else out).strip()[-400:].replace('\n', ' | '))
            return code == 0
        except asyncio.TimeoutError:
            say('   ', kind, values, '-> killed')
            self.counts['command killed'] += 1
        finally:
            self.commands -= 1

    async def order(self, kind, node):
        while not await self.attempt(kind, node=node.id, address=node.address, seconds=15):
            await asyncio.sleep(0.5)

    async def retire(self, node):
        async with self.holding([node]):
            await node.end()
            del self.nodes[node.id]
            await node.disk.destroy()

    async def change(self, kind, node=None):
        say('change:', kind, node.id if node else '')
        if kind in ('add', 'add again'):
            self.last_id += kind == 'add'
            node = await self.rig.new_node(self.last_id if kind == 'add' else self.left.pop(), SHARDS)
            node.seeds, node.network = self.rig.addresses(), self.random.randint(1, 250)
            node.start()
            self.nodes[node.id] = node
            await self.order('add', node)
        elif kind in ('drain', 'undrain'):
            await self.order(kind, node)
            self.drained ^= {node.id}
        elif kind in ('remove', 'remove a lost node'):
            if kind != 'remove':
                await self.retire(node)
            await self.order('remove', node)
            if kind == 'remove':
                await self.retire(node)
            self.drained.discard(node.id)
            self.left.append(node.id)
        elif kind == 'replace':
            async with self.holding([node]):
                await node.wipe()
                node.network = self.random.choice((node.network, self.random.randint(1, 250)))
                node.start()
            await self.order('replace', node)
        elif kind in ('new address', 'all new addresses'):
            async with self.holding([node] if kind == 'new address' else list(self.nodes.values())) as nodes:
                await asyncio.gather(*(each.end(self.random.choice((signal.SIGKILL, signal.SIGTERM))) for each in nodes))
                for each in nodes:
                    each.network = (each.network + self.random.randrange(249)) % 250 + 1
                if kind == 'all new addresses':
                    self.clients.restart_tails()
                    # Each node gets one right address.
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
        places = [place for place in await self.rig.commands.places() if place['partition'] != CORE]
        if not places:
            return False
        place = self.random.choice(places)
        p, targets = place['partition'], sorted(self.nodes.keys() - self.drained - set(place['voters']))
        if not targets or not await self.attempt('move', partition=p, source=self.random.choice(place['voters']), node=self.random.choice(targets)):
            return False
        if cancel:
            # The command fails if the move is too far on.
            self.counts['move taken back'] += bool(await self.attempt('cancel', partition=p))
        return True

    def plan(self):
        """One or two changes, of different nodes. At least four nodes stay undrained, and at most one disk is lost."""
        free, changes = list(self.nodes.values()), []
        spare = len(free) - len(self.drained) > 4
        allowed = set(CHANGES)
        if len(free) > 5:
            allowed -= {'add', 'add again'}
        if not self.left:
            allowed -= {'add again'}
        if not spare:
            allowed -= {'drain'} if self.drained else {'drain', 'remove', 'remove a lost node'}
        allowed -= {'drain'} if self.drained else {'undrain'}
        for _ in range(self.random.randint(1, 2)):
            kind = self.rig.rarest(sorted(allowed & {'add', 'add again'} if len(self.nodes) < 5 and not changes else allowed), 3)
            of_drained = kind == 'undrain' or kind.startswith('remove') and not spare
            fit = [node for node in free if node.id in self.drained or not of_drained]
            if not fit:
                break
            node = None if kind in ('add', 'add again', 'all new addresses', 'move', 'cancel') else self.random.choice(fit)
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
                self.begins(kind, pairs, seconds + 1)
                return await asyncio.sleep(seconds + 1)
        async with self.holding([first] + others[: more.get(kind, self.random.choice((0, 0, 1)))]) as nodes:
            self.begins(kind, [node.id for node in nodes], seconds)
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
                # A host without power sees no error of its disk, and closes no connection to its peers.
                self.signal(nodes, signal.SIGSTOP)
                for node in nodes:
                    node.disk.cut_power()
                with self.rig.network.cut([(node.id, other.id) for node in nodes for other in everyone if other is not node]):
                    await asyncio.gather(*(node.end() for node in nodes))
                    await asyncio.gather(asyncio.sleep(seconds), *(node.disk.restore_power() for node in nodes))
            for node in nodes:
                node.start()

    async def tear(self, nodes):
        """Has the nodes write records of several pages, of which only some become durable. This needs `sync = "fdatasync"`."""
        await asyncio.gather(*(node.disk.freeze() for node in nodes))
        for p in self.random.sample(range(PARTITIONS), PARTITIONS):
            self.rig.spawn(self.clients.append(p, size=9000))
        await asyncio.sleep(0.2)
        await asyncio.gather(*(asyncio.to_thread(node.disk.tear, node.process) for node in nodes))

    def signal(self, nodes, number):
        for node in nodes:
            node.send(number)

    def begins(self, kind, victims, seconds):
        say('fault:', kind, victims, f'for {seconds} s')
        self.counts[kind] += 1
        self.counts['fault during a command'] += self.commands > 0

    async def faults(self, preferred, aimed):
        """Two faults in a row. If `aimed`, the first one follows closely on the beginning of a change."""
        if aimed:
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self.command_begins.wait(), 15)
        for _ in range(2):
            await asyncio.sleep(self.random.expovariate(6 if aimed else 0.6))
            await self.fault(self.rig.rarest(FAULTS, 3), preferred)

    # Convergence

    async def unsettled(self):
        """Why the cluster has not converged, or None."""
        self.status = await self.rig.commands.status()
        with open(f'{self.rig.root}/status.json', 'w') as file:
            json.dump(self.status, file, indent=1)
        members, undrained, replicas = set(self.nodes), self.nodes.keys() - self.drained, collections.defaultdict(dict)
        seen = {(node['node'], node['address'], node['reachable']) for node in self.status}
        if differ := seen ^ {(node.id, node.address, True) for node in self.nodes.values()}:
            return f'status and the running nodes differ in {differ}'
        for node in self.status:
            for replica in node['partitions']:
                replicas[replica['partition']][node['node']] = replica
                if replica['barred'] or replica['contradicted'] or replica['lost']:
                    raise Failure(f'no disk went back in time, but node {node["node"]} shows {replica}')
        for node in self.status:
            if node['waiting'] or node['waits'] or set(node['connected']) != members - {node['node']}:
                return f'node {node["node"]}: connected to {node["connected"]}, {node["waiting"]} {node["waits"]}'
        places = {place['partition']: place for place in await self.rig.commands.places()}
        for p in [*range(PARTITIONS), CORE]:
            views = {(r['leader'], tuple(r['voters']), tuple(r['learners']), bool(r.get('outgoing') or r['damaged'])) for r in replicas[p].values()}
            if len(views) != 1:
                return f'the replicas {list(replicas[p])} of partition {p} differ: {views}'
            leader, voters, learners, unfinished = views.pop()
            if p == CORE:
                right = {*voters, *learners} == members and len(voters) in ((3,) if len(undrained) < 5 else (3, 5) if self.zones else (5,))
            else:
                place = {key: value for key, value in places.get(p, {}).items() if key not in ('partition', 'log', 'number', 'configuration')}
                right = len(voters) == 3 and not learners and place == {'voters': list(voters), 'learners': []}
            if not right or unfinished or leader not in voters or not undrained >= set(voters) or replicas[p].keys() != {*voters, *learners}:
                return f'partition {p} is on {list(replicas[p])}: leader {leader}, voters {voters}, learners {learners}, in the map {places.get(p)}'
            self.leaders[p] = leader
        self.replicas = replicas

    async def help(self):
        """Gives the commands that `status` names for its long waits."""
        waits = [wait for node in self.status for wait in node.get('waits', []) if wait['waited_ms'] > HELP_AFTER * 1000]
        for kind, command in {(wait['kind'], wait['command']) for wait in waits}:
            output, offer = await self.rig.commands.follow(command)
            say(f'status names `{command}` for a wait of the kind {kind}:\n{output}')
            self.counts[f'command for a wait of the kind {kind}'] += 1
            if offer:
                self.clients.recovered = True
                say(*offer, await self.rig.commands.accept(offer))
                self.counts['recovery'] += 1

    async def converge(self, changes=()):
        """Waits until the changes are done and the cluster is whole, every log takes writes, and replicas and tails have them."""
        healed = helped = now()
        acked, wanted, last = dict(self.clients.last_acked), None, None
        while True:
            why = await self.unsettled()
            if not all(change.done() for change in changes):
                why = f'a command has not succeeded; {why}'
            if not why and (idle := [log for log in [*range(PARTITIONS), KEYS] if self.clients.last_acked.get(log) == acked.get(log)]):
                why = f'nothing was acknowledged in {idle}'
            if not why:
                wanted = wanted or (now(), dict(self.clients.last_acked))
                if behind := [log for log, ordinal in wanted[1].items() if self.clients.ledger.position(log) < ordinal]:
                    why = f'the tails of {behind} are behind'
            if not why:
                each = [(p, id) for p in range(PARTITIONS) for id in self.replicas[p]]
                if behind := [(p, id) for p, id in each if not await self.clients.audit(p, self.nodes[id].address, wanted[0])]:
                    why = f'the replicas {behind} (partition, node) are behind'
            if not why:
                if now() - healed > HELP_AFTER / 2:
                    say('the last obstacle was:', last)
                self.clients.note('settled')
                return now() - healed
            if now() - healed > BOUND:
                raise Failure(f'no convergence within {BOUND} s: {why}')
            if now() - helped > HELP_AFTER:
                say('not converged:', why)
                await self.help()
                helped = now() - HELP_AFTER / 2
            last = why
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
        say('healed')
        return await self.converge(changes)

    async def age(self):
        """No data directory of an initial member is left afterwards, and each replica of the core begins behind a snapshot."""
        for id in FOUNDERS:
            for change in [('add',), ('remove', self.nodes[id])] if id % 2 else [('replace', self.nodes[id])]:
                await self.converge([self.rig.spawn(self.change(*change))])
        end = now() + BOUND
        while not all(replica['snapshot'] and replica['first_readable'] > 1 for replica in self.replicas[CORE].values()):
            if now() > end:
                raise Failure('the core takes no snapshots')
            await self.converge()
        self.counts.clear()

    async def main(self, seconds, aged):
        say('three zones' if self.zones else 'no zones')
        zone, clients = lambda id: f'zone-{id % 3}' if self.zones else 'none', self.clients
        await self.rig.start(PARTITIONS, [SHARDS] * len(FOUNDERS), SETTINGS, CachedDisk, cuts=True, zone=zone)
        clients.start(*(work(p) for p in range(PARTITIONS) for work in (clients.writer, clients.reader, clients.tail)))
        clients.start(*map(clients.session, range(0, PARTITIONS, 3)), clients.tail(KEYS), *(work() for work in [clients.keys, clients.leases] * 3))
        await self.converge()
        if aged:
            await self.age()
        end = now() + seconds
        while now() < end:
            took = await self.round()
            self.counts['round'] += 1
            say(f'round {self.counts["round"]} has converged in {took:.1f} s: nodes {sorted(self.nodes)}, drained {sorted(self.drained)}')
        self.counts['falsified history noticed'] = falsify(clients.ledger.history, retention=RETENTION)
        self.counts['packet dropped'] = self.rig.network.dropped()
        for line in self.rig.lines():
            self.counts['snapshot of the core'] += tidelog.CORE_SNAPSHOT in line
            self.counts['torn write found'] += tidelog.reports_torn_write(line)
        missing = [kind for kind in CHANGES + FAULTS + OTHERS + OPERATIONS if not self.counts[kind]]
        require(not clients.wrong, 'a client has failed', *clients.wrong)
        require(seconds < COMPLETE or not missing, 'these have never happened', *missing)


async def members(rig, seconds=60, aged=False):
    """Changes of the members during kills, stops, one-way cuts and power cuts. Needs root.

    With --aged, all initial members are removed or replaced first, and the core takes snapshots."""
    await Run(rig).main(seconds, aged)
