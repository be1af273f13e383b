"""Tails and conditional appends while leaders fail and a member is replaced. Needs no root.

tails.py FAILOVERS SEED: the leader gets SIGKILL or SIGSTOP until another node leads, FAILOVERS times. Half-way the leader also loses its directory
and is replaced. Meanwhile two writers count up: each reads the newest number, and appends the next one with --expect. Five tails follow the log:
one on each node, and two that choose their node. Judged are: the log counts 1, 2, 3, ..., so no update was lost; it has every acknowledged record at
its index, and no refused one; every tail printed exactly the log, and said once that it had caught up. Exit code 1 if not.
"""

import base64, collections, json, random, shutil, signal, subprocess, sys, threading, time
from loopback import BIN, Cluster

FAILOVERS, SEED = int(sys.argv[1]), int(sys.argv[2])
PATIENCE = 60  # seconds for anything that has to happen
rng = random.Random(SEED)


def parse(output):
    return [json.loads(line) for line in output.splitlines()]


def records(lines):
    """(index, text) of the records among the lines that `read` or `tail` printed."""
    return [(line['index'], base64.b64decode(line['payload']).decode()) for line in lines if 'payload' in line]


def number(text):
    return int(text.split()[0])


def happens(condition):
    """Waits for the condition; whether it came true in time."""
    end = time.monotonic() + PATIENCE
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(0.1)
    return True


class Tail:
    """`tidelog tail` from the first record on. `lines`: what it has printed."""

    def __init__(self, name, *options):
        self.name, self.lines = name, []
        command = [BIN, 'tail', '--from', 'first', *options, '--cluster', cluster.all, '--output', 'json']
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        threading.Thread(target=self.take, daemon=True).start()

    def take(self):
        for line in self.process.stdout:
            self.lines.append(json.loads(line))

    def end(self):
        self.process.kill()
        self.process.wait()


class Writer(threading.Thread):
    """Adds one to the newest number in the log, again and again. `answers`: text of each record -> what `append` said about it."""

    def __init__(self, name):
        super().__init__(name=name, daemon=True)
        self.answers, self.acked, self.stopped = {}, 0, False
        self.start()

    def run(self):
        end, newest = 0, 0
        while not self.stopped:
            # Both writers wake at the same moments, so that they often expect the same end.
            time.sleep(-time.monotonic() % 0.1)
            read = cluster.run('read', '--from', str(end + 1), '--output', 'json')
            if read.returncode != 0:
                continue
            lines = parse(read.stdout)
            end = lines[-1]['high_water']
            for _, text in records(lines):
                newest = number(text)
            text = f'{newest + 1} by {self.name}, attempt {len(self.answers)}'
            said = parse(cluster.run('append', '--expect', str(end), '--output', 'json', input=text + '\n').stdout)
            self.answers[text] = said[0] if said else {'outcome': 'unknown'}
            self.acked += self.answers[text]['outcome'] == 'acked'


def wait_for_appends():
    """Until more records are acknowledged than can have been under way. While the leader is away, that proves that another node leads."""
    acked = lambda: sum(writer.acked for writer in writers)
    before = acked()
    if not happens(lambda: acked() > before + len(writers)):
        sys.exit(f'the writers got nowhere for {PATIENCE} s')


def kill(node):
    cluster.kill(node)
    wait_for_appends()
    cluster.start(node)
    cluster.ready(node)


def stop(node):
    cluster.procs[node].send_signal(signal.SIGSTOP)
    wait_for_appends()
    cluster.procs[node].send_signal(signal.SIGCONT)


def replace(node):
    cluster.kill(node)
    shutil.rmtree(cluster.dir(node))
    cluster.start(node, join=True)
    done = cluster.run('member', 'replace', str(node), '--timeout', f'{PATIENCE}s')
    if done.returncode != 0:
        sys.exit(f'member replace {node}: {done.stderr}')
    cluster.ready(node)


def judge_writers(log, answers):
    """What is wrong with the log, compared with what the writers were told."""
    wrong = []
    for count, (index, text) in enumerate(log, 1):
        if number(text) != count:
            wrong.append(f'an update was lost: record {count}, at index {index}, is "{text}"')
            break
    place = {text: index for index, text in log}
    for text, said in answers.items():
        if said['outcome'] != 'unknown' and place.get(text) != said.get('index'):
            wrong.append(f'"{text}" is at index {place.get(text)}, but its writer was told {said}')
    if not all(writer.acked for writer in writers) or not any('end_index' in said for said in answers.values()):
        wrong.append('the writers did not compete, so the run proves nothing')
    return wrong


def judge_tail(log, tail):
    """What is wrong with the output of a tail, compared with the log."""
    wrong = []
    happens(lambda: log[-1] in records(tail.lines) or tail.process.poll() is not None)
    if tail.process.poll() is not None:
        wrong.append(f'{tail.name} ended with exit code {tail.process.returncode}')
    seen = records(tail.lines)
    if seen != log:
        wrong.append(f'{tail.name} differs from the log: {len(set(log) - set(seen))} records missing, {len(seen) - len(set(seen))} twice')
    events = [line['event'] for line in tail.lines if 'event' in line]
    if events != ['caught_up']:
        wrong.append(f'{tail.name} reported {events}')
    return wrong


cluster = Cluster('tails')
tails, writers = [], []
try:
    cluster.start_all()
    cluster.leader()
    tails += [Tail(f'the tail on node {node}', '--node', str(node)) for node in cluster.nodes]
    tails += [Tail(f'free tail {k}') for k in (1, 2)]
    writers += [Writer(name) for name in 'AB']
    faults = rng.choices([kill, stop], weights=[3, 1], k=FAILOVERS)
    faults.insert(FAILOVERS // 2, replace)
    for fault in faults:
        leader = cluster.leader()
        time.sleep(rng.uniform(0.2, 1))
        fault(leader)
    wait_for_appends()
    for writer in writers:
        writer.stopped = True
        writer.join()
    lines = parse(cluster.run('read', '--output', 'json', check=True).stdout)
    log = records(lines)
    answers = {text: said for writer in writers for text, said in writer.answers.items()}
    wrong = judge_writers(log, answers) + [what for tail in tails for what in judge_tail(log, tail)]
    generations = {line['generation'] for line in lines if 'payload' in line}
    print(f'faults: {dict(collections.Counter(fault.__name__ for fault in faults))}; {len(log)} records of {len(generations)} generations')
    print(f'outcomes of appends: {dict(collections.Counter(said["outcome"] for said in answers.values()))}')
    print(f'records that the tails printed: {[len(records(tail.lines)) for tail in tails]}')
    for what in wrong:
        print(what)
    print('FAILED' if wrong else 'PASS')
    sys.exit(bool(wrong))
finally:
    for writer in writers:
        writer.stopped = True
    for tail in tails:
        tail.end()
    cluster.end()
