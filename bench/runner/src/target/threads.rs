//! A target that uses an embedded engine from one thread per writer, each of which blocks until its record is
//! acknowledged. Most applications without an async executor use the engine this way, and other engines are benchmarked
//! in the same way.
//!
//! This target generates its own load, because a load generator on a separate thread would add two thread hand-offs to
//! every record.

use super::outcome_of;
use crate::clock;
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::load::{Measurements, Outcome};
use crate::payload::{PayloadGenerator, Stamp};
use crate::unacknowledged::ErrorCounts;
use crate::usage::Meter;
use core::sync::atomic::{AtomicU8, Ordering};
use core::time::Duration;
use tidelog::Partition;

/// The maximum number of writer threads.
pub const THREADS_MAX: u32 = 1024;
/// How long a writer backs off after a failed append.
const BUSY_BACKOFF: Duration = Duration::from_millis(1);

const PHASE_WARM_UP: u8 = 0;
const PHASE_MEASURE: u8 = 1;
const PHASE_DONE: u8 = 2;

/// An engine in this process, used by one blocking thread per writer.
pub struct ThreadsTarget {
    partitions: Vec<Partition>,
    writers: u32,
    payload_bytes: usize,
}

/// The measurements of one writer.
struct WriterMeasurements {
    latencies: Latencies,
    errors: ErrorCounts,
}

impl ThreadsTarget {
    /// Prepares `writers` writers.
    ///
    /// # Errors
    /// If there are too many writers.
    pub fn new(
        partitions: Vec<Partition>,
        writers: u32,
        payload_bytes: usize,
    ) -> Result<ThreadsTarget, BenchError> {
        if !(1..=THREADS_MAX).contains(&writers) {
            return Err(BenchError::Options(format!(
                "the number of writer threads must be 1 to {THREADS_MAX}, not {writers}"
            )));
        }
        Ok(ThreadsTarget { partitions, writers, payload_bytes })
    }

    /// Runs the load unmeasured for `warm_up` and then measured for `window`, and adds the results to `measurements`.
    /// Each writer appends to one partition.
    ///
    /// # Errors
    /// If the payload length is out of range or a thread cannot be started.
    pub fn run_round(
        &self,
        meter: &Meter,
        warm_up: Duration,
        window: Duration,
        measurements: &mut Measurements,
    ) -> Result<(), BenchError> {
        let phase = AtomicU8::new(PHASE_WARM_UP);
        let writer_measurements = std::thread::scope(|scope| {
            let spawn_writer = |writer: u32| {
                let partition = &self.partitions[writer as usize % self.partitions.len()];
                let payloads = PayloadGenerator::new(self.payload_bytes)
                    .ok_or_else(|| crate::load::payload_size_error(self.payload_bytes))?;
                let phase = &phase;
                std::thread::Builder::new()
                    .spawn_scoped(scope, move || run_writer(partition, writer, payloads, phase, window))
                    .map_err(|e| BenchError::Target(format!("cannot start a writer thread: {e}")))
            };
            let threads: Result<Vec<_>, BenchError> = (0..self.writers).map(spawn_writer).collect();
            if threads.is_ok() {
                clock::sleep(warm_up);
                meter.slow_batches.request_status();
                let usage_before = meter.sample();
                let batches_before = meter.batches();
                measurements.latencies.begin(clock::now(), clock::wall());
                phase.store(PHASE_MEASURE, Ordering::Relaxed);
                clock::sleep(window);
                phase.store(PHASE_DONE, Ordering::Relaxed);
                measurements.latencies.end(clock::now());
                measurements.usage.add(&meter.sample().since(&usage_before));
                meter.slow_batches.request_status();
                measurements.batches =
                    meter.batches().zip(batches_before).map(|(after, before)| after - before);
            }
            // If a thread failed to start, the writers that did start must stop as well, or the scope would never end.
            phase.store(PHASE_DONE, Ordering::Relaxed);
            let join = |thread: std::thread::ScopedJoinHandle<'_, WriterMeasurements>| match thread.join() {
                Ok(writer_measurements) => writer_measurements,
                Err(panic) => std::panic::resume_unwind(panic),
            };
            threads.map(|threads| threads.into_iter().map(join).collect::<Vec<_>>())
        })?;
        for WriterMeasurements { latencies, errors } in writer_measurements {
            measurements.acked += latencies.count();
            measurements.latencies.add_to_total(&latencies);
            measurements.errors.add(&errors);
        }
        Ok(())
    }
}

/// Runs one writer, which sends the next record as soon as the previous one completes.
fn run_writer(
    partition: &Partition,
    writer: u32,
    mut payloads: PayloadGenerator,
    phase: &AtomicU8,
    run_duration: Duration,
) -> WriterMeasurements {
    let mut measurements =
        WriterMeasurements { latencies: Latencies::new(run_duration), errors: ErrorCounts::default() };
    for sequence in 1.. {
        if phase.load(Ordering::Relaxed) == PHASE_DONE {
            break;
        }
        let sent_at = clock::now();
        let result = partition.append(payloads.generate(Stamp { writer, sequence })).wait();
        let now = clock::now();
        let current_phase = phase.load(Ordering::Relaxed);
        match result.as_ref().map_or_else(outcome_of, |_| Outcome::Acked) {
            Outcome::Acked if current_phase == PHASE_MEASURE => {
                measurements.latencies.record(now, now.nanos_since(sent_at), 1)
            }
            Outcome::Acked => {}
            outcome => {
                // As in `LoadDriver`, a failure counts even after the measurement window.
                let is_counted = current_phase != PHASE_WARM_UP;
                match outcome {
                    Outcome::Busy => measurements.errors.busy += u64::from(is_counted),
                    Outcome::Rejected => measurements.errors.rejected += u64::from(is_counted),
                    _ => measurements.errors.unknown += u64::from(is_counted),
                }
                std::thread::park_timeout(BUSY_BACKOFF);
            }
        }
    }
    measurements
}
