"""Runs Apache Kafka and the other programs that `fetch` downloads. tools/test/chaos and bench/competitors use this module."""

import os
from pathlib import Path

SOURCES = Path(__file__).resolve().parent
JUDGES = Path(os.environ.get('JUDGES', SOURCES.parents[2] / 'target/judges')).resolve()
# JVM options for a program whose speed is not measured. They halve the CPU time of its startup.
SMALL_JVM = '-Xmx512m', '-XX:TieredStopAtLevel=1', '-XX:+UseSerialGC'


def java(*words, jars='kafka', options=SMALL_JVM):
    return 'java', *options, '-cp', f'{JUDGES}/{jars}/*', *map(str, words)


def properties(path, settings):
    Path(path).write_text(''.join(f'{key}={value}\n' for key, value in settings.items()))
    return path


def broker(folder, id, addresses, controllers, settings=None, options=SMALL_JVM):
    """Returns the commands that format and run one of three brokers, each of which is also a controller. Ids begin at 1."""
    file = properties(f'{folder}/kafka-{id}.properties', {
        'process.roles': 'broker,controller',
        'node.id': id,
        'controller.quorum.voters': ','.join(f'{id}@{address}' for id, address in enumerate(controllers, 1)),
        'listeners': f'PLAINTEXT://{addresses[id - 1]},CONTROLLER://{controllers[id - 1]}',
        'controller.listener.names': 'CONTROLLER',
        'log.dirs': f'{folder}/kafka-{id}',
        'default.replication.factor': 3,
        'min.insync.replicas': 2,
        'log.segment.delete.delay.ms': 1000,
        'group.initial.rebalance.delay.ms': 0,
        **(settings or {}),
    })
    return java('kafka.tools.StorageTool', 'format', '-t', 'AAAAAAAAAAAAAAAAAAABAQ', '-c', file), java('kafka.Kafka', file, options=options)
