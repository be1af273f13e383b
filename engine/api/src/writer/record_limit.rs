//! [`RecordLimit`]: how many records a writer puts into one entry, and into all entries in flight.
//!
//! Without a state machine, only the bytes of the records matter. With one, an entry is acknowledged when all its
//! records have been applied, and the response carries all their results. The writer knows neither cost in advance, so
//! it starts with one send in each entry and learns from the acknowledgements, like TCP's slow start.

use std::time::Duration;
use tidelog_protocol::{NoResultReason, RecordResults};

/// The result bytes that the entries in flight are expected to return. A node has limited memory for results that it
/// has not sent yet.
const RESULT_BYTES_IN_FLIGHT: usize = 128 << 10;
/// The result bytes that one entry is expected to return, so that several entries can be in flight.
const RESULT_BYTES_PER_ENTRY: usize = RESULT_BYTES_IN_FLIGHT / 4;
/// Entries shrink if their size delays an acknowledgement by this much. That keeps each call of the state machine
/// short, which matters most if it runs on the shard's thread.
const ADDED_LATENCY_MAX: Duration = Duration::from_millis(100);

/// A writer's estimate of the cost of a record.
#[derive(Debug)]
pub(super) struct RecordLimit {
    /// The number of records that the state machine is expected to apply in good time.
    timely_records: u32,
    /// The latency that is not due to the size of entries: the lowest since an entry had only one record.
    base_latency: Duration,
    /// The largest recent mean size of an entry's results. It decays by 1/64 with each entry that has smaller ones.
    result_bytes: usize,
}

impl RecordLimit {
    pub(super) const fn new() -> RecordLimit {
        RecordLimit { timely_records: 1, base_latency: Duration::MAX, result_bytes: 0 }
    }

    /// The maximum number of records in the next entry, unless its first send has more.
    pub(super) fn per_entry(&self) -> u32 {
        let fitting_records = RESULT_BYTES_PER_ENTRY.checked_div(self.result_bytes).unwrap_or(usize::MAX);
        self.timely_records.min(u32::try_from(fitting_records).unwrap_or(u32::MAX)).max(1)
    }

    /// Whether another entry may be sent while this many records are in flight.
    pub(super) fn allows_entry(&self, records_in_flight: usize) -> bool {
        records_in_flight * self.result_bytes < RESULT_BYTES_IN_FLIGHT
    }

    /// Learns from an entry of `records` records that was acknowledged `latency` after it was sent.
    pub(super) fn record_acknowledgement(
        &mut self,
        records: u32,
        results: &RecordResults,
        latency: Duration,
    ) {
        match results.encoded() {
            Err(NoResultReason::NoStateMachine) => {
                *self = RecordLimit { timely_records: u32::MAX, ..RecordLimit::new() }
            }
            // The results may have grown too large for an entry, and only smaller entries can reveal their size.
            Err(NoResultReason::NoMemory | NoResultReason::Evicted) => self.timely_records = 1,
            Err(_) => {}
            Ok(encoded) => {
                // A state machine may have been added to the partition.
                let timely_records = if self.result_bytes == 0 { 1 } else { self.timely_records };
                self.base_latency = if records == 1 { latency } else { self.base_latency.min(latency) };
                self.timely_records = match latency - self.base_latency < ADDED_LATENCY_MAX {
                    true => timely_records.max(2 * records),
                    false => timely_records.min(records / 2),
                };
                let decayed_bytes = self.result_bytes - self.result_bytes.div_ceil(64);
                self.result_bytes = encoded.len().div_ceil(records as usize).max(decayed_bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Acknowledges ten full entries, and returns the limit that follows.
    fn settle(limit: &mut RecordLimit, result_bytes: usize, time_per_record: Duration) -> u32 {
        let result = vec![0; result_bytes];
        for _ in 0..10 {
            let records = limit.per_entry();
            let results = (0..records).map(|_| Ok(&result[..])).collect();
            limit.record_acknowledgement(records, &results, records * time_per_record);
        }
        limit.per_entry()
    }

    #[test]
    fn entries_double_until_results_or_time_limit_them() {
        let limit = &mut RecordLimit::new();
        assert_eq!(settle(limit, 8, Duration::ZERO), 1024);
        // Each result takes 1 KiB with its length.
        assert_eq!(settle(limit, 1022, Duration::ZERO), 32);
        assert!((8..=16).contains(&settle(limit, 8, Duration::from_millis(10))));
    }

    #[test]
    fn latency_that_single_records_have_too_does_not_keep_entries_small() {
        let mut limit = RecordLimit::new();
        settle(&mut limit, 8, Duration::ZERO);
        for _ in 0..20 {
            let records = limit.per_entry();
            let results = (0..records).map(|_| Ok(&[][..])).collect();
            limit.record_acknowledgement(records, &results, Duration::from_secs(1));
        }
        assert_eq!(limit.per_entry(), 1024, "ten entries halve the limit, and the other ten double it");
    }

    #[test]
    fn entries_start_small_again_after_their_results_did_not_fit() {
        let limit = &mut RecordLimit::new();
        let records = settle(limit, 8, Duration::ZERO);
        limit.record_acknowledgement(
            records,
            &RecordResults::missing(NoResultReason::NoMemory),
            Duration::ZERO,
        );
        assert_eq!(limit.per_entry(), 1);
        assert_eq!(settle(limit, 8190, Duration::ZERO), 4);
    }

    #[test]
    fn partition_without_state_machine_has_no_limit() {
        let mut limit = RecordLimit::new();
        limit.record_acknowledgement(
            1,
            &RecordResults::missing(NoResultReason::NoStateMachine),
            Duration::MAX,
        );
        assert!(limit.per_entry() == u32::MAX && limit.allows_entry(1 << 30));
    }
}
