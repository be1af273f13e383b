//! Chooses how a new spare segment gets its disk space.
//!
//! An fsync of blocks that were only allocated must also update the file system's metadata to mark them as written.
//! That cost is paid once per batch, whereas zero-filling a file costs once per byte. So small batches need zero-filled
//! files, and large batches are faster without. Every method reserves the space in the file system and yields a file
//! that reads as zeros, so the rest of the WAL does not distinguish them.

/// A method of extending an empty file to its full length. The file system may reject any method except the last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AllocationMethod {
    /// The device zeroes the blocks without writing them, which avoids both costs.
    Zeroed,
    /// The blocks are only reserved, with `fallocate`.
    Allocated,
    /// The WAL writes zeros to the whole file.
    Filled,
}

/// Chooses the allocation method from the size of recent batches and from the methods that the file system has
/// rejected.
#[derive(Debug)]
pub(super) struct AllocationPolicy {
    /// The mean batch size, in bytes, at or above which files are not zero-filled.
    fill_below_batch_bytes: u64,
    /// The mean batch size in the last full segment, in bytes, or 0 if that is not known.
    mean_batch_bytes: u64,
    /// The number of batches in the active segment.
    batch_count: u64,
    /// Whether to try `Zeroed` and `Allocated`, respectively. Each is true until the file system rejects that method.
    can_zero: bool,
    can_allocate: bool,
}

impl AllocationPolicy {
    pub(super) const fn new(fill_below_batch_bytes: u64) -> AllocationPolicy {
        AllocationPolicy {
            fill_below_batch_bytes,
            mean_batch_bytes: 0,
            batch_count: 0,
            can_zero: true,
            can_allocate: true,
        }
    }

    /// Counts a batch that was written to the active segment.
    pub(super) const fn record_batch(&mut self) {
        self.batch_count += 1;
    }

    /// Records that the active segment, which is `segment_bytes` long, is full.
    pub(super) fn record_roll(&mut self, segment_bytes: u64) {
        self.mean_batch_bytes = segment_bytes.checked_div(std::mem::take(&mut self.batch_count)).unwrap_or(0);
    }

    /// Records that the file system or the device does not support `method`, so that it is not tried again.
    pub(super) fn mark_unsupported(&mut self, method: AllocationMethod) {
        match method {
            AllocationMethod::Zeroed => self.can_zero = false,
            _ => self.can_allocate = false,
        }
    }

    /// The best available method. `urgent` means that batches would soon have to wait for the spare.
    pub(super) const fn choose_method(&self, urgent: bool) -> AllocationMethod {
        if self.can_zero {
            AllocationMethod::Zeroed
        } else if self.can_allocate && (urgent || self.mean_batch_bytes >= self.fill_below_batch_bytes) {
            AllocationMethod::Allocated
        } else {
            AllocationMethod::Filled
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills a segment of 1000 bytes with `batch_count` batches, and returns the method for a spare that is not urgent.
    fn method_after_segment(policy: &mut AllocationPolicy, batch_count: u64) -> AllocationMethod {
        (0..batch_count).for_each(|_| policy.record_batch());
        policy.record_roll(1000);
        policy.choose_method(false)
    }

    #[test]
    fn method_depends_on_batch_size_in_last_segment() {
        let mut policy = AllocationPolicy::new(100);
        assert_eq!(method_after_segment(&mut policy, 0), AllocationMethod::Zeroed);
        policy.mark_unsupported(AllocationMethod::Zeroed);
        assert_eq!(
            (policy.choose_method(false), policy.choose_method(true)),
            (AllocationMethod::Filled, AllocationMethod::Allocated)
        );
        // The mean batch sizes are 100, 90 and 1000 bytes, and the threshold is 100.
        let methods = [10, 11, 1].map(|batch_count| method_after_segment(&mut policy, batch_count));
        assert_eq!(
            methods,
            [AllocationMethod::Allocated, AllocationMethod::Filled, AllocationMethod::Allocated]
        );
        policy.mark_unsupported(AllocationMethod::Allocated);
        assert_eq!(policy.choose_method(true), AllocationMethod::Filled);
    }
}
