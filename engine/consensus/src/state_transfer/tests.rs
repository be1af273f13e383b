use super::*;
use crate::RestoredState;
use crate::partition::fixtures::{clock, entry, follower, position};

/// Installs a snapshot up to `covered` on a follower that has 12 entries and its snapshot mark at 11. Also returns the
/// number of log operations that this emits.
fn install(is_missing_state: bool, covered: u64) -> (Installation, usize) {
    let commit_up_to = |last, log: &mut RestoredState| {
        (11..=last).for_each(|index| log.entry(&entry(index, 1, 1)));
        log.high_water(Index(last));
    };
    let meta = follower(|log| commit_up_to(covered, log)).snapshot_meta_at(Index(covered)).unwrap();
    let mut replica = follower(|log| {
        commit_up_to(12, log);
        log.snapshot_mark(position(11, 1));
    });
    replica.set_expects_settings(true);
    replica.environment_mut().missing_state = is_missing_state;
    let transfer = StateTransfer { machine: Some(MachineProgress::default()), repairs: &RepairPlanner::NEW };
    let mut effects = Effects::default();
    let installation = transfer.install(&mut replica, clock(0), &meta, NodeId(2), &mut effects);
    (installation, effects.log_ops.len())
}

#[test]
fn missing_state_accepts_snapshot_between_mark_and_log_end() {
    use Installation::{MarkPending, Obsolete, StateOnly};
    let installed = [10, 11, 12, 13].map(|covered_index| install(true, covered_index));
    assert_eq!(installed, [(Obsolete, 0), (StateOnly, 0), (MarkPending, 1), (Obsolete, 0)]);
    assert_eq!(install(false, 12), (Obsolete, 0));
}
