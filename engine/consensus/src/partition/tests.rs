//! Tests of replicas that start from a restored log with snapshots or corrupt entries.
//!
//! The arguments of `entry` are the index, the generation and the previous entry's generation.

use super::fixtures::{self, entry, session, two_entries, with_control};
use super::*;
use crate::raft::{Configuration, CorruptRange, Effects};
use tidelog_types::{
    EntryMeta, Generation, Index, NodeId, Position, RecoveryEpoch, ReplicatedMs, Sequence, SessionId,
    SessionRef,
};

/// Returns the settings of a replica on `node`, in a partition whose only voter is node 3.
fn config(node: u64) -> Config {
    Config { node: NodeId(node), configuration: Configuration::new(vec![NodeId(3)]), ..fixtures::config() }
}

/// Returns a log in which entry 2 opens a session, entries 3 to 5 are its requests, and a snapshot covers the entries
/// up to 3. If `is_corrupt` is set, entry 2 is corrupt.
fn log_with_session(is_corrupt: bool) -> RestoredState {
    let mut restored = RestoredState::new();
    restored.hard_state(Generation(1), Some(NodeId(3)));
    restored.entry(&entry(1, 1, 0));
    let open_session = with_control(session(7), entry(2, 1, 1));
    if is_corrupt {
        restored.corrupt_range(CorruptRange { first: Index(2), last: Index(2), generation: Generation(1) })
    } else {
        restored.entry(&open_session)
    }
    for index in 3..=5 {
        let session = SessionRef { session: SessionId(2), sequence: Sequence(index - 2) };
        restored.entry(&EntryMeta { session: Some(session), ..entry(index, 1, 1) });
    }
    restored.snapshot_mark(Position::new(Index(3), Generation(1)));
    restored
}

/// The corrupt entry that opened a session has been removed from the log, so only the snapshot can restore the session.
#[test]
fn snapshot_resolves_unknown_entry_below_low_water_mark() {
    let start_replica = |restored: RestoredState| Replica::new(config(3), restored, Clock::default());
    let meta = start_replica(log_with_session(false)).snapshot_meta_at(Index(3)).unwrap();
    let other_log_meta = {
        let mut restored = two_entries();
        restored.entry(&entry(3, 1, 1));
        restored.high_water(Index(3));
        start_replica(restored).snapshot_meta_at(Index(3)).unwrap()
    };
    let mut restored = log_with_session(true);
    restored.low_water(Index(4));
    assert!(restored.check().is_ok());
    let mut replica = start_replica(restored);
    assert_eq!((replica.log().corrupt_entries(), replica.log().unknown_from(Index(1))), (0, Some(Index(2))));
    assert!(!replica.is_electable(), "the replica does not know its sessions yet");
    assert!(!replica.resolve_from_snapshot(&other_log_meta), "the snapshot belongs to another log");
    assert!(replica.resolve_from_snapshot(&meta) && replica.is_electable());
    assert_eq!(replica.log().unknown_from(Index(1)), None);
    assert_eq!(
        *replica.log().sessions(),
        log_with_session(false).log.sessions().clone().pruned(Index(3), Index::ZERO)
    );
}

/// After a restart, the replica no longer knows that the log start in entry 3 was committed. It has already removed
/// entries 1 and 2, so it must still offer a snapshot point in their place.
#[test]
fn snapshot_point_exists_when_log_start_commit_is_lost() {
    let mut restored = two_entries();
    restored.entry(&with_control(fixtures::log_start(3), entry(3, 1, 1)));
    restored.low_water(Index(3));
    let replica = Replica::new(config(1), restored, Clock::default());
    assert_eq!(replica.durability().log_start(), Index(1));
    assert_eq!(replica.snapshot_point(Index::ZERO).map(|point| point.start().index), Some(Index(2)));
}

#[test]
fn log_restored_from_snapshot_rejects_truncation_below_it() {
    let mut restored = two_entries();
    restored.high_water(Index(2));
    let replica = Replica::new(config(3), restored, Clock::default());
    let meta = replica.snapshot_meta_at(Index(2)).unwrap();
    let mut from_snapshot =
        RestoredState::after_snapshot(SnapshotMeta::decode(&meta.encode()).unwrap(), Position::ZERO);
    assert_eq!(
        (from_snapshot.last(), from_snapshot.log.high_water(), from_snapshot.log.newest_timestamp()),
        (meta.position(), Index(2), ReplicatedMs(20))
    );
    from_snapshot.entry(&entry(3, 1, 1));
    from_snapshot.truncate(meta.position());
    assert_eq!(from_snapshot.check(), Ok(()));
    from_snapshot.truncate(Position::new(Index(1), Generation(1)));
    assert!(matches!(from_snapshot.check(), Err(RestoreFault::Truncate { .. })));
}

/// Returns the log of a single voter after a crash, whose entry 2 is suspect and whose entry 3 is intact.
fn log_with_suspect_entry() -> (RestoredState, CorruptRange) {
    let mut restored = RestoredState::new();
    let suspect = CorruptRange { first: Index(2), last: Index(2), generation: Generation(1) };
    restored.hard_state(Generation(1), Some(NodeId(1)));
    restored.entry(&entry(1, 1, 0));
    restored.suspect_range(suspect);
    restored.entry(&entry(3, 1, 1));
    (restored, suspect)
}

/// Starts a single voter from a checkpoint of `restored`. Returns it if it gives up its tail.
fn give_up_tail(restored: &RestoredState, effects: &mut Effects) -> Option<Replica> {
    let mut checkpoint = Vec::new();
    restored.save(&mut checkpoint);
    let mut replica =
        Replica::new(fixtures::config(), RestoredState::load(&checkpoint).unwrap(), Clock::default());
    replica.handle(Clock::default(), Input::GiveUpTornTail(Index::ZERO), effects).then_some(replica)
}

/// Regression: after a second crash, the intact entry after the torn one made the voter wait for an operator.
#[test]
fn single_voter_truncates_torn_write_after_second_crash() {
    let clock = Clock::default();
    let mut effects = Effects::default();
    let (mut restored, suspect) = log_with_suspect_entry();
    restored.torn_range(suspect);
    let mut replica = give_up_tail(&restored, &mut effects).expect("the tail is torn");
    assert_eq!(replica.log().last().index, Index(1));
    replica.tick(clock, &mut effects);
    while let Some(op) = core::mem::take(&mut effects.log_ops).pop() {
        replica.on_durable(clock, op.ticket, &mut effects);
    }
    assert_eq!(
        (replica.is_leader(), replica.end_offset(), replica.state().recovery_epoch()),
        (true, Offset(1), RecoveryEpoch(1))
    );
}

#[test]
fn suspect_entry_is_kept_without_valid_evidence_of_a_torn_write() {
    let is_kept = |replay: &dyn Fn(&mut RestoredState, CorruptRange)| {
        let (mut restored, suspect) = log_with_suspect_entry();
        replay(&mut restored, suspect);
        give_up_tail(&restored, &mut Effects::default()).is_none()
    };
    let is_kept_after = |replay: &dyn Fn(&mut RestoredState, CorruptRange)| {
        is_kept(&|restored, suspect| {
            restored.torn_range(suspect);
            replay(restored, suspect)
        })
    };
    assert!(is_kept(&|_, _| {}), "the WAL has no evidence, for example because a read failed");
    assert!(!is_kept_after(&|_, _| {}));
    assert!(is_kept_after(&|restored, _| restored.entry(&entry(4, 1, 1))), "the log has grown");
    assert!(
        is_kept_after(&|restored, suspect| restored.corrupt_range(suspect)),
        "a repaired copy is corrupt"
    );
    assert!(is_kept_after(&|restored, _| restored.high_water(Index(2))), "the entry is committed");
    assert!(
        is_kept_after(&|restored, _| restored.mark_unknown_configuration(Index(2))),
        "it is a configuration"
    );
}

#[test]
fn replica_whose_log_begins_after_the_log_start_campaigns_last() {
    let replica = |log_start: Option<u64>| {
        let mut replica = fixtures::follower(|log| {
            let trim =
                log_start.map(|first| fixtures::with_control(fixtures::log_start(first), entry(11, 1, 1)));
            trim.iter().for_each(|trim| log.entry(trim));
            log.snapshot_mark(fixtures::position(8, 1));
            log.low_water(Index(9));
        });
        replica.set_expects_settings(true);
        replica
    };
    // The replica need not know that the log start is committed.
    assert_eq!([None, Some(8), Some(9)].map(|log_start| replica(log_start).has_gap()), [true, true, false]);
    let campaigns_at_first_timeout = |mut replica: Replica| {
        let mut effects = Effects::default();
        let now = replica.status().campaign_at.unwrap();
        replica.tick(Clock { now, ..Clock::default() }, &mut effects);
        !effects.send_now.is_empty()
    };
    assert_eq!(
        [None, Some(9)].map(|log_start| campaigns_at_first_timeout(replica(log_start))),
        [false, true]
    );
}
