"""Planned hand-overs of the leadership, clean stops of leaders, and leaders that are killed, under load; no root needed.

handover.py TRANSFERS STOPS [KILLS [SILENCES]]: prints the longest gap between acknowledgements at each (p50, p99), of a client that follows the leader.
"""

import os, random, signal, sys, time
from loopback import Cluster, Load, percentile

TRANSFERS, STOPS, KILLS, SILENCES = [*map(int, sys.argv[1:]), 0, 0][:4]


def report(name, windows):
    """The longest gap that overlaps each window (begin, end), in ms."""
    longest = [max((gap for at, gap in load.gaps if a <= at and at - gap <= b), default=b - a) * 1000 for a, b in windows]
    if longest:
        print(
            f'{name} x{len(longest)}: longest gap p50 {percentile(longest, .5):.1f} ms, p99 {percentile(longest, .99):.1f} ms, max {max(longest):.1f} ms',
            flush=True,
        )


cluster = Cluster('handover', partitions=int(os.environ.get('PARTITIONS', '1')))
load = None
try:
    cluster.start_all()
    cluster.leader()
    load = Load(cluster)
    time.sleep(2)
    quiet = []
    for _ in range(30):
        begun = time.time()
        time.sleep(0.3)
        quiet.append((begun, time.time()))
    report('nothing', quiet)

    windows, refused = [], 0
    at = cluster.leader()
    for _ in range(TRANSFERS):
        to = random.choice([n for n in cluster.nodes if n != at])
        begun = time.time()
        out = cluster.run('leader', 'transfer', '--partition', '0', '--to', str(to), '--output', 'json')
        if out.returncode == 0:
            at = to
        else:
            refused += 1
            print(out.stdout, out.stderr, flush=True)
        time.sleep(0.3)
        windows.append((begun, time.time()))
    report('transfer', windows)
    if refused:
        print(f'{refused} transfers did not happen')

    windows, took = [], []
    for _ in range(STOPS):
        at = cluster.leader()
        begun = time.time()
        cluster.procs[at].send_signal(signal.SIGTERM)
        if cluster.procs[at].wait(timeout=30) != 0:
            sys.exit(f'node {at} did not stop cleanly')
        took.append((time.time() - begun) * 1000)
        time.sleep(1)
        windows.append((begun, time.time()))
        cluster.start(at)
        cluster.ready(at)
        time.sleep(0.5)
    report('SIGTERM of the leader', windows)
    if took:
        print(f'the node has ended after p50 {percentile(took, .5):.0f} ms, max {max(took):.0f} ms')

    windows = []
    for _ in range(KILLS):
        at = cluster.leader()
        begun = time.time()
        cluster.kill(at)
        time.sleep(1.5)
        windows.append((begun, time.time()))
        cluster.start(at)
        cluster.ready(at)
        time.sleep(0.7)
    report('SIGKILL of the leader', windows)

    # A stopped process answers nothing and closes nothing, like a host that is gone.
    windows = []
    for _ in range(SILENCES):
        leader = cluster.procs[cluster.leader()]
        begun = time.time()
        leader.send_signal(signal.SIGSTOP)
        time.sleep(3)
        windows.append((begun, time.time()))
        leader.send_signal(signal.SIGCONT)
        time.sleep(0.7)
    report('silence of the leader', windows)
    time.sleep(0.5)
    print('outcomes of appends:', dict(load.outcomes))
    for (outcome, error), at in load.others.items():
        print(f'  first at {time.strftime("%H:%M:%S", time.gmtime(at))}.{int(at * 1000 % 1000):03}: {outcome}: {error}')
finally:
    if load:
        load.end()
    cluster.end()
