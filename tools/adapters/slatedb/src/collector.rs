//! Garbage collection: one trim, up to the first batch that is referenced or too young.
//!
//! The trim is forced, because a collector may run outside the writer. An outdated manifest only keeps more.

use crate::TidelogWal;
use crate::fault::Fault;
use crate::format::Piece;
use crate::reader::offsets;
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
        let ranges = referenced.iter().map(offsets).map(|(from, to)| (from.unwrap_or(0), to));
        let first = ranges.filter(|(from, to)| to.is_none_or(|to| *from < to)).map(|(from, _)| from).min();
        // SlateDB always names the range of its newest manifest. Without any range, nothing is removed.
        let Some(first @ 1..) = first.filter(|_| !dry_run) else { return Ok(()) };
        match self.trim(first, min_age).await {
            // The log begins behind that offset already.
            Ok(()) | Err(Fault::Tidelog(Error::Refused(RequestError::Truncated { .. }))) => Ok(()),
            Err(fault) => Err(fault.at(&self.log)),
        }
    }
}

impl TidelogWal {
    /// Removes the batches that end before the record at `kept`, and are at least `min_age` old.
    async fn trim(&self, mut kept: u64, min_age: Duration) -> Result<(), Fault> {
        let Some(partition) = self.find(kept).await? else { return Ok(()) };
        if !min_age.is_zero() {
            let young = self.first_record(&partition, Start::Time(time_before(min_age))).await?;
            kept = young.map_or(kept, |record| kept.min(record.offset.0));
        }
        if let Some(record) = self.first_record(&partition, Offset(kept).into()).await? {
            let piece = Piece::decode(&record.payload);
            let piece = piece.map_err(|problem| Fault::Unreadable { offset: kept, problem })?;
            kept = kept.saturating_sub(piece.number.into());
        }
        // A trim is an entry of the log, so an idle database sends none.
        if self.retry().run(|| partition.describe()).await?.bounds.start.0 < kept {
            self.retry().run(|| partition.trim_with(Authority::Force, Offset(kept))).await?;
        }
        Ok(())
    }

    async fn first_record(&self, partition: &Partition, from: Start) -> Result<Option<Record>, Error> {
        let mut retry = self.retry();
        loop {
            match partition.read_from(from).at_most(1).next().await.transpose() {
                Ok(record) => return Ok(record),
                Err(error) => retry.pause(error).await?,
            }
        }
    }
}

/// Returns the time that was this long ago. A wrong clock never removes a referenced batch.
#[expect(clippy::disallowed_methods, reason = "SlateDB does not run in Tidelog's simulator")]
fn time_before(age: Duration) -> ReplicatedMs {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    ReplicatedMs(u64::try_from(now.saturating_sub(age).as_millis()).unwrap_or(0))
}
