//! The routing of requests from clients and from this process to their replicas.

use super::open_wal::OpenWal;
use super::replicas::Replicas;
use super::write_queue::{Lack, QueuedRequest};
use super::{DISK_FULL, Shard};
use crate::mailbox::origin::Origin;
use crate::model::transport::{PeerShard, Transport};
use crate::request::{Admin, Level, Read, Request, RequestError, UnavailableReason, Write};
use std::collections::BTreeSet;
use tidelog_io::Io;
use tidelog_metadata::Fate;
use tidelog_types::{Monotonic, NodeId, PartitionId, ShardId};

/// The maximum number of commands taken from the inbox in one turn.
const COMMANDS_PER_TURN: usize = 4096;

impl Shard {
    pub(super) fn take_commands(&mut self, io: &mut dyn Io) {
        if self.inbox.life_cycle.is_stopping() {
            self.stop();
        }
        for _ in 0..COMMANDS_PER_TURN {
            if self.state.open().is_some_and(|open| open.replicas.writes.closes_inbox()) {
                break;
            }
            let Some(command) = self.inbox.next() else { break };
            self.take_request(io, Origin::Local(command.asker), command.request);
        }
        self.pass_writes(io);
    }

    /// Returns a request that this shard must answer itself, and forwards all others.
    pub(super) fn pass_on(&mut self, origin: Origin, request: Request) -> Option<(Origin, Request)> {
        let Some(siblings) = &mut self.siblings else { return Some((origin, request)) };
        // A shard has no address before all shards listen, and without a network.
        let address = |shard: ShardId| {
            let port = self.node.ports.get(usize::try_from(shard.get()).ok()?)?;
            self.addresses.get(&self.options.node).map(|base| base.with_port(*port))
        };
        let refuse = |origin, error| answer(&mut *self.transport, origin, Err(error));
        siblings.route(&self.options, self.clock.now, (origin, request), address, refuse)
    }

    /// Collects a write, or dispatches any other request. [`Self::pass_writes`] must follow the last request.
    #[inline]
    pub(super) fn take_request(&mut self, io: &mut dyn Io, origin: Origin, request: Request) {
        if let Request::Write(write) = &request
            && let Some(open) = self.state.open_mut()
            && !self.stop.refuses_work()
            && open.replicas.may_collect(write.partition())
        {
            if open.replicas.writes.push(QueuedRequest { origin, partition: write.partition(), request }) {
                self.pass_writes(io);
            }
        } else {
            // The request sees the effects of the writes that came before it.
            self.pass_writes(io);
            self.dispatch(io, origin, request);
        }
    }

    /// Passes the collected writes to their replicas.
    #[inline]
    pub(super) fn pass_writes(&mut self, io: &mut dyn Io) {
        if self.state.open().is_some_and(|open| open.replicas.writes.next_run().is_some()) {
            self.with_replicas(io, Replicas::pass_writes);
        }
    }

    /// Finds the way of a read, or of a write that may have to wait or to be refused. All other requests are
    /// administration (`admin`).
    fn dispatch(&mut self, io: &mut dyn Io, origin: Origin, request: Request) {
        let partition = match request {
            Request::Write(ref write) if write.partition() != PartitionId::CORE => write.partition(),
            Request::Read(Read::Records { partition, .. } | Read::Query { partition, .. }) => partition,
            _ => return self.administer(io, origin, request),
        };
        if self.siblings.is_some() && !self.options.is_here(partition) {
            return drop(self.pass_on(origin, request));
        }
        let refusal = self.refusal(partition, &request);
        let queued = QueuedRequest { origin, partition, request };
        let is_plain =
            refusal.is_none() && self.state.open().is_some_and(|open| !open.replicas.writes.has_holds());
        if !is_plain
            && self.is_early(partition)
            && let (until, Some(open)) = (self.end_of_wait(), self.state.open_mut())
        {
            let refuse = |origin, error| answer(&mut *self.transport, origin, Err(error));
            return open.replicas.writes.await_leader(queued, until, refuse);
        }
        self.serve(io, refusal, queued);
    }

    #[inline(always)]
    fn serve(&mut self, io: &mut dyn Io, refusal: Option<RequestError>, queued: QueuedRequest) {
        match refusal {
            Some(error) => answer(&mut *self.transport, queued.origin, Err(error)),
            None => self.with_replicas(io, |replicas, cx| replicas.give(cx, queued)),
        }
    }

    // --- partitions that are not ready -------------------------------------------------------------------

    /// Whether a request must wait for its partition.
    #[cold]
    fn is_early(&self, partition: PartitionId) -> bool {
        let Some(open) = self.state.open() else { return false };
        // No client knows of a partition before the core's leader does.
        let core = self.core_replica().filter(|core| core.replica().is_leader()).and_then(|core| core.core());
        let is_unheard_of = core
            .is_some_and(|core| core.map().is_bootstrapped() && core.map().fate(partition) == Fate::Unknown);
        open.replicas.writes.is_held(partition, Lack::Leader)
            || open.awaits(partition) && !is_unheard_of && !self.stop.refuses_work()
    }

    /// The end of a wait that begins now. It leaves a client the time to try another node.
    pub(super) fn end_of_wait(&self) -> Monotonic {
        self.clock.now.after(self.options.election_timeout / 2)
    }

    /// Holds this turn's messages for partitions that may begin soon, and passes on the inputs that need not wait longer.
    #[inline]
    pub(super) fn tend_early(&mut self, io: &mut dyn Io) {
        if self.state.open().is_some_and(|open| {
            open.replicas.writes.has_holds()
                || !open.replicas.early.is_empty()
                || !open.replicas.strays.is_empty()
        }) {
            self.release_early(io);
        }
    }

    #[cold]
    fn release_early(&mut self, io: &mut dyn Io) {
        let (until, Some(open)) = (self.end_of_wait(), self.state.open_mut()) else { return };
        for (from, message) in std::mem::take(&mut open.replicas.strays) {
            if open.awaits(message.partition) {
                open.replicas.early.hold(from, message, until);
            }
        }
        let (now, replicas) = (self.clock.now, &mut open.replicas);
        for (from, message) in replicas.early.release(now, |id| replicas.partitions.get(id).is_some()) {
            replicas.receive(from, message);
        }
        let mut writes = std::mem::take(&mut replicas.writes);
        let released = writes.release_led(now, |id| match open.replicas.partitions.get(id) {
            Some(local) => local.replica().leader().is_some(),
            None => !open.awaits(id),
        });
        open.replicas.writes = writes;
        for queued in released {
            self.serve(io, self.refusal(queued.partition, &queued.request), queued);
        }
    }

    // --- refusals ----------------------------------------------------------------------------------------

    /// Returns the reason why the replica of a partition cannot take a request now.
    #[inline]
    pub(super) fn refusal(&self, partition: PartitionId, request: &Request) -> Option<RequestError> {
        if self.stop.refuses_work() {
            return Some(self.refused_for_stop(partition, request));
        }
        let Some(open) = self.state.open() else { return Some(self.refused_without_wal(request)) };
        let Some(local) = open.replicas.partitions.get(partition) else {
            return Some(match request {
                _ if open.is_deleted(partition) => RequestError::LogDeleted,
                Request::Read(Read::Records { level: Level::Local | Level::Stale(_), .. })
                | Request::Admin(Admin::Snapshot { .. }) => RequestError::NoSuchPartition(partition),
                _ => self.elsewhere(open, partition),
            });
        };
        // A full disk still allows reads, operations such as a trim, and the requests that move a partition away from it.
        if open.replicas.full
            && matches!(
                request,
                Request::Write(Write::Append { .. } | Write::OpenSession { .. })
                    | Request::Admin(Admin::Snapshot { .. })
                    | Request::Write(Write::Import { .. })
            )
        {
            return Some(self.refused_for_space(request, local.replica().leader()));
        }
        None
    }

    /// Returns the redirect for a partition that has no replica here. It names only a connected node, because any other
    /// may be down for good, and no election here would ever correct the hint.
    ///
    /// A node whose replica has left names the voters of that time, and one that never had a replica names the initial
    /// voters. So each node names one that was a member later than itself, and a client is not sent in a circle.
    pub(super) fn elsewhere(&self, open: &OpenWal, partition: PartitionId) -> RequestError {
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
    pub(super) fn holder(&self, open: &OpenWal, partition: PartitionId) -> Option<NodeId> {
        let is_connected = |node: &NodeId| reaches(&self.connected, *node, partition);
        let former = open.replicas.former.get(&partition).and_then(|former| former.last.as_ref());
        // The map has the partition's later moves.
        let held = self.node.map.as_ref().and_then(|map| map.held(partition));
        let mapped = held.filter(|held| held.reported).map(|held| &held.members.voters[..]);
        let mapped = mapped.filter(|on| !on.contains(&self.options.node));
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
                if leader != self.options.node
                    && !matches!(request, Request::Admin(Admin::Snapshot { .. })) =>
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
        let leader = replica.and_then(|p| p.replica().leader()).filter(|node| *node != self.options.node);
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
}

/// Sends a response to the origin of a request.
pub(super) fn answer(transport: &mut dyn Transport, origin: Origin, response: crate::request::Response) {
    match origin {
        Origin::Client(client) => transport.respond(client, response),
        Origin::Node => {}
        Origin::Local(asker) => {
            if let Some(waker) = asker.answer(response) {
                waker.wake();
            }
        }
    }
}

/// Whether there is a channel to the shard of a node that holds the partition.
pub(super) fn reaches(connected: &BTreeSet<PeerShard>, node: NodeId, partition: PartitionId) -> bool {
    connected.iter().any(|peer| peer.node == node && peer.holds(partition))
}
