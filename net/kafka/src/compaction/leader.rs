//! [`Leader`] sends the requests of compaction to a local replica, and accounts for their work and their disk space. Each
//! request ends when the replica stops leading, or after a timeout.

use super::schedule::Throttle;
use crate::batches::data_entries;
use crate::node::LocalNode;
use crate::reads::read;
use bytes::Bytes;
use std::cell::{Cell, RefCell};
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

/// The resources that the cycles of a node share.
pub(super) struct Shared {
    throttle: RefCell<Throttle>,
    /// The bytes of the running cycles' scratch files, and those that they expect to append yet.
    reserved_bytes: Cell<u64>,
}

impl Shared {
    pub(super) fn new(bytes_per_second: u64) -> Shared {
        Shared { throttle: Throttle::new(bytes_per_second).into(), reserved_bytes: Cell::new(0) }
    }
}

pub(super) struct Leader<'a> {
    pub(super) node: &'a LocalNode,
    replica: &'a LocalReplica,
    shared: &'a Shared,
    /// This partition's part of [`Shared::reserved_bytes`].
    reserved_bytes: Cell<u64>,
    /// The bytes that were read, decompressed, sorted and appended, and the number at which to give up.
    work_bytes: Cell<u64>,
    work_bytes_max: u64,
}

impl Drop for Leader<'_> {
    fn drop(&mut self) {
        self.release_all();
    }
}

impl<'a> Leader<'a> {
    pub(super) fn new(
        node: &'a LocalNode,
        replica: &'a LocalReplica,
        shared: &'a Shared,
        work_bytes_max: u64,
    ) -> Self {
        Leader {
            node,
            replica,
            shared,
            reserved_bytes: Cell::new(0),
            work_bytes: Cell::new(0),
            work_bytes_max,
        }
    }

    pub(super) fn work_bytes(&self) -> u64 {
        self.work_bytes.get()
    }

    /// Reserves `bytes` of the disks, if they fit into `room_bytes` beside all that this node's cycles have reserved.
    pub(super) fn reserve(&self, bytes: u64, room_bytes: u64) -> bool {
        let fits = self.shared.reserved_bytes.get().saturating_add(bytes) <= room_bytes;
        if fits {
            self.reserved_bytes.update(|own| own + bytes);
            self.shared.reserved_bytes.update(|total| total + bytes);
        }
        fits
    }

    /// Ends this partition's reservations, and returns their size.
    pub(super) fn release_all(&self) -> u64 {
        let bytes = self.reserved_bytes.get();
        self.release(bytes);
        bytes
    }

    fn release(&self, bytes: u64) {
        let bytes = bytes.min(self.reserved_bytes.get());
        self.reserved_bytes.update(|own| own - bytes);
        self.shared.reserved_bytes.update(|total| total - bytes);
    }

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

    /// Accounts for work, and lets the other cycles run.
    pub(super) async fn pace(&self, bytes: usize) -> Result<(), Failure> {
        self.work_bytes.update(|work_bytes| work_bytes + bytes as u64);
        if self.work_bytes.get() > self.work_bytes_max {
            return Err("the cycle has used up the work that its lane allows".into());
        }
        if bytes > 0 {
            let pause = self.shared.throttle.borrow_mut().charge(bytes, self.node.now());
            self.node.time.sleep(pause).await;
        }
        Ok(())
    }

    pub(super) async fn describe(&self) -> Result<Description, Failure> {
        Ok(self.call(|| self.replica.describe()).await?)
    }

    /// Reads committed entries. If the records at `from` have been trimmed, it continues at the start of the log.
    pub(super) async fn read(&self, mut from: Start, bytes_max: usize) -> Result<Entries, Failure> {
        let page = loop {
            let offset = if let Start::At(at) = from { at.offset } else { Offset::ZERO };
            match self.call(|| read(self.replica, from, bytes_max, ConsistencyLevel::Local)).await {
                Err(Error::Rejected(RequestError::Truncated { first })) if first > offset => {
                    from = first.into()
                }
                result => break result?,
            }
        };
        self.pace(page.records.iter().map(Bytes::len).sum()).await?;
        let entries = data_entries(&page).or(Err("an entry cannot be decoded"))?;
        entries.iter().try_for_each(|(header, payload)| header.verify_payload(payload))?;
        Ok(Entries { offsets: page.offsets, entries })
    }

    /// Appends carried entries, each once the one before it is committed.
    pub(super) async fn append(&self, entries: Vec<Bytes>) -> Result<(), Failure> {
        for entry in entries {
            let request =
                Request::Write(Write::Import { partition: self.replica.id(), entries: entry.clone() });
            self.call(|| self.replica.request(request.clone(), |_| Ok(()))).await?;
            self.release(entry.len() as u64);
            self.pace(entry.len()).await?;
        }
        Ok(())
    }

    pub(super) async fn end_cycle(&self, compaction: Compaction) -> Result<(), Failure> {
        let request = Request::operate(self.replica.id(), Operation::Compact(compaction));
        Ok(self.call(|| self.replica.request(request.clone(), |_| Ok(()))).await?)
    }
}
