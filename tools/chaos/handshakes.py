"""The cost of new connections: for the node, and for an honest client beside an attacker."""

import asyncio, collections, contextlib, multiprocessing, os, re, resource, select, socket, ssl, time
from pathlib import Path
import tidelog
from monitoring import admin, get
from rig import must, require, say, until


async def connections(rig, rounds=3, count=300):
    """Prints a node's processor time for a connection: accept, handshake, hello and close."""
    await rig.start(1, [1])
    node = await rig.leader()
    used = lambda: sum(int(path.read_text().split()[0]) for path in Path(f'/proc/{node.process.pid}/task').glob('*/schedstat'))
    for _ in range(rounds):
        before = used()
        for _ in range(count):
            require(connection := await tidelog.Connection.open(node.address, 5, rig.tls), 'a connection has failed')
            connection.close()
            await connection.task
        say(f'{(used() - before) / 1e6 / count:.2f} ms for a connection')


def attack(address, silent, counts):
    """Keeps 128 copies of a ClientHello under way, and opens a silent connection for each that the node closes. It computes no keys.

    `counts` gets the number of answered hellos, and the most silent connections that were open."""
    os.nice(19)
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), sent := ssl.MemoryBIO(), server_hostname='node').do_handshake()
    (host, port), poll, sockets, missing = address.split(':'), select.epoll(), {}, {sent.read(): 128, b'': silent}
    while True:
        for first_bytes, count in missing.items():
            for _ in range(min(count, 100)):
                (new := socket.socket()).connect((host, int(port)))
                new.send(first_bytes)
                poll.register(new, select.EPOLLIN)
                sockets[new.fileno()] = new, first_bytes
                missing[first_bytes] -= 1
        for number, _ in poll.poll(0):
            ended, first_bytes = sockets.pop(number)
            with ended, contextlib.suppress(OSError):
                counts[0] += bool(ended.recv(1) and first_bytes)
            missing[first_bytes] += 1
        counts[1] = max(counts[1], silent - missing[b''])
        time.sleep(0.01)


async def storm(rig, rounds=3, seconds=3.0, rate=2000, silent=5000):
    """`tidelog bench` runs alone, and while its leader gets a storm of handshakes and silent connections."""

    async def counters(name):
        """The values of a metric, by node and by the end of the bucket."""
        values = collections.Counter()
        for node in rig.nodes.values():
            for labels, value in re.findall(rf'^tidelog_{name}(\{{.*\}}) (\S+)', (await get(admin(node), '/metrics'))[1], re.M):
                values[node, float(end[1]) if (end := re.search(r'\ble="(.*?)"', labels)) else None] += float(value)
        require(values, 'a metric is missing', name)
        return values

    async def find_leader():
        return next((node for (node, _), count in (await counters('append_seconds_count') - before).items() if count > 20), None)

    elections = lambda: sum(tidelog.ELECTED in line for line in rig.lines())
    resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
    rig.secure()
    settings = {'limits.unspoken_connections': 5000, 'replication.balance_after': '0s'}
    await rig.start(settings=settings, environment=lambda node: {'TIDELOG_ADMIN_LISTEN': admin(node)})
    await must(*rig.commands.line('log', 'describe', 'default', timeout='30s'))
    for name in (['calm', 'storm', 'storm', 'calm'] * rounds)[: 2 * rounds]:
        before, counts = await counters('append_seconds_count'), multiprocessing.Array('q', 2, lock=False)
        honest = rig.spawn(rig.commands.json('bench', 'append', rounds=1, rate=rate, seconds=seconds, warmup=1.5))
        leader = await until('the first appends', find_leader)
        turns, elected = await counters('turn_seconds_bucket'), elections()
        if name == 'storm':
            (attacker := multiprocessing.get_context('fork').Process(target=attack, args=(leader.address, silent, counts))).start()
        (report,) = await honest
        if name == 'storm':
            require(attacker.is_alive() and counts[0], 'the storm has failed')
            attacker.kill()
            attacker.join()
        # A node publishes its figures periodically. Those of this round must not count for the next one.
        await asyncio.sleep(1)
        turns = await counters('turn_seconds_bucket') - turns
        longest = min(end for (node, end), count in turns.items() if node is leader and count == turns[leader, float('inf')])
        load = f'p99 {report["latency_us"]["p99"] / 1000:.1f} ms, {report["errors"]} errors, {counts[1]} silent connections'
        say(f'{name}: {load}, no turn over {1000 * longest:.1f} ms, {elections() - elected} elections')
