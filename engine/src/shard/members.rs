//! Replicas that begin and end while the node runs, because the members of their partitions change.
//!
//! A leader sends to every member of its configuration. A node that has no such replica creates one, durably, when the
//! first of these messages comes; the message itself is dropped, and the leader sends it again. A replica ends when it
//! learns of a committed configuration without it. Its log stays for a while ([`super::kept_logs`]). Its hard state
//! stays for ever, with the entry that had added it. So this node never votes twice, and a late message does not bring
//! that replica back.

use super::Shard;
use super::lifecycle::machine_of;
use super::turn::{Replicas, split};
use crate::model::transport::{PeerBody, PeerMessage};
use crate::replica::PartitionReplica;
use crate::request::{InvalidReason, Request, RequestError, UnavailableReason};
use std::collections::BTreeMap;
use tidelog_consensus::{Configuration, Free, Message, Replica, Restored};
use tidelog_io::Io;
use tidelog_types::{NodeId, PartitionId, Position, Ticket};

/// The reason why a cluster without replication refuses changes of members.
pub(super) const SINGLE_VOTERS: &str = "the cluster was formed with [cluster] replication = 1, and its logs are kept for single voters: their members cannot change";

/// A replica that has left its partition.
#[derive(Debug)]
pub(super) struct Former {
    /// The entry that had added the replica.
    pub(super) added: Position,
    /// The replica's state, encoded as in checkpoints.
    pub(super) state: Vec<u8>,
    /// The last configuration that the replica knew, unless that is the initial one.
    pub(super) last: Option<Configuration>,
}

impl Former {
    pub(super) fn of(restored: &Restored) -> Former {
        let mut state = Vec::new();
        restored.save(&mut state);
        Former { added: restored.added(), state, last: restored.last_configuration().cloned() }
    }
}

/// The replicas that have left, by partition.
pub(super) type FormerReplicas = BTreeMap<PartitionId, Former>;

impl Replicas {
    /// Returns the replica to create for a message whose addressee this node does not have. A leader must have sent the
    /// message, and the replica must be newer than the one that is or was here.
    pub(super) fn joining(&self, message: &PeerMessage) -> Option<(PartitionId, Position)> {
        let leads = matches!(
            &message.message,
            PeerBody::Raft(Message::Free(Free::Append(_) | Free::Base { .. } | Free::Heartbeat { .. }))
        );
        let (id, added) = (message.partition, message.ends.to);
        let here = self.partitions.get(id).map(|p| p.replica());
        // A replica with entries must first learn that it was removed, so that a false message cannot destroy its log.
        if here.is_some_and(|replica| replica.last() != Position::ZERO) {
            return None;
        }
        let here = here.map(|replica| replica.member().added);
        let known =
            here.or_else(|| self.former.get(&id).map(|former| former.added)).unwrap_or(Position::ZERO);
        // Ignore a message for an earlier directory of this node, which may have confirmed entries as this replica.
        let meant = message.ends.directory == self.directory;
        (leads && meant && added > known).then_some((id, added))
    }
}

impl Shard {
    /// Ends the replicas that have left their partitions, and begins those that leaders send to.
    pub(super) fn follow_members(&mut self, io: &mut dyn Io) {
        let Some(life) = self.state.open_mut() else { return };
        life.replicas.kept_logs.release(&mut life.wal, self.clock.now);
        let left = life.outbox.take_removed();
        let mut joining = life.outbox.take_added();
        for id in left {
            self.end_replica(io, id);
        }
        joining.sort_unstable();
        joining.dedup();
        for (id, added) in joining {
            self.begin_replica(io, id, added);
        }
    }

    /// Returns the refusal of a membership request that is invalid regardless of the partition's decision.
    pub(super) fn cannot_be_members(&self, request: &Request) -> Option<RequestError> {
        let refused = |why: String| Some(RequestError::invalid(InvalidReason::NotPermitted, why));
        let (partition, voters, learners, force) = match request {
            Request::Reconfigure { .. } | Request::Admit { .. } if self.options.replication == 1 => {
                return refused(SINGLE_VOTERS.into());
            }
            Request::Reconfigure { partition, voters, learners, force, .. } => {
                (*partition, voters, learners, *force)
            }
            _ => return None,
        };
        let (now, replication) = (self.replica(partition)?.configuration(), self.options.replication);
        if voters.len() < replication.min(now.voters().len()) && !force {
            return refused(format!(
                "partition {partition} would have fewer voters than its {replication} replicas. If that is meant, add --force"
            ));
        }
        let leaves = |node: NodeId| self.node.map.as_ref().is_some_and(|map| map.leaves(node));
        if let Some(node) =
            voters.iter().chain(learners).find(|node| now.member(**node).is_none() && leaves(**node))
        {
            return refused(format!(
                "node {node} was removed from the cluster: `tidelog member add {node}` adds it again"
            ));
        }
        let mut nodes = voters.iter().chain(learners);
        let unknown = nodes.find(|node| !self.addresses.contains_key(node) || self.is_strange(**node));
        unknown.map(|node| {
            RequestError::invalid(
                InvalidReason::UnknownNode,
                format!("node {node} is not known here: `tidelog member add {node} --address ADDRESS` says where it is"),
            )
        })
    }

    /// Refuses to add a node that is not connected, because it would only hold the log back.
    pub(super) fn is_not_there(&self, replica: &Replica, request: &Request) -> Option<RequestError> {
        let Request::Reconfigure { voters, learners, .. } = request else { return None };
        let now = replica.configuration();
        let mut new = voters.iter().chain(learners).filter(|node| now.member(**node).is_none());
        let away = new.find(|node| **node != self.options.node && !self.newcomers.is_heard(**node))?;
        let why = format!("node {away} is not connected to the leader: start it");
        Some(RequestError::MembersUnchanged { current: replica.configured_at().index, again: true, why })
    }

    fn end_replica(&mut self, io: &mut dyn Io, id: PartitionId) {
        let Some((replicas, cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        else {
            return;
        };
        let Some(partition) = replicas.partitions.get(id) else { return };
        let added = partition.replica().member().added;
        if cx.wal.append_removed(id, added).is_err() {
            return cx.outbox.removed(id); // retried when there is room
        }
        let mut restored = Restored::joining(added, Ticket(0), cx.wal.promised(id));
        restored.learn_members(partition.replica());
        restored.remove();
        replicas.former.insert(id, Former::of(&restored));
        replicas.kept_logs.keep(id, added, self.clock.now.after(self.options.keep.removed_age));
        self.drop_replica(io, id);
    }

    fn begin_replica(&mut self, io: &mut dyn Io, id: PartitionId, added: Position) {
        let Some(life) = self.state.open_mut().filter(|life| life.founding.replicas(id).is_some()) else {
            return;
        };
        let promise = life.wal.promised(id);
        // If there is no room, the leader sends again.
        let Ok(ticket) = life.wal.append_joined(id, added) else { return };
        life.replicas.kept_logs.forget(id);
        tracing::info!(partition = %id, added = %added.index, "the partition has a replica on this node from now on");
        self.drop_replica(io, id);
        self.insert_replica(io, id, Restored::joining(added, ticket, promise));
    }

    fn insert_replica(&mut self, io: &mut dyn Io, id: PartitionId, restored: Restored) {
        let Some(open) = self.state.open_mut() else { return };
        let Some(voters) = open.founding.voters(id) else { return };
        let config = crate::shard::recovery::replica_config(&self.options, id, voters, io.random());
        let mut replica = Replica::new(config, restored, self.clock);
        replica.keep_earlier_pledges(self.clock.now);
        let machine = machine_of(&mut self.machines, &self.options, &open.founding, id);
        let marks = self.marks.get(&id).cloned().unwrap_or_default();
        marks.note_cluster(open.cluster);
        let mut partition = PartitionReplica::new(id, replica, machine, marks, self.options.keep, self.clock);
        for peer in self.connected.iter().filter(|peer| peer.holds(id)) {
            partition.peer_up(self.clock, peer.node);
        }
        let Replicas { former, partitions, touched, .. } = &mut open.replicas;
        former.remove(&id);
        partitions.insert(id, partition);
        touched.insert(id);
    }

    /// Drops a replica, if there is one, and answers the requests that wait for it.
    fn drop_replica(&mut self, io: &mut dyn Io, id: PartitionId) {
        let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        else {
            return;
        };
        if let Some(mut partition) = replicas.partitions.remove(id) {
            partition.abandon(
                &mut cx,
                UnavailableReason::Other,
                "the partition has no replica on this node any more",
            );
            partition.end_bond(cx.beats);
            partition.end();
            replicas.candidates.remove(&id);
            cx.outbox.repaired(id);
        }
    }
}
