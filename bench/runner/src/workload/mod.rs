//! The workloads. Each opens its log at the run's site, and says what happens in one round.

pub mod append;
pub mod failover;
pub mod mixed;
pub mod read;
pub mod recovery;
pub mod shards;
pub mod tail;

use crate::error::{BenchError, cannot};
use crate::load::Pace;
use crate::payload::{Payloads, Stamp};
use crate::progress::Progress;
use crate::site::{Processes, SystemUnderTest};
use crate::target::HandleTarget;
use tidelog::Partition;
use tidelog::config::unit::size_text;
use tidelog::writes::WriterOptions;

/// The bytes that the log of a run keeps by default. Older records are removed, so that the WAL reuses its segments as
/// that of a node in service does.
pub const KEEP_BYTES: u64 = 128 << 20;
/// The bounds of a log that is filled before a run.
const SIZES: core::ops::RangeInclusive<u64> = 1 << 20..=1 << 40;

/// Returns the bytes that a record takes in the WAL.
fn record_bytes(payload_bytes: usize) -> u64 {
    tidelog_types::record::record_bytes(payload_bytes, false) as u64
}

fn check_size(bytes: u64) -> Result<(), BenchError> {
    let wrong =
        || BenchError::Options(format!("a size of {}: 1MiB to 1024GiB are possible", size_text(bytes)));
    SIZES.contains(&bytes).then_some(()).ok_or_else(wrong)
}

/// Appends records with at least `bytes` of payload through a writer.
fn fill(
    partition: &Partition,
    payloads: &mut Payloads,
    bytes: u64,
    progress: &dyn Progress,
) -> Result<(), BenchError> {
    const STEPS: u64 = 4;
    progress.stage(&format!("filling the log with {} MiB", bytes.div_ceil(1 << 20)), STEPS);
    let failed = cannot("fill the log");
    let mut writer = partition.writer().wait().map_err(&failed)?;
    let each = bytes.div_ceil(STEPS).div_ceil(payloads.bytes() as u64);
    for step in 0..STEPS {
        for sequence in 1..=each {
            // No load uses this writer.
            let stamp = Stamp { writer: u32::MAX, sequence: step * each + sequence };
            drop(writer.send(payloads.make(stamp)).wait().map_err(&failed)?);
        }
        writer.flush().wait().map_err(&failed)?;
        progress.step(&format!("{} records", (step + 1) * each));
    }
    writer.close().wait().map_err(&failed)
}

/// Returns the generator of payloads of this length.
fn payloads(bytes: usize) -> Result<Payloads, BenchError> {
    Payloads::new(bytes).ok_or_else(|| crate::load::wrong_payload(bytes))
}

/// Takes over the partitions with writers whose buffers hold all records in flight.
fn writers(partitions: &[Partition], pace: Pace, payload_bytes: usize) -> Result<HandleTarget, BenchError> {
    let buffer_bytes = (pace.in_flight_max() as usize + 1) * 2 * record_bytes(payload_bytes) as usize;
    let options = || WriterOptions::take_over().buffer_bytes(buffer_bytes);
    let opening: Vec<_> = partitions.iter().map(|partition| partition.writer_with(options())).collect();
    let writers = opening.into_iter().map(|writer| writer.wait().map_err(cannot("take over a partition")));
    Ok(HandleTarget::of_writers(writers.collect::<Result<_, _>>()?))
}

/// Returns the processes of a subject that a workload kills.
fn processes(subject: &SystemUnderTest) -> &dyn Processes {
    subject.processes.as_deref().expect("the workload has checked its site")
}
