//! Administrative requests: the status and the routes, commands of the consistent core, and an operator's orders to
//! the node or to a replica. Appends and reads do not pass here (`requests`).

use super::open_wal::split;
use super::write_queue::QueuedRequest;
use super::{Shard, answer};
use crate::control::{AdmissionAction, Nodes, ReplicaSet, RouteTarget, check_members};
use crate::mailbox::origin::Origin;
use crate::request::{
    Admin, AdminReply, InvalidReason, Operation, Read, Reply, Request, RequestError, Response, Routes, Write,
};
use bytes::Bytes;
use std::sync::Arc;
use tidelog_io::Io;
use tidelog_metadata::{Command, Core};
use tidelog_types::{Address, AppendOptions, NodeId, PartitionId};

impl Shard {
    /// Handles a request that is neither an append to a partition nor a read.
    pub(super) fn administer(&mut self, io: &mut dyn Io, origin: Origin, request: Request) {
        if let Some(error) = self.refused_by_core(&origin, &request) {
            return answer(&mut *self.transport, origin, Err(error));
        }
        if let Request::Read(Read::Routes { around }) = request {
            let routes = self.routes(around);
            return answer(&mut *self.transport, origin, Ok(Reply::Routes(routes)));
        }
        let Some((origin, request)) = self.pass_on(origin, request) else { return };
        let response = match request {
            Request::Read(Read::Status { first, partitions_max }) => {
                Ok(Reply::Status(Box::new(self.status_of(first, partitions_max))))
            }
            Request::Admin(ref admin) if request.partition().is_none() => self.administer_node(admin, &[]),
            Request::Write(Write::Command { command }) => {
                if !Command::decode_authored(&command).is_some_and(|(command, _)| command.is_for_clients()) {
                    return self.pass_command(io, command);
                }
                let command = self.complete_command(io, command);
                let append = Request::append(PartitionId::CORE, AppendOptions::new(), command.into());
                return self.administer_replica(io, origin, append);
            }
            request => return self.administer_replica(io, origin, request),
        };
        answer(&mut *self.transport, origin, response);
    }

    /// Carries out this shard's part of an order to the node. Shard 0 comes last, and has the answers of the `others`.
    pub(super) fn administer_node(&mut self, admin: &Admin, others: &[Reply]) -> Response {
        Ok(Reply::Admin(match *admin {
            Admin::AcceptTime => AdminReply::TimeAccepted { step_ms: self.steady.accept() },
            Admin::Drain { drained } => {
                let led = others.iter().map(|other| match other {
                    Reply::Admin(AdminReply::Drained { leads }) => *leads,
                    _ => 0,
                });
                AdminReply::Drained { leads: led.sum::<u64>() + self.set_drained(drained) }
            }
            Admin::Raise => AdminReply::Raised { level: self.raise()? },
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
        if let Some(error) =
            self.refusal(partition, &request).or_else(|| self.refused_members(partition, &request))
        {
            return answer(&mut *self.transport, origin, Err(error));
        }
        if let Request::Admin(Admin::Admit { node, address, replace }) = &request {
            let response = self.admit(io, (*node, address, *replace));
            return answer(&mut *self.transport, origin, response);
        }
        let Some(open) = self.state.open_mut() else { return };
        let (replicas, snapshots, mut cx) = open.split(io, &mut *self.transport, self.clock, &self.addresses);
        match request {
            Request::Admin(Admin::Snapshot { .. }) => snapshots.ask(&mut cx, partition, origin),
            Request::Read(Read::Export { end, part, .. }) => {
                let replica =
                    replicas.partitions.get_mut(partition).expect("a request without a replica is refused");
                snapshots.exports.ask(&mut cx, replica, origin, (end, part));
            }
            _ => replicas.give(&mut cx, QueuedRequest { origin, partition, request }),
        }
    }

    /// Returns the refusal of a request that must not reach the core's log. The shard that receives the request decides
    /// this, because the core's shard cannot tell a client's forwarded request from a node's.
    fn refused_by_core(&self, origin: &Origin, request: &Request) -> Option<RequestError> {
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
                    Some(command) => return self.core_replica()?.refusal_of(&command),
                }
            }
            _ => return None,
        };
        Some(RequestError::invalid(InvalidReason::NotPermitted, why))
    }

    /// Returns the refusal of a change of members that is invalid regardless of the partition's decision. Only a leader
    /// refuses, because a follower may not have the entries yet that name the nodes.
    fn refused_members(&self, partition: PartitionId, request: &Request) -> Option<RequestError> {
        let leader = self.state.open()?.replicas.partitions.led(partition)?;
        match request {
            Request::Admin(Admin::Reconfigure { voters, learners, force, .. }) => {
                let nodes = Nodes::new(self.options.node, &self.node, &self.addresses, &self.directories);
                let map = self.node.map.as_deref();
                check_members((partition, leader), (voters, learners, *force), map, nodes).err()
            }
            _ => None,
        }
    }

    /// Appends a node's command here, if this replica leads the core, or sends it to the leader.
    fn pass_command(&mut self, io: &mut dyn Io, command: Bytes) {
        let core = PartitionId::CORE;
        let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        else {
            return;
        };
        let Some(replica) = replicas.partitions.get_mut(core) else { return };
        if replica.replica().is_leader() {
            let request = Request::append(core, AppendOptions::new(), command.into());
            // If there is no room, the command is sent again later.
            drop(replica.request(&mut cx, Origin::Node, &request));
            replicas.touched.insert(core);
        } else {
            replica.pass_command(&mut cx, command);
        }
    }

    fn admit(&mut self, io: &mut dyn Io, asked: (NodeId, &Address, bool)) -> Response {
        let core = self.state.open().and_then(|open| open.replicas.partitions.get(PartitionId::CORE));
        let core = core.ok_or(RequestError::NoSuchPartition(PartitionId::CORE))?;
        let nodes = Nodes::new(self.options.node, &self.node, &self.addresses, &self.directories);
        let (core, mut action) = ((core, core.core().map(Core::map)), None);
        let response = self.admission.admit(self.clock.now, asked, core, nodes, &mut action);
        match action {
            Some(AdmissionAction::Lookup(node, address)) => self.transport.seek(io, node, address),
            Some(AdmissionAction::Record(command)) => self.command_core(io, &command),
            None => {}
        }
        response
    }

    /// Drains or undrains this node. Returns how many partitions it leads now.
    pub(super) fn set_drained(&mut self, drained: bool) -> u64 {
        self.balancer.set_drained(self.clock.now, drained);
        let partitions = self.state.open().into_iter().flat_map(|open| open.replicas.partitions.iter());
        partitions.filter(|(_, p)| p.replica().is_leader()).count() as u64
    }

    /// Asks the node to raise the feature level to the one that this program supports. Returns the level in use.
    pub(super) fn raise(&mut self) -> Result<u32, RequestError> {
        let nodes = Nodes::new(self.options.node, &self.node, &self.addresses, &self.directories);
        let replicas = self.state.open().map(|open| &open.replicas.partitions);
        self.level_raise.request((self.node.feature_level, self.options.feature_level), replicas, nodes)?;
        Ok(self.node.feature_level)
    }

    /// Records why the node could not make a raised feature level durable.
    pub(crate) fn raise_failed(&mut self, why: String) {
        self.level_raise.note_failure(why);
    }

    /// Names the leaders of this shard's replicas. For its partitions without a replica on this node, it names a node
    /// from the partition map. It says nothing about the partitions of other shards.
    fn routes(&mut self, around: PartitionId) -> Arc<Routes> {
        let mut cache = std::mem::take(&mut self.routes);
        let target = |partition| {
            let open = self.state.open().filter(|_| self.options.is_here(partition))?;
            match open.replicas.partitions.get(partition) {
                Some(local) => local.replica().leader().map(RouteTarget::Leader),
                None => self.holder(open, partition).map(RouteTarget::Replica),
            }
        };
        let nodes = (self.options.node, &*self.node, &*self.addresses);
        let routes = cache.page(self.clock.now, around, nodes, target);
        self.routes = cache;
        routes
    }
}
