//! Per-second counts and latency histograms, keyed by the second in which each record was due. They allow the runs of
//! several load generators to be merged.

use crate::latency::histogram;
use crate::unacknowledged::ErrorCounts;
use base64::prelude::{BASE64_STANDARD, Engine};
use hdrhistogram::Histogram;
use hdrhistogram::serialization::{Deserializer, Serializer, V2DeflateSerializer, V2Serializer};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The maximum length, in seconds, of a run that collects per-second results.
pub(crate) const SECONDS_MAX: u64 = 3600;
/// The maximum number of seconds that a worker keeps as live histograms. A live histogram takes 250 KiB, but a
/// serialised one only a few KiB.
const LIVE_HISTOGRAMS_MAX: usize = 4;

/// The outcome of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecordOutcome {
    /// The record was acknowledged within the measurement window.
    Acked,
    /// The record was acknowledged after the measurement window.
    Late,
    /// The record was rejected temporarily. It has no latency.
    Busy,
    /// The record was rejected permanently. It has no latency.
    Rejected,
    /// The record's outcome is unknown. It has no latency.
    Unknown,
    /// The record had no response at the end of the round. Its wait so far counts as its latency.
    Unanswered,
    /// The record was still unsent at the end of the round. Its wait so far counts as its latency.
    Unsent,
}

impl RecordOutcome {
    pub(crate) fn has_latency(self) -> bool {
        !matches!(self, RecordOutcome::Busy | RecordOutcome::Rejected | RecordOutcome::Unknown)
    }
}

/// The number of records that were due in one second, by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Counts {
    /// Records acknowledged within the measurement window.
    pub records: u64,
    /// Records acknowledged after the measurement window.
    pub late: u64,
    /// Records that were not acknowledged.
    pub errors: ErrorCounts,
}

impl Counts {
    pub(crate) fn add(&mut self, other: Counts) {
        self.records = self.records.saturating_add(other.records);
        self.late = self.late.saturating_add(other.late);
        self.errors.add(&other.errors);
    }
}

/// The results for the records that were due in one second, as stored in a result file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SecondStats {
    /// The record counts.
    #[serde(flatten)]
    pub counts: Counts,
    /// The latencies in nanoseconds, from the intended send times: a compressed HdrHistogram in Base64, as in `.hlog` files.
    pub histogram: String,
}

impl SecondStats {
    /// Adds the latencies to `sum`. Returns `None` if the encoded histogram is corrupt.
    pub(crate) fn add_latencies_to(&self, sum: &mut Histogram<u64>) -> Option<()> {
        add_serialized(&BASE64_STANDARD.decode(&self.histogram).ok()?, sum)
    }
}

fn add_serialized(mut bytes: &[u8], sum: &mut Histogram<u64>) -> Option<()> {
    sum.add(Deserializer::new().deserialize::<u64, _>(&mut bytes).ok()?).ok()
}

fn serialize_histogram(mut serializer: impl Serializer, histogram: &Histogram<u64>) -> Vec<u8> {
    let mut bytes = Vec::new();
    serializer.serialize(histogram, &mut bytes).expect("writing to a vector cannot fail");
    bytes
}

/// Collects the per-second results of a run.
#[derive(Clone, Debug, Default)]
pub struct PerSecondRecorder {
    /// The seconds whose histograms can still record latencies, keyed by the second of the run.
    live_seconds: BTreeMap<u64, (Counts, Histogram<u64>)>,
    /// The other seconds, each as its number, its counts and its serialised histogram. A second can have several parts:
    /// one from each worker, and more if records completed very late.
    serialized_parts: Vec<(u64, Counts, Vec<u8>)>,
}

impl PerSecondRecorder {
    /// Counts a record that was due in the given `second` of the run and took `nanos`.
    pub(crate) fn record(&mut self, second: u64, outcome: RecordOutcome, nanos: u64) {
        if self.live_seconds.len() >= LIVE_HISTOGRAMS_MAX && !self.live_seconds.contains_key(&second) {
            self.serialize_oldest();
        }
        let (counts, latencies) =
            self.live_seconds.entry(second).or_insert_with(|| (Counts::default(), histogram()));
        *match outcome {
            RecordOutcome::Acked => &mut counts.records,
            RecordOutcome::Late => &mut counts.late,
            RecordOutcome::Busy => &mut counts.errors.busy,
            RecordOutcome::Rejected => &mut counts.errors.rejected,
            RecordOutcome::Unknown => &mut counts.errors.unknown,
            RecordOutcome::Unanswered => &mut counts.errors.unanswered,
            RecordOutcome::Unsent => &mut counts.errors.unsent,
        } += 1;
        if outcome.has_latency() {
            latencies.saturating_record(nanos.max(1));
        }
    }

    fn serialize_oldest(&mut self) {
        let oldest = self.live_seconds.pop_first();
        self.serialized_parts.extend(oldest.map(|(second, (counts, latencies))| {
            (second, counts, serialize_histogram(V2Serializer::new(), &latencies))
        }));
    }

    fn into_serialized(mut self) -> Vec<(u64, Counts, Vec<u8>)> {
        (0..self.live_seconds.len()).for_each(|_| self.serialize_oldest());
        self.serialized_parts
    }

    /// Adds the seconds of another worker.
    pub(crate) fn merge(&mut self, other: PerSecondRecorder) {
        self.serialized_parts.extend(other.into_serialized());
    }

    /// Returns the results for the first `second_count` seconds. A closed loop may send a record just after them, which
    /// is counted in the last second.
    pub(crate) fn finish(self, second_count: u64) -> Vec<SecondStats> {
        let mut parts = vec![Vec::new(); second_count.max(1) as usize];
        for (second, counts, bytes) in self.into_serialized() {
            parts[second.min(second_count.max(1) - 1) as usize].push((counts, bytes));
        }
        let combine = |parts: Vec<(Counts, Vec<u8>)>| {
            let mut counts = Counts::default();
            let mut latencies = histogram();
            for (part_counts, bytes) in parts {
                counts.add(part_counts);
                add_serialized(&bytes, &mut latencies).expect("this run serialised the histogram itself");
            }
            SecondStats {
                counts,
                histogram: BASE64_STANDARD
                    .encode(serialize_histogram(V2DeflateSerializer::new(), &latencies)),
            }
        };
        parts.into_iter().map(combine).collect()
    }
}
