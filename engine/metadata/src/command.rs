//! The commands in the core's log, and their outcomes.
//!
//! The order of the variants is part of the format: new ones come last.

use crate::access::AccountChange;
use crate::catalog::{FirstCursors, Goal, LogRefusal, LogSpec, OrphanPartition, Properties};
use crate::disks::DiskReport;
use crate::groups::Assignment;
use crate::machines::MachineReport;
use crate::map::{Members, PartitionMap};
use crate::plan::{PlacementNode, PlannedChange};
use crate::query::LogView;
use crate::register::DirectoryStatement;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidelog_types::{Incarnation, Index, LogId, NodeId, PartitionId, PrincipalId, ResourceId};

/// The most items of a command's list that are applied. A longer [`Command::Keep`] is refused. The nodes' own commands
/// are cut short instead: their senders check the state and resend what is missing.
pub const ITEMS_MAX: usize = 1024;

/// A command to the core.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Reports the members of partitions, as their leaders know them. Only nodes send it.
    Report(Vec<(PartitionId, Members)>),
    /// Stores planned membership changes. Only the core's leader sends it.
    Plan(Vec<PlannedChange>),
    /// Records that a leaving node holds no replicas and has left the core. Only the core's leader sends it.
    Left(NodeId),
    /// Records that an admitted node has become a member of the core. Only the core's leader sends it.
    Joined(NodeId),
    /// Records the nodes' statements about themselves. Only the core's leader sends it.
    Record(Vec<DirectoryStatement>),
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
        /// Whether to also drop replicas that no other node can take. The last replica of a partition always stays.
        force: bool,
    },
    /// Cancels the move of a partition.
    Cancel(PartitionId),
    /// Freezes or unfreezes the map. While it is frozen, partitions move only off drained nodes; missing replicas are
    /// not added and loads are not balanced.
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
    /// Sets a key of the key space.
    Put {
        /// The key.
        key: Vec<u8>,
        /// Its value.
        value: Vec<u8>,
        /// The version that the key must have now. 0 means that the key must not exist.
        expected: Option<u64>,
        /// The lease to attach the key to, or 0 for none.
        lease: u64,
    },
    /// Deletes a key of the key space.
    Delete {
        /// The key.
        key: Vec<u8>,
        /// The version that the key must have now.
        expected: Option<u64>,
    },
    /// Gives a resource to a program, if nobody else holds it.
    Grant {
        /// The name of the resource.
        resource: String,
        /// The name of the program.
        holder: String,
        /// The duration of the lease, in milliseconds.
        time_ms: u32,
    },
    /// Adds a program to a group of tasks.
    Join {
        /// The name of the group.
        group: String,
        /// The number of tasks, if the group is new. With 0, the group must already exist.
        tasks: u32,
        /// The name of the program.
        holder: String,
        /// The duration of the program's lease, in milliseconds.
        time_ms: u32,
    },
    /// Renews these leases.
    Keep(Vec<u64>),
    /// Ends a lease at its holder's request.
    Revoke(u64),
    /// A program gives a task back.
    GiveBack {
        /// The name of the group.
        group: String,
        /// The task.
        task: u32,
        /// The token with which it was held.
        token: u64,
    },
    /// Ends timed-out leases, unless their renewal count differs from the given one. Only the core's leader sends it.
    Expire(Vec<(u64, u64)>),
    /// Assigns tasks to members of groups. Only the core's leader sends it.
    Assign(Vec<Assignment>),
    /// A node says how full its disk is. Only nodes send it.
    ReportDisk {
        /// The node.
        node: NodeId,
        /// Its report.
        report: DiskReport,
    },
    /// A second or more has passed since the last such command. Only the core's leader sends it, while there are leases.
    Tick,
    /// Admits a node to the cluster, replacing any data directory that it had. Only the core's leader sends it.
    Admit {
        /// The node, its data directory and its statement.
        stated: DirectoryStatement,
        /// The directory that the sender's register has for the node. If it has another one by now, nothing changes.
        replaces: Option<Incarnation>,
    },
    /// Confirms the last steps of the orders with these numbers, at the request of the partitions' leaders. Only nodes
    /// send it.
    Confirm(Vec<(PartitionId, u64)>),
    /// Skips the entry at which the state machine failed, and all entries from there up to this one.
    Skip(Index),
    /// Creates a log. See [`Command::create_log`].
    CreateLog {
        /// The log's id.
        log: LogId,
        /// Its name.
        name: String,
        /// Its shape.
        spec: LogSpec,
        /// The nodes of the cluster. The core's leader fills them in.
        sites: BTreeMap<NodeId, PlacementNode>,
    },
    /// Alters a log. See [`Command::alter_log`].
    AlterLog {
        /// The log.
        log: LogId,
        /// The version that the log must have, unless it has the new shape already.
        expected: Option<u64>,
        /// Its new shape.
        spec: LogSpec,
        /// The nodes of the cluster. The core's leader fills them in.
        sites: BTreeMap<NodeId, PlacementNode>,
    },
    /// Deletes a log. It is gone when each of its partitions has committed a `Delete` entry.
    DeleteLog {
        /// The log.
        log: LogId,
        /// Whether to forget the partitions at once, for a log that has lost its quorum. Replicas that are cut off from
        /// the core may then still acknowledge appends.
        force: bool,
    },
    /// Reports the settings or the deletion that partitions have committed. Only nodes send it.
    Attained(Vec<(PartitionId, Goal)>),
    /// Changes the rights or the quotas of a client.
    Account {
        /// The name in its certificate.
        name: String,
        /// The change.
        change: AccountChange,
    },
    /// Like [`Command::AlterLog`], for an alteration that adds partitions.
    GrowLog {
        /// The log.
        log: LogId,
        /// The version that the log must have, unless it has the new shape already.
        expected: Option<u64>,
        /// Its new shape.
        spec: LogSpec,
        /// The nodes of the cluster. The core's leader fills them in.
        sites: BTreeMap<NodeId, PlacementNode>,
        /// The cursors with which the added partitions begin.
        cursors: FirstCursors,
    },
    /// Creates the log `default`. Only the first such command counts. Only the core's leader sends it.
    Bootstrap {
        /// The log's id.
        log: LogId,
        /// Its shape, from the sender's configuration.
        spec: LogSpec,
        /// The nodes of the cluster.
        nodes: Vec<NodeId>,
    },
    /// Makes orphans the partitions of a new log, or the next partitions of the log that has the name.
    NameOrphans {
        /// The id of the log, if it is new.
        log: LogId,
        /// Its name.
        name: String,
        /// The number that the first orphan gets in the log.
        first: u32,
        /// At most [`ITEMS_MAX`] orphans, in the order of their ids.
        orphans: Vec<OrphanPartition>,
    },
    /// Bars further partitions of a log. The sender then seals those that the outcome names.
    SealLog {
        /// The log.
        log: LogId,
    },
    /// Gives the ids of partitions a random start in a new era. Only the core's leader sends it.
    Draw(u64),
    /// A node says for which partitions it runs a state machine. Only nodes send it.
    ReportMachines {
        /// The node.
        node: NodeId,
        /// Its statements.
        reports: Vec<(PartitionId, MachineReport)>,
    },
    /// Ends the protection of a partition's state, until a replica reports a state machine again.
    ForgetState(PartitionId),
    /// Reports the bytes of partitions, as their leaders know them. Only nodes send it.
    ReportSizes(Vec<(PartitionId, u64)>),
    /// Sets the preferred leaders of partitions. Only the core's leader sends it.
    Prefer(Vec<(PartitionId, NodeId)>),
    /// A fifteenth of `heal-after` has passed, in which these nodes were away. Only the core's leader sends it.
    Absent(Vec<NodeId>),
    /// Cancels an order, because the state machine of its new replica has stopped. The node gets no further states for an
    /// hour. Only nodes send it.
    Refuse {
        /// The partition.
        partition: PartitionId,
        /// The number of its order.
        order: u64,
        /// The node of the new replica.
        node: NodeId,
    },
    /// Announces that nodes will be away, so that they are not healed.
    Maintain {
        /// The nodes.
        nodes: Vec<NodeId>,
        /// The duration in milliseconds. 0 ends a maintenance.
        time_ms: u64,
    },
    /// Changes the [settings of the cluster](crate::ClusterSettings). `None` keeps a setting.
    Set {
        /// The time after which an absent node is healed, in milliseconds, or 0 for never.
        heal_after_ms: Option<u64>,
        /// The usage above which replicas leave a disk, in percent.
        disk_high_percent: Option<u8>,
    },
    /// Notes that a complete backup has ended.
    BackedUp {
        /// The time at which it began, in ms since 1970.
        began_ms: u64,
    },
    /// Sets a key of a backup, unless it exists.
    RestoreKey {
        /// The key.
        key: Vec<u8>,
        /// Its value.
        value: Vec<u8>,
        /// The client whose quota it counts for.
        owner: PrincipalId,
    },
    /// Gives a restored log its owner.
    RestoreOwner {
        /// The log.
        log: LogId,
        /// The client whose quota it counts for.
        owner: PrincipalId,
    },
    /// [`Command::CreateLog`] with properties.
    CreateTopic {
        /// The log's id.
        log: LogId,
        /// Its name.
        name: String,
        /// Its shape.
        spec: LogSpec,
        /// The nodes of the cluster. The core's leader fills them in.
        sites: BTreeMap<NodeId, PlacementNode>,
        /// Its properties.
        properties: Properties,
    },
    /// Replaces the settings and the properties of a log in one step.
    AlterTopic {
        /// The log.
        log: LogId,
        /// The version that the log must have, unless it has both already.
        expected: u64,
        /// Its new settings.
        settings: tidelog_types::LogSettings,
        /// Its new properties.
        properties: Properties,
    },
}

impl Command {
    /// Returns the command that creates a log. The caller draws the id at random, and keeps it when it repeats the
    /// command: the id tells a repetition from another caller's creation of the same name.
    pub fn create_log(log: LogId, name: &str, spec: LogSpec) -> Command {
        Command::CreateLog { log, name: name.into(), spec, sites: BTreeMap::new() }
    }

    /// Returns the command that gives a log other settings, more partitions or another number of replicas.
    pub fn alter_log(log: LogId, expected: Option<u64>, spec: LogSpec) -> Command {
        Command::AlterLog { log, expected, spec, sites: BTreeMap::new() }
    }

    /// The nodes of the cluster, if this command may place partitions.
    pub fn sites_mut(&mut self) -> Option<&mut BTreeMap<NodeId, PlacementNode>> {
        match self {
            Command::CreateLog { sites, .. }
            | Command::CreateTopic { sites, .. }
            | Command::AlterLog { sites, .. }
            | Command::GrowLog { sites, .. } => Some(sites),
            _ => None,
        }
    }

    /// Whether clients may send it. The others are the nodes' own.
    pub fn is_for_clients(&self) -> bool {
        !self.is_report()
            && !matches!(
                self,
                Command::Plan(_)
                    | Command::Left(_)
                    | Command::Joined(_)
                    | Command::Admit { .. }
                    | Command::Record(_)
                    | Command::Expire(_)
                    | Command::Assign(_)
                    | Command::Draw(_)
                    | Command::Tick
                    | Command::Prefer(_)
                    | Command::Absent(_)
                    | Command::Bootstrap { .. }
            )
    }

    /// Whether a client may send it again after an unknown outcome. Such a command names the lease, the entry or the
    /// version that it concerns, or only takes what is free. A second copy of any other could undo a later change.
    pub fn is_repeatable(&self) -> bool {
        matches!(
            self,
            Command::Grant { .. }
                | Command::Join { .. }
                | Command::Keep(_)
                | Command::Revoke(_)
                | Command::GiveBack { .. }
                | Command::Skip(_)
                | Command::CreateLog { .. }
                | Command::CreateTopic { .. }
                | Command::AlterTopic { .. }
                | Command::AlterLog { expected: Some(_), .. }
                | Command::GrowLog { expected: Some(_), .. }
                | Command::SealLog { .. }
                | Command::BackedUp { .. }
                | Command::RestoreKey { .. }
                | Command::RestoreOwner { .. }
                | Command::DeleteLog { .. }
        )
    }

    /// Whether any node may send it to the core's leader.
    pub fn is_report(&self) -> bool {
        matches!(
            self,
            Command::Report(_)
                | Command::ReportDisk { .. }
                | Command::Confirm(_)
                | Command::Attained(_)
                | Command::ReportMachines { .. }
                | Command::ReportSizes(_)
                | Command::Refuse { .. }
        )
    }

    /// Returns the part of a report that the node `from` may make: about itself, and about partitions that it can lead.
    /// The map may be older than the sender's leadership, so a report of members counts if these include the sender.
    pub fn reported_by(mut self, from: NodeId, map: &PartitionMap) -> Option<Command> {
        let has_replica = |partition: PartitionId| {
            map.held(partition).is_some_and(|held| held.members.has(from))
                || map.order(partition).is_some_and(|order| order.names(from))
        };
        fn retain_any<T>(items: &mut Vec<T>, keeps: impl Fn(&T) -> bool) -> bool {
            items.retain(keeps);
            !items.is_empty()
        }
        let counts = match &mut self {
            Command::ReportDisk { node, .. } | Command::ReportMachines { node, .. } => *node == from,
            Command::Report(items) => {
                retain_any(items, |(id, members)| members.voters.contains(&from) || has_replica(*id))
            }
            Command::Confirm(items) => retain_any(items, |(id, _)| has_replica(*id)),
            Command::Attained(items) => retain_any(items, |(id, _)| has_replica(*id)),
            Command::ReportSizes(items) => retain_any(items, |(id, _)| has_replica(*id)),
            Command::Refuse { partition, .. } => has_replica(*partition),
            _ => false,
        };
        counts.then_some(self)
    }

    /// Returns the entry that a payload skips, if it is a [`Command::Skip`].
    pub fn skipped_by(payload: &[u8]) -> Option<Index> {
        // A skip's two numbers take at most 20 bytes, so longer commands need not be decoded.
        match Command::decode(Some(payload).filter(|payload| payload.len() <= 20)?) {
            Some(Command::Skip(index)) => Some(index),
            _ => None,
        }
    }

    /// Whether a payload is a step in deleting a log, or in setting its retention. A full disk takes such commands.
    pub fn frees_space(payload: &[u8]) -> bool {
        match Command::decode_authored(payload) {
            Some((Command::DeleteLog { .. }, _)) => true,
            Some((Command::AlterTopic { settings, .. }, _)) => settings.has_retention(),
            Some((Command::AlterLog { spec, .. }, _)) => spec.settings.has_retention(),
            Some((Command::Attained(items), _)) => {
                items.iter().any(|(_, goal)| goal.deleted || goal.settings.has_retention())
            }
            _ => false,
        }
    }

    /// Returns the part of the command that is applied. See [`ITEMS_MAX`].
    pub(crate) fn bounded(mut self) -> Command {
        match &mut self {
            Command::Report(items) => items.truncate(ITEMS_MAX),
            Command::Plan(items) => items.truncate(ITEMS_MAX),
            Command::Expire(items) => items.truncate(ITEMS_MAX),
            Command::Assign(items) => items.truncate(ITEMS_MAX),
            Command::Confirm(items) | Command::ReportSizes(items) => items.truncate(ITEMS_MAX),
            Command::Prefer(items) => items.truncate(ITEMS_MAX),
            Command::Absent(nodes) | Command::Maintain { nodes, .. } => nodes.truncate(ITEMS_MAX),
            Command::Attained(items) => items.truncate(ITEMS_MAX),
            Command::ReportMachines { reports, .. } => reports.truncate(ITEMS_MAX),
            Command::CreateLog { sites, .. }
            | Command::CreateTopic { sites, .. }
            | Command::AlterLog { sites, .. }
            | Command::GrowLog { sites, .. } => {
                *sites = std::mem::take(sites).into_iter().take(ITEMS_MAX).collect();
            }
            _ => {}
        }
        self
    }

    /// Returns the payload of the command's record. [`Command::decode`] accepts every such payload. Limits are checked
    /// by `apply`, which answers with the reason.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_allocvec(self).expect("commands are made of numbers, texts and lists")
    }

    /// Decodes a command as a client sends it. Returns `None` if the bytes are not a command that this version knows.
    pub fn decode(payload: &[u8]) -> Option<Command> {
        Command::decode_authored(payload)
            .filter(|(_, by)| *by == PrincipalId::NONE)
            .map(|(command, _)| command)
    }

    /// Appends the author to an encoded command. The node that has the client's connection does this.
    pub fn with_author(encoded: &[u8], by: PrincipalId) -> Vec<u8> {
        if by == PrincipalId::NONE { encoded.to_vec() } else { [encoded, &by.get().to_le_bytes()].concat() }
    }

    /// Decodes the payload of a record: a command and its author.
    pub fn decode_authored(payload: &[u8]) -> Option<(Command, PrincipalId)> {
        match postcard::take_from_bytes(payload).ok()? {
            (command, []) => Some((command, PrincipalId::NONE)),
            (_, [0, 0, 0, 0]) => None,
            (command, by) => Some((command, PrincipalId(u32::from_le_bytes(by.try_into().ok()?)))),
        }
    }
}

/// The result of a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// The command was applied.
    Done {
        /// The version of the map afterwards; for a change of the key space, its own version.
        version: u64,
    },
    /// Nothing has changed. The text gives the reason for people.
    Refused(String),
    /// Nothing has changed: the key has another version than was expected.
    Conflict {
        /// The key's version, or 0 if it does not exist.
        version: u64,
    },
    /// A program has a lease.
    Granted {
        /// The lease's id, which is also its token.
        lease: u64,
        /// The resource's number in fences. A group's number is not used, because each of its tasks has its own.
        resource: ResourceId,
    },
    /// Nothing has changed: another program holds the resource.
    Held {
        /// Its name.
        holder: String,
    },
    /// The leases were renewed, except for these, which had ended.
    Lost(Vec<u64>),
    /// Nothing has changed, but the same command may succeed a moment later. The text gives the reason for people.
    NotYet(String),
    /// A log was created or altered, or its deletion has begun. It is gone if none of its partitions is pending then.
    Log(LogView),
    /// Nothing has changed: the command for a log was refused.
    LogRefused(LogRefusal),
    /// Nothing has changed: the command exceeds a quota of its author, or uses what belongs to another principal. The
    /// client gets this as an error.
    Denied(String),
}

impl Outcome {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let logs = if let Outcome::Log(log) = self { std::slice::from_ref(log) } else { &[] };
        out.extend(crate::query::encode_with_tail(self, logs));
    }

    /// Decodes the result of an append. Returns `None` if the bytes are not an outcome.
    pub fn decode(result: &[u8]) -> Option<Outcome> {
        let (mut outcome, tail) = postcard::take_from_bytes(result).ok()?;
        if let Outcome::Log(log) = &mut outcome {
            crate::query::take_tail(tail, std::slice::from_mut(log));
        }
        Some(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index, Position};

    /// The example in `docs/formats/core.md`.
    #[test]
    fn a_report_has_these_bytes() {
        let at = Position::new(Index(300), Generation(2));
        let members = Members { at, voters: [1, 2, 4].map(NodeId).to_vec(), ..Members::default() };
        let report = Command::Report(vec![(PartitionId(7), members)]);
        assert_eq!(report.encode(), [0, 1, 7, 0xac, 2, 2, 3, 1, 2, 4, 0, 0]);
        assert_eq!(Command::decode(&report.encode()), Some(report));
        let drain = Command::Drain { node: NodeId(3), drained: true };
        assert_eq!((drain.encode(), drain.is_for_clients()), (vec![5, 3, 1], true));
        assert_eq!(Command::decode(&[5, 3, 1, 0]), None, "nothing may follow");
        assert_eq!(Command::decode(&[200]), None, "a later program's command");
        let report = DiskReport { usage: crate::DiskUsage::new(120, 100, 50), ..DiskReport::default() };
        let disk = Command::ReportDisk { node: NodeId(4), report };
        assert_eq!((disk.encode(), disk.is_for_clients()), (vec![19, 4, 120, 100, 50, 0, 0, 0], false));
    }
}
