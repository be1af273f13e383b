"""Runs the `bash` blocks of docs/operations/production.md on four machines. `production` calls this in its namespaces.

A machine is a set of namespaces with its own address and host name, and with overlays on /etc, /usr and /var. The rest
of the root file system is read-only. The scripts in stubs/ replace apt, scp, sudo and systemctl.

Each block runs in a new shell, as an unprivileged user, on the machines that its first line names. If a `text` block
follows it directly, the block's output must contain those lines, in which `…` matches any part of a line.
"""
import json
import os
import re
import subprocess
import sys
import textwrap
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from namespaces import add_network_namespace, sh

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
NODES = ['db1', 'db2', 'db3']
ADDRESSES = {name: f'192.0.2.{number}' for number, name in enumerate([*NODES, 'admin'], 1)}
LOCATIONS = {'# On the admin machine': ['admin'], '# On db1, db2 and db3': NODES}
USER = 'tidelog-reader'


class Machine:
    def __init__(self, name):
        self.name, self.home = name, f'/run/shared/homes/{name}'
        add_network_namespace(name, 'machines')
        # Debian resolves a machine's own name to a loopback address.
        hosts = ADDRESSES | {name: '127.0.1.1', 'localhost': '127.0.0.1'}
        hosts = ''.join(f'{address} {host}\n' for host, address in hosts.items())
        script = f"""ip address add {ADDRESSES[name]}/24 dev eth0; hostname {name}
            mkdir {name} {self.home}; cd {name}
            for dir in etc usr var; do
                mkdir $dir $dir.work
                mount -t overlay overlay -o lowerdir=/$dir,upperdir=$PWD/$dir,workdir=$PWD/$dir.work /$dir
            done
            for dir in /etc/tidelog /var/lib/tidelog /var/backups; do
                mkdir -p $dir disks$dir; mount --bind disks$dir $dir
            done
            mkdir run; mount -t tmpfs -o mode=755 none run; mkdir run/shared; mount --rbind /run/shared run/shared
            mount --no-mtab --move run /run; cp -a /run/shared/bin /run/bin
            rm /etc/hosts; printf '{hosts}' >/etc/hosts
            useradd --no-log-init --home-dir {self.home} {USER}; chown {USER} {self.home}
            echo ready; exec sleep infinity"""
        self.process = subprocess.Popen(['ip', 'netns', 'exec', name, 'unshare', '--uts', 'sh', '-ec', script],
                                        stdout=subprocess.PIPE, text=True)
        assert self.process.stdout.readline() == 'ready\n', f'cannot create the machine {name}'

    def spawn(self, script, **options):
        """Starts a shell of the unprivileged user. Its two capabilities let the stub of sudo become another user."""
        command = f"""nsenter --target {self.process.pid} --mount --net --uts
            setpriv --reuid {USER} --regid {USER} --clear-groups
            --inh-caps +setuid,+setgid --ambient-caps +setuid,+setgid
            env --chdir {self.home} HOME={self.home} bash -euo pipefail -c"""
        return subprocess.Popen([*command.split(), script], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                                text=True, **options)

    def run(self, script):
        process = self.spawn(script, stderr=subprocess.PIPE)
        output, errors = process.communicate()
        assert process.returncode == 0, f'on {self.name}, this failed:\n{script}\n{output}{errors}'
        return output

    def print_logs(self):
        for log in Path('/proc', str(self.process.pid), 'root', 'run').glob('*.log'):
            print(f'-- the end of {log.name} on {self.name}', *log.read_text().splitlines()[-20:], sep='\n')


def create_machines(program, prometheus):
    """The machines share only the directory /run/shared, which has the programs and the home directories."""
    sh(f"""umask 022; mount -t tmpfs none /run; mkdir -p /run/shared/homes /run/shared/tools; cd /run/shared
        install -D -t bin '{HERE}'/stubs/*; ln -s '{sys.executable}' bin/python
        touch tidelog prometheus; mount --bind -o ro '{program}' tidelog; mount --bind -o ro '{prometheus}' prometheus
        mount --bind -o ro '{ROOT}/tools' tools
        mkdir /run/work; mount --bind "$OLDPWD" /run/work; mount -o remount,bind,ro /
        ip link add machines up type bridge""")
    os.chdir('/run/work')
    machines = {name: Machine(name) for name in ADDRESSES}
    machines['admin'].run('touch tidelog_1.0_amd64.deb')
    return machines


def run_block(machine, script, expected):
    output = machine.run(script)
    if expected:
        match = re.search('^' + re.escape(expected).replace('…', '.*'), output, re.M)
        assert match, f'on {machine.name}, this:\n{script}\nprints:\n{output}\nand not:\n{expected}'
        print(textwrap.indent(match[0], '   '), end='')


def run_page(machines):
    page = (ROOT / 'docs/operations/production.md').read_text()
    # This is the only change to the commands. It saves waiting for the first scrape.
    page = page.replace('scrape_interval: 15s', 'scrape_interval: 2s')
    parts = re.findall(r'^## ([^\n]*)|^```bash\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?', page, re.M | re.S)
    block_count = sum(bool(script) + bool(expected) for _, script, expected in parts)
    assert 0 < block_count == page.count('```') // 2, 'the page has a code block that this test does not cover'
    for heading, script, expected in parts:
        if heading:
            print('--', heading)
            continue
        names = LOCATIONS[script.splitlines()[0]]
        with ThreadPoolExecutor(len(names)) as pool:
            for result in [pool.submit(run_block, machines[name], script, expected) for name in names]:
                result.result()


def check_kcat_is_rejected(admin, arguments, error):
    """kcat would keep retrying, so it is stopped when it has printed the error."""
    with admin.spawn(f'exec kcat -F shop.conf {arguments} <<<intruder', stderr=subprocess.STDOUT) as kcat:
        lines = []
        for line in kcat.stdout:
            if error in line:
                kcat.kill()
                return
            lines.append(line)
    sys.exit(f'error: kcat {arguments} did not print "{error}":\n{"".join(lines)}')


def check_security(machines):
    admin = machines['admin']
    for name in NODES:
        check_kcat_is_rejected(admin, f'-b {name}:9092 -X sasl.password=wrong -L -m 60', 'SASL authentication error')
        assert machines[name].run('sudo find . /etc/tidelog -name "*.key"') == f'/etc/tidelog/node-{name[-1]}.key\n'
    check_kcat_is_rejected(admin, '-P -t default', 'Topic authorization failed')
    assert 'accepts only TLS' in admin.run('tidelog status --cluster db1:7101 2>&1 || true')


def check_backup(admin):
    listing = admin.run('sudo tidelog backup list --from /var/backups/tidelog')
    assert re.search(r'the log shop-orders can be restored:\n(  .*\n)*  .* offsets 0\.\.1 ', listing), listing


def check_metrics(admin):
    def prometheus(path):
        return json.loads(admin.run(f'curl -fsS --retry 60 --retry-delay 1 --retry-all-errors '
                                    f'localhost:9090/api/v1/{path}'))['data']

    def scraped_nodes():
        return {series['metric']['instance'] for series in prometheus('query?query=tidelog_live')['result']}

    deadline = time.monotonic() + 60
    while scraped_nodes() != {f'{name}:7180' for name in NODES}:
        assert time.monotonic() < deadline, f'Prometheus has not scraped all nodes: {prometheus("targets")}'
        time.sleep(0.2)
    loaded = [rule['name'] for group in prometheus('rules')['groups'] for rule in group['rules']]
    assert loaded == re.findall(r'- alert: (\w+)', (ROOT / 'tools/monitoring/alerts.yml').read_text())


def main(program, prometheus):
    machines = create_machines(program, prometheus)
    try:
        run_page(machines)
        print('-- a wrong password, a topic without a grant and a client without TLS are rejected')
        check_security(machines)
        print('-- the backup has the record that kcat produced')
        check_backup(machines['admin'])
        print('-- Prometheus has scraped all nodes, and has loaded the alert rules')
        check_metrics(machines['admin'])
    except BaseException:
        for machine in machines.values():
            machine.print_logs()
        raise


main(*sys.argv[1:])
