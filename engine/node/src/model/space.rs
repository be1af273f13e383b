//! The disk space that a configuration needs, compared with the space that there is. This is arithmetic over
//! settings and does not look at a disk.

use crate::config::unit::size_text;
use crate::model::options::Options;
use tidelog_io::Space;
use tidelog_metadata::DiskUsage;

/// A shard's part of its node's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ShardSpace {
    /// The last report of the file system, which all shards share.
    pub(crate) disk: Space,
    /// Bytes of the WAL's files.
    pub(crate) taken_bytes: u64,
    /// Bytes of the replicas' logs, and of the segments that any WAL needs.
    pub(crate) used_bytes: u64,
    /// Whether the shard refuses entries, or `None` if that has changed only a moment ago.
    pub(crate) is_full: Option<bool>,
}

impl ShardSpace {
    /// Whether the difference could change the node's usage by a step.
    pub(crate) fn differs_from(&self, before: &ShardSpace) -> bool {
        let step = before.disk.free_bytes.saturating_add(before.taken_bytes) / 1024;
        let figures = |it: &ShardSpace| [it.disk.free_bytes, it.taken_bytes, it.used_bytes].into_iter();
        self.is_full != before.is_full
            || figures(self).zip(figures(before)).any(|(now, then)| now.abs_diff(then) > step)
    }

    /// Adds the parts of all shards. `self` is the newest of them. The disk counts as full until each shard has had room
    /// for some time, if it `was_full`.
    pub(crate) fn usage<'a>(
        &self,
        all: impl Iterator<Item = &'a ShardSpace> + Clone,
        was_full: bool,
    ) -> DiskUsage {
        let sum = |of: fn(&ShardSpace) -> u64| all.clone().map(of).fold(0, u64::saturating_add);
        let size_bytes = self.disk.free_bytes.saturating_add(sum(|it| it.taken_bytes));
        let is_full = all.clone().any(|it| it.is_full.unwrap_or(was_full));
        DiskUsage { is_full, ..DiskUsage::new(self.disk.total_bytes, size_bytes, sum(|it| it.used_bytes)) }
    }
}

/// The space that a node needs on its data directory's file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SpaceRequirement {
    /// The minimum: the current segment, the next one, and those reserved for votes on a full disk. With less, the node
    /// fills at most its first segment.
    pub least_bytes: u64,
    /// Bytes that `retention.bytes` keeps of the node's partitions. `None` if there is no size limit; the logs then
    /// grow until something else truncates them.
    pub kept_bytes: Option<u64>,
    /// Length of a segment.
    segment_bytes: u64,
}

impl SpaceRequirement {
    /// Returns the need of all shards of a node with these settings.
    pub fn of_node(options: &Options) -> SpaceRequirement {
        let shards = u64::from(options.shards.max(1));
        let one = SpaceRequirement::of(&Options { shards: 1, ..options.clone() });
        SpaceRequirement {
            least_bytes: one.least_bytes * shards,
            segment_bytes: one.segment_bytes * shards,
            kept_bytes: one.kept_bytes,
        }
    }

    /// Returns the need of one shard with these settings.
    pub fn of(options: &Options) -> SpaceRequirement {
        let least_bytes = tidelog_wal::Options::least_bytes(options.wal.segment_size);
        let kept_bytes = options.retention_bytes.map(|bytes| bytes.saturating_mul(held(options)));
        SpaceRequirement { least_bytes, kept_bytes, segment_bytes: options.wal.segment_size }
    }

    /// Returns the bytes needed in operation: the prepared segments, the retained bytes plus a quarter, and one segment
    /// that a restart leaves partly filled. Entries retained for followers are not counted, because they can be
    /// dropped.
    pub fn bytes(&self) -> u64 {
        let Some(kept) = self.kept_bytes else { return self.least_bytes };
        [self.segment_bytes, kept, kept / 4].into_iter().fold(self.least_bytes, u64::saturating_add)
    }

    /// Returns a message if the free `space` plus the `taken_bytes` that the WAL already uses is too small.
    pub fn lacks(&self, space: Space, taken_bytes: u64) -> Option<String> {
        let there = space.free_bytes.saturating_add(taken_bytes);
        if there < self.least_bytes {
            return Some(format!(
                "too small: the WAL needs at least {} for its segments, and the disk has {}. Use a larger disk, or a smaller wal.segment_size",
                size_text(self.least_bytes),
                about(there)
            ));
        }
        (there < self.bytes()).then(|| {
            format!(
                "too small for the records to be kept: they need {}, and the disk has {}. Use a larger disk, or a smaller retention.bytes",
                about(self.bytes()),
                about(there)
            )
        })
    }

    /// Returns one line that compares the need with the available space.
    pub fn beside(&self, space: Space) -> String {
        let kept = match self.kept_bytes {
            Some(kept) => {
                format!("{} with what retention.bytes keeps ({})", about(self.bytes()), about(kept))
            }
            None => format!("{} and what is kept", size_text(self.least_bytes)),
        };
        format!("{} of {} free, needed: {kept}", about(space.free_bytes), about(space.total_bytes))
    }
}

/// Returns this shard's even share of the replicas of the log `default`.
fn held(options: &Options) -> u64 {
    let shards = options.nodes.len().max(options.replicas) as u64 * u64::from(options.shards.max(1));
    (options.partitions * options.replicas as u64).div_ceil(shards)
}

/// Formats a byte count for a message, rounded down to a whole unit.
pub fn about(bytes: u64) -> String {
    const MIB: u64 = 1 << 20;
    match bytes {
        0..MIB => size_text(bytes / 1024 * 1024),
        _ if bytes < 10_240 * MIB => format!("{} MiB", bytes / MIB),
        _ => format!("{} GiB", bytes / (1024 * MIB)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn need(retention: u64) -> SpaceRequirement {
        let mut config = Config::single("/nowhere");
        config.wal.segment_size = 16 << 20;
        config.retention.bytes = retention;
        config.cluster.partitions = 4;
        SpaceRequirement::of(&Options::from(&config))
    }

    #[test]
    fn a_disk_is_too_small_for_segments_or_for_what_is_kept() {
        let free = |mib: u64| Space { free_bytes: mib << 20, total_bytes: 4 << 30 };
        let unbounded = need(0);
        assert_eq!((unbounded.least_bytes, unbounded.kept_bytes), (64 << 20, None));
        let text = unbounded.lacks(free(58), 0).expect("four segments do not fit");
        assert!(
            text.contains("64MiB") && text.contains("58 MiB") && text.contains("wal.segment_size"),
            "{text}"
        );
        assert_eq!(unbounded.lacks(free(20), 48 << 20), None, "what the WAL has taken counts");
        let bounded = need(100 << 20);
        assert_eq!(bounded.kept_bytes, Some(400 << 20), "four partitions");
        assert_eq!(bounded.bytes(), (64 + 16 + 500) << 20);
        assert!(bounded.lacks(free(579), 0).is_some_and(|text| text.contains("retention.bytes")));
        assert_eq!(bounded.lacks(free(580), 0), None);
        assert_eq!(
            bounded.beside(free(600)),
            "600 MiB of 4096 MiB free, needed: 580 MiB with what retention.bytes keeps (400 MiB)"
        );
    }
}
