//! The model of one partition's log on a disk, as its records define it. This state must survive any crash.
//!
//! The module applies records in order and reports a violation for a record that does not follow from the previous
//! ones. The `disk` module decides which records are durable and valid.

use super::violation::{CheckResult, ensure};
use crate::members::ReplicaNumber;
use crate::wal_reader::{Record, kind};
use std::collections::BTreeSet;

/// The placeholder hash of an entry whose bytes are lost and were never known to be durable on this disk.
const LOST_HASH: u64 = 0;
/// The placeholder hash of an unknown entry that precedes a log's snapshot point.
pub(crate) const UNKNOWN_HASH: u64 = 1;

/// A hard state as `(generation, vote)`, with 0 for no vote.
pub(crate) type HardState = (u64, u64);

/// An entry on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoredEntry {
    pub(crate) generation: u64,
    /// The hash of the entry's record.
    pub(crate) hash: u64,
    /// The LSN of the batch that holds the entry's newest copy, or that held it before a segment rewrite moved the
    /// entry to a sorted segment.
    pub(crate) batch: u64,
    /// The length of the record, if it was ever durable on this disk.
    pub(crate) bytes: u64,
    /// Whether the entry's bytes are lost on this disk, even if its hash is known.
    pub(crate) lost: bool,
}

impl StoredEntry {
    /// Whether the entry's bytes were ever durable on this disk. Otherwise a crash has torn their write.
    pub(crate) const fn was_durable(&self) -> bool {
        self.hash != LOST_HASH
    }
}

/// One partition's durable state on a disk. The model also remembers entries below the low-water mark.
#[derive(Clone, Debug, Default)]
pub(crate) struct DurableLog {
    /// The entries. Element `i` is entry `i + 1`.
    entries: Vec<StoredEntry>,
    pub(crate) hard_state: HardState,
    /// The LSN of the batch that holds the hard state.
    pub(crate) hard_state_lsn: u64,
    /// Whether the WAL has dropped the partition, because its log is deleted.
    pub(crate) dropped: bool,
    /// The first live entry. 0 and 1 both mean that all entries are live.
    pub(crate) low_water: u64,
    /// The replica's number (the index and generation of the entry that added it), and whether it has left its
    /// partition.
    pub(crate) replica: (ReplicaNumber, bool),
    /// The index and generation of each membership change.
    membership_changes: Vec<(u64, u64)>,
    /// The index of the snapshot point to which the log was last reset. Entries up to it are taken from other replicas'
    /// logs and have not been written to this disk since.
    pub(crate) snapshot_index: u64,
}

impl DurableLog {
    /// Returns the length of the common prefix of this log and `prefix`. A placeholder hash matches any other hash.
    pub(crate) fn common_prefix_len(&self, prefix: &[(StoredEntry, bool)]) -> u64 {
        let is_same = |(entry, (other, _)): &(&StoredEntry, &(StoredEntry, bool))| {
            let hashes_match = entry.hash == other.hash
                || [entry.hash, other.hash].iter().any(|h| [LOST_HASH, UNKNOWN_HASH].contains(h));
            entry.generation == other.generation && hashes_match
        };
        self.entries.iter().zip(prefix).take_while(is_same).count() as u64
    }

    /// Resets the log to a snapshot point that replaces the entries in `prefix`. The flag of each entry says whether it
    /// is a membership change.
    pub(crate) fn reset_to_snapshot_point(
        &mut self,
        node: u64,
        record: &Record,
        prefix: &[(StoredEntry, bool)],
    ) -> CheckResult {
        ensure(2, record.index >= self.low_water, || {
            format!(
                "node {node} partition {}: the log is reset to start after {}, but it already started at {}",
                record.partition, record.index, self.low_water
            )
        })?;
        self.entries = prefix.iter().map(|(entry, _)| *entry).collect();
        let changes = (1..).zip(prefix).filter(|(_, (_, is_membership_change))| *is_membership_change);
        self.membership_changes = changes.map(|(index, (entry, _))| (index, entry.generation)).collect();
        (self.snapshot_index, self.low_water) = (record.index, record.index + 1);
        Ok(())
    }

    pub(crate) const fn empty() -> DurableLog {
        DurableLog {
            entries: Vec::new(),
            hard_state: (0, 0),
            hard_state_lsn: 0,
            dropped: false,
            low_water: 0,
            replica: ((0, 0), false),
            membership_changes: Vec::new(),
            snapshot_index: 0,
        }
    }

    pub(crate) fn last(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Returns the index before the first lost entry after `from`, or the last index if none is lost.
    pub(crate) fn last_intact_index(&self, from: u64) -> u64 {
        let skip = usize::try_from(from).unwrap_or(usize::MAX);
        let first_lost =
            (from + 1..).zip(self.entries.iter().skip(skip)).find(|(_, entry)| entry.hash == LOST_HASH);
        first_lost.map_or(self.last(), |(index, _)| index - 1)
    }

    /// The generation of an entry; 0 for index 0.
    pub(crate) fn generation_at(&self, index: u64) -> Option<u64> {
        if index == 0 {
            return Some(0);
        }
        self.entry(index).map(|entry| entry.generation)
    }

    /// Returns the index and generation of the last membership change up to `index`.
    pub(crate) fn membership_change_at(&self, index: u64) -> Option<(u64, u64)> {
        self.membership_changes.iter().rfind(|(change_index, _)| *change_index <= index).copied()
    }

    /// Returns the entry at `index`, counting from 1.
    pub(crate) fn entry(&self, index: u64) -> Option<&StoredEntry> {
        self.entries.get(usize::try_from(index.checked_sub(1)?).ok()?)
    }

    /// Returns the entries from the low-water mark on, with their indexes.
    pub(crate) fn live_entries(&self) -> impl Iterator<Item = (u64, &StoredEntry)> {
        let first = self.low_water.max(1);
        let skip = usize::try_from(first - 1).unwrap_or(usize::MAX);
        (first..).zip(self.entries.iter().skip(skip))
    }

    /// Returns the indexes of the entries whose bytes are lost.
    pub(crate) fn lost_indexes(&self) -> impl Iterator<Item = u64> {
        (1..).zip(&self.entries).filter(|(_, entry)| entry.hash == LOST_HASH).map(|(index, _)| index)
    }

    /// Hashes the first `count` entries. For the indexes in `lost`, only the generation counts.
    pub(crate) fn hash(&self, count: u64, lost: &BTreeSet<u64>) -> u64 {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        (1..).zip(self.entries.iter().take(count)).fold(0, |hash, (index, entry)| {
            let entry_hash = if lost.contains(&index) { LOST_HASH } else { entry.hash };
            (hash.rotate_left(7) ^ entry_hash).wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ entry.generation
        })
    }

    /// Applies a moved copy of an existing entry. It only changes the entry's location.
    pub(crate) fn relocate(&mut self, node: u64, record: &Record, batch: u64) -> CheckResult {
        let slot = record.index.checked_sub(1).and_then(|slot| usize::try_from(slot).ok());
        let entry = slot.and_then(|slot| self.entries.get_mut(slot));
        let existing = entry.as_ref().map(|e| (e.generation, e.hash));
        let replaces_lost_entry =
            entry.as_ref().is_some_and(|e| e.hash == LOST_HASH && e.generation == record.generation);
        ensure(3, replaces_lost_entry || existing == Some((record.generation, record.hash)), || {
            format!(
                "node {node} partition {}: entry {} of generation {} was moved; the log holds {existing:?} there",
                record.partition, record.index, record.generation
            )
        })?;
        if let Some(entry) = entry {
            (entry.hash, entry.batch, entry.lost) = (record.hash, batch, false);
        }
        Ok(())
    }

    /// Appends entries whose bytes are lost, because they came from a write that is indistinguishable from a durable
    /// one. `previous_log` is the log that was durable before this recovery. Entries that it contains keep their hash.
    pub(crate) fn append_lost(&mut self, record: &Record, batch: u64, previous_log: Option<&DurableLog>) {
        for index in record.index..record.index.saturating_add(record.count) {
            if index == self.last() + 1 {
                let previous_entry = previous_log.and_then(|log| log.entry(index));
                let previous_entry = previous_entry.filter(|entry| entry.generation == record.generation);
                let hash = previous_entry.map_or(LOST_HASH, |entry| entry.hash);
                let bytes = previous_entry.map_or(0, |entry| entry.bytes);
                self.entries.push(StoredEntry {
                    generation: record.generation,
                    hash,
                    batch,
                    bytes,
                    lost: true,
                });
                if record.kind == kind::LOST_MEMBERS {
                    self.membership_changes.push((index, record.generation));
                }
            }
        }
    }

    /// Applies the next record, which is in the batch at LSN `batch`, and checks that it is valid in this state.
    pub(crate) fn apply(&mut self, node: u64, record: &Record, batch: u64) -> CheckResult {
        let creates_state = record.kind < kind::FIRST_CONTROL
            || matches!(record.kind, kind::HARD_STATE | kind::JOINED | kind::CREATED);
        ensure(45, !(self.dropped && creates_state), || {
            format!(
                "node {node} partition {}: a record of kind {} follows its deletion",
                record.partition, record.kind
            )
        })?;
        match record.kind {
            kind::FORGET => {
                *self = DurableLog { dropped: true, ..DurableLog::default() };
                Ok(())
            }
            kind::LOST | kind::LOST_MEMBERS => {
                self.append_lost(record, batch, None);
                Ok(())
            }
            kind::LOW_WATER | kind::KNOWN_SNAPSHOT_POINT => {
                // A low-water record names the first retained entry, and a snapshot point names the entry before it.
                let first = record.index + u64::from(record.kind == kind::KNOWN_SNAPSHOT_POINT);
                ensure(2, first >= self.low_water, || {
                    format!(
                        "node {node} partition {}: low-water mark {first} follows the higher mark {}",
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
                        "node {node} partition {}: hard state of generation {} follows one of generation {}",
                        record.partition, record.generation, self.hard_state.0
                    )
                })?;
                (self.hard_state, self.hard_state_lsn) = ((record.generation, record.index), batch);
                Ok(())
            }
            kind::TRUNCATE => {
                let len = usize::try_from(record.index).unwrap_or(usize::MAX);
                self.entries.truncate(len);
                self.membership_changes.retain(|(index, _)| *index <= record.index);
                Ok(())
            }
            kind::JOINED | kind::LEFT => self.apply_replica_change(node, record),
            k if k < kind::FIRST_CONTROL => self.apply_entry(node, record, batch),
            _ => Ok(()),
        }
    }

    /// Applies a record that says that a replica has joined or left the partition.
    fn apply_replica_change(&mut self, node: u64, record: &Record) -> CheckResult {
        let replica = ((record.index, record.generation), record.kind == kind::LEFT);
        let old_generation = self.replica.0.1;
        let old_index = self.replica.0.0;
        // Only the current replica can leave, and only once. A replica that joins must have been added by a
        // later entry than its predecessor.
        let is_valid_successor = match replica.1 {
            true => replica.0 == self.replica.0 && !self.replica.1,
            false => (record.generation, record.index) > (old_generation, old_index),
        };
        ensure(15, is_valid_successor, || {
            format!(
                "node {node} partition {}: replica {replica:?} (number, whether it left) follows {:?}",
                record.partition, self.replica
            )
        })?;
        let DurableLog { hard_state, hard_state_lsn, .. } = *self;
        *self = DurableLog { hard_state, hard_state_lsn, replica, ..DurableLog::default() };
        Ok(())
    }

    /// Applies a record that is an entry of the log.
    fn apply_entry(&mut self, node: u64, record: &Record, batch: u64) -> CheckResult {
        let last = self.last();
        let is_contiguous =
            record.index == last + 1 && Some(record.prev_generation) == self.generation_at(last);
        ensure(3, is_contiguous, || {
            format!(
                "node {node} partition {}: entry {} (generation {}, previous generation {}) follows entry {last} of generation {:?}",
                record.partition,
                record.index,
                record.generation,
                record.prev_generation,
                self.generation_at(last)
            )
        })?;
        ensure(2, record.generation <= self.hard_state.0, || {
            format!(
                "node {node} partition {}: entry {} of generation {} precedes its hard state (R10); the durable generation is {}",
                record.partition, record.index, record.generation, self.hard_state.0
            )
        })?;
        let Record { generation, hash, bytes, .. } = *record;
        self.entries.push(StoredEntry { generation, hash, batch, bytes, lost: false });
        if record.kind == kind::MEMBERS {
            self.membership_changes.push((record.index, generation));
        }
        Ok(())
    }
}
