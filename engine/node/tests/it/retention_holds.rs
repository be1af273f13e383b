//! Tests, through the public API, that the entries which a backup or a state machine still needs are retained.
//!
//! A backup protects its records with a cursor.

use crate::sim_node::{SEGMENT, SimNode};
use std::io::{Cursor, Read};
use std::time::Duration;
use tidelog::config::Config;
use tidelog::internal::Options;
use tidelog::positions::Index;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::status::PartitionStatus;
use tidelog::{Appended, ConsistencyLevel, Error, LocalReplica, Offset, RequestError};
use tidelog_sim::World;

/// Counts entries.
struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> state_machine::Result<()> {
        self.0 += batch.len() as u64;
        Ok(())
    }
    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        Ok(Box::new(Cursor::new(self.0.to_le_bytes())))
    }
    fn install(&mut self, _: Applied, snapshot: &mut dyn Read) -> state_machine::Result<()> {
        let mut bytes = [0; 8];
        snapshot.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}

struct Node {
    sim: SimNode,
    log: LocalReplica,
}

impl Node {
    fn start(configure: impl FnOnce(&mut Config)) -> Node {
        let mut config = Config::single("/data/n");
        configure(&mut config);
        let mut options = Options::from(&config);
        (options.wal.segment_size, options.scrub.rate) = (SEGMENT, 0);
        let sim = SimNode::open_with(World::new(1), options, tidelog::machines(|_| Some(Counter(0))));
        Node { log: sim.log(), sim }
    }

    /// Appends `count` records of 1 KiB.
    fn append(&mut self, count: u64) -> Vec<Appended> {
        let pending: Vec<_> = (0..count).map(|n| self.log.append(payload(n))).collect();
        let results: Vec<_> = pending.into_iter().map(|append| self.sim.run(append).unwrap()).collect();
        assert!(
            results.iter().all(|appended| appended.index <= self.log.watermarks().high_water),
            "{:?}",
            self.log.watermarks()
        );
        results
    }

    /// Takes a snapshot, and returns the last index that it covers.
    fn snapshot(&mut self) -> Index {
        self.sim.run(self.log.snapshot()).unwrap().index
    }

    /// Waits until the low-water mark reaches `target`, and checks at every tick that it does not pass it.
    fn wait_low_water(&mut self, target: Index) -> PartitionStatus {
        let status = self.sim.run_until(|node| {
            let status = node.status().partitions.remove(0);
            assert!(status.low_water <= target, "{target} must be retained: {status:?}");
            (status.low_water == target).then_some(status)
        });
        assert_eq!(self.log.watermarks().low_water, target);
        status
    }

    /// Reads all records from `first` on, and counts them.
    fn read_from(&mut self, first: Offset) -> std::result::Result<usize, Error> {
        let records = self.sim.run(self.log.read(first..).consistency(ConsistencyLevel::Local).all())?;
        assert!(
            (first.0..)
                .zip(&records)
                .all(|(offset, record)| record.offset.0 == offset && record.payload.len() == 1024)
        );
        Ok(records.len())
    }
}

fn payload(n: u64) -> Vec<u8> {
    vec![n as u8; 1024]
}

#[test]
fn cursor_retains_entries_despite_retention_and_snapshot() {
    let mut node = Node::start(|config| config.retention.bytes = 1);
    node.sim.run(node.log.set_cursor("backup", Offset(0))).unwrap();
    let appended = node.append(100);
    let set_cursor = |node: &mut Node, name, offset| node.sim.run(node.log.set_cursor(name, Offset(offset)));
    set_cursor(&mut node, "backup", 19).unwrap();
    let covered_index = node.snapshot();
    assert!(covered_index >= appended[99].index, "{covered_index:?}");
    let status = node.wait_low_water(appended[19].index);
    assert_eq!((status.snapshot, status.low_water_held_by.as_str()), (covered_index, "log_start"));
    assert_eq!(node.read_from(Offset(19)).unwrap(), 81);
    let truncated = RequestError::Truncated { first: Offset(19) };
    assert_eq!(set_cursor(&mut node, "late", 18).unwrap_err(), truncated);
    assert_eq!(node.read_from(Offset(18)).unwrap_err(), truncated);
    assert_eq!(
        set_cursor(&mut node, "early", 200).unwrap_err(),
        RequestError::BeyondEnd { requested: Offset(200), end: Offset(100) }
    );

    // Entries before a cursor may be removed. With two cursors, the lower one applies.
    set_cursor(&mut node, "reader", 59).unwrap();
    set_cursor(&mut node, "backup", 79).unwrap();
    node.wait_low_water(appended[59].index);
    node.sim.run(node.log.delete_cursor("reader")).unwrap();
    node.wait_low_water(appended[79].index);
    assert_eq!(node.read_from(Offset(79)).unwrap(), 21);
    node.sim.run(node.log.delete_cursor("backup")).unwrap();
    node.append(20);
    assert_eq!(node.wait_low_water(covered_index.next()).low_water_held_by, "snapshot");
}

/// Retention lets readers see only the newest entries, but the state machine still needs the older ones, because no
/// snapshot covers them.
#[test]
fn reads_start_at_log_start_while_older_entries_are_retained() {
    let mut node = Node::start(|config| {
        config.retention.bytes = 64 << 10;
        config.snapshot.every = 1 << 40;
    });
    node.append(300);
    node.sim.run_for(Duration::from_secs(10));
    let watermarks = node.log.watermarks();
    let first = node.sim.run(node.log.describe()).unwrap().bounds.start;
    assert!(first > Offset(0) && first < Offset(300), "retention has moved the start: {first}");
    assert!(
        watermarks.low_water <= Index(1) && watermarks.first_readable > Index(1),
        "nothing is removed: {watermarks:?}"
    );
    assert!(node.read_from(first).unwrap() > 0);
    assert_eq!(node.read_from(Offset(first.0 - 1)).unwrap_err(), RequestError::Truncated { first });
    let page = node.sim.run(node.log.read_page(.., ConsistencyLevel::Local)).unwrap();
    assert_eq!(page.records[0].offset, first, "a read without an offset begins at the log start");
}
