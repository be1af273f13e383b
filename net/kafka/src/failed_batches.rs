//! [`FailedBatches`] keeps the batches of an idempotent producer in order across retries. All connections share it,
//! because a producer may resend a batch on a new connection.

use crate::wire::Code;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_types::{Monotonic, SessionKey};

const FAILURE_RETENTION: Duration = Duration::from_secs(60);
const FAILURES_MAX: usize = 1 << 16;

/// For each producer and partition, the earliest batch that recently failed on this node with a retriable error, and so
/// will be resent.
///
/// A new session accepts any sequence number for its first batch. If it accepted a later batch now, the failed batch
/// could never be appended (KAFKA-15591).
///
/// The key is the partition's hash and the producer's session key. The value is the failed batch's first sequence
/// number and the time at which the failure is forgotten.
#[derive(Default)]
pub(crate) struct FailedBatches(BTreeMap<(u64, SessionKey), (u32, Monotonic)>);

impl FailedBatches {
    /// Whether an earlier batch of this producer has failed and is still expected to be resent.
    pub(crate) fn has_earlier_failure(
        &self,
        partition_hash: u64,
        (key, sequence): (SessionKey, u32),
        now: Monotonic,
    ) -> bool {
        // Sequence numbers have 31 bits and wrap around. The shift makes the top bit of their difference the sign bit.
        self.0.get(&(partition_hash, key)).is_some_and(|(failed_sequence, expires_at)| {
            now < *expires_at && (sequence.wrapping_sub(*failed_sequence) << 1).cast_signed() > 0
        })
    }

    /// Records the outcome of a batch. A success clears the producer's failure. A retriable error is remembered, unless
    /// an earlier batch has already failed.
    pub(crate) fn record_outcome(
        &mut self,
        partition_hash: u64,
        producer_sequence @ (key, sequence): (SessionKey, u32),
        code: Code,
        now: Monotonic,
    ) {
        if code == Code::NONE || !self.has_earlier_failure(partition_hash, producer_sequence, now) {
            self.0.remove(&(partition_hash, key));
            if code.is_retriable() {
                self.0.insert((partition_hash, key), (sequence, now.after(FAILURE_RETENTION)));
            }
        }
        // Bound the memory by forgetting the older half of the failures.
        if self.0.len() > FAILURES_MAX {
            let mut expiry_times = Vec::from_iter(self.0.values().map(|(_, expires_at)| *expires_at));
            let median_expiry = *expiry_times.select_nth_unstable(FAILURES_MAX / 2).1;
            self.0.retain(|_, (_, expires_at)| *expires_at > median_expiry);
        }
    }
}

/// Identifies a partition by a hash of its topic name and index, because the node may not know its ID yet. A collision
/// only delays a producer's first batch.
pub(crate) fn hash_partition(topic: &str, index: i32) -> u64 {
    u64::from(tidelog_types::checksum(topic.as_bytes())) << 32 | u64::from(index.cast_unsigned())
}
