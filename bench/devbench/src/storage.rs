//! Counts the cost of retaining data: read and write amplification, and the index memory and startup reads of a large
//! WAL.
//!
//! Each [`Workload`] runs against its own WAL on a real disk, without a node around it. Nothing is timed. `scale`
//! divides the segment size, the batch size and the budget (`wal.budget`: the bytes of segments with interleaved
//! partitions that the WAL keeps before it rewrites them into sorted segments), so that a small WAL has as many files
//! and index entries as a large one. The page size does not scale, so read amplification is counted only at scale 1.

mod driver;

use crate::BoxError;
use crate::output::OutputArgs;
use driver::Driver;
use serde::Serialize;
use std::path::PathBuf;
use tidelog_runner::{BenchError, WorkDir};
use tidelog_types::{Incarnation, NodeId, ShardId};
use tidelog_wal::{Options, Stats};

const KIB: f64 = 1024.0;
const MIB: f64 = KIB * KIB;
const TIB: f64 = MIB * MIB;
/// The largest scale, at which the batch size limit reaches its minimum.
const SCALE_MAX: u64 = 64;

pub(crate) const EXAMPLES: &str = "Examples:
  cargo xtask devbench storage --dir .
  cargo xtask devbench storage --dir . --shape kept --budgets 256
  cargo xtask devbench storage --dir . --shape kept --scale 1 --budgets 3

The run counts bytes and measures no time. At scale 64 a budget has 64 MiB, and 256 budgets have the files and the index of \
1 TiB. Reads are counted only at scale 1, where a budget has 4 GiB.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Write into a new directory below this one
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Run only these workloads. Default: all
    #[arg(long, value_name = "A,B", value_delimiter = ',', value_parser = Workload::ALL.map(|(name, _)| name))]
    shape: Vec<String>,
    /// Divide segments, batches and wal.budget by this power of two
    #[arg(long, value_name = "N", default_value_t = SCALE_MAX)]
    scale: u64,
    /// Number of partitions in the workloads "kept" and "trimmed"
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    partitions: u64,
    /// Bytes that the workloads "kept", "trimmed" and "batches" write, in multiples of wal.budget
    #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(u64).range(3..=1 << 20))]
    budgets: u64,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(Args { dir, shape, scale, partitions, budgets, output }: Args) -> Result<(), BoxError> {
    crate::clean_up_on_interrupt(&dir)?;
    let (run, mut measurements) = (StorageRun { dir, scale, partitions, budgets }, Vec::new());
    for named_workload in
        Workload::ALL.into_iter().filter(|(name, _)| shape.is_empty() || shape.iter().any(|it| it == name))
    {
        measurements.extend(run.measure(named_workload)?);
    }
    let row = |measurement: &Measurement| {
        [measurement.name.into(), format!("{:.2}", measurement.value), measurement.goal.to_string()]
    };
    Ok(output.print(&measurements, ["COUNT", "VALUE", "GOAL"], row)?)
}

/// A workload whose storage cost is counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Workload {
    /// Appends go round-robin to many partitions, and all records are retained.
    Retained,
    /// Like `Retained`, but records are trimmed once another quarter of the budget has been written.
    Trimmed,
    /// 32 partitions retain entries of 16 KiB.
    Batches,
    /// A single writer waits until each record is durable, and all records are retained. It writes three times the
    /// budget at [`SCALE_MAX`].
    SingleWriterRetained,
    /// Like `SingleWriterRetained`, but the records are trimmed.
    SingleWriterTrimmed,
    /// 100 low-traffic partitions retain small records next to a busy partition that is trimmed. Segments are 16 MiB.
    Quiet,
}

impl Workload {
    /// All workloads, with their names on the command line.
    const ALL: [(&str, Workload); 6] = [
        ("kept", Workload::Retained),
        ("trimmed", Workload::Trimmed),
        ("batches", Workload::Batches),
        ("lone-kept", Workload::SingleWriterRetained),
        ("lone-trimmed", Workload::SingleWriterTrimmed),
        ("quiet", Workload::Quiet),
    ];
}

/// The settings of a benchmark run.
#[derive(Clone, Debug)]
struct StorageRun {
    /// The WALs are created below this directory, and removed afterwards.
    dir: PathBuf,
    /// The divisor of the WAL's sizes: a power of two up to [`SCALE_MAX`].
    scale: u64,
    /// The number of partitions in the workloads `Retained` and `Trimmed`.
    partitions: u64,
    /// The bytes that a workload writes, in multiples of the budget. The first third is warm-up and is not counted.
    budgets: u64,
}

/// One result of the benchmark.
#[derive(Clone, Debug, Serialize)]
struct Measurement {
    /// A stable name, which ends with the unit.
    name: &'static str,
    /// The measured value.
    value: f64,
    /// The design target, for 1,000 partitions.
    goal: f64,
}

/// A snapshot of the counters.
#[derive(Clone, Copy)]
struct Sample {
    stats: Stats,
    /// The number of entries appended so far, and their bytes including headers.
    entries: u64,
    bytes: u64,
}

impl Sample {
    fn capture(driver: &Driver) -> Sample {
        Sample { stats: driver.wal.stats(), entries: driver.entries, bytes: driver.bytes }
    }

    /// The increase of a counter since `before`.
    fn since(&self, before: &Sample, counter: impl Fn(&Stats) -> u64) -> f64 {
        (counter(&self.stats) - counter(&before.stats)) as f64
    }

    /// Background write amplification since `before`: the bytes of sorted segments, summaries and checkpoints written
    /// per byte of entries.
    fn background_write_amplification(&self, before: &Sample) -> f64 {
        let written = |stats: &Stats| {
            stats.rewrite_written_bytes + stats.summary_bytes + stats.checkpoint_written_bytes
        };
        self.since(before, written) / (self.bytes - before.bytes) as f64
    }
}

impl StorageRun {
    fn options(dir: PathBuf, scale: u64) -> Options {
        let defaults = Options::new(dir, NodeId(1), ShardId(0), Incarnation(1));
        Options {
            segment_bytes: defaults.segment_bytes / scale,
            batch_bytes_max: defaults.batch_bytes_max / scale as usize,
            checkpoint_every: defaults.checkpoint_every / scale,
            interleaved_budget: defaults.interleaved_budget / scale,
            cache_bytes_max: defaults.cache_bytes_max / scale as usize,
            // Zero-filling the new segments of a growing WAL is not a cost of retaining data.
            allocate_from: 0,
            ..defaults
        }
    }

    /// Runs one workload. Fails if the settings are out of range, or if the directory has too little free space.
    fn measure(&self, (name, workload): (&str, Workload)) -> Result<Vec<Measurement>, BenchError> {
        if !self.scale.is_power_of_two() || self.scale > SCALE_MAX || self.partitions == 0 || self.budgets < 3
        {
            let message = format!(
                "the scale is a power of two up to {SCALE_MAX}, with a partition and three budgets at least"
            );
            return Err(BenchError::Options(message));
        }
        let (scale, budgets) = match workload {
            Workload::SingleWriterRetained | Workload::SingleWriterTrimmed => (SCALE_MAX, 3),
            Workload::Quiet => (4, 3),
            _ => (self.scale, self.budgets),
        };
        StorageRun { scale, budgets, ..self.clone() }.measure_with_exact_settings((name, workload))
    }

    fn measure_with_exact_settings(
        &self,
        (name, workload): (&str, Workload),
    ) -> Result<Vec<Measurement>, BenchError> {
        let budget = Self::options(PathBuf::new(), self.scale).interleaved_budget;
        let budgets_on_disk = match workload {
            Workload::Retained | Workload::Batches | Workload::SingleWriterRetained => {
                self.budgets.saturating_add(2)
            }
            _ => 1,
        };
        let work_dir = WorkDir::new(&self.dir, budgets_on_disk.saturating_mul(budget))?;
        let mut driver = Driver::open(Self::options(work_dir.path().join("wal"), self.scale))?;
        eprintln!("{name}");
        let figures = match workload {
            Workload::Retained => self.measure_retained(&mut driver)?,
            Workload::Trimmed => {
                let (before, after) =
                    self.fill(&mut driver, (self.partitions, self.payload_bytes()), true)?;
                vec![(
                    "trimmed_background_writes_per_byte",
                    after.background_write_amplification(&before),
                    0.2,
                )]
            }
            Workload::Batches => {
                let (before, after) = self.fill(&mut driver, (32, 16 << 10), false)?;
                vec![(
                    "batches_background_writes_per_byte",
                    after.background_write_amplification(&before),
                    0.1,
                )]
            }
            Workload::SingleWriterRetained | Workload::SingleWriterTrimmed => {
                self.measure_single_writer(&mut driver, workload == Workload::SingleWriterTrimmed)?
            }
            Workload::Quiet => measure_quiet(&mut driver)?,
        };
        driver.close();
        Ok(figures.into_iter().map(|(name, value, goal)| Measurement { name, value, goal }).collect())
    }

    /// The payload size in bytes. Scaled runs use smaller records, so that even a small segment holds some records of
    /// every partition.
    const fn payload_bytes(&self) -> usize {
        if self.scale == 1 { 1024 } else { 512 }
    }

    /// Writes `self.budgets` times the budget, round-robin to `partitions`. With one partition, it waits until each
    /// record is durable. Returns the counters after the first third and at the end. If segment rewrites run, both
    /// samples are taken right after a rewrite, so that only complete rewrites lie between them.
    fn fill(
        &self,
        driver: &mut Driver,
        (partitions, payload_bytes): (u64, usize),
        trims: bool,
    ) -> Result<(Sample, Sample), BenchError> {
        let (budget, mut before) = (driver.budget(), None);
        let mut trim_points = std::collections::VecDeque::new();
        let (mut rewrites, mut reported_budgets) = (0, 0);
        for round in 1.. {
            (0..partitions).try_for_each(|partition| driver.append(partition, payload_bytes))?;
            if partitions == 1 {
                driver.sync()?;
            }
            let stats = driver.wal.stats();
            if trims && trim_points.back().is_none_or(|(bytes, _)| stats.bytes >= bytes + budget / 16) {
                trim_points.push_back((stats.bytes, round));
                if let Some((_, first_retained)) =
                    trim_points.pop_front_if(|(bytes, _)| stats.bytes >= *bytes + budget / 4)
                {
                    (0..partitions).try_for_each(|partition| driver.trim(partition, first_retained))?;
                }
            }
            if stats.bytes / budget > reported_budgets {
                reported_budgets += 1;
                eprintln!(
                    "  {reported_budgets}/{} {} passes",
                    self.budgets.max(reported_budgets),
                    stats.rewrites
                );
            }
            let is_between_rewrites = std::mem::replace(&mut rewrites, stats.rewrites) != stats.rewrites
                || stats.unsorted_bytes < budget / 2;
            match before {
                None if is_between_rewrites && stats.bytes >= self.budgets * budget / 3 => {
                    before = Some(Sample::capture(driver))
                }
                Some(_) if is_between_rewrites && stats.bytes >= self.budgets * budget => break,
                _ => {}
            }
        }
        driver.sync()?;
        let after = Sample::capture(driver);
        Ok((before.unwrap_or(after), after))
    }

    fn measure_retained(&self, driver: &mut Driver) -> Result<Vec<Figure>, BenchError> {
        let (before, after) = self.fill(driver, (self.partitions, self.payload_bytes()), false)?;
        let mut figures =
            vec![("kept_background_writes_per_byte", after.background_write_amplification(&before), 1.2)];
        driver.run_until_idle()?;
        let (stats, index_bytes) = (driver.wal.stats(), driver.wal.index_bytes());
        if self.scale == 1 {
            let (partition, last) = (self.partitions / 2, after.entries / self.partitions);
            let unsorted_entries = last * stats.unsorted_bytes / stats.bytes;
            figures.push((
                "sorted_reads_per_byte",
                driver.read_amplification(partition, 1, (last - unsorted_entries) * 3 / 4)?,
                1.4,
            ));
            figures.push((
                "young_reads_per_byte",
                driver.read_amplification(partition, last - unsorted_entries * 3 / 4, last)?,
                6.0,
            ));
            return Ok(figures);
        }
        let startup_read_bytes = driver.reopen()?;
        // A checkpoint encodes the spans and the replica states in its first tick. They do not grow with the data, so
        // they are not extrapolated.
        let factor_to_tib = TIB / (after.bytes * self.scale) as f64;
        let first_tick_bytes = stats.checkpoint_first_tick_bytes as f64;
        figures.extend([
            ("index_per_tib_mib", index_bytes as f64 * factor_to_tib / MIB, 48.0),
            (
                "checkpoint_per_tib_mib",
                (first_tick_bytes + (stats.checkpoint_bytes as f64 - first_tick_bytes) * factor_to_tib) / MIB,
                14.0,
            ),
            ("longest_turn_encoded_mib", first_tick_bytes / MIB, 4.0),
            ("start_reads_per_tib_mib", startup_read_bytes as f64 * factor_to_tib / MIB, 320.0),
        ]);
        Ok(figures)
    }

    fn measure_single_writer(&self, driver: &mut Driver, trims: bool) -> Result<Vec<Figure>, BenchError> {
        let (before, after) = self.fill(driver, (1, 1024), trims)?;
        let kib_per_entry = |counter: fn(&Stats) -> u64| {
            after.since(&before, counter) / (after.entries - before.entries) as f64 / KIB
        };
        let written = kib_per_entry(|stats| stats.bytes + stats.rewrite_written_bytes + stats.summary_bytes);
        let read = kib_per_entry(|stats| stats.disk_read_bytes + stats.checkpoint_written_bytes);
        Ok(match trims {
            true => vec![("lone_trimmed_writes_kib", written, 8.6), ("lone_trimmed_reads_kib", read, 0.5)],
            false => vec![("lone_kept_writes_kib", written, 9.7), ("lone_kept_reads_kib", read, 8.5)],
        })
    }
}

/// The name, the value and the design target of a measurement.
type Figure = (&'static str, f64, f64);

fn measure_quiet(driver: &mut Driver) -> Result<Vec<Figure>, BenchError> {
    const BUSY_PARTITION: u64 = 100;
    for round in 1..=1500 {
        (0..BUSY_PARTITION).try_for_each(|partition| driver.append(partition, 64))?;
        driver.append(BUSY_PARTITION, 80_000)?;
        if round % 100 == 0 {
            driver.trim(BUSY_PARTITION, round + 1)?;
        }
        driver.sync()?;
    }
    driver.run_until_idle()?;
    Ok(vec![("quiet_reads_mib", driver.wal.stats().disk_read_bytes as f64 / MIB, 200.0)])
}
