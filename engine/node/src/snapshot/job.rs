//! The steps of one snapshot, from its beginning to its mark. There is one operation at a time, and each step
//! begins when the one before it is done:
//!
//! 1. create the directories, and make each name durable;
//! 2. write the `.tmp` file (header, chunks, trailer), and sync it;
//! 3. read it back from the first byte to the last, and verify it;
//! 4. rename it, and sync the directory;
//! 5. write the mark to the shard's WAL;
//! 6. remove older files.
//!
//! A failure before the mark is ordered ends the job. Its files are removed, and nothing depends on them. A
//! job does not know the state machine, the log, or the reasons for which it is delayed.

use super::files;
use super::format::{SnapshotHeader, SnapshotTotals, SnapshotVerifier};
use super::source::SnapshotSource;
use crate::mailbox::origin::Origin;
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
    Store,
    Mark,
    List,
    Remove(VecDeque<PathBuf>),
    Done,
    GiveUp(VecDeque<Op>, String),
}

/// The next action that a job needs.
pub(super) enum JobStep {
    /// Submit this operation, and pass its result to [`SnapshotJob::done`].
    Op(Op),
    /// Ask again when an apply thread has ended a call.
    Piece,
    /// Write the snapshot mark, and call [`SnapshotJob::marked`] when it is durable.
    Mark,
    /// The job has ended with this outcome.
    Nothing(Result<SnapshotTotals, String>),
}

/// A snapshot under way.
pub(super) struct SnapshotJob {
    pub(super) partition: PartitionId,
    pub(super) covered: Position,
    /// The requests that wait for this snapshot.
    pub(super) askers: Vec<Origin>,
    pub(super) began: Monotonic,
    /// Whether the mark was submitted to the WAL.
    pub(super) ordered: bool,
    dir: PathBuf,
    path: PathBuf,
    /// `None` after the last piece.
    source: Option<SnapshotSource>,
    totals: SnapshotTotals,
    written: u64,
    walk: SnapshotVerifier,
    expected: SnapshotHeader,
    pub(super) file: AtomicFile,
    step: JobStage,
}

impl SnapshotJob {
    pub(super) fn new(
        data_dir: &DataDir,
        header: SnapshotHeader,
        begun: SnapshotInput,
        askers: Vec<Origin>,
        now: Monotonic,
    ) -> SnapshotJob {
        let dir = data_dir.snapshots(header.partition);
        let path = dir.join(files::name(header.covered));
        SnapshotJob {
            partition: header.partition,
            covered: header.covered,
            askers,
            began: now,
            ordered: false,
            file: AtomicFile::new(path.clone()),
            path,
            dir,
            source: Some(SnapshotSource::new(header, 0, begun)),
            totals: SnapshotTotals::default(),
            written: 0,
            walk: SnapshotVerifier::default(),
            expected: header,
            step: JobStage::CreateDirs(data_dir.create_snapshots(header.partition).into()),
        }
    }

    /// Whether the next operation moves bulk data, and so may be delayed in favour of other I/O.
    pub(super) fn is_bulk(&self) -> bool {
        matches!(self.step, JobStage::Store)
            && matches!(self.file.step(), FileStep::Write(_) | FileStep::ReadBack(_))
    }

    /// Whether the job waits for its state machine.
    pub(super) fn waits(&self) -> bool {
        self.source.as_ref().is_some_and(SnapshotSource::waits)
    }

    /// Returns the next action, which moves at most `bytes_max` bytes.
    pub(super) fn wants(&mut self, buffers: &BufferPool, bytes_max: usize) -> JobStep {
        loop {
            match self.next(buffers, bytes_max) {
                Ok(Some(wants)) => return wants,
                Ok(None) => {}
                Err(why) => self.give_up(why),
            }
        }
    }

    fn next(&mut self, buffers: &BufferPool, bytes_max: usize) -> Result<Option<JobStep>, String> {
        let op = match &mut self.step {
            JobStage::CreateDirs(ops) => match ops.pop_front() {
                Some(op) => op,
                None => {
                    self.step = JobStage::Store;
                    return Ok(None);
                }
            },
            JobStage::Store => match self.file.step() {
                FileStep::Run(op) => op,
                FileStep::Write(file) => {
                    let source = self.source.as_mut().ok_or("it has no further piece")?;
                    let Some(made) = source.poll(buffers.clone(), bytes_max)? else {
                        return Ok(Some(JobStep::Piece));
                    };
                    if let Some(totals) = made.totals {
                        (self.source, self.totals) = (None, totals);
                    }
                    self.written = made.end;
                    Op::Write { file, offset: made.at, data: made.data }
                }
                FileStep::ReadBack(file) => {
                    Op::Read { file, offset: self.walk.at(), buffer: buffers.take(bytes_max) }
                }
                FileStep::Done => {
                    self.step = JobStage::Mark;
                    return Ok(None);
                }
            },
            JobStage::Mark => return Ok(Some(JobStep::Mark)),
            JobStage::List => Op::List { path: self.dir.clone() },
            JobStage::Remove(paths) => match paths.front() {
                Some(path) => Op::Remove { path: path.clone() },
                None => {
                    self.step = JobStage::Done;
                    return Ok(None);
                }
            },
            JobStage::Done => return Ok(Some(JobStep::Nothing(Ok(self.totals)))),
            JobStage::GiveUp(ops, why) => match ops.pop_front() {
                Some(op) => op,
                None => return Ok(Some(JobStep::Nothing(Err(why.clone())))),
            },
        };
        Ok(Some(JobStep::Op(op)))
    }

    /// Handles the result of the job's operation.
    pub(super) fn done(&mut self, result: Result<Output, IoError>) {
        if let Err(why) = self.advance(result) {
            self.give_up(why);
        }
    }

    fn advance(&mut self, result: Result<Output, IoError>) -> Result<(), String> {
        let result = match (&self.step, result) {
            (JobStage::GiveUp(..), _) => return Ok(()),
            (JobStage::Store, result) => return self.advance_file(result),
            (JobStage::Remove(_), Err(error)) => {
                tracing::warn!(%error, "an older snapshot could not be removed; the next opening tries again");
                Output::Done
            }
            (JobStage::List, Err(error)) => {
                tracing::warn!(%error, "older snapshots are not removed now; the next opening does it");
                Output::Names(Vec::new())
            }
            (_, result) => result.map_err(|error| error.to_string())?,
        };
        self.step = match std::mem::replace(&mut self.step, JobStage::Done) {
            JobStage::List => {
                let Output::Names(names) = result else { return Err("listing gave no names".into()) };
                let own = files::name(self.covered);
                // Keep a later snapshot, which came or is coming from a peer.
                let is_older = |name: &str| files::position_of(name).is_some_and(|at| at <= self.covered);
                let older = names.iter().filter(|name| **name != own && is_older(name));
                JobStage::Remove(older.map(|n| self.dir.join(n)).collect())
            }
            JobStage::Remove(mut paths) => {
                paths.pop_front();
                JobStage::Remove(paths)
            }
            step => step,
        };
        Ok(())
    }

    fn advance_file(&mut self, result: Result<Output, IoError>) -> Result<(), String> {
        let step = self.file.step();
        let output = self.file.complete(result).map_err(|error| error.to_string())?;
        match step {
            FileStep::Write(_) if self.source.is_none() => {
                self.file.commit(ContentState::Unsynced, Some(self.written))
            }
            FileStep::ReadBack(_) => self.verify(output)?,
            _ => {}
        }
        Ok(())
    }

    /// Verifies by the checksums that the bytes read back are those that were written.
    fn verify(&mut self, result: Output) -> Result<(), String> {
        let Output::Read { buffer, bytes } = result else { return Err("reading gave no bytes".into()) };
        match self.walk.take_all(buffer.get(..bytes).unwrap_or_default(), self.expected, |_, _| {}) {
            Ok(false) => Ok(()),
            Ok(true) if (self.walk.totals(), self.walk.at()) == (self.totals, self.written) => {
                self.file.verified();
                Ok(())
            }
            Ok(true) => Err("read back, it is another file".into()),
            Err(error) => Err(format!("read back, it is not what was written: {error}")),
        }
    }

    /// Continues after the mark is durable, by removing the older snapshots.
    pub(super) fn marked(&mut self) {
        self.step = JobStage::List;
    }

    /// Ends without a snapshot.
    pub(super) fn give_up(&mut self, why: String) {
        assert!(!self.ordered, "a snapshot whose mark is ordered is not given up");
        let ops = self.file.discard().chain([Op::Remove { path: self.path.clone() }]).collect();
        self.source = None;
        self.step = JobStage::GiveUp(ops, why);
    }
}
