//! [`EmbeddedBackend`]: the backend that delivers the requests of *handles* (the application's `Cluster` and
//! `Partition` objects) to this node's shards, or forwards them to other nodes.
//!
//! A write goes to the local replica if that replica is the leader, and a read goes to the local replica if one exists.
//! Every other request is forwarded through a network client. A forwarded write keeps its session (which deduplicates
//! retries) and its fencing token. The route is chosen once per request. A write with an unknown outcome is never
//! retried here, because only the caller knows whether a retry is safe.

use crate::mailbox::inbox::Inbox;
use crate::mailbox::inboxes::Inboxes;
use crate::mailbox::watermarks::SharedWatermarks;
use crate::request::{InvalidReason, Read, Request, RequestError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tidelog_api::backend::{Backend, Clock, OpenLogs, Responder, SendOptions};
use tidelog_api::reads::Target;
use tidelog_api::{Cluster, Error};
use tidelog_consensus::Role;
use tidelog_io::Waker;
use tidelog_types::PartitionId;

/// The default timeout for a read that waits until this node's log is fresh enough.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a call to the consistent core, the partition that stores the cluster's metadata.
const CORE_CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Connects a client to the cluster of this node.
pub type Connect = Box<dyn Fn() -> Result<Cluster, Error> + Send + Sync>;

/// The part of a node that handles use. It does not keep the node open.
#[derive(Debug)]
pub(crate) struct BackendState {
    /// The request queues of the node's shards.
    pub(crate) inboxes: Inboxes,
    pub(crate) clock: Clock,
    /// Not set if the node has no network.
    pub(crate) forwarder: OnceLock<Forwarder>,
    open_logs: OpenLogs,
}

/// The client through which a node forwards requests. It is connected on the first request that needs it.
pub(crate) struct Forwarder {
    connect: Connect,
    client: OnceLock<Cluster>,
    /// Whether the node started as a single-node cluster. Unless the node knows of another leader, it is then about to
    /// become the leader itself, so its requests are not forwarded.
    started_alone: bool,
}

impl std::fmt::Debug for Forwarder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Forwarder")
    }
}

impl Forwarder {
    pub(crate) fn new(connect: Connect, started_alone: bool) -> Forwarder {
        Forwarder { connect, client: OnceLock::new(), started_alone }
    }

    fn forward(&self, request: Request, send_options: &SendOptions, responder: Responder) -> Option<&Waker> {
        let client = match self.client.get().map_or_else(|| self.connect_client(), Ok) {
            Ok(client) => client,
            Err(error) => {
                responder.fail(error);
                return None;
            }
        };
        client.backend().submit(request, &SendOptions { no_retry: true, ..send_options.clone() }, responder)
    }

    fn connect_client(&self) -> Result<&Cluster, Error> {
        let client = (self.connect)()?;
        Ok(self.client.get_or_init(|| client))
    }
}

impl BackendState {
    pub(crate) fn new(inboxes: Inboxes, clock: Clock) -> Arc<BackendState> {
        Arc::new(BackendState { inboxes, clock, forwarder: OnceLock::new(), open_logs: OpenLogs::default() })
    }

    pub(crate) fn cluster(self: &Arc<Self>) -> Cluster {
        let may_forward = true;
        Cluster::new(EmbeddedBackend::new(self, PartitionId::CORE, may_forward), CORE_CALL_TIMEOUT)
    }
}

/// The route from a handle to one partition.
#[derive(Debug)]
pub(crate) struct EmbeddedBackend {
    shared: Arc<BackendState>,
    /// The inbox of the partition's shard.
    pub(crate) inbox: Inbox,
    pub(crate) watermarks: Arc<SharedWatermarks>,
    may_forward: bool,
}

impl EmbeddedBackend {
    pub(crate) fn new(
        shared: &Arc<BackendState>,
        partition: PartitionId,
        may_forward: bool,
    ) -> Arc<EmbeddedBackend> {
        let inbox = shared.inboxes.for_partition(partition).clone();
        let watermarks = inbox.lifecycle().replicas.watermarks(partition);
        Arc::new(EmbeddedBackend { shared: Arc::clone(shared), inbox, watermarks, may_forward })
    }

    /// Returns the forwarder, or `None` if the request should go to the local replica.
    #[inline]
    fn forwarder(&self, is_read: bool, target: &Target) -> Option<&Forwarder> {
        let forwarder = self.shared.forwarder.get().filter(|_| self.may_forward)?;
        let is_local = matches!(target, Target::Leader)
            && match self.watermarks.leadership() {
                Some(leadership) if is_read || leadership.role == Role::Leader => true,
                leadership => {
                    forwarder.started_alone && leadership.is_none_or(|leadership| leadership.leader.is_none())
                }
            };
        // A stopped node does not forward, but rejects every request itself.
        (!is_local && self.inbox.lifecycle().outcome().is_none()).then_some(forwarder)
    }
}

impl Backend for EmbeddedBackend {
    fn for_partition(self: Arc<Self>, partition: PartitionId) -> Arc<dyn Backend> {
        EmbeddedBackend::new(&self.shared, partition, self.may_forward)
    }

    fn submit(
        &self,
        mut request: Request,
        send_options: &SendOptions,
        responder: Responder,
    ) -> Option<&Waker> {
        let is_read = matches!(request, Request::Read(Read::Records { .. } | Read::Query { .. }));
        if let Some(forwarder) = self.forwarder(is_read, &send_options.target) {
            return forwarder.forward(request, send_options, responder);
        }
        if !matches!(send_options.target, Target::Leader) && self.inbox.lifecycle().outcome().is_none() {
            let reason = "this node has no network, so it reaches no other node: use the default target";
            responder.fail(RequestError::invalid(InvalidReason::UnknownNode, reason));
            return None;
        }
        if let Request::Read(Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. }) =
            &mut request
            && wait_policy.time.is_zero()
        {
            wait_policy.time = send_options.timeout.unwrap_or(READ_TIMEOUT);
        }
        let inbox = self.shared.inboxes.for_partition(request.partition().unwrap_or(PartitionId::CORE));
        let must_wake_shard = inbox.enqueue(request, responder);
        must_wake_shard.then(|| inbox.waker())
    }

    fn on_read_dropped(&self, partition: PartitionId) {
        self.inbox.notify_cancelled_read();
        if let Some(client) = self.shared.forwarder.get().and_then(|forwarder| forwarder.client.get()) {
            client.backend().on_read_dropped(partition);
        }
    }

    fn reads_locally(&self) -> bool {
        let is_read = true;
        self.forwarder(is_read, &Target::Leader).is_none()
    }

    fn cluster_tag(&self) -> Option<u32> {
        let from_core = || self.inbox.lifecycle().replicas.watermarks(PartitionId::CORE).cluster();
        let from_client = || self.shared.forwarder.get()?.client.get()?.backend().cluster_tag();
        self.watermarks.cluster().or_else(from_core).or_else(from_client)
    }

    fn open_logs(&self) -> &OpenLogs {
        &self.shared.open_logs
    }

    fn clock(&self) -> &Clock {
        &self.shared.clock
    }
}
