//! Measures the raw device, without an engine, in the same directory and the same run as the load.
//!
//! The measurements use the same I/O interface as the engine, so that any difference is due to the engine. They cover
//! durable appends of several sizes with each back-end and sync mode, and sequential direct reads. They are taken in
//! rounds that alternate with the load, because the speed of a device can change by a third from minute to minute. The
//! report contains the medians.
//!
//! A *back-end* is an implementation of the I/O interface (io_uring or blocking system calls). The *sync mode* is how a
//! write is made durable (`dsync` as part of the write, or a separate `fdatasync`).

use crate::clock;
use crate::error::BenchError;
use crate::payload::{PayloadGenerator, Stamp};
use crate::scratch::ScratchFile;
use crate::statistics::{Spread, ratio};
use bytes::Bytes;
use core::fmt::{self, Display, Formatter};
use core::time::Duration;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use std::path::Path;
use tidelog_io::{
    AlignedBuf, BackEnd, BackEndError, Completion, FileId, Io, IoClass, IoOptions, IoTag, Op, Output,
    SyncMode, Wait, open_back_end,
};
use tidelog_types::filled;

/// The write sizes at which durable appends are measured.
pub const APPEND_BYTES: [usize; 4] = [4 << 10, 16 << 10, 64 << 10, 1 << 20];
const READ_BYTES: usize = 1 << 20;
/// The numbers of reads in flight at which reads are measured.
const READ_DEPTHS: [usize; 2] = [1, 4];
/// The size of the scratch file that the measurements use.
pub const FILE_BYTES: u64 = 64 << 20;
/// The minimum number of operations in one measurement, however slow they are.
const OPERATIONS_MIN: u64 = 5;

/// A combination of back-end and sync mode.
struct IoVariant {
    back_end: BackEnd,
    sync: SyncMode,
    io: Box<dyn Io>,
    file: FileId,
}

/// The results of one test case, such as one write size with one back-end and sync mode, over all rounds.
#[derive(Debug)]
struct DeviceMeasurement {
    /// Operations per second in each round.
    rates: Vec<f64>,
    latency_nanos: Histogram<u64>,
}

impl DeviceMeasurement {
    fn new() -> DeviceMeasurement {
        // From 1 ns to 60 s, with three significant digits.
        let histogram = Histogram::new_with_bounds(1, 60_000_000_000, 3);
        DeviceMeasurement {
            rates: Vec::new(),
            latency_nanos: histogram.expect("the bounds are constant and valid"),
        }
    }

    /// Returns the latency at `quantile` in microseconds, rounded to one decimal.
    fn latency_us(&self, quantile: f64) -> f64 {
        (self.latency_nanos.value_at_quantile(quantile) as f64 / 100.0).round() / 10.0
    }

    fn median_rate(&self) -> f64 {
        Spread::of(&self.rates).map_or(0.0, |spread| spread.median)
    }
}

/// A benchmark of the device that holds a directory.
pub struct DeviceBench {
    variants: Vec<IoVariant>,
    /// One measurement for each write size and variant, ordered by size and then by variant.
    appends: Vec<DeviceMeasurement>,
    /// One measurement for each of the `READ_DEPTHS`.
    reads: Vec<DeviceMeasurement>,
    data: Bytes,
    rounds: u32,
    /// The position of the next write in the scratch file.
    offset: u64,
    scratch: ScratchFile,
    notes: Vec<String>,
}

/// The results for durable appends of one size, with one back-end and sync mode.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AppendMetrics {
    /// The size of each write.
    pub bytes: usize,
    /// The name of the back-end.
    pub back_end: String,
    /// The name of the sync mode.
    pub sync: String,
    /// Durable writes per second at queue depth 1, as the median of the rounds.
    pub per_s: f64,
    /// Durable bytes per second: the median of the rounds.
    pub bytes_per_s: f64,
    /// Median latency.
    pub p50_us: f64,
    /// The 99th percentile of the latency.
    pub p99_us: f64,
}

/// The results for sequential direct reads at one queue depth.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReadMetrics {
    /// The size of each read.
    pub bytes: usize,
    /// The number of reads in flight.
    pub depth: usize,
    /// Bytes read per second: the median of the rounds.
    pub bytes_per_s: f64,
}

/// The latency of durable one-page writes at queue depth 1, using the back-end and sync mode with the lowest median. It
/// is the reference for the latency of a single writer.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SingleWriteLatency {
    /// The name of the back-end.
    pub back_end: String,
    /// The name of the sync mode.
    pub sync: String,
    /// Median latency.
    pub p50_us: f64,
    /// The 99th percentile of the latency.
    pub p99_us: f64,
}

/// The performance of the raw device in one round. Each value is the best across all back-ends and sync modes.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceSample {
    /// Durable 4 KiB writes per second, at queue depth 1.
    pub syncs_per_s: f64,
    /// The throughput of durable 1 MiB writes at queue depth 1, in bytes per second.
    pub write_bytes_per_s: f64,
    /// Bytes per second of direct sequential reads.
    pub read_bytes_per_s: f64,
}

/// The measured performance of the raw device.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceReport {
    /// The number of rounds over which the medians were taken.
    pub rounds: u32,
    /// The results for durable appends.
    pub sync_append: Vec<AppendMetrics>,
    /// The latency of a single durable write. See [`SingleWriteLatency`].
    pub single_write: Option<SingleWriteLatency>,
    /// The results for sequential direct reads.
    pub read: Vec<ReadMetrics>,
    /// The measurements that were skipped, with the reasons.
    pub notes: Vec<String>,
}

/// A back-end's name.
pub const fn back_end_name(back_end: BackEnd) -> &'static str {
    match back_end {
        BackEnd::Uring => "uring",
        BackEnd::Blocking => "blocking",
    }
}

/// A sync mode's name.
pub const fn sync_name(sync: SyncMode) -> &'static str {
    match sync.resolved() {
        SyncMode::Fdatasync => "fdatasync",
        _ => "dsync",
    }
}

const TAG: IoTag = IoTag { class: IoClass::Other, value: 1 };

impl DeviceBench {
    /// Prepares to measure in `dir`, which is created if necessary. The scratch file occupies 64 MiB there until this
    /// value is dropped.
    ///
    /// # Errors
    /// If the file cannot be created. An unavailable back-end is skipped, with a note in the report.
    pub fn open(dir: &Path) -> Result<DeviceBench, BenchError> {
        let mut setup_io = open_back_end(BackEnd::Blocking, &IoOptions::small())?;
        let scratch = ScratchFile::create(&mut *setup_io, dir, FILE_BYTES)?;
        drop(setup_io);
        let mut variants = Vec::new();
        let mut notes = Vec::new();
        for back_end in [BackEnd::Uring, BackEnd::Blocking] {
            for sync in [SyncMode::Dsync, SyncMode::Fdatasync] {
                match IoVariant::open(back_end, sync, &scratch)? {
                    Ok(variant) => variants.push(variant),
                    Err(error) => notes.push(format!("{}: {error}", back_end_name(back_end))),
                }
            }
        }
        notes.dedup();
        Ok(DeviceBench {
            appends: (0..variants.len() * APPEND_BYTES.len()).map(|_| DeviceMeasurement::new()).collect(),
            reads: READ_DEPTHS.iter().map(|_| DeviceMeasurement::new()).collect(),
            data: incompressible_data(
                &*variants
                    .first()
                    .ok_or_else(|| BenchError::Target("cannot open any I/O backend".into()))?
                    .io,
            ),
            variants,
            rounds: 0,
            offset: 0,
            scratch,
            notes,
        })
    }

    /// Measures every test case once, for about `case_duration` each, and returns the best results of this round.
    ///
    /// # Errors
    /// If an operation fails.
    pub fn measure_round(&mut self, case_duration: Duration) -> Result<DeviceSample, BenchError> {
        let mut measurements = self.appends.iter_mut();
        for bytes in APPEND_BYTES {
            let data = self.data.slice(..bytes);
            for (variant, measurement) in self.variants.iter_mut().zip(&mut measurements) {
                let mut stopwatch = Stopwatch::start();
                while stopwatch.should_continue(case_duration) {
                    if self.offset + bytes as u64 > self.scratch.bytes() {
                        self.offset = 0;
                    }
                    let data = vec![data.clone()];
                    variant.run(Op::WriteDurable { file: variant.file, offset: self.offset, data })?;
                    self.offset += bytes as u64;
                    measurement.latency_nanos.saturating_record(stopwatch.lap());
                }
                measurement.rates.push(stopwatch.laps_per_second());
            }
        }
        if let Some(variant) = self.variants.first_mut() {
            for (depth, measurement) in READ_DEPTHS.into_iter().zip(&mut self.reads) {
                measurement.rates.push(variant.measure_reads(self.scratch.bytes(), depth, case_duration)?);
            }
        }
        self.rounds += 1;
        let best_rate = |measurements: &[DeviceMeasurement]| {
            measurements
                .iter()
                .filter_map(|measurement| measurement.rates.last().copied())
                .fold(0.0, f64::max)
        };
        let variant_count = self.variants.len();
        let largest_size_index = APPEND_BYTES.len() - 1;
        Ok(DeviceSample {
            syncs_per_s: best_rate(&self.appends[..variant_count]).round(),
            write_bytes_per_s: (best_rate(&self.appends[largest_size_index * variant_count..])
                * APPEND_BYTES[largest_size_index] as f64)
                .round(),
            read_bytes_per_s: (best_rate(&self.reads) * READ_BYTES as f64).round(),
        })
    }

    /// Returns the results of all rounds so far.
    pub fn report(&self) -> DeviceReport {
        let append_cases = APPEND_BYTES
            .into_iter()
            .flat_map(|bytes| self.variants.iter().map(move |variant| (bytes, variant)));
        let sync_append: Vec<AppendMetrics> = append_cases
            .zip(&self.appends)
            .map(|((bytes, variant), measurement)| AppendMetrics {
                bytes,
                back_end: back_end_name(variant.back_end).to_owned(),
                sync: sync_name(variant.sync).to_owned(),
                per_s: measurement.median_rate().round(),
                bytes_per_s: (measurement.median_rate() * bytes as f64).round(),
                p50_us: measurement.latency_us(0.5),
                p99_us: measurement.latency_us(0.99),
            })
            .collect();
        let read = READ_DEPTHS.into_iter().zip(&self.reads).map(|(depth, measurement)| ReadMetrics {
            bytes: READ_BYTES,
            depth,
            bytes_per_s: (measurement.median_rate() * READ_BYTES as f64).round(),
        });
        let single_write = sync_append.iter().filter(|append| append.bytes == APPEND_BYTES[0]);
        let single_write = single_write.min_by(|a, b| a.p50_us.total_cmp(&b.p50_us));
        DeviceReport {
            rounds: self.rounds,
            single_write: single_write.map(|append| SingleWriteLatency {
                back_end: append.back_end.clone(),
                sync: append.sync.clone(),
                p50_us: append.p50_us,
                p99_us: append.p99_us,
            }),
            read: read.collect(),
            sync_append,
            notes: self.notes.clone(),
        }
    }
}

/// Returns incompressible data for the largest write.
fn incompressible_data(io: &dyn Io) -> Bytes {
    let max_bytes = APPEND_BYTES[APPEND_BYTES.len() - 1];
    let mut buffer = io.buffers().take(max_bytes);
    let mut payloads =
        PayloadGenerator::new(max_bytes).expect("the largest write size is a valid payload length");
    buffer.copy_from_slice(&payloads.generate(Stamp { writer: 0, sequence: 0 }));
    buffer.freeze()
}

impl IoVariant {
    /// Opens the back-end and the scratch file. The inner error means that the back-end is unavailable, so the caller
    /// skips it. The outer error is fatal.
    fn open(
        back_end: BackEnd,
        sync: SyncMode,
        scratch: &ScratchFile,
    ) -> Result<Result<IoVariant, BackEndError>, BenchError> {
        let mut io = match open_back_end(back_end, &filled!(IoOptions { sync, ..IoOptions::small() })) {
            Ok(io) => io,
            Err(error) => return Ok(Err(error)),
        };
        let file = scratch.open(&mut *io)?;
        Ok(Ok(IoVariant { back_end, sync, io, file }))
    }

    fn run(&mut self, op: Op) -> Result<Output, BenchError> {
        self.io.submit(TAG, op);
        let mut completions: Vec<Completion> = Vec::with_capacity(1);
        while completions.is_empty() {
            self.io.poll(Wait::Forever, &mut completions);
        }
        Ok(completions.remove(0).result?)
    }

    /// Reads sequentially from the start of the file, with `depth` reads in flight. Returns reads per second.
    fn measure_reads(
        &mut self,
        file_bytes: u64,
        depth: usize,
        case_duration: Duration,
    ) -> Result<f64, BenchError> {
        let mut free_buffers: Vec<AlignedBuf> =
            (0..depth).map(|_| self.io.buffers().take(READ_BYTES)).collect();
        let mut offset = 0;
        let mut in_flight = 0;
        let mut stopwatch = Stopwatch::start();
        let mut completions = Vec::new();
        loop {
            let should_continue = stopwatch.should_continue(case_duration);
            while should_continue && let Some(buffer) = free_buffers.pop() {
                self.io.submit(TAG, Op::Read { file: self.file, offset, buffer });
                offset = (offset + READ_BYTES as u64) % file_bytes;
                in_flight += 1;
            }
            if in_flight == 0 {
                return Ok(stopwatch.laps_per_second());
            }
            self.io.poll(Wait::Forever, &mut completions);
            for completion in completions.drain(..) {
                in_flight -= 1;
                stopwatch.lap();
                match completion.result? {
                    Output::Read { buffer, bytes } if bytes == READ_BYTES => free_buffers.push(buffer),
                    other => {
                        return Err(BenchError::Target(format!(
                            "unexpected result of a device read: {other:?}"
                        )));
                    }
                }
            }
        }
    }
}

/// Times the operations of one test case. Each operation is a lap.
struct Stopwatch {
    start: clock::Moment,
    last_lap: clock::Moment,
    laps: u64,
}

impl Stopwatch {
    fn start() -> Stopwatch {
        let now = clock::now();
        Stopwatch { start: now, last_lap: now, laps: 0 }
    }
    fn should_continue(&self, case_duration: Duration) -> bool {
        self.laps < OPERATIONS_MIN || self.last_lap.since(self.start) < case_duration
    }
    /// Ends a lap, and returns its duration in nanoseconds.
    fn lap(&mut self) -> u64 {
        let now = clock::now();
        let nanos = now.nanos_since(self.last_lap);
        self.last_lap = now;
        self.laps += 1;
        nanos
    }
    fn laps_per_second(&self) -> f64 {
        ratio(self.laps as f64, self.last_lap.since(self.start).as_secs_f64())
    }
}

impl Display for DeviceReport {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "  the raw device in the same run, medians of {} rounds", self.rounds)?;
        for row in &self.sync_append {
            writeln!(
                f,
                "    sync append {:>5} KiB  {:8} {:9}  {:>7.0}/s {:>7.1} MB/s  p50 {:>6.0} µs  p99 {:>6.0} µs",
                row.bytes >> 10,
                row.back_end,
                row.sync,
                row.per_s,
                row.bytes_per_s / 1e6,
                row.p50_us,
                row.p99_us
            )?;
        }
        for row in &self.read {
            writeln!(
                f,
                "    direct read {:>5} KiB  {} in flight  {:.1} MB/s",
                row.bytes >> 10,
                row.depth,
                row.bytes_per_s / 1e6
            )?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "    skipped: {note}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_cases_are_measured_and_scratch_file_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let mut device = DeviceBench::open(dir.path()).unwrap();
        device.measure_round(Duration::from_millis(1)).unwrap();
        let sample = device.measure_round(Duration::from_millis(1)).unwrap();
        assert!(sample.syncs_per_s > 0.0 && sample.write_bytes_per_s > 0.0 && sample.read_bytes_per_s > 0.0);
        let report = device.report();
        assert_eq!(report.sync_append.len(), device.variants.len() * APPEND_BYTES.len());
        assert!(
            report
                .sync_append
                .iter()
                .all(|append| append.per_s > 0.0 && append.p50_us > 0.0 && append.p50_us <= append.p99_us),
            "{report:?}"
        );
        assert!(report.read.iter().all(|r| r.bytes_per_s > 0.0) && report.single_write.is_some());
        assert!(report.sync_append.iter().any(|append| append.bytes == 4096));
        drop(device);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
