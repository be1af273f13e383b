//! The commands in the consistent core's log.
//!
//! The order of the variants is part of the serialization format, so new variants must be added at the end.

use crate::access::AccountChange;
use crate::catalog::{DesiredState, InitialCursors, LogSpec, OrphanPartition, Properties};
use crate::disks::DiskReport;
use crate::groups::Assignment;
use crate::members::Members;
use crate::move_request::PlannedChange;
use crate::nodes::PlacementNode;
use crate::registry::DirectoryRegistration;
use crate::state_machines::StateMachineReport;
use crate::users::UserChange;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidelog_types::{Incarnation, Index, LogId, NodeId, PartitionId, PrincipalId};

/// The maximum number of items that are applied from a list in a command. A longer [`Command::Renew`] is rejected.
/// Commands that nodes send are truncated instead, because their senders check the state and resend the missing items.
pub const ITEMS_MAX: usize = 1024;

/// A command to the consistent core.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Reports the members of partitions, as their leaders know them. Only nodes send it.
    ReportMembers(Vec<(PartitionId, Members)>),
    /// Stores planned membership changes. Only the core's leader sends it.
    Plan(Vec<PlannedChange>),
    /// Records that a leaving node holds no more replicas and has left the core. Only the core's leader sends it.
    NodeLeft(NodeId),
    /// Records that an admitted node has become a member of the core. Only the core's leader sends it.
    NodeJoined(NodeId),
    /// Records the addresses and topologies that nodes have registered. Only the core's leader sends it.
    RegisterNodes(Vec<DirectoryRegistration>),
    /// Drains a node of its replicas and leaderships, or ends the drain.
    Drain {
        /// The node.
        node: NodeId,
        /// Whether the node is drained.
        drained: bool,
    },
    /// Removes a node from the cluster as soon as it holds no replicas.
    Remove {
        /// The node.
        node: NodeId,
        /// Whether to also drop replicas that no other node can take. The last replica of a partition is never dropped.
        force: bool,
    },
    /// Cancels the move of a partition.
    CancelMove(PartitionId),
    /// Freezes or unfreezes the partition map. While it is frozen, partitions move only off drained nodes; missing
    /// replicas are not added and loads are not balanced.
    Freeze(bool),
    /// Moves a replica to another node.
    Move {
        /// The partition.
        partition: PartitionId,
        /// The node that has the replica.
        from: NodeId,
        /// The destination node.
        to: NodeId,
    },
    /// Sets a key in the core's key-value store.
    Put {
        /// The key.
        key: Vec<u8>,
        /// The new value.
        value: Vec<u8>,
        /// The version that the key must have now. 0 means that the key must not exist.
        expected: Option<u64>,
        /// The lease to attach the key to, or 0 for none.
        lease: u64,
    },
    /// Deletes a key from the core's key-value store.
    Delete {
        /// The key.
        key: Vec<u8>,
        /// The version that the key must have now.
        expected: Option<u64>,
    },
    /// Grants an application a lease on a resource, unless another application holds it.
    Grant {
        /// The name of the resource.
        resource: String,
        /// The name of the application.
        holder: String,
        /// The lease's time to live, in milliseconds.
        ttl_ms: u32,
    },
    /// Adds an application to a task group.
    Join {
        /// The name of the group.
        group: String,
        /// The number of tasks, if the group is new. With 0, the group must already exist.
        tasks: u32,
        /// The name of the application.
        holder: String,
        /// The time to live of the application's lease, in milliseconds.
        ttl_ms: u32,
    },
    /// Renews these leases.
    Renew(Vec<u64>),
    /// Ends a lease at its holder's request.
    Revoke(u64),
    /// Releases a task at its holder's request.
    ReleaseTask {
        /// The name of the group.
        group: String,
        /// The task's number in the group.
        task: u32,
        /// The fencing token under which the task was held.
        token: u64,
    },
    /// Ends leases that have timed out. Each item is a lease id and a renewal count; a lease whose count differs has
    /// been renewed since, and survives. Only the core's leader sends it.
    Expire(Vec<(u64, u64)>),
    /// Assigns tasks to members of task groups. Only the core's leader sends it.
    Assign(Vec<Assignment>),
    /// Reports a node's disk usage. Only nodes send it.
    ReportDisk {
        /// The node.
        node: NodeId,
        /// The node's report.
        report: DiskReport,
    },
    /// Advances the replicated clock by which leases expire: at least a second has passed since the last tick. Only the
    /// core's leader sends it, and only while leases exist.
    Tick,
    /// Admits a node to the cluster, replacing any data directory that it had. Only the core's leader sends it.
    Admit {
        /// The node, its data directory and its registration.
        registration: DirectoryRegistration,
        /// The incarnation of the data directory that the sender's copy of the node registry lists for the node. If the
        /// registry lists another directory by now, nothing changes.
        replaces: Option<Incarnation>,
    },
    /// Confirms the final steps of the move requests with these numbers, at the request of the partitions' leaders.
    /// Only nodes send it.
    ConfirmMoves(Vec<(PartitionId, u64)>),
    /// Skips the entry with this index, at which the core's state machine failed, and all entries from there up to this
    /// command.
    Skip(Index),
    /// Creates a log. See [`Command::create_log`].
    CreateLog {
        /// The log's id.
        log: LogId,
        /// The log's name.
        name: String,
        /// The log's configuration.
        spec: LogSpec,
        /// The nodes of the cluster. The core's leader fills them in.
        placement_nodes: BTreeMap<NodeId, PlacementNode>,
    },
    /// Alters a log. See [`Command::alter_log`].
    AlterLog {
        /// The log.
        log: LogId,
        /// The version that the log must have, unless it already matches `spec`.
        expected: Option<u64>,
        /// The new configuration.
        spec: LogSpec,
        /// The nodes of the cluster. The core's leader fills them in.
        placement_nodes: BTreeMap<NodeId, PlacementNode>,
    },
    /// Deletes a log. The deletion is complete once each of its partitions has committed a `Delete` entry.
    DeleteLog {
        /// The log.
        log: LogId,
        /// Whether to remove the partitions from the map immediately, for a log that has lost its quorum. Replicas that
        /// cannot reach the core may then still acknowledge appends.
        force: bool,
    },
    /// Reports the settings or the deletion that partitions have committed. Only nodes send it.
    ReportCommittedState(Vec<(PartitionId, DesiredState)>),
    /// Changes the permissions or the quotas of a client.
    Account {
        /// The name in the client's certificate.
        name: String,
        /// The change.
        change: AccountChange,
    },
    /// Like [`Command::AlterLog`], for an alteration that adds partitions.
    GrowLog {
        /// The log.
        log: LogId,
        /// The version that the log must have, unless it already matches `spec`.
        expected: Option<u64>,
        /// The new configuration.
        spec: LogSpec,
        /// The nodes of the cluster. The core's leader fills them in.
        placement_nodes: BTreeMap<NodeId, PlacementNode>,
        /// The cursors that the added partitions start with.
        cursors: InitialCursors,
        /// Whether to add the partitions even if the log has a state machine.
        force: bool,
    },
    /// Creates the cluster's initial log (named `default`). Only the first such command has an effect. Only the core's
    /// leader sends it.
    Bootstrap {
        /// The log's id.
        log: LogId,
        /// The log's configuration, from the sender's settings.
        spec: LogSpec,
        /// The nodes of the cluster.
        nodes: Vec<NodeId>,
    },
    /// Adds orphans to the catalog: as the partitions of a new log, or as the next partitions of the existing log with
    /// this name.
    NameOrphans {
        /// The id of the log, if it is new.
        log: LogId,
        /// The log's name.
        name: String,
        /// The partition number that the first orphan gets in the log.
        first: u32,
        /// At most [`ITEMS_MAX`] orphans, in the order of their ids.
        orphans: Vec<OrphanPartition>,
    },
    /// Prevents any further partitions from being added to a log. The sender then seals the partitions that the outcome
    /// lists, which closes them to appends.
    SealLog {
        /// The log.
        log: LogId,
    },
    /// Gives the partition id counter a random starting point in a new recovery epoch. Only the core's leader sends it.
    SeedPartitionIds(u64),
    /// Reports for which partitions a node runs a state machine. Only nodes send it.
    ReportStateMachines {
        /// The node.
        node: NodeId,
        /// The node's report for each partition.
        reports: Vec<(PartitionId, StateMachineReport)>,
    },
    /// Forgets that a partition feeds a state machine, so that moves no longer protect the copies of its state, until a
    /// replica reports a state machine again.
    ForgetStateMachine(PartitionId),
    /// Reports the sizes of partitions in bytes, as their leaders know them. Only nodes send it.
    ReportSizes(Vec<(PartitionId, u64)>),
    /// Sets the preferred leaders of partitions. Only the core's leader sends it.
    SetPreferredLeaders(Vec<(PartitionId, NodeId)>),
    /// Records that these nodes were offline for a fifteenth of `rereplicate-after`, the time after which an offline
    /// node's replicas are re-replicated. Only the core's leader sends it.
    CountAbsences(Vec<NodeId>),
    /// Cancels a move request because the state machine of its new replica has stopped. For the next hour, the node
    /// gets no more partitions that feed a state machine. Only nodes send it.
    RejectMove {
        /// The partition.
        partition: PartitionId,
        /// The number of the move request.
        request_number: u64,
        /// The node of the new replica.
        node: NodeId,
    },
    /// Announces that nodes will be offline for maintenance, so that their replicas are not re-replicated elsewhere.
    SetMaintenance {
        /// The nodes.
        nodes: Vec<NodeId>,
        /// The duration in milliseconds, or 0 to end the maintenance.
        duration_ms: u64,
    },
    /// Changes the [settings of the cluster](crate::ClusterSettings). `None` leaves a setting unchanged.
    SetClusterSettings {
        /// The time after which an offline node's replicas are re-replicated, in milliseconds, or 0 for never.
        rereplicate_after_ms: Option<u64>,
        /// The disk usage above which replicas are moved off a disk, in percent.
        disk_high_percent: Option<u8>,
    },
    /// Records that a complete backup has finished.
    RecordBackup {
        /// The time at which the backup began, in milliseconds since the Unix epoch.
        began_ms: u64,
    },
    /// Restores a key from a backup, unless the key already exists.
    RestoreKey {
        /// The key.
        key: Vec<u8>,
        /// The value from the backup.
        value: Vec<u8>,
        /// The client whose quota the key counts against.
        owner: PrincipalId,
    },
    /// Sets the owner of a log that is being restored from a backup.
    RestoreOwner {
        /// The log.
        log: LogId,
        /// The client whose quota the log counts against.
        owner: PrincipalId,
    },
    /// Like [`Command::CreateLog`], but with Kafka properties.
    CreateTopic {
        /// The log's id.
        log: LogId,
        /// The log's name.
        name: String,
        /// The log's configuration.
        spec: LogSpec,
        /// The nodes of the cluster. The core's leader fills them in.
        placement_nodes: BTreeMap<NodeId, PlacementNode>,
        /// The log's Kafka properties.
        properties: Properties,
    },
    /// Replaces the settings and the properties of a log in one step.
    AlterTopic {
        /// The log.
        log: LogId,
        /// The version that the log must have, unless it already has these settings and properties.
        expected: u64,
        /// The new settings.
        settings: tidelog_types::LogSettings,
        /// The new Kafka properties.
        properties: Properties,
    },
    /// Adds or removes a user, or changes its password.
    User {
        /// The name with which the client logs in.
        name: String,
        /// The change.
        change: UserChange,
    },
    /// Sets the location of the [bucket](crate::ArchiveBucket) for archived records. The bucket's id stays, so a new
    /// location must have a copy of the old one. `None` forgets both.
    SetArchive(Option<String>),
    /// Records the id that a node has found in the bucket, unless the bucket has an id already or has moved.
    IdentifyArchive {
        /// The location at which the node has found the id.
        url: String,
        /// The id.
        id: u64,
    },
}

impl Command {
    /// Returns the command that creates a log. The caller chooses the id at random, and reuses it when it retries the
    /// command, because the id distinguishes a retry from another caller's attempt to create a log of the same name.
    pub fn create_log(log: LogId, name: &str, spec: LogSpec) -> Command {
        Command::CreateLog { log, name: name.into(), spec, placement_nodes: BTreeMap::new() }
    }

    /// Returns the command that changes a log's settings or number of replicas, or adds partitions.
    pub fn alter_log(log: LogId, expected: Option<u64>, spec: LogSpec) -> Command {
        Command::AlterLog { log, expected, spec, placement_nodes: BTreeMap::new() }
    }

    /// The command's list of cluster nodes, if the command may place partitions.
    pub fn placement_nodes_mut(&mut self) -> Option<&mut BTreeMap<NodeId, PlacementNode>> {
        match self {
            Command::CreateLog { placement_nodes, .. }
            | Command::CreateTopic { placement_nodes, .. }
            | Command::AlterLog { placement_nodes, .. }
            | Command::GrowLog { placement_nodes, .. } => Some(placement_nodes),
            _ => None,
        }
    }

    /// Whether clients may send this command. Only nodes may send the others.
    pub fn is_for_clients(&self) -> bool {
        !self.is_report()
            && !matches!(
                self,
                Command::Plan(_)
                    | Command::NodeLeft(_)
                    | Command::NodeJoined(_)
                    | Command::Admit { .. }
                    | Command::RegisterNodes(_)
                    | Command::Expire(_)
                    | Command::Assign(_)
                    | Command::SeedPartitionIds(_)
                    | Command::Tick
                    | Command::SetPreferredLeaders(_)
                    | Command::CountAbsences(_)
                    | Command::Bootstrap { .. }
            )
    }

    /// Whether a client may retry this command after an unknown outcome. A retryable command names the lease, the entry
    /// or the version that it applies to, or only acquires something that is free. A duplicate of any other command
    /// could undo a later change.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Command::Grant { .. }
                | Command::Join { .. }
                | Command::Renew(_)
                | Command::Revoke(_)
                | Command::ReleaseTask { .. }
                | Command::Skip(_)
                | Command::CreateLog { .. }
                | Command::CreateTopic { .. }
                | Command::AlterTopic { .. }
                | Command::AlterLog { expected: Some(_), .. }
                | Command::GrowLog { expected: Some(_), .. }
                | Command::SealLog { .. }
                | Command::RecordBackup { .. }
                | Command::IdentifyArchive { .. }
                | Command::RestoreKey { .. }
                | Command::RestoreOwner { .. }
                | Command::DeleteLog { .. }
        )
    }

    /// Whether this command is a report, which any node may send to the core's leader.
    pub fn is_report(&self) -> bool {
        matches!(
            self,
            Command::ReportMembers(_)
                | Command::ReportDisk { .. }
                | Command::ConfirmMoves(_)
                | Command::ReportCommittedState(_)
                | Command::ReportStateMachines { .. }
                | Command::ReportSizes(_)
                | Command::RejectMove { .. }
        )
    }

    /// Returns the entry that a payload skips, if it is a [`Command::Skip`].
    pub fn skipped_by(payload: &[u8]) -> Option<Index> {
        // A skip consists of two varints, its variant tag and its index. They take at most 20 bytes, so longer commands
        // need not be decoded.
        match Command::decode(Some(payload).filter(|payload| payload.len() <= 20)?) {
            Some(Command::Skip(index)) => Some(index),
            _ => None,
        }
    }

    /// Whether a payload is a step in deleting a log or in setting its retention. Such commands are accepted even when
    /// the disk is full.
    pub fn frees_space(payload: &[u8]) -> bool {
        match Command::decode_with_author(payload) {
            Some((Command::DeleteLog { .. }, _)) => true,
            Some((Command::AlterTopic { settings, .. }, _)) => settings.has_retention(),
            Some((Command::AlterLog { spec, .. }, _)) => spec.settings.has_retention(),
            Some((Command::ReportCommittedState(items), _)) => {
                items.iter().any(|(_, state)| state.deleted || state.settings.has_retention())
            }
            _ => false,
        }
    }

    /// Returns the part of the command that is applied. See [`ITEMS_MAX`].
    pub(crate) fn truncated(mut self) -> Command {
        match &mut self {
            Command::ReportMembers(items) => items.truncate(ITEMS_MAX),
            Command::Plan(items) => items.truncate(ITEMS_MAX),
            Command::Expire(items) => items.truncate(ITEMS_MAX),
            Command::Assign(items) => items.truncate(ITEMS_MAX),
            Command::ConfirmMoves(items) | Command::ReportSizes(items) => items.truncate(ITEMS_MAX),
            Command::SetPreferredLeaders(items) => items.truncate(ITEMS_MAX),
            Command::CountAbsences(nodes) | Command::SetMaintenance { nodes, .. } => {
                nodes.truncate(ITEMS_MAX)
            }
            Command::ReportCommittedState(items) => items.truncate(ITEMS_MAX),
            Command::ReportStateMachines { reports, .. } => reports.truncate(ITEMS_MAX),
            Command::CreateLog { placement_nodes, .. }
            | Command::CreateTopic { placement_nodes, .. }
            | Command::AlterLog { placement_nodes, .. }
            | Command::GrowLog { placement_nodes, .. } => {
                *placement_nodes = std::mem::take(placement_nodes).into_iter().take(ITEMS_MAX).collect();
            }
            _ => {}
        }
        self
    }

    /// Returns the payload of the command's log record. [`Command::decode`] accepts every such payload. Limits are only
    /// checked by `apply`, so that the outcome can give the reason for a rejection.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("commands always serialize")
    }

    /// Decodes a command as a client sends it. Returns `None` if the bytes are not a command that this version knows.
    pub fn decode(payload: &[u8]) -> Option<Command> {
        Command::decode_with_author(payload)
            .filter(|(_, author)| *author == PrincipalId::NONE)
            .map(|(command, _)| command)
    }

    /// Appends the author, which is the client that sent the command, to an encoded command. The node that holds the
    /// client's connection does this.
    pub fn with_author(encoded: &[u8], author: PrincipalId) -> Vec<u8> {
        if author == PrincipalId::NONE {
            encoded.to_vec()
        } else {
            [encoded, &author.get().to_le_bytes()].concat()
        }
    }

    /// Decodes the payload of a record: a command and its author.
    pub fn decode_with_author(payload: &[u8]) -> Option<(Command, PrincipalId)> {
        match postcard::take_from_bytes(payload).ok()? {
            (command, []) => Some((command, PrincipalId::NONE)),
            // `with_author` never appends `PrincipalId::NONE`, so such a payload is invalid.
            (_, [0, 0, 0, 0]) => None,
            (command, author) => Some((command, PrincipalId(u32::from_le_bytes(author.try_into().ok()?)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index, Position};

    /// The example in `docs/internals/formats/core.md`.
    #[test]
    fn encoding_matches_format_documentation() {
        let position = Position::new(Index(300), Generation(2));
        let members = Members { position, voters: [1, 2, 4].map(NodeId).to_vec(), ..Members::default() };
        let report = Command::ReportMembers(vec![(PartitionId(7), members)]);
        assert_eq!(report.encode(), [0, 1, 7, 0xac, 2, 2, 3, 1, 2, 4, 0, 0]);
        assert_eq!(Command::decode(&report.encode()), Some(report));
        let drain = Command::Drain { node: NodeId(3), drained: true };
        assert_eq!((drain.encode(), drain.is_for_clients()), (vec![5, 3, 1], true));
        assert_eq!(Command::decode(&[5, 3, 1, 0]), None, "trailing bytes are rejected");
        assert_eq!(Command::decode(&[200]), None, "an unknown command of a later version");
        let report = DiskReport { usage: crate::DiskUsage::new(120, 100, 50), ..DiskReport::default() };
        let disk = Command::ReportDisk { node: NodeId(4), report };
        assert_eq!((disk.encode(), disk.is_for_clients()), (vec![19, 4, 120, 100, 50, 0, 0, 0], false));
    }
}
