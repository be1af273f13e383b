"""The cost of many partitions and of several shards. Needs no root.

    shards.py partitions ROUNDS     three nodes: 1, 1,000, 4,000 and 10,000 busy partitions
    shards.py single ROUNDS         one node: 1, 1,000 and 10,000 busy partitions
    shards.py wake ROUNDS           three nodes: the first record of a quiet partition against one of a busy partition
    shards.py shards ROUNDS         one node: two shards against one
    shards.py hop ROUNDS            one node: a read at the shard that holds its partition against one at the other shard
    shards.py kills ROUNDS          nodes of 2, 1 and 4 shards with 10,000 partitions under load; each is killed in turn

`kills` reads every partition back from every node. The exit code is 1 if an acknowledged record is missing.
"""

import asyncio, itertools, statistics, sys, time
from loopback import Cluster, medians
from quiet import processor
from wire import Client, Conn, records

MODE, ROUNDS = sys.argv[1], int(sys.argv[2])
LOCAL = 1


def settle(cluster, partitions):
    """Until every partition takes records."""
    while cluster.bench('--pipelined', 256, '--partitions', partitions, '--seconds', 1)['errors']:
        pass


def compare(shapes, loads):
    """`shapes`: name -> arguments of a cluster."""
    reports = {}
    for _ in range(ROUNDS):
        for name, shape in shapes.items():
            with Cluster('shards', **shape) as cluster:
                settle(cluster, shape['partitions'])
                for load in loads:
                    report = cluster.bench(*load.split(), '--partitions', shape['partitions'], '--seconds', 1.5, '--warmup', 0.5)
                    reports.setdefault((load, name), []).append(report)
    for (load, name), each in reports.items():
        print(f'{name}, {load}: {medians(each)}')


def partitions():
    compare({f'{count} partitions': dict(partitions=count) for count in (1, 1000, 4000, 10000)}, ['--closed 64', '--closed 256', '--pipelined 1024'])


def single():
    compare({f'{count} partitions': dict(partitions=count, shards=(1,), replication=1) for count in (1, 1000, 10000)}, ['--closed 64'])


def shards():
    compare({f'{count} shards': dict(partitions=2, shards=(count,), replication=1) for count in (1, 2)}, ['--closed 256', '--closed 512', '--pipelined 1024', '--pipelined 2048'])


def wake():
    with Cluster('shards', 10000) as cluster:
        settle(cluster, 10000)
        time.sleep(5)
        # At this rate each of 10,000 partitions gets a record every 20 s.
        p99 = lambda count: cluster.bench('--rate', 500, '--partitions', count, '--seconds', 4)['latency_us']['p99'] / 1000
        pairs = [(p99(1), p99(10000)) for _ in range(ROUNDS)]
    print('p99 in ms, busy and quiet:', ', '.join(f'{busy:.1f} and {quiet:.1f}' for busy, quiet in pairs))
    print(f'quiet ÷ busy: {statistics.median(quiet / busy for busy, quiet in pairs):.2f}')


def address(text):
    host, port = text.split(':')
    return host, int(port)


async def hop():
    reads, each = 10000, {0: [], 1: []}
    with Cluster('shards', 2, shards=(2,), replication=1) as cluster:
        settle(cluster, 2)
        conn, pid = await Conn.open(*address(cluster.address[1])), cluster.procs[1].pid
        ends = [(await conn.read(partition, 1, 1, 1, LOCAL))[2] for partition in each]
        for partition in [0, 1] * ROUNDS:
            begun, used = time.monotonic(), processor(pid)
            for _ in range(reads):
                assert (await conn.read(partition, ends[partition], 0, 1, LOCAL))[0] == 'records'
            each[partition].append((time.monotonic() - begun, processor(pid) - used))
    for name, rounds in zip(('at its shard', 'with a hop'), each.values()):
        took, used = (1e6 * statistics.median(values) / reads for values in zip(*rounds))
        print(f'{name}: {took:.0f} µs, {used:.0f} µs of the node')


async def kills():
    count, acked, missing = 10000, {}, 0
    with Cluster('shards', count, shards=(2, 1, 4)) as cluster:
        settle(cluster, 1)
        numbers, over = itertools.count(), False

        async def write():
            client = Client(map(address, cluster.address.values()))
            for number in itertools.takewhile(lambda _: not over, numbers):
                partition, payload = 1 + number % (count - 1), b'%d' % number
                outcome, index, _ = await client.append(partition, payload, 30)
                if outcome == 'acked':
                    acked[partition, payload] = index
            client.close()

        async def more():
            goal = len(acked) + count // 2
            while len(acked) < goal:
                await asyncio.sleep(0.1)

        writers = [asyncio.create_task(write()) for _ in range(32)]
        for node in cluster.nodes * ROUNDS:
            await asyncio.wait_for(more(), 120)
            cluster.kill(node)
            await asyncio.wait_for(more(), 120)
            cluster.start(node)
            await asyncio.to_thread(cluster.ready, node)
        over = True
        await asyncio.gather(*writers)
        for node in cluster.nodes:
            conn, left, end = await Conn.open(*address(cluster.address[node])), dict(acked), time.monotonic() + 120
            # The node that was killed last may still be catching up.
            while left and time.monotonic() < end:
                for (partition, payload), index in list(left.items()):
                    answer = await conn.read(partition, index, index, 1, LOCAL)
                    if answer[0] == 'records' and [(record[1], record[3]) for record in records(answer[4])] == [(index, payload)]:
                        del left[partition, payload]
            missing += len(left)
    print(f'{3 * ROUNDS} nodes killed, {len(acked)} records acknowledged, {missing} missing on some node')
    sys.exit(bool(missing))


done = {'partitions': partitions, 'single': single, 'wake': wake, 'shards': shards, 'hop': hop, 'kills': kills}[MODE]()
if asyncio.iscoroutine(done):
    asyncio.run(done)
