//! Reclaims segments and sorted segments, in any order, once nothing needs them any more.
//!
//! A file is reclaimed when all of these hold:
//! - It has no live entries, meaning that nothing in the index points to it. Entries are released by low-water marks,
//!   truncations, repairs and segment rewrites.
//! - The records that released its entries are durable.
//! - Recovery does not need it, even if the newest checkpoint turns out to be corrupt. Recovery replays the segments
//!   after its checkpoint, and does not see that a later rewrite has switched the index to other files.
//! - Durable batches reference the checkpoints that make the file unnecessary. Each batch header names the two retained
//!   checkpoints, which is how recovery finds them.
//! - No read is using it.
//!
//! The file is then deleted, or renamed to a spare. Once renamed, it is no longer part of the WAL.

use super::checkpoint::Checkpoints;
use crate::segment::allocator::ReclaimedSegment;
use crate::segment::name;
use crate::wal::read::reader::WalReader;
use crate::wal::shared_state::SharedState;
use tidelog_types::Lsn;

/// Maximum number of reclaimed files that wait to be deleted or recycled. Further files stay in the segment table
/// meanwhile.
const BACKLOG_MAX: usize = 64;

/// Whether durable batches reference the two retained checkpoints. Until then, recovery would use the previously
/// referenced pair, and the older checkpoint of that pair may need files that the retained pair does not.
fn are_references_durable(shared: &SharedState, checkpoints: &Checkpoints) -> bool {
    // On a full disk there may be no room for another batch until a segment is reclaimed, so reclamation cannot wait
    // for another batch. The last batch that did fit may reference the checkpoints.
    let has_no_room = shared.is_full()
        && shared.is_idle()
        && !shared.growing.fits_marker()
        && shared.allocator.next.is_none();
    checkpoints.are_referenced_by(shared.durable_seq) || has_no_room
}

/// Whether a file would be reclaimed as soon as a batch referenced the retained checkpoints.
pub(crate) fn waits_for_references(shared: &SharedState, checkpoints: &Checkpoints) -> bool {
    has_candidate(shared, checkpoints) && !checkpoints.are_referenced()
}

/// The unused files that recovery does not need.
fn candidates<'c>(shared: &'c SharedState, checkpoints: &Checkpoints) -> impl Iterator<Item = Lsn> + use<'c> {
    let replay_start = checkpoints.replay_start();
    shared.unused_files().filter(move |(_, file)| file.needed_until <= replay_start).map(|(base, _)| base)
}

pub(crate) fn has_candidate(shared: &SharedState, checkpoints: &Checkpoints) -> bool {
    candidates(shared, checkpoints).next().is_some()
}

/// Reclaims every file that meets the conditions, up to the backlog limit.
pub(crate) fn run(shared: &mut SharedState, checkpoints: &Checkpoints, reader: &mut WalReader) {
    let files_max = BACKLOG_MAX.saturating_sub(shared.allocator.backlog());
    for base in Vec::from_iter(candidates(shared, checkpoints).take(files_max)) {
        // The record that released the last entry may not be durable yet, so the file waits for the batch that is the
        // newest when the file is first seen here.
        let newest_seq = if shared.growing.is_empty() { shared.growing.seq - 1 } else { shared.growing.seq };
        let Some(file) = shared.files.get_mut(base) else { continue };
        let unused_since = *file.unused_since.get_or_insert(newest_seq);
        let summary_base = (file.summary.is_some() && !name::is_sorted(base)).then(|| name::summary_of(base));
        let is_being_read =
            summary_base.into_iter().chain([base]).any(|file| shared.open_files.is_pinned(file));
        if is_being_read
            || shared.failed
            || shared.durable_seq < unused_since
            || !are_references_durable(shared, checkpoints)
        {
            continue;
        }
        let Some(removed_file) = shared.files.remove(base) else { continue };
        // A file of an earlier WAL epoch (from before the WAL was last opened) is deleted and not recycled, because a
        // write of the dead process may still be in flight to it.
        let is_recyclable =
            removed_file.end.0 - base.0 == shared.options.segment_bytes && !removed_file.is_unrecyclable;
        let is_reusable = is_recyclable && removed_file.epoch == shared.epoch;
        reader.evict_file(base, &removed_file);
        shared.stats.reclaimed += 1;
        tidelog_types::Branch::FileReclaimed.mark();
        tracing::debug!(base = base.0, "file reclaimed");
        let path = shared.path_of(base);
        let file = shared.open_files.remove(base);
        shared.allocator.recycle(ReclaimedSegment { path, file, is_reusable });
        if let Some(summary_base) = summary_base {
            shared.allocator.discard(shared.path_of(summary_base), shared.open_files.remove(summary_base));
        }
    }
}
