//! Administrative requests: the status and the routes, commands of the consistent core, and an operator's orders to
//! the node or to a replica. Appends and reads do not pass here (`requests`).

use crate::control::RouteTarget;
use crate::mailbox::origin::{Origin, QueuedRequest};
use crate::request::{
    Admin, AdminReply, InvalidReason, Read, Reply, Request, RequestError, Response, Routes,
    UnavailableReason, Write,
};
use crate::shard::{Shard, status};
use std::sync::Arc;
use tidelog_io::Io;
use tidelog_metadata::Command;
use tidelog_types::{AppendOptions, PartitionId};

impl Shard {
    /// Handles a request that is neither an append to a partition nor a read.
    pub(in crate::shard) fn administer(&mut self, io: &mut dyn Io, origin: Origin, request: Request) {
        self.agenda.mark();
        if let Some(error) = self.refusals().by_core(&origin, &request) {
            return self.network.answer(origin, Err(error));
        }
        if let Request::Read(Read::Routes { around }) = request {
            let routes = self.routes(around);
            return self.network.answer(origin, Ok(Reply::Routes(routes)));
        }
        let Some((origin, request)) = self.route_to_shard(origin, request) else { return };
        let response = match request {
            Request::Read(Read::Status { first, partitions_max }) => {
                Ok(Reply::Status(Box::new(self.status().page(first, partitions_max))))
            }
            Request::Admin(ref admin) if request.partition().is_none() => self.administer_node(admin, &[]),
            Request::Write(Write::Command { command }) => {
                if !Command::decode_authored(&command).is_some_and(|(command, _)| command.is_for_clients()) {
                    return self.with_replicas(io, |replicas, cx| replicas.pass_command(cx, command));
                }
                let command = self.control_host().complete_command(io, command);
                self.send_commands(io);
                let append = Request::append(PartitionId::CORE, AppendOptions::new(), command.into());
                return self.administer_replica(io, origin, append);
            }
            request => return self.administer_replica(io, origin, request),
        };
        self.network.answer(origin, response);
    }

    /// Combines the answers of the other shards and this one into the answer of the whole node.
    pub(in crate::shard) fn merge_replies(
        &mut self,
        request: &Request,
        parts: Vec<Response>,
        missing: usize,
    ) -> Response {
        if let Request::Read(Read::Status { first, partitions_max }) = request {
            let mut status = self.status().page(*first, *partitions_max);
            status::merge(&mut status, parts, missing, (*first, *partitions_max));
            return Ok(Reply::Status(Box::new(status)));
        }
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
            .refusals()
            .of(partition, &request)
            .or_else(|| self.control_host().refused_members(partition, &request))
        {
            return self.network.answer(origin, Err(error));
        }
        if let Request::Admin(Admin::Admit { node, address, replace }) = &request {
            let response = self.control_host().admit(io, (*node, address, *replace));
            self.send_commands(io);
            return self.network.answer(origin, response);
        }
        let Some(open) = self.state.open_mut() else { return };
        let (replicas, snapshots, mut cx) = open.split(io, &mut self.network, self.clock);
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
            self.administer(io, Origin::Node, Request::Write(Write::Command { command }));
        }
    }

    /// Records why the node could not make a raised feature level durable.
    pub(crate) fn raise_failed(&mut self, why: String) {
        self.control.level_raise.note_failure(why);
    }

    /// Names the leaders of this shard's replicas. For its partitions without a replica on this node, it names a node
    /// from the partition map. It says nothing about the partitions of other shards.
    fn routes(&mut self, around: PartitionId) -> Arc<Routes> {
        let mut cache = std::mem::take(&mut self.control.routes);
        let target = |partition| {
            let open = self.state.open().filter(|_| self.options.is_here(partition))?;
            match open.replicas.partitions.get(partition) {
                Some(local) => local.replica().leader().map(RouteTarget::Leader),
                None => self.refusals().holder(open, partition).map(RouteTarget::Replica),
            }
        };
        let nodes = (self.options.node, &*self.node, &*self.network.addresses);
        let routes = cache.page(self.clock.now, around, nodes, target);
        self.control.routes = cache;
        routes
    }
}
