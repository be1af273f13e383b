//! The WAL's background work: summaries of full segments, checkpoints, sorting, and reclaiming files.
//!
//! Work on records of the WAL goes to the front of a batch, one unit at a time. That bounds how long a writer waits, and
//! the work makes progress under any load. Summaries and passes write files of their own, and do a bounded amount in each
//! turn. All work can be abandoned at any moment and begun again, because only a durable checkpoint makes it count.

pub(crate) mod checkpoint;
pub(crate) mod reclaim;
pub(crate) mod sort;
pub(crate) mod summary;

use super::{SlowCause, Wal};
use tidelog_io::Io;
use tidelog_types::Monotonic;

impl Wal {
    /// Puts one unit of work into the growing batch, which is empty.
    pub(super) fn put_background(&mut self) {
        let core = &mut self.core;
        if core.turns.may_begin() {
            let put = (self.checkpoints.put(core).then_some(SlowCause::Checkpoint))
                .or_else(|| self.scrubber.put(core).then_some(SlowCause::Scrub));
            core.turns.begun(put.is_some());
            put.into_iter().for_each(|cause| core.slow.note(cause));
        }
    }

    /// Whether background work is waiting for a batch, and there is room for it.
    pub(super) fn has_background(&self) -> bool {
        self.checkpoints.has_work(&self.core) || self.scrubber.has_work(&self.core)
    }

    /// Requests a checkpoint soon, because the saved state of a partition has changed in a way that no record describes.
    pub fn request_checkpoint(&mut self) {
        self.checkpoints.request();
        self.core.idle_limits.end();
    }

    pub(super) fn checkpoint_is_due(&self) -> bool {
        // An opening from the checkpoint would not turn the remaining spans of a summarised segment into refs.
        !self.summaries.is_releasing()
            && self
                .checkpoints
                .is_due(&self.core, || self.scrubber.wants_checkpoint(&self.core, &self.checkpoints))
    }

    /// Does a turn's work on the table of files. The table does not change while a checkpoint encodes it.
    pub(super) fn keep_files(&mut self, io: &mut dyn Io) {
        if self.checkpoints.is_encoding() {
            return;
        }
        self.summaries.advance(&mut self.core, io);
        self.reclaim_files();
        let (may, next_checkpoint) = (self.sorter_may(), self.checkpoints.next_from());
        if let Some(read) = self.sorter.advance(&mut self.core, io, may, next_checkpoint) {
            let (reader, cx) = &mut self.reads(io);
            reader.begin_read(cx, read);
        }
        self.scrubber.note_pass(self.sorter.findings());
    }

    /// The time at which [`Self::keep_files`] or a checkpoint's encoding has work that waits for no completion.
    pub(super) fn files_deadline(&self) -> Option<Monotonic> {
        if self.checkpoints.is_encoding() {
            return Some(self.core.clock.now);
        }
        let (may_begin, may_read) = self.sorter_may();
        Monotonic::earliest([
            self.summaries.next_at(&self.core),
            self.sorter.next_at(&self.core, may_begin, may_read),
        ])
    }

    /// Whether the sorter may begin a job, and whether it may read.
    fn sorter_may(&self) -> (bool, bool) {
        let (core, checkpoints) = (&self.core, &self.checkpoints);
        // On a tight disk, the space of the last pass comes back before the next one takes any.
        let awaits_space = core.is_tight()
            && (checkpoints.frees_space(core)
                || reclaim::has_candidate(core, checkpoints)
                || core.segments.is_recycling());
        (!self.summaries.is_releasing() && !awaits_space, !self.reader.is_busy())
    }

    pub(super) fn reclaim_files(&mut self) {
        if !self.checkpoints.is_encoding() {
            reclaim::run(&mut self.core, &self.checkpoints, &mut self.reader);
        }
    }
}
