//! The parts of the WAL that a read needs apart from the reader, and the delivery of read results.

use crate::error::ReadError;
use crate::event::{ReadId, RecordRange, WalEvent};
use crate::wal::background::rewrite::Rewriter;
use crate::wal::read::job::{ReadJob, ReadPurpose};
use crate::wal::scrub::Scrubber;
use crate::wal::shared_state::SharedState;
use bytes::Bytes;
use tidelog_io::Io;
use tidelog_types::{Index, Lsn};

/// The I/O backend, the index, and the background jobs that receive read results.
pub(crate) struct ReadContext<'a> {
    pub(super) io: &'a mut dyn Io,
    pub(super) shared: &'a mut SharedState,
    pub(super) scrubber: &'a mut Scrubber,
    pub(super) rewriter: &'a mut Rewriter,
}

impl ReadContext<'_> {
    pub(super) fn emit_result(&mut self, read: ReadId, result: Result<RecordRange, ReadError>) {
        self.shared.events.push(WalEvent::Read { read, result });
    }

    /// Delivers a read's result according to its purpose.
    pub(super) fn deliver(&mut self, job: &ReadJob, result: Result<RecordRange, ReadError>) {
        match job.purpose {
            ReadPurpose::Caller => self.emit_result(job.id, result),
            ReadPurpose::Scrub => match result {
                Ok(range) => self.scrubber.on_entries_read(self.shared, job, range),
                Err(error) => self.scrubber.on_read_failed(self.shared, job, error),
            },
            // The bytes of a successful raw read are delivered by the reader directly, so this read has failed.
            ReadPurpose::Rewrite => self.rewriter.on_read_complete(job.extent, result.map(|_| Bytes::new())),
        }
    }

    /// Fails a read whose entries up to `last` were found corrupt during recovery. The batch at `lsn` contained them.
    pub(super) fn deliver_corrupt(&mut self, job: &ReadJob, lsn: Lsn, last: Index) {
        let base = self.shared.files.file_containing(lsn).map_or(lsn, |(base, _)| base);
        let error = ReadError::Corrupt {
            file: self.shared.path_of(base),
            offset: lsn.0 - base.0,
            partition: job.partition,
            index: job.first,
            through: last.min(job.last).max(job.first),
            reason: "it was found corrupt or missing when the WAL was opened".into(),
        };
        self.deliver(job, Err(error));
    }
}
