//! An openraft log store built on RocksDB, as a competitor in the benchmark. To keep the comparison fair, it fsyncs in
//! the same calls as Tidelog's `LogStore`, and uses the same encoding.
//!
//! A write goes into RocksDB's WAL immediately. A single thread fsyncs that WAL for all waiting callers.

use crate::Types;
use crate::raft_log_store::half_open_range;
use openraft::RaftLogReader;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use rocksdb::{DB, Direction, IteratorMode, ReadOptions, WriteBatch};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::{Arc, mpsc};

/// The key of an entry is its big-endian index. These metadata keys sort after all entry keys.
const VOTE: &[u8] = b"\xffvote";
const COMMITTED: &[u8] = b"\xffcommitted";
const PURGED: &[u8] = b"\xffpurged";
/// The exclusive upper bound for entry indexes. As a key it begins with a zero byte, so it sorts before the metadata
/// keys.
const INDEX_END: u64 = u64::MAX >> 8;

#[derive(Clone)]
pub(crate) struct RocksStore {
    db: Arc<DB>,
    /// Passes callbacks to the fsync thread, which calls each one after its next fsync.
    sync_requests: mpsc::Sender<IOFlushed<Types>>,
}

impl RocksStore {
    pub(crate) fn open(dir: &Path) -> io::Result<RocksStore> {
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.set_compression_type(rocksdb::DBCompressionType::None);
        let db = Arc::new(DB::open(&options, dir).map_err(io::Error::other)?);
        let (sync_requests, receiver) = mpsc::channel::<IOFlushed<Types>>();
        let shared_db = Arc::clone(&db);
        std::thread::spawn(move || {
            while let Ok(first) = receiver.recv() {
                let callbacks: Vec<_> = std::iter::once(first).chain(receiver.try_iter()).collect();
                let result = shared_db.flush_wal(/* sync */ true);
                callbacks
                    .into_iter()
                    .for_each(|callback| callback.io_completed(result.clone().map_err(io::Error::other)));
            }
        });
        Ok(RocksStore { db, sync_requests })
    }

    fn get<T: DeserializeOwned>(&self, key: &[u8]) -> io::Result<Option<T>> {
        self.db.get_pinned(key).map_err(io::Error::other)?.map(|value| decode(&value)).transpose()
    }

    /// Writes `batch` without waiting for an fsync. `callback` is called once the batch is durable.
    fn write(&self, batch: WriteBatch, callback: IOFlushed<Types>) -> io::Result<()> {
        self.db.write(batch).map_err(io::Error::other)?;
        self.sync_requests.send(callback).map_err(|_| io::Error::other("the thread that syncs has ended"))
    }

    async fn write_durably(&self, fill: impl FnOnce(&mut WriteBatch)) -> io::Result<()> {
        let (sender, receiver) = Types::oneshot();
        let mut batch = WriteBatch::default();
        fill(&mut batch);
        self.write(batch, IOFlushed::signal(sender))?;
        receiver.await.map_err(io::Error::other)?
    }

    /// Iterates over the entries whose indexes are below `end`, from the position that `mode` gives.
    fn entries(&self, end: u64, mode: IteratorMode<'_>) -> impl Iterator<Item = io::Result<EntryOf<Types>>> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end.min(INDEX_END).to_be_bytes());
        self.db
            .iterator_opt(mode, options)
            .map(|key_and_value| decode(&key_and_value.map_err(io::Error::other)?.1))
    }
}

impl RaftLogReader<Types> for RocksStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let range = half_open_range(&range);
        self.entries(range.end, IteratorMode::From(&range.start.to_be_bytes(), Direction::Forward)).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        self.get(VOTE)
    }
}

impl RaftLogStorage<Types> for RocksStore {
    type LogReader = RocksStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let purged = self.get(PURGED)?;
        let last_entry = self.entries(INDEX_END, IteratorMode::End).next().transpose()?;
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last_entry.map(|entry| entry.log_id).or(purged),
        })
    }

    async fn get_log_reader(&mut self) -> RocksStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        let vote = encode(vote)?;
        self.write_durably(|batch| batch.put(VOTE, vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.db.put(COMMITTED, encode(&committed)?).map_err(io::Error::other)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<Types>>> {
        self.get(COMMITTED).map(Option::flatten)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
    {
        let mut batch = WriteBatch::default();
        for entry in entries {
            batch.put(entry.log_id.index().to_be_bytes(), encode(&entry)?);
        }
        self.write(batch, callback)
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let from = last.map_or(0, |id| id.index() + 1);
        self.write_durably(|batch| batch.delete_range(from.to_be_bytes(), INDEX_END.to_be_bytes())).await
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        let encoded_last = encode(&last)?;
        let fill = |batch: &mut WriteBatch| {
            // Eight zero bytes are the key of index 0.
            batch.delete_range([0; 8], (last.index() + 1).to_be_bytes());
            batch.put(PURGED, encoded_last);
        };
        self.write_durably(fill).await
    }
}

fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    rmp_serde::to_vec_named(value).map_err(io::Error::other)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    rmp_serde::from_slice(bytes).map_err(io::Error::other)
}
