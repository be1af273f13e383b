//! The blocking baseline, which calls the standard library's `pwrite` and `fdatasync` on one thread.

use super::{BUFFER_POOL_BYTES, FILE_BYTES, RingCursor, setup_io, write_next_batch};
use crate::batch::Batcher;
use crate::clock::Moment;
use crate::error::BenchError;
use crate::load::{RecordResult, Target};
use crate::scratch::ScratchFile;
use bytes::Bytes;
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use tidelog_io::BufferPool;

/// The baseline that writes with blocking calls.
#[derive(Debug)]
pub struct BlockingTarget {
    file: File,
    batcher: Batcher,
    cursor: RingCursor,
    scratch: ScratchFile,
}

impl BlockingTarget {
    /// Creates the baseline, with its file in `dir`.
    ///
    /// # Errors
    /// If the file cannot be created, or cannot be opened for direct I/O.
    pub fn open(dir: &Path) -> Result<BlockingTarget, BenchError> {
        let scratch = ScratchFile::create(&mut *setup_io()?, dir, FILE_BYTES)?;
        let path = scratch.path();
        let file = File::options().write(true).custom_flags(libc::O_DIRECT).open(path);
        let file =
            file.map_err(|source| BenchError::File { operation: "open", path: path.to_owned(), source })?;
        Ok(BlockingTarget {
            file,
            batcher: Batcher::new(BufferPool::new(BUFFER_POOL_BYTES)),
            cursor: RingCursor::new(scratch.bytes()),
            scratch,
        })
    }
}

impl Target for BlockingTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        self.batcher.push(tag, &payload);
    }

    fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        let file = &self.file;
        let path = self.scratch.path();
        write_next_batch(&mut self.batcher, &mut self.cursor, deadline, results, |bytes, offset| {
            let map_error =
                |operation| move |source| BenchError::File { operation, path: path.to_owned(), source };
            file.write_all_at(&bytes, offset).map_err(map_error("write"))?;
            file.sync_data().map_err(map_error("sync"))
        })
    }

    fn batches(&mut self) -> Option<u64> {
        Some(self.cursor.batches)
    }

    fn close(self: Box<Self>) -> Result<(), BenchError> {
        Ok(())
    }
}
