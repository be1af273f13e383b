use crate::fixtures::clock;
use crate::replica::admission::tests::leader;
use crate::replica::overhead::{ALLOWANCE_MIN, RELEASED_FROM};
use crate::{Admitted, Effects, Proposal, Receipt, Refused, Replica};
use core::num::NonZeroU64;
use tidelog_types::limits::CURSORS_MAX;
use tidelog_types::{
    At, Authority, BatchHead, Clock, Control, EntryMeta, Era, Fence, Generation, Index, LogSettings, Offset,
    ResourceId, Sequence, SessionId, SessionKey, SessionRef, Ticket,
};

/// A single voter that commits each entry at once.
struct Partition {
    replica: Replica,
    ticket: Ticket,
    clock: Clock,
}

impl Partition {
    fn new(settings: LogSettings) -> Partition {
        let (replica, ticket, effects) = leader();
        let mut partition = Partition { replica, ticket, clock: Clock::default() };
        partition.commit(&effects);
        partition.ask(Proposal::Settings { version: 1, settings }).unwrap();
        partition
    }

    fn commit(&mut self, effects: &Effects) {
        self.ticket = effects.append.last().map_or(self.ticket, |step| step.ticket);
        self.replica.durable(self.clock, self.ticket, &mut Effects::default());
    }

    fn propose(&mut self, proposal: Proposal) -> Result<Admitted, Refused> {
        let mut effects = Effects::default();
        let answer = self.replica.propose(self.clock, proposal, &mut effects);
        self.commit(&effects);
        answer
    }

    fn ask(&mut self, proposal: Proposal) -> Result<Receipt, Refused> {
        self.propose(proposal).map(|admitted| admitted.receipt())
    }

    fn refusal(&mut self, proposal: Proposal) -> Refused {
        self.ask(proposal).unwrap_err()
    }

    fn retain(&mut self) -> Option<Control> {
        let mut effects = Effects::default();
        let entry = self.replica.retain(self.clock, &mut effects);
        self.commit(&effects);
        entry.map(|entry| entry.control)
    }
}

fn append(count: u32, session: Option<SessionRef>, fence: Option<Fence>, expect: Option<At>) -> Proposal {
    Proposal::Append {
        batch: BatchHead::framed(count),
        session,
        fence,
        expect,
        record_bytes: 256,
        payload_crc: 0,
    }
}

fn plain(count: u32) -> Proposal {
    append(count, None, None, None)
}

fn trim(offset: u64) -> Proposal {
    Proposal::Trim { below: Offset(offset).into(), hint: Index::ZERO, by: Authority::Force }
}

fn cursor(name: &str, offset: Option<u64>, expiry_ms: u64) -> Proposal {
    Proposal::Cursor {
        name: name.parse().unwrap(),
        at: offset.map(|offset| Offset(offset).into()),
        expiry_ms,
        by: Authority::None,
    }
}

fn take_over(key: u128, token: Option<u64>) -> Proposal {
    Proposal::TakeOver { key: SessionKey(key), token, window: 0 }
}

fn start(index: u64, offset: u64) -> Control {
    Control::LogStart { index: Index(index), offset: Offset(offset) }
}

#[test]
fn a_retry_gets_its_offsets_after_a_trim_a_take_over_and_a_seal() {
    let mut log = Partition::new(LogSettings::default());
    log.ask(plain(2)).unwrap();
    let opening = log
        .ask(Proposal::OpenSession { key: SessionKey(1), terms: Default::default() })
        .unwrap()
        .position
        .index;
    let session = Some(SessionRef { session: SessionId(opening.0), sequence: Sequence(1) });
    let request = append(3, session, None, Some(Offset(2).into()));
    let first = log.ask(request).unwrap();
    assert_eq!((first.offset, first.count), (Offset(2), 3), "control entries take no offset");
    for later in [trim(5), take_over(2, None), Proposal::Seal { by: Authority::Force }] {
        log.ask(later).unwrap();
        assert_eq!(log.propose(request), Ok(Admitted::Known(first)));
    }
    assert_eq!(log.refusal(append(4, session, None, None)), Refused::SequenceReused { offset: Offset(2) });
    assert_eq!(log.refusal(plain(1)), Refused::Sealed { end: Offset(5) });
    assert_eq!(log.ask(Proposal::Seal { by: Authority::Force }).map(|again| again.offset), Ok(Offset(5)));
    let deletion = log.ask(Proposal::Delete).unwrap().position.index;
    assert_eq!(log.replica.status().log_start, deletion, "it releases every entry");
    assert_eq!([request, trim(5), take_over(3, None)].map(|late| log.refusal(late)), [Refused::Deleted; 3]);
    assert!(matches!(log.propose(Proposal::Delete), Ok(Admitted::Known(_))));
}

#[test]
fn a_take_over_admits_only_its_own_token() {
    let mut log = Partition::new(LogSettings::default());
    let fenced = |token| append(1, None, Some(Fence::writer(token)), None);
    assert_eq!(log.refusal(fenced(1)), Refused::FenceRequired);
    let first = log.ask(take_over(1, Some(6))).unwrap();
    assert_eq!(log.refusal(take_over(2, Some(6))), Refused::TokenTooOld { newest: 6 });
    log.ask(fenced(6)).unwrap();
    let second = log.ask(take_over(2, None)).unwrap();
    assert_eq!(
        [(first.token, first.offset), (second.token, second.offset)],
        [(6, Offset(0)), (7, Offset(1))]
    );
    assert_eq!(log.propose(take_over(1, Some(6))), Ok(Admitted::Known(first)), "a retry fences nobody");
    let (other, old) = (Some(Fence { resource: ResourceId::own(1), token: 7 }), Some(Fence::writer(6)));
    let old_trim = Proposal::Trim { below: Offset(1).into(), hint: Index::ZERO, by: old.into() };
    for late in [
        plain(1),
        fenced(6),
        fenced(8),
        append(1, None, other, None),
        old_trim,
        Proposal::Seal { by: old.into() },
    ] {
        assert_eq!(log.refusal(late), Refused::TokenTooOld { newest: 7 }, "{late:?}");
    }
    assert!(log.ask(fenced(7)).is_ok() && log.ask(trim(1)).is_ok());
    log.ask(Proposal::OpenSession { key: SessionKey(3), terms: Default::default() }).unwrap();
    assert_eq!(log.refusal(take_over(3, None)), Refused::KeyInUse);
}

#[test]
fn a_trim_is_exact_and_loses_against_an_earlier_cursor() {
    let mut log = Partition::new(LogSettings::default());
    (0..3).for_each(|_| _ = log.ask(plain(10)).unwrap());
    log.ask(cursor("a", Some(15), 100)).unwrap();
    assert_eq!(
        log.refusal(trim(16)),
        Refused::HeldByCursor { name: "a".parse().unwrap(), offset: Offset(15) }
    );
    assert_eq!(
        [trim(31), cursor("b", Some(31), 0)].map(|it| log.refusal(it)),
        [Refused::BeyondEnd { end: Offset(30) }; 2]
    );
    let wrong_hint = Proposal::Trim { below: Offset(15).into(), hint: Index(5), by: Authority::Force };
    assert!(matches!(log.propose(wrong_hint), Ok(Admitted::New(entry)) if entry.control == start(4, 15)));
    assert!(matches!(log.propose(trim(3)), Ok(Admitted::Known(_))));
    assert_eq!(log.refusal(cursor("b", Some(14), 0)), Refused::BelowStart { start: Offset(15) });
    log.clock = clock(100);
    let own = log.ask(trim(30)).unwrap().position.index;
    assert_eq!((log.replica.status().log_start, log.replica.state().start()), (own, Offset(30)));
    assert_eq!(log.ask(plain(1)).unwrap().offset, Offset(30));
}

#[test]
fn cursors_are_bounded() {
    let mut log = Partition::new(LogSettings::default());
    (0..CURSORS_MAX).for_each(|name| _ = log.ask(cursor(&name.to_string(), Some(0), 0)).unwrap());
    assert_eq!(log.refusal(cursor("more", Some(0), 0)), Refused::CursorsFull);
    for allowed in [cursor("0", Some(0), 0), cursor("0", None, 0), cursor("more", Some(0), 0)] {
        log.ask(allowed).unwrap();
    }
}

#[test]
fn retention_follows_the_settings_and_stops_at_a_cursor() {
    let mut log = Partition::new(LogSettings::default());
    (0..3).for_each(|_| _ = log.ask(plain(10)).unwrap());
    log.ask(cursor("a", Some(15), 5000)).unwrap();
    log.clock = clock(1000);
    assert!(log.retain().is_none() && !log.replica.may_expire(), "the default removes nothing");
    let settings = LogSettings { retention_age_ms: NonZeroU64::new(10), ..LogSettings::default() };
    log.ask(Proposal::Settings { version: 1, settings }).unwrap();
    assert_eq!(log.retain(), None, "that version is not new");
    log.ask(Proposal::Settings { version: 2, settings }).unwrap();
    assert_eq!([log.retain(), log.retain()], [Some(start(4, 15)), None]);
    log.clock = clock(5000);
    assert_eq!([log.retain(), log.retain()], [Some(start(9, 30)), None]);
}

#[test]
fn the_settings_refuse_appends_and_drop_nothing() {
    let mut log = Partition::new(LogSettings { quota_bytes: NonZeroU64::new(500), ..LogSettings::default() });
    assert!(log.ask(plain(1)).is_ok() && log.ask(plain(1)).is_ok());
    assert_eq!(log.refusal(plain(1)), Refused::QuotaExceeded { quota: 500 });
    assert!(log.retain().is_none() && log.ask(cursor("a", Some(2), 0)).is_ok());
    assert!(log.ask(trim(2)).is_ok() && log.ask(plain(1)).is_ok());
    let settings = LogSettings { require_fence: true, ..LogSettings::default() };
    log.ask(Proposal::Settings { version: 2, settings }).unwrap();
    assert_eq!(log.refusal(plain(1)), Refused::FenceRequired);
    log.ask(append(1, None, Some(Fence { resource: ResourceId::own(1), token: 1 }), None)).unwrap();
}

#[test]
fn a_place_that_a_recovery_has_lost_is_refused() {
    let mut log = Partition::new(LogSettings::default());
    log.ask(plain(9)).unwrap();
    let (last, era) = (log.replica.log.last(), Generation::ERA);
    let first = crate::fixtures::entry(last.index.0 + 1, era, last.generation.0);
    log.replica.log.append(&EntryMeta { offset: Offset(9), ..first }).unwrap();
    let (rules, now) = (super::AdmissionRules(&log.replica.log), log.replica.log.newest_timestamp());
    let (lost, diverged) = (At::new(Offset(10), Era(0)), Some(Refused::Diverged { end: Offset(9) }));
    assert_eq!(rules.append(None, Some(lost)).err(), diverged);
    assert_eq!(rules.trim(lost, Index::ZERO, Authority::None, now).err(), diverged);
    assert_eq!(rules.cursor_place("a".parse().unwrap(), Some(lost), now).err(), diverged);
    assert_eq!(rules.append(None, Some(At::new(Offset(10), Era(1)))), Ok(()));
    assert_eq!(rules.writer_token(None), Ok(1 << 48));
}

#[test]
fn a_retention_of_the_size_of_the_quota_always_makes_room() {
    let bytes = NonZeroU64::new(100_000);
    let settings = LogSettings { retention_bytes: bytes, quota_bytes: bytes, ..LogSettings::default() };
    let (mut log, mut refused) = (Partition::new(settings), 0);
    for count in 0..2000 {
        if log.ask(plain(1 + count % 3)).is_err() {
            refused += 1;
            assert!(log.retain().is_some());
            log.ask(plain(1)).unwrap();
        }
    }
    assert!(refused > 50, "the quota holds until the retention has acted: {refused}");
}

fn own(resource: u64, token: u64) -> Fence {
    Fence { resource: ResourceId::own(resource), token }
}

#[test]
fn a_fenced_log_is_trimmed_and_sealed_only_with_the_current_token_or_by_force() {
    let both =
        |by| [Proposal::Trim { below: Offset(1).into(), hint: Index::ZERO, by }, Proposal::Seal { by }];
    for (require_fence, is_forced) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut log = Partition::new(LogSettings { require_fence, ..LogSettings::default() });
        let fence = if require_fence {
            own(1, 7)
        } else {
            Fence::writer(log.ask(take_over(1, Some(7))).unwrap().token)
        };
        log.ask(append(2, None, Some(fence), None)).unwrap();
        assert_eq!(both(Authority::None).map(|it| log.refusal(it)), [Refused::FenceRequired; 2]);
        let old = both(Fence { token: 6, ..fence }.into());
        assert_eq!(old.map(|it| log.refusal(it)), [Refused::TokenTooOld { newest: 7 }; 2]);
        for allowed in both(if is_forced { Authority::Force } else { fence.into() }) {
            assert!(matches!(log.propose(allowed), Ok(Admitted::New(_))));
        }
    }
}

/// Regression: a token of any resource could trim, and a successor's trim left its predecessor in power.
#[test]
fn a_token_that_the_log_does_not_have_neither_trims_nor_seals() {
    let both =
        |by| [Proposal::Trim { below: Offset(1).into(), hint: Index::ZERO, by }, Proposal::Seal { by }];
    let fenced = || Partition::new(LogSettings { require_fence: true, ..LogSettings::default() });
    let mut log = fenced();
    log.ask(append(2, None, Some(own(1, 7)), None)).unwrap();
    for fence in [own(2, 1), own(2, 7), own(1, 8)] {
        assert_eq!(both(fence.into()).map(|it| log.refusal(it)), [Refused::FenceRequired; 2]);
    }
    log.ask(append(1, None, Some(own(1, 8)), None)).unwrap();
    log.ask(Proposal::Trim { below: Offset(3).into(), hint: Index::ZERO, by: own(1, 8).into() }).unwrap();
    assert_eq!(log.refusal(Proposal::Seal { by: own(2, 1).into() }), Refused::FenceRequired);
    log.ask(Proposal::Seal { by: own(1, 8).into() }).unwrap();
    fenced().ask(Proposal::Seal { by: own(1, 8).into() }).expect("an empty partition has no token");
}

#[test]
fn a_cursor_that_was_set_with_a_token_needs_that_token_or_a_higher_one() {
    let mut log = Partition::new(LogSettings::default());
    let change = |offset: Option<u64>, by| {
        let at = offset.map(|offset| Offset(offset).into());
        Proposal::Cursor { name: "a".parse().unwrap(), at, expiry_ms: 0, by }
    };
    log.ask(append(9, None, Some(own(1, 99)), None)).unwrap();
    log.ask(take_over(1, Some(50))).unwrap();
    for (offset, by) in
        [(1, Authority::None), (1, own(2, 6).into()), (1, own(2, 7).into()), (2, Authority::Force)]
    {
        log.ask(change(Some(offset), by)).unwrap();
    }
    for offset in [Some(2), Some(9), None] {
        assert_eq!(log.refusal(change(offset, Authority::None)), Refused::FenceRequired);
        assert_eq!(log.refusal(change(offset, own(2, 6).into())), Refused::TokenTooOld { newest: 7 });
        for fenced in [Fence::writer(49), own(1, 99)] {
            assert_eq!(log.refusal(change(offset, fenced.into())), Refused::TokenTooOld { newest: 50 });
        }
    }
    log.ask(change(None, Authority::Force)).unwrap();
    log.ask(change(Some(0), Authority::None)).unwrap();
}

#[test]
fn an_unchanged_cursor_writes_no_entry_and_renewals_write_few() {
    let mut log = Partition::new(LogSettings::default());
    let before = log.replica.log.last().index.0;
    for ms in 0..1000 {
        log.clock = clock(ms);
        for proposal in [cursor("a", Some(0), 0), cursor("b", Some(0), 800), cursor("c", None, 0)] {
            log.ask(proposal).unwrap();
        }
        let expiries = Vec::from_iter(log.replica.state().cursors(Default::default()).map(|it| it.expires));
        assert!(matches!(expiries[..], [None, Some(at)] if (ms + 800..=ms + 900).contains(&at.0)));
    }
    assert_eq!(log.replica.log.last().index.0 - before, 12);
}

#[test]
fn entries_without_records_remove_no_record_fill_no_quota_and_are_bounded() {
    let bytes = NonZeroU64::new(1000);
    for (retention_bytes, quota_bytes) in [(bytes, None), (None, bytes)] {
        let mut log = Partition::new(LogSettings { retention_bytes, quota_bytes, ..LogSettings::default() });
        log.ask(plain(9)).unwrap();
        let floods: [fn(u64) -> Proposal; 3] = [
            |n| cursor("a", Some(7 + n % 2), 0),
            |n| Proposal::OpenSession { key: SessionKey(n.into()), terms: Default::default() },
            |n| take_over(u128::from(n + 1) << 32, None),
        ];
        for flood in floods {
            let refused = (0..2 * ALLOWANCE_MIN).find_map(|n| Some((n, log.ask(flood(n)).err()?)));
            assert!(
                matches!(refused, Some((n, Refused::Overhead { .. })) if n + 2 >= ALLOWANCE_MIN),
                "{refused:?}"
            );
            assert_eq!(log.retain(), None);
        }
        log.ask(cursor("a", Some(9), 0)).unwrap();
        log.ask(append(1, None, log.replica.state().writer().map(Fence::writer), None)).unwrap();
        log.ask(cursor("a", Some(0), 0)).unwrap();
    }
}

#[test]
fn a_log_without_records_releases_its_other_entries() {
    let mut log = Partition::new(LogSettings::default());
    assert!(log.ask(plain(9)).is_ok() && log.ask(trim(9)).is_ok());
    let mut starts = 0;
    for n in 0..4 * RELEASED_FROM {
        log.ask(cursor("a", (n % 2 == 0).then_some(9), 0)).unwrap();
        starts += u32::from(log.retain().is_some());
        assert!(log.replica.log.last().index.0 - log.replica.status().log_start.0 <= RELEASED_FROM);
    }
    assert_eq!((starts, log.replica.state().start()), (4, Offset(9)));
}
