//! Tests of the admission and the retention of carried sets. In each log, the entries 3 to 5 hold ten records each.

use crate::partition::fixtures::{clock, config, entry, with_control};
use crate::partition::log::carried::CarriedDirectory;
use crate::partition::rules::tests::{Partition, cursor, simple_append, trim};
use crate::{Admitted, Effects, Proposal, Rejection, Replica, RestoredState};
use core::num::NonZeroU64;
use core::ops::Range;
use tidelog_types::{
    Authority, BatchHead, Carried, CarriedSet, Compaction, Control, Cycle, EntryMeta, Generation, Index,
    LogSettings, Offset, OffsetAndEpoch, Offsets, Position, RecoveryEpoch, ReplicatedMs,
};

/// The stored size of a carried entry with the usual payload of 64 bytes.
const ENTRY_BYTES: u64 = 192;

impl Partition {
    /// The first ten records are appended at the time 0, and the others at 1000.
    fn with_records(settings: LogSettings) -> Partition {
        let mut log = Partition::new(settings);
        for time in [0, 1000, 1000] {
            log.clock = clock(time);
            log.request_receipt(simple_append(10)).unwrap();
        }
        log
    }

    /// Returns whether the entry is new. `cycle` has the number and the end of its cycle.
    fn carry_bytes(
        &mut self,
        cycle: (u64, u64),
        offsets: Range<u64>,
        payload_len: usize,
    ) -> Result<bool, Rejection> {
        let meta = carried_entry(1, cycle, offsets);
        let mut effects = Effects::default();
        let result = self.replica.import(self.clock, &meta, payload_len, &mut effects);
        self.commit(&effects);
        result.map(|entry| entry.is_some())
    }

    fn carry(&mut self, cycle: (u64, u64), offsets: Range<u64>) -> Result<bool, Rejection> {
        self.carry_bytes(cycle, offsets, 64)
    }

    /// Runs cycle 1, whose entries 6 and 7 cover the offsets 0 to 8 and 8 to 20.
    fn compacted(settings: LogSettings) -> Partition {
        let mut log = Partition::with_records(settings);
        assert_eq!([log.carry((1, 20), 0..8), log.carry((1, 20), 8..20)], [Ok(true); 2]);
        log.request_receipt(compact(1, 20, 0)).unwrap();
        log
    }

    /// The first retained entry, the start offset and the set.
    fn layout(&self) -> (u64, u64, Option<CarriedSet>) {
        (
            self.replica.durability().log_start().0,
            self.replica.state().start().0,
            self.replica.state().carried(),
        )
    }

    #[track_caller]
    fn expect_failed_cycle(&mut self, proposal: Proposal) {
        let rejection = self.expect_rejection(proposal);
        assert!(matches!(rejection, Rejection::Compaction(_)), "{rejection:?}");
    }
}

fn carried_entry(index: u64, (number, end): (u64, u64), offsets: Range<u64>) -> EntryMeta {
    let newest = ReplicatedMs(if offsets.end <= 10 { 0 } else { 1000 });
    let offsets = Offsets { start: Offset(offsets.start), end: Offset(offsets.end) };
    let cycle = Cycle { number, end: Offset(end), ..Cycle::default() };
    let control = Control::Carried(Carried {
        offsets,
        cycle,
        newest,
        batch_bytes: 40,
        record_time: Default::default(),
    });
    EntryMeta { batch: BatchHead::NONE, ..with_control(control, entry(index, 1, 0)) }
}

fn compact(cycle: u64, end: u64, replaces: u64) -> Proposal {
    let end = Offset(end).into();
    let replaces = Index(replaces);
    let request = Compaction { cycle, end, replaces, settings_version: 1, ..Compaction::default() };
    Proposal::Compact { request, hint: Index::ZERO }
}

fn set(first: u64, last: u64, end: u64) -> Option<CarriedSet> {
    CarriedSet::from_words([first, last, end, (last - first + 1) * ENTRY_BYTES, 0])
}

#[test]
fn cycle_releases_entries_but_no_offsets() {
    let mut log = Partition::compacted(LogSettings::default());
    assert_eq!(log.layout(), (5, 0, set(6, 7, 20)));
    assert!(matches!(log.propose(compact(1, 20, 0)), Ok(Admitted::Existing(_))));
    assert_eq!([log.carry((1, 20), 8..20), log.carry((2, 30), 0..30)], [Ok(false), Ok(true)]);
    log.request_receipt(compact(2, 30, 7)).unwrap();
    let (first_retained, start, carried) = log.layout();
    assert!(first_retained > 7, "the previous set is released, but the log begins at {first_retained}");
    assert_eq!((start, carried), (0, set(9, 9, 30)));
    assert_eq!(log.request_receipt(simple_append(1)).unwrap().offset, Offset(30));
}

#[test]
fn incomplete_cycle_has_no_effect() {
    let mut log = Partition::with_records(LogSettings::default());
    assert_eq!(log.carry((1, 31), 0..8), Err(Rejection::BeyondEnd { end: Offset(30) }));
    assert!(log.carry((1, 20), 1..8).is_err(), "offset 0 would be missing");
    log.carry((1, 20), 0..8).unwrap();
    assert!(log.carry((1, 20), 9..20).is_err(), "offset 8 would be missing");
    assert!(log.carry((1, 20), 8..30).is_err() && log.carry((1, 30), 8..30).is_err(), "the end is fixed");
    log.expect_failed_cycle(compact(1, 20, 0));
    log.expect_failed_cycle(compact(1, 8, 0));
    assert_eq!(log.replica.state().carried(), None);
}

/// Regression: every new leader began a cycle of its own, and the copies filled the disks.
#[test]
fn interrupted_cycle_must_be_continued_until_a_trim_passes_its_end() {
    let mut log = Partition::with_records(LogSettings::default());
    log.carry((1, 20), 0..8).unwrap();
    let open = |log: &Partition| {
        log.replica.compaction_state().open.map(|last| (last.offsets.end.0, last.cycle.end.0))
    };
    for start in [0, 7, 19] {
        log.request_receipt(trim(start)).unwrap();
        assert_eq!(open(&log), Some((8, 20)));
        assert!(log.carry((2, 30), start..30).is_err());
    }
    log.request_receipt(trim(20)).unwrap();
    assert_eq!((open(&log), log.carry((2, 30), 20..30)), (None, Ok(true)));
    log.request_receipt(compact(2, 30, 0)).unwrap();
    assert_eq!(open(&log), None);
}

/// The set was appended after offset 30, so a cycle that ends earlier would leave it on the disks.
#[test]
fn new_cycle_must_release_the_previous_set() {
    let mut log = Partition::compacted(LogSettings::default());
    assert_eq!(log.replica.compaction_state().end_min, Offset(30));
    assert!(log.carry((2, 29), 0..29).is_err());
    assert_eq!(log.carry((2, 30), 0..29), Ok(true));
}

#[test]
fn cycle_ends_only_with_the_current_set_and_settings() {
    let mut log = Partition::compacted(LogSettings::default());
    log.carry((2, 30), 0..30).unwrap();
    log.expect_failed_cycle(compact(2, 30, 0));
    log.request_receipt(Proposal::Settings { version: 2, settings: LogSettings::default() }).unwrap();
    log.expect_failed_cycle(compact(2, 30, 7));
    let Proposal::Compact { request, hint } = compact(2, 30, 7) else { unreachable!() };
    log.request_receipt(Proposal::Compact { request: Compaction { settings_version: 2, ..request }, hint })
        .unwrap();
}

#[test]
fn cursor_holds_compaction_back() {
    let mut log = Partition::with_records(LogSettings::default());
    log.carry((1, 20), 0..20).unwrap();
    log.request_receipt(cursor("a", Some(19), 0)).unwrap();
    let expected = Rejection::HeldByCursor { name: "a".parse().unwrap(), offset: Offset(19) };
    assert_eq!(log.expect_rejection(compact(1, 20, 0)), expected);
    log.request_receipt(cursor("a", Some(20), 0)).unwrap();
    log.request_receipt(compact(1, 20, 0)).unwrap();
}

#[test]
fn trim_retains_the_rest_of_the_set() {
    let mut log = Partition::compacted(LogSettings::default());
    for (offset, expected_set) in [(7, set(6, 7, 20)), (8, set(7, 7, 20)), (19, set(7, 7, 20)), (20, None)] {
        log.clock = clock(2000);
        log.request_receipt(trim(offset)).unwrap();
        assert_eq!(log.layout(), (5, offset, expected_set));
        assert_eq!(log.replica.state().compacted_at().0, expected_set.map_or(0, |_| 1000));
    }
}

#[test]
fn retention_removes_only_expired_entries_of_the_set() {
    let settings = LogSettings { retention_age_ms: NonZeroU64::new(100), ..LogSettings::default() };
    let mut log = Partition::compacted(settings);
    assert!(log.apply_retention().is_some() && log.apply_retention().is_none());
    assert_eq!(log.layout(), (5, 8, set(7, 7, 20)));
    log.clock = clock(2000);
    assert!(log.apply_retention().is_some());
    assert!(matches!(log.layout(), (_, 30, None)), "{:?}", log.layout());
}

#[test]
fn quota_counts_the_set_but_does_not_keep_it_from_shrinking() {
    let mut log =
        Partition::with_records(LogSettings { quota_bytes: NonZeroU64::new(700), ..LogSettings::default() });
    log.carry_bytes((1, 30), 0..30, 640).unwrap();
    log.request_receipt(compact(1, 30, 0)).unwrap();
    assert_eq!(log.expect_rejection(simple_append(1)), Rejection::QuotaExceeded { quota: 700 });
    log.carry((2, 30), 0..30).unwrap();
    log.request_receipt(compact(2, 30, 6)).unwrap();
    log.request_receipt(simple_append(1)).unwrap();
}

/// Regression: survivors that compressed badly took a hundred times the quota.
#[test]
fn cycle_takes_at_most_a_tenth_more_than_the_quota() {
    let mut log = Partition::with_records(LogSettings {
        quota_bytes: NonZeroU64::new(10_240),
        ..LogSettings::default()
    });
    // The limit is 12,288 bytes, and each entry takes 128 bytes beside its payload.
    assert_eq!(log.carry_bytes((1, 30), 0..10, 8064), Ok(true));
    assert!(log.carry_bytes((1, 30), 10..30, 3969).is_err());
    assert_eq!(log.carry_bytes((1, 30), 10..30, 3968), Ok(true));
}

#[test]
fn missing_entry_is_neither_skipped_nor_released() {
    let mut directory = CarriedDirectory::default();
    let whole_set = set(6, 8, 30).unwrap();
    let find_all = |directory: &CarriedDirectory| {
        [7, 8, 19, 20].map(|offset| directory.find(whole_set, Offset(offset)).map(Index::get))
    };
    // Entry 7 was corrupt before the replica read it.
    directory.insert(&carried_entry(6, (1, 30), 0..8));
    directory.insert(&carried_entry(8, (1, 30), 20..30));
    assert_eq!(find_all(&directory), [Some(6), None, None, Some(8)]);
    assert_eq!(directory.remainder(whole_set, Offset(10)).first, Index(7));
    assert_eq!(directory.newest_set(Offset(0), ReplicatedMs(0)), None);
    directory.insert(&carried_entry(7, (1, 30), 8..20));
    assert_eq!(find_all(&directory), [Some(6), Some(7), Some(7), Some(8)]);
    // A recovery loses the end of the log.
    directory.truncate(Index(7));
    assert_eq!(find_all(&directory), [Some(6), Some(7), Some(7), None]);
}

#[test]
fn cycle_that_read_records_which_a_recovery_has_lost_has_no_effect() {
    let mut log = Partition::with_records(LogSettings::default());
    let last = log.replica.log().last();
    let generation = Generation::PER_RECOVERY_EPOCH;
    let first_of_epoch =
        EntryMeta { offset: Offset(30), ..entry(last.index.0 + 1, generation, last.generation.0) };
    let carried = EntryMeta {
        position: Position::new(Index(last.index.0 + 2), Generation(generation)),
        prev_generation: Generation(generation),
        offset: Offset(31),
        ..carried_entry(1, (1, 31), 0..31)
    };
    for entry in [first_of_epoch, carried] {
        log.replica
            .durability_mut()
            .log_mut()
            .append(&EntryMeta { timestamp: ReplicatedMs(1000), ..entry })
            .unwrap();
    }
    let end = OffsetAndEpoch::new(Offset(31), RecoveryEpoch(0));
    let request = Compaction { cycle: 1, end, settings_version: 1, ..Compaction::default() };
    let result =
        super::CompactionRules(log.replica.log()).check_compaction(request, Index::ZERO, ReplicatedMs(1000));
    assert_eq!(result, Err(Rejection::Diverged { end: Offset(30) }));
}

/// Another leader would end that cycle without knowing when its entries were read.
#[test]
fn entry_from_records_which_a_recovery_has_lost_is_rejected() {
    let mut log = Partition::with_records(LogSettings::default());
    let last = log.replica.log().last();
    let first_of_epoch = entry(last.index.0 + 1, Generation::PER_RECOVERY_EPOCH, last.generation.0);
    let first_of_epoch = EntryMeta { offset: Offset(30), timestamp: ReplicatedMs(1000), ..first_of_epoch };
    log.replica.durability_mut().log_mut().append(&first_of_epoch).unwrap();
    let Control::Carried(carried) = carried_entry(1, (1, 31), 0..8).control else { unreachable!() };
    let check =
        |epoch| super::CompactionRules(log.replica.log()).check_carried(carried, 1, RecoveryEpoch(epoch));
    assert_eq!(check(0), Err(Rejection::Diverged { end: Offset(30) }));
    assert!(check(1).is_ok());
}

#[test]
fn interrupted_cycle_can_end_after_a_seal() {
    let mut log = Partition::with_records(LogSettings::default());
    log.carry((1, 30), 0..8).unwrap();
    log.request_receipt(Proposal::Seal { authority: Authority::Force }).unwrap();
    log.carry((1, 30), 8..30).unwrap();
    log.request_receipt(compact(1, 30, 0)).unwrap();
    assert_eq!(log.layout().0, 6);
}

#[test]
fn checkpoint_has_the_set_and_its_directory() {
    let log = Partition::compacted(LogSettings::default());
    let mut checkpoint = Vec::new();
    log.replica.save(&mut checkpoint);
    let replica = Replica::new(config(), RestoredState::load(&checkpoint).unwrap(), log.clock);
    let carried = replica.log().newest_state().carried();
    assert_eq!(carried, set(6, 7, 20));
    assert_eq!(replica.log().carried().last(), log.replica.log().carried().last());
    assert_eq!(
        [0, 7, 8, 19, 20]
            .map(|offset| replica.log().carried_entry(carried.unwrap(), Offset(offset)).map(Index::get)),
        [Some(6), Some(6), Some(7), Some(7), None]
    );
}
