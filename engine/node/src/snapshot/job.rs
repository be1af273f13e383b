//! The steps of taking one snapshot, from its start to its snapshot mark. Only one operation is in flight at a time,
//! and each step starts when the previous one has completed:
//!
//! 1. create the directories, and make each directory entry durable;
//! 2. write the `.tmp` file (header, chunks, trailer), and fsync it;
//! 3. read the entire file back, and verify it;
//! 4. rename it, and fsync the directory;
//! 5. write the mark to the shard's WAL;
//! 6. remove older files.
//!
//! A failure before the mark is submitted aborts the job. Its files are then removed, and nothing depends on them. A
//! job knows nothing about the state machine, the log, or the reasons why it is delayed.
//!
//! A *replacement* covers the same entries as the marked snapshot, whose file is corrupt. It takes effect through the
//! rename in step 4 and needs no new mark, so a crash leaves either the old file or the complete new one.

use super::files;
use super::format::{SnapshotHeader, SnapshotTotals, SnapshotVerifier};
use super::source::SnapshotSource;
use crate::mailbox::reply_to::ReplyTo;
use crate::model::atomic_file::{AtomicFile, ContentState, FileStep};
use crate::model::data_dir::DataDir;
use crate::replica::SnapshotInput;
use std::collections::VecDeque;
use std::path::PathBuf;
use tidelog_io::{BufferPool, IoError, Op, Output};
use tidelog_types::{Monotonic, PartitionId, Position};

#[derive(Debug)]
enum JobStage {
    CreateDirs(VecDeque<Op>),
    WriteFile,
    WriteMark,
    ListOld,
    RemoveOld(VecDeque<PathBuf>),
    Done,
    /// Runs these cleanup operations, and then fails with this reason.
    Abort(VecDeque<Op>, String),
}

/// The next action that a job needs.
pub(super) enum JobStep {
    /// Submit this operation, and pass its result to [`SnapshotJob::on_completion`].
    Op(Op),
    /// The next chunk is not ready. Poll again when an apply thread has completed a call of a state machine.
    AwaitChunk,
    /// Write the snapshot mark, and call [`SnapshotJob::on_mark_durable`] when it is durable.
    WriteMark,
    /// The job has ended with this outcome.
    Finished(Result<SnapshotTotals, String>),
}

/// A snapshot that is being taken.
pub(super) struct SnapshotJob {
    pub(super) partition: PartitionId,
    /// The last entry that the snapshot covers.
    pub(super) covered: Position,
    /// The requests that wait for this snapshot.
    pub(super) requesters: Vec<ReplyTo>,
    pub(super) started_at: Monotonic,
    /// Whether the mark was submitted to the WAL.
    pub(super) is_mark_submitted: bool,
    /// Whether `path` is the file of the marked snapshot.
    is_replacement: bool,
    dir: PathBuf,
    path: PathBuf,
    /// `None` after the last chunk has been produced.
    source: Option<SnapshotSource>,
    totals: SnapshotTotals,
    pub(super) written_bytes: u64,
    verifier: SnapshotVerifier,
    expected_header: SnapshotHeader,
    pub(super) file: AtomicFile,
    stage: JobStage,
}

impl SnapshotJob {
    /// Creates a job. A replacement has a `replacement_salt`, by which a peer that has fetched a part of the old file
    /// notices that it cannot continue with the new one.
    pub(super) fn new(
        data_dir: &DataDir,
        header: SnapshotHeader,
        replacement_salt: Option<u64>,
        input: SnapshotInput,
        requesters: Vec<ReplyTo>,
        now: Monotonic,
    ) -> SnapshotJob {
        let dir = data_dir.snapshots(header.partition);
        let path = dir.join(files::file_name(header.covered));
        SnapshotJob {
            partition: header.partition,
            covered: header.covered,
            requesters,
            started_at: now,
            is_mark_submitted: false,
            is_replacement: replacement_salt.is_some(),
            file: AtomicFile::new(path.clone()),
            path,
            dir,
            source: Some(SnapshotSource::new(header, replacement_salt.unwrap_or(0), input)),
            totals: SnapshotTotals::default(),
            written_bytes: 0,
            verifier: SnapshotVerifier::default(),
            expected_header: header,
            stage: JobStage::CreateDirs(data_dir.create_snapshots(header.partition).into()),
        }
    }

    /// Whether the next operation moves bulk data, and so may be delayed in favour of other I/O.
    pub(super) fn is_bulk(&self) -> bool {
        matches!(self.stage, JobStage::WriteFile)
            && matches!(self.file.step(), FileStep::Write(_) | FileStep::ReadBack(_))
    }

    /// Whether the job is waiting for its state machine.
    pub(super) fn is_waiting(&self) -> bool {
        self.source.as_ref().is_some_and(SnapshotSource::is_waiting)
    }

    /// Returns the next action, which reads or writes at most `bytes_max` bytes.
    pub(super) fn next_step(&mut self, buffers: &BufferPool, bytes_max: usize) -> JobStep {
        loop {
            match self.try_next_step(buffers, bytes_max) {
                Ok(Some(step)) => return step,
                Ok(None) => {}
                Err(reason) => self.abort(reason),
            }
        }
    }

    /// Returns `Ok(None)` if the job has only moved to its next stage, so that the caller must try again.
    fn try_next_step(&mut self, buffers: &BufferPool, bytes_max: usize) -> Result<Option<JobStep>, String> {
        let op = match &mut self.stage {
            JobStage::CreateDirs(ops) => match ops.pop_front() {
                Some(op) => op,
                None => {
                    self.stage = JobStage::WriteFile;
                    return Ok(None);
                }
            },
            JobStage::WriteFile => match self.file.step() {
                FileStep::Run(op) => op,
                FileStep::Write(file) => {
                    let source = self.source.as_mut().ok_or("the snapshot source has no further chunk")?;
                    let Some(parts) = source.poll(buffers.clone(), bytes_max)? else {
                        return Ok(Some(JobStep::AwaitChunk));
                    };
                    if let Some(totals) = parts.totals {
                        (self.source, self.totals) = (None, totals);
                    }
                    self.written_bytes = parts.end;
                    Op::Write { file, offset: parts.offset, data: parts.data }
                }
                FileStep::ReadBack(file) => {
                    Op::Read { file, offset: self.verifier.offset(), buffer: buffers.take(bytes_max) }
                }
                FileStep::Done => {
                    self.stage = JobStage::WriteMark;
                    return Ok(None);
                }
            },
            JobStage::WriteMark => return Ok(Some(JobStep::WriteMark)),
            JobStage::ListOld => Op::List { path: self.dir.clone() },
            JobStage::RemoveOld(paths) => match paths.front() {
                Some(path) => Op::Remove { path: path.clone() },
                None => {
                    self.stage = JobStage::Done;
                    return Ok(None);
                }
            },
            JobStage::Done => return Ok(Some(JobStep::Finished(Ok(self.totals)))),
            JobStage::Abort(ops, reason) => match ops.pop_front() {
                Some(op) => op,
                None => return Ok(Some(JobStep::Finished(Err(reason.clone())))),
            },
        };
        Ok(Some(JobStep::Op(op)))
    }

    /// Handles the result of the job's operation.
    pub(super) fn on_completion(&mut self, result: Result<Output, IoError>) {
        if let Err(reason) = self.advance(result) {
            self.abort(reason);
        }
    }

    fn advance(&mut self, result: Result<Output, IoError>) -> Result<(), String> {
        let result = match (&self.stage, result) {
            (JobStage::Abort(..), _) => return Ok(()), // errors during the cleanup are ignored
            (JobStage::WriteFile, result) => return self.advance_file(result),
            (JobStage::RemoveOld(_), Err(error)) => {
                tracing::warn!(%error, "an older snapshot could not be removed; the next WAL recovery will retry");
                Output::Done
            }
            (JobStage::ListOld, Err(error)) => {
                tracing::warn!(%error, "could not list older snapshots; the next WAL recovery will remove them");
                Output::Names(Vec::new())
            }
            (_, result) => result.map_err(|error| error.to_string())?,
        };
        self.stage = match std::mem::replace(&mut self.stage, JobStage::Done) {
            JobStage::ListOld => {
                let Output::Names(names) = result else {
                    return Err("unexpected I/O result when listing old snapshots".into());
                };
                let current_name = files::file_name(self.covered);
                // Keep any later snapshot, which was or is being received from a peer.
                let is_older =
                    |name: &str| files::position_of(name).is_some_and(|position| position <= self.covered);
                let older_names = names.iter().filter(|name| **name != current_name && is_older(name));
                JobStage::RemoveOld(older_names.map(|name| self.dir.join(name)).collect())
            }
            JobStage::RemoveOld(mut paths) => {
                paths.pop_front();
                JobStage::RemoveOld(paths)
            }
            stage => stage,
        };
        Ok(())
    }

    fn advance_file(&mut self, result: Result<Output, IoError>) -> Result<(), String> {
        let step = self.file.step();
        let output = self.file.complete(result).map_err(|error| error.to_string())?;
        match step {
            FileStep::Write(_) if self.source.is_none() => {
                self.file.commit(ContentState::Unsynced, Some(self.written_bytes))
            }
            FileStep::ReadBack(_) => self.verify(output)?,
            _ => {}
        }
        Ok(())
    }

    /// Uses the checksums to verify that the bytes read back are those that were written.
    fn verify(&mut self, result: Output) -> Result<(), String> {
        let Output::Read { buffer, bytes } = result else {
            return Err("unexpected I/O result when reading the snapshot back".into());
        };
        match self.verifier.verify_all(
            buffer.get(..bytes).unwrap_or_default(),
            self.expected_header,
            |_, _| {},
        ) {
            Ok(false) => Ok(()), // the end of the file has not been reached yet
            Ok(true)
                if (self.verifier.totals(), self.verifier.offset()) == (self.totals, self.written_bytes) =>
            {
                self.file.verified();
                Ok(())
            }
            Ok(true) => {
                Err("verification after writing failed: the file differs from the one that was written"
                    .into())
            }
            Err(error) => Err(format!("verification after writing failed: {error}")),
        }
    }

    /// Continues after the mark is durable, by removing the older snapshots.
    pub(super) fn on_mark_durable(&mut self) {
        self.stage = JobStage::ListOld;
    }

    /// Aborts the job and removes its files. The marked file stays, because it may be readable after all, or may
    /// already be the new one.
    pub(super) fn abort(&mut self, reason: String) {
        assert!(!self.is_mark_submitted, "a snapshot cannot be aborted after its mark was submitted");
        let remove_op = (!self.is_replacement).then(|| Op::Remove { path: self.path.clone() });
        let ops = self.file.discard().chain(remove_op).collect();
        self.source = None;
        self.stage = JobStage::Abort(ops, reason);
    }
}
