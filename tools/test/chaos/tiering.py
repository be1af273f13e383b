"""Tiered storage with real nodes and a real server of S3."""

import asyncio
import base64
import json
import os
import pathlib
import subprocess
import zlib

import tidelog
from backups import Bucket, run_json
from control import Client
from kafka import brokers, gateway
from rig import PROJECT, CachedDisk, info, require, run_checked, until
from storage import MIB

TOPIC, VALUE_BYTES = 'history', 32 << 10
DISK_BYTES, STEP_BYTES, LOCAL_BYTES = 512 * MIB, 64 * MIB, 16 * MIB
SETTINGS = {'wal.budget': '64MiB', 'wal.segment_size': '16MiB', 'wal.cache': '8MiB'}
TOPIC_SETTINGS = {'remote.storage.enable': 'true', 'local.retention.bytes': str(LOCAL_BYTES), 'retention.ms': '-1'}


async def alarms(rig):
    return [finding['text'] for finding in (await rig.commands.health())['findings'] if finding['kind'] == 'archive_failing']


async def expect_alarm(rig, cause):
    async def is_raised():
        return any(cause in text for text in await alarms(rig))

    await until(f'an alarm that says "{cause}"', is_raised, 120)


async def expect_no_alarm(rig):
    async def is_cleared():
        return not await alarms(rig)

    await until('the end of the alarm', is_cleared, 180)


async def read_natively(rig, node, log=TOPIC):
    """Returns the checksum of each record, in the order of the offsets."""
    line = rig.commands.line('read', log, node=node.id, timeout='60s', output='json')
    reader = await asyncio.create_subprocess_exec(*line, stdout=subprocess.PIPE, limit=MIB)
    found = []
    async for text in reader.stdout:
        if 'payload' in (record := json.loads(text)):
            found.append((record['offset'], zlib.crc32(base64.b64decode(record['payload']))))
    require(await reader.wait() == 0, 'the native read has failed', len(found))
    return found


async def tiering(rig, disks=5.0):
    """A Kafka topic gets five times the size of the disks, while leaders change, a node is replaced and SeaweedFS is killed.

    A Kafka consumer and a native reader must then find every record once, and a backup of the topic must fit onto the same disks.
    Wrong credentials must raise the alarm, and appear in no log or backup.
    Needs root and `weed`."""
    await (bucket := Bucket()).start(rig.root)
    await rig.start(settings=SETTINGS, disk=CachedDisk, environment=gateway)
    await run_json(rig, 'cluster', 'set', archive=bucket.destination)
    client, ledger = Client(brokers(rig)), {}
    await client.create(TOPIC, settings=TOPIC_SETTINGS)

    def on_ack(message):
        ledger[message.offset()] = zlib.crc32(message.value())

    async def produce():
        await client.produce(TOPIC, [dict(value=rig.random.randbytes(VALUE_BYTES)) for _ in range(STEP_BYTES // VALUE_BYTES)], on_ack)

    async def has_caught_up():
        described = await rig.commands.describe(TOPIC)
        return described and described['bytes'] < LOCAL_BYTES + STEP_BYTES and described

    async def move_leader():
        await run_checked(*rig.commands.line('partition', 'transfer-leader', '--all', to=rig.random.choice(list(rig.nodes))), retry_seconds=60)

    async def replace_node():
        await rig.replace(rig.random.choice(list(rig.nodes.values())))

    async def cut_power():
        await rig.crash(list(rig.nodes.values()), cuts_power=True)
        await asyncio.gather(*(node.ready() for node in rig.nodes.values()))

    async def kill_bucket():
        bucket.process.kill()
        bucket.process.wait()
        await expect_alarm(rig, 'has failed a request')
        before = await until('a description', lambda: rig.commands.describe(TOPIC))
        await produce()
        after = await until('a description', lambda: rig.commands.describe(TOPIC))
        require(before['local_start'] == after['local_start'], 'records were released without a bucket', before, after)
        bucket.serve()
        await expect_no_alarm(rig)

    faults = [move_leader, replace_node, kill_bucket, move_leader, cut_power]
    step_count = max(len(faults), int(disks * DISK_BYTES) // STEP_BYTES)
    schedule = {number * step_count // len(faults): fault for number, fault in enumerate(faults)}
    for step in range(step_count):
        await produce()
        if fault := schedule.get(step):
            info(fault.__name__, f'after {len(ledger) * VALUE_BYTES // MIB} MiB')
            await fault()
        described = await until('the uploads to catch up', has_caught_up, 300)
    info(f'{described["archived_bytes"] // MIB} MiB are archived, and {described["bytes"] // MIB} MiB are local')

    expected = sorted(ledger.items())
    require([offset for offset, _ in expected] == list(range(len(expected))), 'the acknowledged offsets have a gap')
    consumer = rig.spawn(client.read(TOPIC))
    await move_leader()
    records = await consumer
    require([(offset, zlib.crc32(value)) for offset, _, _, value in records] == expected, 'the Kafka consumer gets other records', len(records))
    for offset, timestamp, _, _ in rig.random.choices(records, k=10):
        first = next(record[:2] for record in records if record[1] >= timestamp)
        require(await client.look_up(TOPIC, timestamp) == first, 'a lookup by time is not exact', offset, timestamp)
    require(await read_natively(rig, rig.nodes[1]) == expected, 'the native reader gets other records')
    info('backup and restore')
    await run_json(rig, 'backup', 'create', to=(backups := pathlib.Path(rig.root, 'backups')))
    await run_json(rig, 'restore', **{'from': backups, 'log': TOPIC, 'as': 'copy'})
    require(await read_natively(rig, rig.nodes[3], 'copy') == expected, 'the restored log has other records')
    rig.counts['record compared'] += 3 * len(expected)

    for policy in ['cleanup.policy=compact'], ['cleanup.policy=compact', 'remote.storage.enable=false']:
        code, _, error = await tidelog.run(*rig.commands.line('log', 'alter', TOPIC), *(f'--config={config}' for config in policy))
        require(code != 0 and 'compacted' in str(error), 'a log with archived records can be compacted', policy, error)

    secrets = [os.environ['AWS_SECRET_ACCESS_KEY'], wrong_secret := os.urandom(16).hex()]
    rig.environment = lambda node: gateway(node) | {'AWS_SECRET_ACCESS_KEY': wrong_secret}
    await rig.crash([rig.nodes[2]], cuts_power=False)
    await expect_alarm(rig, "has rejected this node's credentials")
    output = json.dumps(await rig.commands.status()) + ''.join(pathlib.Path(node.log).read_text() for node in rig.nodes.values())
    output += ''.join(path.read_text(errors='replace') for path in backups.rglob('*.json'))
    require(not any(secret in output for secret in secrets), 'a secret appears in the status, in a log or in a backup')


async def tiering_speed(rig):
    """The benchmark `tidelog-tiering` reads archived records from SeaweedFS. Needs `weed`, and a release build of that program."""
    await (bucket := Bucket()).start(rig.root)
    benchmark = await asyncio.create_subprocess_exec(PROJECT / 'target/release/tidelog-tiering', 'reads', rig.root, bucket.destination)
    require(await benchmark.wait() == 0, 'the benchmark has failed, or has missed a goal')
