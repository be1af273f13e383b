//! [`Reader`] serves the shards' reads of archived records.
//!
//! A read downloads only the frames that it returns, unless the [`Cache`] has them. Afterwards it may read ahead.
//!
//! A failed read is remembered and repeated, until it succeeds or its records are trimmed. It raises the alarm
//! meanwhile, and keeps the node from releasing further records of its partition.

mod cache;
mod span;

use crate::Failure;
use crate::bucket::{Bucket, Buckets, chunk_path};
use crate::chunk::Chunk;
use crate::index::Index;
use crate::node::{LocalNode, REQUEST_TIMEOUT, count};
use cache::{Cache, Purpose};
use futures_util::{StreamExt, stream};
use span::Span;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_node::internal::engine::{ArchiveRead, ArchiveReads, ArchiveRequest, ArchivedPage};
use tidelog_node::{Error, RequestError};
use tidelog_protocol::Start;
use tidelog_types::{Offset, Offsets, PartitionId};
use tokio::sync::Semaphore;

/// The maximum number of reads that download at once.
const READS_MAX: usize = 32;
/// The maximum number of reads that wait for their turn or download. The shards hold back any further reads.
const ACCEPTED_READS_MAX: usize = 4096;
/// The interval at which the failed reads are repeated.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A record that could not be read.
struct FailedRead {
    offset: Offset,
    failure: Failure,
    /// Whether the repetition has failed too.
    is_confirmed: bool,
}

pub(crate) struct Reader<'a> {
    node: &'a LocalNode,
    buckets: &'a Buckets<'a>,
    index: Index,
    turns: Semaphore,
    cache: RefCell<Cache>,
    failed_reads: RefCell<BTreeMap<PartitionId, FailedRead>>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(node: &'a LocalNode, buckets: &'a Buckets<'a>) -> Reader<'a> {
        Reader {
            node,
            buckets,
            index: Index::new(&node.options),
            turns: Semaphore::new(READS_MAX),
            cache: Cache::new(node.options.chunk_bytes).into(),
            failed_reads: RefCell::default(),
        }
    }

    /// Serves the reads. Never returns.
    pub(crate) async fn run(&self, mut reads: ArchiveReads) {
        let reads = stream::poll_fn(|cx| reads.poll_next(cx).map(Some));
        let serve = reads.for_each_concurrent(ACCEPTED_READS_MAX, |read| self.serve(read));
        futures_util::future::join(serve, self.probe_failed_reads()).await;
    }

    /// Returns the reason why a record of this partition cannot be read, if one is known.
    pub(crate) fn failure_in(&self, id: PartitionId) -> Option<Failure> {
        let failed_reads = self.failed_reads.borrow();
        let FailedRead { offset, failure, .. } = failed_reads.get(&id).filter(|read| read.is_confirmed)?;
        Some(format!("the archived record at offset {offset} cannot be read: {failure}"))
    }

    pub(crate) fn problem(&self) -> Option<String> {
        let describe =
            |id: &PartitionId| Some(format!("{}: {}", self.node.subject(*id), self.failure_in(*id)?));
        self.failed_reads.borrow().keys().find_map(describe)
    }

    async fn probe_failed_reads(&self) {
        loop {
            self.node.sleep(PROBE_INTERVAL).await;
            self.cache.borrow_mut().expire(self.node.now());
            let probes =
                Vec::from_iter(self.failed_reads.borrow().iter().map(|(id, read)| (*id, read.offset)));
            stream::iter(probes)
                .for_each_concurrent(READS_MAX / 4, |(id, offset)| self.probe(id, offset))
                .await;
        }
    }

    async fn probe(&self, id: PartitionId, offset: Offset) {
        let result = self.node.read(id, offset.into(), 1).await;
        let is_gone =
            self.node.handles.replica(id).leadership().is_none() || self.node.catalog().entry(id).is_none();
        let mut failed_reads = self.failed_reads.borrow_mut();
        if is_gone
            || matches!(
                result,
                Ok(_) | Err(Error::Rejected(RequestError::Truncated { .. } | RequestError::BeyondEnd { .. }))
            )
        {
            failed_reads.remove(&id);
        } else if let Some(read) = failed_reads.get_mut(&id) {
            read.is_confirmed = true;
        }
    }

    async fn serve(&self, read: ArchiveRead) {
        let request = read.request.clone();
        let mut position = request.offsets.start;
        let attempt = async {
            let turn = self.turns.acquire().await;
            self.read(&request, &mut position).await.map(|page| (page, turn))
        };
        let outcome = self.node.with_timeout(REQUEST_TIMEOUT, attempt).await;
        match outcome.unwrap_or_else(|| Err("the bucket is too slow for the reads of this node".into())) {
            Ok((page, _turn)) => {
                let end = page.offsets.end;
                read.respond(Ok(page));
                self.read_ahead(&request, end).await;
            }
            Err(failure) => {
                let failed = FailedRead { offset: position, failure: failure.clone(), is_confirmed: false };
                let mut failed_reads = self.failed_reads.borrow_mut();
                let known = failed_reads.entry(request.partition).or_insert(failed);
                if known.offset == position {
                    known.failure.clone_from(&failure);
                }
                read.respond(Err(failure));
            }
        }
    }

    /// Returns the page for a request. `position` follows the offset that is being read.
    async fn read(&self, request: &ArchiveRequest, position: &mut Offset) -> Result<ArchivedPage, Failure> {
        if matches!(request.from, Start::Time(_) | Start::RecordTime { .. }) {
            *position = self.index.skip_older(&*self.buckets.get().await?, request).await?;
        }
        let from = *position;
        if from >= request.offsets.end {
            return Ok(ArchivedPage { offsets: Offsets::new(request.offsets.end, 0), entries: Vec::new() });
        }
        let mut span = match self.cached(request, from).await {
            Some(span) => span,
            None => self.download(request, from).await?,
        };
        let page = span.take_page(request, from)?;
        let page_bytes = page.entries.iter().map(|entries| entries.len()).sum();
        count(&self.node.traffic.read_bytes, page_bytes);
        self.cache.borrow_mut().on_returned(request, span.end, page_bytes, self.node.now());
        Ok(page)
    }

    /// Returns the frames from the offset `from` on, if another read has downloaded them or is doing so.
    async fn cached(&self, request: &ArchiveRequest, from: Offset) -> Option<Span> {
        let (end, span) = self.cache.borrow().find(request, from)?;
        let mut span = span.await.inspect_err(|_| self.cache.borrow_mut().remove(request, end)).ok()?;
        span.frames.retain(|(_, end)| *end > from);
        Some(span)
    }

    /// Downloads the next frames after a page that ended at `end`, if the cache allows it. The read that needs them
    /// repeats a failed download, and reports the error.
    async fn read_ahead(&self, request: &ArchiveRequest, end: Offset) -> Option<()> {
        let (from, bytes_max) = self.cache.borrow().plan_ahead(request, end)?;
        // A request may end before the archived records do. A chunk that reaches past them has committed records too.
        let offsets = Offsets { start: from, end: Offset(u64::MAX) };
        let request = ArchiveRequest { offsets, from: Start::First, bytes_max, ..request.clone() };
        let chunk = self.index.cached(&request, from).pop()?;
        let bucket = self.buckets.get().await.ok()?;
        self.download_from(&bucket, chunk, &request, from, Purpose::ReadAhead).await.ok().map(drop)
    }

    /// Downloads the frames that a request needs from the offset `from` on, from any chunk that is intact.
    async fn download(&self, request: &ArchiveRequest, from: Offset) -> Result<Span, Failure> {
        let bucket = self.buckets.get().await?;
        let mut tried = Vec::new();
        let mut failure = None;
        let mut chunks = self.index.cached(request, from);
        let mut is_listed = false;
        loop {
            // The longest chunk is the one that was uploaded last, and so most likely the one that was verified.
            while let Some(chunk) = chunks.pop() {
                match self.download_from(&bucket, chunk, request, from, Purpose::Read).await {
                    Ok(span) => return Ok(span),
                    Err(reason) => failure = failure.or(Some(reason)),
                }
                tried.push(chunk);
            }
            if let Some(failure) = failure.take_if(|_| is_listed) {
                return Err(failure);
            }
            chunks = self.index.listed(&bucket, request, from).await?;
            is_listed = true;
            chunks.retain(|chunk| !tried.contains(chunk));
        }
    }

    async fn download_from(
        &self,
        bucket: &Bucket<'_>,
        chunk: Chunk,
        request: &ArchiveRequest,
        from: Offset,
        purpose: Purpose,
    ) -> Result<Span, Failure> {
        let table = self.index.table(bucket, request.partition, chunk).await?;
        // Another read may have begun the download meanwhile.
        if purpose == Purpose::Read
            && let Some(span) = self.cached(request, from).await
        {
            return Ok(span);
        }
        let first =
            table.iter().position(|frame| frame.offsets.end > from && frame.times.may_match(request.from));
        let frames = &table[first.unwrap_or(table.len())..];
        let mut bytes = 0;
        let fitting_count = frames.iter().take_while(|frame| {
            bytes += frame.content_len;
            bytes <= request.bytes_max && frame.offsets.start < request.offsets.end
        });
        let frames = &frames[..fitting_count.count().max(1).min(frames.len())];
        let Some((first, last)) = frames.first().zip(frames.last()) else {
            return Ok(Span { end: chunk.end, ..Span::default() });
        };
        let offsets = Offsets { start: first.offsets.start, end: last.offsets.end };
        let bytes = frames.iter().map(|frame| frame.content_len).sum();
        let Some(sender) = self.cache.borrow_mut().begin(request, (offsets, bytes), purpose, self.node.now())
        else {
            return Ok(Span::default());
        };
        let path = chunk_path(request.partition, &chunk);
        let mut stored = bucket.download(&path, first.stored.start..last.stored.end).await?;
        let decoded = frames.iter().map(|frame| {
            let entries = frame.decode(stored.split_to((frame.stored.end - frame.stored.start) as usize))?;
            Some((entries, frame.offsets.end))
        });
        let frames =
            decoded.collect::<Option<_>>().ok_or_else(|| bucket.object_failure(&path, "is corrupt"))?;
        let span = Span { frames, end: last.offsets.end };
        drop(sender.send(span.clone()));
        Ok(span)
    }
}
