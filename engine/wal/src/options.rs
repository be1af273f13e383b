//! The configuration of one shard's WAL.

use crate::error::OpenError;
use crate::format::BATCHES_START;
use core::time::Duration;
use std::path::PathBuf;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES, SEGMENT_BYTES_MAX};
use tidelog_types::{Incarnation, NodeId, ShardId};

/// Each time a WAL is opened it begins a new WAL epoch in a new segment. If the previous epoch has at most this many
/// bytes, recovery rewrites all of it so that its segment can be reclaimed, and a restart after few writes then uses up
/// no segment. On a full disk the epoch may be one batch larger, because it began with the tail of its predecessor,
/// which can be too much for a segment rewrite.
pub(crate) const SHORT_EPOCH_BYTES_MAX: u64 = 1 << 20;
/// The upper limit for the number of batches in flight at once.
pub const IN_FLIGHT_LIMIT: usize = 4;
/// The lower limit for `batch_bytes_max`, which leaves room for the footer and the reserve for control records.
pub const BATCH_BYTES_MIN: usize = 64 << 10;
/// Checkpoints make up at most one part in this many of the bytes written.
pub const CHECKPOINT_SHARE: u64 = 16;
/// The upper limit for the number of spare segments, which are files that are prepared ahead of their use.
pub const SPARES_LIMIT: usize = 64;

/// The configuration of one shard's WAL.
#[derive(Clone, Debug)]
pub struct Options {
    /// The directory of this shard's WAL files. It is created if it does not exist.
    pub dir: PathBuf,
    /// This node's id. Another node's files are rejected.
    pub node: NodeId,
    /// This shard's id. Another shard's files are rejected.
    pub shard: ShardId,
    /// The incarnation of the data directory. Files of another incarnation are rejected.
    pub incarnation: Incarnation,
    /// The [`tidelog_types::ClusterId::tag`] that control records, such as hard state and truncations, carry.
    pub cluster_tag: u32,
    /// The length of a new segment. It must be a multiple of the page size, and hold at least two batches of the
    /// maximum size.
    pub segment_bytes: u64,
    /// Whether `segment_bytes` is only an upper limit. The WAL then starts with the
    /// [shortest segments](Options::segment_bytes_min), and adapts their length to its live data and its rate of
    /// writes.
    pub starts_small: bool,
    /// The mean batch size, in bytes, from which a new segment's space is only allocated instead of being filled with
    /// zeros. The segment reads as zeros either way.
    pub allocate_from: u64,
    /// The maximum size of a batch, and therefore of the data that one fsync makes durable.
    pub batch_bytes_max: usize,
    /// The maximum number of batches in flight at once, from 1 to [`IN_FLIGHT_LIMIT`]. With more than one, there are
    /// more batches at the tail that recovery cannot classify as torn or corrupt after a crash.
    pub in_flight_max: usize,
    /// The number of spare segments kept ready in addition to the next segment, at least 1.
    pub spares: usize,
    /// The time after which the WAL begins to delete further spares, which were segments before, if it has never used
    /// all of them up meanwhile.
    pub surplus_retained_for: Duration,
    /// The idle time after which the WAL writes a sync marker.
    pub marker_after: Duration,
    /// The maximum bytes of recent batches that are cached in memory for readers and peers. Batches in flight are
    /// retained even above this limit.
    pub cache_bytes_max: usize,
    /// The minimum bytes of WAL between two checkpoints. The distance is larger if a checkpoint is large
    /// ([`CHECKPOINT_SHARE`]).
    pub checkpoint_every: u64,
    /// The budget for segments in which the live entries of many partitions are interleaved. Above this many bytes, a
    /// segment rewrite sorts the oldest half by partition. Above twice as many, appends wait for the rewrite.
    pub interleaved_budget: u64,
    /// Whether space is reclaimed as soon as that is cheap. Otherwise a segment rewrite runs only above
    /// `interleaved_budget`, and no checkpoint is written early to free a segment. Disable this for tests and
    /// benchmarks that need the WAL to stay as it is.
    pub reclaims_eagerly: bool,
    /// Bytes per second that scrubbing reads. 0 disables scrubbing.
    pub scrub_rate: u64,
    /// Minimum time between the starts of two scrubbing passes.
    pub scrub_every: Duration,
    /// Recovery raises the generation of every partition by this many [recovery
    /// epochs](tidelog_types::Generation::PER_RECOVERY_EPOCH). The value is 0 unless this WAL may have been replaced
    /// by an older copy, in which case the skip keeps fencing tokens and session IDs from being issued twice.
    pub skip_recovery_epochs: u64,
    /// A WAL epoch that the WAL is known to have begun, or 0 if there may be none yet. A WAL without that epoch is
    /// rejected, because it has lost the epoch or was replaced by an older copy.
    pub epoch_min: u64,
}

impl Options {
    /// The default of [`Self::surplus_retained_for`].
    pub const SURPLUS_RETAINED_FOR: Duration = Duration::from_secs(120);

    /// Returns the default options for a directory.
    pub fn new(dir: impl Into<PathBuf>, node: NodeId, shard: ShardId, incarnation: Incarnation) -> Options {
        Options {
            dir: dir.into(),
            node,
            shard,
            incarnation,
            cluster_tag: 0,
            segment_bytes: 64 << 20,
            starts_small: false,
            allocate_from: 512 << 10,
            batch_bytes_max: BATCH_BYTES_MAX,
            in_flight_max: 1,
            spares: 2,
            surplus_retained_for: Options::SURPLUS_RETAINED_FOR,
            marker_after: Duration::from_millis(5),
            cache_bytes_max: 32 << 20,
            checkpoint_every: 64 << 20,
            interleaved_budget: 4 << 30,
            reclaims_eagerly: true,
            scrub_rate: 0,
            scrub_every: Duration::from_secs(24 * 3600),
            skip_recovery_epochs: 0,
            epoch_min: 0,
        }
    }

    /// The length of the shortest segments, which hold two batches of the maximum size.
    pub const fn segment_bytes_min(batch_bytes_max: usize) -> u64 {
        BATCHES_START + 2 * batch_bytes_max as u64
    }

    pub(crate) fn validate(&self) -> Result<(), OpenError> {
        let invalid = |description: &'static str| Err(OpenError::Options { description });
        let page = PAGE_BYTES as u64;
        if !self.batch_bytes_max.is_multiple_of(PAGE_BYTES)
            || !(BATCH_BYTES_MIN..=BATCH_BYTES_MAX).contains(&self.batch_bytes_max)
        {
            return invalid("batch_bytes_max must be a multiple of 4 KiB, from 64 KiB to 4 MiB");
        }
        if !self.segment_bytes.is_multiple_of(page)
            || self.segment_bytes > SEGMENT_BYTES_MAX
            || self.segment_bytes < Options::segment_bytes_min(self.batch_bytes_max)
        {
            return invalid(
                "segment_bytes must be a multiple of 4 KiB, hold at least two batches of the maximum size, \
                 and be at most 4 GiB",
            );
        }
        if !(1..=IN_FLIGHT_LIMIT).contains(&self.in_flight_max) {
            return invalid("in_flight_max must be from 1 to 4");
        }
        if !(1..=SPARES_LIMIT).contains(&self.spares) {
            return invalid("spares must be from 1 to 64");
        }
        if self.checkpoint_every == 0 {
            return invalid("checkpoint_every must be greater than 0");
        }
        if self.node.0 == 0 {
            return invalid("node must not be 0");
        }
        Ok(())
    }
}
