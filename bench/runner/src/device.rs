//! The figures of the raw device, in the directory of the load and in the same run.
//!
//! The measurements use the same I/O interface as the engine, so that differences come from the engine. They
//! cover durable appends by size, with each back-end and each way of syncing, and direct sequential reads.
//! They are taken in rounds that alternate with the load, because the speed of a device can change by a third
//! from minute to minute. The report has the medians.

use crate::clock;
use crate::error::BenchError;
use crate::payload::{Payloads, Stamp};
use crate::report::{DeviceSample, Spread};
use crate::scratch::ScratchFile;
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

/// Sizes of the sync appends.
pub const APPEND_BYTES: [usize; 4] = [4 << 10, 16 << 10, 64 << 10, 1 << 20];
const READ_BYTES: usize = 1 << 20;
const READ_DEPTHS: [usize; 2] = [1, 4];
/// The disk space that a measurement takes.
pub const FILE_BYTES: u64 = 64 << 20;
/// The minimum number of operations in a cell, however slow they are.
const OPERATIONS_MIN: u64 = 5;

/// A combination of back-end and sync mode.
struct IoVariant {
    back_end: BackEnd,
    sync: SyncMode,
    io: Box<dyn Io>,
    file: FileId,
}

/// The measurements of one size with one back-end and sync mode, over all rounds.
#[derive(Debug)]
struct DeviceMeasurement {
    per_s: Vec<f64>,
    nanos: Histogram<u64>,
}

impl DeviceMeasurement {
    fn new() -> DeviceMeasurement {
        let nanos = Histogram::new_with_bounds(1, 60_000_000_000, 3);
        DeviceMeasurement { per_s: Vec::new(), nanos: nanos.expect("the bounds are constant and valid") }
    }

    fn micros(&self, quantile: f64) -> f64 {
        (self.nanos.value_at_quantile(quantile) as f64 / 100.0).round() / 10.0
    }

    fn median(&self) -> f64 {
        Spread::of(&self.per_s).map_or(0.0, |spread| spread.median)
    }
}

/// The device under a directory, being measured.
pub struct Device {
    ways: Vec<IoVariant>,
    appends: Vec<DeviceMeasurement>,
    reads: Vec<DeviceMeasurement>,
    data: Bytes,
    rounds: u32,
    offset: u64,
    scratch: ScratchFile,
    notes: Vec<String>,
}

/// The figures of durable appends of one size, with one back-end and sync mode.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AppendFigures {
    /// The size of each write.
    pub bytes: usize,
    /// The name of the back-end.
    pub back_end: String,
    /// The name of the sync mode.
    pub sync: String,
    /// Durable writes per second, one at a time: the median of the rounds.
    pub per_s: f64,
    /// Durable bytes per second: the median of the rounds.
    pub bytes_per_s: f64,
    /// Median latency.
    pub p50_us: f64,
    /// The 99th percentile of the latency.
    pub p99_us: f64,
}

/// Direct sequential reads.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReadFigures {
    /// The size of each read.
    pub bytes: usize,
    /// The number of reads in flight.
    pub depth: usize,
    /// Bytes read per second: the median of the rounds.
    pub bytes_per_s: f64,
}

/// The latency of a single writer's durable one-page writes, with the back-end and sync mode that have the best median.
/// It is the reference for one writer's latency.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoneWrite {
    /// The name of the back-end.
    pub back_end: String,
    /// The name of the sync mode.
    pub sync: String,
    /// Median latency.
    pub p50_us: f64,
    /// The 99th percentile of the latency.
    pub p99_us: f64,
}

/// The device's figures.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceReport {
    /// The number of rounds behind the medians.
    pub rounds: u32,
    /// Sync appends.
    pub sync_append: Vec<AppendFigures>,
    /// See [`LoneWrite`].
    pub lone_write: Option<LoneWrite>,
    /// Reads.
    pub read: Vec<ReadFigures>,
    /// The measurements that were left out, with reasons.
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

impl Device {
    /// Prepares to measure in `dir`, which is created if need be: takes 64 MiB there until it is dropped.
    ///
    /// # Errors
    /// If the file cannot be made. A back-end that is not there is left out, with a note.
    pub fn open(dir: &Path) -> Result<Device, BenchError> {
        let mut first = open_back_end(BackEnd::Blocking, &IoOptions::small())?;
        let scratch = ScratchFile::create(&mut *first, dir, FILE_BYTES)?;
        drop(first);
        let (mut ways, mut notes) = (Vec::new(), Vec::new());
        for back_end in [BackEnd::Uring, BackEnd::Blocking] {
            for sync in [SyncMode::Dsync, SyncMode::Fdatasync] {
                match IoVariant::open(back_end, sync, &scratch)? {
                    Ok(way) => ways.push(way),
                    Err(error) => notes.push(format!("{}: {error}", back_end_name(back_end))),
                }
            }
        }
        notes.dedup();
        Ok(Device {
            appends: (0..ways.len() * APPEND_BYTES.len()).map(|_| DeviceMeasurement::new()).collect(),
            reads: READ_DEPTHS.iter().map(|_| DeviceMeasurement::new()).collect(),
            data: noise(
                &*ways.first().ok_or_else(|| BenchError::Target("no back-end can be opened".into()))?.io,
            ),
            ways,
            rounds: 0,
            offset: 0,
            scratch,
            notes,
        })
    }

    /// Measures every cell once, for about `each`, and returns the best figures of this round.
    ///
    /// # Errors
    /// If an operation fails.
    pub fn round(&mut self, each: Duration) -> Result<DeviceSample, BenchError> {
        let mut cells = self.appends.iter_mut();
        for bytes in APPEND_BYTES {
            let data = self.data.slice(..bytes);
            for (way, cell) in self.ways.iter_mut().zip(&mut cells) {
                let mut clock = Stopwatch::start();
                while clock.goes_on(each) {
                    if self.offset + bytes as u64 > self.scratch.bytes() {
                        self.offset = 0;
                    }
                    let data = vec![data.clone()];
                    way.run(Op::WriteDurable { file: way.file, offset: self.offset, data })?;
                    self.offset += bytes as u64;
                    cell.nanos.saturating_record(clock.lap());
                }
                cell.per_s.push(clock.per_s());
            }
        }
        if let Some(way) = self.ways.first_mut() {
            for (depth, cell) in READ_DEPTHS.into_iter().zip(&mut self.reads) {
                cell.per_s.push(way.read(self.scratch.bytes(), depth, each)?);
            }
        }
        self.rounds += 1;
        let best = |cells: &[DeviceMeasurement]| {
            cells.iter().filter_map(|cell| cell.per_s.last().copied()).fold(0.0, f64::max)
        };
        let (ways, largest) = (self.ways.len(), APPEND_BYTES.len() - 1);
        Ok(DeviceSample {
            syncs_per_s: best(&self.appends[..ways]).round(),
            write_bytes_per_s: (best(&self.appends[largest * ways..]) * APPEND_BYTES[largest] as f64).round(),
            read_bytes_per_s: (best(&self.reads) * READ_BYTES as f64).round(),
        })
    }

    /// The figures so far.
    pub fn report(&self) -> DeviceReport {
        let sizes = APPEND_BYTES.into_iter().flat_map(|bytes| self.ways.iter().map(move |way| (bytes, way)));
        let sync_append: Vec<AppendFigures> = sizes
            .zip(&self.appends)
            .map(|((bytes, way), cell)| AppendFigures {
                bytes,
                back_end: back_end_name(way.back_end).to_owned(),
                sync: sync_name(way.sync).to_owned(),
                per_s: cell.median().round(),
                bytes_per_s: (cell.median() * bytes as f64).round(),
                p50_us: cell.micros(0.5),
                p99_us: cell.micros(0.99),
            })
            .collect();
        let read = READ_DEPTHS.into_iter().zip(&self.reads).map(|(depth, cell)| ReadFigures {
            bytes: READ_BYTES,
            depth,
            bytes_per_s: (cell.median() * READ_BYTES as f64).round(),
        });
        let lone = sync_append.iter().filter(|f| f.bytes == APPEND_BYTES[0]);
        let lone = lone.min_by(|a, b| a.p50_us.total_cmp(&b.p50_us));
        DeviceReport {
            rounds: self.rounds,
            lone_write: lone.map(|f| LoneWrite {
                back_end: f.back_end.clone(),
                sync: f.sync.clone(),
                p50_us: f.p50_us,
                p99_us: f.p99_us,
            }),
            read: read.collect(),
            sync_append,
            notes: self.notes.clone(),
        }
    }
}

/// Incompressible pages.
fn noise(io: &dyn Io) -> Bytes {
    let longest = APPEND_BYTES[APPEND_BYTES.len() - 1];
    let mut buffer = io.buffers().take(longest);
    let mut payloads = Payloads::new(longest).expect("it is a payload's length");
    buffer.copy_from_slice(&payloads.make(Stamp { writer: 0, sequence: 0 }));
    buffer.freeze()
}

impl IoVariant {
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
        let mut done: Vec<Completion> = Vec::with_capacity(1);
        while done.is_empty() {
            self.io.poll(Wait::Forever, &mut done);
        }
        Ok(done.remove(0).result?)
    }

    /// Reads sequentially from the start of the file, with `depth` reads in flight. Returns reads per second.
    fn read(&mut self, file_bytes: u64, depth: usize, each: Duration) -> Result<f64, BenchError> {
        let mut idle: Vec<AlignedBuf> = (0..depth).map(|_| self.io.buffers().take(READ_BYTES)).collect();
        let (mut offset, mut flying) = (0, 0);
        let mut clock = Stopwatch::start();
        let mut done = Vec::new();
        loop {
            let goes_on = clock.goes_on(each);
            while goes_on && let Some(buffer) = idle.pop() {
                self.io.submit(TAG, Op::Read { file: self.file, offset, buffer });
                offset = (offset + READ_BYTES as u64) % file_bytes;
                flying += 1;
            }
            if flying == 0 {
                return Ok(clock.per_s());
            }
            self.io.poll(Wait::Forever, &mut done);
            for completion in done.drain(..) {
                flying -= 1;
                clock.lap();
                match completion.result? {
                    Output::Read { buffer, bytes } if bytes == READ_BYTES => idle.push(buffer),
                    other => return Err(BenchError::Target(format!("reading the device gave {other:?}"))),
                }
            }
        }
    }
}

/// Times one cell.
struct Stopwatch {
    began: clock::Moment,
    lap: clock::Moment,
    laps: u64,
}

impl Stopwatch {
    fn start() -> Stopwatch {
        let now = clock::now();
        Stopwatch { began: now, lap: now, laps: 0 }
    }
    fn goes_on(&self, each: Duration) -> bool {
        self.laps < OPERATIONS_MIN || self.lap.since(self.began) < each
    }
    /// Nanoseconds since the lap before.
    fn lap(&mut self) -> u64 {
        let now = clock::now();
        let nanos = now.nanos_since(self.lap);
        self.lap = now;
        self.laps += 1;
        nanos
    }
    fn per_s(&self) -> f64 {
        crate::usage::ratio(self.laps as f64, self.lap.since(self.began).as_secs_f64())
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
                "    direct read {:>5} KiB  {} at once  {:.1} MB/s",
                row.bytes >> 10,
                row.depth,
                row.bytes_per_s / 1e6
            )?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "    left out: {note}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cell_is_measured_and_the_file_goes_away() {
        let dir = tempfile::tempdir().unwrap();
        let mut device = Device::open(dir.path()).unwrap();
        device.round(Duration::from_millis(1)).unwrap();
        let sample = device.round(Duration::from_millis(1)).unwrap();
        assert!(sample.syncs_per_s > 0.0 && sample.write_bytes_per_s > 0.0 && sample.read_bytes_per_s > 0.0);
        let report = device.report();
        assert_eq!(report.sync_append.len(), device.ways.len() * APPEND_BYTES.len());
        assert!(
            report.sync_append.iter().all(|f| f.per_s > 0.0 && f.p50_us > 0.0 && f.p50_us <= f.p99_us),
            "{report:?}"
        );
        assert!(report.read.iter().all(|r| r.bytes_per_s > 0.0) && report.lone_write.is_some());
        assert!(report.sync_append.iter().any(|f| f.bytes == 4096));
        drop(device);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
