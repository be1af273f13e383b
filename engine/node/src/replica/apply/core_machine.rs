//! The state machine of the consistent core: [`tidelog_metadata::Core`] behind the common state machine interface.
//!
//! Every node applies the same commands, so a panic in one command would crash all nodes, and would do so again at each
//! restart. This module therefore turns the panic into an error and rolls the command back. The replica then
//! [halts](super::halt).

use crate::mailbox::lifecycle::panic_message;
use crate::model::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine};
use std::io::Read;
use std::panic::{AssertUnwindSafe, catch_unwind};
use tidelog_metadata::{ClaimHistory, Command, Core, Query};
use tidelog_types::{Index, Position};

/// The maximum number and total size of the commands between two in-memory checkpoints. They bound the work of a
/// rollback, which replays these commands.
const REDO_MAX: usize = 1024;
const REDO_BYTES_MAX: usize = 4 << 20;

pub(crate) struct CoreMachine {
    core: Core,
    /// An earlier state, which shares most of its memory with the current one. `redo` has the commands that were
    /// applied since.
    checkpoint: Core,
    redo: Vec<(Position, Vec<u8>)>,
    redo_bytes: usize,
    /// The encoded outcome of the last command.
    result: Vec<u8>,
    /// See [`Self::claims`].
    claims: ClaimHistory,
    /// The last applied entry whose command frees disk space. After a snapshot is installed, it is the snapshot's last
    /// entry, because any entry in the snapshot may have been such a command.
    last_deletion: Index,
    /// See [`crate::model::options::Options::core_fault`].
    fault: Option<fn(&[u8])>,
}

impl CoreMachine {
    /// Creates the state machine with the state that the cluster's bootstrap produced.
    pub(crate) fn new(core: Core, fault: Option<fn(&[u8])>) -> CoreMachine {
        CoreMachine {
            checkpoint: core.clone(),
            core,
            redo: Vec::new(),
            redo_bytes: 0,
            result: Vec::new(),
            claims: ClaimHistory::default(),
            last_deletion: Index::ZERO,
            fault,
        }
    }

    pub(crate) fn core(&self) -> &Core {
        &self.core
    }

    /// The resources and task groups that have changed recently, for watch queries.
    pub(crate) fn claims(&self) -> &ClaimHistory {
        &self.claims
    }

    pub(crate) fn last_deletion(&self) -> Index {
        self.last_deletion
    }

    /// Records that the entries from `first` up to the next applied entry are skipped.
    pub(crate) fn skip(&mut self, first: Index) {
        self.core.skip(first);
        self.take_checkpoint();
    }

    fn take_checkpoint(&mut self) {
        self.checkpoint = self.core.clone();
        self.redo.clear();
        self.redo_bytes = 0;
    }

    /// Undoes a command that has partially changed the state.
    fn roll_back(&mut self) {
        self.core = self.checkpoint.clone();
        for (position, command) in &self.redo {
            self.core.apply(*position, command);
        }
    }

    /// Applies a command, and leaves its outcome in `self.result`.
    fn apply_command(&mut self, position: Position, command: &[u8]) -> Result<()> {
        self.result.clear();
        if let Some(first) = Command::skipped_by(command).filter(|first| *first != self.core.first_skipped())
        {
            return Err(MachineError::StopPartition(format!(
                "the command skips entry {first}, which this node has already applied"
            )));
        }
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            self.claims.record(&self.core, position.index, command);
            self.core.apply(position, command).encode(&mut self.result);
            self.fault.inspect(|fault| fault(command));
        }));
        if let Err(panic) = outcome {
            self.roll_back();
            return Err(MachineError::StopPartition(format!(
                "the state machine panicked: {}",
                panic_message(&*panic)
            )));
        }
        if Command::frees_space(command) {
            self.last_deletion = position.index;
        }
        self.redo.push((position, command.to_vec()));
        self.redo_bytes += command.len();
        if self.redo.len() >= REDO_MAX || self.redo_bytes >= REDO_BYTES_MAX {
            self.take_checkpoint();
        }
        Ok(())
    }
}

impl StateMachine for CoreMachine {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        for entry in batch {
            for (offset, command) in entry.records_with_offsets() {
                self.apply_command(entry.applied().position, command)?;
                results.set(offset, &self.result);
            }
        }
        Ok(())
    }

    /// Rejects a query that panics, because its client would otherwise crash one node after another by retrying it.
    fn query(&self, query: &[u8]) -> Result<Vec<u8>> {
        let failure = |reason: &str| MachineError::Failed(reason.into());
        let query = Query::decode(query).ok_or_else(|| failure("this version does not know the query"))?;
        let response = catch_unwind(AssertUnwindSafe(|| self.core.query(&query)));
        let response = response.map_err(|panic| failure(&panic_message(&*panic)))?;
        Ok(response.map(|response| response.encode()).unwrap_or_default())
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        Ok(Box::new(self.core.save()))
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        self.core.restore(snapshot)?;
        self.last_deletion = at.position.index;
        self.claims = ClaimHistory::after_snapshot(at.position.index);
        self.take_checkpoint();
        Ok(())
    }

    /// The shard reads the state directly.
    fn runs_on_shard(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Offset, PartitionId};

    fn apply(machine: &mut CoreMachine, index: u64, command: &Command) -> Result<()> {
        machine.apply_command(Position::new(Index(index), Generation(1)), &command.encode())
    }

    fn put(key: &str) -> Command {
        Command::Put { key: key.into(), value: Vec::new(), expected: None, lease: 0 }
    }

    #[test]
    fn panicking_command_is_rolled_back() {
        let fault: fn(&[u8]) = |command| assert!(!command.contains(&b'!'), "a bug");
        let mut machine = CoreMachine::new(Core::bootstrap([], 1), Some(fault));
        // Seven commands follow the last checkpoint, so the rollback has to replay them.
        for index in 1..=REDO_MAX as u64 + 7 {
            apply(&mut machine, index, &put(&index.to_string())).unwrap();
        }
        let core_before = machine.core.clone();
        assert_eq!(
            apply(&mut machine, 2000, &put("!")),
            Err(MachineError::StopPartition("the state machine panicked: a bug".into()))
        );
        assert_eq!((&machine.core, machine.redo.len()), (&core_before, 7));
    }

    #[test]
    fn skip_fails_on_node_that_applied_the_entry() {
        let mut machine = CoreMachine::new(Core::bootstrap([], 1), None);
        // The node has applied entry 1, so it cannot agree to skip that entry.
        apply(&mut machine, 1, &put("a")).unwrap();
        assert!(apply(&mut machine, 2, &Command::Skip(Index(1))).is_err());
        // A snapshot remembers that entry 2 was skipped, so a restored node accepts a repeated skip command.
        machine.skip(Index(2));
        let mut restored = CoreMachine::new(Core::bootstrap([], 1), None);
        let at =
            Applied { cluster: 0, partition: PartitionId::CORE, position: Position::ZERO, end: Offset(0) };
        restored.install(at, &mut machine.snapshot().unwrap()).unwrap();
        assert_eq!(
            apply(&mut restored, 4, &Command::Skip(Index(2))),
            Ok(()),
            "the command may be duplicated"
        );
    }
}
