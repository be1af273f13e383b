"""A cluster of an earlier version is updated under load, node by node, and its feature level is raised. Needs no root.

upgrade.py EARLIER [RATE]: EARLIER is the binary of a version with a lower feature level. In each mixed state the leader is killed once. After
`tidelog cluster raise` a node joins and gets partitions from the consistent core, and a founder is replaced. Judged are: the level is not raised
while an earlier program runs; every acknowledged record is in the log of every founder. Exit code 1 if not.
"""

import json, shutil, sys, time
from loopback import BIN, Cluster, Load

EARLIER = sys.argv[1]
RATE = int(sys.argv[2]) if len(sys.argv) > 2 else 200


def wait_for(what, condition):
    end = time.monotonic() + 60
    while not condition():
        if time.monotonic() > end:
            sys.exit(f'waited in vain for {what}')
        time.sleep(0.1)


def progress():
    goal = len(load.acked) + RATE
    wait_for('acknowledgements', lambda: len(load.acked) >= goal)


def done(*args):
    said = cluster.run(*args, '--output', 'json')
    if said.returncode:
        sys.exit(f'{" ".join(args)}: {said.stderr}')
    return [json.loads(line) for line in said.stdout.splitlines()]


def restart(node):
    cluster.start(node, program=programs[node])
    cluster.ready(node)
    cluster.leader()
    progress()


cluster, load = Cluster('upgrade', partitions=8), None
programs = {node: EARLIER for node in cluster.nodes}
try:
    for node in cluster.nodes:
        cluster.start(node, program=EARLIER)
    cluster.leader()
    load = Load(cluster, RATE)
    progress()
    for node in cluster.nodes:
        cluster.procs[node].terminate()
        cluster.procs[node].wait()
        programs[node] = BIN
        restart(node)
        if EARLIER in programs.values() and cluster.run('cluster', 'raise', '--timeout', '5s').returncode == 0:
            sys.exit('the level was raised while an earlier program ran')
        leader = cluster.leader()
        cluster.kill(leader)
        progress()
        restart(leader)
    levels = lambda *args: [node['level'] for node in done('cluster', 'raise', *args)]
    print(f'feature levels: {levels("--dry-run")}, then {levels()}')
    fourth = cluster.newcomer()
    done('member', 'add', str(fourth), '--address', cluster.address[fourth])
    placed = lambda: done('partition', 'list')
    wait_for('a share for the new node', lambda: sum(fourth in p['voters'] for p in placed()) == 6)
    done('member', 'remove', str(fourth))
    cluster.kill(1)
    shutil.rmtree(cluster.dir(1))
    cluster.start(1, join=True)
    done('member', 'replace', '1')
    progress()
    load.finish()
    wrong = load.judge(cluster)
    print(f'outcomes of appends: {dict(load.outcomes)}', *wrong, 'FAILED' if wrong else 'PASS', sep='\n')
    sys.exit(bool(wrong))
finally:
    if load:
        load.end()
    cluster.end()
