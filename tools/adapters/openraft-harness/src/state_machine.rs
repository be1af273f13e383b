//! The state machine of the openraft test cluster. Each writer numbers its records from 1, and the state machine counts
//! them up to the first gap, so a duplicate is ignored and a lost record stops the count. The state is held in memory,
//! so after a restart everything since the last snapshot must be replayed from the log.

use crate::Types;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, RaftSnapshotBuilder};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

/// The record count of each writer, by writer id.
pub type Counts = BTreeMap<u64, u64>;
/// Field 0 holds the last applied log id and membership, and field 1 the record counts. A snapshot has the same form.
type State = (SnapshotMetaOf<Types>, Counts);

#[derive(Clone)]
pub struct StateMachine {
    state: Arc<Mutex<State>>,
    /// The snapshot file. It survives SIGKILL, but does not need to survive power loss.
    snapshot_path: PathBuf,
}

impl StateMachine {
    pub fn open(snapshot_path: PathBuf) -> io::Result<StateMachine> {
        let machine = StateMachine { state: Arc::default(), snapshot_path };
        *machine.state() = machine.load()?.unwrap_or_default();
        Ok(machine)
    }

    pub fn counts(&self) -> Counts {
        self.state().1.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the mutex is not poisoned")
    }

    /// Reads the snapshot file, if there is one.
    fn load(&self) -> io::Result<Option<State>> {
        match std::fs::read(&self.snapshot_path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => rmp_serde::from_slice(&bytes?).map_err(io::Error::other),
        }
    }

    /// Replaces the snapshot file atomically.
    fn save(&self, state: &State) -> io::Result<()> {
        let temp_path = self.snapshot_path.with_extension("draft");
        std::fs::write(&temp_path, rmp_serde::to_vec_named(state).map_err(io::Error::other)?)?;
        std::fs::rename(temp_path, &self.snapshot_path)
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    type SnapshotData = Counts;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, Counts>> {
        let state = self.state();
        self.save(&state)?;
        Ok(SnapshotOf::<Types, _> { meta: state.0.clone(), snapshot: state.1.clone() })
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Counts;
    type SnapshotBuilder = StateMachine;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let meta = self.state().0.clone();
        Ok((meta.last_log_id, meta.last_membership))
    }

    /// The response to a record is the record count of its writer.
    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let (meta, counts) = &mut *self.state();
            meta.last_log_id = Some(entry.log_id);
            let mut response = 0;
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(record) => {
                    let count = counts.entry(record.writer).or_default();
                    *count += u64::from(record.number == *count + 1);
                    response = *count;
                }
                EntryPayload::Membership(members) => {
                    meta.last_membership = StoredMembershipOf::<Types>::new(Some(entry.log_id), members);
                }
            }
            responder.into_iter().for_each(|responder| responder.send(response));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> StateMachine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, counts: Counts) -> io::Result<()> {
        let mut state = self.state();
        *state = (meta.clone(), counts);
        self.save(&state)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, Counts>>> {
        Ok(self.load()?.map(|(meta, snapshot)| SnapshotOf::<Types, _> { meta, snapshot }))
    }
}
