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
use super::format::{CHUNK_BYTES, CHUNK_PAYLOAD_MAX, Header, Part, Piece, Totals, Walk, Writer, payload_of};
use crate::mailbox::origin::Origin;
use crate::model::state_machine::SnapshotView;
use crate::replica::Begun;
use std::collections::VecDeque;
use std::io::Read;
use std::path::{Path, PathBuf};
use tidelog_io::{AlignedBuf, BufferPool, FileId, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::{Monotonic, PartitionId, Position};

#[derive(Debug)]
enum JobStage {
    MakeRoot,
    SyncData,
    MakeDir,
    SyncRoot,
    Clear,
    Create,
    Header,
    Base { written: usize },
    State,
    Trailer,
    Sync,
    Close,
    Reopen,
    ReadBack,
    CloseAgain,
    Rename,
    SyncDir,
    Mark,
    List,
    Remove(VecDeque<PathBuf>),
    Done,
    GiveUp(VecDeque<Op>, String),
}

/// The next action that a job needs.
pub(super) enum Wants {
    /// Submit this operation, and pass its result to [`Job::done`].
    Op(Op),
    /// Continue in a later turn, because the state machine's view has used up its time in this one.
    Pause,
    /// Write the snapshot mark, and call [`Job::marked`] when it is durable.
    Mark,
    /// The job has ended with this outcome.
    Nothing(Result<Totals, String>),
}

/// A snapshot under way.
pub(super) struct Job {
    pub(super) partition: PartitionId,
    pub(super) covered: Position,
    /// The requests that wait for this snapshot.
    pub(super) askers: Vec<Origin>,
    pub(super) began: Monotonic,
    /// Whether the mark was submitted to the WAL.
    pub(super) ordered: bool,
    data_dir: PathBuf,
    dir: PathBuf,
    path: PathBuf,
    tmp: PathBuf,
    base: Vec<u8>,
    view: SnapshotView,
    /// A partly filled chunk of the state, and its length so far.
    filling: Option<(AlignedBuf, usize)>,
    writer: Writer,
    written: u64,
    walk: Walk,
    expected: Header,
    pub(super) file: Option<FileId>,
    step: JobStage,
}

impl Job {
    pub(super) fn new(
        data_dir: &Path,
        header: Header,
        begun: Begun,
        askers: Vec<Origin>,
        now: Monotonic,
    ) -> Job {
        let dir = files::dir(data_dir, header.partition);
        let path = dir.join(files::name(header.covered));
        Job {
            partition: header.partition,
            covered: header.covered,
            askers,
            began: now,
            ordered: false,
            data_dir: data_dir.to_owned(),
            tmp: path.with_extension("snap.tmp"),
            path,
            dir,
            base: begun.base,
            view: begun.view,
            filling: None,
            writer: Writer::new(header),
            written: 0,
            walk: Walk::default(),
            expected: header,
            file: None,
            step: JobStage::MakeRoot,
        }
    }

    /// Whether the next operation moves bulk data, and so may be delayed in favour of other I/O.
    pub(super) fn is_bulk(&self) -> bool {
        matches!(self.step, JobStage::Base { .. } | JobStage::State | JobStage::ReadBack)
    }

    /// Bytes that were written or read back.
    pub(super) fn moved(&self) -> u64 {
        self.written + self.walk.at()
    }

    /// Returns the next action, for at most `chunks` chunks of the state. `enough` says whether the view has used up
    /// its time in this turn.
    pub(super) fn wants(&mut self, buffers: &BufferPool, chunks: usize, enough: &dyn Fn() -> bool) -> Wants {
        loop {
            match self.next(buffers, chunks, enough) {
                Ok(Some(wants)) => return wants,
                Ok(None) => {}
                Err(why) => self.give_up(why),
            }
        }
    }

    fn next(
        &mut self,
        buffers: &BufferPool,
        chunks: usize,
        enough: &dyn Fn() -> bool,
    ) -> Result<Option<Wants>, String> {
        let file = || self.file.ok_or_else(|| "its file is not open".to_owned());
        let op = match &mut self.step {
            JobStage::MakeRoot => Op::CreateDir { path: files::root(&self.data_dir) },
            JobStage::SyncData => Op::SyncDir { path: self.data_dir.clone() },
            JobStage::MakeDir => Op::CreateDir { path: self.dir.clone() },
            JobStage::SyncRoot => Op::SyncDir { path: files::root(&self.data_dir) },
            JobStage::Clear => Op::Remove { path: self.tmp.clone() },
            JobStage::Create => Op::Open { path: self.tmp.clone(), mode: OpenMode::Create },
            JobStage::Header => {
                let file = file()?;
                return Ok(Some(self.write(file, |writer| writer.header(buffers))));
            }
            JobStage::Base { written } => {
                let (from, file) = (*written, file()?);
                let piece = self.base.get(from..).unwrap_or_default();
                let piece = piece.get(..CHUNK_PAYLOAD_MAX).unwrap_or(piece);
                if piece.is_empty() {
                    self.base = Vec::new();
                    self.step = JobStage::State;
                    return Ok(None);
                }
                let (len, mut buffer) = (piece.len(), Writer::buffer(buffers));
                payload_of(&mut buffer)[..len].copy_from_slice(piece);
                return Ok(Some(self.write(file, |writer| writer.chunk(buffer, Part::Base, len))));
            }
            JobStage::State => {
                let (file, offset, mut data) = (file()?, self.written, Vec::new());
                while data.is_empty() || data.len() < chunks && !enough() {
                    let (mut buffer, mut len) =
                        self.filling.take().unwrap_or_else(|| (Writer::buffer(buffers), 0));
                    let full = fill(&mut *self.view, payload_of(&mut buffer), &mut len, enough)
                        .map_err(|error| format!("the state machine's view: {error}"))?;
                    if !full {
                        self.filling = Some((buffer, len));
                        break;
                    }
                    if len == 0 {
                        self.view = Box::new(std::io::empty());
                        if data.is_empty() {
                            self.step = JobStage::Trailer;
                            return Ok(None);
                        }
                        break;
                    }
                    data.push(self.writer.chunk(buffer, Part::State, len));
                }
                if data.is_empty() {
                    return Ok(Some(Wants::Pause));
                }
                self.written = self.writer.at();
                Op::Write { file, offset, data }
            }
            JobStage::Trailer => {
                let file = file()?;
                return Ok(Some(self.write(file, |writer| writer.trailer(buffers))));
            }
            JobStage::Sync => Op::Sync { file: file()? },
            JobStage::Close | JobStage::CloseAgain => Op::CloseFile { file: file()? },
            JobStage::Reopen => Op::Open { path: self.tmp.clone(), mode: OpenMode::Read },
            JobStage::ReadBack => {
                Op::Read { file: file()?, offset: self.walk.at(), buffer: buffers.take(chunks * CHUNK_BYTES) }
            }
            JobStage::Rename => Op::Rename { from: self.tmp.clone(), to: self.path.clone() },
            JobStage::SyncDir => Op::SyncDir { path: self.dir.clone() },
            JobStage::Mark => return Ok(Some(Wants::Mark)),
            JobStage::List => Op::List { path: self.dir.clone() },
            JobStage::Remove(paths) => match paths.front() {
                Some(path) => Op::Remove { path: path.clone() },
                None => {
                    self.step = JobStage::Done;
                    return Ok(None);
                }
            },
            JobStage::Done => return Ok(Some(Wants::Nothing(Ok(self.writer.totals())))),
            JobStage::GiveUp(ops, why) => match ops.pop_front() {
                Some(op) => op,
                None => return Ok(Some(Wants::Nothing(Err(why.clone())))),
            },
        };
        Ok(Some(Wants::Op(op)))
    }

    fn write(&mut self, file: FileId, make: impl FnOnce(&mut Writer) -> bytes::Bytes) -> Wants {
        let offset = self.written;
        let piece = make(&mut self.writer);
        self.written = self.writer.at();
        Wants::Op(Op::Write { file, offset, data: vec![piece] })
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
            (JobStage::Clear, Err(error)) if error.kind == IoErrorKind::NotFound => Output::Done,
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
            JobStage::MakeRoot => JobStage::SyncData,
            JobStage::SyncData => JobStage::MakeDir,
            JobStage::MakeDir => JobStage::SyncRoot,
            JobStage::SyncRoot => JobStage::Clear,
            JobStage::Clear => JobStage::Create,
            JobStage::Create => {
                self.file = Some(opened(result)?.0);
                JobStage::Header
            }
            JobStage::Header => JobStage::Base { written: 0 },
            JobStage::Base { written } => JobStage::Base { written: written + CHUNK_PAYLOAD_MAX },
            JobStage::State => JobStage::State,
            JobStage::Trailer => JobStage::Sync,
            JobStage::Sync => JobStage::Close,
            JobStage::Close => {
                self.file = None;
                JobStage::Reopen
            }
            JobStage::Reopen => {
                let (file, bytes) = opened(result)?;
                self.file = Some(file);
                if bytes != self.written {
                    return Err(format!("{bytes} bytes are there, {} were written", self.written));
                }
                JobStage::ReadBack
            }
            JobStage::ReadBack => self.verify(result)?,
            JobStage::CloseAgain => {
                self.file = None;
                JobStage::Rename
            }
            JobStage::Rename => JobStage::SyncDir,
            JobStage::SyncDir => JobStage::Mark,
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
            step @ (JobStage::Mark | JobStage::Done | JobStage::GiveUp(..)) => step,
        };
        Ok(())
    }

    /// Verifies by the checksums that the bytes read back are those that were written.
    fn verify(&mut self, result: Output) -> Result<JobStage, String> {
        let Output::Read { buffer, bytes } = result else { return Err("reading gave no bytes".into()) };
        let mut rest = buffer.get(..bytes).unwrap_or_default();
        // A chunk that the read cut off is read again, at the beginning of the next piece.
        let cut = |rest: &[u8]| rest.len() < CHUNK_BYTES && bytes == buffer.len();
        loop {
            let before = self.walk.at();
            let piece = self.walk.take(rest);
            match piece.map_err(|error| format!("read back, it is not what was written: {error}"))? {
                Piece::Header(header) if header == self.expected => {}
                Piece::Chunk(..) => {}
                Piece::End(totals) if totals == self.writer.totals() && self.walk.at() == self.written => {
                    return Ok(JobStage::CloseAgain);
                }
                Piece::Header(_) | Piece::End(_) => return Err("read back, it is another file".into()),
            }
            let taken = usize::try_from(self.walk.at() - before).unwrap_or(usize::MAX);
            rest = rest.get(taken..).unwrap_or_default();
            if rest.is_empty() || cut(rest) {
                return Ok(JobStage::ReadBack);
            }
        }
    }

    /// Continues after the mark is durable, by removing the older snapshots.
    pub(super) fn marked(&mut self) {
        self.step = JobStage::List;
    }

    /// Ends without a snapshot.
    pub(super) fn give_up(&mut self, why: String) {
        assert!(!self.ordered, "a snapshot whose mark is ordered is not given up");
        let mut ops = VecDeque::new();
        ops.extend(self.file.take().map(|file| Op::CloseFile { file }));
        ops.push_back(Op::Remove { path: self.tmp.clone() });
        ops.push_back(Op::Remove { path: self.path.clone() });
        self.view = Box::new(std::io::empty());
        self.filling = None;
        self.step = JobStage::GiveUp(ops, why);
    }
}

fn opened(output: Output) -> Result<(FileId, u64), String> {
    match output {
        Output::Opened { file, bytes } => Ok((file, bytes)),
        _ => Err("opening gave no file".into()),
    }
}

/// Reads into `out` after its first `len` bytes, until it is full or the view has ended. Returns `false` if the view
/// has used up its time and must continue later. At least one read is made.
fn fill(
    view: &mut (dyn Read + Send),
    out: &mut [u8],
    len: &mut usize,
    enough: &dyn Fn() -> bool,
) -> std::io::Result<bool> {
    while *len < out.len() {
        match view.read(&mut out[*len..]) {
            Ok(0) => break,
            Ok(more) => *len += more.min(out.len() - *len),
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        if *len < out.len() && enough() {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives one byte for each read.
    struct Dripping(std::ops::Range<u8>);

    impl Read for Dripping {
        fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
            Ok(self.0.next().map_or(0, |byte| {
                out[0] = byte;
                1
            }))
        }
    }

    /// Regression: a view that gave one byte every 20 ms blocked the shard until it had given a whole chunk.
    #[test]
    fn a_view_that_gives_little_is_read_over_many_turns() {
        let (mut view, mut out, mut len, mut turns) = (Dripping(0..100), [0; 64], 0, 1);
        while !fill(&mut view, &mut out, &mut len, &|| true).expect("bytes") {
            assert_eq!(len, turns, "one read in a turn whose time is over");
            turns += 1;
        }
        assert_eq!((len, turns), (64, 64));
        assert!(out.iter().copied().eq(0..64));
        let mut len = 0;
        assert!(fill(&mut view, &mut out, &mut len, &|| false).expect("bytes"));
        assert!(out[..len].iter().copied().eq(64..100), "the rest, at the end of the view");
    }
}
