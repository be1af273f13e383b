//! Tests of the admission of offloads and expiries. In each log, the entries 3 to 5 hold ten records each.

use crate::partition::fixtures::clock;
use crate::partition::rules::tests::{Partition, cursor, simple_append, trim};
use crate::{Admitted, Effects, Proposal, Rejection};
use core::num::NonZeroU64;
use tidelog_types::{
    Archived, Expire, Index, LogSettings, Offload, Offset, OffsetAndEpoch, RecoveryEpoch, ReplicatedMs,
    Suspended,
};

fn offload(from: impl Into<OffsetAndEpoch>, end: u64, settings_version: u64) -> Proposal {
    let archived = Archived { end: Offset(end), bytes: 100 * end, ..Archived::default() };
    Proposal::Offload {
        request: Offload { from: from.into(), archived, settings_version },
        hint: Index::ZERO,
    }
}

fn expire(before: u64, remaining_bytes: u64) -> Proposal {
    let before = Offset(before).into();
    Proposal::Expire(Expire { before, newest: ReplicatedMs(0), remaining_bytes, settings_version: 1 })
}

impl Partition {
    /// The first twenty records are archived.
    fn tiered(settings: LogSettings) -> Partition {
        let mut log = Partition::new(settings);
        (0..3).for_each(|_| _ = log.request_receipt(simple_append(10)).unwrap());
        log.request_receipt(offload(Offset(0), 20, 1)).unwrap();
        log
    }

    /// The first retained entry, the start offset, the local start and the archived bytes.
    fn tiers(&self) -> [u64; 4] {
        let state = self.replica.state();
        let archived_bytes = state.archived().map_or(0, |archived| archived.bytes);
        [self.replica.durability().log_start().0, state.start().0, state.local_start().0, archived_bytes]
    }

    #[track_caller]
    fn expect_tiering_rejection(&mut self, proposal: Proposal) {
        let rejection = self.expect_rejection(proposal);
        assert!(matches!(rejection, Rejection::Tiering(_)), "{rejection:?}");
    }
}

#[test]
fn offload_releases_entries_but_no_offsets_and_trims_keep_the_rest() {
    let mut log = Partition::tiered(LogSettings::default());
    assert_eq!(log.tiers(), [5, 0, 20, 2000]);
    assert!(matches!(log.propose(offload(Offset(0), 10, 1)), Ok(Admitted::Existing(_))));
    log.request_receipt(trim(15)).unwrap();
    assert_eq!(log.tiers(), [5, 15, 20, 500]);
    log.request_receipt(trim(20)).unwrap();
    assert_eq!((log.tiers(), log.replica.state().archived()), ([5, 20, 20, 0], None));
}

#[test]
fn offload_needs_no_hole_the_same_history_and_the_same_settings() {
    let mut log = Partition::tiered(LogSettings::default());
    log.expect_tiering_rejection(offload(Offset(21), 30, 1));
    log.expect_tiering_rejection(offload(Offset(20), 30, 2));
    assert_eq!(log.expect_rejection(offload(Offset(20), 31, 1)), Rejection::BeyondEnd { end: Offset(30) });
    let in_lost_epoch = offload(OffsetAndEpoch::new(Offset(20), RecoveryEpoch(1)), 30, 1);
    assert!(matches!(log.expect_rejection(in_lost_epoch), Rejection::Diverged { .. }));
}

/// After a restart, a replica may have released entries for a log start that it no longer knows to be committed.
#[test]
fn uncommitted_offload_is_not_mistaken_for_a_trim() {
    for (log_start, is_trim) in [(trim(20), true), (offload(Offset(0), 20, 1), false)] {
        let mut log = Partition::new(LogSettings::default());
        (0..3).for_each(|_| _ = log.request_receipt(simple_append(10)).unwrap());
        log.replica.propose(log.clock, log_start, &mut Effects::default()).unwrap();
        assert_eq!(log.replica.log().is_released_by_trim(Index(5)), is_trim);
    }
}

#[test]
fn expiry_needs_the_retention_and_stops_at_cursors() {
    let by_age = LogSettings { retention_age_ms: NonZeroU64::new(5000), ..LogSettings::default() };
    let mut log = Partition::tiered(by_age);
    log.expect_tiering_rejection(expire(10, 0));
    log.request_receipt(cursor("reader", Some(5), 0)).unwrap();
    log.clock = clock(5000);
    log.expect_tiering_rejection(expire(21, 0));
    log.request_receipt(expire(10, 0)).unwrap();
    assert_eq!(log.tiers(), [5, 5, 20, 1500]);

    let mut log = Partition::tiered(LogSettings { suspended: Suspended::Retention, ..by_age });
    log.clock = clock(5000);
    log.expect_tiering_rejection(expire(10, 0));

    let mut log =
        Partition::tiered(LogSettings { retention_bytes: NonZeroU64::new(1000), ..LogSettings::default() });
    log.expect_tiering_rejection(expire(10, 100));
    log.request_receipt(expire(10, 900)).unwrap();
    assert_eq!(log.tiers(), [5, 10, 20, 900]);
}

/// Regression: the size of the local records was estimated from their offsets, and the estimate was too high.
#[test]
fn expiry_by_size_does_not_overestimate_the_local_records() {
    let mut log =
        Partition::new(LogSettings { retention_bytes: NonZeroU64::new(1000), ..LogSettings::default() });
    (0..20).for_each(|_| _ = log.request_receipt(simple_append(1)).unwrap());
    // The only local entry has 256 bytes, but nearly all records since the last sample of the log's size.
    log.request_receipt(simple_append(1000)).unwrap();
    log.request_receipt(offload(Offset(0), 20, 1)).unwrap();
    assert!(log.replica.log().record_bytes_from(Offset(20)) > 1000);
    log.expect_tiering_rejection(expire(20, 0));
}
