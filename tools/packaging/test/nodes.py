"""Runs installed nodes as the unit and the StatefulSet describe them. `run` calls this in its namespaces."""
import errno
import json
import os
import shutil
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import seccomp
import yaml
from namespaces import add_network_namespace, sh
from units import Unit, notify_socket, wait_for_notification

PACKAGING = Path(__file__).parent.parent


def status(url):
    try:
        return urllib.request.urlopen(url, timeout=5).status
    except OSError as error:
        return getattr(error, 'code', None)


def wait_for(url):
    for _ in range(600):
        if status(url) == 200:
            return
        time.sleep(0.1)
    sys.exit(f'error: {url} answers {status(url)}')


def confine(profile, uid, gid):
    """Drops the privileges of this process, and applies a seccomp profile as container runtimes do."""
    rules = seccomp.SyscallFilter(seccomp.ERRNO(profile['defaultErrnoRet']))
    for rule in profile['syscalls']:
        args = [seccomp.Arg(a['index'], seccomp.MASKED_EQ, a['value'], a['valueTwo']) for a in rule.get('args', [])]
        for name in rule['names']:
            rules.add_rule(seccomp.ALLOW, name, *args)
    os.setgroups([])
    os.setgid(gid)
    os.setuid(uid)
    rules.load()


def stop(node):
    assert 'Seccomp:\t2' in Path(f'/proc/{node.pid}/status').read_text()
    node.terminate()
    assert node.wait() == 0


def syscalls(group):
    """The system calls of one of systemd's groups."""
    for name in map(str.strip, sh(f'systemd-analyze syscall-filter {group}').splitlines()[1:]):
        if name.startswith('@'):
            yield from syscalls(name)
        elif seccomp.resolve_syscall(seccomp.Arch.NATIVE, name) >= 0:
            yield name


def service():
    """The unit's command, under its user and its filter, reports that it is ready and feeds the watchdog."""
    unit = Unit('tidelog')
    user = unit.user()
    profile = {'defaultErrnoRet': errno.EPERM, 'syscalls': [{'names': set(syscalls(unit.value('SystemCallFilter')))}]}
    manager = notify_socket()
    env = {'NOTIFY_SOCKET': '/run/notify', 'WATCHDOG_USEC': '4000000', 'TIDELOG_IO_BACKEND': 'uring', 'TIDELOG_LOG': 'warn'}
    node = subprocess.Popen(f"export WATCHDOG_PID=$$; exec {unit.value('ExecStart')}", shell=True, cwd='/', env=env,
                            preexec_fn=lambda: confine(profile, user.pw_uid, user.pw_gid))
    for message in b'READY=1', b'WATCHDOG=1':
        wait_for_notification(manager, message)
    wait_for('http://127.0.0.1:7180/readyz')
    assert sh('export TIDELOG_CLUSTER=127.0.0.1:7101; echo one | tidelog append >&2; tidelog read') == 'one\n'
    backup_service()
    stop(node)


def backup_service():
    """The unit's commands work under its user, with the files of docs/operations/production.md."""
    Unit('tidelog-backup').start(TIDELOG_CLUSTER='127.0.0.1:7101')
    assert '1 record' in sh('tidelog backup verify --from /var/backups/tidelog')


MANIFEST = {part['kind']: part for part in yaml.safe_load_all((PACKAGING / 'kubernetes.yaml').read_text())}
POD = MANIFEST['StatefulSet']['spec']['template']['spec']
CONTAINER = POD['containers'][0]
ADMIN = MANIFEST['Deployment']['spec']['template']['spec']['containers'][0]
USER = POD['securityContext']['runAsUser']


def environment(container):
    return {variable['name']: variable['value'] for variable in container['env'] if 'value' in variable}


def start(number, **env):
    """Starts a pod with its own network and volume. The pods alternate between the two I/O backends."""
    env |= {'POD': f'tidelog-{number}', 'NAMESPACE': 'test', 'TIDELOG_LOG': 'error',
            'TIDELOG_IO_BACKEND': ['uring', 'blocking'][number % 2]}
    sh(f'install -d -o {USER} volume{number}')
    script = f'mount --bind volume{number} /var/lib/tidelog; mount --bind config /etc/tidelog; '
    script += 'mount -t tmpfs none /etc/tidelog-tls; mount -t tmpfs none /etc/tidelog-admin; '
    for mount in (mount for mount in CONTAINER['volumeMounts'] if mount['name'] == 'tls'):
        file = mount.get('subPath') or mount['subPathExpr'].replace('$(POD)', env['POD'])
        script += f"cp -p secret/{file} {mount['mountPath']}; "
    script += 'exec python3 -B "$0" container'
    return subprocess.Popen(['ip', 'netns', 'exec', f'pod{number}', 'sh', '-ec', script, __file__],
                            env={'PATH': os.environ['PATH']} | environment(CONTAINER) | env, stdout=subprocess.DEVNULL)


def container():
    os.chdir('/var/lib/tidelog')
    confine(json.loads((PACKAGING / 'seccomp.json').read_text()), USER, USER)
    assert 'not implemented' in subprocess.getoutput('unshare --user true'), 'the filter refuses other calls'
    os.execvp(CONTAINER['command'][0], CONTAINER['command'])


def probe(number, kind):
    get = CONTAINER[kind + 'Probe']['httpGet']
    port = next(port['containerPort'] for port in CONTAINER['ports'] if port['name'] == get['port'])
    return f"http://tidelog-{number}.tidelog:{port}{get['path']}"


def pods():
    """Three pods bootstrap. One restarts, one loses its volume, and a fourth joins."""
    os.environ.update(environment(ADMIN))
    sh('mkdir config; ip link add pods up type bridge; ip address add 192.0.2.9/24 dev pods')
    for name, text in MANIFEST['ConfigMap']['data'].items():
        Path('config', name).write_text(text)
    secret = next(volume for volume in POD['volumes'] if 'secret' in volume)
    mode, group = secret['secret']['defaultMode'], POD['securityContext']['fsGroup']
    sh(f"install -D -m {mode:o} -t {ADMIN['volumeMounts'][0]['mountPath']} pki/ca.pem pki/client-admin.*; mkdir /etc/tidelog-tls")
    sh(f'install -D -m {mode:o} -g {group} -t secret pki/ca.pem')
    for n in range(4):
        sh(f'for end in pem key; do install -m {mode:o} -g {group} pki/node-{n + 1}.$end secret/tidelog-{n}.$end; done')
        add_network_namespace(f'pod{n}', 'pods')
        sh(f"""ip -n pod{n} address add 192.0.2.{n + 1}/24 dev eth0
            echo 192.0.2.{n + 1} tidelog-{n}.tidelog tidelog-{n}.tidelog.test.svc >>/etc/hosts""")
    nodes = [start(n, BOOTSTRAP='true') for n in range(3)]
    for n in range(3):
        wait_for(probe(n, 'readiness'))
    sh('seq 1000 | tidelog append --timeout 1min')
    stop(nodes[0])
    nodes[0] = start(0)
    wait_for(probe(0, 'readiness'))
    stop(nodes.pop())
    shutil.rmtree('volume2')
    for n, member_command in (2, 'replace 3'), (3, 'add 4 --address tidelog-3.tidelog:7101'):
        nodes.append(start(n))
        wait_for(probe(n, 'startup'))
        assert (status(probe(n, 'liveness')), status(probe(n, 'readiness'))) == (200, 503)
        sh(f'tidelog node {member_command} --timeout 2min >&2')
        wait_for(probe(n, 'readiness'))
    assert sh('tidelog read --node 3 --consistency linearizable') == sh('seq 1000')
    job = yaml.safe_load((PACKAGING / 'kubernetes-backup.yaml').read_text())['spec']['jobTemplate']['spec']['template']['spec']['containers'][0]
    subprocess.run(job['command'], check=True, env=environment(job) | {'DESTINATION': 'backups'})
    assert '1000 records' in sh('tidelog backup verify --from backups')
    assert 'accepts only TLS' in subprocess.getoutput('env -i tidelog status --cluster $TIDELOG_CLUSTER')
    for node in nodes:
        stop(node)


{'service': service, 'pods': pods, 'container': container}[sys.argv[1]]()
