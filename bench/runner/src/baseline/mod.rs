//! Baselines: reference implementations that write the same batches to the same disk without a log engine.
//!
//! Each baseline receives the same records from the same load generator, and frames them into the same checksummed
//! batches. It makes each batch durable in a zero-filled file before it acknowledges the records, so only the I/O path
//! differs. The raw and the blocking baseline are always available, whereas the two async executors need the
//! `baselines` feature.

mod blocking;
#[cfg(feature = "baselines")]
mod glommio;
mod raw;
#[cfg(feature = "baselines")]
mod tokio_uring;

pub use blocking::BlockingTarget;
#[cfg(feature = "baselines")]
pub use glommio::GlommioTarget;
pub use raw::{DEPTH_MAX, RawTarget};
#[cfg(feature = "baselines")]
pub use tokio_uring::TokioUringTarget;

use crate::batch::Batcher;
use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::load::{Outcome, RecordResult, Target};
use std::path::Path;
use tidelog_io::{BackEnd, SyncMode};

/// The kind of a baseline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Baseline {
    /// Tidelog's I/O back-end alone, without an engine. It gives a lower bound on the cost of a durable write.
    Raw,
    /// `pwrite` and `fdatasync` of the standard library, on the load generator's thread.
    Blocking,
    /// The glommio executor.
    Glommio,
    /// The tokio-uring executor.
    TokioUring,
}

impl Baseline {
    /// Returns the name that the command line and reports use.
    pub const fn name(self) -> &'static str {
        match self {
            Baseline::Raw => "raw",
            Baseline::Blocking => "blocking",
            Baseline::Glommio => "glommio",
            Baseline::TokioUring => "tokio-uring",
        }
    }

    /// Opens the baseline in `dir`. `back_end`, `sync` and `depth` (the number of batches in flight) apply only to the
    /// raw baseline. The others write one batch at a time and use `fdatasync`, because that is all they support.
    ///
    /// # Errors
    /// If the baseline is not compiled into this build, or cannot be opened on this host.
    pub fn open(
        self,
        dir: &Path,
        back_end: BackEnd,
        sync: SyncMode,
        depth: usize,
    ) -> Result<Box<dyn Target>, BenchError> {
        match self {
            Baseline::Raw => Ok(Box::new(RawTarget::open(dir, back_end, sync, depth)?)),
            Baseline::Blocking => Ok(Box::new(BlockingTarget::open(dir)?)),
            #[cfg(feature = "baselines")]
            Baseline::Glommio => Ok(Box::new(GlommioTarget::open(dir)?)),
            #[cfg(feature = "baselines")]
            Baseline::TokioUring => Ok(Box::new(TokioUringTarget::open(dir)?)),
            #[cfg(not(feature = "baselines"))]
            Baseline::Glommio | Baseline::TokioUring => Err(BenchError::NotBuilt { name: self.name() }),
        }
    }
}

/// The write position in a file that is used as a ring buffer.
#[derive(Debug)]
struct RingCursor {
    offset: u64,
    file_bytes: u64,
    /// The number of batches that have been given an offset so far.
    batches: u64,
}

/// The size of a baseline's file. Writes wrap around to the beginning when they reach the end.
pub(crate) const FILE_BYTES: u64 = 256 << 20;
/// The bytes of idle batch buffers kept for reuse, by the baselines that have no I/O back-end to provide a pool.
const BUFFER_POOL_BYTES: usize = 32 << 20;

impl RingCursor {
    fn new(file_bytes: u64) -> RingCursor {
        RingCursor { offset: 0, file_bytes, batches: 0 }
    }

    /// Returns the offset for the next batch of `bytes`, and advances.
    fn allocate(&mut self, bytes: usize) -> u64 {
        let bytes = bytes as u64;
        if self.offset + bytes > self.file_bytes {
            self.offset = 0;
        }
        let offset = self.offset;
        self.offset += bytes;
        self.batches += 1;
        offset
    }
}

/// Writes the next batch with `write` and reports its records as acknowledged. If no batch is pending, this sleeps
/// until `deadline`.
fn write_next_batch(
    batcher: &mut Batcher,
    cursor: &mut RingCursor,
    deadline: Moment,
    results: &mut Vec<RecordResult>,
    write: impl FnOnce(bytes::Bytes, u64) -> Result<(), BenchError>,
) -> Result<(), BenchError> {
    match batcher.take() {
        Some(batch) => {
            let offset = cursor.allocate(batch.bytes.len());
            write(batch.bytes, offset)?;
            results.extend(batch.tags.into_iter().map(|tag| RecordResult { tag, outcome: Outcome::Acked }));
        }
        None => std::thread::park_timeout(deadline.since(clock::now())),
    }
    Ok(())
}

/// Opens a blocking back-end that is only used to create the scratch file.
fn setup_io() -> Result<Box<dyn tidelog_io::Io>, BenchError> {
    Ok(tidelog_io::open_back_end(BackEnd::Blocking, &tidelog_io::IoOptions::small())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::{LoadDriver, Measurements, Pace};
    use crate::usage::Meter;
    use core::time::Duration;

    #[test]
    fn every_available_baseline_handles_load() {
        // `depth` is the number of batches in flight.
        for (baseline, back_end, depth) in [
            (Baseline::Raw, BackEnd::Uring, 2),
            (Baseline::Raw, BackEnd::Blocking, 1),
            (Baseline::Blocking, BackEnd::Blocking, 1),
            (Baseline::Glommio, BackEnd::Uring, 1),
            (Baseline::TokioUring, BackEnd::Uring, 1),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let mut target = match baseline.open(dir.path(), back_end, SyncMode::Fdatasync, depth) {
                Ok(target) => target,
                // The baseline is not in this build, or io_uring is not permitted on this host, which other tests
                // report.
                Err(BenchError::NotBuilt { .. } | BenchError::BackEnd(_)) => continue,
                Err(error) => panic!("{baseline:?}: {error}"),
            };
            let meter = Meter::new(Some(dir.path()), Vec::new());
            let mut measurements = Measurements::new(Duration::from_secs(1));
            let mut driver = LoadDriver::new(Pace::Closed { writers: 20 }, 5000).unwrap();
            let warm_up = Duration::from_millis(1);
            let window = Duration::from_millis(20);
            while measurements.acked < 40 {
                driver.run_round(&mut *target, &meter, warm_up, window, &mut measurements).unwrap();
            }
            let batches = target.batches().unwrap();
            assert!(
                batches >= measurements.batches.unwrap() && batches > 0,
                "{baseline:?}: {batches} batches"
            );
            target.close().unwrap();
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "{baseline:?}");
        }
    }

    #[test]
    fn ring_cursor_wraps_before_end_of_file() {
        let mut cursor = RingCursor::new(10_000);
        assert_eq!([cursor.allocate(4096), cursor.allocate(4096), cursor.allocate(4096)], [0, 4096, 0]);
        assert_eq!(cursor.batches, 3);
    }
}
