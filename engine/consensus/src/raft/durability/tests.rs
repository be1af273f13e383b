//! Tests of [`LogDurability`] alone. The tests play the WAL, and decide when each ticket becomes durable.

use super::*;
use crate::raft::environment::Environment;
use crate::raft::fixtures::{EntryList, entry, position};
use crate::raft::log::corruption::CorruptRange;
use crate::raft::membership::{Configuration, Member, Membership};
use std::sync::Arc;
use tidelog_types::NodeId;

/// The generation of the replica, and of the entries that it starts with.
const GENERATION: Generation = Generation(1);

/// Returns a log that is durable up to its entry `last`, and committed up to `high_water`.
fn recovered(last: u64, high_water: u64) -> LogDurability<EntryList> {
    let mut log = RaftLog::default();
    for index in 1..=last {
        log.append(&entry(index, 1, u64::from(index > 1))).unwrap();
    }
    log.commit(Index(high_water));
    LogDurability::new(log, GENERATION, Ticket(0))
}

/// Appends an entry of `generation`, and returns the ticket of its write.
fn append(durability: &mut LogDurability<EntryList>, generation: u64) -> Ticket {
    let last = durability.log().last();
    durability.log_mut().append(&entry(last.index.0 + 1, generation, last.generation.0)).unwrap();
    durability.issue_ticket(Generation(generation))
}

/// Reports the log operations in `effects` as durable, and returns the result of that report.
fn complete_writes(durability: &mut LogDurability<EntryList>, effects: &Effects) -> bool {
    durability.on_durable(effects.log_ops.last().expect("a log operation").ticket)
}

#[test]
fn entry_counts_only_once_its_ticket_is_durable() {
    let mut durability = recovered(2, 0);
    let ticket = append(&mut durability, 1);
    assert_eq!(durability.counted_index(), Index(2));
    assert_eq!(durability.confirmable(Index(2)), (Index(2), Ticket(0)));
    assert_eq!(durability.confirmable(Index(3)), (Index(3), ticket));

    durability.on_durable(ticket);
    assert_eq!(durability.counted_index(), Index(3));
}

#[test]
fn write_of_a_truncated_entry_does_not_make_its_replacement_durable() {
    let mut durability = recovered(2, 0);
    let mut effects = Effects::default();
    let old_ticket = append(&mut durability, 1);
    durability.truncate(Index(2), Generation(2), &mut effects);
    assert_eq!(effects.log_ops[0].kind, LogOpKind::Truncate { keep: position(2, 1) });
    let new_ticket = append(&mut durability, 2);

    durability.on_durable(old_ticket);
    assert_eq!(durability.counted_index(), Index(2));
    durability.on_durable(new_ticket);
    assert_eq!(durability.counted_index(), Index(3));
}

#[test]
fn committed_entry_is_applicable_only_once_it_is_durable_here() {
    let mut durability = recovered(2, 2);
    append(&mut durability, 1);
    durability.log_mut().commit(Index(3));
    assert_eq!(durability.committed_after(Index::ZERO), Index(3));
    assert_eq!(durability.applicable_after(Index::ZERO), Index(2));
}

#[test]
fn marks_take_effect_once_they_are_durable() {
    let mut durability = recovered(4, 4);
    let mut effects = Effects::default();
    durability.on_snapshot_taken(position(3, 1), GENERATION, &mut effects);
    assert!(durability.is_snapshot_mark_pending());
    assert_eq!(durability.log().snapshot(), Position::ZERO);
    complete_writes(&mut durability, &effects);
    assert_eq!(durability.log().snapshot(), position(3, 1));

    durability.raise_low_water(Index(4), GENERATION, &mut effects);
    assert_eq!(durability.watermarks().low_water, Index(1));
    assert_eq!(durability.marks_when_durable(), (position(3, 1), Index(3)));
    assert!(!durability.accepts_snapshot(position(2, 1)), "the pending mark removes that entry");
    complete_writes(&mut durability, &effects);
    assert_eq!(durability.watermarks().low_water, Index(4));
    assert!(!durability.is_low_water_pending());
}

#[test]
#[should_panic(expected = "invariant 10")]
fn low_water_mark_cannot_rely_on_a_pending_snapshot() {
    let mut durability = recovered(4, 4);
    let mut effects = Effects::default();
    durability.on_snapshot_taken(position(3, 1), GENERATION, &mut effects);
    durability.raise_low_water(Index(4), GENERATION, &mut effects);
}

#[test]
fn readers_see_the_replaced_log_until_a_snapshot_point_is_durable() {
    let local = Member { node: NodeId(1), added_at: Position::ZERO };
    let membership = Membership::new(local, Arc::new(Configuration::new(vec![NodeId(1)])));
    let point = recovered(9, 9).build_snapshot_point(Index(9), &Environment::default(), &membership).unwrap();
    let mut durability = recovered(3, 2);
    let mut effects = Effects::default();

    let has_snapshot = false;
    durability.restart_after(&point, has_snapshot, GENERATION, &mut effects);
    assert_eq!(durability.log().last(), position(9, 1));
    assert_eq!(durability.visible_high_water(), Index(2));
    assert_eq!(durability.watermarks().low_water, Index(1));

    assert!(complete_writes(&mut durability, &effects), "the new log becomes visible");
    assert_eq!(durability.visible_high_water(), Index(9));
    assert_eq!(durability.watermarks().low_water, Index(10));
}

#[test]
fn corrupt_entry_is_acknowledged_only_with_its_repair() {
    let mut durability = recovered(4, 1);
    let mut effects = Effects::default();
    durability.log_mut().mark_corrupt(Index(3), Index(3));
    assert_eq!(durability.confirmable(Index(4)), (Index(2), Ticket(0)));
    let range = CorruptRange { first: Index(3), last: Index(3), generation: GENERATION };
    assert_eq!(durability.next_range_to_repair(Index(1)), Some(range));

    durability.begin_repair(Index(3), Index(3), GENERATION, &mut effects);
    assert_eq!(durability.next_range_to_repair(Index(1)), None);
    assert_eq!(durability.confirmable(Index(4)), (Index(4), effects.log_ops[0].ticket));
    assert_eq!(durability.counted_index(), Index(2));

    complete_writes(&mut durability, &effects);
    assert_eq!(durability.counted_index(), Index(4));
}

#[test]
fn committed_corruption_blocks_only_a_state_machine_that_needs_the_entry() {
    let mut durability = recovered(4, 4);
    durability.log_mut().mark_corrupt(Index(2), Index(2));
    let with_machine = Environment { has_state_machine: true, ..Environment::default() };
    assert_eq!(durability.first_blocking_entry(&Environment::default()), None);
    assert_eq!(durability.first_blocking_entry(&with_machine), Some(Index(2)));

    durability.record_applied(Index(2));
    assert_eq!(durability.first_blocking_entry(&with_machine), None);
}

#[test]
fn only_durable_and_intact_entries_are_supplied_to_peers() {
    let mut durability = recovered(4, 4);
    append(&mut durability, 1);
    durability.log_mut().mark_corrupt(Index(2), Index(2));
    assert_eq!(durability.intact_range(Index(1), Index(5), GENERATION), Some((Index(1), Index(1))));
    assert_eq!(durability.intact_range(Index(2), Index(5), GENERATION), Some((Index(3), Index(4))));
    assert_eq!(durability.intact_range(Index(3), Index(4), Generation(2)), None);
}
