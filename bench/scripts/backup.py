#!/usr/bin/env python3
"""Measures backup and restore against a plain copy, and appends during a backup, on three nodes of this host.

The plain backup is `tidelog read` into a file for each partition, and its sync. The plain restore reads these files once, as the
verification does, and then gives them to `tidelog append` in the original batches. The rounds alternate which side goes first."""

import argparse, concurrent.futures, json, os, shutil, struct, subprocess, tempfile, time
from statistics import median

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument('tidelog', help='the program, built with --release')
parser.add_argument('--dir', help='a folder on the disk to measure')
parser.add_argument('--backup-dir', help='a folder for the backups; default: on the same disk')
parser.add_argument('--backup-rate', default='50MiB', help='the --rate of the limited backup that appends also run beside')
for name, default in dict(mib=512, partitions=4, record=1024, batch=16, rounds=3, seconds=2, appends=2000, port=21700).items():
    parser.add_argument(f'--{name}', type=int, default=default, help='default: %(default)s')
args, pool = parser.parse_args(), concurrent.futures.ThreadPoolExecutor(64)
addresses = [f'127.0.0.1:{args.port + 10 * node}' for node in range(3)]
os.environ['TIDELOG_CLUSTER'] = ','.join(addresses)


def tidelog(*words, stdout=subprocess.DEVNULL, codes=(0,)):
    done = subprocess.run([args.tidelog, *map(str, words)], stdout=stdout, stderr=subprocess.PIPE, timeout=300)
    assert done.returncode in codes, (words, done.stderr.decode())
    return done.stdout


def start(id):
    nodes = ', '.join(f'{{ id = {id}, address = "{address}" }}' for id, address in enumerate(addresses, 1))
    with open(config := f'{work}/n{id}.toml', 'w') as file:
        file.write(f'profile = ["laptop", "balanced"]\n[node]\nid = {id}\nshards = 1\ndata_dir = "{work}/n{id}"\n')
        file.write(f'[cluster]\nname = "bench"\npartitions = 1\nreplication = 3\nnodes = [{nodes}]\n')
    tidelog('init', '--config', config)
    return subprocess.Popen([args.tidelog, 'serve', '--config', config], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def fill(log, file_of):
    def one(p):
        with open(file_of(p), 'rb') as file:
            while file.read(8 << 20):
                pass
        tidelog('append', '--log', log, '--partition', p, '--framing=length', '--batch', args.batch, '--input', file_of(p), '--timeout=60s')

    tidelog('log', 'create', log, '--partitions', args.partitions, '--timeout=30s')
    list(pool.map(one, range(args.partitions)))


def plain_backup():
    def one(p):
        with open(f'{place}/{p}', 'wb') as file:
            tidelog('read', '--log=data', '--partition', p, '--framing=length', '--timeout=30s', stdout=file)
            os.fsync(file)

    list(pool.map(one, range(args.partitions)))


def rate(copy):
    begun = time.monotonic()
    copy()
    return args.mib / (time.monotonic() - begun)


def restore_rate(copy):
    measured = rate(copy)
    tidelog('log', 'delete', 'copy', '--timeout=30s')
    return measured


def p99(backup_rate=None):
    """In ms. With a rate, one whole backup follows the other for as long as the load runs."""
    load = '--rate', args.appends, '--seconds', args.seconds, '--rounds=1', '--no-device', '--quiet', '--output=json'
    load = pool.submit(tidelog, 'bench', 'append', *load, stdout=subprocess.PIPE, codes=(0, 1))
    while backup_rate and not load.done():
        command = args.tidelog, 'backup', 'create', '--to', tempfile.mkdtemp(dir=place), '--rate', backup_rate
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as backup:
            concurrent.futures.wait([load, pool.submit(backup.wait)], return_when='FIRST_COMPLETED')
            assert not backup.returncode, 'a backup has failed'
            backup.kill()
    return json.loads(load.result())['latency_us']['p99'] / 1000


# Each group ends with its baseline.
groups = [
    ('MiB/s', 'at least 0.6', {'backup': lambda: rate(lambda: tidelog('backup', 'create', '--to', f'{place}/b')), 'plain backup': lambda: rate(plain_backup)}),
    ('MiB/s', 'at least 0.6', {
        'restore': lambda: restore_rate(lambda: tidelog('restore', '--from', f'{place}/b', '--log=data', '--as=copy')),
        'plain restore': lambda: restore_rate(lambda: fill('copy', lambda p: f'{place}/{p}')),
    }),
    ('ms', 'at most 1.5', {'p99 during a backup': lambda: p99('none'), f'p99 with --rate {args.backup_rate}': lambda: p99(args.backup_rate), 'p99 alone': p99}),
]
figures = {name: [] for *_, sides in groups for name in sides}
work, nodes = os.path.abspath(tempfile.mkdtemp(dir=args.dir)), []
try:
    nodes.extend(map(start, (1, 2, 3)))
    with open(f'{work}/input', 'wb') as file:
        file.write((struct.pack('<I', args.record) + os.urandom(args.record)) * ((args.mib << 20) // args.record // args.partitions))
    fill('data', lambda p: f'{work}/input')
    os.remove(f'{work}/input')
    for round in range(args.rounds):
        with tempfile.TemporaryDirectory(dir=args.backup_dir or work) as place:
            for *_, sides in groups:
                for name in list(sides)[:: (-1) ** round]:
                    figures[name].append(sides[name]())
        print(f'round {round + 1}:', ', '.join(f'{name} {values[-1]:.1f}' for name, values in figures.items()), flush=True)
finally:
    for node in nodes:
        node.kill()
        node.wait()
    shutil.rmtree(work)
for unit, goal, (*names, baseline) in groups:
    for name in names:
        own, other = median(figures[name]), median(figures[baseline])
        print(f'{name}: {own:.1f} {unit} ÷ {baseline}: {other:.1f} {unit} = {own / other:.2f} (goal: {goal})')
