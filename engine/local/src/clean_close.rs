//! The state of a local log at its last clean close, stored in a file next to the WAL.
//!
//! The state consists of the log's groups. Normally it is rebuilt from the commits in the journal. This snapshot
//! supersedes all earlier commits, so corruption in those commits is not an error. If the tail of the WAL is lost, the
//! snapshot shows what each group contained. The snapshot reflects only durable commits, which recovery never
//! truncates, so it stays valid however old it is. The file is optional: the log also opens without it, and the WAL
//! itself detects the loss of its tail.

use crate::error::{Error, map_io_error};
use crate::journal::{self, CommittedState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use tidelog_io::{FileId, Foreground, Io, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Generation, Index, PartitionId, Position, checksum};
use tidelog_wal::Wal;

const FILE_NAME: &str = "closed";
const TEMP_FILE_NAME: &str = "closed.new";
/// The maximum number of bytes in one read or write.
const IO_BYTES_MAX: usize = 1 << 20;

/// The content of the file. The order of the fields is part of the on-disk format.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CleanCloseState {
    /// The random id of the log, which detects a file that belongs to another log.
    store_id: u64,
    /// The WAL epoch that was closed. Each open of the WAL begins a new epoch.
    pub(crate) epoch: u64,
    pub(crate) state: CommittedState,
    pub(crate) generations: Generations,
}

impl CleanCloseState {
    /// Captures the state of a log that is closing. `state` must be durable in `wal`.
    pub(crate) fn new(store_id: u64, state: CommittedState, wal: &Wal) -> CleanCloseState {
        let mut generations = Generations::default();
        for partition in wal.partitions() {
            generations.extend(partition, wal.generations(partition));
        }
        CleanCloseState { store_id, epoch: wal.epoch(), state, generations }
    }

    /// Reads the file. Returns `None` if it is missing, is unreadable or corrupt, or belongs to another log.
    pub(crate) fn load(io: &mut dyn Io, dir: &Path, store_id: u64) -> Result<Option<CleanCloseState>, Error> {
        let mut content = Vec::new();
        let result =
            with_file(&mut Foreground::new(io), &dir.join(FILE_NAME), OpenMode::Read, |disk, file, len| {
                for offset in (0..len).step_by(IO_BYTES_MAX) {
                    let buffer = disk.io().buffers().take(IO_BYTES_MAX);
                    if let Output::Read { buffer, bytes } = disk.run(Op::Read { file, offset, buffer })? {
                        content.extend_from_slice(&buffer[..bytes]);
                    }
                }
                Ok(())
            });
        match result {
            Err(error) if matches!(error.kind, IoErrorKind::NotFound | IoErrorKind::Device) => Ok(None),
            result => map_io_error(result)
                .map(|()| CleanCloseState::decode(&content).filter(|it| it.store_id == store_id)),
        }
    }

    /// Replaces the file atomically and durably.
    pub(crate) fn save(&self, io: &mut dyn Io, dir: &Path) -> Result<(), Error> {
        let mut disk = Foreground::new(io);
        let path = dir.join(TEMP_FILE_NAME);
        let content = self.encode();
        // A crash may have left the temporary file behind. If the removal fails, creating the file reports the error.
        let _ = disk.run(Op::Remove { path: path.clone() });
        let write_result = with_file(&mut disk, &path, OpenMode::Create, |disk, file, _| {
            for (offset, chunk) in (0..).step_by(IO_BYTES_MAX).zip(content.chunks(IO_BYTES_MAX)) {
                let mut buffer = disk.io().buffers().take_zeroed(chunk.len());
                buffer.copy_from_slice(chunk);
                disk.run(Op::Write { file, offset, data: vec![buffer.freeze()] })?;
            }
            disk.run(Op::Sync { file }).map(drop)
        });
        let final_op = if write_result.is_ok() {
            Op::Rename { from: path, to: dir.join(FILE_NAME) }
        } else {
            Op::Remove { path }
        };
        map_io_error(write_result.and(disk.run(final_op)))?;
        map_io_error(disk.run(Op::SyncDir { path: dir.to_path_buf() })).map(drop)
    }

    /// Encodes the state, padded with zeros to whole pages for direct I/O. The last four bytes are a checksum.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        journal::encode(self, &mut bytes);
        bytes.resize((bytes.len() + size_of::<u32>()).next_multiple_of(PAGE_BYTES) - size_of::<u32>(), 0);
        bytes.extend(checksum(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<CleanCloseState> {
        let (body, _) =
            bytes.split_last_chunk().filter(|(body, crc)| checksum(body).to_le_bytes() == **crc)?;
        postcard::from_bytes(body).ok()
    }
}

/// For each partition of the WAL (each group has one), the index at which each generation begins. A record's generation
/// is the WAL epoch that wrote it. Recovery may truncate a record and reuse its index, and only the generation
/// distinguishes the two records.
///
/// The maps are: partition id → first index → generation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Generations(BTreeMap<u64, BTreeMap<u64, u64>>);

impl Generations {
    /// Adds generations of `partition`, each given by the position of its first record.
    pub(crate) fn extend(&mut self, partition: PartitionId, starts: impl IntoIterator<Item = Position>) {
        self.0
            .entry(partition.0)
            .or_default()
            .extend(starts.into_iter().map(|start| (start.index.0, start.generation.0)));
    }

    /// The position (index and generation) of the valid record at `index`, as opposed to a truncated record that had
    /// the same index.
    pub(crate) fn position(&self, partition: PartitionId, index: u64) -> Position {
        let start = self.0.get(&partition.0).and_then(|starts| starts.range(..=index).next_back());
        Position::new(Index(index), Generation(start.map_or(0, |(_, generation)| *generation)))
    }
}

/// Opens a file for the duration of `use_file`, which also receives the file's length.
pub(crate) fn with_file(
    disk: &mut Foreground<'_>,
    path: &Path,
    mode: OpenMode,
    use_file: impl FnOnce(&mut Foreground<'_>, FileId, u64) -> Result<(), IoError>,
) -> Result<(), IoError> {
    let Output::Opened { file, bytes } = disk.run(Op::Open { path: path.to_path_buf(), mode })? else {
        unreachable!("a successful open returns a file");
    };
    use_file(disk, file, bytes).and(disk.run(Op::CloseFile { file })).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clean_close_state_format_is_stable() {
        let state = CommittedState { last_record: 9, ..CommittedState::default() };
        let mut generations = Generations::default();
        generations.extend(PartitionId(4), [Position::new(Index(5), Generation(6))]);
        let mut bytes = CleanCloseState { store_id: 7, epoch: 8, state, generations }.encode();
        // The store id, the epoch and the last record; three zeros for the empty group table; one partition, with id 4
        // and one generation, which begins at index 5 and is generation 6; and the first byte of padding.
        assert_eq!(bytes[..12], [7, 8, 9, 0, 0, 0, 1, 4, 1, 5, 6, 0]);
        assert!(CleanCloseState::decode(&bytes).is_some());
        // A flipped bit fails the checksum.
        bytes[2] ^= 1;
        assert!(CleanCloseState::decode(&bytes).is_none());
    }
}
