//! The counted cost of keeping data: bytes read and written for each byte, and the memory and the start of a large WAL.
//!
//! Each [`Shape`] runs on a WAL of its own on a real disk, without a node around it. Nothing is timed. With a `scale`,
//! segments, batches and the budget are that many times smaller, so that a small WAL has the files and refs of a large one.
//! Pages do not scale, so the costs of reads are counted only at scale 1.

mod driver;

use crate::Failure;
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
/// The largest scale, at which a batch has its least size.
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
    /// Run only these loads. Default: all
    #[arg(long, value_name = "A,B", value_delimiter = ',', value_parser = Shape::ALL.map(|(name, _)| name))]
    shape: Vec<String>,
    /// Divide segments, batches and wal.budget by this power of two
    #[arg(long, value_name = "N", default_value_t = SCALE_MAX)]
    scale: u64,
    /// Number of partitions of the loads kept and trimmed
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    partitions: u64,
    /// Bytes that the loads kept, trimmed and batches write, in budgets
    #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(u64).range(3..=1 << 20))]
    budgets: u64,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(Args { dir, shape, scale, partitions, budgets, output }: Args) -> Result<(), Failure> {
    crate::clean_up_on_interrupt(&dir)?;
    let (run, mut counts) = (StorageRun { dir, scale, partitions, budgets }, Vec::new());
    for named in
        Shape::ALL.into_iter().filter(|(name, _)| shape.is_empty() || shape.iter().any(|it| it == name))
    {
        counts.extend(run.count(named)?);
    }
    let row = |count: &Count| [count.name.into(), format!("{:.2}", count.value), count.goal.to_string()];
    Ok(output.print(&counts, ["COUNT", "VALUE", "GOAL"], row)?)
}

/// A load whose cost is counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Shape {
    /// Many partitions take turns, and keep their records.
    Kept,
    /// The same, but the records are trimmed after a quarter of the budget.
    Trimmed,
    /// 32 partitions keep entries of 16 KiB.
    Batches,
    /// One writer waits for each record, and the records are kept. It writes three budgets at [`SCALE_MAX`].
    LoneKept,
    /// The same, but the records are trimmed.
    LoneTrimmed,
    /// 100 quiet partitions keep small records beside a busy one that is trimmed, in segments of 16 MiB.
    Quiet,
}

impl Shape {
    /// All shapes, with their names.
    const ALL: [(&str, Shape); 6] = [
        ("kept", Shape::Kept),
        ("trimmed", Shape::Trimmed),
        ("batches", Shape::Batches),
        ("lone-kept", Shape::LoneKept),
        ("lone-trimmed", Shape::LoneTrimmed),
        ("quiet", Shape::Quiet),
    ];
}

/// The settings of a count.
#[derive(Clone, Debug)]
struct StorageRun {
    /// The WALs are made below this directory, and removed afterwards.
    dir: PathBuf,
    /// A power of two up to [`SCALE_MAX`].
    scale: u64,
    /// The partitions of the shapes `Kept` and `Trimmed`.
    partitions: u64,
    /// The bytes that a shape writes, in budgets. The first third is not counted.
    budgets: u64,
}

/// One counted figure.
#[derive(Clone, Debug, Serialize)]
struct Count {
    /// A stable name, which ends with the unit.
    name: &'static str,
    /// The figure.
    value: f64,
    /// The design's figure, for 1,000 partitions.
    goal: f64,
}

/// The counters at one moment.
#[derive(Clone, Copy)]
struct Sample {
    stats: Stats,
    /// The entries so far, and their bytes with their headers.
    entries: u64,
    bytes: u64,
}

impl Sample {
    fn of(driver: &Driver) -> Sample {
        Sample { stats: driver.wal.stats(), entries: driver.entries, bytes: driver.bytes }
    }

    /// The growth of a counter since `before`.
    fn since(&self, before: &Sample, counter: impl Fn(&Stats) -> u64) -> f64 {
        (counter(&self.stats) - counter(&before.stats)) as f64
    }

    /// Bytes of sorted files, summaries and checkpoints for each byte of entries since `before`.
    fn background(&self, before: &Sample) -> f64 {
        let written =
            |stats: &Stats| stats.sorted_bytes + stats.summary_bytes + stats.checkpoint_written_bytes;
        self.since(before, written) / (self.bytes - before.bytes) as f64
    }
}

impl StorageRun {
    fn options(dir: PathBuf, scale: u64) -> Options {
        let usual = Options::new(dir, NodeId(1), ShardId(0), Incarnation(1));
        Options {
            segment_bytes: usual.segment_bytes / scale,
            batch_bytes_max: usual.batch_bytes_max / scale as usize,
            checkpoint_every: usual.checkpoint_every / scale,
            log_bytes_target: usual.log_bytes_target / scale,
            cache_bytes_max: usual.cache_bytes_max / scale as usize,
            // The zeros of a growing WAL are no cost of keeping data.
            allocate_from: 0,
            ..usual
        }
    }

    /// Runs one shape. Fails if the settings are out of range, or the directory has too little space.
    fn count(&self, (name, shape): (&str, Shape)) -> Result<Vec<Count>, BenchError> {
        if !self.scale.is_power_of_two() || self.scale > SCALE_MAX || self.partitions == 0 || self.budgets < 3
        {
            let rule = format!(
                "the scale is a power of two up to {SCALE_MAX}, with a partition and three budgets at least"
            );
            return Err(BenchError::Options(rule));
        }
        let (scale, budgets) = match shape {
            Shape::LoneKept | Shape::LoneTrimmed => (SCALE_MAX, 3),
            Shape::Quiet => (4, 3),
            _ => (self.scale, self.budgets),
        };
        StorageRun { scale, budgets, ..self.clone() }.count_as_set((name, shape))
    }

    fn count_as_set(&self, (name, shape): (&str, Shape)) -> Result<Vec<Count>, BenchError> {
        let budget = Self::options(PathBuf::new(), self.scale).log_bytes_target;
        let kept = match shape {
            Shape::Kept | Shape::Batches | Shape::LoneKept => self.budgets.saturating_add(2),
            _ => 1,
        };
        let place = WorkDir::new(&self.dir, kept.saturating_mul(budget))?;
        let mut driver = Driver::open(Self::options(place.path().join("wal"), self.scale))?;
        eprintln!("{name}");
        let counts = match shape {
            Shape::Kept => self.kept(&mut driver)?,
            Shape::Trimmed => {
                let (before, after) = self.fill(&mut driver, (self.partitions, self.payload()), true)?;
                vec![("trimmed_background_writes_per_byte", after.background(&before), 0.2)]
            }
            Shape::Batches => {
                let (before, after) = self.fill(&mut driver, (32, 16 << 10), false)?;
                vec![("batches_background_writes_per_byte", after.background(&before), 0.1)]
            }
            Shape::LoneKept | Shape::LoneTrimmed => self.lone(&mut driver, shape == Shape::LoneTrimmed)?,
            Shape::Quiet => quiet(&mut driver)?,
        };
        driver.close();
        Ok(counts.into_iter().map(|(name, value, goal)| Count { name, value, goal }).collect())
    }

    /// With smaller records, each partition has some in a small segment too.
    const fn payload(&self) -> usize {
        if self.scale == 1 { 1024 } else { 512 }
    }

    /// Writes the budgets, to `partitions` in turn. A lone writer has one partition. Returns the counters after the first
    /// third and at the end. If passes run, both follow a pass, so that whole passes lie between them.
    fn fill(
        &self,
        driver: &mut Driver,
        (partitions, payload): (u64, usize),
        trims: bool,
    ) -> Result<(Sample, Sample), BenchError> {
        let (budget, mut before) = (driver.budget(), None);
        let mut ends = std::collections::VecDeque::new();
        let (mut passes, mut told) = (0, 0);
        for round in 1.. {
            (0..partitions).try_for_each(|partition| driver.append(partition, payload))?;
            if partitions == 1 {
                driver.sync()?;
            }
            let stats = driver.wal.stats();
            if trims && ends.back().is_none_or(|(bytes, _)| stats.bytes >= bytes + budget / 16) {
                ends.push_back((stats.bytes, round));
                if let Some((_, end)) = ends.pop_front_if(|(bytes, _)| stats.bytes >= *bytes + budget / 4) {
                    (0..partitions).try_for_each(|partition| driver.trim(partition, end))?;
                }
            }
            if stats.bytes / budget > told {
                told += 1;
                eprintln!("  {told}/{} {} passes", self.budgets.max(told), stats.passes);
            }
            let is_between = std::mem::replace(&mut passes, stats.passes) != stats.passes
                || stats.unsorted_bytes < budget / 2;
            match before {
                None if is_between && stats.bytes >= self.budgets * budget / 3 => {
                    before = Some(Sample::of(driver))
                }
                Some(_) if is_between && stats.bytes >= self.budgets * budget => break,
                _ => {}
            }
        }
        driver.sync()?;
        let after = Sample::of(driver);
        Ok((before.unwrap_or(after), after))
    }

    fn kept(&self, driver: &mut Driver) -> Result<Vec<Figure>, BenchError> {
        let (before, after) = self.fill(driver, (self.partitions, self.payload()), false)?;
        let mut counts = vec![("kept_background_writes_per_byte", after.background(&before), 1.2)];
        driver.settle()?;
        let (stats, index_bytes) = (driver.wal.stats(), driver.wal.index_bytes());
        if self.scale == 1 {
            let (partition, last) = (self.partitions / 2, after.entries / self.partitions);
            let young = last * stats.unsorted_bytes / stats.bytes;
            counts.push(("sorted_reads_per_byte", driver.replay(partition, 1, (last - young) * 3 / 4)?, 1.4));
            counts.push(("young_reads_per_byte", driver.replay(partition, last - young * 3 / 4, last)?, 6.0));
            return Ok(counts);
        }
        let start_bytes = driver.open_again()?;
        // Spans and states do not grow with the data, so they are not multiplied.
        let times = TIB / (after.bytes * self.scale) as f64;
        let turn = stats.checkpoint_turn_bytes as f64;
        counts.extend([
            ("index_per_tib_mib", index_bytes as f64 * times / MIB, 48.0),
            ("checkpoint_per_tib_mib", (turn + (stats.checkpoint_bytes as f64 - turn) * times) / MIB, 14.0),
            ("longest_turn_encoded_mib", turn / MIB, 4.0),
            ("start_reads_per_tib_mib", start_bytes as f64 * times / MIB, 320.0),
        ]);
        Ok(counts)
    }

    fn lone(&self, driver: &mut Driver, trims: bool) -> Result<Vec<Figure>, BenchError> {
        let (before, after) = self.fill(driver, (1, 1024), trims)?;
        let each = |counter: fn(&Stats) -> u64| {
            after.since(&before, counter) / (after.entries - before.entries) as f64 / KIB
        };
        let written = each(|stats| stats.bytes + stats.sorted_bytes + stats.summary_bytes);
        let read = each(|stats| stats.disk_read_bytes + stats.checkpoint_written_bytes);
        Ok(match trims {
            true => vec![("lone_trimmed_writes_kib", written, 8.6), ("lone_trimmed_reads_kib", read, 0.5)],
            false => vec![("lone_kept_writes_kib", written, 9.7), ("lone_kept_reads_kib", read, 8.5)],
        })
    }
}

/// The name, the value and the goal of a count.
type Figure = (&'static str, f64, f64);

fn quiet(driver: &mut Driver) -> Result<Vec<Figure>, BenchError> {
    const BUSY: u64 = 100;
    for round in 1..=1500 {
        (0..BUSY).try_for_each(|partition| driver.append(partition, 64))?;
        driver.append(BUSY, 80_000)?;
        if round % 100 == 0 {
            driver.trim(BUSY, round + 1)?;
        }
        driver.sync()?;
    }
    driver.settle()?;
    Ok(vec![("quiet_reads_mib", driver.wal.stats().disk_read_bytes as f64 / MIB, 200.0)])
}
