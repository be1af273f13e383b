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
use crate::shard::open_wal::OpenWal;
use crate::shard::stop::StopState;
use crate::shard::wal_state::OfflineWal;
use tidelog_io::Io;
use tidelog_types::{Clock, PartitionId, ShardId};

/// The parts of a shard that determine how a request is routed.
pub(in crate::shard) struct RequestRouter<'a> {
    pub(in crate::shard) options: &'a Options,
    pub(in crate::shard) node: &'a NodeView,
    pub(in crate::shard) stop: &'a StopState,
    pub(in crate::shard) network: &'a mut Network,
    /// The other shards of this node, or `None` if the node has only one shard.
    pub(in crate::shard) siblings: &'a mut Option<Siblings>,
    pub(in crate::shard) clock: Clock,
}

impl RequestRouter<'_> {
    /// Routes a read or a write.
    #[inline]
    pub(in crate::shard) fn route(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        reply_to: ReplyTo,
        partition: PartitionId,
        request: Request,
    ) {
        if self.siblings.is_some() && !self.options.owns_partition(partition) {
            return drop(self.route_to_shard(reply_to, request));
        }
        let rejection = self.rejections().check(open, partition, &request);
        let queued = QueuedRequest::new(reply_to, partition, request);
        let is_fast_path = rejection.is_none() && !open.replicas.writes.has_holds();
        if !is_fast_path && self.rejections().must_await_partition(open, partition) {
            let reject = |reply_to, error| self.network.respond(reply_to, Err(error));
            return open.replicas.writes.await_leader(
                queued,
                open.new_partition_deadline(self.clock.now),
                reject,
            );
        }
        self.submit_or_reject(io, open, rejection, queued);
    }

    /// Routes a read or a write while the WAL is not open. Only a request for another shard can succeed.
    pub(in crate::shard) fn route_offline(
        &mut self,
        wal: &OfflineWal,
        reply_to: ReplyTo,
        partition: PartitionId,
        request: Request,
    ) {
        if self.siblings.is_some() && !self.options.owns_partition(partition) {
            return drop(self.route_to_shard(reply_to, request));
        }
        self.reject_offline(wal, reply_to, &request);
    }

    /// Rejects a request that needs a replica, because the WAL is not open.
    pub(in crate::shard) fn reject_offline(
        &mut self,
        wal: &OfflineWal,
        reply_to: ReplyTo,
        request: &Request,
    ) {
        let error = self.rejections().offline_error(wal, request);
        self.network.respond(reply_to, Err(error));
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
        let mut rejection = None;
        let reject = |reply_to, error| rejection = Some((reply_to, error));
        let transport = &mut *self.network.transport;
        let local_request =
            siblings.route(self.options, self.clock.now, transport, (reply_to, request), address, reject);
        rejection.into_iter().for_each(|(reply_to, error)| self.network.respond(reply_to, Err(error)));
        local_request
    }

    /// Releases the requests that no longer need to wait for their new partitions.
    #[inline]
    pub(in crate::shard) fn poll_new_partitions(&mut self, io: &mut dyn Io, open: &mut OpenWal) {
        if open.replicas.writes.has_holds() || open.replicas.peer_inbox.has_unrouted() {
            for queued in open.release_held_requests(self.clock.now) {
                let rejection = self.rejections().check(open, queued.partition, &queued.request);
                self.submit_or_reject(io, open, rejection, queued);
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
            is_stopping: self.stop.rejects_work(),
        }
    }

    #[inline]
    fn submit_or_reject(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        rejection: Option<RequestError>,
        queued: QueuedRequest,
    ) {
        match rejection {
            Some(error) => self.network.respond(queued.reply_to, Err(error)),
            None => {
                let (replicas, _, mut cx) = open.split(io, self.network, self.clock);
                replicas.writes.submit_request(&mut replicas.running, &mut cx, queued);
            }
        }
    }
}
