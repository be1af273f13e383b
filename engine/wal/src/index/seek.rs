//! The search for an entry by offset or by time.
//!
//! Offsets and timestamps never fall within a log. Each span, ref and piece of a summary has the [`Boundary`] before its
//! first entry, so a search bisects them as it would by index. Beside damaged entries the boundary is unknown, and the
//! search begins earlier.

use crate::format::Boundary;
use tidelog_types::{Index, Offset, RecordHeader, ReplicatedMs};

/// The target of a search in a partition's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seek {
    /// The entry that holds the record with this offset.
    Offset(Offset),
    /// The first entry, of any kind, whose timestamp is at or after this time.
    Time(ReplicatedMs),
}

impl Seek {
    /// Whether the target lies behind all entries before the boundary.
    fn is_behind(self, boundary: Boundary) -> bool {
        match self {
            Seek::Offset(offset) => boundary.offset <= offset,
            Seek::Time(time) => boundary.time < time,
        }
    }

    /// Whether the target lies behind this entry.
    pub(crate) fn skips(self, entry: &RecordHeader) -> bool {
        self.is_behind(Boundary::after(entry))
    }

    /// The highest index at or before the target among `count` ascending starts, or zero if there is none.
    pub(crate) fn floor(self, count: usize, start: impl Fn(usize) -> Option<(Index, Boundary)>) -> Index {
        let (mut from, mut to, mut floor) = (0, count, Index::ZERO);
        while from < to {
            let middle = from.midpoint(to);
            let known = |at| Some((at, start(at).filter(|start| start.1 != Boundary::UNKNOWN)?));
            match (middle..to).find_map(known) {
                Some((at, (index, boundary))) if self.is_behind(boundary) => (from, floor) = (at + 1, index),
                _ => to = middle,
            }
        }
        floor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_boundaries_hide_no_known_one() {
        for unknown in 0u32..1 << 7 {
            let start = |at: usize| {
                let known = Boundary { offset: Offset(at as u64 * 10), time: ReplicatedMs(at as u64 * 10) };
                Some((Index(at as u64 + 1), if unknown >> at & 1 == 1 { Boundary::UNKNOWN } else { known }))
            };
            let floor = |below: u64| (0..below).rfind(|at| unknown >> at & 1 == 0).map_or(0, |at| at + 1);
            for at in 0..7 {
                assert_eq!(Seek::Offset(Offset(at * 10)).floor(7, start).0, floor(at + 1));
                assert_eq!(Seek::Time(ReplicatedMs(at * 10)).floor(7, start).0, floor(at));
            }
        }
    }
}
