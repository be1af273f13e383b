//! The load generator: a closed or an open loop on one thread. A run with several workers has one for each.
//!
//! - **Guarantees.** In an open loop, a slow answer does not delay later records. Latency counts from the time at which
//!   a record was due, not from the time at which there was room to send it (no coordinated omission, B7). Records that
//!   are refused, or whose outcome is unknown, are counted and never taken for acknowledged. The number of records in
//!   flight is bounded.
//! - **Not known here.** The target's type, and whether it keeps the records that it acknowledges. A reader
//!   can check that by the payloads.

use crate::arrival::{Arrivals, Spacing};
use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::payload::{Payloads, Stamp};
use crate::seconds::{RecordOutcome, Seconds};
use crate::unacknowledged::Errors;
use crate::usage::{Meter, Usage};
use bytes::Bytes;
use core::time::Duration;

/// Most records in flight.
pub const IN_FLIGHT_LIMIT: u32 = 1 << 20;
/// Most payload bytes in flight.
const IN_FLIGHT_BYTES_MAX: usize = 1 << 30;
/// Highest rate of an open loop.
pub const RATE_MAX: f64 = 1e7;
/// A closed loop's pause after a refusal, so that it does not flood the target with retries.
const BUSY_PAUSE: Duration = Duration::from_millis(1);
/// The longest wait for the records in flight at the end of a span.
const DRAIN_MAX: Duration = Duration::from_secs(10);

/// The outcome of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The record is as durable as the target guarantees.
    Acked,
    /// The record was refused temporarily.
    Busy,
    /// The record was refused permanently.
    Refused,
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

/// A system that takes the records of a load.
pub trait Target {
    /// Submits a record. The target may hold it until the next [`Target::poll`].
    fn submit(&mut self, tag: u64, payload: Bytes);

    /// Starts all submitted records, waits until one is done or `until` is reached, and adds all results to `done`.
    ///
    /// # Errors
    /// If the target is gone: nothing more will be done.
    fn poll(&mut self, until: Moment, done: &mut Vec<RecordResult>) -> Result<(), BenchError>;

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

/// The rule for when records are sent.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Pace {
    /// A closed loop: each logical writer has one record in flight.
    Closed {
        /// The number of writers.
        writers: u32,
    },
    /// An open loop: records are sent by a schedule, whatever the target does.
    Open {
        /// Average rate.
        per_second: f64,
        /// How arrivals are spaced.
        spacing: Spacing,
        /// Most records in flight. Further arrivals wait, and their wait counts.
        in_flight_max: u32,
    },
}

impl Pace {
    /// An open loop with random arrivals.
    pub const fn open(per_second: f64) -> Pace {
        Pace::Open { per_second, spacing: Spacing::Poisson, in_flight_max: 1 << 16 }
    }

    /// Returns the part of this load that falls to `worker` of `workers`.
    pub(crate) fn share(self, worker: u32, workers: u32) -> Pace {
        match self {
            Pace::Closed { writers } => {
                Pace::Closed { writers: writers / workers + u32::from(worker < writers % workers) }
            }
            Pace::Open { per_second, spacing, in_flight_max } => {
                Pace::Open { per_second: per_second / f64::from(workers), spacing, in_flight_max }
            }
        }
    }

    /// Most records in flight.
    pub fn in_flight_max(&self) -> u32 {
        match self {
            Pace::Closed { writers } => *writers,
            Pace::Open { in_flight_max, .. } => *in_flight_max,
        }
    }
}

/// The measurements of all spans together.
#[derive(Clone, Debug)]
pub struct Measurements {
    /// Records acknowledged within the measured time.
    pub acked: u64,
    /// In an open loop, the records due in the measured time. Each was acknowledged in time, or is late, or is an
    /// error.
    pub due: u64,
    /// The due records that were acknowledged only after the measured time.
    pub late: u64,
    /// Records that were not acknowledged.
    pub errors: Errors,
    /// Latencies.
    pub latencies: Latencies,
    /// The resources used.
    pub usage: Usage,
    /// Durable batches, if the target counts them.
    pub batches: Option<u64>,
    /// The records by the second in which they were due, if the caller has set this.
    pub seconds: Option<Seconds>,
    /// The largest share of the time, from 0 to 1, in which the thread of a worker was busy.
    pub busiest_worker: f64,
}

impl Measurements {
    /// Creates empty measurements for a run that lasts about `run`.
    pub fn new(run: Duration) -> Measurements {
        Measurements {
            acked: 0,
            due: 0,
            late: 0,
            errors: Errors::default(),
            latencies: Latencies::new(run),
            usage: Usage::default(),
            batches: None,
            seconds: None,
            busiest_worker: 0.0,
        }
    }

    /// Adds the measurements of a later span.
    pub fn append(&mut self, later: Measurements) {
        self.add_counts(&later);
        self.latencies.append(later.latencies);
        self.usage.add(&later.usage);
        self.batches = later.batches.map(|batches| batches + self.batches.unwrap_or(0));
        self.seconds = later.seconds;
    }

    /// Adds the measurements that another worker of this process has made at the same time.
    pub(crate) fn merge(&mut self, beside: Measurements) {
        self.add_counts(&beside);
        self.latencies.merge(&beside.latencies);
        self.usage.thread_cpu += beside.usage.thread_cpu;
        if let (Some(own), Some(other)) = (&mut self.seconds, beside.seconds) {
            own.merge(other);
        }
    }

    fn add_counts(&mut self, other: &Measurements) {
        self.acked += other.acked;
        self.due += other.due;
        self.late += other.late;
        self.errors.add(&other.errors);
        self.busiest_worker = self.busiest_worker.max(other.busiest_worker);
    }

    /// Records the fate and the latency of a record of the span that began at `start`.
    #[inline]
    fn record(&mut self, fate: RecordOutcome, start: Moment, due: Moment, now: Moment) {
        if fate.has_latency() {
            self.latencies.record(now, now.nanos_since(due), 1);
        }
        if let Some(seconds) = &mut self.seconds {
            seconds.record(due.since(start).as_secs(), fate, now.nanos_since(due));
        }
    }
}

/// A record in flight, or room for one.
#[derive(Clone, Copy, Debug, Default)]
struct RecordSlot {
    /// The time at which the record was due.
    due: Moment,
    sequence: u64,
    in_flight: bool,
}

/// Drives one target through spans of load.
#[derive(Debug)]
pub struct LoadDriver {
    pace: Pace,
    payloads: Payloads,
    slots: Vec<RecordSlot>,
    free: Vec<u32>,
    round: u32,
    /// Tells the schedules of drivers apart that run at the same time.
    seed: u64,
    done: Vec<RecordResult>,
    drain_max: Duration,
}

/// Returns the error for a payload whose length is out of bounds.
pub(crate) fn wrong_payload(bytes: usize) -> BenchError {
    BenchError::Options(format!(
        "a payload of {bytes} bytes: {} (the stamp that a reader checks) to {} are possible",
        crate::payload::STAMP_BYTES,
        tidelog_types::limits::PAYLOAD_BYTES_MAX
    ))
}

/// The phase of a span.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Warm,
    Measure { start: Moment, end: Moment },
    Drain { start: Moment, end: Moment, until: Moment },
}

impl LoadDriver {
    /// Creates a driver for records of `payload_bytes`.
    ///
    /// # Errors
    /// If the pace or the payload is out of its bounds.
    pub fn new(pace: Pace, payload_bytes: usize) -> Result<LoadDriver, BenchError> {
        let wrong = |what: String| Err(BenchError::Options(what));
        let in_flight = pace.in_flight_max();
        if !(1..=IN_FLIGHT_LIMIT).contains(&in_flight) {
            return wrong(format!("{in_flight} records in flight: 1 to {IN_FLIGHT_LIMIT} are possible"));
        }
        if let Pace::Open { per_second, .. } = pace
            && !(per_second.is_finite() && (0.001..=RATE_MAX).contains(&per_second))
        {
            return wrong(format!("a rate of {per_second} records/s: 0.001 to {RATE_MAX} are possible"));
        }
        let payloads = Payloads::new(payload_bytes).ok_or_else(|| wrong_payload(payload_bytes))?;
        let fit = (IN_FLIGHT_BYTES_MAX / payload_bytes) as u32;
        if in_flight > fit && matches!(pace, Pace::Closed { .. }) {
            return wrong(format!(
                "{in_flight} records of {payload_bytes} bytes in flight: at most {fit} are possible"
            ));
        }
        let in_flight = in_flight.min(fit);
        Ok(LoadDriver {
            pace,
            payloads,
            slots: vec![RecordSlot::default(); in_flight as usize],
            free: (0..in_flight).rev().collect(),
            round: 0,
            seed: 0,
            done: Vec::new(),
            drain_max: DRAIN_MAX,
        })
    }

    /// Gives the driver a schedule that differs from those of other seeds.
    #[must_use]
    pub(crate) fn seeded(self, seed: u64) -> LoadDriver {
        LoadDriver { seed, ..self }
    }

    /// Runs one span: the load runs unmeasured for `warm` and measured for `measure`, and then the records in flight
    /// are awaited. Adds the results to `measured`.
    ///
    /// # Errors
    /// If the target is gone, or acknowledged nothing at all and answers no more.
    pub fn span(
        &mut self,
        target: &mut dyn Target,
        meter: &Meter,
        warm: Duration,
        measure: Duration,
        measured: &mut Measurements,
    ) -> Result<(), BenchError> {
        self.round = self.round.wrapping_add(1);
        let began = clock::now();
        let mut arrivals = match self.pace {
            Pace::Closed { .. } => None,
            Pace::Open { per_second, spacing, .. } => {
                Some(Arrivals::new(began, per_second, spacing, self.seed ^ u64::from(self.round)))
            }
        };
        let warm_end = began.after(warm);
        let mut phase = Phase::Warm;
        let mut before = meter.read();
        let mut batches_before = None;
        let mut pause_until = began;
        let mut lives = false;
        loop {
            let mut now = clock::now();
            phase = match phase {
                Phase::Warm if now >= warm_end => {
                    meter.slow.ask();
                    before = meter.read();
                    batches_before = target.batches().or_else(|| meter.batches());
                    now = clock::now();
                    measured.latencies.begin(now, clock::wall());
                    Phase::Measure { start: now, end: now.after(measure) }
                }
                Phase::Measure { start, end } if now >= end => {
                    measured.usage.add(&meter.read().since(&before));
                    meter.slow.ask();
                    measured.latencies.end(now);
                    let batches = target.batches().or_else(|| meter.batches());
                    if let (Some(before), Some(after)) = (batches_before, batches) {
                        *measured.batches.get_or_insert(0) += after.saturating_sub(before);
                    }
                    Phase::Drain { start, end, until: now.after(self.drain_max) }
                }
                same => same,
            };
            if let Phase::Drain { start, end, until } = phase {
                // Records that were due are still sent as room frees up, and their wait counts.
                if let Some(arrivals) = &mut arrivals {
                    self.feed(target, Some(arrivals), now, end);
                }
                if self.in_flight() == 0 {
                    return Ok(());
                }
                if now >= until {
                    self.give_up_unsent(arrivals.as_mut(), start, end, now, measured);
                    let in_flight = self.in_flight();
                    self.give_up_unanswered(start, end, now, measured);
                    // A target that acknowledges only after the span is slow, not stuck.
                    if lives || measured.acked > 0 {
                        return Ok(());
                    }
                    return Err(BenchError::Stuck { in_flight, seconds: self.drain_max.as_secs() });
                }
            } else if now >= pause_until {
                self.feed(target, arrivals.as_mut(), now, now.after_nanos(1));
            }
            let until = self.wake_at(phase, warm_end, arrivals.as_ref(), pause_until, now);
            target.poll(until, &mut self.done)?;
            let now = clock::now();
            let mut busy = false;
            let mut answers = core::mem::take(&mut self.done);
            for done in answers.drain(..) {
                lives |= done.outcome == Outcome::Acked;
                busy |= self.finish(phase, done, now, measured);
            }
            self.done = answers;
            if busy && arrivals.is_none() {
                pause_until = now.after(BUSY_PAUSE);
            }
        }
    }

    fn in_flight(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Sends the records due before `limit`, as far as there is room.
    fn feed(
        &mut self,
        target: &mut dyn Target,
        mut arrivals: Option<&mut Arrivals>,
        now: Moment,
        limit: Moment,
    ) {
        while !self.free.is_empty() {
            let due = match arrivals.as_mut() {
                None => now,
                Some(arrivals) => match arrivals.take_before(limit) {
                    Some(due) => due,
                    None => return,
                },
            };
            let Some(writer) = self.free.pop() else { return };
            let slot = &mut self.slots[writer as usize];
            *slot = RecordSlot { due, sequence: slot.sequence + 1, in_flight: true };
            let payload = self.payloads.make(Stamp { writer, sequence: slot.sequence });
            target.submit(u64::from(self.round) << 32 | u64::from(writer), payload);
        }
    }

    fn wake_at(
        &self,
        phase: Phase,
        warm_end: Moment,
        arrivals: Option<&Arrivals>,
        pause_until: Moment,
        now: Moment,
    ) -> Moment {
        let phase_end = match phase {
            Phase::Warm => warm_end,
            Phase::Measure { end, .. } => end,
            Phase::Drain { until, .. } => return until,
        };
        if self.free.is_empty() {
            return phase_end;
        }
        let next =
            if pause_until > now { pause_until } else { arrivals.map_or(phase_end, Arrivals::next_due) };
        next.min(phase_end)
    }

    /// Handles an answer. Returns `true` if it is a failure, after which a closed loop pauses.
    fn finish(&mut self, phase: Phase, done: RecordResult, now: Moment, measured: &mut Measurements) -> bool {
        let writer = done.tag as u32;
        let slot = match self.slots.get_mut(writer as usize) {
            // Accept only the first answer to a record of this span.
            Some(slot) if done.tag >> 32 == u64::from(self.round) && slot.in_flight => slot,
            _ => return false,
        };
        slot.in_flight = false;
        let due = slot.due;
        self.free.push(writer);
        let (start, end) = match phase {
            Phase::Warm => return done.outcome != Outcome::Acked,
            Phase::Measure { start, end } | Phase::Drain { start, end, .. } => (start, end),
        };
        // An open loop counts the records that were due in the span. A closed loop counts those that end in it, and
        // also later failures: a time-out can be longer than the span.
        let ended_within = now < end;
        let counts = match self.pace {
            Pace::Closed { .. } => ended_within || done.outcome != Outcome::Acked,
            Pace::Open { .. } => {
                let counts = due >= start && due < end;
                measured.due += u64::from(counts);
                counts
            }
        };
        let (fate, errors) = match done.outcome {
            Outcome::Acked => {
                measured.acked += u64::from(ended_within);
                measured.late += u64::from(counts && !ended_within);
                if counts {
                    measured.record(
                        if ended_within { RecordOutcome::Acked } else { RecordOutcome::Late },
                        start,
                        due,
                        now,
                    );
                }
                return false;
            }
            Outcome::Busy => (RecordOutcome::Busy, &mut measured.errors.busy),
            Outcome::Refused => (RecordOutcome::Refused, &mut measured.errors.refused),
            Outcome::Unknown => (RecordOutcome::Unknown, &mut measured.errors.unknown),
        };
        if counts {
            *errors += 1;
            measured.record(fate, start, due, now);
        }
        true
    }

    /// Counts the span's arrivals that never found room, and records their wait so far.
    fn give_up_unsent(
        &mut self,
        arrivals: Option<&mut Arrivals>,
        start: Moment,
        end: Moment,
        now: Moment,
        measured: &mut Measurements,
    ) {
        let Some(arrivals) = arrivals else { return };
        while let Some(due) = arrivals.take_before(end) {
            if due >= start {
                measured.due += 1;
                measured.errors.unsent += 1;
                measured.record(RecordOutcome::Unsent, start, due, now);
            }
        }
    }

    fn give_up_unanswered(&mut self, start: Moment, end: Moment, now: Moment, measured: &mut Measurements) {
        let open = matches!(self.pace, Pace::Open { .. });
        for (writer, slot) in (0u32..).zip(&mut self.slots) {
            if core::mem::take(&mut slot.in_flight) {
                self.free.push(writer);
                // A writer of a closed loop that hangs since the warm-up has no later record that would show it.
                if !open || (start..end).contains(&slot.due) {
                    measured.due += u64::from(open);
                    measured.errors.unanswered += 1;
                    measured.record(RecordOutcome::Unanswered, start, slot.due, now);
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

    /// A fake target that answers in order and records what it gets.
    #[derive(Default)]
    struct Fake {
        queue: VecDeque<u64>,
        seen: Vec<Stamp>,
        most: usize,
        /// Answers this outcome to every n-th record.
        every: Option<(usize, Outcome)>,
        answers_per_poll: usize,
        silent: bool,
        /// How long a poll takes at least.
        slow: Duration,
    }

    impl Target for Fake {
        fn submit(&mut self, tag: u64, payload: Bytes) {
            let writer = u32::from_le_bytes(payload[4..8].try_into().unwrap());
            let sequence = u64::from_le_bytes(payload[8..16].try_into().unwrap());
            self.seen.push(Stamp { writer, sequence });
            self.queue.push_back(tag);
            self.most = self.most.max(self.queue.len());
        }
        fn poll(&mut self, until: Moment, done: &mut Vec<RecordResult>) -> Result<(), BenchError> {
            if self.silent || self.queue.is_empty() {
                std::thread::park_timeout(until.since(clock::now()).min(Duration::from_millis(5)));
                return Ok(());
            }
            let ready = clock::now().after(self.slow);
            while clock::now() < ready {
                std::hint::spin_loop();
            }
            for tag in self.queue.drain(..self.answers_per_poll.clamp(1, self.queue.len())) {
                let outcome = match self.every {
                    Some((n, outcome)) if (done.len() + self.seen.len()).is_multiple_of(n) => outcome,
                    _ => Outcome::Acked,
                };
                done.push(RecordResult { tag, outcome });
            }
            Ok(())
        }
    }

    fn run(pace: Pace, fake: &mut Fake, spans: usize) -> Measurements {
        let meter = Meter::new(Some(Path::new("/")), Vec::new());
        let mut driver = LoadDriver::new(pace, 64).unwrap();
        let mut measured = Measurements::new(Duration::from_secs(1));
        for _ in 0..spans {
            let (warm, measure) = (Duration::from_millis(5), Duration::from_millis(40));
            driver.span(fake, &meter, warm, measure, &mut measured).unwrap();
        }
        measured
    }

    #[test]
    fn a_closed_loop_keeps_one_record_of_each_writer_in_flight() {
        let mut fake = Fake { answers_per_poll: 2, ..Fake::default() };
        let measured = run(Pace::Closed { writers: 5 }, &mut fake, 2);
        assert_eq!(fake.most, 5);
        assert!(measured.acked > 0 && measured.errors == Errors::default());
        assert_eq!(measured.latencies.count(), measured.acked);
        for writer in 0..5 {
            let sequences: Vec<u64> =
                fake.seen.iter().filter(|s| s.writer == writer).map(|s| s.sequence).collect();
            assert!(sequences.iter().copied().eq(1..=sequences.len() as u64), "dense across spans");
        }
    }

    #[test]
    fn refusals_are_never_acknowledgements() {
        for outcome in [Outcome::Busy, Outcome::Refused, Outcome::Unknown] {
            let mut fake = Fake { every: Some((1, outcome)), answers_per_poll: 8, ..Fake::default() };
            let measured = run(Pace::Closed { writers: 3 }, &mut fake, 1);
            assert_eq!((measured.acked, measured.latencies.count()), (0, 0));
            assert!(measured.errors.total() > 0);
        }
    }

    #[test]
    fn an_open_loop_keeps_its_rate_and_counts_every_arrival() {
        let pace = Pace::Open { per_second: 20_000.0, spacing: Spacing::Uniform, in_flight_max: 4096 };
        let mut fake = Fake { answers_per_poll: 4096, ..Fake::default() };
        let measured = run(pace, &mut fake, 1);
        // 40 ms at 20,000/s, whatever the machine does meanwhile: every arrival of the span has a latency.
        assert!((799..=801).contains(&measured.latencies.count()), "{}", measured.latencies.count());
        assert_eq!((measured.errors.unsent, measured.due), (0, measured.latencies.count()));
    }

    /// Regression: records acknowledged after the measured time were in no counter.
    #[test]
    fn a_rate_that_cannot_be_reached_leaves_no_record_uncounted() {
        let pace = Pace::Open { per_second: 100_000.0, spacing: Spacing::Uniform, in_flight_max: 1 << 16 };
        let meter = Meter::new(Some(Path::new("/")), Vec::new());
        let mut driver = LoadDriver::new(pace, 64).unwrap();
        let mut measured = Measurements::new(Duration::from_secs(1));
        // At most a record a poll, and polls take their time: far less than what is due.
        let mut fake = Fake { answers_per_poll: 1, slow: Duration::from_micros(100), ..Fake::default() };
        driver.span(&mut fake, &meter, Duration::ZERO, Duration::from_millis(20), &mut measured).unwrap();
        assert_eq!(measured.due, measured.latencies.count());
        assert!(measured.late > 1000, "{measured:?}");
        // `acked` has the due records that were not late, plus some that were due before the measured time.
        assert_eq!(measured.errors, Errors::default());
        assert!(measured.acked >= measured.due - measured.late, "{measured:?}");
        assert!(measured.acked < measured.due / 2, "{measured:?}");
    }

    #[test]
    fn a_silent_target_leaves_arrivals_unsent_and_is_an_error() {
        let pace = Pace::Open { per_second: 10_000.0, spacing: Spacing::Uniform, in_flight_max: 10 };
        let meter = Meter::new(Some(Path::new("/")), Vec::new());
        let mut driver = LoadDriver::new(pace, 64).unwrap();
        driver.drain_max = Duration::from_millis(20);
        let mut measured = Measurements::new(Duration::from_secs(1));
        let mut fake = Fake { silent: true, ..Fake::default() };
        let span = driver.span(&mut fake, &meter, Duration::ZERO, Duration::from_millis(20), &mut measured);
        assert!(matches!(span, Err(BenchError::Stuck { in_flight: 10, .. })), "{span:?}");
        assert_eq!((driver.in_flight(), fake.most), (0, 10));
        assert!((195..=200).contains(&measured.errors.total()), "20 ms at 10,000/s: {:?}", measured.errors);
        assert!(measured.errors.unsent >= 185 && measured.errors.unanswered <= 10, "{:?}", measured.errors);
        assert_eq!(measured.latencies.count(), measured.errors.total());
    }

    /// Regression: a closed loop reported no error for records that failed after the measured time.
    #[test]
    fn a_closed_loop_counts_late_failures_and_writers_that_hang_since_the_warm_up() {
        let mut driver = LoadDriver::new(Pace::Closed { writers: 3 }, 64).unwrap();
        let mut measured = Measurements::new(Duration::from_secs(1));
        let at = |millis| Moment::default().after(Duration::from_millis(millis));
        driver.feed(&mut Fake::default(), None, at(0), at(0));
        let (start, end, until) = (at(1), at(2), at(9));
        for (tag, outcome) in [(0, Outcome::Acked), (1, Outcome::Unknown)] {
            driver.finish(
                Phase::Drain { start, end, until },
                RecordResult { tag, outcome },
                at(3),
                &mut measured,
            );
        }
        driver.give_up_unanswered(start, end, until, &mut measured);
        assert_eq!(measured.errors, Errors { unknown: 1, unanswered: 1, ..Errors::default() });
        assert_eq!((measured.acked, measured.due), (0, 0));
    }

    #[test]
    fn bounds_are_checked() {
        let closed = |writers| Pace::Closed { writers };
        assert!(
            LoadDriver::new(closed(0), 64).is_err()
                && LoadDriver::new(closed(IN_FLIGHT_LIMIT + 1), 64).is_err()
        );
        assert!(LoadDriver::new(closed(1), 15).is_err() && LoadDriver::new(closed(1), 3 << 20).is_err());
        assert!(LoadDriver::new(closed(1000), 2 << 20).is_err());
        for per_second in [0.0, -1.0, f64::NAN, f64::INFINITY] {
            let pace = Pace::Open { per_second, spacing: Spacing::Poisson, in_flight_max: 1 };
            assert!(LoadDriver::new(pace, 64).is_err());
        }
    }
}
