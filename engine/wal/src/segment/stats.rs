//! Per-file statistics from which a segment rewrite chooses its inputs: how much of a file is live, and how its entries
//! are arranged.
//!
//! Once a file has a summary, the in-memory index holds only refs to the file, each of which says that a range of one
//! partition's entries is there, and roughly how many bytes they take.

use tidelog_types::PartitionId;

/// The arrangement of the entries in a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Layout {
    /// Each partition's entries form long contiguous ranges, so sorting them would gain nothing.
    #[default]
    Sorted,
    /// The partitions are interleaved. The `dominant` partition, if any, fills most of the file and is not worth
    /// copying.
    Interleaved { dominant: Option<PartitionId> },
    /// A sorted segment shared by the small partitions from `first` to `last`, whose entries have been merged `level`
    /// times.
    SmallPartitions { level: u8, first: PartitionId, last: PartitionId },
}

/// Statistics about the entries of a file that has a summary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct SegmentStats {
    pub(crate) layout: Layout,
    /// The total size of the entries that were written to the file, in bytes. For a segment of an earlier WAL epoch,
    /// some entries may not be counted.
    pub(crate) stored_bytes: u64,
    /// The bytes that would be live if the file had no garbage.
    pub(crate) capacity_bytes: u64,
    /// The sum of the bytes of the index refs that point into the file. It is 0 only if there are no such refs.
    pub(crate) live_bytes: u64,
    /// Whether some of a ref's entries are no longer live. A ref does not know the size of each entry, so `live_bytes`
    /// is then an estimate.
    pub(crate) is_estimated: bool,
    pub(crate) health: Health,
    /// Whether the file cannot be opened or read at present, although it may be intact. Segment rewrites skip it
    /// meanwhile.
    pub(crate) is_inaccessible: bool,
}

/// What is known about corruption in a file. This is not persisted: after a restart, reads and scrubbing find it again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Health {
    #[default]
    Intact,
    /// Nothing is corrupt, but the segment's summary was never written, usually because the disk was full. A segment
    /// rewrite replaces the file, because every read would otherwise have to scan it.
    NoSummary,
    /// A record or the summary is corrupt. A segment rewrite copies the readable entries, and reports the others.
    Corrupt,
    /// The file is missing. A segment rewrite reports its entries as corrupt.
    Missing,
    /// A segment rewrite has left only corrupt entries in the file, so a further rewrite would not free it.
    AwaitsRepair,
}

/// Byte totals over the files that a segment rewrite could free.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) live_bytes: u64,
    pub(crate) garbage_bytes: u64,
    /// The total size of the interleaved segments.
    pub(crate) unsorted_bytes: u64,
}

impl SegmentStats {
    pub(crate) const fn garbage_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.live_bytes)
    }

    /// Whether less than four fifths of the file is live, so that freeing one byte copies at most four.
    pub(crate) const fn is_sparse(&self) -> bool {
        self.costs_less_than(4)
    }

    /// Whether a segment rewrite would copy less than `copy_ratio` bytes for each byte that it frees.
    pub(crate) const fn costs_less_than(&self, copy_ratio: u64) -> bool {
        self.live_bytes < self.garbage_bytes() * copy_ratio
    }

    pub(crate) const fn is_interleaved(&self) -> bool {
        matches!(self.layout, Layout::Interleaved { .. })
    }

    /// Whether the file has live entries that a segment rewrite can copy at present.
    pub(crate) fn is_rewritable(&self) -> bool {
        self.live_bytes > 0 && self.health != Health::AwaitsRepair && !self.is_inaccessible
    }

    /// Whether a segment rewrite could have any reason to choose this file while the disk has room. Most files of a
    /// large WAL are not candidates.
    pub(crate) fn is_candidate(&self) -> bool {
        let is_sorted_and_intact = self.layout == Layout::Sorted && self.health == Health::Intact;
        self.is_rewritable() && (!is_sorted_and_intact || self.is_sparse() || self.is_estimated)
    }

    /// The file's contribution to the totals.
    pub(crate) fn totals(&self) -> Totals {
        let unsorted_bytes = if self.is_interleaved() { self.capacity_bytes } else { 0 };
        match self.is_rewritable() {
            true => {
                Totals { live_bytes: self.live_bytes, garbage_bytes: self.garbage_bytes(), unsorted_bytes }
            }
            false => Totals::default(),
        }
    }
}

impl Totals {
    /// Replaces a file's contribution `old` with `new`.
    pub(crate) const fn replace(&mut self, old: Totals, new: Totals) {
        self.live_bytes = self.live_bytes + new.live_bytes - old.live_bytes;
        self.garbage_bytes = self.garbage_bytes + new.garbage_bytes - old.garbage_bytes;
        self.unsorted_bytes = self.unsorted_bytes + new.unsorted_bytes - old.unsorted_bytes;
    }
}
