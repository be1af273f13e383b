//! [`EmbeddedBackend`]: the backend that delivers the requests of *handles* (the application's `Cluster` and
//! `Partition` objects) to this node's shards, or forwards them to other nodes.
//!
//! A write goes to the local replica if that replica is the leader, and a read goes to the local replica if one exists.
//! Every other request is forwarded through a network client. A forwarded write keeps its session and its fencing
//! token. If the leadership moves before the local replica has accepted a write, the shard forwards it. As with any
//! leader change, a later append may then overtake it, unless both are in one session. A write with an unknown outcome
//! is never retried here, because only the caller knows whether a retry is safe.
//!
//! While the local disk keeps a replica from following its leader, reads of records are forwarded too. Queries, and
//! reads that wait for the local state machine, always stay local.

use crate::mailbox::forwarder::Forwarder;
use crate::mailbox::handle_counters::Caller;
use crate::mailbox::inbox::Inbox;
use crate::mailbox::inboxes::Inboxes;
use crate::mailbox::watermarks::SharedWatermarks;
use crate::request::{InvalidReason, Read, Request, RequestError, Until};
use std::sync::Arc;
use std::time::Duration;
use tidelog_api::Cluster;
use tidelog_api::backend::{Backend, Clock, OpenLogs, Responder, SendOptions};
use tidelog_api::reads::Target;
use tidelog_consensus::Role;
use tidelog_io::Waker;
use tidelog_types::PartitionId;

/// The default timeout for a read that waits until this node's log is fresh enough.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a call to the consistent core.
const CORE_CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The part of a node that handles use. It does not keep the node open.
#[derive(Debug)]
pub(crate) struct BackendState {
    /// The request queues of the node's shards.
    pub(crate) inboxes: Inboxes,
    pub(crate) clock: Clock,
    open_logs: OpenLogs,
    caller: Caller,
}

impl BackendState {
    pub(crate) fn new(inboxes: Inboxes, clock: Clock) -> Arc<BackendState> {
        Arc::new(BackendState { inboxes, clock, open_logs: OpenLogs::default(), caller: Caller::Application })
    }

    /// Returns the state for handles whose requests count as those of `caller`.
    pub(crate) fn for_caller(&self, caller: Caller) -> Arc<BackendState> {
        let BackendState { inboxes, clock, .. } = self;
        Arc::new(BackendState {
            inboxes: inboxes.clone(),
            clock: clock.clone(),
            open_logs: OpenLogs::default(),
            caller,
        })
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

    /// The node's forwarder, if this handle may use it.
    #[inline]
    fn forwarder(&self) -> Option<&Forwarder> {
        self.inbox.lifecycle().forwarder.get().filter(|_| self.may_forward)
    }

    /// Returns the forwarder, or `None` if the request should go to the local replica. `is_local_read` says that the
    /// request is a read which the local replica can serve even as a follower.
    #[inline]
    fn route(&self, is_local_read: bool, target: &Target) -> Option<&Forwarder> {
        let forwarder = self.forwarder()?;
        let is_local = matches!(target, Target::Leader)
            && match self.watermarks.leadership() {
                Some(leadership) if is_local_read || leadership.role == Role::Leader => true,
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
        mut responder: Responder,
    ) -> Option<&Waker> {
        let is_local_read = match &request {
            Request::Read(Read::Records { wait_policy, .. }) => {
                wait_policy.until == Until::Applied || !self.watermarks.is_held_back()
            }
            request => matches!(request, Request::Read(Read::Query { .. })),
        };
        if let Some(forwarder) = self.route(is_local_read, &send_options.target) {
            return forwarder.forward(request, send_options, responder);
        } else if self.forwarder().is_some() {
            responder.allow_forwarding();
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
        let must_wake_shard = inbox.enqueue(request, responder, self.shared.caller);
        must_wake_shard.then(|| inbox.waker())
    }

    fn on_read_dropped(&self, partition: PartitionId) {
        self.inbox.notify_cancelled_read();
        if let Some(client) = self.inbox.lifecycle().forwarder.get().and_then(Forwarder::client) {
            client.backend().on_read_dropped(partition);
        }
    }

    fn reads_locally(&self) -> bool {
        self.route(!self.watermarks.is_held_back(), &Target::Leader).is_none()
    }

    fn cluster_tag(&self) -> Option<u32> {
        let from_core = || self.inbox.lifecycle().replicas.watermarks(PartitionId::CORE).cluster();
        let from_client = || self.inbox.lifecycle().forwarder.get()?.client()?.backend().cluster_tag();
        self.watermarks.cluster().or_else(from_core).or_else(from_client)
    }

    fn open_logs(&self) -> &OpenLogs {
        &self.shared.open_logs
    }

    fn clock(&self) -> &Clock {
        &self.shared.clock
    }
}
