//! The glommio baseline, which issues one direct write and one `fdatasync` for each batch.
//!
//! Glommio's direct files write only from its own buffers, so each batch is copied into one. That copy is part of the
//! cost of using it.

use super::{BUFFER_POOL_BYTES, FILE_BYTES, RingCursor, setup_io, write_next_batch};
use crate::batch::Batcher;
use crate::clock::Moment;
use crate::error::BenchError;
use crate::load::{RecordResult, Target};
use crate::scratch::ScratchFile;
use bytes::Bytes;
use glommio::io::{DmaFile, OpenOptions};
use glommio::{GlommioError, LocalExecutor, LocalExecutorBuilder, Placement};
use std::path::Path;
use tidelog_io::BufferPool;

/// The baseline that writes through glommio.
pub struct GlommioTarget {
    file: DmaFile,
    batcher: Batcher,
    cursor: RingCursor,
    executor: LocalExecutor,
    /// Declared last, so that the file is removed after everything else is dropped.
    _scratch: ScratchFile,
}

fn map_error(operation: &'static str) -> impl FnOnce(GlommioError<()>) -> BenchError {
    move |error| BenchError::Target(format!("glommio: {operation}: {error}"))
}

impl GlommioTarget {
    /// Creates the baseline, with its file in `dir`.
    ///
    /// # Errors
    /// If io_uring is unavailable, the locked-memory limit is too low, or the file cannot be created.
    pub fn open(dir: &Path) -> Result<GlommioTarget, BenchError> {
        let scratch = ScratchFile::create(&mut *setup_io()?, dir, FILE_BYTES)?;
        let executor = LocalExecutorBuilder::new(Placement::Unbound).make().map_err(map_error("executor"))?;
        let path = scratch.path().to_owned();
        let file =
            executor.run(async move { OpenOptions::new().write(true).read(true).dma_open(path).await });
        Ok(GlommioTarget {
            file: file.map_err(map_error("open"))?,
            batcher: Batcher::new(BufferPool::new(BUFFER_POOL_BYTES)),
            cursor: RingCursor::new(scratch.bytes()),
            executor,
            _scratch: scratch,
        })
    }
}

impl Target for GlommioTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        self.batcher.push(tag, &payload);
    }

    fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        let file = &self.file;
        let executor = &self.executor;
        write_next_batch(&mut self.batcher, &mut self.cursor, deadline, results, |bytes, offset| {
            executor.run(async {
                let mut buffer = file.alloc_dma_buffer(bytes.len());
                buffer.as_bytes_mut().copy_from_slice(&bytes);
                let bytes_written = file.write_at(buffer, offset).await.map_err(map_error("write"))?;
                if bytes_written != bytes.len() {
                    return Err(BenchError::Target("short write to the zero-filled file".into()));
                }
                file.fdatasync().await.map_err(map_error("sync"))
            })
        })
    }

    fn batches(&mut self) -> Option<u64> {
        Some(self.cursor.batches)
    }

    fn close(self: Box<Self>) -> Result<(), BenchError> {
        let GlommioTarget { file, executor, .. } = *self;
        executor.run(file.close()).map_err(map_error("close"))
    }
}
