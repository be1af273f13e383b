//! The clients' own record of every request and its outcome (the ledger), and its comparison with the replicas.
//!
//! The check does not rely on anything that a node reports about itself. It uses only the records that the clients
//! sent, the responses and their times, and the records that each replica returns.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// The magic bytes at the start of every payload that the load generator creates.
const MAGIC: &[u8; 8] = b"tidedemo";
/// The size of the shortest payload, which holds only the magic bytes, the request number and the length.
pub(crate) const PAYLOAD_BYTES_MIN: usize = 24;

/// Builds the payload of request `number`: the magic bytes, the number and the length, followed by pseudo-random bytes
/// seeded with the number.
pub(crate) fn payload(number: u64, size_bytes: usize) -> Vec<u8> {
    let size_bytes = size_bytes.max(PAYLOAD_BYTES_MIN);
    let mut out = Vec::with_capacity(size_bytes + 8);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(&(size_bytes as u64).to_le_bytes());
    let mut random = SplitMix64::seed_from_u64(number);
    while out.len() < size_bytes {
        out.extend_from_slice(&random.next_u64().to_le_bytes());
    }
    out.truncate(size_bytes);
    out
}

/// Returns the request number in a payload, or `None` if the payload is corrupt or was not created by the load
/// generator.
pub(crate) fn request_number(bytes: &[u8]) -> Option<u64> {
    // The number follows the 8 magic bytes.
    let number = u64::from_le_bytes(*bytes.get(8..16)?.first_chunk()?);
    (bytes.starts_with(MAGIC) && payload(number, bytes.len()) == bytes).then_some(number)
}

/// The outcome of a request, as the client saw it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// The record was acknowledged at this offset of its partition. `acked_at` is the time since the start of the load.
    Acked { offset: u64, acked_at: Duration },
    /// The record may be in the log, at most once.
    Unknown,
    /// The record must not be in the log.
    Rejected,
}

/// One request in the ledger.
#[derive(Clone, Copy, Debug)]
struct Entry {
    partition: u64,
    /// The time since the start of the load.
    sent_at: Duration,
    outcome: Outcome,
}

/// The outcomes of all requests, as the clients saw them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger {
    /// The requests by their numbers, which count up in the order of sending.
    requests: BTreeMap<u64, Entry>,
}

/// The differences between one replica's copy and the ledger.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub(crate) struct Findings {
    /// The number of records read.
    pub(crate) records: u64,
    /// Acknowledged records that are absent.
    pub(crate) missing: u64,
    /// Records at a different offset than the acknowledged one, and corrupt or foreign records.
    pub(crate) changed: u64,
    /// Duplicates: requests that appear at more than one offset.
    pub(crate) duplicated: u64,
    /// Records that follow a record that was sent later, and offsets that are not consecutive.
    pub(crate) out_of_order: u64,
    /// Rejected records that are nevertheless in the log.
    pub(crate) rejected_but_present: u64,
    /// Records with an unknown outcome that are in the log, which is allowed.
    pub(crate) unknown_and_present: u64,
}

impl Findings {
    /// Whether the copy matches the ledger.
    pub(crate) fn is_ok(&self) -> bool {
        self.missing + self.changed + self.duplicated + self.out_of_order + self.rejected_but_present == 0
    }

    pub(crate) fn add(&mut self, other: &Findings) {
        self.records += other.records;
        self.missing += other.missing;
        self.changed += other.changed;
        self.duplicated += other.duplicated;
        self.out_of_order += other.out_of_order;
        self.rejected_but_present += other.rejected_but_present;
        self.unknown_and_present += other.unknown_and_present;
    }
}

impl Ledger {
    /// Records the outcome of a request.
    pub(crate) fn record(&mut self, number: u64, partition: u64, sent_at: Duration, outcome: Outcome) {
        let previous = self.requests.insert(number, Entry { partition, sent_at, outcome });
        assert!(previous.is_none(), "the outcome of request {number} was recorded twice");
    }

    /// Counts the requests whose outcome satisfies `predicate`.
    pub(crate) fn count(&self, predicate: impl Fn(&Outcome) -> bool) -> u64 {
        self.requests.values().filter(|entry| predicate(&entry.outcome)).count() as u64
    }

    pub(crate) fn acked(&self) -> u64 {
        self.count(|outcome| matches!(outcome, Outcome::Acked { .. }))
    }

    /// The offset after the last acknowledged record of a partition.
    pub(crate) fn acked_end(&self, partition: u64) -> u64 {
        let ends =
            self.requests.values().filter(|entry| entry.partition == partition).filter_map(
                |entry| match entry.outcome {
                    Outcome::Acked { offset, .. } => Some(offset + 1),
                    _ => None,
                },
            );
        ends.max().unwrap_or(0)
    }

    /// Returns the number of requests sent outside `from..to`, and how many of them were acknowledged.
    pub(crate) fn count_outside(&self, from: Duration, to: Duration) -> (u64, u64) {
        let requests = self.requests.values().filter(|entry| entry.sent_at < from || entry.sent_at >= to);
        requests.fold((0, 0), |(total, acked), entry| {
            (total + 1, acked + u64::from(matches!(entry.outcome, Outcome::Acked { .. })))
        })
    }

    /// Returns the latency of each request that was sent to one of `partitions` during `period`, or `None` for a
    /// request that was not acknowledged.
    pub(crate) fn latencies(&self, partitions: &[u64], period: &Range<Duration>) -> Vec<Option<Duration>> {
        let is_selected =
            |entry: &&Entry| partitions.contains(&entry.partition) && period.contains(&entry.sent_at);
        let latency = |entry: &Entry| match entry.outcome {
            Outcome::Acked { acked_at, .. } => Some(acked_at.saturating_sub(entry.sent_at)),
            Outcome::Unknown | Outcome::Rejected => None,
        };
        self.requests.values().filter(is_selected).map(latency).collect()
    }

    /// Returns the earliest acknowledgement time among a partition's requests that were sent at or after `from`.
    pub(crate) fn first_ack_after(&self, partition: u64, from: Duration) -> Option<Duration> {
        let later_requests =
            self.requests.values().filter(|entry| entry.partition == partition && entry.sent_at >= from);
        later_requests
            .filter_map(|entry| {
                if let Outcome::Acked { acked_at, .. } = entry.outcome { Some(acked_at) } else { None }
            })
            .min()
    }

    /// Compares the records of one partition on one replica with the ledger. `log` yields, in log order, each
    /// record's offset and, if it is intact, its request number ([`request_number`]).
    pub(crate) fn compare(&self, partition: u64, log: impl Iterator<Item = (u64, Option<u64>)>) -> Findings {
        let mut findings = Findings::default();
        let mut offsets_by_number: BTreeMap<u64, u64> = BTreeMap::new();
        // A writer appends records in the order in which they were sent, so request numbers must increase.
        let mut expected_offset = 0;
        let mut highest_number = 0;
        for (offset, number) in log {
            findings.records += 1;
            findings.out_of_order += u64::from(offset != expected_offset);
            expected_offset = offset + 1;
            let request = number.and_then(|number| Some((number, self.requests.get(&number)?)));
            // The record is corrupt, was never sent, or was sent to another partition.
            let Some((number, entry)) = request.filter(|(_, entry)| entry.partition == partition) else {
                findings.changed += 1;
                continue;
            };
            findings.duplicated += u64::from(offsets_by_number.insert(number, offset).is_some());
            match entry.outcome {
                Outcome::Acked { .. } => {}
                Outcome::Unknown => findings.unknown_and_present += 1,
                Outcome::Rejected => findings.rejected_but_present += 1,
            }
            findings.out_of_order += u64::from(number < highest_number);
            highest_number = highest_number.max(number);
        }
        for (number, entry) in &self.requests {
            if let (Outcome::Acked { offset, .. }, true) = (entry.outcome, entry.partition == partition) {
                match offsets_by_number.get(number) {
                    None => findings.missing += 1,
                    Some(actual_offset) if *actual_offset != offset => findings.changed += 1,
                    Some(_) => {}
                }
            }
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    /// A ledger with the requests 1..=4 of partition 0: acknowledged at offset 0, acknowledged at offset 1, unknown,
    /// and rejected.
    fn ledger() -> Ledger {
        let mut ledger = Ledger::default();
        ledger.record(1, 0, ms(10), Outcome::Acked { offset: 0, acked_at: ms(20) });
        ledger.record(2, 0, ms(30), Outcome::Acked { offset: 1, acked_at: ms(40) });
        ledger.record(3, 0, ms(35), Outcome::Unknown);
        ledger.record(4, 0, ms(36), Outcome::Rejected);
        ledger
    }

    /// Builds a replica's log from pairs of an offset and a request number.
    fn log(records: &[(u64, u64)]) -> impl Iterator<Item = (u64, Option<u64>)> {
        records.iter().map(|(offset, number)| (*offset, request_number(&payload(*number, 100))))
    }

    #[test]
    fn matching_copy_has_no_findings() {
        let without_unknown = ledger().compare(0, log(&[(0, 1), (1, 2)]));
        assert!(without_unknown.is_ok() && without_unknown.records == 2, "{without_unknown:?}");
        let with_unknown = ledger().compare(0, log(&[(0, 1), (1, 2), (2, 3)]));
        assert!(with_unknown.is_ok() && with_unknown.unknown_and_present == 1, "{with_unknown:?}");
    }

    #[test]
    fn compare_reports_each_kind_of_difference() {
        let ledger = ledger();
        // Each log is a list of (offset, request number).
        assert_eq!(ledger.compare(0, log(&[(0, 1)])).missing, 1);
        assert_eq!(ledger.compare(0, log(&[(0, 1), (1, 2), (2, 2)])).duplicated, 1);
        assert_eq!(ledger.compare(0, log(&[(0, 1), (1, 2), (3, 4)])).rejected_but_present, 1);
        assert_eq!(ledger.compare(0, log(&[(0, 1), (1, 2), (3, 9)])).changed, 1, "no client sent request 9");
        assert_eq!(
            ledger.compare(0, log(&[(0, 1), (2, 2)])).changed,
            1,
            "request 2 is not at its acknowledged offset"
        );
        assert_eq!(
            ledger.compare(0, log(&[(0, 2), (1, 1)])).out_of_order,
            1,
            "request 2 precedes request 1, although it was sent later"
        );
        assert_eq!(ledger.compare(0, log(&[(0, 1), (1, 2), (3, 3)])).out_of_order, 1, "offset 2 is missing");
        let mut corrupt_payload = payload(0, 100);
        corrupt_payload[60] ^= 1;
        let corrupt_log = [(0, Some(1)), (1, request_number(&corrupt_payload))].into_iter();
        assert_eq!(ledger.compare(0, corrupt_log).changed, 1);
    }
}
