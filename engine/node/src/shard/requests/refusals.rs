//! [`Refusals`]: the reasons why a request does not reach a replica, and the node that its sender should ask instead.

use super::write_queue::Lack;
use crate::mailbox::origin::Origin;
use crate::model::address_book::AddressBook;
use crate::model::transport::PeerShard;
use crate::model::view::NodeView;
use crate::replica::deletions::deletion_bytes;
use crate::request::{
    Admin, InvalidReason, Level, Operation, Read, Request, RequestError, UnavailableReason, Write,
};
use crate::shard::DISK_FULL;
use crate::shard::lifecycle::open_wal::OpenWal;
use crate::shard::lifecycle::state::State;
use std::collections::BTreeSet;
use tidelog_metadata::{Command, PartitionLifecycle};
use tidelog_types::{NodeId, PartitionId};

/// The facts by which a shard refuses requests.
pub(in crate::shard) struct Refusals<'a> {
    pub(in crate::shard) own: NodeId,
    pub(in crate::shard) node: &'a NodeView,
    pub(in crate::shard) addresses: &'a AddressBook,
    pub(in crate::shard) connected: &'a BTreeSet<PeerShard>,
    pub(in crate::shard) state: &'a State,
    /// Whether a clean stop has come so far that it refuses work.
    pub(in crate::shard) is_stopping: bool,
}

impl Refusals<'_> {
    /// Returns the reason why the replica of a partition cannot take a request now.
    #[inline]
    pub(in crate::shard) fn of(&self, partition: PartitionId, request: &Request) -> Option<RequestError> {
        if self.is_stopping {
            return Some(self.refused_for_stop(partition, request));
        }
        let Some(open) = self.state.open() else { return Some(self.refused_without_wal(request)) };
        let Some(local) = open.replicas.partitions.get(partition) else {
            return Some(match request {
                _ if open.is_deleted(partition) => RequestError::LogDeleted,
                Request::Read(Read::Records { level: Level::Local | Level::Stale(_), .. })
                | Request::Admin(Admin::Snapshot { .. }) => RequestError::NoSuchPartition(partition),
                _ => self.redirect_for(open, partition),
            });
        };
        // A full disk still allows reads, operations such as a trim, the deletion of a log, and the requests that move a
        // partition away from it.
        if open.replicas.full
            && matches!(
                request,
                Request::Write(Write::Append { .. } | Write::OpenSession { .. })
                    | Request::Admin(Admin::Snapshot { .. })
                    | Request::Write(Write::Import { .. })
            )
            && deletion_bytes(request).is_none()
        {
            return Some(self.refused_for_space(request, local.replica().leader()));
        }
        None
    }

    /// Whether a request must wait for its partition, instead of being served or refused.
    #[cold]
    pub(super) fn is_early(&self, partition: PartitionId) -> bool {
        let Some(open) = self.state.open() else { return false };
        // No client knows of a partition before the core's leader does.
        let core = self.state.core().filter(|core| core.replica().is_leader()).and_then(|core| core.core());
        let is_unheard_of = core.is_some_and(|core| {
            core.map().is_bootstrapped() && core.map().lifecycle(partition) == PartitionLifecycle::Unknown
        });
        open.replicas.writes.is_held(partition, Lack::Leader)
            || open.awaits(partition) && !is_unheard_of && !self.is_stopping
    }

    /// Returns the redirect for a partition that has no replica here. It names only a connected node, because any other
    /// may be down for good, and no election here would ever correct the hint.
    ///
    /// A node whose replica has left names the voters of that time, and one that never had a replica names the initial
    /// voters. So each node names one that was a member later than itself, and a client is not sent in a circle.
    fn redirect_for(&self, open: &OpenWal, partition: PartitionId) -> RequestError {
        let is_known = partition == PartitionId::CORE
            || open.replicas.origins.contains_key(&partition)
            || self.node.map.as_ref().is_some_and(|map| map.held(partition).is_some());
        if !is_known {
            return RequestError::NoSuchPartition(partition);
        }
        let hint = self.holder(open, partition);
        let address = hint.and_then(|node| self.addresses.of(node, partition)).map(|at| at.to_string());
        RequestError::NotLeader { hint, address }
    }

    /// A connected node that has a replica of a partition which has none here.
    pub(in crate::shard) fn holder(&self, open: &OpenWal, partition: PartitionId) -> Option<NodeId> {
        let is_connected =
            |node: &NodeId| self.connected.iter().any(|peer| peer.node == *node && peer.holds(partition));
        let former = open.replicas.former.get(&partition).and_then(|former| former.last.as_ref());
        // The map has the partition's later moves.
        let held = self.node.map.as_ref().and_then(|map| map.held(partition));
        let mapped = held.filter(|held| held.reported).map(|held| &held.members.voters[..]);
        let mapped = mapped.filter(|on| !on.contains(&self.own));
        let voters =
            mapped.or(former.map(|last| last.voters())).or(open.initial_placement.replicas(partition));
        match (voters, held) {
            (Some(voters), _) => voters.iter().copied().find(is_connected),
            (None, Some(held)) => held.initial.iter().map(|(node, _)| *node).find(is_connected),
            (None, None) => open.replicas.origins.get(&partition)?.nodes().find(is_connected),
        }
    }

    /// The reply to writers while the disk is full. A follower names its leader as usual: that node may have
    /// space, and a client that is told to wait asks here again.
    fn refused_for_space(&self, request: &Request, leader: Option<NodeId>) -> RequestError {
        match leader {
            Some(leader)
                if leader != self.own && !matches!(request, Request::Admin(Admin::Snapshot { .. })) =>
            {
                let at = request.partition().and_then(|partition| self.addresses.of(leader, partition));
                let address = at.map(|at| at.to_string());
                RequestError::NotLeader { hint: Some(leader), address }
            }
            _ => DISK_FULL,
        }
    }

    /// Returns the refusal of a request while the node stops. Requests for a leader are redirected to the new one.
    fn refused_for_stop(&self, partition: PartitionId, request: &Request) -> RequestError {
        let replica = self.state.open().and_then(|open| open.replicas.partitions.get(partition));
        let leader = replica.and_then(|p| p.replica().leader()).filter(|node| *node != self.own);
        match request {
            Request::Read(Read::Records { level: Level::Local | Level::Stale(_), .. })
            | Request::Admin(Admin::Snapshot { .. }) => {}
            _ if leader.is_some() => {
                let address =
                    leader.and_then(|node| self.addresses.of(node, partition)).map(|at| at.to_string());
                return RequestError::NotLeader { hint: leader, address };
            }
            _ => {}
        }
        RequestError::unavailable(UnavailableReason::Stopped, "the node is stopping")
    }

    fn refused_without_wal(&self, request: &Request) -> RequestError {
        let (reason, why) = match (self.state.lacks_space(), request) {
            (Some(_), Request::Read(Read::Records { .. })) => {
                (UnavailableReason::Opening, "the WAL is not open: there is no space for its next segment")
            }
            (Some(_), _) => return DISK_FULL,
            (None, _) if self.node.bootstrapped.is_some() => {
                (UnavailableReason::Opening, "the shard's WAL is being opened again")
            }
            (None, _) => (
                UnavailableReason::NotBootstrapped,
                "the cluster is not bootstrapped yet: all nodes in [cluster] nodes must run and be connected at the same time",
            ),
        };
        RequestError::unavailable(reason, why)
    }

    /// Returns the refusal of a request that must not reach the core's log. The shard that receives the request decides
    /// this, because the core's shard cannot tell a client's forwarded request from a node's.
    pub(in crate::shard) fn by_core(&self, origin: &Origin, request: &Request) -> Option<RequestError> {
        let why = match request {
            Request::Write(Write::Operate { operation: Operation::BeginEra(_), .. }) => return None,
            Request::Write(
                Write::Append { partition: PartitionId::CORE, .. }
                | Write::Import { partition: PartitionId::CORE, .. }
                | Write::OpenSession { partition: PartitionId::CORE, .. }
                | Write::Operate { partition: PartitionId::CORE, .. },
            ) => {
                "the consistent core takes no records and no sessions: use its own commands, such as `tidelog core put`"
            }
            Request::Write(Write::Command { command }) => {
                match Command::decode_authored(command).map(|(command, _)| command) {
                    None => "not a command that the consistent core of this version knows",
                    Some(command) if !command.is_for_clients() && matches!(origin, Origin::Client(_)) => {
                        "only nodes send this command"
                    }
                    Some(command) => return self.state.core()?.refusal_of(&command),
                }
            }
            _ => return None,
        };
        Some(RequestError::invalid(InvalidReason::NotPermitted, why))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{AppendOptions, Monotonic};

    #[test]
    fn a_shard_without_a_wal_says_why_and_the_core_takes_no_records() {
        let (node, connected, mut full) = (NodeView::default(), BTreeSet::new(), State::Unopened);
        full.wait_for_space(Monotonic(1), "full".into());
        let refusals = |state, is_stopping| Refusals {
            own: NodeId(1),
            node: &node,
            addresses: &node.book,
            connected: &connected,
            state,
            is_stopping,
        };
        let append = |id| Request::append(id, AppendOptions::new(), vec![0].into());
        let id = PartitionId(0);
        assert_eq!(refusals(&full, false).of(id, &append(id)), Some(DISK_FULL));
        for (is_stopping, expected) in
            [(false, UnavailableReason::NotBootstrapped), (true, UnavailableReason::Stopped)]
        {
            let error = refusals(&State::Unopened, is_stopping).of(id, &append(id));
            assert!(matches!(error, Some(RequestError::Unavailable { reason, .. }) if reason == expected));
        }
        let is_refused = |id| refusals(&full, false).by_core(&Origin::Node, &append(id)).is_some();
        assert_eq!([id, PartitionId::CORE].map(is_refused), [false, true]);
    }
}
