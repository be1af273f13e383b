use super::super::keys::{EVICTED_KEYS_MAX, TAKE_OVER_KEYS_MAX};
use super::super::tests::{at, data, entry};
use super::super::{FENCES_MAX, SequenceStatus};
use super::*;
use tidelog_types::{
    Control, EntryMeta, Fence, RecordKind, ReplicatedMs, ResourceId, SessionKey, SessionTerms,
};

/// A table whose entries are committed only when it is saved. Each entry has a later timestamp.
#[derive(Default)]
struct Table {
    sessions: Sessions,
    last: u64,
}

impl Table {
    fn push(&mut self, entry: impl FnOnce(u64) -> EntryMeta) -> u64 {
        self.last += 1;
        self.sessions
            .apply(&EntryMeta { timestamp: ReplicatedMs(self.last), ..entry(self.last) }, Index::ZERO)
            .unwrap();
        self.last
    }

    fn control(&mut self, control: impl FnOnce(SessionKey) -> Control) -> u64 {
        self.push(|index| {
            crate::fixtures::with(control(SessionKey(index.into())), entry(index, RecordKind::Noop))
        })
    }

    fn open(&mut self, window: u16, evicts: Option<u64>) -> u64 {
        let terms = SessionTerms { window, ..SessionTerms::default() };
        self.control(|key| Control::Session { key, expiry_ms: 1 << 40, terms, evicts: evicts.map(SessionId) })
    }

    /// Lets the sessions append in turns, so that each answer has a run of its own.
    fn append(&mut self, sessions: &[u64], count: u64) {
        for sequence in 1..=count {
            sessions.iter().for_each(|id| _ = self.push(|index| data(index, *id, sequence)));
        }
    }

    /// Compacts the table, and returns its bytes.
    fn save(&mut self, removed: u64) -> usize {
        self.sessions = self.sessions.clone().compacted(Index(self.last), Index(removed));
        let mut bytes = Vec::new();
        self.sessions.encode(&mut bytes);
        bytes.len()
    }

    /// Returns the number of sequences up to the last one, `count`, whose retries get their place.
    fn answers(&self, id: u64, count: u64) -> usize {
        assert_eq!(at(&self.sessions, id, count + 1), SequenceStatus::Next);
        (1..=count).filter(|sequence| at(&self.sessions, id, *sequence) != SequenceStatus::TooOld).count()
    }
}

/// Regression: after bursts of 2,000 producers a base exceeded one message, and a follower never came back.
#[test]
fn the_fullest_table_has_exactly_the_bytes_of_the_bound() {
    let mut table = Table::default();
    let mut last = None;
    for token in 1..(TAKE_OVER_KEYS_MAX + 100) as u64 {
        table.control(|key| Control::TakeOver { key, expiry_ms: 1 << 40, token, window: 0 });
        if token <= EVICTED_KEYS_MAX as u64 + 1 {
            last = Some(table.open(0, last));
        }
        if token % 1000 == 0 {
            table.save(0);
        }
    }
    let sessions = Vec::from_iter(last.into_iter().chain((1..SESSIONS_MAX).map(|_| table.open(0, None))));
    for token in 1..=FENCES_MAX as u64 {
        // A running table keeps the history of its newest entries, so appends and fences are both among those.
        if token == FENCES_MAX as u64 - 8 {
            table.append(&sessions, 8);
        }
        let fence = Some(Fence { resource: ResourceId::named(token.into()), token });
        table.push(|index| EntryMeta { fence, ..entry(index, RecordKind::Data) });
    }
    assert_eq!(table.save(0), Sessions::BYTES_MAX);
    assert_eq!([sessions[1], sessions[SESSIONS_MAX - 1]].map(|id| table.answers(id, 8)), [5, 8]);
    let fence = Some(Fence { resource: ResourceId::named(0), token: 1 << 20 });
    table.push(|index| EntryMeta { fence, ..entry(index, RecordKind::Data) });
    assert!(table.save(0) < Sessions::BYTES_MAX, "a follower has evicted fewer tokens than its leader");
}

/// Regression: the checkpoints of 300 writers took 720 MiB beside 1 MiB of records.
#[test]
fn answers_that_a_client_has_or_whose_entries_are_removed_go_first() {
    let mut table = Table::default();
    let sessions = [table.open(8, None), table.open(0, None)];
    table.append(&sessions, 1000);
    table.save(0);
    assert_eq!(sessions.map(|id| table.answers(id, 1000)), [8, 1000]);
    assert!(table.save(table.last) < 9 << 10);
    assert_eq!(sessions.map(|id| table.answers(id, 1000)), [8, 256]);
}

#[test]
fn a_compaction_keeps_everything_that_a_truncation_may_undo() {
    let mut table = Table::default();
    let id = table.open(2, None);
    table.append(&[id], 20);
    table.control(|_| Control::SessionClose(SessionId(id)));
    table.sessions = table.sessions.compacted(Index(11), Index::ZERO);
    assert_eq!(at(&table.sessions, id, 20), SequenceStatus::Expired);
    table.sessions.truncate(Index(11));
    assert_eq!(table.answers(id, 10), 2);
}
