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
use crate::request::UnavailableReason;
use std::collections::BTreeMap;
use tidelog_consensus::{Configuration, Free, Message, Replica, Restored};
use tidelog_io::Io;
use tidelog_types::{PartitionId, Position, Ticket};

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
