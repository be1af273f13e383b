"""The complete systems that complete.py compares: how each is built, configured, started and driven.

README.md in this directory gives the reason for each setting."""

import argparse
import collections
import contextlib
import dataclasses
import json
import os
import re
import shutil
import signal
import struct
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import device
import kafka
import systems
from compare import ROOT
from entries import info
from kafka import apache
from systems import Failure, SystemRun, free_addresses, kill
from workloads import EMULATED_SLOW_ONE_IN, EMULATED_WRITE_US, closed_loop

SOURCES, BUILT = Path(__file__).resolve().parent, ROOT / 'target/competitors'
# The timeouts of a JVM cluster must outlast the pauses between its turns.
PAUSE_MS_MAX = 2 * 3600 * 1000
TRIAL_WARMUP, JVM_WARMUP_SLICE = 0.25, 1.5
# A JVM cluster replaces its logs when they hold this much payload, which takes up to six times as much disk space.
LOG_BYTES_MAX = 1 << 30
# With so many logs, creating them takes a while.
MANY_LOGS = 1000
# The first load of new JVMs. It is sent in small batches, so that the code that runs for each request is soon compiled.
JVM_TRAINING, JVM_TRAINING_BATCHES = closed_loop(64, 128, 1), 16
# Under a steady load, BookKeeper's client replaces its ledgers this often, and the bookies collect their garbage.
RECLAIM_SECONDS = 2
# The files of emulated disks are in memory, because the writes of all nodes would otherwise still share the real disk.
EMULATED_DISKS_DIR = Path('/dev/shm')
# A WAL that has begun to reuse its segments still adds a few files, until it has as many as it needs at its peak.
WAL_GROWTH_SECONDS = 3
# A load with a fixed rate needs this many times longer than --settle to fill enough segments.
SETTLE_FACTOR_AT_FIXED_RATE = 4


class TimeLimitExceeded(Failure):
    pass


@contextlib.contextmanager
def time_limit(seconds, activity):
    """Interrupts the body with TimeLimitExceeded, whatever it is waiting for. Limits cannot be nested."""
    def expired(*_):
        raise TimeLimitExceeded(f'{activity} took more than {seconds:g} s')

    signal.signal(signal.SIGALRM, expired)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def build_step(*command, **keywords):
    if not shutil.which(command[0]):
        raise Failure(f'{command[0]} not found. Install it, or leave out the systems that need it with --systems')
    if subprocess.call(list(map(str, command)), **keywords):
        raise Failure(f'`{Path(command[0]).name} {command[1]}` has failed; its messages are above')


def build_go():
    build_step('go', 'build', '-trimpath', '-o', f'{BUILT}/go/', '.', 'github.com/nats-io/nats-server/v2',
               cwd=SOURCES / 'go', env=os.environ | {'CGO_ENABLED': '0'})


def go_version(module):
    return re.search(rf'{re.escape(module)} v(\S+)', (SOURCES / 'go/go.mod').read_text())[1]


def build_java(jars, classes, *names):
    build_step('javac', '--release', '25', '-proc:none', '-cp', f'{jars}/*', '-d', classes, *(SOURCES / f'jvm/{name}.java' for name in ('Load', *names)))


def jar_version(jars, name):
    return next(jars.glob(f'{name}-[0-9]*.jar')).stem.removeprefix(f'{name}-')


def remove_files(folder):
    """Empties a directory with many threads, because each removal can wait for a discard, and 1,000 logs have many files."""
    files, folders_by_depth = [], collections.defaultdict(list)
    for parent, folders, names in os.walk(folder):
        files += (os.path.join(parent, name) for name in names)
        folders_by_depth[parent.count(os.sep)] += (os.path.join(parent, name) for name in folders)
    for remove, paths in (os.unlink, files), *((os.rmdir, folders_by_depth[depth]) for depth in sorted(folders_by_depth, reverse=True)):
        with ThreadPoolExecutor(16) as pool:
            pool.map(remove, paths)


def build_emulated_disk():
    BUILT.mkdir(parents=True, exist_ok=True)
    build_step('cc', '-std=c23', '-O2', '-Wall', '-Werror', '-shared', '-fPIC', '-o', BUILT / 'emulated_disk.so', SOURCES / 'emulated_disk.c')


def as_appends(cell, records):
    """Returns the load that a system sees if the application packs so many records into each of its appends."""
    return dataclasses.replace(cell, writers=cell.writers // records, payload=cell.payload * records)


def in_records(measured, records):
    """Converts a measurement that has counted appends of so many records."""
    per_record = {name: measured[name] / records for name in ['cpu_us_per_record'] if name in measured}
    return dict(measured, records=measured['records'] * records, **per_record)


class System:
    """A system under test. By default, each turn starts a new cluster and removes it afterwards.

    Before the first turn of a workload (a `cell`), short trials choose the fastest of the system's variants."""

    title = None

    def __init__(self, options):
        self.options, self.run, self.chosen, self.trials = options, None, {}, {}

    def build(self):
        """Builds or downloads the system, and returns its version."""
        raise NotImplementedError

    def supports(self, cell):
        return not (cell.rate or cell.steady or cell.state_machine)

    def variants(self, cell):
        """Returns the settings of the load among which trials choose. `records` is the number of records in an append."""
        return [dict(records=records) for records in cell.batch_records()]

    def load(self, cell, variant, warmup, seconds):
        """Runs the load, and returns a measurement with the fields of a round of `tidelog bench`."""
        raise NotImplementedError

    def drop_logs(self):
        """Deletes the logs that the system has kept from the previous workload, if any."""

    def tune(self, cell):
        """Chooses the variant with the highest rate in short trials. The best trial counts, because noise only lowers a rate."""
        variants, seconds = self.variants(cell), self.options.seconds * min(cell.length, 2) / 4
        rates = [0] * len(variants)
        if len(variants) > 1:
            # Every other pass runs backwards, so that no variant is always the first on a cold cluster.
            for number in range(self.options.trials):
                for index in sorted(range(len(variants)), reverse=number % 2 == 1):
                    rates[index] = max(rates[index], self.load(cell, variants[index], TRIAL_WARMUP, seconds)['records'] / seconds)
            self.trials[cell] = [dict(variant, records_per_s=round(rate)) for variant, rate in zip(variants, rates)]
            outcomes = (f'{"/".join(map(str, variant.values()))}: {rate:,.0f}' for variant, rate in zip(variants, rates))
            info(f'{self.title}: trials: {"; ".join(outcomes)}')
        self.chosen[cell] = variants[rates.index(max(rates))]

    def measure(self, cell):
        if cell not in self.chosen:
            self.tune(cell)
        result = self.load(cell, self.chosen[cell], self.options.warmup, self.options.seconds * cell.length)
        return dict(result, variant=self.chosen[cell], trials=self.trials.pop(cell, []))

    def turn(self, cell):
        """Returns one measurement."""
        with contextlib.closing(self):
            return self.measure(cell)

    def open(self, cell, warmup=0, seconds=0):
        folder = EMULATED_DISKS_DIR if cell.emulated_disks else self.options.dir
        self.run = SystemRun(argparse.Namespace(**vars(self.options) | dict(dir=folder, flags=None)), cell, warmup, seconds)
        self.run.callback(remove_files, self.run.dir)

    def allow_emulated_disks(self):
        """Makes the processes that start from now on obey `emulate_disks`."""
        self.emulate_disks(False)
        self.run.variables = dict(LD_PRELOAD=str(BUILT / 'emulated_disk.so'), EMULATED_DISK=str(self.run.dir / 'emulated-disk'))

    def emulate_disks(self, is_on):
        # The processes have mapped the file, so it must not be truncated.
        with open(os.open(self.run.dir / 'emulated-disk', os.O_WRONLY | os.O_CREAT, 0o600), 'wb') as model:
            model.write(struct.pack('qq', EMULATED_WRITE_US * is_on, EMULATED_SLOW_ONE_IN))

    def close(self):
        """Kills the system's processes and removes its files. The system can be opened again."""
        if self.run:
            self.run.close()
            self.run = None

    @contextlib.contextmanager
    def closed_on_failure(self):
        """Removes the cluster if the body fails, because its state is then unknown."""
        try:
            yield
        except BaseException:
            self.close()
            raise

    def processes(self):
        """Returns the processes whose CPU time counts, unless the load generator reports that time itself."""
        return list(run.servers) if (run := self.run) else []


class Tidelog(System):
    title = 'Tidelog'

    def program(self):
        return self.options.tidelog

    def build(self):
        return subprocess.check_output([self.program(), '--version'], text=True).split()[1]

    def supports(self, cell):
        return True

    def flags(self, cell):
        return ['--state-machine'] * cell.state_machine

    def load(self, cell, variant, warmup, seconds):
        # The short retention lets the WAL reach its steady state, in which it reuses segments, within seconds.
        flags = ['--retention-bytes', '16MiB' if cell.pipelined else '1MiB', *self.flags(cell)]
        if cell.packed:
            flags += ['--batch', variant['records']]
        elif cell.partitions == 1 and not cell.rate:
            flags.append('--writer' if cell.pipelined else '--threads')
        # Trials settle too, because the best size of a batch is different while the WAL still fills new files with zeros.
        settle = self.options.settle * (SETTLE_FACTOR_AT_FIXED_RATE if cell.rate else 1)
        warmup += WAL_GROWTH_SECONDS if settle and cell in self.chosen else 0
        with contextlib.closing(self), time_limit(self.options.limit + settle + seconds, 'a run of the load'):
            self.open(cell, warmup, seconds)
            if cell.emulated_disks:
                flags += ['--set', 'io.backend=blocking']
                self.allow_emulated_disks()
                self.emulate_disks(True)
            report = systems.tidelog(self.run, self.program(), *flags, '--settle', settle)
        reused_segments = settle > 0 and not any('before the WAL reused' in note for note in report.get('notes', ()))
        return dict(report['rounds'][0], reused_segments=reused_segments)


class EarlierTidelog(Tidelog):
    title = 'Tidelog before'

    def program(self):
        return self.options.before


class TidelogWithProfile(Tidelog):
    title = 'Tidelog with a profile'

    def supports(self, cell):
        return bool(cell.profile)

    def variants(self, cell):
        return [dict(profile=cell.profile)]

    def flags(self, cell):
        return ['--profile', cell.profile]


class TidelogWithoutStateMachine(Tidelog):
    title = 'Tidelog without a state machine'

    def supports(self, cell):
        return cell.state_machine

    def flags(self, cell):
        return []


class Etcd(System):
    title = 'etcd'

    def build(self):
        if not shutil.which('etcd'):
            raise Failure('etcd not found. Run `apt-get install etcd-server`, or leave it out with --systems')
        return subprocess.check_output(['etcd', '--version'], text=True).split()[2]

    def supports(self, cell):
        return cell.partitions == 1 and super().supports(cell)

    def load(self, cell, variant, warmup, seconds):
        with contextlib.closing(self), time_limit(self.options.limit, 'a run of the load'):
            self.open(as_appends(cell, variant['records']), warmup, seconds)
            return in_records(systems.etcd(self.run)['rounds'][0], variant['records'])


class DrivenSystem(System):
    """A system whose load generator (in go/ or jvm/) takes requests, so that its trials and its turn share a cluster."""

    def __init__(self, options):
        super().__init__(options)
        self.generator = None

    def start(self, cell):
        """Starts the nodes and `self.generator`, and waits until they are ready."""
        raise NotImplementedError

    def ask(self, process, line):
        with contextlib.suppress(BrokenPipeError):
            os.write(process.stdin.fileno(), f'{line}\n'.encode())
        return self.answer(process)

    def answer(self, process):
        """Returns the next line that a process prints. The caller sets the time limit."""
        if line := process.stdout.readline():
            return line
        self.run.log.seek(0)
        raise Failure('\n'.join([f'a process of {self.title} exited with code {process.wait()}', *self.run.log.read().splitlines()[-20:]]))

    def request(self, **fields):
        return json.loads(self.ask(self.generator, json.dumps(fields)))

    def ensure_started(self, cell):
        if not self.processes():
            with time_limit(self.options.limit, 'starting the cluster with its logs'):
                if not self.run:
                    self.open(cell)
                self.start(cell)

    def use_variant(self, cell, variant):
        """Prepares a running cluster whose logs fit the workload and the variant."""
        self.ensure_started(cell)

    def request_load(self, cell, **fields):
        return self.request(in_flight=cell.writers, payload=cell.payload, rate=cell.rate, **fields)

    def load(self, cell, variant, warmup, seconds):
        self.use_variant(cell, variant)
        with time_limit(self.options.limit + warmup + seconds, 'a run of the load'):
            result = self.request_load(as_appends(cell, variant['records']), warmup=warmup, seconds=seconds, **variant)
        if any(process.poll() is not None for process in self.processes()):
            raise Failure(f'a node of {self.title} exited under load')
        return in_records(result, variant['records'])


class Nats(DrivenSystem):
    title = 'NATS JetStream'

    def build(self):
        build_go()
        return go_version('nats-server/v2')

    def variants(self, cell):
        """Zero batches means asynchronous publishing. The others use fast-ingest batch publishing."""
        if cell.packed or not cell.pipelined:
            return [dict(variant, batches=0) for variant in super().variants(cell)]
        return [dict(records=1, batches=count) for count in (0, 1, 2, 4, 8) if count * cell.partitions <= cell.writers]

    def turn(self, cell):
        """Many streams take too long to create and remove in each turn, so their servers restart on the same files."""
        if cell.partitions < MANY_LOGS:
            return super().turn(cell)
        with self.closed_on_failure():
            measured = self.measure(cell)
            while self.run.servers:
                kill(self.run.servers.pop(0))
            return measured

    def drop_logs(self):
        self.close()

    def start(self, cell):
        addresses = free_addresses(6)
        clients, routes = addresses[:3], addresses[3:]
        for id, (client, route) in enumerate(zip(clients, routes), 1):
            settings = dict(server_name=f'nats-{id}', listen=client, jetstream=dict(store_dir=f'nats-{id}', sync_interval='always'),
                            cluster=dict(name='competitors', listen=route, routes=[f'nats://{peer}' for peer in routes]))
            (self.run.dir / f'nats-{id}.conf').write_text(json.dumps(settings, indent=1))
            self.run.serve(BUILT / 'go/nats-server', '-c', f'nats-{id}.conf')
        self.generator = self.run.serve(BUILT / 'go/competitors', f'-nodes={",".join(clients)}', f'-logs={cell.partitions}', 'nats')
        self.answer(self.generator)


class Dragonboat(DrivenSystem):
    title, store = 'dragonboat', None

    def build(self):
        build_go()
        return go_version('dragonboat/v4')

    def supports(self, cell):
        return cell.state_machine or super().supports(cell)

    def variants(self, cell):
        """Tan needs a file and an fsync for each shard, so it is only tried with one log."""
        stores = ('pebble', 'tan') if cell.partitions == 1 else ('pebble',)
        return [dict(store=store, records=records) for store in stores for records in cell.batch_records()]

    def use_variant(self, cell, variant):
        if variant['store'] != self.store:
            self.close()
            self.store = variant['store']
        super().use_variant(cell, variant)

    def start(self, cell):
        # The default queues drop messages when many shards are busy, and reject proposals when many are in flight.
        queues = dict(SendQueueLength=max(2048, 32 * cell.partitions),
                      IncomingProposalQueueLength=max(2048, 2 * cell.writers // cell.partitions))
        (self.run.dir / 'dragonboat-soft-settings.json').write_text(json.dumps(queues))
        command = BUILT / 'go/competitors', f'-nodes={",".join(free_addresses(3))}', f'-logs={cell.partitions}', f'-store={self.store}'
        # The followers start first, so that the leader's first elections succeed.
        for follower in [self.run.serve(*command, f'-replica={id}', 'dragonboat') for id in (2, 3)]:
            self.answer(follower)
        self.generator = self.run.serve(*command, '-replica=1', 'dragonboat')
        self.answer(self.generator)


class JvmSystem(DrivenSystem):
    """A system that keeps its JVMs, and so their compiled code, for the whole run. SIGSTOP pauses them between turns."""

    def __init__(self, options):
        super().__init__(options)
        self.warm_for, self.logs, self.log_bytes = None, 0, 0

    def reclaim_space(self):
        """Waits until the files of the deleted logs are gone."""
        raise NotImplementedError

    def finish_background_work(self):
        """Completes deferred writes, so that they do not fall into the next measurement."""

    def open(self, cell):
        super().open(cell)
        self.allow_emulated_disks()

    def request_load(self, cell, **fields):
        self.emulate_disks(cell.emulated_disks)
        try:
            return super().request_load(cell, **fields)
        finally:
            self.emulate_disks(False)

    def signal_all(self, number):
        for process in self.processes():
            process.send_signal(number)

    @contextlib.contextmanager
    def resumed(self):
        """Lets the cluster run during the body."""
        with self.closed_on_failure():
            self.signal_all(signal.SIGCONT)
            yield
            self.finish_background_work()
            self.signal_all(signal.SIGSTOP)

    def close(self):
        super().close()
        self.warm_for, self.logs, self.log_bytes = None, 0, 0

    def replace_logs(self, count, training=False):
        if self.logs:
            with time_limit(self.options.limit, 'deleting the logs'):
                self.request(delete_logs=True)
                self.reclaim_space()
        if count:
            with time_limit(self.options.limit, 'creating the logs'):
                self.request(create_logs=count, training=training)
        self.logs, self.log_bytes = count, 0

    def use_variant(self, cell, variant):
        if self.logs != cell.partitions or self.log_bytes > LOG_BYTES_MAX:
            self.replace_logs(cell.partitions)
            device.wait_until_quiet(self.options.dir)

    def load(self, cell, variant, warmup, seconds):
        # Replacing the logs must not count towards the compilers' share.
        self.use_variant(cell, variant)
        started_at, compiled_before = time.monotonic(), kafka.compile_seconds(self.processes())
        result = super().load(cell, variant, warmup, seconds)
        if not cell.steady:
            self.log_bytes += result['records'] * cell.payload * (warmup + seconds) / seconds
        return dict(result, compiler_cores=(kafka.compile_seconds(self.processes()) - compiled_before) / (time.monotonic() - started_at))

    def tune(self, cell):
        super().tune(cell)
        self.finish_background_work()

    def warm_up(self, cell, variants, seconds_max):
        """Runs the variants in turn until the JIT compilers of all JVMs have been quiet for three slices, or the time is up."""
        started_at, shares = time.monotonic(), []
        while time.monotonic() - started_at < seconds_max:
            shares.append(self.load(cell, variants[len(shares) % len(variants)], 0, JVM_WARMUP_SLICE)['compiler_cores'])
            if len(shares) >= 3 and sum(shares[-3:]) / 3 < self.options.compiling:
                break
        if shares:
            info(f'{self.title}: warmed up for {time.monotonic() - started_at:.0f} s; the JIT compilers took {shares[-1]:.0%} of a core at the end')

    def turn(self, cell):
        if self.run and self.run.cell.emulated_disks != cell.emulated_disks:
            self.close()
        with self.resumed():
            if not self.run:
                self.ensure_started(cell)
                self.replace_logs(JVM_TRAINING.partitions, training=True)
                self.warm_up(JVM_TRAINING, [self.variants(JVM_TRAINING)[0] | dict(batches=JVM_TRAINING_BATCHES)], self.options.jvm_warmup)
                self.replace_logs(0)
            if self.warm_for != cell:
                self.warm_up(cell, self.variants(cell), self.options.jvm_warmup / 5)
                self.warm_for = cell
            return self.measure(cell)

    def drop_logs(self):
        if self.run:
            with self.resumed():
                self.replace_logs(0)


class BookKeeper(JvmSystem):
    title = 'BookKeeper'
    JARS, CLASSES = BUILT / 'bookkeeper/jars', BUILT / 'bookkeeper/classes'
    OPENED_PACKAGES = 'java.io', 'java.nio', 'java.lang', 'java.util.zip', 'jdk.internal.misc', 'sun.nio.ch'
    SETTINGS = dict(
        advertisedAddress='127.0.0.1', listeningInterface='lo', allowLoopback='true', zkTimeout=PAUSE_MS_MAX, autoRecoveryDaemonEnabled='false',
        journalSyncData='true', journalAdaptiveGroupWrites='true', journalFlushWhenQueueEmpty='true', journalMaxGroupWaitMSec=1,
        numAddWorkerThreads=0, ledgerStorageClass='org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage',
        flushInterval=60_000, dbStorage_writeCacheMaxSizeMb=1024, dbStorage_readAheadCacheMaxSizeMb=32, dbStorage_rocksDB_blockCacheSize=32 << 20,
        # The remaining settings bound the disk space, and keep compaction from running.
        journalMaxSizeMB=512, journalMaxBackups=0, logSizeLimit=256 << 20, gcWaitTime=PAUSE_MS_MAX,
        minorCompactionInterval=0, majorCompactionInterval=0, minorCompactionThreshold=0, majorCompactionThreshold=0,
        diskUsageThreshold=0.999, diskUsageWarnThreshold=0.99)

    def build(self):
        pom, fetched = SOURCES / 'jvm/pom.xml', self.JARS / 'pom.xml'
        if not fetched.exists() or fetched.read_text() != pom.read_text():
            shutil.rmtree(self.JARS, ignore_errors=True)
            build_step('mvn', '-q', '-B', '-f', pom, 'org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies',
                       '-DincludeScope=runtime', f'-DoutputDirectory={self.JARS}')
            shutil.copy(pom, fetched)
        build_java(self.JARS, self.CLASSES, 'BookKeeperLoad', 'BookieServer')
        return jar_version(self.JARS, 'bookkeeper-server')

    def java(self, *words):
        properties = {'java.net.preferIPv4Stack': 'true', 'java.io.tmpdir': self.run.dir, 'log4j.configurationFile': 'log4j2.properties',
                      'io.netty.tryReflectionSetAccessible': 'true', 'io.netty.leakDetection.level': 'disabled', 'zookeeper.forceSync': 'no'}
        return ('java', '-Xms512m', '-Xmx512m', '-XX:MaxDirectMemorySize=2g', '-XX:+UseParallelGC', '-XX:-UsePerfData',
                *(f'--add-opens=java.base/{name}=ALL-UNNAMED' for name in self.OPENED_PACKAGES),
                *(f'-D{name}={value}' for name, value in properties.items()), '-cp', f'{self.CLASSES}:{self.JARS}/*', *words)

    def start(self, cell):
        zookeeper, *ports = (address.split(':')[1] for address in free_addresses(4))
        logging = {'appender.log.type': 'Console', 'appender.log.name': 'log', 'appender.log.target': 'SYSTEM_ERR', 'rootLogger': 'WARN, log'}
        apache.properties(self.run.dir / 'log4j2.properties', logging)
        self.generator, self.bookies = self.run.serve(*self.java('BookKeeperLoad', zookeeper, PAUSE_MS_MAX)), []
        self.answer(self.generator)
        for id, port in enumerate(ports, 1):
            settings = dict(self.SETTINGS, bookiePort=port, metadataServiceUri=f'zk+hierarchical://127.0.0.1:{zookeeper}/ledgers',
                            journalDirectories=self.run.dir / f'journal-{id}', ledgerDirectories=self.run.dir / f'ledgers-{id}')
            self.bookies.append(self.run.serve(*self.java('BookieServer', apache.properties(self.run.dir / f'bookie-{id}.conf', settings))))
        for bookie in self.bookies:
            self.answer(bookie)

    def supports(self, cell):
        return not cell.state_machine

    def request_load(self, cell, **fields):
        if not cell.steady:
            return super().request_load(cell, **fields)
        has_ended = threading.Event()

        def collect_garbage():
            while not has_ended.wait(RECLAIM_SECONDS):
                self.reclaim_space()

        with ThreadPoolExecutor(1) as pool:
            collector = pool.submit(collect_garbage)
            try:
                return super().request_load(cell, roll_seconds=RECLAIM_SECONDS, **fields)
            finally:
                has_ended.set()
                collector.result()

    def reclaim_space(self):
        for bookie in self.bookies:
            self.ask(bookie, 'collect')

    def finish_background_work(self):
        with time_limit(self.options.limit, 'flushing the write caches'):
            for bookie in self.bookies:
                self.ask(bookie, 'flush')


class Kafka(JvmSystem):
    title = 'Kafka'
    JARS, CLASSES = apache.JUDGES / 'kafka', BUILT / 'kafka/classes'
    TIMEOUTS = ('broker.session.timeout.ms', 'controller.quorum.fetch.timeout.ms', 'replica.lag.time.max.ms', 'replica.socket.timeout.ms',
                'request.timeout.ms', 'connections.max.idle.ms')
    SOCKET_BUFFERS = 'socket.send.buffer.bytes', 'socket.receive.buffer.bytes', 'replica.socket.receive.buffer.bytes'
    SETTINGS = {'num.replica.fetchers': 4, 'replica.fetch.backoff.ms': 100, 'metadata.max.idle.interval.ms': 0,
                # The files of a deleted topic are removed at once.
                'log.segment.delete.delay.ms': 100, 'log.initial.task.delay.ms': 100,
                **dict.fromkeys(TIMEOUTS, PAUSE_MS_MAX), **dict.fromkeys(SOCKET_BUFFERS, -1)}

    def build(self):
        build_step(apache.SOURCES / 'fetch', 'kafka')
        build_java(self.JARS, self.CLASSES, 'KafkaLoad')
        return jar_version(self.JARS, 'kafka-server')

    def supports(self, cell):
        return not (cell.steady or cell.state_machine)

    def variants(self, cell):
        """A broker handles one request of a connection at a time, so further producers let it overlap the fsyncs of many partitions."""
        if cell.packed:
            return [dict(records=records, batches=cell.writers // (cell.partitions * records), linger_ms=0, producers=min(cell.partitions, 4))
                    for records in cell.batch_records()]
        if cell.rate:
            choices = [(5, 0, 1)]
        elif not cell.pipelined:
            choices = [(1, 0, 1)]
        elif cell.partitions == 1:
            choices = [(1, 0, 1), (1, 5, 1), (2, 5, 1), (4, 5, 1)]
        else:
            choices = [(1, 0, 1), (1, 5, 4), (2, 5, 4)]
        return [dict(records=1, batches=batches, linger_ms=linger_ms, producers=producers) for batches, linger_ms, producers in choices]

    def start(self, cell):
        addresses = free_addresses(6)
        brokers = [apache.broker(self.run.dir, id, addresses[:3], addresses[3:], self.SETTINGS, (*kafka.JVM, '-XX:-UsePerfData')) for id in (1, 2, 3)]
        for formatting in [self.run.start(*format) for format, _ in brokers]:
            if formatting.wait():
                self.run.fail(formatting, 'has failed')
        for _, serve in brokers:
            self.run.serve(*serve)
        self.generator = self.run.serve('java', '-Xms1g', '-Xmx1g', '-XX:+UseParallelGC', '-XX:-UsePerfData',
                                        '-cp', f'{self.CLASSES}:{self.JARS}/*', 'KafkaLoad', ','.join(addresses[:3]))
        self.answer(self.generator)

    def reclaim_space(self):
        while any(name.startswith('load-') for id in (1, 2, 3) for name in os.listdir(self.run.dir / f'kafka-{id}')):
            time.sleep(0.1)


COMPETITORS = dict(bookkeeper=BookKeeper, dragonboat=Dragonboat, nats=Nats, kafka=Kafka, etcd=Etcd)
# These run whenever Tidelog does, in the workloads that they support.
TIDELOG_VARIANTS = {'tidelog-profile': TidelogWithProfile, 'tidelog-log-only': TidelogWithoutStateMachine}
