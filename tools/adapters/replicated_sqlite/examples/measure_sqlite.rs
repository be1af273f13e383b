//! Benchmarks the replicated database on three nodes in this process. Arguments: DIRECTORY [MEBIBYTES], where MEBIBYTES
//! is the database size for the large-state benchmark.
#![allow(clippy::disallowed_methods)] // it measures real time

use replicated_sqlite::Database;
use std::collections::VecDeque;
use std::io::Read;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tidelog::client::{Admin, Client, ClientOptions};
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine, Stored};
use tidelog::{ConsistencyLevel, Engine, NodeId, Partition, PartitionId, config::Config};

const PARTITION: PartitionId = PartitionId(0);
const WRITERS: usize = 64;
const ROUND_DURATION: Duration = Duration::from_secs(2);
const CREATE_TABLE_SQL: &str = "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, value)";

/// How long each call of `apply` sleeps, in milliseconds.
static DELAY_MS: AtomicU64 = AtomicU64::new(0);
/// The number of batches (index 0) and of entries (index 1) that have been applied, summed over all nodes.
static APPLIED: [AtomicU64; 2] = [AtomicU64::new(0), AtomicU64::new(0)];

/// The database, wrapped so that `apply` sleeps for `DELAY_MS` and counts its work in `APPLIED`.
struct DelayedDatabase(Database);

impl StateMachine for DelayedDatabase {
    fn open(&mut self) -> state_machine::Result<Stored> {
        self.0.open()
    }
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        std::thread::sleep(Duration::from_millis(DELAY_MS.load(Relaxed)));
        APPLIED
            .iter()
            .zip([1, batch.len()])
            .for_each(|(count, increment)| _ = count.fetch_add(increment as u64, Relaxed));
        self.0.apply(batch, results)
    }
    fn flush(&mut self) -> state_machine::Result<()> {
        self.0.flush()
    }
    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        self.0.snapshot()
    }
    fn install(&mut self, applied: Applied, snapshot: &mut dyn Read) -> state_machine::Result<()> {
        self.0.install(applied, snapshot)
    }
    fn query(&self, sql: &[u8]) -> state_machine::Result<Vec<u8>> {
        self.0.query(sql)
    }
}

struct Cluster {
    dir: PathBuf,
    addresses: Vec<SocketAddr>,
    nodes: Vec<Engine>,
}

impl Cluster {
    /// Starts the node with the given index, whose node id is `index + 1`. `joins` is set for an empty node that joins
    /// the running cluster. Partition 0 holds the database, and partition 1 has no state machine.
    fn start(&self, index: usize, joins: bool) -> Engine {
        let dir = self.dir.join(index.to_string());
        let builder =
            Config::builder("measure").node(index as u64 + 1, dir.join("log")).set("node.create", true);
        let builder =
            (1..).zip(&self.addresses).fold(builder, |it, (id, address)| it.initial_member(id, *address));
        // Retain no entries for lagging followers, and disable leader balancing, so that node 1 stays the leader.
        let builder = builder.set("retention.follower_bytes", "0B").set("replication.balance_after", "0s");
        let mut config = builder.set("cluster.partitions", 2).set("node.shards", 1).build().unwrap();
        config.joins = joins;
        let machine_factory = move |name: &tidelog::embedded::PartitionName| {
            (name.id == PARTITION).then(|| DelayedDatabase(Database::new(&dir.join("state"))))
        };
        tidelog::open_with(config, tidelog::machines(machine_factory)).wait().unwrap()
    }

    /// Transfers the leadership of a partition to node 1, and returns the partition's handle on that node.
    fn move_leader_to_first_node(&self, id: PartitionId) -> Partition {
        while self.nodes[0].replica(id).wait_for_leader().wait().unwrap() != NodeId(1) {
            drop(self.nodes[0].partition_by_id(id).transfer_leadership(Some(NodeId(1))).wait());
        }
        self.nodes[0].partition_by_id(id)
    }

    /// Replaces node 3 with an empty node. Returns the seconds until the new node serves a query.
    fn replace_third_node(&mut self) -> f64 {
        self.nodes.pop().unwrap().close().wait().unwrap();
        std::fs::remove_dir_all(self.dir.join("2")).unwrap();
        self.nodes.push(self.start(2, /* joins */ true));
        let started_at = Instant::now();
        let client = Client::connect(ClientOptions::new(self.addresses[..2].to_vec())).unwrap();
        Admin::new(client).replace(NodeId(3), self.addresses[2].into()).wait().unwrap();
        while self.nodes[2]
            .replica(PARTITION)
            .query("SELECT 1", ConsistencyLevel::Linearizable)
            .wait()
            .is_err()
        {}
        started_at.elapsed().as_secs_f64()
    }
}

/// Returns a statement that writes a 100-byte value. The prime 7919 scatters consecutive numbers over 100,000 rows.
fn statement(number: usize) -> String {
    format!("REPLACE INTO t VALUES ({}, '{number:>100}')", number * 7919 % 100_000)
}

/// Keeps `writers` statements in flight while `should_continue` returns true for the elapsed time. Returns their sorted
/// latencies.
fn write(log: &Partition, writers: usize, should_continue: impl Fn(Duration) -> bool) -> Vec<Duration> {
    let started_at = Instant::now();
    let mut in_flight = VecDeque::new();
    let mut latencies = Vec::new();
    for number in (0..).take_while(|_| should_continue(started_at.elapsed())) {
        in_flight.push_back((Instant::now(), log.append(statement(number))));
        if in_flight.len() == writers {
            let (sent_at, append) = in_flight.pop_front().unwrap();
            latencies.extend(append.wait().ok().map(|_| sent_at.elapsed()));
        }
    }
    latencies.sort();
    latencies
}

fn p99_secs(latencies: &[Duration]) -> f64 {
    latencies[latencies.len() * 99 / 100].as_secs_f64()
}

/// Baseline: the mean statements per second of three concurrent standalone SQLite databases, with one fsync per `batch_size`
/// statements.
fn measure_standalone(dir: &Path, batch_size: usize) -> f64 {
    let run_instance = |instance: usize| {
        let db = rusqlite::Connection::open(dir.join(format!("alone-{instance}"))).unwrap();
        db.execute_batch(&format!(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; {CREATE_TABLE_SQL}"
        ))
        .unwrap();
        let started_at = Instant::now();
        let mut executed = 0;
        while started_at.elapsed() < ROUND_DURATION {
            let transaction = db.unchecked_transaction().unwrap();
            (executed..executed + batch_size)
                .for_each(|number| _ = db.execute(&statement(number), []).unwrap());
            transaction.commit().unwrap();
            executed += batch_size;
        }
        executed as f64 / ROUND_DURATION.as_secs_f64() / 3.0
    };
    std::thread::scope(|scope| {
        [0, 1, 2]
            .map(|instance| scope.spawn(move || run_instance(instance)))
            .map(|it| it.join().unwrap())
            .iter()
            .sum()
    })
}

fn print_ratios(name: &str, mut ratios: Vec<f64>) {
    ratios.sort_by(f64::total_cmp);
    println!("{name}: {:.2} ({:.2} to {:.2})", ratios[ratios.len() / 2], ratios[0], ratios[ratios.len() - 1]);
}

/// Compares the replicated database's throughput with that of standalone SQLite, at the same mean batch size.
fn measure_throughput(cluster: &Cluster) {
    let round = |_| {
        APPLIED.iter().for_each(|count| count.store(0, Relaxed));
        let rate =
            write(&cluster.move_leader_to_first_node(PARTITION), WRITERS, |elapsed| elapsed < ROUND_DURATION)
                .len() as f64
                / ROUND_DURATION.as_secs_f64();
        let batch_size = (APPLIED[1].load(Relaxed) as f64 / APPLIED[0].load(Relaxed) as f64).round() as usize;
        let standalone_rate = measure_standalone(&cluster.dir, batch_size);
        println!(
            "  {rate:.0} statements a second in batches of {batch_size}; standalone {standalone_rate:.0}"
        );
        rate / standalone_rate
    };
    print_ratios("64 writers, replicated ÷ standalone", (0..5).map(round).collect());
}

/// Measures how much a slow state machine raises the p99 latency of another partition on the same nodes, and reports
/// whether it causes elections.
fn measure_slow_state_machine(cluster: &Cluster) {
    let slow_partition = cluster.move_leader_to_first_node(PARTITION);
    let other_partition = cluster.move_leader_to_first_node(PartitionId(1));
    // The generation changes with every election.
    let generations =
        || [0, 1].map(|id| cluster.nodes[0].replica(PartitionId(id)).leadership().unwrap().generation);
    let generations_before = generations();
    let round = |_| {
        let baseline_p99 = p99_secs(&write(&other_partition, 1, |elapsed| elapsed < ROUND_DURATION));
        DELAY_MS.store(50, Relaxed);
        let contended_p99 = std::thread::scope(|scope| {
            scope.spawn(|| write(&slow_partition, WRITERS, |elapsed| elapsed < ROUND_DURATION));
            p99_secs(&write(&other_partition, 1, |elapsed| elapsed < ROUND_DURATION))
        });
        DELAY_MS.store(0, Relaxed);
        contended_p99 / baseline_p99
    };
    print_ratios("p99 of another partition, beside calls of 50 ms ÷ alone", (0..5).map(round).collect());
    println!("  elections: {}", if generations() == generations_before { "none" } else { "some" });
}

/// Fills the database to `mebibytes` and times the restart of a node. Then times the replacement of a node, both idle
/// and under load, against a plain copy of the database file.
fn measure_large_state(cluster: &mut Cluster, mebibytes: u64) {
    let log = cluster.move_leader_to_first_node(PARTITION);
    // Each row has 4 MiB, and an id above those that `statement` uses.
    for id in 0..mebibytes / 4 {
        log.append(format!("INSERT INTO t VALUES ({}, zeroblob({}))", 1_000_000 + id, 4 << 20))
            .wait()
            .unwrap();
    }
    // Let every replica apply all rows, and then take a snapshot.
    for replica in cluster.nodes.iter().map(|node| node.replica(PARTITION)) {
        replica
            .read_barrier(ConsistencyLevel::Linearizable)
            .wait()
            .and_then(|_| replica.snapshot().wait())
            .unwrap();
    }
    cluster.nodes.pop().unwrap().close().wait().unwrap();
    let started_at = Instant::now();
    cluster.nodes.push(cluster.start(2, /* joins */ false));
    cluster.nodes[2].replica(PARTITION).query("SELECT 1", ConsistencyLevel::Linearizable).wait().unwrap();
    println!(
        "{mebibytes} MiB, from a restart to a linearizable read: {:.2} s",
        started_at.elapsed().as_secs_f64()
    );

    let started_at = Instant::now();
    let copy = cluster.dir.join("copy");
    std::fs::copy(cluster.dir.join("0/state/db"), &copy)
        .and_then(|_| std::fs::File::open(&copy)?.sync_all())
        .unwrap();
    let copy_secs = started_at.elapsed().as_secs_f64();
    std::fs::remove_file(copy).unwrap();
    let idle_replace_secs = cluster.replace_third_node();
    println!(
        "a plain copy: {copy_secs:.1} s; a replacement: {idle_replace_secs:.1} s, {:.2} of its rate",
        copy_secs / idle_replace_secs
    );
    let log = cluster.move_leader_to_first_node(PARTITION);
    let is_done = AtomicBool::new(false);
    let baseline_p99 = p99_secs(&write(&log, 1, |elapsed| elapsed < 3 * ROUND_DURATION));
    let (loaded_replace_secs, p99_during_replace) = std::thread::scope(|scope| {
        let load = scope.spawn(|| p99_secs(&write(&log, 1, |_| !is_done.load(Relaxed))));
        let replace_secs = cluster.replace_third_node();
        is_done.store(true, Relaxed);
        (replace_secs, load.join().unwrap())
    });
    println!(
        "beside one writer: {loaded_replace_secs:.1} s, {:.2} of its rate; p99 {:.2} × that before",
        copy_secs / loaded_replace_secs,
        p99_during_replace / baseline_p99
    );
}

fn main() {
    let mut args = std::env::args().skip(1);
    let dir = tempfile::tempdir_in(args.next().expect("the first argument must be a directory")).unwrap();
    // Find three free ports. The listeners are closed again before the nodes start.
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.map(|it| it.local_addr().unwrap()).to_vec();
    let mut cluster = Cluster { dir: dir.path().into(), addresses, nodes: Vec::new() };
    cluster.nodes = (0..3).map(|index| cluster.start(index, /* joins */ false)).collect();
    cluster.move_leader_to_first_node(PARTITION).append(CREATE_TABLE_SQL).wait().unwrap();
    measure_throughput(&cluster);
    measure_slow_state_machine(&cluster);
    measure_large_state(&mut cluster, args.next().map_or(5120, |size| size.parse().unwrap()));
}
