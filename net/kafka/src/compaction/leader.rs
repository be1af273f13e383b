//! [`Leader`] sends the requests of compaction to a local replica. Each of them ends when the replica stops leading, or
//! after a timeout, so that one partition cannot hold up the others for long.

use super::schedule::Throttle;
use crate::batches::data_entries;
use crate::node::LocalNode;
use crate::reads::read;
use bytes::Bytes;
use std::time::Duration;
use tidelog_node::errors::BusyReason;
use tidelog_node::{ConsistencyLevel, Error, LocalReplica, Pending, RequestError};
use tidelog_protocol::{Description, Operation, Request, Start, Write};
use tidelog_types::{Compaction, Offset, Offsets, RecordHeader};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const BUSY_PAUSE_MIN: Duration = Duration::from_millis(10);

/// The reason why a cycle has not happened. It is only logged.
pub(super) type Failure = Box<dyn std::error::Error>;

/// The result of one read.
pub(super) struct Entries {
    /// The offsets that were read. The first entry may also have earlier records.
    pub(super) offsets: Offsets,
    /// The data entries or the carried entry, with verified payloads.
    pub(super) entries: Vec<(RecordHeader, Bytes)>,
}

impl Entries {
    /// The entries that begin below `end`.
    pub(super) fn entries_below(&self, end: Offset) -> impl Iterator<Item = &(RecordHeader, Bytes)> {
        self.entries.iter().take_while(move |(header, _)| header.covered_offsets().start < end)
    }
}

pub(super) struct Leader<'a> {
    pub(super) node: &'a LocalNode,
    pub(super) replica: &'a LocalReplica,
    pub(super) throttle: &'a mut Throttle,
}

impl Leader<'_> {
    /// Sends a request, and repeats it while the shard is busy.
    async fn call<T>(&self, send: impl Fn() -> Pending<T>) -> Result<T, Error> {
        let attempts = async {
            loop {
                match send().await {
                    Err(Error::Rejected(RequestError::Busy { retry_after, reason }))
                        if reason != BusyReason::DiskFull =>
                    {
                        self.node.time.sleep(retry_after.max(BUSY_PAUSE_MIN)).await;
                    }
                    result => return result,
                }
            }
        };
        self.node.while_leader(self.replica, REQUEST_TIMEOUT, attempts).await.unwrap_or_else(|| {
            Err(Error::Unavailable { reason: "a request has timed out, or the leadership has moved".into() })
        })
    }

    async fn pace(&mut self, bytes: usize) {
        let pause = self.throttle.charge(bytes, self.node.now());
        if !pause.is_zero() {
            self.node.time.sleep(pause).await;
        }
    }

    pub(super) async fn describe(&self) -> Result<Description, Failure> {
        Ok(self.call(|| self.replica.describe()).await?)
    }

    /// Reads committed entries. If the records at `from` have been trimmed, it continues at the start of the log.
    pub(super) async fn read(&mut self, mut from: Start, bytes_max: usize) -> Result<Entries, Failure> {
        let page = loop {
            let offset = if let Start::At(at) = from { at.offset } else { Offset::ZERO };
            match self.call(|| read(self.replica, from, bytes_max, ConsistencyLevel::Local)).await {
                Err(Error::Rejected(RequestError::Truncated { first })) if first > offset => {
                    from = first.into()
                }
                result => break result?,
            }
        };
        self.pace(page.records.iter().map(Bytes::len).sum()).await;
        let entries = data_entries(&page).or(Err("an entry cannot be decoded"))?;
        entries.iter().try_for_each(|(header, payload)| header.verify_payload(payload))?;
        Ok(Entries { offsets: page.offsets, entries })
    }

    /// Appends carried entries, each once the one before it is committed.
    pub(super) async fn append(&mut self, entries: Vec<Bytes>) -> Result<(), Failure> {
        for entry in entries {
            let request =
                Request::Write(Write::Import { partition: self.replica.id(), entries: entry.clone() });
            self.call(|| self.replica.request(request.clone(), |_| Ok(()))).await?;
            self.pace(entry.len()).await;
        }
        Ok(())
    }

    pub(super) async fn end_cycle(&self, compaction: Compaction) -> Result<(), Failure> {
        let request = Request::operate(self.replica.id(), Operation::Compact(compaction));
        Ok(self.call(|| self.replica.request(request.clone(), |_| Ok(()))).await?)
    }
}
