//! [`Upload`] moves the first local records of a partition to the bucket.
//!
//! It continues at the committed local start, and trusts nothing that an earlier attempt or another leader has uploaded
//! beyond it. Only committed entries are uploaded, so the chunks of a deposed leader are harmless.
//!
//! Its stages overlap: it reads the next page while it encodes one, and goes on uploading while an offload commits.

use crate::Failure;
use crate::bucket::Bucket;
use crate::chunk::{Chunk, ChunkBuilder, Totals};
use crate::node::LocalNode;
use crate::policy::Due;
use bytes::{Buf, Bytes};
use futures_channel::mpsc;
use futures_util::future::{LocalBoxFuture, MaybeDone, join, maybe_done};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use std::collections::VecDeque;
use std::future::ready;
use tidelog_node::Error;
use tidelog_protocol::{Description, Operation, Records};
use tidelog_types::{
    Archived, Offload, Offset, OffsetAndEpoch, PartitionId, RecordHeader, RecordKind, ReplicatedMs,
};

/// The maximum number of a partition's chunks that are being uploaded at once.
const UPLOADS_MAX: usize = 3;
/// The maximum number of chunks in one turn, after which other partitions get theirs.
const CHUNKS_MAX: usize = 32;
/// The size of a read from the replica, as a part of a chunk.
const PAGES_PER_CHUNK: usize = 2;

pub(crate) struct Upload<'a> {
    pub(crate) node: &'a LocalNode,
    pub(crate) bucket: &'a Bucket<'a>,
    pub(crate) id: PartitionId,
    pub(crate) description: &'a Description,
    /// Whether the previous upload has failed. Its chunks may all have timed out because they shared a slow link, so a
    /// retry sends one at a time.
    pub(crate) is_retry: bool,
}

type PageRead<'a> = LocalBoxFuture<'a, Result<Box<Records>, Error>>;

/// The position of an upload in the local records.
struct Source<'a> {
    /// The offset of the next record.
    next: Offset,
    /// The entries that were read from there on.
    entries: VecDeque<Bytes>,
    /// The read that continues after these entries, if it has begun.
    next_page: Option<MaybeDone<PageRead<'a>>>,
    taken_bytes: u64,
    totals: Totals,
}

impl Source<'_> {
    /// Verifies and returns the first entry that was read, and makes the first buffer hold all of it.
    fn first_entry(&mut self) -> Result<(RecordHeader, Bytes), Failure> {
        let mut buffer = self.entries.pop_front().ok_or("the replica has returned no entry")?;
        let len = RecordHeader::decode(&buffer).map_err(|error| error.to_string())?.record_bytes();
        // The header and the payload of a large entry may be in different buffers.
        while buffer.len() < len
            && let Some(next) = self.entries.front_mut()
        {
            buffer = [&buffer[..], &next.split_to(next.len().min(len - buffer.len()))].concat().into();
            self.entries.pop_front_if(|next| next.is_empty());
        }
        let (header, _) = RecordHeader::decode_record(&buffer).map_err(|error| error.to_string())?;
        self.entries.push_front(buffer.clone());
        Ok((header, buffer.slice(..len)))
    }
}

impl<'a> Upload<'a> {
    /// Uploads and releases the records that are due, or the first of them. `last` is the chunk that ends at the local
    /// start, if the partition has archived records.
    pub(crate) async fn run(&self, due: Due, last: Option<Chunk>) -> Result<(), Failure> {
        let from = self.description.archived.map_or(self.description.bounds.start, |archived| archived.end);
        let totals = last.map(|last| last.totals).unwrap_or_default();
        let source = Source { next: from, entries: VecDeque::new(), next_page: None, taken_bytes: 0, totals };
        let chunks = stream::try_unfold(source, async |mut source| {
            Ok::<_, Failure>(self.next_chunk(&mut source, due).await?.map(|chunk| (chunk, source)))
        });
        let upload = async |(chunk, parts): (Chunk, Vec<Bytes>)| {
            self.bucket.upload(self.id, &chunk, parts).await.map(|()| chunk)
        };
        let (sender, verified) = mpsc::unbounded();
        let uploads_max = if self.is_retry { 1 } else { UPLOADS_MAX };
        let uploads =
            chunks.take(CHUNKS_MAX).map_ok(upload).try_buffered(uploads_max).try_for_each(move |chunk| {
                ready(sender.unbounded_send(chunk).map_err(|_| "an offload has failed".into()))
            });
        let (upload_result, release_result) = join(uploads, self.release(verified, from, totals)).await;
        release_result.and(upload_result)
    }

    /// Releases the records of consecutive chunks as they are verified. The first one begins at `from`, and `totals` are
    /// those of the chunk before it.
    async fn release(
        &self,
        verified: mpsc::UnboundedReceiver<Chunk>,
        mut from: Offset,
        totals: Totals,
    ) -> Result<(), Failure> {
        let Description { bounds, archived, settings_version, .. } = *self.description;
        let mut verified = verified.ready_chunks(CHUNKS_MAX);
        while let Some(chunk) = verified.next().await.and_then(|mut chunks| chunks.pop()) {
            let archived = Archived {
                end: chunk.end,
                bytes: archived
                    .map_or(0, |archived| archived.bytes)
                    .saturating_add(chunk.totals.bytes - totals.bytes),
                newest: chunk.times.appended,
                record_time: chunk.totals.record_time,
            };
            let offload = Offload {
                from: OffsetAndEpoch::new(from, bounds.recovery_epoch),
                archived,
                settings_version,
            };
            self.node.execute(self.id, Operation::Offload(offload)).await?;
            from = chunk.end;
        }
        Ok(())
    }

    /// Reads the entries at the position of `source`, and begins to read the next ones if they may be due too.
    async fn read_page(&self, source: &mut Source<'a>, due: Due) -> Result<(), Failure> {
        let node = self.node;
        let id = self.id;
        let bounds = self.description.bounds;
        let read = |offset| {
            let from = OffsetAndEpoch::new(offset, bounds.recovery_epoch).into();
            node.read(id, from, (node.options.chunk_bytes / PAGES_PER_CHUNK) as u32).boxed_local()
        };
        let page = match source.next_page.take() {
            Some(MaybeDone::Done(page)) => page,
            Some(MaybeDone::Future(page)) => page.await,
            _ => read(source.next).await,
        };
        let page = page.map_err(|error| error.to_string())?;
        if page.offsets.is_empty() || page.is_compacted() {
            return Err(format!("the record at offset {} is not in a data entry", source.next));
        }
        let page_bytes = page.records.iter().map(|buffer| buffer.len() as u64).sum::<u64>();
        if page.offsets.end < bounds.end && due.includes(source.taken_bytes + page_bytes, ReplicatedMs(0)) {
            // The first poll sends the request.
            let next_page = source.next_page.insert(maybe_done(read(page.offsets.end)));
            next_page.now_or_never();
        }
        source.entries = page.records.into_iter().filter(|buffer| !buffer.is_empty()).collect();
        Ok(())
    }

    /// Encodes the next entries that are due, if there are any.
    async fn next_chunk(
        &self,
        source: &mut Source<'a>,
        due: Due,
    ) -> Result<Option<(Chunk, Vec<Bytes>)>, Failure> {
        let bounds = self.description.bounds;
        let mut builder = ChunkBuilder::new(self.node.options.frame_bytes, source.totals);
        while builder.content_bytes() < self.node.options.chunk_bytes && source.next < bounds.end {
            if source.entries.is_empty() {
                self.read_page(source, due).await?;
            }
            let (header, entry) = source.first_entry()?;
            if header.kind == RecordKind::Data && header.offsets().end > source.next {
                if header.offset > source.next {
                    return Err(format!("the log has no record at offset {}", source.next));
                } else if !due.includes(source.taken_bytes, header.timestamp) {
                    break;
                }
                builder.push(&header, &entry);
                source.next = header.offsets().end;
                source.taken_bytes += header.record_bytes() as u64;
            }
            source.entries[0].advance(entry.len());
            source.entries.pop_front_if(|buffer| buffer.is_empty());
        }
        Ok(builder.finish().inspect(|(chunk, _)| source.totals = chunk.totals))
    }
}
