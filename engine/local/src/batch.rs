//! A batch: the changes of one atomic write to a local log.
//!
//! The log stores each entry as one or more chunks, and records the changes themselves in the journal.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The bytes that an entry or a change counts for in addition to its content, as an allowance for its overhead in
/// memory and in the WAL.
pub(crate) const OVERHEAD_BYTES: usize = 128;
/// The maximum size of a batch without entries that is still accepted when the disk is full.
const FULL_DISK_BYTES_MAX: usize = 4096;

/// One change to one group. The journal serializes it directly, so the order of variants and fields is part of the
/// on-disk format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum GroupChange {
    /// Appends `count` entries starting at `first_index`. Each entry is stored in `chunks_per_entry` WAL records.
    Append {
        first_index: u64,
        count: u64,
        chunks_per_entry: u64,
    },
    TruncateFrom {
        index: u64,
    },
    PurgeTo {
        index: u64,
    },
    Put {
        key: Vec<u8>,
        value: Vec<u8>,
    },
    Remove {
        key: Vec<u8>,
    },
    DropGroup,
}

/// A list of changes to any groups, which [`LocalLog::write`](crate::LocalLog::write) applies in order and atomically.
/// A group is identified by an arbitrary number, and is created by its first change.
///
/// # Examples
/// ```
/// let mut batch = tidelog_local::Batch::new();
/// let group = 1;
/// let compacted_group = 2;
/// let deleted_group = 3;
/// batch.truncate_from(group, 40).append(group, 40, [b"new entry".to_vec()]);
/// batch.put(group, "term", 5u64.to_le_bytes());
/// batch.purge_to(compacted_group, 1000).remove(compacted_group, "snapshot").drop_group(deleted_group);
/// ```
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// Each change, preceded by the id of its group.
    pub(crate) changes: SmallVec<[(u64, GroupChange); 1]>,
    /// The entries of all appends, in order.
    pub(crate) entries: SmallVec<[Bytes; 1]>,
    /// The size of changes and entries, with their overhead.
    pub(crate) bytes: usize,
}

impl Batch {
    /// Creates an empty batch. An empty batch works as a barrier: once it is durable, so are all earlier writes.
    #[inline]
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Appends entries of any size. `first_index` must be the end of the group's [bounds](crate::LocalLog::bounds). A
    /// group that has no entries and was never purged may begin at any index.
    pub fn append<E: Into<Bytes>>(
        &mut self,
        group: u64,
        first_index: u64,
        entries: impl IntoIterator<Item = E>,
    ) -> &mut Batch {
        let len_before = self.entries.len();
        self.entries.extend(entries.into_iter().map(Into::into));
        let new_entries = &self.entries[len_before..];
        if new_entries.is_empty() {
            return self;
        }
        let count = new_entries.len() as u64;
        let bytes = new_entries.iter().map(|entry| entry.len() + OVERHEAD_BYTES).sum();
        // The log corrects `chunks_per_entry` with `split_appends_for_chunk_size` when the batch is written.
        self.push(group, GroupChange::Append { first_index, count, chunks_per_entry: 1 }, bytes)
    }

    /// Removes the entries from `index` on, if there are any. Their disk space is reclaimed only later, when a purge
    /// removes the entries that precede them.
    pub fn truncate_from(&mut self, group: u64, index: u64) -> &mut Batch {
        self.push(group, GroupChange::TruncateFrom { index }, 0)
    }

    /// Permanently removes the entries below `index`, and lets the log reclaim their space. If `index` is past the
    /// group's end, the group continues at `index`.
    pub fn purge_to(&mut self, group: u64, index: u64) -> &mut Batch {
        self.push(group, GroupChange::PurgeTo { index }, 0)
    }

    /// Sets a key of the group. Keys and values stay in memory, within [`METADATA_BYTES_MAX`](crate::limits::METADATA_BYTES_MAX).
    pub fn put(&mut self, group: u64, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> &mut Batch {
        let key = key.into();
        let value = value.into();
        let bytes = key.len() + value.len();
        self.push(group, GroupChange::Put { key, value }, bytes)
    }

    /// Removes a key of the group, if it exists.
    pub fn remove(&mut self, group: u64, key: impl Into<Vec<u8>>) -> &mut Batch {
        let key = key.into();
        let bytes = key.len();
        self.push(group, GroupChange::Remove { key }, bytes)
    }

    /// Removes the group with its entries and keys. A later change creates a new group with the same number.
    pub fn drop_group(&mut self, group: u64) -> &mut Batch {
        self.push(group, GroupChange::DropGroup, 0)
    }

    #[inline]
    fn push(&mut self, group: u64, change: GroupChange, bytes: usize) -> &mut Batch {
        self.changes.push((group, change));
        self.bytes += bytes + OVERHEAD_BYTES;
        self
    }

    /// Whether this batch is accepted when the disk is full: it either only frees space, or it is small, has no
    /// entries, and the disk space that the WAL has reserved for such writes (for example, votes) is not yet used up.
    pub(crate) fn is_allowed_on_full_disk(&self, is_reserve_exhausted: bool) -> bool {
        let frees_space = |(_, change): &(u64, GroupChange)| {
            matches!(change, GroupChange::PurgeTo { .. } | GroupChange::DropGroup)
        };
        let fits_reserve =
            !is_reserve_exhausted && self.entries.is_empty() && self.bytes <= FULL_DISK_BYTES_MAX;
        fits_reserve || self.changes.iter().all(frees_space)
    }

    /// Moves the changes of `later_batch`, which must already be validated and split by chunk count, to the end of this
    /// batch. An append that continues the previous append is merged into it.
    pub(crate) fn merge(&mut self, later_batch: &mut Batch) {
        for (group, change) in later_batch.changes.drain(..) {
            match (self.changes.last_mut(), &change) {
                (
                    Some((last_group, GroupChange::Append { count, chunks_per_entry: chunks, .. })),
                    GroupChange::Append { count: later_count, chunks_per_entry: later_chunks, .. },
                ) if (*last_group, *chunks) == (group, *later_chunks) => *count += later_count,
                _ => self.changes.push((group, change)),
            }
        }
        self.entries.append(&mut later_batch.entries);
        self.bytes += std::mem::take(&mut later_batch.bytes);
    }

    /// Splits the appends into ranges of entries that need the same number of chunks of `chunk_bytes`.
    pub(crate) fn split_appends_for_chunk_size(&mut self, chunk_bytes: usize) {
        if self.entries.iter().all(|entry| entry.len() <= chunk_bytes) {
            return;
        }
        let chunk_count_of = |entry: &Bytes| entry.len().div_ceil(chunk_bytes).max(1) as u64;
        let mut remaining = self.entries.as_slice();
        for (group, change) in std::mem::take(&mut self.changes) {
            let GroupChange::Append { first_index: mut next_index, count, .. } = change else {
                self.changes.push((group, change));
                continue;
            };
            let entries;
            (entries, remaining) = remaining.split_at(count as usize);
            for range in entries.chunk_by(|a, b| chunk_count_of(a) == chunk_count_of(b)) {
                let count = range.len() as u64;
                self.changes.push((
                    group,
                    GroupChange::Append {
                        first_index: next_index,
                        count,
                        chunks_per_entry: chunk_count_of(&range[0]),
                    },
                ));
                // Saturating is safe: the range that overflows fails validation, which rejects the entire batch.
                next_index = next_index.saturating_add(count);
            }
        }
    }
}
