//! A temporary file for write benchmarks. It is filled with zeros and fsynced when it is created, and removed when it
//! is dropped.
//!
//! Like a WAL segment, the file is written in full before use rather than only allocated. Otherwise each write would
//! first have to convert unwritten extents, and the benchmark would measure the file system instead of the device.

use crate::error::BenchError;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use tidelog_io::{FileId, Foreground, Io, Op, OpenMode, Output};

/// The size of each write that zero-fills the file.
const FILL_BYTES: usize = 1 << 20;

/// A zero-filled temporary file.
#[derive(Debug)]
pub(crate) struct ScratchFile {
    path: PathBuf,
    bytes: u64,
}

impl ScratchFile {
    /// Creates the file in `dir`, with `bytes` rounded up to whole mebibytes.
    pub(crate) fn create(io: &mut dyn Io, dir: &Path, bytes: u64) -> Result<ScratchFile, BenchError> {
        static NEXT_FILE_NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NEXT_FILE_NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!("bench-{}-{number}.scratch", std::process::id()));
        let zeros = io.buffers().take_zeroed(FILL_BYTES).freeze();
        let mut io = Foreground::new(io);
        io.run(Op::CreateDir { path: dir.to_owned() })?;
        // A killed process with the same id may have left this file behind.
        drop(std::fs::remove_file(&path));
        let file = opened_file(io.run(Op::Open { path: path.clone(), mode: OpenMode::Create })?)?;
        let scratch = ScratchFile { path, bytes: bytes.next_multiple_of(FILL_BYTES as u64) };
        for offset in (0..scratch.bytes).step_by(FILL_BYTES) {
            io.run(Op::Write { file, offset, data: vec![zeros.clone()] })?;
        }
        io.run(Op::Sync { file })?;
        io.run(Op::SyncDir { path: dir.to_owned() })?;
        io.run(Op::CloseFile { file })?;
        Ok(scratch)
    }

    /// Opens the file on a back-end.
    pub(crate) fn open(&self, io: &mut dyn Io) -> Result<FileId, BenchError> {
        let op = Op::Open { path: self.path.clone(), mode: OpenMode::ReadWrite };
        opened_file(Foreground::new(io).run(op)?)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

fn opened_file(output: Output) -> Result<FileId, BenchError> {
    match output {
        Output::Opened { file, .. } => Ok(file),
        other => Err(BenchError::Target(format!("unexpected result of opening a file: {other:?}"))),
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        // A failure is harmless, because at worst it leaves behind a file with a recognisable name.
        drop(std::fs::remove_file(&self.path));
    }
}
