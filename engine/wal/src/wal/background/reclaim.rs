//! Reclaiming segments: in any order, and only when nothing needs them any more.
//!
//! A segment is reclaimed when all of these hold:
//! - It has no live entries: no span and no ref points to it. Low-water marks, truncations and moves bring that about.
//! - No summary of another segment lies in it, unless the disk is full.
//! - The records that released its entries are durable.
//! - An opening begins after it, even if the newest checkpoint turns out to be damaged.
//! - Durable batches name the checkpoints that make this so.
//! - No read uses it.
//!
//! The file then becomes a spare or is removed. Under its new name it is not part of the WAL.

use super::checkpoint::Checkpoints;
use super::summary::Summaries;
use crate::segment::allocator::ReclaimedSegment;
use crate::wal::read::reader::WalReader;
use crate::wal::wal_core::WalCore;
use tidelog_types::Lsn;

/// Whether durable batches name the two checkpoints that are kept. Before that an opening would look for the
/// two that were named before, and the older one of those may need segments that these do not.
fn are_named(core: &WalCore, checkpoints: &Checkpoints) -> bool {
    // On a full disk there may be no room for a batch until a segment is reclaimed. The last batch that had room may
    // name them.
    let nowhere =
        core.is_full() && core.is_idle() && !core.growing.takes_marker() && core.segments.next.is_none();
    checkpoints.are_named_before(core.durable_seq) || nowhere
}

/// Whether a segment would be reclaimed if a batch named the checkpoints that are kept.
pub(crate) fn waits_for_names(core: &WalCore, checkpoints: &Checkpoints) -> bool {
    has_candidate(core, checkpoints) && !checkpoints.are_named()
}

/// Whether an unused segment lies before the position at which an opening begins.
pub(crate) fn has_candidate(core: &WalCore, checkpoints: &Checkpoints) -> bool {
    core.unused_segments().next().is_some_and(|(_, file)| file.end < checkpoints.replay_start())
}

/// Reclaims as many segments as allowed. Returns the base of the newest one.
pub(crate) fn run(
    core: &mut WalCore,
    checkpoints: &Checkpoints,
    summaries: &mut Summaries,
    reader: &mut WalReader,
) -> Option<Lsn> {
    // An opening starts in the segment that holds the checkpoint's position, even if that is at its very end.
    let unused = core.unused_segments().take_while(|(_, file)| file.end < checkpoints.replay_start());
    let unused: Vec<Lsn> = unused.map(|(base, _)| base).collect();
    let mut reclaimed = None;
    for base in unused {
        // The record that released the last entry may not be durable yet.
        let newest = if core.growing.is_empty() { core.growing.seq - 1 } else { core.growing.seq };
        let Some(file) = core.files.get(base) else { continue };
        let since = *file.unused_since.get_or_insert(newest);
        if file.users > 0 || core.failed || core.durable_seq < since || !are_named(core, checkpoints) {
            continue;
        }
        let Some(removed) = core.files.remove(base) else { continue };
        // A write of a dead process may still be in flight to a file of an earlier epoch, so such a file is removed and
        // not recycled.
        let whole = removed.end.0 - base.0 == core.options.segment_bytes && !removed.unfit;
        let fits = whole && removed.epoch == core.epoch;
        if removed.hosted > 0 {
            core.files
                .summarised_in(base, removed.end)
                .for_each(|of| summaries.note_damaged(&core.files, of));
        }
        summaries.forget(base);
        reader.forget(base, removed.end);
        core.stats.reclaimed += 1;
        tracing::debug!(base = base.0, "a segment is given back");
        core.segments.give_back(ReclaimedSegment { path: removed.path, file: removed.file, fits });
        reclaimed = Some(base);
    }
    reclaimed
}
