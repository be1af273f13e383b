//! Judges damage before the position from which an opening reads.
//!
//! An opening does not read there. The replayed state (spans in memory, and refs) says which entries are live in a
//! segment. A segment with an invalid batch is scanned as a whole, as a reader without a summary would scan it; live
//! entries that the scan does not find are damaged. So an entry counts as present exactly if a reader would find it,
//! and an invalid batch without live entries is no damage.

use crate::error::{BatchDefect, Finding, OpenError, Verdict};
use crate::format::Span;
use crate::index::partition::PartitionLog;
use crate::index::span::EntryLocation;
use crate::index::summary_cache::SegmentSpans;
use crate::options::Options;
use crate::scan::directory::WalDirectory;
use crate::scan::disk::BlockingDisk;
use crate::scan::read_ahead::ReadAhead;
use crate::scan::segment_scan::SegmentScan;
use crate::segment::name;
use crate::state::log_state::ReplayedState;
use std::collections::BTreeMap;
use tidelog_io::OpenMode;
use tidelog_types::{Generation, Index, Lsn, PartitionId, RecordKind};

/// All damage in a WAL that can be opened.
pub(crate) struct OldDamage {
    /// The findings, in WAL order.
    pub(crate) findings: Vec<Finding>,
    /// The number of entries damaged before the position from which an opening reads.
    pub(crate) damaged: u64,
}

/// A run of entries that have no good copy where the index points.
#[derive(Clone, Copy, Debug)]
struct MissingRun {
    partition: PartitionId,
    generation: Generation,
    first: Index,
    last: Index,
}

impl MissingRun {
    fn count(&self) -> u64 {
        self.last.0 - self.first.0 + 1
    }

    fn is_in(&self, span: &Span) -> bool {
        span.is_of_entries()
            && span.partition == self.partition
            && span.generation == self.generation
            && span.a <= self.last
            && self.first <= span.last()
    }

    fn span(&self) -> Span {
        let count = u32::try_from(self.count()).unwrap_or(u32::MAX);
        let MissingRun { partition, generation, first, .. } = *self;
        Span { partition, generation, a: first, count, offset: 0, kind: RecordKind::Data }
    }
}

/// Gives the findings their final verdicts. `old` has those before the position from which an opening reads, and `new`
/// those of the opening. One of `open_ends` counts only if entries of its segment are missing that no finding explains.
pub(crate) fn judge(
    disk: &mut BlockingDisk<'_>,
    options: &Options,
    directory: &WalDirectory,
    state: &ReplayedState,
    old: Vec<Finding>,
    new: Vec<Finding>,
    open_ends: Vec<Finding>,
) -> Result<OldDamage, OpenError> {
    let mut by_segment: BTreeMap<Lsn, Vec<Finding>> = BTreeMap::new();
    let mut findings = Vec::new();
    let (short, new): (Vec<_>, Vec<_>) =
        new.into_iter().partition(|f| matches!(f.why, BatchDefect::Short { .. }) || f.why.is_file_lost());
    for mut finding in old.into_iter().chain(short) {
        match state.files.holding(finding.lsn) {
            Some((base, _)) => by_segment.entry(base).or_default().push(finding),
            None => {
                // The position is no longer part of the WAL.
                finding.verdict = Verdict::Superseded;
                findings.push(finding);
            }
        }
    }
    for end in open_ends {
        if let Some((base, _)) = state.files.holding(end.lsn)
            && !by_segment.contains_key(&base)
            && !missing(disk, options, directory, state, base)?.is_empty()
        {
            by_segment.insert(base, vec![end]);
        }
    }
    let mut damaged = 0;
    for (base, mut invalid) in by_segment {
        let missing = missing(disk, options, directory, state, base)?;
        damaged += missing.iter().map(MissingRun::count).sum::<u64>();
        let mut unnamed: Vec<_> = missing.clone();
        for finding in &mut invalid {
            let hit = finding.spans.iter().any(|span| missing.iter().any(|run| run.is_in(span)));
            unnamed.retain(|run| !finding.spans.iter().any(|span| run.is_in(span)));
            finding.verdict = if hit { Verdict::Damaged } else { Verdict::Superseded };
        }
        // Missing entries that no finding names are added from the index.
        let blind = invalid.iter().position(|f| f.spans.is_empty()).unwrap_or(0);
        if let Some(finding) = invalid.get_mut(blind).filter(|_| !unnamed.is_empty()) {
            finding.verdict = Verdict::Damaged;
            finding.spans.extend(unnamed.iter().map(MissingRun::span));
        }
        findings.extend(invalid);
    }
    findings.sort_by_key(|finding| finding.lsn);
    findings.extend(new);
    Ok(OldDamage { findings, damaged })
}

/// Returns the live entries of the segment at `base` that a scan does not find.
fn missing(
    disk: &mut BlockingDisk<'_>,
    options: &Options,
    directory: &WalDirectory,
    state: &ReplayedState,
    base: Lsn,
) -> Result<Vec<MissingRun>, OpenError> {
    let Some(known) = state.files.get(base) else { return Ok(Vec::new()) };
    let mut scan = SegmentScan::new(options, base, known);
    if directory.has(base) && !known.is_foreign && !name::is_sorted(base) {
        let (file, bytes) = disk.open(&options.dir.join(name::file(base)), OpenMode::Read)?;
        let mut window = ReadAhead::new(file, bytes.min(known.end.0 - base.0));
        loop {
            let (at, len) = scan.extent();
            let mut bytes = window.view(disk, at.0 - base.0, len)?.to_vec();
            bytes.resize(len, 0); // the missing part of a short file reads as zeros
            if len == 0 || !scan.take(&bytes) {
                break;
            }
        }
        disk.close(file)?;
    }
    let found = match directory.sorted.contains(&base) && !known.is_foreign {
        true => super::sorted::whole_entries(disk, options, base, known)?,
        false => scan.spans(),
    };
    let mut missing = Vec::new();
    for (partition, log) in state.partitions.iter_from(PartitionId(0)) {
        for (first, last) in live(log, base, known.end) {
            for index in (first.0..=last.0).map(Index) {
                let Some(generation) = log.generation_at(index) else { continue };
                if is_there(&found, partition, index, generation) {
                    continue;
                }
                match missing.last_mut() {
                    Some(MissingRun { partition: p, generation: g, last, .. })
                        if (*p, *g, last.next()) == (partition, generation, index) =>
                    {
                        *last = index;
                    }
                    _ => missing.push(MissingRun { partition, generation, first: index, last: index }),
                }
            }
        }
    }
    Ok(missing)
}

fn is_there(found: &SegmentSpans, partition: PartitionId, index: Index, generation: Generation) -> bool {
    found.get(&partition).is_some_and(|spans| {
        let at = spans.partition_point(|span| span.last() < index);
        spans
            .get(at)
            .is_some_and(|span| span.first <= index && span.generation == generation && !span.is_damaged())
    })
}

/// The runs of entries that the index has in the segment at `base .. end`.
fn live(log: &PartitionLog, base: Lsn, end: Lsn) -> Vec<(Index, Index)> {
    let mut runs = Vec::new();
    let mut index = log.low_water.max(Index(1));
    while index <= log.last.index {
        let (here, last) = match log.find(index) {
            Some(EntryLocation::Span(at)) => {
                let Some(span) = log.span(at) else { break };
                (base <= span.lsn && span.lsn < end && !span.is_damaged(), span.last())
            }
            Some(EntryLocation::Segment { segment, last }) => (segment == base, last),
            None => (false, index),
        };
        if here {
            runs.push((index, last));
        }
        index = last.next();
    }
    runs
}
