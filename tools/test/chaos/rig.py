"""The test harness: nodes on one machine that fail like separate hosts. Each has its own loopback address and its own disk.

A run has private network, mount and PID namespaces, so the kernel cleans up its processes, mounts and loop devices at exit."""

import argparse
import asyncio
import collections
import contextlib
import ctypes
import datetime
import fcntl
import glob
import inspect
import json
import os
import pathlib
import random
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import traceback
import typing

import slow_file
import tidelog
from tidelog import now, run

PROJECT = pathlib.Path(__file__).resolve().parents[3]
PORT = 7100
# A node runs with the group GROUP + its id. nftables recognises its connections by that group. The clients count as node 0.
GROUP, CLIENTS = 20000, 0
EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, struct.pack('I', 2)
FIFREEZE, FITHAW = 0xC0045877, 0xC0045878
PAGE, WRITE, WAIT = 4096, 2, 4


class Failure(Exception):
    """The first argument is the violated rule. The others are details for debugging."""


def require(condition, rule, *facts):
    if not condition:
        raise Failure(rule, *facts)


def info(*words):
    """Prints a line with a timestamp in the time zone of the nodes' logs."""
    print(datetime.datetime.now(datetime.timezone.utc).strftime('%H:%M:%S.%f')[:-3], *words)


async def until(description, condition, seconds=60):
    """Waits for a true value of `condition`, which may be asynchronous, and returns it."""
    end = now() + seconds
    while not (value := await result if inspect.isawaitable(result := condition()) else result):
        require(now() < end, f'waited {seconds} s in vain for {description}')
        await asyncio.sleep(0.05)
    return value


async def run_checked(*command, retry_seconds=0):
    end = now() + retry_seconds
    while (done := await run(*command))[0]:
        require(now() < end, 'a command has failed', command, *done)
        await asyncio.sleep(0.1)


class Folder:
    """A disk without faults. It needs no root."""

    def __init__(self, root, name):
        self.path = f'{root}/{name}'

    async def create(self):
        os.makedirs(self.path)

    async def destroy(self):
        await asyncio.to_thread(shutil.rmtree, self.path)


class Disk:
    """An ext4 file system on a loop device. Freezing it blocks writes without an error."""

    frozen = set()

    def __init__(self, root, name):
        self.path = f'{root}/{name}'
        self.layers = [(f'{self.path}.img', self.path, '2G')]

    async def create(self):
        for image, at, size in self.layers:
            os.makedirs(at, exist_ok=True)
            await run_checked('mkfs.ext4', '-q', '-b', '4096', '-O', 'has_journal', '-E', 'lazy_journal_init', image, size)
            await self.mount(image, at)
        await run_checked('sync', '-f', self.layers[0][1])

    async def mount(self, image, at):
        await run_checked('mount', '-o', 'loop,noinit_itable', image, at)

    async def unmount(self):
        # The kernel closes the files of an io_uring some time after the process has exited.
        for _, at, _ in reversed(self.layers):
            await run_checked('umount', at, retry_seconds=60)

    async def destroy(self):
        await self.unmount()
        os.remove(self.layers[0][0])

    def control(self, *request):
        lowest = os.open(self.layers[0][1], os.O_RDONLY)
        fcntl.ioctl(lowest, *request)
        os.close(lowest)

    async def freeze(self):
        Disk.frozen.add(self)
        await asyncio.to_thread(self.control, FIFREEZE)

    def thaw(self):
        self.control(FITHAW)
        Disk.frozen.discard(self)


class CachedDisk(Disk):
    """A RAM disk that can simulate power loss. Its image is on a second ext4, whose page cache acts as the disk's write cache."""

    def __init__(self, root, name):
        if not os.path.ismount(memory := f'{root}/memory'):
            subprocess.run(f'mkdir {memory} && mount -t tmpfs -o size=8g disks {memory}', shell=True, check=True)
        self.path = f'{memory}/{name}'
        self.layers = [(f'{self.path}.img', f'{self.path}-outer', '640M'), (f'{self.path}-outer/img', self.path, '512M')]

    def cut_power(self):
        """Everything that was not flushed is lost."""
        self.control(EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH)

    def tear(self, process):
        """Lets the writes of a frozen disk reach the write cache, and makes every second page durable. The stopped process sends no flush."""
        process.send_signal(signal.SIGSTOP)
        time.sleep(0.05)
        self.thaw()
        time.sleep(0.05)
        sync = ctypes.PyDLL(None).sync_file_range
        sync.argtypes = ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint
        with open(self.layers[1][0], 'rb') as image:
            for offset in range(random.choice((0, PAGE)), os.path.getsize(image.name), 2 * PAGE):
                sync(image.fileno(), offset, PAGE, WRITE)
            sync(image.fileno(), 0, 0, WAIT)

    async def restore_power(self):
        await self.unmount()
        for image, at, _ in self.layers:
            await self.mount(image, at)


class SlowDisk(Disk):
    """A disk whose flushes can be slow, or whose I/O can hang below the file system. The image of its lowest layer is behind a FUSE server."""

    FOREVER = float('inf')

    async def mount(self, image, at):
        if image != self.layers[0][0]:
            return await super().mount(image, at)
        self.device, self.delays = pathlib.Path(f'{image}.fuse'), pathlib.Path(f'{image}.delays')
        self.device.touch()
        self.delays.write_bytes(slow_file.DELAYS.pack(0, 0))
        command = sys.executable, slow_file.__file__, image, self.device, self.delays
        self.server = await asyncio.create_subprocess_exec(*command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        require(await self.server.stdout.readline(), 'the FUSE server of a disk has not started')
        await super().mount(self.device, at)

    async def unmount(self):
        await super().unmount()
        await run_checked('umount', self.device, retry_seconds=60)
        await self.server.wait()

    def set_delays(self, flush, transfer):
        with open(self.delays, 'r+b', buffering=0) as delays:
            delays.write(slow_file.DELAYS.pack(flush, transfer))

    @contextlib.contextmanager
    def delayed(self, flush=0, transfer=0):
        """Each flush takes `flush` seconds, and each read and write `transfer` seconds. The end of the context also ends a pending one."""
        Disk.frozen.add(self)
        self.set_delays(flush, transfer)
        try:
            yield
        finally:
            self.thaw()

    async def freeze(self):
        Disk.frozen.add(self)
        self.set_delays(self.FOREVER, self.FOREVER)

    def thaw(self):
        self.set_delays(0, 0)
        Disk.frozen.discard(self)


class SlowCachedDisk(SlowDisk, CachedDisk):
    """A disk that can be slow, hang and lose power. The delays apply below its write cache, so they affect only the flushes and the cache misses."""


def host(node, network=1):
    """The last two bytes of an address are the node's id."""
    return f'127.{network}.{node >> 8}.{node & 255}'


class Node:
    """`seeds` are the addresses through which it joins. `process` is None while it is kept down. With `later` it emulates a later version."""

    def __init__(self, rig, id, shards, zone, disk):
        self.rig, self.id, self.shards, self.zone, self.disk, self.network, self.seeds = rig, id, shards, zone, disk, 1, []
        self.config, self.log, self.data = f'{rig.root}/n{id}.toml', f'{rig.root}/n{id}.log', f'{disk.path}/data'
        self.process, self.lock, self.later, self.program = None, asyncio.Lock(), False, rig.program

    @property
    def address(self):
        return f'{host(self.id, self.network)}:{PORT}'

    def configure(self):
        files = self.rig.authority.issue(self.id).settings() if self.rig.authority else {}
        with open(self.config, 'w') as config:
            config.write(tidelog.configuration(self, self.rig.initial_members, files | self.rig.settings))

    def start(self):
        self.configure()
        command, group = self.rig.serve(self), self.rig.network and GROUP + self.id
        environment = os.environ | tidelog.test_hooks(self.rig.hooks) | self.rig.environment(self)
        with open(self.log, 'a') as log:
            print('---', *command, file=log, flush=True)
            self.started_at = log.tell()
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, group=group, env=environment)

    def output(self, offset=0):
        with open(self.log, errors='replace') as log:
            log.seek(offset)
            return log.read()

    def is_ready(self):
        return self.process and tidelog.READY in self.output(self.started_at)

    async def ready(self):
        await until(f'node {self.id} to be ready', self.is_ready)

    def check(self):
        if self.process and self.process.poll() is not None:
            raise Failure(f'node {self.id} has ended by itself, with code {self.process.returncode}')

    def send(self, number):
        if self.process:
            self.process.send_signal(number)

    async def end(self, how=signal.SIGKILL):
        """Returns the exit code."""
        self.check()
        process, self.process = self.process, None
        process.send_signal(how)
        await until(f'the end of node {self.id} after {how.name}', lambda: process.poll() is not None)
        return process.returncode

    async def wipe(self):
        """Kills the node and gives it an empty disk. Its next start joins the others."""
        await self.end()
        await self.disk.destroy()
        await self.disk.create()
        self.seeds = self.rig.addresses(but=self)

    def usage(self):
        """CPU time in seconds, and resident memory in MiB."""
        with open(f'/proc/{self.process.pid}/stat') as stat:
            fields = stat.read().rsplit(')', 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf('SC_CLK_TCK'), int(fields[21]) * os.sysconf('SC_PAGE_SIZE') >> 20


class Network:
    """Injects network partitions with nftables. The conntrack mark of a connection is the id of the node that dialled it."""

    def __init__(self):
        self.cuts = []
        marks = ', '.join(f'{GROUP + id}: {id}' for id in range(1, 1000))
        self.nft(
            'add table ip cuts; add counter ip cuts dropped;'
            'add chain ip cuts out { type filter hook output priority 0; }; add chain ip cuts in { type filter hook input priority 0; };'
            f'add rule ip cuts out tcp flags == syn ct mark set meta skgid map {{ {marks} }}'
        )

    def nft(self, *command):
        return subprocess.run(['nft', *command], check=True, stdout=subprocess.PIPE).stdout

    def matches(self, source, target):
        """The nftables expressions for the packets from one node to another, on the connections that either has dialled."""
        for direction, dialler, field, listener in ('original', source, 'daddr', target), ('reply', target, 'saddr', source):
            yield f'ct direction {direction} ct mark {dialler} ip {field} & 0.0.255.255 == {listener}'

    def apply(self):
        rules = ['flush chain ip cuts in']
        for pair in {pair for pairs in self.cuts for pair in pairs}:
            rules += [f'add rule ip cuts in {match} counter name dropped drop' for match in self.matches(*pair)]
        self.nft(';'.join(rules))

    @contextlib.contextmanager
    def cut(self, pairs):
        """Drops the packets from the first node of each pair to the second one."""
        self.cuts.append(pairs)
        self.apply()
        try:
            yield
        finally:
            self.cuts.remove(pairs)
            self.apply()

    def dropped(self):
        return json.loads(self.nft('-j', 'list counter ip cuts dropped'))['nftables'][1]['counter']['packets']

    def verify(self):
        """Shows that a cut drops one direction only, whichever node has dialled."""
        for cut, expected in ([], (True, True)), ([(1, 2)], (False, True)), ([(2, 1)], (True, False)):
            os.setegid(GROUP + 1)
            one = socket.create_connection((listener := socket.create_server((host(2), 0))).getsockname())
            os.setegid(0)
            with listener, one, listener.accept()[0] as two, self.cut(cut):
                one.send(b'x'), two.send(b'x')
                time.sleep(0.2)
                arrived = tuple(bool(select.select([end], [], [], 0)[0]) for end in (two, one))
            if arrived != expected:
                raise Failure(f'with the cut {cut}, the arrivals at the nodes 2 and 1 are {arrived}')
        time.sleep(0.5)
        self.nft('reset counter ip cuts dropped')


class Rig:
    """Runs one cluster at a time. The run fails if a task from `spawn` fails, or if a node exits unexpectedly."""

    def __init__(self, root, seed):
        self.root, self.random, self.counts, self.nodes, self.network = root, random.Random(seed), collections.Counter(), {}, None
        self.commands, self.tasks, self.errors = tidelog.Commands(self.addresses), set(), []
        self.serve = lambda node: tidelog.serve(node.config, node.seeds, node.later, node.program)
        # The binary that new nodes run.
        self.program = tidelog.BIN
        # The CA of the nodes, and the `ssl` context for the clients.
        self.authority = self.tls = None

    def enable_certificates(self):
        """Gives each node a certificate from its next start on. A replacement gets that of its predecessor."""
        self.authority = self.authority or tidelog.CertificateAuthority(f'{self.root}/pki', self.program)
        return self.authority

    def enable_tls(self):
        """Makes nodes, commands and clients use TLS. Commands and clients authenticate as `admin`."""
        admin = self.enable_certificates().issue('admin')
        os.environ.update(admin.environment())
        self.tls = admin.context()

    def addresses(self, but=None):
        return [node.address for node in self.nodes.values() if node is not but]

    def others(self, node):
        """Returns the other nodes in random order."""
        return self.random.sample([other for other in self.nodes.values() if other is not node], len(self.nodes) - 1)

    def least_frequent(self, kinds, spread=1):
        return min(kinds, key=lambda kind: self.counts[kind] + spread * self.random.random())

    def spawn(self, work):
        def done(task):
            self.tasks.remove(task)
            if not task.cancelled() and task.exception():
                self.errors.append(task.exception())

        self.tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(done)
        return task

    async def new_node(self, id, shards=1):
        node = Node(self, id, shards, self.zone(id), self.disk(self.root, f'n{id}'))
        await node.disk.create()
        return node

    async def start(self, partitions=1, shards=(1, 1, 1), settings=None, disk=Folder, cuts=False, zone=lambda id: None, environment=lambda node: {},
                    hooks=None):
        """Starts a new cluster, with one initial member for each number in `shards`. `cuts` needs root, and `hooks` a build with test hooks."""
        while self.nodes:
            _, node = self.nodes.popitem()
            if node.process:
                await node.end()
            await node.disk.destroy()
            os.remove(node.log)
        self.partitions, self.disk, self.zone, self.environment = range(partitions), disk, zone, environment
        self.hooks = hooks or {}
        self.settings = {'cluster.partitions': partitions, 'cluster.replication': min(3, len(shards)), **(settings or {})}
        if cuts:
            self.network = Network()
            self.network.verify()
        for id, count in enumerate(shards, 1):
            self.nodes[id] = await self.new_node(id, count)
        self.initial_members = {id: node.address for id, node in self.nodes.items()}
        for node in self.nodes.values():
            node.configure()
            await run_checked(*tidelog.init(node.config, node.program))
            node.start()
        for node in self.nodes.values():
            await node.ready()

    async def leader(self, partition=0):
        """Returns the leader of a partition, once all nodes respond and agree."""

        async def agreed():
            status = await self.commands.status()
            known = {replica['leader'] for node in status for replica in node['partitions'] if replica['partition'] == partition}
            return len(known) == 1 and sum(node['reachable'] for node in status) == len(self.nodes) and known.pop()

        return self.nodes[await until('the nodes to agree on a leader', agreed, 30)]

    async def replace(self, node):
        await node.wipe()
        node.start()
        code, _, err = await self.commands.run_admin('replace in place', node=node.id, seconds=60)
        require(code == 0, 'a replacement has failed', node.id, err)
        await node.ready()
        node.seeds = []

    async def crash(self, nodes, cuts_power):
        """Kills the nodes simultaneously, and restarts them within a few seconds."""
        for node in nodes:
            node.send(signal.SIGSTOP)
        for node in nodes * cuts_power:
            node.disk.cut_power()
        await asyncio.gather(*(node.end() for node in nodes))
        await asyncio.gather(asyncio.sleep(self.random.uniform(0, 5)), *(node.disk.restore_power() for node in nodes * cuts_power))
        for node in nodes:
            node.start()

    def lines(self):
        """All lines that nodes and tails have logged."""
        for path in glob.glob(f'{self.root}/*.log'):
            with open(path, errors='replace') as log:
                yield from log

    async def supervise(self, scenario):
        task = self.spawn(scenario)
        while not self.errors and task in self.tasks:
            await asyncio.sleep(0.1)
            for node in self.nodes.values():
                node.check()
        if self.errors:
            raise self.errors[0]
        require(not (panics := [line for line in self.lines() if tidelog.PANICKED in line]), 'a process has panicked', *panics)

    def keep_data(self):
        """Copies the data directories, because the nodes' disks disappear with the namespace."""
        for node in self.nodes.values():
            node.send(signal.SIGSTOP)
        for disk in list(Disk.frozen):
            disk.thaw()
        for node in self.nodes.values():
            subprocess.run(['cp', '-a', '--sparse=always', node.data, f'{self.root}/data-{node.id}'])


def exit_namespaces(code):
    """Exits, which destroys the namespaces. Thaws the disks first, because a process that writes to a frozen disk cannot be killed."""
    for disk in list(Disk.frozen):
        with contextlib.suppress(OSError):
            disk.thaw()
    os._exit(code)


async def run_in_namespaces(root, scenario, seed, keep, tls=False, **options):
    # The outer process holds the other end of stdin, so the read returns however that process exits.
    threading.Thread(target=lambda: (os.read(0, 1), exit_namespaces(1)), daemon=True).start()
    rig, failed = Rig(root, seed), False
    info(scenario.__name__, f'seed {seed}', *['with TLS'] * tls, options)
    try:
        await run_checked('ip', 'link', 'set', 'lo', 'up')
        if tls:
            rig.enable_tls()
        await rig.supervise(scenario(rig, **options))
    except Exception:
        failed = True
        info(traceback.format_exc())
        if keep:
            rig.keep_data()
    info('FAILED' if failed else 'passed', ', '.join(f'{kind}: {count}' for kind, count in sorted(rig.counts.items())))
    exit_namespaces(int(failed))


def main(about, scenarios, with_tls=()):
    """The command line. A scenario is an async function that takes the `Rig`; its other parameters become its options."""
    parser = argparse.ArgumentParser(description=about)
    choice = parser.add_subparsers(required=True, metavar='SCENARIO')
    for scenario in scenarios:
        subparser = choice.add_parser(scenario.__name__.replace('_', '-'), help=scenario.__doc__.splitlines()[0], description=scenario.__doc__)
        subparser.set_defaults(scenario=scenario)
        subparser.add_argument('--seed', type=int, default=1, help='draws the faults; default: 1')
        subparser.add_argument('--keep', action='store_true', help='keep the work folder, with the data directories after a failure')
        if scenario in with_tls:
            subparser.add_argument('--tls', action='store_true', help='nodes, commands and clients use TLS')
        for name, option in list(inspect.signature(scenario).parameters.items())[1:]:
            how = dict(type=type(option.default), choices=typing.get_args(option.annotation) or None, help='default: %(default)s')
            subparser.add_argument(f'--{name}', default=option.default, **(dict(action='store_true') if option.default is False else how))
    options = parser.parse_args()
    if root := os.environ.get('CHAOS_INSIDE'):
        return asyncio.run(run_in_namespaces(root, **vars(options)))
    root = os.environ.get('CHAOS_DIR', '/tmp/tidelog-chaos') + f'/{options.scenario.__name__}-{os.getpid()}'
    os.makedirs(root)
    unshare = 'unshare --net --mount --pid --mount-proc --kill-child'.split() + ['--map-root-user'] * (os.geteuid() != 0)
    environment = {**os.environ, 'CHAOS_INSIDE': root}
    process = subprocess.Popen([*unshare, sys.executable, '-u', *sys.argv], env=environment, stdin=subprocess.PIPE, start_new_session=True)
    if process.wait():
        sys.exit(f'The logs are in {root}')
    if not options.keep:
        shutil.rmtree(root)
