//! The live entries of a damaged range. Each is read again, and then reported as damaged or rewritten.
//!
//! The scrubber finds the ranges, and the index says which spans lie in them. For an old segment the summary, or a scan
//! of the segment, locates them. Spans inside and outside a damaged range are read separately, so that only the entries
//! that the damage hides are reported. The index is consulted again after each read, because entries may have been
//! truncated, trimmed or moved. Rewritten entries go into a batch of their own, one unit at a time, like other
//! background work.

use super::{AGAIN, CHUNK_BYTES, ScrubPhase, Scrubber};
use crate::batch::layout::{RecordClass, RecordShape};
use crate::error::ReadError;
use crate::event::WalEvent;
use crate::event::{ReadId, RecordRun};
use crate::index::span::EntryLocation;
use crate::segment::owner::Owner;
use crate::wal::read::job::{DamagedEntries, ReadJob, ReadPurpose};
use crate::wal::scrub::verifier::Verifier;
use crate::wal::wal_core::WalCore;
use std::collections::VecDeque;
use tidelog_io::{IoError, IoErrorKind, Output};
use tidelog_types::{Index, Lsn, RecordHeader};

/// Maximum ranges of entries queued at once. The next pass finds the rest.
const RANGES_MAX: usize = 1 << 16;
/// Maximum partitions whose control records are rewritten in one batch.
const RESTATED_MAX: usize = 64;

impl Scrubber {
    /// Queues the live entries that may lie in the damaged ranges of the segment at `base`.
    pub(super) fn begin_entries(&mut self, core: &WalCore, base: Lsn) {
        self.phase = ScrubPhase::Entries;
        if self.damaged.is_empty() {
            return;
        }
        let ids: Vec<_> = core.partitions.ids().collect();
        let mut todo = VecDeque::new();
        for id in ids {
            let Some(log) = core.partitions.get(id) else { continue };
            for span in &log.spans {
                let first = span.first.max(log.low_water);
                if !span.is_damaged() && first <= span.last() && self.overlaps(span.lsn, span.end()) {
                    todo.push_back((id, first, span.last()));
                }
            }
            // The index does not say where in an old segment its entries lie.
            for (at, r) in log.refs.iter().enumerate().filter(|(_, r)| r.segment == base) {
                let next = log.refs.get(at + 1).map_or(Index(u64::MAX), |next| next.first);
                let last = next.prev().min(log.last.index);
                let first = r.first.max(log.low_water);
                if first <= last {
                    todo.push_back((id, first, last));
                }
            }
            if todo.len() > RANGES_MAX {
                tracing::warn!(base = base.0, "more to read than is remembered: the next round goes on");
                break;
            }
        }
        self.todo = todo;
    }

    /// The read of the next live entries.
    pub(super) fn read_entries(&mut self, core: &WalCore) -> Option<ReadJob> {
        let Some((partition, first, last)) = self.todo.pop_front() else {
            self.next_segment(core);
            return None;
        };
        let base = self.verifier.as_ref().map_or(self.at, Verifier::base);
        let log = core.partitions.get(partition)?;
        // The last index to skip, if the first entry does not lie in the damage.
        let elsewhere = match log.find(first) {
            Some(EntryLocation::Span(at)) => match log.span(at) {
                Some(s) if !s.is_damaged() && self.overlaps(s.lsn, s.end()) => None,
                span => span.map(|span| span.last()),
            },
            Some(EntryLocation::Segment { segment, .. }) if segment == base => None,
            Some(EntryLocation::Segment { last, .. }) => Some(last),
            None => Some(first.max(log.low_water.prev())),
        };
        match elsewhere {
            Some(at) if at < last => self.todo.push_front((partition, at.next(), last)),
            Some(_) => {}
            None => {
                let bytes_max = CHUNK_BYTES.min(core.message_bytes_max() / 2);
                let mut job = ReadJob::new(ReadId(0), partition, first, last, bytes_max);
                job.purpose = ReadPurpose::Scrub;
                self.reading = true;
                return Some(job);
            }
        }
        None
    }

    /// Handles the result of a scrubber read. Returns the job if it must be planned again.
    pub(crate) fn read_done(
        &mut self,
        core: &mut WalCore,
        mut job: ReadJob,
        result: Result<Output, IoError>,
    ) -> Option<ReadJob> {
        let data = match result {
            Ok(Output::Read { buffer, bytes }) => buffer.freeze().slice(..bytes),
            Ok(_) => {
                self.read_failed(core, &job, ReadError::Closed);
                return None;
            }
            Err(error) if error.kind != IoErrorKind::Device || core.failed => {
                self.read_failed(core, &job, ReadError::Io(error));
                return None;
            }
            Err(error) if job.is_raw() => {
                self.bytes_read(core, job.base, job.extent_bytes, Err(&error));
                return None;
            }
            Err(_) if job.has_several_spans() => {
                // The unreadable page may affect only some of the spans.
                job.bytes_max = 1;
                return Some(job);
            }
            Err(error) => {
                let (lsn, index, through) = (job.extent, job.first, job.reaches());
                self.damage_found(core, &job, DamagedEntries { lsn, index, through, why: error.to_string() });
                return None;
            }
        };
        if job.is_raw() {
            self.bytes_read(core, job.base, job.extent_bytes, Ok(&data));
            return None;
        }
        if !core.partitions.get(job.partition).is_some_and(|log| job.retain_indexed_spans(log)) {
            // The entry was truncated or moved meanwhile, so look it up again.
            self.reading = false;
            self.todo.push_front((job.partition, job.first, job.wanted));
            return None;
        }
        match job.extract(Owner::of(&core.options), &data) {
            Ok(run) => self.entries_read(core, &job, run),
            Err(damage) => self.damage_found(core, &job, damage),
        }
        None
    }

    /// Whether a read begins in a damaged range. If so, the read is limited to the spans there. Otherwise the undamaged
    /// spans are skipped and the rest is queued again.
    pub(crate) fn begins_in_damage(&mut self, core: &WalCore, job: &mut ReadJob) -> bool {
        let (concerned, last) = job.limit_to_alike_spans(|from, to| self.overlaps(from, to));
        if concerned {
            self.charge(core, job.extent_bytes);
            return true;
        }
        self.reading = false;
        self.queue_remaining(job, last);
        false
    }

    /// Queues the job's entries after `done`.
    fn queue_remaining(&mut self, job: &ReadJob, done: Index) {
        if done < job.wanted {
            self.todo.push_front((job.partition, done.next(), job.wanted));
        }
    }

    /// Queues entries that were read from a damaged range for rewriting.
    pub(crate) fn entries_read(&mut self, core: &WalCore, job: &ReadJob, run: RecordRun) {
        self.reading = false;
        let (from, to) = job.range();
        self.counted(from, to);
        self.queue_remaining(job, run.last);
        if run.last >= run.first && !core.is_full() {
            self.readable.push_back((job.partition, run));
        }
    }

    /// Reports entries of a damaged range that could not be read.
    fn damage_found(&mut self, core: &mut WalCore, job: &ReadJob, damage: DamagedEntries) {
        self.reading = false;
        // Damage before the first requested entry hides that one as well.
        let first = damage.index.max(job.first);
        let last = damage.through.max(first).min(job.wanted);
        self.queue_remaining(job, last);
        if first > job.first {
            self.todo.push_front((job.partition, job.first, first.prev()));
        }
        let (from, to) = job.range();
        self.counted(from, to);
        self.report_damaged(core, job, first, last, damage.lsn, damage.why);
    }

    fn report_damaged(
        &mut self,
        core: &mut WalCore,
        job: &ReadJob,
        first: Index,
        last: Index,
        lsn: Lsn,
        why: String,
    ) {
        let partition = job.partition;
        let log = core.partitions.get(partition);
        let Some(generation) = log.and_then(|log| log.generation_at(first)) else { return };
        let base = core.files.holding(lsn).map_or(lsn, |(base, _)| base);
        let file = core.path_of(base);
        let offset = lsn.0 - base.0;
        let error = ReadError::Damaged { file, offset, partition, index: first, through: last, why };
        self.stats.lost += last.0.saturating_sub(first.0) + 1;
        self.stats.last = error.to_string();
        core.events.push(WalEvent::Damaged { partition, first, last, generation, error });
    }

    /// Handles a failed read.
    pub(crate) fn read_failed(&mut self, core: &mut WalCore, job: &ReadJob, error: ReadError) {
        self.reading = false;
        if job.is_raw() {
            return match core.failed {
                true => {}
                false if self.phase == ScrubPhase::Records => self.records_read(core, Err(error.to_string())),
                false => self.skip_segment(core, job.base, &error),
            };
        }
        match error {
            ReadError::Damaged { index, through, why, offset, .. } => {
                let lsn = job.base.plus(offset);
                self.damage_found(core, job, DamagedEntries { lsn, index, through, why });
            }
            ReadError::Busy => {
                self.todo.push_front((job.partition, job.first, job.wanted));
                self.next_at = core.clock.now.after(AGAIN);
            }
            ReadError::Io(error) => {
                tracing::warn!(%error, "scrubbing cannot read an entry; the next pass tries again");
                self.queue_remaining(job, job.first);
            }
            ReadError::NotHere { .. } | ReadError::Truncated | ReadError::Closed => {
                self.queue_remaining(job, job.first)
            }
        }
    }

    // Rewriting.

    /// Whether something is waiting to be rewritten, and there is room for it.
    pub(crate) fn has_work(&self, core: &WalCore) -> bool {
        let more = !self.readable.is_empty() || !self.restate.is_empty();
        more && !core.is_full() && core.has_background_room(RecordClass::Bulk)
    }

    /// Puts data rescued from damaged batches into the empty growing batch. Returns `false` if nothing was put.
    pub(crate) fn put(&mut self, core: &mut WalCore) -> bool {
        if core.is_full() {
            // The next pass finds it again.
            self.readable.clear();
            return false;
        }
        if !self.restate.is_empty() {
            return self.put_restated(core);
        }
        let Some((partition, run)) = self.readable.front() else { return false };
        let base = self.verifier.as_ref().map_or(self.at, Verifier::base);
        let Some(log) = core.partitions.get(*partition) else {
            self.readable.pop_front();
            return false;
        };
        // Copy only entries that were not truncated, trimmed or moved since the read.
        let there = |header: &RecordHeader| {
            log.generation_at(header.index) == Some(header.generation)
                && match log.find(header.index) {
                    Some(EntryLocation::Span(at)) => {
                        log.span(at).is_some_and(|s| !s.is_damaged() && self.overlaps(s.lsn, s.end()))
                    }
                    Some(EntryLocation::Segment { segment, .. }) => segment == base,
                    None => false,
                }
        };
        let mut live = run.whole_records();
        live.retain(|(header, _)| there(header));
        if !live.is_empty() && !core.put_moves(&live) {
            return false;
        }
        self.readable.pop_front();
        self.stats.moved += live.len() as u64;
        !live.is_empty()
    }

    /// Rewrites the hard state and marks of partitions whose record, or its checkpoint, was damaged.
    fn put_restated(&mut self, core: &mut WalCore) -> bool {
        let ids: Vec<_> = self.restate.iter().copied().take(RESTATED_MAX).collect();
        let records: Vec<_> = ids.iter().flat_map(|id| core.state_records(*id)).collect();
        if !records.is_empty() {
            let shapes = records.iter().map(RecordShape::of);
            let Ok(plan) = core.place(shapes, records.len(), RecordClass::Bulk) else { return false };
            core.growing.begin(plan);
            for record in &records {
                core.growing.put_control(record);
            }
        }
        for id in ids {
            self.restate.remove(&id);
        }
        !records.is_empty()
    }
}
