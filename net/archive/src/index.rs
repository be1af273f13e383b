//! [`Index`] finds the chunks that hold an offset or a time. The bucket's listing is the index, and this is its cache.
//!
//! A listing may have holes, overlapping chunks, uploads that were never verified, and chunks of a lost recovery epoch.
//! The last are filtered out. The others hold the right records unless they are corrupt, so a reader tries them in
//! turn.

use crate::bucket::{Bucket, chunk_path};
use crate::chunk::{Chunk, FrameInfo};
use crate::{Failure, Options};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tidelog_node::internal::engine::ArchiveRequest;
use tidelog_types::{Offset, PartitionId};
use tokio::sync::OnceCell;

/// The cache begins anew when it has this many names (about 24 MiB), or this many tables (about 16 MiB).
const NAMES_MAX: usize = 256 << 10;
const TABLES_MAX: usize = 4 << 10;

type Key = (PartitionId, Chunk);
/// The table of a chunk. Concurrent reads share its download.
type TableCell = Rc<OnceCell<Rc<[FrameInfo]>>>;

pub(crate) struct Index {
    listing_len: usize,
    names: RefCell<BTreeSet<Key>>,
    tables: RefCell<BTreeMap<Key, TableCell>>,
}

impl Index {
    pub(crate) fn new(options: &Options) -> Index {
        Index { listing_len: options.listing_len, names: RefCell::default(), tables: RefCell::default() }
    }

    /// Lists the next chunks of the request's log that end after `offset`.
    async fn list(
        &self,
        bucket: &Bucket<'_>,
        request: &ArchiveRequest,
        offset: Offset,
    ) -> Result<Vec<Chunk>, Failure> {
        let belongs = |chunk: &Chunk| chunk.belongs_to(&request.epochs);
        let chunks = bucket.list(request.partition, offset, self.listing_len, belongs).await?;
        let mut names = self.names.borrow_mut();
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        names.extend(chunks.iter().map(|chunk| (request.partition, *chunk)));
        Ok(chunks)
    }

    /// Returns the chunks that are known to hold `offset`.
    pub(crate) fn cached(&self, request: &ArchiveRequest, offset: Offset) -> Vec<Chunk> {
        let names = self.names.borrow();
        let later = names.range((request.partition, Chunk::first_after(offset))..);
        let later = later.take(self.listing_len).take_while(|(partition, _)| *partition == request.partition);
        later
            .map(|(_, chunk)| *chunk)
            .filter(|chunk| chunk.start <= offset && chunk.belongs_to(&request.epochs))
            .collect()
    }

    /// Returns all chunks that hold `offset`, of which there is at least one.
    pub(crate) async fn listed(
        &self,
        bucket: &Bucket<'_>,
        request: &ArchiveRequest,
        offset: Offset,
    ) -> Result<Vec<Chunk>, Failure> {
        let mut holding = Vec::new();
        let mut listed_to = offset;
        // Failed uploads can pile up before the chunk that was verified. They begin where that chunk begins.
        loop {
            let chunks = self.list(bucket, request, listed_to).await?;
            holding.extend(chunks.iter().filter(|chunk| chunk.start <= offset));
            match chunks.get(self.listing_len - 1) {
                Some(last) if last.start <= offset => listed_to = last.end,
                _ if holding.is_empty() => {
                    let records = match chunks.iter().map(|chunk| chunk.start).min() {
                        Some(next) => format!("the offsets {offset}..{next}"),
                        None => format!("the offsets from {offset} on"),
                    };
                    return Err(bucket.hole_failure(request.partition, &records));
                }
                _ => return Ok(holding),
            }
        }
    }

    /// Returns any chunk that holds `offset`.
    async fn any(
        &self,
        bucket: &Bucket<'_>,
        request: &ArchiveRequest,
        offset: Offset,
    ) -> Result<Chunk, Failure> {
        match self.cached(request, offset).pop() {
            Some(chunk) => Ok(chunk),
            None => Ok(self.listed(bucket, request, offset).await?[0]),
        }
    }

    /// Returns the offset at which a search by time continues, because the names show that all requested records before
    /// it are older. The result may be at or after the end of the request.
    pub(crate) async fn skip_older(
        &self,
        bucket: &Bucket<'_>,
        request: &ArchiveRequest,
    ) -> Result<Offset, Failure> {
        let is_all_older = |chunk: &Chunk| !chunk.times_so_far().may_match(request.from);
        let (mut low, mut high) = (request.offsets.start, request.offsets.end);
        if !is_all_older(&self.any(bucket, request, low).await?) {
            high = low;
        }
        // The times so far only increase, so a bisection finds the first chunk that reaches the requested time.
        let mut probe = low;
        while low < high {
            let chunks = self.list(bucket, request, probe).await?;
            match chunks.iter().rposition(is_all_older) {
                Some(last) if last + 1 < chunks.len() => (low, high) = (chunks[last].end, chunks[last].end),
                Some(last) => low = chunks[last].end,
                None => high = probe,
            }
            probe = low.plus(high.0.saturating_sub(low.0) / 2);
        }
        // A record before the request may have had that time, so the chunks' own times must be checked too.
        for _ in 0..self.listing_len {
            if low >= request.offsets.end {
                break;
            }
            match self.any(bucket, request, low).await? {
                chunk if chunk.times.may_match(request.from) => break,
                chunk => low = chunk.end,
            }
        }
        Ok(low)
    }

    pub(crate) async fn table(
        &self,
        bucket: &Bucket<'_>,
        partition: PartitionId,
        chunk: Chunk,
    ) -> Result<Rc<[FrameInfo]>, Failure> {
        let download = async || {
            let path = chunk_path(partition, &chunk);
            let bytes = bucket.download(&path, chunk.table_range()).await?;
            chunk.decode_table(&bytes).map(Rc::from).ok_or_else(|| bucket.object_failure(&path, "is corrupt"))
        };
        self.table_cell((partition, chunk)).get_or_try_init(download).await.cloned()
    }

    fn table_cell(&self, key: Key) -> TableCell {
        let mut tables = self.tables.borrow_mut();
        if tables.len() >= TABLES_MAX && !tables.contains_key(&key) {
            tables.clear();
        }
        Rc::clone(tables.entry(key).or_default())
    }
}
