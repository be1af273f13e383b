//! The raw baseline, which writes each batch of checksummed records with one durable write, directly through Tidelog's
//! I/O interface.
//!
//! This is the minimum work that any engine must do on this host, with no index, elections, segments or recovery. The
//! difference from Tidelog's results is the cost of those features.

use super::{FILE_BYTES, RingCursor};
use crate::batch::Batcher;
use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::load::{Outcome, RecordResult, Target};
use crate::scratch::ScratchFile;
use bytes::Bytes;
use std::path::Path;
use tidelog_io::{
    BackEnd, Completion, FileId, Io, IoClass, IoOptions, IoTag, Op, SyncMode, Wait, open_back_end,
};
use tidelog_types::filled;

/// The maximum number of batches in flight.
pub const DEPTH_MAX: usize = 8;

/// The baseline that writes directly through the I/O interface.
pub struct RawTarget {
    io: Box<dyn Io>,
    file: FileId,
    cursor: RingCursor,
    batcher: Batcher,
    /// The record tags of each batch in flight, indexed by the value of the write's I/O tag.
    in_flight: Vec<Option<Vec<u64>>>,
    completions: Vec<Completion>,
    /// Declared last, so that the file is removed after everything else is dropped.
    _scratch: ScratchFile,
}

impl RawTarget {
    /// Creates the baseline, with its file in `dir` and up to `depth` batches in flight.
    ///
    /// # Errors
    /// If the back-end cannot be opened or the file cannot be created.
    pub fn open(
        dir: &Path,
        back_end: BackEnd,
        sync: SyncMode,
        depth: usize,
    ) -> Result<RawTarget, BenchError> {
        if !(1..=DEPTH_MAX).contains(&depth) {
            return Err(BenchError::Options(format!("--depth must be 1 to {DEPTH_MAX}, not {depth}")));
        }
        let mut io = open_back_end(back_end, &filled!(IoOptions { sync }))?;
        let scratch = ScratchFile::create(&mut *io, dir, FILE_BYTES)?;
        let file = scratch.open(&mut *io)?;
        Ok(RawTarget {
            batcher: Batcher::new(io.buffers()),
            io,
            file,
            cursor: RingCursor::new(scratch.bytes()),
            in_flight: vec![None; depth],
            completions: Vec::new(),
            _scratch: scratch,
        })
    }

    fn submit_batches(&mut self) {
        for (index, slot) in (0u64..).zip(&mut self.in_flight) {
            if slot.is_some() {
                continue;
            }
            let Some(batch) = self.batcher.take() else { return };
            let offset = self.cursor.allocate(batch.bytes.len());
            let op = Op::WriteDurable { file: self.file, offset, data: vec![batch.bytes] };
            self.io.submit(IoTag { class: IoClass::Other, value: index }, op);
            *slot = Some(batch.tags);
        }
    }
}

impl Target for RawTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        self.batcher.push(tag, &payload);
    }

    fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        self.submit_batches();
        // The back-end has its own clock, so convert the deadline by way of the remaining time.
        let io_deadline = self.io.clock().now.after(deadline.since(clock::now()));
        self.io.poll(Wait::Until(io_deadline), &mut self.completions);
        for completion in self.completions.drain(..) {
            completion.result?;
            let slot = usize::try_from(completion.tag.value).ok().and_then(|n| self.in_flight.get_mut(n));
            let tags = slot.and_then(Option::take).unwrap_or_default();
            results.extend(tags.into_iter().map(|tag| RecordResult { tag, outcome: Outcome::Acked }));
        }
        Ok(())
    }

    fn batches(&mut self) -> Option<u64> {
        Some(self.cursor.batches)
    }

    fn close(self: Box<Self>) -> Result<(), BenchError> {
        Ok(())
    }
}
