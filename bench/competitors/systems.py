"""The systems of a comparison, and the processes that run them."""

import contextlib
import dataclasses
import json
import math
import os
import select
import signal
import socket
import subprocess
import tempfile
import threading
import time
from pathlib import Path

# Tidelog's default segment size, and the size of its smallest WAL batch.
SEGMENT_BYTES, BATCH_BYTES_MIN = 64 << 20, 8192
START_SECONDS_MAX = 120
MIB = 1 << 20


class Failure(Exception):
    pass


@dataclasses.dataclass(frozen=True)
class Cell:
    """A workload. `operation` is append, failover, tail, a read consistency level, or a consistent core operation.

    `rate` makes it open-loop."""

    operation: str
    nodes: int
    writers: int
    payload: int
    partitions: int = 1
    pipelined: bool = False
    rate: int = 0

    def is_sparse(self):
        """Whether Tidelog's batches are mostly padding."""
        return self.operation == 'append' and self.writers * self.payload <= BATCH_BYTES_MIN / 4

    def __str__(self):
        load = f'{self.rate:,} a second' if self.rate else f'{self.writers} in flight' if self.pipelined else f'W={self.writers}'
        load += f', {self.partitions} partitions' * (self.partitions > 1)
        return f'{self.operation}, {self.nodes} node{"s" * (self.nodes > 1)}, {self.payload} bytes, {load}'


class SystemRun(contextlib.ExitStack):
    """One run of one system, in a new directory. Leaving the context kills its processes and removes its files."""

    def __init__(self, options, cell, warmup, seconds):
        super().__init__()
        self.options, self.cell, self.warmup, self.seconds, self.servers = options, cell, warmup, seconds, []
        # Further environment variables of the processes.
        self.variables = {}
        self.dir = Path(self.enter_context(tempfile.TemporaryDirectory(prefix='competitors-', dir=options.dir)))
        self.log = self.enter_context(open(self.dir / 'log', 'a+', errors='replace'))

    def start(self, *command):
        # Environment variables must not change the settings. A separate session lets one signal reach the children too.
        variables = {name: value for name, value in os.environ.items() if not name.startswith(('TIDELOG_', 'ETCD_'))}
        streams = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self.log, text=True)
        process = subprocess.Popen(list(map(str, command)), cwd=self.dir, env=variables | self.variables, start_new_session=True, **streams)
        self.callback(kill, process)
        return process

    def serve(self, *command):
        self.servers.append(self.start(*command))
        return self.servers[-1]

    def ready(self, server, seconds=0):
        """Returns the next line that a server prints. `seconds` is how long the server is expected to work first."""
        line = select.select([server.stdout], [], [], seconds + START_SECONDS_MAX)[0] and server.stdout.readline()
        return line.strip() if line else self.fail(server, 'did not become ready')

    def result(self, *command):
        """Runs a workload to completion, and returns the JSON that it prints."""
        process = self.start(*command)
        try:
            out, _ = process.communicate(timeout=self.warmup + self.seconds + START_SECONDS_MAX)
            # `tidelog bench` exits with 1 if it missed its target rate, but still prints its report.
            return self.fail(process, f'has ended with code {process.returncode}') if process.returncode and not out else json.loads(out)
        except subprocess.TimeoutExpired:
            self.fail(process, 'did not end')
        except ValueError:
            self.fail(process, f'printed no result, but {out[:200]!r}')

    def driver(self, *words, program=None, **values):
        values |= dict(writers=self.cell.writers, payload=self.cell.payload, seconds=self.seconds, warmup=self.warmup)
        values |= dict(servers=','.join(str(server.pid) for server in self.servers))
        return program or self.options.drivers, *words, *(f'{key}={value}' for key, value in values.items())

    def fail(self, process, description):
        self.log.seek(0)
        raise Failure('\n'.join([f'`{" ".join(process.args)}` {description}', *self.log.read().splitlines()[-12:]]))


def kill(process):
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
    process.stdin.close()
    process.stdout.close()


def free_addresses(count):
    with contextlib.ExitStack() as stack:
        return ['%s:%d' % stack.enter_context(socket.create_server(('127.0.0.1', 0))).getsockname() for _ in range(count)]


def bench_command(system_run, rounds, program, *flags):
    cell = system_run.cell
    commands = dict(append=['append', '--partitions', cell.partitions], failover=['failover'], tail=['tail', '--tails', cell.writers])
    words = commands.get(cell.operation, ['read', '--consistency', cell.operation])
    words += ['--rate', cell.rate] if cell.rate else ['--pipelined' if cell.pipelined else '--closed', cell.writers]
    words += ['--nodes', cell.nodes] * (cell.nodes > 1) + ['--payload', cell.payload, *flags, *(system_run.options.flags or ())]
    run = '--rounds', rounds, '--seconds', rounds * system_run.seconds, '--warmup', system_run.warmup, '--no-device', '--quiet', '--output', 'json'
    return program, 'bench', *words, '--dir', system_run.dir, *run


# The systems. Each function runs its system once, and returns a report with one round.


def tidelog(system_run, program, *flags):
    return system_run.result(*bench_command(system_run, 1, program, *flags))


def embedded(system_run, program, *words):
    (system_run.dir / 'data').mkdir()
    return dict(rounds=[system_run.result(*system_run.driver(*words, program=program, dir='data'))])


def replicated_baseline(system_run, setting):
    """The writers of a pipelined load are inside the leader's process."""

    def node(id, followers=''):
        (system_run.dir / str(id)).mkdir()
        return system_run.driver('baseline-node', setting, id=id, dir=id, followers=followers, inside=str(system_run.cell.pipelined).lower())

    leader = node(1, ','.join(map(system_run.ready, [system_run.serve(*node(2)), system_run.serve(*node(3))])))
    load = leader if system_run.cell.pipelined else system_run.driver('client', leader=system_run.ready(system_run.serve(*leader)))
    return dict(rounds=[system_run.result(*load)])


def etcd(system_run):
    addresses = free_addresses(6)
    clients, peers = addresses[:3], addresses[3:]
    cluster = ','.join(f'n{id}=http://{peer}' for id, peer in enumerate(peers))
    for id, (client, peer) in enumerate(zip(clients, peers)):
        flags = [f'--{flag}-client-urls=http://{client}' for flag in ('listen', 'advertise')]
        flags += [f'--{flag}-peer-urls=http://{peer}' for flag in ('listen', 'initial-advertise')]
        system_run.serve('etcd', f'--name=n{id}', f'--initial-cluster={cluster}', '--logger=zap', '--log-level=error', *flags)
    operation = 'put' if system_run.cell.operation == 'append' else system_run.cell.operation
    return dict(rounds=[system_run.result(*system_run.driver('etcd', operation=operation, nodes=','.join(clients)))])


def fio(system_run):
    """Sequential durable writes, each as large as the payloads of all writers together, rounded up to pages."""
    writers, block = system_run.cell.writers, math.ceil(system_run.cell.writers * system_run.cell.payload / 4096) * 4096
    job = f'--name=fio --rw=write --bs={block} --size={max(SEGMENT_BYTES, block)} --overwrite=1 --direct=1 --sync=dsync'
    run = f'--time_based --runtime={system_run.seconds * 1000:.0f}ms --ramp_time={system_run.warmup * 1000:.0f}ms --output-format=json'
    write = system_run.result('fio', *job.split(), *run.split())['jobs'][0]['write']
    nanos = {f'p{share:g}'.replace('.', ''): write['clat_ns']['percentile'][f'{share:f}'] for share in (50, 90, 99, 99.9)}
    latency = {name: value / 1000 for name, value in dict(nanos, max=write['clat_ns']['max']).items()}
    measured = dict(seconds=write['runtime'] / 1000, records=write['total_ios'] * writers, records_per_s=write['iops'] * writers)
    return dict(rounds=[dict(measured, latency_us=latency)])


def round_trips(system_run):
    """One byte to another thread and back over TCP, at the cell's rate. At a low rate each trip has to wake a sleeping core."""
    def echo(address):
        with socket.create_connection(address) as peer:
            while data := peer.recv(1):
                peer.sendall(data)

    server = system_run.enter_context(socket.create_server(('127.0.0.1', 0)))
    threading.Thread(target=echo, args=[server.getsockname()], daemon=True).start()
    client, started_ms, micros = system_run.enter_context(server.accept()[0]), round(time.time() * 1000), []
    for _ in range(round(system_run.seconds * system_run.cell.rate)):
        time.sleep(1 / system_run.cell.rate)
        start = time.perf_counter()
        client.sendall(b'x')
        client.recv(1)
        micros.append((time.perf_counter() - start) * 1e6)
    latency = {f'p{share}': sorted(micros)[len(micros) * share // 100] for share in (50, 90, 99)}
    return dict(rounds=[dict(started_ms=started_ms, seconds=system_run.seconds, records=len(micros), records_per_s=system_run.cell.rate, latency_us=latency)])


def builds(options):
    """Returns the name, the binary and the drivers of each build of Tidelog."""
    return [('tidelog', options.tidelog, options.drivers), *options.also]


def systems(options, cell):
    """Maps the name of each system of a cell to its variants. A variant is a function and its arguments."""
    tidelog_builds = {name: [(tidelog, program)] for name, program, _ in builds(options)}
    return tidelog_builds | {name: variants for name, variants in competitors(options, cell).items() if variants and name in options.systems}


def competitors(options, cell):
    def each(name, *threads):
        return [(embedded, options.drivers, name, f'threads={count}') for count in threads if count <= cell.writers]

    if cell.operation != 'append':
        return {'etcd': [(etcd,)]}
    if cell.partitions > 1:
        return {}
    if cell.nodes == 3:
        # Large batches gain most when they overlap.
        depths = (2, 4) if cell.writers * cell.payload >= 512 << 10 else (1, 2)
        baseline = {'baseline': [(replicated_baseline, f'depth={depth}') for depth in depths]}
        return baseline if cell.pipelined else {'etcd': [(etcd,)], **baseline}
    # With one writer, a batch has one record and needs one thread.
    many = cell.writers > 1
    return {
        'raft-engine-batched': each('raft-engine', 1, 2) * many,
        'tidelog-threads': [(tidelog, options.tidelog, '--threads')] * many,
        'raft-engine': each('raft-engine', cell.writers),
        'baseline': each('baseline', 1, 2, 4),
        'fio': [(fio,)],
    }


OPERATIONS = {'append': ['append'], 'read': ['linearizable', 'stale']}
COMPETITORS = 'raft-engine', 'raft-engine-batched', 'etcd', 'baseline', 'fio', 'tidelog-threads'
