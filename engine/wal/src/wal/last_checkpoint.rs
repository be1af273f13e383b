//! The checkpoint with which a WAL is closed.
//!
//! The next opening then replays nothing, so damage to the last batches hides no vote and no entry's name.

use super::{SaveCallback, Wal};
use crate::event::CloseOutcome;
use crate::options::FOLD_BYTES_MAX;
use core::time::Duration;
use tidelog_io::Io;
use tidelog_types::{Monotonic, PartitionId};

/// The time after which closing gives its checkpoint up.
const SAVING_MAX: Duration = Duration::from_secs(10);

impl Wal {
    /// Like [`Self::close_until`], but first writes a checkpoint. `save` is as for [`Self::flush_saving`].
    ///
    /// There is no checkpoint if space is short, or if the epoch is so short that the next opening rewrites it and frees
    /// its segment. A checkpoint would prevent that, and each restart would cost a segment.
    pub fn close_saving(
        &mut self,
        io: &mut dyn Io,
        until: Option<Monotonic>,
        save: &mut dyn FnMut(PartitionId, &mut Vec<u8>),
    ) -> CloseOutcome {
        let mut closed = CloseOutcome { events: Vec::new(), others: Vec::new(), unfinished: 0 };
        let is_short = self.core.stats.bytes <= FOLD_BYTES_MAX && self.core.stats.checkpoints == 0;
        if !is_short && !self.is_short_of_space() {
            let limit = io.clock().now.after(SAVING_MAX);
            self.write_last_checkpoint(io, until.map_or(limit, |until| until.min(limit)), save, &mut closed);
        }
        // Its sync marker names the checkpoint.
        let rest = self.close_until(io, until);
        closed.events.extend(rest.events);
        closed.others.extend(rest.others);
        CloseOutcome { unfinished: rest.unfinished, ..closed }
    }

    /// Finishes the checkpoint under way, and then writes and reads back a new one. No other background work begins.
    fn write_last_checkpoint(
        &mut self,
        io: &mut dyn Io,
        until: Monotonic,
        save: &mut SaveCallback<'_>,
        closed: &mut CloseOutcome,
    ) {
        let mut has_begun = false;
        self.core.clock = io.clock();
        while !self.core.failed && self.core.clock.now < until && !(has_begun && self.checkpoints.may_idle())
        {
            if self.core.growing.is_empty() {
                if self.checkpoints.may_idle() {
                    while self.summaries.is_releasing() {
                        self.summaries.advance(&mut self.core, io);
                    }
                    self.checkpoints.begin(&mut self.core, save);
                    has_begun = true;
                }
                while self.checkpoints.is_encoding() {
                    self.checkpoints.encode(&self.core);
                }
                self.checkpoints.put(&mut self.core);
            }
            if self.is_ready() {
                self.submit(io, 0);
            }
            self.checkpoints.verify(&mut self.core, io);
            self.make_segments(io);
            if self.is_drained() || !self.wait_until(io, closed, until) {
                return;
            }
            self.core.clock = io.clock();
        }
    }
}
