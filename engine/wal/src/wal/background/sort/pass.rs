//! One pass: it copies the live entries of its sources into sorted files, and points the index at the copies.
//!
//! 1. *Survey*: the refs say how many bytes each partition has in the sources.
//! 2. *Copy*: the sources are read one after the other, and their records are buffered and appended.
//! 3. *Sync*: the files get their summaries, and become durable with their names.
//! 4. *Switch*: the index points at each copy whose ref still points to its source.
//! 5. *Report*: entries that a source has kept, although all of it was read, are damaged.
//!
//! A pass writes no record to the WAL. **A checkpoint is its only commit**: a source stays until both named checkpoints
//! have begun after its switch. So a pass can be abandoned at any moment.

use super::choice::{PassPlan, Source};
use super::corrupt_sources::CorruptEntries;
use super::output::{SortedFile, SortedOutput};
use super::source::{Need, RecordReader, SpanLoader};
use crate::error::ReadError;
use crate::event::WalEvent;
use crate::index::partition::{PartitionLog, SegmentRefCounts};
use crate::index::span::SegmentRef;
use crate::segment::contents::{Health, Layout};
use crate::segment::file_writer::FileWriter;
use crate::segment::owner::Owner;
use crate::wal::wal_core::WalCore;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidelog_types::{Index, Lsn, PartitionId};

/// The work for a visit of a partition, for a look at a ref and for the switch of a run, in copied bytes.
const VISIT_COST: usize = 256;
const REF_COST: usize = 16;
const SWITCH_COST: usize = 1024;
/// A pass begins no further source once it has this many runs in memory, which take 72 bytes each.
const RUNS_MAX: usize = 1 << 19;
/// The number of queued operations from which the output waits.
const BACKLOG_MAX: usize = 2;

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "there is one pass, and it is boxed")]
enum Stage {
    Survey { next: PartitionId, sizes: Vec<(PartitionId, u64)> },
    Copy { output: SortedOutput, loader: Option<SpanLoader>, reader: RecordReader },
    Finish(SortedOutput),
    Sync(Vec<SortedFile>),
    Switch(Vec<SortedFile>),
    Report { next: PartitionId },
}

/// The outcome of a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    Needs(Need),
    /// The writer has to end an operation first.
    AwaitsWriter,
}

/// A pass under way.
#[derive(Debug)]
pub(super) struct Pass {
    plan: PassPlan,
    /// The number of sources that were read completely.
    complete: usize,
    /// The partition that stays in each source that is still of interest.
    stays: BTreeMap<Lsn, Option<PartitionId>>,
    stage: Stage,
    /// The entries that the last step could not copy, with their source.
    pub(super) corrupt: Option<(Lsn, CorruptEntries)>,
    /// The number of entries that were reported as damaged, and of damaged files that were read completely.
    pub(super) lost: u64,
    pub(super) mended: u64,
}

impl Pass {
    pub(super) fn new(plan: PassPlan) -> Pass {
        let stays = plan.sources.iter().map(|source| (source.base, source.stays)).collect();
        let stage = Stage::Survey { next: PartitionId(0), sizes: Vec::new() };
        Pass { plan, complete: 0, stays, stage, corrupt: None, lost: 0, mended: 0 }
    }

    /// Whether it reads its sources.
    pub(super) const fn is_copying(&self) -> bool {
        matches!(self.stage, Stage::Copy { .. })
    }

    /// Takes the result of the read that it needed: no bytes if they were unreadable.
    pub(super) fn take(&mut self, extent: Lsn, bytes: Bytes) {
        match &mut self.stage {
            Stage::Copy { loader: Some(loader), .. } => loader.take(extent, bytes),
            Stage::Copy { reader, .. } => reader.take(extent, bytes),
            _ => {}
        }
    }

    /// Gives up the source that is being read, because it is inaccessible. The entries that were not copied stay there, and
    /// are not reported as corrupt.
    pub(super) fn skip_source(&mut self) {
        if self.is_copying()
            && let Stage::Copy { output, .. } = std::mem::replace(&mut self.stage, Stage::Sync(Vec::new()))
        {
            self.plan.sources.remove(self.complete);
            self.begin_source(output);
        }
    }

    /// Does one step. A checkpoint from `next_checkpoint` on has not begun yet.
    pub(super) fn step(
        &mut self,
        core: &mut WalCore,
        writer: &mut FileWriter,
        next_checkpoint: Lsn,
        budget: &mut usize,
    ) -> Progress {
        match &mut self.stage {
            Stage::Survey { next, sizes } => {
                let left =
                    visit_refs(core, &self.stays, *next, budget, |id, _, found| match sizes.last_mut() {
                        Some((last, bytes)) if *last == id => *bytes += u64::from(found.bytes),
                        _ => sizes.push((id, found.bytes.into())),
                    });
                if let Some(left) = left {
                    *next = left;
                } else {
                    let PassPlan { level, fills_spare, .. } = self.plan;
                    let output = SortedOutput::new(sizes, core.options.segment_bytes, level, fills_spare);
                    self.begin_source(output);
                }
            }
            Stage::Copy { output, .. } | Stage::Finish(output) if output.has_backlog() => {
                if writer.backlog() >= BACKLOG_MAX {
                    return Progress::AwaitsWriter;
                }
                output.step(core, writer, budget);
            }
            Stage::Copy { .. } => return Progress::Needs(self.copy(core, budget)),
            Stage::Finish(output) => {
                if !output.drain() {
                    if !output.files.is_empty() {
                        writer.sync_names();
                    }
                    self.stage = Stage::Sync(std::mem::take(&mut output.files));
                }
            }
            Stage::Sync(_) if writer.backlog() > 0 => return Progress::AwaitsWriter,
            Stage::Sync(files) => {
                writer.keep();
                for SortedFile { base, file, .. } in files.iter_mut() {
                    core.files.insert(*base, std::mem::take(file));
                    // The file has no refs yet.
                    core.files.hold(*base);
                }
                self.stage = Stage::Switch(std::mem::take(files));
            }
            Stage::Switch(files) => {
                if !switch_next(core, files, next_checkpoint) {
                    self.conclude(core);
                }
                *budget = budget.saturating_sub(SWITCH_COST);
            }
            Stage::Report { next } => {
                let next = *next;
                match self.report(core, next, budget) {
                    Some(next) => self.stage = Stage::Report { next },
                    None => return Progress::Needs(Need::Nothing),
                }
            }
        }
        Progress::Needs(Need::Step)
    }

    /// Goes on with the next source, or ends the output.
    fn begin_source(&mut self, output: SortedOutput) {
        self.stage = match self.plan.sources.get(self.complete) {
            Some(source) if !output.is_full() && output.runs() < RUNS_MAX => Stage::Copy {
                output,
                loader: Some(SpanLoader::new(*source)),
                reader: RecordReader::default(),
            },
            _ => Stage::Finish(output),
        };
    }

    fn copy(&mut self, core: &WalCore, budget: &mut usize) -> Need {
        let Stage::Copy { output, loader, reader } = &mut self.stage else { return Need::Step };
        let base = self.plan.sources[self.complete].base;
        let is_gone = core.files.get(base).is_none_or(|file| file.contents.health == Health::Missing);
        let need = match loader {
            _ if is_gone || output.is_full() => Need::Nothing,
            Some(loading) => {
                let was_scanning = loading.is_scanning();
                let need = loading.step(core, budget, &mut |live| reader.add(live));
                if loading.is_scanning() && !was_scanning {
                    *reader = RecordReader::default();
                }
                if need != Need::Nothing {
                    return need;
                }
                *loader = None;
                Need::Step
            }
            None => {
                reader.step(Owner::of(&core.options), base, budget, &mut |record| output.copy(base, record))
            }
        };
        self.corrupt = reader.corrupt.take().map(|entries| (base, entries));
        if need == Need::Nothing
            && let Stage::Copy { output, .. } = std::mem::replace(&mut self.stage, Stage::Sync(Vec::new()))
        {
            self.complete += usize::from(!output.is_full());
            self.begin_source(output);
            return Need::Step;
        }
        need
    }

    /// Begins the report, which concerns the complete sources that still have refs.
    fn conclude(&mut self, core: &mut WalCore) {
        self.stays.clear();
        for &Source { base, stays } in &self.plan.sources[..self.complete] {
            let Some(contents) = core.files.get(base).map(|file| file.contents) else { continue };
            self.mended += u64::from(contents.health == Health::Damaged);
            if contents.live > 0 {
                self.stays.insert(base, stays);
            }
            if stays.is_some() {
                core.files.change(base, |contents| contents.layout = Layout::Sorted);
            }
        }
        self.stage = Stage::Report { next: PartitionId(0) };
    }

    /// Reports the damaged entries of some partitions from `next` on. Returns the partition to continue with.
    fn report(&mut self, core: &mut WalCore, next: PartitionId, budget: &mut usize) -> Option<PartitionId> {
        if self.stays.is_empty() {
            return None;
        }
        let mut found = Vec::new();
        let left = visit_refs(core, &self.stays, next, budget, |partition, log, damaged| {
            let Some((mut first, last, _)) = log.next_in(damaged.segment, damaged.first, Index(u64::MAX))
            else {
                return;
            };
            while let Some(generation) = log.generation_at(first).filter(|_| first <= last) {
                let last = log.last_of_generation(first, last);
                found.push((damaged.segment, partition, first, last, generation));
                first = last.next();
            }
        });
        for (base, partition, first, last, generation) in found {
            let why =
                "its record is corrupt, or the file is missing or belongs to another data directory".into();
            let error = ReadError::Damaged {
                file: core.path_of(base),
                offset: 0,
                partition,
                index: first,
                through: last,
                why,
            };
            core.events.push(WalEvent::Damaged { partition, first, last, generation, error });
            core.files.note_damage(base, Health::Damaged);
            core.files.change(base, |contents| contents.health = Health::AwaitsRepair);
            self.lost += last.0 + 1 - first.0;
        }
        left
    }
}

/// Switches one run, or lets a file go that has none left. Returns `false` if no file is left.
fn switch_next(core: &mut WalCore, files: &mut Vec<SortedFile>, next_checkpoint: Lsn) -> bool {
    let Some(SortedFile { base, runs, .. }) = files.last_mut() else { return false };
    let Some((partition, run)) = runs.pop() else {
        core.files.release_hold(*base);
        files.pop();
        return true;
    };
    if core.partitions.get_mut(partition).is_some_and(|log| log.switch(&run, *base, &mut core.files))
        && let Some(source) = core.files.get_mut(run.source)
    {
        source.needed_until = source.needed_until.max(next_checkpoint);
    }
    true
}

/// Visits the refs to `sources` of some partitions from `next` on, except those that stay. Returns the partition to
/// continue with.
fn visit_refs(
    core: &WalCore,
    sources: &BTreeMap<Lsn, Option<PartitionId>>,
    next: PartitionId,
    budget: &mut usize,
    mut visit: impl FnMut(PartitionId, &PartitionLog, &SegmentRef),
) -> Option<PartitionId> {
    for (id, log) in core.partitions.iter_from(next) {
        if *budget == 0 {
            return Some(id);
        }
        *budget = budget.saturating_sub(VISIT_COST + log.refs.len() * REF_COST);
        let moves = |found: &&SegmentRef| sources.get(&found.segment).is_some_and(|stays| *stays != Some(id));
        log.refs.iter().filter(moves).for_each(|found| visit(id, log, found));
    }
    None
}
