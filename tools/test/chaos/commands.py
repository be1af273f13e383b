"""Scenarios whose clients are the commands `append`, `read` and `tail`."""

import asyncio
import contextlib
import functools
import itertools
import signal
from typing import Literal

import tidelog
from clients import Clients
from rig import PORT, info, require, until
from tidelog import Record, now

GAP_MAX, PROXY_PORT = 2, 7900


async def replace(rig, rounds=1, rate=1000):
    """Each node in turn loses its directory and is replaced. The command, the new node and the leader are killed meanwhile.

    No gap between acknowledgements may exceed 2 s."""

    async def interrupted(node):
        for kills in itertools.count():
            victim = rig.random.choice(['command', 'node', 'nobody']) if kills < 8 else 'nobody'
            request = rig.spawn(rig.commands.run_admin('replace in place', node=node.id, seconds=40))
            await asyncio.wait([request], timeout=None if victim == 'nobody' else rig.random.choice([0.02, 0.1, 0.3, 1, 2]))
            if request.done():
                code, _, err = request.result()
                if code == 0:
                    return
                require(tidelog.REPEAT in err, 'a replacement has failed', node.id, err)
                continue
            rig.counts[f'{victim} killed'] += 1
            if victim == 'node':
                await node.end()
                node.start()
            request.cancel()

    await rig.start()
    clients, stopped = Clients(rig, sizes=(240,)), asyncio.Event()
    stream = rig.spawn(clients.stream(rate, stopped))
    await clients.progress(2 * rate)
    begun = now()
    for node in [*rig.nodes.values()] * rounds:
        await node.wipe()
        node.start()
        await interrupted(node)
        await node.ready()
        node.seeds, leader = [], await rig.leader()
        await leader.end()
        leader.start()
        await leader.ready()
        await rig.leader()
    stopped.set()
    await stream
    gap = clients.longest_gap(begun, now())
    await clients.finish()
    for id in rig.nodes:
        read = await rig.commands.read(node=id)
        require(read and [record[:3] for record in read[0]] == clients.ledger.records(0), '`read` does not print the log', id)
    info(f'longest gap {gap:.2f} s')
    require(gap <= GAP_MAX, 'too long without an acknowledgement')


async def tails(rig, failovers=4):
    """Two writers increment a counter with --expect, and five tails follow, while leaders are killed, paused and replaced.

    No update may be lost. Each tail must print exactly the log, and report once that it has caught up."""
    await rig.start()
    await rig.leader()
    responses, acked, stopped = {}, [], False

    async def writer(name):
        end = newest = 0
        while not stopped:
            # Both writers wake at the same moments, so that they often expect the same end.
            await asyncio.sleep(-now() % 0.1)
            if read := await rig.commands.read(end + 1):
                records, end = read
                newest = int(records[-1].payload.split()[0]) if records else newest
                payload = f'{newest + 1} by {name} after {len(responses)} attempts'.encode()
                (responses[payload],) = await rig.commands.append([payload], expect=end) or [tidelog.UNKNOWN]
                acked.extend([name] * (responses[payload].code == 'acked'))

    async def follow(node, lines):
        async for line in (await rig.commands.tail(node=node)).stdout:
            lines.append(tidelog.parse_line(line))
        require(False, 'a tail has ended', node)

    async def progress():
        """Waits for more acknowledgements than can have been in flight, which proves that another node leads."""
        target = len(acked) + 2
        await until('acknowledgements', lambda: len(acked) > target)

    outputs = [(node, []) for node in (*rig.nodes, None, None)]
    for output in outputs:
        rig.spawn(follow(*output))
    writers, faults = [rig.spawn(writer(name)) for name in 'AB'], rig.random.choices(['kill', 'stop'], [3, 1], k=failovers)
    faults.insert(failovers // 2, 'replace')
    for fault in faults:
        leader = await rig.leader()
        await asyncio.sleep(rig.random.uniform(0.2, 1))
        rig.counts[fault] += 1
        if fault == 'replace':
            await rig.replace(leader)
        elif fault == 'stop':
            leader.send(signal.SIGSTOP)
            await progress()
            leader.send(signal.SIGCONT)
        else:
            await leader.end()
            await progress()
            leader.start()
            await leader.ready()
    await progress()
    stopped = True
    await asyncio.gather(*writers)
    require(read := await rig.commands.read(), 'the log cannot be read')
    log, ordinals = read[0], {record.payload: record.ordinal for record in read[0]}
    rig.counts.update(f'append {outcome.code}' for outcome in responses.values())
    for count, record in enumerate(log, 1):
        require(int(record.payload.split()[0]) == count, 'an update was lost', count, record)
    for payload, outcome in responses.items():
        require(outcome.code == 'unknown' or ordinals.get(payload) == outcome.ordinal, 'a writer was misinformed', payload, ordinals.get(payload), outcome)
    conflicts = [outcome for outcome in responses.values() if outcome.code != 'unknown' and outcome.conflict]
    require(conflicts and len(set(acked)) == 2, 'the writers did not compete, so the run proves nothing')
    for node, lines in outputs:
        await until(f'the tail on node {node} to reach the end', lambda: log[-1] in lines)
        require([line for line in lines if isinstance(line, Record)] == log, 'a tail differs from the log', node)
        events = [line['event'] for line in lines if not isinstance(line, Record)]
        require(events == ['caught_up'], 'a tail must say once that it has caught up, and nothing else', node, events)


async def proxy(rig, mode: Literal['drop', 'reset', 'delay', 'mix'] = 'mix', records=100, session=False):
    """A proxy between `append` and the nodes drops every third response, resets connections or delays frames.

    With --session, the command is retried from the first record that was not acknowledged."""
    await rig.start()
    await rig.leader()
    clients, responses = Clients(rig), itertools.count(1)

    def rename(data):
        return data.replace(b':%d' % PORT, b':%d' % PROXY_PORT)

    def inject(fault, condition):
        rig.counts[fault] += (happened := mode in (fault, 'mix') and condition)
        return happened

    async def relay(address, from_client, to_client):
        from_node, to_node = await asyncio.open_connection(*address.split(':'))

        def write(target, data, risk):
            reset = inject('reset', rig.random.random() < risk)
            target.write(data[: rig.random.randrange(len(data))] if reset else data)
            if reset:
                to_client.transport.abort()
                to_node.transport.abort()

        async def requests():
            with contextlib.closing(to_node), contextlib.suppress(OSError):
                while (data := await from_client.read(65536)) and not to_node.is_closing():
                    write(to_node, data, 0.03)

        rig.spawn(requests())
        with contextlib.closing(to_client), contextlib.suppress(OSError, EOFError):
            while not to_client.is_closing():
                data, has_responses = tidelog.relay_frame(*await tidelog.read_frame(from_node), rename, lambda: not inject('drop', next(responses) % 3 == 0))
                if data and inject('delay', mode == 'delay' or rig.random.random() < 0.02):
                    await asyncio.sleep(2)
                write(to_client, data, 0.05 * has_responses)

    proxies = [rename(address.encode()).decode() for address in rig.addresses()]
    for address, proxy_address in zip(rig.addresses(), proxies):
        await asyncio.start_server(functools.partial(relay, address), *proxy_address.split(':'))
    payloads, outcomes, first = [clients.payload() for _ in range(records)], {}, 1
    for _ in range(13):
        async with asyncio.timeout(240):
            outcome = await tidelog.Commands(lambda: proxies).append(payloads[first - 1 :], 3, 32, sequence=first if session else None)
        outcomes |= {each.sequence: each for each in outcome}
        first = next((number for number in range(1, records + 1) if outcomes.get(number, tidelog.UNKNOWN).code != 'acked'), None)
        if not session or not first:
            break
    for number, outcome in outcomes.items():
        clients.record_outcome(0, payloads[number - 1], outcome)
    await clients.finish()
