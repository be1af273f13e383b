//! Counts the instructions that scale costs (`--fleet`): many shards in one node, and many nodes in one cluster. These
//! counts are compared with fixed targets instead of the reference figures in `figures.txt`.
//!
//! The setup would take minutes under full instrumentation, so valgrind starts to count only when the program enables
//! it.

use crate::Result;
use crate::case::CostCase;
use crate::count::callgrind_total;
use crate::meter::{self, COUNTED, UNCOUNTED, UncountedIo};
use crate::subprocess::set_instrumentation;
use std::path::Path;
use std::process::Command;
use tidelog::LogOptions;
use tidelog::config::Config;
use tidelog::internal::{InboxReceiver, Options};
use tidelog_net::internal::NetTransport;
use tidelog_sim::World;
use tidelog_testing::internal::{SimNodes, net_options};
use tidelog_types::NodeId;
use tidelog_types::limits::NODES_MAX;

const SHARDS: u32 = 32;
/// The target for the instructions per record with [`SHARDS`] shards, as a multiple of the instructions with one shard.
const SHARDS_RATIO_MAX: f64 = 1.15;
/// The number of records that are submitted together.
const BATCH_RECORDS: u64 = 256;
/// The number of measured batches, across all shards.
const BATCHES: u64 = 512;

/// The target for the instructions that an idle shard executes per second.
const IDLE_INSTRUCTIONS_MAX: f64 = 20e6;
const SECOND_NS: u64 = 1_000_000_000;
/// The measured time of the idle cluster: four heartbeat intervals.
const IDLE_NS: u64 = SECOND_NS / 5;

/// The cluster sizes that are measured. The result is extrapolated to the largest supported cluster, which would take
/// half an hour to form under valgrind.
const IDLE_NODES: [f64; 2] = [16.0, 40.0];

/// Measures and prints both costs, and returns whether they meet their targets.
pub(crate) fn check(dir: &Path) -> Result<bool> {
    // Runs this program under callgrind. Counting toggles on entry to and exit from each of `marker_functions`.
    let count_instructions = |marker_functions: &[&str], arguments: &[&str]| {
        let mut valgrind = Command::new("valgrind");
        valgrind.args(["-q", "--tool=callgrind", "--instr-atstart=no"]);
        valgrind.args(marker_functions.iter().map(|name| format!("--toggle-collect={name}")));
        callgrind_total(&mut valgrind, arguments, dir).map(|instructions| instructions as f64)
    };
    let per_record = |shards: u32| {
        Ok(count_instructions(&[], &["shards", &shards.to_string()])? / (BATCHES * BATCH_RECORDS) as f64)
    };
    let one_shard: Result<f64> = per_record(1);
    let many_shards: Result<f64> = per_record(SHARDS);
    let one_shard = one_shard?;
    let many_shards = many_shards?;
    println!(
        "instructions for a record: {one_shard:.0} with 1 shard, {many_shards:.0} with {SHARDS}; ratio {:.2}, goal {SHARDS_RATIO_MAX}",
        many_shards / one_shard
    );
    let mut cost_by_cluster_size = Vec::new();
    for nodes in IDLE_NODES {
        let per_shard_per_second = count_instructions(&[COUNTED, UNCOUNTED], &["idle", &nodes.to_string()])?
            / nodes
            * (SECOND_NS / IDLE_NS) as f64;
        println!(
            "million instructions a second of an idle shard among {nodes} nodes: {:.1}",
            per_shard_per_second / 1e6
        );
        cost_by_cluster_size.push((nodes, per_shard_per_second));
    }
    let (small_nodes, small_cost) = cost_by_cluster_size[0];
    let (large_nodes, large_cost) = cost_by_cluster_size[1];
    let extrapolated = large_cost
        + (large_cost - small_cost) / (large_nodes - small_nodes) * (NODES_MAX as f64 - large_nodes);
    println!(
        "extrapolated to {NODES_MAX} nodes: {:.1}, goal {}",
        extrapolated / 1e6,
        IDLE_INSTRUCTIONS_MAX / 1e6
    );
    Ok(many_shards / one_shard <= SHARDS_RATIO_MAX && extrapolated <= IDLE_INSTRUCTIONS_MAX)
}

/// Appends equal batches to the shards of a real node, round-robin. The entire process is counted, including the timers
/// of idle shards.
pub(crate) fn run_shards(shards: u32) -> Result<()> {
    let dir = format!("shards-{shards}");
    let mut config = Config::single(&dir);
    let settings =
        [("io.backend", "blocking"), ("io.spin", "0s"), ("wal.segment_size", "64MiB"), ("wal.cache", "8MiB")];
    settings.iter().try_for_each(|(key, value)| config.set(key, value))?;
    config.set("node.shards", &shards.to_string())?;
    let engine = tidelog::open(config).wait()?;
    let log = engine.cluster().create_log("cost", LogOptions::until_trimmed().partitions(shards)).wait()?;
    // Under valgrind, a shard can take longer to start a new partition than it holds the appends to that partition.
    for partition in log.partitions() {
        engine.replica(partition.id()).wait_for_leader().wait()?;
    }
    let mut queue = engine.cluster().request_queue(BATCH_RECORDS as usize);
    let mut completions = Vec::new();
    let payload = bytes::Bytes::from_static(&[0; CostCase::SMALL]);
    let mut append_batches = |count: u64| {
        for partition in Vec::from_iter(log.partitions()).iter().cycle().take(count as usize) {
            (0..BATCH_RECORDS).try_for_each(|tag| queue.append(partition, tag, payload.clone()))?;
            while queue.in_flight() > 0 {
                queue.wait(None, &mut completions);
            }
            completions.drain(..).try_for_each(|completion| completion.outcome.map(drop))?;
        }
        Ok::<(), tidelog::Error>(())
    };
    // Warm up before the counting starts.
    append_batches(4 * u64::from(SHARDS))?;
    set_instrumentation("on");
    append_batches(BATCHES)?;
    set_instrumentation("off");
    engine.close().wait()?;
    Ok(std::fs::remove_dir_all(dir)?)
}

/// Forms a cluster of `node_count` nodes in the simulator, and lets it idle. Only the ticks of the nodes are counted.
pub(crate) fn run_idle(node_count: u64) {
    const SEED: u64 = 1;
    const PORT: u16 = 7100;
    let world = World::with_config(SEED, meter::fixed_latencies());
    let mut nodes = SimNodes::new(&world);
    let run_for = |nodes: &mut SimNodes, time_ns: u64| {
        let limit_ns = world.now() + time_ns;
        while nodes.step(limit_ns, &mut |_| None).expect("the nodes run without faults") {}
    };
    let members = Vec::from_iter((1..=node_count).map(|id| (NodeId(id), world.address(id, PORT).into())));
    // Any benchmark case gives suitable options. Its node id and its member list are replaced below.
    let addresses = [1, 2, 3].map(|id| world.address(id, PORT));
    let template = Options::from(&CostCase::all()[0].config(1, Path::new("/data/node"), &addresses));
    for (node, _) in &members {
        let options = Options { node: *node, nodes: members.clone(), ..template.clone() };
        let transport = Box::new(NetTransport::new(net_options(&options)));
        let io = Box::new(UncountedIo(world.boot(node.0)));
        let process = nodes.running.entry(node.0).or_default();
        process
            .open_shard(io, options, transport, InboxReceiver::detached(), tidelog::embedded::no_machines())
            .expect("the node opens in an empty directory");
    }
    // Let the cluster form, and check that it has.
    run_for(&mut nodes, 2 * SECOND_NS);
    for (id, process) in &nodes.running {
        assert!(process.node().shard().partition_map().is_some(), "node {id} has the partition map");
        assert_eq!(
            process.node().status().connected.len(),
            members.len() - 1,
            "node {id} is connected to all other nodes"
        );
    }
    meter::start();
    set_instrumentation("on");
    run_for(&mut nodes, IDLE_NS);
    set_instrumentation("off");
    // The process is about to exit, so dropping the nodes would only cost time.
    std::mem::forget(nodes);
}
