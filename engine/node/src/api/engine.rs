//! [`Engine`]: a node whose shards run on their own threads, or on the application's threads (`tidelog::hosted`).
//!
//! **Lifecycle.** A node runs until [`Engine::stop`] or [`Engine::close`] is called on any clone, until the last clone
//! of [`Engine`] is dropped (which closes it), or until it fails. [`Cluster`], [`Partition`], [`LocalReplica`] and
//! [`Events`] do not keep it open; once it has stopped, their calls fail as *unavailable*.
//!
//! Closing completes all requests in flight, closes the WAL and unlocks the directory. When [`Engine::close`] or
//! [`Engine::ended`] completes, the directory can be opened again. Both may be called from any number of threads and as
//! often as needed, and always return the same outcome. A panic in a state machine, or in a waker that the shard calls,
//! stops the node with [`Panicked`](crate::EngineError::Panicked); the outcome of the requests in flight is then
//! unknown.

use crate::api::backend::{BackendState, EmbeddedBackend};
use crate::api::local_replica::LocalReplica;
use crate::api::waits::{Ended, WaitServing};
use crate::mailbox::archive::{ArchiveReads, BucketAccess};
use crate::mailbox::events::Events;
use crate::mailbox::forwarder::{Connect, Forwarder};
use crate::mailbox::handle_counters::Caller;
use crate::mailbox::inbox::Inbox;
use crate::mailbox::inbox_receiver::{InboxReceiver, inbox};
use crate::mailbox::inboxes::Inboxes;
use crate::mailbox::lifecycle::CatalogView;
use crate::mailbox::node_thread;
use crate::mailbox::shared_view::SharedView;
use crate::mailbox::watermarks::Watch;
use crate::model::partition_name::PartitionName;
use crate::model::state_machine::StateMachine;
use crate::request::{
    ArchiveReport, ErrorKind, InvalidReason, KafkaReport, Metrics, NodeStatus, Read, Reply, Request,
    RequestError, RequestKind, ShardReport,
};
use crate::runtime::OpenedNode;
use crate::shard::MachineFactory;
use std::sync::Arc;
use tidelog_api::backend::{Clock, SendOptions, send};
use tidelog_api::writes::RequestQueue;
use tidelog_api::{Cluster, Error, Partition, Pending};
use tidelog_io::Waker;
use tidelog_types::{Monotonic, PartitionId};

/// An open node, shared by all clones. Dropping the last clone closes the node and blocks until it has shut down. On
/// one of the node's own threads, the drop only requests the stop.
///
/// `tidelog::open` returns it.
#[derive(Clone, Debug)]
pub struct Engine {
    shared: Arc<BackendState>,
    opened: Arc<OpenedNode>,
    /// `None` in the handles of the node's own services, which must not keep it open.
    _owner: Option<Arc<NodeOwner>>,
}

/// Closes the node when dropped.
#[derive(Debug)]
struct NodeOwner {
    shared: Arc<BackendState>,
}

impl Engine {
    pub(super) fn new(inboxes: Inboxes, opened: OpenedNode) -> Engine {
        let shared = BackendState::new(inboxes, Clock::default());
        let owner = Arc::new(NodeOwner { shared: Arc::clone(&shared) });
        Engine { shared, opened: Arc::new(opened), _owner: Some(owner) }
    }

    /// Returns the engine for a service. It does not keep the node open, and its requests do not count as a client's.
    pub(super) fn for_service(&self) -> Engine {
        Engine {
            shared: self.shared.for_caller(Caller::Node),
            opened: Arc::clone(&self.opened),
            _owner: None,
        }
    }

    /// Makes the handles ([`Cluster`] and [`Partition`]) forward requests that this node cannot serve. The network
    /// crate calls this, once. `started_alone` says whether the node started as a single-node cluster.
    #[doc(hidden)]
    pub fn forward_through(&self, connect: Connect, started_alone: bool) {
        drop(self.shared.inboxes.first().lifecycle().forwarder.set(Forwarder::new(connect, started_alone)));
    }

    /// Returns the client that [`Self::forward_through`] has provided, which has the node's own identity.
    #[doc(hidden)]
    pub fn node_client<C: Clone + 'static>(&self) -> Result<C, Error> {
        let forwarder = self.shared.inboxes.first().lifecycle().forwarder.get();
        let client = forwarder.map(Forwarder::connected_client).transpose()?;
        client.and_then(|(_, client)| client.downcast_ref().cloned()).ok_or_else(|| {
            let reason = "this node has no network, so it has no cluster to administer: set node.listen";
            RequestError::invalid(InvalidReason::NotPermitted, reason).into()
        })
    }

    /// Returns the information that was gathered when the node was opened. The call does not wait.
    pub fn ready(&self) -> &OpenedNode {
        &self.opened
    }

    /// Returns the subset of handles that a simulated node also provides.
    #[doc(hidden)]
    pub fn handles(&self) -> Handles {
        Handles { shared: Arc::clone(&self.shared) }
    }

    /// Returns a handle to the logs of this node's cluster. The node serves a read from its own replica if it has one,
    /// and a write if that replica is the leader. It forwards every other request, and never retries a write whose
    /// outcome is unknown.
    pub fn cluster(&self) -> Cluster {
        self.shared.cluster()
    }

    /// Shorthand for [`Cluster::partition_by_id`].
    pub fn partition_by_id(&self, id: PartitionId) -> Partition {
        self.cluster().partition_by_id(id)
    }

    /// This node's own replica of the partition with this [id](Partition::id).
    pub fn replica(&self, id: PartitionId) -> LocalReplica {
        LocalReplica::new(&self.shared, id)
    }

    /// The number of the shard that holds, or would hold, this node's replica of a partition. The number never changes.
    pub fn shard_of(&self, id: PartitionId) -> u32 {
        self.shared.inboxes.shard_of(id) as u32
    }

    /// Shorthand for [`Cluster::request_queue`].
    pub fn request_queue(&self, in_flight_max: usize) -> RequestQueue {
        self.cluster().request_queue(in_flight_max)
    }

    /// Subscribes to the future events of this node: leadership changes, a disk that stalls or fails, low disk space,
    /// and the node's shutdown. At most `capacity` events (capped at 65,536) are buffered. Further events are dropped
    /// and counted.
    pub fn events(&self, capacity: usize) -> Events {
        self.shared.inboxes.first().lifecycle().events.subscribe(capacity)
    }

    /// Returns the counters and gauges of this node as of its last event-loop tick. The call sends no request, and is
    /// cheap enough to make at any frequency.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
    /// engine.cluster().open_log("default").wait()?.partition(0).append("two apples").wait()?;
    /// let metrics = engine.metrics();
    /// assert!(metrics.records > 0 && metrics.syncs > 0);
    /// println!("{} records in {} batches", metrics.records, metrics.batches);
    /// # engine.close().wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn metrics(&self) -> Metrics {
        self.shared.inboxes.metrics()
    }

    /// Returns the last report of each shard, with its histograms and alarms. A shard reports about once a second. The
    /// call sends no request, so it returns even while a shard hangs.
    ///
    /// # Examples
    /// ```no_run
    /// # let engine = tidelog::open(tidelog::config::Config::single("data")).wait()?;
    /// for report in engine.reports() {
    ///     println!("shard {}: 99% of the writes within {:?} µs", report.shard, report.write_us.quantile(0.99));
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn reports(&self) -> Vec<Arc<ShardReport>> {
        self.shared.inboxes.reports()
    }

    /// Returns the status of this node and its partitions.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
    /// for partition in engine.status().wait()?.partitions {
    ///     println!("partition {} is a {}", partition.partition, partition.role);
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn status(&self) -> Pending<NodeStatus> {
        self.status_from(PartitionId(0))
    }

    /// Returns the status of this node, with its partitions from `first` on.
    #[doc(hidden)]
    pub fn status_from(&self, first: PartitionId) -> Pending<NodeStatus> {
        let request = Request::Read(Read::Status { first, partitions_max: u32::MAX });
        let may_forward = false;
        let backend = EmbeddedBackend::new(&self.shared, PartitionId::CORE, may_forward);
        send(&*backend, request, &SendOptions::default(), |reply| match reply {
            Reply::Status(status) => Ok(*status),
            _ => Err(Error::unexpected_reply()),
        })
        .read_only()
    }

    /// Returns the reason why the node does not serve its log at the moment, for example because the cluster has not
    /// admitted it yet. Returns `None` while it serves.
    pub fn waiting_reason(&self) -> Option<String> {
        let lifecycle = self.shared.inboxes.first().lifecycle();
        lifecycle.serving()?.err().filter(|_| lifecycle.outcome().is_none())
    }

    /// Waits until the node serves its log: the cluster is bootstrapped, the WAL is open, and the peers do not reject
    /// the node. In the meantime, `on_waiting` is called with the reason for the wait, and again whenever that reason
    /// changes.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
    /// engine.wait_serving(|reason| eprintln!("waiting: {reason}")).wait()?; // in async code, use .await
    /// # engine.close().wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn wait_serving<F: FnMut(&str)>(&self, on_waiting: F) -> WaitServing<F> {
        WaitServing::new(self.shared.inboxes.first().clone(), on_waiting)
    }

    /// Stops the node, and returns a future that completes when it has shut down. New requests are rejected, requests in
    /// flight are completed, the WAL and all ports are closed, and the directory is unlocked.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// use tidelog::Config;
    /// let engine = tidelog::open(Config::single(dir.path())).wait()?;
    /// engine.close().wait()?; // in async code, use .await
    /// let reopened = tidelog::open(Config::single(dir.path())).wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn close(&self) -> Ended {
        self.stop();
        self.ended()
    }

    /// Returns a future that completes when the node has stopped, either because it has failed or because another
    /// handle has stopped or closed it. A process that only runs a node ends its `main` with this call.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let engine = tidelog::open(tidelog::Config::single(dir.path())).wait()?;
    /// let engine_clone = engine.clone();
    /// std::thread::spawn(move || engine_clone.stop());
    /// engine.ended().wait()?; // in async code, use .await
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn ended(&self) -> Ended {
        Ended::new(Arc::clone(self.shared.inboxes.first().lifecycle()))
    }

    /// Asks the node to stop, without waiting.
    pub fn stop(&self) {
        self.shared.inboxes.stop();
    }
}

impl Drop for NodeOwner {
    fn drop(&mut self) {
        self.shared.inboxes.stop();
        // The result can be ignored, because a failure has already been logged. On one of the node's own threads,
        // waiting would deadlock, so the node stops after the current event-loop tick instead.
        if !node_thread::on_shard_thread() {
            drop(self.shared.inboxes.first().lifecycle().wait());
        }
    }
}

/// Creates the command queue of a node that the caller drives itself, as the simulator does, without a thread of its
/// own. Returns the sending end and the receiving end for [`Node::open`](crate::node::Node::open).
#[doc(hidden)]
pub fn command_channel(capacity: usize, waker: Waker) -> (CommandSender, InboxReceiver) {
    let (inbox, receiver) = inbox(capacity, waker, Arc::default());
    (CommandSender { inbox }, receiver)
}

/// See [`command_channel`].
#[doc(hidden)]
#[derive(Debug)]
pub struct CommandSender {
    inbox: Inbox,
}

impl CommandSender {
    /// Returns the handles of the node that was opened with the other end.
    pub fn handles(self) -> Handles {
        self.handles_with(Vec::new())
    }

    /// Returns the handles of a node with several shards. `others` lists the shards after shard 0, in order.
    pub fn handles_with(self, others: Vec<CommandSender>) -> Handles {
        let inboxes = Inboxes::new(self.inbox, others.into_iter().map(|other| other.inbox).collect());
        let default_seed = 1;
        Handles { shared: BackendState::new(inboxes, Clock::manual(Monotonic(0), default_seed)) }
    }
}

/// Connects the shards of a node to each other, before they are opened with these command channels. The first channel
/// belongs to shard 0.
#[doc(hidden)]
pub fn connect_shards(channels: &mut [(CommandSender, InboxReceiver)]) {
    let shared_view = Arc::<SharedView>::default();
    shared_view.set_inboxes(channels.iter().map(|(sender, _)| sender.inbox.clone()).collect());
    channels.iter_mut().for_each(|(_, receiver)| receiver.shared_view = Some(Arc::clone(&shared_view)));
}

/// The handles of an [`Engine`], for a shard that the caller drives itself. They do not keep the node open. The caller
/// must not block on their requests, because the shard makes no progress in the meantime.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Handles {
    shared: Arc<BackendState>,
}

impl Handles {
    /// The node's cached copy of the catalog and of the permissions.
    pub fn catalog(&self) -> CatalogView {
        self.shared
            .inboxes
            .first()
            .lifecycle()
            .catalog
            .lock()
            .map(|catalog| catalog.clone())
            .unwrap_or_default()
    }

    /// Returns an engine for the node, whose handles use this clock. It does not keep the node open.
    pub fn engine(&self, clock: Clock, opened: OpenedNode) -> Engine {
        let shared = BackendState::new(self.shared.inboxes.clone(), clock);
        Engine { shared, opened: Arc::new(opened), _owner: None }
    }

    /// Returns handles whose requests count as those of `caller` in the metrics.
    #[must_use]
    pub fn for_caller(&self, caller: Caller) -> Handles {
        Handles { shared: self.shared.for_caller(caller) }
    }

    /// Counts an append that the Kafka gateway has rejected without passing it to a shard. If the partition is unknown,
    /// it counts for shard 0.
    pub fn count_rejected_batch(&self, partition: Option<PartitionId>, error: ErrorKind) {
        let inboxes = &self.shared.inboxes;
        let inbox = partition.map_or(inboxes.first(), |id| inboxes.for_partition(id));
        inbox.metrics().count_rejection(Caller::Kafka, RequestKind::Append, error);
    }

    /// Makes a report of the node's Kafka gateway part of the next reports of shard 0.
    pub fn publish_kafka_report(&self, report: KafkaReport) {
        self.shared.inboxes.first().metrics().publish_kafka_report(report);
    }

    /// Makes the shards pass their reads of archived records to the caller, which is the node's one archive.
    pub fn archive_reads(&self) -> ArchiveReads {
        self.shared.inboxes.archive_reads()
    }

    /// Tells the shards whether the node's archive can use the cluster's bucket.
    pub fn set_bucket_access(&self, access: BucketAccess) {
        self.shared.inboxes.set_bucket_access(access);
    }

    /// Makes a report of the node's archive part of the next reports of shard 0.
    pub fn publish_archive_report(&self, report: ArchiveReport) {
        self.shared.inboxes.first().metrics().publish_archive_report(report);
    }

    /// Tells the node's engines that the caller has stopped driving it.
    pub fn report_exit(&self, outcome: Result<(), crate::EngineError>) {
        self.shared.inboxes.first().lifecycle().finish(outcome);
    }

    /// As [`Engine::cluster`]. Nothing is forwarded.
    pub fn cluster(&self) -> Cluster {
        self.shared.cluster()
    }

    /// As [`Engine::partition_by_id`].
    pub fn partition_by_id(&self, id: PartitionId) -> Partition {
        self.cluster().partition_by_id(id)
    }

    /// As [`Engine::replica`].
    pub fn replica(&self, id: PartitionId) -> LocalReplica {
        LocalReplica::new(&self.shared, id)
    }

    /// Wakes `waker` whenever the local replica of a partition commits entries, which includes trims, and whenever its
    /// leadership changes or it is removed. A commit wakes the waker before any of its entries is acknowledged.
    ///
    /// A commit that races with this call may be missed, so read from the replica afterwards: every commit that the
    /// response does not reflect wakes the waker. The waker runs on the shard's thread, so it must return quickly, and
    /// must neither create nor drop a watch.
    pub fn watch(&self, id: PartitionId, waker: std::task::Waker) -> Watch {
        Watch::new(self.shared.inboxes.for_partition(id).lifecycle().replicas.watermarks(id), waker)
    }

    /// As [`Engine::shard_of`].
    pub fn shard_of(&self, id: PartitionId) -> usize {
        self.shared.inboxes.shard_of(id)
    }

    /// Sets the time that the handles see, and fires their due timers. Returns the deadline of the next timer.
    pub fn set_time(&self, now: Monotonic) -> Option<Monotonic> {
        self.shared.clock.advance(now)
    }

    /// Sets the seed of the handles' random numbers. Handles that write to one cluster need different seeds.
    #[must_use]
    pub fn seeded(self, seed: u64) -> Handles {
        let clock = Clock::manual(self.shared.clock.now(), seed);
        Handles { shared: BackendState::new(self.shared.inboxes.clone(), clock) }
    }

    /// As [`Engine::events`].
    pub fn events(&self, capacity: usize) -> Events {
        self.shared.inboxes.first().lifecycle().events.subscribe(capacity)
    }

    /// As [`Engine::metrics`].
    pub fn metrics(&self) -> Metrics {
        self.shared.inboxes.metrics()
    }

    /// See [`Engine::reports`].
    pub fn reports(&self) -> Vec<Arc<ShardReport>> {
        self.shared.inboxes.reports()
    }

    /// As [`Engine::request_queue`].
    pub fn request_queue(&self, in_flight_max: usize) -> RequestQueue {
        self.cluster().request_queue(in_flight_max)
    }
}

/// Returns a factory that creates state machines with `create`, for the case that all are of one type.
/// `tidelog::open_with` takes it; the crate's front page has an example.
pub fn machines<M: StateMachine>(
    mut create: impl FnMut(&PartitionName) -> Option<M> + Send + 'static,
) -> MachineFactory {
    Box::new(move |name| Some(Box::new(create(name)?)))
}

/// Returns a factory that creates no state machine for any partition.
pub fn no_machines() -> MachineFactory {
    Box::new(|_| Option::<Box<dyn StateMachine>>::None)
}
