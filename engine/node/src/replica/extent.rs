//! The committed records of a replica as readers see them, and the part of them that a read gets.
//!
//! Every verdict here rests on committed entries. A replica that is behind may say that an offset is beyond its end, but
//! it never calls a position diverged: an era that it does not know is [`ReadLocation::LaterEra`].

use crate::request::{Bounds, RequestError, Start};
use tidelog_consensus::{Lineage, Replica};
use tidelog_io::Pieces;
use tidelog_types::{At, Index, Offset, Offsets, record};

/// The place of a read in the committed records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ReadLocation {
    /// The log has records for the read, from this offset on.
    Records(Offset),
    /// The read's own range is empty, or the log is sealed at this offset.
    Nothing(Offset),
    /// The record at this offset is not committed here yet.
    NotYet(Offset),
    /// The position is of an era that is not committed here. Either this replica is behind, or the log was replaced.
    LaterEra,
    Refused(RequestError),
}

/// Returns the bounds of the committed records that readers see at a replica.
///
/// After a base, the committed state can be ahead of the entries. The log counts as sealed only when they have arrived.
/// Where a snapshot has removed entries above the log start, `start` is a lower bound, and the WAL has the exact value.
pub(super) fn bounds(replica: &Replica) -> Bounds {
    let (state, low_water) = (replica.state(), replica.marks().low_water);
    let kept = if low_water > replica.status().log_start {
        replica.log().end_at_least(low_water.prev())
    } else {
        Offset::ZERO
    };
    let start = state.start().max(kept);
    let end = replica.end_offset().max(start);
    Bounds { start, end, era: state.era(), sealed: state.sealed().is_some_and(|sealed| sealed <= end) }
}

/// Judges a read of the records from `from` on and below `to`. `least` is the offset at which the search for a
/// [`Start::First`] or [`Start::Time`] stands.
pub(super) fn judge(
    bounds: Bounds,
    lineage: impl FnOnce(At) -> Lineage,
    (from, least): (Start, Offset),
    to: Option<Offset>,
) -> ReadLocation {
    let first = match from {
        Start::First | Start::Time(_) => least.max(bounds.start),
        Start::End => bounds.end,
        Start::At(at) => match lineage(at) {
            Lineage::Shared => at.offset,
            Lineage::Diverged { end } => return ReadLocation::Refused(RequestError::Diverged { from: end }),
            Lineage::Later => return ReadLocation::LaterEra,
        },
    };
    if first < bounds.start {
        ReadLocation::Refused(RequestError::Truncated { first: bounds.start })
    } else if first > bounds.end && bounds.sealed {
        ReadLocation::Refused(RequestError::BeyondEnd { asked: first, end: bounds.end })
    } else if first <= bounds.end && to.is_some_and(|to| to <= first) || first == bounds.end && bounds.sealed
    {
        ReadLocation::Nothing(first)
    } else if first >= bounds.end {
        ReadLocation::NotYet(first)
    } else {
        ReadLocation::Records(first)
    }
}

/// Cuts consecutive entries after the one at `last`, and after the one that holds the record before `to`. Returns the
/// offsets of the entries that stay, or `None` if none does.
pub(super) fn cut(pieces: &mut Pieces, last: Index, to: Option<Offset>) -> Option<Offsets> {
    let (mut held, mut bytes) = (None::<Offsets>, 0);
    for record in record::in_pieces(pieces) {
        let (header, ..) = record.expect("runs hold verified records");
        if header.index > last || held.zip(to).is_some_and(|(held, to)| held.end >= to) {
            break;
        }
        held.get_or_insert(header.offsets()).end = header.offsets().end;
        bytes += header.record_bytes();
    }
    pieces.retain(|piece| {
        piece.truncate(bytes);
        bytes -= piece.len();
        !piece.is_empty()
    });
    held
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::run;
    use tidelog_types::Era;

    const OPEN: Bounds = Bounds { start: Offset(10), end: Offset(20), era: Era(1), sealed: false };

    fn read(bounds: Bounds, from: impl Into<Start>, to: Option<u64>) -> ReadLocation {
        judge(bounds, |_| Lineage::Shared, (from.into(), Offset::ZERO), to.map(Offset))
    }

    #[test]
    fn a_read_begins_between_the_start_and_the_end() {
        assert_eq!(
            read(OPEN, Offset(9), None),
            ReadLocation::Refused(RequestError::Truncated { first: Offset(10) })
        );
        assert_eq!(read(OPEN, Start::First, None), ReadLocation::Records(Offset(10)));
        assert_eq!(read(OPEN, Start::First, Some(5)), ReadLocation::Nothing(Offset(10)));
        assert_eq!(read(OPEN, Offset(19), Some(20)), ReadLocation::Records(Offset(19)));
        assert_eq!(read(OPEN, Start::End, None), ReadLocation::NotYet(Offset(20)));
        assert_eq!(read(OPEN, Offset(21), Some(21)), ReadLocation::NotYet(Offset(21)));
    }

    #[test]
    fn nobody_waits_at_a_sealed_log() {
        let (sealed, end) = (Bounds { sealed: true, ..OPEN }, OPEN.end);
        assert_eq!(read(sealed, end, None), ReadLocation::Nothing(end));
        let asked = end.next();
        assert_eq!(read(sealed, asked, None), ReadLocation::Refused(RequestError::BeyondEnd { asked, end }));
    }

    #[test]
    fn a_replica_that_is_behind_calls_no_position_diverged() {
        let from = (At::new(Offset(15), Era(2)).into(), Offset::ZERO);
        assert_eq!(judge(OPEN, |_| Lineage::Later, from, None), ReadLocation::LaterEra);
        let lost = ReadLocation::Refused(RequestError::Diverged { from: Offset(12) });
        assert_eq!(judge(OPEN, |_| Lineage::Diverged { end: Offset(12) }, from, None), lost);
    }

    #[test]
    fn an_answer_ends_with_its_range_and_before_damage() {
        let whole: Pieces = [run(2, 4), run(5, 7)].into_iter().flat_map(|run| run.pieces).collect();
        for (last, to, entries) in
            [(9, None, 6), (9, Some(4), 3), (5, Some(9), 4), (9, Some(0), 1), (1, None, 0)]
        {
            let mut pieces = whole.clone();
            let held = cut(&mut pieces, Index(last), to.map(Offset));
            assert_eq!(held, (entries > 0).then_some(Offsets::new(Offset(1), entries)));
            assert_eq!(pieces.concat(), whole.concat()[..64 * entries as usize]);
            assert!(pieces.iter().all(|piece| !piece.is_empty()));
        }
    }
}
