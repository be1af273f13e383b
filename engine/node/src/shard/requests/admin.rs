//! [`AdminHandler`]: requests for the routes, commands of the consistent core, and an operator's orders to
//! the node or to a replica. Appends and reads do not pass here (`router`).

use super::router::RequestRouter;
use crate::control::{ControlPlane, RouteTarget};
use crate::mailbox::origin::{Origin, QueuedRequest};
use crate::request::{
    Admin, AdminReply, InvalidReason, Read, Reply, Request, RequestError, Response, Routes,
    UnavailableReason, Write,
};
use crate::shard::agenda::Agenda;
use crate::shard::control::ControlHost;
use crate::shard::files::steady_clock::SteadyClock;
use crate::shard::lifecycle::open_wal::split;
use bytes::Bytes;
use std::sync::Arc;
use tidelog_io::Io;
use tidelog_metadata::Command;
use tidelog_types::{AppendOptions, PartitionId};

/// The parts of a shard that administration changes.
pub(in crate::shard) struct AdminHandler<'a> {
    pub(super) router: RequestRouter<'a>,
    pub(super) control: &'a mut ControlPlane,
    pub(super) steady: &'a mut SteadyClock,
    pub(super) agenda: &'a mut Agenda,
}

/// A request for a page of this shard's status. The shard answers it, because the status describes all its parts.
pub(super) struct StatusRequest {
    pub(super) origin: Origin,
    pub(super) first: PartitionId,
    pub(super) partitions_max: u32,
}

impl AdminHandler<'_> {
    /// Handles a request that is neither an append to a partition nor a read.
    pub(super) fn handle(
        &mut self,
        io: &mut dyn Io,
        origin: Origin,
        request: Request,
    ) -> Option<StatusRequest> {
        self.agenda.mark();
        if let Some(error) = self.router.refusals().by_core(&origin, &request) {
            self.router.network.answer(origin, Err(error));
            return None;
        }
        if let Request::Read(Read::Routes { around }) = request {
            let routes = self.routes(around);
            self.router.network.answer(origin, Ok(Reply::Routes(routes)));
            return None;
        }
        let (origin, request) = self.router.route_to_shard(origin, request)?;
        match request {
            Request::Read(Read::Status { first, partitions_max }) => {
                return Some(StatusRequest { origin, first, partitions_max });
            }
            Request::Admin(ref admin) if request.partition().is_none() => {
                let response = self.administer_node(admin, &[]);
                self.router.network.answer(origin, response);
            }
            Request::Write(Write::Command { command }) => self.submit_command(io, origin, command),
            request => self.administer_replica(io, origin, request),
        }
        None
    }

    fn submit_command(&mut self, io: &mut dyn Io, origin: Origin, command: Bytes) {
        if Command::decode_authored(&command).is_some_and(|(command, _)| command.is_for_clients()) {
            let command = self.control_host().complete_command(io, command);
            self.send_commands(io);
            let append = Request::append(PartitionId::CORE, AppendOptions::new(), command.into());
            self.administer_replica(io, origin, append);
        } else if let Some((replicas, mut cx)) =
            split(self.router.state, io, self.router.network, self.router.clock)
        {
            replicas.pass_command(&mut cx, command);
        }
    }

    /// Combines the answers of the other shards and this one into the answer of the whole node.
    pub(in crate::shard) fn merge_replies(
        &mut self,
        request: &Request,
        parts: Vec<Response>,
        missing: usize,
    ) -> Response {
        if missing > 0 {
            let why = "a shard of this node does not answer: it may be opening its WAL. Try again";
            return Err(RequestError::unavailable(UnavailableReason::Opening, why));
        }
        let others = parts.into_iter().collect::<Result<Vec<_>, _>>()?;
        match request {
            Request::Admin(admin) => self.administer_node(admin, &others),
            _ => Err(RequestError::Unknown),
        }
    }

    /// Carries out this shard's part of an order to the node. Shard 0 comes last, and has the answers of the `others`.
    fn administer_node(&mut self, admin: &Admin, others: &[Reply]) -> Response {
        Ok(Reply::Admin(match *admin {
            Admin::AcceptTime => AdminReply::TimeAccepted { step_ms: self.steady.accept() },
            Admin::Drain { drained } => {
                let led = others.iter().map(|other| match other {
                    Reply::Admin(AdminReply::Drained { leads }) => *leads,
                    _ => 0,
                });
                AdminReply::Drained { leads: led.sum::<u64>() + self.control_host().set_drained(drained) }
            }
            Admin::Raise => AdminReply::Raised { level: self.control_host().raise()? },
            Admin::Snapshot { .. }
            | Admin::Reconfigure { .. }
            | Admin::Admit { .. }
            | Admin::Transfer { .. }
            | Admin::Forget { .. }
            | Admin::PrepareRecovery { .. }
            | Admin::Recover { .. } => {
                return Err(RequestError::invalid(InvalidReason::Other, "not a request to a node"));
            }
        }))
    }

    /// Handles a request that needs the replica of its partition.
    fn administer_replica(&mut self, io: &mut dyn Io, origin: Origin, request: Request) {
        let Some(partition) = request.partition() else { return };
        if let Some(error) = self
            .router
            .refusals()
            .of(partition, &request)
            .or_else(|| self.control_host().refused_members(partition, &request))
        {
            return self.router.network.answer(origin, Err(error));
        }
        if let Request::Admin(Admin::Admit { node, address, replace }) = &request {
            let response = self.control_host().admit(io, (*node, address, *replace));
            self.send_commands(io);
            return self.router.network.answer(origin, response);
        }
        let Some(open) = self.router.state.open_mut() else { return };
        let (replicas, snapshots, mut cx) = open.split(io, self.router.network, self.router.clock);
        match request {
            Request::Admin(Admin::Snapshot { .. }) => snapshots.ask(&mut cx, partition, origin),
            Request::Read(Read::Export { end, part, .. }) => {
                let replica =
                    replicas.partitions.get_mut(partition).expect("a request without a replica is refused");
                snapshots.exports.ask(&mut cx, replica, origin, (end, part));
            }
            _ => replicas.give(&mut cx, QueuedRequest::new(origin, partition, request)),
        }
    }

    /// Appends the control plane's commands to the core's log, or has its leader do so. Each may be lost.
    #[inline]
    pub(in crate::shard) fn send_commands(&mut self, io: &mut dyn Io) {
        if self.control.commands.is_empty() {
            return;
        }
        for command in std::mem::take(&mut self.control.commands) {
            let command = command.encode().into();
            self.handle(io, Origin::Node, Request::Write(Write::Command { command }));
        }
    }

    /// Names the leaders of this shard's replicas. For its partitions without a replica on this node, it names a node
    /// from the partition map. It says nothing about the partitions of other shards.
    fn routes(&mut self, around: PartitionId) -> Arc<Routes> {
        let target = |partition| {
            let open = self.router.state.open().filter(|_| self.router.options.is_here(partition))?;
            match open.replicas.partitions.get(partition) {
                Some(local) => local.replica().leader().map(RouteTarget::Leader),
                None => self.router.refusals().holder(open, partition).map(RouteTarget::Replica),
            }
        };
        let nodes = (self.router.options.node, self.router.node, &*self.router.network.addresses);
        self.control.routes.page(self.router.clock.now, around, nodes, target)
    }

    fn control_host(&mut self) -> ControlHost<'_> {
        let RequestRouter { options, node, stop, state, network, clock, .. } = &mut self.router;
        ControlHost { plane: self.control, state, network, options, node, stop, clock: *clock }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::NoTransport;
    use crate::shard::lifecycle::{state::State, stop::Stop};
    use crate::shard::{network::Network, testing::site};

    #[test]
    fn the_status_is_left_to_the_shard_and_an_order_needs_all_shards() {
        let (_world, mut io, options) = site();
        let mut admin = AdminHandler {
            router: RequestRouter {
                options: &options,
                node: &Default::default(),
                stop: &Stop::NotAsked,
                state: &mut State::Unopened,
                network: &mut Network::new(&options, Box::new(NoTransport)),
                siblings: &mut None,
                clock: io.clock(),
            },
            control: &mut ControlPlane::new(&options),
            steady: &mut SteadyClock::new(&options, io.clock()),
            agenda: &mut Agenda::default(),
        };
        let status = Request::Read(Read::Status { first: PartitionId(3), partitions_max: 1 });
        assert_eq!(admin.handle(&mut io, Origin::Node, status).map(|it| it.first), Some(PartitionId(3)));
        assert!(admin.agenda.is_marked());
        let order = Request::Admin(Admin::AcceptTime);
        assert_eq!(
            [0, 1].map(|missing| admin.merge_replies(&order, Vec::new(), missing).is_ok()),
            [true, false]
        );
    }
}
