//! The commands in the core's log, and their outcomes.
//!
//! The order of the variants is part of the format: new ones come last.

use crate::groups::Assignment;
use crate::map::Members;
use crate::plan::Planned;
use crate::register::Stated;
use serde::{Deserialize, Serialize};
use tidelog_types::{Incarnation, Index, NodeId, PartitionId, ResourceId};

/// Most items of a command's list that are carried out. A longer [`Command::Keep`] is refused. Of the nodes' own commands the
/// rest is left out: their senders look at the state, and send again what is missing.
pub const ITEMS_MAX: usize = 1024;

/// A command to the core.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Leaders of partitions say who the members are. Only nodes send it.
    Report(Vec<(PartitionId, Members)>),
    /// The core's leader has decided these changes. Only the core's leader sends it.
    Plan(Vec<Planned>),
    /// A node that leaves holds nothing any more, and is no member of the core. Only the core's leader sends it.
    Left(NodeId),
    /// A node that was admitted is a member of the core. Only the core's leader sends it.
    Joined(NodeId),
    /// Nodes have made these statements about themselves. Only the core's leader sends it.
    Record(Vec<Stated>),
    /// A node is to hold and lead nothing, or may hold and lead again.
    Drain {
        /// The node.
        node: NodeId,
        /// Whether it is to hold nothing.
        drained: bool,
    },
    /// A node is to leave the cluster as soon as it holds nothing.
    Remove {
        /// The node.
        node: NodeId,
        /// It gives up replicas that no other node can take, too. The last replica of a partition always stays.
        force: bool,
    },
    /// The move of a partition is to be taken back.
    Cancel(PartitionId),
    /// Partitions move only off drained nodes, or also get missing replicas, and level the loads.
    Freeze(bool),
    /// A replica is to be on another node.
    Move {
        /// The partition.
        partition: PartitionId,
        /// The node that has the replica.
        from: NodeId,
        /// The node that is to have it.
        to: NodeId,
    },
    /// Sets a key of the key space.
    Put {
        /// The key.
        key: Vec<u8>,
        /// Its value.
        value: Vec<u8>,
        /// The version that the key must have now; 0: it must not be there.
        expected: Option<u64>,
        /// The lease with which the key goes; 0: none.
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
        /// The time of the lease, in milliseconds.
        time_ms: u32,
    },
    /// A program takes part in the tasks of a group.
    Join {
        /// The name of the group.
        group: String,
        /// How many tasks it has, for a new one; 0: there must be such a group.
        tasks: u32,
        /// The name of the program.
        holder: String,
        /// The time of its lease, in milliseconds.
        time_ms: u32,
    },
    /// Programs that hold these leases are there.
    Keep(Vec<u64>),
    /// A program does not need this lease any more.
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
    /// The time of these leases is over, if they were kept so often. Only the core's leader sends it.
    Expire(Vec<(u64, u64)>),
    /// The core's leader has decided who gets tasks. Only the core's leader sends it.
    Assign(Vec<Assignment>),
    /// A node says whether its disk is full. Only nodes send it.
    ReportDisk {
        /// The node.
        node: NodeId,
        /// Whether its disk is full.
        full: bool,
    },
    /// A second or more has passed since the last such command. Only the core's leader sends it, while there are leases.
    Tick,
    /// A node is to be a member of the cluster, in place of any data directory that it had. Only the core's leader sends it.
    Admit {
        /// The node, its data directory and its statement.
        stated: Stated,
        /// The directory that the sender's register has for the node. If it has another one by now, nothing changes.
        replaces: Option<Incarnation>,
    },
    /// Leaders of partitions ask for consent to the last steps of the orders with these numbers. Only nodes send it.
    Confirm(Vec<(PartitionId, u64)>),
    /// The state machine has failed at this entry. It is to go on here, without that entry and those in between.
    Skip(Index),
}

impl Command {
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
                    | Command::Tick
            )
    }

    /// Whether any node may send it to the core's leader.
    pub fn is_report(&self) -> bool {
        matches!(self, Command::Report(_) | Command::ReportDisk { .. } | Command::Confirm(_))
    }

    /// The entry that a payload skips, if it is a [`Command::Skip`].
    pub fn skipped_by(payload: &[u8]) -> Option<Index> {
        // Its two numbers take 20 bytes at most, so longer commands need not be decoded.
        match Command::decode(Some(payload).filter(|payload| payload.len() <= 20)?) {
            Some(Command::Skip(index)) => Some(index),
            _ => None,
        }
    }

    /// The part of the command that is carried out: see [`ITEMS_MAX`].
    pub(crate) fn bounded(mut self) -> Command {
        match &mut self {
            Command::Report(items) => items.truncate(ITEMS_MAX),
            Command::Plan(items) => items.truncate(ITEMS_MAX),
            Command::Expire(items) => items.truncate(ITEMS_MAX),
            Command::Assign(items) => items.truncate(ITEMS_MAX),
            Command::Confirm(items) => items.truncate(ITEMS_MAX),
            _ => {}
        }
        self
    }

    /// Its bytes: the payload of its record. [`Command::decode`] takes all of them. Limits are for `apply`, which answers with
    /// the reason.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_allocvec(self).expect("commands are made of numbers, texts and lists")
    }

    /// From the payload of a record; none if the bytes are no command that this program knows.
    pub fn decode(payload: &[u8]) -> Option<Command> {
        postcard::take_from_bytes(payload)
            .ok()
            .filter(|(_, rest)| rest.is_empty())
            .map(|(command, _)| command)
    }
}

/// What came of a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// It was carried out.
    Done {
        /// The version of the map afterwards; for a change of the key space, its own version.
        version: u64,
    },
    /// Nothing has changed: why, for people.
    Refused(String),
    /// Nothing has changed: the key has another version than was expected.
    Conflict {
        /// Its version; 0: it is not there.
        version: u64,
    },
    /// A program has a lease.
    Granted {
        /// The lease. This number is its token, too.
        lease: u64,
        /// The number of the resource in fences. That of a group is not used: each of its tasks has one.
        resource: ResourceId,
    },
    /// Nothing has changed: another program holds the resource.
    Held {
        /// Its name.
        holder: String,
    },
    /// Leases were kept, except for these, which had ended.
    Lost(Vec<u64>),
    /// Nothing has changed, and the same command may be carried out a moment later: why not yet, for people.
    NotYet(String),
}

impl Outcome {
    /// Appends its bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(postcard::to_allocvec(self).expect("outcomes are made of numbers and texts"));
    }

    /// From the result of an append; none if the bytes are no outcome.
    pub fn decode(result: &[u8]) -> Option<Outcome> {
        postcard::from_bytes(result).ok()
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
        let disk = Command::ReportDisk { node: NodeId(4), full: true };
        assert_eq!((disk.encode(), disk.is_for_clients()), (vec![19, 4, 1], false));
    }
}
