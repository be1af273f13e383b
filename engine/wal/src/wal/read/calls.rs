//! The WAL's public read calls.

use crate::event::{ReadId, RecordRun, Sweep};
use crate::index::seek::Seek;
use crate::index::span::EntryLocation;
use crate::segment::name::is_sorted;
use crate::wal::Wal;
use crate::wal::read::context::ReadContext;
use crate::wal::read::job::ReadJob;
use crate::wal::read::reader::WalReader;
use tidelog_io::Io;
use tidelog_types::{Index, Lsn, PartitionId};

impl Wal {
    /// Returns records `first ..= last` from memory, up to `bytes_max` but at least one. Returns `None` if the first is
    /// not in the tail cache or not in a submitted batch.
    pub fn cached(
        &self,
        partition: PartitionId,
        first: Index,
        last: Index,
        bytes_max: usize,
    ) -> Option<RecordRun> {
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
        let (reader, cx) = &mut self.reads(io);
        reader.accept_read(cx, ReadJob::new(read, partition, first, last, bytes_max));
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
        let (reader, cx) = &mut self.reads(io);
        reader.accept_read(cx, job);
    }

    /// Like [`Self::read`], from the entry that `seek` names. Beside the entries, this reads at most one piece of a
    /// summary, unless the disk is damaged. A target below the low-water mark yields the first entry kept, and one beyond
    /// `last` yields [`crate::ReadError::NotHere`].
    pub fn read_at(
        &mut self,
        io: &mut dyn Io,
        read: ReadId,
        partition: PartitionId,
        seek: Seek,
        last: Index,
        bytes_max: usize,
    ) {
        let found = self.reader.search(&self.core, partition, seek, Index(1));
        let (Ok(first) | Err(first)) = found;
        let mut job = ReadJob::new(read, partition, first, last, bytes_max);
        job.seek = found.is_err().then_some(seek);
        let (reader, cx) = &mut self.reads(io);
        reader.accept_read(cx, job);
    }

    /// The entry that `seek` names, if the recent batches in memory can tell.
    ///
    /// # Errors
    /// The first index that they do not rule out. It is behind the log if they rule out every entry.
    pub fn find_cached(&self, partition: PartitionId, seek: Seek) -> Result<Index, Index> {
        self.reader.search(&self.core, partition, seek, Index(1))
    }

    /// An index at or before the entry that `seek` names, but not below the first entry kept. It is found without I/O,
    /// and so lies up to one span earlier in the newest segments, and up to one segment earlier in old ones.
    pub fn floor(&self, partition: PartitionId, seek: Seek) -> Index {
        self.core.partitions.get(partition).map_or(Index(1), |log| log.floor(seek))
    }

    /// The closest WAL position at or before an entry that is known without reading the disk. It is 0 in a sorted
    /// file, whose entries are the oldest.
    pub fn position_of(&mut self, partition: PartitionId, index: Index) -> Option<Lsn> {
        let log = self.core.partitions.get(partition)?;
        match log.find(index)? {
            EntryLocation::Span(at) => log.span(at).map(|span| span.lsn),
            EntryLocation::Segment { segment, .. } if is_sorted(segment) => Some(Lsn(0)),
            EntryLocation::Segment { segment, .. } => {
                let summary = self.core.files.get(segment)?.summary.as_deref();
                let spans = self.reader.old_spans(summary, segment, partition, index).unwrap_or_default();
                Some(spans.iter().find(|span| span.last() >= index).map_or(segment, |span| span.lsn))
            }
        }
    }

    /// The reader, and the other parts that its reads need.
    pub(crate) fn reads<'a>(&'a mut self, io: &'a mut dyn Io) -> (&'a mut WalReader, ReadContext<'a>) {
        let Wal { reader, core, scrubber, sorter, .. } = self;
        (reader, ReadContext { io, core, scrubber, sorter })
    }
}
