"""The workloads of complete.py."""

import dataclasses

from systems import Cell

# A durable write of an emulated disk takes this long on average. One in `EMULATED_SLOW_ONE_IN` takes three times as long.
EMULATED_WRITE_US, EMULATED_SLOW_ONE_IN = 1000, 100


@dataclasses.dataclass(frozen=True)
class Workload(Cell):
    """Appends to three nodes. `writers` is the number of records in flight, and `partitions` is the number of logs."""

    # Whether the application packs several records into each append.
    packed: bool = False
    state_machine: bool = False
    # Whether each node has an emulated disk of its own.
    emulated_disks: bool = False
    # Whether the load runs for so long that the systems must reclaim space.
    steady: bool = False
    # The measured time of a turn, as a multiple of --seconds.
    length: float = 1
    # A profile with which Tidelog runs a second time.
    profile: str = ''

    def batch_records(self):
        """Returns the numbers of records in an append that are worth a trial."""
        if not self.packed:
            return [1]
        batches_per_log = (1, 2, 4, 8) if self.partitions == 1 else (1, 2, 4)
        return [records for count in batches_per_log if (records := self.writers // (self.partitions * count)) > 1]


def closed_loop(in_flight, payload, logs, **fields):
    # With many logs, some systems need a second for an append.
    return Workload('append', 3, in_flight, payload, logs, pipelined=in_flight > 1, **dict(length=2 if logs >= 1000 else 1) | fields)


def open_loop(rate, **fields):
    # The number of records in flight is no limit here. It only sizes the buffers of the clients.
    return Workload('append', 3, 256, 1024, rate=rate, length=4, **fields)


SIZES = {'2': (256, 1024, 1), '3': (4096, 128, 1), '4': (4096, 1024, 64), '5': (4096, 128, 1000)}
WORKLOADS = {
    '1': closed_loop(1, 1024, 1, profile='latency'),
    **{f'{number}-packed': closed_loop(*size, packed=True) for number, size in SIZES.items()},
    **{number: closed_loop(*size) for number, size in SIZES.items()},
    'state-machine': closed_loop(*SIZES['3'], state_machine=True),
    'latency': open_loop(2000),
    'steady': closed_loop(*SIZES['2'], packed=True, steady=True, length=48),
    'volumes': open_loop(5000, emulated_disks=True, profile='network-volume'),
}
