//! Reclaiming segments: the oldest first, and only when nothing needs them any more.
//!
//! A segment is reclaimed when all of these hold:
//! - It has no live entries: no span and no ref points to it. Low-water marks, truncations and moves bring that about.
//! - The records that released its entries are durable.
//! - An opening begins after it, even if the newest checkpoint turns out to be damaged.
//! - Durable batches name the checkpoints that make this so.
//! - No read uses it.
//!
//! The file then becomes a spare or is removed. Under its new name it is not part of the WAL.

use super::checkpoint::Checkpoints;
use super::summary::Summaries;
use crate::segment::allocator::Returned;
use crate::wal::read::reader::Reader;
use crate::wal::wal_core::WalCore;
use tidelog_types::Lsn;

/// Whether durable batches name the two checkpoints that are kept. Before that an opening would look for the
/// two that were named before, and the older one of those may need segments that these do not.
fn are_named(core: &WalCore, checkpoints: &Checkpoints) -> bool {
    // On a full disk there may be no room for a batch until a segment is reclaimed. The last batch that had room may
    // name them.
    let nowhere =
        core.is_full() && core.is_idle() && !core.growing.takes_seal() && core.segments.next.is_none();
    checkpoints.are_named_before(core.durable_seq) || nowhere
}

/// Whether the oldest segment would be reclaimed if a batch named the checkpoints that are kept.
pub(crate) fn waits_for_names(core: &WalCore, checkpoints: &Checkpoints) -> bool {
    let oldest = core.files.oldest().filter(|(base, _)| *base != core.active.base());
    let waits =
        oldest.is_some_and(|(_, oldest)| oldest.holds == 0 && oldest.end < checkpoints.replay_start());
    waits && !checkpoints.are_named()
}

/// The state of reclaiming the oldest segment.
#[derive(Debug, Default)]
pub(crate) struct Reclaim {
    /// The oldest segment, and the batch since which it has no live entries. That batch must be durable before the
    /// segment is reclaimed.
    idle_since: Option<(Lsn, u64)>,
}

impl Reclaim {
    /// Reclaims as many of the oldest segments as allowed.
    pub(crate) fn run(
        &mut self,
        core: &mut WalCore,
        checkpoints: &Checkpoints,
        summaries: &mut Summaries,
        reader: &mut Reader,
    ) {
        while let Some((base, oldest)) = core.files.oldest() {
            if core.failed || base == core.active.base() || oldest.holds > 0 || oldest.users > 0 {
                return;
            }
            // The record that released the last entry may not be durable yet.
            let newest = if core.growing.is_empty() { core.growing.seq - 1 } else { core.growing.seq };
            let since = match self.idle_since {
                Some((of, seq)) if of == base => seq,
                _ => newest,
            };
            self.idle_since = Some((base, since));
            // An opening starts in the segment that holds the checkpoint's position, even if that is at its very end.
            if core.durable_seq < since
                || oldest.end >= checkpoints.replay_start()
                || !are_named(core, checkpoints)
            {
                return;
            }
            // A write of a dead process may still be in flight to a file of an earlier epoch, so such a file is removed
            // and not recycled.
            let whole = oldest.end.0 - base.0 == core.options.segment_bytes && !oldest.unfit;
            let fits = whole && oldest.epoch == core.epoch;
            let Some(removed) = core.files.remove(base) else { return };
            self.idle_since = None;
            summaries.forget(base);
            reader.forget(base, removed.end);
            core.stats.reclaimed += 1;
            tracing::debug!(base = base.0, "a segment is given back");
            core.segments.give_back(Returned { path: removed.path, file: removed.file, fits });
        }
    }
}
