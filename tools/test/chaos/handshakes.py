"""The cost of a new connection for a node."""

from pathlib import Path

import tidelog
from rig import info, require


async def connections(rig, rounds=3, count=300):
    """Prints a node's CPU time per connection: accept, handshake, hello and close."""
    await rig.start(1, [1])
    node = await rig.leader()

    def cpu_ns():
        return sum(int(path.read_text().split()[0]) for path in Path(f'/proc/{node.process.pid}/task').glob('*/schedstat'))

    for _ in range(rounds):
        before = cpu_ns()
        for _ in range(count):
            require(connection := await tidelog.Connection.open(node.address, 5, rig.tls), 'a connection has failed')
            connection.close()
            await connection.task
        info(f'{(cpu_ns() - before) / 1e6 / count:.2f} ms for a connection')
