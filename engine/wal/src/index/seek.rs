//! The search for an entry by offset or by time.
//!
//! Offsets and timestamps never decrease within a log. Each element of the index (a span, a ref or a summary chunk; see
//! `partition`) has the [`Boundary`], which is the offset and the timestamp before its first entry. A binary search by
//! offset or time therefore works just like a search by index. Next to corrupt entries the boundary is unknown, so the
//! search starts earlier.
//!
//! The timestamps that Kafka producers give their records have no order. So each span and ref also has the highest such
//! timestamp of its entries, and a search for one walks through the index and skips the elements that are too old.

use crate::format::Boundary;
use tidelog_types::{Index, Offset, RecordHeader, RecordMs, ReplicatedMs};

/// The target of a search in a partition's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seek {
    /// The entry that holds the record with this offset.
    Offset(Offset),
    /// The first entry, of any kind, whose timestamp is at or after this time.
    Time(ReplicatedMs),
    /// The first entry that is not before the offset `from`, and whose [record time](RecordHeader::record_time) is at
    /// least `min`.
    RecordTime {
        /// The offset at which the search begins.
        from: Offset,
        /// The lowest timestamp that matches.
        min: RecordMs,
    },
}

impl Seek {
    /// Whether the target is past all entries before the boundary.
    fn is_past(self, boundary: Boundary) -> bool {
        match self {
            Seek::Offset(offset) | Seek::RecordTime { from: offset, .. } => boundary.offset <= offset,
            Seek::Time(time) => boundary.time < time,
        }
    }

    /// Whether the target is past this entry.
    pub(crate) fn skips(self, entry: &RecordHeader) -> bool {
        self.is_past(Boundary::after(entry)) || entry.record_time() < self.min_record_time()
    }

    /// The search skips all entries whose record time is below this one.
    pub(crate) fn min_record_time(self) -> RecordMs {
        if let Seek::RecordTime { min, .. } = self { min } else { RecordMs(0) }
    }

    /// Searches `count` ascending start points, and returns the highest index at or before the target, or zero if there
    /// is none. `start` returns the first index and the boundary of a start point. Start points with an unknown
    /// boundary are skipped.
    pub(crate) fn floor(self, count: usize, start: impl Fn(usize) -> Option<(Index, Boundary)>) -> Index {
        let mut from = 0;
        let mut to = count;
        let mut floor = Index::ZERO;
        while from < to {
            let middle = from.midpoint(to);
            let start_if_known = |i| Some((i, start(i).filter(|start| start.1 != Boundary::UNKNOWN)?));
            match (middle..to).find_map(start_if_known) {
                Some((i, (index, boundary))) if self.is_past(boundary) => (from, floor) = (i + 1, index),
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
    fn search_finds_known_boundaries_among_unknown_ones() {
        // Try every combination of seven start points. Bit i of the mask makes the boundary of start point i unknown.
        for unknown_mask in 0u32..1 << 7 {
            let start = |i: usize| {
                let known_boundary =
                    Boundary { offset: Offset(i as u64 * 10), time: ReplicatedMs(i as u64 * 10) };
                Some((
                    Index(i as u64 + 1),
                    if unknown_mask >> i & 1 == 1 { Boundary::UNKNOWN } else { known_boundary },
                ))
            };
            let expected_floor =
                |below: u64| (0..below).rfind(|i| unknown_mask >> i & 1 == 0).map_or(0, |i| i + 1);
            for i in 0..7 {
                assert_eq!(Seek::Offset(Offset(i * 10)).floor(7, start).0, expected_floor(i + 1));
                assert_eq!(Seek::Time(ReplicatedMs(i * 10)).floor(7, start).0, expected_floor(i));
            }
        }
    }
}
