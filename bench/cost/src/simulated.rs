//! A cell in the simulated world. This is the process that valgrind watches.

use crate::cell::{CostCase, options};
use crate::load::{EmbeddedLoad, RemoteLoad};
use crate::meter::{self, UncountedIo};
use std::net::SocketAddr;
use std::path::Path;
use tidelog::EngineError;
use tidelog::internal::{Node, Options, Turn};
use tidelog_io::Wait;
use tidelog_sim::{SimIo, World, WorldConfig};
use tidelog_testing::internal::{ShardIo, SimNodes, SimProcess, net_options};

const SEED: u64 = 1;
/// The client's machine. The nodes have the numbers from 1.
const CLIENT: u64 = 100;
/// A cluster has this time for its formation, its first segments and its elections.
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
        let mut client = RemoteLoad::new(cell, Box::new(world.node(CLIENT)), addresses.clone());
        let mut nodes = SimNodes::new(&world);
        for id in 1..=cell.nodes {
            let (io, options) = (Box::new(UncountedIo(world.node(id))), options(id));
            let process = SimProcess::server(io, options.clone(), net_options(&options));
            nodes.running.insert(id, process.expect("the node opens in an empty directory"));
        }
        let mut step = move |limit_ns, client: &mut RemoteLoad| {
            nodes.step(limit_ns, &mut |_| client.turn(Wait::No)).expect("the nodes run without faults")
        };
        // With slow disks, a thousand elections share few batches. That saves valgrind most of the set-up.
        (1..=cell.nodes).for_each(|id| world.slow_disk(id, if run == RunLength::Short { 25 } else { 1 }));
        while step(SET_UP_NS, &mut client) {}
        (1..=cell.nodes).for_each(|id| world.slow_disk(id, 1));
        Box::new(move |records| {
            client.begin_round(records);
            world.wake(CLIENT);
            while client.is_waiting() {
                assert!(step(u64::MAX, &mut client), "the nodes have timers");
            }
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

/// Fixed times and an even network, so that the seed has little influence on which events share a turn.
fn steady() -> WorldConfig {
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
