use super::*;
use crate::fixtures::{entry, log_start, position, two_entries, with};
use tidelog_types::{RecordKind, ReplicatedMs, Sequence, SessionId, SessionRef};

#[test]
fn the_log_is_replayed() {
    let mut r = two_entries();
    r.high_water(Index(1));
    r.hard_state(Generation(4), None);
    r.truncate(position(1, 1));
    r.entry(&entry(2, 4, 1));
    assert_eq!(r.check(), Ok(()));
    assert_eq!(r.last(), position(2, 4));
    assert_eq!((r.generation, r.vote, r.log.high_water()), (Generation(4), None, Index(1)));
    assert_eq!(r.log.newest_timestamp(), ReplicatedMs(20));
}

#[test]
fn a_mark_may_come_before_its_entries_but_not_without_them() {
    let mut r = two_entries();
    r.high_water(Index(3));
    let last = r.last();
    assert_eq!(r.check(), Err(RestoreFault::HighWater { last, found: Index(3) }));
    r.entry(&entry(3, 1, 1));
    assert_eq!((r.check(), r.log.high_water()), (Ok(()), Index(3)));
}

/// The committed entry at its index is another one, which sets no log start.
#[test]
fn a_log_start_that_was_cut_does_not_count() {
    for truncated in [false, true] {
        let mut r = two_entries();
        r.entry(&with(log_start(2), entry(3, 1, 1)));
        if truncated {
            r.truncate(position(2, 1));
            r.hard_state(Generation(2), None);
            r.entry(&entry(3, 2, 1));
        }
        r.high_water(Index(3));
        assert_eq!(r.check(), Ok(()));
        assert_eq!(r.log.starts().committed(), if truncated { Index::ZERO } else { Index(2) });
    }
}

fn range(first: u64, last: u64, generation: u64) -> DamagedRange {
    DamagedRange { first: Index(first), last: Index(last), generation: Generation(generation) }
}

#[test]
fn lost_entries_keep_their_places_until_they_are_cut_or_found() {
    let mut r = two_entries();
    r.high_water(Index(4));
    r.damaged(range(3, 4, 1));
    assert_eq!((r.check(), r.log.high_water()), (Ok(()), Index(4)), "a mark covers what is damaged, too");
    r.entry(&entry(5, 1, 1));
    r.hard_state(Generation(2), None);
    r.suspect(range(6, 6, 2));
    r.truncate(position(5, 1));
    assert!(r.log.damage().contains(Index(4)) && !r.log.damage().contains(Index(6)));
    r.moved(&entry(4, 1, 1), &[]);
    r.moved(&entry(5, 1, 1), &[]); // not damaged
    assert_eq!(r.log.damaged_from(Index(1)), Some(Index(3)));
    r.moved(&entry(3, 1, 1), &[]);
    assert!(r.check().is_ok() && !r.log.is_damaged());
    let mut clean = two_entries();
    (3..=5).for_each(|i| clean.entry(&entry(i, 1, 1)));
    assert_eq!(
        (r.log.sessions(), r.log.newest_timestamp()),
        (clean.log.sessions(), clean.log.newest_timestamp())
    );
}

#[test]
fn lost_entries_that_do_not_follow_are_a_contradiction() {
    for wrong in [range(4, 5, 1), range(3, 2, 1), range(3, 3, 0), range(3, 3, 2)] {
        let mut r = two_entries();
        r.damaged(wrong);
        assert!(r.check().is_err(), "{wrong:?}");
    }
    let mut r = two_entries();
    r.damaged(range(3, 3, 1));
    r.moved(&entry(3, 1, 0), &[]);
    assert!(matches!(r.check(), Err(RestoreFault::Entry { .. })));
}

#[test]
fn each_contradiction_is_named() {
    let faulty = |f: &dyn Fn(&mut RestoredState)| {
        let mut r = two_entries();
        f(&mut r);
        let fault = r.check().unwrap_err();
        r.entry(&entry(3, 1, 1)); // nothing after it counts
        assert_eq!(r.last().index, Index(2));
        fault
    };
    assert!(matches!(faulty(&|r| r.entry(&entry(4, 1, 1))), RestoreFault::Entry { .. }));
    assert!(matches!(faulty(&|r| r.entry(&entry(3, 1, 0))), RestoreFault::Entry { .. }));
    assert!(matches!(faulty(&|r| r.entry(&entry(3, 2, 1))), RestoreFault::Unpromised { .. }));
    let session = SessionRef { session: SessionId(1), sequence: Sequence(1) };
    let lost = EntryMeta { session: Some(session), ..entry(3, 1, 1) };
    assert!(matches!(faulty(&|r| r.entry(&lost)), RestoreFault::Session { .. }));
    assert!(matches!(faulty(&|r| r.hard_state(Generation(0), None)), RestoreFault::HardState { .. }));
    assert!(matches!(faulty(&|r| r.hard_state(Generation(1), None)), RestoreFault::HardState { .. }));
    assert!(matches!(
        faulty(&|r| r.hard_state(Generation(1), Some(NodeId(2)))),
        RestoreFault::HardState { .. }
    ));
    assert!(matches!(faulty(&|r| r.truncate(position(3, 1))), RestoreFault::Truncate { .. }));
    assert!(matches!(faulty(&|r| r.truncate(position(1, 2))), RestoreFault::Truncate { .. }));
    let below_mark = |r: &mut RestoredState| {
        r.high_water(Index(2));
        r.truncate(position(1, 1));
    };
    assert!(matches!(faulty(&below_mark), RestoreFault::Truncate { .. }));
}

#[test]
fn a_log_begins_behind_what_is_not_kept() {
    let mut r = two_entries();
    r.snapshot_mark(position(2, 1));
    assert_eq!((r.log.high_water(), r.snapshot()), (Index(2), position(2, 1)));
    r.low_water(Index(3));
    r.entry(&entry(3, 1, 1));
    r.low_water(Index(3));
    assert_eq!((r.check(), r.log.base().index, r.last().index), (Ok(()), Index(2), Index(3)));
}

#[test]
fn a_low_water_mark_needs_a_snapshot_or_a_log_start() {
    let faulty = |f: &dyn Fn(&mut RestoredState)| {
        let mut r = two_entries();
        f(&mut r);
        r.check().unwrap_err()
    };
    assert!(matches!(faulty(&|r| r.low_water(Index(2))), RestoreFault::LowWater { .. }));
    assert!(matches!(faulty(&|r| r.snapshot_mark(position(3, 1))), RestoreFault::Snapshot { .. }));
    assert!(matches!(faulty(&|r| r.snapshot_mark(position(2, 2))), RestoreFault::Snapshot { .. }));
    let back = |r: &mut RestoredState| {
        r.snapshot_mark(position(2, 1));
        r.low_water(Index(3));
        r.low_water(Index(2));
    };
    assert!(matches!(faulty(&back), RestoreFault::LowWater { .. }));
    let start =
        |first: u64| EntryMeta { kind: RecordKind::LogStart, control: log_start(first), ..entry(3, 1, 1) };
    assert!(matches!(faulty(&|r| r.entry(&start(4))), RestoreFault::LogStart { .. }));
    let mut r = two_entries();
    r.entry(&start(2));
    r.low_water(Index(2));
    assert_eq!((r.check(), r.log.base().index), (Ok(()), Index(1)));
    r.low_water(Index(3));
    assert!(matches!(r.check(), Err(RestoreFault::LowWater { .. })));
}

/// Earlier versions marked a snapshot although a higher low-water mark was on its way to the disk.
#[test]
fn the_mark_of_a_snapshot_may_follow_a_higher_low_water_mark() {
    let mut r = two_entries();
    r.entry(&with(log_start(3), entry(3, 1, 1)));
    r.high_water(Index(3));
    r.low_water(Index(3));
    r.snapshot_mark(position(1, 1));
    assert_eq!(r.check(), Ok(()));
}
