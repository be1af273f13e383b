//! The cost of size: many shards in one node, and many nodes in one cluster. The counts are judged by goals, not by figures.
//!
//! Valgrind would take minutes for the set-up, so it begins to count only when the program tells it to.

use crate::Result;
use crate::cell::CostCase;
use crate::count::callgrind_total;
use crate::meter::{self, COUNTED, UNCOUNTED, UncountedIo};
use std::path::Path;
use std::process::{Command, Stdio};
use tidelog::config::Config;
use tidelog::internal::{Commands, Options};
use tidelog::{Engine, LogOptions};
use tidelog_net::internal::NetTransport;
use tidelog_sim::World;
use tidelog_testing::internal::{SimNodes, net_options};
use tidelog_types::NodeId;
use tidelog_types::limits::NODES_MAX;

const SHARDS: u32 = 32;
/// The goal for the instructions of a record with [`SHARDS`] shards, as a multiple of those with one.
const SHARDS_RATIO_MAX: f64 = 1.15;
/// The records of a batch, and the counted batches of all shards together.
const BATCH_RECORDS: u64 = 256;
const BATCHES: u64 = 512;

/// The goal for the instructions that an idle shard takes in a second.
const IDLE_MAX: f64 = 20e6;
const SECOND_NS: u64 = 1_000_000_000;
/// The counted time of the idle cluster: four heartbeats.
const IDLE_NS: u64 = SECOND_NS / 5;

/// The clusters that are counted. Valgrind would need half an hour to form the largest one.
const IDLE_NODES: [f64; 2] = [16.0, 40.0];

/// Counts both, prints them, and returns whether they meet their goals.
pub(crate) fn check(dir: &Path) -> Result<bool> {
    let count = |toggles: &[&str], arguments: &[&str]| {
        let mut valgrind = Command::new("valgrind");
        valgrind.args(["-q", "--tool=callgrind", "--instr-atstart=no"]);
        valgrind.args(toggles.iter().map(|name| format!("--toggle-collect={name}")));
        callgrind_total(&mut valgrind, arguments, dir).map(|instructions| instructions as f64)
    };
    let of_record =
        |shards: u32| Ok(count(&[], &["shards", &shards.to_string()])? / (BATCHES * BATCH_RECORDS) as f64);
    let (one, many): (Result<f64>, Result<f64>) = (of_record(1), of_record(SHARDS));
    let (one, many) = (one?, many?);
    println!(
        "instructions for a record: {one:.0} with 1 shard, {many:.0} with {SHARDS}; ratio {:.2}, goal {SHARDS_RATIO_MAX}",
        many / one
    );
    let mut points = Vec::new();
    for nodes in IDLE_NODES {
        let each = count(&[COUNTED, UNCOUNTED], &["idle", &nodes.to_string()])? / nodes
            * (SECOND_NS / IDLE_NS) as f64;
        println!("million instructions a second of an idle shard among {nodes} nodes: {:.1}", each / 1e6);
        points.push((nodes, each));
    }
    let ((few, cheap), (more, costly)) = (points[0], points[1]);
    let idle = costly + (costly - cheap) / (more - few) * (NODES_MAX as f64 - more);
    println!("extrapolated to {NODES_MAX} nodes: {:.1}, goal {}", idle / 1e6, IDLE_MAX / 1e6);
    Ok(many / one <= SHARDS_RATIO_MAX && idle <= IDLE_MAX)
}

/// Switches the count of the valgrind that runs this process. Valgrind looks for such orders only while the process runs.
fn instrumentation(state: &str) {
    let mut vgdb = Command::new("vgdb");
    vgdb.args([&format!("--pid={}", std::process::id()), "instrumentation", state]).stderr(Stdio::null());
    let mut vgdb = vgdb.spawn().expect("vgdb comes with valgrind");
    while vgdb.try_wait().expect("vgdb is a child").is_none() {
        (0..10_000).for_each(|step| _ = std::hint::black_box(step));
    }
}

/// Appends equal batches to each shard of a real node in turn. The whole process counts, with the timers of idle shards.
pub(crate) fn run_shards(shards: u32) -> Result<()> {
    let dir = format!("shards-{shards}");
    let mut config = Config::single(&dir);
    let keys =
        [("io.backend", "blocking"), ("io.spin", "0s"), ("wal.segment_size", "64MiB"), ("wal.cache", "8MiB")];
    keys.iter().try_for_each(|(key, value)| config.set(key, value))?;
    config.set("node.shards", &shards.to_string())?;
    let engine = Engine::open(config)?;
    let log = engine.cluster().create_log("cost", LogOptions::until_trimmed().partitions(shards)).wait()?;
    let (mut queue, mut done) = (engine.cluster().request_queue(BATCH_RECORDS as usize), Vec::new());
    let payload = bytes::Bytes::from_static(&[0; CostCase::SMALL]);
    let mut batches = |count: u64| {
        for partition in Vec::from_iter(log.partitions()).iter().cycle().take(count as usize) {
            (0..BATCH_RECORDS).try_for_each(|tag| queue.append(partition, tag, payload.clone()))?;
            while queue.in_flight() > 0 {
                queue.wait(None, &mut done);
            }
            done.drain(..).try_for_each(|done| done.outcome.map(drop))?;
        }
        Ok::<(), tidelog::Error>(())
    };
    batches(4 * u64::from(SHARDS))?;
    instrumentation("on");
    batches(BATCHES)?;
    instrumentation("off");
    engine.close()?;
    Ok(std::fs::remove_dir_all(dir)?)
}

/// Forms a cluster in the simulated world, and lets it idle. Only the turns of the nodes count.
pub(crate) fn run_idle(count: u64) {
    let world = World::with(1, crate::simulated::steady());
    let mut nodes = SimNodes::new(&world);
    let pass = |nodes: &mut SimNodes, time_ns: u64| {
        let limit_ns = world.now() + time_ns;
        while nodes.step(limit_ns, &mut |_| None).expect("the nodes run without faults") {}
    };
    let all = Vec::from_iter((1..=count).map(|id| (NodeId(id), world.address(id, 7100).into())));
    let three = [1, 2, 3].map(|id| world.address(id, 7100));
    let usual = Options::from(&CostCase::all()[0].config(1, Path::new("/data/node"), &three));
    for (node, _) in &all {
        let options = Options { node: *node, nodes: all.clone(), ..usual.clone() };
        let transport = Box::new(NetTransport::new(net_options(&options)));
        let (io, process) =
            (Box::new(UncountedIo(world.node(node.0))), nodes.running.entry(node.0).or_default());
        process
            .open_shard(io, options, transport, Commands::none(), tidelog::embedded::no_machines())
            .expect("the node opens in an empty directory");
    }
    pass(&mut nodes, 2 * SECOND_NS);
    for (id, process) in &nodes.running {
        assert!(process.node().shard().partition_map().is_some(), "node {id} has the core");
        assert_eq!(process.node().status().connected.len(), all.len() - 1, "the channels of node {id}");
    }
    meter::start();
    instrumentation("on");
    pass(&mut nodes, IDLE_NS);
    instrumentation("off");
    // Dropping the world would only cost time.
    std::mem::forget(nodes);
}
