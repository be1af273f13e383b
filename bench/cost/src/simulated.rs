//! Runs a benchmark case in the simulator, whose `World` provides disks, a network and clocks. This is the process that
//! valgrind profiles.
//!
//! The load runs in rounds, in each of which every writer appends one record.

use crate::case::{CostCase, Scenario, options};
use crate::client::ClientLoad;
use crate::counted_nodes::{CLIENT, CountedNodes, SECOND_NS};
use crate::load::{EmbeddedLoad, RemoteLoad};
use crate::meter::{self, UncountedIo, fixed_latencies};
use crate::tails::Tails;
use std::net::SocketAddr;
use std::path::Path;
use tidelog::internal::{InboxReceiver, Options};
use tidelog_net::internal::NetTransport;
use tidelog_sim::World;
use tidelog_testing::internal::{ShardIo, SimNodes, SimProcess, net_options};

const SEED: u64 = 1;
/// The port of every node. Each node has its own simulated host.
const PORT: u16 = 7100;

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
            let io = boot(id);
            let options = node_options(id);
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
        let mut cluster = CountedNodes::new(world.clone(), nodes);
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
