//! The benchmark workloads. A run measures one of them in several rounds, on a *deployment*: an embedded node, node
//! processes that the run starts, or a running cluster. Each workload opens its log on that deployment, and defines
//! what happens in one round.

pub mod append;
pub mod failover;
pub mod read;
pub mod tail;

use crate::deployment::{Processes, SystemUnderTest};
use crate::error::{BenchError, cannot};
use crate::load::Pace;
use crate::payload::{PayloadGenerator, Stamp};
use crate::progress::Progress;
use crate::target::HandleTarget;
use tidelog::config::unit::format_size;
use tidelog::writes::WriterOptions;
use tidelog::{Partition, Writer};

/// The default retention limit of a run's log. Older records are removed, so that the WAL reuses its segments as it
/// does in production.
pub const RETENTION_BYTES: u64 = 128 << 20;
/// The valid sizes, in bytes, of a log that is filled before a run.
const LOG_BYTES_RANGE: core::ops::RangeInclusive<u64> = 1 << 20..=1 << 40;

/// Returns the bytes that a record without a header extension takes in the WAL.
fn record_bytes(payload_bytes: usize) -> u64 {
    tidelog_types::record::record_bytes(payload_bytes, false) as u64
}

fn check_size(bytes: u64) -> Result<(), BenchError> {
    let out_of_range_error =
        || BenchError::Options(format!("the log size must be 1MiB to 1024GiB, not {}", format_size(bytes)));
    LOG_BYTES_RANGE.contains(&bytes).then_some(()).ok_or_else(out_of_range_error)
}

/// Fills a partition with at least `bytes` of payload, using a `Writer`.
fn fill_log(
    partition: &Partition,
    payloads: &mut PayloadGenerator,
    bytes: u64,
    progress: &dyn Progress,
) -> Result<(), BenchError> {
    /// The number of times that the writer is flushed and progress is reported.
    const STEPS: u64 = 4;
    progress.begin_stage(&format!("filling the log with {} MiB", bytes.div_ceil(1 << 20)), STEPS);
    let map_error = cannot("fill the log");
    let writer = partition.writer().wait().map_err(&map_error)?;
    let records_per_step = bytes.div_ceil(STEPS).div_ceil(payloads.payload_bytes() as u64);
    for step in 0..STEPS {
        for sequence in 1..=records_per_step {
            // The load generator never uses this writer id, so these payloads differ from the measured payloads.
            let stamp = Stamp { writer: u32::MAX, sequence: step * records_per_step + sequence };
            drop(writer.send(payloads.generate(stamp)).wait().map_err(&map_error)?);
        }
        writer.flush().wait().map_err(&map_error)?;
        progress.step(&format!("{} records", (step + 1) * records_per_step));
    }
    writer.close().wait().map_err(&map_error)
}

/// Returns a generator for payloads of `bytes` each.
fn payload_generator(bytes: usize) -> Result<PayloadGenerator, BenchError> {
    PayloadGenerator::new(bytes).ok_or_else(|| crate::load::payload_size_error(bytes))
}

/// Acquires the writer of each partition, and returns a target that sends through these writers.
fn writer_target(
    partitions: &[Partition],
    pace: Pace,
    payload_bytes: usize,
) -> Result<HandleTarget, BenchError> {
    acquire_writers(partitions, pace.in_flight_max(), payload_bytes).map(HandleTarget::from_writers)
}

/// Acquires the writer of each partition, with a buffer large enough for all records in flight.
fn acquire_writers(
    partitions: &[Partition],
    in_flight_max: u32,
    payload_bytes: usize,
) -> Result<Vec<Writer>, BenchError> {
    let buffer_bytes = (in_flight_max as usize + 1) * 2 * record_bytes(payload_bytes) as usize;
    let options = || WriterOptions::exclusive().buffer_bytes(buffer_bytes);
    let pending_writers: Vec<_> =
        partitions.iter().map(|partition| partition.writer_with(options())).collect();
    pending_writers
        .into_iter()
        .map(|writer| writer.wait().map_err(cannot("acquire the writer of a partition")))
        .collect()
}

/// Returns the node processes of `system`, for workloads that kill them.
fn processes(system: &SystemUnderTest) -> &dyn Processes {
    system.processes.as_deref().expect("the workload has checked that the run starts node processes")
}
