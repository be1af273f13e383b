//! The *end mark*: an empty file whose name records how far the WAL reached at its last clean close.
//!
//! Everything else that proves a batch durable lies after that batch, so a fault that erases the last batches erases
//! their proof too, and leaves what looks like the clean end of a shorter WAL. The mark lies outside the segments. It
//! is a name rather than a file's content, because a name changes atomically and a rename needs no disk space.
//!
//! A mark stays true however old it is, because it is written only after the position is durable, and every later WAL
//! epoch begins at a higher LSN. So an open leaves the mark alone, and a close that is interrupted or fails to write it
//! causes no false alarm. The mark says nothing about the batches that were written after it.

use std::path::Path;
use tidelog_io::{IoError, Op, OpenMode, Output};
use tidelog_types::{Incarnation, Lsn};

const PREFIX: &str = "end-";

/// The content of an end mark's name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct EndMark {
    /// The data directory that the WAL belongs to. The mark of another directory is ignored.
    pub(crate) incarnation: Incarnation,
    /// The end of the last batch that recovery cannot do without. All batches before this LSN were durable.
    pub(crate) lsn: Lsn,
}

impl EndMark {
    pub(crate) fn file_name(self) -> String {
        format!("{PREFIX}{:016x}-{:016x}", self.incarnation.0, self.lsn.0)
    }

    pub(crate) fn parse(name: &str) -> Option<EndMark> {
        let (incarnation, lsn) = name.strip_prefix(PREFIX)?.split_once('-')?;
        let hex = |digits| u64::from_str_radix(digits, 16).ok();
        let mark = EndMark { incarnation: Incarnation(hex(incarnation)?), lsn: Lsn(hex(lsn)?) };
        (mark.file_name() == name).then_some(mark)
    }
}

/// Follows the end of a running WAL, and produces the operations that record it at a clean close.
#[derive(Debug, Default)]
pub(crate) struct EndMarkWriter {
    /// The mark that the directory had when the WAL was opened.
    pub(crate) previous: Option<EndMark>,
    /// The end of this epoch's last batch that recovery cannot do without, if there is such a batch.
    pub(crate) needed_end: Option<Lsn>,
    /// The operations that remain to be submitted, in reverse order.
    remaining: Vec<Op>,
}

impl EndMarkWriter {
    /// Returns the first operation, unless there is nothing to record. All batches must be durable.
    pub(crate) fn begin(&mut self, dir: &Path, incarnation: Incarnation) -> Option<Op> {
        let path = dir.join(EndMark { incarnation, lsn: self.needed_end? }.file_name());
        self.remaining.push(Op::SyncDir { path: dir.to_path_buf() });
        Some(match self.previous {
            Some(previous) => Op::Rename { from: dir.join(previous.file_name()), to: path },
            None => Op::Open { path, mode: OpenMode::Create },
        })
    }

    /// Takes the result of an operation, and returns the next operation. A failure loses no data, so it is only logged.
    pub(crate) fn on_complete(&mut self, result: Result<Output, IoError>) -> Option<Op> {
        match result {
            Ok(Output::Opened { file, .. }) => Some(Op::CloseFile { file }),
            Ok(_) => self.remaining.pop(),
            Err(error) => {
                tracing::warn!(%error, "cannot record the end of the WAL, so its loss may go unnoticed");
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `docs/internals/formats/segment.md` has the same example.
    #[test]
    fn end_mark_name_is_stable_and_strict() {
        let mark = EndMark { incarnation: Incarnation(0x1122_3344_5566_7788), lsn: Lsn(0x80_6000) };
        assert_eq!(EndMark::parse("end-1122334455667788-0000000000806000"), Some(mark));
        for other in ["end-", "end-1-2", "end-1122334455667788-0000000000806000.bak"] {
            assert_eq!(EndMark::parse(other), None, "{other}");
        }
    }
}
