//! The shard's own dealings with other nodes: redirects of clients, peers that violate the protocol, and the exclusion
//! of this node.

use super::turn::OpenWal;
use super::{DISK_FULL, Shard};
use crate::model::address_book::AddressBook;
use crate::model::transport::{Expelled, PeerShard};
use crate::model::view::News;
use crate::replica::PartitionReplica;
use crate::request::{Request, RequestError};
use std::collections::BTreeSet;
use std::sync::Arc;
use tidelog_consensus::Configuration;
use tidelog_io::Io;
use tidelog_types::{NodeId, PartitionId};

/// Whether there is a channel to the shard of a node that holds the partition.
pub(super) fn reaches(connected: &BTreeSet<PeerShard>, node: NodeId, partition: PartitionId) -> bool {
    connected.iter().any(|peer| peer.node == node && peer.holds(partition))
}

impl Shard {
    /// Returns the redirect for a partition that has no replica here. It names only a connected node, because any other
    /// may be down for good, and no election here would ever correct the hint.
    ///
    /// A node whose replica has left names the voters of that time, and one that never had a replica names the initial
    /// voters. So each node names one that was a member later than itself, and a client is not sent in a circle.
    pub(super) fn elsewhere(&self, life: &OpenWal, partition: PartitionId) -> RequestError {
        if life.founding.replicas(partition).is_none() {
            return RequestError::NoSuchPartition(partition);
        }
        let hint = self.holder(life, partition);
        let address = hint.and_then(|node| self.addresses.of(node, partition)).map(|at| at.to_string());
        RequestError::NotLeader { hint, address }
    }

    /// A connected node that has a replica of a partition which has none here.
    pub(super) fn holder(&self, life: &OpenWal, partition: PartitionId) -> Option<NodeId> {
        let formed = life.founding.replicas(partition)?;
        let former = life.replicas.former.get(&partition).and_then(|former| former.last.as_ref());
        // The map has the partition's later moves.
        let held = self.node.map.as_ref().and_then(|map| map.held(partition)).filter(|held| held.reported);
        let mapped = held.map(|held| &held.members.voters[..]).filter(|on| !on.contains(&self.options.node));
        let replicas = mapped.unwrap_or_else(|| former.map_or(formed, Configuration::voters));
        replicas.iter().find(|node| reaches(&self.connected, **node, partition)).copied()
    }

    /// The reply to writers while the disk is full. A follower names its leader as usual: that node may have
    /// space, and a client that is told to wait asks here again.
    pub(super) fn refused_for_space(&self, request: &Request, leader: Option<NodeId>) -> RequestError {
        match leader {
            Some(leader) if leader != self.options.node && !matches!(request, Request::Snapshot { .. }) => {
                let at = request.partition().and_then(|partition| self.addresses.of(leader, partition));
                let address = at.map(|at| at.to_string());
                RequestError::NotLeader { hint: Some(leader), address }
            }
            _ => DISK_FULL,
        }
    }

    /// The nodes of the cluster as this shard knows them: for checkers.
    pub fn addresses(&self) -> &AddressBook {
        &self.addresses
    }

    /// Applies the node's address book, if it has changed.
    pub(crate) fn meet(&mut self, io: &mut dyn Io) {
        if Arc::ptr_eq(&self.addresses, &self.node.book) {
            return;
        }
        self.admission.follow_book(&self.addresses, &self.node.book);
        self.addresses = Arc::clone(&self.node.book);
        self.transport.follow(io, &self.addresses);
    }

    /// Begins to write the file `addresses`.
    pub(crate) fn store_book(&mut self, io: &mut dyn Io, file: Vec<u8>) {
        self.address_file.store(io, file);
    }

    /// Handles a peer's report that this node's data directory must be excluded.
    pub(super) fn note_expelled(&mut self, by: NodeId, verdict: Expelled) {
        let exclusion = match verdict {
            Expelled::Replaced => {
                let others = self.addresses.iter().filter(|(node, _)| *node != self.options.node).count();
                self.directories.judge_replaced(by, others)
            }
            Expelled::Older => self.wal().and_then(|wal| self.directories.judge_older(by, wal.epoch())),
        };
        exclusion.into_iter().for_each(|why| self.bar(why));
    }

    /// Acts on the protocol violations and the exclusion that this turn's messages have revealed.
    pub(super) fn heed_trouble(&mut self, io: &mut dyn Io, news: &mut Vec<News>) {
        news.extend(self.level_raise.take_accepted().map(News::Raise));
        let Some(life) = self.state.open_mut() else { return };
        let accused = life.outbox.take_accusations();
        let barred = life.outbox.take_exclusion();
        for (peer, partition, why) in accused {
            self.transport.accuse(io, peer, partition, why);
        }
        let (Some(barred), Some(life)) = (barred, self.state.open_mut()) else { return };
        // Close the channels before anything else is sent, which drops what this turn has queued. The node makes the
        // exclusion durable.
        self.transport.barred(io);
        life.replicas.partitions.iter_mut().for_each(PartitionReplica::bar);
        life.replicas.touch_all();
        news.push(News::Barred(barred));
    }
}
