//! The condition of a replica's state machine, which depends on both the applier and the log.

use super::applier::Applier;
use super::halt::CoreHalt;
use super::machine::Machine;
use crate::model::typed::ErasedSchema;
use crate::request::{InvalidReason, RequestError};
use tidelog_consensus::Replica;
use tidelog_metadata::Command;
use tidelog_types::{Index, NodeId, Offset, PartitionId};

/// A read-only view of a replica's state machine. A replica without a state machine has a view too.
#[derive(Clone, Copy)]
pub(crate) struct MachineView<'a> {
    pub(crate) replica: &'a Replica,
    pub(crate) applier: &'a Applier,
}

impl<'a> MachineView<'a> {
    /// Whether a state machine applies the entries, on this node or on another.
    #[inline]
    pub(crate) fn runs_on_any_node(self) -> bool {
        self.applier.machine().is_some() || self.replica.environment().is_log_only
    }

    /// The applied index of the state machine, if there is one.
    pub(crate) fn applied(self) -> Option<Index> {
        self.applier.machine().map(|_| self.applier.applied(self.replica))
    }

    /// The schema of this replica's state machine, if it has a typed one.
    pub(crate) fn schema(self) -> Option<&'static ErasedSchema> {
        self.applier.machine()?.schema()
    }

    /// See [`Applier::applied_end`].
    pub(crate) fn applied_end(self) -> Option<Offset> {
        self.applier.applied_end()
    }

    /// Whether the state machine is being opened or restored.
    pub(crate) fn is_restoring(self) -> bool {
        self.applier.is_restoring() || self.is_missing_state()
    }

    /// Whether the state machine is being opened or restored, or has yet to catch up with its log after that.
    pub(crate) fn is_replaying(self) -> bool {
        let is_behind_log = |machine: &Machine| !machine.is_stopped() && machine.is_replaying(self.replica);
        self.applier.is_restoring() || self.applier.machine().is_some_and(is_behind_log)
    }

    /// Whether the state machine cannot apply entries until a peer sends a snapshot or an operator intervenes.
    pub(crate) fn is_blocked(self) -> bool {
        self.applier.blocked_reason(self.replica).is_some()
    }

    /// Describes why the state machine makes no progress. Returns `None` if nothing holds it up.
    pub(crate) fn no_progress_reason(self) -> Option<String> {
        let is_deferring = self.applier.machine()?.is_deferring();
        self.applier
            .blocked_reason(self.replica)
            .or_else(|| is_deferring.then(|| "keeps requesting retries".into()))
    }

    /// Whether the state machine waits for a peer's snapshot, because neither the log nor this node's snapshot can
    /// restore it.
    ///
    /// The replica cannot rebuild the state in the meantime, so the commit of a new append must not depend on it (see
    /// [`tidelog_consensus::StateTransfer::accepted_count`]). It also does not stand for election.
    pub(crate) fn is_missing_state(self) -> bool {
        self.replica.environment().missing_state
    }

    /// Whether the partition has a state machine, but this replica could not provide its state even after a restart.
    pub(crate) fn cannot_provide_state(self) -> bool {
        let log = self.replica.log();
        let needs_peer_snapshot = self.is_missing_state()
            || self.applier.is_stopped() && log.snapshot().index < log.snapshot_point().index;
        self.replica.environment().is_log_only
            || self.replica.partition() != PartitionId::CORE && needs_peer_snapshot
    }

    /// Whether the file that the snapshot mark names is known to be corrupt or missing, and awaits its replacement.
    pub(crate) fn is_snapshot_corrupt(self) -> bool {
        let snapshot_mark = self.replica.log().snapshot().index;
        self.applier.machine().is_some_and(|machine| machine.is_snapshot_corrupt(snapshot_mark))
    }

    /// See [`Applier::halt`].
    pub(crate) fn halt(self) -> Option<&'a CoreHalt> {
        self.applier.halt()
    }

    /// Returns the error for a command of the consistent core that must be rejected. A leader that has failed to apply
    /// an entry ([`CoreHalt`]) accepts only the command that skips this entry, and no other leader accepts a skip.
    pub(crate) fn command_rejection(self, command: &Command) -> Option<RequestError> {
        match (self.halt(), command) {
            _ if !self.replica.is_leader() => None,
            (Some(halt), Command::Skip(index)) if halt.index() == *index => None,
            (_, Command::Skip(index)) => Some(RequestError::invalid(
                InvalidReason::NotPermitted,
                format!(
                    "the leader of the consistent core is not stuck at entry {index}, so the entry cannot be skipped: \
                     see `tidelog status`"
                ),
            )),
            (halt, _) => halt.map(CoreHalt::rejection),
        }
    }

    /// Decodes a command of the consistent core that the node `from` has forwarded. Returns `None` unless this replica
    /// leads and accepts the command from that node.
    pub(crate) fn accept_forwarded_command(self, from: NodeId, command: &[u8]) -> Option<Command> {
        let command =
            Command::decode(command)?.restrict_to_sender(from, self.applier.core_machine()?.core().map())?;
        (self.command_rejection(&command).is_none() && self.replica.is_leader()).then_some(command)
    }
}
