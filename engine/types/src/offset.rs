//! Offsets: the user-visible numbers of a partition's records.
//!
//! A *recovery epoch* is a number that rises whenever a log may have lost committed entries.

use crate::Generation;
use crate::ids::id;
use core::ops::{Bound, RangeBounds};
use serde::{Deserialize, Serialize};

id!(
    /// The number of a record in its partition. Offsets start at 0, and are the same on all replicas. They have no
    /// gaps, unless the log is compacted.
    Offset(u64)
);
id!(
    /// A numbered period of a partition's history during which no acknowledged record was lost. A recovery that may
    /// lose records (for example from a lost quorum) starts a higher epoch, in which the log may assign the lost
    /// offsets to different records.
    RecoveryEpoch(u64)
);

impl Offset {
    /// The offset of a partition's first record.
    pub const ZERO: Offset = Offset(0);
    /// The offset after this one.
    #[must_use]
    pub const fn next(self) -> Offset {
        self.plus(1)
    }
    /// Returns this offset plus `count`. The addition saturates, because offsets also come from clients.
    #[must_use]
    pub const fn plus(self, count: u64) -> Offset {
        Offset(self.0.saturating_add(count))
    }
}

impl Generation {
    /// Returns the recovery epoch to which this generation belongs. Each epoch has its own range of generations.
    pub const fn recovery_epoch(self) -> RecoveryEpoch {
        RecoveryEpoch(self.0 / Generation::PER_RECOVERY_EPOCH)
    }
}

/// The half-open range of offsets `start..end`.
///
/// # Examples
/// ```
/// use tidelog_types::{Offset, Offsets};
/// let batch = Offsets::new(Offset(7), 2);
/// assert_eq!(batch.into_iter().collect::<Vec<_>>(), [Offset(7), Offset(8)]);
/// assert_eq!((batch.len(), batch.end, batch.to_string()), (2, Offset(9), "7..9".into()));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Offsets {
    /// The first offset.
    pub start: Offset,
    /// The offset after the last one.
    pub end: Offset,
}

impl Offsets {
    /// Returns the range of `count` offsets that begins at `start`.
    pub const fn new(start: Offset, count: u32) -> Offsets {
        Offsets { start, end: start.plus(count as u64) }
    }

    /// The number of offsets.
    pub const fn len(&self) -> u64 {
        self.end.0.saturating_sub(self.start.0)
    }

    /// Whether the range is empty.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl RangeBounds<Offset> for Offsets {
    fn start_bound(&self) -> Bound<&Offset> {
        Bound::Included(&self.start)
    }

    fn end_bound(&self) -> Bound<&Offset> {
        Bound::Excluded(&self.end)
    }
}

impl IntoIterator for Offsets {
    type Item = Offset;
    type IntoIter = core::iter::Map<core::ops::Range<u64>, fn(u64) -> Offset>;
    #[inline]
    fn into_iter(self) -> Self::IntoIter {
        (self.start.0..self.end.0).map(Offset)
    }
}

impl core::fmt::Display for Offsets {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{}..{}", self.start, self.end)
    }
}

/// A position between two records of a partition: after all records below `offset`.
///
/// With a recovery epoch, it refers to the records that the log had in that epoch. The position has *diverged* if a
/// later epoch began at a lower offset, because the log has then lost some of these records.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct OffsetAndEpoch {
    /// The offset of the next record.
    pub offset: Offset,
    /// The recovery epoch in which the caller saw the records below `offset`, or `None` to skip the divergence check.
    pub recovery_epoch: Option<RecoveryEpoch>,
}

impl OffsetAndEpoch {
    /// Returns the position just before `offset`, as the log was in `recovery_epoch`.
    pub const fn new(offset: Offset, recovery_epoch: RecoveryEpoch) -> OffsetAndEpoch {
        OffsetAndEpoch { offset, recovery_epoch: Some(recovery_epoch) }
    }
}

impl From<Offset> for OffsetAndEpoch {
    fn from(offset: Offset) -> OffsetAndEpoch {
        OffsetAndEpoch { offset, recovery_epoch: None }
    }
}
