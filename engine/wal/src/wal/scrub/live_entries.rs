//! Handles the live entries of a corrupt range. Each entry is read again, and then either reported as corrupt or
//! rewritten.
//!
//! The scrubber finds the ranges, and the index tells which spans lie in them. For an old segment, the spans come from
//! its summary or from a scan of the segment. Spans inside and outside a corrupt range are read separately, so that
//! only the entries that the corruption makes unreadable are reported. The index is consulted again after each read,
//! because entries may have been truncated, trimmed or moved.
//!
//! Rewriting an entry, also called *moving* it, appends a copy to the WAL and points the index at the copy. The copies
//! go to the front of an empty batch, one read's worth at a time, like other background work.

use super::{CHUNK_BYTES, RETRY_DELAY, ScrubPhase, Scrubber};
use crate::batch::layout::{RecordClass, RecordShape};
use crate::error::ReadError;
use crate::event::WalEvent;
use crate::event::{ReadId, RecordRange};
use crate::index::span::EntryLocation;
use crate::segment::owner::Owner;
use crate::wal::read::job::{CorruptEntries, ReadJob, ReadPurpose};
use crate::wal::scrub::verifier::Verifier;
use crate::wal::shared_state::SharedState;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use tidelog_io::{IoError, IoErrorKind, Output};
use tidelog_types::{Index, Lsn, RecordHeader};

/// Maximum number of entry ranges queued at once. The next scrub pass finds the rest.
const RANGES_MAX: usize = 1 << 16;
/// Maximum number of partitions whose control records are rewritten in one batch.
const STATE_REWRITES_MAX: usize = 64;

impl Scrubber {
    /// Queues the live entries that may lie in the corrupt ranges of the segment at `base`.
    pub(super) fn queue_live_entries(&mut self, shared: &SharedState, base: Lsn) {
        self.phase = ScrubPhase::Entries;
        if self.corrupt_ranges.is_empty() {
            return;
        }
        let ids: Vec<_> = shared.partitions.ids().collect();
        let mut queue = VecDeque::new();
        for id in ids {
            let Some(log) = shared.partitions.get(id) else { continue };
            for span in &log.spans {
                let first = span.first.max(log.low_water);
                if !span.is_corrupt() && first <= span.last() && self.overlaps(span.lsn, span.end()) {
                    queue.push_back((id, first, span.last()));
                }
            }
            // For an old segment, the index has only refs, which name the file but not the position in it. So all
            // entries of such a segment are queued.
            for (i, segment_ref) in
                log.refs.iter().enumerate().filter(|(_, segment_ref)| segment_ref.segment == base)
            {
                let next = log.refs.get(i + 1).map_or(Index(u64::MAX), |next| next.first);
                let last = next.prev().min(log.last.index);
                let first = segment_ref.first.max(log.low_water);
                if first <= last {
                    queue.push_back((id, first, last));
                }
            }
            if queue.len() > RANGES_MAX {
                tracing::warn!(
                    base = base.0,
                    "too many entry ranges to check; the next scrub pass handles the rest"
                );
                break;
            }
        }
        self.entries_to_read = queue;
    }

    /// Returns the read for the next queued live entries, if they still lie in a corrupt range.
    pub(super) fn read_entries(&mut self, shared: &SharedState) -> Option<ReadJob> {
        let Some((partition, first, last)) = self.entries_to_read.pop_front() else {
            self.next_segment(shared);
            return None;
        };
        let base = self.verifier.as_ref().map_or(self.position, Verifier::base);
        let log = shared.partitions.get(partition)?;
        // The last index to skip, if the first entry does not lie in a corrupt range.
        let skip_through = match log.find(first) {
            Some(EntryLocation::Span(span_index)) => match log.span(span_index) {
                Some(s) if !s.is_corrupt() && self.overlaps(s.lsn, s.end()) => None,
                span => span.map(|span| span.last()),
            },
            Some(EntryLocation::Segment { segment, .. }) if segment == base => None,
            Some(EntryLocation::Segment { last, .. }) => Some(last),
            None => Some(first.max(log.low_water.prev())),
        };
        match skip_through {
            Some(last_skipped) if last_skipped < last => {
                self.entries_to_read.push_front((partition, last_skipped.next(), last))
            }
            Some(_) => {}
            None => {
                let bytes_max = CHUNK_BYTES.min(shared.message_bytes_max() / 2);
                let mut job = ReadJob::new(ReadId(0), partition, first, last, bytes_max);
                job.purpose = ReadPurpose::Scrub;
                self.is_reading = true;
                return Some(job);
            }
        }
        None
    }

    /// Handles the result of a scrubber read. Returns the job if it must be planned again.
    pub(crate) fn on_read_complete(
        &mut self,
        shared: &mut SharedState,
        mut job: ReadJob,
        result: Result<Output, IoError>,
    ) -> Option<ReadJob> {
        let data = match result {
            Ok(Output::Read { buffer, bytes }) => buffer.freeze().slice(..bytes),
            Ok(_) => {
                self.on_read_failed(shared, &job, ReadError::Closed);
                return None;
            }
            Err(error) if error.kind != IoErrorKind::Device || shared.failed => {
                self.on_read_failed(shared, &job, ReadError::Io(error));
                return None;
            }
            Err(error) if job.is_raw() => {
                self.on_bytes_read(shared, job.base, job.extent_bytes, Err(&error));
                return None;
            }
            Err(_) if job.has_several_spans() => {
                // Retry with a single span, because the unreadable page may affect only some of the spans.
                job.bytes_max = 1;
                return Some(job);
            }
            Err(error) => {
                let lsn = job.extent;
                let index = job.first;
                let last = job.last_planned_index();
                self.on_corrupt_entries(
                    shared,
                    &job,
                    CorruptEntries { lsn, index, last, reason: error.to_string() },
                );
                return None;
            }
        };
        if job.is_raw() {
            self.on_bytes_read(shared, job.base, job.extent_bytes, Ok(&data));
            return None;
        }
        if !shared.partitions.get(job.partition).is_some_and(|log| job.retain_indexed_spans(log)) {
            // The entry was truncated or moved meanwhile, so look it up again.
            self.is_reading = false;
            self.entries_to_read.push_front((job.partition, job.first, job.requested_last));
            return None;
        }
        match job.extract(Owner::of(&shared.options), &data) {
            Ok(range) => self.on_entries_read(shared, &job, range),
            Err(corruption) => self.on_corrupt_entries(shared, &job, corruption),
        }
        None
    }

    /// Whether a read begins in a corrupt range. If so, the read is limited to the spans in that range. Otherwise the
    /// intact spans are skipped and the rest is queued again.
    pub(crate) fn begins_in_corruption(&mut self, shared: &SharedState, job: &mut ReadJob) -> bool {
        let (is_affected, last) = job.limit_to_same_overlap(|from, to| self.overlaps(from, to));
        if is_affected {
            self.charge(shared, job.extent_bytes);
            return true;
        }
        self.is_reading = false;
        self.queue_remaining(job, last);
        false
    }

    /// Queues the job's entries after `last_handled`.
    fn queue_remaining(&mut self, job: &ReadJob, last_handled: Index) {
        if last_handled < job.requested_last {
            self.entries_to_read.push_front((job.partition, last_handled.next(), job.requested_last));
        }
    }

    /// Queues entries that were successfully read from a corrupt range for rewriting.
    pub(crate) fn on_entries_read(&mut self, shared: &SharedState, job: &ReadJob, range: RecordRange) {
        self.is_reading = false;
        let (from, to) = job.range();
        self.mark_needed(from, to);
        self.queue_remaining(job, range.last);
        if range.last >= range.first && !shared.is_full() {
            self.entries_to_move.push_back((job.partition, range));
        }
    }

    /// Reports entries of a corrupt range that could not be read.
    fn on_corrupt_entries(&mut self, shared: &mut SharedState, job: &ReadJob, corruption: CorruptEntries) {
        let CorruptEntries { lsn, index, last, reason } = corruption;
        let base = shared.files.file_containing(lsn).map_or(lsn, |(base, _)| base);
        let location = (shared.path_of(base), lsn.0 - base.0);
        self.report_corrupt(shared, job, index..=last, location, reason);
    }

    /// Reports the requested entries among `unreadable`, whose corruption is at this file and offset.
    fn report_corrupt(
        &mut self,
        shared: &mut SharedState,
        job: &ReadJob,
        unreadable: RangeInclusive<Index>,
        (file, offset): (PathBuf, u64),
        reason: String,
    ) {
        self.is_reading = false;
        // Corruption before the first requested entry makes that entry unreadable as well.
        let first = job.first.max(*unreadable.start());
        let last = first.max(*unreadable.end()).min(job.requested_last);
        self.queue_remaining(job, last);
        if first > job.first {
            self.entries_to_read.push_front((job.partition, job.first, first.prev()));
        }
        let (from, to) = job.range();
        self.mark_needed(from, to);
        let partition = job.partition;
        let log = shared.partitions.get(partition);
        let Some(generation) = log.and_then(|log| log.generation_at(first)) else { return };
        let error = ReadError::Corrupt { file, offset, partition, index: first, through: last, reason };
        self.stats.lost += last.0.saturating_sub(first.0) + 1;
        self.stats.last_corruption = error.to_string();
        shared.events.push(WalEvent::Corrupt { partition, first, last, generation, error });
    }

    /// Handles a failed read.
    pub(crate) fn on_read_failed(&mut self, shared: &mut SharedState, job: &ReadJob, error: ReadError) {
        self.is_reading = false;
        if job.is_raw() {
            return match shared.failed {
                true => {}
                false if self.phase == ScrubPhase::Records => {
                    self.on_records_read(shared, Err(error.to_string()))
                }
                false => self.skip_segment(shared, job.base, &error),
            };
        }
        match error {
            ReadError::Corrupt { file, offset, index, through, reason, .. } => {
                self.report_corrupt(shared, job, index..=through, (file, offset), reason);
            }
            ReadError::Busy => {
                self.entries_to_read.push_front((job.partition, job.first, job.requested_last));
                self.next_at = shared.clock.now.after(RETRY_DELAY);
            }
            ReadError::Io(error) => {
                tracing::warn!(%error, "scrubber cannot read an entry; the next scrub pass will retry");
                self.queue_remaining(job, job.first);
            }
            ReadError::NotInLog { .. } | ReadError::Truncated | ReadError::Closed => {
                self.queue_remaining(job, job.first)
            }
        }
    }

    // Rewriting.

    /// Whether entries or control records are waiting to be rewritten, and the WAL has room for them.
    pub(crate) fn has_work(&self, shared: &SharedState) -> bool {
        let has_pending = !self.entries_to_move.is_empty() || !self.state_to_rewrite.is_empty();
        has_pending && !shared.is_full() && shared.has_background_room(RecordClass::Bulk)
    }

    /// Appends data salvaged from corrupt batches to the growing batch, which must be empty. Returns `false` if nothing
    /// was appended.
    pub(crate) fn append_next(&mut self, shared: &mut SharedState) -> bool {
        if shared.is_full() {
            // The next scrub pass finds these entries again.
            self.entries_to_move.clear();
            return false;
        }
        if !self.state_to_rewrite.is_empty() {
            return self.append_state_records(shared);
        }
        let Some((partition, range)) = self.entries_to_move.front() else { return false };
        let base = self.verifier.as_ref().map_or(self.position, Verifier::base);
        let Some(log) = shared.partitions.get(*partition) else {
            self.entries_to_move.pop_front();
            return false;
        };
        // Copy only entries that were not truncated, trimmed or moved since the read.
        let is_still_in_range = |header: &RecordHeader| {
            log.generation_at(header.index) == Some(header.generation)
                && match log.find(header.index) {
                    Some(EntryLocation::Span(span_index)) => {
                        log.span(span_index).is_some_and(|s| !s.is_corrupt() && self.overlaps(s.lsn, s.end()))
                    }
                    Some(EntryLocation::Segment { segment, .. }) => segment == base,
                    None => false,
                }
        };
        let mut live_records = range.contiguous_records();
        live_records.retain(|(header, _)| is_still_in_range(header));
        if !live_records.is_empty() && !shared.put_moved_entries(&live_records) {
            return false;
        }
        self.entries_to_move.pop_front();
        self.stats.moved += live_records.len() as u64;
        tidelog_types::Branch::ScrubMovedEntries.mark_if(!live_records.is_empty());
        !live_records.is_empty()
    }

    /// Rewrites the hard state, low-water mark and snapshot mark of partitions whose control record or checkpoint was
    /// corrupt.
    fn append_state_records(&mut self, shared: &mut SharedState) -> bool {
        let partition_ids: Vec<_> = self.state_to_rewrite.iter().copied().take(STATE_REWRITES_MAX).collect();
        let records: Vec<_> = partition_ids.iter().flat_map(|id| shared.state_records(*id)).collect();
        if !records.is_empty() {
            let shapes = records.iter().map(RecordShape::of);
            let Ok(plan) = shared.plan_records(shapes, records.len(), RecordClass::Bulk) else {
                return false;
            };
            shared.growing.apply_plan(plan);
            for record in &records {
                shared.growing.put_control(record);
            }
        }
        for id in partition_ids {
            self.state_to_rewrite.remove(&id);
        }
        !records.is_empty()
    }
}
