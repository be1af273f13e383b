//! [`AdminHandler`] handles routing-table requests, commands for the consistent core, and admin requests to the node or
//! to a replica. Appends and reads go through `router` instead.
//!
//! The commands of the consistent core come from clients and from the control planes of the nodes.

use super::rejections::check_core_request;
use super::router::RequestRouter;
use crate::control::{ControlPlane, RouteTarget};
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::model::transport::LookupId;
use crate::request::{
    Admin, AdminReply, InvalidReason, Read, Reply, Request, RequestError, Response, Routes,
    UnavailableReason, Write,
};
use crate::shard::control::ControlHost;
use crate::shard::files::steady_clock::SteadyClock;
use crate::shard::open_wal::OpenWal;
use crate::shard::wal_state::OfflineWal;
use bytes::Bytes;
use std::sync::Arc;
use tidelog_io::Io;
use tidelog_metadata::Command;
use tidelog_types::{AppendOptions, PartitionId};

/// The parts of a shard that admin requests can change.
pub(in crate::shard) struct AdminHandler<'a> {
    pub(in crate::shard) router: RequestRouter<'a>,
    pub(in crate::shard) control: &'a mut ControlPlane,
    pub(in crate::shard) steady_clock: &'a mut SteadyClock,
}

impl AdminHandler<'_> {
    /// Handles a request that is neither an append to a partition nor a read, as far as that is possible in any state
    /// of the WAL. Two kinds of requests are returned unhandled. A request that needs a replica of this shard must be
    /// passed to [`Self::execute`]. A request for the status is left to the caller, because it covers all parts of the
    /// shard.
    pub(in crate::shard) fn handle(
        &mut self,
        open: Option<&OpenWal>,
        reply_to: ReplyTo,
        request: Request,
    ) -> Option<(ReplyTo, Request)> {
        let core = open.and_then(OpenWal::core);
        if let Some(error) = check_core_request(core, &reply_to, &request) {
            self.router.network.respond(reply_to, Err(error));
            return None;
        }
        if let Request::Read(Read::Routes { around }) = request {
            let routes = self.routes(open, around);
            self.router.network.respond(reply_to, Ok(Reply::Routes(routes)));
            return None;
        }
        let (reply_to, request) = self.router.route_to_shard(reply_to, request)?;
        match &request {
            Request::Admin(admin) if request.partition().is_none() => {
                let response = self.administer_node(open, admin, &[]);
                self.router.network.respond(reply_to, response);
                None
            }
            _ => Some((reply_to, request)),
        }
    }

    /// Executes a request that needs a replica of this shard.
    pub(in crate::shard) fn execute(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        reply_to: ReplyTo,
        request: Request,
    ) {
        let Request::Write(Write::Command { command }) = request else {
            return self.administer_replica(io, open, reply_to, request);
        };
        if is_client_command(&command) {
            let command = self.control_host().add_placement_nodes(io, open, command);
            self.send_commands(io, open);
            let append = Request::append(PartitionId::CORE, AppendOptions::new(), command.into());
            self.administer_replica(io, open, reply_to, append);
        } else {
            let (replicas, _, mut cx) = open.split(io, self.router.network, self.router.clock);
            replicas.running.submit_core_command(&mut cx, command);
        }
    }

    /// Rejects a request that needs a replica of this shard. A node's command gets no response, and is dropped.
    pub(in crate::shard) fn reject_offline(
        &mut self,
        wal: &OfflineWal,
        reply_to: ReplyTo,
        request: &Request,
    ) {
        let expects_response = match request {
            Request::Write(Write::Command { command }) => is_client_command(command),
            _ => request.partition().is_some(),
        };
        if expects_response {
            self.router.reject_offline(wal, reply_to, request);
        }
    }

    /// Combines the responses of the other shards and of this shard into the response for the whole node.
    /// `missing_shards` is the number of shards that have not responded in time.
    pub(in crate::shard) fn merge_replies(
        &mut self,
        open: Option<&OpenWal>,
        request: &Request,
        responses: Vec<Response>,
        missing_shards: usize,
    ) -> Response {
        if missing_shards > 0 {
            let reason =
                "a shard of this node is not responding, possibly because it is opening its WAL. Try again";
            return Err(RequestError::unavailable(UnavailableReason::Recovering, reason));
        }
        let other_replies = responses.into_iter().collect::<Result<Vec<_>, _>>()?;
        match request {
            Request::Admin(admin) => self.administer_node(open, admin, &other_replies),
            _ => Err(RequestError::Unknown),
        }
    }

    /// Executes this shard's part of an admin request to the node. Shard 0 goes last, and gets the other shards'
    /// replies.
    fn administer_node(
        &mut self,
        open: Option<&OpenWal>,
        admin: &Admin,
        other_replies: &[Reply],
    ) -> Response {
        let replicas = open.map(|open| &*open.replicas.running);
        Ok(Reply::Admin(match *admin {
            Admin::AcceptTime => AdminReply::TimeAccepted { step_ms: self.steady_clock.accept_wall_clock() },
            Admin::Drain { drained } => {
                let led_counts = other_replies.iter().map(|other_reply| match other_reply {
                    Reply::Admin(AdminReply::Drained { partitions_led: led_count }) => *led_count,
                    _ => 0,
                });
                AdminReply::Drained {
                    partitions_led: led_counts.sum::<u64>()
                        + self.control_host().set_drained(replicas, drained),
                }
            }
            Admin::RaiseFeatureLevel => {
                AdminReply::FeatureLevelRaised { level: self.control_host().raise_feature_level(replicas)? }
            }
            Admin::Snapshot { .. }
            | Admin::Reconfigure { .. }
            | Admin::Admit { .. }
            | Admin::Transfer { .. }
            | Admin::Forget { .. }
            | Admin::PrepareRecovery { .. }
            | Admin::Recover { .. } => {
                return Err(RequestError::invalid(
                    InvalidReason::Other,
                    "this type of request must be sent to a partition, not to a node",
                ));
            }
        }))
    }

    /// Handles a request that needs the replica of its partition.
    fn administer_replica(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        reply_to: ReplyTo,
        request: Request,
    ) {
        let Some(partition) = request.partition() else { return };
        if let Some(error) = self
            .router
            .rejections()
            .check(open, partition, &request)
            .or_else(|| self.control_host().membership_change_rejection(open, partition, &request))
        {
            return self.router.network.respond(reply_to, Err(error));
        }
        if let Request::Admin(Admin::Admit { node, address, replace, admission }) = &request {
            let response = self.control_host().admit_node(
                io,
                open,
                (LookupId { node: *node, admission: *admission }, address, *replace),
            );
            self.send_commands(io, open);
            return self.router.network.respond(reply_to, response);
        }
        let (replicas, snapshots, mut cx) = open.split(io, self.router.network, self.router.clock);
        match request {
            Request::Admin(Admin::Snapshot { .. }) => snapshots.handle_request(&mut cx, partition, reply_to),
            Request::Read(Read::Export { end, part, .. }) => {
                let mut replica = replicas
                    .running
                    .get_without_touch(partition)
                    .expect("a request for a partition without a local replica was already rejected");
                snapshots.exports.handle_request(&mut cx, &mut replica, reply_to, (end, part));
            }
            _ => replicas.writes.submit_request(
                &mut replicas.running,
                &mut cx,
                QueuedRequest::new(reply_to, partition, request),
            ),
        }
    }

    /// Appends the control plane's commands to the core's log, or forwards them to the core's leader. Delivery is not
    /// guaranteed, so the control plane must repeat a command that has had no effect.
    #[inline]
    pub(in crate::shard) fn send_commands(&mut self, io: &mut dyn Io, open: &mut OpenWal) {
        for request in self.take_commands() {
            if let Some((reply_to, request)) = self.handle(Some(open), ReplyTo::Node, request) {
                self.execute(io, open, reply_to, request);
            }
        }
    }

    /// Forwards the control plane's commands if another shard hosts the core, and otherwise drops them.
    pub(in crate::shard) fn send_commands_offline(&mut self) {
        self.take_commands().for_each(|request| _ = self.handle(None, ReplyTo::Node, request));
    }

    fn take_commands(&mut self) -> impl Iterator<Item = Request> + use<> {
        let commands = std::mem::take(&mut self.control.commands).into_iter();
        commands.map(|command| Request::Write(Write::Command { command: command.encode().into() }))
    }

    /// Returns a page of the routing table. It has the leader for each of this shard's replicas, and a node from the
    /// partition map for each of the shard's partitions that has no replica on this node. Partitions of other shards
    /// are omitted.
    fn routes(&mut self, open: Option<&OpenWal>, around: PartitionId) -> Arc<Routes> {
        let target = |partition| {
            let open = open.filter(|_| self.router.options.owns_partition(partition))?;
            match open.replicas.running.get(partition) {
                Some(local_replica) => local_replica.replica().leader().map(RouteTarget::Leader),
                None => {
                    self.router.rejections().connected_replica_node(open, partition).map(RouteTarget::Replica)
                }
            }
        };
        let nodes = (self.router.options.node, self.router.node, &*self.router.network.addresses);
        self.control.routes.page(self.router.clock.now, around, nodes, target)
    }

    fn control_host(&mut self) -> ControlHost<'_> {
        let RequestRouter { options, node, stop, network, clock, .. } = &mut self.router;
        ControlHost { control: self.control, network, options, node, stop, clock: *clock }
    }
}

/// Whether clients may send this command to the consistent core.
fn is_client_command(command: &Bytes) -> bool {
    Command::decode_with_author(command).is_some_and(|(command, _)| command.is_for_clients())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::NoTransport;
    use crate::shard::stop::StopState;
    use crate::shard::{network::Network, testing::sim_node};

    #[test]
    fn status_is_delegated_and_admin_request_needs_all_shards() {
        let (_world, io, options) = sim_node();
        let mut admin = AdminHandler {
            router: RequestRouter {
                options: &options,
                node: &Default::default(),
                stop: &StopState::NotRequested,
                network: &mut Network::new(&options, Box::new(NoTransport)),
                siblings: &mut None,
                clock: io.clock(),
            },
            control: &mut ControlPlane::new(&options),
            steady_clock: &mut SteadyClock::new(&options, io.clock()),
        };
        let status = Request::Read(Read::Status { first: PartitionId(3), partitions_max: 1 });
        assert!(matches!(
            admin.handle(None, ReplyTo::Node, status),
            Some((_, Request::Read(Read::Status { first: PartitionId(3), .. })))
        ));
        let admin_request = Request::Admin(Admin::AcceptTime);
        assert_eq!(
            [0, 1].map(|missing_shards| admin
                .merge_replies(None, &admin_request, Vec::new(), missing_shards)
                .is_ok()),
            [true, false]
        );
    }
}
