//! Scrubs the files that consist of records without batches: summaries and sorted segments.

use super::{CHUNK_BYTES, PASS_INTERVAL_MIN, ScrubPhase, Scrubber};
use crate::scan::record_walk::RecordWalk;
use crate::segment::name;
use crate::segment::owner::Owner;
use crate::segment::stats::Health;
use crate::wal::read::job::ReadJob;
use crate::wal::shared_state::SharedState;
use tidelog_types::Lsn;

/// The file to scrub for `base`: the sorted segment itself, or the summary of an ordinary segment.
fn records_file(base: Lsn) -> Lsn {
    if name::is_sorted(base) { base } else { name::summary_of(base) }
}

impl Scrubber {
    /// Returns the next read of the current file. At the end of a file it moves on to the next, and after the last file
    /// it ends the scrub pass.
    pub(super) fn read_records(&mut self, shared: &SharedState) -> Option<ReadJob> {
        let Some((base, file)) = shared.files.iter_from(self.position).next() else {
            (self.phase, self.records) = (ScrubPhase::Idle, None);
            self.stats.passes += 1;
            self.next_at = self
                .pass_started_at
                .after(shared.options.scrub_every)
                .max(shared.clock.now.after(PASS_INTERVAL_MIN));
            return None;
        };
        if std::mem::replace(&mut self.position, base) != base {
            self.records = None;
        }
        let new_walk =
            if name::is_sorted(base) { RecordWalk::of_sorted_segment } else { RecordWalk::of_summary };
        let walk = (file.stats.live_bytes > 0)
            .then(|| self.records.get_or_insert_with(|| new_walk(Owner::of(&shared.options), base, file)));
        let Some((extent, bytes)) = walk.and_then(|walk| walk.next_read(CHUNK_BYTES)) else {
            (self.position, self.records) = (base.plus(1), None);
            return None;
        };
        Some(self.raw_read(shared, records_file(base), extent, bytes))
    }

    /// Verifies the bytes of a read. The first corruption is enough to have the file replaced.
    pub(super) fn on_records_read(&mut self, shared: &mut SharedState, result: Result<&[u8], String>) {
        let (base, Some(walk)) = (self.position, &mut self.records) else { return };
        match result {
            Ok(bytes) => walk.consume(bytes, |_, _, _| {}),
            Err(reason) => walk.stop(reason),
        }
        let Some((lsn, reason)) = walk.corruption.take() else { return };
        if shared.files.get(base).is_some() {
            // `Lsn(0)` requests no new checkpoint, because recovery does not replay these files.
            self.record_corruption(shared, records_file(base), lsn, Lsn(0), &reason);
            // Reset the health, so that entries that were awaiting repair are tried and reported again.
            shared.files.update_stats(base, |stats| stats.health = Health::Intact);
            shared.files.record_corruption(base, Health::Corrupt);
        }
        (self.position, self.records) = (base.plus(1), None);
    }
}
