//! Tests of Raft's log together with the state that the partition derives from it.

use super::*;
use crate::partition::fixtures::{log_start, session, with_control};
use crate::raft::Configuration;
use tidelog_types::limits::RECORDS_MAX;
use tidelog_types::{Generation, SessionRef, Ticket};
use tidelog_types::{NodeId, Sequence, SessionId};

fn position(index: u64) -> Position {
    Position::new(Index(index), Generation(1))
}

fn entry(index: u64) -> EntryMeta {
    crate::partition::fixtures::entry(index, 1, u64::from(index > 1))
}

fn request(sequence: u64) -> SessionRef {
    SessionRef { session: SessionId(1), sequence: Sequence(sequence) }
}

fn initial_configuration() -> Configuration {
    Configuration::new(vec![NodeId(1)])
}

/// Returns a log whose only entry opens a session.
fn log_with_session() -> Log {
    let mut log = Log::default();
    log.append(&with_control(session(7), entry(1))).unwrap();
    log
}

#[test]
fn truncation_undoes_all_effects_except_timestamp() {
    let mut log = log_with_session();
    log.append(&EntryMeta { session: Some(request(1)), ..entry(2) }).unwrap();
    log.append(&with_control(log_start(2), entry(3))).unwrap();
    log.append(&EntryMeta { kind: RecordKind::Configuration, ..entry(4) }).unwrap();
    log.configure(position(4), initial_configuration());
    log.mark_corrupt(Index(2), Index(3));
    log.truncate(Index(1));
    assert_eq!((log.last(), log.configured_at()), (position(1), Position::ZERO));
    assert!(log.is_next_in_session(request(1)) && !log.is_corrupt() && !log.log_starts().is_pending());
    assert_eq!((log.next_offset(), log.newest_state().start()), (Some(Offset(1)), Offset::ZERO));
    assert_eq!(log.newest_timestamp(), ReplicatedMs(40));
}

#[test]
fn entries_of_one_append_are_accepted_all_or_none() {
    let mut log = log_with_session();
    let first = EntryMeta { session: Some(request(1)), ..entry(2) };
    let after_a_gap = EntryMeta { session: Some(request(3)), ..entry(3) };
    let without_content = EntryMeta { kind: RecordKind::Configuration, ..entry(3) };
    let at_another_offset = EntryMeta { offset: Offset(3), ..entry(3) };
    assert!(!log.append_all(&[EntryMeta { offset: Offset(0), ..first }], |_| None, &initial_configuration()));
    for second in [after_a_gap, without_content, at_another_offset] {
        assert!(!log.append_all(&[first, second], |_| None, &initial_configuration()));
        assert!(log.last() == position(1) && log.is_next_in_session(request(1)));
    }
    assert!(log.append_all(&[first, entry(3)], |_| None, &initial_configuration()));
    assert!(log.last() == position(3) && log.is_next_in_session(request(2)));
}

/// A recovery from a lost quorum keeps the log up to `recoverable_end`. It is impossible (`None`) while a committed
/// entry is unknown.
#[test]
fn recovery_drops_corrupt_entries_only_if_uncommitted() {
    let mut log = log_with_session();
    assert!(log.append_all(&[entry(2), entry(3)], |_| None, &initial_configuration()));
    log.mark_corrupt(Index(3), Index(3));
    assert_eq!(log.recoverable_end(), Some(position(2)));
    log.commit(Index(3));
    assert_eq!(
        log.recoverable_end(),
        Some(position(3)),
        "the effect of the committed entry 3 is known, so it stays"
    );
    log.append_unknown(position(4), Index(4));
    log.mark_corrupt(Index(4), Index(4));
    assert_eq!(log.recoverable_end(), Some(position(3)));
    log.commit(Index(4));
    assert_eq!(log.recoverable_end(), None);
    log.patch(&entry(4)).unwrap();
    log.begin_repair(Ticket(5), Index(4), Index(4));
    log.finish_repairs(Ticket(5));
    assert_eq!(log.recoverable_end(), Some(position(4)));
}

#[test]
fn entry_is_valid_only_with_the_fields_of_its_kind() {
    let valid_with = |change: &dyn Fn(&mut EntryMeta)| {
        let mut changed = entry(6);
        change(&mut changed);
        PartitionLog::is_valid_entry(&changed)
    };
    assert!(valid_with(&|_| {}));
    assert!(!valid_with(&|entry| entry.kind = RecordKind::Truncate));
    let valid_without_records =
        |kind| valid_with(&|entry| (entry.kind, entry.batch) = (kind, BatchHead::NONE));
    assert!(
        valid_without_records(RecordKind::Noop)
            && !valid_without_records(RecordKind::Truncate)
            && !valid_without_records(RecordKind::Data)
    );
    assert!(
        !valid_without_records(RecordKind::SessionOpen)
            && !valid_without_records(RecordKind::LogStart)
            && !valid_without_records(RecordKind::Seal)
    );
    assert!(
        !valid_with(&|entry| entry.control = session(1))
            && !valid_with(&|entry| entry.control = log_start(1))
    );
    assert!(!valid_with(&|entry| *entry = with_control(Control::Seal, *entry)), "only data has records");
    assert!(
        !valid_with(&|entry| entry.batch.count = RECORDS_MAX + 1)
            && !valid_with(&|entry| entry.offset = Offset(u64::MAX))
    );
    let valid_control = |control| {
        valid_with(&|entry| *entry = EntryMeta { batch: BatchHead::NONE, ..with_control(control, *entry) })
    };
    assert!(valid_control(log_start(1)) && valid_control(log_start(6)) && valid_control(Control::Seal));
    assert!(
        !valid_control(log_start(0)) && !valid_control(log_start(7)),
        "a log start may only release entries that commit with it"
    );
    assert!(!valid_control(Control::LogStart {
        index: Index(6),
        offset: Offset(6),
        prefix: tidelog_types::Prefix::None
    }));
    let session = Some(SessionRef { session: SessionId(1), sequence: Sequence(1) });
    assert!(!valid_with(
        &|entry| (entry.kind, entry.batch, entry.session) = (RecordKind::Noop, BatchHead::NONE, session)
    ));
}
