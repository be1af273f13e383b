#!/usr/bin/env python3
"""Compares Tidelog's gateway with Apache Kafka, on three nodes. Kafka's own tools drive both. Needs Java 25 and Maven.

  bench/competitors/kafka.py --dir /mnt/disk

README.md in this directory describes how each system is run."""

import argparse
import base64
import contextlib
import operator
import os
import random
import re
import subprocess
import sys
import threading
import time
from pathlib import Path

sys.dont_write_bytecode = True
from compare import ROOT, build, run
from device import wait_until_quiet
from entries import info, markdown
from goals import format_result, spread
from systems import Failure, SystemRun, free_addresses, kill

sys.path.append(str(ROOT / 'net/kafka/judges'))
import apache

# The options of Kafka's own start script.
JVM = '-Xms1g', '-Xmx1g', '-XX:+UseG1GC', '-XX:MaxGCPauseMillis=20', '-XX:InitiatingHeapOccupancyPercent=35', '-XX:MaxInlineLevel=15'
WARM_ROUNDS_MAX = 200


def compile_seconds(processes):
    ticks = 0
    for stat in (stat for it in processes for stat in Path(f'/proc/{it.pid}/task').glob('*/stat')):
        with contextlib.suppress(OSError):
            name, _, fields = stat.read_text().rpartition(')')
            ticks += sum(map(int, fields.split()[11:13])) if 'CompilerThre' in name else 0
    return ticks / os.sysconf('SC_CLK_TCK')


class Brokers:
    """Three broker processes. `tools` is the process that runs KafkaTools.java."""

    def __init__(self, system_run, tools, addresses, commands):
        self.system_run, self.tools, self.addresses, self.commands = system_run, tools, addresses, commands
        self.processes = [system_run.start(*command) for command in commands]

    def tool(self, name, *words, find=''):
        print(name, '--bootstrap-server', ','.join(self.addresses), *words, file=self.tools.stdin, flush=True)
        if not (found := re.findall(find, out := self.system_run.ready(self.tools))):
            raise Failure(f'{name} has printed no result, but {out[-300:]!r}')
        return found[-1]

    def restart(self, *indexes):
        for at in indexes:
            kill(self.processes[at])
            self.processes[at] = self.system_run.start(*self.commands[at])

    def resident_mib(self):
        return sum(int(re.search(r'VmRSS:\s*(\d+)', Path(f'/proc/{it.pid}/status').read_text())[1]) for it in self.processes) / 3 / 1024


class Topic:
    def __init__(self, brokers, partitions, *settings):
        self.brokers, self.name, self.rate = brokers, ('--topic', os.urandom(8).hex()), 5000
        brokers.tool('TopicCommand', '--create', *self.name, '--partitions', partitions, *settings, find='Created')
        # Wait for the leaders, because a producer whose first batch is rejected can hang (KAFKA-15591).
        for _ in range(60):
            time.sleep(2)
            if brokers.tool('GetOffsetShell', *self.name, find='.+').count(f'{self.name[1]}:') >= partitions:
                return
        raise Failure('a new topic has no leaders after two minutes')

    def produce(self, records, rate, *settings):
        """Returns the records per second and the maximum latency in ms. The tool counts only acknowledged records."""
        words = '--num-records', records, '--throughput', rate, '--payload-file', 'payloads', '--command-property', 'acks=all', *settings
        return list(map(float, self.brokers.tool('ProducerPerformance', *self.name, *words, find=rf' {records} records sent, ([\d.]+) .*? ([\d.]+) ms max')))

    def throughput(self, batch):
        self.rate, _ = self.produce(int(self.rate * self.brokers.system_run.seconds), -1, f'batch.size={batch}')
        return self.rate

    def latency(self):
        words = '--num-records', 2000, '--producer-acks', 'all', '--record-size', 1024
        return float(self.brokers.tool('EndToEndLatency', *self.name, *words, find=r'Avg latency: ([\d.]+)'))

    def warm_up(self, figure, compiling_max):
        """Repeats a workload until JIT compilation takes less than `compiling_max` of one core, averaged over two rounds."""
        jvms, share = (self.brokers.tools, *self.brokers.processes), 1
        for _ in range(WARM_ROUNDS_MAX):
            started_at, before, value = time.monotonic(), compile_seconds(jvms), figure(self)
            last, share = share, (compile_seconds(jvms) - before) / (time.monotonic() - started_at)
            info(f'warm-up: {value:,.1f}; compilers took {share:.0%} of a core')
            if (last + share) / 2 < compiling_max:
                return
        raise Failure('the JVMs do not stop compiling')

    def leader(self):
        """Waits until all replicas are in sync, and returns the index of the leader."""
        for _ in range(240):
            leader, in_sync = self.brokers.tool('TopicCommand', '--describe', *self.name, find=r'^(?:.*Leader: (\S+).*Isr: (\S*))?')
            if leader.isdigit() and in_sync.count(',') == 2:
                return int(leader) - 1
            time.sleep(0.5)
        raise Failure('the replicas have not caught up in two minutes')

    def failover(self):
        threading.Timer(1, kill, [self.brokers.processes[leader := self.leader()]]).start()
        _, longest = self.produce(2000, 1000)
        self.brokers.restart(leader)
        self.leader()
        return longest

    def startup(self):
        started_at = time.monotonic()
        self.brokers.restart(0, 1, 2)
        self.produce(1, -1, 'reconnect.backoff.max.ms=100', 'retry.backoff.max.ms=100')
        elapsed = time.monotonic() - started_at
        self.leader()
        return elapsed * 1000


def start(system_run, program):
    """Returns the brokers of Tidelog and those of Kafka. Tidelog's nodes have one port on three addresses."""
    tools, tidelog_side, kafka_side = system_run.start(*apache.java(Path(__file__).resolve().with_name('KafkaTools.java'), options=JVM)), [], []
    native, gateway, *addresses = free_addresses(8)
    native, gateway = ([f'127.0.0.{id}:{it.split(":")[1]}' for id in (1, 2, 3)] for it in (native, gateway))
    nodes = ', '.join(f'{{ id = {id}, address = "{address}" }}' for id, address in enumerate(native, 1))
    for id in 1, 2, 3:
        (system_run.dir / f'{id}.toml').write_text(f'node = {{ id = {id}, data_dir = "{id}", shards = 1, create = true }}\nkafka.listen = "{gateway[id - 1]}"\n'
                                             f'cluster = {{ name = "competitors", partitions = 1, replication = 3, nodes = [{nodes}] }}\n')
        tidelog_side.append((program, 'serve', '--config', f'{id}.toml'))
        format, serve = apache.broker(system_run.dir, id, addresses[:3], addresses[3:], options=JVM)
        if (process := system_run.start(*format)).wait():
            system_run.fail(process, 'has failed')
        kafka_side.append(serve)
    return Brokers(system_run, tools, gateway, tidelog_side), Brokers(system_run, tools, addresses[:3], kafka_side)


def row(title, targets, tidelog_side, *kafka_side):
    """Each side is a list with one measurement per round, or None."""
    ratios = (it and dict(value=spread(it), ratio=spread(a / b for a, b in zip(tidelog_side, it)), faults=[]) for it in kafka_side)
    info(cells := [title, format_result(dict(value=spread(tidelog_side), ratio=None, faults=[])), *map(format_result, ratios), targets])
    return cells


def rows(system_run, options):
    tidelog_side, kafka_side = start(system_run, options.tidelog)

    def measure(partitions, figure, rounds=options.rounds, is_load=True):
        sides = Topic(tidelog_side, partitions), is_load and Topic(kafka_side, partitions, '--config', 'flush.messages=1'), Topic(kafka_side, partitions)
        figures = {topic: [] for topic in sides if topic}
        for topic in reversed(figures) if is_load else ():
            topic.warm_up(figure, options.compiling)
        for _ in range(rounds):
            for topic in random.sample(list(figures), len(figures)):
                wait_until_quiet(system_run.dir)
                figures[topic].append(figure(topic))
        for topic in figures:
            topic.brokers.tool('TopicCommand', '--delete', *topic.name)
        return [topic and figures[topic] for topic in sides]

    for batch, targets in (16, '≥ 2; ≥ 1'), (256, '≥ 1.5; ≥ 0.8'):
        for partitions in 1, 100:
            title = f'K1: records/s, {partitions} partition{"s" * (partitions > 1)}, batches of {batch} KiB'
            yield row(title, targets, *measure(partitions, operator.methodcaller('throughput', batch << 10)))
    yield row('K2: mean ms from send to receipt', '≤ 0.5; ≤ 1', *measure(1, Topic.latency))
    yield row('resident MiB of a node after these loads', '', [tidelog_side.resident_mib()], None, [kafka_side.resident_mib()])
    for title, figure in ('longest wait when the leader is killed, ms', Topic.failover), ('from a kill of all to an acknowledgement, ms', Topic.startup):
        yield row(title, '', *measure(1, figure, options.kills, False))


def compare(options):
    if subprocess.call([apache.SOURCES / 'fetch', 'kafka']):
        raise Failure('Kafka could not be fetched. Install Java 25 and Maven')
    options.tidelog = options.tidelog or build('tidelog', '-p', 'tidelog-cli')
    with SystemRun(options, None, 0, options.seconds) as system_run:
        # Without a payload file, the tool generates each byte at random, which becomes the bottleneck for both systems.
        (system_run.dir / 'payloads').write_bytes(b'\n'.join(base64.b64encode(os.urandom(768)) for _ in range(1000)))
        print(markdown(['Figure', 'Tidelog', '÷ Kafka that syncs', "÷ Kafka's default", 'Targets'], rows(system_run, options)))


if __name__ == '__main__':
    parser, path = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter), lambda text: Path(text).resolve()
    parser.add_argument('--dir', required=True, type=path, help='on the disk to measure')
    parser.add_argument('--rounds', type=int, choices=range(1, 101), metavar='N', default=10, help='turns of each system (default: %(default)s)')
    parser.add_argument('--kills', type=int, choices=range(1, 101), metavar='N', default=3, help='fail-overs, and starts (default: %(default)s)')
    parser.add_argument('--seconds', type=float, default=2, help='of a round of K1 (default: %(default)s)')
    parser.add_argument('--compiling', type=float, default=0.15, help='the share of a core that the compilers of warm JVMs take (default: %(default)s)')
    parser.add_argument('--tidelog', type=path, help='a program to use instead of building tidelog')
    run(compare, parser.parse_args())
