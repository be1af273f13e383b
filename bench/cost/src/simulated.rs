//! A cell in the simulated world. This is the process that valgrind watches.

use crate::cell::{CostCase, options};
use crate::load::{EmbeddedLoad, RemoteLoad, RemoteNodes};
use crate::meter::{self, UncountedIo};
use std::net::SocketAddr;
use std::path::Path;
use tidelog::EngineError;
use tidelog::internal::{Commands, Node, Options, Turn};
use tidelog_io::Wait;
use tidelog_net::internal::NetTransport;
use tidelog_sim::{SimIo, World, WorldConfig};
use tidelog_testing::internal::{BareClient, ShardIo, SimNodes, SimProcess, net_options};

const SEED: u64 = 1;
/// The client's machine. The nodes have the numbers from 1.
const CLIENT: u64 = 100;
/// A cluster has this time for its formation and its first segments, and again for the elections of the log.
const SET_UP_NS: u64 = 5_000_000_000;

/// The rounds of a steady count, and of its warm-up. Records of 1 KiB fill two segments in that many.
pub(crate) const STEADY_ROUNDS: u64 = 512;

/// The length of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunLength {
    /// A few rounds within one small segment, for valgrind.
    Short,
    /// Enough rounds for every queue to reach its size, with segments of the default size.
    Steady,
}

/// Runs the cell. Prints the allocations and the bytes to the disks, of all counted records together.
pub(crate) fn run(cell: CostCase, run: RunLength) {
    let world = World::with(SEED, steady());
    let addresses: Vec<SocketAddr> = (1..=cell.nodes).map(|id| world.address(id, 7100)).collect();
    let options = |id| {
        let mut config = cell.config(id, Path::new("/data/node"), &addresses);
        if run == RunLength::Short {
            return options(&config);
        }
        config.wal.segment_size = 64 << 20;
        Options::from(&config)
    };
    let mut round: Box<dyn FnMut(u64)> = if cell.nodes == 1 {
        let mut node = EmbeddedLoad::open(cell, UncountedIo(world.node(1)), options(1));
        Box::new(move |records| node.round(records))
    } else {
        let client = Box::new(world.node(CLIENT));
        let mut cluster = CountedNodes { world: world.clone(), nodes: SimNodes::new(&world) };
        for id in 1..=cell.nodes {
            let (io, options) = (Box::new(UncountedIo(world.node(id))), options(id));
            let transport = Box::new(NetTransport::new(net_options(&options)));
            let process: &mut SimProcess = cluster.nodes.running.entry(id).or_default();
            process
                .open_shard(io, options, transport, Commands::none(), cell.machines())
                .expect("the node opens in an empty directory");
        }
        // With slow disks, a thousand elections share few batches. That saves valgrind most of the set-up.
        (1..=cell.nodes).for_each(|id| world.slow_disk(id, if run == RunLength::Short { 25 } else { 1 }));
        let mut client = RemoteLoad::open(cell, client, addresses.clone(), &mut cluster);
        (1..=cell.nodes).for_each(|id| world.slow_disk(id, 1));
        let mut ids = (1..=cell.nodes).cycle();
        Box::new(move |records| match records {
            0 => cluster.turn(ids.next().expect("a cell has nodes")),
            _ => client.round(records, &mut cluster),
        })
    };
    cell.warm_up().for_each(&mut round);
    let mut counted = cell.rounds();
    if run == RunLength::Steady {
        counted = STEADY_ROUNDS;
        (0..STEADY_ROUNDS).for_each(|_| round(cell.writers));
        meter::count_segments();
    }
    meter::start();
    (0..counted).for_each(|_| round(cell.writers));
    println!("{} {}", meter::product_allocations(), meter::disk_bytes());
    // Dropping the world would only cost time.
    std::mem::forget(round);
}

/// The nodes of a cluster in their world.
struct CountedNodes {
    world: World,
    nodes: SimNodes,
}

impl CountedNodes {
    /// Gives a node a turn that it has not asked for.
    fn turn(&mut self, id: u64) {
        self.nodes
            .running
            .get_mut(&id)
            .expect("every node runs")
            .turn()
            .expect("the node runs without faults");
    }

    fn step(&mut self, limit_ns: u64, client: &mut BareClient) -> bool {
        self.nodes.step(limit_ns, &mut |_| client.turn(Wait::No)).expect("the nodes run without faults")
    }
}

impl RemoteNodes for CountedNodes {
    fn answer(&mut self, client: &mut BareClient) {
        self.world.wake(CLIENT);
        while client.core.in_flight() > 0 {
            assert!(self.step(u64::MAX, client), "the nodes have timers");
        }
    }

    fn settle(&mut self, client: &mut BareClient) {
        let limit_ns = self.world.now() + SET_UP_NS;
        while self.step(limit_ns, client) {}
    }
}

/// Fixed times and an even network, so that the seed has little influence on which events share a turn.
pub(crate) fn steady() -> WorldConfig {
    WorldConfig {
        read_ns: (80_000, 80_000),
        write_ns: (30_000, 30_000),
        sync_ns: (300_000, 300_000),
        name_ns: (20_000, 20_000),
        network_ns: (50_000, 50_000),
        uneven_network: false,
        poll_ns: (2_000, 2_000),
        ..WorldConfig::default()
    }
}

/// Only the turn of the node is counted, and nothing of the driver around it.
impl ShardIo for UncountedIo<SimIo> {
    fn turn(&mut self, node: &mut Node) -> Result<Turn, EngineError> {
        meter::product(|| node.turn(self, Wait::No))
    }
}
