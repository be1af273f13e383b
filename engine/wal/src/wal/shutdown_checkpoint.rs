//! The checkpoint that is written when the WAL is closed cleanly.
//!
//! The next recovery then replays nothing, so corruption in the last batches can hide neither a vote nor which entries
//! exist.

use super::{NO_FLAGS, SaveCallback, Wal};
use crate::event::CloseOutcome;
use crate::options::SHORT_EPOCH_BYTES_MAX;
use core::time::Duration;
use tidelog_io::Io;
use tidelog_types::{Monotonic, PartitionId};

/// How long closing waits for its checkpoint before it gives up.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(10);

impl Wal {
    /// Like [`Self::close_until`], but first writes a checkpoint. `save` is as for [`Self::flush_with_checkpoint`].
    ///
    /// No checkpoint is written if disk space is short, or if so little was written since the WAL was opened that the
    /// next recovery rewrites all of it and frees its segment. A checkpoint would prevent that, so each restart would
    /// cost a segment.
    pub fn close_with_checkpoint(
        &mut self,
        io: &mut dyn Io,
        until: Option<Monotonic>,
        save: &mut dyn FnMut(PartitionId, &mut Vec<u8>),
    ) -> CloseOutcome {
        let mut outcome = CloseOutcome { events: Vec::new(), other_completions: Vec::new(), unfinished: 0 };
        let is_short_epoch =
            self.shared.stats.bytes <= SHORT_EPOCH_BYTES_MAX && self.shared.stats.checkpoints == 0;
        if !is_short_epoch && !self.is_short_of_space() {
            let deadline = io.clock().now.after(CHECKPOINT_TIMEOUT);
            self.write_shutdown_checkpoint(
                io,
                until.map_or(deadline, |until| until.min(deadline)),
                save,
                &mut outcome,
            );
        }
        // Closing writes a sync marker, whose header points recovery to the checkpoint.
        let close_outcome = self.close_until(io, until);
        outcome.events.extend(close_outcome.events);
        outcome.other_completions.extend(close_outcome.other_completions);
        CloseOutcome { unfinished: close_outcome.unfinished, ..outcome }
    }

    /// Finishes the checkpoint in progress, and then writes a new one and reads it back. No other background work
    /// starts.
    fn write_shutdown_checkpoint(
        &mut self,
        io: &mut dyn Io,
        until: Monotonic,
        save: &mut SaveCallback<'_>,
        outcome: &mut CloseOutcome,
    ) {
        let mut has_started = false;
        self.shared.clock = io.clock();
        while !self.shared.failed
            && self.shared.clock.now < until
            && !(has_started && self.checkpoints.may_idle())
        {
            if self.shared.growing.is_empty() {
                if self.checkpoints.may_idle() {
                    while self.summaries.is_evicting() {
                        self.summaries.advance(&mut self.shared, io);
                    }
                    self.checkpoints.begin(&mut self.shared, save);
                    has_started = true;
                    tidelog_types::Branch::ShutdownCheckpoint.mark();
                }
                while self.checkpoints.is_encoding() {
                    self.checkpoints.encode(&self.shared);
                }
                self.checkpoints.append_next(&mut self.shared);
            }
            if self.is_ready() {
                self.submit(io, NO_FLAGS);
            }
            self.checkpoints.submit_verify_read(&mut self.shared, io);
            self.drive_allocator(io);
            if self.is_drained() || !self.wait_until(io, outcome, until) {
                return;
            }
            self.shared.clock = io.clock();
        }
    }
}
