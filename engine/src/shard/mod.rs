//! The shard: one thread with a WAL, the replicas on it, and the network.
//!
//! `Shard::turn` is the body of the loop. A turn takes completions, messages of peers and requests, passes
//! each to the replica that it concerns, writes all new records as one batch, sends the messages, and says
//! when it wants to run again. Nothing in a turn waits, and nothing calls upward.
//!
//! | Module | Content |
//! |---|---|
//! | `requests` | the way of a request to its replica: routing, refusals, administration, the `WriteQueue` |
//! | `replicas` | the replicas and their pending work; messages that wait; replicas that have left |
//! | `population` | replicas that begin and end: the catalog of logs, origins, state machines |
//! | `lifecycle` | the states of the WAL: its opening, recovery and failure; the clean stop |
//! | `status` | reports for operators: the status, counters, symptoms |
//! | `network` | the transport, the connected peers and their addresses |
//! | `disk_watch` | stalls of the disk, and its free space |
//! | `files` | the small files beside the WAL, and the time of day that one of them keeps |
//! | `control` | the execution of the control plane's decisions |
//!
//! Further parts are in [`crate::services`] and [`crate::control`].
//!
//! After a failed write or sync the shard has *failed*. Waiting writers get `Unknown`, the replicas are dropped, and
//! the node opens the WAL again from disk; its replicas begin as followers (R12). The third failure within ten minutes
//! stops the node. A lack of space does not count as a failure.

mod control;
mod disk_watch;
pub(crate) mod files;
pub(crate) mod lifecycle;
mod network;
mod population;
mod replicas;
mod requests;
mod status;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

use control::ControlHost;
use disk_watch::{DiskWatch, SPACE_QUERY};
use lifecycle::open_wal::{OpenWal, split};
use lifecycle::state::State;
use lifecycle::stop::Stop;
use network::Network;
use population::Population;
use population::machines::Machines;
use replicas::{ReplicaChange, Replicas};
use requests::siblings::{NodeRequest, Siblings};
use status::StatusView;
use status::monitor::SymptomInputs;

use crate::control::ControlPlane;
use crate::mailbox::inbox::Commands;
use crate::mailbox::marks::Leadership;
use crate::mailbox::origin::Origin;
use crate::model::address_book::AddressBook;
use crate::model::error::Error;
use crate::model::identity::{ExclusionReason, Identity};
use crate::model::openings::PeerOpenings;
use crate::model::options::Options;
use crate::model::partition_name::PartitionName;
use crate::model::state_machine::StateMachine;
use crate::model::transport::{QueueLevel, Transport, TransportEvent};
use crate::model::view::{NodeView, ShardEvent};
use crate::replica::{Context, PartitionReplica};
use crate::request::{BusyReason, RequestError, ShardReport, SymptomKind};
use crate::services::{ApplyThreads, RunningCall, STALLS_AFTER};
use files::steady_clock::SteadyClock;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{DiskHealth, Observation, Replica};
use tidelog_io::{Completion, Io, IoClass, IoTag, Output, Wait};
use tidelog_types::memory::QUEUE_KEPT;
use tidelog_types::{Clock, Monotonic, PartitionId, ReplicatedMs, ShardId, filled};
use tidelog_wal::{RecoveryReport, Wal, WalEvent};

/// The answer to a writer when the disk is full.
const DISK_FULL: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(500), reason: BusyReason::DiskFull };
/// How long a stopping shard then waits for the disk to finish its writes. All requests are answered by then.
const CLOSE_MAX: Duration = Duration::from_secs(30);

/// Makes the state machine of a partition, if it has one. It is called on a shard's thread whenever a replica starts, so
/// work that may block belongs into [`StateMachine::open`].
pub type MachineFactory = Box<dyn FnMut(&PartitionName) -> Option<Box<dyn StateMachine>> + Send>;

/// The result of a turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    /// Run again when something completes, or at this time.
    Until(Monotonic),
    /// Stopped cleanly.
    Stopped,
}

/// The newest timestamp in the logs of a shard's replicas. A log that is being restored is still in the past.
fn newest_timestamp(open: Option<&OpenWal>) -> ReplicatedMs {
    let replicas = open.into_iter().flat_map(|open| open.replicas.partitions.iter());
    let logs = replicas.map(|(_, p)| p.replica().log()).filter(|log| !log.newest_state().is_restoring());
    logs.map(|log| log.newest_timestamp()).max().unwrap_or_default()
}

/// One shard with its WAL, its replicas and its transport.
pub struct Shard {
    pub(crate) options: Options,
    pub(crate) network: Network,
    inbox: Commands,
    /// The latest view published by the node.
    pub(crate) node: Arc<NodeView>,
    started: Monotonic,
    state: State,
    /// It is dropped after the replicas, so that it can wait for the last calls of their state machines.
    population: Population,
    stop: Stop,
    pub(crate) disk: DiskWatch,
    meter: status::meter::Meter,
    monitor: status::monitor::Monitor,
    control: ControlPlane,
    wanted: Monotonic,
    /// The readings of this turn, with the steady clock as the wall clock.
    clock: Clock,
    steady: SteadyClock,
    completions: Vec<Completion>,
    wal_events: Vec<WalEvent>,
    /// `None` if the node has only one shard.
    siblings: Option<Siblings>,
}

impl Shard {
    /// Creates a shard that has no WAL and does not listen yet.
    pub(crate) fn new(
        io: &mut dyn Io,
        options: Options,
        transport: Box<dyn Transport>,
        inbox: Commands,
        machines: MachineFactory,
    ) -> Shard {
        let clock = io.clock();
        let threads = ApplyThreads::new(inbox.has_threads.then(|| io.waker()), options.call_delay_max());
        let siblings = inbox.shared_view.clone().map(|shared_view| Siblings::new(shared_view, io.waker()));
        Shard {
            network: Network::new(&options, transport),
            population: Population::new(
                &options,
                Machines::new(machines, threads),
                Arc::clone(&inbox.life_cycle),
            ),
            control: ControlPlane::new(&options),
            steady: SteadyClock::new(&options, clock),
            disk: DiskWatch::new(&options, clock.now),
            monitor: status::monitor::Monitor::new(&options, &inbox.metrics),
            options,
            inbox,
            node: Arc::default(),
            started: clock.now,
            state: State::Unopened,
            stop: Stop::NotAsked,
            meter: status::meter::Meter::default(),
            wanted: clock.now,
            clock,
            completions: Vec::new(),
            wal_events: Vec::new(),
            siblings,
        }
    }

    /// Reads the time that the shard knew last. Must be called before its WAL is opened.
    ///
    /// # Errors
    /// If the directory cannot be used.
    pub(crate) fn load_time(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.steady.load(io, &self.options)
    }

    /// Begins to listen and to dial. Returns where it listens.
    ///
    /// # Errors
    /// If it cannot listen.
    pub(crate) fn listen(
        &mut self,
        io: &mut dyn Io,
        identity: &Identity,
        known: PeerOpenings,
    ) -> Result<Option<SocketAddr>, Error> {
        self.apply_addresses(io);
        let hello = self.node.hello(&self.options, identity);
        self.network.transport.remember(known);
        let address = self.network.transport.start(io, hello)?;
        self.steady.start(io.clock(), newest_timestamp(self.state.open()));
        // The time that the opening took must not count as a pause, or against the peers.
        self.clock = self.steady.read(io.clock());
        self.wanted = self.clock.now;
        Ok(address)
    }

    /// Sends the node's current hello to the peers.
    pub(crate) fn introduce(&mut self, io: &mut dyn Io, identity: &Identity) {
        let hello = self.node.hello(&self.options, identity);
        self.network.transport.introduce(io, hello);
    }

    /// Applies a new view of the node.
    pub(crate) fn apply_view(&mut self, node: Arc<NodeView>) {
        let before = std::mem::replace(&mut self.node, node);
        self.control_host().follow_core(&before);
    }

    /// The nodes of the cluster as this shard knows them: for checkers.
    pub fn addresses(&self) -> &AddressBook {
        &self.network.addresses
    }

    /// Applies the node's address book, if it has changed.
    pub(crate) fn apply_addresses(&mut self, io: &mut dyn Io) {
        if Arc::ptr_eq(&self.network.addresses, &self.node.book) {
            return;
        }
        self.control.admission.follow_book(&self.network.addresses, &self.node.book);
        self.network.addresses = Arc::clone(&self.node.book);
        self.network.transport.follow(io, &self.network.addresses);
    }

    /// Marks the node as excluded. The next turn closes the shard's channels.
    pub(crate) fn exclude(&mut self, why: ExclusionReason) {
        if let Some(open) = self.state.open_mut() {
            open.outbox.exclude(why);
        }
    }

    /// Whether the node should open this shard's WAL now.
    pub(crate) fn wants_wal(&self) -> bool {
        self.state.wants_opening() && !self.stop.refuses_work()
    }

    /// Requests an immediate turn after the node changed this shard. That turn visits all of its replicas.
    pub(crate) fn request_turn(&mut self, io: &mut dyn Io) -> Monotonic {
        self.clock = self.steady.read(io.clock());
        self.wanted = self.clock.now;
        self.wanted
    }

    pub(crate) fn clock(&self) -> Clock {
        self.clock
    }

    /// The recovery report of the last opening, or `None` before the bootstrap.
    pub fn recovery(&self) -> Option<&RecoveryReport> {
        self.population.report.as_ref()
    }

    /// Whether the cluster is bootstrapped and the WAL is open.
    pub fn is_bootstrapped(&self) -> bool {
        self.state.open().is_some()
    }

    /// Whether every replica here leads, with its whole log committed and applied. A single node waits for this before
    /// it is given to the embedding program. A full disk also counts, because nothing can be committed then. This
    /// visits every replica, so a serving node must not call it in each turn.
    pub fn is_settled(&self) -> bool {
        let is_followed = |map: &tidelog_metadata::PartitionMap| {
            map.is_bootstrapped() && self.node.map.as_ref().is_some_and(|own| own.version() == map.version())
        };
        self.state.lacks_space().is_some()
            || self.state.open().is_some_and(|open| {
                open.replicas.full
                    || open.catalog.has_followed(self.node.map.as_ref())
                        && open.replicas.partitions.iter().all(|(_, p)| {
                            let (replica, marks) = (p.replica(), p.marks());
                            // Damage keeps the only voter from leading, and waiting does not repair it.
                            replica.log().is_damaged() && !p.is_restoring()
                                || p.has_stopped()
                                || replica.is_leader()
                                    && marks.high_water == replica.marks().last
                                    && marks.applied == marks.high_water
                                    && !p.is_restoring()
                                    && p.core().is_none_or(|core| is_followed(core.map()))
                                    && !(replica.status().lacks_settings
                                        && open.catalog.map().is_some_and(|map| map.held(p.id()).is_some()))
                        })
            })
    }

    /// The replica of a partition, for checkers and status.
    pub fn replica(&self, partition: PartitionId) -> Option<&Replica> {
        self.state.open()?.replicas.partitions.get(partition).map(PartitionReplica::replica)
    }

    /// The WAL, for checkers and measurements.
    pub fn wal(&self) -> Option<&Wal> {
        self.state.open().map(|l| &l.wal)
    }

    /// The partitions that have a replica in this shard, for checkers.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.state.open().into_iter().flat_map(|open| open.replicas.partitions.iter().map(|(id, _)| id))
    }

    /// The partition map, if the replica of the core is in this shard: for checkers.
    pub fn partition_map(&self) -> Option<&tidelog_metadata::PartitionMap> {
        self.state.core()?.core().map(tidelog_metadata::Core::map)
    }

    /// The reason why the core's state machine has stalled, if it has and is in this shard. For checkers.
    pub fn core_failure(&self) -> Option<&str> {
        Some(&self.state.core()?.stall()?.why)
    }

    /// The queues whose bounds do not depend on the configuration, for checkers.
    pub fn queues(&self) -> impl Iterator<Item = QueueLevel> {
        self.status().queues()
    }

    pub(crate) fn status(&self) -> StatusView<'_> {
        StatusView {
            options: &self.options,
            node: &self.node,
            state: &self.state,
            network: &self.network,
            steady: &self.steady,
            disk: &self.disk,
            monitor: &self.monitor,
            control: &self.control,
            threads: &self.population.machines.threads,
            siblings: self.siblings.as_ref(),
            inbox_requests: self.inbox.len(),
            started: self.started,
            clock: self.clock,
        }
    }

    /// Begins a clean stop: leaderships are transferred, new work is refused, work in flight drains, and the WAL is
    /// closed.
    pub fn stop(&mut self) {
        self.stop.begin(self.clock.now, self.options.replication.election_timeout);
    }

    /// Drops the state machines after the last turn, and waits for their calls through `io`.
    ///
    /// # Errors
    /// If a call does not return, or panics.
    pub(crate) fn end_machines(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.state.open_mut().into_iter().for_each(|open| open.replicas.partitions = Default::default());
        self.population.machines.keep(Default::default());
        self.population.machines.threads.end(io)
    }

    /// Whether the node was asked to stop.
    pub(crate) fn is_stop_requested(&self) -> bool {
        self.stop.has_begun() || self.inbox.life_cycle.is_stopping()
    }

    /// The number of requests and answers that wait for this shard. A caller that drives the shard without a thread
    /// must give it a turn when this has grown since its last turn.
    pub fn pending_messages(&self) -> usize {
        self.inbox.len() + self.siblings.as_ref().map_or(0, Siblings::answers)
    }

    /// Runs one turn. `wait` says how long it may wait for work. `shard_events` receives the events for the node.
    ///
    /// # Errors
    /// If the shard cannot continue. The node must stop with this error.
    pub(crate) fn turn(
        &mut self,
        io: &mut dyn Io,
        wait: Wait,
        shard_events: &mut Vec<ShardEvent>,
    ) -> Result<Turn, Error> {
        // Completions come first, so that time-outs are judged with everything that has arrived.
        self.poll(io, wait);
        // A failed WAL is dropped before any further input can reach its replicas.
        self.maintain(io)?;
        self.poll_machines(io)?;
        // A new partition begins before the inputs for it are taken.
        self.follow_catalog(io)?;
        self.take_inputs(io, shard_events);
        // The replicas' timers run after the inputs, so that a peer whose message has arrived does not count as silent.
        self.run_due_work(io, shard_events);
        // An exclusion closes the channels before the messages of this turn can leave.
        self.handle_violations(io, shard_events);
        // Everything that the turn has appended goes into one batch.
        self.write_and_send(io);
        self.state.check_machines()?;
        self.state.wake_answered();
        if let Stop::Finishing { until } = self.stop
            && (self.state.drained() || self.clock.now >= until)
        {
            let closed = self.close(io);
            self.publish_metrics(io);
            return closed.map(|()| Turn::Stopped);
        }
        self.publish_metrics(io);
        // A deadline in the past counts as now, so that the next turn does not appear late because of it.
        self.wanted = self.deadline().max(self.clock.now);
        Ok(Turn::Until(self.wanted))
    }

    // --- the phases of a turn ----------------------------------------------------------------------------

    /// Waits for completions, reads the clock, and passes each completion to its owner.
    fn poll(&mut self, io: &mut dyn Io, wait: Wait) {
        let wait = match (self.state.open().and_then(|open| open.returning.deadline()), wait) {
            (Some(delay), Wait::Until(deadline)) => Wait::Briefly(delay.min(deadline)),
            _ => wait,
        };
        let mut completions = std::mem::take(&mut self.completions);
        io.poll(wait, &mut completions);
        self.clock = self.steady.read(io.clock());
        self.notice_pause();
        if let Some(open) = self.state.open_mut() {
            open.applying.begin(self.clock.now);
            if open.applying.is_waited_for() {
                let waiting = open.applying.take_waiting();
                self.with_replicas(io, |replicas, cx| replicas.apply(cx, waiting));
            }
        }
        for completion in completions.drain(..) {
            self.complete(io, completion);
        }
        self.completions = completions;
    }

    /// Runs the timers of the transport, the WAL and the files, watches the disk, and changes the [`State`].
    fn maintain(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.network.tick(io);
        if let Some(open) = self.state.open_mut() {
            open.wal.tick(io, &mut self.wal_events);
        }
        self.handle_wal_events(io);
        self.steady.tick(io, || newest_timestamp(self.state.open()));
        if let Some(open) = self.state.open_mut() {
            self.disk.watch_writes(self.clock.now, open, &self.inbox.life_cycle.events);
            self.control.balancer.note_space(self.clock.now, open.wal.is_full());
            if self.control.balancer.yields_leadership() && open.disk.health == DiskHealth::Steady {
                open.disk.health = DiskHealth::Behind; // so that other nodes are preferred as leaders
            }
        }
        self.state.check_machines()?;
        self.drop_failed_wal(io);
        self.drain(io)?;
        self.disk.watch_space(io, self.clock.now, &mut self.state, &self.inbox.life_cycle.events);
        Ok(())
    }

    /// Begins and drops the replicas of created and deleted logs.
    fn follow_catalog(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let Some(open) = self.state.open_mut() else { return Ok(()) };
        let (network, map, stops) = (&mut self.network, self.node.map.as_ref(), self.stop.refuses_work());
        if let Some(others) = self.population.follow_catalog(io, open, network, self.clock, map, stops)? {
            self.complete_all(io, others);
        }
        Ok(())
    }

    /// Takes the messages of peers, and the requests of clients, of this process and of the other shards.
    fn take_inputs(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        if let Some(open) = self.state.open_mut().filter(|open| !open.replicas.early.is_empty()) {
            open.replicas.receive_early(self.clock.now);
        }
        self.poll_new_partitions(io);
        if !self.network.events.is_empty() {
            self.handle_events(io, shard_events);
        }
        if self.inbox.take_dropped()
            && let Some(open) = self.state.open_mut()
        {
            open.cancel_reads(&mut *self.network.transport, Vec::new());
        }
        self.with_replicas(io, |replicas, cx| {
            replicas.deliver(cx);
            replicas.process_heartbeats(cx);
        });
        if let Some(open) = self.state.open_mut() {
            self.population.follow_members(io, open, &mut self.network, self.clock);
        }
        self.poll_new_partitions(io);
        self.state.wake_answered();
        self.take_commands(io);
        self.poll_siblings();
    }

    /// Runs the work that depends on time or has waited for its share of a turn.
    fn run_due_work(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        if let Some((replicas, mut cx)) = split(&mut self.state, io, &mut self.network, self.clock) {
            replicas.tick(&mut cx, self.node.map.as_deref());
        }
        if self.stop.has_begun() {
            let open = split(&mut self.state, io, &mut self.network, self.clock);
            let transfer =
                open.map(|(replicas, mut cx)| move |left| replicas.transfer_leaderships(&mut cx, left));
            self.stop.advance(self.clock.now, self.options.replication.heartbeat, transfer);
        }
        let mut host = self.control_host();
        host.balance_leaders(io);
        host.run_controller(io, shard_events);
        self.send_commands(io);
        if let Some(open) = self.state.open_mut()
            && (open.snapshots.has_work() || open.replicas.want_snapshots() || open.outbox.has_news())
        {
            let (replicas, snapshots, mut cx) = open.split(io, &mut self.network, self.clock);
            replicas.run_snapshots(&mut cx, snapshots);
        }
        if let Some(open) = self.state.open_mut() {
            open.reads.begin_turn();
            if open.reads.waiting() > 0 {
                self.with_replicas(io, Replicas::serve_reads);
            }
        }
    }

    /// Submits the batch, feeds the peers, publishes the marks, and flushes the sockets. The shard heartbeats follow
    /// the other messages, so that none of those overtakes them.
    fn write_and_send(&mut self, io: &mut dyn Io) {
        if let Some(open) = self.state.open_mut() {
            let (replicas, _, mut cx) = open.split(io, &mut self.network, self.clock);
            replicas.write_batch(&mut cx, !self.stop.refuses_work());
            let (now, mut led_otherwise) = (self.clock.now, false);
            let period_ended = replicas.visit_touched(&mut cx, |id, change| {
                if let ReplicaChange::Leadership(Leadership { generation, leader, role }) = change {
                    // Events and metrics are of the partitions that programs have handles to.
                    if id != PartitionId::CORE {
                        let events = &self.inbox.life_cycle.events;
                        events.publish(crate::Event::Leadership { partition: id, generation, leader, role });
                        self.meter.leadership_changed(role);
                    }
                    led_otherwise = true;
                }
                self.control.controller.note_change(now, id);
            });
            if period_ended {
                self.network.events.shrink_to(QUEUE_KEPT);
                self.wal_events.shrink_to(QUEUE_KEPT);
            }
            if led_otherwise {
                self.control.balancer.note_change(now);
                self.inbox.life_cycle.wake_tasks();
            }
            open.send_heartbeats(&mut *self.network.transport, self.clock);
        }
        self.network.transport.flush(io);
    }

    // --- the steps of the phases -------------------------------------------------------------------------

    /// Calls `step` with the replicas and their context, if the WAL is open.
    fn with_replicas(&mut self, io: &mut dyn Io, step: impl FnOnce(&mut Replicas, &mut Context<'_>)) {
        if let Some((replicas, mut cx)) = split(&mut self.state, io, &mut self.network, self.clock) {
            step(replicas, &mut cx);
        }
    }

    #[inline]
    fn control_host(&mut self) -> ControlHost<'_> {
        ControlHost {
            plane: &mut self.control,
            state: &mut self.state,
            network: &mut self.network,
            options: &self.options,
            node: &self.node,
            stop: &self.stop,
            clock: self.clock,
        }
    }

    fn handle_wal_events(&mut self, io: &mut dyn Io) {
        let Some(open) = self.state.open_mut().filter(|_| !self.wal_events.is_empty()) else { return };
        let (replicas, _, mut cx) = open.split(io, &mut self.network, self.clock);
        let hub = &self.inbox.life_cycle.events;
        if let Some(failure) = replicas.handle_wal_events(&mut cx, &mut self.wal_events, hub) {
            open.failure = Some(failure);
        }
    }

    /// Passes the answers of the other shards back.
    fn poll_siblings(&mut self) {
        let Some(siblings) = &mut self.siblings else { return };
        let gathered =
            siblings.poll(self.clock.now, |origin, response| self.network.answer(origin, response));
        for NodeRequest { origin, request, parts, missing, .. } in gathered {
            let response = self.merge_replies(&request, parts, missing);
            self.network.answer(origin, response);
        }
    }

    /// Resumes the replicas whose state machines have ended a call, and reports the calls that do not end.
    ///
    /// # Errors
    /// If a call has panicked.
    fn poll_machines(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let (threads, now) = (&mut self.population.machines.threads, self.clock.now);
        threads.watch(now, |&RunningCall { partition, call, .. }| {
            tracing::warn!(%partition, call, "a call of the state machine has not returned for {} s", STALLS_AFTER.as_secs());
            self.inbox.life_cycle.events.publish(crate::Event::MachineStalled { partition, call });
        });
        if threads.deadline(now).is_some_and(|at| at <= now) {
            let mut others = Vec::new();
            let done = threads.take_done(io, &mut others)?;
            self.complete_all(io, others);
            self.with_replicas(io, |replicas, cx| replicas.apply(cx, done));
        }
        Ok(())
    }

    /// Detects a pause of this process, whose silence must not count against its peers (R7).
    fn notice_pause(&mut self) {
        let late = self.clock.now.since(self.wanted);
        self.meter.turn_begins(late);
        if late > self.options.replication.election_timeout / 2 {
            self.meter.paused();
            if !self.monitor.has(SymptomKind::NodeSlow) {
                tracing::warn!(
                    late_ms = late.as_millis() as u64,
                    "this process was paused; one round of failure detection is skipped"
                );
            }
            self.disk.health.paused(self.clock.now);
            if let Some(open) = self.state.open_mut() {
                open.liveness.paused(self.clock.now);
                for partition in open.replicas.partitions.iter_mut() {
                    partition.observe(self.clock.now, Observation::Paused);
                }
                open.replicas.touch_all();
            }
        }
    }

    fn complete(&mut self, io: &mut dyn Io, completion: Completion) {
        if completion.tag == IoTag::engine(SPACE_QUERY) {
            return self.disk.space_reported(self.clock.now, &mut self.state, &completion);
        }
        match (completion.tag.class, &mut self.state) {
            _ if completion.tag == IoTag::time() => self.steady.complete(io, completion.result),
            (IoClass::Net | IoClass::Peers, _) => self.network.complete(io, completion),
            (IoClass::Wal, State::Open(open)) => {
                if let Ok(Output::Read { bytes, .. }) = completion.result {
                    self.meter.wal_read(bytes);
                }
                open.wal.complete(io, completion, &mut self.wal_events);
                self.meter.wal_completed(open, self.options.admin.slow_write);
                self.handle_wal_events(io);
            }
            (IoClass::Engine, State::Open(open)) => open.snapshots.complete(completion, self.clock.now),
            (IoClass::Wal | IoClass::Engine, State::Draining(draining)) => draining.complete(io, completion),
            _ => {}
        }
    }

    /// Acts on the protocol violations and the exclusion that this turn's messages have revealed.
    fn handle_violations(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        if let Some(level) = self.control.level_raise.take_accepted() {
            shard_events.push(ShardEvent::Raise(level));
        }
        let Some(open) = self.state.open_mut().filter(|open| open.outbox.has_news()) else { return };
        let accused = open.outbox.take_violations();
        let excluded = open.outbox.take_exclusion();
        for (peer, partition, why) in accused {
            self.network.transport.report_violation(io, peer, partition, why);
        }
        let (Some(excluded), Some(open)) = (excluded, self.state.open_mut()) else { return };
        // Close the channels before anything else is sent, which drops what this turn has queued. The node makes the
        // exclusion durable.
        self.network.transport.excluded(io);
        open.is_excluded = true;
        open.replicas.partitions.iter_mut().for_each(|p| p.observe(self.clock.now, Observation::Excluded));
        open.replicas.touch_all();
        shard_events.push(ShardEvent::Excluded(excluded));
    }

    fn handle_events(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        let mut events = std::mem::take(&mut self.network.events);
        let mut cancelled = Vec::new();
        for event in events.drain(..) {
            match event {
                TransportEvent::Hello { hello, dialled, admitted } => {
                    self.control.directories.connected(hello.node, hello.incarnation, hello.feature_level);
                    // Shard 0 of a node speaks for the node.
                    if hello.shard == 0 {
                        shard_events.push(ShardEvent::Hello { hello: *hello, dialled, admitted });
                    }
                }
                TransportEvent::Remember(known) => self.network.peer_memory.store(io, known.encode()),
                TransportEvent::Learned(learned) => shard_events.push(ShardEvent::Learned(learned)),
                TransportEvent::Sought { node, found } => self.control.admission.found(node, found),
                TransportEvent::Up(peer) => {
                    self.network.connected.insert(peer);
                    if let Some(open) = self.state.open() {
                        self.control.directories.note_accepted(peer.node, open.wal.epoch());
                    }
                    shard_events.push(ShardEvent::Up(peer.node));
                    if let Some(open) = self.state.open_mut() {
                        open.replicas.peer_up(
                            &mut open.liveness,
                            self.clock,
                            peer,
                            self.options.replication.election_timeout,
                        );
                    }
                }
                TransportEvent::Down(peer) => {
                    self.network.connected.remove(&peer);
                    if !self.network.connected.iter().any(|other| other.node == peer.node) {
                        self.control.directories.disconnected(peer.node);
                    }
                    if peer.shard == ShardId(0) {
                        shard_events.push(ShardEvent::Down(peer.node));
                    }
                    if let Some(open) = self.state.open_mut() {
                        open.replicas.peer_down(&mut open.liveness, self.clock, peer);
                    }
                }
                TransportEvent::Ended(peer) => {
                    if let Some(open) = self.state.open_mut() {
                        open.replicas.peer_ended(self.clock, peer, self.options.replication.election_timeout);
                    }
                }
                TransportEvent::Refused { node, reason, verdict } => {
                    if self.network.addresses.peers().any(|peer| peer == node) {
                        shard_events.push(ShardEvent::Refused(node, reason));
                        verdict
                            .into_iter()
                            .for_each(|verdict| self.control_host().note_expelled(node, verdict));
                    }
                }
                TransportEvent::Peer { from, message } => {
                    // A peer that is wrong about the number of shards here sends to the wrong one.
                    if let Some(open) =
                        self.state.open_mut().filter(|_| self.options.is_here(message.partition))
                    {
                        open.replicas.receive(from.node, message);
                    }
                }
                TransportEvent::ShardHeartbeat { from, heartbeat } => {
                    if let Some(open) = self.state.open_mut() {
                        open.replicas.receive_heartbeat(from, heartbeat);
                    }
                }
                TransportEvent::Request { client, request } => {
                    self.take_request(io, Origin::Client(client), request)
                }
                TransportEvent::Cancelled { client } => cancelled.push(client),
                TransportEvent::ClientGone { connection } => {
                    self.siblings.iter_mut().for_each(|siblings| siblings.forget(connection));
                    if let Some(open) = self.state.open_mut() {
                        open.forget_readers(
                            |origin| matches!(origin, Origin::Client(of) if of.connection == connection),
                        );
                    }
                }
            }
        }
        self.pass_writes(io);
        if !cancelled.is_empty()
            && let Some(open) = self.state.open_mut()
        {
            open.cancel_reads(&mut *self.network.transport, cancelled);
        }
        self.network.events = events;
    }

    /// Publishes the counters and the current gauges at the end of a turn.
    fn publish_metrics(&mut self, io: &dyn Io) {
        let mut now = self.meter.read(self.state.open());
        let free = self.state.open().and_then(|open| open.wal.free_bytes());
        now.free_bytes = free.or(self.disk.space.reported().map(|space| space.free_bytes)).unwrap_or(0);
        now.requests_waiting =
            (self.inbox.len() + self.state.open().map_or(0, |open| open.replicas.writes.paced())) as u64;
        (now.stalls, now.stalled_ms) = (self.disk.health.stalls(), self.disk.health.stalled_ms());
        self.inbox.metrics.publish(&now);
        self.meter.turn_ends(io.moment().since(self.clock.now), &now);
        if self.monitor.is_due(self.clock.now) {
            self.run_monitor();
        }
    }

    /// Lets the monitor count some replicas, and gives it the figures for a report if one is due.
    #[cold]
    fn run_monitor(&mut self) {
        let (now, open, map) = (self.clock.now, self.state.open(), self.node.map.as_deref());
        if !self.monitor.count(self.clock, open, map) {
            return;
        }
        let node = self.options.node;
        let report = filled!(ShardReport {
            shard: self.options.shard.get(),
            uptime_ms: u64::try_from(now.since(self.started).as_millis()).unwrap_or(u64::MAX),
            leaves: self.is_stop_requested() || map.is_some_and(|map| map.leaves(node) || map.is_gone(node)),
            metrics: self.inbox.metrics.load(),
            traffic: self.network.transport.traffic(),
            queues: self.status().shard_bounds(),
            ..self.meter.report(open)
        });
        let scene = SymptomInputs {
            now,
            open,
            steady: &self.steady,
            delays: std::mem::take(&mut self.meter.delays),
            is_full: self.state.lacks_space().is_some() || open.is_some_and(|open| open.wal.is_full()),
            moves: map.into_iter().flat_map(|map| self.control.controller.waits(now, map)).collect(),
        };
        self.inbox.metrics.publish_report(self.monitor.complete(report, &scene));
    }

    fn deadline(&self) -> Monotonic {
        let far = self.clock.now.after(Duration::from_secs(1));
        let open = self.state.open();
        Monotonic::earliest([
            self.network.deadline(),
            open.and_then(|open| open.deadline(self.clock.now)),
            open.and(self.disk.health.deadline()),
            self.state.deadline(self.clock.now),
            self.stop.deadline(),
            open.filter(|_| !self.stop.has_begun()).and_then(|_| self.control.balancer.deadline()),
            self.siblings.as_ref().and_then(Siblings::deadline),
            open.and(self.control.controller.deadline()),
            self.disk.space.deadline(),
            self.population.machines.threads.deadline(self.clock.now),
            (self.population.has_steps_left && open.is_some()).then_some(self.clock.now),
            // Commands stay in the inbox at the bound of a turn, and behind a line of writes that may have moved since.
            (!self.inbox.is_empty() && !open.is_some_and(|open| open.replicas.writes.closes_inbox()))
                .then_some(self.clock.now),
        ])
        .map_or(far, |first| first.min(far))
    }
}
