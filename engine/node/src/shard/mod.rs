//! The shard: one thread that owns a WAL, the replicas stored in it, and a network transport.
//!
//! `Shard::run_tick` is the body of the event loop. A tick collects I/O completions, peer messages and requests, passes
//! each to the replica that it concerns, writes all new records as one WAL batch, sends the outgoing messages, and
//! returns the time at which it must run again. Nothing in a tick blocks, and the shard never calls back into the node
//! above it.
//!
//! | Module | Content |
//! |---|---|
//! | `housekeeping` | the steps of a tick that appends do not need |
//! | `scheduler` | decides which ticks run the housekeeping |
//! | `requests` | the path of a request to its replica: routing, rejections, admin requests |
//! | `replicas` | the replicas and their pending work: the `WriteQueue`, buffered messages, removed replicas |
//! | `replica_manager` | starts and removes replicas and their state machines |
//! | `catalog` | the shard's progress through the catalog of logs |
//! | `open_wal` | an open WAL, and everything that exists only with it |
//! | `wal_state` | the states of the WAL |
//! | `lifecycle` | the transitions between these states |
//! | `recovery` | builds the state of each partition from the records of the WAL |
//! | `stop` | the phases of a graceful shutdown |
//! | `status` | reports for operators: the status, counters, alarms |
//! | `network` | the transport, the connected peers and their addresses |
//! | `disk_watch` | disk stalls and free space |
//! | `files` | the small files next to the WAL, and the steady clock, which persists its time in one of them |
//! | `control` | executes the control plane's decisions |
//!
//! Further components are in [`crate::services`] and [`crate::control`].
//!
//! After a failed write or fsync, the shard has *failed*: waiting writers get `Unknown`, the replicas are dropped, and
//! the node reopens the WAL from disk. The replicas then restart as followers (R12). The third failure within ten
//! minutes stops the node. Running out of space does not count as a failure.

mod catalog;
mod control;
mod disk_watch;
pub(crate) mod files;
mod housekeeping;
mod lifecycle;
mod network;
mod open_wal;
pub(crate) mod recovery;
pub(crate) mod replica_manager;
mod replicas;
mod requests;
mod scheduler;
mod status;
mod stop;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod wal_state;

use control::ControlHost;
use disk_watch::DiskWatch;
use network::Network;
use open_wal::OpenWal;
use replica_manager::ReplicaManager;
use replica_manager::state_machines::StateMachines;
use replicas::{ReplicaChange, Replicas};
use requests::siblings::{NodeRequest, Siblings};
use scheduler::Scheduler;
use status::StatusView;
use stop::StopState;
use wal_state::WalState;
use wal_state::split;

use crate::config::Switch;
use crate::control::ControlPlane;
use crate::mailbox::inbox_receiver::InboxReceiver;
use crate::mailbox::reply_to::ReplyTo;
use crate::mailbox::watermarks::Leadership;
use crate::model::address_book::AddressBook;
use crate::model::error::Error;
use crate::model::identity::{ExclusionReason, Identity};
use crate::model::options::Options;
use crate::model::partition_name::PartitionName;
use crate::model::state_machine::StateMachine;
use crate::model::transport::{QueueLevel, Transport, TransportEvent};
use crate::model::view::{NodeView, ShardEvent};
use crate::model::wal_epochs::PeerEpochs;
use crate::replica::{Context, PartitionReplica};
use crate::request::{AlarmKind, BusyReason, Read, Reply, Request, RequestError};
use crate::services::ApplyThreads;
use files::steady_clock::SteadyClock;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{Observation, Replica};
use tidelog_io::{Completion, Io, IoClass, Output, Wait};
use tidelog_types::memory::RETAINED_QUEUE_CAPACITY;
use tidelog_types::{Clock, Monotonic, PartitionId, ReplicatedMs};
use tidelog_wal::{RecoveryReport, Wal, WalEvent};

/// The error that a writer gets when the disk is full.
const DISK_FULL: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(500), reason: BusyReason::DiskFull };
/// How long a stopping shard waits for the disk to finish its writes, after all requests have been responded to.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the state machine of a partition, or returns `None` if it has none. The factory is called on a shard's
/// thread whenever a replica starts, so work that may block belongs in [`StateMachine::open`].
pub type MachineFactory = Box<dyn FnMut(&PartitionName) -> Option<Box<dyn StateMachine>> + Send>;

/// The result of a tick (one iteration of a shard's event loop).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TickOutcome {
    /// The shard must tick again when an operation completes, and at this time at the latest.
    WakeAt(Monotonic),
    /// The shard has stopped cleanly.
    Stopped,
}

/// The newest timestamp in the logs of a shard's replicas. Logs that are being restored are ignored, because their
/// timestamps are still in the past.
fn newest_timestamp(open: Option<&OpenWal>) -> ReplicatedMs {
    let replicas = open.into_iter().flat_map(|open| open.replicas.partitions.iter());
    let logs =
        replicas.map(|(_, replica)| replica.replica().log()).filter(|log| !log.newest_state().is_restoring());
    logs.map(|log| log.newest_timestamp()).max().unwrap_or_default()
}

/// One shard with its WAL, its replicas and its transport.
pub struct Shard {
    pub(crate) options: Options,
    pub(crate) network: Network,
    inbox: InboxReceiver,
    /// The latest view that the node has published.
    pub(crate) node: Arc<NodeView>,
    started_at: Monotonic,
    state: WalState,
    /// Declared after `state`, so that it is dropped after the replicas and can wait for the last calls of their state
    /// machines.
    replica_manager: ReplicaManager,
    stop: StopState,
    pub(crate) disk: DiskWatch,
    meter: status::meter::Meter,
    monitor: status::monitor::Monitor,
    control: ControlPlane,
    scheduler: Scheduler,
    /// The time at which the last tick asked to run again.
    next_tick_at: Monotonic,
    /// The clock readings for this tick, with the steady clock in place of the wall clock.
    clock: Clock,
    steady_clock: SteadyClock,
    completions: Vec<Completion>,
    wal_events: Vec<WalEvent>,
    /// The other shards of this node, or `None` if the node has only one shard.
    siblings: Option<Siblings>,
}

impl Shard {
    /// Creates a shard that has no WAL and does not listen yet.
    pub(crate) fn new(
        io: &mut dyn Io,
        options: Options,
        transport: Box<dyn Transport>,
        inbox: InboxReceiver,
        machine_factory: MachineFactory,
    ) -> Shard {
        let clock = io.clock();
        let threads = ApplyThreads::new(inbox.has_threads.then(|| io.waker()), options.call_delay_max());
        let siblings = inbox.shared_view.clone().map(|shared_view| Siblings::new(shared_view, io.waker()));
        Shard {
            network: Network::new(&options, transport),
            replica_manager: ReplicaManager::new(
                &options,
                StateMachines::new(machine_factory, threads),
                Arc::clone(&inbox.lifecycle),
            ),
            control: ControlPlane::new(&options),
            steady_clock: SteadyClock::new(&options, clock),
            disk: DiskWatch::new(&options, clock.now),
            monitor: status::monitor::Monitor::new(&options, &inbox.metrics),
            options,
            inbox,
            node: Arc::default(),
            started_at: clock.now,
            state: WalState::Unopened,
            stop: StopState::NotRequested,
            meter: status::meter::Meter::default(),
            scheduler: Scheduler::default(),
            next_tick_at: clock.now,
            clock,
            completions: Vec::new(),
            wal_events: Vec::new(),
            siblings,
        }
    }

    /// Loads the time of day that the shard saved last. This must be called before the WAL is opened.
    ///
    /// # Errors
    /// If the directory cannot be used.
    pub(crate) fn load_saved_time(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.steady_clock.load(io, &self.options)
    }

    /// Starts listening and connecting to peers. Returns the listen address.
    ///
    /// # Errors
    /// If the shard cannot listen on its address.
    pub(crate) fn listen(
        &mut self,
        io: &mut dyn Io,
        identity: &Identity,
        peer_epochs: PeerEpochs,
    ) -> Result<Option<SocketAddr>, Error> {
        self.apply_addresses(io);
        let hello = self.node.hello(&self.options, identity);
        self.network.transport.restore_peer_epochs(peer_epochs);
        let address = self.network.transport.start(io, hello)?;
        self.steady_clock.start(io.clock(), newest_timestamp(self.state.as_open()));
        // The time spent on WAL recovery must not count as a process pause, or against the peers' timeouts.
        self.clock = self.steady_clock.read(io.clock());
        self.next_tick_at = self.clock.now;
        Ok(address)
    }

    /// Sends the node's current hello to the peers.
    pub(crate) fn send_hello(&mut self, io: &mut dyn Io, identity: &Identity) {
        let hello = self.node.hello(&self.options, identity);
        self.network.transport.update_hello(io, hello);
    }

    /// Applies a new view of the node.
    pub(crate) fn apply_view(&mut self, node: Arc<NodeView>) {
        self.scheduler.request_housekeeping();
        if self.options.owns_partition(PartitionId::CORE)
            && let Ok(mut catalog) = self.inbox.lifecycle.catalog.lock()
        {
            (catalog.map, catalog.access_version) =
                (node.map.clone(), node.addresses.allowlist().access_version);
        }
        let previous_view = std::mem::replace(&mut self.node, node);
        self.control_host().on_view_changed(&previous_view);
    }

    /// The nodes of the cluster as this shard knows them, for the simulator's checkers.
    pub fn addresses(&self) -> &AddressBook {
        &self.network.addresses
    }

    /// Applies the node's address book, if it has changed.
    pub(crate) fn apply_addresses(&mut self, io: &mut dyn Io) {
        if Arc::ptr_eq(&self.network.addresses, &self.node.addresses) {
            return;
        }
        self.control.admission.on_address_book_change(&self.network.addresses, &self.node.addresses);
        self.network.addresses = Arc::clone(&self.node.addresses);
        self.network.transport.set_address_book(io, &self.network.addresses);
    }

    /// Marks the node as excluded from the cluster. The next tick closes the shard's channels.
    pub(crate) fn exclude(&mut self, reason: ExclusionReason) {
        self.scheduler.request_housekeeping();
        if let Some(open) = self.state.as_open_mut() {
            open.outbox.exclude(reason);
        }
    }

    /// Records why the node could not make a raised feature level durable.
    pub(crate) fn on_feature_level_raise_failed(&mut self, reason: String) {
        self.control.feature_upgrade.record_failure(reason);
    }

    /// Whether the node should open this shard's WAL now.
    pub(crate) fn should_open_wal(&self) -> bool {
        self.state.should_reopen() && !self.stop.rejects_work()
    }

    /// Requests an immediate tick after the node has changed this shard. That tick polls all replicas.
    pub(crate) fn request_tick(&mut self, io: &mut dyn Io) -> Monotonic {
        self.clock = self.steady_clock.read(io.clock());
        self.next_tick_at = self.clock.now;
        self.scheduler.request_housekeeping();
        self.next_tick_at
    }

    pub(crate) fn clock(&self) -> Clock {
        self.clock
    }

    /// The report of the last WAL recovery, or `None` before the cluster is bootstrapped.
    pub fn recovery(&self) -> Option<&RecoveryReport> {
        self.replica_manager.recovery_report.as_ref()
    }

    /// Whether the cluster is bootstrapped and the WAL is open.
    pub fn is_bootstrapped(&self) -> bool {
        self.state.as_open().is_some()
    }

    /// Whether every replica on this shard is a leader with its whole log committed and applied. A single-node cluster
    /// waits for this before it is handed to the application. A full disk also counts as settled, because nothing can
    /// be committed then. This checks every replica, so a serving node must not call it in every tick.
    pub fn is_settled(&self) -> bool {
        let is_map_published = |map: &tidelog_metadata::PartitionMap| {
            map.is_bootstrapped()
                && self.node.map.as_ref().is_some_and(|published| published.version() == map.version())
        };
        self.state.out_of_space_reason().is_some()
            || self.state.as_open().is_some_and(|open| {
                open.replicas.is_disk_full
                    || open.catalog.is_caught_up(self.node.map.as_ref())
                        && open.replicas.partitions.iter().all(|(_, partition)| {
                            let (replica, watermarks) = (partition.replica(), partition.watermarks());
                            // Corruption may prevent the only voter from becoming leader, and waiting would not repair
                            // it.
                            partition.is_corrupt()
                                && replica.first_blocking_entry().is_some()
                                && !partition.machine().is_restoring()
                                || partition.machine().is_blocked()
                                || replica.is_leader()
                                    && watermarks.high_water == replica.watermarks().last
                                    && watermarks.applied == watermarks.high_water
                                    && !partition.machine().is_restoring()
                                    && partition.core().is_none_or(|core| is_map_published(core.map()))
                                    && !(replica.status().awaits_settings
                                        && open
                                            .catalog
                                            .map()
                                            .is_some_and(|map| map.entry(partition.id()).is_some()))
                        })
            })
    }

    /// The replica of a partition, for the simulator's checkers and for the status.
    pub fn replica(&self, partition: PartitionId) -> Option<&Replica> {
        self.state.as_open()?.replicas.partitions.get(partition).map(PartitionReplica::replica)
    }

    /// The WAL, for the simulator's checkers and for measurements.
    pub fn wal(&self) -> Option<&Wal> {
        self.state.as_open().map(|open| &open.wal)
    }

    /// The partitions that have a replica on this shard, for the simulator's checkers.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.state.as_open().into_iter().flat_map(|open| open.replicas.partitions.iter().map(|(id, _)| id))
    }

    /// The partition map, if this shard hosts the consistent core's replica. Used by the simulator's checkers.
    pub fn partition_map(&self) -> Option<&tidelog_metadata::PartitionMap> {
        self.state.core()?.core().map(tidelog_metadata::Core::map)
    }

    /// The reason why the consistent core's state machine has stalled, if it is on this shard and has stalled. Used by
    /// the simulator's checkers.
    pub fn core_failure(&self) -> Option<&str> {
        Some(&self.state.core()?.machine().stall()?.reason)
    }

    /// The queues whose limits do not depend on the configuration, for the simulator's checkers.
    pub fn queues(&self) -> impl Iterator<Item = QueueLevel> {
        self.status().queues()
    }

    pub(crate) fn status(&self) -> StatusView<'_> {
        StatusView {
            options: &self.options,
            node: &self.node,
            state: &self.state,
            network: &self.network,
            steady_clock: &self.steady_clock,
            disk: &self.disk,
            monitor: &self.monitor,
            control: &self.control,
            apply_threads: &self.replica_manager.state_machines.threads,
            siblings: self.siblings.as_ref(),
            inbox_requests: self.inbox.len(),
            started_at: self.started_at,
            clock: self.clock,
        }
    }

    /// Begins a graceful stop: leaderships are transferred, new work is rejected, in-flight work drains, and the WAL is
    /// closed.
    pub fn stop(&mut self) {
        self.scheduler.request_housekeeping();
        self.stop.begin(self.clock.now, self.options.replication.election_timeout);
    }

    /// Drops the state machines after the last tick, and polls `io` until their outstanding calls have finished.
    ///
    /// # Errors
    /// If a call does not return, or panics.
    pub(crate) fn shutdown_state_machines(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.state.as_open_mut().into_iter().for_each(|open| open.replicas.partitions = Default::default());
        self.replica_manager.state_machines.retain(Default::default());
        self.replica_manager.state_machines.threads.shutdown(io)
    }

    /// Whether a stop of the node has been requested.
    pub(crate) fn is_stop_requested(&self) -> bool {
        self.stop.has_begun() || self.inbox.lifecycle.is_stopping()
    }

    /// The number of requests and responses that are waiting for this shard. A caller that drives the shard without a
    /// thread must tick it when this number has grown since the last tick.
    pub fn pending_messages(&self) -> usize {
        self.inbox.len() + self.siblings.as_ref().map_or(0, Siblings::response_count)
    }

    /// Runs one iteration of the event loop. `wait` limits how long it may block for work, and events for the node are
    /// added to `shard_events`.
    ///
    /// # Errors
    /// If the shard cannot continue. The node must stop with this error.
    pub(crate) fn run_tick(
        &mut self,
        io: &mut dyn Io,
        wait: Wait,
        shard_events: &mut Vec<ShardEvent>,
    ) -> Result<TickOutcome, Error> {
        // Completions come first, so that timeouts are evaluated only after everything that has arrived was seen.
        self.poll_completions(io, wait);
        self.network.transport.tick(io, &mut self.network.events);
        if let Some(open) = self.state.as_open_mut() {
            open.wal.tick(io, &mut self.wal_events);
        }
        self.handle_wal_events(io);
        // A failed WAL is dropped before any further input can reach its replicas.
        if self.scheduler.is_housekeeping_due() {
            self.run_maintenance(io)?;
        }
        if self
            .replica_manager
            .state_machines
            .threads
            .deadline(self.clock.now)
            .is_some_and(|at| at <= self.clock.now)
        {
            self.resume_state_machines(io)?;
        }
        // New partitions are started before their inputs are processed.
        if self.scheduler.is_housekeeping_due() {
            self.follow_catalog(io)?;
        }
        self.process_inputs(io, shard_events);
        // The replicas' timers run after the inputs, so that a peer whose message has just arrived does not time out.
        if self.may_have_expired_timers() {
            self.tick_replicas(io);
        }
        if self.scheduler.is_housekeeping_due() {
            self.run_services(io, shard_events);
        }
        if self.scheduler.is_housekeeping_due()
            || self.state.as_open().is_some_and(|open| open.reads.queued_count() > 0)
        {
            self.serve_reads(io);
        }
        // An exclusion must close the channels before this tick's messages can be sent.
        if self.scheduler.is_housekeeping_due() {
            self.handle_violations(io, shard_events);
        }
        // Everything that this tick has appended goes into one WAL batch.
        self.write_and_send(io);
        if self.scheduler.is_housekeeping_due() && self.finish_housekeeping(io)? {
            return Ok(TickOutcome::Stopped);
        }
        if self.scheduler.are_metrics_stale() {
            self.publish_metrics();
        }
        self.state.wake_responded_callers();
        self.meter.on_tick_end(self.clock.now, io.precise_now());
        // Appends may accumulate without waking the shard, because the end of the write or of the batch delay triggers
        // a tick anyway. That is turned off while housekeeping is pending, so that a stalled disk cannot delay
        // redirects.
        let open = self.state.as_open().filter(|_| !self.scheduler.is_housekeeping_requested());
        self.inbox.set_wake_threshold(
            open.map_or(0, |open| open.batch_delay.accumulation_limit(open.wal.may_submit())),
        );
        // A deadline in the past is clamped to now, because the next tick would otherwise appear to be late.
        self.next_tick_at = self.deadline().max(self.clock.now);
        Ok(TickOutcome::WakeAt(self.next_tick_at))
    }

    /// Whether the last tick ran the housekeeping. Only such a tick can change anything that concerns the node.
    pub(crate) fn ran_housekeeping(&self) -> bool {
        self.scheduler.is_housekeeping_due()
    }

    // --- the phases of a tick ----------------------------------------------------------------------------

    /// Waits for completions, reads the clock, and passes each completion to its owner.
    fn poll_completions(&mut self, io: &mut dyn Io, wait: Wait) {
        let wait = match (self.state.as_open().and_then(|open| open.batch_delay.deadline()), wait) {
            (Some(delay), Wait::Until(deadline)) => Wait::Briefly(delay.min(deadline)),
            _ => wait,
        };
        io.poll(wait, &mut self.completions);
        self.clock = self.steady_clock.read(io.clock());
        self.scheduler.begin_tick(self.clock.now);
        if let Some(open) = self.state.as_open_mut() {
            open.apply_budget.reset(self.clock.now);
        }
        if self.may_have_expired_timers() {
            self.handle_elapsed_time(io);
        }
        // Handling a completion borrows the whole shard, so the list is popped instead of iterated.
        self.completions.reverse();
        while let Some(class) = self.completions.last().map(|completion| completion.tag.class) {
            self.complete(io, class, |list| list.pop().expect("the list is not empty"));
        }
    }

    /// Processes the messages from peers, and the requests from clients, from this process and from the other shards.
    fn process_inputs(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        if !self.network.events.is_empty() {
            self.handle_transport_events(io, shard_events);
            self.check_urgent_work();
        }
        if self.inbox.take_cancelled_read()
            && let Some(open) = self.state.as_open_mut()
        {
            open.cancel_reads(&mut *self.network.transport, &|_| false);
        }
        if self.state.as_open().is_some_and(|open| open.replicas.has_deliveries()) {
            self.with_replicas(io, Replicas::deliver);
            self.check_urgent_work();
        }
        if self.scheduler.is_housekeeping_due() {
            self.process_peer_updates(io);
        }
        self.state.wake_responded_callers();
        if !self.inbox.is_empty() || self.inbox.lifecycle.is_stopping() {
            self.process_inbox(io);
            self.check_urgent_work();
        }
        if self.siblings.as_ref().is_some_and(|siblings| siblings.queue_level().used > 0) {
            self.poll_siblings();
        }
    }

    fn tick_replicas(&mut self, io: &mut dyn Io) {
        if let Some((replicas, mut cx)) = split(&mut self.state, io, &mut self.network, self.clock) {
            replicas.tick(&mut cx, self.node.map.as_deref());
        }
        self.check_urgent_work_and_core();
    }

    fn serve_reads(&mut self, io: &mut dyn Io) {
        let Some(open) = self.state.as_open_mut() else { return };
        open.reads.begin_tick();
        if open.reads.queued_count() > 0 {
            self.with_replicas(io, Replicas::serve_reads);
            self.check_urgent_work();
            self.scheduler.mark_metrics_stale();
        }
    }

    /// Submits the WAL batch, replicates to the peers, publishes the watermarks, and flushes the sockets. The shard
    /// heartbeats are sent last, so that no other message of this tick arrives after them.
    fn write_and_send(&mut self, io: &mut dyn Io) {
        if self.state.as_open().is_some_and(|open| open.outbox.has_blocked()) {
            self.with_replicas(io, Replicas::write_blocked);
        }
        if let Some((replicas, mut cx)) = split(&mut self.state, io, &mut self.network, self.clock) {
            replicas.write_batch(&mut cx, !self.stop.rejects_work());
            if replicas.needs_poll() || self.scheduler.is_housekeeping_due() {
                self.poll_touched(io);
            }
        }
        if let Some(open) = self.state.as_open_mut() {
            self.network.transport.record_durable(open.wal.epoch(), open.wal.reported_batch());
            self.disk.health.set_oldest_write(open.oldest_write());
            if self.meter.has_new_batches(open) {
                self.scheduler.mark_metrics_stale();
            }
            if open.has_backlog() {
                self.scheduler.request_housekeeping();
            }
            if self.scheduler.is_housekeeping_due() {
                open.send_heartbeats(&mut *self.network.transport, self.clock);
            }
        }
        self.network.transport.flush(io);
    }

    // --- the steps of the phases -------------------------------------------------------------------------

    /// Whether a timer may have expired. Timers that were set on the append path, outside of the housekeeping, are all
    /// covered by `next_tick_at`.
    fn may_have_expired_timers(&self) -> bool {
        self.scheduler.is_housekeeping_due() || self.clock.now >= self.next_tick_at
    }

    /// Enables the housekeeping for the rest of this tick if a call into the replicas has left urgent work for it.
    #[inline]
    fn check_urgent_work(&mut self) {
        if self.state.as_open().is_some_and(OpenWal::has_urgent_work) {
            self.scheduler.request_housekeeping();
        }
    }

    /// Like [`Self::check_urgent_work`], after a call that may have changed the consistent core even though it received
    /// no input.
    fn check_urgent_work_and_core(&mut self) {
        self.check_urgent_work();
        if self.has_unpublished_core_state() {
            self.scheduler.request_housekeeping();
        }
    }

    /// Calls `step` with the replicas and their context, if the WAL is open. The context is large, so it is built out of line.
    fn with_replicas(&mut self, io: &mut dyn Io, step: impl FnOnce(&mut Replicas, &mut Context<'_>)) {
        if let Some((replicas, mut cx)) = split(&mut self.state, io, &mut self.network, self.clock) {
            step(replicas, &mut cx);
        }
    }

    /// Polls the replicas that were touched (marked as having work) in this tick, and reports their changes.
    fn poll_touched(&mut self, io: &mut dyn Io) {
        let Some((replicas, mut cx)) = split(&mut self.state, io, &mut self.network, self.clock) else {
            return;
        };
        let (now, mut leadership_changed) = (self.clock.now, false);
        let leader_first = self.options.replication.leader_first == Switch::On;
        let period_ended = replicas.poll_touched(&mut cx, leader_first, |id, change| {
            if let ReplicaChange::Leadership(Leadership { generation, leader, role }) = change {
                // Events and metrics only cover partitions to which applications can have handles, which excludes the
                // core.
                if id != PartitionId::CORE {
                    let events = &self.inbox.lifecycle.events;
                    events.publish(crate::mailbox::events::Event::Leadership {
                        partition: id,
                        generation,
                        leader,
                        role,
                    });
                    self.meter.on_leadership_change(role);
                }
                leadership_changed = true;
            }
            self.control.controller.on_partition_change(now, id);
            self.scheduler.request_housekeeping();
        });
        if period_ended {
            self.network.events.shrink_to(RETAINED_QUEUE_CAPACITY);
            self.wal_events.shrink_to(RETAINED_QUEUE_CAPACITY);
        }
        if leadership_changed {
            self.control.balancer.on_leader_change(now);
            self.inbox.lifecycle.wake_tasks();
        }
    }

    #[inline]
    fn control_host(&mut self) -> ControlHost<'_> {
        ControlHost {
            control: &mut self.control,
            state: &mut self.state,
            network: &mut self.network,
            options: &self.options,
            node: &self.node,
            stop: &self.stop,
            clock: self.clock,
        }
    }

    #[inline]
    fn handle_wal_events(&mut self, io: &mut dyn Io) {
        if !self.wal_events.is_empty() {
            self.dispatch_wal_events(io);
        }
    }

    fn dispatch_wal_events(&mut self, io: &mut dyn Io) {
        let Some(open) = self.state.as_open_mut() else { return };
        let is_append = |event: &WalEvent| matches!(event, WalEvent::Durable { partition, .. } if *partition != PartitionId::CORE);
        if !self.wal_events.iter().all(is_append) {
            self.scheduler.request_housekeeping();
        }
        let (replicas, _, mut cx) = open.split(io, &mut self.network, self.clock);
        let events = &self.inbox.lifecycle.events;
        if let Some(failure) = replicas.handle_wal_events(&mut cx, &mut self.wal_events, events) {
            open.failure = Some(failure);
        }
        self.check_urgent_work();
    }

    /// Forwards the responses of the node's other shards, and completes the node-wide requests that have all their
    /// responses.
    fn poll_siblings(&mut self) {
        let Some(siblings) = &mut self.siblings else { return };
        let completed =
            siblings.poll(self.clock.now, |reply_to, response| self.network.respond(reply_to, response));
        for NodeRequest { reply_to, request, responses, missing, .. } in completed {
            self.scheduler.request_housekeeping();
            let response = match request {
                Request::Read(Read::Status { first, partitions_max }) => {
                    let mut status = self.status().page(first, partitions_max);
                    status::merge(&mut status, responses, missing, (first, partitions_max));
                    Ok(Reply::Status(Box::new(status)))
                }
                _ => self.admin().merge_replies(&request, responses, missing),
            };
            self.network.respond(reply_to, response);
        }
    }

    /// Resumes the replicas whose state machines have finished a call.
    ///
    /// # Errors
    /// If a call has panicked.
    fn resume_state_machines(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let mut other_completions = Vec::new();
        let finished =
            self.replica_manager.state_machines.threads.take_finished(io, &mut other_completions)?;
        if !other_completions.is_empty() || io.clock().now != self.clock.now {
            self.handle_completions(io, other_completions);
        }
        self.with_replicas(io, |replicas, cx| replicas.apply(cx, finished));
        self.check_urgent_work_and_core();
        Ok(())
    }

    /// Handles the time that has elapsed since the last tick, before any completion is processed.
    fn handle_elapsed_time(&mut self, io: &mut dyn Io) {
        if self.disk.health.deadline().is_some_and(|at| self.clock.now >= at) {
            self.scheduler.request_housekeeping();
        }
        self.detect_process_pause();
        if let Some(open) = self.state.as_open_mut().filter(|open| open.apply_budget.has_waiting()) {
            let waiting = open.apply_budget.take_waiting();
            self.with_replicas(io, |replicas, cx| replicas.apply(cx, waiting));
        }
    }

    /// Detects a pause of this process, so that the lack of messages during the pause does not count against its peers
    /// (R7).
    fn detect_process_pause(&mut self) {
        let lateness = self.clock.now.since(self.next_tick_at);
        self.meter.on_tick_start(lateness);
        if lateness > self.options.replication.election_timeout / 2 {
            self.scheduler.request_housekeeping();
            self.meter.on_pause();
            if !self.monitor.has_alarm(AlarmKind::NodeSlow) {
                tracing::warn!(
                    late_ms = lateness.as_millis() as u64,
                    "this process was paused; one round of failure detection is skipped"
                );
            }
            self.disk.health.on_process_pause(self.clock.now);
            if let Some(open) = self.state.as_open_mut() {
                open.liveness.on_process_pause(self.clock.now);
                for partition in open.replicas.partitions.iter_mut() {
                    partition.observe(self.clock.now, Observation::Paused);
                }
                open.replicas.touch_all();
            }
        }
    }

    /// Passes a completion of this class to its owner. Completions are large, so `take` moves it only once the owner is
    /// known.
    #[inline]
    fn complete(
        &mut self,
        io: &mut dyn Io,
        class: IoClass,
        take: impl FnOnce(&mut Vec<Completion>) -> Completion,
    ) {
        match (class, &mut self.state) {
            (IoClass::Net, _) => {
                self.network.transport.complete(io, take(&mut self.completions), &mut self.network.events)
            }
            (IoClass::Wal, WalState::Open(open)) => {
                let completion = take(&mut self.completions);
                if let Ok(Output::Read { bytes, .. }) = completion.result {
                    self.meter.on_wal_read(bytes);
                }
                open.wal.complete(io, completion, &mut self.wal_events);
                self.meter.on_wal_completion(open, self.options.admin.slow_write);
                self.scheduler.mark_metrics_stale();
                self.handle_wal_events(io);
            }
            _ => {
                let completion = take(&mut self.completions);
                self.handle_rare_completion(io, completion);
            }
        }
    }

    fn handle_transport_events(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        let mut cancelled = Vec::new();
        // Events are large, so each is moved only when its kind is known.
        self.network.events.reverse();
        while let Some(event) = self.network.events.last() {
            match event {
                TransportEvent::Peer { message, .. } => {
                    if message.partition == PartitionId::CORE {
                        self.scheduler.request_housekeeping();
                    }
                    // A peer that assumes the wrong number of shards for this node sends its messages to the wrong
                    // shard.
                    let open =
                        self.state.as_open_mut().filter(|_| self.options.owns_partition(message.partition));
                    if let Some(TransportEvent::Peer { from, message }) = self.network.events.pop()
                        && let Some(open) = open
                    {
                        open.replicas.receive(from.node, message);
                    }
                }
                TransportEvent::Request { .. } => {
                    if let Some(TransportEvent::Request { client, request }) = self.network.events.pop() {
                        self.handle_request(io, ReplyTo::Client(client), request);
                    }
                }
                _ => self.handle_rare_event(io, &mut cancelled, shard_events),
            }
        }
        self.submit_writes(io);
        if !cancelled.is_empty()
            && let Some(open) = self.state.as_open_mut()
        {
            cancelled.sort_unstable();
            open.cancel_reads(&mut *self.network.transport, &|client| {
                cancelled.binary_search(client).is_ok()
            });
        }
    }

    /// Publishes the counters and the gauges.
    fn publish_metrics(&mut self) {
        let open = self.state.as_open();
        let waiting = self.inbox.len() + open.map_or(0, |open| open.replicas.writes.paced_count());
        let metrics = self.meter.update(open, waiting);
        self.inbox.metrics.publish(metrics);
        // A queue may drain without any I/O, so the metrics are published again while requests are waiting.
        self.scheduler.on_metrics_published(metrics.requests_waiting | metrics.reads_waiting > 0);
        // The free space has changed because a new segment was allocated.
        if open.and_then(|open| open.wal.free_bytes()).is_some_and(|free| free != metrics.free_bytes) {
            self.scheduler.request_housekeeping();
        }
    }

    /// The time of the next tick. Only the components that an append can change are queried, because the scheduler's
    /// deadline covers the others.
    fn deadline(&self) -> Monotonic {
        let (now, mut earliest) = (self.clock.now, self.scheduler.deadline());
        let mut wake_by = |at: Option<Monotonic>| earliest = at.map_or(earliest, |at| earliest.min(at));
        wake_by(self.network.transport.deadline());
        wake_by(self.replica_manager.state_machines.threads.deadline(now));
        let open = self.state.as_open();
        if let Some(open) = open {
            wake_by(open.wal.deadline());
            wake_by(open.batch_delay.deadline());
            wake_by(open.replicas.deadline(&open.wal, now));
            wake_by(self.disk.health.deadline());
        }
        // Requests remain in the inbox when a tick reaches its limit, or when the write queue blocked them, which may
        // have advanced since.
        let has_requests =
            self.inbox.needs_tick() && !open.is_some_and(|open| open.replicas.writes.blocks_inbox());
        if has_requests { now } else { earliest }
    }
}
