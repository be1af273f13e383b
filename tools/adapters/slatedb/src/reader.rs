//! [`BatchIterator`]: reads the write batches in a range of WAL file ids, for WAL replay and for SlateDB readers.
//!
//! Each write batch counts as one SlateDB WAL file. It is stored in the Tidelog log as one or more chunks, and its id
//! is the offset after its last chunk.
//!
//! A bounded range is served by a linearizable read. An unbounded range tails the log.

use crate::TidelogWal;
use crate::error::AdapterError;
use crate::format::{BatchAssembler, Chunk};
use async_trait::async_trait;
use slatedb::wal::{WalError, WalFileRange, WalIterator, WalReader, WalRows};
use std::ops::Bound;
use std::time::Duration;
use tidelog_api::positions::OffsetAndEpoch;
use tidelog_api::reads::{Reader, Tail, TailError, TailEvent};
use tidelog_api::{Error, Offset, Partition, Record, RequestError};

/// How often a tail checks for a log that no writer has created yet.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Converts a range of WAL file ids into the half-open range of offsets in which the last records of those batches lie.
/// `None` means unbounded.
pub(crate) fn offset_range(range: &WalFileRange) -> (Option<u64>, Option<u64>) {
    // The fields of a `WalFileRange` are its start and end bounds. The last record of batch `id` has the offset `id -
    // 1`.
    let from = match range.0 {
        Bound::Included(id) => Some(id.saturating_sub(1)),
        Bound::Excluded(id) => Some(id),
        Bound::Unbounded => None,
    };
    let to = match range.1 {
        Bound::Included(id) => Some(id),
        Bound::Excluded(id) => Some(id.saturating_sub(1)),
        Bound::Unbounded => None,
    };
    (from, to)
}

#[async_trait]
impl WalReader for TidelogWal {
    async fn iterator(&self, ids: WalFileRange) -> Result<Box<dyn WalIterator>, WalError> {
        let (Some(from), to) = offset_range(&ids) else {
            return Err(AdapterError::UnboundedStart.into_wal_error(&self.log));
        };
        Ok(Box::new(BatchIterator::new(self.clone(), None, from, to)))
    }

    /// Returns the end offset of the log. A batch that is still incomplete at that point will get a higher id.
    async fn last_wal_file_id(&self, replay_after_wal_id: u64) -> Result<u64, WalError> {
        let end_offset = async {
            let Some(partition) = self.find_partition(replay_after_wal_id).await? else { return Ok(0) };
            Ok(self.retry().run(|| partition.describe()).await?.bounds.end.0)
        };
        Ok(end_offset
            .await
            .map_err(|error: AdapterError| error.into_wal_error(&self.log))?
            .max(replay_after_wal_id))
    }
}

/// An iterator over complete write batches. It buffers one read response and one batch. After an error, the next call
/// retries the same record, so no batch is ever skipped.
pub(crate) struct BatchIterator {
    wal: TidelogWal,
    /// `None` until the log has been looked up.
    partition: Option<Partition>,
    /// The open read. `None` before the first record and after an error, so that it is opened again at `next`.
    source: Option<Source>,
    /// The position of the next record. Besides the offset it has the cluster's recovery epoch, so a read fails with
    /// `Diverged` if a recovery has replaced records that were already returned.
    next: OffsetAndEpoch,
    /// The exclusive end offset of the range, or `None` for a tail.
    to: Option<u64>,
    /// `None` until the first record has been read.
    assembler: Option<BatchAssembler>,
}

enum Source {
    Range(Reader),
    Tail(Tail),
}

impl BatchIterator {
    /// Creates an iterator over the batches whose last records have offsets in `from..to`.
    pub(crate) fn new(
        wal: TidelogWal,
        partition: Option<Partition>,
        from: u64,
        to: Option<u64>,
    ) -> BatchIterator {
        BatchIterator { wal, partition, source: None, next: Offset(from).into(), to, assembler: None }
    }

    async fn next_batch(&mut self) -> Result<Option<WalRows>, AdapterError> {
        while self.to.is_none_or(|to| self.next.offset.0 < to) {
            let record = self.next_record().await?;
            let offset = record.offset.0;
            let invalid_record = |reason| AdapterError::InvalidRecord { offset, reason };
            let chunk = Chunk::decode(&record.payload).map_err(invalid_record)?;
            if self.assembler.is_none() && chunk.number > 0 {
                // The range starts in the middle of a batch. The entire batch belongs to the range, so rewind to its
                // first chunk.
                self.next = Offset(offset.saturating_sub(chunk.number.into())).into();
                (self.source, self.assembler) = (None, Some(BatchAssembler::default()));
                continue;
            }
            let rows = self.assembler.get_or_insert_default().add(&chunk).map_err(invalid_record)?;
            self.next = record.end();
            if let Some(rows) = rows {
                return Ok(Some(WalRows { rows, last_consumed_wal_file_id: offset + 1 }));
            }
        }
        Ok(None)
    }

    async fn next_record(&mut self) -> Result<Record, AdapterError> {
        let mut retry = self.wal.retry();
        loop {
            let source = match &mut self.source {
                Some(source) => source,
                None => {
                    let source = self.open_source().await?;
                    self.source.insert(source)
                }
            };
            let error: Error = match source {
                Source::Range(reader) => match reader.next().await {
                    Some(Ok(record)) => return Ok(record),
                    Some(Err(error)) => error,
                    None => {
                        return Err(AdapterError::LogTooShort {
                            end: self.next.offset.0,
                            required_end: self.to.unwrap_or_default(),
                        });
                    }
                },
                Source::Tail(tail) => match tail.next().await {
                    Some(Ok(TailEvent::Record(record))) => return Ok(record),
                    // Any other event shows that the tail has reached a leader, so reset the retry timeout.
                    Some(Ok(_)) => {
                        retry = self.wal.retry();
                        continue;
                    }
                    Some(Err(TailError::Failed(error))) => error,
                    // The log was trimmed past the tail's position.
                    Some(Err(TailError::Lagged { first })) => RequestError::Truncated { first }.into(),
                    Some(Err(TailError::Diverged { next })) => RequestError::Diverged { from: next }.into(),
                    Some(Err(other)) => Error::Unavailable { reason: other.to_string() },
                    // A tail ends only if the log is sealed.
                    None => RequestError::Sealed { end: self.next.offset }.into(),
                },
            };
            self.source = None;
            retry.back_off(error).await?;
        }
    }

    /// Starts a read at `self.next`. If no writer has created the log yet, and no records are expected in it, waits for
    /// the log.
    async fn open_source(&mut self) -> Result<Source, AdapterError> {
        loop {
            match (&self.partition, self.to) {
                (Some(partition), Some(to)) => {
                    return Ok(Source::Range(partition.read_from(self.next).until(Offset(to))));
                }
                (Some(partition), None) => return Ok(Source::Tail(partition.tail(self.next))),
                (None, to) => {
                    self.partition = self.wal.find_partition(to.unwrap_or(self.next.offset.0)).await?
                }
            }
            if self.partition.is_none() {
                tokio::time::sleep(LOG_POLL_INTERVAL).await;
            }
        }
    }
}

#[async_trait]
impl WalIterator for BatchIterator {
    async fn next(&mut self) -> Result<Option<WalRows>, WalError> {
        self.next_batch().await.map_err(|error| {
            self.source = None;
            match error {
                AdapterError::Tidelog(Error::Rejected(RequestError::Truncated { .. })) => {
                    // SlateDB expects the first WAL file id that is missing.
                    WalError::WalTruncated(self.next.offset.0.saturating_add(1))
                }
                error => error.into_wal_error(&self.wal.log),
            }
        })
    }
}
