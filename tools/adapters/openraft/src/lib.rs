#![doc = include_str!("../README.md")]

use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::alias::{LogIdOf, VoteOf};
use openraft::{OptionalSend, RaftLogReader, RaftTypeConfig};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;
use std::io;
use std::marker::PhantomData;
use std::ops::{Bound, Range, RangeBounds};
use std::task::{Context, Waker};
use tidelog_local::{Batch, Bytes, Durable};

pub use tidelog_local::{Error, LocalLog, Options};

// The keys under which a group stores its vote, its committed log id and its last purged log id. Besides its entries,
// each group of a `LocalLog` has a small key-value map.
const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const PURGED: &str = "purged";
/// Maximum bytes of entries in one read for replication. A single larger entry is still returned.
const REPLICATION_BYTES_MAX: usize = 4 << 20;
/// The capacity of the encoding buffer that a store retains between appends.
const ENCODE_BUFFER_BYTES_RETAINED: usize = 256 << 10;

/// The log store of one Raft group. Every `io::Error` that it returns either wraps an [`Error`], or says which value
/// could not be encoded or decoded.
///
/// # Examples
/// ```
/// use tidelog_openraft::{LocalLog, LogStore, Options};
/// openraft::declare_raft_types!(pub Types);
/// let dir = tempfile::tempdir()?;
/// let mut options = Options::new(dir.path());
/// options.segment_bytes = 1 << 20;
/// let store = LogStore::<Types>::new(LocalLog::open(options).wait()?, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct LogStore<C: RaftTypeConfig> {
    reader: LogReader<C>,
    /// The encoded committed log id that has not been written yet. It is piggybacked on the next write.
    pending_committed: Option<Vec<u8>>,
    /// Scratch buffer for encoding the entries of an append, reused to avoid allocations.
    encode_buffer: Vec<u8>,
}

/// A reader of the log of one Raft group. It sees every write of the group's [`LogStore`] immediately.
#[derive(Clone, Debug)]
pub struct LogReader<C: RaftTypeConfig> {
    log: LocalLog,
    group: u64,
    types: PhantomData<C>,
}

impl<C: RaftTypeConfig> LogStore<C> {
    /// Creates the store for `group`, which can be any number that no other store on `log` uses.
    pub fn new(log: LocalLog, group: u64) -> LogStore<C> {
        LogStore {
            reader: LogReader { log, group, types: PhantomData },
            pending_committed: None,
            encode_buffer: Vec::new(),
        }
    }

    /// Writes the changes that `fill` adds to the batch, together with the pending committed log id. `fill` also gets
    /// the id of the group.
    ///
    /// Returns once the log has accepted the batch. Awaiting the returned `Durable` then waits for the fsync.
    async fn write(&mut self, fill: impl FnOnce(&mut Batch, u64) -> &mut Batch) -> io::Result<Durable> {
        let LogReader { log, group, .. } = &self.reader;
        let mut batch = Batch::new();
        if let Some(committed) = &self.pending_committed {
            batch.put(*group, COMMITTED, committed.clone());
        }
        fill(&mut batch, *group);
        let durable = log.write_async(batch).await.map_err(io::Error::other)?;
        self.pending_committed = None;
        Ok(durable)
    }
}

impl<C: RaftTypeConfig> Drop for LogStore<C> {
    /// Writes the pending committed log id, if the log can accept it without waiting.
    fn drop(&mut self) {
        if self.pending_committed.is_some() {
            let write = std::pin::pin!(self.write(|batch, _| batch));
            let _ = write.poll(&mut Context::from_waker(Waker::noop()));
        }
    }
}

impl<C: RaftTypeConfig> RaftLogStorage<C> for LogStore<C> {
    type LogReader = LogReader<C>;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let last_purged_log_id: Option<LogIdOf<C>> = self.reader.get(PURGED)?;
        let end = self.reader.log.bounds(self.reader.group).map_err(io::Error::other)?.end;
        // A read returns at least one entry, even with a limit of 0 bytes.
        let last_entry = self.reader.read(end.saturating_sub(1)..end, 0).await?.pop();
        let last_log_id = last_entry.map(|entry| entry.log_id()).or_else(|| last_purged_log_id.clone());
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> LogReader<C> {
        self.reader.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> io::Result<()> {
        let vote = encode(vote)?;
        self.write(|batch, group| batch.put(group, VOTE, vote)).await?.await.map_err(io::Error::other)
    }

    /// Defers the value to the next write, because a separate write would cost an fsync that the next append would have
    /// to wait for.
    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> io::Result<()> {
        self.pending_committed = Some(encode(&committed)?);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<C>>> {
        match &self.pending_committed {
            Some(committed) => decode(committed),
            None => self.reader.get(COMMITTED).map(Option::flatten),
        }
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut first_index = None;
        let mut entry_byte_ranges = Vec::new();
        self.encode_buffer.clear();
        for entry in entries {
            let index = entry.index();
            let start = self.encode_buffer.len();
            // The indexes must be consecutive, so the n-th entry has the index `first_index + n`.
            if index.checked_sub(*first_index.get_or_insert(index)) != Some(entry_byte_ranges.len() as u64) {
                let message = format!("the entry with index {index} does not follow the one before it");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
            }
            encode_into(&mut self.encode_buffer, &entry)?;
            entry_byte_ranges.push(start..self.encode_buffer.len());
        }
        // The entries share one allocation of exactly their total length. The log's memory limits count lengths and not
        // capacities, so excess capacity would be memory that no limit accounts for.
        let buffer = Bytes::copy_from_slice(&self.encode_buffer);
        self.encode_buffer.clear();
        self.encode_buffer.shrink_to(ENCODE_BUFFER_BYTES_RETAINED);
        let encoded = entry_byte_ranges.into_iter().map(|range| buffer.slice(range));
        let durable =
            self.write(|batch, group| batch.append(group, first_index.unwrap_or(0), encoded)).await?;
        durable.then(move |result| callback.io_completed(result.map_err(io::Error::other)));
        Ok(())
    }

    /// Waits until the truncation is durable, because openraft may next install a snapshot. Snapshots are stored
    /// outside this log, so a crash could otherwise keep the snapshot and lose the truncation before it.
    async fn truncate_after(&mut self, last_log_id: Option<LogIdOf<C>>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |id| id.index().saturating_add(1));
        self.write(|batch, group| batch.truncate_from(group, from)).await?.await.map_err(io::Error::other)
    }

    async fn purge(&mut self, log_id: LogIdOf<C>) -> io::Result<()> {
        // Never move the last purged log id backwards.
        if self.reader.get::<LogIdOf<C>>(PURGED)?.is_some_and(|purged| purged.index() > log_id.index()) {
            return Ok(());
        }
        let first_retained = log_id.index().saturating_add(1);
        let encoded_log_id = encode(&log_id)?;
        let durable = self
            .write(|batch, group| batch.purge_to(group, first_retained).put(group, PURGED, encoded_log_id))
            .await?;
        durable.await.map_err(io::Error::other)
    }
}

impl<C: RaftTypeConfig> LogReader<C> {
    /// Reads and decodes the value that this group has stored under `key`.
    fn get<T: DeserializeOwned>(&self, key: &str) -> io::Result<Option<T>> {
        self.log.get(self.group, key).map_err(io::Error::other)?.map(|value| decode(&value)).transpose()
    }

    /// Reads the entries in `range` that the log still contains, skipping any purged prefix.
    async fn read(&self, mut range: Range<u64>, bytes_max: usize) -> io::Result<Vec<C::Entry>> {
        loop {
            match self.log.read(self.group, range.clone(), bytes_max).await {
                Ok(entries) => return entries.iter().map(|entry| decode(entry)).collect(),
                Err(Error::Purged { first, .. }) => range.start = first,
                Err(error) => return Err(io::Error::other(error)),
            }
        }
    }
}

impl<C: RaftTypeConfig> RaftLogReader<C> for LogReader<C> {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<C::Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start..end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<C::Entry>> {
        self.read(start..end, REPLICATION_BYTES_MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> {
        self.get(VOTE)
    }
}

/// Encodes `value` as MessagePack with field names, which is self-describing. The application chooses the types, and a
/// more compact format would accept some serde types for writing that it cannot read back.
fn encode_into<T: Serialize>(bytes: &mut Vec<u8>, value: &T) -> io::Result<()> {
    rmp_serde::encode::write_named(bytes, value).map_err(|error| codec_error::<T>("encoded", &error))
}

fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    encode_into(&mut bytes, value).map(|()| bytes)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    rmp_serde::from_slice(bytes).map_err(|error| codec_error::<T>("decoded", &error))
}

fn codec_error<T>(verb: &str, error: &dyn std::error::Error) -> io::Error {
    let message = format!("a value of the type {} cannot be {verb}: {error}", std::any::type_name::<T>());
    io::Error::new(io::ErrorKind::InvalidData, message)
}
