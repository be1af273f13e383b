//! [`RequestRouter`]: passes a request to its replica or to another shard, lets it wait for a new partition, or refuses it.
//!
//! It does exactly one of these. It does not know the control plane, and the usual append does not pass here.

use super::refusals::Refusals;
use super::siblings::Siblings;
use crate::mailbox::origin::{Origin, QueuedRequest};
use crate::model::options::Options;
use crate::model::view::NodeView;
use crate::request::{Request, RequestError};
use crate::shard::lifecycle::open_wal::split;
use crate::shard::lifecycle::state::State;
use crate::shard::lifecycle::stop::Stop;
use crate::shard::network::Network;
use tidelog_io::Io;
use tidelog_types::{Clock, PartitionId, ShardId};

/// The parts of a shard that decide the way of a request.
pub(in crate::shard) struct RequestRouter<'a> {
    pub(super) options: &'a Options,
    pub(super) node: &'a NodeView,
    pub(super) stop: &'a Stop,
    pub(super) state: &'a mut State,
    pub(super) network: &'a mut Network,
    pub(super) siblings: &'a mut Option<Siblings>,
    pub(super) clock: Clock,
}

impl RequestRouter<'_> {
    /// Finds the way of a read or a write.
    #[inline]
    pub(super) fn route(
        &mut self,
        io: &mut dyn Io,
        origin: Origin,
        partition: PartitionId,
        request: Request,
    ) {
        if self.siblings.is_some() && !self.options.is_here(partition) {
            return drop(self.route_to_shard(origin, request));
        }
        let refusal = self.refusals().of(partition, &request);
        let queued = QueuedRequest::new(origin, partition, request);
        let is_plain =
            refusal.is_none() && self.state.open().is_some_and(|open| !open.replicas.writes.has_holds());
        if !is_plain
            && self.refusals().is_early(partition)
            && let Some(open) = self.state.open_mut()
        {
            let refuse = |origin, error| self.network.answer(origin, Err(error));
            return open.replicas.writes.await_leader(queued, open.end_of_wait(self.clock.now), refuse);
        }
        self.serve(io, refusal, queued);
    }

    /// Returns a request that this shard must answer itself, and forwards all others.
    pub(super) fn route_to_shard(&mut self, origin: Origin, request: Request) -> Option<(Origin, Request)> {
        let Some(siblings) = self.siblings else { return Some((origin, request)) };
        // A shard has no address before all shards listen, and without a network.
        let address = |shard: ShardId| {
            let port = self.node.ports.get(usize::try_from(shard.get()).ok()?)?;
            self.network.addresses.get(&self.options.node).map(|base| base.with_port(*port))
        };
        let mut refused = None;
        let refuse = |origin, error| refused = Some((origin, error));
        let transport = &mut *self.network.transport;
        let own = siblings.route(self.options, self.clock.now, transport, (origin, request), address, refuse);
        refused.into_iter().for_each(|(origin, error)| self.network.answer(origin, Err(error)));
        own
    }

    /// Passes on the requests that need not wait longer for their partitions.
    #[inline]
    pub(in crate::shard) fn poll_new_partitions(&mut self, io: &mut dyn Io) {
        if let Some(open) = self.state.open_mut()
            && (open.replicas.writes.has_holds() || !open.replicas.strays.is_empty())
        {
            for queued in open.release_early(self.clock.now) {
                self.serve(io, self.refusals().of(queued.partition, &queued.request), queued);
            }
        }
    }

    #[inline]
    pub(super) fn refusals(&self) -> Refusals<'_> {
        Refusals {
            own: self.options.node,
            node: self.node,
            addresses: &self.network.addresses,
            connected: &self.network.connected,
            state: self.state,
            is_stopping: self.stop.refuses_work(),
        }
    }

    #[inline(always)]
    fn serve(&mut self, io: &mut dyn Io, refusal: Option<RequestError>, queued: QueuedRequest) {
        match refusal {
            Some(error) => self.network.answer(queued.origin, Err(error)),
            None => self.give(io, queued),
        }
    }

    /// The context is large, so it is built out of line.
    #[inline(never)]
    fn give(&mut self, io: &mut dyn Io, queued: QueuedRequest) {
        if let Some((replicas, mut cx)) = split(self.state, io, self.network, self.clock) {
            replicas.give(&mut cx, queued);
        }
    }
}
