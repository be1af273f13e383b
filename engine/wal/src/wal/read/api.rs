//! The WAL's public read API.

use crate::event::{ReadId, ReadLocality, RecordRange};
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
    ) -> Option<RecordRange> {
        self.reader.cached(&self.shared, partition, first, last, bytes_max)
    }

    /// Reads records `first ..= last` from memory or from disk, up to `bytes_max` but at least one. The result arrives
    /// as an event from a later `complete` or `tick`, and may end before `last`. It reflects the log at the time the
    /// result was produced, and a truncation between then and the event does not revoke it.
    pub fn read(
        &mut self,
        io: &mut dyn Io,
        read: ReadId,
        partition: PartitionId,
        first: Index,
        last: Index,
        bytes_max: usize,
    ) {
        let (reader, cx) = &mut self.reader_with_context(io);
        reader.accept_read(cx, ReadJob::new(read, partition, first, last, bytes_max));
    }

    /// Like [`Self::read`], for a caller that reads many partitions in WAL order, as given by [`Self::position_of`].
    /// The `locality` hint lets those reads share disk I/O.
    pub fn read_with_locality(
        &mut self,
        io: &mut dyn Io,
        read: ReadId,
        partition: PartitionId,
        first: Index,
        last: Index,
        bytes_max: usize,
        locality: ReadLocality,
    ) {
        let mut job = ReadJob::new(read, partition, first, last, bytes_max);
        job.locality = locality;
        let (reader, cx) = &mut self.reader_with_context(io);
        reader.accept_read(cx, job);
    }

    /// Like [`Self::read`], but starts at the entry that `seek` selects. Apart from the entries, this reads at most one
    /// chunk of a file's on-disk index, unless there is corruption. A target below the low-water mark yields the first
    /// retained entry, and a target after `last` yields [`crate::ReadError::NotInLog`].
    ///
    /// Calls that need the same entries at about the same time share their disk reads.
    pub fn read_at(
        &mut self,
        io: &mut dyn Io,
        read: ReadId,
        partition: PartitionId,
        seek: Seek,
        last: Index,
        bytes_max: usize,
    ) {
        let search_result = self.reader.search(&self.shared, partition, seek, Index(1));
        let (Ok(first) | Err(first)) = search_result;
        let mut job = ReadJob::new(read, partition, first, last, bytes_max);
        (job.seek, job.is_for_client) = (search_result.is_err().then_some(seek), true);
        let (reader, cx) = &mut self.reader_with_context(io);
        reader.accept_read(cx, job);
    }

    /// Finds the entry that `seek` selects, using only the recent batches in memory.
    ///
    /// # Errors
    /// If those batches do not contain the entry, the first index that they do not rule out. That index is past the end
    /// of the log if they rule out every entry.
    pub fn find_cached(&self, partition: PartitionId, seek: Seek) -> Result<Index, Index> {
        self.reader.search(&self.shared, partition, seek, Index(1))
    }

    /// An index at or before the entry that `seek` selects, but not below the first retained entry. The index is found
    /// without I/O, so it may be up to one span too early in the newest segments, and up to one segment too early in
    /// old segments.
    pub fn floor(&self, partition: PartitionId, seek: Seek) -> Index {
        self.shared.partitions.get(partition).map_or(Index(1), |log| log.search_start(seek))
    }

    /// The closest LSN at or before an entry that is known without reading the disk. It is 0 for an entry in a sorted
    /// segment, because those entries are the oldest.
    pub fn position_of(&mut self, partition: PartitionId, index: Index) -> Option<Lsn> {
        let log = self.shared.partitions.get(partition)?;
        match log.find(index)? {
            EntryLocation::Span(span_index) => log.span(span_index).map(|span| span.lsn),
            EntryLocation::Segment { segment, .. } if is_sorted(segment) => Some(Lsn(0)),
            EntryLocation::Segment { segment, .. } => {
                let summary = self.shared.files.get(segment)?.summary.as_deref();
                let spans = self.reader.summary_spans(summary, segment, partition, index).unwrap_or_default();
                Some(spans.iter().find(|span| span.last() >= index).map_or(segment, |span| span.lsn))
            }
        }
    }

    /// Borrows the reader together with the other parts of the WAL that its reads need.
    pub(crate) fn reader_with_context<'a>(
        &'a mut self,
        io: &'a mut dyn Io,
    ) -> (&'a mut WalReader, ReadContext<'a>) {
        let Wal { reader, shared, scrubber, rewriter, .. } = self;
        (reader, ReadContext { io, shared, scrubber, rewriter })
    }
}
