//! The disk space that WALs take, compared with the entries that their replicas keep (invariant 25).
//!
//! The space is the sum of the files' lengths. The entries are those above the low-water marks in the model
//! of the disk. They count only up to the amount that retention lets a replica keep, or that it holds back
//! for other replicas, which may be everything. A node's own counters are not used.

use super::disk::DiskChecker;
use crate::profile::Profile;
use tidelog_sim::World;

/// The segments allowed beyond the kept entries: the active one, the prepared ones, those whose spans are in memory,
/// and tolerated garbage.
const SEGMENTS: u64 = 12;
/// The lengths of a checkpoint allowed for the WAL behind the two that are named.
const CHECKPOINTS: u64 = 32;
/// The budgets allowed under load: two of unsorted segments, half a one of output, and half a one of garbage.
const BUDGETS: u64 = 3;
/// The slack for retention, which is accurate to an eighth of a reopened log and runs once a second.
const KEPT_PART: u64 = 4;
const KEPT_MORE: u64 = 1 << 20;

/// The traffic under which a WAL's size is judged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Load {
    Paused,
    /// Appends go on. The WAL may exceed its size by this many segments.
    Appends {
        more: u64,
    },
}

/// The space limits of a WAL.
#[derive(Debug)]
pub(crate) struct Sizes {
    segment_bytes: u64,
    budget: u64,
    /// The maximum bytes that a replica of the log `default` keeps.
    kept_max: Option<u64>,
    partitions: u64,
}

impl Sizes {
    pub(crate) fn new(profile: &Profile) -> Sizes {
        Sizes {
            segment_bytes: profile.segment_bytes(),
            budget: profile.log_bytes_target,
            kept_max: profile.kept_bytes_max(),
            partitions: profile.partitions,
        }
    }

    /// Checks that a shard's WAL is small enough.
    pub(crate) fn check(
        &self,
        world: &World,
        (node, shard): (u64, u32),
        disk: &DiskChecker,
        load: Load,
    ) -> Result<(), String> {
        let directory = format!("/data/node/shard-{shard:04}/");
        let files = world.files(node);
        let used: u64 =
            files.iter().filter(|(path, _)| path.starts_with(&directory)).map(|(_, bytes)| bytes).sum();
        let mut kept = 0;
        for (partition, log) in disk.logs() {
            let most = self
                .kept_max
                .filter(|_| partition < self.partitions)
                .map_or(u64::MAX, |most| most + most / KEPT_PART + KEPT_MORE);
            let live: Vec<u64> = log.live().map(|(_, entry)| entry.bytes).collect();
            let mut records = 0;
            for bytes in live.iter().rev().take_while(|bytes| {
                records += **bytes;
                records <= most
            }) {
                kept += bytes;
            }
        }
        let paused = kept + kept / 4 + SEGMENTS * self.segment_bytes + CHECKPOINTS * disk.checkpoint_bytes();
        let most = match load {
            Load::Paused => paused,
            Load::Appends { more } => {
                self.budget.saturating_mul(BUDGETS).saturating_add(paused + more * self.segment_bytes)
            }
        };
        if used <= most {
            return Ok(());
        }
        Err(format!(
            "node {node} has a WAL of {used} bytes in {} files on its disk; what it keeps is {kept} bytes, so that {most} would do ({load:?}, budget {})",
            files.iter().filter(|(path, _)| path.starts_with(&directory)).count(),
            self.budget
        ))
    }
}
