//! The choice of the segments that compaction empties next. It looks only at the segment table.
//!
//! 1. Sparse segments are merged when that frees at least [`GAIN_MIN`] of them.
//! 2. So are loose ones that are *cold*: they have outlived a newer segment. In a WAL that turns over evenly there are
//!    none, so nothing is copied that is about to be released.
//! 3. Otherwise a single sparse segment is emptied, unless its content was moved there. Such a remainder waits for
//!    others, or it would be copied on every lap. Only a tiny one does not wait.
//!
//! A merge of much data is a *burst*: it begins a new segment and is not paced, so that it fills whole segments. No
//! second burst takes those while their content stays live, however much traffic got in between.

use crate::segment::table::SegmentTable;
use crate::segment::usage::Density;
use std::collections::{BTreeMap, VecDeque};
use tidelog_types::{Lsn, Monotonic};

/// The number of segments that a merge must free.
const GAIN_MIN: u64 = 2;
/// A remainder of at most one part in this many of a segment is moved on every lap. That costs less than keeping it.
const TINY_PART: u64 = 64;
/// When space is short, a segment behind the oldest is emptied only if at most one part in this many is live. The rest
/// of the reserve is needed for the checkpoints that free it.
const TIGHT_PART: u64 = 8;

/// The segments that are emptied one after the other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct CompactionRound {
    /// Oldest first.
    pub(super) segments: VecDeque<Lsn>,
    /// A segment that turns out to be denser than this is skipped.
    pub(super) density: Density,
    pub(super) burst: bool,
}

/// A segment that is not dense.
#[derive(Clone, Copy, Debug)]
pub(super) struct CompactionCandidate {
    base: Lsn,
    bytes: u64,
    /// Bytes of its live entries, and of the summaries in it.
    live: u64,
    /// Whether most of these bytes were moved there.
    moved: bool,
    /// Whether a burst filled it, and most of that is still live.
    packed: bool,
    /// Whether no older segment has live entries.
    pub(super) oldest: bool,
}

impl CompactionCandidate {
    const fn density(&self) -> Density {
        Density::of(self.live, self.bytes)
    }
}

/// The measured segments that may be emptied now, oldest first.
pub(super) fn candidates(files: &SegmentTable, now: Monotonic) -> Vec<CompactionCandidate> {
    let mut hosted = BTreeMap::<Lsn, u64>::new();
    for piece in
        files.iter().filter(|(_, file)| file.holds > 0).flat_map(|(_, file)| file.summary.iter().flatten())
    {
        if let Some((host, _)) = files.holding(piece.lsn) {
            *hosted.entry(host).or_default() += u64::from(piece.len);
        }
    }
    let oldest = files.iter().find(|(_, file)| file.holds > 0).map(|(base, _)| base);
    let found = files.iter().filter_map(|(base, file)| {
        let (usage, hosted) = (file.usage, hosted.get(&base).copied());
        let live = if file.holds == 0 { hosted? } else { usage.live_most? + hosted.unwrap_or(0) };
        let (moved, packed) =
            (usage.moved_in * 2 >= live.max(1), usage.packed && live * 5 >= usage.moved_in * 4);
        let candidate = CompactionCandidate {
            base,
            bytes: file.end.0 - base.0,
            live,
            moved,
            packed,
            oldest: oldest == Some(base),
        };
        let ready = now >= usage.not_before && !files.resident().contains(&base);
        (ready && candidate.density() < Density::Dense).then_some(candidate)
    });
    found.collect()
}

impl CompactionRound {
    /// Chooses the next round. Segments before `cold_before` have outlived a newer one. If space is `tight`, only
    /// single sparse segments are emptied, because only these moves free space at once.
    pub(super) fn choose(
        candidates: &[CompactionCandidate],
        cold_before: Lsn,
        segment_bytes: u64,
        tight: bool,
    ) -> Option<CompactionRound> {
        let of = |density| candidates.iter().filter(move |c| c.density() == density);
        let merge = |density| {
            let taken =
                of(density).filter(|c| !c.packed && (density == Density::Sparse || c.base < cold_before));
            let (bytes, live) = taken.clone().fold((0, 0), |sum, c| (sum.0 + c.bytes, sum.1 + c.live));
            let burst = Density::of(live, segment_bytes) > Density::Sparse;
            let gains = !tight && bytes >= (live.div_ceil(segment_bytes).max(1) + GAIN_MIN) * segment_bytes;
            gains.then(|| CompactionRound { segments: taken.map(|c| c.base).collect(), density, burst })
        };
        merge(Density::Sparse).or_else(|| merge(Density::Loose)).or_else(|| {
            let single = of(Density::Sparse).find(|c| match tight {
                true => c.oldest || c.live * TIGHT_PART <= c.bytes,
                false => !c.moved || c.packed || c.live * TINY_PART <= c.bytes,
            })?;
            Some(CompactionRound { segments: [single.base].into(), density: Density::Sparse, burst: false })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses among segments of 100 bytes with these live bytes. Returns their number, and whether it is a burst.
    fn choose(live: &[u64], moved: bool, packed: bool, cold: bool, tight: bool) -> Option<(usize, bool)> {
        let candidate = |(at, live): (u64, &u64)| CompactionCandidate {
            base: Lsn(at * 100),
            bytes: 100,
            live: *live,
            moved,
            packed,
            oldest: at == 0,
        };
        let candidates: Vec<_> = (0..).zip(live).map(candidate).collect();
        let round = CompactionRound::choose(&candidates, Lsn(if cold { u64::MAX } else { 0 }), 100, tight)?;
        Some((round.segments.len(), round.burst))
    }

    #[test]
    fn a_remainder_is_moved_once_and_then_only_with_others() {
        assert_eq!(choose(&[5], false, false, true, false), Some((1, false)));
        assert_eq!(choose(&[5, 5], true, false, true, false), None);
        assert_eq!(choose(&[5, 1], true, false, true, false), Some((1, false)), "a tiny one");
        assert_eq!(choose(&[5, 5], true, false, true, true), Some((1, false)), "space is short");
        assert_eq!(choose(&[5, 5, 5], true, false, true, false), Some((3, false)));
        assert_eq!(choose(&[20, 20, 20], true, false, true, false), Some((3, true)));
    }

    #[test]
    fn loose_segments_are_packed_once_and_only_when_they_are_cold() {
        assert_eq!(choose(&[50; 4], false, false, true, false), Some((4, true)));
        assert_eq!(choose(&[50; 3], false, false, true, false), None, "too little is gained");
        assert_eq!(choose(&[50; 4], false, false, false, false), None, "they may be released soon");
        assert_eq!(choose(&[50; 4], true, true, true, false), None, "a burst wrote them");
        assert_eq!(choose(&[50; 4], false, false, true, true), None, "space is short");
    }
}
