//! Garbage collection of the WAL: a single trim, up to the first write batch that is still referenced or younger than
//! the minimum age.
//!
//! The trim is forced (it carries no fencing token), because a collector may run outside the writer's process. A
//! collector that works from an outdated manifest is safe, because that manifest only makes it retain more.

use crate::TidelogWal;
use crate::error::AdapterError;
use crate::format::Chunk;
use crate::reader::offset_range;
use async_trait::async_trait;
use slatedb::wal::{WalError, WalFileRange, WalGc};
use std::time::{Duration, SystemTime};
use tidelog_api::reads::{ReplicatedMs, Start};
use tidelog_api::writes::Authority;
use tidelog_api::{Error, Offset, Partition, Record, RequestError};

#[async_trait]
impl WalGc for TidelogWal {
    async fn collect(
        &self,
        referenced: Vec<WalFileRange>,
        min_age: Duration,
        dry_run: bool,
    ) -> Result<(), WalError> {
        let ranges = referenced.iter().map(offset_range).map(|(from, to)| (from.unwrap_or(0), to));
        let first_referenced =
            ranges.filter(|(from, to)| to.is_none_or(|to| *from < to)).map(|(from, _)| from).min();
        // SlateDB always passes the range of its newest manifest. Nothing is removed if there is no non-empty range, if
        // offset 0 is still referenced, or in a dry run.
        let Some(first_referenced @ 1..) = first_referenced.filter(|_| !dry_run) else { return Ok(()) };
        match self.trim(first_referenced, min_age).await {
            // `Truncated` means that the log already starts after that offset.
            Ok(()) | Err(AdapterError::Tidelog(Error::Rejected(RequestError::Truncated { .. }))) => Ok(()),
            Err(error) => Err(error.into_wal_error(&self.log)),
        }
    }
}

impl TidelogWal {
    /// Removes the batches that end before the record at `retain_from`, and are at least `min_age` old.
    async fn trim(&self, mut retain_from: u64, min_age: Duration) -> Result<(), AdapterError> {
        let Some(partition) = self.find_partition(retain_from).await? else { return Ok(()) };
        // Also retain everything from the first record that is younger than `min_age`.
        if !min_age.is_zero() {
            let first_recent = self.first_record(&partition, Start::Time(time_before(min_age))).await?;
            retain_from = first_recent.map_or(retain_from, |record| retain_from.min(record.offset.0));
        }
        // Move back to the first chunk of the batch, so that the trim does not split a batch. Chunks are numbered from
        // 0.
        if let Some(record) = self.first_record(&partition, Offset(retain_from).into()).await? {
            let chunk = Chunk::decode(&record.payload);
            let chunk =
                chunk.map_err(|reason| AdapterError::InvalidRecord { offset: retain_from, reason })?;
            retain_from = retain_from.saturating_sub(chunk.number.into());
        }
        // A trim is itself a log entry, so skip it if there is nothing to remove. An idle database then appends
        // nothing.
        if self.retry().run(|| partition.describe()).await?.bounds.start.0 < retain_from {
            self.retry().run(|| partition.trim_with(Authority::Force, Offset(retain_from))).await?;
        }
        Ok(())
    }

    /// Returns the first record at or after `from`, or `None` if there is none.
    async fn first_record(&self, partition: &Partition, from: Start) -> Result<Option<Record>, Error> {
        let mut retry = self.retry();
        loop {
            match partition.read_from(from).at_most(1).next().await.transpose() {
                Ok(record) => return Ok(record),
                Err(error) => retry.back_off(error).await?,
            }
        }
    }
}

/// Returns the wall-clock time `age` ago, for comparison with the timestamps of records. A wrong clock cannot cause a
/// referenced batch to be removed, because the age limit only ever retains more.
#[expect(clippy::disallowed_methods, reason = "SlateDB does not run in Tidelog's simulator")]
fn time_before(age: Duration) -> ReplicatedMs {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    ReplicatedMs(u64::try_from(now.saturating_sub(age).as_millis()).unwrap_or(0))
}
