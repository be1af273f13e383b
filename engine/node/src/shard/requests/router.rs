//! [`RequestRouter`] passes a request to its replica, forwards it to another shard, holds it for a new partition, or
//! rejects it.
//!
//! The router does exactly one of these, and is independent of the control plane. Appends normally take a fast path
//! that bypasses it.

use super::rejections::Rejections;
use super::siblings::Siblings;
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::model::options::Options;
use crate::model::view::NodeView;
use crate::request::{Request, RequestError};
use crate::shard::network::Network;
use crate::shard::stop::StopState;
use crate::shard::wal_state::WalState;
use crate::shard::wal_state::split;
use tidelog_io::Io;
use tidelog_types::{Clock, PartitionId, ShardId};

/// The parts of a shard that determine how a request is routed.
pub(in crate::shard) struct RequestRouter<'a> {
    pub(super) options: &'a Options,
    pub(super) node: &'a NodeView,
    pub(super) stop: &'a StopState,
    pub(super) state: &'a mut WalState,
    pub(super) network: &'a mut Network,
    pub(super) siblings: &'a mut Option<Siblings>,
    pub(super) clock: Clock,
}

impl RequestRouter<'_> {
    /// Routes a read or a write.
    #[inline]
    pub(super) fn route(
        &mut self,
        io: &mut dyn Io,
        reply_to: ReplyTo,
        partition: PartitionId,
        request: Request,
    ) {
        if self.siblings.is_some() && !self.options.owns_partition(partition) {
            return drop(self.route_to_shard(reply_to, request));
        }
        let rejection = self.rejections().check(partition, &request);
        let queued = QueuedRequest::new(reply_to, partition, request);
        let is_fast_path =
            rejection.is_none() && self.state.as_open().is_some_and(|open| !open.replicas.writes.has_holds());
        if !is_fast_path
            && self.rejections().must_await_partition(partition)
            && let Some(open) = self.state.as_open_mut()
        {
            let reject = |reply_to, error| self.network.respond(reply_to, Err(error));
            return open.replicas.writes.await_leader(
                queued,
                open.new_partition_deadline(self.clock.now),
                reject,
            );
        }
        self.submit_or_reject(io, rejection, queued);
    }

    /// Returns the request if this shard must handle it itself, and otherwise forwards it to the responsible shard.
    pub(super) fn route_to_shard(
        &mut self,
        reply_to: ReplyTo,
        request: Request,
    ) -> Option<(ReplyTo, Request)> {
        let Some(siblings) = self.siblings else { return Some((reply_to, request)) };
        // A shard has no address until all shards are listening, or if the node has no network.
        let address = |shard: ShardId| {
            let port = self.node.ports.get(usize::try_from(shard.get()).ok()?)?;
            self.network.addresses.get(&self.options.node).map(|node_address| node_address.with_port(*port))
        };
        let mut rejected = None;
        let reject = |reply_to, error| rejected = Some((reply_to, error));
        let transport = &mut *self.network.transport;
        let local_request =
            siblings.route(self.options, self.clock.now, transport, (reply_to, request), address, reject);
        rejected.into_iter().for_each(|(reply_to, error)| self.network.respond(reply_to, Err(error)));
        local_request
    }

    /// Releases the requests that no longer need to wait for their new partitions.
    #[inline]
    pub(in crate::shard) fn poll_new_partitions(&mut self, io: &mut dyn Io) {
        if let Some(open) = self.state.as_open_mut()
            && (open.replicas.writes.has_holds() || !open.replicas.unrouted_messages.is_empty())
        {
            for queued in open.release_held_requests(self.clock.now) {
                self.submit_or_reject(io, self.rejections().check(queued.partition, &queued.request), queued);
            }
        }
    }

    #[inline]
    pub(super) fn rejections(&self) -> Rejections<'_> {
        Rejections {
            local_node: self.options.node,
            node: self.node,
            addresses: &self.network.addresses,
            connected: &self.network.connected,
            state: self.state,
            is_stopping: self.stop.rejects_work(),
        }
    }

    #[inline]
    fn submit_or_reject(&mut self, io: &mut dyn Io, rejection: Option<RequestError>, queued: QueuedRequest) {
        match rejection {
            Some(error) => self.network.respond(queued.reply_to, Err(error)),
            None => self.submit(io, queued),
        }
    }

    /// Passes a request to its replica.
    fn submit(&mut self, io: &mut dyn Io, queued: QueuedRequest) {
        if let Some((replicas, mut cx)) = split(self.state, io, self.network, self.clock) {
            replicas.submit_request(&mut cx, queued);
        }
    }
}
