"""Hosts with several drives, and automatic re-replication."""

import asyncio
import fcntl
import json
import os
import re
import signal
import subprocess
from pathlib import Path

import tidelog
from rig import EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH, info, require, run_checked, until

PAGE = Path(__file__).resolve().parents[3] / 'docs/operations/nvme.md'
HOSTS = 'db1', 'db2', 'db3'
REREPLICATE_AFTER = 15
# The seconds until a node counts as offline, plus a margin.
DETECTION_SECONDS = 15

# Fakes of the commands that need a real host. A file named after each host holds the PID of its first process.
FAKE_COMMANDS = {
    'ssh': 'host=$1; shift; exec nsenter --target $(cat $HOSTS/$host) --net --mount --uts sh -c "$*"',
    'scp': 'for from in "$@"; do [ "$from" = . ] || ssh ${from%%:*} "cd $(dirname "${from#*:}") && tar c ${from##*/}" | tar x; done',
    'systemctl': 'for unit; do case $unit in tidelog@*) id=${unit#*@}\n'
                 'setsid tidelog serve --config /etc/tidelog/$id.toml </dev/null >$HOSTS/n$id.log 2>&1 & ;; esac; done',
}


async def make_hosts(root):
    """Each host has its own network, name, working directory, /etc/tidelog, /mnt and two drives."""
    os.makedirs(f'{root}/bin')
    os.symlink(os.path.abspath(tidelog.BIN), f'{root}/bin/tidelog')
    for name, text in FAKE_COMMANDS.items():
        Path(root, 'bin', name).write_text(f'#!/bin/sh\n{text}\n')
        os.chmod(f'{root}/bin/{name}', 0o755)
    os.environ.update(PATH=f'{root}/bin:' + os.environ['PATH'], HOSTS=root)
    await run_checked('sh', '-ec', f"""cd {root}; mkdir shell; cp -a /etc etc; mount --bind etc /etc; mkdir -p /etc/tidelog
        grep -q ^tidelog: /etc/passwd || {{ echo tidelog:x:710:710::/: >>/etc/passwd; echo tidelog:x:710: >>/etc/group; }}
        ip link add hosts up type bridge; ip address add 192.0.2.9/24 dev hosts""")
    for number, host in enumerate(HOSTS, 1):
        first = subprocess.Popen(['unshare', '--net', '--mount', '--uts', 'sleep', 'infinity'])
        await until('the namespaces of a host', lambda: Path(f'/proc/{first.pid}/comm').read_text() == 'sleep\n')
        Path(root, host).write_text(str(first.pid))
        await run_checked('sh', '-ec', f"""echo 192.0.2.{number} {host} >>/etc/hosts
            ip link add {host} up master hosts type veth peer eth0 netns {first.pid}""")
        # A loop device is released when its holder exits. The real /dev is not modified.
        await run_checked('ssh', host, f"""set -e; hostname {host}; ip address add 192.0.2.{number}/24 dev eth0; ip link set eth0 up; ip link set lo up
            for place in /mnt /etc/tidelog {root}/shell; do mount -t tmpfs -o mode=755 none $place; done
            mkdir {root}/{host}.dev; mount -t tmpfs none {root}/{host}.dev; cp -a /dev/null /dev/urandom /dev/zero {root}/{host}.dev
            for drive in 1 2; do
                truncate -s 16G {root}/{host}-$drive.img; loop=$(losetup --find --show {root}/{host}-$drive.img)
                sleep infinity <$loop >/dev/null 2>&1 &
                exec 3<$loop; losetup --detach $loop; cp -a $loop {root}/{host}.dev/nvme${{drive}}n1
            done
            mount --move {root}/{host}.dev /dev""")


async def run_documented_steps(root, shorten):
    """Runs each code block of the page on the hosts that its first line names, one host at a time because they share the cores."""
    exports = ''
    for where, block in re.findall(r'```sh\n# On (each host|db1)\n(.*?)```', PAGE.read_text(), re.S):
        if shorten:
            block = block.replace('in 1 2 4 8', 'in 1 2').replace('--rounds 3', '--rounds 1 --seconds 0.3').replace('2000..', '2000.. --rounds 1')
            # The run at a fixed rate keeps its length. It fails if 1 % of its records are late, which in five seconds is a latency of 50 ms.
            block = block.replace('+30 seconds', '+15 seconds')
        for host in HOSTS if where == 'each host' else [where]:
            info(f'{host}:', block.splitlines()[0], '…')
            Path(root, 'block').write_text(f'cd {root}/shell\n{exports}{block}')
            code, out, err = await tidelog.run('ssh', host, f'bash -e {root}/block 2>&1')
            with open(f'{root}/page.txt', 'a') as transcript:
                transcript.write(f'--- {host}\n{block}{out}')
            require(code == 0, 'a command of the page has failed', block, out[-3000:], err)
        exports += ''.join(re.findall(r'^export .*\n', block, re.M))


async def hosts(rig, literally=False):
    """Three hosts with two drives each follow docs/operations/nvme.md. Then the drive of the core's leader is destroyed under load.

    Without `literally`, the measurements are shorter than the page says.
    """
    await make_hosts(rig.root)
    await run_documented_steps(rig.root, not literally)

    async def file_of_db1(name):
        return (await tidelog.run('ssh', 'db1', f'cat {rig.root}/shell/{name}'))[1]

    page = await file_of_db1('report.html')
    Path(rig.root, 'report.html').write_text(page)
    require(all(words in page for words in ('append sweep', '8 partitions', '3 generators', 'db3-b')), 'the report lacks a part')
    total, *runs = [json.loads(await file_of_db1(f'{name}.json'))['reports'][0] for name in ('all', *(f'load-{host}' for host in HOSTS))]
    require(total['due'] == sum(run['due'] for run in runs) > 0, 'the merged count is not the sum')
    for figure in 'p50', 'p99', 'max':
        latencies = [run['latency_us'][figure] for run in runs]
        require(min(latencies) <= total['latency_us'][figure] <= max(latencies), f'the merged {figure} is outside those of the generators')

    commands = tidelog.Commands(lambda: [f'{host}:{port}' for host in HOSTS for port in (7101, 7201)])
    await run_checked(*commands.line('cluster', 'set', rereplicate_after=f'{REREPLICATE_AFTER}s'))
    await run_checked(*commands.line('log', 'create', 'kept', partitions=12))
    writers = [await commands.spawn('append', 'kept', partition=number, session=f'w{number}', first_sequence=1, timeout='60s')
               for number in range(12)]
    sent = 0

    async def write():
        nonlocal sent
        while True:
            for writer in writers:
                require(writer.returncode is None, 'a writer has ended')
                writer.stdin.write(b'%d\n' % sent)
            sent += 1
            await asyncio.sleep(0.1)

    load, outcomes = rig.spawn(write()), [rig.spawn(writer.stdout.read()) for writer in writers]
    await until('the load', lambda: sent > 30)
    status = await commands.status()
    victim = next(node['node'] for node in status for it in node['partitions'] if it['partition'] == node['core_partition'] and it['role'] == 'leader')
    host, sibling = f'db{victim // 10}', victim // 10 * 10 + 3 - victim % 10
    require(any(victim in placement['voters'] for placement in await commands.placements()), 'the drive has no replicas')
    info(f'the drive of node {victim} is destroyed')
    drive = os.open(Path('/proc', Path(rig.root, host).read_text(), 'root', 'mnt', 'ab'[victim % 10 - 1]), os.O_RDONLY)
    fcntl.ioctl(drive, EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH)  # XFS has the same number
    started_at = tidelog.now()

    async def is_rereplicated():
        await asyncio.sleep(1)
        placements = await commands.placements()
        return placements and not await commands.placements(moving=True) and all(
            sorted(voter // 10 for voter in placement['voters']) == [1, 2, 3] and victim not in placement['voters'] for placement in placements)

    await until('all copies to return', is_rereplicated, 120)
    info(f'all copies have returned after {tidelog.now() - started_at:.0f} s')
    load.cancel()
    for writer, outcome in zip(writers, outcomes):
        writer.stdin.close()
        require((await outcome).count(b'"acked"') == sent, 'an append was not acknowledged')
    for number in range(12):
        _, out, err = await tidelog.run(*commands.line('read', 'kept', partition=number, node=sibling))
        require(out.split() == list(map(str, range(sent))), 'the sibling lacks records', number, err)


async def holds(rig):
    """Six nodes in three zones. Re-replication is held while a zone is partitioned or a node is in maintenance, and starts when maintenance ends."""
    await rig.start(partitions=6, shards=(1,) * 6, cuts=True, zone=lambda id: f'zone-{id % 3}')
    commands = rig.commands

    async def voters():
        return {placement['partition']: placement['voters'] for placement in await commands.placements()}

    async def stable_voters():
        await asyncio.sleep(3)
        return not await commands.placements(moving=True) and await voters()

    async def expect_hold(reason):
        await asyncio.sleep(REREPLICATE_AFTER + DETECTION_SECONDS)
        findings = [it['text'] for it in (await commands.health())['findings'] if it['kind'] == 'rereplication_on_hold']
        require(any(reason in text for text in findings), 'health does not say why re-replication waits', findings)
        require(await stable_voters() == before, 'data has moved', reason)

    before = await until('the partitions to rest', stable_voters)
    await run_checked(*commands.line('cluster', 'set', rereplicate_after=f'{REREPLICATE_AFTER}s'))
    with rig.network.cut([pair for one in (3, 6) for other in (0, 1, 2, 4, 5) for pair in ((one, other), (other, one))]):
        await expect_hold('too many nodes are offline')
    await run_checked(*commands.line('health', wait='1min'))
    await run_checked(*commands.line('node', 'maintain', '4', '--for', '1h'))
    await rig.nodes[4].end(signal.SIGTERM)
    await expect_hold('maintenance')
    await run_checked(*commands.line('node', 'maintain', '4', '--for', '0s'))

    async def is_rereplicated():
        return (now := await stable_voters()) and now.keys() == before.keys() and all(4 not in it and len(it) >= 3 for it in now.values())

    await until('the replicas of node 4 to move', is_rereplicated)
