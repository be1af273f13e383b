//! The state machine's side of the typed layer. Each trait here is implemented in terms of the next lower one:
//! [`InMemory`], then [`TypedStateMachine`], then the byte-level [`StateMachine`].
//!
//! Replicas may run different versions of an application. The leader appends only commands that it can decode, so a
//! replica that cannot decode one differs from that leader. It then stops, because skipping the command would make its
//! state diverge.

use super::state_machine::{
    Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored, write_snapshot,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{Cursor, Read};
use tidelog_api::internal::{ReplyCode, read_record, tag_of};
use tidelog_api::typed::{Codec, Schema};
use tidelog_types::{SchemaMismatch, SchemaTag};

/// A typed state that lives in memory, and whose snapshots are its serde encoding. The module [`typed`](crate::typed)
/// has an example.
///
/// For a snapshot, the node clones the state, and encodes the clone on another thread. **The partition applies no
/// commands during `clone`.** If that pause is too long, use a persistent collection such as those of the crate `imbl`,
/// which is cloned in constant time. Taking or installing a snapshot needs memory for two states and the encoded
/// snapshot at once.
pub trait InMemory: Schema + Clone + Serialize + DeserializeOwned + Send {
    /// Applies a committed command, and returns its reply. Every replica applies the same commands in the same order,
    /// so this must be deterministic: no clocks, no randomness, and no dependence on the order of a `HashMap`.
    ///
    /// Reject an invalid command with its reply. A panic would stop every node at the same command.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Answers a query from the current state.
    fn query(&self, query: Self::Query) -> Self::Answer;

    /// Decodes a snapshot that an earlier `version` of the schema has written. A schema whose
    /// [version](Schema::VERSION) is not 1 must implement this. If the type of the state has not changed, return
    /// `Ok(Self::Codec::decode(snapshot)?)`. Otherwise decode the old type, and convert it.
    ///
    /// # Errors
    /// As for [`StateMachine::install`].
    fn upgrade(version: u16, snapshot: &[u8]) -> Result<Self> {
        const { assert!(Self::VERSION == 1, "a state whose schema's VERSION is not 1 must implement `upgrade`") };
        let _ = snapshot;
        Err(MachineError::StopPartition(format!("the snapshot has the invalid version {version}")))
    }
}

/// A typed state machine that manages its own storage and snapshots, usually in an embedded database.
///
/// The methods follow the rules of the [`StateMachine`] methods with the same names, and so do their errors. The
/// guide's page about state machines has a complete example on redb.
pub trait TypedStateMachine: Schema + Send + Sized {
    /// Opens the state, and returns the position that [`Self::apply`] or [`Self::install`] has last stored.
    ///
    /// # Errors
    /// As for [`StateMachine::open`].
    fn open(&mut self) -> Result<Stored>;

    /// Applies the next commands with [`Commands::apply_each`]. A state on disk stores [`Commands::applied`] in the
    /// same transaction as their changes. The transaction needs no fsync.
    ///
    /// # Errors
    /// As for [`StateMachine::apply`]: only for a failure of this node.
    fn apply(&mut self, commands: Commands<'_, Self>) -> Result<()>;

    /// Answers a query from the current state.
    ///
    /// # Errors
    /// An error fails only this query.
    fn query(&self, query: Self::Query) -> Result<Self::Answer>;

    /// Makes everything durable that was applied or installed.
    ///
    /// # Errors
    /// As for [`StateMachine::flush`].
    fn flush(&mut self) -> Result<()>;

    /// Returns a view of the current state that later commands do not change, usually from [`write_snapshot`].
    ///
    /// # Errors
    /// As for [`StateMachine::snapshot`].
    fn snapshot(&mut self) -> Result<Snapshot>;

    /// Atomically replaces the state with a snapshot, and stores `at` with it. `version` is the [`Schema::VERSION`] of
    /// the application that has written the snapshot. It is never newer than that of this application.
    ///
    /// # Errors
    /// As for [`StateMachine::install`].
    fn install(&mut self, at: Applied, version: u16, snapshot: &mut dyn Read) -> Result<()>;

    /// The last call, made when the replica has moved to another node or its log was deleted. A state on disk may
    /// remove its files.
    fn removed(self) {}
}

/// A batch of committed commands for [`TypedStateMachine::apply`].
#[must_use = "the commands must be applied"]
pub struct Commands<'a, S> {
    entries: &'a [Entry<'a>],
    results: &'a mut Results,
    /// Set once every command has been applied.
    is_applied: &'a mut bool,
    schema: std::marker::PhantomData<fn() -> S>,
}

impl<S: Schema> Commands<'_, S> {
    /// The position of the state after the whole batch.
    pub fn applied(&self) -> Applied {
        self.entries.last().expect("a batch has at least one entry").applied()
    }

    /// Calls `apply` for each command in order, and sends the replies once [`TypedStateMachine::apply`] has succeeded.
    /// The second argument is the command's entry, whose `timestamp` is the only clock that `apply` may use.
    ///
    /// # Errors
    /// The first error of `apply`, or [`MachineError::StopPartition`] at a command that this version of the application
    /// cannot decode. Return it, without committing the changes of the batch.
    pub fn apply_each(self, mut apply: impl FnMut(S::Command, &Entry<'_>) -> Result<S::Reply>) -> Result<()> {
        let mut result = Vec::new();
        for entry in self.entries {
            for (offset, record) in entry.records_with_offsets() {
                let command = read_record::<S>(record).map_err(|cause| {
                    MachineError::StopPartition(format!(
                        "cannot apply the command at offset {offset}, because this node {cause}"
                    ))
                })?;
                result.clear();
                result.push(ReplyCode::Reply as u8);
                match S::Codec::encode(&apply(command, entry)?, &mut result) {
                    Ok(()) => self.results.set(offset, &result),
                    Err(_) => self.results.set(offset, [ReplyCode::Unencodable as u8]),
                }
            }
        }
        *self.is_applied = true;
        Ok(())
    }
}

impl<S> std::fmt::Debug for Commands<'_, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Commands").field("entries", &self.entries.len()).finish_non_exhaustive()
    }
}

#[diagnostic::do_not_recommend]
impl<S: InMemory> TypedStateMachine for S {
    fn open(&mut self) -> Result<Stored> {
        Ok(Stored::InMemory)
    }

    fn apply(&mut self, commands: Commands<'_, S>) -> Result<()> {
        commands.apply_each(|command, _| Ok(InMemory::apply(self, command)))
    }

    fn query(&self, query: S::Query) -> Result<S::Answer> {
        Ok(InMemory::query(self, query))
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        let state = self.clone();
        Ok(write_snapshot(move |out| {
            let mut encoded = Vec::new();
            S::Codec::encode(&state, &mut encoded)?;
            drop(state);
            // The snapshot replaces the log, so an encoding that cannot be read back would lose the state.
            S::Codec::decode::<S>(&encoded).map_err(|error| {
                MachineError::Failed(format!(
                    "the codec cannot decode the state that it has encoded ({error}): check the serde attributes"
                ))
            })?;
            Ok(out.write_all(&encoded)?)
        }))
    }

    fn install(&mut self, _: Applied, version: u16, snapshot: &mut dyn Read) -> Result<()> {
        let mut encoded = Vec::new();
        snapshot.read_to_end(&mut encoded)?;
        *self = if version < S::VERSION {
            S::upgrade(version, &encoded)?
        } else {
            S::Codec::decode(&encoded).map_err(|error| {
                MachineError::StopPartition(format!(
                    "cannot decode the snapshot ({error}): a change to the state's type needs a new `Schema::VERSION`"
                ))
            })?
        };
        Ok(())
    }
}

#[diagnostic::do_not_recommend]
impl<S: TypedStateMachine> StateMachine for S {
    fn open(&mut self) -> Result<Stored> {
        TypedStateMachine::open(self)
    }

    fn apply(&mut self, entries: &[Entry<'_>], results: &mut Results) -> Result<()> {
        let mut is_applied = false;
        let commands =
            Commands { entries, results, is_applied: &mut is_applied, schema: std::marker::PhantomData };
        TypedStateMachine::apply(self, commands)?;
        let reason = "`apply` has returned `Ok` although `Commands::apply_each` has not succeeded";
        is_applied.then_some(()).ok_or_else(|| MachineError::StopPartition(reason.into()))
    }

    fn flush(&mut self) -> Result<()> {
        TypedStateMachine::flush(self)
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        Ok(Box::new(Cursor::new(tag_of::<S>().to_bytes()).chain(TypedStateMachine::snapshot(self)?)))
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        let mut prefix = Vec::new();
        snapshot.take(SchemaTag::BYTES as u64).read_to_end(&mut prefix)?;
        let stop = |mismatch| {
            MachineError::StopPartition(format!("cannot install the snapshot, because this node {mismatch}"))
        };
        let (tag, _) = SchemaTag::split(&prefix).ok_or_else(|| stop(SchemaMismatch::Name))?;
        tag_of::<S>().check_reads(tag).map_err(stop)?;
        TypedStateMachine::install(self, at, tag.version, snapshot)
    }

    fn query(&self, query: &[u8]) -> Result<Vec<u8>> {
        let (tag, encoded) =
            SchemaTag::split(query).ok_or_else(|| MachineError::Failed("it needs a typed query".into()))?;
        // A query changes nothing, so one from a newer handle is answered if this version knows it.
        let query = match (tag_of::<S>().check_reads(tag), S::Codec::decode(encoded)) {
            (Ok(()) | Err(SchemaMismatch::Version { .. }), Ok(query)) => query,
            (Err(mismatch), _) => return Err(MachineError::Failed(format!("this node {mismatch}"))),
            (Ok(()), Err(error)) => {
                let reason = format!("cannot decode it ({error}): check that the handle has the right types");
                return Err(MachineError::Failed(reason));
            }
        };
        let mut answer = Vec::new();
        S::Codec::encode(&TypedStateMachine::query(self, query)?, &mut answer)?;
        Ok(answer)
    }

    fn removed(self: Box<Self>) {
        TypedStateMachine::removed(*self);
    }

    fn schema(&self) -> Option<&'static ErasedSchema> {
        Some(const { &ErasedSchema { tag: tag_of::<S>(), check_record: check_record::<S> } })
    }
}

/// What a node needs to know about a [`Schema`] without calling the state machine.
#[derive(Debug)]
pub struct ErasedSchema {
    pub(crate) tag: SchemaTag,
    /// Checks that a record may be appended. The error is a phrase that follows the node's name.
    pub(crate) check_record: fn(&[u8]) -> std::result::Result<(), String>,
}

fn check_record<S: Schema>(record: &[u8]) -> std::result::Result<(), String> {
    let needed = std::panic::catch_unwind(|| read_record::<S>(record).map(|command| S::version_of(&command)));
    let needed = needed.map_err(|_| "has panicked while decoding it")??;
    // The check of the other members' versions relies on the tag.
    match SchemaTag::split(record) {
        Some((tag, _)) if tag.version >= needed => Ok(()),
        _ => {
            Err(format!("knows it as a command of version {needed}, but its sender's `version_of` does not"))
        }
    }
}
