//! Tracks *gathers*: reads that cover several extents, with one disk operation for each extent. These operations are in
//! flight concurrently.

use crate::wal::read::job::{EXTENTS_MAX, ReadJob};
use std::collections::BTreeMap;
use tidelog_io::{IoError, Output};
use tidelog_types::Lsn;

/// Maximum number of extents in flight. Beyond this limit, a read fetches only its first extent.
const IN_FLIGHT_MAX: usize = 256;

/// The result of one disk read.
type FetchResult = Result<Output, IoError>;

#[derive(Debug)]
struct Gather {
    job: ReadJob,
    remaining_extents: usize,
    /// The result for the first extent, or the error of any extent that failed.
    result: Option<FetchResult>,
}

/// The reads that are waiting for several disk operations, keyed by id.
#[derive(Debug, Default)]
pub(super) struct Gathers {
    pending: BTreeMap<u64, Gather>,
    last_id: u64,
    extents_in_flight: usize,
}

impl Gathers {
    /// The maximum number of extents that the next read may have.
    pub(super) fn available_extents(&self) -> usize {
        IN_FLIGHT_MAX.saturating_sub(self.extents_in_flight).clamp(1, EXTENTS_MAX)
    }

    /// Registers a read whose extents are about to be submitted, and returns its id.
    pub(super) fn begin(&mut self, mut job: ReadJob) -> u64 {
        let remaining_extents = 1 + job.extra_extents.len();
        job.fetched.clear();
        (self.last_id, self.extents_in_flight) =
            (self.last_id + 1, self.extents_in_flight + remaining_extents);
        self.pending.insert(self.last_id, Gather { job, remaining_extents, result: None });
        self.last_id
    }

    /// Records the result for one extent. After the last extent, returns the read together with the result for its
    /// first extent.
    pub(super) fn complete_extent(
        &mut self,
        id: u64,
        extent: Lsn,
        result: FetchResult,
    ) -> Option<(ReadJob, FetchResult)> {
        let gather = self.pending.get_mut(&id)?;
        (gather.remaining_extents, self.extents_in_flight) =
            (gather.remaining_extents - 1, self.extents_in_flight - 1);
        match result {
            Ok(Output::Read { buffer, bytes }) if extent != gather.job.extent => {
                gather.job.fetched.push((extent, buffer.freeze().slice(..bytes)));
            }
            _ if matches!(gather.result, Some(Err(_))) => {}
            result => gather.result = Some(result),
        }
        if gather.remaining_extents > 0 {
            return None;
        }
        self.pending.remove(&id).and_then(|gather| Some((gather.job, gather.result?)))
    }
}
