//! The shard: one thread with a WAL, the replicas on it, and the network.
//!
//! `Shard::turn` is the body of the loop. A turn takes completions, messages of peers and requests, passes
//! each to the replica that it concerns, writes all new records as one batch, sends the messages, and says
//! when it wants to run again. Nothing in a turn waits, and nothing calls upward.
//!
//! | File | Content |
//! |---|---|
//! | `turn` | the parts of a turn that deal with replicas, and its end: write, send, publish |
//! | `state`, `lifecycle`, `recovery` | the state of the WAL; opening the WAL and starting the replicas; failure, draining, closing |
//! | `beats` | shard heartbeats, which replace the heartbeats of each partition |
//! | `stop` | leadership transfers before a stop |
//! | `wal_events` | reports of the WAL, passed to the replicas |
//! | `schedule` | the replicas, and the time at which each wants its tick |
//! | `requests`, `reservations` | requests of clients and programs, and the room that is reserved for them |
//! | `siblings` | requests that other shards of the node answer |
//! | `arrivals`, `reads`, `batch_delay` | queues: records that wait for room, reads from disk, batches that wait for writers |
//! | `space`, `disk_watch` | disks that are full, disks that hang |
//! | `steady_clock`, `small_file` | the time of day that replicas see; the writer of the files beside the WAL |
//! | `machines` | state machines that are attached and detached while the node runs |
//! | `members` | replicas that begin and end because the members of their partitions change |
//! | `kept_logs` | the logs of removed replicas, which stay for a while |
//! | `control`, `admin` | the execution of the control plane's decisions; administrative requests |
//! | `peers`, `peer_memory`, `status` | other nodes; what is remembered of them; reports for operators |
//!
//! After a failed write or sync the shard has *failed*. Waiting writers get `Unknown`, the replicas are dropped, and
//! the node opens the WAL again from disk; its replicas begin as followers (R12). The third failure within ten minutes
//! stops the node. A lack of space does not count as a failure (see `space`).

mod admin;
mod arrivals;
mod control;
mod heartbeats;
mod kept_logs;
mod lifecycle;
mod machines;
mod members;
mod meter;
pub(crate) mod peer_memory;
mod peers;
mod queues;
pub(crate) mod recovery;
mod requests;
mod reservations;
mod siblings;
mod small_file;
mod state;
mod status;
mod steady_clock;
mod stop;
#[cfg(test)]
mod tests;
mod turn;
mod wal_events;

use requests::answer;
use state::State;
use stop::Stop;
use turn::OpenWal;

use crate::control::{Admission, Controller, LeaderBalancer, LevelRaise, PeerDirectories, RouteCache};
use crate::mailbox::inbox::{Command, Commands};
use crate::mailbox::marks::SharedMarks;
use crate::mailbox::origin::Origin;
use crate::model::address_book::AddressBook;
use crate::model::error::Error;
use crate::model::formation::Hello;
use crate::model::identity::Barred;
use crate::model::openings::PeerOpenings;
use crate::model::options::Options;
use crate::model::space::Need;
use crate::model::state_machine::StateMachine;
use crate::model::transport::{Beat, Event, PeerShard, Transport};
use crate::model::view::{News, NodeView};
use crate::replica::schedule::Visits;
use crate::replica::{Machine, PartitionReplica};
use crate::request::{BusyReason, RequestError};
use crate::services::{DiskChange, DiskMonitor, SpaceMonitor};
use crate::snapshot::Restores;
use small_file::SmallFile;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use steady_clock::SteadyClock;
use tidelog_consensus::{Health, Replica};
use tidelog_io::{Completion, Io, Op, Output, Token, TokenClass, Wait};
use tidelog_types::{Clock, Monotonic, NodeId, PartitionId, ReplicatedMs, ShardId};
use tidelog_wal::{RecoveryReport, Wal, WalEvent};

/// The time per partition over which the elections are spread after a peer's process has ended.
const CAMPAIGN_SPREAD: Duration = Duration::from_micros(20);
/// The answer to a writer when the disk is full.
const DISK_FULL: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(500), reason: BusyReason::DiskFull };
/// The number of the query for free space among the engine's own I/O operations.
const SPACE_QUERY: u64 = 1 << 55;
/// How long a stopping shard waits for what is in flight.
const DRAIN_MAX: Duration = Duration::from_secs(5);
/// How long a stopping shard then waits for the disk to finish its writes. All requests are answered by then.
const CLOSE_MAX: Duration = Duration::from_secs(30);

/// Makes the state machine of a partition, if it has one.
pub type MachineFactory = Box<dyn FnMut(PartitionId) -> Option<Box<dyn StateMachine>> + Send>;

/// The result of a turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    /// Run again when something completes, or at this time.
    Until(Monotonic),
    /// Stopped cleanly.
    Stopped,
}

/// The newest timestamp in the logs of a shard's replicas.
fn newest_timestamp(life: Option<&OpenWal>) -> ReplicatedMs {
    let replicas = life.into_iter().flat_map(|life| life.replicas.partitions.iter());
    replicas.map(|(_, p)| p.replica().newest_timestamp()).max().unwrap_or_default()
}

/// One shard with its WAL, its replicas and its transport.
pub struct Shard {
    options: Options,
    transport: Box<dyn Transport>,
    inbox: Commands,
    machines: MachineFactory,
    /// The latest view published by the node.
    node: Arc<NodeView>,
    /// The address book that was last passed to the transport.
    addresses: Arc<AddressBook>,
    started: Monotonic,
    state: State,
    stop: Stop,
    /// The state machines, kept while the WAL is closed.
    machines_kept: BTreeMap<PartitionId, Option<Machine>>,
    connected: BTreeSet<PeerShard>,
    marks: Arc<BTreeMap<PartitionId, Arc<SharedMarks>>>,
    space: SpaceMonitor,
    /// The health of the disk, kept across openings of the WAL.
    disk: DiskMonitor,
    pauses: u64,
    meter: meter::Meter,
    controller: Controller,
    balancer: LeaderBalancer,
    admission: Admission,
    directories: PeerDirectories,
    level_raise: LevelRaise,
    routes: RouteCache,
    wanted: Monotonic,
    /// The readings of this turn, with the steady clock as the wall clock.
    clock: Clock,
    steady: SteadyClock,
    report: Option<RecoveryReport>,
    completions: Vec<Completion>,
    wal_events: Vec<WalEvent>,
    /// Prefetches the replicas that the current events concern.
    visits: Visits,
    /// Commands that were taken from the inbox and are handled next.
    commands: VecDeque<Command>,
    /// Whether the limit of a turn left commands in the inbox.
    commands_left: bool,
    reservations: reservations::Reservations,
    orders: machines::Orders,
    events: Vec<Event>,
    /// Shard heartbeats that arrived in this turn.
    beats: Vec<(PeerShard, Beat)>,
    peer_memory: SmallFile,
    /// The file `addresses`. Only shard 0 writes it.
    address_file: SmallFile,
    /// `None` if the node has only one shard.
    siblings: Option<siblings::Siblings>,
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
        let restores = Restores::new(options.data_dir.clone(), inbox.has_threads.then(|| io.waker()));
        let here = (0..options.partitions).map(PartitionId).filter(|id| options.is_here(*id));
        let marks = here.map(|id| (id, Arc::default())).collect();
        let address_file = SmallFile::new(&options, peer_memory::ADDRESSES, Token::addresses());
        let peer_memory = SmallFile::new(&options, peer_memory::FILE, Token::peers());
        let siblings = inbox.board.clone().map(|board| siblings::Siblings::new(board, io.waker()));
        Shard {
            addresses: Arc::new(AddressBook::new(options.node, options.nodes.iter().cloned())),
            controller: Controller::new(
                options.node,
                options.replication,
                options.is_here(PartitionId::CORE),
            ),
            balancer: LeaderBalancer::new(options.node, options.balance_after),
            admission: Admission::default(),
            directories: PeerDirectories::default(),
            level_raise: LevelRaise::default(),
            routes: RouteCache::default(),
            steady: SteadyClock::new(&options, clock),
            disk: DiskMonitor::new(options.stall_timeout, options.election_timeout, clock.now),
            options,
            transport,
            inbox,
            machines,
            node: Arc::default(),
            started: clock.now,
            state: State::Unopened,
            stop: Stop::NotAsked,
            machines_kept: BTreeMap::new(),
            connected: BTreeSet::new(),
            marks: Arc::new(marks),
            space: SpaceMonitor::default(),
            pauses: 0,
            meter: meter::Meter::default(),

            wanted: clock.now,
            clock,
            report: None,
            completions: Vec::new(),
            wal_events: Vec::new(),
            visits: Visits::default(),
            commands: VecDeque::new(),
            commands_left: false,
            reservations: reservations::Reservations::default(),
            orders: machines::Orders::new(restores),
            events: Vec::new(),
            beats: Vec::new(),
            peer_memory,
            address_file,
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
        hello: Hello,
        known: PeerOpenings,
    ) -> Result<Option<SocketAddr>, Error> {
        self.transport.remember(known);
        let address = self.transport.start(io, hello)?;
        self.steady.start(io.clock(), newest_timestamp(self.state.open()));
        // The time that the opening took must not count as a pause, or against the peers.
        self.clock = self.steady.read(io.clock());
        self.wanted = self.clock.now;
        Ok(address)
    }

    /// Sends the node's current hello to the peers.
    pub(crate) fn introduce(&mut self, io: &mut dyn Io, hello: Hello) {
        self.transport.introduce(io, hello);
    }

    /// Applies a new view of the node.
    pub(crate) fn see(&mut self, node: Arc<NodeView>) {
        let before = std::mem::replace(&mut self.node, node);
        self.follow_core(&before);
    }

    /// Marks the node as excluded. The next turn closes the shard's channels.
    pub(crate) fn bar(&mut self, why: Barred) {
        if let Some(life) = self.state.open_mut() {
            life.outbox.exclude(why);
        }
    }

    /// Whether the node should open this shard's WAL now.
    pub(crate) fn wants_log(&self) -> bool {
        self.state.wants_opening() && !self.stop.refuses_work()
    }

    /// Requests an immediate turn after the node changed this shard. That turn visits all of its replicas.
    pub(crate) fn hurry(&mut self, io: &mut dyn Io) -> Monotonic {
        self.clock = self.steady.read(io.clock());
        self.wanted = self.clock.now;
        self.wanted
    }

    pub(crate) fn clock(&self) -> Clock {
        self.clock
    }

    /// Whether a channel to any peer is established.
    pub(crate) fn is_connected(&self) -> bool {
        !self.connected.is_empty()
    }

    /// The recovery report of the last opening, or `None` before the bootstrap.
    pub fn recovery(&self) -> Option<&RecoveryReport> {
        self.report.as_ref()
    }

    /// Whether the cluster is bootstrapped and the WAL is open.
    pub fn is_formed(&self) -> bool {
        self.state.open().is_some()
    }

    /// How often this process was found to have been paused.
    pub fn pauses(&self) -> u64 {
        self.pauses
    }

    /// The number of WAL failures within the window in which they are counted.
    pub fn failures(&self) -> usize {
        self.disk.failures()
    }

    /// Whether every replica here leads, with its whole log committed and applied. A single node waits for this before
    /// it is given to the embedding program. A full disk also counts, because nothing can be committed then. This
    /// visits every replica, so a serving node must not call it in each turn.
    pub fn is_settled(&self) -> bool {
        self.state.lacks_space().is_some()
            || self.state.open().is_some_and(|life| {
                life.replicas.full
                    || life.replicas.partitions.iter().all(|(_, p)| {
                        let (replica, marks) = (p.replica(), p.marks());
                        // Damage keeps the only voter from leading, and waiting does not repair it.
                        replica.damaged_entries() > 0
                            || replica.is_leader()
                                && marks.high_water == replica.marks().last
                                && marks.applied == marks.high_water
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

    pub(crate) fn shared_marks(&self) -> Arc<BTreeMap<PartitionId, Arc<SharedMarks>>> {
        Arc::clone(&self.marks)
    }

    /// Runs one turn. `wait` says how long it may wait for work. `news` receives the events for the node.
    ///
    /// # Errors
    /// If the shard cannot continue. The node must stop with this error.
    pub(crate) fn turn(&mut self, io: &mut dyn Io, wait: Wait, news: &mut Vec<News>) -> Result<Turn, Error> {
        let wait = match (self.state.open().and_then(|life| life.returning.deadline()), wait) {
            (Some(sealing), Wait::Until(deadline)) => Wait::Briefly(sealing.min(deadline)),
            _ => wait,
        };
        let mut completions = std::mem::take(&mut self.completions);
        io.poll(wait, &mut completions);
        self.clock = self.steady.read(io.clock());
        self.notice_pause();
        self.go_on_applying(io);
        for completion in completions.drain(..) {
            self.complete(io, completion);
        }
        self.completions = completions;
        self.transport.tick(io, &mut self.events);
        self.log_tick(io);
        self.peer_memory.tick(io);
        self.address_file.tick(io);
        self.steady.tick(io, || newest_timestamp(self.state.open()));
        self.watch_disk();
        self.heed_failed_machine()?;
        if let Some(why) = self.state.open_mut().and_then(|open| open.failure.take()) {
            self.fence(io, &why);
        }
        self.drain(io)?;
        self.watch_space(io);
        self.handle_events(io, news);
        self.follow_members(io);
        self.wake_answered();
        self.take_commands(io);
        self.hear_siblings(io);
        self.tick_replicas(io);
        self.leave(io);
        self.balance_leaders(io);
        self.tend_core(io, news);
        self.tick_snapshots(io);
        self.take_orders(io);
        self.serve_reads(io);
        self.heed_trouble(io, news);
        self.finish(io)?;
        self.heed_failed_machine()?;
        self.grant_room();
        self.wake_answered();
        if let Stop::Finishing { until } = self.stop
            && (self.drained() || self.clock.now >= until)
        {
            let closed = self.close(io);
            self.publish_metrics();
            return closed.map(|()| Turn::Stopped);
        }
        self.publish_metrics();
        // A deadline in the past counts as now, so that the next turn does not appear late because of it.
        self.wanted = self.deadline().max(self.clock.now);
        Ok(Turn::Until(self.wanted))
    }

    // --- the turn's parts --------------------------------------------------------------------------------

    /// Detects a pause of this process, whose silence must not count against its peers (R7).
    fn notice_pause(&mut self) {
        let late = self.clock.now.since(self.wanted);
        if late > self.options.election_timeout / 2 {
            self.pauses += 1;
            tracing::warn!(
                late_ms = late.as_millis() as u64,
                "this process was paused; one round of failure detection is skipped"
            );
            self.disk.paused(self.clock.now);
            if let Some(life) = self.state.open_mut() {
                life.beats.paused(self.clock.now);
                for partition in life.replicas.partitions.iter_mut() {
                    partition.paused(self.clock);
                }
                life.replicas.touch_all();
            }
        }
    }

    /// Checks whether the disk has stalled, or takes writes again.
    fn watch_disk(&mut self) {
        let now = self.clock.now;
        let Some(life) = self.state.open_mut() else { return };
        life.load.observe(now, life.wal.written_bytes());
        let writing = life.wal.writing_since();
        let waits = life.replicas.waits_for_room() || life.outbox.has_blocked();
        life.blocked_since = (waits && writing.is_none()).then(|| life.blocked_since.unwrap_or(now));
        let oldest = writing.or(life.blocked_since);
        let events = &self.inbox.life_cycle.events;
        match self.disk.observe(now, oldest) {
            Some(DiskChange::Stalled { oldest }) => {
                tracing::warn!(
                    oldest_ms = oldest.as_millis() as u64,
                    "the disk has stalled: it reports no error, and does not complete the oldest write. Partitions that this node leads are handed over to nodes with healthy disks"
                );
                events.publish(crate::Event::DiskStalled { oldest });
            }
            Some(DiskChange::Back { stalled, behind }) => {
                tracing::warn!(
                    stalled_ms = stalled.as_millis() as u64,
                    ranks_behind_ms = behind.as_millis() as u64,
                    "the disk takes writes again"
                );
                events.publish(crate::Event::DiskSteady { stalled });
            }
            None => {}
        }
        life.disk = self.disk.disk();
        self.balancer.note_space(now, life.wal.is_full());
        if self.balancer.stands_back() && life.disk.health == Health::Steady {
            life.disk.health = Health::Behind; // so that other nodes are preferred as leaders
        }
    }

    /// Queries the free space, and reports when it is low. Lets a WAL that waits for space be opened once there is some.
    fn watch_space(&mut self, io: &mut dyn Io) {
        let (now, wal) = (self.clock.now, self.state.open().map(|open| &open.wal));
        let is_short = || self.state.lacks_space().is_some() || wal.is_some_and(Wal::is_full);
        if self.space.begin_query(now, is_short) {
            io.submit(Token::engine(SPACE_QUERY), Op::Space { path: self.options.data_dir.clone() });
        }
        if let Some(wal) = wal
            && let Some(free_bytes) = wal.free_bytes()
            && let Some(event) =
                self.space.observe(free_bytes, wal.needed_bytes(), self.options.segment_bytes)
        {
            self.inbox.life_cycle.events.publish(event);
        }
        self.state.tick(now);
    }

    /// Handles the file system's answer to the query for free space.
    fn space_reported(&mut self, completion: &Completion) {
        self.space.end_query();
        let Ok(Output::Space(space)) = completion.result else { return };
        // An opening needs one segment.
        if space.free_bytes > self.options.segment_bytes {
            self.state.found_space();
        }
        if let Some(open) = self.state.open_mut() {
            open.wal.note_space(space);
        }
        if self.space.report(self.clock.now, space, self.wal().is_some_and(Wal::is_full)) {
            let need = Need::of(&self.options);
            match need.lacks(space, self.log_bytes()) {
                None => tracing::info!("disk space: {}", need.beside(space)),
                Some(lacks) => tracing::warn!("disk space: {}. It is {lacks}", need.beside(space)),
            }
        }
    }

    fn complete(&mut self, io: &mut dyn Io, completion: Completion) {
        if completion.token == Token::engine(SPACE_QUERY) {
            return self.space_reported(&completion);
        }
        match (completion.token.class, &mut self.state) {
            (TokenClass::Net, _) => self.transport.complete(io, completion, &mut self.events),
            _ if completion.token == Token::time() => self.steady.complete(io, completion.result),
            (TokenClass::Peers, _) if completion.token == Token::addresses() => {
                self.address_file.complete(io, completion.result)
            }
            (TokenClass::Peers, _) => self.peer_memory.complete(io, completion.result),
            (TokenClass::Wal, State::Open(life)) => {
                life.wal.complete(io, completion, &mut self.wal_events);
                self.meter.log_completed(life);
                self.handle_wal_events(io);
            }
            (TokenClass::Engine, State::Open(life)) => life.snapshots.complete(completion, self.clock.now),
            (TokenClass::Wal | TokenClass::Engine, State::Draining(draining)) => {
                draining.complete(io, completion)
            }
            _ => {}
        }
    }

    /// Returns the error of a failed state machine, which ends the node. The replicas and the WAL are not told. The
    /// effect is that of a killed process, and waiting requests get *unknown*.
    fn heed_failed_machine(&mut self) -> Result<(), Error> {
        let failed = self.state.open_mut().and_then(|life| life.outbox.take_failure());
        failed.or(self.orders.failed.take()).map_or(Ok(()), Err)
    }

    /// Wakes the callers whose answers are stored.
    pub(super) fn wake_answered(&mut self) {
        if let Some(life) = self.state.open_mut() {
            life.returning.wake();
        }
    }

    fn handle_events(&mut self, io: &mut dyn Io, news: &mut Vec<News>) {
        let mut events = std::mem::take(&mut self.events);
        if let Some(life) = self.state.open() {
            let asked = events.iter().filter_map(|event| match event {
                Event::Request { request, .. } => request.partition(),
                _ => None,
            });
            self.visits.begin(&life.replicas.partitions, asked);
        }
        for event in events.drain(..) {
            match event {
                Event::Hello { hello, dialled, admitted } => {
                    self.directories.connected(hello.node, hello.incarnation, hello.feature_level);
                    // Shard 0 of a node speaks for the node.
                    if hello.shard == 0 {
                        news.push(News::Hello { hello, dialled, admitted });
                    }
                }
                Event::Remember(known) => self.peer_memory.store(io, known.encode()),
                Event::Learned(learned) => news.push(News::Learned(learned)),
                Event::Sought { node, found } => self.admission.found(node, found),
                Event::Up(peer) => {
                    self.connected.insert(peer);
                    if let Some(open) = self.state.open() {
                        self.directories.note_accepted(peer.node, open.wal.epoch());
                    }
                    news.push(News::Up(peer.node));
                    self.greet(peer);
                }
                Event::Down(peer) => {
                    self.connected.remove(&peer);
                    if !self.connected.iter().any(|other| other.node == peer.node) {
                        self.directories.disconnected(peer.node);
                    }
                    if peer.shard == ShardId(0) {
                        news.push(News::Down(peer.node));
                    }
                    if let Some(OpenWal { beats, replicas, .. }) = self.state.open_mut() {
                        replicas.keep_answers(peer, beats, self.clock);
                        let heard = beats.disconnected(peer);
                        // The next channel may come from another process, whose messages must not follow those queued
                        // from this one.
                        replicas.arrivals.forget(peer);
                        let lost = |from: NodeId, of| from == peer.node && peer.holds(of);
                        replicas.messages.retain(|(from, message)| !lost(*from, message.partition));
                        self.beats.retain(|(from, _)| *from != peer);
                        replicas.shared_with(peer).for_each(|p| {
                            heard.into_iter().for_each(|heard| p.unvouch(peer.node, heard));
                            p.peer_down(self.clock, peer.node);
                        });
                        replicas.touch_all();
                    }
                }
                Event::Ended(peer) => {
                    if let Some(life) = self.state.open_mut() {
                        // Thousands of elections at once are spread a little.
                        let partitions =
                            u32::try_from(life.replicas.partitions.iter().count()).unwrap_or(u32::MAX);
                        let spread = CAMPAIGN_SPREAD.saturating_mul(partitions);
                        let timeout = self.options.election_timeout;
                        let within = (timeout / 10).max(spread).min(timeout);
                        let shared = life.replicas.shared_with(peer);
                        shared.for_each(|p| p.process_ended(self.clock, peer.node, within));
                        life.replicas.touch_all();
                    }
                }
                Event::Refused { node, reason, verdict } => {
                    if self.addresses.peers().any(|peer| peer == node) {
                        news.push(News::Refused(node, reason));
                        verdict.into_iter().for_each(|verdict| self.note_expelled(node, verdict));
                    }
                }
                Event::Peer { from, message } => {
                    // A peer that is wrong about the number of shards here sends to the wrong one.
                    if let Some(life) =
                        self.state.open_mut().filter(|_| self.options.is_here(message.partition))
                    {
                        life.replicas.messages.push_back((from.node, message));
                    }
                }
                Event::Beat { from, beat } => self.beats.push((from, beat)),
                Event::Request { client, request } => {
                    if let Some(life) = self.state.open() {
                        self.visits.next(&life.replicas.partitions, Some(&life.wal));
                    }
                    self.take_request(io, Origin::Client(client), request)
                }
                Event::ClientGone { connection } => {
                    self.siblings.iter_mut().for_each(|siblings| siblings.forget(connection));
                    if let Some(life) = self.state.open_mut() {
                        let gone = |origin: &Origin| matches!(origin, Origin::Client(of) if of.connection == connection);
                        life.reads.forget(gone);
                        let partitions = &mut life.replicas.partitions;
                        life.outbox.retain_parked(|id| {
                            partitions.get_mut(*id).is_some_and(|partition| partition.forget_readers(&gone))
                        });
                    }
                }
            }
        }
        self.events = events;
        self.take_waiting(io);
        self.hear_beats(io);
    }

    fn deadline(&self) -> Monotonic {
        let far = self.clock.now.after(Duration::from_secs(1));
        let life = self.state.open();
        [
            self.transport.deadline(),
            life.and_then(|l| l.wal.deadline()),
            self.peer_memory.deadline(),
            self.address_file.deadline(),
            life.and_then(|l| l.snapshots.deadline()),
            // A snapshot that is wanted already waits for its own time; touching its replica
            // does not make it due earlier.
            life.and_then(|l| {
                l.replicas.due.iter().any(|id| !l.snapshots.has(*id)).then_some(self.clock.now)
            }),
            life.and_then(|l| {
                l.replicas.lacking.iter().any(|id| !l.snapshots.is_fetching(*id)).then_some(self.clock.now)
            }),
            life.and_then(|l| l.replicas.ticks.next()),
            life.and(self.disk.deadline()),
            life.and_then(|l| l.beats.deadline()),
            self.state.deadline(self.clock.now),
            self.stop.deadline(),
            life.filter(|_| !self.stop.has_begun()).and_then(|_| self.balancer.deadline()),
            self.siblings.as_ref().and_then(siblings::Siblings::deadline),
            life.and(self.controller.deadline()),
            life.and_then(|l| l.returning.deadline()),
            life.and_then(|l| l.reads.deadline(&l.load, self.clock.now)),
            life.and_then(|l| l.applying.is_waited_for().then_some(self.clock.now)),
            self.space.deadline(),
            // Commands that were left in the inbox by the bound on a turn, or for a
            // batch that has left since.
            ((!self.commands.is_empty() || !self.inbox.is_empty() || self.reservations.has_appends())
                && (self.commands_left || !life.is_some_and(OpenWal::has_enough)))
            .then_some(self.clock.now),
        ]
        .into_iter()
        .flatten()
        .fold(far, Monotonic::min)
    }
}
