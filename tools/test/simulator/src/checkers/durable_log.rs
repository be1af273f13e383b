//! The log of one partition on a disk, as its records define it. It must be there again after any crash.
//!
//! The module takes records in order and refuses those that do not follow. It does not know which records are
//! durable or count (`disk` does).

use super::violation::{Verdict, ensure};
use crate::members::ReplicaNumber;
use crate::platter::{Record, kind};
use std::collections::BTreeSet;

/// Hash of an entry whose bytes are lost and were never known to be durable here.
const LOST: u64 = 0;
/// The hash of an unknown entry that lies before a log's base.
pub(crate) const ABSENT: u64 = 1;

/// A hard state: the generation and the vote (0 for none).
pub(crate) type HardState = (u64, u64);

/// An entry on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoredEntry {
    pub(crate) generation: u64,
    /// The hash of the entry's record.
    pub(crate) hash: u64,
    /// The LSN of the batch that holds the entry's newest copy, or held it before a pass sorted the entry.
    pub(crate) batch: u64,
    /// The length of the record, if it was ever durable on this disk.
    pub(crate) bytes: u64,
    /// Whether the entry's bytes are lost on this disk, even if its hash is known.
    pub(crate) lost: bool,
}

/// One partition's durable state on a disk. The model also remembers entries below the low-water mark.
#[derive(Clone, Debug, Default)]
pub(crate) struct DurableLog {
    /// The entries. Element `i` is entry `i + 1`.
    entries: Vec<StoredEntry>,
    pub(crate) hard_state: HardState,
    /// The LSN of the batch that holds the hard state.
    pub(crate) promised_in: u64,
    /// Whether the WAL has dropped the partition, because its log is deleted.
    pub(crate) forgotten: bool,
    /// The first live entry. 0 and 1 both mean that all entries are live.
    pub(crate) low_water: u64,
    /// The number of the replica, and whether it has left its partition.
    pub(crate) replica: (ReplicaNumber, bool),
    /// The index and generation of each membership change.
    configured: Vec<(u64, u64)>,
    /// The entry after which the log last restarted. Earlier entries come from other logs and have not been written to
    /// this disk since.
    pub(crate) base: u64,
}

impl DurableLog {
    /// Returns the length of the common prefix of this log and `prefix`.
    pub(crate) fn shared(&self, prefix: &[(StoredEntry, bool)]) -> u64 {
        let same = |(own, (other, _)): &(&StoredEntry, &(StoredEntry, bool))| {
            let known =
                own.hash == other.hash || [own.hash, other.hash].iter().any(|h| [LOST, ABSENT].contains(h));
            own.generation == other.generation && known
        };
        self.entries.iter().zip(prefix).take_while(same).count() as u64
    }

    /// Restarts the log after a base that stands for `prefix`.
    pub(crate) fn begin(&mut self, node: u64, record: &Record, prefix: &[(StoredEntry, bool)]) -> Verdict {
        ensure(2, record.index >= self.low_water, || {
            format!(
                "node {node} partition {}: the log is to begin behind {}, and began at {} before",
                record.partition, record.index, self.low_water
            )
        })?;
        self.entries = prefix.iter().map(|(entry, _)| *entry).collect();
        let changes = (1..).zip(prefix).filter(|(_, (_, changes))| *changes);
        self.configured = changes.map(|(index, (entry, _))| (index, entry.generation)).collect();
        (self.base, self.low_water) = (record.index, record.index + 1);
        Ok(())
    }

    pub(crate) const fn empty() -> DurableLog {
        DurableLog {
            entries: Vec::new(),
            hard_state: (0, 0),
            promised_in: 0,
            forgotten: false,
            low_water: 0,
            replica: ((0, 0), false),
            configured: Vec::new(),
            base: 0,
        }
    }

    pub(crate) fn last(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Returns the index before the first lost entry after `from`, or the last index if none is lost.
    pub(crate) fn whole(&self, from: u64) -> u64 {
        let skip = usize::try_from(from).unwrap_or(usize::MAX);
        let lost = (from + 1..).zip(self.entries.iter().skip(skip)).find(|(_, entry)| entry.hash == LOST);
        lost.map_or(self.last(), |(index, _)| index - 1)
    }

    /// The generation of an entry; 0 for index 0.
    pub(crate) fn generation_at(&self, index: u64) -> Option<u64> {
        if index == 0 {
            return Some(0);
        }
        self.entry(index).map(|entry| entry.generation)
    }

    /// Returns the index and generation of the last membership change up to `index`.
    pub(crate) fn configured_at(&self, index: u64) -> Option<(u64, u64)> {
        self.configured.iter().rfind(|(at, _)| *at <= index).copied()
    }

    /// Entry `index`, from 1.
    pub(crate) fn entry(&self, index: u64) -> Option<&StoredEntry> {
        self.entries.get(usize::try_from(index.checked_sub(1)?).ok()?)
    }

    /// Returns the entries from the low-water mark on, with their indexes.
    pub(crate) fn live(&self) -> impl Iterator<Item = (u64, &StoredEntry)> {
        let first = self.low_water.max(1);
        let skip = usize::try_from(first - 1).unwrap_or(usize::MAX);
        (first..).zip(self.entries.iter().skip(skip))
    }

    /// Returns the indexes of the entries whose bytes are lost.
    pub(crate) fn lost(&self) -> impl Iterator<Item = u64> {
        (1..).zip(&self.entries).filter(|(_, entry)| entry.hash == LOST).map(|(index, _)| index)
    }

    /// Hashes the first `count` entries. For those in `lost`, only the generation counts.
    pub(crate) fn hash(&self, count: u64, lost: &BTreeSet<u64>) -> u64 {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        (1..).zip(self.entries.iter().take(count)).fold(0, |hash, (index, entry)| {
            let bytes = if lost.contains(&index) { LOST } else { entry.hash };
            (hash.rotate_left(7) ^ bytes).wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ entry.generation
        })
    }

    /// Applies a moved copy of an existing entry. It only changes the entry's location.
    pub(crate) fn relocate(&mut self, node: u64, record: &Record, batch: u64) -> Verdict {
        let at = record.index.checked_sub(1).and_then(|at| usize::try_from(at).ok());
        let entry = at.and_then(|at| self.entries.get_mut(at));
        let same = entry.as_ref().map(|e| (e.generation, e.hash));
        let lost = entry.as_ref().is_some_and(|e| e.hash == LOST && e.generation == record.generation);
        ensure(3, lost || same == Some((record.generation, record.hash)), || {
            format!(
                "node {node} partition {}: entry {} of generation {} was moved; the log holds {same:?} there",
                record.partition, record.index, record.generation
            )
        })?;
        if let Some(entry) = entry {
            (entry.hash, entry.batch, entry.lost) = (record.hash, batch, false);
        }
        Ok(())
    }

    /// Adds entries without their bytes, from a write that cannot be told from a durable one. `before` is the log that
    /// was durable before this opening. Entries that it knows keep their hash.
    pub(crate) fn lose(&mut self, record: &Record, batch: u64, before: Option<&DurableLog>) {
        for index in record.index..record.index.saturating_add(record.count) {
            if index == self.last() + 1 {
                let known = before.and_then(|log| log.entry(index));
                let known = known.filter(|entry| entry.generation == record.generation);
                let hash = known.map_or(LOST, |entry| entry.hash);
                let bytes = known.map_or(0, |entry| entry.bytes);
                self.entries.push(StoredEntry {
                    generation: record.generation,
                    hash,
                    batch,
                    bytes,
                    lost: true,
                });
                if record.kind == kind::LOST_MEMBERS {
                    self.configured.push((index, record.generation));
                }
            }
        }
    }

    pub(crate) fn apply(&mut self, node: u64, record: &Record, batch: u64) -> Verdict {
        let begins = record.kind < kind::ENTRIES
            || matches!(record.kind, kind::HARD_STATE | kind::JOINED | kind::CREATED);
        ensure(45, !(self.forgotten && begins), || {
            format!(
                "node {node} partition {}: a record of kind {} follows its deletion",
                record.partition, record.kind
            )
        })?;
        match record.kind {
            kind::FORGET => {
                *self = DurableLog { forgotten: true, ..DurableLog::default() };
                Ok(())
            }
            kind::LOST | kind::LOST_MEMBERS => {
                self.lose(record, batch, None);
                Ok(())
            }
            kind::LOW_WATER | kind::KNOWN_BASE => {
                let first = record.index + u64::from(record.kind == kind::KNOWN_BASE);
                ensure(2, first >= self.low_water, || {
                    format!(
                        "node {node} partition {}: low-water mark {first} behind {}",
                        record.partition, self.low_water
                    )
                })?;
                ensure(10, first <= self.last() + 1, || {
                    format!(
                        "node {node} partition {}: low-water mark {first} of a log that ends at {}",
                        record.partition,
                        self.last()
                    )
                })?;
                self.low_water = first;
                Ok(())
            }
            kind::HARD_STATE => {
                ensure(2, record.generation >= self.hard_state.0, || {
                    format!(
                        "node {node} partition {}: hard state of generation {} behind one of {}",
                        record.partition, record.generation, self.hard_state.0
                    )
                })?;
                (self.hard_state, self.promised_in) = ((record.generation, record.index), batch);
                Ok(())
            }
            kind::TRUNCATE => {
                let keep = usize::try_from(record.index).unwrap_or(usize::MAX);
                self.entries.truncate(keep);
                self.configured.retain(|(index, _)| *index <= record.index);
                Ok(())
            }
            kind::JOINED | kind::LEFT => {
                let replica = ((record.index, record.generation), record.kind == kind::LEFT);
                let (was, is) = (self.replica.0.1, self.replica.0.0);
                let follows = match replica.1 {
                    true => replica.0 == self.replica.0 && !self.replica.1,
                    false => (record.generation, record.index) > (was, is),
                };
                ensure(15, follows, || {
                    format!(
                        "node {node} partition {}: replica {replica:?} (number, whether it left) follows {:?}",
                        record.partition, self.replica
                    )
                })?;
                let DurableLog { hard_state, promised_in, .. } = *self;
                *self = DurableLog { hard_state, promised_in, replica, ..DurableLog::default() };
                Ok(())
            }
            k if k < kind::ENTRIES => {
                let last = self.last();
                let fits =
                    record.index == last + 1 && Some(record.prev_generation) == self.generation_at(last);
                ensure(3, fits, || {
                    format!(
                        "node {node} partition {}: entry {} (generation {}, behind one of {}) follows entry {last} of generation {:?}",
                        record.partition,
                        record.index,
                        record.generation,
                        record.prev_generation,
                        self.generation_at(last)
                    )
                })?;
                ensure(2, record.generation <= self.hard_state.0, || {
                    format!(
                        "node {node} partition {}: entry {} of generation {} before its hard state (R10); promised is {}",
                        record.partition, record.index, record.generation, self.hard_state.0
                    )
                })?;
                let Record { generation, hash, bytes, .. } = *record;
                self.entries.push(StoredEntry { generation, hash, batch, bytes, lost: false });
                if record.kind == kind::MEMBERS {
                    self.configured.push((record.index, generation));
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
