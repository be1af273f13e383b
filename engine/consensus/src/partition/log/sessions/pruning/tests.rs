//! Tests of the bounds on the session table's size. A *cached result* is the index and offsets with which the table
//! answers the retry of a request.

use super::super::SequenceStatus;
use super::super::keys::ACQUISITION_KEYS_MAX;
use super::super::tests::{data, entry, status};
use super::*;
use crate::partition::limits::FENCES_MAX;
use tidelog_types::{
    Control, EntryMeta, Fence, RecordKind, ReplicatedMs, ResourceId, SessionKey, SessionTerms,
};

/// An idle timeout that no test reaches.
const LONG_EXPIRY_MS: u64 = 1 << 40;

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

    /// Opens a session whose client has up to `window` requests in flight (0 means no limit), and returns its ID.
    fn open(&mut self, window: u16) -> u64 {
        let terms = SessionTerms { window, ..SessionTerms::default() };
        self.control(|key| Control::Session { key, expiry_ms: LONG_EXPIRY_MS, terms, evicts: None })
    }

    /// Appends for the sessions in round-robin order, so that each request has a sequence range of its own.
    fn append(&mut self, sessions: &[u64], count: u64) {
        for sequence in 1..=count {
            sessions.iter().for_each(|id| _ = self.push(|index| data(index, *id, sequence)));
        }
    }

    /// Prunes the table of a log whose entries up to `removed_to` are removed, and returns its encoded size in bytes.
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

/// Regression test: after bursts of 2,000 producers, a snapshot's metadata no longer fit into one message, and a
/// follower never caught up. The test fills every part of the table to its limit: retired keys, sessions, cached
/// results and fencing tokens.
#[test]
fn largest_table_encodes_to_exactly_bytes_max() {
    let mut table = Harness::default();
    for token in 1..(ACQUISITION_KEYS_MAX + 100) as u64 {
        table.control(|key| Control::AcquireWriter { key, expiry_ms: LONG_EXPIRY_MS, token, window: 0 });
        if token % 1000 == 0 {
            table.save(0);
        }
    }
    let sessions = Vec::from_iter((0..SESSIONS_MAX).map(|_| table.open(0)));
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
    // A follower may exceed the limit on tokens, because it may have evicted fewer of them than its leader.
    assert!(table.save(0) < Sessions::BYTES_MAX, "saving evicts the excess tokens");
}

/// Regression test: the checkpoints of 300 writers took 720 MiB for 1 MiB of records.
#[test]
fn acknowledged_and_removed_results_are_pruned_first() {
    let mut table = Harness::default();
    let sessions = [table.open(8), table.open(0)];
    table.append(&sessions, 1000);
    table.save(0);
    assert_eq!(sessions.map(|id| table.cached_results(id, 1000)), [8, 1000]);
    assert!(table.save(table.last_index) < 9 << 10);
    assert_eq!(sessions.map(|id| table.cached_results(id, 1000)), [8, 256]);
}

/// A session with a window of 2 appends 20 requests and is closed, but only the first 10 requests (up to index 11) are
/// committed. After the truncation, the session is open again and can answer the retries of its window.
#[test]
fn pruning_retains_everything_truncation_may_roll_back() {
    let mut table = Harness::default();
    let id = table.open(2);
    table.append(&[id], 20);
    table.control(|_| Control::SessionClose(SessionId(id)));
    table.sessions = table.sessions.pruned(Index(11), Index::ZERO);
    assert_eq!(status(&table.sessions, id, 20), SequenceStatus::Expired);
    table.sessions.truncate(Index(11));
    assert_eq!(table.cached_results(id, 10), 2);
}
