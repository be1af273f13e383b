//! [`Rejections`] decides why a request cannot be passed to a replica, and which node the sender should try instead.

use crate::mailbox::reply_to::ReplyTo;
use crate::model::address_book::AddressBook;
use crate::model::transport::PeerShard;
use crate::model::view::NodeView;
use crate::replica::{PartitionReplica, deletion_bytes};
use crate::request::{
    Admin, ConsistencyLevel, InvalidReason, Operation, Read, Request, RequestError, UnavailableReason, Write,
};
use crate::shard::DISK_FULL;
use crate::shard::open_wal::OpenWal;
use crate::shard::replicas::write_queue::HoldReason;
use crate::shard::wal_state::OfflineWal;
use std::collections::BTreeSet;
use tidelog_metadata::{Command, PartitionLifecycle};
use tidelog_types::{NodeId, PartitionId};

/// The shard state that determines whether a request is rejected.
pub(in crate::shard) struct Rejections<'a> {
    pub(in crate::shard) local_node: NodeId,
    pub(in crate::shard) node: &'a NodeView,
    pub(in crate::shard) addresses: &'a AddressBook,
    pub(in crate::shard) connected: &'a BTreeSet<PeerShard>,
    /// Whether a graceful shutdown has reached the stage at which it rejects requests.
    pub(in crate::shard) is_stopping: bool,
}

impl Rejections<'_> {
    /// Returns the reason why the replica of a partition cannot accept a request now, if there is one.
    #[inline]
    pub(in crate::shard) fn check(
        &self,
        open: &OpenWal,
        partition: PartitionId,
        request: &Request,
    ) -> Option<RequestError> {
        if self.is_stopping {
            return Some(self.stopping_error(open, partition, request));
        }
        let Some(local_replica) = open.replicas.running.get(partition) else {
            return Some(match request {
                _ if open.is_deleted(partition) => RequestError::LogDeleted,
                Request::Read(Read::Records {
                    consistency: ConsistencyLevel::Local | ConsistencyLevel::Stale(_),
                    ..
                })
                | Request::Admin(Admin::Snapshot { .. }) => RequestError::NoSuchPartition(partition),
                _ => self.redirect_for(open, partition),
            });
        };
        // A full disk still allows reads, operations such as a trim, the deletion of a log, and the requests that move
        // a partition off this node.
        if open.replicas.writes.is_disk_full()
            && matches!(
                request,
                Request::Write(Write::Append { .. } | Write::OpenSession { .. })
                    | Request::Admin(Admin::Snapshot { .. })
                    | Request::Write(Write::Import { .. })
            )
            && deletion_bytes(request).is_none()
        {
            return Some(self.disk_full_error(request, local_replica.replica().leader()));
        }
        None
    }

    /// Whether a request must wait for its newly created partition, instead of being served or rejected.
    pub(super) fn must_await_partition(&self, open: &OpenWal, partition: PartitionId) -> bool {
        // A client cannot know of a partition before the leader of the consistent core does. If this shard is that
        // leader and does not know the partition, waiting for the partition is therefore pointless.
        let core = open.core().filter(|core| core.replica().is_leader()).and_then(|core| core.core());
        let is_unknown = core.is_some_and(|core| {
            core.map().is_bootstrapped() && core.map().lifecycle(partition) == PartitionLifecycle::Unknown
        });
        open.replicas.writes.is_held(partition, HoldReason::NoLeader)
            || open.awaits_partition(partition) && !is_unknown && !self.is_stopping
    }

    /// Returns the redirect for a partition that has no replica on this shard. The hint is always a connected node,
    /// because any other node may be down permanently, and no election on this node would ever correct the hint.
    ///
    /// A node whose replica was removed points to the voters at the time of the removal, and a node that never had a
    /// replica points to the initial voters. Each node thus points to a node that was a member later than itself, so
    /// redirects cannot loop.
    fn redirect_for(&self, open: &OpenWal, partition: PartitionId) -> RequestError {
        let is_known = partition == PartitionId::CORE
            || open.replicas.absent.origin(partition).is_some()
            || self.node.map.as_ref().is_some_and(|map| map.entry(partition).is_some());
        if !is_known {
            return RequestError::NoSuchPartition(partition);
        }
        let hint = self.connected_replica_node(open, partition);
        let address = hint
            .and_then(|node| self.addresses.partition_address(node, partition))
            .map(|addr| addr.to_string());
        RequestError::NotLeader { hint, address }
    }

    /// Returns a connected node that has a replica of a partition for which this shard has none.
    pub(in crate::shard) fn connected_replica_node(
        &self,
        open: &OpenWal,
        partition: PartitionId,
    ) -> Option<NodeId> {
        let is_connected = |node: &NodeId| {
            self.connected.iter().any(|peer| peer.node == *node && peer.owns_partition(partition))
        };
        let former_configuration =
            open.replicas.absent.former(partition).and_then(|former| former.last_configuration.as_ref());
        // Prefer the voters in the partition map, because the map reflects later moves of the partition. They are
        // current only if the partition's leader has reported them, and they are stale if they still include this node.
        let entry = self.node.map.as_ref().and_then(|map| map.entry(partition));
        let map_voters = entry.filter(|entry| entry.reported).map(|entry| &entry.members.voters[..]);
        let map_voters = map_voters.filter(|voters| !voters.contains(&self.local_node));
        let voters = map_voters
            .or(former_configuration.map(|configuration| configuration.voters()))
            .or(open.initial_placement.replicas(partition));
        match (voters, entry) {
            (Some(voters), _) => voters.iter().copied().find(is_connected),
            (None, Some(entry)) => entry.initial_replicas.iter().map(|(node, _)| *node).find(is_connected),
            (None, None) => open.replicas.absent.origin(partition)?.nodes().find(is_connected),
        }
    }

    /// The error for writers while the disk is full. A follower redirects to its leader as usual, because the leader
    /// may have space, whereas a client that is told to back off would retry on this node.
    fn disk_full_error(&self, request: &Request, leader: Option<NodeId>) -> RequestError {
        match leader {
            Some(leader)
                if leader != self.local_node
                    && !matches!(request, Request::Admin(Admin::Snapshot { .. })) =>
            {
                let leader_address = request
                    .partition()
                    .and_then(|partition| self.addresses.partition_address(leader, partition));
                let address = leader_address.map(|leader_address| leader_address.to_string());
                RequestError::NotLeader { hint: Some(leader), address }
            }
            _ => DISK_FULL,
        }
    }

    /// The error for a request while the node is stopping. Requests that need the leader are redirected to the new
    /// leader.
    fn stopping_error(&self, open: &OpenWal, partition: PartitionId, request: &Request) -> RequestError {
        let replica = open.replicas.running.get(partition);
        let leader = replica
            .and_then(|local_replica| local_replica.replica().leader())
            .filter(|node| *node != self.local_node);
        match request {
            Request::Read(Read::Records {
                consistency: ConsistencyLevel::Local | ConsistencyLevel::Stale(_),
                ..
            })
            | Request::Admin(Admin::Snapshot { .. }) => {}
            _ if leader.is_some() => {
                let address = leader
                    .and_then(|node| self.addresses.partition_address(node, partition))
                    .map(|addr| addr.to_string());
                return RequestError::NotLeader { hint: leader, address };
            }
            _ => {}
        }
        stopped_error()
    }

    /// The error for a request to a partition while the WAL is not open.
    pub(in crate::shard) fn offline_error(&self, wal: &OfflineWal, request: &Request) -> RequestError {
        if self.is_stopping {
            return stopped_error();
        }
        let (reason, detail) = match (wal.space_wait(), request) {
            (Some(_), Request::Read(Read::Records { .. })) => (
                UnavailableReason::Recovering,
                "the WAL is not open: there is no disk space for its next segment",
            ),
            (Some(_), _) => return DISK_FULL,
            (None, _) if self.node.bootstrapped.is_some() => {
                (UnavailableReason::Recovering, "the shard's WAL is being reopened")
            }
            (None, _) => (
                UnavailableReason::NotBootstrapped,
                "the cluster is not bootstrapped yet: all nodes in [cluster] nodes must be running and connected at \
                 the same time",
            ),
        };
        RequestError::unavailable(reason, detail)
    }
}

fn stopped_error() -> RequestError {
    RequestError::unavailable(UnavailableReason::Stopped, "the node is stopping")
}

/// Returns the error for a request that must not reach the core's log. The shard that first receives the request
/// must decide this, because the core's shard cannot distinguish a forwarded client request from a node's request.
pub(super) fn check_core_request(
    core: Option<&PartitionReplica>,
    reply_to: &ReplyTo,
    request: &Request,
) -> Option<RequestError> {
    let reason = match request {
        Request::Write(Write::Operate {
            operation: Operation::BeginRecoveryEpoch(_) | Operation::ClearAlarm { .. },
            ..
        }) => {
            return None;
        }
        Request::Write(
            Write::Append { partition: PartitionId::CORE, .. }
            | Write::Import { partition: PartitionId::CORE, .. }
            | Write::OpenSession { partition: PartitionId::CORE, .. }
            | Write::Operate { partition: PartitionId::CORE, .. },
        ) => {
            "the consistent core does not accept appends or sessions: use its own commands, such as `tidelog kv put`"
        }
        Request::Write(Write::Command { command }) => {
            match Command::decode_with_author(command).map(|(command, _)| command) {
                None => "unknown command: this version of the consistent core does not support it",
                Some(command) if !command.is_for_clients() && matches!(reply_to, ReplyTo::Client(_)) => {
                    "this command is internal and cannot be sent by clients"
                }
                Some(command) => return core?.machine().command_rejection(&command),
            }
        }
        _ => return None,
    };
    Some(RequestError::invalid(InvalidReason::NotPermitted, reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{AppendOptions, Monotonic};

    #[test]
    fn rejects_appends_without_wal_and_appends_to_core() {
        let node = NodeView::default();
        let connected = BTreeSet::new();
        let mut wal_without_space = OfflineWal::Unopened;
        wal_without_space.wait_for_space(Monotonic(1), "full".into());
        let rejections = |is_stopping| Rejections {
            local_node: NodeId(1),
            node: &node,
            addresses: &node.addresses,
            connected: &connected,
            is_stopping,
        };
        let append = |id| Request::append(id, AppendOptions::new(), vec![0].into());
        let id = PartitionId(0);
        assert_eq!(rejections(false).offline_error(&wal_without_space, &append(id)), DISK_FULL);
        for (is_stopping, expected) in
            [(false, UnavailableReason::NotBootstrapped), (true, UnavailableReason::Stopped)]
        {
            let error = rejections(is_stopping).offline_error(&OfflineWal::Unopened, &append(id));
            assert!(matches!(error, RequestError::Unavailable { reason, .. } if reason == expected));
        }
        let is_rejected = |id| check_core_request(None, &ReplyTo::Node, &append(id)).is_some();
        assert_eq!([id, PartitionId::CORE].map(is_rejected), [false, true]);
    }
}
