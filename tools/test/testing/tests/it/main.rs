//! Checks that the simulator finds bugs in a small persistent state machine, and passes the state machine when it has
//! none. The remaining tests are ordinary tests on a `TestCluster`.

mod follower_batches;
mod power_loss;
mod state_faults;
mod typed;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidelog::embedded::RecoveryReason;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};
use tidelog::{ConsistencyLevel, EngineError, NodeId, PartitionId};
use tidelog_client::Admin;
use tidelog_client::admin::RemovalCheck;
use tidelog_client::reads::Target;
use tidelog_testing::{Random, Subject, TestCluster, simulate};

const PARTITION: PartitionId = PartitionId(0);

/// A bug that is deliberately injected into the state machine.
#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    DependsOnNode,
    SnapshotOmitsSum,
    PositionNotWrittenAtomically,
    FlushSkipsFsync,
    DependsOnBatchSize,
    StoresFirstPosition,
    AppliesOnlyFirstRecord,
    SnapshotReadsLiveFile,
    InstallUsesEmbeddedPosition,
}

/// A state machine that sums all bytes. It stores the sum and the applied position in one file, which it overwrites in
/// place.
struct SumMachine {
    bug: Bug,
    path: PathBuf,
    sum: u64,
}

impl SumMachine {
    /// Returns `RetryAfter` while a marker file exists next to the state file, with the name of `call` as its
    /// extension.
    fn retry_if_blocked(&self, call: &str) -> Result<()> {
        let retry = MachineError::RetryAfter(Duration::from_millis(100));
        if self.path.with_extension(call).exists() { Err(retry) } else { Ok(()) }
    }

    fn file(&self) -> io::Result<std::fs::File> {
        std::fs::File::options().create(true).truncate(false).write(true).open(&self.path)
    }

    fn store(&self, at: Applied) -> io::Result<()> {
        let mut file = self.file()?;
        let bytes = [&self.sum.to_le_bytes()[..], &at.to_bytes()].concat();
        // With this bug, the 8 bytes of the sum and the position are separate writes, and a crash can fall between
        // them.
        let first_write_len = if self.bug == Bug::PositionNotWrittenAtomically { 8 } else { bytes.len() };
        [&bytes[..first_write_len], &bytes[first_write_len..]]
            .into_iter()
            .try_for_each(|part| file.write_all(part))
    }
}

impl StateMachine for SumMachine {
    fn open(&mut self) -> Result<Stored> {
        self.retry_if_blocked("open")?;
        let bytes = std::fs::read(&self.path).unwrap_or_default();
        let Some((sum, at)) = bytes.split_first_chunk().filter(|(_, at)| !at.is_empty()) else {
            return Ok(Stored::Empty);
        };
        self.sum = u64::from_le_bytes(*sum);
        Applied::from_bytes(at).map(Stored::At)
    }

    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        self.retry_if_blocked("apply")?;
        let max_records = if self.bug == Bug::AppliesOnlyFirstRecord { 1 } else { usize::MAX };
        for entry in batch {
            for (offset, record) in entry.records_with_offsets().take(max_records) {
                self.sum += record.iter().map(|byte| u64::from(*byte)).sum::<u64>();
                results.set(offset, self.sum.to_string());
            }
        }
        self.sum += u64::from(self.bug == Bug::DependsOnBatchSize && batch.len() > 1);
        self.sum += u64::from(self.bug == Bug::DependsOnNode && self.path.ends_with("node-2/sum"));
        let last = if self.bug == Bug::StoresFirstPosition { 0 } else { batch.len() - 1 };
        Ok(self.store(batch[last].applied())?)
    }

    fn flush(&mut self) -> Result<()> {
        self.retry_if_blocked("flush")?;
        Ok(if self.bug == Bug::FlushSkipsFsync { Ok(()) } else { self.file()?.sync_data() }?)
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        self.retry_if_blocked("snapshot")?;
        let sum = if self.bug == Bug::SnapshotOmitsSum { 0 } else { self.sum };
        Ok(match self.bug {
            Bug::SnapshotReadsLiveFile => Box::new(std::fs::File::open(&self.path)?),
            Bug::InstallUsesEmbeddedPosition => Box::new(io::Cursor::new(std::fs::read(&self.path)?)),
            _ => Box::new(io::Cursor::new(sum.to_le_bytes())),
        })
    }

    fn install(&mut self, mut at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        let mut sum = [0; 8];
        snapshot.read_exact(&mut sum)?;
        self.sum = u64::from_le_bytes(sum);
        if self.bug == Bug::InstallUsesEmbeddedPosition {
            let mut embedded = [0; Applied::BYTES];
            snapshot.read_exact(&mut embedded)?;
            at = Applied::from_bytes(&embedded)?;
        }
        Ok(self.store(at)?)
    }

    fn query(&self, query: &[u8]) -> Result<Vec<u8>> {
        assert!(query.is_empty(), "a bug in the query");
        Ok(self.sum.to_string().into())
    }
}

impl Subject for Bug {
    type Machine = SumMachine;

    fn machine(&self, dir: &Path) -> SumMachine {
        SumMachine { bug: *self, path: dir.join("sum"), sum: 0 }
    }

    fn record(&self, random: &mut Random) -> Vec<u8> {
        vec![1 + random.below(9) as u8]
    }

    fn describe(&self, machine: &SumMachine) -> String {
        format!("the sum is {}", machine.sum)
    }

    fn check(&self, machine: &SumMachine, records: &[&[u8]]) -> std::result::Result<(), String> {
        let sum = records.iter().map(|record| u64::from(record[0])).sum::<u64>();
        if sum == machine.sum { Ok(()) } else { Err(format!("the records have the sum {sum}")) }
    }
}

#[test]
fn correct_state_machine_survives_every_kind_of_fault() {
    let seeds = std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap());
    let report = simulate(Bug::None, 0..3 * seeds).unwrap();
    // The simulation has eight kinds of faults, and each must have occurred.
    assert!(report.faults.len() == 8 && report.installs > 3 && report.states_compared > 500, "{report:?}");
}

#[test]
fn simulator_detects_and_describes_each_bug() {
    for (bug, expected) in [
        (Bug::DependsOnNode, "`apply` must depend only on the entries"),
        (Bug::SnapshotOmitsSum, "only now: the sum is 0"),
        (Bug::PositionNotWrittenAtomically, "within `apply`. Its state should hold"),
        (Bug::FlushSkipsFsync, "`flush` must make everything durable"),
        (Bug::DependsOnBatchSize, "where a batch ends"),
        (Bug::StoresFirstPosition, "the position of the last entry"),
        (Bug::AppliesOnlyFirstRecord, "the records have the sum"),
        (Bug::SnapshotReadsLiveFile, "as it is at the call"),
        (Bug::InstallUsesEmbeddedPosition, "the position that it is given"),
    ] {
        // Only the bug that requires a crash within a call needs several seeds to be found.
        let failure =
            simulate(bug, 0..if bug == Bug::PositionNotWrittenAtomically { 5 } else { 1 }).unwrap_err();
        assert!(failure.description.contains(expected), "{failure}");
    }
}

/// Starts a cluster whose nodes store their state in files under `root`, and retain no entries for lagging followers.
fn sum_cluster(root: &Path, nodes: u64, seed: u64) -> TestCluster {
    sum_cluster_with(root, nodes, seed, &[])
}

fn sum_cluster_with(root: &Path, nodes: u64, seed: u64, settings: &[(&str, &str)]) -> TestCluster {
    let root = root.to_owned();
    let settings = [settings, &[("retention.follower_bytes", "0B")]].concat();
    TestCluster::with(seed, nodes, &settings, move |node| {
        let path = root.join(node.to_string());
        tidelog::machines(move |_| Some(SumMachine { bug: Bug::None, path: path.clone(), sum: 0 }))
    })
}

/// Appends `count` records with the value 1. Unless `nodes` is empty, then trims the log and makes those nodes take a
/// snapshot, so that they can remove the entries.
fn append_and_flush(cluster: &mut TestCluster, nodes: &[u64], count: u64) {
    let log = cluster.client().partition_by_id(PARTITION);
    let end = (0..count).fold(None, |_, _| Some(cluster.run(log.append(vec![1])).unwrap().offsets.end));
    if let Some(end) = end.filter(|_| !nodes.is_empty()) {
        cluster.run(log.trim(end)).unwrap();
    }
    cluster.run_for(Duration::from_secs(1));
    nodes
        .iter()
        .for_each(|node| _ = cluster.run(cluster.replica(NodeId(*node), PARTITION).snapshot()).unwrap());
    cluster.run_for(Duration::from_secs(3));
}

fn sum_on(cluster: &mut TestCluster, node: u64) -> String {
    let response = cluster
        .run(cluster.replica(NodeId(node), PARTITION).query("", ConsistencyLevel::Linearizable))
        .unwrap();
    String::from_utf8(response.into()).unwrap()
}

/// The cluster is idle, so the peers' snapshots end at the same entry as the node's own watermark.
#[test]
fn lost_or_corrupt_state_is_rebuilt_in_idle_cluster() {
    for content in ["", "a sum and a corrupt position"] {
        let root = tempfile::tempdir().unwrap();
        let mut cluster = sum_cluster(root.path(), 3, 1);
        append_and_flush(&mut cluster, &[1, 2, 3], 10);
        // Pick a follower.
        let node = cluster.leader(PARTITION).0 % 3 + 1;
        cluster.kill(NodeId(node));
        std::fs::write(root.path().join(node.to_string()), content).unwrap();
        cluster.start(NodeId(node));
        assert_eq!(sum_on(&mut cluster, node), "10");
    }
}

#[test]
fn replaced_node_may_keep_its_state() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = sum_cluster(root.path(), 3, 2);
    append_and_flush(&mut cluster, &[], 10);
    cluster.replace(NodeId(3)).unwrap();
    append_and_flush(&mut cluster, &[], 1);
    assert_eq!(sum_on(&mut cluster, 3), "11");
}

/// Regression test: the leader had not noticed the second power loss yet. It took the first replacement for the second,
/// and reported success while the node was still waiting to be admitted.
#[test]
fn second_replacement_in_a_row_admits_the_new_directory() {
    let mut cluster = TestCluster::new(3, |_| Box::new(|_| None));
    let node = NodeId(cluster.leader(PartitionId::CORE).0 % 3 + 1);
    for _ in 0..2 {
        cluster.replace(node).unwrap();
        let status = cluster.run(cluster.client().status(Target::Node(node))).unwrap();
        assert!(status.partitions.iter().any(|replica| replica.voters.contains(&node)), "{status:?}");
    }
}

/// Regression test: a new cluster was formed on top of existing application databases, which then skipped the new
/// cluster's first entries.
#[test]
fn new_cluster_rejects_state_from_old_cluster() {
    let root = tempfile::tempdir().unwrap();
    append_and_flush(&mut sum_cluster(root.path(), 3, 3), &[], 10);
    let mut cluster = sum_cluster(root.path(), 3, 4);
    let error = cluster.until(|cluster| (1..=3).find_map(|node| cluster.failure(NodeId(node)).cloned()));
    assert!(matches!(error, EngineError::Recovery { reason: RecoveryReason::StateMachine, .. }), "{error}");
}

#[test]
fn state_moves_with_replica_off_drained_node_and_back() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = sum_cluster(root.path(), 4, 5);
    let admin = Admin::new(cluster.client());
    let drained_node = cluster.leader(PARTITION);
    append_and_flush(&mut cluster, &[], 10);
    assert_eq!(cluster.run(admin.drain(drained_node, false)).unwrap().movable_replicas, Some(0));
    let others: Vec<u64> = (1..=4).filter(|node| *node != drained_node.0).collect();
    append_and_flush(&mut cluster, &others, 10);
    assert!(matches!(
        cluster.run(admin.check_removal(NodeId(others[0]))).unwrap(),
        RemovalCheck::TooFewNodes { replicas: 3, .. }
    ));
    cluster.run(admin.undrain(drained_node)).unwrap();
    cluster.run(admin.remove(NodeId(others[0]), false)).unwrap();
    assert_eq!(sum_on(&mut cluster, drained_node.0), "20");
}

#[test]
fn panicking_query_fails_without_affecting_replicas() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = sum_cluster(root.path(), 3, 6);
    let error = cluster
        .run(cluster.client().partition_by_id(PARTITION).query("panic", ConsistencyLevel::Linearizable))
        .unwrap_err();
    assert!(
        error.to_string().contains("a bug in the query") && error.retry() == tidelog::Retry::No,
        "{error}"
    );
    append_and_flush(&mut cluster, &[], 1);
    assert_eq!([1, 2, 3].map(|node| sum_on(&mut cluster, node)), ["1"; 3]);
}

#[test]
fn writer_receives_every_result_across_failovers() {
    for options in [tidelog::writes::WriterOptions::shared(), tidelog::writes::WriterOptions::exclusive()] {
        let root = tempfile::tempdir().unwrap();
        let mut cluster = sum_cluster(root.path(), 3, 7);
        let log = cluster.client().partition_by_id(PARTITION);
        let writer = cluster.run(log.writer_with(options)).unwrap();
        let send_records = || Vec::from_iter((0..500).map(|_| writer.try_send(vec![1]).unwrap()));
        let mut sum = 0;
        let mut expect_next_sum = |cluster: &mut TestCluster, send: tidelog::Pending<tidelog::Appended>| {
            sum += 1;
            assert_eq!(cluster.run(send).unwrap().result(), Ok(sum.to_string().into()));
        };
        for round in 0..4 {
            // Prompt results let the entries grow.
            send_records().into_iter().for_each(|send| expect_next_sum(&mut cluster, send));
            // The first sends leave at once, in entries of their own. The others are packed when a result arrives.
            let leader = cluster.leader(PARTITION);
            let mut sends = send_records();
            expect_next_sum(&mut cluster, sends.remove(0));
            // Block `apply` on the leader, so that it commits entries that only its followers apply.
            let block_marker = root.path().join(format!("{leader}.apply"));
            std::fs::write(&block_marker, "").unwrap();
            cluster.run_for(Duration::from_millis(200));
            let committed = cluster.run(log.describe()).unwrap().bounds.end.0 - (1000 * round + 500);
            assert!(committed > 100, "only {committed} records are in the few entries in flight");
            if round % 2 == 0 {
                cluster.kill(leader)
            } else {
                _ = cluster.run(log.transfer_leadership(None)).unwrap()
            }
            sends.into_iter().for_each(|send| expect_next_sum(&mut cluster, send));
            std::fs::remove_file(block_marker).unwrap();
            cluster.start(leader);
            cluster.run_for(Duration::from_secs(3));
        }
    }
}

/// An idle log is checked only every 30 s, until a record is about to expire.
#[test]
fn records_of_an_idle_log_expire_on_time() {
    let mut cluster = TestCluster::new(1, |_| tidelog::embedded::no_machines());
    let options = tidelog::LogOptions::until_trimmed().retention_age(Duration::from_secs(50));
    let log = cluster.run(cluster.client().cluster().create_log("idle", options)).unwrap().partition(0);
    let end = cluster.run(log.append("old")).unwrap().offsets.end;
    for (seconds, start) in [(48, tidelog::Offset::ZERO), (6, end)] {
        cluster.run_for(Duration::from_secs(seconds));
        assert_eq!(cluster.run(log.describe()).unwrap().bounds.start, start);
    }
}
