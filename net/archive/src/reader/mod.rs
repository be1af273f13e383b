//! [`Reader`] serves the shards' reads of archived records.
//!
//! A read downloads only the frames that it returns. If it begins where an earlier one ended, it continues a *stream*,
//! which keeps the rest of its frames and reads ahead. The streams share a fixed amount of memory, and a stream reads
//! ahead by at most half of what it has returned, so that little is downloaded in vain.
//!
//! A failed read is remembered and repeated, until it succeeds or its records are trimmed. It raises the alarm
//! meanwhile, and keeps the node from releasing further records of its partition.

mod span;

use crate::Failure;
use crate::bucket::{Bucket, Buckets, chunk_path};
use crate::chunk::Chunk;
use crate::index::Index;
use crate::node::{LocalNode, REQUEST_TIMEOUT, count};
use futures_channel::oneshot;
use futures_util::{StreamExt, stream};
use span::Span;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_node::internal::engine::{ArchiveRead, ArchiveReads, ArchiveRequest, ArchivedPage};
use tidelog_node::{Error, RequestError};
use tidelog_protocol::Start;
use tidelog_types::{Monotonic, Offset, Offsets, PartitionId, RecoveryEpoch};
use tokio::sync::Semaphore;

/// The maximum number of reads that download at once.
const READS_MAX: usize = 32;
/// The maximum number of reads that wait for their turn or download. The shards hold back any further reads.
const ACCEPTED_READS_MAX: usize = 4096;
/// The memory of all streams, in chunks.
const STREAM_CHUNKS_MAX: usize = 8;
const STREAMS_MAX: usize = 4096;
/// The time after which an unused stream is dropped.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which the failed reads are repeated.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The state that a read leaves for the read that continues it.
struct Stream {
    span: Span,
    /// The download of the frames after `span`, and its maximum size.
    next: Option<(oneshot::Receiver<Span>, usize)>,
    returned_bytes: usize,
    used_at: Monotonic,
}

impl Stream {
    fn memory_bytes(&self) -> usize {
        self.span.bytes() + self.next.as_ref().map_or(0, |(_, bytes)| *bytes)
    }
}

/// A download that a stream expects.
struct ReadAhead {
    request: ArchiveRequest,
    sender: oneshot::Sender<Span>,
}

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
    streams: RefCell<BTreeMap<(PartitionId, RecoveryEpoch, Offset), Stream>>,
    failed_reads: RefCell<BTreeMap<PartitionId, FailedRead>>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(node: &'a LocalNode, buckets: &'a Buckets<'a>) -> Reader<'a> {
        let (streams, failed_reads) = Default::default();
        Reader {
            node,
            buckets,
            index: Index::new(&node.options),
            turns: Semaphore::new(READS_MAX),
            streams,
            failed_reads,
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
            let now = self.node.now();
            self.streams.borrow_mut().retain(|_, stream| now.since(stream.used_at) < STREAM_TIMEOUT);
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
            self.read(&request, &mut position).await.map(|outcome| (outcome, turn))
        };
        let outcome = self.node.with_timeout(REQUEST_TIMEOUT, attempt).await;
        match outcome.unwrap_or_else(|| Err("the bucket is too slow for the reads of this node".into())) {
            Ok(((page, read_ahead), _turn)) => {
                read.respond(Ok(page));
                // After a failure, the stream's next read downloads the frames itself, and reports the error.
                if let Some(ReadAhead { request, sender }) = read_ahead
                    && let Ok(span) = self.download(&request, request.offsets.start).await
                {
                    drop(sender.send(span));
                }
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
    async fn read(
        &self,
        request: &ArchiveRequest,
        position: &mut Offset,
    ) -> Result<(ArchivedPage, Option<ReadAhead>), Failure> {
        if matches!(request.from, Start::Time(_) | Start::RecordTime { .. }) {
            *position = self.index.skip_older(&*self.buckets.get().await?, request).await?;
        }
        let from = *position;
        if from >= request.offsets.end {
            return Ok((
                ArchivedPage { offsets: Offsets::new(request.offsets.end, 0), entries: Vec::new() },
                None,
            ));
        }
        let key = |offset| (request.partition, request.epochs.current(), offset);
        let stream = self.streams.borrow_mut().remove(&key(from));
        let Stream { mut span, mut next, returned_bytes, .. } = stream.unwrap_or(Stream {
            span: Span::default(),
            next: None,
            returned_bytes: 0,
            used_at: self.node.now(),
        });
        if span.frames.is_empty() {
            let ahead = match next.take() {
                Some((receiver, _)) => receiver.await.ok(),
                None => None,
            };
            span = match ahead {
                Some(span) => span,
                None => self.download(request, from).await?,
            };
        }
        let page = span.take_page(request, from)?;
        let page_bytes = page.entries.iter().map(|entries| entries.len()).sum();
        count(&self.node.traffic.read_bytes, page_bytes);
        // The last entry of a request may have later records, with which the span would not continue.
        if page.offsets.end >= request.offsets.end {
            return Ok((page, None));
        }
        let mut stream =
            Stream { span, next, returned_bytes: returned_bytes + page_bytes, used_at: self.node.now() };
        let read_ahead = self.plan_ahead(&mut stream, request);
        let mut streams = self.streams.borrow_mut();
        if streams.len() < STREAMS_MAX {
            streams.insert(key(page.offsets.end), stream);
        }
        Ok((page, read_ahead))
    }

    /// Makes a stream fit into the memory that the others leave, and lets it read ahead if there is room for that.
    fn plan_ahead(&self, stream: &mut Stream, request: &ArchiveRequest) -> Option<ReadAhead> {
        let chunk_bytes = self.node.options.chunk_bytes;
        let used_bytes =
            self.streams.borrow().values().map(Stream::memory_bytes).sum::<usize>() + stream.memory_bytes();
        let Some(free_bytes) = (STREAM_CHUNKS_MAX * chunk_bytes).checked_sub(used_bytes) else {
            (stream.span, stream.next) = (Span::default(), None);
            return None;
        };
        // A chunk exceeds its nominal size by up to one entry. Half of the memory stays free for the streams' own
        // frames.
        let bytes_max = (stream.returned_bytes / 2).min(chunk_bytes + chunk_bytes / 4);
        let is_worthwhile = stream.next.is_none()
            && stream.span.end < request.offsets.end
            && bytes_max >= request.bytes_max.min(chunk_bytes);
        (is_worthwhile && free_bytes >= bytes_max + STREAM_CHUNKS_MAX / 2 * chunk_bytes).then(|| {
            let (sender, receiver) = oneshot::channel();
            stream.next = Some((receiver, bytes_max));
            let offsets = Offsets { start: stream.span.end, ..request.offsets };
            ReadAhead {
                request: ArchiveRequest { offsets, from: Start::First, bytes_max, ..request.clone() },
                sender,
            }
        })
    }

    /// Downloads the frames that a request needs from the offset `from` on, from any chunk that is intact.
    async fn download(&self, request: &ArchiveRequest, from: Offset) -> Result<Span, Failure> {
        let bucket = self.buckets.get().await?;
        let (mut tried, mut failure) = (Vec::new(), None);
        let mut chunks = self.index.cached(request, from);
        let mut is_listed = false;
        loop {
            // The longest chunk is the one that was uploaded last, and so most likely the one that was verified.
            while let Some(chunk) = chunks.pop() {
                match self.download_from(&bucket, chunk, request, from).await {
                    Ok(span) => return Ok(span),
                    Err(reason) => failure = failure.or(Some(reason)),
                }
                tried.push(chunk);
            }
            if let Some(failure) = failure.take_if(|_| is_listed) {
                return Err(failure);
            }
            (chunks, is_listed) = (self.index.listed(&bucket, request, from).await?, true);
            chunks.retain(|chunk| !tried.contains(chunk));
        }
    }

    async fn download_from(
        &self,
        bucket: &Bucket<'_>,
        chunk: Chunk,
        request: &ArchiveRequest,
        from: Offset,
    ) -> Result<Span, Failure> {
        let table = self.index.table(bucket, request.partition, chunk).await?;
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
        let path = chunk_path(request.partition, &chunk);
        let mut stored = bucket.download(&path, first.stored.start..last.stored.end).await?;
        let decoded = frames.iter().map(|frame| {
            let entries = frame.decode(stored.split_to((frame.stored.end - frame.stored.start) as usize))?;
            Some((entries, frame.offsets.end))
        });
        let frames =
            decoded.collect::<Option<_>>().ok_or_else(|| bucket.object_failure(&path, "is corrupt"))?;
        Ok(Span { frames, end: last.offsets.end })
    }
}
