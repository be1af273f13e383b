//! Runs a benchmark case in the simulator, whose `World` provides disks, a network and clocks. This is the process that
//! valgrind profiles.
//!
//! The load runs in rounds, in each of which every writer appends one record. A *tick* is one iteration of a node's
//! event loop.

use crate::case::{CostCase, Scenario, options};
use crate::client::ClientLoad;
use crate::load::{EmbeddedLoad, RemoteLoad, RemoteNodes};
use crate::meter::{self, UncountedIo, fixed_latencies};
use crate::tails::Tails;
use std::net::SocketAddr;
use std::path::Path;
use tidelog::internal::{InboxReceiver, Options};
use tidelog_io::Wait;
use tidelog_net::internal::NetTransport;
use tidelog_sim::World;
use tidelog_testing::internal::{BareClient, ShardIo, SimNodes, SimProcess, net_options};

const SEED: u64 = 1;
/// The port of every node. Each node has its own simulated host.
const PORT: u16 = 7100;
/// The id of the client's simulated host. The nodes are numbered from 1.
pub(crate) const CLIENT: u64 = 100;
const SECOND_NS: u64 = 1_000_000_000;
/// The time that a cluster gets to form and create its first segments, and again to elect the leaders of the log.
pub(crate) const SETUP_NS: u64 = 5 * SECOND_NS;

/// The number of rounds in a steady-state measurement, and in its warm-up. Records of 1 KiB fill two segments in that
/// many rounds.
pub(crate) const STEADY_ROUNDS: u64 = 512;

/// The length of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunLength {
    /// A few rounds within one small segment, for valgrind.
    Short,
    /// Enough rounds for every queue to reach its steady-state size, with segments of the default size.
    Steady,
}

/// Runs the case, and prints the total allocations and the total bytes written to disk for all measured records.
pub(crate) fn run(case: CostCase, length: RunLength) {
    let world = World::with_config(SEED, fixed_latencies());
    let addresses: Vec<SocketAddr> = (1..=case.nodes).map(|id| world.address(id, PORT)).collect();
    let node_options = |id| {
        let mut config = case.config(id, Path::new("/data/node"), &addresses);
        if length == RunLength::Short {
            return options(&config);
        }
        config.wal.segment_size = 64 << 20;
        Options::from(&config)
    };
    let open_nodes = |boot: &dyn Fn(u64) -> Box<dyn ShardIo>| {
        let mut nodes = SimNodes::new(&world);
        for id in 1..=case.nodes {
            let (io, options) = (boot(id), node_options(id));
            let transport = Box::new(NetTransport::new(net_options(&options)));
            let process: &mut SimProcess = nodes.running.entry(id).or_default();
            process
                .open_shard(io, options, transport, InboxReceiver::detached(), case.state_machines())
                .expect("the node opens in an empty directory");
        }
        nodes
    };
    // Runs one round with the given number of records. `CostCase` defines a round of 0 records.
    let mut round: Box<dyn FnMut(u64)> = if let Scenario::Client { shares_writer } = case.scenario {
        // A node whose backend is not an `UncountedIo` ticks outside `measure`, so none of its work is counted.
        let nodes = open_nodes(&|id| Box::new(world.boot(id)));
        let mut client = ClientLoad::open(case, &world, nodes, addresses.clone());
        if shares_writer {
            client.share_writer(case.writers);
        }
        Box::new(move |records| client.round(records))
    } else if case.nodes == 1 {
        let mut node = EmbeddedLoad::open(case, UncountedIo(world.boot(1)), node_options(1));
        Box::new(move |records| node.round(records))
    } else {
        let client_io = Box::new(world.boot(CLIENT));
        let nodes = open_nodes(&|id| Box::new(UncountedIo(world.boot(id))));
        let mut cluster = CountedNodes { world: world.clone(), nodes };
        // Slow the disks down during the setup. The elections of a thousand partitions then share a few WAL batches,
        // which saves most of the setup time under valgrind. A factor of 1 is the normal speed.
        let slowdown_factor = if length == RunLength::Short { 25 } else { 1 };
        (1..=case.nodes).for_each(|id| world.slow_disk(id, slowdown_factor));
        let client = RemoteLoad::open(case, client_io, addresses.clone(), &mut cluster);
        (1..=case.nodes).for_each(|id| world.slow_disk(id, 1));
        cluster_rounds(case, cluster, client)
    };
    case.warm_up().for_each(&mut round);
    let mut measured_rounds = case.rounds();
    if length == RunLength::Steady {
        measured_rounds = STEADY_ROUNDS;
        (0..STEADY_ROUNDS).for_each(|_| round(case.writers));
        meter::allow_new_segments();
    }
    meter::start();
    (0..measured_rounds).for_each(|_| round(case.writers));
    println!("{} {}", meter::counted_allocations(), meter::disk_bytes());
    // The process is about to exit, so dropping the nodes, which `round` owns, would only cost time.
    std::mem::forget(round);
}

/// Returns the function that runs one round of a case in which the nodes of a cluster are counted.
fn cluster_rounds(case: CostCase, mut cluster: CountedNodes, mut load: RemoteLoad) -> Box<dyn FnMut(u64)> {
    if let Scenario::Tails { at_follower } = case.scenario {
        let mut tails = Tails::open(at_follower, &mut load, &mut cluster);
        return Box::new(move |_| tails.round(&mut load, &mut cluster));
    }
    let mut idle_tick_nodes = (1..=case.nodes).cycle();
    Box::new(move |records| match (records, case.scenario) {
        (0, Scenario::IdleRetention) => cluster.run_for(SECOND_NS, &mut load.client),
        (0, _) => cluster.tick(idle_tick_nodes.next().expect("a case has nodes")),
        _ => drop(load.round(records, &mut cluster)),
    })
}

/// The nodes of a simulated cluster.
pub(crate) struct CountedNodes {
    world: World,
    nodes: SimNodes,
}

impl CountedNodes {
    /// Ticks a node although it has no work.
    fn tick(&mut self, id: u64) {
        self.nodes
            .running
            .get_mut(&id)
            .expect("every node runs")
            .tick()
            .expect("the node runs without faults");
    }

    /// Lets the client send its queued requests, and runs the simulation for `time_ns`.
    pub(crate) fn run_for(&mut self, time_ns: u64, client: &mut BareClient) {
        self.world.wake(CLIENT);
        let limit_ns = self.world.now() + time_ns;
        while self.step(limit_ns, client) {}
    }

    /// Runs the next tick of a node or of the client. Returns `false` if the simulated time reached `limit_ns` instead.
    fn step(&mut self, limit_ns: u64, client: &mut BareClient) -> bool {
        self.nodes.step(limit_ns, &mut |_| client.tick(Wait::No)).expect("the nodes run without faults")
    }
}

impl RemoteNodes for CountedNodes {
    fn complete_requests(&mut self, client: &mut BareClient) {
        self.world.wake(CLIENT);
        while client.in_flight() > 0 {
            assert!(
                self.step(u64::MAX, client),
                "the simulation always has a next event, because the nodes have timers"
            );
        }
    }

    fn wait_for_elections(&mut self, client: &mut BareClient) {
        let limit_ns = self.world.now() + SETUP_NS;
        while self.step(limit_ns, client) {}
    }
}
