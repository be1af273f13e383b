//! Holds on a log through the public interface: the entries that a backup or a state machine needs are kept.

use crate::turned::{SEGMENT, Turned};
use std::io::{Cursor, Read, Result};
use std::time::Duration;
use tidelog::config::Config;
use tidelog::internal::Options;
use tidelog::positions::Index;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::status::PartitionStatus;
use tidelog::{Appended, Error, Level, LocalReplica, Offset, RequestError};
use tidelog_sim::World;

/// Counts entries.
struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> state_machine::Result<()> {
        self.0 += batch.len() as u64;
        Ok(())
    }
    fn snapshot(&mut self) -> Result<Snapshot> {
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
    turned: Turned,
    log: LocalReplica,
}

impl Node {
    fn start(set: impl FnOnce(&mut Config)) -> Node {
        let mut config = Config::single("/data/n");
        set(&mut config);
        let mut options = Options::from(&config);
        (options.wal.segment_size, options.scrub.rate) = (SEGMENT, 0);
        let turned = Turned::open_with(World::new(1), options, tidelog::machines(|_| Some(Counter(0))));
        Node { log: turned.log(), turned }
    }

    /// Appends `count` records of 1 KiB.
    fn append(&mut self, count: u64) -> Vec<Appended> {
        let pending: Vec<_> = (0..count).map(|n| self.log.append(payload(n))).collect();
        let all: Vec<_> = pending.into_iter().map(|append| self.turned.run(append).unwrap()).collect();
        assert!(all.iter().all(|at| at.index <= self.log.marks().high_water), "{:?}", self.log.marks());
        all
    }

    /// Takes a snapshot, and returns the last index that it covers.
    fn snapshot(&mut self) -> Index {
        self.turned.run(self.log.snapshot()).unwrap().index
    }

    /// Waits until the log begins at `low`. It must not begin later in any turn.
    fn wait_low_water(&mut self, low: Index) -> PartitionStatus {
        let status = self.turned.until(|node| {
            let status = node.status().partitions.remove(0);
            assert!(status.low_water <= low, "{low} is to be kept: {status:?}");
            (status.low_water == low).then_some(status)
        });
        assert_eq!(self.log.marks().low_water, low);
        status
    }

    /// Reads all records from `first` on, and counts them.
    fn read_from(&mut self, first: Offset) -> std::result::Result<usize, Error> {
        let records = self.turned.run(self.log.read(first..).level(Level::Local).all())?;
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
fn a_cursor_holds_what_the_retention_and_a_snapshot_would_let_go() {
    let mut node = Node::start(|config| config.retention.bytes = 1);
    node.turned.run(node.log.set_cursor("backup", Offset(0))).unwrap();
    let at = node.append(100);
    let set = |node: &mut Node, name, offset| node.turned.run(node.log.set_cursor(name, Offset(offset)));
    set(&mut node, "backup", 19).unwrap();
    let covered = node.snapshot();
    assert!(covered >= at[99].index, "{covered:?}");
    let status = node.wait_low_water(at[19].index);
    assert_eq!((status.snapshot, status.low_water_held_by.as_str()), (covered, "log_start"));
    assert_eq!(node.read_from(Offset(19)).unwrap(), 81);
    let gone = RequestError::Truncated { first: Offset(19) };
    assert_eq!(set(&mut node, "late", 18).unwrap_err(), gone);
    assert_eq!(node.read_from(Offset(18)).unwrap_err(), gone);
    assert_eq!(
        set(&mut node, "early", 200).unwrap_err(),
        RequestError::BeyondEnd { asked: Offset(200), end: Offset(100) }
    );

    // Copied entries may be removed. Of two cursors, the lower one counts.
    set(&mut node, "reader", 59).unwrap();
    set(&mut node, "backup", 79).unwrap();
    node.wait_low_water(at[59].index);
    node.turned.run(node.log.delete_cursor("reader")).unwrap();
    node.wait_low_water(at[79].index);
    assert_eq!(node.read_from(Offset(79)).unwrap(), 21);
    node.turned.run(node.log.delete_cursor("backup")).unwrap();
    node.append(20);
    assert_eq!(node.wait_low_water(covered.next()).low_water_held_by, "snapshot");
}

/// Retention lets readers see only the newest entries. The state machine still needs the older ones, because no
/// snapshot covers them.
#[test]
fn the_first_readable_entry_can_be_read_while_older_ones_are_kept() {
    let mut node = Node::start(|config| {
        config.retention.bytes = 64 << 10;
        config.snapshot.every = 1 << 40;
    });
    node.append(300);
    node.turned.run_for(Duration::from_secs(10));
    let marks = node.log.marks();
    let first = node.turned.run(node.log.describe()).unwrap().bounds.start;
    assert!(first > Offset(0) && first < Offset(300), "retention has moved the start: {first}");
    assert!(marks.low_water <= Index(1) && marks.first_readable > Index(1), "nothing is removed: {marks:?}");
    assert!(node.read_from(first).unwrap() > 0);
    assert_eq!(node.read_from(Offset(first.0 - 1)).unwrap_err(), RequestError::Truncated { first });
    let begun = node.turned.run(node.log.read_page(.., Level::Local)).unwrap();
    assert_eq!(begun.records[0].offset, first, "without an offset it begins there");
}
