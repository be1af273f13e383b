//! The choice of the way in which a new spare gets its space.
//!
//! A sync of blocks that were only allocated also has to record that they are written now. That costs once for each
//! batch, while filling a file with zeros costs once for each byte. So small batches need zeros, and large ones are
//! faster without them. Every way takes the space from the file system and reads as zeros, so nothing else in the WAL
//! tells them apart.

/// A way to give an empty file its length. The file system may refuse each way but the last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AllocationMethod {
    /// The device zeroes the blocks without writing them. This has neither cost.
    Zeroed,
    /// The blocks are only reserved.
    Allocated,
    /// Zeros are written.
    Filled,
}

/// Chooses the way from the sizes of recent batches, and from the ways that were refused.
#[derive(Debug)]
pub(super) struct Preparation {
    /// The mean bytes of a batch from which no zeros are written.
    allocate_from: u64,
    /// The mean bytes of a batch in the last full segment, or 0 if that is not known.
    batch_bytes: u64,
    /// Batches in the active segment.
    batches: u64,
    can_zero: bool,
    can_allocate: bool,
}

impl Preparation {
    pub(super) const fn new(allocate_from: u64) -> Preparation {
        Preparation { allocate_from, batch_bytes: 0, batches: 0, can_zero: true, can_allocate: true }
    }

    /// Counts a batch of the active segment.
    pub(super) const fn note_batch(&mut self) {
        self.batches += 1;
    }

    /// Ends the active segment, which has `bytes`.
    pub(super) fn note_roll(&mut self, bytes: u64) {
        self.batch_bytes = bytes.checked_div(std::mem::take(&mut self.batches)).unwrap_or(0);
    }

    /// Notes that the file system or the device does not support `way`. It is not tried again.
    pub(super) fn note_refused(&mut self, way: AllocationMethod) {
        match way {
            AllocationMethod::Zeroed => self.can_zero = false,
            _ => self.can_allocate = false,
        }
    }

    /// The best way. `urgent` says that batches would soon have to wait for the spare.
    pub(super) const fn way(&self, urgent: bool) -> AllocationMethod {
        if self.can_zero {
            AllocationMethod::Zeroed
        } else if self.can_allocate && (urgent || self.batch_bytes >= self.allocate_from) {
            AllocationMethod::Allocated
        } else {
            AllocationMethod::Filled
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_a_segment_of(preparation: &mut Preparation, batches: u64) -> AllocationMethod {
        (0..batches).for_each(|_| preparation.note_batch());
        preparation.note_roll(1000);
        preparation.way(false)
    }

    #[test]
    fn the_way_follows_the_batches_of_the_last_segment() {
        let mut preparation = Preparation::new(100);
        assert_eq!(after_a_segment_of(&mut preparation, 0), AllocationMethod::Zeroed);
        preparation.note_refused(AllocationMethod::Zeroed);
        assert_eq!(
            (preparation.way(false), preparation.way(true)),
            (AllocationMethod::Filled, AllocationMethod::Allocated)
        );
        let ways = [10, 11, 1].map(|batches| after_a_segment_of(&mut preparation, batches));
        assert_eq!(
            ways,
            [AllocationMethod::Allocated, AllocationMethod::Filled, AllocationMethod::Allocated]
        );
        preparation.note_refused(AllocationMethod::Allocated);
        assert_eq!(preparation.way(true), AllocationMethod::Filled);
    }
}
