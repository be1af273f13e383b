"""Measures clusters on this host, with the rig of tools/chaos. TIDELOG names the program, and CHAOS_DIR a folder on the disk to measure."""

import asyncio, contextlib, datetime, os, re, signal, socket, sys, time
from statistics import median

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(__file__) + '/../../tools/chaos')
import tidelog
from clients import Clients
from rig import main, require, until
from tidelog import now


def spread(values):
    ms = sorted(1000 * value for value in values)
    return f'{len(ms)} times, p50 {median(ms):.1f} ms, p99 {ms[int(0.99 * len(ms))]:.1f} ms, worst {ms[-1]:.1f} ms' if ms else 'never'


async def append(clients, partition, records=1):
    """Appends a batch of records of 1 KiB, and repeats it until it is acknowledged."""
    request, end = tidelog.append(partition, [bytes(1024)] * records), now() + 60
    while (answer := await clients.ask_leader(partition, request)).code != 'appended':
        require(now() < end, 'an append was not acknowledged', partition, answer)
        await asyncio.sleep(0.01 * (answer.code != 'notleader'))


async def p99(clients, seconds, rate=1000, partitions=None):
    """Runs an open loop, and returns its p99 in ms. `tidelog bench` would load a log of its own, not the rig's partitions."""

    async def timed(partition):
        begun = now()
        await append(clients, partition)
        return now() - begun

    begun, tasks = now(), []
    for number in range(int(seconds * rate)):
        await asyncio.sleep(begun + number / rate - now())
        tasks.append(clients.rig.spawn(timed(next(clients.numbers) % (partitions or len(clients.rig.partitions)))))
    return 1000 * sorted(await asyncio.gather(*tasks))[int(0.99 * len(tasks))]


async def fill(clients, megabytes):
    for number in range(16 * megabytes):
        await append(clients, number % len(clients.rig.partitions), 64)


async def settled(rig, partitions, shards=(1, 1, 1)):
    """Starts a cluster with a replica on each node, and appends to every partition. Returns clients that know the leaders."""
    await rig.start(partitions, shards, {'cluster.replication': len(shards)})
    clients = Clients(rig)
    for partition in rig.partitions:
        await append(clients, partition)
    return clients


async def handover(rig, transfers=100, stops=20, kills=50, silences=0, rate=5000):
    """The longest time without an acknowledgement when the leader changes."""
    await rig.start()
    clients = Clients(rig, sizes=(240,))
    clients.start(clients.stream(rate, asyncio.Event()))
    await clients.progress(rate)
    kinds = ('nothing', 30, 0.3), ('transfer', transfers, 0.3), ('SIGTERM', stops, 1), ('SIGKILL', kills, 1.5), ('SIGSTOP', silences, 3)
    for kind, count, seconds in kinds:
        gaps = []
        for _ in range(count):
            leader, begun = await rig.leader(), now()
            if kind == 'transfer':
                rig.counts['transfer refused'] += bool((await rig.commands.order(kind, partition=0, node=rig.others(leader)[0].id))[0])
            elif kind == 'SIGSTOP':
                leader.send(signal.SIGSTOP)
            elif kind != 'nothing':
                require(await leader.end(signal.Signals[kind]) == 0 or kind == 'SIGKILL', 'a node did not stop cleanly', leader.id)
            await asyncio.sleep(seconds)
            gaps.append(clients.longest_gap(begun, now()))
            leader.send(signal.SIGCONT)
            if not leader.process:
                leader.start()
                await leader.ready()
            await asyncio.sleep(0.7 * kind.startswith('SIG'))
        print(f'{kind}: {spread(gaps)}')


async def idle(rig, partitions=10000, seconds=8):
    """The cost of idle partitions, and their time without a leader after the node that leads most is killed."""

    def elections():
        won = [(line, id) for id, node in rig.nodes.items() for line in node.output().splitlines() if tidelog.ELECTED in line]
        return sorted((datetime.datetime.fromisoformat(line.split()[0]), re.search(r'partition=(\w+)', line)[1], id) for line, id in won)

    begun = now()
    await rig.start(partitions)
    await until('leaders', lambda: len({p for _, p, _ in elections()}) > partitions, 120)
    print(f'all are led after {now() - begun:.1f} s')
    for _ in range(3):
        before = {node: node.usage()[0] for node in rig.nodes.values()}
        await asyncio.sleep(seconds)
        print(', '.join(f'{100 * (node.usage()[0] - used) / seconds:.1f} % of a core and {node.usage()[1]} MiB' for node, used in before.items()))
    leaders = {p: id for _, p, id in elections()}
    victim, killed = max(rig.nodes, key=list(leaders.values()).count), datetime.datetime.now(datetime.timezone.utc)
    await rig.nodes[victim].end()
    await asyncio.sleep(5)
    again = {p: (at - killed).total_seconds() for at, p, _ in reversed(elections()) if at > killed and leaders[p] == victim}
    print(f'a node that led {list(leaders.values()).count(victim)} was killed; led again: {spread(again.values())}')


async def wake(rig, rounds=3, partitions=10000):
    """The first record of a quiescent partition against one of a busy partition."""
    clients = await settled(rig, partitions)
    await asyncio.sleep(5)
    for _ in range(rounds):
        print(f'p99 in ms: busy {await p99(clients, 4, 500, partitions=1):.1f}, quiescent {await p99(clients, 4, 500):.1f}')


async def hop(rig, rounds=3, reads=10000):
    """A read at the shard that holds its partition against one at the other shard."""
    await settled(rig, 2, [2])
    connection = await tidelog.Connection.open(rig.nodes[1].address)
    for p, name in [(0, 'at its shard'), (1, 'with a hop')] * rounds:
        last = (await connection.send(tidelog.read(p, 1, 'local', 1))).newest
        begun, used = now(), rig.nodes[1].usage()[0]
        for _ in range(reads):
            require((await connection.send(tidelog.read(p, last, 'local', 1))).code == 'records', 'a read has failed')
        print(f'{name}: {1e6 * (now() - begun) / reads:.0f} µs, {1e6 * (rig.nodes[1].usage()[0] - used) / reads:.0f} µs of the node')


async def beside(clients, name, change):
    """Prints the time that a change takes, and the p99 of appends in windows of 3 s before it and meanwhile."""

    async def timed():
        begun = now()
        await change
        return now() - begun

    before, meanwhile, task = [await p99(clients, 3) for _ in range(4)], [], clients.rig.spawn(timed())
    while not task.done():
        meanwhile.append(await p99(clients, 3))
    shown = (f'{median(each):.1f} (worst {max(each):.1f})' for each in (before, meanwhile))
    print(f'{name}: {task.result():.1f} s;', 'p99 in ms: {} before, {} meanwhile'.format(*shown))


async def changes(rig, partitions=12, megabytes=50):
    """The cost for appends while a follower is replaced, a fourth node joins, and that node is drained."""

    async def order(kind, goal):
        async def placed():
            return not await rig.commands.places(moving=True) and goal == sum(4 in place['voters'] for place in await rig.commands.places())

        copies = lambda: sum(tidelog.REPLICA_BEGUN in line for line in rig.lines())
        before, (code, _, err) = copies(), await rig.commands.order(kind, node=4, address=new.address, seconds=600)
        require(code == 0, 'a command has failed', err)
        while not await placed():
            await asyncio.sleep(0.5)
        print(f'{copies() - before} replicas were copied; the least is {partitions * 3 // 4}')

    clients = await settled(rig, partitions)
    await fill(clients, megabytes)
    await beside(clients, 'replace', rig.replace(rig.others(await rig.leader())[0]))
    new = await rig.new_node(4)
    new.seeds, rig.nodes[4] = rig.addresses(), new
    new.start()
    await beside(clients, 'join', order('add', partitions * 3 // 4))
    await beside(clients, 'drain', order('drain', 0))


async def back(rig, partitions=12, megabytes=100, rate=1000):
    """A node misses some megabytes, and catches up beside a load."""

    async def is_behind():
        status = await rig.commands.status()
        return sum(p['lag'] for node in status for p in node['partitions']) > 200 + rate / 2 or not all(node['partitions'] for node in status)

    read = lambda: sum(int(open(f'/proc/{rig.nodes[id].process.pid}/io').read().split()[9]) for id in (1, 2)) / 1e6
    clients = await settled(rig, partitions)
    await rig.nodes[3].end()
    await fill(clients, megabytes)
    before, begun = read(), now()
    rig.nodes[3].start()
    await rig.nodes[3].ready()
    while (behind := await is_behind()) and now() < begun + 60:
        await p99(clients, 1, rate)
    print('still behind' if behind else 'caught up', f'after {now() - begun:.0f} s; {read() - before:.0f} MB read')


async def flood(rig, connections=100, seconds=10, unread=False):
    """The cost for appends while many connections ask the leader for the whole log, and read the answers or leave them --unread."""

    def readers(leader):
        end, peak = now() + seconds, 0
        unsent = {socket.create_connection(leader.address.split(':')): tidelog.flood(500) for _ in range(connections)}
        while now() < end:
            for each, data in unsent.items():
                with contextlib.suppress(OSError):
                    unsent[each] = data[each.send(data, socket.MSG_DONTWAIT) :]
                with contextlib.suppress(OSError):
                    unread or each.recv(1 << 20, socket.MSG_DONTWAIT)
            peak = max(peak, leader.usage()[1])
            time.sleep(0.01)
        print(f'the leader had at most {peak} MiB')

    clients = await settled(rig, 1)
    await fill(clients, 64)
    leader = await rig.leader()
    await beside(clients, 'flood', asyncio.to_thread(readers, leader))
    print('it still leads' if await rig.leader() is leader else 'it was deposed')
    greeted = await asyncio.gather(*(tidelog.Connection.open(rig.nodes[1].address, 5) for _ in range(600)))
    print(f'{sum(map(bool, greeted))} of 600 connections at once were greeted')


main(__doc__, [handover, idle, wake, hop, changes, back, flood])
