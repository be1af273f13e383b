//! The paths of snapshot files, and their reading.
//!
//! A snapshot is `snap/<partition>/<index>-<generation>.snap`, with the suffix `.tmp` while it is written, or
//! `.recv.<node>` while it is received from a peer. Only the marked file counts. Opening the WAL deletes the unmarked
//! ones, and reads the base of the marked one. Its state is read only for a state machine that needs it. A
//! later snapshot that was being received stays, and its transfer is resumed.

use crate::model::snapshot_format::{CHUNK_BYTES, ChunkKind, FormatError, SnapshotHeader, SnapshotVerifier};
use crate::model::state_machine::{Applied, MachineError, StateMachine};
use bytes::{Buf, Bytes};
use std::collections::VecDeque;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use tidelog_consensus::SnapshotMeta;
use tidelog_io::{FileId, Foreground, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::{Generation, Index, NodeId, Offset, Position};

/// The maximum accepted size of the protocol's part of a snapshot.
pub(crate) const BASE_BYTES_MAX: usize = 256 << 20;
/// The bytes of one read of a state.
const READ_BYTES: usize = 2 << 20;
/// The number of tries of a read that the disk fails.
const TRIES: u32 = 3;

/// The reason why the snapshot that the WAL's mark names cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotFault {
    #[error("it is missing")]
    Missing,
    #[error("{0}")]
    Io(#[from] IoError),
    #[error("{0}")]
    Format(#[from] FormatError),
    #[error("{0}")]
    Base(#[from] tidelog_consensus::DecodeError),
    #[error("it covers {found:?}, the WAL's mark says {marked:?}")]
    Covered { found: Position, marked: Position },
    #[error("the system answered {0} with something else")]
    Answer(&'static str),
    #[error("the node is stopping")]
    Stopping,
}

/// The file name of the snapshot that covers `covered`.
pub(crate) fn name(covered: Position) -> String {
    format!("{}-{}.snap", covered.index, covered.generation)
}

/// The file name of a snapshot while it is received from a peer.
pub(crate) fn received_name(covered: Position, from: NodeId) -> String {
    format!("{}.recv.{from}", name(covered))
}

/// Parses the name of a snapshot that is being received.
pub(crate) fn received(name: &str) -> Option<(Position, NodeId)> {
    let (_, from) = name.split_once(".snap.recv.")?;
    Some((position_of(name)?, NodeId(from.parse().ok()?)))
}

/// Parses the name of a finished or unfinished snapshot. Returns `None` for any other name.
pub(crate) fn position_of(name: &str) -> Option<Position> {
    let unfinished = |rest: &str| matches!(rest, "" | ".tmp") || rest.starts_with(".recv");
    let stem = name.split_once(".snap").filter(|(_, rest)| unfinished(rest))?.0;
    let (index, generation) = stem.split_once('-')?;
    Some(Position::new(Index(index.parse().ok()?), Generation(generation.parse().ok()?)))
}

/// Deletes the unmarked snapshots in a partition's directory, and reads the base of the marked one.
/// Returns that, or `None` if there is no mark.
pub(crate) fn open(
    fg: &mut Foreground<'_>,
    dir: &Path,
    expected: SnapshotHeader,
) -> Result<Option<SnapshotMeta>, SnapshotFault> {
    let marked = (expected.covered.index > Index::ZERO).then(|| name(expected.covered));
    let names = match fg.run(Op::List { path: dir.to_owned() }) {
        Ok(Output::Names(names)) => names,
        Ok(_) => return Err(SnapshotFault::Answer("list")),
        Err(error) if error.kind == IoErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    let comes = |name: &str| received(name).is_some_and(|(covered, _)| covered > expected.covered);
    for found in names.iter().filter(|found| Some(*found) != marked.as_ref() && !comes(found)) {
        if position_of(found).is_none() {
            tracing::warn!(file = %dir.join(found).display(), "not a snapshot's name: left as it is");
        } else if let Err(error) = fg.run(Op::Remove { path: dir.join(found) }) {
            tracing::warn!(%error, "a snapshot that does not count could not be removed");
        }
    }
    let Some(marked) = marked else { return Ok(None) };
    if !names.contains(&marked) {
        return Err(SnapshotFault::Missing);
    }
    read_base(fg, dir, expected).map(Some)
}

/// Reads the base of a snapshot, and changes nothing.
pub(crate) fn read_base(
    fg: &mut Foreground<'_>,
    dir: &Path,
    expected: SnapshotHeader,
) -> Result<SnapshotMeta, SnapshotFault> {
    SnapshotReader::open(fg, dir, expected, &AtomicBool::new(false))?.base()
}

/// Reads a whole snapshot as [`install`] does, without a state machine.
pub(crate) fn verify(
    fg: &mut Foreground<'_>,
    dir: &Path,
    expected: SnapshotHeader,
) -> Result<(), SnapshotFault> {
    let ending = AtomicBool::new(false);
    let mut reader = SnapshotReader::open(fg, dir, expected, &ending)?;
    reader.base()?;
    reader.verify_rest()
}

/// The snapshot that a state machine is to install.
pub(super) struct InstallRequest {
    pub(super) dir: PathBuf,
    pub(super) header: SnapshotHeader,
    /// The offset after the records that a sound state on disk has.
    pub(super) holds: Option<Offset>,
    /// Whether the present state could go on from the log. The file is then verified before the state is touched.
    pub(super) spares_state: bool,
}

/// The outcome of an [`InstallRequest`].
pub(super) enum InstallOutcome {
    /// The state has all records of the snapshot already.
    Unneeded,
    /// The state was replaced. Its records end at this offset.
    Done(Offset),
    /// The file cannot be used. If the installation `has_begun`, the state may be incomplete.
    Unusable {
        why: String,
        has_begun: bool,
    },
    Refused(MachineError),
}

/// Installs a snapshot in a state machine that needs it. Aborts when `ending` is set.
pub(super) fn install(
    fg: &mut Foreground<'_>,
    order: &InstallRequest,
    machine: &mut dyn StateMachine,
    ending: &AtomicBool,
) -> InstallOutcome {
    let (SnapshotHeader { partition, covered, cluster }, mut has_begun) = (order.header, false);
    let mut attempt = || {
        let mut reader = SnapshotReader::open(fg, &order.dir, order.header, ending)?;
        let end = reader.base()?.end_offset();
        if order.holds == Some(end) {
            return Ok(InstallOutcome::Unneeded);
        } else if reader.walk.is_stateless() {
            return Err(FormatError::Stateless.into());
        } else if order.spares_state {
            reader.verify_rest()?;
        }
        has_begun = true;
        let installed = machine.install(Applied { cluster, partition, position: covered, end }, &mut reader);
        reader
            .failed
            .take()
            .map_or(Ok(installed.map_or_else(InstallOutcome::Refused, |()| InstallOutcome::Done(end))), Err)
    };
    attempt().unwrap_or_else(|fault: SnapshotFault| {
        let why = format!("the snapshot {} cannot be used: {fault}", order.dir.join(name(covered)).display());
        InstallOutcome::Unusable { why, has_begun }
    })
}

/// Reads and verifies a snapshot file. As [`Read`], it yields the state machine's bytes.
struct SnapshotReader<'f, 'io> {
    fg: &'f mut Foreground<'io>,
    file: FileId,
    bytes: u64,
    expected: SnapshotHeader,
    walk: SnapshotVerifier,
    base: Vec<u8>,
    /// The verified payloads of the state that were not taken yet.
    state: VecDeque<Bytes>,
    ended: bool,
    failed: Option<SnapshotFault>,
    ending: &'f AtomicBool,
}

impl<'f, 'io> SnapshotReader<'f, 'io> {
    fn open(
        fg: &'f mut Foreground<'io>,
        dir: &Path,
        expected: SnapshotHeader,
        ending: &'f AtomicBool,
    ) -> Result<Self, SnapshotFault> {
        let path = dir.join(name(expected.covered));
        let Output::Opened { file, bytes } =
            with_retries(fg, |_| Op::Open { path: path.clone(), mode: OpenMode::Read })?
        else {
            return Err(SnapshotFault::Answer("open"));
        };
        let (walk, base, state) = Default::default();
        Ok(SnapshotReader {
            fg,
            file,
            bytes,
            expected,
            walk,
            base,
            state,
            ended: false,
            failed: None,
            ending,
        })
    }

    /// Reads and verifies up to `bytes_max` further bytes.
    fn read_on(&mut self, bytes_max: usize) -> Result<(), SnapshotFault> {
        let (file, offset) = (self.file, self.walk.at());
        if self.ending.load(Ordering::Acquire) {
            return Err(SnapshotFault::Stopping);
        } else if offset >= self.bytes {
            return Err(FormatError::Short { at: offset }.into());
        }
        let left = usize::try_from(self.bytes - offset).unwrap_or(usize::MAX);
        let length = left.min(bytes_max).next_multiple_of(CHUNK_BYTES);
        let read =
            with_retries(self.fg, |fg| Op::Read { file, offset, buffer: fg.io().buffers().take(length) })?;
        let Output::Read { mut buffer, bytes } = read else { return Err(SnapshotFault::Answer("read")) };
        buffer.truncate(bytes);
        let read = buffer.freeze();
        self.ended = self.walk.take_all(&read, self.expected, |part, payload| match part {
            ChunkKind::Base => self.base.extend_from_slice(payload),
            ChunkKind::State => self.state.push_back(read.slice_ref(payload)),
        })?;
        if self.base.len() > BASE_BYTES_MAX {
            return Err(FormatError::Contradiction { at: offset, what: "base" }.into());
        } else if self.ended && self.walk.at() != self.bytes {
            return Err(FormatError::Length { bytes: self.bytes, said: self.walk.at() }.into());
        }
        Ok(())
    }

    /// Reads the base, which comes first. Damage behind it does not matter.
    fn base(&mut self) -> Result<SnapshotMeta, SnapshotFault> {
        let mut read = Ok(());
        while read.is_ok() && self.state.is_empty() && !self.ended {
            read = self.read_on(2 * CHUNK_BYTES);
        }
        let base = SnapshotMeta::decode(&std::mem::take(&mut self.base));
        let base = base.map_err(|error| read.err().unwrap_or(error.into()))?;
        if base.position() != self.expected.covered {
            return Err(SnapshotFault::Covered { found: base.position(), marked: self.expected.covered });
        }
        Ok(base)
    }

    /// Verifies the file to its end, and returns to the present place.
    fn verify_rest(&mut self) -> Result<(), SnapshotFault> {
        let before = (self.walk.clone(), std::mem::take(&mut self.state), self.ended);
        while !self.ended {
            self.read_on(READ_BYTES)?;
            self.state.clear();
        }
        (self.walk, self.state, self.ended) = before;
        Ok(())
    }
}

/// Runs an operation, and repeats it if the disk fails. A passing fault must not cost a snapshot.
fn with_retries(fg: &mut Foreground<'_>, op: impl Fn(&mut Foreground<'_>) -> Op) -> Result<Output, IoError> {
    let mut run = || {
        let op = op(fg);
        fg.run(op)
    };
    (1..TRIES).fold(run(), |outcome, _| outcome.or_else(|_| run()))
}

impl Read for SnapshotReader<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        while self.failed.is_none() && self.state.is_empty() && !self.ended {
            self.failed = self.read_on(READ_BYTES).err();
        }
        if let Some(fault) = &self.failed {
            return Err(std::io::Error::other(fault.to_string()));
        }
        let Some(payload) = self.state.front_mut() else { return Ok(0) };
        let bytes = payload.len().min(out.len());
        payload.copy_to_slice(&mut out[..bytes]);
        if payload.is_empty() {
            self.state.pop_front();
        }
        Ok(bytes)
    }
}

impl Drop for SnapshotReader<'_, '_> {
    fn drop(&mut self) {
        if let Err(error) = self.fg.run(Op::CloseFile { file: self.file }) {
            tracing::warn!(%error, "a snapshot could not be closed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_say_what_they_cover() {
        let at = Position::new(Index(17), Generation(3));
        assert_eq!(name(at), "17-3.snap");
        assert_eq!(received(&received_name(at, NodeId(5))), Some((at, NodeId(5))));
        assert_eq!((received("17-3.snap"), received("17-3.snap.recv.x")), (None, None));
        for unfinished in ["", ".tmp", ".recv", ".recv.5"] {
            assert_eq!(position_of(&format!("17-3.snap{unfinished}")), Some(at));
        }
        for other in ["17.snap", "17-3", "17-3.snapshot", "17-3.snap.old", "a-b.snap", "notes.txt"] {
            assert_eq!(position_of(other), None, "{other}");
        }
    }
}
