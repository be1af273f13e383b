//! Checks what a clean stop leaves in a WAL (`docs/internals/formats/segment.md`, "End mark").

use super::disk::DiskChecker;
use super::violation::{CheckResult, ensure};
use crate::wal_reader::{self, NodeShard};
use tidelog_sim::World;

/// Checks the end mark and the last checkpoint of a WAL that was closed after a long epoch, with enough space.
pub(super) fn check(world: &World, shard: NodeShard, disk: &DiskChecker) -> CheckResult {
    let Some(last_needed) = disk.last_needed else { return Ok(()) };
    let files = wal_reader::files_of(world, shard.0, shard.1);
    let marks = files.iter().filter_map(|(path, _)| path.rsplit_once("/end-")?.1.rsplit_once('-'));
    let mark = marks.filter_map(|(_, lsn)| u64::from_str_radix(lsn, 16).ok()).max().unwrap_or(0);
    // An earlier mark would hide the loss of a needed batch, and a later one would reject a harmless loss.
    ensure(if mark < last_needed.end { 9 } else { 51 }, mark == last_needed.end, || {
        format!(
            "the WAL {shard:?} has its end mark at {mark:#x}, and its last needed batch is {last_needed:x?}"
        )
    })?;
    // The next recovery must have nothing to replay.
    let batches = disk.batches().iter().filter(|batch| batch.epoch == disk.epoch());
    let last_checkpoint = batches.rev().find_map(|batch| batch.checkpoint);
    ensure(18, last_checkpoint.is_none_or(|position| position >= last_needed.end), || {
        format!("the WAL {shard:?} was closed without a checkpoint after {last_needed:x?}")
    })
}
