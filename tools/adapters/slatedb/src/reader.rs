//! [`Batches`]: the write batches of a range of ids, for replays and for readers.
//!
//! A range with an end is a linearizable read. A range without one is a tail.

use crate::TidelogWal;
use crate::fault::Fault;
use crate::format::{Assembly, Piece};
use async_trait::async_trait;
use slatedb::wal::{WalError, WalFileRange, WalIterator, WalReader, WalRows};
use std::ops::Bound;
use std::time::Duration;
use tidelog_api::positions::At;
use tidelog_api::reads::{Reader, Tail, TailError, TailEvent};
use tidelog_api::{Error, Offset, Partition, Record, RequestError};

/// The pause of a tail between two searches for a log that no writer has created yet.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);

/// Returns the offsets of the last records of the batches in a range of ids. `None` stands for a missing bound.
pub(crate) fn offsets(range: &WalFileRange) -> (Option<u64>, Option<u64>) {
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
        let (Some(from), to) = offsets(&ids) else { return Err(Fault::NoStart.at(&self.log)) };
        Ok(Box::new(Batches::new(self.clone(), None, from, to)))
    }

    /// Returns the end of the log. A batch that is unfinished there gets a higher id.
    async fn last_wal_file_id(&self, replay_after_wal_id: u64) -> Result<u64, WalError> {
        let end = async {
            let Some(partition) = self.find(replay_after_wal_id).await? else { return Ok(0) };
            Ok(self.retry().run(|| partition.describe()).await?.bounds.end.0)
        };
        Ok(end.await.map_err(|fault: Fault| fault.at(&self.log))?.max(replay_after_wal_id))
    }
}

/// An iterator over whole write batches. It holds one answer of a node and one batch. After an error, the next call
/// tries the same record again, so no batch is ever skipped.
pub(crate) struct Batches {
    wal: TidelogWal,
    partition: Option<Partition>,
    source: Option<Source>,
    /// The place of the next record.
    next: At,
    /// The offset behind the last record, unless this is a tail.
    to: Option<u64>,
    /// `None` before the first record.
    assembly: Option<Assembly>,
}

enum Source {
    Range(Reader),
    Tail(Tail),
}

impl Batches {
    /// Returns the batches whose last records have the offsets `from..to`.
    pub(crate) fn new(wal: TidelogWal, partition: Option<Partition>, from: u64, to: Option<u64>) -> Batches {
        Batches { wal, partition, source: None, next: Offset(from).into(), to, assembly: None }
    }

    async fn next_batch(&mut self) -> Result<Option<WalRows>, Fault> {
        while self.to.is_none_or(|to| self.next.offset.0 < to) {
            let record = self.next_record().await?;
            let offset = record.offset.0;
            let unreadable = |problem| Fault::Unreadable { offset, problem };
            let piece = Piece::decode(&record.payload).map_err(unreadable)?;
            if self.assembly.is_none() && piece.number > 0 {
                // The range begins inside a batch, which belongs to it as a whole.
                self.next = Offset(offset.saturating_sub(piece.number.into())).into();
                (self.source, self.assembly) = (None, Some(Assembly::default()));
                continue;
            }
            let rows = self.assembly.get_or_insert_default().add(&piece).map_err(unreadable)?;
            self.next = record.end();
            if let Some(rows) = rows {
                return Ok(Some(WalRows { rows, last_consumed_wal_file_id: offset + 1 }));
            }
        }
        Ok(None)
    }

    async fn next_record(&mut self) -> Result<Record, Fault> {
        let mut retry = self.wal.retry();
        loop {
            let source = match &mut self.source {
                Some(source) => source,
                None => {
                    let source = self.open().await?;
                    self.source.insert(source)
                }
            };
            let error: Error = match source {
                Source::Range(reader) => match reader.next().await {
                    Some(Ok(record)) => return Ok(record),
                    Some(Err(error)) => error,
                    None => {
                        return Err(Fault::Short {
                            end: self.next.offset.0,
                            needed: self.to.unwrap_or_default(),
                        });
                    }
                },
                Source::Tail(tail) => match tail.next().await {
                    Some(Ok(TailEvent::Record(record))) => return Ok(record),
                    // The tail has reached a leader, so its failures are over.
                    Some(Ok(_)) => {
                        retry = self.wal.retry();
                        continue;
                    }
                    Some(Err(TailError::Failed(error))) => error,
                    Some(Err(TailError::Lagged { first })) => RequestError::Truncated { first }.into(),
                    Some(Err(TailError::Diverged { next })) => RequestError::Diverged { from: next }.into(),
                    Some(Err(other)) => Error::Unavailable { why: other.to_string() },
                    None => RequestError::Sealed { end: self.next.offset }.into(),
                },
            };
            self.source = None;
            retry.pause(error).await?;
        }
    }

    async fn open(&mut self) -> Result<Source, Fault> {
        loop {
            match (&self.partition, self.to) {
                (Some(partition), Some(to)) => {
                    return Ok(Source::Range(partition.read_from(self.next).until(Offset(to))));
                }
                (Some(partition), None) => return Ok(Source::Tail(partition.tail(self.next))),
                (None, to) => self.partition = self.wal.find(to.unwrap_or(self.next.offset.0)).await?,
            }
            if self.partition.is_none() {
                tokio::time::sleep(SEARCH_PAUSE).await;
            }
        }
    }
}

#[async_trait]
impl WalIterator for Batches {
    async fn next(&mut self) -> Result<Option<WalRows>, WalError> {
        self.next_batch().await.map_err(|fault| {
            self.source = None;
            match fault {
                Fault::Tidelog(Error::Refused(RequestError::Truncated { .. })) => {
                    WalError::WalTruncated(self.next.offset.0.saturating_add(1))
                }
                fault => fault.at(&self.wal.log),
            }
        })
    }
}
