//! A key-value store on three nodes. One of them loses its data directory and gets everything back: a snapshot
//! from another node, and the log behind it.
//!
//! `cargo run --release -p tidelog-net --example replicated_kv -- DIR [KEYS] [VALUE_BYTES] [RATE]`
//!
//! DIR may name three directories, separated by commas: nodes that share a disk slow each other down.
//!
//! The three nodes run in this process, which keeps the example short. With a RATE, the example keeps appending that
//! many records a second. It prints their latencies without a fault and while the lost node is replaced.

#![allow(clippy::disallowed_methods)] // a standalone program that measures time: nothing here is replayed

#[path = "../../engine/examples/kv/store.rs"]
mod store;

use std::collections::VecDeque;
use std::error::Error;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use store::{FILLING, Kv, measured, set, show};
use tidelog::config::Config;
use tidelog::{Engine, PartitionStatus, ReplicaRole};
use tidelog_client::wire::ClientRequest;
use tidelog_client::{Appended, Client, ClientOptions, Pending};
use tidelog_types::{NodeId, PartitionId};

const P: PartitionId = PartitionId(0);
const NODES: [u64; 3] = [1, 2, 3];
/// The time for the nodes to settle after a bulk load.
const SETTLES: Duration = Duration::from_secs(10);
/// The duration of a baseline latency measurement, which is long enough to include some new segments.
const USUAL: Duration = Duration::from_secs(20);
/// The interval between two polls of a node.
const LOOK: Duration = Duration::from_millis(20);

struct Node {
    engine: Engine,
    kv: Kv,
}

/// Starts a node of the cluster. One that `joins` has lost its data directory, and waits until it is admitted.
fn start(
    dir: &str,
    id: u64,
    addresses: &[SocketAddr],
    every: u64,
    joins: bool,
) -> Result<Node, Box<dyn Error>> {
    let mut builder = Config::builder("kv").node(id, data_dir(dir, id)).profile("laptop").profile("balanced");
    for (id, address) in NODES.into_iter().zip(addresses) {
        builder = builder.initial_member(id, *address);
    }
    let builder = builder.set("cluster.partitions", 1).set("cluster.replication", 3);
    // The example makes its own cluster. A service calls `tidelog::init` once instead.
    let builder = builder.set("node.create", true);
    // A node that lacks more than this gets a snapshot.
    let builder = builder.set("retention.follower_bytes", "1MiB");
    let mut config = builder.set("snapshot.every", format!("{every}MiB")).build()?;
    config.joins = joins;
    let kv = Kv::default();
    let own = kv.clone();
    let engine = tidelog_net::open_with(config, Box::new(move |_| Some(Box::new(own.clone()))))?;
    Ok(Node { engine, kv })
}

/// Returns the data directory of node `id`. `dirs` names one parent directory, or one for each node.
fn data_dir(dirs: &str, id: u64) -> PathBuf {
    let mut each = dirs.split(',');
    let dir = each.nth(id as usize - 1).or(dirs.split(',').next()).unwrap_or_default();
    Path::new(dir).join(format!("n{id}"))
}

impl Node {
    fn status(&self) -> Option<PartitionStatus> {
        self.engine.status().wait().ok()?.partitions.into_iter().next()
    }
}

/// Replaces the lost node with the one that waits at `address`. Returns whether the replacement is complete.
fn replace(client: &Client, node: u64, address: SocketAddr) -> bool {
    let admitted = client.request(ClientRequest::admit(NodeId(node), address, true)).wait().is_ok();
    admitted
        && client.consistent_core().progress(NodeId(node)).wait().is_ok_and(|progress| progress.lost == 0)
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let dir = args.next().ok_or("usage: replicated_kv DIR[,DIR,DIR] [KEYS] [VALUE_BYTES] [RATE]")?;
    let keys: u64 = args.next().map_or(Ok(50_000), |n| n.parse())?;
    let value_bytes: usize = args.next().map_or(Ok(100), |n| n.parse())?;
    let rate: u64 = args.next().map_or(Ok(0), |n| n.parse())?;

    // A snapshot holds the whole state: it is taken when the log has grown by an eighth of that.
    let bytes = keys * (8 + value_bytes as u64);
    let every = (bytes >> 23).max(1);
    let listeners: Vec<_> =
        NODES.map(|_| TcpListener::bind("127.0.0.1:0")).into_iter().collect::<Result<_, _>>()?;
    let addresses: Vec<_> = listeners.iter().map(TcpListener::local_addr).collect::<Result<_, _>>()?;
    drop(listeners);
    let mut nodes = Vec::new();
    for id in NODES {
        nodes.push(start(&dir, id, &addresses, every, false)?);
    }
    let client = Client::connect(ClientOptions::new(addresses.clone()).cluster("kv"))?;
    let log = client.partition_by_id(P);

    let began = Instant::now();
    let mut pending: VecDeque<Pending<Appended>> = VecDeque::new();
    for key in 0..keys {
        if pending.len() >= FILLING
            && let Some(oldest) = pending.pop_front()
        {
            oldest.wait()?;
        }
        pending.push_back(log.append(set(key, 0, value_bytes)));
    }
    for append in pending {
        append.wait()?;
    }
    println!("filled with {keys} keys of {value_bytes} bytes in {:.1} s", began.elapsed().as_secs_f64());
    let append = |sent: u64| {
        let append = log.append(set(sent.wrapping_mul(7919) % keys, sent, value_bytes));
        || append.wait().map(drop).map_err(io::Error::other)
    };
    if rate > 0 {
        // Snapshots of the bulk load are still being written.
        std::thread::sleep(SETTLES);
    }
    let measure = |name: &str| -> Result<f64, Box<dyn Error>> {
        if rate == 0 {
            return Ok(f64::NAN);
        }
        Ok(show(name, &measured(append, rate, |elapsed| elapsed < USUAL)?))
    };
    let quiet = measure("no fault")?;

    // A follower: node 3, or node 2 if node 3 leads.
    let leads = |node: &Node| node.status().is_some_and(|now| now.role == ReplicaRole::Leader);
    let leader = nodes.iter().position(leads).ok_or("no node leads")?;
    let lost = if leader == 2 { 1 } else { 2 };
    let id = NODES[lost];
    nodes[lost].engine.close()?;
    std::fs::remove_dir_all(data_dir(&dir, id))?;
    println!("node {id} has lost its data directory");
    // Now each append waits for both of the others.
    let away = measure("while it is away")?;

    let began = Instant::now();
    nodes[lost] = start(&dir, id, &addresses, every, true)?;
    let is_back = AtomicBool::new(false);
    let whole = std::thread::scope(|scope| {
        let back = scope.spawn(|| {
            while !replace(&client, id, addresses[lost]) {
                std::thread::sleep(LOOK);
            }
            is_back.store(true, Ordering::Relaxed);
            began.elapsed()
        });
        let sent = scope.spawn(|| {
            let is_there = |now: PartitionStatus| {
                now.snapshot.0 > 0
                    || now.receives_snapshot.is_some_and(|of| of.bytes > 0 && of.received_bytes == of.bytes)
            };
            // A short log is sent without a snapshot.
            while !is_back.load(Ordering::Relaxed) && !nodes[lost].status().is_some_and(is_there) {
                std::thread::sleep(LOOK);
            }
            println!("the state has arrived after {:.1} s", began.elapsed().as_secs_f64());
        });
        if rate > 0 {
            let compare = |name: &str, times: &[Duration]| {
                let meanwhile = show(name, times);
                println!(
                    "  p99: {:.2} x without a fault, {:.2} x while it is away",
                    meanwhile / quiet,
                    meanwhile / away
                );
            };
            let mut times = measured(append, rate, |_| !sent.is_finished())?;
            compare("while the snapshot is sent", &times);
            times.extend(measured(append, rate, |_| !back.is_finished())?);
            times.sort_unstable();
            compare("in the whole replacement", &times);
        }
        back.join().map_err(|_| io::Error::other("the thread that replaces the node panicked"))
    })?;
    let (megabytes, seconds) = (bytes as f64 / 1e6, whole.as_secs_f64());
    println!(
        "node {id} votes again after {seconds:.1} s: a state of {megabytes:.0} MB, {:.0} MB/s",
        megabytes / seconds
    );

    // The leader answers an append with the result of `apply`.
    log.append(set(0, 41, value_bytes)).wait()?;
    let done = log.append(set(0, 42, value_bytes)).wait()?;
    let replaced = u64::from_le_bytes(done.result.as_deref().ok_or("no result")?.try_into()?);
    println!("entry {} has replaced the value of round {replaced}", done.index);
    assert_eq!(replaced, 41);
    let last = done.index;
    while !nodes.iter().all(|node| node.status().is_some_and(|now| now.applied >= Some(last))) {
        std::thread::sleep(LOOK);
    }
    let states: Vec<_> = nodes.iter().map(|node| node.kv.state()).collect();
    for (id, (count, hash, restored, applied)) in NODES.iter().zip(&states) {
        println!(
            "node {id}: {count} keys, hash {hash:08x}; {restored} restored, {applied} entries applied since"
        );
    }
    assert!(states.iter().all(|state| (state.0, state.1) == (states[0].0, states[0].1)), "all are the same");
    drop((log, client));
    nodes.iter().try_for_each(|node| node.engine.close())?;
    Ok(())
}
