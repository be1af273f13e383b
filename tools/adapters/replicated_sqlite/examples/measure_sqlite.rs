//! Measures the replicated database on three nodes in this process. Arguments: DIRECTORY [MEBIBYTES of the large state].
#![allow(clippy::disallowed_methods)] // it measures real time

use replicated_sqlite::Database;
use std::collections::VecDeque;
use std::io::{self, Read};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tidelog_net::client::{Admin, Client, ClientOptions};
use tidelog_net::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine, Stored};
use tidelog_net::{Engine, Level, NodeId, Partition, PartitionId, config::Config};

const P: PartitionId = PartitionId(0);
const WRITERS: usize = 64;
const ROUND: Duration = Duration::from_secs(2);
const TABLE: &str = "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, value)";

/// The milliseconds that each call of `apply` waits. The batches and entries that all nodes have applied.
static DELAY_MS: AtomicU64 = AtomicU64::new(0);
static APPLIED: [AtomicU64; 2] = [AtomicU64::new(0), AtomicU64::new(0)];

struct Delayed(Database);

impl StateMachine for Delayed {
    fn open(&mut self) -> state_machine::Result<Stored> {
        self.0.open()
    }
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        std::thread::sleep(Duration::from_millis(DELAY_MS.load(Relaxed)));
        APPLIED
            .iter()
            .zip([1, batch.len()])
            .for_each(|(count, more)| _ = count.fetch_add(more as u64, Relaxed));
        self.0.apply(batch, results)
    }
    fn flush(&mut self) -> state_machine::Result<()> {
        self.0.flush()
    }
    fn snapshot(&mut self) -> io::Result<Snapshot> {
        self.0.snapshot()
    }
    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> state_machine::Result<()> {
        self.0.install(at, snapshot)
    }
    fn query(&self, sql: &[u8], answer: &mut Vec<u8>) -> bool {
        self.0.query(sql, answer)
    }
}

struct Cluster {
    dir: PathBuf,
    addresses: Vec<SocketAddr>,
    nodes: Vec<Engine>,
}

impl Cluster {
    /// Partition 0 has the database, and partition 1 no state machine.
    fn start(&self, at: usize, joins: bool) -> Engine {
        let dir = self.dir.join(at.to_string());
        let builder =
            Config::builder("measure").node(at as u64 + 1, dir.join("log")).set("node.create", true);
        let builder =
            (1..).zip(&self.addresses).fold(builder, |it, (id, address)| it.initial_member(id, *address));
        let builder = builder.set("retention.follower_bytes", "0B").set("replication.balance_after", "0s");
        let mut config = builder.set("cluster.partitions", 2).set("node.shards", 1).build().unwrap();
        config.joins = joins;
        let machine = move |name: &tidelog_net::embedded::PartitionName| {
            (name.id == P).then(|| Delayed(Database::new(&dir.join("state"))))
        };
        tidelog_net::open_with(config, tidelog_net::machines(machine)).unwrap()
    }

    /// The handle of a partition on node 1, which then leads it.
    fn led(&self, id: PartitionId) -> Partition {
        while self.nodes[0].replica(id).wait_for_leader().wait().unwrap() != NodeId(1) {
            drop(self.nodes[0].partition_by_id(id).transfer_leadership(Some(NodeId(1))).wait());
        }
        self.nodes[0].partition_by_id(id)
    }

    /// Replaces node 3. Returns the seconds until it answers a query.
    fn replace(&mut self) -> f64 {
        self.nodes.pop().unwrap().close().unwrap();
        std::fs::remove_dir_all(self.dir.join("2")).unwrap();
        self.nodes.push(self.start(2, true));
        let (began, client) =
            (Instant::now(), Client::connect(ClientOptions::new(self.addresses[..2].to_vec())).unwrap());
        Admin::new(client).replace(NodeId(3), self.addresses[2].into()).wait().unwrap();
        while self.nodes[2].replica(P).query("SELECT 1", Level::Linearizable).wait().is_err() {}
        began.elapsed().as_secs_f64()
    }
}

fn statement(number: usize) -> String {
    format!("REPLACE INTO t VALUES ({}, '{number:>100}')", number * 7919 % 100_000)
}

/// Keeps `writers` statements in flight while `goes_on`. Returns their sorted latencies.
fn write(log: &Partition, writers: usize, goes_on: impl Fn(Duration) -> bool) -> Vec<Duration> {
    let (began, mut in_flight, mut latencies) = (Instant::now(), VecDeque::new(), Vec::new());
    for number in (0..).take_while(|_| goes_on(began.elapsed())) {
        in_flight.push_back((Instant::now(), log.append(statement(number))));
        if in_flight.len() == writers {
            let (sent, append) = in_flight.pop_front().unwrap();
            latencies.extend(append.wait().ok().map(|_| sent.elapsed()));
        }
    }
    latencies.sort();
    latencies
}

fn p99(latencies: &[Duration]) -> f64 {
    latencies[latencies.len() * 99 / 100].as_secs_f64()
}

/// Statements a second of each of three SQLites that run at once, with a full sync for each `batch`.
fn standalone(dir: &Path, batch: usize) -> f64 {
    let one = |name: usize| {
        let db = rusqlite::Connection::open(dir.join(format!("alone-{name}"))).unwrap();
        db.execute_batch(&format!("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; {TABLE}")).unwrap();
        let (began, mut done) = (Instant::now(), 0);
        while began.elapsed() < ROUND {
            let transaction = db.unchecked_transaction().unwrap();
            (done..done + batch).for_each(|number| _ = db.execute(&statement(number), []).unwrap());
            transaction.commit().unwrap();
            done += batch;
        }
        done as f64 / ROUND.as_secs_f64() / 3.0
    };
    std::thread::scope(|scope| {
        [0, 1, 2].map(|name| scope.spawn(move || one(name))).map(|it| it.join().unwrap()).iter().sum()
    })
}

fn show(name: &str, mut ratios: Vec<f64>) {
    ratios.sort_by(f64::total_cmp);
    println!("{name}: {:.2} ({:.2} to {:.2})", ratios[ratios.len() / 2], ratios[0], ratios[ratios.len() - 1]);
}

fn throughput(cluster: &Cluster) {
    let round = |_| {
        APPLIED.iter().for_each(|count| count.store(0, Relaxed));
        let rate = write(&cluster.led(P), WRITERS, |time| time < ROUND).len() as f64 / ROUND.as_secs_f64();
        let batch = (APPLIED[1].load(Relaxed) as f64 / APPLIED[0].load(Relaxed) as f64).round() as usize;
        let alone = standalone(&cluster.dir, batch);
        println!("  {rate:.0} statements a second in batches of {batch}; standalone {alone:.0}");
        rate / alone
    };
    show("64 writers, replicated ÷ standalone", (0..5).map(round).collect());
}

fn slow_machine(cluster: &Cluster) {
    let (slow, other) = (cluster.led(P), cluster.led(PartitionId(1)));
    let generations =
        || [0, 1].map(|id| cluster.nodes[0].replica(PartitionId(id)).leadership().unwrap().generation);
    let before = generations();
    let round = |_| {
        let quiet = p99(&write(&other, 1, |time| time < ROUND));
        DELAY_MS.store(50, Relaxed);
        let beside = std::thread::scope(|scope| {
            scope.spawn(|| write(&slow, WRITERS, |time| time < ROUND));
            p99(&write(&other, 1, |time| time < ROUND))
        });
        DELAY_MS.store(0, Relaxed);
        beside / quiet
    };
    show("p99 of another partition, beside calls of 50 ms ÷ alone", (0..5).map(round).collect());
    println!("  elections: {}", if generations() == before { "none" } else { "some" });
}

fn large_state(cluster: &mut Cluster, mebibytes: u64) {
    let log = cluster.led(P);
    for id in 0..mebibytes / 4 {
        log.append(format!("INSERT INTO t VALUES ({}, zeroblob({}))", 1_000_000 + id, 4 << 20))
            .wait()
            .unwrap();
    }
    for replica in cluster.nodes.iter().map(|node| node.replica(P)) {
        replica.read_barrier(Level::Linearizable).wait().and_then(|_| replica.snapshot().wait()).unwrap();
    }
    cluster.nodes.pop().unwrap().close().unwrap();
    let began = Instant::now();
    cluster.nodes.push(cluster.start(2, false));
    cluster.nodes[2].replica(P).query("SELECT 1", Level::Linearizable).wait().unwrap();
    println!(
        "{mebibytes} MiB, from a restart to a linearizable read: {:.2} s",
        began.elapsed().as_secs_f64()
    );

    let (began, copy) = (Instant::now(), cluster.dir.join("copy"));
    std::fs::copy(cluster.dir.join("0/state/db"), &copy)
        .and_then(|_| std::fs::File::open(&copy)?.sync_all())
        .unwrap();
    let plain = began.elapsed().as_secs_f64();
    std::fs::remove_file(copy).unwrap();
    let idle = cluster.replace();
    println!("a plain copy: {plain:.1} s; a replacement: {idle:.1} s, {:.2} of its rate", plain / idle);
    let (log, is_done) = (cluster.led(P), AtomicBool::new(false));
    let quiet = p99(&write(&log, 1, |time| time < 3 * ROUND));
    let (loaded, meanwhile) = std::thread::scope(|scope| {
        let load = scope.spawn(|| p99(&write(&log, 1, |_| !is_done.load(Relaxed))));
        let took = cluster.replace();
        is_done.store(true, Relaxed);
        (took, load.join().unwrap())
    });
    println!(
        "beside one writer: {loaded:.1} s, {:.2} of its rate; p99 {:.2} × that before",
        plain / loaded,
        meanwhile / quiet
    );
}

fn main() {
    let mut args = std::env::args().skip(1);
    let dir = tempfile::tempdir_in(args.next().expect("a directory")).unwrap();
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.map(|it| it.local_addr().unwrap()).to_vec();
    let mut cluster = Cluster { dir: dir.path().into(), addresses, nodes: Vec::new() };
    cluster.nodes = (0..3).map(|at| cluster.start(at, false)).collect();
    cluster.led(P).append(TABLE).wait().unwrap();
    throughput(&cluster);
    slow_machine(&cluster);
    large_state(&mut cluster, args.next().map_or(5120, |size| size.parse().unwrap()));
}
