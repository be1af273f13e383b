//! A batch: the changes of one atomic write.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// The bytes that an entry or a change counts beside its content, in memory and in the WAL.
pub(crate) const OVERHEAD_BYTES: usize = 128;
/// The size up to which a full disk takes any batch without entries.
const FULL_DISK_BYTES_MAX: usize = 4096;

/// One change of one group. The journal stores it as it is, so the order of variants and fields is part of the format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum GroupChange {
    /// `count` entries from the index `first` on. Each of them is stored in `chunks` records of the WAL.
    Append {
        first: u64,
        count: u64,
        chunks: u64,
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

/// Changes of any groups, which [`LocalLog::write`](crate::LocalLog::write) applies in order, and all or none. A group
/// is any number. It exists from its first change on.
///
/// # Examples
/// ```
/// let mut batch = tidelog_local::Batch::new();
/// batch.truncate_from(1, 40).append(1, 40, [b"new entry".to_vec()]).put(1, "term", 5u64.to_le_bytes());
/// batch.purge_to(2, 1000).remove(2, "snapshot").drop_group(3);
/// ```
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// Each change with its group.
    pub(crate) changes: SmallVec<[(u64, GroupChange); 1]>,
    /// The entries of all appends, in order.
    pub(crate) entries: SmallVec<[Bytes; 1]>,
    /// The size of changes and entries, with their overhead.
    pub(crate) bytes: usize,
}

impl Batch {
    /// An empty batch. Writing it waits for all earlier writes.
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
        let before = self.entries.len();
        self.entries.extend(entries.into_iter().map(Into::into));
        let added = &self.entries[before..];
        if added.is_empty() {
            return self;
        }
        let (count, bytes) =
            (added.len() as u64, added.iter().map(|entry| entry.len() + OVERHEAD_BYTES).sum());
        self.push(group, GroupChange::Append { first: first_index, count, chunks: 1 }, bytes)
    }

    /// Removes the entries from `index` on, if there are any. Their space is reclaimed when a purge has passed them.
    pub fn truncate_from(&mut self, group: u64, index: u64) -> &mut Batch {
        self.push(group, GroupChange::TruncateFrom { index }, 0)
    }

    /// Removes the entries below `index` for good, and lets the log reclaim their space. If `index` lies beyond the
    /// group's end, the group continues at `index`.
    pub fn purge_to(&mut self, group: u64, index: u64) -> &mut Batch {
        self.push(group, GroupChange::PurgeTo { index }, 0)
    }

    /// Sets a key of the group. Keys and values stay in memory, within [`METADATA_BYTES_MAX`](crate::limits::METADATA_BYTES_MAX).
    pub fn put(&mut self, group: u64, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> &mut Batch {
        let (key, value) = (key.into(), value.into());
        let bytes = key.len() + value.len();
        self.push(group, GroupChange::Put { key, value }, bytes)
    }

    /// Removes a key of the group, if it is there.
    pub fn remove(&mut self, group: u64, key: impl Into<Vec<u8>>) -> &mut Batch {
        let key = key.into();
        let bytes = key.len();
        self.push(group, GroupChange::Remove { key }, bytes)
    }

    /// Removes the group with its entries and keys. A later change begins a new group of that number.
    pub fn drop_group(&mut self, group: u64) -> &mut Batch {
        self.push(group, GroupChange::DropGroup, 0)
    }

    #[inline]
    fn push(&mut self, group: u64, change: GroupChange, bytes: usize) -> &mut Batch {
        self.changes.push((group, change));
        self.bytes += bytes + OVERHEAD_BYTES;
        self
    }

    /// Whether a full disk takes this batch: it only frees space, or is small and has no entries while the reserve lasts.
    pub(crate) fn suits_full_disk(&self, is_reserve_spent: bool) -> bool {
        let frees = |(_, change): &(u64, GroupChange)| {
            matches!(change, GroupChange::PurgeTo { .. } | GroupChange::DropGroup)
        };
        !is_reserve_spent && self.entries.is_empty() && self.bytes <= FULL_DISK_BYTES_MAX
            || self.changes.iter().all(frees)
    }

    /// Moves the changes of `later`, which are checked and divided, behind those of this batch. An append that
    /// continues the last one becomes a part of it.
    pub(crate) fn absorb(&mut self, later: &mut Batch) {
        for (group, change) in later.changes.drain(..) {
            match (self.changes.last_mut(), &change) {
                (
                    Some((last_group, GroupChange::Append { count, chunks, .. })),
                    GroupChange::Append { count: more, chunks: each, .. },
                ) if (*last_group, *chunks) == (group, *each) => *count += more,
                _ => self.changes.push((group, change)),
            }
        }
        self.entries.append(&mut later.entries);
        self.bytes += std::mem::take(&mut later.bytes);
    }

    /// Divides the appends into runs of entries that need the same number of chunks of `chunk_bytes`.
    pub(crate) fn divide(&mut self, chunk_bytes: usize) {
        if self.entries.iter().all(|entry| entry.len() <= chunk_bytes) {
            return;
        }
        let chunks_of = |entry: &Bytes| entry.len().div_ceil(chunk_bytes).max(1) as u64;
        let mut rest = self.entries.as_slice();
        for (group, change) in std::mem::take(&mut self.changes) {
            let GroupChange::Append { mut first, count, .. } = change else {
                self.changes.push((group, change));
                continue;
            };
            let own;
            (own, rest) = rest.split_at(count as usize);
            for run in own.chunk_by(|a, b| chunks_of(a) == chunks_of(b)) {
                let count = run.len() as u64;
                self.changes.push((group, GroupChange::Append { first, count, chunks: chunks_of(&run[0]) }));
                // The run before an overflow is refused, and the batch with it.
                first = first.saturating_add(count);
            }
        }
    }
}
