//! The tokio-uring baseline, which issues one write and one `fdatasync` for each batch.

use super::{BUFFER_POOL_BYTES, FILE_BYTES, RingCursor, setup_io, write_next_batch};
use crate::batch::Batcher;
use crate::clock::Moment;
use crate::error::BenchError;
use crate::load::{RecordResult, Target};
use crate::scratch::ScratchFile;
use bytes::Bytes;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use tidelog_io::BufferPool;
use tokio_uring::Runtime;
use tokio_uring::fs::File;

/// The baseline that writes through tokio-uring.
pub struct TokioUringTarget {
    /// Dropped before the runtime that it was opened on.
    file: File,
    batcher: Batcher,
    cursor: RingCursor,
    scratch: ScratchFile,
    runtime: Runtime,
}

impl TokioUringTarget {
    /// Creates the baseline, with its file in `dir`.
    ///
    /// # Errors
    /// If io_uring is unavailable, or the file cannot be created.
    pub fn open(dir: &Path) -> Result<TokioUringTarget, BenchError> {
        let scratch = ScratchFile::create(&mut *setup_io()?, dir, FILE_BYTES)?;
        let path = scratch.path();
        let map_error =
            |operation| move |source| BenchError::File { operation, path: path.to_owned(), source };
        let runtime = Runtime::new(&tokio_uring::builder()).map_err(map_error("tokio-uring"))?;
        let file = std::fs::File::options().write(true).custom_flags(libc::O_DIRECT).open(path);
        let file = file.map_err(map_error("open"))?;
        let file = runtime.block_on(async { File::from_std(file) });
        Ok(TokioUringTarget {
            file,
            batcher: Batcher::new(BufferPool::new(BUFFER_POOL_BYTES)),
            cursor: RingCursor::new(scratch.bytes()),
            scratch,
            runtime,
        })
    }
}

impl Target for TokioUringTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        self.batcher.push(tag, &payload);
    }

    fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        let file = &self.file;
        let path = self.scratch.path();
        let runtime = &self.runtime;
        write_next_batch(&mut self.batcher, &mut self.cursor, deadline, results, |bytes, offset| {
            let map_error =
                |operation| move |source| BenchError::File { operation, path: path.to_owned(), source };
            let batch_bytes = bytes.len();
            runtime.block_on(async {
                let (write_result, _) = file.write_at(bytes, offset).submit().await;
                if write_result.map_err(map_error("write"))? != batch_bytes {
                    return Err(BenchError::Target("short write to the zero-filled file".into()));
                }
                file.sync_data().await.map_err(map_error("sync"))
            })
        })
    }

    fn batches(&mut self) -> Option<u64> {
        Some(self.cursor.batches)
    }

    fn close(self: Box<Self>) -> Result<(), BenchError> {
        let TokioUringTarget { file, runtime, scratch, .. } = *self;
        let path = scratch.path().to_owned();
        runtime.block_on(file.close()).map_err(|source| BenchError::File { operation: "close", path, source })
    }
}
