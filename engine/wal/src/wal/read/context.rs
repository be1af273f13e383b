//! The parts of the WAL that a read needs beside the reader, and the delivery of its result.

use crate::error::ReadError;
use crate::event::{ReadId, RecordRun, WalEvent};
use crate::wal::background::sort::Sorter;
use crate::wal::read::job::{ReadJob, ReadPurpose};
use crate::wal::scrub::Scrubber;
use crate::wal::wal_core::WalCore;
use bytes::Bytes;
use tidelog_io::Io;
use tidelog_types::{Index, Lsn};

/// The disk, the index, and the receivers of results.
pub(crate) struct ReadContext<'a> {
    pub(super) io: &'a mut dyn Io,
    pub(super) core: &'a mut WalCore,
    pub(super) scrubber: &'a mut Scrubber,
    pub(super) sorter: &'a mut Sorter,
}

impl ReadContext<'_> {
    pub(super) fn tell(&mut self, read: ReadId, result: Result<RecordRun, ReadError>) {
        self.core.events.push(WalEvent::Read { read, result });
    }

    /// Delivers a read's result according to its purpose.
    pub(super) fn answer(&mut self, job: &ReadJob, result: Result<RecordRun, ReadError>) {
        match job.purpose {
            ReadPurpose::Caller => self.tell(job.read, result),
            ReadPurpose::Scrub => match result {
                Ok(run) => self.scrubber.entries_read(self.core, job, run),
                Err(error) => self.scrubber.read_failed(self.core, job, error),
            },
            // The bytes of a raw read are delivered in `read_done`, so this one has failed.
            ReadPurpose::Sort => self.sorter.read_done(job.extent, result.map(|_| Bytes::new())),
        }
    }

    /// Fails a read whose entries up to `last` were found damaged during the opening. The batch at `lsn` held them.
    pub(super) fn answer_damaged(&mut self, job: &ReadJob, lsn: Lsn, last: Index) {
        let base = self.core.files.holding(lsn).map_or(lsn, |(base, _)| base);
        let error = ReadError::Damaged {
            file: self.core.path_of(base),
            offset: lsn.0 - base.0,
            partition: job.partition,
            index: job.first,
            through: last.min(job.last).max(job.first),
            why: "its bytes were lost when the WAL was opened".into(),
        };
        self.answer(job, Err(error));
    }
}
