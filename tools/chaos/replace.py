"""All three nodes of a cluster under load lose their directories, one after the other, and are replaced. Needs no root.

replace.py ROUNDS SEED [RATE]: in each round every node is killed, emptied, started with --join and replaced by `tidelog member replace`, while
the command and the joining node get SIGKILL at random moments, and the leader gets it when the replacement is done. Judged are: every record that was
acknowledged is in the log of every node, at its index and nowhere else; no time without an acknowledgement is longer than 2 s. Exit code 1 if not.
"""

import random, subprocess, sys, time
from loopback import BIN, Cluster, Load, percentile

ROUNDS, SEED = int(sys.argv[1]), int(sys.argv[2])
RATE = int(sys.argv[3]) if len(sys.argv) > 3 else 1000
GAP_MAX = 2.0
rng = random.Random(SEED)


def replace(node):
    """Until the command says that it is done; how often something was killed meanwhile."""
    kills = 0
    command = [BIN, 'member', 'replace', str(node), '--timeout', '40s', '--cluster', cluster.all]
    while True:
        running = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        victim = rng.choice(['command', 'node', 'nobody']) if kills < 8 else 'nobody'
        try:
            _, why = running.communicate(timeout=None if victim == 'nobody' else rng.choice([0.02, 0.1, 0.3, 1, 2]))
        except subprocess.TimeoutExpired:
            kills += 1
            if victim == 'node':
                cluster.kill(node)
                cluster.start(node, join=True)
            running.kill()
            running.wait()
            continue
        if running.returncode == 0:
            return kills
        if 'give the command again' not in why:
            sys.exit(f'member replace {node}: {why}')


cluster = Cluster('replace')
load = None
try:
    cluster.start_all()
    cluster.leader()
    load = Load(cluster, RATE)
    time.sleep(2)
    took, kills, begun = [], 0, time.time()
    for _ in range(ROUNDS):
        for node in cluster.nodes:
            cluster.kill(node)
            subprocess.run(['rm', '-rf', cluster.dir(node)], check=True)
            since = time.time()
            cluster.start(node, join=True)
            kills += replace(node)
            cluster.ready(node)
            took.append(time.time() - since)
            leader = cluster.leader()
            cluster.kill(leader)
            kills += 1
            cluster.start(leader)
            cluster.ready(leader)
            cluster.leader()
    load.finish()
    gaps = sorted((round(gap, 2) for at, gap in load.gaps if at > begun), reverse=True)
    wrong = load.judge(cluster)
    if gaps[0] > GAP_MAX:
        wrong.append(f'{gaps[0]} s without an acknowledgement')
    print(f'{len(took)} replacements, p50 {percentile(took, .5):.1f} s, max {max(took):.1f} s; {kills} processes killed meanwhile')
    print(f'outcomes of appends: {dict(load.outcomes)}; longest gaps {gaps[:5]} s')
    for what in wrong:
        print(what)
    print('FAILED' if wrong else 'PASS')
    sys.exit(bool(wrong))
finally:
    if load:
        load.end()
    cluster.end()
