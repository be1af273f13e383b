//! Target: an engine in this process, used by one thread for each writer. Each thread waits for its record.
//! Most programs without an executor use the engine like this, and the writers of other engines are measured
//! in the same way.
//!
//! This target generates its own load. A load generator on a thread of its own would add two hand-offs
//! between threads to every record.

use super::outcome_of;
use crate::clock;
use crate::error::BenchError;
use crate::latency::Latencies;
use crate::load::{Measurements, Outcome};
use crate::payload::{Payloads, Stamp};
use crate::unacknowledged::Errors;
use crate::usage::Meter;
use core::sync::atomic::{AtomicU8, Ordering};
use core::time::Duration;
use tidelog::Partition;

/// Most threads.
pub const THREADS_MAX: u32 = 1024;
/// A writer's pause after an append has failed.
const BUSY_PAUSE: Duration = Duration::from_millis(1);

const WARM: u8 = 0;
const MEASURE: u8 = 1;
const OVER: u8 = 2;

/// An engine in this process, used by one blocking thread per writer.
pub struct ThreadsTarget {
    partitions: Vec<Partition>,
    writers: u32,
    payload_bytes: usize,
}

/// The measurements of one writer.
struct WriterMeasurements {
    latencies: Latencies,
    errors: Errors,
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
            return Err(BenchError::Options(format!("{writers} threads: 1 to {THREADS_MAX} are possible")));
        }
        Ok(ThreadsTarget { partitions, writers, payload_bytes })
    }

    /// Runs the load unmeasured for `warm`, then measured for `measure`, and adds the results to `measured`. Each
    /// writer appends to one partition.
    ///
    /// # Errors
    /// If the payload's length is out of bounds or a thread does not start.
    pub fn span(
        &self,
        meter: &Meter,
        warm: Duration,
        measure: Duration,
        measured: &mut Measurements,
    ) -> Result<(), BenchError> {
        let phase = AtomicU8::new(WARM);
        let seen = std::thread::scope(|scope| {
            let start = |writer: u32| {
                let partition = &self.partitions[writer as usize % self.partitions.len()];
                let payloads = Payloads::new(self.payload_bytes)
                    .ok_or_else(|| crate::load::wrong_payload(self.payload_bytes))?;
                let phase = &phase;
                std::thread::Builder::new()
                    .spawn_scoped(scope, move || write(partition, writer, payloads, phase, measure))
                    .map_err(|e| BenchError::Target(format!("cannot start a writer's thread: {e}")))
            };
            let threads: Result<Vec<_>, BenchError> = (0..self.writers).map(start).collect();
            if threads.is_ok() {
                clock::pause(warm);
                meter.slow.ask();
                let (before, batches) = (meter.read(), meter.batches());
                measured.latencies.begin(clock::now(), clock::wall());
                phase.store(MEASURE, Ordering::Relaxed);
                clock::pause(measure);
                phase.store(OVER, Ordering::Relaxed);
                measured.latencies.end(clock::now());
                measured.usage.add(&meter.read().since(&before));
                meter.slow.ask();
                measured.batches = meter.batches().zip(batches).map(|(after, before)| after - before);
            }
            phase.store(OVER, Ordering::Relaxed);
            let end = |thread: std::thread::ScopedJoinHandle<'_, WriterMeasurements>| match thread.join() {
                Ok(seen) => seen,
                Err(panic) => std::panic::resume_unwind(panic),
            };
            threads.map(|threads| threads.into_iter().map(end).collect::<Vec<_>>())
        })?;
        for WriterMeasurements { latencies, errors } in seen {
            measured.acked += latencies.count();
            measured.latencies.absorb(&latencies);
            measured.errors.add(&errors);
        }
        Ok(())
    }
}

/// Runs one writer, which sends the next record when the previous one is answered.
fn write(
    partition: &Partition,
    writer: u32,
    mut payloads: Payloads,
    phase: &AtomicU8,
    run: Duration,
) -> WriterMeasurements {
    let mut seen = WriterMeasurements { latencies: Latencies::new(run), errors: Errors::default() };
    for sequence in 1.. {
        if phase.load(Ordering::Relaxed) == OVER {
            break;
        }
        let sent = clock::now();
        let result = partition.append(payloads.make(Stamp { writer, sequence })).wait();
        let now = clock::now();
        let after = phase.load(Ordering::Relaxed);
        match result.as_ref().map_or_else(outcome_of, |_| Outcome::Acked) {
            Outcome::Acked if after == MEASURE => seen.latencies.record(now, now.nanos_since(sent), 1),
            Outcome::Acked => {}
            outcome => {
                // A failure also counts after the measured time, as in the load generator.
                let counts = after != WARM;
                match outcome {
                    Outcome::Busy => seen.errors.busy += u64::from(counts),
                    Outcome::Refused => seen.errors.refused += u64::from(counts),
                    _ => seen.errors.unknown += u64::from(counts),
                }
                std::thread::park_timeout(BUSY_PAUSE);
            }
        }
    }
    seen
}
