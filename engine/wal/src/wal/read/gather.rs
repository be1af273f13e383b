//! Reads of several extents, whose operations are in flight together.

use crate::wal::read::job::{EXTENTS_MAX, ReadJob};
use std::collections::BTreeMap;
use tidelog_io::{IoError, Output};
use tidelog_types::Lsn;

/// Maximum extents in flight. Beyond them, a read fetches only its first one.
const IN_FLIGHT_MAX: usize = 256;

/// The result of an operation.
type Fetched = Result<Output, IoError>;

#[derive(Debug)]
struct Gather {
    job: ReadJob,
    left: usize,
    /// The result for the first extent, or the error of any.
    result: Option<Fetched>,
}

/// The reads that wait for several operations, by number.
#[derive(Debug, Default)]
pub(super) struct Gathers {
    open: BTreeMap<u64, Gather>,
    next: u64,
    in_flight: usize,
}

impl Gathers {
    /// The number of extents that the next read may have.
    pub(super) fn room(&self) -> usize {
        IN_FLIGHT_MAX.saturating_sub(self.in_flight).clamp(1, EXTENTS_MAX)
    }

    /// Registers a read whose extents are about to be submitted, and returns its number.
    pub(super) fn begin(&mut self, mut job: ReadJob) -> u64 {
        let left = 1 + job.further.len();
        job.fetched.clear();
        (self.next, self.in_flight) = (self.next + 1, self.in_flight + left);
        self.open.insert(self.next, Gather { job, left, result: None });
        self.next
    }

    /// Takes the result for one extent. After the last one it returns the read, with the result for its first extent.
    pub(super) fn take(&mut self, read: u64, extent: Lsn, result: Fetched) -> Option<(ReadJob, Fetched)> {
        let gather = self.open.get_mut(&read)?;
        (gather.left, self.in_flight) = (gather.left - 1, self.in_flight - 1);
        match result {
            Ok(Output::Read { buffer, bytes }) if extent != gather.job.extent => {
                gather.job.fetched.push((extent, buffer.freeze().slice(..bytes)));
            }
            _ if matches!(gather.result, Some(Err(_))) => {}
            result => gather.result = Some(result),
        }
        if gather.left > 0 {
            return None;
        }
        self.open.remove(&read).and_then(|gather| Some((gather.job, gather.result?)))
    }
}
