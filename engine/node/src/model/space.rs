//! Disk space accounting: each shard's usage, and the space that a configuration needs compared with the space
//! available. This is pure arithmetic and does not access a disk.

use crate::config::unit::format_size;
use crate::model::options::Options;
use tidelog_io::Space;
use tidelog_metadata::DiskUsage;

/// A shard's usage of its node's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ShardSpace {
    /// The latest statistics of the file system, which all shards share.
    pub(crate) disk: Space,
    /// The size of the WAL's files, in bytes.
    pub(crate) wal_file_bytes: u64,
    /// The size of the replicas' logs plus the segments that every WAL needs, in bytes.
    pub(crate) used_bytes: u64,
    /// Whether the shard rejects entries because the disk is full, or `None` if that changed only a moment ago.
    pub(crate) is_full: Option<bool>,
}

impl ShardSpace {
    /// Whether the difference is large enough to change the node's reported usage by one step (1/1024 of the usable
    /// space).
    pub(crate) fn differs_from(&self, previous: &ShardSpace) -> bool {
        let step_bytes = previous.disk.free_bytes.saturating_add(previous.wal_file_bytes) / 1024;
        let byte_counts =
            |shard: &ShardSpace| [shard.disk.free_bytes, shard.wal_file_bytes, shard.used_bytes].into_iter();
        self.is_full != previous.is_full
            || byte_counts(self).zip(byte_counts(previous)).any(|(new, old)| new.abs_diff(old) > step_bytes)
    }

    /// Sums the usage of `shards`, of which `self` is the most recent report. If the disk `was_full`, it counts as
    /// full until every shard has had free space for some time.
    pub(crate) fn usage<'a>(
        &self,
        shards: impl Iterator<Item = &'a ShardSpace> + Clone,
        was_full: bool,
    ) -> DiskUsage {
        let sum = |field: fn(&ShardSpace) -> u64| shards.clone().map(field).fold(0, u64::saturating_add);
        let size_bytes = self.disk.free_bytes.saturating_add(sum(|shard| shard.wal_file_bytes));
        let is_full = shards.clone().any(|shard| shard.is_full.unwrap_or(was_full));
        DiskUsage {
            is_full,
            ..DiskUsage::new(self.disk.total_bytes, size_bytes, sum(|shard| shard.used_bytes))
        }
    }
}

/// The space that a node needs on its data directory's file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SpaceRequirement {
    /// The minimum in bytes: the current segment, the next segment, and the segments reserved for votes on a full disk.
    /// With less space, the node fills at most its first segment.
    pub min_bytes: u64,
    /// The bytes that `retention.bytes` retains across the node's partitions. `None` if there is no size limit, in
    /// which case the logs grow until something else truncates them.
    pub retained_bytes: Option<u64>,
    /// The size of a segment, in bytes.
    segment_bytes: u64,
}

impl SpaceRequirement {
    /// Returns the space that all shards of a node need with these settings.
    pub fn for_node(options: &Options) -> SpaceRequirement {
        let shards = u64::from(options.shards.max(1));
        let single_shard = SpaceRequirement::for_shard(&Options { shards: 1, ..options.clone() });
        SpaceRequirement {
            min_bytes: single_shard.min_bytes * shards,
            segment_bytes: single_shard.segment_bytes * shards,
            retained_bytes: single_shard.retained_bytes,
        }
    }

    /// Returns the space that one shard needs with these settings.
    pub fn for_shard(options: &Options) -> SpaceRequirement {
        let min_bytes = tidelog_wal::Options::disk_bytes_min(options.wal.segment_size);
        let retained_bytes =
            options.retention_bytes.map(|bytes| bytes.saturating_mul(replicas_per_shard(options)));
        SpaceRequirement { min_bytes, retained_bytes, segment_bytes: options.wal.segment_size }
    }

    /// Returns the bytes needed in operation: the prepared segments, the retained bytes plus a quarter, and one segment
    /// that a restart leaves partly filled. Entries retained for followers are not counted, because they can be
    /// dropped.
    pub fn bytes(&self) -> u64 {
        let Some(retained) = self.retained_bytes else { return self.min_bytes };
        [self.segment_bytes, retained, retained / 4].into_iter().fold(self.min_bytes, u64::saturating_add)
    }

    /// Returns a message if the free `space` plus the `wal_file_bytes` that the WAL already occupies is too small.
    pub fn describe_shortfall(&self, space: Space, wal_file_bytes: u64) -> Option<String> {
        let available_bytes = space.free_bytes.saturating_add(wal_file_bytes);
        if available_bytes < self.min_bytes {
            return Some(format!(
                "too small: the WAL needs at least {} for its segments, but the disk has only {}. Use a larger disk, \
                 or a smaller wal.segment_size",
                format_size(self.min_bytes),
                format_rounded_size(available_bytes)
            ));
        }
        (available_bytes < self.bytes()).then(|| {
            format!(
                "too small for the configured retention: it needs {}, but the disk has only {}. Use a larger disk, or \
                 a smaller retention.bytes",
                format_rounded_size(self.bytes()),
                format_rounded_size(available_bytes)
            )
        })
    }

    /// Returns a one-line comparison of the required space with the available space.
    pub fn summary(&self, space: Space) -> String {
        let retained = match self.retained_bytes {
            Some(retained) => {
                format!(
                    "{} including retention.bytes ({})",
                    format_rounded_size(self.bytes()),
                    format_rounded_size(retained)
                )
            }
            None => format!("{} plus the retained records", format_size(self.min_bytes)),
        };
        format!(
            "{} of {} free, needed: {retained}",
            format_rounded_size(space.free_bytes),
            format_rounded_size(space.total_bytes)
        )
    }
}

/// Returns this shard's even share of the replicas of the log `default`.
fn replicas_per_shard(options: &Options) -> u64 {
    let shards = options.nodes.len().max(options.replicas) as u64 * u64::from(options.shards.max(1));
    (options.partitions * options.replicas as u64).div_ceil(shards)
}

/// Formats a byte count for a message, rounded down to a whole unit.
pub fn format_rounded_size(bytes: u64) -> String {
    const MIB: u64 = 1 << 20;
    match bytes {
        0..MIB => format_size(bytes / 1024 * 1024),
        _ if bytes < 10_240 * MIB => format!("{} MiB", bytes / MIB),
        _ => format!("{} GiB", bytes / (1024 * MIB)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn requirement(retention_bytes: u64) -> SpaceRequirement {
        let mut config = Config::single("/nowhere");
        config.wal.segment_size = 16 << 20;
        config.retention.bytes = retention_bytes;
        config.cluster.partitions = 4;
        SpaceRequirement::for_shard(&Options::from(&config))
    }

    #[test]
    fn reports_disk_too_small_for_segments_or_retention() {
        let free = |mib: u64| Space { free_bytes: mib << 20, total_bytes: 4 << 30 };
        let unbounded = requirement(0);
        assert_eq!((unbounded.min_bytes, unbounded.retained_bytes), (64 << 20, None));
        let text = unbounded.describe_shortfall(free(58), 0).expect("four segments do not fit");
        assert!(
            text.contains("64MiB") && text.contains("58 MiB") && text.contains("wal.segment_size"),
            "{text}"
        );
        assert_eq!(
            unbounded.describe_shortfall(free(20), 48 << 20),
            None,
            "space that the WAL already occupies counts as available"
        );
        let bounded = requirement(100 << 20);
        assert_eq!(bounded.retained_bytes, Some(400 << 20), "four partitions");
        // The minimum, one more segment, and the retained 400 MiB plus a quarter.
        assert_eq!(bounded.bytes(), (64 + 16 + 500) << 20);
        assert!(
            bounded.describe_shortfall(free(579), 0).is_some_and(|text| text.contains("retention.bytes"))
        );
        assert_eq!(bounded.describe_shortfall(free(580), 0), None);
        assert_eq!(
            bounded.summary(free(600)),
            "600 MiB of 4096 MiB free, needed: 580 MiB including retention.bytes (400 MiB)"
        );
    }
}
