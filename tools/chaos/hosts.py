"""Nodes on one machine that fail like hosts: each has its own address and its own disk, whose power can be cut. Needs root."""

import asyncio, contextlib, ctypes, fcntl, json, os, random, select, shutil, signal, socket, struct, subprocess, sys, time

BIN = os.environ.get('TIDELOG', 'target/release/tidelog')
PORT = 7100
# A node runs with the group GROUP + its id. nftables recognises its connections by that group.
GROUP = 20000
EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, struct.pack('I', 2)
FIFREEZE, FITHAW = 0xC0045877, 0xC0045878
PAGE, WRITE, WAIT = 4096, 2, 4


class Failure(Exception):
    pass


def isolate(name):
    """Runs the script again in network, mount and PID namespaces of its own, and returns its work folder there.

    The kernel ends all processes, mounts and loop devices with the namespaces. The folder is kept after a failure."""
    if root := os.environ.get('CHAOS_INSIDE'):
        os.mkdir(f'{root}/disks')
        subprocess.run(f'ip link set lo up && mount -t tmpfs -o size=8g disks {root}/disks', shell=True, check=True)
        return root
    root = os.environ.get('CHAOS_DIR', '/tmp/tidelog-chaos') + f'/{name}-{os.getpid()}'
    os.makedirs(root)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    unshare = 'setpriv --pdeathsig KILL unshare --net --mount --pid --mount-proc --kill-child'.split()
    # A shell is process 1, because --kill-child has no effect on a process that changes its group, as `Network.verify` does.
    unshare += ['sh', '-c', '"$@"; exit $?', 'sh']
    if subprocess.run([*unshare, sys.executable, '-u', *sys.argv], env={**os.environ, 'CHAOS_INSIDE': root}).returncode:
        sys.exit(f'FAILED. The logs are in {root}')
    if not os.environ.get('KEEP'):
        shutil.rmtree(root)
    sys.exit(0)


async def run(*command):
    """The exit code, stdout and stderr. The process is killed if the task is cancelled."""
    process = await asyncio.create_subprocess_exec(*map(str, command), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    try:
        out, err = await process.communicate()
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
    return process.returncode, out.decode(), err.decode()


async def must(*command, patience=0):
    end = time.monotonic() + patience
    while (done := await run(*command))[0]:
        if time.monotonic() > end:
            raise Failure(f'{command}: {done[2]}')
        await asyncio.sleep(0.1)
    return done[1]


class Disk:
    """An ext4 on a loop device, whose image is on a second ext4. The page cache of the second one is the disk's write cache."""

    def __init__(self, path):
        self.outer, self.at = f'{path}-outer', path
        self.layers = [(f'{path}.img', self.outer, '640M'), (f'{self.outer}/img', self.at, '512M')]

    async def create(self):
        for image, at, size in self.layers:
            os.makedirs(at, exist_ok=True)
            await must('mkfs.ext4', '-q', '-b', '4096', '-O', 'has_journal', '-E', 'lazy_journal_init', image, size)
            await self.mount(image, at)
        await must('sync', '-f', self.outer)

    async def mount(self, image, at):
        await must('mount', '-o', 'loop,noinit_itable', image, at)

    async def unmount(self):
        # The kernel closes the files of a ring some time after the process has ended.
        for at in self.at, self.outer:
            await must('umount', at, patience=60)

    def control(self, *request):
        outer = os.open(self.outer, os.O_RDONLY)
        fcntl.ioctl(outer, *request)
        os.close(outer)

    def cut_power(self):
        """Everything that was not flushed is lost."""
        self.control(EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH)

    def hold_writes(self):
        self.control(FIFREEZE)

    def tear(self, process):
        """Lets the held writes reach the write cache, and makes every second page durable. The stopped process sends no flush."""
        process.send_signal(signal.SIGSTOP)
        time.sleep(0.05)
        self.control(FITHAW)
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

    async def destroy(self):
        await self.unmount()
        os.remove(self.layers[0][0])


def host(node, network=1):
    """The last two bytes of an address are the node's id."""
    return f'127.{network}.{node >> 8}.{node & 255}'


class Node:
    """Whoever stops the node holds `lock` until it runs again. `seeds` is the value of --join."""

    def __init__(self, root, id, zone, common):
        self.id, self.zone, self.common, self.network, self.seeds = id, zone, common, 1, ''
        self.config, self.log, self.disk = f'{root}/n{id}.toml', f'{root}/n{id}.log', Disk(f'{root}/disks/n{id}')
        self.process, self.lock = None, asyncio.Lock()

    @property
    def address(self):
        return f'{host(self.id, self.network)}:{PORT}'

    def configure(self):
        own = f'id = {self.id}\nshards = 2\ndata_dir = "{self.disk.at}/data"\nlisten = "{self.address}"\nzone = "{self.zone}"'
        with open(self.config, 'w') as config:
            config.write(f'profile = ["laptop", "balanced"]\n[node]\n{own}\n{self.common}')

    def start(self):
        self.configure()
        command = [BIN, 'serve', '--config', self.config] + (['--join', self.seeds] if self.seeds else [])
        with open(self.log, 'a') as log:
            print('---', *command, file=log, flush=True)
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, group=GROUP + self.id)

    def check(self):
        if self.process and self.process.poll() is not None:
            raise Failure(f'node {self.id} has ended by itself, with code {self.process.returncode}')

    async def end(self, how=signal.SIGKILL):
        self.check()
        process, self.process = self.process, None
        process.send_signal(how)
        end = time.monotonic() + 60
        while process.poll() is None:
            if time.monotonic() > end:
                raise Failure(f'node {self.id} still runs a minute after {how.name}')
            await asyncio.sleep(0.02)


class Network:
    """The mark of a connection is the id of the node that dialled it."""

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

    def apply(self):
        rules = ['flush chain ip cuts in']
        for source, target in {pair for pairs in self.cuts for pair in pairs}:
            for direction, dialler, field, listener in ('original', source, 'daddr', target), ('reply', target, 'saddr', source):
                match = f'ct direction {direction} ct mark {dialler} ip {field} & 0.0.255.255 == {listener}'
                rules.append(f'add rule ip cuts in {match} counter name dropped drop')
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
