//! A cell in the simulated world. This is the process that valgrind watches.

use crate::cell::{Cell, options};
use crate::load::{Embedded, Remote, turn};
use crate::meter::{self, Uncounted};
use std::net::SocketAddr;
use std::path::Path;
use tidelog::internal::{Commands, Node, Options};
use tidelog::no_machines;
use tidelog_io::Wait;
use tidelog_net::internal::{NetOptions, NetTransport};
use tidelog_sim::{SimEvent, SimIo, World, WorldConfig};

const SEED: u64 = 1;
/// The client's machine. The nodes have the numbers from 1.
const CLIENT: u64 = 100;
/// A cluster has this time for its formation, its first segments and its elections.
const SET_UP_NS: u64 = 5_000_000_000;

/// The rounds of a steady count, and of its warm-up. Records of 1 KiB fill two segments in that many.
pub(crate) const STEADY_ROUNDS: u64 = 512;

/// The length of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Run {
    /// A few rounds within one small segment, for valgrind.
    Short,
    /// Enough rounds for every queue to reach its size, with segments of the default size.
    Steady,
}

/// Runs the cell. Prints the allocations and the bytes to the disks, of all counted records together.
pub(crate) fn run(cell: Cell, run: Run) {
    let world = World::with(SEED, steady());
    let addresses: Vec<SocketAddr> = (1..=cell.nodes).map(|id| world.address(id, 7100)).collect();
    let options = |id| {
        let mut config = cell.config(id, Path::new("/data/node"), &addresses);
        if run == Run::Short {
            return options(&config);
        }
        config.wal.segment_size = 64 << 20;
        Options::from(&config)
    };
    let mut round: Box<dyn FnMut(u64)> = if cell.nodes == 1 {
        let mut node = Embedded::open(cell, Uncounted(world.node(1)), options(1));
        Box::new(move |records| node.round(records))
    } else {
        let client = Remote::new(cell, world.node(CLIENT), addresses.clone());
        let mut cluster = Cluster::open(&world, (1..=cell.nodes).map(options), client, run);
        Box::new(move |records| cluster.round(records))
    };
    cell.warm_up().for_each(&mut round);
    let mut counted = cell.rounds();
    if run == Run::Steady {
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

/// Nodes on the product's transport, and a client.
struct Cluster {
    world: World,
    nodes: Vec<(Node, Uncounted<SimIo>)>,
    client: Remote<SimIo>,
}

impl Cluster {
    fn open(world: &World, nodes: impl Iterator<Item = Options>, client: Remote<SimIo>, run: Run) -> Cluster {
        let open = |options: Options| {
            let mut io = Uncounted(world.node(options.node.0));
            world.wake(options.node.0);
            let net = NetTransport::new(NetOptions::new(
                options.node,
                options.nodes.clone(),
                options.replication.heartbeat,
            ));
            let node = Node::open(&mut io, options, Box::new(net), Commands::none(), no_machines());
            (node.expect("the node opens in an empty directory"), io)
        };
        let mut cluster = Cluster { world: world.clone(), nodes: nodes.map(open).collect(), client };
        // With slow disks, a thousand elections share few batches. That saves valgrind most of the set-up.
        let ids = 1..=cluster.nodes.len() as u64;
        ids.clone().for_each(|id| world.slow_disk(id, if run == Run::Short { 25 } else { 1 }));
        while let Some(step) = world.step_until(SET_UP_NS) {
            cluster.take(step);
        }
        ids.for_each(|id| world.slow_disk(id, 1));
        cluster
    }

    fn round(&mut self, records: u64) {
        self.client.begin_round(records);
        self.world.wake(CLIENT);
        while self.client.is_waiting() {
            self.take(self.world.step().expect("the nodes have timers"));
        }
    }

    fn take(&mut self, step: SimEvent) {
        let SimEvent::Node(id) = step else {
            unreachable!("the world has no faults and no alarms: {step:?}")
        };
        let next = if id == CLIENT {
            self.client.turn(Wait::No)
        } else {
            let (node, io) = &mut self.nodes[id as usize - 1];
            Some(turn(node, io, Wait::No))
        };
        self.world.sleep_until(id, next);
    }
}
