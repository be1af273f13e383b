//! Pins through the public interface: the entries that a backup needs are kept.

use crate::turned::{SEGMENT, Turned};
use std::io::{Cursor, Read, Result};
use std::time::Duration;
use tidelog::config::Config;
use tidelog::internal::Options;
use tidelog::state_machine::{Applied, Fatal, SnapshotView, StateMachine};
use tidelog::{Engine, Index, Level, Partition, PartitionStatus, PinFor, RequestError, UnavailableReason};
use tidelog_sim::World;

/// Counts entries.
struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, _: Applied<'_>, _: &mut Vec<u8>) -> std::result::Result<(), Fatal> {
        self.0 += 1;
        Ok(())
    }
    fn snapshot(&mut self) -> Result<SnapshotView> {
        Ok(Box::new(Cursor::new(self.0.to_le_bytes())))
    }
    fn restore(&mut self, _: Index, snapshot: &mut dyn Read) -> Result<()> {
        let mut bytes = [0; 8];
        snapshot.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}

struct Node {
    turned: Turned,
    log: Partition,
}

impl Node {
    fn start(set: impl FnOnce(&mut Config)) -> Node {
        let mut config = Config::single("/data/n");
        set(&mut config);
        let options = Options { segment_bytes: SEGMENT, scrub_rate: 0, ..Options::from(&config) };
        let turned = Turned::open_with(World::new(1), options, Box::new(|_| Some(Box::new(Counter(0)))));
        Node { log: turned.log(), turned }
    }

    /// Appends `count` records of 1 KiB, and returns the last one's index.
    fn append(&mut self, count: u64) -> Index {
        let pending: Vec<_> = (0..count).map(|n| self.log.append(payload(n))).collect();
        let last = pending.into_iter().map(|append| self.turned.run(append).unwrap().index).max().unwrap();
        assert!(self.log.marks().high_water >= last, "{:?} behind {last}", self.log.marks());
        last
    }

    /// Takes a snapshot, and returns the last index that it covers.
    fn snapshot(&mut self) -> Index {
        self.turned.run(self.log.snapshot()).unwrap().index
    }

    /// Waits until the log begins at `low`. It must not begin later in any turn.
    fn wait_low_water(&mut self, low: Index) -> PartitionStatus {
        let status = self.turned.until(|node| {
            let status = node.status().partitions.remove(0);
            assert!(status.low_water <= low.0.max(1), "{low} is to be kept: {status:?}");
            (status.low_water == low.0).then_some(status)
        });
        assert_eq!(self.log.marks().low_water, low);
        status
    }

    /// Reads all records from `first` on, call by call, and counts them.
    fn read_from(&mut self, first: Index) -> std::result::Result<u64, RequestError> {
        let (mut next, mut count) = (first, 0);
        loop {
            let read = self.turned.run(self.log.read(next.., Level::Local))?;
            for record in &read.records {
                assert!(record.index >= next && record.payload.len() == 1024, "{:?}", record.index);
                count += 1;
            }
            next = read.next;
            if next > read.high_water {
                return Ok(count);
            }
        }
    }
}

fn payload(n: u64) -> Vec<u8> {
    vec![n as u8; 1024]
}

#[test]
fn a_pin_holds_what_a_snapshot_would_let_go() {
    let mut node = Node::start(|_| {});
    let last = node.append(100);
    let first = Index(last.0 - 80);
    let pin = node.log.pin(first, PinFor::Backup).unwrap();
    let covered = node.snapshot();
    assert!(covered >= last, "{covered:?}");
    let status = node.wait_low_water(first);
    assert_eq!((status.snapshot, status.low_water_held_by.as_str()), (covered.0, "backup"));
    assert_eq!(node.read_from(first).unwrap(), 81);
    let gone = node.log.pin(first.prev(), PinFor::Backup).unwrap_err();
    assert_eq!(gone, RequestError::Truncated { first });
    assert!(matches!(node.read_from(first.prev()), Err(RequestError::Truncated { .. })));
    let ahead = node.log.pin(Index(last.0 + 100), PinFor::Reader).unwrap_err();
    assert!(matches!(ahead, RequestError::Ahead { .. }), "{ahead}");

    // Copied entries may be removed. Of two pins, the lower one counts.
    let reader = node.log.pin(Index(first.0 + 40), PinFor::Reader).unwrap();
    assert!(pin.advance(Index(first.0 + 60)));
    let status = node.wait_low_water(Index(first.0 + 40));
    assert_eq!(status.low_water_held_by, "reader");
    drop(reader);
    assert_eq!(node.wait_low_water(Index(first.0 + 60)).low_water_held_by, "backup");
    assert_eq!(pin.first(), Some(Index(first.0 + 60)));
    assert_eq!(node.read_from(Index(first.0 + 60)).unwrap(), 21);
    drop(pin);
    assert_eq!(node.wait_low_water(covered.next()).low_water_held_by, "snapshot");
}

#[test]
fn a_pin_that_holds_too_many_bytes_ends() {
    let mut node = Node::start(|config| config.retention.pin_bytes = 64 << 10);
    let last = node.append(100);
    let first = Index(last.0 - 50);
    let pin = node.log.pin(first, PinFor::Backup).unwrap();
    node.snapshot();
    node.wait_low_water(first);
    // 51 KiB are less than it may hold; 111 KiB are not.
    assert_eq!(pin.first(), Some(first));
    node.append(60);
    let covered = node.snapshot();
    assert_eq!(node.wait_low_water(covered.next()).low_water_held_by, "snapshot");
    assert_eq!((pin.first(), pin.advance(Index(last.0 + 50))), (None, false));
    assert!(matches!(node.read_from(first), Err(RequestError::Truncated { .. })));
}

#[test]
fn a_pin_that_stands_still_for_too_long_ends() {
    let age = Duration::from_millis(700);
    let mut node = Node::start(|config| config.retention.pin_age = age);
    let last = node.append(50);
    let first = Index(last.0 - 20);
    let began = node.turned.now();
    let pin = node.log.pin(first, PinFor::Reader).unwrap();
    let covered = node.snapshot();
    node.wait_low_water(first);
    let status = node.wait_low_water(covered.next());
    let held = node.turned.now().since(began);
    assert!(held >= age && held < 4 * age, "it held for {held:?}");
    assert_eq!((status.low_water_held_by.as_str(), pin.first()), ("snapshot", None));
}

#[test]
fn a_node_that_has_ended_pins_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(Config::single(dir.path())).unwrap();
    let log = engine.partition(b"key");
    log.append("a").wait().unwrap();
    engine.close().unwrap();
    let refused = log.pin(Index(1), PinFor::Reader).unwrap_err();
    assert!(
        matches!(refused, RequestError::Unavailable { reason: UnavailableReason::Stopped, .. }),
        "{refused:?}"
    );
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
    let first = marks.first_readable;
    assert!(first > Index(1) && first <= marks.high_water, "retention has moved the start: {marks:?}");
    assert!(marks.low_water <= Index(1), "nothing is removed: {marks:?}");
    assert!(node.read_from(first).unwrap() > 0);
    assert_eq!(node.read_from(first.prev()), Err(RequestError::Truncated { first }));
    let begun = node.turned.run(node.log.read(.., Level::Local)).unwrap();
    assert!(
        begun.records.first().is_some_and(|record| record.index >= first),
        "without an index it begins there"
    );
}
