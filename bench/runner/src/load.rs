//! The load generator, which runs a closed or an open loop on one thread. A run with several workers has one
//! `LoadDriver` for each worker.
//!
//! In a *closed loop*, each logical writer sends its next record when the previous one completes. In an *open loop*,
//! each record is *due* at a time that a schedule fixes in advance. The system that receives the records is the
//! [`Target`].
//!
//! - **Guarantees.** In an open loop, a slow response does not delay later records. Latency is measured from the time
//!   at which a record was due, not from the time at which an in-flight slot became free (no coordinated omission,
//!   requirement B7 in `docs/internals/requirements.md`). Records that are rejected or have an unknown outcome are
//!   counted as errors, never as acknowledged. The number of records in flight is bounded.
//! - **Not known here.** The type of the target, and whether it retains the records that it acknowledges. A reader can
//!   verify that from the payloads.

use crate::arrival::{Arrivals, Spacing};
use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::payload::{PayloadGenerator, Stamp};
use crate::seconds::{PerSecondRecorder, RecordOutcome};
use crate::unacknowledged::ErrorCounts;
use crate::usage::{Meter, Usage};
use bytes::Bytes;
use core::time::Duration;

/// The maximum number of records in flight.
pub const IN_FLIGHT_LIMIT: u32 = 1 << 20;
/// The maximum number of payload bytes in flight.
const IN_FLIGHT_BYTES_MAX: usize = 1 << 30;
/// The maximum rate of an open loop, in records per second.
pub const RATE_MAX: f64 = 1e7;
/// How long a closed loop backs off after a failed record, so that it does not flood the target with retries.
const BUSY_BACKOFF: Duration = Duration::from_millis(1);
/// How long to wait for the records that are still in flight at the end of a round.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The outcome of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The record is as durable as the target guarantees.
    Acked,
    /// The record was rejected temporarily.
    Busy,
    /// The record was rejected permanently.
    Rejected,
    /// The outcome is unknown.
    Unknown,
}

/// The result of one record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordResult {
    /// The tag that the record was submitted with.
    pub tag: u64,
    /// The record's outcome.
    pub outcome: Outcome,
}

/// A system to which the load generator sends records.
pub trait Target {
    /// Submits a record. The target may buffer it until the next [`Target::poll`].
    ///
    /// `tag` identifies the record in its result. The high 32 bits are the round, and the low 32 bits are the logical
    /// writer.
    fn submit(&mut self, tag: u64, payload: Bytes);

    /// Sends all submitted records, waits until one completes or `deadline` is reached, and appends all available
    /// results to `results`.
    ///
    /// # Errors
    /// If the target has failed, so that no further record will complete.
    fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError>;

    /// Returns the number of durable batches so far, if the target counts them.
    fn batches(&mut self) -> Option<u64> {
        None
    }

    /// Closes the target. Call it when nothing is in flight.
    ///
    /// # Errors
    /// If the target does not close cleanly.
    fn close(self: Box<Self>) -> Result<(), BenchError> {
        Ok(())
    }
}

/// The load model, which determines when records are sent.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Pace {
    /// A closed loop: each logical writer has one record in flight.
    Closed {
        /// The number of writers.
        writers: u32,
    },
    /// An open loop: records are sent on a schedule, regardless of how fast the target responds.
    Open {
        /// The average rate, in records per second.
        per_second: f64,
        /// The distribution of inter-arrival times.
        spacing: Spacing,
        /// The maximum number of records in flight. Further arrivals wait, and the wait counts towards their latency.
        in_flight_max: u32,
    },
}

impl Pace {
    /// Returns an open loop with Poisson arrivals.
    pub const fn open(per_second: f64) -> Pace {
        Pace::Open { per_second, spacing: Spacing::Poisson, in_flight_max: 1 << 16 }
    }

    /// Returns the share of this load that worker number `worker` out of `workers` generates.
    pub(crate) fn worker_share(self, worker: u32, workers: u32) -> Pace {
        match self {
            Pace::Closed { writers } => {
                Pace::Closed { writers: writers / workers + u32::from(worker < writers % workers) }
            }
            Pace::Open { per_second, spacing, in_flight_max } => {
                Pace::Open { per_second: per_second / f64::from(workers), spacing, in_flight_max }
            }
        }
    }

    /// Returns the maximum number of records in flight.
    pub fn in_flight_max(&self) -> u32 {
        match self {
            Pace::Closed { writers } => *writers,
            Pace::Open { in_flight_max, .. } => *in_flight_max,
        }
    }
}

/// The measurements of one round, or the sum of several rounds.
#[derive(Clone, Debug)]
pub struct Measurements {
    /// The number of records acknowledged within the measurement window.
    pub acked: u64,
    /// In an open loop, the number of records that were due within the measurement window. Each of them was
    /// acknowledged in time, acknowledged late, or counted as an error.
    pub due: u64,
    /// The number of due records that were acknowledged only after the measurement window.
    pub late: u64,
    /// Records that were not acknowledged.
    pub errors: ErrorCounts,
    /// Latencies.
    pub latencies: Latencies,
    /// The resources used.
    pub usage: Usage,
    /// Durable batches, if the target counts them.
    pub batches: Option<u64>,
    /// The records grouped by the second in which they were due. They are only collected if the caller sets this to
    /// `Some`.
    pub per_second: Option<PerSecondRecorder>,
    /// The CPU utilisation of the busiest worker thread, from 0 to 1.
    pub busiest_worker: f64,
}

impl Measurements {
    /// Creates empty measurements for a run that lasts about `run_duration`.
    pub fn new(run_duration: Duration) -> Measurements {
        Measurements {
            acked: 0,
            due: 0,
            late: 0,
            errors: ErrorCounts::default(),
            latencies: Latencies::new(run_duration),
            usage: Usage::default(),
            batches: None,
            per_second: None,
            busiest_worker: 0.0,
        }
    }

    /// Appends the measurements of a later round.
    pub fn append(&mut self, later: Measurements) {
        self.add_counts(&later);
        self.latencies.append(later.latencies);
        self.usage.add(&later.usage);
        self.batches = later.batches.map(|batches| batches + self.batches.unwrap_or(0));
        self.per_second = later.per_second;
    }

    /// Merges the measurements that another worker of this process took concurrently.
    pub(crate) fn merge(&mut self, concurrent: Measurements) {
        self.add_counts(&concurrent);
        self.latencies.merge(&concurrent.latencies);
        self.usage.thread_cpu += concurrent.usage.thread_cpu;
        if let (Some(seconds), Some(other_seconds)) = (&mut self.per_second, concurrent.per_second) {
            seconds.merge(other_seconds);
        }
    }

    fn add_counts(&mut self, other: &Measurements) {
        self.acked += other.acked;
        self.due += other.due;
        self.late += other.late;
        self.errors.add(&other.errors);
        self.busiest_worker = self.busiest_worker.max(other.busiest_worker);
    }

    /// Records the outcome and the latency of a record, for the measurement window that began at `start`.
    #[inline]
    fn record(&mut self, outcome: RecordOutcome, start: Moment, due: Moment, now: Moment) {
        if outcome.has_latency() {
            self.latencies.record(now, now.nanos_since(due), 1);
        }
        if let Some(seconds) = &mut self.per_second {
            seconds.record(due.since(start).as_secs(), outcome, now.nanos_since(due));
        }
    }
}

/// An in-flight slot, which tracks one record at a time. Its index is the record's logical writer.
#[derive(Clone, Copy, Debug, Default)]
struct RecordSlot {
    /// The time at which the record was due.
    due: Moment,
    /// The sequence number of this writer's latest record.
    sequence: u64,
    in_flight: bool,
}

/// Generates the load for one target, one round at a time.
#[derive(Debug)]
pub struct LoadDriver {
    pace: Pace,
    payloads: PayloadGenerator,
    /// The number of records that each acknowledged payload counts as.
    batch_records: u64,
    slots: Vec<RecordSlot>,
    free_slots: Vec<u32>,
    round: u32,
    /// Gives drivers that run concurrently different arrival schedules.
    seed: u64,
    results: Vec<RecordResult>,
    drain_timeout: Duration,
}

/// Returns the error for a payload whose length is out of bounds.
pub(crate) fn payload_size_error(bytes: usize) -> BenchError {
    BenchError::Options(format!(
        "the payload size must be {} to {} bytes, not {bytes}",
        crate::payload::STAMP_BYTES,
        tidelog_types::limits::PAYLOAD_BYTES_MAX
    ))
}

/// The phase of a round. `start` and `end` are the bounds of the measurement window. After the window, `Drain` waits
/// until `deadline` for the records that are still in flight.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    WarmUp,
    Measure { start: Moment, end: Moment },
    Drain { start: Moment, end: Moment, deadline: Moment },
}

impl LoadDriver {
    /// Creates a driver for records of `payload_bytes`.
    ///
    /// # Errors
    /// If the pace or the payload is out of its bounds.
    pub fn new(pace: Pace, payload_bytes: usize) -> Result<LoadDriver, BenchError> {
        let invalid = |message: String| Err(BenchError::Options(message));
        let in_flight = pace.in_flight_max();
        if !(1..=IN_FLIGHT_LIMIT).contains(&in_flight) {
            return invalid(format!(
                "the number of records in flight must be 1 to {IN_FLIGHT_LIMIT}, not {in_flight}"
            ));
        }
        if let Pace::Open { per_second, .. } = pace
            && !(per_second.is_finite() && (0.001..=RATE_MAX).contains(&per_second))
        {
            return invalid(format!("the rate must be 0.001 to {RATE_MAX} records/s, not {per_second}"));
        }
        let payloads =
            PayloadGenerator::new(payload_bytes).ok_or_else(|| payload_size_error(payload_bytes))?;
        let records_max = (IN_FLIGHT_BYTES_MAX / payload_bytes) as u32;
        if in_flight > records_max && matches!(pace, Pace::Closed { .. }) {
            return invalid(format!(
                "too many records in flight: at most {records_max} of {payload_bytes} bytes are allowed, not \
                 {in_flight}"
            ));
        }
        let in_flight = in_flight.min(records_max);
        Ok(LoadDriver {
            pace,
            payloads,
            batch_records: 1,
            slots: vec![RecordSlot::default(); in_flight as usize],
            free_slots: (0..in_flight).rev().collect(),
            round: 0,
            seed: 0,
            results: Vec::new(),
            drain_timeout: DRAIN_TIMEOUT,
        })
    }

    /// Sets the seed of the arrival schedule.
    #[must_use]
    pub(crate) fn with_seed(self, seed: u64) -> LoadDriver {
        LoadDriver { seed, ..self }
    }

    /// Counts each payload of a closed loop as this many records.
    #[must_use]
    pub(crate) fn with_batches_of(self, records: u32) -> LoadDriver {
        LoadDriver { batch_records: records.into(), ..self }
    }

    /// Runs one round: an unmeasured warm-up of length `warm_up`, a measurement window of length `window`, and then a
    /// wait for the records still in flight. Adds the results to `measurements`.
    ///
    /// # Errors
    /// If the target fails, or if it stops responding without having acknowledged any record.
    pub fn run_round(
        &mut self,
        target: &mut dyn Target,
        meter: &Meter,
        warm_up: Duration,
        window: Duration,
        measurements: &mut Measurements,
    ) -> Result<(), BenchError> {
        self.round = self.round.wrapping_add(1);
        let round_start = clock::now();
        let mut arrivals = match self.pace {
            Pace::Closed { .. } => None,
            Pace::Open { per_second, spacing, .. } => {
                Some(Arrivals::new(round_start, per_second, spacing, self.seed ^ u64::from(self.round)))
            }
        };
        let warm_up_end = round_start.after(warm_up);
        let mut phase = Phase::WarmUp;
        let mut usage_before = meter.sample();
        let mut batches_before = None;
        let mut backoff_until = round_start;
        let mut any_acked = false;
        loop {
            let mut now = clock::now();
            phase = match phase {
                Phase::WarmUp if now >= warm_up_end => {
                    meter.slow_batches.request_status();
                    usage_before = meter.sample();
                    batches_before = target.batches().or_else(|| meter.batches());
                    now = clock::now();
                    measurements.latencies.begin(now, clock::wall());
                    Phase::Measure { start: now, end: now.after(window) }
                }
                Phase::Measure { start, end } if now >= end => {
                    measurements.usage.add(&meter.sample().since(&usage_before));
                    meter.slow_batches.request_status();
                    measurements.latencies.end(now);
                    let batches = target.batches().or_else(|| meter.batches());
                    if let (Some(count_before), Some(count_after)) = (batches_before, batches) {
                        *measurements.batches.get_or_insert(0) += count_after.saturating_sub(count_before);
                    }
                    Phase::Drain { start, end, deadline: now.after(self.drain_timeout) }
                }
                unchanged => unchanged,
            };
            if let Phase::Drain { start, end, deadline } = phase {
                // Records that were due within the window are still sent as slots become free, and the wait counts
                // towards their latency.
                if let Some(arrivals) = &mut arrivals {
                    self.submit_due(target, Some(arrivals), now, end);
                }
                if self.in_flight() == 0 {
                    return Ok(());
                }
                if now >= deadline {
                    self.abandon_unsent(arrivals.as_mut(), start, end, now, measurements);
                    let in_flight = self.in_flight();
                    self.abandon_unanswered(start, end, now, measurements);
                    // A target that acknowledges records only after the window is slow, but not stuck.
                    if any_acked || measurements.acked > 0 {
                        return Ok(());
                    }
                    return Err(BenchError::Stuck { in_flight, seconds: self.drain_timeout.as_secs() });
                }
            } else if now >= backoff_until {
                // The limit is exclusive, so one more nanosecond includes a record that is due exactly now.
                self.submit_due(target, arrivals.as_mut(), now, now.after_nanos(1));
            }
            let deadline = self.next_wakeup(phase, warm_up_end, arrivals.as_ref(), backoff_until, now);
            target.poll(deadline, &mut self.results)?;
            let now = clock::now();
            let mut any_failed = false;
            let mut results = core::mem::take(&mut self.results);
            for result in results.drain(..) {
                any_acked |= result.outcome == Outcome::Acked;
                any_failed |= self.on_result(phase, result, now, measurements);
            }
            self.results = results;
            if any_failed && arrivals.is_none() {
                backoff_until = now.after(BUSY_BACKOFF);
            }
        }
    }

    fn in_flight(&self) -> usize {
        self.slots.len() - self.free_slots.len()
    }

    /// Sends the records that are due before `limit`, as long as slots are free.
    fn submit_due(
        &mut self,
        target: &mut dyn Target,
        mut arrivals: Option<&mut Arrivals>,
        now: Moment,
        limit: Moment,
    ) {
        while !self.free_slots.is_empty() {
            let due = match arrivals.as_mut() {
                None => now,
                Some(arrivals) => match arrivals.take_before(limit) {
                    Some(due) => due,
                    None => return,
                },
            };
            let Some(writer) = self.free_slots.pop() else { return };
            let slot = &mut self.slots[writer as usize];
            *slot = RecordSlot { due, sequence: slot.sequence + 1, in_flight: true };
            let payload = self.payloads.generate(Stamp { writer, sequence: slot.sequence });
            target.submit(u64::from(self.round) << 32 | u64::from(writer), payload);
        }
    }

    /// Returns when the driver must act even if no record completes: at the end of the phase, at the end of a backoff,
    /// or at the next arrival.
    fn next_wakeup(
        &self,
        phase: Phase,
        warm_up_end: Moment,
        arrivals: Option<&Arrivals>,
        backoff_until: Moment,
        now: Moment,
    ) -> Moment {
        let phase_end = match phase {
            Phase::WarmUp => warm_up_end,
            Phase::Measure { end, .. } => end,
            Phase::Drain { deadline, .. } => return deadline,
        };
        if self.free_slots.is_empty() {
            return phase_end;
        }
        let next_send_at =
            if backoff_until > now { backoff_until } else { arrivals.map_or(phase_end, Arrivals::next_due) };
        next_send_at.min(phase_end)
    }

    /// Handles the result of a record. Returns `true` if the record failed, in which case a closed loop backs off.
    fn on_result(
        &mut self,
        phase: Phase,
        result: RecordResult,
        now: Moment,
        measurements: &mut Measurements,
    ) -> bool {
        let writer = result.tag as u32;
        let slot = match self.slots.get_mut(writer as usize) {
            // Accept only the first response to a record, and only if the record belongs to this round.
            Some(slot) if result.tag >> 32 == u64::from(self.round) && slot.in_flight => slot,
            _ => return false,
        };
        slot.in_flight = false;
        let due = slot.due;
        self.free_slots.push(writer);
        let (start, end) = match phase {
            Phase::WarmUp => return result.outcome != Outcome::Acked,
            Phase::Measure { start, end } | Phase::Drain { start, end, .. } => (start, end),
        };
        // An open loop counts the records that were due within the window. A closed loop counts the records that
        // complete within it, and also later failures, because a timeout can be longer than the window.
        let completed_in_window = now < end;
        let is_counted = match self.pace {
            Pace::Closed { .. } => completed_in_window || result.outcome != Outcome::Acked,
            Pace::Open { .. } => {
                let is_counted = due >= start && due < end;
                measurements.due += u64::from(is_counted);
                is_counted
            }
        };
        let (outcome, error_count) = match result.outcome {
            Outcome::Acked => {
                measurements.acked += u64::from(completed_in_window) * self.batch_records;
                measurements.late += u64::from(is_counted && !completed_in_window);
                if is_counted {
                    measurements.record(
                        if completed_in_window { RecordOutcome::Acked } else { RecordOutcome::Late },
                        start,
                        due,
                        now,
                    );
                }
                return false;
            }
            Outcome::Busy => (RecordOutcome::Busy, &mut measurements.errors.busy),
            Outcome::Rejected => (RecordOutcome::Rejected, &mut measurements.errors.rejected),
            Outcome::Unknown => (RecordOutcome::Unknown, &mut measurements.errors.unknown),
        };
        if is_counted {
            *error_count += 1;
            measurements.record(outcome, start, due, now);
        }
        true
    }

    /// Counts the window's arrivals that never got a free slot, and records their wait so far as their latency.
    fn abandon_unsent(
        &mut self,
        arrivals: Option<&mut Arrivals>,
        start: Moment,
        end: Moment,
        now: Moment,
        measurements: &mut Measurements,
    ) {
        let Some(arrivals) = arrivals else { return };
        while let Some(due) = arrivals.take_before(end) {
            if due >= start {
                measurements.due += 1;
                measurements.errors.unsent += 1;
                measurements.record(RecordOutcome::Unsent, start, due, now);
            }
        }
    }

    /// Frees the slots of the records that got no response, counts these records as errors, and records their wait so
    /// far as their latency.
    fn abandon_unanswered(
        &mut self,
        start: Moment,
        end: Moment,
        now: Moment,
        measurements: &mut Measurements,
    ) {
        let is_open_loop = matches!(self.pace, Pace::Open { .. });
        for (writer, slot) in (0u32..).zip(&mut self.slots) {
            if core::mem::take(&mut slot.in_flight) {
                self.free_slots.push(writer);
                // A closed-loop writer that has been stuck since the warm-up sends no later record that would reveal
                // the stall, so count its record even though it was sent before the window.
                if !is_open_loop || (start..end).contains(&slot.due) {
                    measurements.due += u64::from(is_open_loop);
                    measurements.errors.unanswered += 1;
                    measurements.record(RecordOutcome::Unanswered, start, slot.due, now);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;
    use std::path::Path;

    /// A fake target that responds in order and remembers the records submitted to it.
    #[derive(Default)]
    struct FakeTarget {
        queue: VecDeque<u64>,
        submitted: Vec<Stamp>,
        max_in_flight: usize,
        /// Responds with this outcome to every n-th record.
        inject_every: Option<(usize, Outcome)>,
        responses_per_poll: usize,
        unresponsive: bool,
        /// The minimum duration of a poll.
        poll_delay: Duration,
    }

    impl Target for FakeTarget {
        fn submit(&mut self, tag: u64, payload: Bytes) {
            // In the payload's header, the writer and the sequence number follow a magic number of four bytes.
            let writer = u32::from_le_bytes(payload[4..8].try_into().unwrap());
            let sequence = u64::from_le_bytes(payload[8..16].try_into().unwrap());
            self.submitted.push(Stamp { writer, sequence });
            self.queue.push_back(tag);
            self.max_in_flight = self.max_in_flight.max(self.queue.len());
        }
        fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError> {
            if self.unresponsive || self.queue.is_empty() {
                std::thread::park_timeout(deadline.since(clock::now()).min(Duration::from_millis(5)));
                return Ok(());
            }
            let ready_at = clock::now().after(self.poll_delay);
            while clock::now() < ready_at {
                std::hint::spin_loop();
            }
            for tag in self.queue.drain(..self.responses_per_poll.clamp(1, self.queue.len())) {
                let outcome = match self.inject_every {
                    Some((n, outcome)) if (results.len() + self.submitted.len()).is_multiple_of(n) => outcome,
                    _ => Outcome::Acked,
                };
                results.push(RecordResult { tag, outcome });
            }
            Ok(())
        }
    }

    fn run(pace: Pace, fake: &mut FakeTarget, rounds: usize) -> Measurements {
        let meter = Meter::new(Some(Path::new("/")), Vec::new());
        let mut driver = LoadDriver::new(pace, 64).unwrap();
        let mut measurements = Measurements::new(Duration::from_secs(1));
        for _ in 0..rounds {
            let warm_up = Duration::from_millis(5);
            let window = Duration::from_millis(40);
            driver.run_round(fake, &meter, warm_up, window, &mut measurements).unwrap();
        }
        measurements
    }

    #[test]
    fn closed_loop_keeps_one_record_in_flight_per_writer() {
        let mut fake = FakeTarget { responses_per_poll: 2, ..FakeTarget::default() };
        let measurements = run(Pace::Closed { writers: 5 }, &mut fake, 2);
        assert_eq!(fake.max_in_flight, 5);
        assert!(measurements.acked > 0 && measurements.errors == ErrorCounts::default());
        assert_eq!(measurements.latencies.count(), measurements.acked);
        for writer in 0..5 {
            let sequences: Vec<u64> =
                fake.submitted.iter().filter(|s| s.writer == writer).map(|s| s.sequence).collect();
            assert!(
                sequences.iter().copied().eq(1..=sequences.len() as u64),
                "sequence numbers are consecutive across rounds"
            );
        }
    }

    #[test]
    fn rejected_records_never_count_as_acknowledged() {
        for outcome in [Outcome::Busy, Outcome::Rejected, Outcome::Unknown] {
            let mut fake = FakeTarget {
                inject_every: Some((1, outcome)),
                responses_per_poll: 8,
                ..FakeTarget::default()
            };
            let measurements = run(Pace::Closed { writers: 3 }, &mut fake, 1);
            assert_eq!((measurements.acked, measurements.latencies.count()), (0, 0));
            assert!(measurements.errors.total() > 0);
        }
    }

    #[test]
    fn open_loop_keeps_rate_and_counts_every_arrival() {
        let pace = Pace::Open { per_second: 20_000.0, spacing: Spacing::Uniform, in_flight_max: 4096 };
        let mut fake = FakeTarget { responses_per_poll: 4096, ..FakeTarget::default() };
        let measurements = run(pace, &mut fake, 1);
        // 40 ms at 20,000/s are 800 arrivals, however busy the host is, and every arrival in the window has a latency.
        assert!((799..=801).contains(&measurements.latencies.count()), "{}", measurements.latencies.count());
        assert_eq!((measurements.errors.unsent, measurements.due), (0, measurements.latencies.count()));
    }

    /// Regression test: records acknowledged after the measurement window were not counted anywhere.
    #[test]
    fn overloaded_open_loop_counts_every_record() {
        let pace = Pace::Open { per_second: 100_000.0, spacing: Spacing::Uniform, in_flight_max: 1 << 16 };
        let meter = Meter::new(Some(Path::new("/")), Vec::new());
        let mut driver = LoadDriver::new(pace, 64).unwrap();
        let mut measurements = Measurements::new(Duration::from_secs(1));
        // The target completes one record per poll and each poll is slow, so it falls far short of the offered rate.
        let mut fake = FakeTarget {
            responses_per_poll: 1,
            poll_delay: Duration::from_micros(100),
            ..FakeTarget::default()
        };
        driver
            .run_round(&mut fake, &meter, Duration::ZERO, Duration::from_millis(20), &mut measurements)
            .unwrap();
        assert_eq!(measurements.due, measurements.latencies.count());
        assert!(measurements.late > 1000, "{measurements:?}");
        // `acked` includes the due records that were not late, plus some that were due before the measurement window.
        assert_eq!(measurements.errors, ErrorCounts::default());
        assert!(measurements.acked >= measurements.due - measurements.late, "{measurements:?}");
        assert!(measurements.acked < measurements.due / 2, "{measurements:?}");
    }

    #[test]
    fn unresponsive_target_fails_round_and_leaves_arrivals_unsent() {
        let pace = Pace::Open { per_second: 10_000.0, spacing: Spacing::Uniform, in_flight_max: 10 };
        let meter = Meter::new(Some(Path::new("/")), Vec::new());
        let mut driver = LoadDriver::new(pace, 64).unwrap();
        driver.drain_timeout = Duration::from_millis(20);
        let mut measurements = Measurements::new(Duration::from_secs(1));
        let mut fake = FakeTarget { unresponsive: true, ..FakeTarget::default() };
        let result =
            driver.run_round(&mut fake, &meter, Duration::ZERO, Duration::from_millis(20), &mut measurements);
        assert!(matches!(result, Err(BenchError::Stuck { in_flight: 10, .. })), "{result:?}");
        assert_eq!((driver.in_flight(), fake.max_in_flight), (0, 10));
        assert!(
            (195..=200).contains(&measurements.errors.total()),
            "20 ms at 10,000/s: {:?}",
            measurements.errors
        );
        assert!(
            measurements.errors.unsent >= 185 && measurements.errors.unanswered <= 10,
            "{:?}",
            measurements.errors
        );
        assert_eq!(measurements.latencies.count(), measurements.errors.total());
    }

    /// Regression test: a closed loop reported no error for records that failed after the measurement window.
    #[test]
    fn closed_loop_counts_late_failures_and_stuck_writers() {
        let mut driver = LoadDriver::new(Pace::Closed { writers: 3 }, 64).unwrap();
        let mut measurements = Measurements::new(Duration::from_secs(1));
        let at_ms = |millis| Moment::default().after(Duration::from_millis(millis));
        driver.submit_due(&mut FakeTarget::default(), None, at_ms(0), at_ms(0));
        // All three records were sent before the window. After the window, the first is acknowledged, the second fails,
        // and the third never gets a response.
        let start = at_ms(1);
        let end = at_ms(2);
        let deadline = at_ms(9);
        for (tag, outcome) in [(0, Outcome::Acked), (1, Outcome::Unknown)] {
            driver.on_result(
                Phase::Drain { start, end, deadline },
                RecordResult { tag, outcome },
                at_ms(3),
                &mut measurements,
            );
        }
        driver.abandon_unanswered(start, end, deadline, &mut measurements);
        assert_eq!(measurements.errors, ErrorCounts { unknown: 1, unanswered: 1, ..ErrorCounts::default() });
        assert_eq!((measurements.acked, measurements.due), (0, 0));
    }

    #[test]
    fn driver_rejects_out_of_range_options() {
        let closed = |writers| Pace::Closed { writers };
        assert!(
            LoadDriver::new(closed(0), 64).is_err()
                && LoadDriver::new(closed(IN_FLIGHT_LIMIT + 1), 64).is_err()
        );
        // The payload is too short for its header, or longer than the largest record.
        assert!(LoadDriver::new(closed(1), 15).is_err() && LoadDriver::new(closed(1), 3 << 20).is_err());
        // The payloads in flight would exceed `IN_FLIGHT_BYTES_MAX`.
        assert!(LoadDriver::new(closed(1000), 2 << 20).is_err());
        for per_second in [0.0, -1.0, f64::NAN, f64::INFINITY] {
            let pace = Pace::Open { per_second, spacing: Spacing::Poisson, in_flight_max: 1 };
            assert!(LoadDriver::new(pace, 64).is_err());
        }
    }
}
