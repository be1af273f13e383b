//! Repairs a corrupt copy of a segment's header from the intact copy. Each segment begins with two copies.
//!
//! This is the WAL's only in-place write. It is safe because each copy has a page to itself, so a torn write can only
//! harm the page that is already corrupt. The content comes from the other copy, which was read and verified just
//! before. Only one such write runs at a time, and the segment is pinned until it completes, so that the file is not
//! recycled meanwhile. A late write from before a restart (an earlier WAL epoch) is harmless, because it carries the
//! same bytes and no later epoch reuses the file.
//!
//! If the write fails, the copy stays corrupt and the next scrub pass finds it again. Nothing depends on the repair, so
//! the WAL does not fail.

use super::Scrubber;
use crate::format::SegmentHeader;
use crate::wal::operations::PendingOp;
use crate::wal::shared_state::SharedState;
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog_io::{FileId, Io, IoError, Op, OpenMode, Output};
use tidelog_types::Lsn;
use tidelog_types::limits::PAGE_BYTES;

/// Maximum number of queued repairs. The next scrub pass finds any others.
const QUEUED_MAX: usize = 64;

/// A corrupt copy of a segment header.
#[derive(Debug)]
pub(crate) struct CorruptHeader {
    base: Lsn,
    /// Which copy is corrupt, 0 or 1.
    copy: usize,
    header: SegmentHeader,
    /// The page of the intact copy.
    page: Bytes,
}

/// The pending header repairs.
#[derive(Debug, Default)]
pub(crate) struct HeaderRepairs {
    queue: VecDeque<CorruptHeader>,
    /// The repair in progress: the segment's base LSN, and its file once that is open.
    in_progress: Option<(Lsn, Option<FileId>)>,
}

impl HeaderRepairs {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}

impl Scrubber {
    /// Queues the repair of header copy `copy` of the segment at `base`. `page` holds the intact copy.
    pub(super) fn queue_header_repair(&mut self, base: Lsn, copy: usize, header: SegmentHeader, page: Bytes) {
        let repairs = &mut self.header_repairs;
        if repairs.queue.len() < QUEUED_MAX {
            repairs.queue.push_back(CorruptHeader { base, copy, header, page });
        }
    }

    /// Starts the next header repair, unless one is in progress.
    pub(crate) fn start_header_repair(&mut self, shared: &mut SharedState, io: &mut dyn Io) {
        while !shared.failed && self.header_repairs.in_progress.is_none() {
            let Some(corrupt_header) = self.header_repairs.queue.front() else { return };
            let base = corrupt_header.base;
            let seq = corrupt_header.header.segment_seq;
            if shared.files.get(base).is_none_or(|file| file.seq != seq) {
                // The segment was reclaimed.
                self.header_repairs.queue.pop_front();
                continue;
            }
            shared.open_files.pin(base);
            let path = shared.path_of(base);
            self.header_repairs.in_progress = Some((base, None));
            shared.submit(io, PendingOp::OpenHeader, Op::Open { path, mode: OpenMode::ReadWrite });
        }
    }

    pub(crate) fn on_header_file_opened(
        &mut self,
        shared: &mut SharedState,
        io: &mut dyn Io,
        result: Result<Output, IoError>,
    ) {
        let corrupt_header = self.header_repairs.queue.pop_front();
        let file = match result {
            Ok(Output::Opened { file, .. }) => file,
            Ok(_) => return self.finish_header_repair(shared, io, None),
            Err(error) => return self.finish_header_repair(shared, io, Some(&error)),
        };
        if let Some((_, open_file)) = &mut self.header_repairs.in_progress {
            *open_file = Some(file);
        }
        let Some(corrupt_header) = corrupt_header.filter(|_| !shared.failed) else {
            return self.finish_header_repair(shared, io, None);
        };
        let mut page = io.buffers().take(PAGE_BYTES);
        page.copy_from_slice(&corrupt_header.page);
        let offset = (corrupt_header.copy * PAGE_BYTES) as u64; // one of two pages
        let write = Op::WriteDurable { file, offset, data: vec![page.freeze()] };
        shared.submit(io, PendingOp::WriteHeader, write);
    }

    pub(crate) fn on_header_written(
        &mut self,
        shared: &mut SharedState,
        io: &mut dyn Io,
        result: Result<Output, IoError>,
    ) {
        self.stats.rewritten += u64::from(result.is_ok());
        tidelog_types::Branch::SegmentHeaderRepaired.mark_if(result.is_ok());
        self.finish_header_repair(shared, io, result.err().as_ref());
    }

    fn finish_header_repair(&mut self, shared: &mut SharedState, io: &mut dyn Io, error: Option<&IoError>) {
        let Some((base, file)) = self.header_repairs.in_progress.take() else { return };
        if let Some(error) = error {
            tracing::warn!(segment = base.0, %error, "failed to repair a copy of a segment header");
        }
        shared.open_files.unpin(base);
        if let Some(file) = file {
            shared.submit(io, PendingOp::CloseFile, Op::CloseFile { file });
        }
    }
}
