//! A store on the crate `raft-log`, for the comparison. It syncs at the same calls as `LogStore`, and has the same encoding.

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
struct Stored;

impl raft_log::Types for Stored {
    type LogId = Packed<LogIdOf<Types>>;
    type LogPayload = Packed<<Types as openraft::RaftTypeConfig>::Payload>;
    type Vote = Packed<VoteOf<Types>>;
    type Callback = Flushed;
    type UserData = Packed<()>;

    fn log_index(id: &Self::LogId) -> u64 {
        id.0.index()
    }

    fn payload_size(payload: &Self::LogPayload) -> u64 {
        if let EntryPayload::Normal(record) = &payload.0 { record.payload.len() as u64 } else { 0 }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Packed<T>(T);

impl<T: Serialize> Encode for Packed<T> {
    fn encode<W: Write>(&self, mut out: W) -> io::Result<usize> {
        let bytes = rmp_serde::to_vec_named(&self.0).map_err(io::Error::other)?;
        out.write_all(&bytes).map(|()| bytes.len())
    }
}

impl<T: DeserializeOwned> Decode for Packed<T> {
    fn decode<R: Read>(input: R) -> io::Result<Self> {
        rmp_serde::from_read(input).map(Packed).map_err(io::Error::other)
    }
}

struct Flushed(IOFlushed<Types>);

impl raft_log::Callback for Flushed {
    fn send(self, result: io::Result<()>) {
        self.0.io_completed(result);
    }
}

#[derive(Clone)]
pub(crate) struct Rival(Arc<Mutex<RaftLog<Stored>>>);

impl Rival {
    /// `batch_wait` replaces the time for which the crate collects writes before a sync.
    pub(crate) fn open(dir: &Path, batch_wait: Option<Duration>) -> io::Result<Rival> {
        std::fs::create_dir_all(dir)?;
        let mut config = Config::new(dir.display());
        config.wal.flush_batch_wait = batch_wait;
        Ok(Rival(Arc::new(Mutex::new(RaftLog::open(Arc::new(config))?))))
    }

    fn log(&self) -> MutexGuard<'_, RaftLog<Stored>> {
        self.0.lock().expect("no holder panics")
    }

    async fn sync(&self) -> io::Result<()> {
        let (sender, receiver) = Types::oneshot();
        self.log().flush(true, Some(Flushed(IOFlushed::signal(sender))))?;
        receiver.await.map_err(io::Error::other)?
    }
}

/// The same indexes as a half-open range.
pub(crate) fn indexes(range: &impl RangeBounds<u64>) -> Range<u64> {
    let index = |bound: Bound<&u64>, included: u64, unbounded: u64| match bound {
        Bound::Included(index) => index + included,
        Bound::Excluded(index) => index + 1 - included,
        Bound::Unbounded => unbounded,
    };
    index(range.start_bound(), 0, 0)..index(range.end_bound(), 1, u64::MAX)
}

impl RaftLogReader<Types> for Rival {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let Range { start, end } = indexes(&range);
        let entry = |(Packed(log_id), Packed(payload))| EntryOf::<Types> { log_id, payload };
        self.log().read(start, end).map(|read| read.map(entry)).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.log().log_state().vote().map(|vote| vote.0))
    }
}

impl RaftLogStorage<Types> for Rival {
    type LogReader = Rival;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = self.log();
        let (purged, last) = (log.log_state().purged(), log.log_state().last());
        Ok(LogState { last_purged_log_id: purged.map(|id| id.0), last_log_id: last.map(|id| id.0) })
    }

    async fn get_log_reader(&mut self) -> Rival {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.log().save_vote(Packed(*vote))?;
        self.sync().await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> io::Result<()> {
        committed.map_or(Ok(()), |id| self.log().commit(Packed(id)).map(drop))
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<Types>>> {
        Ok(self.log().log_state().committed().map(|id| id.0))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
    {
        let mut log = self.log();
        log.append(entries.into_iter().map(|entry| (Packed(entry.log_id), Packed(entry.payload))))?;
        log.flush(true, Some(Flushed(callback)))
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.log().truncate(last.map_or(0, |id| id.index() + 1))?;
        self.sync().await
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        self.log().purge(Packed(last))?;
        self.sync().await
    }
}
