//! [`Turn`]: one round of work on a partition that this node leads. It expires archived records, deletes objects, and
//! uploads the records that exceed the local retention. Any step may fail, and is repeated in the next turn.

use super::Sizes;
use crate::Failure;
use crate::bucket::{Bucket, Buckets};
use crate::chunk::Chunk;
use crate::collector::Collector;
use crate::node::LocalNode;
use crate::policy::{Due, Expiry, LocalRecords, Policy};
use crate::reader::Reader;
use crate::upload::Upload;
use std::time::Duration;
use tidelog_metadata::LocalRetention;
use tidelog_protocol::{Bounds, Description, Operation, Start};
use tidelog_types::{Archived, Expire, Monotonic, Offset, OffsetAndEpoch, PartitionId, ReplicatedMs, record};

/// The pause while a cursor protects records that have expired. The cursor itself may expire meanwhile.
const CURSOR_PAUSE: Duration = Duration::from_secs(10);
/// The number of times that the collector and the check of the chunks run within the deletion delay.
const COLLECTIONS_PER_DELAY: u32 = 24;

/// What the turns of a partition remember, to save requests. It is dropped when the leadership changes.
#[derive(Default)]
pub(super) struct Memory {
    pub(super) sizes: Sizes,
    /// The local start, and the append time of its record.
    oldest_local: Option<(Offset, ReplicatedMs)>,
    /// The first chunk and the last one, as of the last check for expired records.
    first_chunk: Option<Chunk>,
    last_chunk: Option<Chunk>,
    next_check_at: Monotonic,
    next_collection_at: Monotonic,
    /// The local start and the settings version of the last upload, and what it tried to upload. A retry uploads the
    /// same chunks, because each longer chunk would leave another object behind.
    attempt: Option<((Offset, u64), Due)>,
}

/// A partition's log, as the catalog describes it. A change causes a turn at once, even after failures.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LogFacts {
    pub(super) settings_version: u64,
    /// `None` if the log is no longer tiered.
    pub(super) retention: Option<LocalRetention>,
    pub(super) has_state_machine: bool,
    /// The id of the cluster's bucket, once it has a usable one.
    pub(super) bucket_id: Option<u64>,
}

pub(super) struct Turn<'a> {
    pub(super) node: &'a LocalNode,
    pub(super) buckets: &'a Buckets<'a>,
    pub(super) reader: &'a Reader<'a>,
    pub(super) id: PartitionId,
    pub(super) log: LogFacts,
}

impl Turn<'_> {
    /// Returns the time after which the partition needs its next turn, even if it does not change.
    pub(super) async fn run(&self, memory: &mut Memory) -> Result<Duration, Failure> {
        let description = self.node.describe(self.id).await?;
        let now = description.time.ok_or("the replica has not reported its time")?;
        memory.sizes.local = description.bytes;
        memory.sizes.archived = description.archived.map_or(0, |archived| archived.bytes);
        // New settings are on their way, and will cause another turn.
        if description.settings_version != self.log.settings_version {
            return Ok(Duration::MAX);
        }
        let expiry_pause = self.expire(&description, now, memory).await;
        // An expiry has made the description stale. A step that fails must not keep the others from freeing space.
        let description =
            if expiry_pause == Ok(Duration::ZERO) { self.node.describe(self.id).await? } else { description };
        let check_pause = self.check_ends(&description, memory).await;
        let pauses = [
            if check_pause.is_ok() {
                self.upload(&description, now, memory).await
            } else {
                Ok(Duration::MAX)
            },
            check_pause,
            expiry_pause,
            self.collect(&description, description.time.unwrap_or(now), memory).await,
        ];
        pauses.into_iter().try_fold(Duration::MAX, |shortest, pause| Ok(shortest.min(pause?)))
    }

    async fn upload(
        &self,
        description: &Description,
        now: ReplicatedMs,
        memory: &mut Memory,
    ) -> Result<Duration, Failure> {
        memory.sizes.backlog = 0;
        let Some(retention) = self.log.retention else { return Ok(Duration::MAX) };
        let policy = Policy { retention, chunk_bytes: self.node.options.chunk_bytes as u64 };
        let local = self.local_records(policy, description, now, memory).await?;
        memory.sizes.backlog = policy.backlog_bytes(&local);
        let due = policy.due(&local);
        if self.log.has_state_machine {
            return Err("it has a state machine, which needs all its records on the nodes".into());
        } else if due.is_empty() {
            return Ok(policy.time_left(&local).unwrap_or(Duration::MAX));
        } else if let Some(set) = description.compaction.set {
            let end = set.end;
            return Err(format!(
                "its records before offset {end} were compacted, and must expire or be trimmed"
            ));
        } else if let Some(failure) = self.reader.failure_in(self.id) {
            return Err(failure);
        }
        let bucket = self.buckets.get().await?;
        let last = match description.archived {
            Some(archived) => Some(self.last_chunk(&bucket, description, archived).await?),
            None => None,
        };
        let key = (
            description.archived.map_or(description.bounds.start, |archived| archived.end),
            self.log.settings_version,
        );
        let due = memory.attempt.filter(|(earlier, _)| *earlier == key).map_or(due, |(_, due)| due);
        let is_retry = memory.attempt.replace((key, due)).is_some();
        Upload { node: self.node, bucket: &bucket, id: self.id, description, is_retry }
            .run(due, last)
            .await?;
        memory.attempt = None;
        Ok(Duration::ZERO)
    }

    async fn local_records(
        &self,
        policy: Policy,
        description: &Description,
        now: ReplicatedMs,
        memory: &mut Memory,
    ) -> Result<LocalRecords, Failure> {
        let Description { bounds, bytes, archived, .. } = *description;
        let start = archived.map_or(bounds.start, |archived| archived.end);
        let mut local = LocalRecords { now, bytes, oldest: None, aged_bytes: 0 };
        if policy.retention.age_ms.is_none() || start >= bounds.end {
            return Ok(local);
        }
        let read = async |from| self.node.read(self.id, from, 1).await.map_err(|error| error.to_string());
        if memory.oldest_local.is_none_or(|(offset, _)| offset != start) {
            let page = read(start.into()).await?;
            let mut headers = record::records_in_buffers(&page.records).flatten().map(|(header, ..)| header);
            memory.oldest_local =
                headers.find(|header| header.offsets().end > start).map(|header| (start, header.timestamp));
        }
        local.oldest = memory.oldest_local.map(|(_, time)| time);
        let is_aged = |until: &ReplicatedMs| local.oldest.is_some_and(|oldest| oldest <= *until);
        if let Some(until) = policy.aged_until(now).filter(is_aged).filter(|_| bytes >= policy.chunk_bytes) {
            let first_young =
                read(Start::Time(ReplicatedMs(until.0 + 1))).await?.offsets.start.clamp(start, bounds.end);
            let share =
                u128::from(bytes) * u128::from(first_young.0 - start.0) / u128::from(bounds.end.0 - start.0);
            local.aged_bytes = share as u64;
        }
        Ok(local)
    }

    /// Returns the chunk that ends at the local start. If the bucket has lost it, no further record is released.
    async fn last_chunk(
        &self,
        bucket: &Bucket<'_>,
        description: &Description,
        archived: Archived,
    ) -> Result<Chunk, Failure> {
        let belongs = |chunk: &Chunk| chunk.belongs_to(&description.recovery_epochs);
        let before_end = Offset(archived.end.0 - 1);
        let listed = bucket.list(self.id, before_end, self.node.options.listing_len, belongs).await?;
        // A chunk that was never released may have the same end, and count its bytes from an earlier origin.
        listed
            .into_iter()
            .filter(|chunk| chunk.end == archived.end)
            .min_by_key(|chunk| chunk.totals.bytes)
            .ok_or_else(|| bucket.hole_failure(self.id, &format!("the last offsets before {}", archived.end)))
    }

    /// Checks now and then that the bucket still has both ends of the archived records, even if nobody reads them. A
    /// lifecycle rule of the store would delete the oldest objects first.
    async fn check_ends(&self, description: &Description, memory: &mut Memory) -> Result<Duration, Failure> {
        let Some(archived) = description.archived else { return Ok(Duration::MAX) };
        if self.node.now() >= memory.next_check_at {
            let bucket = self.buckets.get().await?;
            let start = description.bounds.start;
            let belongs = |chunk: &Chunk| chunk.belongs_to(&description.recovery_epochs);
            let first_chunks = bucket.list(self.id, start, self.node.options.listing_len, belongs).await?;
            let first_stored = first_chunks.iter().map(|chunk| chunk.start).fold(archived.end, Offset::min);
            if first_stored > start {
                return Err(self.missing_start_failure(&bucket, description, first_stored));
            }
            self.last_chunk(&bucket, description, archived).await?;
            memory.next_check_at =
                self.node.now().after(self.node.options.deletion_delay / COLLECTIONS_PER_DELAY);
        }
        Ok(memory.next_check_at.since(self.node.now()))
    }

    /// Describes the loss of the first archived records. A disaster recovery can cause it, by undoing the trim after
    /// which their objects were deleted.
    fn missing_start_failure(&self, bucket: &Bucket<'_>, description: &Description, end: Offset) -> Failure {
        let Bounds { start, recovery_epoch, .. } = description.bounds;
        let failure = bucket.hole_failure(self.id, &format!("the offsets {start}..{end}"));
        match self.node.name_of(self.id).filter(|_| recovery_epoch.0 > 0) {
            Some((log, number)) => format!(
                "{failure}. If a disaster recovery has undone their trim, repeat it: tidelog log trim {log} \
                 --partition {number} --before {end}"
            ),
            None => failure,
        }
    }

    async fn expire(
        &self,
        description: &Description,
        now: ReplicatedMs,
        memory: &mut Memory,
    ) -> Result<Duration, Failure> {
        let Description { bounds, bytes_min, settings, settings_version, .. } = *description;
        let expiry = Expiry { settings, now, local_bytes: bytes_min };
        let Some(archived) = description.archived.filter(|_| expiry.is_enforced()) else {
            return Ok(Duration::MAX);
        };
        if memory.last_chunk.is_none_or(|last| last.end != archived.end) {
            memory.last_chunk =
                Some(self.last_chunk(&*self.buckets.get().await?, description, archived).await?);
        }
        let total_bytes = memory.last_chunk.map_or(0, |last| last.totals.bytes);
        let later_bytes = |chunk: &Chunk| total_bytes.saturating_sub(chunk.totals.bytes);
        let has_expired =
            |chunk: &Chunk| chunk.end <= archived.end && expiry.has_expired(chunk, later_bytes(chunk));
        if let Some(first) =
            memory.first_chunk.filter(|first| first.end > bounds.start && !has_expired(first))
        {
            return Ok(expiry.time_left(&first).unwrap_or(Duration::MAX));
        } else if description.cursors.iter().any(|cursor| cursor.offset <= bounds.start) {
            return Ok(CURSOR_PAUSE);
        }
        // A chunk that was never released may count its bytes from an earlier origin, and would never expire.
        let belongs = |chunk: &Chunk| {
            chunk.belongs_to(&description.recovery_epochs) && chunk.totals.bytes <= total_bytes
        };
        let chunks = self
            .buckets
            .get()
            .await?
            .list(self.id, bounds.start, self.node.options.listing_len, belongs)
            .await?;
        memory.first_chunk = chunks.first().copied();
        let Some(chunk) = chunks.iter().take_while(|chunk| has_expired(chunk)).last() else {
            return Ok(memory
                .first_chunk
                .and_then(|first| expiry.time_left(&first))
                .unwrap_or(Duration::MAX)
                .max(Duration::from_secs(1)));
        };
        let before = OffsetAndEpoch::new(chunk.end, bounds.recovery_epoch);
        let request = Expire {
            before,
            newest: chunk.times.appended,
            remaining_bytes: later_bytes(chunk),
            settings_version,
        };
        self.node.execute(self.id, Operation::Expire(request)).await?;
        Ok(Duration::ZERO)
    }

    async fn collect(
        &self,
        description: &Description,
        now: ReplicatedMs,
        memory: &mut Memory,
    ) -> Result<Duration, Failure> {
        if description.bounds.start == Offset::ZERO || self.node.catalog().archive().is_none() {
            return Ok(Duration::MAX);
        }
        if self.node.now() >= memory.next_collection_at {
            let collector = Collector { node: self.node, bucket: &*self.buckets.get().await?, id: self.id };
            if collector.collect(description.bounds, now).await? {
                memory.next_collection_at =
                    self.node.now().after(self.node.options.deletion_delay / COLLECTIONS_PER_DELAY);
            }
        }
        Ok(memory.next_collection_at.since(self.node.now()))
    }
}
