//! The WAL's background work: writing summaries of full segments, checkpoints, segment rewrites, and reclaiming files.
//!
//! Work that writes records to the WAL goes to the front of a batch, one unit at a time. That bounds how long a writer
//! waits, and lets the work make progress under any load. Summaries and segment rewrites write files of their own, and
//! do a bounded amount of work in each event-loop tick. All work can be abandoned at any moment and restarted, because
//! it takes effect only with a durable checkpoint.

pub(crate) mod checkpoint;
pub(crate) mod reclaim;
pub(crate) mod rewrite;
pub(crate) mod summary;

use super::{SlowCause, Wal};
use tidelog_io::Io;
use tidelog_types::Monotonic;

impl Wal {
    /// Puts one unit of background work into the growing batch, which must be empty.
    pub(super) fn append_background_work(&mut self) {
        let shared = &mut self.shared;
        if shared.arbiter.admit_background() {
            let appended_work = (self.checkpoints.append_next(shared).then_some(SlowCause::Checkpoint))
                .or_else(|| self.rewriter.append_next(shared).then_some(SlowCause::Rewrite))
                .or_else(|| self.scrubber.append_next(shared).then_some(SlowCause::Scrub));
            shared.arbiter.set_has_background(appended_work.is_some());
            appended_work.into_iter().for_each(|cause| shared.slow.record_cause(cause));
        }
    }

    /// Whether background work is waiting for a batch, and there is room for it.
    pub(super) fn has_background_work(&self) -> bool {
        self.checkpoints.has_work(&self.shared)
            || self.rewriter.awaits_batch(&self.shared)
            || self.scrubber.has_work(&self.shared)
    }

    /// Requests a checkpoint soon, because the saved state of a partition has changed in a way that no record
    /// describes.
    pub fn request_checkpoint(&mut self) {
        self.checkpoints.request();
        self.shared.idle_limits.expire();
    }

    pub(super) fn checkpoint_is_due(&self) -> bool {
        // Once a segment has a summary, the index replaces its spans with refs. Wait until that is finished, because a
        // recovery from the checkpoint would not convert the remaining spans.
        !self.summaries.is_evicting()
            && self
                .checkpoints
                .is_due(&self.shared, || self.scrubber.needs_checkpoint(&self.shared, &self.checkpoints))
    }

    /// Does one tick's work on summaries, reclamation and segment rewrites. This waits while a checkpoint is being
    /// encoded, because the segment table must not change meanwhile.
    pub(super) fn maintain_files(&mut self, io: &mut dyn Io) {
        if self.checkpoints.is_encoding() {
            return;
        }
        self.summaries.advance(&mut self.shared, io);
        self.reclaim_files();
        let permissions = self.rewriter_permissions();
        let next_checkpoint_lsn = self.checkpoints.next_lsn_min();
        if let Some(read) = self.rewriter.advance(&mut self.shared, io, permissions, next_checkpoint_lsn) {
            let (reader, cx) = &mut self.reader_with_context(io);
            reader.begin_io(cx, read);
        }
        self.scrubber.record_rewrite(self.rewriter.take_findings());
    }

    /// The time at which [`Self::maintain_files`] or the encoding of a checkpoint next has work that does not wait for
    /// an I/O completion.
    pub(super) fn files_deadline(&self) -> Option<Monotonic> {
        if self.checkpoints.is_encoding() {
            return Some(self.shared.clock.now);
        }
        let (may_begin, may_read) = self.rewriter_permissions();
        Monotonic::earliest([
            self.summaries.next_deadline(&self.shared),
            self.rewriter.next_deadline(&self.shared, may_begin, may_read),
        ])
    }

    /// Returns `(may_begin, may_read)`: whether the rewriter may start a job, and whether it may read.
    fn rewriter_permissions(&self) -> (bool, bool) {
        let shared = &self.shared;
        let checkpoints = &self.checkpoints;
        // On a tight disk, the space that the last segment rewrite freed must be reclaimed before the next one
        // allocates any.
        let awaits_space = shared.is_tight()
            && (checkpoints.frees_space(shared)
                || reclaim::has_candidate(shared, checkpoints)
                || shared.allocator.is_recycling());
        (!self.summaries.is_evicting() && !awaits_space, !self.reader.is_busy())
    }

    pub(super) fn reclaim_files(&mut self) {
        if !self.checkpoints.is_encoding() {
            reclaim::run(&mut self.shared, &self.checkpoints, &mut self.reader);
        }
    }
}
