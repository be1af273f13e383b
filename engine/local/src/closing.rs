//! The state at the last clean close, in a file beside the WAL.
//!
//! It makes all earlier commits needless, so damage to them is no error. After a lost end it tells what each group had.
//! A commit that was durable is never cut off, so the state stays true however old it is. The log opens without it too.

use crate::error::{Error, checked};
use crate::journal::{self, CommittedState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use tidelog_io::{FileId, Foreground, Io, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Generation, Index, PartitionId, Position, checksum};
use tidelog_wal::Wal;

const NAME: &str = "closed";
const UNFINISHED: &str = "closed.new";
/// Maximum bytes of one read or write.
const STEP_BYTES: usize = 1 << 20;

/// The order of the fields is part of the format.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClosingState {
    store: u64,
    /// The epoch that was closed.
    pub(crate) epoch: u64,
    pub(crate) state: CommittedState,
    pub(crate) generations: Generations,
}

impl ClosingState {
    /// `state` must be durable in `wal`.
    pub(crate) fn new(store: u64, state: CommittedState, wal: &Wal) -> ClosingState {
        let mut generations = Generations::default();
        for partition in wal.partitions() {
            generations.extend(partition, wal.generations(partition));
        }
        ClosingState { store, epoch: wal.epoch(), state, generations }
    }

    /// Returns `None` if the file is missing, damaged or of another log.
    pub(crate) fn load(io: &mut dyn Io, dir: &Path, store: u64) -> Result<Option<ClosingState>, Error> {
        let mut content = Vec::new();
        let read = with_file(&mut Foreground::new(io), &dir.join(NAME), OpenMode::Read, |disk, file, len| {
            for offset in (0..len).step_by(STEP_BYTES) {
                let buffer = disk.io().buffers().take(STEP_BYTES);
                if let Output::Read { buffer, bytes } = disk.run(Op::Read { file, offset, buffer })? {
                    content.extend_from_slice(&buffer[..bytes]);
                }
            }
            Ok(())
        });
        match read {
            Err(error) if matches!(error.kind, IoErrorKind::NotFound | IoErrorKind::Device) => Ok(None),
            read => checked(read).map(|()| ClosingState::decode(&content).filter(|it| it.store == store)),
        }
    }

    /// Replaces the file atomically. The caller syncs the directory.
    pub(crate) fn save(&self, io: &mut dyn Io, dir: &Path) -> Result<(), Error> {
        let (mut disk, path, content) = (Foreground::new(io), dir.join(UNFINISHED), self.encode());
        // A crash may have left the file. If it stays, the creation fails.
        let _ = disk.run(Op::Remove { path: path.clone() });
        let written = with_file(&mut disk, &path, OpenMode::Create, |disk, file, _| {
            for (offset, part) in (0..).step_by(STEP_BYTES).zip(content.chunks(STEP_BYTES)) {
                let mut buffer = disk.io().buffers().take_zeroed(part.len());
                buffer.copy_from_slice(part);
                disk.run(Op::Write { file, offset, data: vec![buffer.freeze()] })?;
            }
            disk.run(Op::Sync { file }).map(drop)
        });
        let last =
            if written.is_ok() { Op::Rename { from: path, to: dir.join(NAME) } } else { Op::Remove { path } };
        checked(written.and(disk.run(last))).map(drop)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        journal::encode(self, &mut bytes);
        bytes.resize((bytes.len() + size_of::<u32>()).next_multiple_of(PAGE_BYTES) - size_of::<u32>(), 0);
        bytes.extend(checksum(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<ClosingState> {
        let (body, _) =
            bytes.split_last_chunk().filter(|(body, crc)| checksum(body).to_le_bytes() == **crc)?;
        postcard::from_bytes(body).ok()
    }
}

/// For each partition, the index at which each generation begins. An opening may cut a record off and give its index again.
/// Only the generation tells the two records apart.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Generations(BTreeMap<u64, BTreeMap<u64, u64>>);

impl Generations {
    pub(crate) fn extend(&mut self, partition: PartitionId, starts: impl IntoIterator<Item = Position>) {
        self.0
            .entry(partition.0)
            .or_default()
            .extend(starts.into_iter().map(|at| (at.index.0, at.generation.0)));
    }

    /// The position of the record that counts.
    pub(crate) fn position(&self, partition: PartitionId, index: u64) -> Position {
        let start = self.0.get(&partition.0).and_then(|starts| starts.range(..=index).next_back());
        Position::new(Index(index), Generation(start.map_or(0, |(_, generation)| *generation)))
    }
}

/// Opens a file for the duration of `work`, which also gets its length.
pub(crate) fn with_file(
    disk: &mut Foreground<'_>,
    path: &Path,
    mode: OpenMode,
    work: impl FnOnce(&mut Foreground<'_>, FileId, u64) -> Result<(), IoError>,
) -> Result<(), IoError> {
    let Output::Opened { file, bytes } = disk.run(Op::Open { path: path.to_path_buf(), mode })? else {
        unreachable!("an opening yields a file");
    };
    work(disk, file, bytes).and(disk.run(Op::CloseFile { file })).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_of_the_closing_state_is_fixed() {
        let (state, mut generations) =
            (CommittedState { record: 9, ..CommittedState::default() }, Generations::default());
        generations.extend(PartitionId(4), [Position::new(Index(5), Generation(6))]);
        let mut bytes = ClosingState { store: 7, epoch: 8, state, generations }.encode();
        assert_eq!(bytes[..12], [7, 8, 9, 0, 0, 0, 1, 4, 1, 5, 6, 0]);
        assert!(ClosingState::decode(&bytes).is_some());
        bytes[2] ^= 1;
        assert!(ClosingState::decode(&bytes).is_none());
    }
}
