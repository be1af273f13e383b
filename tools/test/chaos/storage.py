"""A cluster under load with a lot of data in many partitions, so that its WALs rewrite segments continuously."""

import asyncio
import glob
import json
import re
import signal
import subprocess

import tidelog
from rig import info, now, require, until

MIB = 1 << 20


def io_bytes(node, key):
    with open(f'/proc/{node.process.pid}/io') as counters:
        return next(int(line.split()[1]) for line in counters if line.startswith(key + ':'))


def percentile(values, share):
    return sorted(values)[int(len(values) * share)] * 1000


async def storage(rig, partitions=1000, budget=512, retention=4096, rate=0):
    """Three nodes with many partitions retain `retention` MiB under steady appends. One is wiped, and a cold reader replays a partition.

    `budget` is wal.budget in MiB. Without `rate`, the load is a third of the highest rate.
    """
    await rig.start(settings={'wal.budget': f'{budget}MiB', 'wal.segment_size': f'{min(64, max(16, budget // 8))}MiB',
                              'wal.cache': '64MiB', 'replication.balance_after': '0ms', 'replication.election_timeout': '1s',
                              'scrub.rate': '0B'})
    commands, (first, _, wiped) = rig.commands, rig.nodes.values()
    bench = commands.line('bench', 'append', '--no-device', '--quiet', partitions=partitions, rounds=1, output='json')
    if not rate:
        code, out, err = await tidelog.run(*bench, '--pipelined', 4096, '--seconds', 10)
        require(code == 0, 'the highest rate is not known', err)
        rate = int(json.loads(out.splitlines()[-1])['records_per_s'] / 3)
    info(f'{rate} records of 1 KiB a second')

    async def load_log():
        return next((log['name'] for log in await commands.json('log', 'list') if log['name'].startswith('bench-')), None)

    async def report(node):
        return next((it['reports'][0] for it in await commands.status() if it['node'] == node.id and it['reachable']), None)

    async def reads(node):
        """The bytes that a node has read from disk, excluding segment rewrites."""
        return io_bytes(node, 'read_bytes') - (await report(node))['storage']['rewrite_read_bytes']

    async def leads_all():
        await tidelog.run(*commands.line('partition', 'transfer-leader', '--all', to=first.id))
        replicas = (await report(first))['replicas']
        return replicas['leaders'] == replicas['all'] > partitions

    def elections():
        # A leader also reports its role when the members change.
        return len({re.search(r'partition=.* generation=\d+', line)[0] for line in rig.lines() if tidelog.ELECTED in line})

    # The measurement of the highest rate has written to a log of its own, which does not count towards the retention.
    calibration_bytes = (await report(first))['metrics']['payload_bytes']
    words = tidelog.options(rate=rate, retention_bytes=f'{retention}MiB', seconds=36_000)
    load = subprocess.Popen([*map(str, bench), *words], stdout=subprocess.DEVNULL)
    log = await until('the log of the load', load_log)
    await until('one node to lead all partitions', leads_all)
    elected, latencies = elections(), {True: [], False: []}
    connection = await tidelog.Connection.open(first.address)

    async def probe():
        started_at, is_rewriting = now(), any(glob.glob(f'{node.data}/shard-0000/4*.tmp') for node in rig.nodes.values())
        await connection.send(tidelog.append(0, [b'probe']))
        latencies[is_rewriting].append(now() - started_at)

    async def has_reached_retention():
        for _ in range(200):
            rig.spawn(probe())
            await asyncio.sleep(0.01)
        return (await report(first))['metrics']['payload_bytes'] - calibration_bytes >= (retention + budget) * MIB

    await until('the logs to reach their retention', has_reached_retention, 3600)
    require(min(map(len, latencies.values())) >= 100, 'appends were not timed with and without a pass')
    during, without = (percentile(latencies[is_rewriting], 0.99) for is_rewriting in (True, False))
    info(f'p99 of appends: {during:.1f} ms during a pass, {without:.1f} ms without one; ratio {during / without:.2f}')

    async def replay():
        code, out, err = await tidelog.run(*commands.line('read', log, partition=partitions // 2, node=first.id, output='json'))
        offsets = [line['offset'] for line in map(json.loads, out.splitlines()) if 'payload' in line]
        require(code == 0 and offsets == list(range(offsets[0], offsets[-1] + 1)), 'the cold reader has failed', err)
        return len(offsets) * 1024

    async def has_caught_up():
        await asyncio.sleep(1)
        replicas = (await report(first))['replicas']
        return replicas['under_replicated'] == 0 and not await commands.placements(moving=True) and (await report(wiped))['replicas']['all'] > partitions

    before, started_at = await reads(first), now()
    await wiped.wipe()
    wiped.start()
    code, _, err = await commands.run_admin('replace in place', node=wiped.id, seconds=3000)
    require(code == 0, 'the replacement has failed', err)
    await until('the wiped node to catch up', has_caught_up, 3000)
    received_bytes = (await report(wiped))['metrics']['payload_bytes']
    info(f'the wiped node got {received_bytes // MIB} MiB in {now() - started_at:.0f} s; the leader read {(await reads(first) - before) / received_bytes:.2f} bytes for each')
    info(f'a cold reader has replayed {await replay() >> 10} KiB under load')
    require(elections() == elected, 'there were elections', elections() - elected)
    require(load.poll() is None, 'the load has ended')
    info('resident MiB:', [node.usage()[1] for node in rig.nodes.values()])

    # Pause the load generator instead of ending it, so that its log is not deleted.
    load.send_signal(signal.SIGSTOP)
    await asyncio.sleep(15)
    before, served = await reads(first), await replay()
    info(f'a replay reads {(await reads(first) - before) / served:.2f} bytes for each byte')
    load.kill()
