//! The choice of a pass's sources. It looks only at the table of files.
//!
//! The first of these triggers that applies chooses them:
//!
//! | Trigger | Sources |
//! |---|---|
//! | a file is damaged or missing | those files |
//! | the interleaved segments exceed the budget | the oldest half |
//! | four segments keep under a sixteenth of their entries' bytes | those |
//! | garbage exceeds a quarter of the live bytes and four segments, or the free space | the emptiest files |
//! | sixteen thin files of one level share a partition | those |

use crate::segment::contents::{Contents, Health, Layout, Totals};
use crate::segment::name::is_sorted;
use crate::wal::disk_pressure::DiskPressure;
use tidelog_types::{Lsn, PartitionId};

/// Maximum live bytes of a pass, in segments. Its files, which are not quite full, then fit [`super::output::RANGES_MAX`].
const SEGMENTS_MAX: u64 = 30;
/// Maximum sources of a pass.
const SOURCES_MAX: usize = 256;
/// A segment is a remainder if at most one part in this many of its entries is live.
const REMAINDER_PART: u64 = 16;
/// The number of segments of remainders or of garbage that is tolerated.
const SLACK_SEGMENTS: u64 = 4;
/// The number of thin files that are merged.
const MERGED: usize = 16;

/// The state of the WAL and of its disk, as far as it decides the choice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PassConditions {
    pub(super) segment_bytes: u64,
    pub(super) budget: u64,
    /// Whether space is reclaimed below the budget too.
    pub(super) is_steady: bool,
    /// Whether young garbage is not waited for, because space is short or appends pause.
    pub(super) is_thorough: bool,
    pub(super) pressure: DiskPressure,
    /// The bytes that new files may take.
    pub(super) room: u64,
    /// Whether a spare may take the place of a new file.
    pub(super) has_spare: bool,
    /// Whether there are spares that a pause of the appends removes. They appear some time after their files were reclaimed.
    pub(super) has_surplus: bool,
}

/// A file that a pass reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Source {
    pub(super) base: Lsn,
    /// The partition whose entries are not copied.
    pub(super) stays: Option<PartitionId>,
}

/// The plan of a pass.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct PassPlan {
    /// In the order in which they are read.
    pub(super) sources: Vec<Source>,
    /// The level of the thin files that it writes.
    pub(super) level: u8,
    /// Whether it fills one spare, and ends when that is full.
    pub(super) fills_spare: bool,
}

type Candidate = (Lsn, Contents);

impl PassConditions {
    /// Whether space is so tight that only passes run that free some.
    pub(super) fn is_tight(&self) -> bool {
        self.pressure.is_tight()
    }

    /// Chooses the next pass among the table's `candidates`, which ascend.
    pub(super) fn choose(&self, candidates: &[Candidate], totals: Totals) -> Option<PassPlan> {
        let with = |health| candidates.iter().copied().filter(move |(_, file)| file.health == health);
        let missing = with(Health::Missing).map(|(base, file)| (base, Contents { live: 0, ..file }));
        self.fit(missing, 0)
            .or_else(|| self.fit(with(Health::Damaged).filter(|_| !self.is_tight()), 0))
            .or_else(|| self.over_budget(candidates, totals))
            .or_else(|| self.remainders(candidates))
            .or_else(|| self.garbage(candidates, totals))
            .or_else(|| self.thin(candidates))
    }

    /// A pass over as many of the first `files` as there is room for. Older entries are read first.
    fn fit(&self, files: impl Iterator<Item = Candidate>, level: u8) -> Option<PassPlan> {
        let (mut bytes, most) = (0, self.room.min(SEGMENTS_MAX * self.segment_bytes));
        let fitting = files.take(SOURCES_MAX).take_while(|(_, file)| {
            bytes += file.live;
            bytes <= most || bytes == file.live && bytes <= self.room
        });
        let mut sources: Vec<_> = fitting.map(|(base, _)| Source { base, stays: None }).collect();
        sources.sort_by_key(|source| (!is_sorted(source.base), source.base));
        (!sources.is_empty()).then_some(PassPlan { sources, level, fills_spare: false })
    }

    fn over_budget(&self, candidates: &[Candidate], totals: Totals) -> Option<PassPlan> {
        if totals.unsorted <= self.budget || self.is_tight() {
            return None;
        }
        let interleaved: Vec<_> =
            candidates.iter().copied().filter(|(_, file)| file.is_interleaved()).collect();
        let mut plan = self.fit(interleaved.iter().copied().take(interleaved.len().div_ceil(2)), 0)?;
        for (source, (_, file)) in plan.sources.iter_mut().zip(interleaved) {
            if let Layout::Interleaved { stays } = file.layout {
                source.stays = stays.filter(|_| !file.is_loose());
            }
        }
        Some(plan)
    }

    fn remainders(&self, candidates: &[Candidate]) -> Option<PassPlan> {
        let is_remainder =
            |(base, file): &Candidate| !is_sorted(*base) && file.live * REMAINDER_PART < file.stored;
        let found = candidates.iter().copied().filter(is_remainder);
        (self.is_steady && found.clone().count() as u64 >= SLACK_SEGMENTS).then(|| self.fit(found, 0))?
    }

    fn garbage(&self, candidates: &[Candidate], totals: Totals) -> Option<PassPlan> {
        if !self.is_steady && !self.is_tight() {
            return None;
        }
        // Under load, young entries may be trimmed soon.
        let is_spared = |file: &Contents| !self.is_thorough && file.is_interleaved();
        let spared = candidates.iter().filter(|(_, file)| is_spared(file));
        let (live, mut garbage) = spared.fold((totals.live, totals.garbage), |(live, garbage), (_, file)| {
            (live - file.live, garbage - file.garbage())
        });
        let slack = SLACK_SEGMENTS * self.segment_bytes + if self.is_thorough { 0 } else { self.budget / 2 };
        let tolerated = self.pressure.garbage_max(live, slack);
        if garbage <= tolerated {
            return None;
        }
        let copies = self.pressure.copies_max(live);
        let is_loose = |(_, file): &Candidate| file.costs_less_than(copies) && !is_spared(file);
        let mut loose: Vec<_> = candidates.iter().copied().filter(is_loose).collect();
        loose.sort_by_key(|(_, file)| (file.live << 16) / file.capacity);
        // Going on to half the limit keeps the passes large.
        let enough = loose.iter().copied().take_while(|(_, file)| {
            let before = garbage;
            garbage -= file.garbage();
            before > tolerated / 2
        });
        self.fit(enough, 0).or_else(|| self.fill_spare(&loose))
    }

    /// A pass that fills a spare, if the `loose` files would fit fewer segments than they take.
    fn fill_spare(&self, loose: &[Candidate]) -> Option<PassPlan> {
        let (live, taken) =
            loose.iter().fold((0, 0), |sum, (_, file)| (sum.0 + file.live, sum.1 + file.capacity));
        let needed = (live + live / 64).next_multiple_of(self.segment_bytes);
        let sources = loose.iter().take(SOURCES_MAX).map(|&(base, _)| Source { base, stays: None }).collect();
        (self.has_spare && taken > needed).then_some(PassPlan { sources, level: 0, fills_spare: true })
    }

    fn thin(&self, candidates: &[Candidate]) -> Option<PassPlan> {
        let thin = candidates.iter().filter_map(|candidate| match candidate.1.layout {
            Layout::Thin { level, first, last } => Some((level, first, last, *candidate)),
            _ => None,
        });
        let mut thin: Vec<_> = thin.filter(|_| self.is_steady && !self.is_tight()).collect();
        thin.sort_by_key(|(level, first, ..)| (*level, *first));
        // The files of one level that include the first partition of the last one seen.
        let mut sharing = Vec::new();
        for (level, first, last, candidate) in thin {
            sharing.retain(|(of, until, _)| *of == level && *until >= first);
            sharing.push((level, last, candidate));
            if sharing.len() == MERGED {
                let plan =
                    self.fit(sharing.iter().map(|(.., candidate)| *candidate), level.saturating_add(1));
                return plan.filter(|plan| plan.sources.len() == MERGED);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::name::SORTED_START;

    const INTERLEAVED: Layout = Layout::Interleaved { stays: None };
    const LOADED: PassConditions = PassConditions {
        segment_bytes: 100,
        budget: 1000,
        is_steady: true,
        is_thorough: false,
        pressure: DiskPressure::new(u64::MAX, false, 300, 0),
        room: u64::MAX,
        has_spare: true,
        has_surplus: false,
    };
    const PAUSED: PassConditions = PassConditions { is_thorough: true, ..LOADED };
    const FULL: PassConditions =
        PassConditions { pressure: DiskPressure::new(0, true, 300, 0), room: 0, ..PAUSED };

    /// Chooses among files of 100 bytes, given by layout and live bytes.
    fn plan(situation: PassConditions, files: impl IntoIterator<Item = (Layout, u64)>) -> Option<PassPlan> {
        let file = |(at, (layout, live)): (u64, (Layout, u64))| {
            let start = if matches!(layout, Layout::Thin { .. }) { SORTED_START } else { Lsn(0) };
            (start.plus(at), Contents { layout, live, stored: 100, capacity: 100, ..Contents::default() })
        };
        let (all, mut totals): (Vec<_>, _) = ((0..).zip(files).map(file).collect(), Totals::default());
        all.iter().for_each(|(_, file)| totals.replace(Totals::default(), file.totals()));
        let is_dense_too = situation.pressure.rewrites_dense_files(totals.live, totals.garbage);
        let is_considered = |(_, file): &Candidate| is_dense_too || file.is_candidate();
        situation.choose(&Vec::from_iter(all.into_iter().filter(is_considered)), totals)
    }

    fn sources(situation: PassConditions, files: impl IntoIterator<Item = (Layout, u64)>) -> Vec<u64> {
        plan(situation, files)
            .iter()
            .flat_map(|plan| &plan.sources)
            .map(|source| source.base.0 % (1 << 32))
            .collect()
    }

    #[test]
    fn the_oldest_half_is_sorted_above_the_budget_and_dense_data_never() {
        assert_eq!(sources(PAUSED, [(INTERLEAVED, 95); 10]), []);
        assert_eq!(sources(LOADED, [(INTERLEAVED, 95); 11]), [0, 1, 2, 3, 4, 5]);
        assert_eq!(sources(PassConditions { room: 200, ..LOADED }, [(INTERLEAVED, 95); 11]), [0, 1]);
        assert_eq!(sources(FULL, [(INTERLEAVED, 95); 11]), [], "it would free nothing");
        assert_eq!(sources(PAUSED, [(Layout::Sorted, 80); 1000]), []);
        let stays = Some(PartitionId(7));
        let kept = |live| plan(LOADED, [(Layout::Interleaved { stays }, live); 11]).unwrap().sources[0].stays;
        assert_eq!((kept(90), kept(70)), (stays, None));
    }

    #[test]
    fn remainders_go_four_at_a_time() {
        assert_eq!(sources(LOADED, [(INTERLEAVED, 6); 3]), []);
        assert_eq!(sources(LOADED, [6, 7, 6, 6, 6].map(|live| (INTERLEAVED, live))), [0, 2, 3, 4]);
    }

    #[test]
    fn young_garbage_waits_for_a_pause() {
        let files = [40, 30, 50, 20, 60, 70, 30, 30, 30, 30].map(|live| (INTERLEAVED, live));
        assert_eq!(sources(LOADED, files), []);
        assert_eq!(sources(PAUSED, files), [1, 3, 6, 7, 8, 9]);
        assert_eq!(sources(LOADED, [(Layout::Sorted, 30); 14]), []);
        assert_eq!(sources(LOADED, [(Layout::Sorted, 30); 15]).len(), 8);
    }

    #[test]
    fn a_full_disk_fills_a_spare_only_if_that_gains_a_segment() {
        assert_eq!(plan(FULL, [(INTERLEAVED, 10)]), None);
        assert_eq!(plan(FULL, [(INTERLEAVED, 70); 3]), None);
        assert_eq!(sources(FULL, [70, 70, 90, 60, 70].map(|live| (INTERLEAVED, live))), [3, 0, 1, 4, 2]);
        assert_eq!(plan(PassConditions { has_spare: false, ..FULL }, [(INTERLEAVED, 10); 2]), None);
        let fills = |room| plan(PassConditions { room, ..FULL }, [(INTERLEAVED, 10); 2]).unwrap().fills_spare;
        assert_eq!((fills(9), fills(10)), (true, false));
    }

    #[test]
    fn evenly_spread_garbage_is_reclaimed_when_it_exceeds_the_free_space() {
        let with_free = |free| PassConditions { pressure: DiskPressure::new(free, false, 300, 0), ..PAUSED };
        assert_eq!(sources(with_free(1000), [(Layout::Sorted, 90); 100]), []);
        assert_eq!(sources(with_free(900), [(Layout::Sorted, 90); 100]).len(), 33);
        assert_eq!(sources(FULL, [(Layout::Sorted, 96); 100]).len(), 100);
        assert_eq!(sources(FULL, [(Layout::Sorted, 97); 100]), []);
    }

    #[test]
    fn thin_files_are_merged_if_they_share_a_partition_and_a_level() {
        let thin = |level, first| {
            (Layout::Thin { level, first: PartitionId(first), last: PartitionId(first + 9) }, 100)
        };
        assert_eq!(plan(LOADED, (0..64).map(|at| thin(0, at * 10))), None);
        assert_eq!(plan(LOADED, (0..30).map(|at| thin(at % 2, 0))), None);
        let merge = plan(LOADED, (0..31).map(|at| thin(2, at % 2 * 10 + at % 3))).unwrap();
        assert_eq!((merge.sources.len(), merge.level), (16, 3));
    }
}
