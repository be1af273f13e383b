//! Settings of one shard's WAL.

use crate::error::OpenError;
use crate::format::BATCHES_START;
use core::time::Duration;
use std::path::PathBuf;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES, SEGMENT_BYTES_MAX};
use tidelog_types::{Incarnation, NodeId, ShardId};

/// The newest epoch is rewritten whole if it has at most this many bytes, so that its segment is reclaimed. A start
/// that adds little then costs no segment. On a full disk the epoch may have one batch more: it has begun with the tail
/// of its predecessor, which can be too much for a pass.
pub(crate) const FOLD_BYTES_MAX: u64 = 1 << 20;
/// Maximum batches in flight at once.
pub const IN_FLIGHT_LIMIT: usize = 4;
/// The minimum of `batch_bytes_max`, which the footer and the reserve for control records need.
pub const BATCH_BYTES_MIN: usize = 64 << 10;
/// Checkpoints make up at most one part in this many of the bytes written.
pub const CHECKPOINT_SHARE: u64 = 16;
/// Maximum spare segments.
pub const SPARES_LIMIT: usize = 64;

/// Settings of one shard's WAL.
#[derive(Clone, Debug)]
pub struct Options {
    /// The directory of this shard's WAL files; created if it is not there.
    pub dir: PathBuf,
    /// This node's id. Another node's files are refused.
    pub node: NodeId,
    /// This shard's id. Another shard's files are refused.
    pub shard: ShardId,
    /// The incarnation of the data directory. Files of another incarnation are refused.
    pub store: Incarnation,
    /// The [`tidelog_types::ClusterId::tag`] that control records carry.
    pub cluster_tag: u32,
    /// Length of a new segment. Multiple of the page, at least two of the largest batches.
    pub segment_bytes: u64,
    /// Whether an opening makes short segments ([`Options::small_bytes`]) as long as the WAL has no longer one. The
    /// segments that a running WAL prepares always have the full length.
    pub starts_small: bool,
    /// The mean bytes of a batch from which a new segment's space is only reserved, instead of being filled with zeros.
    /// It reads as zeros either way.
    pub allocate_from: u64,
    /// Maximum bytes of a batch, and so of what one sync makes durable.
    pub batch_bytes_max: usize,
    /// Maximum batches in flight at once, 1 to [`IN_FLIGHT_LIMIT`]. With more than one, more of the tail is undecidable
    /// after a crash.
    pub in_flight_max: usize,
    /// The number of prepared files kept ready beyond the next segment, at least 1.
    pub spares: usize,
    /// Idle time after which a sync marker is written to prove the last batch durable.
    pub marker_after: Duration,
    /// Maximum bytes of recent batches kept in memory for readers and peers. Batches in flight are kept even above this
    /// limit.
    pub cache_bytes_max: usize,
    /// Minimum bytes of WAL between two base checkpoints. The distance is larger if a checkpoint is large
    /// ([`CHECKPOINT_SHARE`]).
    pub checkpoint_every: u64,
    /// Bytes of interleaved segments with live entries above which a pass sorts the oldest half. Above twice as many,
    /// appends wait for the pass.
    pub log_bytes_target: u64,
    /// Whether space is reclaimed as soon as that is cheap. Otherwise a pass runs only above
    /// `log_bytes_target`, and no checkpoint is written early to free a segment. That is for tests and measurements
    /// that need the WAL to stay as it is.
    pub steady: bool,
    /// Bytes per second that scrubbing reads. 0 disables scrubbing.
    pub scrub_rate: u64,
    /// Minimum time between the starts of two scrubbing passes.
    pub scrub_every: Duration,
    /// The opening raises the generation of every partition by this many [eras](tidelog_types::Generation::ERA). It is
    /// 0 unless this WAL may be an older copy of itself.
    pub skip_eras: u64,
    /// An epoch that the WAL is known to have begun, or 0 if there may be none yet. A WAL without that epoch is
    /// refused, because it has lost the epoch or was replaced by an older copy.
    pub epoch_min: u64,
}

impl Options {
    /// The defaults, for a directory.
    pub fn new(dir: impl Into<PathBuf>, node: NodeId, shard: ShardId, store: Incarnation) -> Options {
        Options {
            dir: dir.into(),
            node,
            shard,
            store,
            cluster_tag: 0,
            segment_bytes: 64 << 20,
            starts_small: false,
            allocate_from: 512 << 10,
            batch_bytes_max: BATCH_BYTES_MAX,
            in_flight_max: 1,
            spares: 2,
            marker_after: Duration::from_millis(5),
            cache_bytes_max: 32 << 20,
            checkpoint_every: 64 << 20,
            log_bytes_target: 4 << 30,
            steady: true,
            scrub_rate: 0,
            scrub_every: Duration::from_secs(24 * 3600),
            skip_eras: 0,
            epoch_min: 0,
        }
    }

    /// The length of the first segments of a WAL that starts small: the headers, and one and a half of the largest batches.
    pub const fn small_bytes(batch_bytes_max: usize) -> u64 {
        BATCHES_START + (batch_bytes_max + batch_bytes_max / 2).next_multiple_of(PAGE_BYTES) as u64
    }

    pub(crate) fn check(&self) -> Result<(), OpenError> {
        let wrong = |what: &'static str| Err(OpenError::Options { what });
        let page = PAGE_BYTES as u64;
        if !self.batch_bytes_max.is_multiple_of(PAGE_BYTES)
            || !(BATCH_BYTES_MIN..=BATCH_BYTES_MAX).contains(&self.batch_bytes_max)
        {
            return wrong("batch_bytes_max: whole pages, 64 KiB to 4 MiB");
        }
        if !self.segment_bytes.is_multiple_of(page)
            || self.segment_bytes > SEGMENT_BYTES_MAX
            || self.segment_bytes < BATCHES_START + 2 * self.batch_bytes_max as u64
        {
            return wrong("segment_bytes: whole pages, at least two of the largest batches, at most 4 GiB");
        }
        if !(1..=IN_FLIGHT_LIMIT).contains(&self.in_flight_max) {
            return wrong("in_flight_max: 1 to 4");
        }
        if !(1..=SPARES_LIMIT).contains(&self.spares) {
            return wrong("spares: 1 to 64");
        }
        if self.checkpoint_every == 0 {
            return wrong("checkpoint_every: not 0");
        }
        if self.node.0 == 0 {
            return wrong("node: not 0");
        }
        Ok(())
    }
}
