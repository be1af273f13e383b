//! The shard: one thread with a WAL, the replicas on it, and the network.
//!
//! `Shard::turn` is the body of the loop. A turn takes completions, messages of peers and requests, passes
//! each to the replica that it concerns, writes all new records as one batch, sends the messages, and says
//! when it wants to run again. Nothing in a turn waits, and nothing calls upward.
//!
//! | Module | Content |
//! |---|---|
//! | `housekeeping` | the steps of a turn that appends do not need |
//! | `agenda` | the turns that take these steps |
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

mod agenda;
mod control;
mod disk_watch;
pub(crate) mod files;
mod housekeeping;
pub(crate) mod lifecycle;
mod network;
pub(crate) mod population;
mod replicas;
mod requests;
mod status;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

use agenda::Agenda;
use control::ControlHost;
use disk_watch::DiskWatch;
use lifecycle::open_wal::{OpenWal, split};
use lifecycle::state::State;
use lifecycle::stop::Stop;
use network::Network;
use population::Population;
use population::machines::Machines;
use replicas::{ReplicaChange, Replicas};
use requests::siblings::{NodeRequest, Siblings};
use status::StatusView;

use crate::config::Switch;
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
use crate::request::{BusyReason, Read, Reply, Request, RequestError, SymptomKind};
use crate::services::ApplyThreads;
use files::steady_clock::SteadyClock;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{Observation, Replica};
use tidelog_io::{Completion, Io, IoClass, Output, Wait};
use tidelog_types::memory::QUEUE_KEPT;
use tidelog_types::{Clock, Monotonic, PartitionId, ReplicatedMs};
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
    agenda: Agenda,
    /// The time that the last turn has named for the next.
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
            agenda: Agenda::default(),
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
        self.agenda.mark();
        if self.options.is_here(PartitionId::CORE)
            && let Ok(mut catalog) = self.inbox.life_cycle.catalog.lock()
        {
            (catalog.map, catalog.access_version) = (node.map.clone(), node.book.roster().access_version);
        }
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
        self.agenda.mark();
        if let Some(open) = self.state.open_mut() {
            open.outbox.exclude(why);
        }
    }

    /// Records why the node could not make a raised feature level durable.
    pub(crate) fn raise_failed(&mut self, why: String) {
        self.control.level_raise.note_failure(why);
    }

    /// Whether the node should open this shard's WAL now.
    pub(crate) fn wants_wal(&self) -> bool {
        self.state.wants_opening() && !self.stop.refuses_work()
    }

    /// Requests an immediate turn after the node changed this shard. That turn visits all of its replicas.
    pub(crate) fn request_turn(&mut self, io: &mut dyn Io) -> Monotonic {
        self.clock = self.steady.read(io.clock());
        self.wanted = self.clock.now;
        self.agenda.mark();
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
                            // Damage may keep the only voter from leading, and waiting does not repair it.
                            p.is_damaged() && replica.first_blocking_entry().is_some() && !p.is_restoring()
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
        self.agenda.mark();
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
        self.network.transport.tick(io, &mut self.network.events);
        if let Some(open) = self.state.open_mut() {
            open.wal.tick(io, &mut self.wal_events);
        }
        self.handle_wal_events(io);
        // A failed WAL is dropped before any further input can reach its replicas.
        if self.agenda.is_due() {
            self.maintain(io)?;
        }
        if self.population.machines.threads.deadline(self.clock.now).is_some_and(|at| at <= self.clock.now) {
            self.resume_machines(io)?;
        }
        // A new partition begins before the inputs for it are taken.
        if self.agenda.is_due() {
            self.follow_catalog(io)?;
        }
        self.take_inputs(io, shard_events);
        // The replicas' timers run after the inputs, so that a peer whose message has arrived does not count as silent.
        if self.may_have_timers() {
            self.tick_replicas(io);
        }
        if self.agenda.is_due() {
            self.run_services(io, shard_events);
        }
        if self.agenda.is_due() || self.state.open().is_some_and(|open| open.reads.waiting() > 0) {
            self.serve_reads(io);
        }
        // An exclusion closes the channels before the messages of this turn can leave.
        if self.agenda.is_due() {
            self.handle_violations(io, shard_events);
        }
        // Everything that the turn has appended goes into one batch.
        self.write_and_send(io);
        if self.agenda.is_due() && self.end_housekeeping(io)? {
            return Ok(Turn::Stopped);
        }
        if self.agenda.has_metrics() {
            self.publish_metrics();
        }
        self.state.wake_answered();
        self.meter.turn_ends(self.clock.now, io.moment());
        // The end of the write or of the delay causes a turn. A stalled disk must not delay redirects.
        let open = self.state.open().filter(|_| !self.agenda.is_marked());
        self.inbox.let_gather(open.map_or(0, |open| open.returning.may_gather(open.wal.may_submit())));
        // A deadline in the past counts as now, so that the next turn does not appear late because of it.
        self.wanted = self.deadline().max(self.clock.now);
        Ok(Turn::Until(self.wanted))
    }

    /// Whether the last turn has done housekeeping. Only such a turn changes anything that concerns the node.
    pub(crate) fn has_kept_house(&self) -> bool {
        self.agenda.is_due()
    }

    // --- the phases of a turn ----------------------------------------------------------------------------

    /// Waits for completions, reads the clock, and passes each completion to its owner.
    fn poll(&mut self, io: &mut dyn Io, wait: Wait) {
        let wait = match (self.state.open().and_then(|open| open.returning.deadline()), wait) {
            (Some(delay), Wait::Until(deadline)) => Wait::Briefly(delay.min(deadline)),
            _ => wait,
        };
        io.poll(wait, &mut self.completions);
        self.clock = self.steady.read(io.clock());
        self.agenda.begin_turn(self.clock.now);
        if let Some(open) = self.state.open_mut() {
            open.applying.begin(self.clock.now);
        }
        if self.may_have_timers() {
            self.notice_time(io);
        }
        // Each completion needs the whole shard, so no iterator can borrow the list.
        self.completions.reverse();
        while let Some(class) = self.completions.last().map(|completion| completion.tag.class) {
            self.complete(io, class, |list| list.pop().expect("the list has a last one"));
        }
    }

    /// Takes the messages of peers, and the requests of clients, of this process and of the other shards.
    fn take_inputs(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        if !self.network.events.is_empty() {
            self.handle_events(io, shard_events);
            self.heed_notices();
        }
        if self.inbox.take_dropped()
            && let Some(open) = self.state.open_mut()
        {
            open.cancel_reads(&mut *self.network.transport, &|_| false);
        }
        if self.state.open().is_some_and(|open| open.replicas.has_deliveries()) {
            self.with_replicas(io, Replicas::deliver);
            self.heed_notices();
        }
        if self.agenda.is_due() {
            self.follow_peers(io);
        }
        self.state.wake_answered();
        if !self.inbox.is_empty() || self.inbox.life_cycle.is_stopping() {
            self.take_commands(io);
            self.heed_notices();
        }
        if self.siblings.as_ref().is_some_and(|siblings| siblings.queue().used > 0) {
            self.poll_siblings();
        }
    }

    #[inline(never)]
    fn tick_replicas(&mut self, io: &mut dyn Io) {
        if let Some((replicas, mut cx)) = split(&mut self.state, io, &mut self.network, self.clock) {
            replicas.tick(&mut cx, self.node.map.as_deref());
        }
        self.heed_core_and_notices();
    }

    #[inline(never)]
    fn serve_reads(&mut self, io: &mut dyn Io) {
        let Some(open) = self.state.open_mut() else { return };
        open.reads.begin_turn();
        if open.reads.waiting() > 0 {
            self.with_replicas(io, Replicas::serve_reads);
            self.heed_notices();
            self.agenda.mark_metrics();
        }
    }

    /// Submits the batch, feeds the peers, publishes the marks, and flushes the sockets. The shard heartbeats follow
    /// the other messages, so that none of those overtakes them.
    fn write_and_send(&mut self, io: &mut dyn Io) {
        if self.state.open().is_some_and(|open| open.outbox.has_blocked()) {
            self.with_replicas(io, Replicas::write_blocked);
        }
        if let Some((replicas, mut cx)) = split(&mut self.state, io, &mut self.network, self.clock) {
            replicas.write_batch(&mut cx, !self.stop.refuses_work());
            if replicas.has_visits() || self.agenda.is_due() {
                self.visit_touched(io);
            }
        }
        if let Some(open) = self.state.open_mut() {
            self.network.transport.note_durable(open.wal.epoch(), open.wal.reported_batch());
            self.disk.health.note_oldest(open.oldest_write());
            if self.meter.lacks_batches(open) {
                self.agenda.mark_metrics();
            }
            if open.has_backlog() {
                self.agenda.mark();
            }
            if self.agenda.is_due() {
                open.send_heartbeats(&mut *self.network.transport, self.clock);
            }
        }
        self.network.transport.flush(io);
    }

    // --- the steps of the phases -------------------------------------------------------------------------

    /// Whether a timer may have expired. The time that the last turn has named covers all timers that only appends have set.
    fn may_have_timers(&self) -> bool {
        self.agenda.is_due() || self.clock.now >= self.wanted
    }

    /// Lets the rest of this turn act on the notices that a call of replicas has left.
    #[inline]
    fn heed_notices(&mut self) {
        if self.state.open().is_some_and(OpenWal::has_notices) {
            self.agenda.mark();
        }
    }

    /// Like [`Self::heed_notices`], after a call that may have reached the core without any input.
    fn heed_core_and_notices(&mut self) {
        self.heed_notices();
        if self.has_core_news() {
            self.agenda.mark();
        }
    }

    /// Calls `step` with the replicas and their context, if the WAL is open. The context is large, so it is built out of line.
    #[inline(never)]
    fn with_replicas(&mut self, io: &mut dyn Io, step: impl FnOnce(&mut Replicas, &mut Context<'_>)) {
        if let Some((replicas, mut cx)) = split(&mut self.state, io, &mut self.network, self.clock) {
            step(replicas, &mut cx);
        }
    }

    #[inline(never)]
    fn visit_touched(&mut self, io: &mut dyn Io) {
        let Some((replicas, mut cx)) = split(&mut self.state, io, &mut self.network, self.clock) else {
            return;
        };
        let (now, mut led_otherwise) = (self.clock.now, false);
        let leader_first = self.options.replication.leader_first == Switch::On;
        let period_ended = replicas.visit_touched(&mut cx, leader_first, |id, change| {
            if let ReplicaChange::Leadership(Leadership { generation, leader, role }) = change {
                // Events and metrics are of the partitions that programs have handles to.
                if id != PartitionId::CORE {
                    let events = &self.inbox.life_cycle.events;
                    events.publish(crate::mailbox::events::Event::Leadership {
                        partition: id,
                        generation,
                        leader,
                        role,
                    });
                    self.meter.leadership_changed(role);
                }
                led_otherwise = true;
            }
            self.control.controller.note_change(now, id);
            self.agenda.mark();
        });
        if period_ended {
            self.network.events.shrink_to(QUEUE_KEPT);
            self.wal_events.shrink_to(QUEUE_KEPT);
        }
        if led_otherwise {
            self.control.balancer.note_change(now);
            self.inbox.life_cycle.wake_tasks();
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

    #[inline]
    fn handle_wal_events(&mut self, io: &mut dyn Io) {
        if !self.wal_events.is_empty() {
            self.pass_wal_events(io);
        }
    }

    #[inline(never)]
    fn pass_wal_events(&mut self, io: &mut dyn Io) {
        let Some(open) = self.state.open_mut() else { return };
        let is_append = |event: &WalEvent| matches!(event, WalEvent::Durable { partition, .. } if *partition != PartitionId::CORE);
        if !self.wal_events.iter().all(is_append) {
            self.agenda.mark();
        }
        let (replicas, _, mut cx) = open.split(io, &mut self.network, self.clock);
        let hub = &self.inbox.life_cycle.events;
        if let Some(failure) = replicas.handle_wal_events(&mut cx, &mut self.wal_events, hub) {
            open.failure = Some(failure);
        }
        self.heed_notices();
    }

    /// Passes the answers of the other shards back.
    #[inline(never)]
    fn poll_siblings(&mut self) {
        let Some(siblings) = &mut self.siblings else { return };
        let gathered =
            siblings.poll(self.clock.now, |origin, response| self.network.answer(origin, response));
        for NodeRequest { origin, request, parts, missing, .. } in gathered {
            self.agenda.mark();
            let response = match request {
                Request::Read(Read::Status { first, partitions_max }) => {
                    let mut status = self.status().page(first, partitions_max);
                    status::merge(&mut status, parts, missing, (first, partitions_max));
                    Ok(Reply::Status(Box::new(status)))
                }
                _ => self.admin().merge_replies(&request, parts, missing),
            };
            self.network.answer(origin, response);
        }
    }

    /// Resumes the replicas whose state machines have ended a call.
    ///
    /// # Errors
    /// If a call has panicked.
    #[inline(never)]
    fn resume_machines(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let mut others = Vec::new();
        let done = self.population.machines.threads.take_done(io, &mut others)?;
        if !others.is_empty() || io.clock().now != self.clock.now {
            self.complete_all(io, others);
        }
        self.with_replicas(io, |replicas, cx| replicas.apply(cx, done));
        self.heed_core_and_notices();
        Ok(())
    }

    /// Handles the time that has passed since the last turn, before any completion.
    #[inline(never)]
    fn notice_time(&mut self, io: &mut dyn Io) {
        if self.disk.health.deadline().is_some_and(|at| self.clock.now >= at) {
            self.agenda.mark();
        }
        self.notice_pause();
        if let Some(open) = self.state.open_mut().filter(|open| open.applying.is_waited_for()) {
            let waiting = open.applying.take_waiting();
            self.with_replicas(io, |replicas, cx| replicas.apply(cx, waiting));
        }
    }

    /// Detects a pause of this process, whose silence must not count against its peers (R7).
    fn notice_pause(&mut self) {
        let late = self.clock.now.since(self.wanted);
        self.meter.turn_begins(late);
        if late > self.options.replication.election_timeout / 2 {
            self.agenda.mark();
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

    /// Passes a completion of this class to its owner. It is large, so `take` moves it only when the owner is known.
    #[inline(always)]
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
            (IoClass::Wal, State::Open(open)) => {
                let completion = take(&mut self.completions);
                if let Ok(Output::Read { bytes, .. }) = completion.result {
                    self.meter.wal_read(bytes);
                }
                open.wal.complete(io, completion, &mut self.wal_events);
                self.meter.wal_completed(open, self.options.admin.slow_write);
                self.agenda.mark_metrics();
                self.handle_wal_events(io);
            }
            _ => {
                let completion = take(&mut self.completions);
                self.complete_rare(io, completion);
            }
        }
    }

    #[inline(never)]
    fn handle_events(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        let mut cancelled = Vec::new();
        // Events are large, so each is moved only when its kind is known.
        self.network.events.reverse();
        while let Some(event) = self.network.events.last() {
            match event {
                TransportEvent::Peer { message, .. } => {
                    if message.partition == PartitionId::CORE {
                        self.agenda.mark();
                    }
                    // A peer that is wrong about the number of shards here sends to the wrong one.
                    let open = self.state.open_mut().filter(|_| self.options.is_here(message.partition));
                    if let Some(TransportEvent::Peer { from, message }) = self.network.events.pop()
                        && let Some(open) = open
                    {
                        open.replicas.receive(from.node, message);
                    }
                }
                TransportEvent::Request { .. } => {
                    if let Some(TransportEvent::Request { client, request }) = self.network.events.pop() {
                        self.take_request(io, Origin::Client(client), request);
                    }
                }
                _ => self.handle_rare_event(io, &mut cancelled, shard_events),
            }
        }
        self.pass_writes(io);
        if !cancelled.is_empty()
            && let Some(open) = self.state.open_mut()
        {
            cancelled.sort_unstable();
            open.cancel_reads(&mut *self.network.transport, &|client| {
                cancelled.binary_search(client).is_ok()
            });
        }
    }

    /// Publishes the counters and the gauges.
    #[inline(never)]
    fn publish_metrics(&mut self) {
        let open = self.state.open();
        let waiting = self.inbox.len() + open.map_or(0, |open| open.replicas.writes.paced());
        let now = self.meter.update(open, waiting);
        self.inbox.metrics.publish(now);
        // A queue may become empty without any I/O.
        self.agenda.published_metrics(now.requests_waiting | now.reads_waiting > 0);
        // A new segment has taken space.
        if open.and_then(|open| open.wal.free_bytes()).is_some_and(|free| free != now.free_bytes) {
            self.agenda.mark();
        }
    }

    /// The time of the next turn. Only the parts that an append changes are asked.
    fn deadline(&self) -> Monotonic {
        let (now, mut first) = (self.clock.now, self.agenda.deadline());
        let mut wake_by = |at: Option<Monotonic>| first = at.map_or(first, |at| first.min(at));
        wake_by(self.network.transport.deadline());
        wake_by(self.population.machines.threads.deadline(now));
        let open = self.state.open();
        if let Some(open) = open {
            wake_by(open.wal.deadline());
            wake_by(open.returning.deadline());
            wake_by(open.replicas.deadline(&open.wal, now));
            wake_by(self.disk.health.deadline());
        }
        // Commands stay in the inbox at the bound of a turn, and behind a line of writes that may have moved since.
        let has_commands =
            self.inbox.is_due() && !open.is_some_and(|open| open.replicas.writes.closes_inbox());
        if has_commands { now } else { first }
    }
}
