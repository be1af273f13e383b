//! Naming and reading of snapshot files.
//!
//! A snapshot is stored as `snap/<partition>/<index>-<generation>.snap`, with the suffix `.tmp` while it is written, or
//! `.recv.<node>` while it is received from a peer.
//!
//! Only the file that the snapshot mark names, the *marked* file, is valid. Opening the WAL deletes the unmarked files,
//! and reads the metadata of the marked file. The state in that file is read only for a state machine that needs it. A
//! later snapshot that was being received is kept, so that its transfer can resume.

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

/// The maximum accepted size of a snapshot's metadata, which is the protocol's part of it.
pub(crate) const META_BYTES_MAX: usize = 256 << 20;
/// The size of one disk read of a snapshot's state.
const READ_BYTES: usize = 2 << 20;
/// The number of attempts at a disk operation that fails.
const ATTEMPTS: u32 = 3;

/// The reason why the snapshot that the WAL's snapshot mark names cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotFileError {
    #[error("it is missing")]
    Missing,
    #[error("{0}")]
    Io(#[from] IoError),
    #[error("{0}")]
    Format(#[from] FormatError),
    #[error("{0}")]
    Meta(#[from] tidelog_consensus::DecodeError),
    #[error("it covers {found:?}, but the WAL expects {marked:?}")]
    WrongPosition { found: Position, marked: Position },
    #[error("unexpected result from I/O operation {0}")]
    UnexpectedOutput(&'static str),
    #[error("the node is stopping")]
    Stopping,
}

/// The file name of the snapshot whose last entry is `covered`.
pub(crate) fn file_name(covered: Position) -> String {
    format!("{}-{}.snap", covered.index, covered.generation)
}

/// The file name of a snapshot while it is received from a peer.
pub(crate) fn receiving_file_name(covered: Position, from: NodeId) -> String {
    format!("{}.recv.{from}", file_name(covered))
}

/// Parses the name of a snapshot that is being received.
pub(crate) fn parse_receiving_name(name: &str) -> Option<(Position, NodeId)> {
    let (_, from) = name.split_once(".snap.recv.")?;
    Some((position_of(name)?, NodeId(from.parse().ok()?)))
}

/// Parses the name of a finished or unfinished snapshot. Returns `None` for any other name.
pub(crate) fn position_of(name: &str) -> Option<Position> {
    let is_known_suffix = |suffix: &str| matches!(suffix, "" | ".tmp") || suffix.starts_with(".recv");
    let stem = name.split_once(".snap").filter(|(_, suffix)| is_known_suffix(suffix))?.0;
    let (index, generation) = stem.split_once('-')?;
    Some(Position::new(Index(index.parse().ok()?), Generation(generation.parse().ok()?)))
}

/// Deletes the unmarked snapshots in a partition's directory, and reads the metadata of the marked one. Returns `None`
/// if there is no snapshot mark.
pub(crate) fn open(
    fg: &mut Foreground<'_>,
    dir: &Path,
    expected: SnapshotHeader,
) -> Result<Option<SnapshotMeta>, SnapshotFileError> {
    let marked_name = (expected.covered.index > Index::ZERO).then(|| file_name(expected.covered));
    let names = match fg.run(Op::List { path: dir.to_owned() }) {
        Ok(Output::Names(names)) => names,
        Ok(_) => return Err(SnapshotFileError::UnexpectedOutput("list")),
        Err(error) if error.kind == IoErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    let is_resumable =
        |name: &str| parse_receiving_name(name).is_some_and(|(covered, _)| covered > expected.covered);
    for name in names.iter().filter(|name| Some(*name) != marked_name.as_ref() && !is_resumable(name)) {
        if position_of(name).is_none() {
            tracing::warn!(file = %dir.join(name).display(), "ignoring a file that is not named like a snapshot");
        } else if let Err(error) = fg.run(Op::Remove { path: dir.join(name) }) {
            tracing::warn!(%error, "cannot remove an obsolete snapshot");
        }
    }
    let Some(marked_name) = marked_name else { return Ok(None) };
    if !names.contains(&marked_name) {
        return Err(SnapshotFileError::Missing);
    }
    read_meta(fg, dir, expected).map(Some)
}

/// Reads the metadata of a snapshot, without changing any files.
pub(crate) fn read_meta(
    fg: &mut Foreground<'_>,
    dir: &Path,
    expected: SnapshotHeader,
) -> Result<SnapshotMeta, SnapshotFileError> {
    SnapshotReader::open(fg, dir, expected, &AtomicBool::new(false))?.read_meta()
}

/// Reads and verifies an entire snapshot as [`install`] does, but without a state machine.
pub(crate) fn verify(
    fg: &mut Foreground<'_>,
    dir: &Path,
    expected: SnapshotHeader,
) -> Result<(), SnapshotFileError> {
    let stopping = AtomicBool::new(false);
    let mut reader = SnapshotReader::open(fg, dir, expected, &stopping)?;
    reader.read_meta()?;
    reader.verify_rest()
}

/// The snapshot that a state machine should install.
pub(super) struct InstallRequest {
    pub(super) dir: PathBuf,
    pub(super) header: SnapshotHeader,
    /// The offset after the last record of a healthy on-disk state.
    pub(super) state_end: Option<Offset>,
    /// Whether to verify the file before the state is touched. It is set if the current state could continue from the
    /// log instead, so that a corrupt file does not destroy a usable state.
    pub(super) verify_first: bool,
}

/// The outcome of an [`InstallRequest`].
pub(super) enum InstallOutcome {
    /// The state already has all records of the snapshot.
    Unneeded,
    /// The state was replaced. Its records end at the offset `end`.
    Done { end: Offset, file_bytes: u64 },
    /// The file cannot be used. If the installation `has_begun`, the state may be incomplete.
    Unusable { reason: String, has_begun: bool },
    /// The state machine returned this error, or could not be called.
    Rejected(MachineError),
}

/// Installs a snapshot in a state machine that needs it. Aborts when `stopping` is set.
pub(super) fn install(
    fg: &mut Foreground<'_>,
    request: &InstallRequest,
    machine: &mut dyn StateMachine,
    stopping: &AtomicBool,
) -> InstallOutcome {
    let SnapshotHeader { partition, covered, cluster } = request.header;
    let mut has_begun = false;
    let mut attempt = || {
        let mut reader = SnapshotReader::open(fg, &request.dir, request.header, stopping)?;
        let end = reader.read_meta()?.end_offset();
        if request.state_end == Some(end) {
            return Ok(InstallOutcome::Unneeded);
        } else if reader.verifier.is_stateless() {
            return Err(FormatError::Stateless.into());
        } else if request.verify_first {
            reader.verify_rest()?;
        }
        has_begun = true;
        let installed = machine.install(Applied { cluster, partition, position: covered, end }, &mut reader);
        let done = InstallOutcome::Done { end, file_bytes: reader.verifier.offset() };
        // A read error takes precedence, because the state machine's error is then only its consequence.
        reader.error.take().map_or(Ok(installed.map_or_else(InstallOutcome::Rejected, |()| done)), Err)
    };
    attempt().unwrap_or_else(|error: SnapshotFileError| {
        let reason = format!(
            "the snapshot {} cannot be used: {error}",
            request.dir.join(file_name(covered)).display()
        );
        InstallOutcome::Unusable { reason, has_begun }
    })
}

/// Reads and verifies a snapshot file. As [`Read`], it yields the state machine's bytes.
struct SnapshotReader<'f, 'io> {
    fg: &'f mut Foreground<'io>,
    file: FileId,
    file_bytes: u64,
    expected: SnapshotHeader,
    verifier: SnapshotVerifier,
    meta_bytes: Vec<u8>,
    /// The verified payloads of the state that have not been consumed yet.
    state: VecDeque<Bytes>,
    is_at_end: bool,
    error: Option<SnapshotFileError>,
    stopping: &'f AtomicBool,
}

impl<'f, 'io> SnapshotReader<'f, 'io> {
    fn open(
        fg: &'f mut Foreground<'io>,
        dir: &Path,
        expected: SnapshotHeader,
        stopping: &'f AtomicBool,
    ) -> Result<Self, SnapshotFileError> {
        let path = dir.join(file_name(expected.covered));
        let Output::Opened { file, bytes } =
            with_retries(fg, |_| Op::Open { path: path.clone(), mode: OpenMode::Read })?
        else {
            return Err(SnapshotFileError::UnexpectedOutput("open"));
        };
        let (verifier, meta_bytes, state) = Default::default();
        Ok(SnapshotReader {
            fg,
            file,
            file_bytes: bytes,
            expected,
            verifier,
            meta_bytes,
            state,
            is_at_end: false,
            error: None,
            stopping,
        })
    }

    /// Reads and verifies up to `bytes_max` further bytes.
    fn read_more(&mut self, bytes_max: usize) -> Result<(), SnapshotFileError> {
        let file = self.file;
        let offset = self.verifier.offset();
        if self.stopping.load(Ordering::Acquire) {
            return Err(SnapshotFileError::Stopping);
        } else if offset >= self.file_bytes {
            return Err(FormatError::Truncated { offset }.into());
        }
        let remaining_bytes = usize::try_from(self.file_bytes - offset).unwrap_or(usize::MAX);
        let length = remaining_bytes.min(bytes_max).next_multiple_of(CHUNK_BYTES);
        let read =
            with_retries(self.fg, |fg| Op::Read { file, offset, buffer: fg.io().buffers().take(length) })?;
        let Output::Read { mut buffer, bytes } = read else {
            return Err(SnapshotFileError::UnexpectedOutput("read"));
        };
        buffer.truncate(bytes);
        let read = buffer.freeze();
        self.is_at_end = self.verifier.verify_all(&read, self.expected, |kind, payload| match kind {
            ChunkKind::Meta => self.meta_bytes.extend_from_slice(payload),
            ChunkKind::State => self.state.push_back(read.slice_ref(payload)),
        })?;
        if self.meta_bytes.len() > META_BYTES_MAX {
            return Err(FormatError::Inconsistent { offset, part: "snapshot point" }.into());
        } else if self.is_at_end && self.verifier.offset() != self.file_bytes {
            return Err(FormatError::Length {
                bytes: self.file_bytes,
                expected_bytes: self.verifier.offset(),
            }
            .into());
        }
        Ok(())
    }

    /// Reads the metadata, which comes first in the file. Corruption after it does not matter.
    fn read_meta(&mut self) -> Result<SnapshotMeta, SnapshotFileError> {
        let mut read = Ok(());
        while read.is_ok() && self.state.is_empty() && !self.is_at_end {
            read = self.read_more(2 * CHUNK_BYTES);
        }
        let meta = SnapshotMeta::decode(&std::mem::take(&mut self.meta_bytes));
        let meta = meta.map_err(|error| read.err().unwrap_or(error.into()))?;
        if meta.position() != self.expected.covered {
            return Err(SnapshotFileError::WrongPosition {
                found: meta.position(),
                marked: self.expected.covered,
            });
        }
        Ok(meta)
    }

    /// Verifies the file to its end, and then returns to the current position.
    fn verify_rest(&mut self) -> Result<(), SnapshotFileError> {
        let saved_position = (self.verifier.clone(), std::mem::take(&mut self.state), self.is_at_end);
        while !self.is_at_end {
            self.read_more(READ_BYTES)?;
            self.state.clear();
        }
        (self.verifier, self.state, self.is_at_end) = saved_position;
        Ok(())
    }
}

/// Runs an operation, and retries it if the disk fails, so that a transient fault does not make a snapshot unusable.
fn with_retries(fg: &mut Foreground<'_>, op: impl Fn(&mut Foreground<'_>) -> Op) -> Result<Output, IoError> {
    let mut run = || {
        let op = op(fg);
        fg.run(op)
    };
    (1..ATTEMPTS).fold(run(), |outcome, _| outcome.or_else(|_| run()))
}

impl Read for SnapshotReader<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        while self.error.is_none() && self.state.is_empty() && !self.is_at_end {
            self.error = self.read_more(READ_BYTES).err();
        }
        if let Some(error) = &self.error {
            return Err(std::io::Error::other(error.to_string()));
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
            tracing::warn!(%error, "cannot close a snapshot file");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip_the_covered_position() {
        let position = Position::new(Index(17), Generation(3));
        assert_eq!(file_name(position), "17-3.snap");
        assert_eq!(
            parse_receiving_name(&receiving_file_name(position, NodeId(5))),
            Some((position, NodeId(5)))
        );
        assert_eq!(
            (parse_receiving_name("17-3.snap"), parse_receiving_name("17-3.snap.recv.x")),
            (None, None)
        );
        for suffix in ["", ".tmp", ".recv", ".recv.5"] {
            assert_eq!(position_of(&format!("17-3.snap{suffix}")), Some(position));
        }
        for other in ["17.snap", "17-3", "17-3.snapshot", "17-3.snap.old", "a-b.snap", "notes.txt"] {
            assert_eq!(position_of(other), None, "{other}");
        }
    }
}
