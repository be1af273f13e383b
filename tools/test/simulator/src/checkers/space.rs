//! Checks the disk space that each WAL uses against the entries that its replicas retain (invariant 25).
//!
//! The space used is the sum of the file lengths. The retained entries are those above the low-water marks in the disk
//! model. They count only up to the amount that retention lets a replica retain, or that it holds back for other
//! replicas, which may be everything. The node's own counters are not used.

use super::disk::DiskChecker;
use crate::profile::Profile;
use tidelog_sim::World;

/// The number of segments allowed in addition to the retained entries: the active segment, the spare segments, the
/// segments whose spans are in memory, and tolerated garbage.
const EXTRA_SEGMENTS: u64 = 12;
/// The space allowed for the WAL after the two referenced checkpoints, in multiples of the checkpoint size.
const EXTRA_CHECKPOINTS: u64 = 32;
/// The multiples of `wal.budget` allowed under load: two for unsorted segments, half for rewrite output, and half for
/// garbage.
const EXTRA_BUDGETS: u64 = 3;
/// The slack for retention, as a fraction of the limit plus a fixed size. It is needed because retention is accurate
/// only to an eighth of a reopened log, and runs once a second.
const RETENTION_SLACK_DIVISOR: u64 = 4;
const RETENTION_SLACK_BYTES: u64 = 1 << 20;

/// The load under which a WAL's size is checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Load {
    /// No appends arrive.
    Paused,
    /// Appends continue. The WAL may exceed its size limit by `extra_segments` segments.
    Appends { extra_segments: u64 },
}

/// The space limits of a WAL.
#[derive(Debug)]
pub(crate) struct SpaceLimits {
    /// The setting `wal.segment_size`.
    segment_bytes_max: u64,
    /// The setting `wal.budget`: the bytes of unsorted segments above which the WAL starts a segment rewrite.
    budget: u64,
    /// The maximum number of bytes that a replica of the log `default` retains.
    retained_bytes_max: Option<u64>,
    /// The number of partitions of the log `default`. They have the lowest partition IDs.
    partitions: u64,
}

impl SpaceLimits {
    pub(crate) fn new(profile: &Profile) -> SpaceLimits {
        SpaceLimits {
            segment_bytes_max: profile.segment_bytes(),
            budget: profile.wal_budget_bytes,
            retained_bytes_max: profile.retained_bytes_max(),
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
        let used_bytes: u64 =
            files.iter().filter(|(path, _)| path.starts_with(&directory)).map(|(_, bytes)| bytes).sum();
        // The allowances shrink with the segments of a lightly loaded WAL.
        let segments =
            files.iter().filter(|(path, _)| path.starts_with(&directory) && path.ends_with(".wal"));
        let segment_bytes = segments.map(|(_, bytes)| *bytes).max().unwrap_or(0).min(self.segment_bytes_max);
        let mut retained_bytes = 0;
        for (partition, log) in disk.logs() {
            let max_bytes = self
                .retained_bytes_max
                .filter(|_| partition < self.partitions)
                .map_or(u64::MAX, |max_bytes| {
                    max_bytes + max_bytes / RETENTION_SLACK_DIVISOR + RETENTION_SLACK_BYTES
                });
            let entry_sizes: Vec<u64> = log.live_entries().map(|(_, entry)| entry.bytes).collect();
            let mut total_bytes = 0;
            for bytes in entry_sizes.iter().rev().take_while(|bytes| {
                total_bytes += **bytes;
                total_bytes <= max_bytes
            }) {
                retained_bytes += bytes;
            }
        }
        let paused_bytes_max = retained_bytes
            + retained_bytes / 4
            + EXTRA_SEGMENTS * segment_bytes
            + EXTRA_CHECKPOINTS * disk.checkpoint_bytes();
        let max_bytes = match load {
            Load::Paused => paused_bytes_max,
            Load::Appends { extra_segments } => self
                .budget
                .saturating_mul(EXTRA_BUDGETS)
                .saturating_add(paused_bytes_max + extra_segments * segment_bytes),
        };
        if used_bytes <= max_bytes {
            return Ok(());
        }
        Err(format!(
            "node {node} has a WAL of {used_bytes} bytes in {} files on its disk; it retains {retained_bytes} bytes of entries, so the limit is {max_bytes} ({load:?}, budget {})",
            files.iter().filter(|(path, _)| path.starts_with(&directory)).count(),
            self.budget
        ))
    }
}
