"""Reads of every level while leaders are stopped, killed, cut off and replaced: none may be stale. levels.py PREFIX NET READS SEED [SECONDS]

Within SECONDS, READS of each level have to be answered, and each kind of fault has to occur ROUNDS times. All levels are read to the end.
Two writers append all the time. Each read asks for the entry after the newest
one that it must reflect, so its answer is empty or small, and a node that does not know that entry shows it. Local reads promise
nothing: some of them must be seen to be old, or the check would prove nothing."""

import functools, sys
from rig import *

PFX, NET, READS, SEED = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
SECONDS = float(sys.argv[5]) if len(sys.argv) > 5 else 3600
LINEARIZABLE, LOCAL, STALE, SESSION, LEASE = range(5)
NAMES = {LINEARIZABLE: 'linearizable', STALE: 'stale', SESSION: 'session', LEASE: 'lease'}
BOUND = 0.2  # seconds of staleness
BATCH = 16
PAUSE = 0.025  # seconds between two batches of a reader
UNANSWERED_MAX = 2048  # reads on one connection
FAULTS = ['stop', 'kill', 'deaf', 'mute', 'isolate', 'bridge', 'replace']
ROUNDS = 5


class Acked:
    """What was acknowledged: (time, index, generation), rising."""

    def __init__(self):
        self.all = [(0, 0, 0)]

    def note(self, index, generation):
        if index > self.all[-1][1]:
            self.all.append((now(), index, generation))

    def before(self, age):
        t, k = now() - age, len(self.all) - 1
        while self.all[k][0] > t:
            k -= 1
        return self.all[k]


def ask(c, level, floor):
    """A read that reflects `floor`; all but lease reads may wait at the node for a second."""
    _, index, generation = floor
    if level in (LEASE, LOCAL):
        return c.read(0, index + 1, 0, 64, level)  # of those at level lease, only leaders answer
    token = (c.hello[1] & 0xFFFFFFFF, 0, generation, index) if level == SESSION else (0, 0, 0, 0)
    words = struct.pack('<QQQQQQ', 10**6, int(BOUND * 1e6) if level == STALE else 0, *token)
    return c.send(52, 0, index + 1, 0, 64 | level << 32, words + struct.pack('<Q', crc(words)))


async def main():
    random.seed(SEED)
    cl = Cluster(PFX, f'{ROOT}/data/levels', net=NET, extra='[replication]\nlease_reads = "on"\n')
    cl.start_all()
    await cl.leader()
    acked, counts, other, stale = Acked(), collections.Counter(), collections.Counter(), []
    end = now() + SECONDS
    faults = collections.Counter()
    enough = lambda: all(counts[level] >= READS for level in NAMES) and all(faults[fault] >= ROUNDS for fault in FAULTS)
    over = lambda: now() > end or enough()

    async def writer(k):
        c = Client(cl.addrs, 0.7)
        while not over():
            outcome, index, generation = await c.append(0, b'%d' % k * 50, 5)
            if outcome == 'acked':
                acked.note(index, generation)
            await asyncio.sleep(0.01)

    def judge(level, node, floor, read):
        answer = ('gone',) if read.exception() else read.result()
        if level == LOCAL:
            other['local', 'old'] += answer[0] == 'ahead' or answer[0] == 'records' and answer[2] < floor[1]
        elif answer[0] == 'records':
            counts[level] += 1
            if answer[2] < floor[1]:
                stale.append((NAMES[level], node + 1, floor, answer[:4]))
        elif answer[0] == 'ahead' and level != SESSION:
            stale.append((NAMES[level], node + 1, floor, answer[:3]))
        else:
            other[NAMES[level], answer[0]] += 1

    async def reader(level, node):
        """Does not wait for answers: a stopped leader must wake up to reads that began after its successor had acknowledged records."""
        c = None
        while not over():
            await asyncio.sleep(PAUSE)
            try:
                c = c if c and not c.dead else await Conn.open(*cl.addrs[node], timeout=1)
            except Exception:
                continue
            floor = acked.before(BOUND if level == STALE else 0)
            if not c.hello[1]:
                c.close()  # a node that is still joining does not know the cluster's tag, which tokens need
            elif floor[1] and len(c.pend) < UNANSWERED_MAX:
                for _ in range(1 if level == LOCAL else BATCH):
                    ask(c, level, floor).add_done_callback(functools.partial(judge, level, node, floor))

    tasks = [asyncio.ensure_future(writer(k)) for k in range(2)]
    tasks += [asyncio.ensure_future(reader(level, node)) for level in [*NAMES, LOCAL] for node in range(3)]
    while not over():
        try:
            leader = await cl.leader(timeout=5)
        except RuntimeError:
            continue
        one, two = [i for i in range(3) if i != leader]
        fault = min(FAULTS, key=lambda kind: (faults[kind], random.random()))  # one of the rarest so far
        if fault == 'stop':
            cl.stop(leader)
        elif fault == 'kill':
            cl.kill(leader)
        elif fault == 'replace':
            await cl.replace(leader)
        elif fault == 'bridge':
            [cl.cut(*pair) for pair in ((leader, one), (one, leader))]
        else:
            into, out = ((one, leader), (two, leader)), ((leader, one), (leader, two))
            [cl.cut(*pair) for pair in {'deaf': into, 'mute': out, 'isolate': into + out}[fault]]
        await asyncio.sleep(random.uniform(0.3, 2.5))
        cl.heal()
        cl.cont(leader)
        if fault == 'kill':
            cl.start(leader, False)
        await asyncio.sleep(random.uniform(0.5, 1.5))
        faults[fault] += 1
    await asyncio.wait(tasks, timeout=10)
    print('answered', {NAMES[level]: counts[level] for level in NAMES}, 'faults', dict(faults))
    print('appends acknowledged', len(acked.all) - 1, 'not answered', dict(other))
    print('stale', len(stale), stale[:5])
    cl.close(False)
    sys.exit(bool(stale) or not other['local', 'old'] or not enough())


asyncio.run(main())
