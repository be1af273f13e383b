use super::super::keys::{ACQUISITION_KEYS_MAX, EVICTED_KEYS_MAX};
use super::super::tests::{data, entry, status};
use super::super::{FENCES_MAX, SequenceStatus};
use super::*;
use tidelog_types::{
    Control, EntryMeta, Fence, RecordKind, ReplicatedMs, ResourceId, SessionKey, SessionTerms,
};

/// A session table whose entries are committed only when it is saved. Each entry has a later timestamp than the
/// previous one.
#[derive(Default)]
struct Harness {
    sessions: Sessions,
    last_index: u64,
}

impl Harness {
    fn push(&mut self, entry: impl FnOnce(u64) -> EntryMeta) -> u64 {
        self.last_index += 1;
        self.sessions
            .apply(
                &EntryMeta { timestamp: ReplicatedMs(self.last_index), ..entry(self.last_index) },
                Index::ZERO,
            )
            .unwrap();
        self.last_index
    }

    fn control(&mut self, control: impl FnOnce(SessionKey) -> Control) -> u64 {
        self.push(|index| {
            crate::partition::fixtures::with_control(
                control(SessionKey(index.into())),
                entry(index, RecordKind::Noop),
            )
        })
    }

    fn open(&mut self, window: u16, evicts: Option<u64>) -> u64 {
        let terms = SessionTerms { window, ..SessionTerms::default() };
        self.control(|key| Control::Session { key, expiry_ms: 1 << 40, terms, evicts: evicts.map(SessionId) })
    }

    /// Appends for the sessions in round-robin order, so that each request has a sequence range of its own.
    fn append(&mut self, sessions: &[u64], count: u64) {
        for sequence in 1..=count {
            sessions.iter().for_each(|id| _ = self.push(|index| data(index, *id, sequence)));
        }
    }

    /// Prunes the table, and returns its encoded size in bytes.
    fn save(&mut self, removed_to: u64) -> usize {
        self.sessions = self.sessions.clone().pruned(Index(self.last_index), Index(removed_to));
        let mut bytes = Vec::new();
        self.sessions.encode(&mut bytes);
        bytes.len()
    }

    /// Counts the requests up to `last_sequence`, the session's last one, whose retries still get the original index.
    fn cached_results(&self, id: u64, last_sequence: u64) -> usize {
        assert_eq!(status(&self.sessions, id, last_sequence + 1), SequenceStatus::Next);
        (1..=last_sequence)
            .filter(|sequence| status(&self.sessions, id, *sequence) != SequenceStatus::TooOld)
            .count()
    }
}

/// Regression test: after bursts of 2,000 producers, a snapshot point no longer fit into one message, and a follower
/// never caught up.
#[test]
fn largest_table_encodes_to_exactly_bytes_max() {
    let mut table = Harness::default();
    let mut last = None;
    for token in 1..(ACQUISITION_KEYS_MAX + 100) as u64 {
        table.control(|key| Control::AcquireWriter { key, expiry_ms: 1 << 40, token, window: 0 });
        if token <= EVICTED_KEYS_MAX as u64 + 1 {
            last = Some(table.open(0, last));
        }
        if token % 1000 == 0 {
            table.save(0);
        }
    }
    let sessions = Vec::from_iter(last.into_iter().chain((1..SESSIONS_MAX).map(|_| table.open(0, None))));
    for token in 1..=FENCES_MAX as u64 {
        // The in-memory table retains the history of its newest entries, so those must include both appends and fences.
        if token == FENCES_MAX as u64 - 8 {
            table.append(&sessions, 8);
        }
        let fence = Some(Fence { resource: ResourceId::named(token.into()), token });
        table.push(|index| EntryMeta { fence, ..entry(index, RecordKind::Data) });
    }
    assert_eq!(table.save(0), Sessions::BYTES_MAX);
    assert_eq!([sessions[1], sessions[SESSIONS_MAX - 1]].map(|id| table.cached_results(id, 8)), [5, 8]);
    let fence = Some(Fence { resource: ResourceId::named(0), token: 1 << 20 });
    table.push(|index| EntryMeta { fence, ..entry(index, RecordKind::Data) });
    assert!(table.save(0) < Sessions::BYTES_MAX, "a follower has evicted fewer tokens than its leader");
}

/// Regression test: the checkpoints of 300 writers took 720 MiB for 1 MiB of records.
#[test]
fn acknowledged_and_removed_results_are_pruned_first() {
    let mut table = Harness::default();
    let sessions = [table.open(8, None), table.open(0, None)];
    table.append(&sessions, 1000);
    table.save(0);
    assert_eq!(sessions.map(|id| table.cached_results(id, 1000)), [8, 1000]);
    assert!(table.save(table.last_index) < 9 << 10);
    assert_eq!(sessions.map(|id| table.cached_results(id, 1000)), [8, 256]);
}

#[test]
fn pruning_retains_everything_truncation_may_roll_back() {
    let mut table = Harness::default();
    let id = table.open(2, None);
    table.append(&[id], 20);
    table.control(|_| Control::SessionClose(SessionId(id)));
    table.sessions = table.sessions.pruned(Index(11), Index::ZERO);
    assert_eq!(status(&table.sessions, id, 20), SequenceStatus::Expired);
    table.sessions.truncate(Index(11));
    assert_eq!(table.cached_results(id, 10), 2);
}
