//! Scrubbing the files that consist of plain records: the summaries of segments, and sorted files.

use super::{CHUNK_BYTES, PAUSE_MIN, ScrubPhase, Scrubber};
use crate::scan::record_walk::RecordWalk;
use crate::segment::contents::Health;
use crate::segment::name;
use crate::segment::owner::Owner;
use crate::wal::read::job::ReadJob;
use crate::wal::wal_core::WalCore;
use tidelog_types::Lsn;

/// The file with the records that belong to the segment or sorted file at `base`.
fn file_of(base: Lsn) -> Lsn {
    if name::is_sorted(base) { base } else { name::summary_of(base) }
}

impl Scrubber {
    /// The next read of the current file. Moves on to the next file at its end, and ends the round after the last.
    pub(super) fn read_records(&mut self, core: &WalCore) -> Option<ReadJob> {
        let Some((base, file)) = core.files.iter_from(self.at).next() else {
            (self.phase, self.records) = (ScrubPhase::Resting, None);
            self.stats.passes += 1;
            self.next_at = self.began.after(core.options.scrub_every).max(core.clock.now.after(PAUSE_MIN));
            return None;
        };
        if std::mem::replace(&mut self.at, base) != base {
            self.records = None;
        }
        let new_walk =
            if name::is_sorted(base) { RecordWalk::of_sorted_file } else { RecordWalk::of_summary };
        let walk = (file.contents.live > 0)
            .then(|| self.records.get_or_insert_with(|| new_walk(Owner::of(&core.options), base, file)));
        let Some((extent, bytes)) = walk.and_then(|walk| walk.extent(CHUNK_BYTES)) else {
            (self.at, self.records) = (base.plus(1), None);
            return None;
        };
        Some(self.read(core, file_of(base), extent, bytes))
    }

    /// Verifies the bytes of a read. The first damage is enough to have the file replaced.
    pub(super) fn records_read(&mut self, core: &mut WalCore, result: Result<&[u8], String>) {
        let (base, Some(walk)) = (self.at, &mut self.records) else { return };
        match result {
            Ok(bytes) => walk.take(bytes, |_, _, _| {}),
            Err(why) => walk.stop(why),
        }
        let Some((lsn, why)) = walk.damage.take() else { return };
        if core.files.get(base).is_some() {
            self.note_damage(core, file_of(base), lsn, Lsn(0), &why);
            // Entries that have waited for their repair are tried and reported again.
            core.files.change(base, |contents| contents.health = Health::Whole);
            core.files.note_damage(base, Health::Damaged);
        }
        (self.at, self.records) = (base.plus(1), None);
    }
}
