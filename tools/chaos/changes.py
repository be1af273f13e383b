"""The cost of changes of a cluster for the appends that go on meanwhile. Needs no root.

    changes.py replace ROUNDS MEGABYTES     a follower with a log of this size loses its directory and is replaced
    changes.py join ROUNDS PARTITIONS       a fourth node joins, and is drained again
    changes.py back ROUNDS PARTITIONS RATE  a node misses 100 MB, and catches up beside RATE records/s
    changes.py sizes ROUNDS                 one partition on 1, 3, 5 and 7 nodes

The load is an open loop of 1,000 records/s of 1 KiB. A replacement is made twice: once to learn its length, and then under a
measurement of that length. Times without a change are measured for just as long, before and after it.
Moves take longer as the logs grow, so each round of `join` has a new cluster. It prints the median and the worst p99 of windows of 3 s.
"""

import json, shutil, statistics, sys, time
from concurrent.futures import ThreadPoolExecutor
from loopback import Cluster, medians

MODE, ROUNDS = sys.argv[1], int(sys.argv[2])
WARM_UP, WINDOW = 1, 3


def p99(cluster, partitions, seconds, warm_up=WARM_UP):
    report = cluster.bench('--rate', 1000, '--partitions', partitions, '--seconds', seconds, '--warmup', warm_up)
    if report['errors']:
        print('appends failed:', report['error_kinds'])
    return report['latency_us']['p99'] / 1000


def beside(cluster, partitions, seconds, change):
    """The time that the change takes, and the p99 in ms of appends in its first `seconds`."""
    with ThreadPoolExecutor() as pool:
        load = pool.submit(p99, cluster, partitions, seconds)
        time.sleep(WARM_UP)
        begun = time.monotonic()
        change()
        return time.monotonic() - begun, load.result()


def compare(cluster, change):
    length, ratios = beside(cluster, 1, 25, change)[0], []
    before = p99(cluster, 1, length)
    for _ in range(ROUNDS):
        took, meanwhile = beside(cluster, 1, length, change)
        after = p99(cluster, 1, length)
        ratios.append(2 * meanwhile / (before + after))
        print(f'{took:.1f} s; p99 in ms: {before:.1f} before, {meanwhile:.1f} meanwhile, {after:.1f} after', flush=True)
        before, length = after, took
    print(f'p99 is {statistics.median(ratios):.2f} times the usual one at the median')


def fill(cluster, partitions, megabytes):
    cluster.bench('--rate', 20000, '--partitions', partitions, '--seconds', megabytes / 20.48, '--warmup', 0)


def replace(megabytes):
    def change():
        node = cluster.leader() % 3 + 1
        cluster.kill(node)
        # Deleting the files would hold up the disk that all nodes share here.
        shutil.move(cluster.dir(node), f'{cluster.dir(node)}-{time.time()}')
        cluster.start(node, join=True)
        cluster.run('member', 'replace', str(node), check=True)

    with Cluster('changes') as cluster:
        fill(cluster, 1, megabytes)
        compare(cluster, change)


def join(partitions):
    def replicas():
        """Each (partition, node), when nothing moves."""
        while cluster.run('partition', 'list', '--moving', '--output', 'json', check=True).stdout:
            time.sleep(0.5)
        listed = map(json.loads, cluster.run('partition', 'list', '--output', 'json', check=True).stdout.splitlines())
        return {(line['partition'], node) for line in listed for node in line['voters']}

    def begun():
        return sum(open(f'{cluster.root}/n{i}.log').read().count('has a replica on this node from now on') for i in cluster.procs)

    def change(command, goal):
        before = begun()
        cluster.run(*command, check=True)
        while sum(node == new for _, node in replicas()) != goal:
            time.sleep(0.5)
        print(f'  {begun() - before} replicas were copied; the least is {share}')
        return time.monotonic()

    def measure(name, *how):
        window = lambda: p99(cluster, partitions, WINDOW, 0.3)
        before, meanwhile, start = [window() for _ in range(4)], [], time.monotonic()
        with ThreadPoolExecutor() as pool:
            made = pool.submit(change, *how)
            while not made.done():
                meanwhile.append(window())
        shown = (f'{statistics.median(each):.1f} (worst {max(each):.1f})' for each in (before, meanwhile))
        print(f'{name}: {made.result() - start:.1f} s;', 'p99 in ms: {} before, {} meanwhile'.format(*shown), flush=True)

    for _ in range(ROUNDS):
        with Cluster('changes', partitions) as cluster:
            fill(cluster, partitions, 50)
            new, share = cluster.newcomer(), partitions * 3 // 4
            measure('join', ('member', 'add', str(new), '--address', cluster.address[new]), share)
            measure('drain', ('node', 'drain', str(new), '--timeout', '10min'), 0)


def back(partitions, rate):
    def is_behind():
        nodes = [json.loads(line) for line in cluster.run('status', '--output', 'json').stdout.splitlines()]
        lag = sum(p['lag'] for node in nodes for p in node['partitions'])
        return lag > 200 + rate / 2 or not all(node['partitions'] for node in nodes)

    read = lambda: sum(int(open(f'/proc/{cluster.procs[i].pid}/io').read().split()[9]) for i in (1, 2)) / 1e6
    for _ in range(ROUNDS):
        with Cluster('changes', partitions) as cluster:
            fill(cluster, partitions, 5)
            cluster.kill(3)
            fill(cluster, partitions, 100)
            before, begun = read(), time.monotonic()
            cluster.start(3)
            cluster.ready(3)
            while is_behind() and time.monotonic() < begun + 60:
                cluster.bench('--rate', rate, '--partitions', partitions, '--seconds', 1, '--warmup', 0)
            print('still behind' if is_behind() else 'caught up', f'after {time.monotonic() - begun:.0f} s; {read() - before:.0f} MB read')


def sizes():
    reports = {}
    for _ in range(ROUNDS):
        for size in (1, 3, 5, 7):
            with Cluster('changes', shards=(1,) * size, replication=size) as cluster:
                cluster.leader()
                for writers in (1, 256):
                    reports.setdefault((size, writers), []).append(cluster.bench('--closed', writers, '--seconds', 1.5, '--warmup', 0.5))
    for (size, writers), each in reports.items():
        print(f'{size} nodes, W={writers}: {medians(each)}')


{'replace': replace, 'join': join, 'back': back, 'sizes': sizes}[MODE](*map(int, sys.argv[3:]))
