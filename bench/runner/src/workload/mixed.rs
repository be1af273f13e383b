//! The mixed workload, which appends at a steady rate while readers scan old records of the same partition from disk.

use super::append::Append;
use super::read::{Read, ReadConsistency};
use super::record_bytes;
use crate::deployment::LogRequirements;
use crate::error::BenchError;
use crate::load::{LoadDriver, Measurements, Pace};
use crate::report::{Report, Workload};
use crate::rounds::{Run, load_shape};
use crate::statistics::ratio;
use crate::target::ReadsTarget;
use crate::usage::Meter;
use tidelog::config::unit::format_size;

/// The options of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Mixed {
    /// Records appended per second.
    pub per_second: f64,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// The number of concurrent scans. Each reads as fast as it can.
    pub readers: u32,
    /// The payload bytes that each reader scans.
    pub scan_bytes: u64,
}

impl Mixed {
    /// Runs the workload. The rate and the latencies are those of the appends, and `scan_bytes_per_s` is the total
    /// throughput of the scans.
    ///
    /// # Errors
    /// As [`Read::run`] and [`Append::run`].
    pub fn run(&self, run: &Run<'_>) -> Result<Report, BenchError> {
        run.validate()?;
        let Mixed { per_second, payload_bytes, readers, scan_bytes } = *self;
        let append = Append::new(Pace::open(per_second), payload_bytes);
        let read = Read {
            consistency: ReadConsistency::Linearizable,
            node: None,
            readers,
            payload_bytes,
            scan_bytes: Some(scan_bytes),
            stream: false,
        };
        let (mut driver, mut scan_driver) = (LoadDriver::new(append.pace, payload_bytes)?, read.driver()?);
        // The readers scan old records, so none may be removed, and the log needs room for everything that is appended.
        let seconds = run.seconds + run.warm_up_seconds * f64::from(run.rounds);
        let appended_bytes = (per_second * seconds * record_bytes(payload_bytes) as f64) as u64;
        let system = run.deployment.open(LogRequirements {
            partitions: 1,
            bytes: read.log_bytes(run).saturating_add(appended_bytes),
            uses_retention: false,
        })?;
        let read_options = read.prepare_log(run, &system)?;
        let records_per_read = read_options.records_per_read;
        let mut scan_target = ReadsTarget::new(&system.cluster, read_options, readers);
        let mut append_target = append.open_target(&system)?;
        let parameters = [("readers", readers.to_string()), ("scan", format_size(scan_bytes))];
        let description = (Workload::Mixed, "tidelog", load_shape(append.pace, payload_bytes, &parameters));
        let mut report = run.measure(description, Some(&system), |context| {
            let (warm_up, window, mut scan_measurements) =
                (context.warm_up, context.window, Measurements::new(context.window));
            std::thread::scope(|scope| {
                let meter = Meter::new(None, Vec::new());
                let (thread_driver, scan_target, scan_measurements) =
                    (&mut scan_driver, &mut scan_target, &mut scan_measurements);
                let scan_thread = scope.spawn(move || {
                    thread_driver.run_round(scan_target, &meter, warm_up, window, scan_measurements)
                });
                context.drive(&mut driver, &mut *append_target)?;
                scan_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })?;
            let scanned_bytes = scan_measurements.acked * records_per_read * payload_bytes as u64;
            context.record_metric(
                "scan_bytes_per_s",
                ratio(scanned_bytes as f64, scan_measurements.usage.elapsed.as_secs_f64()).round(),
            );
            context.measurements.errors.add(&scan_measurements.errors);
            Ok(())
        })?;
        report.notes.extend(read.cache_note(run));
        system.close().map(|()| report)
    }
}
