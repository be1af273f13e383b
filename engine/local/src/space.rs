//! Tells the WAL how much space its file system has left.
//!
//! Without that the WAL learns of a full disk only when the zeros of a new segment no longer fit. Fast writers have taken
//! a reserved segment by then, which a later opening needs.

use std::path::{Path, PathBuf};
use tidelog_io::{Completion, Io, IoTag, Op, Output};
use tidelog_wal::Wal;

/// Asks whenever the WAL has prepared or begun a segment. An idle log asks nothing.
pub(crate) struct SpaceWatch {
    dir: PathBuf,
    /// The WAL's prepared segments at the last query.
    spares: Option<usize>,
    is_asking: bool,
}

impl SpaceWatch {
    pub(crate) fn new(dir: &Path) -> SpaceWatch {
        SpaceWatch { dir: dir.to_path_buf(), spares: None, is_asking: false }
    }

    pub(crate) fn query(&mut self, wal: &Wal, io: &mut dyn Io) {
        let spares = Some(wal.stats().spares);
        if !self.is_asking && self.spares != spares {
            (self.spares, self.is_asking) = (spares, true);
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
