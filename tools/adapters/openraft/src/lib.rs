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

const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const PURGED: &str = "purged";
/// Maximum bytes of entries that replication reads at once, unless the first is larger.
const REPLICATION_BYTES_MAX: usize = 4 << 20;
/// The memory that a store keeps for encoding.
const ENCODED_BYTES_KEPT: usize = 256 << 10;

/// The log of one Raft group. Each of its `io::Error`s holds an [`Error`], or says which value could not be encoded or
/// decoded.
///
/// # Examples
/// ```
/// use tidelog_openraft::{LocalLog, LogStore, Options};
/// openraft::declare_raft_types!(pub Types);
/// let dir = tempfile::tempdir()?;
/// let mut options = Options::new(dir.path());
/// options.segment_bytes = 1 << 20;
/// let store = LogStore::<Types>::new(LocalLog::open(options)?, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct LogStore<C: RaftTypeConfig> {
    reader: LogReader<C>,
    /// The encoded committed log id, while it waits for the next write.
    committed: Option<Vec<u8>>,
    /// The entries of an append. It is kept for its memory.
    encoded: Vec<u8>,
}

/// A reader of the log of one Raft group. It sees every write of the group's [`LogStore`] at once.
#[derive(Clone, Debug)]
pub struct LogReader<C: RaftTypeConfig> {
    log: LocalLog,
    group: u64,
    types: PhantomData<C>,
}

impl<C: RaftTypeConfig> LogStore<C> {
    /// The store of `group`, which is any number that no other store of `log` uses.
    pub fn new(log: LocalLog, group: u64) -> LogStore<C> {
        LogStore {
            reader: LogReader { log, group, types: PhantomData },
            committed: None,
            encoded: Vec::new(),
        }
    }

    /// Writes the changes that `fill` makes to the group, together with the committed log id.
    async fn write(&mut self, fill: impl FnOnce(&mut Batch, u64) -> &mut Batch) -> io::Result<Durable> {
        let LogReader { log, group, .. } = &self.reader;
        let mut batch = Batch::new();
        if let Some(committed) = &self.committed {
            batch.put(*group, COMMITTED, committed.clone());
        }
        fill(&mut batch, *group);
        let durable = log.write_async(batch).await.map_err(io::Error::other)?;
        self.committed = None;
        Ok(durable)
    }
}

impl<C: RaftTypeConfig> Drop for LogStore<C> {
    /// Writes the committed log id if the log has room for it at once.
    fn drop(&mut self) {
        if self.committed.is_some() {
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
        let last = self.reader.read(end.saturating_sub(1)..end, 0).await?.pop();
        let last_log_id = last.map(|entry| entry.log_id()).or_else(|| last_purged_log_id.clone());
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> LogReader<C> {
        self.reader.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> io::Result<()> {
        let vote = encode(vote)?;
        self.write(|batch, group| batch.put(group, VOTE, vote)).await?.await.map_err(io::Error::other)
    }

    /// A write of its own would take a sync, for which the next append would have to wait.
    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> io::Result<()> {
        self.committed = Some(encode(&committed)?);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<C>>> {
        match &self.committed {
            Some(committed) => decode(committed),
            None => self.reader.get(COMMITTED).map(Option::flatten),
        }
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (mut first, mut places) = (None, Vec::new());
        self.encoded.clear();
        for entry in entries {
            let (index, start) = (entry.index(), self.encoded.len());
            if index.checked_sub(*first.get_or_insert(index)) != Some(places.len() as u64) {
                let message = format!("the entry with index {index} does not follow the one before it");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
            }
            encode_into(&mut self.encoded, &entry)?;
            places.push(start..self.encoded.len());
        }
        // The entries share one allocation of the exact length, because the log's limits count only lengths.
        let all = Bytes::copy_from_slice(&self.encoded);
        self.encoded.clear();
        self.encoded.shrink_to(ENCODED_BYTES_KEPT);
        let encoded = places.into_iter().map(|place| all.slice(place));
        let durable = self.write(|batch, group| batch.append(group, first.unwrap_or(0), encoded)).await?;
        durable.then(move |result| callback.io_completed(result.map_err(io::Error::other)));
        Ok(())
    }

    /// The call waits for the disk, because openraft may next install a snapshot, which is stored elsewhere.
    async fn truncate_after(&mut self, last_log_id: Option<LogIdOf<C>>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |id| id.index().saturating_add(1));
        self.write(|batch, group| batch.truncate_from(group, from)).await?.await.map_err(io::Error::other)
    }

    async fn purge(&mut self, log_id: LogIdOf<C>) -> io::Result<()> {
        if self.reader.get::<LogIdOf<C>>(PURGED)?.is_some_and(|purged| purged.index() > log_id.index()) {
            return Ok(());
        }
        let (to, purged) = (log_id.index().saturating_add(1), encode(&log_id)?);
        let durable = self.write(|batch, group| batch.purge_to(group, to).put(group, PURGED, purged)).await?;
        durable.await.map_err(io::Error::other)
    }
}

impl<C: RaftTypeConfig> LogReader<C> {
    fn get<T: DeserializeOwned>(&self, key: &str) -> io::Result<Option<T>> {
        self.log.get(self.group, key).map_err(io::Error::other)?.map(|value| decode(&value)).transpose()
    }

    /// Reads the entries of `range` that the log has.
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

/// The format describes itself. A more compact one would store some types of serde that it cannot read back.
fn encode_into<T: Serialize>(bytes: &mut Vec<u8>, value: &T) -> io::Result<()> {
    rmp_serde::encode::write_named(bytes, value).map_err(|error| invalid::<T>("encoded", &error))
}

fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    encode_into(&mut bytes, value).map(|()| bytes)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    rmp_serde::from_slice(bytes).map_err(|error| invalid::<T>("decoded", &error))
}

fn invalid<T>(verb: &str, error: &dyn std::error::Error) -> io::Error {
    let message = format!("a value of the type {} cannot be {verb}: {error}", std::any::type_name::<T>());
    io::Error::new(io::ErrorKind::InvalidData, message)
}
