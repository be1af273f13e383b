"""Kafka clients against real nodes. net/kafka/judges/fetch downloads all of them except kcat."""

import asyncio
import collections
import functools
import glob
import json
import os
import re
import subprocess
import sys
from datetime import datetime, timezone

import tidelog
from backups import run_json
from rig import PROJECT, CachedDisk, host, info, require, run_checked, until

sys.path.append(str(PROJECT / 'net/kafka/judges'))
import apache
from apache import JUDGES, SOURCES, java


def gateway(node):
    return {'TIDELOG_KAFKA_LISTEN': f'{host(node.id)}:9092', 'TIDELOG_KAFKA_REBALANCE_DELAY': '0s'}


def brokers(rig):
    return ','.join(f'{host(id)}:9092' for id in rig.nodes)


async def kcat(rig):
    """kcat produces with each codec and consumes in a group, over TLS. ACLs, quotas and revocations are enforced, and the group survives a restore."""
    cli = functools.partial(run_json, rig)
    for id in 1, 2, 3:
        rig.enable_certificates().issue(id, host=host(id))
    rig.enable_tls()

    async def run(client, *words, input=b'', fails=None):
        tls = [f'-Xssl.{name}.location={path}' for name, path in rig.authority.issue(client)._asdict().items()] + ['-Xsecurity.protocol=ssl'] if client else []
        code, out, err = await tidelog.run('timeout', 60, 'kcat', '-b', brokers(rig), *tls, *words, input=input)
        require(fails in out + err if fails else code == 0, 'kcat has another outcome', words, code, out, err)
        return out

    async def consume():
        return (await run('shop', '-G', 'shop-billing', '-e', '-Xauto.offset.reset=earliest', 'shop-orders')).split()

    await rig.start(environment=gateway)
    await cli('acl', 'grant', 'shop', 'read,append,own', logs='shop-')
    await cli('acl', 'grant', 'shop', 'write', resources='shop-')
    await cli('quota', 'set', 'shop', logs=1)
    values = {codec: codec * 100 for codec in ('none', 'gzip', 'snappy', 'lz4', 'zstd')}
    for codec, value in values.items():
        await run('shop', '-Pt', 'shop-orders', '-z', codec, '-Xenable.idempotence=true', input=f'{value}\n'.encode())
    native = (await tidelog.run(*rig.commands.line('read', 'shop-orders', partition=0)))[1].split()
    require(await consume() == native == list(values.values()), 'the records differ', native)

    await run('shop', '-Pt', 'default', input=b'a\n', fails='Topic authorization failed')
    await run('shop', '-G', 'other', 'shop-orders', fails='Group authorization failed')
    await run(None, '-Lm', 1, fails='Failed to acquire metadata')
    for id in rig.nodes:  # Two of them forward the creation.
        await run('shop', '-Lb', f'{host(id)}:9092', '-t', 'shop-more', fails='Unknown topic')
    require([topic['topic'] for topic in json.loads(await run('shop', '-LJ'))['topics']] == ['shop-orders'], 'a client sees other topics')

    await cli('append', 'shop-orders', input=b'lost\n')
    require((await cli('group', 'describe', 'shop-billing'))[0]['lag'] == 1 and await consume() == ['lost'], 'the group has another offset')
    lost_ms = (await cli('read', 'shop-orders', partition=0))[5]['timestamp_ms']
    await cli('backup', 'create', to=f'{rig.root}/backups')
    # Discarding the groups would not help in a cluster that has other data too.
    code, _, err = await tidelog.run(*rig.commands.line('restore', **{'from': f'{rig.root}/backups'}))
    require(code == 1 and 'has the log shop-orders' in err, 'a restore into a used cluster gives other advice', code, err)
    await rig.start(shards=(1,), environment=gateway)
    # A consumer that connects too early blocks the restore, until the command in the error message is run.
    await run('admin', '-G', 'early', '-e', 'default')
    code, _, err = await tidelog.run(*rig.commands.line('restore', **{'from': f'{rig.root}/backups'}))
    require(code == 1 and 'log delete __consumer_offsets --internal' in err, 'a restore does not say how to discard the groups', code, err)
    await cli('log', 'delete', '__consumer_offsets', '--internal', '--yes')
    await cli('restore', until=datetime.fromtimestamp((lost_ms - 2) / 1000, timezone.utc).isoformat(), **{'from': f'{rig.root}/backups'})
    await run('shop', '-Pt', 'shop-orders', input=b'new\n')
    require((await cli('group', 'describe', 'shop-billing'))[0]['lag'] == 1, 'the restored group has another lag')
    require(await consume() == ['new'], 'the restored group does not go on at the restored end')
    await cli('acl', 'revoke', 'shop')
    await run('shop', '-Lm', 1, fails='Failed to acquire metadata')


async def kafka(rig, faults=12):
    """Kafka's verifiable producer and two consumers run while one or all of five nodes are killed or lose power.

    Every acknowledged record must appear once, in order and at its offset, and no committed offset may regress."""
    await rig.start(1, (2,) * 5, disk=CachedDisk, environment=gateway)
    await run_json(rig, 'log', 'create', 'judged', partitions=6, timeout='60s')
    acked, consumed, committed, stored = {}, {}, collections.Counter(), collections.Counter()

    async def check_events(lines):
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
        process = await asyncio.create_subprocess_exec(*java(f'org.apache.kafka.tools.Verifiable{tool}', '--bootstrap-server', brokers(rig), '--topic', 'judged', *words), stdout=subprocess.PIPE)
        return process, rig.spawn(check_events(process.stdout))

    async def progress():
        before = committed.total()
        await until('a commit', lambda: committed.total() > before + 300, 180)
        min_offsets = committed | stored
        (group,) = await run_json(rig, 'group', 'describe', 'judges', timeout='60s')
        dict.update(stored, {it['partition']: it['offset'] or 0 for it in group['partitions']})
        require(stored >= min_offsets, 'a committed offset has gone back', min_offsets, stored)

    with open(settings := f'{rig.root}/producer.properties', 'w') as file:
        file.write('retries=2147483647\nenable.idempotence=true\n')  # The tool turns both defaults off.
    producer, produced = await start('Producer', '--throughput', '300', '--repeating-keys', '60', '--command-config', settings)
    for _ in range(2):
        await start('Consumer', '--group-id', 'judges', '--verbose')
    for _ in range(faults):
        await progress()
        rig.counts[kind := rig.least_frequent(['kill of one', 'kill of all', 'power cut of one', 'power cut of all'])] += 1
        info(kind)
        await rig.crash(rig.others(None)[:1] if 'one' in kind else list(rig.nodes.values()), 'power' in kind)
    await progress()
    producer.terminate()
    await produced
    await until('all records', lambda: acked.keys() <= consumed.keys(), 180)
    require(acked.items() <= consumed.items() and len(set(consumed.values())) == len(consumed), 'a record is lost or doubled')
    require(all(consumed.get((p, offset - 1), -1) < value for (p, offset), value in consumed.items()), 'records are out of order')


async def run_example_clients(rig, programs):
    """Starts `tidelog dev --kafka`, and runs programs that each produce one record and consume it. The keys name their consumer groups."""
    subprocess.Popen([tidelog.BIN, 'dev', '--kafka', '--dir', f'{rig.root}/dev'], stdout=subprocess.DEVNULL)
    os.environ['TIDELOG_CLUSTER'] = '127.0.0.1:7101'
    await run_checked(tidelog.BIN, 'log', 'create', 'franz-go', retry_seconds=60)
    for group, command in programs.items():
        code, out, err = await tidelog.run('timeout', 120, *command)
        require(code == 0 and 'two apples' in out, 'a client has failed', group, out, err)
        described = json.loads((await tidelog.run(tidelog.BIN, 'group', 'describe', group, '--output', 'json'))[1])
        require([it['offset'] for it in described['partitions']] == [1], 'a client has not committed its offset', described)
        rig.counts['client'] += 1


async def python_example(rig):
    """The Python example of the README and of the guide produces a record and consumes it in a group."""
    pages = 'README.md', 'docs/guide/kafka-clients.md'
    examples = {re.search('```python(.*?)```', (PROJECT / page).read_text(), re.S)[1] for page in pages}
    require(len(examples) == 1, 'the pages have different examples', pages)
    await run_example_clients(rig, dict(billing=(sys.executable, '-c', examples.pop())))


async def clients(rig):
    """Short programs produce and consume in a group after `tidelog dev --kafka`: Java, franz-go, sarama and Flink."""
    go_programs = {name: [JUDGES / name / 'hello'] for name in ('franz-go', 'sarama')}
    await run_example_clients(rig, dict(java=java(SOURCES / 'Hello.java')) | go_programs)
    await run_checked('timeout', 300, *java(SOURCES / 'FlinkCopy.java', jars='flink'))
    require((await tidelog.run(tidelog.BIN, 'read', 'flink'))[1] == 'two apples\n', 'Flink has not copied the record')


async def pipelines(rig):
    """Two workers of Connect copy a table of PostgreSQL with Debezium, and Streams counts words, while each node is killed in turn.

    Then Streams and the workers restart with only the state in their topics. Needs root."""
    await rig.start(environment=gateway)
    for topic in 'words', 'counts':
        await run_json(rig, 'log', 'create', topic, partitions=3, timeout='60s')
    # PostgreSQL does not run as root, and its user cannot access the work directory.
    await run_checked('mount', '-t', 'tmpfs', 'database', '/mnt')
    control = 'runuser', '-u', 'postgres', '--', max(glob.glob('/usr/lib/postgresql/*/bin/pg_ctl')), '-D', '/mnt/data'
    await run_checked(*control, 'init', '-o', '--no-sync --auth=trust')
    await run_checked(*control, 'start', '-l', '/mnt/log', '-o', '-c wal_level=logical -k /mnt')
    sql = functools.partial(run_checked, 'psql', '-h', '/mnt', '-U', 'postgres', '-c')
    await sql('create table orders (id serial primary key)')
    os.mkdir(plugins := f'{rig.root}/plugins')
    os.symlink(JUDGES / 'debezium', f'{plugins}/debezium')

    def start(name, *words):
        with open(f'{rig.root}/{name}.out', 'a') as out:
            return subprocess.Popen(java(*words), stdout=out, stderr=out)

    def worker(port):
        settings = {'bootstrap.servers': brokers(rig), 'group.id': 'connect', 'listeners': f'http://127.0.0.1:{port}', 'plugin.path': plugins}
        settings |= {'plugin.discovery': 'service_load', 'offset.flush.interval.ms': 1000, 'scheduled.rebalance.max.delay.ms': 1000}
        settings |= {f'{kind}.storage.topic': f'connect-{kind}' for kind in ('config', 'offset', 'status')}
        settings |= {f'{part}.converter': 'org.apache.kafka.connect.json.JsonConverter' for part in ('key', 'value')}
        return start(port, 'org.apache.kafka.connect.cli.ConnectDistributed', apache.properties(f'{rig.root}/{port}.properties', settings))

    def start_all(state):
        return worker(8083), worker(8084), start('streams', SOURCES / 'StreamsCount.java', brokers(rig), f'{rig.root}/{state}')

    async def read(topic, format):
        return (await tidelog.run('timeout', 20, 'kcat', '-Ceqb', brokers(rig), '-t', topic, '-f', format + '\n'))[1].splitlines()

    async def has_all_records():
        """Without transactions, both guarantee at-least-once delivery."""
        await asyncio.sleep(1)
        changes = [json.loads(line)['payload'] for line in await read('shop.public.orders', '%s')]
        counts = dict(map(str.split, await read('counts', '%k %s')))
        require(all(it['op'] == 'c' or it['after']['id'] <= 100 for it in changes), 'Debezium has lost its offset, and has read the table again')
        rig.counts['counted words'], rig.counts['copied rows'] = sum(map(int, counts.values())), len(changes)
        return len({it['after']['id'] for it in changes}) == rig.counts['sent'] <= 10 * min(int(counts.get(str(word), 0)) for word in range(10))

    async def progress():
        await sql('insert into orders select from generate_series(1, 100)')
        words = b''.join(b'%d:%d\n' % (number, number % 10) for number in range(100))
        await tidelog.run('timeout', 120, 'kcat', '-PK:', '-Xenable.idempotence=true', '-b', brokers(rig), '-t', 'words', input=words)
        rig.counts['sent'] += 100
        await until('all rows and counts', has_all_records, 300)
        info(dict(rig.counts))

    programs = start_all('state')
    connector = {'connector.class': 'io.debezium.connector.postgresql.PostgresConnector', 'plugin.name': 'pgoutput', 'topic.prefix': 'shop'}
    connector |= {'database.hostname': '127.0.0.1', 'database.user': 'postgres', 'database.dbname': 'postgres'}
    await run_checked('curl', '--fail-with-body', '--noproxy', '*', '--retry', 60, '--retry-delay', 3, '--retry-all-errors', '-sXPUT',
               '--json', json.dumps(connector), '127.0.0.1:8083/connectors/orders/config')
    await progress()
    for node in rig.nodes.values():
        await run_checked(*rig.commands.line('partition', 'transfer-leader', '--all', to=node.id), retry_seconds=60)
        await progress()
        await node.end()
        await progress()
        node.start()
        await node.ready()
    for program in programs:
        require(program.poll() is None, 'a program has ended', program.args)
        program.terminate()
    await until('the programs to end', lambda: None not in [program.poll() for program in programs], 120)
    start_all('new-state')
    await progress()
