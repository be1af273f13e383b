//! The clients' own list of acknowledged records, and its comparison with the replicas.
//!
//! The verdict does not rely on anything that a node says about itself. It uses what the clients sent, the
//! answers with their times, and the records that each replica returns.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;

/// Magic at the start of every payload that the load makes.
const MAGIC: &[u8; 8] = b"tidedemo";
/// Shortest payload that identifies itself.
pub(crate) const PAYLOAD_BYTES_MIN: usize = 24;

/// The payload of request `number`: its number and length, then bytes that follow from them.
pub(crate) fn payload(number: u64, bytes: usize) -> Vec<u8> {
    let bytes = bytes.max(PAYLOAD_BYTES_MIN);
    let mut out = Vec::with_capacity(bytes + 8);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(&(bytes as u64).to_le_bytes());
    let mut random = SplitMix64::seed_from_u64(number);
    while out.len() < bytes {
        out.extend_from_slice(&random.next_u64().to_le_bytes());
    }
    out.truncate(bytes);
    out
}

/// Returns the number of the request that made this payload, or `None` if it is corrupt or foreign.
pub(crate) fn number_of(bytes: &[u8]) -> Option<u64> {
    let number = u64::from_le_bytes(*bytes.get(8..16)?.first_chunk()?);
    (bytes.starts_with(MAGIC) && payload(number, bytes.len()) == bytes).then_some(number)
}

/// How a request ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// Acknowledged at this offset of its partition.
    Acked { offset: u64, at: Duration },
    /// The record may be in the log, at most once.
    Unknown,
    /// The record must not be in the log.
    Refused,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    partition: u64,
    sent: Duration,
    outcome: Outcome,
}

/// The outcomes of all requests, as the clients saw them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger {
    requests: BTreeMap<u64, Entry>,
}

/// The differences between one replica's copy and the ledger.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub(crate) struct Findings {
    /// Records read.
    pub(crate) records: u64,
    /// Acknowledged records that are absent.
    pub(crate) missing: u64,
    /// Records at another offset than acknowledged, and corrupt or foreign records.
    pub(crate) changed: u64,
    /// Duplicates: requests that appear at more than one offset.
    pub(crate) doubled: u64,
    /// Records that follow one that was sent later, and offsets that do not follow the one before.
    pub(crate) out_of_order: u64,
    /// Refused records that are in the log.
    pub(crate) refused_but_present: u64,
    /// Records with an unknown outcome that are in the log, which is allowed.
    pub(crate) unknown_and_present: u64,
}

impl Findings {
    /// Whether nothing is wrong.
    pub(crate) fn is_good(&self) -> bool {
        self.missing + self.changed + self.doubled + self.out_of_order + self.refused_but_present == 0
    }

    pub(crate) fn add(&mut self, other: &Findings) {
        self.records += other.records;
        self.missing += other.missing;
        self.changed += other.changed;
        self.doubled += other.doubled;
        self.out_of_order += other.out_of_order;
        self.refused_but_present += other.refused_but_present;
        self.unknown_and_present += other.unknown_and_present;
    }
}

impl Ledger {
    /// Records the outcome of a request.
    pub(crate) fn record(&mut self, number: u64, partition: u64, sent: Duration, outcome: Outcome) {
        let before = self.requests.insert(number, Entry { partition, sent, outcome });
        assert!(before.is_none(), "each request ends once");
    }

    pub(crate) fn count(&self, which: impl Fn(&Outcome) -> bool) -> u64 {
        self.requests.values().filter(|e| which(&e.outcome)).count() as u64
    }

    pub(crate) fn acked(&self) -> u64 {
        self.count(|o| matches!(o, Outcome::Acked { .. }))
    }

    /// The offset after the last acknowledged record of a partition.
    pub(crate) fn acked_end(&self, partition: u64) -> u64 {
        let ends =
            self.requests.values().filter(|e| e.partition == partition).filter_map(|e| match e.outcome {
                Outcome::Acked { offset, .. } => Some(offset + 1),
                _ => None,
            });
        ends.max().unwrap_or(0)
    }

    /// Returns the number of requests sent outside `from..to`, and how many of them were acknowledged.
    pub(crate) fn outside(&self, from: Duration, to: Duration) -> (u64, u64) {
        let outside = self.requests.values().filter(|e| e.sent < from || e.sent >= to);
        outside.fold((0, 0), |(all, acked), e| {
            (all + 1, acked + u64::from(matches!(e.outcome, Outcome::Acked { .. })))
        })
    }

    /// When the first request of a partition sent at `from` or later was acknowledged.
    pub(crate) fn first_ack_after(&self, partition: u64, from: Duration) -> Option<Duration> {
        let later = self.requests.values().filter(|e| e.partition == partition && e.sent >= from);
        later.filter_map(|e| if let Outcome::Acked { at, .. } = e.outcome { Some(at) } else { None }).min()
    }

    /// Compares the records of one partition on one replica with the ledger. `log` yields, in log order, each
    /// record's offset and, if it is intact, its request number ([`number_of`]).
    pub(crate) fn compare(&self, partition: u64, log: impl Iterator<Item = (u64, Option<u64>)>) -> Findings {
        let mut findings = Findings::default();
        let mut found: BTreeMap<u64, u64> = BTreeMap::new();
        // A writer appends in the order of sending, which is that of the numbers.
        let (mut next, mut highest) = (0, 0);
        for (offset, number) in log {
            findings.records += 1;
            findings.out_of_order += u64::from(offset != next);
            next = offset + 1;
            let known = number.and_then(|n| Some((n, self.requests.get(&n)?)));
            let Some((number, entry)) = known.filter(|(_, e)| e.partition == partition) else {
                findings.changed += 1;
                continue;
            };
            findings.doubled += u64::from(found.insert(number, offset).is_some());
            match entry.outcome {
                Outcome::Acked { .. } => {}
                Outcome::Unknown => findings.unknown_and_present += 1,
                Outcome::Refused => findings.refused_but_present += 1,
            }
            findings.out_of_order += u64::from(number < highest);
            highest = highest.max(number);
        }
        for (number, entry) in &self.requests {
            if let (Outcome::Acked { offset, .. }, true) = (entry.outcome, entry.partition == partition) {
                match found.get(number) {
                    None => findings.missing += 1,
                    Some(at) if *at != offset => findings.changed += 1,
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

    /// Requests 1..=4 of partition 0: acked at 0, acked at 1, unknown, refused.
    fn ledger() -> Ledger {
        let mut ledger = Ledger::default();
        ledger.record(1, 0, ms(10), Outcome::Acked { offset: 0, at: ms(20) });
        ledger.record(2, 0, ms(30), Outcome::Acked { offset: 1, at: ms(40) });
        ledger.record(3, 0, ms(35), Outcome::Unknown);
        ledger.record(4, 0, ms(36), Outcome::Refused);
        ledger
    }

    fn log(of: &[(u64, u64)]) -> impl Iterator<Item = (u64, Option<u64>)> {
        of.iter().map(|(offset, number)| (*offset, number_of(&payload(*number, 100))))
    }

    #[test]
    fn a_good_copy() {
        let without = ledger().compare(0, log(&[(0, 1), (1, 2)]));
        assert!(without.is_good() && without.records == 2, "{without:?}");
        let with = ledger().compare(0, log(&[(0, 1), (1, 2), (2, 3)]));
        assert!(with.is_good() && with.unknown_and_present == 1, "{with:?}");
    }

    #[test]
    fn each_wrong_is_named() {
        let l = ledger();
        assert_eq!(l.compare(0, log(&[(0, 1)])).missing, 1);
        assert_eq!(l.compare(0, log(&[(0, 1), (1, 2), (2, 2)])).doubled, 1);
        assert_eq!(l.compare(0, log(&[(0, 1), (1, 2), (3, 4)])).refused_but_present, 1);
        assert_eq!(l.compare(0, log(&[(0, 1), (1, 2), (3, 9)])).changed, 1, "nobody's");
        assert_eq!(l.compare(0, log(&[(0, 1), (2, 2)])).changed, 1, "another offset than acknowledged");
        assert_eq!(
            l.compare(0, log(&[(0, 2), (1, 1)])).out_of_order,
            1,
            "2 was sent after 1 was acknowledged"
        );
        assert_eq!(l.compare(0, log(&[(0, 1), (1, 2), (3, 3)])).out_of_order, 1, "a gap in the offsets");
        let mut torn = payload(0, 100);
        torn[60] ^= 1;
        let torn = [(0, Some(1)), (1, number_of(&torn))].into_iter();
        assert_eq!(l.compare(0, torn).changed, 1);
    }
}
