"""The test suites of three Kafka clients, run against Apache Kafka and against the gateway."""

import asyncio
import json
import os
import re
import shlex
import subprocess
from pathlib import Path
from typing import Literal

from kafka import JUDGES, apache, gateway
from rig import PROJECT, host, info, require, run_checked, until
from tidelog import run

BROKERS = ','.join(f'{host(id)}:9092' for id in (1, 2, 3))


def output(*command):
    return subprocess.check_output(command, text=True)


# Each suite yields its tests: a name, a command, and a pattern in the output of a test that was not skipped.


def librdkafka(root, protocol='classic'):
    """Tests that need no broker are left out, and so are those of share groups. Each part of the large test 0081 runs alone."""
    tests, tool = JUDGES / 'librdkafka/tests', Path(root, 'bin/kafka-topics.sh')
    tool.parent.mkdir()
    tool.write_text(f'#!/bin/sh\nexec {shlex.join(apache.java("org.apache.kafka.tools.TopicCommand"))} "$@"\n')
    tool.chmod(0o755)
    settings = apache.properties(f'{root}/test.conf', {'bootstrap.servers': BROKERS})
    os.environ.update(RDKAFKA_TEST_CONF=settings, KAFKA_PATH=root, BROKERS=BROKERS, CI='true', TEST_CONSUMER_GROUP_PROTOCOL=protocol, TEST_KAFKA_VERSION='4.4.0')
    listed = re.findall(r'_TEST\(\s*(0\d+)(\w+,[^,)]*)', (tests / 'test.c').read_text())
    parts = sorted({*re.findall(r'do_test_([A-Z]\w+)\(', (tests / '0081-admin.c').read_text())})
    for number in reversed(sorted({number for number, rest in listed if not re.search('LOCAL|_mock|share_', rest)})):  # the longest first
        for part in parts if number == '0081' else ['']:
            command = 'env', '-C', tests, f'TESTS={number}', *[f'SUBTESTS=do_test_{part}:'] * bool(part), './test-runner', '-L'
            yield f'{number} {part}'.strip(), command, rf'do_test_{part}:.*PASS' if part else rf'= Test {number}\w+ PASSED'


def librdkafka_consumer(root):
    """The same tests, with `group.protocol=consumer`."""
    return ((f'{name} consumer', *rest) for name, *rest in librdkafka(root, 'consumer'))


def franz_go(_):
    """Only tests that use the suite's brokers run, except those of share groups. `TestGroupETL` must pass its cases for both group protocols."""
    os.environ.update(KGO_SEEDS=BROKERS, KGO_TEST_RF='3', KGO_TEST_RECORDS='5000')
    source = Path(output('go', '-C', JUDGES / 'franz-go', 'list', '-f', '{{.Dir}}', 'github.com/twmb/franz-go/pkg/kgo').strip())
    text = ''.join(file.read_text() for file in sorted(source.glob('*_test.go')))
    for name, body in re.findall(r'^func (Test\w+)\(t (.*?)^}', text, re.M | re.S):
        if 'Share' not in name and re.search(r'tmpTopic|newTestClient|tmpGroup|adm\(\)', body):
            cases = ('/range', '/cooperative-sticky', '/cooperative-sticky/static', '/range/848', '/sticky/848', '/sticky/848/static') if name == 'TestGroupETL' else ['']
            yield name, (JUDGES / 'franz-go/suite', '-test.v', '-test.run', f'^{name}$'), '(?s)^' + ''.join(f'(?=.*--- PASS: {name}{it} )' for it in cases)


def rskafka(_):
    """The tests with a client in Java, SASL or a proxy skip themselves, and are left out."""
    os.environ.update(TEST_INTEGRATION='1', TEST_BROKER_IMPL='kafka', KAFKA_CONNECT=BROKERS)
    for program in sorted(JUDGES.glob('rskafka/target/debug/build/rskafka/*/out/*')):
        if re.fullmatch(r'(client|consumer|producer|produce_consume)-\w+', program.name):
            for name in re.findall(r'^(?!.*(?:java|sasl|socks))(\w+): test', output(program, '--list'), re.M):
                yield name, (program, '--exact', name), ' 1 passed'


async def start_apache(root, settings):
    controllers, processes = [f'{host(id)}:9093' for id in (1, 2, 3)], []
    for id in 1, 2, 3:
        format, serve = apache.broker(root, id, BROKERS.split(','), controllers, settings)
        await run_checked(*format)
        processes.append(subprocess.Popen(serve, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))

    async def are_up():
        return ' 3 brokers' in (await run('kcat', '-Lb', BROKERS))[1]

    await until('Apache Kafka', are_up, 300)
    return processes


async def suite(rig, name: Literal['librdkafka', 'librdkafka-consumer', 'franz-go', 'rskafka'] = 'librdkafka', only='', parallel=10, seconds=1200):
    """Each client test that passes against Apache Kafka must pass here, unless docs/reference/kafka-compatibility.md lists it as a known limitation.

    `only` is a pattern of names. Apache Kafka's results are cached next to the suite, in apache.json. It fails some tests on a busy host:
    delete their lines there to repeat them."""
    os.environ['LD_LIBRARY_PATH'] = str(JUDGES / 'librdkafka/installed/lib')
    tests = {test: rest for test, *rest in globals()[name.replace('-', '_')](rig.root) if re.search(only, test)}
    partitions, creates, delay_ms = (4, 'true', 3000) if name.startswith('librdkafka') else (1, 'false', 0)

    async def results(system, names):
        semaphore = asyncio.Semaphore(parallel)

        async def passes(test):
            async with semaphore:
                # Hundreds of the tests' threads would starve the brokers of a small host.
                code, out, err = await run('nice', 'timeout', '-sKILL', seconds, *tests[test][0])
            Path(rig.root, f'{system} {test.replace("/", " ")}.out').write_text(out + err)
            passed = code == 0 and bool(re.search(tests[test][1], out + err))
            info(system, test, 'passes' if passed else 'FAILS' if code else 'is skipped')
            return test, passed

        return dict(await asyncio.gather(*map(passes, names)))

    cache_path = JUDGES / name.removesuffix('-consumer') / 'apache.json'
    kafka_results = json.loads(cache_path.read_text()) if cache_path.exists() else {}
    if missing := [test for test in tests if test not in kafka_results]:
        settings = {'num.partitions': partitions, 'auto.create.topics.enable': creates, 'group.initial.rebalance.delay.ms': delay_ms}
        processes = await start_apache(rig.root, settings | {'offsets.topic.num.partitions': 16})
        kafka_results |= await results('Kafka', missing)
        cache_path.write_text(json.dumps(kafka_results, indent=0))
        for process in processes:
            process.kill()
            process.wait()
    settings = dict(PARTITIONS=str(partitions), AUTO_CREATE=creates, REBALANCE_DELAY=f'{delay_ms}ms')
    await rig.start(environment=lambda node: gateway(node) | {f'TIDELOG_KAFKA_{key}': value for key, value in settings.items()})
    tidelog_results = await results('Tidelog', tests)
    rig.counts.update({'tests': len(tests), 'pass against Kafka': sum(map(kafka_results.get, tests)), 'pass here': sum(tidelog_results.values())})
    known_failures = set(re.findall('`([^`]+)`', (PROJECT / 'docs/reference/kafka-compatibility.md').read_text().partition('## Test suites')[2]))
    require(rig.counts['pass against Kafka'], 'no test passes against Apache Kafka')
    mismatches = [test for test in tests if (tidelog_results[test] if test in known_failures else kafka_results[test] and not tidelog_results[test])]
    require(not mismatches, 'docs/reference/kafka-compatibility.md has other results for these tests', mismatches)
