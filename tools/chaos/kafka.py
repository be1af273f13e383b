"""Kafka's own clients against real nodes. KAFKA_LIBS names the folder with Kafka's jars."""

import asyncio, collections, functools, json, os, signal, subprocess
from datetime import datetime, timezone
import tidelog
from backups import succeed
from rig import CachedDisk, host, require, say, until


def gateway(node):
    return {'TIDELOG_KAFKA_LISTEN': f'{host(node.id)}:9092', 'TIDELOG_KAFKA_REBALANCE_DELAY': '0s'}


def brokers(rig):
    return ','.join(f'{host(id)}:9092' for id in rig.nodes)


async def kcat(rig):
    """kcat produces with each codec and consumes in a group, over TLS. Rights, quotas and revocations hold, and the group outlives a restore."""
    done = functools.partial(succeed, rig)
    for id in 1, 2, 3:
        rig.certify().issue(id, host=host(id))
    rig.secure()

    async def run(client, *words, input=b'', fails=None):
        tls = [f'-Xssl.{name}.location={path}' for name, path in rig.authority.issue(client)._asdict().items()] + ['-Xsecurity.protocol=ssl'] if client else []
        code, out, err = await tidelog.run('timeout', 60, 'kcat', '-b', brokers(rig), *tls, *words, input=input)
        require(fails in out + err if fails else code == 0, 'kcat has another outcome', words, code, out, err)
        return out

    async def consume():
        return (await run('shop', '-G', 'shop-billing', '-e', '-Xauto.offset.reset=earliest', 'shop-orders')).split()

    await rig.start(environment=gateway)
    await done('acl', 'grant', 'shop', 'read,append,own', logs='shop-')
    await done('acl', 'grant', 'shop', 'write', resources='shop-')
    await done('quota', 'set', 'shop', logs=1)
    values = {codec: codec * 100 for codec in ('none', 'gzip', 'snappy', 'lz4', 'zstd')}
    for codec, value in values.items():
        await run('shop', '-Pt', 'shop-orders', '-z', codec, '-Xenable.idempotence=true', input=f'{value}\n'.encode())
    native = (await tidelog.run(*rig.commands.line('read', log='shop-orders')))[1].split()
    require(await consume() == native == list(values.values()), 'the records differ', native)

    await run('shop', '-Pt', 'default', input=b'a\n', fails='Topic authorization failed')
    await run('shop', '-G', 'other', 'shop-orders', fails='Group authorization failed')
    await run(None, '-Lm', 1, fails='Failed to acquire metadata')
    for id in rig.nodes:  # Two of them forward the creation.
        await run('shop', '-Lb', f'{host(id)}:9092', '-t', 'shop-more', fails='Unknown topic')
    require([topic['topic'] for topic in json.loads(await run('shop', '-LJ'))['topics']] == ['shop-orders'], 'a client sees other topics')

    await done('append', log='shop-orders', input=b'lost\n')
    require((await done('group', 'describe', 'shop-billing'))[0]['lag'] == 1 and await consume() == ['lost'], 'the group has another offset')
    lost_ms = (await done('read', log='shop-orders'))[5]['timestamp_ms']
    await done('backup', 'create', to=f'{rig.root}/backups')
    await rig.start(shards=(1,), environment=gateway)
    await done('restore', until=datetime.fromtimestamp((lost_ms - 2) / 1000, timezone.utc).isoformat(), **{'from': f'{rig.root}/backups'})
    await run('shop', '-Pt', 'shop-orders', input=b'new\n')
    require(await consume() == ['new'], 'the restored group does not go on at the restored end')
    await done('acl', 'revoke', 'shop')
    await run('shop', '-Lm', 1, fails='Failed to acquire metadata')


async def kafka(rig, faults=12):
    """Kafka's verifiable producer and two consumers run during kills and power cuts of one or all of five nodes.

    Every acknowledged record must be there once, in order and at its offset, and no committed offset may go back."""
    await rig.start(1, (2,) * 5, disk=CachedDisk, environment=gateway)
    await succeed(rig, 'log', 'create', 'judged', partitions=6, timeout='60s')
    acked, consumed, committed, stored = {}, {}, collections.Counter(), collections.Counter()

    async def judge(lines):
        async for line in lines:
            event = json.loads(line) if line.startswith(b'{') else {'name': 'other line'}
            rig.counts[name := event['name']] += 1
            if name in ('producer_send_success', 'record_data'):
                known = (acked if name == 'producer_send_success' else consumed).setdefault((event['partition'], event['offset']), int(event['value']))
                require(known == int(event['value']), 'an offset has two records', event, known)
            elif name == 'offsets_committed' and event['success']:
                for it in event['offsets']:
                    committed[it['partition']] = max(committed[it['partition']], it['offset'])

    async def start(tool, *words):
        java = 'java', '-Xmx256m', '-XX:TieredStopAtLevel=1', '-cp', os.environ['KAFKA_LIBS'] + '/*', f'org.apache.kafka.tools.Verifiable{tool}'
        process = await asyncio.create_subprocess_exec(*java, '--bootstrap-server', brokers(rig), '--topic', 'judged', *words, stdout=subprocess.PIPE)
        return process, rig.spawn(judge(process.stdout))

    async def progress():
        before = committed.total()
        await until('a commit', lambda: committed.total() > before + 300, 180)
        least = committed | stored
        (group,) = await succeed(rig, 'group', 'describe', 'judges', timeout='60s')
        dict.update(stored, {it['partition']: it['offset'] or 0 for it in group['partitions']})
        require(stored >= least, 'a committed offset has gone back', least, stored)

    with open(settings := f'{rig.root}/producer.properties', 'w') as file:
        file.write('retries=2147483647\nenable.idempotence=true\n')  # The tool turns both defaults off.
    producer, produced = await start('Producer', '--throughput', '300', '--repeating-keys', '60', '--command-config', settings)
    for _ in range(2):
        await start('Consumer', '--group-id', 'judges', '--verbose')
    for _ in range(faults):
        await progress()
        rig.counts[kind := rig.rarest(['kill of one', 'kill of all', 'power cut of one', 'power cut of all'])] += 1
        say(kind)
        nodes = rig.others(None)[:1] if 'one' in kind else list(rig.nodes.values())
        for node in nodes:
            node.send(signal.SIGSTOP)
        for node in nodes * ('power' in kind):
            node.disk.cut_power()
        await asyncio.gather(*(node.end() for node in nodes))
        await asyncio.gather(asyncio.sleep(rig.random.uniform(0, 5)), *(node.disk.restore_power() for node in nodes if 'power' in kind))
        for node in nodes:
            node.start()
    await progress()
    producer.terminate()
    await produced
    await until('all records', lambda: acked.keys() <= consumed.keys(), 180)
    require(acked.items() <= consumed.items() and len(set(consumed.values())) == len(consumed), 'a record is lost or doubled')
    require(all(consumed.get((p, offset - 1), -1) < value for (p, offset), value in consumed.items()), 'records are out of order')
