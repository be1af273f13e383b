//! Offsets: the numbers of a partition's records, as users see them.

use crate::Generation;
use crate::ids::id;
use core::ops::{Bound, RangeBounds};
use serde::{Deserialize, Serialize};

id!(
    /// The number of a record in its partition: from 0, without gaps, and equal on all replicas.
    Offset(u64)
);
id!(
    /// A period of a partition in which no acknowledged record was lost. A recovery begins a later era, and the log may
    /// then give the lost offsets to other records.
    Era(u64)
);

impl Offset {
    /// The offset of a partition's first record.
    pub const ZERO: Offset = Offset(0);
    /// The offset after this one.
    #[must_use]
    pub const fn next(self) -> Offset {
        self.plus(1)
    }
    /// This offset and `count` more. It saturates, because offsets also come from clients.
    #[must_use]
    pub const fn plus(self, count: u64) -> Offset {
        Offset(self.0.saturating_add(count))
    }
}

impl Generation {
    /// The era to which this generation belongs.
    pub const fn era(self) -> Era {
        Era(self.0 / Generation::ERA)
    }
}

/// The offsets from `start` up to, but without, `end`.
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
    /// Returns `count` offsets from `start` on.
    pub const fn new(start: Offset, count: u32) -> Offsets {
        Offsets { start, end: start.plus(count as u64) }
    }

    /// The number of offsets.
    pub const fn len(&self) -> u64 {
        self.end.0.saturating_sub(self.start.0)
    }

    /// Whether there is no offset.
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
    fn into_iter(self) -> Self::IntoIter {
        (self.start.0..self.end.0).map(Offset)
    }
}

impl core::fmt::Display for Offsets {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{}..{}", self.start, self.end)
    }
}

/// A place between two records of a partition: behind all records below `offset`.
///
/// With an era, it means the records that the log had in that era. The place has *diverged* if a later era began at a
/// lower offset: the log has then lost some of these records.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct At {
    /// The offset of the next record.
    pub offset: Offset,
    /// The era in which the caller saw the records below `offset`, or `None` if any records will do.
    pub era: Option<Era>,
}

impl At {
    /// Returns the place before `offset`, as the log was in `era`.
    pub const fn new(offset: Offset, era: Era) -> At {
        At { offset, era: Some(era) }
    }
}

impl From<Offset> for At {
    fn from(offset: Offset) -> At {
        At { offset, era: None }
    }
}
