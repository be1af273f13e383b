//! Tests of the decisions of compaction. `tests/it/compaction.rs` runs whole cycles.

use super::policy::{Backlog, Policy, SETTLE_TIME};
use super::schedule::{Lane, Observation, Schedule, Throttle};
use super::sorter::{Budget, CreateScratchFile};
use super::survivors::{Expiry, KeyScan};
use crate::topic_config::CompactionSettings;
use bytes::Bytes;
use futures_util::FutureExt;
use std::num::NonZeroU64;
use std::time::Duration;
use tidelog_protocol::carried::StoredRecord;
use tidelog_types::{CarriedSet, Generation, Index, LogSettings, Monotonic, Offset, Offsets, ReplicatedMs};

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
        end_min: Offset(100),
        open_end: None,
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
fn cycle_waits_until_it_can_release_the_last_set_or_finish_the_open_one() {
    let policy = policy(&[("max.compaction.lag.ms", "1"), ("delete.retention.ms", "1")]);
    for (limit, open_end, is_due) in
        [(179, None, false), (180, None, true), (119, Some(120), false), (120, Some(120), true)]
    {
        let backlog = Backlog {
            limit: Offset(limit),
            end_min: Offset(180),
            open_end: open_end.map(Offset),
            ..backlog(MIB, 1)
        };
        assert_eq!(due_at(&policy, &backlog).is_some(), is_due, "{backlog:?}");
    }
}

#[test]
fn expired_tombstone_causes_a_cycle_unless_a_cursor_is_in_the_set() {
    let policy = policy(&[("delete.retention.ms", "8000")]);
    let backlog = backlog(0, 1000);
    assert_eq!(due_at(&policy, &backlog), Some(11));
    assert_eq!(due_at(&policy, &Backlog { limit: Offset(99), ..backlog }), None);
}

/// Runs both passes of a cycle at the time `now`, when the previous one has ended at 5,000. Returns the survivors, and how many the first pass has expected.
fn survivors_of(
    policy: Policy,
    now: u64,
    records: &[StoredRecord<'static>],
) -> (Vec<StoredRecord<'static>>, u64) {
    let create_file: CreateScratchFile = Box::new(|| Err(std::io::ErrorKind::StorageFull.into()));
    let budget = Budget { memory_bytes: 1000, reserve: &|_| false, create_file: &create_file };
    let mut scan = KeyScan::new(
        Expiry { policy, now: ReplicatedMs(now), log_end: Offset(100), compacted_at: ReplicatedMs(5000) },
        7,
        budget,
    );
    records.iter().for_each(|record| scan.note(record, 1).unwrap());
    let mut survivors = scan.finish(async |_| Ok::<(), std::io::Error>(())).now_or_never().unwrap().unwrap();
    (records.iter().filter_map(|record| survivors.select(*record).unwrap()).collect(), survivors.bytes())
}

fn offsets_of((records, expected_count): (Vec<StoredRecord<'_>>, u64)) -> Vec<u64> {
    assert_eq!(records.len() as u64, expected_count);
    records.iter().map(|record| record.offset.0).collect()
}

#[test]
fn newest_record_of_each_key_and_keyless_records_survive() {
    let keys = [Some("a"), None, Some("b"), Some("a"), None, Some("c"), Some("a")];
    let records = Vec::from_iter((0..).zip(keys).map(|(offset, key)| record(offset, key, true)));
    assert_eq!(offsets_of(survivors_of(policy(&[]), 100, &records)), [1, 2, 4, 5, 6]);
}

#[test]
fn tombstone_expires_from_its_first_cycle() {
    let policy = policy(&[("delete.retention.ms", "100")]);
    let (carried, _) = survivors_of(policy, 1000, &[record(0, Some("a"), false)]);
    assert_eq!(survivors_of(policy, 5099, &carried).0[0].carried_since, Some(ReplicatedMs(5000)));
    assert_eq!(offsets_of(survivors_of(policy, 5100, &carried)), [0; 0]);
}

#[test]
fn retention_drops_even_the_newest_record_of_a_key() {
    let settings = LogSettings { retention_age_ms: NonZeroU64::new(100), ..LogSettings::default() };
    let records = [record(9, Some("a"), true), record(10, Some("b"), true)];
    assert_eq!(offsets_of(survivors_of(policy_with(&[], settings), 110, &records)), [10]);
}

#[test]
fn cycle_moves_to_a_later_lane_when_its_work_exceeds_its_size() {
    let mut schedule = Schedule::default();
    let lane = |schedule: &Schedule| schedule.turn().map(|turn| turn.lane);
    schedule.on_due(MIB, at(7));
    assert_eq!(lane(&schedule), Some(Lane::ALL[0]));
    assert!(!schedule.end_turn(129 * MIB));
    assert_eq!((lane(&schedule), schedule.turn().unwrap().deadline), (Some(Lane::ALL[1]), at(7)));
    assert!(schedule.end_turn(1500 * MIB) && lane(&schedule).is_none());
    // The next cycle of that partition does not begin in the first lane again.
    schedule.on_due(MIB, at(8));
    assert_eq!(lane(&schedule), Some(Lane::ALL[2]));
    schedule.on_due(u64::MAX, at(9));
    assert!(schedule.end_turn(u64::MAX));
}

#[test]
fn idle_partition_is_inspected_only_after_a_change_or_when_a_cycle_is_due() {
    let policy = policy(&[("max.compaction.lag.ms", "50000")]);
    let mut schedule = Schedule::default();
    let time = ReplicatedMs(0);
    let high_water = Index(9);
    assert!(schedule.needs_inspection(&policy, (1, Generation(1)), high_water, at(0)));
    schedule
        .on_idle(Observation { at: at(0), time, high_water, valid_for: None, backlog: backlog(1, 0) }, at(0));
    let mut needs_inspection = |version, high_water, second| {
        schedule.needs_inspection(&policy, (version, Generation(1)), Index(high_water), at(second))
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
        let first_inspection = (0..)
            .find(|second| schedule.needs_inspection(&policy, (0, Generation(0)), Index(1), at(*second)));
        assert_eq!(first_inspection, Some(factor * SETTLE_TIME.as_secs()));
    }
    assert!(
        schedule.needs_inspection(&policy, (0, Generation(1)), Index(1), at(0)),
        "a new leader starts at once"
    );
}

#[test]
fn throttle_saves_no_credit_while_idle() {
    let mut throttle = Throttle::new(1000);
    let pauses =
        [(2000, 100), (1000, 100), (10, 200)].map(|(bytes, second)| throttle.charge(bytes, at(second)));
    assert_eq!(pauses.map(|pause| pause.as_millis()), [1950, 2950, 0]);
}
