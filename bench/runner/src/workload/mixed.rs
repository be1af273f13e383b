//! Appends at a steady rate, while readers scan old records of the same partition from the disk.

use super::append::Append;
use super::read::{Freshness, Read};
use super::record_bytes;
use crate::error::BenchError;
use crate::load::{LoadDriver, Measurements, Pace};
use crate::report::{Report, Workload};
use crate::rounds::{Run, shape};
use crate::site::LogRequirements;
use crate::usage::{Meter, ratio};
use tidelog::config::unit::size_text;

/// The options of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Mixed {
    /// Records appended per second.
    pub per_second: f64,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// The number of scans. Each reads as fast as it can.
    pub readers: u32,
    /// The payload bytes that each reader scans.
    pub scan_bytes: u64,
}

impl Mixed {
    /// Measures. Rate and latencies are those of the appends, and `scan_bytes_per_s` is the rate of all scans.
    ///
    /// # Errors
    /// As [`Read::run`] and [`Append::run`].
    pub fn run(&self, run: &Run<'_>) -> Result<Report, BenchError> {
        run.check()?;
        let Mixed { per_second, payload_bytes, readers, scan_bytes } = *self;
        let append = Append::new(Pace::open(per_second), payload_bytes);
        let read = Read {
            freshness: Freshness::Linearizable,
            node: None,
            readers,
            payload_bytes,
            scan_bytes: Some(scan_bytes),
        };
        let (mut driver, mut scan_driver) = (LoadDriver::new(append.pace, payload_bytes)?, read.driver()?);
        let seconds = run.seconds + run.warm_seconds * f64::from(run.rounds);
        let appended = (per_second * seconds * record_bytes(payload_bytes) as f64) as u64;
        let subject = run.site.open(LogRequirements {
            partitions: 1,
            bytes: read.log_bytes(run).saturating_add(appended),
            trims: false,
        })?;
        let (mut scans, records_each) = read.target(run, &subject)?;
        let mut appends = append.target(&subject)?;
        let parameters = [("readers", readers.to_string()), ("scan", size_text(scan_bytes))];
        let load = (Workload::Mixed, "tidelog", shape(append.pace, payload_bytes, &parameters));
        let mut report = run.measure(load, Some(&subject), |span| {
            let (warm, measure, mut scanned) = (span.warm, span.measure, Measurements::new(span.measure));
            std::thread::scope(|scope| {
                let meter = Meter::new(None, Vec::new());
                let (driver_of_scans, scans, scanned) = (&mut scan_driver, &mut scans, &mut scanned);
                let scanning =
                    scope.spawn(move || driver_of_scans.span(scans, &meter, warm, measure, scanned));
                span.drive(&mut driver, &mut *appends)?;
                scanning.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })?;
            let bytes = scanned.acked * records_each * payload_bytes as u64;
            span.figure("scan_bytes_per_s", ratio(bytes as f64, scanned.usage.elapsed.as_secs_f64()).round());
            span.measured.errors.add(&scanned.errors);
            Ok(())
        })?;
        report.notes.extend(read.cache_note(run));
        subject.close().map(|()| report)
    }
}
