//! The records of a run by the second in which they were due. Several generators' seconds can be added up.

use crate::latency::histogram;
use crate::unacknowledged::Errors;
use base64::prelude::{BASE64_STANDARD, Engine};
use hdrhistogram::Histogram;
use hdrhistogram::serialization::{Deserializer, Serializer, V2DeflateSerializer, V2Serializer};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The longest run that counts by the second.
pub(crate) const SECONDS_MAX: u64 = 3600;
/// The most seconds of a worker that are not packed. A histogram takes 250 KiB, and a packed one a few.
const OPEN_MAX: usize = 4;

/// The outcome of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecordOutcome {
    /// It was acknowledged in the measured time.
    Acked,
    /// It was acknowledged after the measured time.
    Late,
    /// It was refused temporarily, refused for good, or its outcome is unknown. It has no latency.
    Busy,
    Refused,
    Unknown,
    /// At the end it had no answer, or was not sent. Its wait so far is its latency.
    Unanswered,
    Unsent,
}

impl RecordOutcome {
    pub(crate) fn has_latency(self) -> bool {
        !matches!(self, RecordOutcome::Busy | RecordOutcome::Refused | RecordOutcome::Unknown)
    }
}

/// The number of records of one second, by their outcomes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Counts {
    /// Records acknowledged in the measured time.
    pub records: u64,
    /// Records acknowledged after it.
    pub late: u64,
    /// Records that were not acknowledged.
    pub errors: Errors,
}

impl Counts {
    pub(crate) fn add(&mut self, other: Counts) {
        self.records = self.records.saturating_add(other.records);
        self.late = self.late.saturating_add(other.late);
        self.errors.add(&other.errors);
    }
}

/// The records that were due in one second, as a result file has them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Second {
    /// The numbers of records.
    #[serde(flatten)]
    pub counts: Counts,
    /// The latencies in nanoseconds, from the intended send times: a compressed HdrHistogram in Base64, as in `.hlog` files.
    pub histogram: String,
}

impl Second {
    /// Adds the latencies to `sum`. Returns `None` if they are damaged.
    pub(crate) fn add_latencies_to(&self, sum: &mut Histogram<u64>) -> Option<()> {
        add_packed(&BASE64_STANDARD.decode(&self.histogram).ok()?, sum)
    }
}

fn add_packed(mut bytes: &[u8], sum: &mut Histogram<u64>) -> Option<()> {
    sum.add(Deserializer::new().deserialize::<u64, _>(&mut bytes).ok()?).ok()
}

fn pack(mut serializer: impl Serializer, histogram: &Histogram<u64>) -> Vec<u8> {
    let mut bytes = Vec::new();
    serializer.serialize(histogram, &mut bytes).expect("a vector takes every write");
    bytes
}

/// Collects the seconds of a run.
#[derive(Clone, Debug, Default)]
pub struct Seconds {
    open: BTreeMap<u64, (Counts, Histogram<u64>)>,
    /// A second may have several parts: one of each worker, and more if records came very late.
    packed: Vec<(u64, Counts, Vec<u8>)>,
}

impl Seconds {
    /// Counts a record that was due in this second of the run, and that took `nanos`.
    pub(crate) fn record(&mut self, second: u64, fate: RecordOutcome, nanos: u64) {
        if self.open.len() >= OPEN_MAX && !self.open.contains_key(&second) {
            self.pack_oldest();
        }
        let (counts, latencies) = self.open.entry(second).or_insert_with(|| (Counts::default(), histogram()));
        *match fate {
            RecordOutcome::Acked => &mut counts.records,
            RecordOutcome::Late => &mut counts.late,
            RecordOutcome::Busy => &mut counts.errors.busy,
            RecordOutcome::Refused => &mut counts.errors.refused,
            RecordOutcome::Unknown => &mut counts.errors.unknown,
            RecordOutcome::Unanswered => &mut counts.errors.unanswered,
            RecordOutcome::Unsent => &mut counts.errors.unsent,
        } += 1;
        if fate.has_latency() {
            latencies.saturating_record(nanos.max(1));
        }
    }

    fn pack_oldest(&mut self) {
        let oldest = self.open.pop_first();
        self.packed.extend(oldest.map(|(at, (counts, all))| (at, counts, pack(V2Serializer::new(), &all))));
    }

    fn into_packed(mut self) -> Vec<(u64, Counts, Vec<u8>)> {
        (0..self.open.len()).for_each(|_| self.pack_oldest());
        self.packed
    }

    /// Adds the seconds of another worker.
    pub(crate) fn merge(&mut self, other: Seconds) {
        self.packed.extend(other.into_packed());
    }

    /// Returns the first `count` seconds. A closed loop may send a record just after them, which counts in the last.
    pub(crate) fn finish(self, count: u64) -> Vec<Second> {
        let mut parts = vec![Vec::new(); count.max(1) as usize];
        for (at, counts, bytes) in self.into_packed() {
            parts[at.min(count.max(1) - 1) as usize].push((counts, bytes));
        }
        let second = |parts: Vec<(Counts, Vec<u8>)>| {
            let (mut counts, mut latencies) = (Counts::default(), histogram());
            for (part, bytes) in parts {
                counts.add(part);
                add_packed(&bytes, &mut latencies).expect("this run has packed it");
            }
            Second { counts, histogram: BASE64_STANDARD.encode(pack(V2DeflateSerializer::new(), &latencies)) }
        };
        parts.into_iter().map(second).collect()
    }
}
