//! Reclaiming segments and sorted files: in any order, and only when nothing needs them any more.
//!
//! A file is reclaimed when all of these hold:
//! - It has no live entries: no span and no ref points to it. Low-water marks, truncations, repairs and passes bring that
//!   about.
//! - The records that released its entries are durable.
//! - No opening needs it, even if the newest checkpoint turns out to be damaged. An opening reads the segments behind
//!   its checkpoint, and does not learn of a later switch.
//! - Durable batches name the checkpoints that make this so.
//! - No read uses it.
//!
//! The file then becomes a spare or is removed. Under its new name it is not part of the WAL.

use super::checkpoint::Checkpoints;
use crate::segment::allocator::ReclaimedSegment;
use crate::segment::name;
use crate::wal::read::reader::WalReader;
use crate::wal::wal_core::WalCore;
use tidelog_types::Lsn;

/// Maximum reclaimed files that wait for their removal. The others stay in the table meanwhile.
const BACKLOG_MAX: usize = 64;

/// Whether durable batches name the two checkpoints that are kept. Before that an opening would look for the
/// two that were named before, and the older one of those may need files that these do not.
fn are_named(core: &WalCore, checkpoints: &Checkpoints) -> bool {
    // On a full disk there may be no room for a batch until a segment is reclaimed. The last batch that had room may
    // name them.
    let nowhere =
        core.is_full() && core.is_idle() && !core.growing.takes_marker() && core.segments.next.is_none();
    checkpoints.are_named_before(core.durable_seq) || nowhere
}

/// Whether a file would be reclaimed if a batch named the checkpoints that are kept.
pub(crate) fn waits_for_names(core: &WalCore, checkpoints: &Checkpoints) -> bool {
    has_candidate(core, checkpoints) && !checkpoints.are_named()
}

/// The unused files that no opening needs.
fn candidates<'c>(core: &'c WalCore, checkpoints: &Checkpoints) -> impl Iterator<Item = Lsn> + use<'c> {
    let replay_start = checkpoints.replay_start();
    core.unused_files().filter(move |(_, file)| file.needed_until <= replay_start).map(|(base, _)| base)
}

pub(crate) fn has_candidate(core: &WalCore, checkpoints: &Checkpoints) -> bool {
    candidates(core, checkpoints).next().is_some()
}

/// Reclaims as many files as allowed.
pub(crate) fn run(core: &mut WalCore, checkpoints: &Checkpoints, reader: &mut WalReader) {
    let most = BACKLOG_MAX.saturating_sub(core.segments.backlog());
    for base in Vec::from_iter(candidates(core, checkpoints).take(most)) {
        // The record that released the last entry may not be durable yet.
        let newest = if core.growing.is_empty() { core.growing.seq - 1 } else { core.growing.seq };
        let Some(file) = core.files.get_mut(base) else { continue };
        let since = *file.unused_since.get_or_insert(newest);
        let summary = (file.summary.is_some() && !name::is_sorted(base)).then(|| name::summary_of(base));
        let is_read = summary.into_iter().chain([base]).any(|file| core.open.is_pinned(file));
        if is_read || core.failed || core.durable_seq < since || !are_named(core, checkpoints) {
            continue;
        }
        let Some(removed) = core.files.remove(base) else { continue };
        // A write of a dead process may still be in flight to a file of an earlier epoch, so such a file is removed and
        // not recycled.
        let whole = removed.end.0 - base.0 == core.options.segment_bytes && !removed.unfit;
        let fits = whole && removed.epoch == core.epoch;
        reader.forget(base, &removed);
        core.stats.reclaimed += 1;
        tracing::debug!(base = base.0, "a file is given back");
        let (path, file) = (core.path_of(base), core.open.remove(base));
        core.segments.give_back(ReclaimedSegment { path, file, fits });
        if let Some(summary) = summary {
            core.segments.discard(core.path_of(summary), core.open.remove(summary));
        }
    }
}
