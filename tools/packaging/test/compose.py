"""Runs the services of compose.yaml as a container engine would. `compose` calls this in its namespaces.

Each service is process 1 of its own namespaces, with the image's user and entry point. socat publishes its ports.
"""
import errno
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import seccomp
from namespaces import add_network_namespace, sh

SERVICES = json.loads(Path('compose.json').read_text())['services']
CONTAINERFILE = (Path(__file__).parent.parent / 'Containerfile').resolve()
IMAGE = dict(re.findall(r'^(USER|WORKDIR|ENTRYPOINT) (.*)', CONTAINERFILE.read_text(), re.M))


def forbid_io_uring():
    """Does what the default seccomp profile of Docker does to io_uring."""
    rules = seccomp.SyscallFilter(seccomp.ALLOW)
    for name in 'io_uring_setup', 'io_uring_enter', 'io_uring_register':
        rules.add_rule(seccomp.ERRNO(errno.EPERM), name)
    rules.load()


def spawn(name, command, **options):
    """Starts a command with the network, volume and environment of a service."""
    service = SERVICES[name]
    [volume] = service['volumes']
    uid, gid = IMAGE['USER'].split(':')
    script = f"""mount --bind service-hosts /etc/hosts
        install -d -o {uid} -g {gid} -m 700 {volume['source']}
        mount -t tmpfs none /var/lib; mkdir -p {volume['target']}; mount --bind {volume['source']} {volume['target']}
        cd {IMAGE['WORKDIR']}
        exec setpriv --reuid {uid} --regid {gid} --clear-groups "$@" """
    namespaces = ['ip', 'netns', 'exec', name, 'unshare', '--pid', '--fork', '--mount-proc']
    env = {'PATH': os.environ['PATH'], 'TIDELOG_LOG': 'error'} | service['environment']
    return subprocess.Popen([*namespaces, 'sh', '-ec', script, 'sh', *command], env=env, preexec_fn=forbid_io_uring,
                            **options)


def execute(name, *command):
    """Like `docker compose exec`."""
    process = spawn(name, command, stdout=subprocess.PIPE, text=True)
    output, _ = process.communicate()
    assert process.returncode == 0, f'{command} failed in {name}: {output}'
    return output


def up(subnet):
    """Like `docker compose up --wait`. Returns the nodes and the proxies of their ports."""
    nodes, proxies = [], []
    addresses = {name: f'{subnet}.{number}' for number, name in enumerate(SERVICES, 2)}
    Path('service-hosts').write_text(''.join(f'{address} {name}\n' for name, address in addresses.items()))
    sh(f'ip address add {subnet}.1/24 dev services')
    for name, service in SERVICES.items():
        sh(f'ip -n {name} address flush dev eth0; ip -n {name} address add {addresses[name]}/24 dev eth0')
        nodes.append(spawn(name, json.loads(IMAGE['ENTRYPOINT']) + service['command'], stdout=subprocess.DEVNULL))
        for port in service['ports']:
            assert port['host_ip'] == '127.0.0.1', 'the nodes have no authentication'
            proxies.append(subprocess.Popen(['socat', '-lf', '/dev/null',
                                             f"TCP-LISTEN:{port['published']},bind=127.0.0.1,reuseaddr,fork",
                                             f"TCP:{addresses[name]}:{port['target']}"]))
    for name, service in SERVICES.items():
        kind, *command = service['healthcheck']['test']
        assert kind == 'CMD'
        execute(name, *command, '--wait', '1min')
    return nodes, proxies


def down(nodes, proxies, stop_signal):
    """Signals the nodes. After SIGKILL, unshare prints a harmless error about sigprocmask."""
    for node in nodes:
        os.kill(int(sh(f'pgrep --parent {node.pid}')), stop_signal)
    for node in nodes:
        assert node.wait() == 0 or stop_signal == signal.SIGKILL
    for proxy in proxies:
        proxy.terminate()
        proxy.wait()


def produce_and_consume(count):
    """Adds a record to each partition from the host, and then expects `count` records in each."""
    for partition in range(3):
        sh(f'echo {count} | kcat -P -b 127.0.0.1:9092 -t orders -p {partition} -X enable.idempotence=true')
    expected = [f'{partition}:{record}' for partition in range(3) for record in range(1, count + 1)]
    consume = "kcat -C -t orders -e -q -f '%p:%s ' -b"
    for port in 9092, 9093, 9094:
        assert sorted(sh(f'{consume} 127.0.0.1:{port}').split()) == expected
    assert sorted(execute('tidelog-2', 'sh', '-c', f'{consume} tidelog-1:19092').split()) == expected


def main(program):
    sh(f"""mount -t tmpfs none /run; install -D '{program}' /run/bin/tidelog
        echo 127.0.0.1 localhost >host-hosts; mount --bind host-hosts /etc/hosts
        ip link set lo up; ip link add services up type bridge""")
    for name, service in SERVICES.items():
        assert Path(service['build']['context'], service['build']['dockerfile']).resolve() == CONTAINERFILE
        add_network_namespace(name, 'services')

    print('-- empty volumes form a cluster, whose brokers are reachable from the host and from a service')
    running = up('192.0.2')
    execute('tidelog-1', 'tidelog', 'log', 'create', 'orders', '--partitions', '3')
    for port in 9092, 9093, 9094:
        assert f'broker {port - 9091} at 127.0.0.1:{port}' in sh(f'kcat -L -b 127.0.0.1:{port}')
    produce_and_consume(1)

    print('-- the records survive a stop and a kill, although the containers get other addresses')
    for count, stop_signal, subnet in (2, signal.SIGTERM, '198.51.100'), (3, signal.SIGKILL, '203.0.113'):
        down(*running, stop_signal)
        running = up(subnet)
        produce_and_consume(count)

    print('-- the tidelog command works on the host, with the line for /etc/hosts that compose.yaml gives')
    [line] = re.findall('"(.*)" to /etc/hosts', CONTAINERFILE.with_name('compose.yaml').read_text())
    sh(f'echo {line} >>host-hosts; tidelog health --wait 1min')
    assert sh('echo one | tidelog append >/dev/null; tidelog read') == 'one\n'
    down(*running, signal.SIGTERM)


main(sys.argv[1])
