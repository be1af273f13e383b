//! [`Upload`] moves the first local records of a partition to the bucket.
//!
//! It continues at the committed local start, and trusts nothing that an earlier attempt or another leader has uploaded
//! beyond it. Only committed entries are uploaded, so the chunks of a deposed leader are harmless.

use crate::Failure;
use crate::bucket::Bucket;
use crate::chunk::{Chunk, ChunkBuilder, Totals};
use crate::node::LocalNode;
use crate::policy::Due;
use bytes::{Buf, Bytes};
use futures_util::{StreamExt, TryStreamExt, stream};
use std::pin::pin;
use tidelog_protocol::{Description, Operation};
use tidelog_types::{Archived, Offload, Offset, OffsetAndEpoch, PartitionId, RecordHeader, RecordKind};

/// The maximum number of a partition's chunks that are being uploaded at once.
const UPLOADS_MAX: usize = 3;
/// The maximum number of chunks in one turn, after which other partitions get theirs.
const CHUNKS_MAX: usize = 16;
const PAGE_BYTES: u32 = 1 << 20;

pub(crate) struct Upload<'a> {
    pub(crate) node: &'a LocalNode,
    pub(crate) bucket: &'a Bucket<'a>,
    pub(crate) id: PartitionId,
    pub(crate) description: &'a Description,
}

/// The position of an upload in the local records.
struct Source {
    /// The offset of the next record.
    next: Offset,
    /// The entries that were read from there on.
    entries: Bytes,
    taken_bytes: u64,
    totals: Totals,
}

impl Upload<'_> {
    /// Uploads and releases the records that are due, or the first of them. `last` is the chunk that ends at the local
    /// start, if the partition has archived records.
    pub(crate) async fn run(&self, due: Due, last: Option<Chunk>) -> Result<(), Failure> {
        let Description { bounds, archived, settings_version, .. } = *self.description;
        let mut from = archived.map_or(bounds.start, |archived| archived.end);
        let totals = last.map(|last| last.totals).unwrap_or_default();
        let source = Source { next: from, entries: Bytes::new(), taken_bytes: 0, totals };
        let chunks = stream::try_unfold(source, async |mut source| {
            Ok::<_, Failure>(self.next_chunk(&mut source, due).await?.map(|chunk| (chunk, source)))
        });
        let upload = async |(chunk, parts): (Chunk, Vec<Bytes>)| {
            self.bucket.upload(self.id, &chunk, parts).await.map(|()| chunk)
        };
        let mut uploaded = pin!(chunks.take(CHUNKS_MAX).map_ok(upload).try_buffered(UPLOADS_MAX));
        while let Some(chunk) = uploaded.try_next().await? {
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

    /// Encodes the next entries that are due, if there are any.
    async fn next_chunk(
        &self,
        source: &mut Source,
        due: Due,
    ) -> Result<Option<(Chunk, Vec<Bytes>)>, Failure> {
        let bounds = self.description.bounds;
        let mut builder = ChunkBuilder::new(self.node.options.frame_bytes, source.totals);
        while builder.content_bytes() < self.node.options.chunk_bytes && source.next < bounds.end {
            if source.entries.is_empty() {
                let from = OffsetAndEpoch::new(source.next, bounds.recovery_epoch).into();
                let page =
                    self.node.read(self.id, from, PAGE_BYTES).await.map_err(|error| error.to_string())?;
                if page.offsets.is_empty() || page.is_compacted() {
                    return Err(format!("the record at offset {} is not in a data entry", source.next));
                }
                // The header and the payload of a large entry are in different buffers.
                source.entries = page.records.concat().into();
            }
            let (header, _) =
                RecordHeader::decode_record(&source.entries).map_err(|error| error.to_string())?;
            if header.kind == RecordKind::Data && header.offsets().end > source.next {
                if header.offset > source.next {
                    return Err(format!("the log has no record at offset {}", source.next));
                } else if !due.includes(source.taken_bytes, header.timestamp) {
                    break;
                }
                builder.push(&header, &source.entries[..header.record_bytes()]);
                source.next = header.offsets().end;
                source.taken_bytes += header.record_bytes() as u64;
            }
            source.entries.advance(header.record_bytes());
        }
        Ok(builder.finish().inspect(|(chunk, _)| source.totals = chunk.totals))
    }
}
