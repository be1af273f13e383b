//! Counts the cost of retaining data: read and write amplification, and the index memory and startup reads of a large
//! WAL.
//!
//! Each [`Workload`] runs against its own WAL on a real disk, without a node around it. Nothing is timed.
//!
//! The WAL first writes the entries of all partitions interleaved into its segments. Once those exceed the *budget*
//! (`wal.budget`), a background *segment rewrite* copies the retained entries into *sorted segments*, where each
//! partition's entries are contiguous. The WAL also writes a *summary* (an on-disk index) for its segments, and
//! *checkpoints* of its in-memory state, from which recovery starts.
//!
//! `scale` divides the segment size, the batch size and the budget, so that a small WAL has as many files and index
//! entries as a large WAL. The page size does not scale, so read amplification is counted only at scale 1.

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
    /// 32 partitions retain large entries of 16 KiB, as if their clients batched records.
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
    /// The number of entries appended so far.
    entries: u64,
    /// The bytes of those entries, including their headers.
    entry_bytes: u64,
}

impl Sample {
    fn capture(driver: &Driver) -> Sample {
        Sample {
            stats: driver.wal.stats(),
            entries: driver.appended_entries,
            entry_bytes: driver.appended_bytes,
        }
    }

    /// The increase of a counter since `earlier`.
    fn since(&self, earlier: &Sample, counter: impl Fn(&Stats) -> u64) -> f64 {
        (counter(&self.stats) - counter(&earlier.stats)) as f64
    }

    /// Background write amplification since `earlier`: the bytes of sorted segments, summaries and checkpoints written
    /// per byte of entries.
    fn background_write_amplification(&self, earlier: &Sample) -> f64 {
        let written = |stats: &Stats| {
            stats.rewrite_written_bytes + stats.summary_bytes + stats.checkpoint_written_bytes
        };
        self.since(earlier, written) / (self.entry_bytes - earlier.entry_bytes) as f64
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
            // Always allocate new segments instead of filling them with zeros, because zero-filling the segments of a
            // growing WAL is not a cost of retaining data.
            allocate_from: 0,
            ..defaults
        }
    }

    /// Runs one workload. Fails if the settings are out of range, or if the directory has too little free space.
    fn measure(&self, (name, workload): (&str, Workload)) -> Result<Vec<Measurement>, BenchError> {
        if !self.scale.is_power_of_two() || self.scale > SCALE_MAX || self.partitions == 0 || self.budgets < 3
        {
            let message = format!(
                "the scale must be a power of two up to {SCALE_MAX}, with at least one partition and three budgets"
            );
            return Err(BenchError::Options(message));
        }
        // Some workloads have a fixed size. At scale 4, segments are 16 MiB.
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
        // The free space that the workload needs, in multiples of the budget.
        let budgets_on_disk = match workload {
            Workload::Retained | Workload::Batches | Workload::SingleWriterRetained => {
                self.budgets.saturating_add(2)
            }
            _ => 1,
        };
        let work_dir = WorkDir::new(&self.dir, budgets_on_disk.saturating_mul(budget))?;
        let mut driver = Driver::open(Self::options(work_dir.path().join("wal"), self.scale))?;
        eprintln!("{name}");
        // Each figure is a name, the measured value and the design target.
        let figures = match workload {
            Workload::Retained => self.measure_retained(&mut driver)?,
            Workload::Trimmed => {
                let (start, end) =
                    self.fill(&mut driver, self.partitions, self.payload_bytes(), Retention::Trim)?;
                vec![("trimmed_background_writes_per_byte", end.background_write_amplification(&start), 0.2)]
            }
            Workload::Batches => {
                let (partitions, payload_bytes) = (32, 16 << 10);
                let (start, end) = self.fill(&mut driver, partitions, payload_bytes, Retention::RetainAll)?;
                vec![("batches_background_writes_per_byte", end.background_write_amplification(&start), 0.1)]
            }
            Workload::SingleWriterRetained => {
                self.measure_single_writer(&mut driver, Retention::RetainAll)?
            }
            Workload::SingleWriterTrimmed => self.measure_single_writer(&mut driver, Retention::Trim)?,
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
        partitions: u64,
        payload_bytes: usize,
        retention: Retention,
    ) -> Result<(Sample, Sample), BenchError> {
        let (budget, mut start) = (driver.budget(), None);
        // Each trim point is the bytes that the WAL had written, and the last index of the partitions at that time.
        let mut trim_points = std::collections::VecDeque::new();
        let (mut rewrites, mut reported_budgets) = (0, 0);
        for last_index in 1.. {
            (0..partitions).try_for_each(|partition| driver.append(partition, payload_bytes))?;
            if partitions == 1 {
                driver.sync()?;
            }
            let stats = driver.wal.stats();
            // After every sixteenth of the budget, note the current index. Once a further quarter of the budget has
            // been written, trim up to that index.
            if retention == Retention::Trim
                && trim_points.back().is_none_or(|(bytes, _)| stats.bytes >= bytes + budget / 16)
            {
                trim_points.push_back((stats.bytes, last_index));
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
            // Either a rewrite has just finished, or the interleaved segments are far too few for a rewrite to start.
            let is_between_rewrites = std::mem::replace(&mut rewrites, stats.rewrites) != stats.rewrites
                || stats.unsorted_bytes < budget / 2;
            match start {
                None if is_between_rewrites && stats.bytes >= self.budgets * budget / 3 => {
                    start = Some(Sample::capture(driver))
                }
                Some(_) if is_between_rewrites && stats.bytes >= self.budgets * budget => break,
                _ => {}
            }
        }
        driver.sync()?;
        let end = Sample::capture(driver);
        Ok((start.unwrap_or(end), end))
    }

    /// Measures the workload `Retained`: write amplification, and then either read amplification (at scale 1), or index
    /// memory, checkpoint size and startup reads, extrapolated to 1 TiB.
    fn measure_retained(&self, driver: &mut Driver) -> Result<Vec<Figure>, BenchError> {
        let (start, end) = self.fill(driver, self.partitions, self.payload_bytes(), Retention::RetainAll)?;
        let mut figures =
            vec![("kept_background_writes_per_byte", end.background_write_amplification(&start), 1.2)];
        driver.run_until_idle()?;
        let (stats, index_bytes) = (driver.wal.stats(), driver.wal.index_bytes());
        if self.scale == 1 {
            // One partition's old entries are in sorted segments, and its newest ("young") entries are still
            // interleaved. The boundary is only estimated, so read three quarters of each part, from the far end.
            let (partition, last_index) = (self.partitions / 2, end.entries / self.partitions);
            let unsorted_entries = last_index * stats.unsorted_bytes / stats.bytes;
            figures.push((
                "sorted_reads_per_byte",
                driver.read_amplification(partition, 1, (last_index - unsorted_entries) * 3 / 4)?,
                1.4,
            ));
            figures.push((
                "young_reads_per_byte",
                driver.read_amplification(partition, last_index - unsorted_entries * 3 / 4, last_index)?,
                6.0,
            ));
            return Ok(figures);
        }
        let startup_read_bytes = driver.reopen()?;
        // In its first event-loop tick, a checkpoint encodes the replica states and the spans (index entries for the
        // newest records). They do not grow with the retained data, so they are not extrapolated.
        let factor_to_tib = TIB / (end.entry_bytes * self.scale) as f64;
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

    fn measure_single_writer(
        &self,
        driver: &mut Driver,
        retention: Retention,
    ) -> Result<Vec<Figure>, BenchError> {
        let (partitions, payload_bytes) = (1, 1024);
        let (start, end) = self.fill(driver, partitions, payload_bytes, retention)?;
        let kib_per_entry = |counter: fn(&Stats) -> u64| {
            end.since(&start, counter) / (end.entries - start.entries) as f64 / KIB
        };
        let written_kib =
            kib_per_entry(|stats| stats.bytes + stats.rewrite_written_bytes + stats.summary_bytes);
        // Each checkpoint is read back once to verify it, so its bytes count as reads.
        let read_kib = kib_per_entry(|stats| stats.disk_read_bytes + stats.checkpoint_written_bytes);
        Ok(match retention {
            Retention::Trim => {
                vec![("lone_trimmed_writes_kib", written_kib, 8.6), ("lone_trimmed_reads_kib", read_kib, 0.5)]
            }
            Retention::RetainAll => {
                vec![("lone_kept_writes_kib", written_kib, 9.7), ("lone_kept_reads_kib", read_kib, 8.5)]
            }
        })
    }
}

/// What a workload does with its old records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retention {
    RetainAll,
    /// Records are trimmed once another quarter of the budget has been written.
    Trim,
}

/// The name, the value and the design target of a measurement.
type Figure = (&'static str, f64, f64);

/// Measures the workload `Quiet`: the bytes that the WAL reads to preserve the few records of the low-traffic
/// partitions while it reclaims the space of the busy partition.
fn measure_quiet(driver: &mut Driver) -> Result<Vec<Figure>, BenchError> {
    // Partitions 0 to 99 are the low-traffic partitions. In each round they append 64 bytes, and the busy partition
    // appends 80 kB. Every 100 rounds, all records of the busy partition are trimmed.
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
