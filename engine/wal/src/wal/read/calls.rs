//! The WAL's public read calls.

use crate::error::ReadError;
use crate::event::{ReadId, Run, Sweep};
use crate::index::span::Place;
use crate::wal::Wal;
use crate::wal::read::job::{READS_MAX, ReadJob};
use tidelog_io::Io;
use tidelog_types::{Index, Lsn, PartitionId};

impl Wal {
    /// Returns records `first ..= last` from memory, up to `bytes_max` but at least one. Returns `None` if the first is
    /// not in the tail cache or not in a submitted batch.
    pub fn cached(&self, partition: PartitionId, first: Index, last: Index, bytes_max: usize) -> Option<Run> {
        self.reader.cached(&self.core, partition, first, last, bytes_max)
    }

    /// Reads records `first ..= last` from memory or from the disk, up to `bytes_max` but at least one. The result
    /// arrives as an event of a later `complete` or `tick`, and may end before `last`. It reflects the log when the
    /// result was made; a truncation between then and the event does not revoke it.
    pub fn read(
        &mut self,
        io: &mut dyn Io,
        read: ReadId,
        partition: PartitionId,
        first: Index,
        last: Index,
        bytes_max: usize,
    ) {
        self.accept_read(io, ReadJob::new(read, partition, first, last, bytes_max));
    }

    /// Like [`Self::read`], for a caller that sweeps the WAL for many partitions in the order of [`Self::position_of`].
    pub fn read_in_sweep(
        &mut self,
        io: &mut dyn Io,
        read: ReadId,
        partition: PartitionId,
        first: Index,
        last: Index,
        bytes_max: usize,
        sweep: Sweep,
    ) {
        let mut job = ReadJob::new(read, partition, first, last, bytes_max);
        job.sweep = sweep;
        self.accept_read(io, job);
    }

    /// The closest WAL position at or before an entry that is known without reading the disk.
    pub fn position_of(&mut self, partition: PartitionId, index: Index) -> Option<Lsn> {
        let log = self.core.partitions.get(partition)?;
        match log.find(index)? {
            Place::Span(at) => log.span(at).map(|span| span.lsn),
            Place::Segment { segment, .. } => {
                let summary = self.core.files.peek(segment)?.summary.as_deref();
                let spans = self.reader.old_spans(summary, segment, partition, index).unwrap_or_default();
                Some(spans.iter().find(|span| span.last() >= index).map_or(segment, |span| span.lsn))
            }
        }
    }

    fn accept_read(&mut self, io: &mut dyn Io, mut job: ReadJob) {
        let ReadJob { read, partition, first, last, bytes_max, .. } = job;
        self.core.clock = io.clock();
        let log_last = self.last(partition);
        if self.core.failed {
            return self.tell(read, Err(ReadError::Closed));
        }
        let last = last.min(self.sequenced(partition));
        if first == Index::ZERO || first > last {
            return self.tell(read, Err(ReadError::NotHere { first, last: log_last }));
        }
        if let Some(run) = self.cached(partition, first, last, bytes_max) {
            return self.tell(read, Ok(run));
        }
        if self.reader.under_way() >= READS_MAX {
            return self.tell(read, Err(ReadError::Busy));
        }
        (job.last, job.wanted) = (last, last);
        self.start_read(io, job);
    }
}
