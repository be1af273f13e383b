//! One segment rewrite, which copies the live entries of its source files into sorted segments and points the index at
//! the copies. The index locates old entries through refs, each of which maps a range of one partition's entries to a
//! file.
//!
//! 1. *Survey*: add up the refs to find how many bytes each partition has in the sources.
//! 2. *Copy*: read the sources one after another, and buffer their records and append them to the output.
//! 3. *Finish* and *Sync*: append a summary to each output file, and fsync the files and the directory.
//! 4. *Switch*: point the index at each copy, if its ref still points to the source.
//! 5. *Report*: report entries as corrupt if the index still locates them in a source that was read completely.
//!
//! A rewrite appends no record to the WAL. **A checkpoint is its only commit point**: a source is retained until both
//! checkpoints that batch headers reference were started after its switch. A rewrite can therefore be abandoned at any
//! moment.

use super::corrupt_sources::CorruptEntries;
use super::output::{SortedOutput, SortedSegment};
use super::planner::{RewritePlan, Source};
use super::source::{Need, RecordReader, SpanLoader};
use crate::error::ReadError;
use crate::event::WalEvent;
use crate::index::partition::{PartitionLog, SegmentRefCounts};
use crate::index::span::SegmentRef;
use crate::segment::file_writer::FileWriter;
use crate::segment::owner::Owner;
use crate::segment::stats::{Health, Layout};
use crate::wal::shared_state::SharedState;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidelog_types::{Index, Lsn, PartitionId};

/// The cost of processing a partition, inspecting a ref and switching a run, each as an equivalent number of copied
/// bytes.
const PARTITION_COST: usize = 256;
const REF_COST: usize = 16;
const SWITCH_COST: usize = 1024;
/// A rewrite starts no further source once it has this many runs (ranges of consecutive copied entries) in memory. Each
/// run takes 72 bytes.
const RUNS_MAX: usize = 1 << 19;
/// The number of queued write operations at which the rewrite waits for the writer.
const BACKLOG_MAX: usize = 2;

/// The stages that the module comment describes. `next` is the partition at which a stage resumes.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "there is only one rewrite, and it is boxed")]
enum Stage {
    Survey { next: PartitionId, sizes: Vec<(PartitionId, u64)> },
    Copy { output: SortedOutput, loader: Option<SpanLoader>, reader: RecordReader },
    Finish(SortedOutput),
    Sync(Vec<SortedSegment>),
    Switch(Vec<SortedSegment>),
    Report { next: PartitionId },
}

/// The outcome of a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    Needs(Need),
    /// The writer must complete an operation first.
    AwaitsWriter,
}

/// A segment rewrite in progress.
#[derive(Debug)]
pub(super) struct SegmentRewrite {
    plan: RewritePlan,
    /// The number of sources that were read completely.
    completed_sources: usize,
    /// The sources whose refs are to be surveyed or reported, each with the partition that is left in place, if any.
    tracked_sources: BTreeMap<Lsn, Option<PartitionId>>,
    stage: Stage,
    /// The entries that the last step could not copy, with their source.
    pub(super) corrupt_entries: Option<(Lsn, CorruptEntries)>,
    /// The number of entries that were reported as corrupt, and the number of corrupt files that were read completely.
    pub(super) lost_entries: u64,
    pub(super) repaired_files: u64,
}

impl SegmentRewrite {
    pub(super) fn new(plan: RewritePlan) -> SegmentRewrite {
        let tracked_sources =
            plan.sources.iter().map(|source| (source.base, source.skipped_partition)).collect();
        let stage = Stage::Survey { next: PartitionId(0), sizes: Vec::new() };
        SegmentRewrite {
            plan,
            completed_sources: 0,
            tracked_sources,
            stage,
            corrupt_entries: None,
            lost_entries: 0,
            repaired_files: 0,
        }
    }

    /// Whether the rewrite is in the stage that reads its sources.
    pub(super) const fn is_copying(&self) -> bool {
        matches!(self.stage, Stage::Copy { .. })
    }

    /// Delivers the result of the requested read. `bytes` is empty if the extent was unreadable.
    pub(super) fn on_read(&mut self, extent: Lsn, bytes: Bytes) {
        match &mut self.stage {
            Stage::Copy { loader: Some(loader), .. } => loader.on_read(extent, bytes),
            Stage::Copy { reader, .. } => reader.on_read(extent, bytes),
            _ => {}
        }
    }

    /// Skips the rest of the current source because it is inaccessible. The entries that were not copied stay in that
    /// file, and are not reported as corrupt.
    pub(super) fn skip_source(&mut self) {
        if self.is_copying()
            && let Stage::Copy { output, .. } = std::mem::replace(&mut self.stage, Stage::Sync(Vec::new()))
        {
            self.plan.sources.remove(self.completed_sources);
            self.begin_source(output);
        }
    }

    /// Does one step and deducts its cost from `budget`. No checkpoint has been started at or after `next_checkpoint`.
    pub(super) fn step(
        &mut self,
        shared: &mut SharedState,
        writer: &mut FileWriter,
        next_checkpoint: Lsn,
        budget: &mut usize,
    ) -> Progress {
        match &mut self.stage {
            Stage::Survey { next, sizes } => {
                let resume_at = visit_refs(
                    shared,
                    &self.tracked_sources,
                    *next,
                    budget,
                    |id, _, segment_ref| match sizes.last_mut() {
                        Some((last, bytes)) if *last == id => *bytes += u64::from(segment_ref.bytes),
                        _ => sizes.push((id, segment_ref.bytes.into())),
                    },
                );
                if let Some(resume_at) = resume_at {
                    *next = resume_at;
                } else {
                    let RewritePlan { level, fills_spare, .. } = self.plan;
                    let output = SortedOutput::new(sizes, shared.options.segment_bytes, level, fills_spare);
                    self.begin_source(output);
                }
            }
            Stage::Copy { output, .. } | Stage::Finish(output) if output.has_pending_flush() => {
                if writer.backlog() >= BACKLOG_MAX {
                    return Progress::AwaitsWriter;
                }
                output.step(shared, writer, budget);
            }
            Stage::Copy { .. } => return Progress::Needs(self.copy(shared, budget)),
            Stage::Finish(output) => {
                if !output.schedule_final_flush() {
                    if !output.files.is_empty() {
                        writer.sync_directory();
                    }
                    self.stage = Stage::Sync(std::mem::take(&mut output.files));
                }
            }
            Stage::Sync(_) if writer.backlog() > 0 => return Progress::AwaitsWriter,
            Stage::Sync(files) => {
                writer.commit();
                for SortedSegment { base, file, .. } in files.iter_mut() {
                    shared.files.insert(*base, std::mem::take(file));
                    // Pin the file. No ref points to it yet, so it could otherwise be reclaimed.
                    shared.files.acquire(*base);
                }
                self.stage = Stage::Switch(std::mem::take(files));
            }
            Stage::Switch(files) => {
                if !switch_next(shared, files, next_checkpoint) {
                    self.begin_report(shared);
                }
                *budget = budget.saturating_sub(SWITCH_COST);
            }
            Stage::Report { next } => {
                let next = *next;
                match self.report(shared, next, budget) {
                    Some(next) => self.stage = Stage::Report { next },
                    None => return Progress::Needs(Need::Nothing),
                }
            }
        }
        Progress::Needs(Need::Step)
    }

    /// Continues with the next source, or moves on to finishing the output.
    fn begin_source(&mut self, output: SortedOutput) {
        self.stage = match self.plan.sources.get(self.completed_sources) {
            Some(source) if !output.is_full() && output.run_count() < RUNS_MAX => Stage::Copy {
                output,
                loader: Some(SpanLoader::new(*source)),
                reader: RecordReader::default(),
            },
            _ => Stage::Finish(output),
        };
    }

    fn copy(&mut self, shared: &SharedState, budget: &mut usize) -> Need {
        let Stage::Copy { output, loader, reader } = &mut self.stage else { return Need::Step };
        let base = self.plan.sources[self.completed_sources].base;
        let is_missing = shared.files.get(base).is_none_or(|file| file.stats.health == Health::Missing);
        let need = match loader {
            _ if is_missing || output.is_full() => Need::Nothing,
            Some(span_loader) => {
                let was_scanning = span_loader.is_scanning();
                let need = span_loader.step(shared, budget, &mut |live| reader.add(live));
                // A scan yields all spans again, so drop the spans that came from the summary.
                if span_loader.is_scanning() && !was_scanning {
                    *reader = RecordReader::default();
                }
                if need != Need::Nothing {
                    return need;
                }
                *loader = None;
                Need::Step
            }
            None => {
                reader.step(Owner::of(&shared.options), base, budget, &mut |record| output.copy(base, record))
            }
        };
        self.corrupt_entries = reader.corrupt_entries.take().map(|entries| (base, entries));
        if need == Need::Nothing
            && let Stage::Copy { output, .. } = std::mem::replace(&mut self.stage, Stage::Sync(Vec::new()))
        {
            // If the output is full, the source may have been copied only in part.
            self.completed_sources += usize::from(!output.is_full());
            self.begin_source(output);
            return Need::Step;
        }
        need
    }

    /// Starts the report stage, which covers the completely read sources that still have refs.
    fn begin_report(&mut self, shared: &mut SharedState) {
        self.tracked_sources.clear();
        for &Source { base, skipped_partition } in &self.plan.sources[..self.completed_sources] {
            let Some(stats) = shared.files.get(base).map(|file| file.stats) else { continue };
            self.repaired_files += u64::from(stats.health == Health::Corrupt);
            if stats.live_bytes > 0 {
                self.tracked_sources.insert(base, skipped_partition);
            }
            if skipped_partition.is_some() {
                shared.files.update_stats(base, |stats| stats.layout = Layout::Sorted);
            }
        }
        self.stage = Stage::Report { next: PartitionId(0) };
    }

    /// Reports the corrupt entries of the partitions from `next` on, as far as the budget allows. Returns the partition
    /// to resume at.
    fn report(
        &mut self,
        shared: &mut SharedState,
        next: PartitionId,
        budget: &mut usize,
    ) -> Option<PartitionId> {
        if self.tracked_sources.is_empty() {
            return None;
        }
        let mut corrupt_ranges = Vec::new();
        let resume_at =
            visit_refs(shared, &self.tracked_sources, next, budget, |partition, log, corrupt_ref| {
                let Some((mut first, last, _)) =
                    log.next_range_in(corrupt_ref.segment, corrupt_ref.first, Index(u64::MAX))
                else {
                    return;
                };
                while let Some(generation) = log.generation_at(first).filter(|_| first <= last) {
                    let last = log.last_of_generation(first, last);
                    corrupt_ranges.push((corrupt_ref.segment, partition, first, last, generation));
                    first = last.next();
                }
            });
        for (base, partition, first, last, generation) in corrupt_ranges {
            let reason =
                "its record is corrupt, or the file is missing or belongs to another data directory".into();
            let error = ReadError::Corrupt {
                file: shared.path_of(base),
                offset: 0,
                partition,
                index: first,
                through: last,
                reason,
            };
            shared.events.push(WalEvent::Corrupt { partition, first, last, generation, error });
            shared.files.record_corruption(base, Health::Corrupt);
            shared.files.update_stats(base, |stats| stats.health = Health::AwaitsRepair);
            self.lost_entries += last.0 + 1 - first.0;
        }
        resume_at
    }
}

/// Switches the index to one copied run, or unpins an output file that has no runs left. Returns `false` if no file
/// remains.
fn switch_next(shared: &mut SharedState, files: &mut Vec<SortedSegment>, next_checkpoint: Lsn) -> bool {
    let Some(SortedSegment { base, runs, .. }) = files.last_mut() else { return false };
    let Some((partition, run)) = runs.pop() else {
        shared.files.release(*base);
        files.pop();
        return true;
    };
    if shared
        .partitions
        .get_mut(partition)
        .is_some_and(|log| log.switch_to_copy(&run, *base, &mut shared.files))
        && let Some(source) = shared.files.get_mut(run.source)
    {
        // Checkpoints that were started before this switch still point to the source.
        source.needed_until = source.needed_until.max(next_checkpoint);
    }
    true
}

/// Calls `visit` for the refs into `sources` of the partitions from `next` on, as far as the budget allows, except for
/// partitions that are left in place. Returns the partition to resume at.
fn visit_refs(
    shared: &SharedState,
    sources: &BTreeMap<Lsn, Option<PartitionId>>,
    next: PartitionId,
    budget: &mut usize,
    mut visit: impl FnMut(PartitionId, &PartitionLog, &SegmentRef),
) -> Option<PartitionId> {
    for (id, log) in shared.partitions.iter_from(next) {
        if *budget == 0 {
            return Some(id);
        }
        *budget = budget.saturating_sub(PARTITION_COST + log.refs.len() * REF_COST);
        let is_copied = |segment_ref: &&SegmentRef| {
            sources.get(&segment_ref.segment).is_some_and(|skipped| *skipped != Some(id))
        };
        log.refs.iter().filter(is_copied).for_each(|segment_ref| visit(id, log, segment_ref));
    }
    None
}
