//! Tests of the WAL replay. `entry(index, generation, previous_generation)` builds an entry.

use super::*;
use crate::partition::fixtures::{entry, log_start, position, two_entries, with_control};
use tidelog_types::{RecordKind, ReplicatedMs, Sequence, SessionId, SessionRef};

#[test]
fn replay_restores_log_and_hard_state() {
    let mut state = two_entries();
    state.high_water(Index(1));
    state.hard_state(Generation(4), None);
    state.truncate(position(1, 1));
    state.entry(&entry(2, 4, 1));
    assert_eq!(state.check(), Ok(()));
    assert_eq!(state.last(), position(2, 4));
    assert_eq!((state.generation, state.vote, state.log.high_water()), (Generation(4), None, Index(1)));
    assert_eq!(state.log.newest_timestamp(), ReplicatedMs(20));
}

#[test]
fn high_water_mark_may_precede_entries_but_requires_them() {
    let mut state = two_entries();
    state.high_water(Index(3));
    let last = state.last();
    assert_eq!(state.check(), Err(RestoreFault::HighWater { last, found: Index(3) }));
    state.entry(&entry(3, 1, 1));
    assert_eq!((state.check(), state.log.high_water()), (Ok(()), Index(3)));
}

/// Entry 3 sets a log start. If it is truncated, another entry is committed at index 3, and the log start must not
/// take effect.
#[test]
fn truncated_log_start_entry_has_no_effect() {
    for truncated in [false, true] {
        let mut state = two_entries();
        state.entry(&with_control(log_start(2), entry(3, 1, 1)));
        if truncated {
            state.truncate(position(2, 1));
            state.hard_state(Generation(2), None);
            state.entry(&entry(3, 2, 1));
        }
        state.high_water(Index(3));
        assert_eq!(state.check(), Ok(()));
        assert_eq!(state.log.log_starts().committed(), if truncated { Index::ZERO } else { Index(2) });
    }
}

fn range(first: u64, last: u64, generation: u64) -> CorruptRange {
    CorruptRange { first: Index(first), last: Index(last), generation: Generation(generation) }
}

#[test]
fn corrupt_entries_keep_indexes_until_truncated_or_repaired() {
    let mut state = two_entries();
    state.high_water(Index(4));
    state.corrupt_range(range(3, 4, 1));
    assert_eq!(
        (state.check(), state.log.high_water()),
        (Ok(()), Index(4)),
        "the mark covers corrupt entries too"
    );
    state.entry(&entry(5, 1, 1));
    state.hard_state(Generation(2), None);
    state.suspect_range(range(6, 6, 2));
    state.truncate(position(5, 1));
    assert!(state.log.corruption().contains(Index(4)) && !state.log.corruption().contains(Index(6)));
    state.rewritten_entry(&entry(4, 1, 1), &[]);
    state.rewritten_entry(&entry(5, 1, 1), &[]); // not corrupt
    assert_eq!(state.log.corrupt_from(Index(1)), Some(Index(3)));
    state.rewritten_entry(&entry(3, 1, 1), &[]);
    assert!(state.check().is_ok() && !state.log.is_corrupt());
    let mut intact_state = two_entries();
    (3..=5).for_each(|i| intact_state.entry(&entry(i, 1, 1)));
    assert_eq!(
        (state.log.sessions(), state.log.newest_timestamp()),
        (intact_state.log.sessions(), intact_state.log.newest_timestamp())
    );
}

#[test]
fn corrupt_range_inconsistent_with_log_is_rejected() {
    // A gap after the log's end, an empty range, generation 0, and a generation above the hard state.
    for invalid_range in [range(4, 5, 1), range(3, 2, 1), range(3, 3, 0), range(3, 3, 2)] {
        let mut state = two_entries();
        state.corrupt_range(invalid_range);
        assert!(state.check().is_err(), "{invalid_range:?}");
    }
    let mut state = two_entries();
    state.corrupt_range(range(3, 3, 1));
    state.rewritten_entry(&entry(3, 1, 0), &[]);
    assert!(matches!(state.check(), Err(RestoreFault::Entry { .. })));
}

#[test]
fn each_inconsistency_reports_its_fault() {
    let fault_after = |replay: &dyn Fn(&mut RestoredState)| {
        let mut state = two_entries();
        replay(&mut state);
        let fault = state.check().unwrap_err();
        state.entry(&entry(3, 1, 1)); // records after a fault are ignored
        assert_eq!(state.last().index, Index(2));
        fault
    };
    assert!(matches!(fault_after(&|state| state.entry(&entry(4, 1, 1))), RestoreFault::Entry { .. }));
    assert!(matches!(fault_after(&|state| state.entry(&entry(3, 1, 0))), RestoreFault::Entry { .. }));
    assert!(matches!(
        fault_after(&|state| state.entry(&entry(3, 2, 1))),
        RestoreFault::AboveHardState { .. }
    ));
    let session = SessionRef { session: SessionId(1), sequence: Sequence(1) };
    let entry_without_open_session = EntryMeta { session: Some(session), ..entry(3, 1, 1) };
    assert!(matches!(
        fault_after(&|state| state.entry(&entry_without_open_session)),
        RestoreFault::Session { .. }
    ));
    assert!(matches!(
        fault_after(&|state| state.hard_state(Generation(0), None)),
        RestoreFault::HardState { .. }
    ));
    assert!(matches!(
        fault_after(&|state| state.hard_state(Generation(1), None)),
        RestoreFault::HardState { .. }
    ));
    assert!(matches!(
        fault_after(&|state| state.hard_state(Generation(1), Some(NodeId(2)))),
        RestoreFault::HardState { .. }
    ));
    assert!(matches!(fault_after(&|state| state.truncate(position(3, 1))), RestoreFault::Truncate { .. }));
    assert!(matches!(fault_after(&|state| state.truncate(position(1, 2))), RestoreFault::Truncate { .. }));
    let truncate_committed = |state: &mut RestoredState| {
        state.high_water(Index(2));
        state.truncate(position(1, 1));
    };
    assert!(matches!(fault_after(&truncate_committed), RestoreFault::Truncate { .. }));
}

#[test]
fn low_water_mark_advances_snapshot_point() {
    let mut state = two_entries();
    state.snapshot_mark(position(2, 1));
    assert_eq!((state.log.high_water(), state.snapshot()), (Index(2), position(2, 1)));
    state.low_water(Index(3));
    state.entry(&entry(3, 1, 1));
    state.low_water(Index(3));
    assert_eq!(
        (state.check(), state.log.snapshot_point().index, state.last().index),
        (Ok(()), Index(2), Index(3))
    );
}

#[test]
fn low_water_mark_requires_snapshot_or_log_start() {
    let fault_after = |replay: &dyn Fn(&mut RestoredState)| {
        let mut state = two_entries();
        replay(&mut state);
        state.check().unwrap_err()
    };
    assert!(matches!(fault_after(&|state| state.low_water(Index(2))), RestoreFault::LowWater { .. }));
    assert!(matches!(
        fault_after(&|state| state.snapshot_mark(position(3, 1))),
        RestoreFault::Snapshot { .. }
    ));
    assert!(matches!(
        fault_after(&|state| state.snapshot_mark(position(2, 2))),
        RestoreFault::Snapshot { .. }
    ));
    let move_backwards = |state: &mut RestoredState| {
        state.snapshot_mark(position(2, 1));
        state.low_water(Index(3));
        state.low_water(Index(2));
    };
    assert!(matches!(fault_after(&move_backwards), RestoreFault::LowWater { .. }));
    let log_start_entry =
        |first: u64| EntryMeta { kind: RecordKind::LogStart, control: log_start(first), ..entry(3, 1, 1) };
    assert!(matches!(fault_after(&|state| state.entry(&log_start_entry(4))), RestoreFault::LogStart { .. }));
    let mut state = two_entries();
    state.entry(&log_start_entry(2));
    state.low_water(Index(2));
    assert_eq!((state.check(), state.log.snapshot_point().index), (Ok(()), Index(1)));
    state.low_water(Index(3));
    assert!(matches!(state.check(), Err(RestoreFault::LowWater { .. })));
}

/// Replays the entries 1 to 3, of which `unknown` are corrupt, and a recovery that has skipped entry 2. Returns whether
/// any entry is still unknown afterwards.
fn is_unknown_after_skip(unknown: &[u64], is_chosen: bool) -> bool {
    let mut state = RestoredState::new();
    state.hard_state(Generation(2), None);
    for index in 1..=3 {
        if unknown.contains(&index) {
            state.corrupt_range(CorruptRange {
                first: Index(index),
                last: Index(index),
                generation: Generation(1),
            });
        } else {
            state.entry(&entry(index, 1, index.min(2) - 1));
        }
    }
    // Entry 4 stands for the configuration entry of the recovery.
    state.entry(&entry(4, 2, 1));
    if is_chosen {
        state.added = position(4, 2);
    }
    state.entry(&with_control(Control::Skip { first: Index(2), last: Index(2) }, entry(5, 2, 2)));
    state.repeat_skips();
    assert_eq!(state.check(), Ok(()));
    state.log.sessions().has_unknown()
}

#[test]
fn restart_repeats_only_the_skips_of_the_replicas_own_recovery() {
    assert!(!is_unknown_after_skip(&[2], true));
    assert!(is_unknown_after_skip(&[2], false), "another replica was chosen");
    assert!(is_unknown_after_skip(&[2, 3], true), "entry 3 became corrupt after the recovery");
}

#[test]
fn snapshot_mark_of_removed_entry_is_a_fault() {
    let mut state = two_entries();
    state.entry(&with_control(log_start(3), entry(3, 1, 1)));
    state.high_water(Index(3));
    state.low_water(Index(3));
    state.snapshot_mark(position(1, 1));
    assert!(matches!(state.check(), Err(RestoreFault::Snapshot { .. })));
}
