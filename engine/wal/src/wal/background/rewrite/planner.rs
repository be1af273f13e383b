//! Chooses the source files of the next segment rewrite, using only the statistics in the segment table.
//!
//! An *interleaved* segment mixes the entries of many partitions, and a *small-partition file* is a sorted segment that
//! holds only small partitions. Its *merge level* is the number of times that its entries have been merged. *Garbage*
//! is the space in a file that live entries do not use.
//!
//! The first of these triggers that applies selects the sources:
//!
//! | Trigger | Sources |
//! |---|---|
//! | a file is corrupt or missing | those files |
//! | the interleaved segments exceed the budget | the oldest half |
//! | in four segments, less than 1/16 of the entries is live | those segments |
//! | garbage exceeds a quarter of the live bytes and four segments, or the free space | the emptiest files |
//! | sixteen small-partition files of one merge level share a partition | those files |

use crate::segment::name::is_sorted;
use crate::segment::stats::{Health, Layout, SegmentStats, Totals};
use crate::wal::disk_pressure::DiskPressure;
use tidelog_types::{Lsn, PartitionId};

/// Maximum live bytes that one rewrite copies, in segments. Its output files are not quite full, so this leaves enough
/// headroom for them to fit [`super::output::RANGES_MAX`].
const SEGMENTS_MAX: u64 = 30;
/// Maximum number of source files of one rewrite.
const SOURCES_MAX: usize = 256;
/// A segment counts as nearly empty if less than one in this many of its entry bytes is live.
const NEARLY_EMPTY_DIVISOR: u64 = 16;
/// The number of nearly empty segments, or of segments' worth of garbage, that is tolerated.
const SLACK_SEGMENTS: u64 = 4;
/// The number of segments' worth of garbage that a light WAL tolerates.
const LIGHT_SLACK_SEGMENTS: u64 = 2;
/// The number of small-partition files that one rewrite merges.
const MERGE_FAN_IN: usize = 16;

/// The state of the WAL and its disk that planning depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RewriteConditions {
    pub(super) segment_bytes: u64,
    /// Whether the WAL has few live and recent records. Copying them is then cheap, so less garbage is tolerated.
    pub(super) is_light: bool,
    /// The bytes of interleaved segments above which the oldest half is rewritten.
    pub(super) interleaved_budget: u64,
    /// Whether space is reclaimed even while the WAL is within its budget.
    pub(super) reclaims_eagerly: bool,
    /// The range of the WAL whose entries may be trimmed soon, so that copying them could be wasted work. It is `None`
    /// if space is short, appends have paused, or the WAL is light.
    pub(super) recent: Option<(Lsn, Lsn)>,
    pub(super) pressure: DiskPressure,
    /// The disk space that new files may take, in bytes.
    pub(super) available_bytes: u64,
    /// Whether a spare segment is available to be overwritten instead of creating a new file.
    pub(super) has_spare: bool,
}

/// A file whose live entries a rewrite copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Source {
    pub(super) base: Lsn,
    /// The partition whose entries are left in place, because it fills most of the file.
    pub(super) skipped_partition: Option<PartitionId>,
}

/// The sources and output options of one rewrite.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RewritePlan {
    /// The sources, in the order in which they are read.
    pub(super) sources: Vec<Source>,
    /// The merge level of the small-partition files that the rewrite writes.
    pub(super) level: u8,
    /// Whether the rewrite writes into a single spare segment, and ends when that spare is full.
    pub(super) fills_spare: bool,
}

/// The base LSN and the statistics of a file that could be rewritten.
type Candidate = (Lsn, SegmentStats);

impl RewriteConditions {
    /// Whether space is so tight that only rewrites that free space may run.
    pub(super) fn is_tight(&self) -> bool {
        self.pressure.is_tight()
    }

    /// Plans the next rewrite from the segment table's `candidates`, which are in ascending order.
    pub(super) fn plan(&self, candidates: &[Candidate], totals: Totals) -> Option<RewritePlan> {
        let with_health = |health| candidates.iter().copied().filter(move |(_, file)| file.health == health);
        // Nothing can be copied from a missing file, so its rewrite needs no disk space.
        let missing =
            with_health(Health::Missing).map(|(base, file)| (base, SegmentStats { live_bytes: 0, ..file }));
        let to_replace = (candidates.iter().copied()).filter(|(_, file)| {
            matches!(file.health, Health::Corrupt | Health::NoSummary) && !self.is_tight()
        });
        self.plan_prefix(missing, 0)
            .or_else(|| self.plan_prefix(to_replace, 0))
            .or_else(|| self.plan_over_budget(candidates, totals))
            .or_else(|| self.plan_nearly_empty(candidates))
            .or_else(|| self.plan_garbage(candidates, totals))
            .or_else(|| self.plan_merge(candidates))
    }

    /// Plans a rewrite of the longest prefix of `files` for which there is disk space. `level` is the merge level of
    /// the output. Sorted segments are read first, because they hold the older entries.
    fn plan_prefix(&self, files: impl Iterator<Item = Candidate>, level: u8) -> Option<RewritePlan> {
        let mut copied_bytes = 0;
        let bytes_max = self.available_bytes.min(SEGMENTS_MAX * self.segment_bytes);
        let fitting_files = files.take(SOURCES_MAX).take_while(|(_, file)| {
            copied_bytes += file.live_bytes;
            // The first file may exceed `SEGMENTS_MAX` on its own, as long as the disk has room for it.
            copied_bytes <= bytes_max
                || copied_bytes == file.live_bytes && copied_bytes <= self.available_bytes
        });
        let mut sources: Vec<_> =
            fitting_files.map(|(base, _)| Source { base, skipped_partition: None }).collect();
        sources.sort_by_key(|source| (!is_sorted(source.base), source.base));
        (!sources.is_empty()).then_some(RewritePlan { sources, level, fills_spare: false })
    }

    fn plan_over_budget(&self, candidates: &[Candidate], totals: Totals) -> Option<RewritePlan> {
        if totals.unsorted_bytes <= self.interleaved_budget || self.is_tight() {
            return None;
        }
        let interleaved: Vec<_> =
            candidates.iter().copied().filter(|(_, file)| file.is_interleaved()).collect();
        let mut plan =
            self.plan_prefix(interleaved.iter().copied().take(interleaved.len().div_ceil(2)), 0)?;
        for (source, (_, file)) in plan.sources.iter_mut().zip(interleaved) {
            if let Layout::Interleaved { dominant } = file.layout {
                source.skipped_partition = dominant.filter(|_| !file.is_sparse());
            }
        }
        Some(plan)
    }

    fn plan_nearly_empty(&self, candidates: &[Candidate]) -> Option<RewritePlan> {
        let is_nearly_empty = |(base, file): &Candidate| {
            !is_sorted(*base) && file.live_bytes * NEARLY_EMPTY_DIVISOR < file.stored_bytes
        };
        let nearly_empty = candidates.iter().copied().filter(is_nearly_empty);
        (self.reclaims_eagerly && nearly_empty.clone().count() as u64 >= SLACK_SEGMENTS)
            .then(|| self.plan_prefix(nearly_empty, 0))?
    }

    fn plan_garbage(&self, candidates: &[Candidate], totals: Totals) -> Option<RewritePlan> {
        if !self.reclaims_eagerly && !self.is_tight() {
            return None;
        }
        let is_exempt = |(base, file): &Candidate| {
            file.is_interleaved()
                && self.recent.is_some_and(|(start, _)| base.plus(self.segment_bytes) > start)
        };
        let exempt_files = candidates.iter().filter(|candidate| is_exempt(candidate));
        let (live_bytes, mut garbage_bytes) = exempt_files.fold(
            (totals.live_bytes, totals.garbage_bytes),
            |(live_bytes, garbage_bytes), (_, file)| {
                (live_bytes - file.live_bytes, garbage_bytes - file.garbage_bytes())
            },
        );
        let recent_bytes = self.recent.map_or(0, |(start, end)| end.0 - start.0);
        let slack_segments = if self.is_light { LIGHT_SLACK_SEGMENTS } else { SLACK_SEGMENTS };
        let slack_bytes = slack_segments * self.segment_bytes + recent_bytes.min(self.interleaved_budget / 2);
        let tolerated_bytes = self.pressure.garbage_max(live_bytes, slack_bytes);
        if garbage_bytes <= tolerated_bytes {
            return None;
        }
        let copy_ratio_max = self.pressure.copy_ratio_max(live_bytes);
        let is_worthwhile =
            |candidate: &Candidate| candidate.1.costs_less_than(copy_ratio_max) && !is_exempt(candidate);
        let mut worthwhile_files: Vec<_> = candidates.iter().copied().filter(is_worthwhile).collect();
        // Put the emptiest files first. The key is the live fraction as a fixed-point number.
        worthwhile_files.sort_by_key(|(_, file)| (file.live_bytes << 16) / file.capacity_bytes);
        // Continue until the garbage is down to half the limit, so that rewrites are few and large.
        let selected_files = worthwhile_files.iter().copied().take_while(|(_, file)| {
            let garbage_before = garbage_bytes;
            garbage_bytes -= file.garbage_bytes();
            garbage_before > tolerated_bytes / 2
        });
        self.plan_prefix(selected_files, 0).or_else(|| self.plan_into_spare(&worthwhile_files))
    }

    /// Plans a rewrite into a spare segment, if the live entries of `files` would fit in fewer segments than they
    /// occupy now.
    fn plan_into_spare(&self, files: &[Candidate]) -> Option<RewritePlan> {
        let (live_bytes, occupied_bytes) = files
            .iter()
            .fold((0, 0), |sum, (_, file)| (sum.0 + file.live_bytes, sum.1 + file.capacity_bytes));
        // Allow 1/64 on top of the entries, because the output also needs room for its summary.
        let needed_bytes = (live_bytes + live_bytes / 64).next_multiple_of(self.segment_bytes);
        let sources = files
            .iter()
            .take(SOURCES_MAX)
            .map(|&(base, _)| Source { base, skipped_partition: None })
            .collect();
        (self.has_spare && occupied_bytes > needed_bytes).then_some(RewritePlan {
            sources,
            level: 0,
            fills_spare: true,
        })
    }

    /// Chooses the file to [evacuate](super::evacuation) when no rewrite can be planned on a full disk: the emptiest
    /// one that frees a whole segment, if its live entries take at most `room_bytes`.
    pub(super) fn plan_evacuation(&self, candidates: &[Candidate], room_bytes: u64) -> Option<Lsn> {
        let frees_segment = |(_, file): &&Candidate| 2 * file.capacity_bytes > self.segment_bytes;
        let emptiest = candidates.iter().filter(frees_segment).min_by_key(|(_, file)| file.live_bytes);
        emptiest.filter(|(_, file)| file.live_bytes <= room_bytes).map(|(base, _)| *base)
    }

    fn plan_merge(&self, candidates: &[Candidate]) -> Option<RewritePlan> {
        let small_files = candidates.iter().filter_map(|candidate| match candidate.1.layout {
            Layout::SmallPartitions { level, first, last } => Some((level, first, last, *candidate)),
            _ => None,
        });
        let mut small_files: Vec<_> =
            small_files.filter(|_| self.reclaims_eagerly && !self.is_tight()).collect();
        small_files.sort_by_key(|(level, first, ..)| (*level, *first));
        // The files of the current level whose partition range includes the current file's first partition.
        let mut overlapping = Vec::new();
        for (level, first, last, candidate) in small_files {
            overlapping.retain(|(other_level, other_last, _)| *other_level == level && *other_last >= first);
            overlapping.push((level, last, candidate));
            if overlapping.len() == MERGE_FAN_IN {
                let plan = self.plan_prefix(
                    overlapping.iter().map(|(.., candidate)| *candidate),
                    level.saturating_add(1),
                );
                return plan.filter(|plan| plan.sources.len() == MERGE_FAN_IN);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::name::SORTED_START;

    const INTERLEAVED: Layout = Layout::Interleaved { dominant: None };
    /// A WAL under load, on a disk with plenty of room.
    const LOADED: RewriteConditions = RewriteConditions {
        segment_bytes: 100,
        is_light: false,
        interleaved_budget: 1000,
        reclaims_eagerly: true,
        recent: Some((Lsn(0), Lsn(1000))),
        pressure: DiskPressure::new(u64::MAX, false, 300, 0),
        available_bytes: u64::MAX,
        has_spare: true,
    };
    const PAUSED: RewriteConditions = RewriteConditions { recent: None, ..LOADED };
    const FULL: RewriteConditions =
        RewriteConditions { pressure: DiskPressure::new(0, true, 300, 0), available_bytes: 0, ..PAUSED };

    /// Plans a rewrite for files of 100 bytes each, given as their layout and live bytes.
    fn plan(
        conditions: RewriteConditions,
        files: impl IntoIterator<Item = (Layout, u64)>,
    ) -> Option<RewritePlan> {
        let file = |(i, (layout, live)): (u64, (Layout, u64))| {
            let start = if matches!(layout, Layout::SmallPartitions { .. }) { SORTED_START } else { Lsn(0) };
            (
                start.plus(100 * i),
                SegmentStats {
                    layout,
                    live_bytes: live,
                    stored_bytes: 100,
                    capacity_bytes: 100,
                    ..SegmentStats::default()
                },
            )
        };
        let all_files: Vec<_> = (0..).zip(files).map(file).collect();
        let mut totals = Totals::default();
        all_files.iter().for_each(|(_, file)| totals.replace(Totals::default(), file.totals()));
        let includes_dense =
            conditions.pressure.rewrites_dense_files(totals.live_bytes, totals.garbage_bytes);
        let is_considered = |(_, file): &Candidate| includes_dense || file.is_candidate();
        conditions.plan(&Vec::from_iter(all_files.into_iter().filter(is_considered)), totals)
    }

    /// The sources that `plan` selects, as their positions in `files`.
    fn sources(conditions: RewriteConditions, files: impl IntoIterator<Item = (Layout, u64)>) -> Vec<u64> {
        plan(conditions, files)
            .iter()
            .flat_map(|plan| &plan.sources)
            .map(|source| source.base.0 % (1 << 32) / 100)
            .collect()
    }

    #[test]
    fn over_budget_rewrites_oldest_half_but_never_dense_data() {
        assert_eq!(sources(PAUSED, [(INTERLEAVED, 95); 10]), []);
        assert_eq!(sources(LOADED, [(INTERLEAVED, 95); 11]), [0, 1, 2, 3, 4, 5]);
        assert_eq!(
            sources(RewriteConditions { available_bytes: 200, ..LOADED }, [(INTERLEAVED, 95); 11]),
            [0, 1]
        );
        assert_eq!(
            sources(FULL, [(INTERLEAVED, 95); 11]),
            [],
            "a full disk allows only rewrites that free space"
        );
        assert_eq!(sources(PAUSED, [(Layout::Sorted, 80); 1000]), []);
        let dominant = Some(PartitionId(7));
        let skipped_partition_at = |live| {
            plan(LOADED, [(Layout::Interleaved { dominant }, live); 11]).unwrap().sources[0].skipped_partition
        };
        assert_eq!((skipped_partition_at(90), skipped_partition_at(70)), (dominant, None));
    }

    #[test]
    fn nearly_empty_segments_are_rewritten_once_four_exist() {
        assert_eq!(sources(LOADED, [(INTERLEAVED, 6); 3]), []);
        assert_eq!(sources(LOADED, [6, 7, 6, 6, 6].map(|live| (INTERLEAVED, live))), [0, 2, 3, 4]);
    }

    #[test]
    fn recent_garbage_waits_until_appends_pause() {
        let files = [40, 30, 50, 20, 60, 70, 30, 30, 30, 30].map(|live| (INTERLEAVED, live));
        assert_eq!(sources(LOADED, files), []);
        assert_eq!(sources(PAUSED, files), [1, 3, 6, 7, 8, 9]);
        assert_eq!(sources(LOADED, [(Layout::Sorted, 30); 14]), []);
        assert_eq!(sources(LOADED, [(Layout::Sorted, 30); 15]).len(), 8);
    }

    #[test]
    fn garbage_that_is_no_longer_recent_is_reclaimed_under_load() {
        let trickle = RewriteConditions { recent: Some((Lsn(990), Lsn(1000))), ..LOADED };
        assert_eq!(sources(trickle, [(INTERLEAVED, 10); 10]), [0, 1, 2, 3, 4, 5, 6]);
    }

    #[test]
    fn full_disk_fills_spare_only_to_gain_segment() {
        assert_eq!(plan(FULL, [(INTERLEAVED, 10)]), None);
        assert_eq!(plan(FULL, [(INTERLEAVED, 70); 3]), None);
        assert_eq!(sources(FULL, [70, 70, 90, 60, 70].map(|live| (INTERLEAVED, live))), [3, 0, 1, 4, 2]);
        assert_eq!(plan(RewriteConditions { has_spare: false, ..FULL }, [(INTERLEAVED, 10); 2]), None);
        let fills_spare = |available_bytes| {
            plan(RewriteConditions { available_bytes, ..FULL }, [(INTERLEAVED, 10); 2]).unwrap().fills_spare
        };
        assert_eq!((fills_spare(9), fills_spare(10)), (true, false));
    }

    #[test]
    fn evenly_spread_garbage_is_reclaimed_when_it_exceeds_the_free_space() {
        let with_free =
            |free| RewriteConditions { pressure: DiskPressure::new(free, false, 300, 0), ..PAUSED };
        assert_eq!(sources(with_free(1000), [(Layout::Sorted, 90); 100]), []);
        assert_eq!(sources(with_free(900), [(Layout::Sorted, 90); 100]).len(), 33);
        assert_eq!(sources(FULL, [(Layout::Sorted, 96); 100]).len(), 100);
        assert_eq!(sources(FULL, [(Layout::Sorted, 97); 100]), []);
    }

    #[test]
    fn small_partition_files_merge_if_they_share_partition_and_level() {
        let small_file = |level, first| {
            (Layout::SmallPartitions { level, first: PartitionId(first), last: PartitionId(first + 9) }, 100)
        };
        // Disjoint partition ranges.
        assert_eq!(plan(LOADED, (0..64).map(|i| small_file(0, i * 10))), None);
        // The same range, but only fifteen files on each level.
        assert_eq!(plan(LOADED, (0..30).map(|i| small_file(i % 2, 0))), None);
        // The sixteen files with an even `i` share partitions and level 2.
        let merge = plan(LOADED, (0..31).map(|i| small_file(2, i % 2 * 10 + i % 3))).unwrap();
        assert_eq!((merge.sources.len(), merge.level), (16, 3));
    }
}
