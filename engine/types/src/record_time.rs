//! [`RecordMs`] is the highest timestamp that a Kafka consumer sees in some entries. A replica keeps it with each element
//! of its index, so that a lookup by timestamp can skip those entries without reading them.

use crate::ReplicatedMs;
use crate::ids::id;

id!(
    /// An upper bound on the timestamps of some records, in milliseconds since 1970. It is 0 if none is positive.
    ///
    /// A Kafka producer chooses the timestamps of its records, so unlike [`ReplicatedMs`] they have no order. A native
    /// record has the timestamp of its entry.
    RecordMs(u64)
);

/// The flag in a Kafka batch's attributes that gives all its records the time of their append.
const APPEND_TIME: u8 = 8;

impl RecordMs {
    /// The bound that holds for any records, and lets no lookup skip them.
    pub const UNKNOWN: RecordMs = RecordMs(u64::MAX);

    /// Returns the bound for a batch in the format [`KAFKA`](crate::BatchHead::KAFKA), from the batch's header.
    pub fn of_kafka_batch(batch: &[u8], appended_at: ReplicatedMs) -> RecordMs {
        let timestamp_at = |position| Some(i64::from_be_bytes(*batch.get(position..)?.first_chunk()?));
        match timestamp_at(6).zip(timestamp_at(14)) {
            Some(_) if batch.get(1).is_some_and(|flags| flags & APPEND_TIME != 0) => RecordMs(appended_at.0),
            Some((base_ms, max_ms)) if max_ms > 0 || base_ms <= max_ms => {
                RecordMs(max_ms.try_into().unwrap_or(0))
            }
            // Some producers leave the maximum unset, and version 0.3 stored their batches unchanged.
            _ => RecordMs::UNKNOWN,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_of_kafka_batch_is_its_maximum_unless_that_is_unset() {
        let bound = |attributes: u8, base_ms: i64, max_ms: i64| {
            let batch =
                [&[0, attributes, 0, 0, 0, 0][..], &base_ms.to_be_bytes(), &max_ms.to_be_bytes()].concat();
            RecordMs::of_kafka_batch(&batch, ReplicatedMs(77))
        };
        assert_eq!(bound(0, 10, 30), RecordMs(30));
        assert_eq!(bound(0, 50, 30), RecordMs(30), "the deltas of all records may be negative");
        assert_eq!(bound(APPEND_TIME, 10, 30), RecordMs(77));
        assert_eq!(bound(0, -1, -1), RecordMs(0));
        assert_eq!(bound(0, 10, -1), RecordMs::UNKNOWN);
        assert_eq!(RecordMs::of_kafka_batch(&[0; 21], ReplicatedMs(77)), RecordMs::UNKNOWN);
    }
}
