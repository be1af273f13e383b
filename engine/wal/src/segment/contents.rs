//! The counts by which a pass chooses its sources: how much of a file is live, and how its entries are arranged.

use tidelog_types::PartitionId;

/// The arrangement of the entries in a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Layout {
    /// Each partition has long runs, so sorting would gain nothing.
    #[default]
    Sorted,
    /// The partitions are interleaved. The one that `stays` fills most of the file, and is not worth copying.
    Interleaved { stays: Option<PartitionId> },
    /// A sorted file of the small partitions from `first` to `last`, which were merged `level` times.
    Thin { level: u8, first: PartitionId, last: PartitionId },
}

/// The entries of a file that has a summary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Contents {
    pub(crate) layout: Layout,
    /// Bytes of the entries that were written to it. Of a segment of an earlier opening, some may not be counted.
    pub(crate) stored: u64,
    /// The bytes that would be live if the file had no garbage.
    pub(crate) capacity: u64,
    /// The sum of its refs' bytes. It is 0 only without refs.
    pub(crate) live: u64,
    /// Whether a ref has lost some of its entries, so that its bytes are an estimate.
    pub(crate) is_estimated: bool,
    pub(crate) health: Health,
    /// Whether the file cannot be opened or read at present, although it may be intact. No pass chooses it meanwhile.
    pub(crate) is_inaccessible: bool,
}

/// The damage that is known of a file. It is not stored: after an opening, reads and scrubbing find it again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Health {
    #[default]
    Whole,
    /// A record or the summary is damaged. A pass copies the readable entries, and reports the others.
    Damaged,
    /// The file is gone. A pass reports its entries.
    Missing,
    /// A pass has left only damaged entries in it. No further pass would free it.
    AwaitsRepair,
}

/// The sums over the files that a pass could free.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) live: u64,
    pub(crate) garbage: u64,
    /// The length of the interleaved segments.
    pub(crate) unsorted: u64,
}

impl Contents {
    pub(crate) const fn garbage(&self) -> u64 {
        self.capacity.saturating_sub(self.live)
    }

    /// Whether less than four fifths are live. Freeing a byte of such a file copies at most four.
    pub(crate) const fn is_loose(&self) -> bool {
        self.costs_less_than(4)
    }

    /// Whether a pass would copy less than `copies` bytes for each byte that it frees.
    pub(crate) const fn costs_less_than(&self, copies: u64) -> bool {
        self.live < self.garbage() * copies
    }

    pub(crate) const fn is_interleaved(&self) -> bool {
        matches!(self.layout, Layout::Interleaved { .. })
    }

    pub(crate) fn is_movable(&self) -> bool {
        self.live > 0 && self.health != Health::AwaitsRepair && !self.is_inaccessible
    }

    /// Whether any trigger of a pass could concern the file while the disk has room. Most files of a large WAL are settled.
    pub(crate) fn is_candidate(&self) -> bool {
        let is_settled = self.layout == Layout::Sorted && self.health == Health::Whole;
        self.is_movable() && (!is_settled || self.is_loose() || self.is_estimated)
    }

    /// The file's share of the totals.
    pub(crate) fn totals(&self) -> Totals {
        let unsorted = if self.is_interleaved() { self.capacity } else { 0 };
        match self.is_movable() {
            true => Totals { live: self.live, garbage: self.garbage(), unsorted },
            false => Totals::default(),
        }
    }
}

impl Totals {
    /// Replaces the share of a file.
    pub(crate) const fn replace(&mut self, old: Totals, new: Totals) {
        self.live = self.live + new.live - old.live;
        self.garbage = self.garbage + new.garbage - old.garbage;
        self.unsorted = self.unsorted + new.unsorted - old.unsorted;
    }
}
