//! Deletes the objects that no log needs any more.
//!
//! A disaster recovery can undo a trim, and readers may still be downloading. So a chunk is deleted only if it ends at
//! or below both the current start of its log, and a start that was committed a day earlier in the same recovery epoch.
//! That earlier start is noted in the bucket, so that restarts and changes of the leader do not postpone the deletion.

use crate::Failure;
use crate::bucket::{Bucket, chunk_path};
use crate::node::LocalNode;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use tidelog_protocol::Bounds;
use tidelog_types::{Offset, PartitionId, ReplicatedMs};

const DELETIONS_MAX: usize = 8;
/// The maximum number of listings whose chunks are deleted in one turn.
const LISTINGS_MAX: usize = 4;

pub(crate) struct Collector<'a> {
    pub(crate) node: &'a LocalNode,
    pub(crate) bucket: &'a Bucket<'a>,
    pub(crate) id: PartitionId,
}

impl Collector<'_> {
    fn note_path(&self) -> Path {
        Path::from(format!("{}/start", self.id.0))
    }

    /// Deletes the chunks before the start of a log. `bounds` come from a linearizable read at the time `now`.
    /// Returns `false` if the turn has ended before all chunks that are due were deleted.
    pub(crate) async fn collect(&self, bounds: Bounds, now: ReplicatedMs) -> Result<bool, Failure> {
        if !self.has_chunks_before(bounds.start).await? {
            return Ok(true);
        }
        let note = self.bucket.read_note(&self.note_path()).await?.unwrap_or_default();
        let numbers = note.split_whitespace().map(|number| number.parse().ok()).collect::<Option<Vec<u64>>>();
        let checksum_of =
            |words: [u64; 3]| u64::from(tidelog_types::checksum(words.map(u64::to_le_bytes).as_flattened()));
        if let Some(&[start, epoch, noted_at, checksum]) = numbers.as_deref()
            && checksum == checksum_of([start, epoch, noted_at])
            && epoch == bounds.recovery_epoch.0
        {
            if u128::from(now.0.saturating_sub(noted_at)) < self.node.options.deletion_delay.as_millis() {
                return Ok(true);
            } else if !self.delete_before(Offset(start).min(bounds.start)).await? {
                return Ok(false);
            }
        }
        let words @ [start, epoch, noted_at] = [bounds.start.0, bounds.recovery_epoch.0, now.0];
        let note = format!("{start} {epoch} {noted_at} {}\n", checksum_of(words));
        self.bucket.put(&self.note_path(), note.into()).await?;
        Ok(true)
    }

    /// Deletes all objects of a partition that was deleted.
    pub(crate) async fn delete_all(&self) -> Result<(), Failure> {
        while !self.delete_before(Offset(u64::MAX)).await? {}
        self.bucket.delete(&self.note_path()).await
    }

    async fn has_chunks_before(&self, offset: Offset) -> Result<bool, Failure> {
        Ok(self
            .bucket
            .list(self.id, Offset::ZERO, 1, |_| true)
            .await?
            .iter()
            .any(|first| first.end <= offset))
    }

    /// Deletes chunks that end at or before `offset`, and returns whether none is left.
    async fn delete_before(&self, offset: Offset) -> Result<bool, Failure> {
        let listing_len = self.node.options.listing_len;
        for _ in 0..LISTINGS_MAX {
            let mut chunks = self.bucket.list(self.id, Offset::ZERO, listing_len, |_| true).await?;
            chunks.retain(|chunk| chunk.end <= offset);
            let delete = async |chunk| self.bucket.delete(&chunk_path(self.id, chunk)).await;
            stream::iter(&chunks).map(Ok).try_for_each_concurrent(DELETIONS_MAX, delete).await?;
            if chunks.len() < listing_len {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
