//! The WAL's background work: summaries of full segments, checkpoints, compaction, and reclaiming segments.
//!
//! One unit of work goes to the front of a batch once the previous batch is submitted. That bounds how long a writer
//! waits, and the work makes progress under any load. All work can be abandoned at any moment and begun again, because
//! a summary or a checkpoint counts only when all of it is durable.

pub(crate) mod checkpoint;
pub(crate) mod compaction;
pub(crate) mod reclaim;
pub(crate) mod round;
pub(crate) mod summary;
pub(crate) mod survey;

use super::{SlowCause, Wal};

impl Wal {
    /// Puts one unit of work into the growing batch, which is empty.
    pub(super) fn put_background(&mut self) {
        let core = &mut self.core;
        if core.turns.may_begin() {
            let put = (self.checkpoints.put(core) || self.summaries.put(core))
                .then_some(SlowCause::Checkpoint)
                .or_else(|| self.scrubber.put(core).then_some(SlowCause::Scrub))
                .or_else(|| self.compaction.put(core).then_some(SlowCause::Compaction));
            core.turns.begun(put.is_some());
            put.into_iter().for_each(|cause| core.slow.note(cause));
        }
    }

    /// Whether background work is waiting, and there is room for it.
    pub(super) fn has_background(&self) -> bool {
        self.checkpoints.has_work(&self.core)
            || self.summaries.has_work(&self.core)
            || self.compaction.has_work(&self.core)
            || self.scrubber.has_work(&self.core)
    }

    pub(super) fn checkpoint_is_due(&self) -> bool {
        // An opening from the checkpoint would not turn the remaining spans of a summarised segment into refs.
        !self.summaries.is_releasing()
            && self
                .checkpoints
                .is_due(&self.core, || self.scrubber.wants_checkpoint(&self.core, &self.checkpoints))
    }

    pub(super) fn reclaim_segments(&mut self) {
        if self.core.files.has_dead(self.core.active.base())
            && let Some(base) =
                reclaim::run(&mut self.core, &self.checkpoints, &mut self.summaries, &mut self.reader)
        {
            self.compaction.note_reclaimed(base);
        }
    }
}
