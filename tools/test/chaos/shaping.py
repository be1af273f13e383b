"""Traffic shaping: links with a round-trip time, a bandwidth and packet loss. Needs root and /dev/net/tun, but not netem.

nftables marks the packets of a shaped direction, and a routing rule sends them into a TUN device instead of the loopback device.
A process of its own (this module as a program) delays or drops each packet, and writes it back. TCP therefore reacts as on a real path."""

import asyncio
import collections
import contextlib
import fcntl
import itertools
import os
import random
import select
import struct
import subprocess
import sys
import time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
# Jumbo frames keep the number of packets low enough for Python.
MTU = 9000
# A bottleneck drops packets that would wait longer than this.
QUEUE_SECONDS = 0.03


def shell(script):
    subprocess.run(['sh', '-ec', script], check=True)


def both_ways(one, other):
    """The directed pairs between two groups of node ids."""
    return sorted({pair for a in one for b in other if a != b for pair in ((a, b), (b, a))})


class Shaper:
    """Shapes the links of a rig. Create it before the cluster, because a connection keeps its packet size and its congestion control.

    The cluster must be started with `cuts`, because the rig's `Network` knows which node has dialled a connection."""

    def __init__(self, rig):
        self.rig, self.marks, self.numbers = rig, {}, itertools.count(1)
        # CUBIC is Linux's default. BBR would pace a connection for ten seconds by the round trip that it had before it was shaped.
        # The rules for marked packets must precede the rule for local addresses. Conntrack sees a delayed packet for a second time.
        shell(f"""ip link set lo mtu {MTU}
            for to in 127.0.0.0/8 127.0.0.1; do ip route replace local $to dev lo table local src 127.0.0.1 congctl cubic; done
            ip rule add preference 100 lookup local; ip rule delete preference 0
            nft 'add table ip shapes; add chain ip shapes out {{ type route hook output priority 1; }}'
            echo 1 >/proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal; echo 0 >/proc/sys/net/ipv4/conf/all/rp_filter""")

    @contextlib.asynccontextmanager
    async def shape(self, pairs, round_trip_ms=0, mbit=0, loss=0.0):
        """Shapes the direction from the first node of each pair to the second one, also for open connections.

        Each direction gets half of the round trip, and has the bandwidth `mbit` to itself (0 is unlimited). `loss` is a share of the packets."""
        assert self.marks.keys().isdisjoint(pairs), 'a direction has only one shape at a time'
        with contextlib.ExitStack() as links:
            for pair in pairs:
                self.marks[pair] = mark = next(self.numbers)
                links.enter_context(self.link(mark, round_trip_ms / 2000, mbit * 125_000, loss))
            self.apply()
            try:
                yield
            finally:
                for pair in pairs:
                    del self.marks[pair]
                self.apply()
                await asyncio.sleep(round_trip_ms / 2000 + QUEUE_SECONDS)  # for the packets in transit

    @contextlib.contextmanager
    def link(self, mark, *shape):
        """Passes the packets with this mark through `forward`. The device and its route disappear with the process."""
        name, table = f'shape{mark}', 1000 + mark
        with open('/dev/net/tun', 'r+b', buffering=0) as tun:
            fcntl.ioctl(tun, TUNSETIFF, struct.pack('16sH22x', name.encode(), IFF_TUN | IFF_NO_PI))
            command = sys.executable, __file__, *map(str, (tun.fileno(), *shape))
            process = subprocess.Popen(command, pass_fds=[tun.fileno()], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        try:
            process.stdout.readline()  # it is ready
            # With an IPv6 address on the only device besides loopback, getaddrinfo's AI_ADDRCONFIG would reject 127.0.0.1 for Kafka clients.
            shell(f"""cd /proc/sys/net/ipv4/conf/{name}; echo 1 >route_localnet; echo 1 >accept_local; echo 0 >rp_filter
                [ ! -d /proc/sys/net/ipv6 ] || echo 1 >/proc/sys/net/ipv6/conf/{name}/disable_ipv6
                ip link set {name} mtu {MTU} txqueuelen 10000 up; ip route add default dev {name} table {table}
                ip rule add preference 10 fwmark {mark} lookup {table}""")
            yield
            shell(f'ip rule delete fwmark {mark}')
        finally:
            process.kill()
            process.communicate()

    def packets(self):
        """The number of packets that have passed the links which are shaped now."""
        with open('/proc/net/dev') as devices:
            return sum(int(line.partition(':')[2].split()[1]) for line in devices if line.lstrip().startswith('shape'))

    def apply(self):
        rules = [f'add rule ip shapes out {match} meta mark set {mark}' for pair, mark in self.marks.items() for match in self.rig.network.matches(*pair)]
        self.rig.network.nft(';'.join(['flush chain ip shapes out', *rules]))


def forward(tun, delay, bytes_per_second, loss):
    """Writes each packet back to the TUN device once it has passed the bottleneck and the delay."""
    in_transit, free_at = collections.deque(), 0
    os.set_blocking(tun, False)
    print(flush=True)
    while True:
        select.select([tun], [], [], max(0, in_transit[0][0] - time.monotonic()) if in_transit else None)
        with contextlib.suppress(BlockingIOError):
            for _ in range(64):
                packet, now = os.read(tun, MTU), time.monotonic()
                if free_at - now <= QUEUE_SECONDS and random.random() >= loss:
                    free_at = max(free_at, now) + (bytes_per_second and len(packet) / bytes_per_second)
                    in_transit.append((free_at + delay, packet))
        while in_transit and in_transit[0][0] <= time.monotonic():
            os.write(tun, in_transit.popleft()[1])


if __name__ == '__main__':
    forward(int(sys.argv[1]), *map(float, sys.argv[2:]))
