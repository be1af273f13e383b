//! An openraft log store built on the `raft-log` crate, as a competitor in the benchmark. To keep the comparison fair,
//! it fsyncs in the same calls as Tidelog's `LogStore`, and uses the same encoding.

use crate::Types;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::{EntryPayload, RaftLogReader};
use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::codeq::{Decode, Encode};
use raft_log::{Config, RaftLog};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, Read, Write};
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct StoreTypes;

impl raft_log::Types for StoreTypes {
    type LogId = MsgPack<LogIdOf<Types>>;
    type LogPayload = MsgPack<<Types as openraft::RaftTypeConfig>::Payload>;
    type Vote = MsgPack<VoteOf<Types>>;
    type Callback = FlushCallback;
    type UserData = MsgPack<()>;

    fn log_index(id: &Self::LogId) -> u64 {
        id.0.index()
    }

    fn payload_size(payload: &Self::LogPayload) -> u64 {
        if let EntryPayload::Normal(record) = &payload.0 { record.payload.len() as u64 } else { 0 }
    }
}

/// Gives an openraft value the `Encode` and `Decode` traits that `raft-log` requires, by way of MessagePack.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct MsgPack<T>(T);

impl<T: Serialize> Encode for MsgPack<T> {
    fn encode<W: Write>(&self, mut out: W) -> io::Result<usize> {
        let bytes = rmp_serde::to_vec_named(&self.0).map_err(io::Error::other)?;
        out.write_all(&bytes).map(|()| bytes.len())
    }
}

impl<T: DeserializeOwned> Decode for MsgPack<T> {
    fn decode<R: Read>(input: R) -> io::Result<Self> {
        rmp_serde::from_read(input).map(MsgPack).map_err(io::Error::other)
    }
}

struct FlushCallback(IOFlushed<Types>);

impl raft_log::Callback for FlushCallback {
    fn send(self, result: io::Result<()>) {
        self.0.io_completed(result);
    }
}

#[derive(Clone)]
pub(crate) struct RaftLogStore(Arc<Mutex<RaftLog<StoreTypes>>>);

impl RaftLogStore {
    /// `batch_wait` overrides how long the crate batches writes before an fsync.
    pub(crate) fn open(dir: &Path, batch_wait: Option<Duration>) -> io::Result<RaftLogStore> {
        std::fs::create_dir_all(dir)?;
        let mut config = Config::new(dir.display());
        config.wal.flush_batch_wait = batch_wait;
        Ok(RaftLogStore(Arc::new(Mutex::new(RaftLog::open(Arc::new(config))?))))
    }

    fn log(&self) -> MutexGuard<'_, RaftLog<StoreTypes>> {
        self.0.lock().expect("the mutex is not poisoned")
    }

    /// Waits until all earlier writes are fsynced.
    async fn sync(&self) -> io::Result<()> {
        let (sender, receiver) = Types::oneshot();
        self.log().flush(/* sync */ true, Some(FlushCallback(IOFlushed::signal(sender))))?;
        receiver.await.map_err(io::Error::other)?
    }
}

/// Converts arbitrary bounds into a half-open range of indexes.
pub(crate) fn half_open_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    // `inclusive_offset` is what an inclusive bound needs added: 0 at the start of the range, and 1 at its end.
    let to_index = |bound: Bound<&u64>, inclusive_offset: u64, unbounded: u64| match bound {
        Bound::Included(index) => index + inclusive_offset,
        Bound::Excluded(index) => index + 1 - inclusive_offset,
        Bound::Unbounded => unbounded,
    };
    to_index(range.start_bound(), 0, 0)..to_index(range.end_bound(), 1, u64::MAX)
}

impl RaftLogReader<Types> for RaftLogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let Range { start, end } = half_open_range(&range);
        let to_entry = |(MsgPack(log_id), MsgPack(payload))| EntryOf::<Types> { log_id, payload };
        self.log().read(start, end).map(|result| result.map(to_entry)).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.log().log_state().vote().map(|vote| vote.0))
    }
}

impl RaftLogStorage<Types> for RaftLogStore {
    type LogReader = RaftLogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = self.log();
        let purged = log.log_state().purged();
        let last = log.log_state().last();
        Ok(LogState { last_purged_log_id: purged.map(|id| id.0), last_log_id: last.map(|id| id.0) })
    }

    async fn get_log_reader(&mut self) -> RaftLogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.log().save_vote(MsgPack(*vote))?;
        self.sync().await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> io::Result<()> {
        committed.map_or(Ok(()), |id| self.log().commit(MsgPack(id)).map(drop))
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<Types>>> {
        Ok(self.log().log_state().committed().map(|id| id.0))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
    {
        let mut log = self.log();
        log.append(entries.into_iter().map(|entry| (MsgPack(entry.log_id), MsgPack(entry.payload))))?;
        log.flush(/* sync */ true, Some(FlushCallback(callback)))
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.log().truncate(last.map_or(0, |id| id.index() + 1))?;
        self.sync().await
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        self.log().purge(MsgPack(last))?;
        self.sync().await
    }
}
