//! [`EmbeddedBackend`]: the back-end that carries the requests of handles to this node's shards, or forwards them.
//!
//! A write goes to the local replica if that leads, and a read if it exists. Everything else is forwarded through a
//! client, with its session and its fence. The choice is made once for each request. A write whose outcome is unknown
//! is never repeated here: only the caller knows whether that is wanted.

use crate::mailbox::inbox::Inbox;
use crate::mailbox::inboxes::Inboxes;
use crate::mailbox::marks::SharedMarks;
use crate::request::{InvalidReason, Read, Request, RequestError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tidelog_api::backend::{Backend, Clock, OpenLogs, Responder, Via};
use tidelog_api::reads::Target;
use tidelog_api::{Cluster, Error};
use tidelog_consensus::Role;
use tidelog_io::Waker;
use tidelog_types::PartitionId;

/// The longest time for which a read waits until this node's log is fresh enough.
const READ_TIME: Duration = Duration::from_secs(30);
/// The time for a call to the consistent core.
const CALL_TIME: Duration = Duration::from_secs(30);

/// Connects a client to the cluster of this node.
pub type Connect = Box<dyn Fn() -> Result<Cluster, Error> + Send + Sync>;

/// The part of a node that handles use. It does not keep the node open.
#[derive(Debug)]
pub(crate) struct BackendState {
    pub(crate) inboxes: Inboxes,
    pub(crate) clock: Clock,
    pub(crate) forwarder: OnceLock<Forwarder>,
    open_logs: OpenLogs,
}

/// The client through which a node forwards. It is started for the first request that needs it.
pub(crate) struct Forwarder {
    connect: Connect,
    client: OnceLock<Cluster>,
    /// Whether the node began alone. Unless it knows of another leader, it is about to lead itself.
    began_alone: bool,
}

impl std::fmt::Debug for Forwarder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Forwarder")
    }
}

impl Forwarder {
    pub(crate) fn new(connect: Connect, began_alone: bool) -> Forwarder {
        Forwarder { connect, client: OnceLock::new(), began_alone }
    }

    #[cold]
    fn forward(&self, request: Request, via: &Via, responder: Responder) -> Option<&Waker> {
        let client = match self.client.get().map_or_else(|| self.start(), Ok) {
            Ok(client) => client,
            Err(error) => {
                responder.fail(error);
                return None;
            }
        };
        client.backend().submit(request, &Via { once: true, ..via.clone() }, responder)
    }

    fn start(&self) -> Result<&Cluster, Error> {
        let client = (self.connect)()?;
        Ok(self.client.get_or_init(|| client))
    }
}

impl BackendState {
    pub(crate) fn new(inboxes: Inboxes, clock: Clock) -> Arc<BackendState> {
        Arc::new(BackendState { inboxes, clock, forwarder: OnceLock::new(), open_logs: OpenLogs::default() })
    }

    pub(crate) fn cluster(self: &Arc<Self>) -> Cluster {
        Cluster::new(EmbeddedBackend::new(self, PartitionId::CORE, true), CALL_TIME)
    }
}

/// The way to one partition.
#[derive(Debug)]
pub(crate) struct EmbeddedBackend {
    shared: Arc<BackendState>,
    /// The inbox of the partition's shard.
    pub(crate) inbox: Inbox,
    pub(crate) marks: Arc<SharedMarks>,
    forwards: bool,
}

impl EmbeddedBackend {
    pub(crate) fn new(
        shared: &Arc<BackendState>,
        partition: PartitionId,
        forwards: bool,
    ) -> Arc<EmbeddedBackend> {
        let inbox = shared.inboxes.of(partition).clone();
        let marks = inbox.life_cycle().replicas.marks(partition);
        Arc::new(EmbeddedBackend { shared: Arc::clone(shared), inbox, marks, forwards })
    }

    /// Returns the forwarder, unless the local replica is to get the request.
    #[inline]
    fn forwarder(&self, is_read: bool, target: &Target) -> Option<&Forwarder> {
        let forwarder = self.shared.forwarder.get().filter(|_| self.forwards)?;
        let stays = matches!(target, Target::Leader)
            && match self.marks.leadership() {
                Some(known) if is_read || known.role == Role::Leader => true,
                known => forwarder.began_alone && known.is_none_or(|known| known.leader.is_none()),
            };
        // A node that has ended refuses everything itself.
        (!stays && self.inbox.life_cycle().outcome().is_none()).then_some(forwarder)
    }
}

impl Backend for EmbeddedBackend {
    fn for_partition(self: Arc<Self>, partition: PartitionId) -> Arc<dyn Backend> {
        EmbeddedBackend::new(&self.shared, partition, self.forwards)
    }

    fn submit(&self, mut request: Request, via: &Via, responder: Responder) -> Option<&Waker> {
        let is_read = matches!(request, Request::Read(Read::Records { .. } | Read::Query { .. }));
        if let Some(forwarder) = self.forwarder(is_read, &via.target) {
            return forwarder.forward(request, via, responder);
        }
        if !matches!(via.target, Target::Leader) && self.inbox.life_cycle().outcome().is_none() {
            let why = "this handle reaches only its own node: use the default target, or open the node with tidelog_net::open";
            responder.fail(RequestError::invalid(InvalidReason::UnknownNode, why));
            return None;
        }
        if let Request::Read(Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. }) =
            &mut request
            && wait_policy.time.is_zero()
        {
            wait_policy.time = via.timeout.unwrap_or(READ_TIME);
        }
        let inbox = self.shared.inboxes.of(request.partition().unwrap_or(PartitionId::CORE));
        inbox.hand_over(request, responder).then(|| inbox.waker())
    }

    fn note_dropped(&self, partition: PartitionId) {
        self.inbox.note_dropped();
        if let Some(client) = self.shared.forwarder.get().and_then(|forwarder| forwarder.client.get()) {
            client.backend().note_dropped(partition);
        }
    }

    fn reads_locally(&self) -> bool {
        self.forwarder(true, &Target::Leader).is_none()
    }

    fn cluster_tag(&self) -> Option<u32> {
        let of_core = || self.inbox.life_cycle().replicas.marks(PartitionId::CORE).cluster();
        let of_client = || self.shared.forwarder.get()?.client.get()?.backend().cluster_tag();
        self.marks.cluster().or_else(of_core).or_else(of_client)
    }

    fn open_logs(&self) -> &OpenLogs {
        &self.shared.open_logs
    }

    fn clock(&self) -> &Clock {
        &self.shared.clock
    }
}
