"""Reads the installed systemd units, and runs their commands without systemd. As a program, it replaces systemctl."""
import os
import pwd
import re
import socket
import subprocess
import sys
from pathlib import Path


class Unit:
    def __init__(self, name):
        self.name = name if '.' in name else f'{name}.service'
        self.text = Path('/lib/systemd/system', self.name).read_text()

    def values(self, key):
        return re.findall(f'^{key}=(.*)', self.text, re.M)

    def value(self, key):
        [value] = self.values(key)
        return value

    def user(self):
        return pwd.getpwnam(self.value('User'))

    def environment(self):
        lines = self.values('Environment')
        for path in self.values('EnvironmentFile'):
            is_optional, file = path.startswith('-'), Path(path.removeprefix('-'))
            if file.exists() or not is_optional:
                lines += file.read_text().splitlines()
        return dict(line.split('=', 1) for line in lines)

    def start(self, **env):
        """Like `systemctl start`, with the unit's user and environment but without its sandbox."""
        kind, user = self.value('Type'), self.user()
        env = self.environment() | env
        if kind == 'notify':
            manager = notify_socket()
            env['NOTIFY_SOCKET'] = manager.getsockname()
        for command in self.values('ExecStart'):
            with open(f'/run/{self.name}.log', 'a') as log:
                process = subprocess.Popen(f'exec {command}', shell=True, cwd='/', env=env, user=user.pw_uid,
                                           group=user.pw_gid, extra_groups=[], stdin=subprocess.DEVNULL, stdout=log,
                                           stderr=log)
            if kind == 'oneshot' and process.wait() != 0:
                sys.exit(f'error: {self.name} failed:\n{Path(log.name).read_text()}')
        if kind == 'notify':
            wait_for_notification(manager, b'READY=1')


def notify_socket():
    """The socket on which systemd receives the notifications of a service."""
    manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    manager.bind('/run/notify')
    manager.settimeout(60)
    os.chmod('/run/notify', 0o666)
    return manager


def wait_for_notification(manager, message):
    while message not in manager.recv(4096):
        pass


def systemctl(arguments):
    match arguments:
        case ['enable', '--now', name] if name.endswith('.timer'):
            # The timer never fires here, but it must exist along with its service.
            assert Unit(name).values('OnCalendar') and Unit(name.removesuffix('.timer')).values('ExecStart')
        case ['enable', '--now', name] | ['start' | 'restart', name]:
            Unit(name).start()
        case _:
            sys.exit(f'error: the stub of systemctl does not support the arguments {arguments}')


if __name__ == '__main__':
    systemctl(sys.argv[1:])
