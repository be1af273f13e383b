//! Tests of the admission rules. In each log, entry 1 is the leader's no-op and entry 2 holds the settings.

use crate::partition::admission::tests::leader;
use crate::partition::fixtures::clock;
use crate::partition::overhead::{ALLOWANCE_MIN, RELEASE_THRESHOLD};
use crate::{Admitted, Effects, Proposal, Receipt, Rejection, Replica};
use core::num::NonZeroU64;
use tidelog_types::limits::CURSORS_MAX;
use tidelog_types::{
    Authority, BatchHead, Clock, Control, EntryMeta, Fence, Generation, Index, LogSettings, Offset,
    OffsetAndEpoch, RecoveryEpoch, ResourceId, Sequence, SessionId, SessionKey, SessionRef, Ticket,
};

/// A single voter that commits each entry immediately.
pub(in crate::partition) struct Partition {
    pub(in crate::partition) replica: Replica,
    /// The sequence number of the newest write to the WAL.
    ticket: Ticket,
    pub(in crate::partition) clock: Clock,
}

impl Partition {
    pub(in crate::partition) fn new(settings: LogSettings) -> Partition {
        let (replica, ticket, effects) = leader();
        let mut partition = Partition { replica, ticket, clock: Clock::default() };
        partition.commit(&effects);
        partition.request_receipt(Proposal::Settings { version: 1, settings }).unwrap();
        partition
    }

    pub(in crate::partition) fn commit(&mut self, effects: &Effects) {
        self.ticket = effects.log_ops.last().map_or(self.ticket, |op| op.ticket);
        self.replica.on_durable(self.clock, self.ticket, &mut Effects::default());
    }

    pub(in crate::partition) fn propose(&mut self, proposal: Proposal) -> Result<Admitted, Rejection> {
        let mut effects = Effects::default();
        let result = self.replica.propose(self.clock, proposal, &mut effects);
        self.commit(&effects);
        result
    }

    pub(in crate::partition) fn request_receipt(&mut self, proposal: Proposal) -> Result<Receipt, Rejection> {
        self.propose(proposal).map(|admitted| admitted.receipt())
    }

    pub(in crate::partition) fn expect_rejection(&mut self, proposal: Proposal) -> Rejection {
        self.request_receipt(proposal).unwrap_err()
    }

    pub(in crate::partition) fn apply_retention(&mut self) -> Option<Control> {
        let mut effects = Effects::default();
        let entry = self.replica.apply_retention(self.clock, Index::ZERO, &mut effects);
        self.commit(&effects);
        entry.map(|entry| entry.control)
    }
}

fn append(
    count: u32,
    session: Option<SessionRef>,
    fence: Option<Fence>,
    expected_end: Option<OffsetAndEpoch>,
) -> Proposal {
    Proposal::Append {
        batch: BatchHead::framed(count),
        session,
        fence,
        expected_end,
        record_bytes: 256,
        payload_crc: 0,
    }
}

pub(in crate::partition) fn simple_append(count: u32) -> Proposal {
    append(count, None, None, None)
}

pub(in crate::partition) fn trim(offset: u64) -> Proposal {
    Proposal::Trim { below: Offset(offset).into(), hint: Index::ZERO, authority: Authority::Force }
}

pub(in crate::partition) fn cursor(name: &str, offset: Option<u64>, expiry_ms: u64) -> Proposal {
    Proposal::Cursor {
        name: name.parse().unwrap(),
        at: offset.map(|offset| Offset(offset).into()),
        expiry_ms,
        authority: Authority::None,
    }
}

fn acquire_writer(key: u128, token: Option<u64>) -> Proposal {
    Proposal::AcquireWriter { key: SessionKey(key), token, window: 0 }
}

fn log_start(index: u64, offset: u64) -> Control {
    Control::LogStart { index: Index(index), offset: Offset(offset), prefix: tidelog_types::Prefix::None }
}

#[test]
fn retry_returns_original_offsets_after_trim_fencing_and_seal() {
    let mut log = Partition::new(LogSettings::default());
    log.request_receipt(simple_append(2)).unwrap();
    let opened_at = log
        .request_receipt(Proposal::OpenSession { key: SessionKey(1), terms: Default::default() })
        .unwrap()
        .position
        .index;
    let session = Some(SessionRef { session: SessionId(opened_at.0), sequence: Sequence(1) });
    let request = append(3, session, None, Some(Offset(2).into()));
    let first = log.request_receipt(request).unwrap();
    assert_eq!((first.offset, first.count), (Offset(2), 3), "control entries take no offset");
    for later_proposal in [trim(5), acquire_writer(2, None), Proposal::Seal { authority: Authority::Force }] {
        log.request_receipt(later_proposal).unwrap();
        assert_eq!(log.propose(request), Ok(Admitted::Existing(first)));
    }
    assert_eq!(
        log.expect_rejection(append(4, session, None, None)),
        Rejection::SequenceReused { offset: Offset(2) }
    );
    assert_eq!(log.expect_rejection(simple_append(1)), Rejection::Sealed { end: Offset(5) });
    assert_eq!(
        log.request_receipt(Proposal::Seal { authority: Authority::Force }).map(|receipt| receipt.offset),
        Ok(Offset(5))
    );
    let deletion = log.request_receipt(Proposal::Delete).unwrap().position.index;
    assert_eq!(log.replica.durability().log_start(), deletion, "a deletion releases every entry");
    assert_eq!(
        [request, trim(5), acquire_writer(3, None)].map(|late_proposal| log.expect_rejection(late_proposal)),
        [Rejection::Deleted; 3]
    );
    assert!(matches!(log.propose(Proposal::Delete), Ok(Admitted::Existing(_))));
}

#[test]
fn acquired_writer_admits_only_its_own_token() {
    let mut log = Partition::new(LogSettings::default());
    let fenced_append = |token| append(1, None, Some(Fence::writer(token)), None);
    assert_eq!(log.expect_rejection(fenced_append(1)), Rejection::FenceRequired);
    let first = log.request_receipt(acquire_writer(1, Some(6))).unwrap();
    assert_eq!(log.expect_rejection(acquire_writer(2, Some(6))), Rejection::TokenTooOld { newest: 6 });
    log.request_receipt(fenced_append(6)).unwrap();
    let second = log.request_receipt(acquire_writer(2, None)).unwrap();
    assert_eq!(
        [(first.token, first.offset), (second.token, second.offset)],
        [(6, Offset(0)), (7, Offset(1))]
    );
    assert_eq!(
        log.propose(acquire_writer(1, Some(6))),
        Ok(Admitted::Existing(first)),
        "a retry fences nobody"
    );
    let other_resource_fence = Some(Fence { resource: ResourceId::numbered(1), token: 7 });
    let stale_fence = Some(Fence::writer(6));
    let old_trim =
        Proposal::Trim { below: Offset(1).into(), hint: Index::ZERO, authority: stale_fence.into() };
    for proposal in [
        simple_append(1),
        fenced_append(6),
        fenced_append(8),
        append(1, None, other_resource_fence, None),
        old_trim,
        Proposal::Seal { authority: stale_fence.into() },
    ] {
        assert_eq!(log.expect_rejection(proposal), Rejection::TokenTooOld { newest: 7 }, "{proposal:?}");
    }
    assert!(log.request_receipt(fenced_append(7)).is_ok() && log.request_receipt(trim(1)).is_ok());
    log.request_receipt(Proposal::OpenSession { key: SessionKey(3), terms: Default::default() }).unwrap();
    assert_eq!(log.expect_rejection(acquire_writer(3, None)), Rejection::KeyInUse);
}

#[test]
fn trim_is_exact_and_blocked_by_earlier_cursor() {
    let mut log = Partition::new(LogSettings::default());
    (0..3).for_each(|_| _ = log.request_receipt(simple_append(10)).unwrap());
    log.request_receipt(cursor("a", Some(15), 100)).unwrap();
    assert_eq!(
        log.expect_rejection(trim(16)),
        Rejection::HeldByCursor { name: "a".parse().unwrap(), offset: Offset(15) }
    );
    assert_eq!(
        [trim(31), cursor("b", Some(31), 0)].map(|proposal| log.expect_rejection(proposal)),
        [Rejection::BeyondEnd { end: Offset(30) }; 2]
    );
    let wrong_hint = Proposal::Trim { below: Offset(15).into(), hint: Index(5), authority: Authority::Force };
    assert!(matches!(log.propose(wrong_hint), Ok(Admitted::New(entry)) if entry.control == log_start(4, 15)));
    assert!(matches!(log.propose(trim(3)), Ok(Admitted::Existing(_))));
    assert_eq!(log.expect_rejection(cursor("b", Some(14), 0)), Rejection::BelowStart { start: Offset(15) });
    log.clock = clock(100);
    let trim_index = log.request_receipt(trim(30)).unwrap().position.index;
    assert_eq!((log.replica.durability().log_start(), log.replica.state().start()), (trim_index, Offset(30)));
    assert_eq!(log.request_receipt(simple_append(1)).unwrap().offset, Offset(30));
}

/// Seed 19952: the deletion wrote no entry, so it was not replicated.
#[test]
fn cursor_that_has_expired_only_by_the_clock_is_deleted_by_an_entry() {
    let mut log = Partition::new(LogSettings::default());
    log.request_receipt(cursor("a", Some(0), 100)).unwrap();
    log.clock.now = log.clock.now.after(core::time::Duration::from_secs(1));
    log.clock.wall.0 += 1000;
    let last = log.replica.log().last().index;
    (0..2).for_each(|_| _ = log.request_receipt(cursor("a", None, 0)).unwrap());
    assert_eq!(log.replica.log().last().index, last.next());
}

#[test]
fn cursors_are_bounded() {
    let mut log = Partition::new(LogSettings::default());
    (0..CURSORS_MAX).for_each(|name| _ = log.request_receipt(cursor(&name.to_string(), Some(0), 0)).unwrap());
    assert_eq!(log.expect_rejection(cursor("more", Some(0), 0)), Rejection::CursorsFull);
    for allowed in [cursor("0", Some(0), 0), cursor("0", None, 0), cursor("more", Some(0), 0)] {
        log.request_receipt(allowed).unwrap();
    }
}

#[test]
fn retention_follows_settings_and_stops_at_cursor() {
    let mut log = Partition::new(LogSettings::default());
    (0..3).for_each(|_| _ = log.request_receipt(simple_append(10)).unwrap());
    log.request_receipt(cursor("a", Some(15), 5000)).unwrap();
    log.clock = clock(1000);
    assert!(log.apply_retention().is_none() && !log.replica.may_expire(), "the default removes nothing");
    let settings = LogSettings { retention_age_ms: NonZeroU64::new(10), ..LogSettings::default() };
    log.request_receipt(Proposal::Settings { version: 1, settings }).unwrap();
    assert_eq!(log.apply_retention(), None, "the log already has version 1, so the settings are ignored");
    log.request_receipt(Proposal::Settings { version: 2, settings }).unwrap();
    assert_eq!([log.apply_retention(), log.apply_retention()], [Some(log_start(4, 15)), None]);
    log.clock = clock(5000);
    assert_eq!([log.apply_retention(), log.apply_retention()], [Some(log_start(9, 30)), None]);
}

#[test]
fn quota_and_required_fence_reject_appends_without_dropping_records() {
    let mut log = Partition::new(LogSettings { quota_bytes: NonZeroU64::new(500), ..LogSettings::default() });
    assert!(log.request_receipt(simple_append(1)).is_ok() && log.request_receipt(simple_append(1)).is_ok());
    assert_eq!(log.expect_rejection(simple_append(1)), Rejection::QuotaExceeded { quota: 500 });
    assert!(log.apply_retention().is_none() && log.request_receipt(cursor("a", Some(2), 0)).is_ok());
    assert!(log.request_receipt(trim(2)).is_ok() && log.request_receipt(simple_append(1)).is_ok());
    let settings = LogSettings { require_fence: true, ..LogSettings::default() };
    log.request_receipt(Proposal::Settings { version: 2, settings }).unwrap();
    assert_eq!(log.expect_rejection(simple_append(1)), Rejection::FenceRequired);
    log.request_receipt(append(1, None, Some(Fence { resource: ResourceId::numbered(1), token: 1 }), None))
        .unwrap();
}

/// Recovery epoch 1 begins at offset 9, so a caller who saw offset 10 in epoch 0 has seen a record that was lost.
#[test]
fn position_lost_in_recovery_is_rejected() {
    let mut log = Partition::new(LogSettings::default());
    log.request_receipt(simple_append(9)).unwrap();
    let last = log.replica.log().last();
    let recovery_epoch = Generation::PER_RECOVERY_EPOCH;
    let first = crate::partition::fixtures::entry(last.index.0 + 1, recovery_epoch, last.generation.0);
    log.replica.durability_mut().log_mut().append(&EntryMeta { offset: Offset(9), ..first }).unwrap();
    let rules = super::AdmissionRules(log.replica.log());
    let now = log.replica.log().newest_timestamp();
    let lost_position = OffsetAndEpoch::new(Offset(10), RecoveryEpoch(0));
    let diverged = Some(Rejection::Diverged { end: Offset(9) });
    assert_eq!(rules.check_append(None, Some(lost_position)).err(), diverged);
    assert_eq!(rules.check_trim(lost_position, Index::ZERO, Authority::None, now).err(), diverged);
    assert_eq!(rules.check_cursor_position("a".parse().unwrap(), Some(lost_position), now).err(), diverged);
    assert_eq!(rules.check_append(None, Some(OffsetAndEpoch::new(Offset(10), RecoveryEpoch(1)))), Ok(()));
    assert_eq!(
        rules.writer_token(None),
        Ok(1 << 48),
        "a generated token has the recovery epoch in its top 16 bits"
    );
}

#[test]
fn retention_equal_to_quota_always_makes_room() {
    let bytes = NonZeroU64::new(100_000);
    let settings = LogSettings { retention_bytes: bytes, quota_bytes: bytes, ..LogSettings::default() };
    let mut log = Partition::new(settings);
    let mut rejected_count = 0;
    for count in 0..2000 {
        if log.request_receipt(simple_append(1 + count % 3)).is_err() {
            rejected_count += 1;
            assert!(log.apply_retention().is_some());
            log.request_receipt(simple_append(1)).unwrap();
        }
    }
    assert!(rejected_count > 50, "the quota rejects appends until retention has run: {rejected_count}");
}

fn numbered_fence(resource: u64, token: u64) -> Fence {
    Fence { resource: ResourceId::numbered(resource), token }
}

#[test]
fn fenced_log_needs_current_token_or_force_to_trim_or_seal() {
    let trim_and_seal = |authority| {
        [
            Proposal::Trim { below: Offset(1).into(), hint: Index::ZERO, authority },
            Proposal::Seal { authority },
        ]
    };
    for (require_fence, is_forced) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut log = Partition::new(LogSettings { require_fence, ..LogSettings::default() });
        let fence = if require_fence {
            numbered_fence(1, 7)
        } else {
            Fence::writer(log.request_receipt(acquire_writer(1, Some(7))).unwrap().token)
        };
        log.request_receipt(append(2, None, Some(fence), None)).unwrap();
        assert_eq!(
            trim_and_seal(Authority::None).map(|proposal| log.expect_rejection(proposal)),
            [Rejection::FenceRequired; 2]
        );
        let stale_proposals = trim_and_seal(Fence { token: 6, ..fence }.into());
        assert_eq!(
            stale_proposals.map(|proposal| log.expect_rejection(proposal)),
            [Rejection::TokenTooOld { newest: 7 }; 2]
        );
        for allowed in trim_and_seal(if is_forced { Authority::Force } else { fence.into() }) {
            assert!(matches!(log.propose(allowed), Ok(Admitted::New(_))));
        }
    }
}

/// Regression: the token of any resource could trim, and a trim by a new writer left the previous writer unfenced.
#[test]
fn token_absent_from_log_cannot_trim_or_seal() {
    let trim_and_seal = |authority| {
        [
            Proposal::Trim { below: Offset(1).into(), hint: Index::ZERO, authority },
            Proposal::Seal { authority },
        ]
    };
    let new_fenced_log = || Partition::new(LogSettings { require_fence: true, ..LogSettings::default() });
    let mut log = new_fenced_log();
    log.request_receipt(append(2, None, Some(numbered_fence(1, 7)), None)).unwrap();
    for fence in [numbered_fence(2, 1), numbered_fence(2, 7), numbered_fence(1, 8)] {
        assert_eq!(
            trim_and_seal(fence.into()).map(|proposal| log.expect_rejection(proposal)),
            [Rejection::FenceRequired; 2]
        );
    }
    log.request_receipt(append(1, None, Some(numbered_fence(1, 8)), None)).unwrap();
    log.request_receipt(Proposal::Trim {
        below: Offset(3).into(),
        hint: Index::ZERO,
        authority: numbered_fence(1, 8).into(),
    })
    .unwrap();
    assert_eq!(
        log.expect_rejection(Proposal::Seal { authority: numbered_fence(2, 1).into() }),
        Rejection::FenceRequired
    );
    log.request_receipt(Proposal::Seal { authority: numbered_fence(1, 8).into() }).unwrap();
    new_fenced_log()
        .request_receipt(Proposal::Seal { authority: numbered_fence(1, 8).into() })
        .expect("an empty partition has no token");
}

#[test]
fn fenced_cursor_requires_same_or_higher_token() {
    let mut log = Partition::new(LogSettings::default());
    let change = |offset: Option<u64>, authority| {
        let at = offset.map(|offset| Offset(offset).into());
        Proposal::Cursor { name: "a".parse().unwrap(), at, expiry_ms: 0, authority }
    };
    log.request_receipt(append(9, None, Some(numbered_fence(1, 99)), None)).unwrap();
    log.request_receipt(acquire_writer(1, Some(50))).unwrap();
    for (offset, authority) in [
        (1, Authority::None),
        (1, numbered_fence(2, 6).into()),
        (1, numbered_fence(2, 7).into()),
        (2, Authority::Force),
    ] {
        log.request_receipt(change(Some(offset), authority)).unwrap();
    }
    for offset in [Some(2), Some(9), None] {
        assert_eq!(log.expect_rejection(change(offset, Authority::None)), Rejection::FenceRequired);
        assert_eq!(
            log.expect_rejection(change(offset, numbered_fence(2, 6).into())),
            Rejection::TokenTooOld { newest: 7 }
        );
        for superseded_fence in [Fence::writer(49), numbered_fence(1, 99)] {
            assert_eq!(
                log.expect_rejection(change(offset, superseded_fence.into())),
                Rejection::TokenTooOld { newest: 50 }
            );
        }
    }
    log.request_receipt(change(None, Authority::Force)).unwrap();
    log.request_receipt(change(Some(0), Authority::None)).unwrap();
}

#[test]
fn unchanged_cursor_writes_no_entry_and_renewals_write_few() {
    let mut log = Partition::new(LogSettings::default());
    let last_index_before = log.replica.log().last().index.0;
    for ms in 0..1000 {
        log.clock = clock(ms);
        for proposal in [cursor("a", Some(0), 0), cursor("b", Some(0), 800), cursor("c", None, 0)] {
            log.request_receipt(proposal).unwrap();
        }
        let expiries =
            Vec::from_iter(log.replica.state().cursors(Default::default()).map(|cursor| cursor.expires));
        assert!(matches!(expiries[..], [None, Some(at)] if (ms + 800..=ms + 900).contains(&at.0)));
    }
    // One entry for "a", none for "c", and for "b" its creation and a renewal about every 100 ms.
    assert_eq!(log.replica.log().last().index.0 - last_index_before, 12);
}

#[test]
fn control_entries_are_bounded_and_exempt_from_retention_and_quota() {
    let bytes = NonZeroU64::new(1000);
    for (retention_bytes, quota_bytes) in [(bytes, None), (None, bytes)] {
        let mut log = Partition::new(LogSettings { retention_bytes, quota_bytes, ..LogSettings::default() });
        log.request_receipt(simple_append(9)).unwrap();
        let floods: [fn(u64) -> Proposal; 3] = [
            |n| cursor("a", Some(7 + n % 2), 0),
            |n| Proposal::OpenSession { key: SessionKey(n.into()), terms: Default::default() },
            |n| acquire_writer(u128::from(n + 1) << 32, None),
        ];
        for flood in floods {
            let rejected =
                (0..2 * ALLOWANCE_MIN).find_map(|n| Some((n, log.request_receipt(flood(n)).err()?)));
            assert!(
                matches!(rejected, Some((n, Rejection::Overhead { .. })) if n + 2 >= ALLOWANCE_MIN),
                "{rejected:?}"
            );
            assert_eq!(log.apply_retention(), None);
        }
        log.request_receipt(cursor("a", Some(9), 0)).unwrap();
        log.request_receipt(append(1, None, log.replica.state().writer().map(Fence::writer), None)).unwrap();
        log.request_receipt(cursor("a", Some(0), 0)).unwrap();
    }
}

#[test]
fn log_without_records_releases_control_entries() {
    let mut log = Partition::new(LogSettings::default());
    assert!(log.request_receipt(simple_append(9)).is_ok() && log.request_receipt(trim(9)).is_ok());
    let mut log_start_count = 0;
    for n in 0..4 * RELEASE_THRESHOLD {
        log.request_receipt(cursor("a", (n % 2 == 0).then_some(9), 0)).unwrap();
        log_start_count += u32::from(log.apply_retention().is_some());
        assert!(
            log.replica.log().last().index.0 - log.replica.durability().log_start().0 <= RELEASE_THRESHOLD
        );
    }
    assert_eq!((log_start_count, log.replica.state().start()), (4, Offset(9)));
}
