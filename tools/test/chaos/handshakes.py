"""The cost of a new connection for a node."""

from pathlib import Path
import tidelog
from rig import require, say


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
