"""Backups of real nodes, to a directory or to a real S3 server."""

import asyncio
import base64
import functools
import json
import os
import pathlib
import re
import subprocess
import urllib.request
from typing import Literal

import tidelog
from clients import Clients
from rig import info, require, run_checked, until
from storage import MIB, io_bytes

PARTITIONS, BULK_MIB, TRIMMED = 10, 40, 1001


class Directory:
    async def start(self, root):
        self.destination = pathlib.Path(root, 'backups')

    def files(self):
        """The size of each completely written file."""
        return {str(path.relative_to(self.destination)): path.stat().st_size for path in self.destination.rglob('*') if '#' not in path.name and path.is_file()}

    def get(self, name):
        return (self.destination / name).read_bytes()

    def set(self, name, content):
        (self.destination / name).write_bytes(content) if content else (self.destination / name).unlink()


class Bucket:
    """An S3 bucket. The server checks Tidelog's request signatures, while the harness uses anonymous access."""

    destination, server = 's3://backups/chaos', 'http://127.0.0.1:8333'

    async def start(self, root):
        os.mkdir(data := f'{root}/s3')
        key, secret, actions = 'chaos', os.urandom(16).hex(), ['Admin', 'Read', 'Write', 'List']
        users = [{'name': key, 'credentials': [{'accessKey': key, 'secretKey': secret}]}, {'name': 'anonymous'}]
        pathlib.Path(config := f'{data}.json').write_text(json.dumps({'identities': [{**user, 'actions': actions} for user in users]}))
        self.data, self.options = data, f'-dir={data} -ip=127.0.0.1 -master.volumeSizeLimitMB=256 -volume.max=32 -s3 -s3.config={config}'
        self.serve()
        os.environ.update(AWS_ENDPOINT=self.server, AWS_ALLOW_HTTP='true', AWS_ACCESS_KEY_ID=key, AWS_SECRET_ACCESS_KEY=secret, no_proxy='127.0.0.1')

        def create():
            try:
                return self.call('PUT', '') is not None
            except OSError:
                return False

        await until('the server of S3', create, 120)

    def serve(self):
        with open(f'{self.data}.out', 'a') as out:
            self.process = subprocess.Popen(['weed', 'server', *self.options.split()], stdout=out, stderr=out, cwd=self.data)

    def call(self, method, path, content=None):
        request = urllib.request.Request(f'{self.server}/backups{path}', content, {'Content-Type': 'application/octet-stream'}, method=method)
        with urllib.request.urlopen(request, timeout=30) as response:
            return response.read()

    def files(self):
        page = self.call('GET', '?list-type=2&max-keys=10000').decode()
        require('<IsTruncated>true' not in page, 'the bucket has too many files for the rig')
        return {name: int(size) for name, size in re.findall(r'<Key>chaos/(.*?)</Key>.*?<Size>(\d+)<', page)}

    def get(self, name):
        return self.call('GET', f'/chaos/{name}')

    def set(self, name, content):
        self.call('PUT' if content else 'DELETE', f'/chaos/{name}', content)


async def run_json(rig, *words, input=b'', **values):
    code, out, err = await tidelog.run(*rig.commands.line(*words, **values, output='json'), input=input)
    require(code == 0, 'a command has failed', words, err)
    return [json.loads(line) for line in out.splitlines()]


async def backup(rig, store: Literal['directory', 's3'] = 'directory'):
    """Five nodes under load are backed up and restored into three. The backup, the restore and nodes are killed midway.

    Every replica must have all records that were acknowledged before the backup began, and none that the original did not have."""
    store, commands = {'directory': Directory, 's3': Bucket}[store](), rig.commands
    await store.start(rig.root)
    source = {'from': store.destination}

    cli = functools.partial(run_json, rig)

    async def read(log, partition=0, node=None):
        lines = await cli('read', log, partition=partition, node=node, timeout='30s')
        return [(line['offset'], line['timestamp_ms'], base64.b64decode(line['payload'])) for line in lines if 'payload' in line]

    async def kill(process, description):
        require(process.returncode is None, f'{description} has ended before its kill, so the run proves nothing')
        process.kill()
        await process.wait()
        rig.counts[f'{description} killed'] += 1

    async def during_leader_kill(work):
        """Kills the leader of the large log shortly after `work` has started."""
        node, task = rig.nodes[(await until('a leader', lambda: commands.describe('bulk')))['leader']], rig.spawn(work)
        await asyncio.sleep(rig.random.uniform(0.1, 0.6))
        await node.end()
        node.start()
        await node.ready()
        rig.counts['node killed'] += 1
        return await task

    async def back_up(stored):
        """The backup must reuse `stored` bytes. Returns the last ordinal that it must contain for each partition, and its size."""
        acked = dict(clients.last_acked)
        (created,) = await cli('backup', 'create', to=store.destination, rate='32MiB')
        info(created)
        require(created['new_bytes'] <= created['bytes'] - stored, 'a record was copied twice')
        return acked, created['bytes']

    await rig.start(PARTITIONS, (1, 2, 1, 2, 1))
    await cli('log', 'create', 'bulk', timeout='30s')
    await cli('append', 'bulk', batch=16, in_flight=16, session='bulk', first_sequence=1, timeout='60s', input=b''.join(rig.random.randbytes(4095).replace(b'\n', b' ') + b'\n' for _ in range(256 * BULK_MIB)))
    await cli('log', 'trim', 'bulk', before=TRIMMED)
    await cli('kv', 'put', 'setting', 'saved')
    clients = Clients(rig, pace=0.1, silence=3, sizes=(100, 4000))
    clients.start(*[work(p) for p in rig.partitions for work in (clients.writer, clients.session)])
    await clients.progress()

    slow = await commands.spawn('backup', 'create', to=store.destination, rate='4MiB', errors=subprocess.DEVNULL)
    await until('a large file', lambda: any(size > 1 << 22 for size in store.files().values()))
    await kill(slow, 'backup')
    require(not any(name.endswith('.json') for name in store.files()), 'a killed backup has a manifest')
    first, size = await during_leader_kill(back_up(sum(size for name, size in store.files().items() if 'records-' in name)))
    await clients.progress()
    # The destination may hold more than the first backup, because a server can finish an upload of the killed backup late.
    second, _ = await back_up(size)
    await clients.progress(5)
    for task in clients.tasks:
        task.cancel()
    originals, bulk = [await read('default', p) for p in rig.partitions], await read('bulk')

    async def live_logs():
        logs = await cli('log', 'list', timeout='30s')
        return all(log['state'] == 'live' for log in logs) and logs

    await rig.start(1, (2, 1, 3))
    logs, verify = await until('the creation of the first log', live_logs), (tidelog.BIN, 'backup', 'verify', '--from', store.destination)
    intact = store.get(name := rig.random.choice(sorted(name for name in store.files() if 'records-' in name)))
    flipped = bytearray(intact)
    flipped[rig.random.randrange(len(intact))] ^= 1 << rig.random.randrange(8)
    for content in bytes(flipped), None:
        store.set(name, content)
        for command in verify, commands.line('restore', **source):
            code, out, err = await tidelog.run(*command)
            require(code == 1 and (name if content else os.path.dirname(name)) in out + err, 'corruption was not found', command, out, err)
        require((after := await cli('log', 'list')) == logs, 'a rejected restore has changed the cluster', logs, after)
        rig.counts['corruption rejected'] += 1
    store.set(name, intact)
    await run_checked(*verify)

    restore = await commands.spawn('restore', **source, errors=subprocess.PIPE)
    await restore.stderr.readuntil(b'restoring\n')
    await restore.stderr.readline()
    await kill(restore, 'restore')
    info('the killed restore has reached offset', (await until('a leader', lambda: commands.describe('bulk')))['end'])
    info(await during_leader_kill(cli('restore', **source)))
    await cli('restore', **source, backup=1, log='default', **{'as': 'first'})

    for node in rig.nodes.values():
        await node.end()
        await run_checked(*tidelog.verify(node.data))
        node.start()
    for id, node in rig.nodes.items():
        await node.ready()
        require(await read('bulk', node=id) == bulk and bulk[0][0] == TRIMMED, 'the large log differs', id)
        for log, acked in ('first', first), ('default', second):
            for p, original in enumerate(originals):
                restored = await read(log, p, id)
                require(restored == original[: len(restored)], 'a restored partition is no prefix of its original', log, p, id)
                require(len(restored) >= acked[p], 'an acknowledged record is missing', log, p, id, len(restored), acked[p])
                for ordinal, _, payload in clients.ledger.records(p):
                    require(ordinal > len(restored) or restored[ordinal - 1][::2] == (ordinal - 1, payload), 'a record differs from the ledger', log, p, ordinal)
                rig.counts['record compared'] += len(restored)
    require((await cli('kv', 'get', 'setting'))[0]['value'] == 'saved', 'a key differs')
    require((await cli('append', 'bulk', timeout='30s', input=b'next\n'))[0]['offset'] == bulk[-1][0] + 1, 'the log goes on elsewhere')


async def pruning(rig, backups=200):
    """Encrypted backups of a trimmed log go to SeaweedFS, which is killed during one backup. Pruning then frees nine tenths.

    The destination must hold at most 1.3 times the bytes that the retained backups restore. Needs `weed`, `age` and `lz4`."""
    store, cli, key, records, started_at = Bucket(), functools.partial(run_json, rig), f'{rig.root}/key', [], []
    await asyncio.gather(store.start(rig.root), rig.start(1, (1,)), run_checked('age-keygen', '-o', key))
    public = subprocess.check_output(['age-keygen', '-y', key], text=True).strip()
    await cli('log', 'create', 'wal', '--wait-for-backup', timeout='30s')
    for number in range(backups):
        records += (new := [rig.random.randbytes(1024).replace(b'\n', b' ') for _ in range(100)])
        await cli('append', 'wal', input=b'\n'.join(new) + b'\n')
        has_outage = number == backups - 10
        running = rig.spawn(cli('backup', 'create', to=store.destination, encrypt_to=public, rate='32KiB' if has_outage else None))
        if has_outage:
            await until('the hold', lambda: has_hold(rig))
            store.process.kill()
            store.process.wait()
            await asyncio.sleep(10)
            require(not running.done(), 'the backup has not waited for the server')
            store.serve()
            rig.counts['server killed'] += 1
        (created,) = await running
        require(not created['gaps'], 'a backup has a gap', created)
        started_at.append(created['began_ms'])
        await cli('log', 'trim', 'wal', before=len(records) * 9 // 10)

    # The outage separates the last nine backups from the others. The backup before those nine is retained too.
    before, keep = sum(store.files().values()), started_at[-1] - (started_at[-10] + started_at[-9]) // 2
    await run_checked(tidelog.BIN, 'backup', 'prune', '--from', store.destination, '--keep', f'{keep}ms')
    await run_checked(tidelog.BIN, 'backup', 'verify', '--from', store.destination, '--identity', key)
    restorable = set()
    for number in range(backups - 9, backups + 1):
        await cli('restore', backup=number, identity=key, log='wal', **{'from': store.destination, 'as': f'copy-{number}'})
        found = [base64.b64decode(line['payload']) for line in await cli('read', f'copy-{number}', partition=0) if 'payload' in line]
        require(found == records[(number - 1) * 90 : number * 100], 'a kept backup has other records', number)
        restorable.update(found)
    ratio = (after := sum((files := store.files()).values())) / sum(map(len, restorable))
    info(f'{before >> 10} KiB before the prune, {after >> 10} KiB after it: {ratio:.2f} bytes for each that can be restored')
    require(ratio <= 1.3, 'the prune has left too much')
    chunk = store.get(next(name for name in files if f'-{len(records) - 100}-{len(records)}-' in name))
    content = subprocess.check_output(['sh', '-c', 'age --decrypt -i "$0" | lz4 --decompress', key], input=chunk)
    require(all(record in content and record not in chunk for record in new), 'age and lz4 do not give the records of a chunk')


async def has_hold(rig):
    return any(cursor['name'].startswith('tidelog-backup-') for cursor in (await rig.commands.describe('wal'))['cursors'])


async def backup_reads(rig, partitions=1000, megabytes=512):
    """A backup of many partitions has a read amplification of at most 6 before segment rewrites, and at most 2 from sorted segments."""
    for name, budget, max_ratio in ('young', 4 * megabytes, 6), ('sorted', megabytes // 8, 2):
        await rig.start(partitions, (1,), {'wal.budget': f'{budget}MiB', 'wal.segment_size': '16MiB', 'wal.cache': '16MiB', 'scrub.rate': '0B'})
        (node,) = rig.nodes.values()
        connection, rounds = await tidelog.Connection.open(node.address), megabytes * 1024 // partitions
        for _ in range(rounds):
            await asyncio.gather(*(connection.send(tidelog.append(p, [bytes(1024)])) for p in rig.partitions))

        async def settled():
            await asyncio.sleep(2)
            storage = (await rig.commands.status())[0]['reports'][0]['storage']
            return not storage['is_rewriting'] and storage

        if name == 'sorted':  # The WAL leaves its newest bytes unsorted, so displace them with those of another log.
            await run_json(rig, 'log', 'create', 'filler', timeout='30s')
            await run_json(rig, 'append', 'filler', batch=16, timeout='60s', input=(b'f' * 65535 + b'\n') * 16 * 3 * budget)
            await until('the end of the passes', settled)
            await run_json(rig, 'log', 'delete', 'filler')
        storage, before = await until('the end of the passes', settled), io_bytes(node, 'read_bytes')
        (created,) = await run_json(rig, 'backup', 'create', to=f'{rig.root}/{name}')
        ratio = (io_bytes(node, 'read_bytes') - before) / (created['records'] * 1024)
        info(f'{name}: {ratio:.2f} bytes read for each of {created["records"] >> 10} MiB; {storage["unsorted_bytes"] // MIB} MiB of old segments are not sorted')
        require(created['records'] == rounds * partitions and 0.5 < ratio <= max_ratio, 'the backup reads too much, or not from the disk')
