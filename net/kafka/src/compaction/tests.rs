//! Tests of the decisions of compaction. `tests/it/compaction.rs` runs whole cycles.

use super::policy::{Backlog, Policy, SETTLE_TIME};
use super::schedule::{Observation, Schedule, Throttle};
use super::survivors::Survivors;
use crate::topic_config::CompactionSettings;
use bytes::Bytes;
use std::num::NonZeroU64;
use std::time::Duration;
use tidelog_protocol::carried::StoredRecord;
use tidelog_types::{CarriedSet, Index, LogSettings, Monotonic, Offset, Offsets, ReplicatedMs};

const MIB: u64 = 1 << 20;
static VALUE: Bytes = Bytes::from_static(b"value");

fn policy_with(properties: &[(&str, &str)], settings: LogSettings) -> Policy {
    let properties = properties.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    Policy { compaction: CompactionSettings::from_properties(&properties), settings }
}

fn policy(properties: &[(&str, &str)]) -> Policy {
    policy_with(properties, LogSettings::default())
}

/// Returns a set of 1 MiB that ends at offset 100, followed by 100 records that were appended at the time 0.
fn backlog(dirty_bytes: u64, oldest_tombstone: u64) -> Backlog {
    Backlog {
        set: CarriedSet::from_words([1, 1, 100, MIB, oldest_tombstone]),
        dirty: Offsets::new(Offset(100), 100),
        dirty_bytes,
        oldest_dirty: Some(ReplicatedMs(0)),
        limit: Offset(200),
        end_at_last_cycle: Offset::ZERO,
    }
}

/// Returns the first whole second at which a cycle is due, within a minute.
fn due_at(policy: &Policy, backlog: &Backlog) -> Option<u64> {
    (0..60).find(|second| policy.is_due(backlog, ReplicatedMs(1000 * second)))
}

fn at(second: u64) -> Monotonic {
    Monotonic(0).after(Duration::from_secs(second))
}

fn record(offset: u64, key: Option<&'static str>, has_value: bool) -> StoredRecord<'static> {
    let mut record = StoredRecord::native(Offset(offset), ReplicatedMs(offset), &VALUE);
    (record.view.key, record.view.value) = (key.map(str::as_bytes), record.view.value.filter(|_| has_value));
    record
}

#[test]
fn cycle_is_due_by_ratio_lag_or_quota() {
    let half_dirty = backlog(MIB, 0);
    let less_dirty = backlog(MIB / 2, 0);
    assert_eq!([half_dirty, less_dirty].map(|backlog| due_at(&policy(&[]), &backlog)), [Some(5), None]);
    assert_eq!(due_at(&policy(&[("min.cleanable.dirty.ratio", "0.3")]), &less_dirty), Some(5));
    assert_eq!(due_at(&policy(&[("min.compaction.lag.ms", "30000")]), &half_dirty), Some(30));
    assert_eq!(due_at(&policy(&[("max.compaction.lag.ms", "20000")]), &less_dirty), Some(20));
    let settings = LogSettings { quota_bytes: NonZeroU64::new(2 * MIB), ..LogSettings::default() };
    assert_eq!(due_at(&policy_with(&[], settings), &less_dirty), Some(5));
    let behind_cursor = Backlog { limit: Offset(100), ..half_dirty };
    assert_eq!(due_at(&policy(&[("max.compaction.lag.ms", "1")]), &behind_cursor), None);
}

#[test]
fn cycle_that_cannot_release_the_last_set_must_free_as_much() {
    let policy = policy(&[("min.cleanable.dirty.ratio", "0.01"), ("delete.retention.ms", "1")]);
    for (dirty_bytes, limit, is_due) in [(MIB, 150, false), (MIB, 180, true), (2 * MIB, 150, true)] {
        let backlog =
            Backlog { limit: Offset(limit), end_at_last_cycle: Offset(180), ..backlog(dirty_bytes, 1) };
        assert_eq!(due_at(&policy, &backlog).is_some(), is_due, "{backlog:?}");
    }
}

#[test]
fn backlog_is_divided_only_into_parts_that_outweigh_their_sets() {
    let backlog = backlog(10 * MIB, 0);
    assert_eq!(
        [109, 110, 145, 146].map(|end| backlog.may_divide_at(Offset(end))),
        [false, true, true, false]
    );
}

#[test]
fn expired_tombstone_causes_a_cycle_unless_a_cursor_is_in_the_set() {
    let policy = policy(&[("delete.retention.ms", "8000")]);
    let backlog = backlog(0, 1000);
    assert_eq!(due_at(&policy, &backlog), Some(11));
    assert_eq!(due_at(&policy, &Backlog { limit: Offset(99), ..backlog }), None);
}

#[test]
fn newest_record_of_each_key_and_keyless_records_survive() {
    let keys = [Some("a"), None, Some("b"), Some("a"), None, Some("c"), Some("a")];
    let records = Vec::from_iter((0..).zip(keys).map(|(offset, key)| record(offset, key, true)));
    let mut survivors = Survivors::new(policy(&[]), ReplicatedMs(100), Offset(100), 7, 1000);
    // The first three records are the old set.
    records[3..].iter().for_each(|record| survivors.note(record, true));
    let selected = records.iter().filter_map(|record| survivors.select(*record));
    assert_eq!(Vec::from_iter(selected.map(|record| record.offset.0)), [1, 2, 4, 5, 6]);
}

#[test]
fn tombstone_expires_from_its_first_cycle() {
    let policy = policy(&[("delete.retention.ms", "100")]);
    let cycle_at = |time| Survivors::new(policy, ReplicatedMs(time), Offset(100), 7, 1000);
    let mut first_cycle = cycle_at(5000);
    let carried = first_cycle.select(record(0, Some("a"), false)).unwrap();
    assert_eq!(first_cycle.oldest_tombstone(), ReplicatedMs(5000));
    assert_eq!(cycle_at(5099).select(carried).unwrap().carried_since, Some(ReplicatedMs(5000)));
    assert!(cycle_at(5100).select(carried).is_none());
}

#[test]
fn retention_drops_even_the_newest_record_of_a_key() {
    let settings = LogSettings { retention_age_ms: NonZeroU64::new(100), ..LogSettings::default() };
    let mut survivors = Survivors::new(policy_with(&[], settings), ReplicatedMs(110), Offset(100), 7, 1000);
    assert_eq!([9, 10].map(|time| survivors.select(record(time, Some("a"), true)).is_some()), [false, true]);
}

#[test]
fn table_of_keys_is_bounded() {
    let mut survivors = Survivors::new(policy(&[]), ReplicatedMs(0), Offset(100), 7, 200);
    let is_full = ["a", "a", "b"].map(|key| {
        survivors.note(&record(0, Some(key), true), true);
        survivors.is_full()
    });
    assert_eq!(is_full, [false, false, true]);
}

#[test]
fn idle_partition_is_inspected_only_after_a_change_or_when_a_cycle_is_due() {
    let policy = policy(&[("max.compaction.lag.ms", "50000")]);
    let mut schedule = Schedule::default();
    let time = ReplicatedMs(0);
    let high_water = Index(9);
    assert!(schedule.needs_inspection((&policy, 1), high_water, at(0)));
    schedule
        .on_idle(Observation { at: at(0), time, high_water, valid_for: None, backlog: backlog(1, 0) }, at(0));
    let mut needs_inspection = |version, high_water, second| {
        schedule.needs_inspection((&policy, version), Index(high_water), at(second))
    };
    assert!(!needs_inspection(1, 9, 49) && needs_inspection(1, 9, 50));
    assert!(!needs_inspection(1, 10, 4) && needs_inspection(1, 10, 5));
    assert!(needs_inspection(2, 9, 1));
}

#[test]
fn failed_cycles_back_off() {
    let policy = policy(&[]);
    let mut schedule = Schedule::default();
    for factor in [1, 2, 4] {
        schedule.on_failed(at(0));
        let first_inspection =
            (0..).find(|second| schedule.needs_inspection((&policy, 0), Index(1), at(*second)));
        assert_eq!(first_inspection, Some(factor * SETTLE_TIME.as_secs()));
    }
}

#[test]
fn throttle_saves_no_credit_while_idle() {
    let mut throttle = Throttle::new(1000);
    let pauses =
        [(2000, 100), (1000, 100), (10, 200)].map(|(bytes, second)| throttle.charge(bytes, at(second)));
    assert_eq!(pauses.map(|pause| pause.as_millis()), [1950, 2950, 0]);
}
