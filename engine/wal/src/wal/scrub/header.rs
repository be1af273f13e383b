//! Repairing a damaged copy of a segment's header from the good copy.
//!
//! Each copy has a page to itself. That allows this one write in place: a torn write hurts only the page that is
//! damaged already. The content comes from the other copy, which was read and verified just before. One such write runs
//! at a time. The segment is pinned until the write has ended, so that its file is not recycled meanwhile. A late write
//! from an earlier epoch does no harm: it carries the same bytes, and no later epoch reuses the file.
//!
//! If the write fails, the copy stays damaged and the next pass of the scrubber finds it again. Nothing depends on it,
//! so the WAL does not fail.

use super::Scrubber;
use crate::format::SegmentHeader;
use crate::wal::operations::PendingOp;
use crate::wal::wal_core::WalCore;
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog_io::{FileId, Io, IoError, Op, OpenMode, Output};
use tidelog_types::Lsn;
use tidelog_types::limits::PAGE_BYTES;

/// Maximum queued repairs. The next pass finds the others.
const WAITING_MAX: usize = 64;

/// A damaged copy of a header.
#[derive(Debug)]
pub(crate) struct DamagedHeader {
    base: Lsn,
    /// The number of the damaged copy, 0 or 1.
    copy: usize,
    header: SegmentHeader,
    /// The page of the good copy.
    page: Bytes,
}

/// The pending repairs of headers.
#[derive(Debug, Default)]
pub(crate) struct HeaderRepairs {
    waiting: VecDeque<DamagedHeader>,
    /// The repair in progress: the segment's base, and its file once that is open.
    writing: Option<(Lsn, Option<FileId>)>,
}

impl HeaderRepairs {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

impl Scrubber {
    /// Queues the repair of header copy `copy` of the segment at `base`. `page` is the good copy.
    pub(super) fn note_damaged_header(&mut self, base: Lsn, copy: usize, header: SegmentHeader, page: Bytes) {
        let headers = &mut self.headers;
        if headers.waiting.len() < WAITING_MAX {
            headers.waiting.push_back(DamagedHeader { base, copy, header, page });
        }
    }

    /// Starts the next repair.
    pub(crate) fn write_headers(&mut self, core: &mut WalCore, io: &mut dyn Io) {
        while !core.failed && self.headers.writing.is_none() {
            let Some(damaged) = self.headers.waiting.front() else { return };
            let (base, seq) = (damaged.base, damaged.header.segment_seq);
            if core.files.get(base).is_none_or(|file| file.seq != seq) {
                // The segment was reclaimed.
                self.headers.waiting.pop_front();
                continue;
            }
            core.open.pin(base);
            let path = core.path_of(base);
            self.headers.writing = Some((base, None));
            core.submit(io, PendingOp::OpenHeader, Op::Open { path, mode: OpenMode::ReadWrite });
        }
    }

    #[cold]
    pub(crate) fn header_opened(
        &mut self,
        core: &mut WalCore,
        io: &mut dyn Io,
        result: Result<Output, IoError>,
    ) {
        let damaged = self.headers.waiting.pop_front();
        let file = match result {
            Ok(Output::Opened { file, .. }) => file,
            Ok(_) => return self.header_done(core, io, None),
            Err(error) => return self.header_done(core, io, Some(&error)),
        };
        if let Some((_, open)) = &mut self.headers.writing {
            *open = Some(file);
        }
        let Some(damaged) = damaged.filter(|_| !core.failed) else { return self.header_done(core, io, None) };
        let mut page = io.buffers().take(PAGE_BYTES);
        page.copy_from_slice(&damaged.page);
        let offset = (damaged.copy * PAGE_BYTES) as u64; // one of two pages
        let write = Op::WriteDurable { file, offset, data: vec![page.freeze()] };
        core.submit(io, PendingOp::WriteHeader, write);
    }

    #[cold]
    pub(crate) fn header_written(
        &mut self,
        core: &mut WalCore,
        io: &mut dyn Io,
        result: Result<Output, IoError>,
    ) {
        self.stats.rewritten += u64::from(result.is_ok());
        self.header_done(core, io, result.err().as_ref());
    }

    fn header_done(&mut self, core: &mut WalCore, io: &mut dyn Io, error: Option<&IoError>) {
        let Some((base, file)) = self.headers.writing.take() else { return };
        if let Some(error) = error {
            tracing::warn!(segment = base.0, %error, "a copy of a segment's header could not be written again");
        }
        core.open.unpin(base);
        if let Some(file) = file {
            core.submit(io, PendingOp::Closing, Op::CloseFile { file });
        }
    }
}
