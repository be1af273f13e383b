//! The simulator finds mistakes in a small state on disk, and passes it without them. `TestCluster` carries ordinary tests.

mod blackouts;
mod troubles;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidelog::embedded::RecoveryReason;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};
use tidelog::{EngineError, Level, NodeId, PartitionId};
use tidelog_client::Admin;
use tidelog_client::admin::Removal;
use tidelog_testing::{Random, Subject, TestCluster, simulate};

const P: PartitionId = PartitionId(0);

#[derive(Clone, Copy, PartialEq)]
enum Mistake {
    None,
    DependsOnItsNode,
    SnapshotLacksTheSum,
    PositionIsWrittenApart,
    FlushLies,
    DependsOnItsBatch,
    StoresTheFirstPosition,
    AppliesOneRecord,
    SnapshotIsTheLiveFile,
    InstallKeepsTheInnerPosition,
}

/// The sum of all bytes, and the position, in one file that is written in place.
struct Sum {
    mistake: Mistake,
    path: PathBuf,
    sum: u64,
}

impl Sum {
    /// Says "later" while a file beside the state has the name of this call as its extension.
    fn hesitate(&self, call: &str) -> Result<()> {
        let later = MachineError::RetryAfter(Duration::from_millis(100));
        if self.path.with_extension(call).exists() { Err(later) } else { Ok(()) }
    }

    fn file(&self) -> io::Result<std::fs::File> {
        std::fs::File::options().create(true).truncate(false).write(true).open(&self.path)
    }

    fn store(&self, at: Applied) -> io::Result<()> {
        let (mut file, bytes) = (self.file()?, [&self.sum.to_le_bytes()[..], &at.to_bytes()].concat());
        let first = if self.mistake == Mistake::PositionIsWrittenApart { 8 } else { bytes.len() };
        [&bytes[..first], &bytes[first..]].into_iter().try_for_each(|part| file.write_all(part))
    }
}

impl StateMachine for Sum {
    fn open(&mut self) -> Result<Stored> {
        self.hesitate("open")?;
        let bytes = std::fs::read(&self.path).unwrap_or_default();
        let Some((sum, at)) = bytes.split_first_chunk().filter(|(_, at)| !at.is_empty()) else {
            return Ok(Stored::Empty);
        };
        self.sum = u64::from_le_bytes(*sum);
        Applied::from_bytes(at).map(Stored::At)
    }

    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        self.hesitate("apply")?;
        let most = if self.mistake == Mistake::AppliesOneRecord { 1 } else { usize::MAX };
        for entry in batch {
            self.sum += entry.records().take(most).flatten().map(|byte| u64::from(*byte)).sum::<u64>();
            results.set(entry, self.sum.to_string());
        }
        self.sum += u64::from(self.mistake == Mistake::DependsOnItsBatch && batch.len() > 1);
        self.sum += u64::from(self.mistake == Mistake::DependsOnItsNode && self.path.ends_with("node-2/sum"));
        let last = if self.mistake == Mistake::StoresTheFirstPosition { 0 } else { batch.len() - 1 };
        Ok(self.store(batch[last].applied())?)
    }

    fn flush(&mut self) -> Result<()> {
        self.hesitate("flush")?;
        Ok(if self.mistake == Mistake::FlushLies { Ok(()) } else { self.file()?.sync_data() }?)
    }

    fn snapshot(&mut self) -> io::Result<Snapshot> {
        self.hesitate("snapshot").map_err(|_| io::ErrorKind::WouldBlock)?;
        let sum = if self.mistake == Mistake::SnapshotLacksTheSum { 0 } else { self.sum };
        Ok(match self.mistake {
            Mistake::SnapshotIsTheLiveFile => Box::new(std::fs::File::open(&self.path)?),
            Mistake::InstallKeepsTheInnerPosition => Box::new(io::Cursor::new(std::fs::read(&self.path)?)),
            _ => Box::new(io::Cursor::new(sum.to_le_bytes())),
        })
    }

    fn install(&mut self, mut at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        let mut sum = [0; 8];
        snapshot.read_exact(&mut sum)?;
        self.sum = u64::from_le_bytes(sum);
        if self.mistake == Mistake::InstallKeepsTheInnerPosition {
            let mut inner = [0; Applied::BYTES];
            snapshot.read_exact(&mut inner)?;
            at = Applied::from_bytes(&inner)?;
        }
        Ok(self.store(at)?)
    }

    fn query(&self, query: &[u8], answer: &mut Vec<u8>) -> bool {
        assert!(query.is_empty(), "a bug in the query");
        answer.extend(self.sum.to_string().bytes());
        true
    }
}

impl Subject for Mistake {
    type Machine = Sum;

    fn machine(&self, dir: &Path) -> Sum {
        Sum { mistake: *self, path: dir.join("sum"), sum: 0 }
    }

    fn record(&self, random: &mut Random) -> Vec<u8> {
        vec![1 + random.below(9) as u8]
    }

    fn describe(&self, machine: &Sum) -> String {
        format!("the sum is {}", machine.sum)
    }

    fn check(&self, machine: &Sum, records: &[&[u8]]) -> std::result::Result<(), String> {
        let sum = records.iter().map(|record| u64::from(record[0])).sum::<u64>();
        if sum == machine.sum { Ok(()) } else { Err(format!("the records have the sum {sum}")) }
    }
}

#[test]
fn a_sound_state_machine_passes_every_kind_of_fault() {
    let seeds = std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap());
    let report = simulate(Mistake::None, 0..3 * seeds).unwrap();
    assert!(report.faults.len() == 8 && report.installs > 3 && report.states_compared > 500, "{report:?}");
}

#[test]
fn each_mistake_is_named() {
    for (mistake, words) in [
        (Mistake::DependsOnItsNode, "`apply` must depend only on the entries"),
        (Mistake::SnapshotLacksTheSum, "only now: the sum is 0"),
        (Mistake::PositionIsWrittenApart, "within `apply`. Its state should hold"),
        (Mistake::FlushLies, "`flush` must make everything durable"),
        (Mistake::DependsOnItsBatch, "where a batch ends"),
        (Mistake::StoresTheFirstPosition, "the position of the last entry"),
        (Mistake::AppliesOneRecord, "the records have the sum"),
        (Mistake::SnapshotIsTheLiveFile, "as it is at the call"),
        (Mistake::InstallKeepsTheInnerPosition, "the position that it is given"),
    ] {
        // Only a crash within a call needs luck.
        let failure =
            simulate(mistake, 0..if mistake == Mistake::PositionIsWrittenApart { 5 } else { 1 }).unwrap_err();
        assert!(failure.what.contains(words), "{failure}");
    }
}

/// Nodes whose states are in the directories of `root`, and which keep no entries for each other.
fn sums(root: &Path, nodes: u64, seed: u64) -> TestCluster {
    sums_with(root, nodes, seed, &[])
}

fn sums_with(root: &Path, nodes: u64, seed: u64, settings: &[(&str, &str)]) -> TestCluster {
    let (root, settings) = (root.to_owned(), [settings, &[("retention.follower_bytes", "0B")]].concat());
    TestCluster::with(seed, nodes, &settings, move |node| {
        let path = root.join(node.to_string());
        tidelog::machines(move |_| Some(Sum { mistake: Mistake::None, path: path.clone(), sum: 0 }))
    })
}

/// Appends `count` records of the value 1, and lets these nodes remove them.
fn append_and_flush(cluster: &mut TestCluster, nodes: &[u64], count: u64) {
    let log = cluster.client().partition_by_id(P);
    let end = (0..count).fold(None, |_, _| Some(cluster.run(log.append(vec![1])).unwrap().offsets.end));
    if let Some(end) = end.filter(|_| !nodes.is_empty()) {
        cluster.run(log.trim(end)).unwrap();
    }
    cluster.run_for(Duration::from_secs(1));
    nodes.iter().for_each(|node| _ = cluster.run(cluster.replica(NodeId(*node), P).snapshot()).unwrap());
    cluster.run_for(Duration::from_secs(3));
}

fn sum_on(cluster: &mut TestCluster, node: u64) -> String {
    let answer = cluster.run(cluster.replica(NodeId(node), P).query("", Level::Linearizable)).unwrap();
    String::from_utf8(answer.into()).unwrap()
}

/// The cluster is idle, so the peers' snapshots cover the same entry as the node's own mark.
#[test]
fn a_lost_or_damaged_state_is_rebuilt_in_an_idle_cluster() {
    for content in ["", "a sum and a damaged position"] {
        let root = tempfile::tempdir().unwrap();
        let mut cluster = sums(root.path(), 3, 1);
        append_and_flush(&mut cluster, &[1, 2, 3], 10);
        let node = cluster.leader(P).0 % 3 + 1;
        cluster.kill(NodeId(node));
        std::fs::write(root.path().join(node.to_string()), content).unwrap();
        cluster.start(NodeId(node));
        assert_eq!(sum_on(&mut cluster, node), "10");
    }
}

#[test]
fn a_replaced_node_may_keep_its_state() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = sums(root.path(), 3, 2);
    append_and_flush(&mut cluster, &[], 10);
    cluster.replace(NodeId(3)).unwrap();
    append_and_flush(&mut cluster, &[], 1);
    assert_eq!(sum_on(&mut cluster, 3), "11");
}

/// A cluster was formed anew under databases that were kept, and they skipped its first entries.
#[test]
fn a_new_cluster_refuses_the_states_of_an_old_one() {
    let root = tempfile::tempdir().unwrap();
    append_and_flush(&mut sums(root.path(), 3, 3), &[], 10);
    let mut cluster = sums(root.path(), 3, 4);
    let error = cluster.until(|cluster| (1..=3).find_map(|node| cluster.failure(NodeId(node)).cloned()));
    assert!(matches!(error, EngineError::Recovery { reason: RecoveryReason::StateMachine, .. }), "{error}");
}

#[test]
fn a_state_follows_its_replica_off_a_drained_node_and_back() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = sums(root.path(), 4, 5);
    let (admin, first) = (Admin::new(cluster.client()), cluster.leader(P));
    append_and_flush(&mut cluster, &[], 10);
    assert_eq!(cluster.run(admin.drain(first, false)).unwrap().holds, Some(0));
    let others: Vec<u64> = (1..=4).filter(|node| *node != first.0).collect();
    append_and_flush(&mut cluster, &others, 10);
    assert!(matches!(
        cluster.run(admin.removal(NodeId(others[0]))).unwrap(),
        Removal::TooFewNodes { replicas: 3, .. }
    ));
    cluster.run(admin.undrain(first)).unwrap();
    cluster.run(admin.remove(NodeId(others[0]), false)).unwrap();
    assert_eq!(sum_on(&mut cluster, first.0), "20");
}

#[test]
fn a_query_that_panics_fails_alone() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = sums(root.path(), 3, 6);
    let error =
        cluster.run(cluster.client().partition_by_id(P).query("panic", Level::Linearizable)).unwrap_err();
    assert!(
        error.to_string().contains("a bug in the query") && error.retry() == tidelog::Retry::No,
        "{error}"
    );
    append_and_flush(&mut cluster, &[], 1);
    assert_eq!([1, 2, 3].map(|node| sum_on(&mut cluster, node)), ["1"; 3]);
}

#[test]
fn each_send_of_a_writer_gets_its_result_through_fail_overs() {
    for options in [tidelog::writes::WriterOptions::shared(), tidelog::writes::WriterOptions::take_over()] {
        let root = tempfile::tempdir().unwrap();
        let mut cluster = sums(root.path(), 3, 7);
        let log = cluster.client().partition_by_id(P);
        let mut writer = cluster.run(log.writer_with(options)).unwrap();
        for round in 0..4 {
            // The leader commits entries that only its followers apply.
            let leader = cluster.leader(P);
            let hesitates = root.path().join(format!("{leader}.apply"));
            std::fs::write(&hesitates, "").unwrap();
            let sends = Vec::from_iter((0..500).map(|_| writer.try_send(vec![1]).unwrap()));
            cluster.run_for(Duration::from_millis(200));
            let in_log = cluster.run(log.describe()).unwrap().bounds.end.0 - 500 * round;
            assert_eq!(in_log, if round == 0 { 8 } else { 256 });
            if round % 2 == 0 {
                cluster.kill(leader)
            } else {
                _ = cluster.run(log.transfer_leadership(None)).unwrap()
            }
            for (sum, send) in (500 * round + 1..).zip(sends) {
                assert_eq!(cluster.run(send).unwrap().result, Ok(sum.to_string().into()));
            }
            std::fs::remove_file(hesitates).unwrap();
            cluster.start(leader);
            cluster.run_for(Duration::from_secs(3));
        }
    }
}
