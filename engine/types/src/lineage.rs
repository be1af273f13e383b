//! [`RecoveryEpochs`]: where each recovery epoch of a log began, which tells whether a position is still in its
//! history.

use crate::{Offset, OffsetAndEpoch, RecoveryEpoch};

/// The relation between a log and the records that a caller saw below a position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lineage {
    /// The log has lost none of these records.
    Shared,
    /// The log has lost some of these records, or cannot tell whether it has.
    Diverged {
        /// The caller's records below this offset are still in the log's history.
        end: Offset,
    },
    /// The position is from a recovery epoch that the log has not reached.
    LaterEpoch,
}

/// The recovery epochs after epoch 0 in which a log has entries, each with its first offset, in ascending order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecoveryEpochs(Vec<(RecoveryEpoch, Offset)>);

impl RecoveryEpochs {
    /// The maximum number of epochs that are retained. A position from an older epoch counts as diverged.
    pub const COUNT_MAX: usize = 256;
    /// The epochs of a log that is still in epoch 0.
    pub const NONE: RecoveryEpochs = RecoveryEpochs(Vec::new());

    /// Returns `None` if the epochs are too many, or are not in ascending order.
    pub fn new(epochs: Vec<(RecoveryEpoch, Offset)>) -> Option<RecoveryEpochs> {
        (epochs.len() <= Self::COUNT_MAX && epochs.is_sorted_by(|a, b| a.0 < b.0))
            .then_some(RecoveryEpochs(epochs))
    }

    /// The epochs with their first offsets.
    pub fn as_slice(&self) -> &[(RecoveryEpoch, Offset)] {
        &self.0
    }

    /// The epoch that the log has reached.
    #[inline]
    pub fn current(&self) -> RecoveryEpoch {
        self.0.last().map_or(RecoveryEpoch(0), |(epoch, _)| *epoch)
    }

    /// Records that an epoch after the [current](Self::current) one begins at the offset `first`.
    pub fn begin(&mut self, epoch: RecoveryEpoch, first: Offset) {
        if self.0.len() == Self::COUNT_MAX {
            self.0.remove(0);
        }
        self.0.push((epoch, first));
    }

    /// Checks whether the log's history still contains the records that a caller saw below `at`.
    pub fn lineage(&self, at: OffsetAndEpoch) -> Lineage {
        let Some(recovery_epoch) = at.recovery_epoch else { return Lineage::Shared };
        if recovery_epoch > self.current() {
            return Lineage::LaterEpoch;
        }
        let next_slot = self.0.partition_point(|(epoch, _)| *epoch <= recovery_epoch);
        let is_epoch_known = match next_slot.checked_sub(1).and_then(|slot| self.0.get(slot)) {
            Some((epoch, _)) => *epoch == recovery_epoch,
            // Epoch 0 is never listed. It counts as known unless the list is full, and so may have dropped epochs.
            None => recovery_epoch == RecoveryEpoch(0) && self.0.len() < Self::COUNT_MAX,
        };
        // A second recovery can lose an entire epoch, and nothing records where that epoch diverged from this log.
        let end =
            if is_epoch_known { self.0.get(next_slot).map(|(_, first)| *first) } else { Some(Offset::ZERO) };
        end.filter(|end| *end < at.offset).map_or(Lineage::Shared, |end| Lineage::Diverged { end })
    }
}
