//! Tells the WAL how much space its file system has left.
//!
//! Without that the WAL learns of a full disk only when the zeros of a new segment no longer fit. Fast writers have taken
//! a reserved segment by then, which a later opening needs.

use std::path::{Path, PathBuf};
use tidelog_io::{Completion, Io, IoTag, Op, Output};
use tidelog_wal::{RESERVED_SEGMENTS, Wal};

/// Asks whenever the WAL has prepared, begun or freed a file. An idle log asks nothing.
pub(crate) struct SpaceWatch {
    dir: PathBuf,
    /// The WAL's prepared segments and its freed files at the last query.
    files: Option<(usize, u64)>,
    is_asking: bool,
    segment_bytes: u64,
    /// The WAL's written bytes when a full disk began to use the reserve.
    reserve_from: Option<u64>,
}

impl SpaceWatch {
    pub(crate) fn new(dir: &Path, segment_bytes: u64) -> SpaceWatch {
        SpaceWatch {
            dir: dir.to_path_buf(),
            files: None,
            is_asking: false,
            segment_bytes,
            reserve_from: None,
        }
    }

    /// On a full disk, returns whether half of a reserved segment is used. The rest is for purges, and the other one for an opening.
    pub(crate) fn is_reserve_spent(&mut self, wal: &Wal) -> Option<bool> {
        let (stats, before) = (wal.is_full().then(|| wal.stats()), self.reserve_from.take());
        let (bytes, spares) = stats.map(|it| (it.bytes, it.spares))?;
        Some(
            spares < RESERVED_SEGMENTS
                && bytes - *self.reserve_from.insert(before.unwrap_or(bytes)) >= self.segment_bytes / 2,
        )
    }

    pub(crate) fn query(&mut self, wal: &Wal, io: &mut dyn Io) {
        let stats = wal.stats();
        let files = Some((stats.spares, stats.reclaimed));
        if !self.is_asking && self.files != files {
            (self.files, self.is_asking) = (files, true);
            io.submit(IoTag::engine(0), Op::Space { path: self.dir.clone() });
        }
    }

    /// A failed query changes nothing.
    pub(crate) fn complete(&mut self, completion: Completion, wal: &mut Wal) {
        self.is_asking = false;
        if let Ok(Output::Space(space)) = completion.result {
            wal.note_space(space);
        }
    }
}
