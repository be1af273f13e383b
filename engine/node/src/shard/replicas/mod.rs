//! The replicas of a shard, and the work that waits for them.
//!
//! A shard may have thousands of replicas, of which a turn visits few. Each input goes to the replica that it concerns,
//! and marks that replica as *touched*. The end of the turn visits each touched replica once. Inputs for which the
//! growing batch has no room wait here, in order.

pub(super) mod arrivals;
mod damage_delay;
mod deletion_probe;
pub(super) mod early;
pub(super) mod kept_logs;
pub(super) mod members;

use super::DISK_FULL;
use super::population::catalog::Presence;
use super::population::origins::{Origins, PartitionOrigin};
use super::requests::write_queue::{Lack, WriteQueue};
use crate::mailbox::events::{Event, EventHub};
use crate::mailbox::marks::Leadership;
use crate::mailbox::origin::{Origin, QueuedRequest};
use crate::model::transport::{PeerBody, PeerMessage, PeerShard, ShardHeartbeat};
use crate::replica::queued::{BATCH_BYTES_ENOUGH, Blocked};
use crate::replica::schedule::{
    AHEAD, IdleTracker, MarkedPartitions, Partitions, TickQueue, TouchedPartitions, Visits,
};
use crate::replica::{Context, Machine, Outbox, PartitionReplica};
use crate::request::{Request, RequestError, UnavailableReason};
use crate::services::{Liveness, ReadFor};
use crate::snapshot::Snapshots;
use arrivals::Arrivals;
use bytes::Bytes;
use damage_delay::DamageDelay;
use early::EarlyMessages;
use kept_logs::KeptLogs;
use members::{FormerReplica, FormerReplicas};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tidelog_consensus::{
    DamagedRange, DiskState, FreeMessage, Input, Member, Message, Observation, RestoredState, Role,
};
use tidelog_metadata::PartitionMap;
use tidelog_types::memory::{QUEUE_KEPT, VisitPurpose};
use tidelog_types::{
    AppendOptions, Clock, Incarnation, Index, Monotonic, NodeId, PartitionId, Position, Ticket,
};
use tidelog_wal::{ReadError, ReadId, RecordRun, Wal, WalError, WalEvent};

/// The maximum number of a shard's replicas that campaign at once. Thousands of elections together would take longer
/// than their time-outs, and restart.
const CAMPAIGNS_MAX: usize = 512;
/// The delay between two groups of `CAMPAIGNS_MAX` campaigns.
const CAMPAIGNS_EVERY: Duration = Duration::from_millis(20);
/// The time per partition over which the elections are spread after a peer's process has ended.
const CAMPAIGN_SPREAD: Duration = Duration::from_micros(20);
/// The spacing at which quiesced leaders contact a peer that has reconnected.
const GREET_EVERY: Duration = Duration::from_micros(20);

/// The replicas of a shard with their pending work.
#[derive(Default)]
pub(super) struct Replicas {
    pub(super) partitions: Partitions,
    /// When each replica wants its tick.
    ticks: TickQueue,
    /// Leaders that were touched since the last shard heartbeat, so their marks may have moved.
    marked: MarkedPartitions,
    /// Replicas that are campaigning.
    candidates: BTreeSet<PartitionId>,
    /// Touched in this turn: marks to publish, ticks to reschedule, peers to feed.
    touched: TouchedPartitions,
    idle: IdleTracker,
    /// Prefetches the replicas that the current events concern.
    visits: Visits,
    /// Partitions whose entries wait for the WAL's next batch before they can be sent, each with its last frozen entry.
    unsent: Vec<(PartitionId, Index)>,
    /// Peer messages of this turn.
    messages: Vec<(NodeId, PeerMessage)>,
    /// Shard heartbeats of this turn.
    heartbeats: Vec<(PeerShard, ShardHeartbeat)>,
    /// Peer messages that wait for room in the growing batch, in order.
    arrivals: Arrivals,
    pub(super) writes: WriteQueue,
    /// Snapshots that are due.
    due: BTreeSet<PartitionId>,
    /// Replicas that need a snapshot to catch up.
    lacking: BTreeSet<PartitionId>,
    /// The disk has no space for another segment.
    pub(super) full: bool,
    /// Replicas that have left their partitions.
    pub(super) former: FormerReplicas,
    /// The origins of the created partitions of which the WAL has any state.
    pub(super) origins: Origins,
    /// The recovered state of partitions whose origin is damaged. Their replicas wait for the catalog.
    pub(super) dormant: BTreeMap<PartitionId, RestoredState>,
    damage_delay: DamageDelay,
    pub(super) deletions: deletion_probe::DeletionProbe,
    pub(super) early: EarlyMessages,
    /// Peer messages of this turn that are for no replica here.
    pub(super) strays: Vec<(NodeId, PeerMessage)>,
    /// The retained logs of removed replicas.
    kept_logs: KeptLogs,
    /// This node's data directory as messages name it: [`crate::model::transport::ReplicaPair::directory`].
    directory: Incarnation,
}

/// A change of a replica that the end of a turn has found.
pub(super) enum ReplicaChange {
    Leadership(Leadership),
    Members,
}

impl Replicas {
    /// `peer_bytes_max` bounds the peer messages that wait for room.
    pub(super) fn new(directory: Incarnation, peer_bytes_max: usize, origins: Origins) -> Replicas {
        Replicas { arrivals: Arrivals::new(peer_bytes_max), directory, origins, ..Replicas::default() }
    }

    pub(super) fn directory(&self) -> Incarnation {
        self.directory
    }

    /// Returns the replica of a partition, and marks it for the end of the turn.
    #[inline]
    pub(super) fn touch(&mut self, id: PartitionId) -> Option<&mut PartitionReplica> {
        let replica = self.partitions.get_mut(id)?;
        self.touched.insert(replica);
        Some(replica)
    }

    pub(super) fn touch_all(&mut self) {
        let ids: Vec<_> = self.partitions.iter().map(|(id, _)| id).collect();
        ids.into_iter().for_each(|id| _ = self.touch(id));
    }

    /// Tells every replica that the disk has stalled. A quiesced leader would not notice: it has no tick due, and its
    /// requests may wait for room in the WAL.
    pub(super) fn note_stall(&mut self, disk: DiskState) {
        self.partitions.iter_mut().for_each(|partition| partition.note_disk(disk));
        self.touch_all();
    }

    /// The replicas of the partitions that this shard has in common with a peer's.
    pub(super) fn shared_with(&mut self, peer: PeerShard) -> impl Iterator<Item = &mut PartitionReplica> {
        self.partitions.iter_mut().filter(move |p| peer.holds(p.id()))
    }

    /// Passes a peer's message to its replica. Returns `false` if `message` is left as the part for which there is no room.
    #[inline(always)]
    fn deliver_message(&mut self, cx: &mut Context<'_>, from: NodeId, message: &mut PeerMessage) -> bool {
        match self.partitions.get_mut(message.partition) {
            Some(p) if p.replica().member().added == message.ends.to => {
                self.touched.insert(p);
                p.message(cx, from, message)
            }
            _ => {
                self.deliver_without_addressee(cx, from, message);
                true
            }
        }
    }

    /// Handles a message to a replica that this shard does not have.
    #[cold]
    fn deliver_without_addressee(&mut self, cx: &mut Context<'_>, from: NodeId, message: &PeerMessage) {
        if let Some((id, by)) = self.joining(message) {
            return cx.outbox.added(id, by);
        }
        let Some(p) = self.touch(message.partition) else { return self.strays.push((from, message.clone())) };
        // A sender that addresses an earlier replica on this node may be out of date.
        if message.ends.to < p.replica().member().added {
            p.handle(cx, Input::Misaddressed(Member { node: from, added: message.ends.from }));
        }
    }

    /// Whether steps of replicas wait for room in the WAL.
    pub(super) fn waits_for_room(&self) -> bool {
        !self.full && (!self.arrivals.is_empty() || self.writes.blocked() == Some(Blocked::NoRoom))
    }

    /// The number of this turn's peer messages that are not delivered yet.
    pub(super) fn messages(&self) -> usize {
        self.messages.len()
    }

    /// The bytes of the peer messages that wait for room.
    pub(super) fn waiting_bytes(&self) -> usize {
        self.arrivals.bytes()
    }

    /// Whether no request and no peer message waits.
    pub(super) fn are_idle(&self) -> bool {
        self.writes.is_empty()
            && self.arrivals.is_empty()
            && self.partitions.iter().all(|(_, p)| p.waiting() == 0)
    }

    /// Whether [`Self::deliver`] has anything to pass on.
    #[inline]
    pub(super) fn has_deliveries(&self) -> bool {
        !self.messages.is_empty() || !self.arrivals.is_empty() || !self.writes.is_empty()
    }

    /// Whether replicas wait for [`Self::visit_touched`].
    #[inline]
    pub(super) fn has_visits(&self) -> bool {
        !self.touched.is_empty() || !self.unsent.is_empty()
    }

    /// Whether shard heartbeats wait for [`Self::process_heartbeats`].
    pub(super) fn has_heartbeats(&self) -> bool {
        !self.heartbeats.is_empty()
    }

    /// The time of the next tick. It is `now` if a stopped line of writes can move.
    #[inline]
    pub(super) fn deadline(&self, wal: &Wal, now: Monotonic) -> Option<Monotonic> {
        // The batch that had enough has left.
        let has_room =
            self.writes.blocked() == Some(Blocked::Enough) && wal.growing_bytes() < BATCH_BYTES_ENOUGH;
        if has_room { Some(now) } else { self.ticks.next() }
    }

    /// The end of the first hold. It is `now` if messages were released, or if the snapshots have not heard of a replica's
    /// need yet.
    pub(super) fn housekeeping_deadline(&self, snapshots: &Snapshots, now: Monotonic) -> Option<Monotonic> {
        // A snapshot that is wanted already waits for its own time; touching its replica does not make it due earlier.
        let is_due = self.want_snapshots()
            && (self.due.iter().any(|id| !snapshots.has(*id))
                || self.lacking.iter().any(|id| !snapshots.is_fetching(*id)));
        if is_due || !self.messages.is_empty() { Some(now) } else { self.writes.deadline() }
    }

    /// Answers all requests that wait for the WAL.
    pub(super) fn abandon(&mut self, cx: &mut Context<'_>, reason: UnavailableReason, why: &str) {
        for wanted in cx.reads.abandon() {
            cx.respond_reader(wanted, Err(RequestError::unavailable(reason, why)));
        }
        for origin in self.writes.abandon() {
            cx.respond(origin, Err(RequestError::unavailable(reason, why)));
        }
        self.partitions.iter_mut().for_each(|p| p.abandon(cx, reason, why));
    }

    // --- requests ----------------------------------------------------------------------------------------

    /// Whether a write can join the line without further checks. They are made once for a run.
    #[inline]
    pub(super) fn may_collect(&self, id: PartitionId) -> bool {
        let may_begin = || {
            self.writes.blocked().is_none()
                && !self.full
                && !self.writes.is_held(id, Lack::Leader)
                && self.partitions.get(id).is_some()
        };
        id != PartitionId::CORE && (self.writes.collects(id) || may_begin())
    }

    /// Moves up to `most` writes from the front of `commands` into the line. Returns their number.
    #[inline]
    pub(super) fn collect(&mut self, commands: &mut VecDeque<QueuedRequest>, most: usize) -> usize {
        let mut last = None;
        let joins = |command: &&QueuedRequest| {
            let id = command.partition;
            matches!(command.request, Request::Write(_))
                && (last.replace(id) == Some(id) || self.may_collect(id))
        };
        let count =
            commands.as_slices().0.iter().take(most.min(self.writes.room())).take_while(joins).count();
        self.writes.take_paced(commands, count);
        count
    }

    /// Passes a request to its replica now, or queues it if it has to wait. Collected writes must have been passed on.
    pub(super) fn give(&mut self, cx: &mut Context<'_>, queued: QueuedRequest) {
        let is_write = matches!(queued.request, Request::Write(_));
        if is_write && (self.writes.blocked().is_none() || stays_in_line(&self.partitions, &queued)) {
            self.writes.push(queued.origin, queued.partition, queued.request);
            self.pass_writes(cx);
        } else {
            self.bypass(cx, queued);
        }
    }

    /// Passes the collected writes to their replicas, as far as the growing batch takes them.
    pub(super) fn pass_writes(&mut self, cx: &mut Context<'_>) {
        if self.writes.next_run().is_some() && !self.pass_runs(cx) {
            self.bypass_stopped_line(cx);
        }
    }

    /// Offers the writes again that have waited for room or for settings.
    #[inline]
    pub(super) fn resume_writes(&mut self, cx: &mut Context<'_>) {
        if self.writes.is_empty() {
            return;
        }
        self.writes.unblock();
        let is_ready = |id| !self.partitions.get(id).is_some_and(PartitionReplica::lacks_settings);
        let has_grown = self.writes.has_holds()
            && self
                .writes
                .release_configured(cx.clock.now, is_ready, |origin, error| cx.respond(origin, Err(error)));
        if !self.pass_runs(cx) && has_grown {
            self.bypass_stopped_line(cx);
            // An append from before the disk filled up must not keep a trim waiting.
            if self.full {
                self.refuse_for_space(cx);
            }
        }
    }

    /// Looks the replica of each run up once, and gives it the writes. Returns `false` if the line has stopped.
    fn pass_runs(&mut self, cx: &mut Context<'_>) -> bool {
        self.writes.group();
        self.visits.begin(&self.partitions, self.writes.runs().map(|id| (id, VisitPurpose::Append)));
        while let Some(id) = self.writes.next_run() {
            self.visits.next(&self.partitions, Some(cx.wal));
            let p = self.partitions.get_mut(id).expect("the writes of a replica are refused when it ends");
            if p.lacks_settings() || self.writes.is_held(id, Lack::Settings) {
                self.touched.insert(p);
                self.writes.await_settings(cx.clock.now, |origin, error| cx.respond(origin, Err(error)));
                continue;
            }
            if self.writes.first_run_exceeds(p.appends_judged_alike()) {
                self.writes.split_client_runs();
            }
            self.writes.pass_run(|line| p.request(cx, line));
            if !p.awaits_only_its_disk() {
                self.touched.insert(p);
            }
        }
        self.writes.blocked().is_none()
    }

    /// Takes the requests that need no room out of a stopped line, such as writes to partitions that another node leads.
    #[cold]
    fn bypass_stopped_line(&mut self, cx: &mut Context<'_>) {
        for queued in self.writes.remove(|queued| !stays_in_line(&self.partitions, queued)) {
            self.bypass(cx, queued);
        }
    }

    /// Passes a request that needs no room to its replica.
    fn bypass(&mut self, cx: &mut Context<'_>, mut queued: QueuedRequest) {
        if let Some(p) = self.touch(queued.partition) {
            p.request(cx, std::slice::from_mut(&mut queued))
                .expect("only a write to a leader's log needs room");
        }
    }

    /// Appends a node's command here, if this shard leads the core, or sends it to the leader.
    pub(super) fn pass_command(&mut self, cx: &mut Context<'_>, command: Bytes) {
        let core = PartitionId::CORE;
        let Some(replica) = self.partitions.get_mut(core) else { return };
        if replica.replica().is_leader() {
            let request = Request::append(core, AppendOptions::new(), command.into());
            // If there is no room, the command is sent again later.
            _ = replica.request(cx, &mut [QueuedRequest::new(Origin::Node, core, request)]);
            self.touched.insert(replica);
        } else {
            cx.send_command(replica.replica(), command);
        }
    }

    fn refuse_for_space(&mut self, cx: &mut Context<'_>) {
        for write in self.writes.remove(|_| true) {
            cx.respond(write.origin, Err(DISK_FULL));
        }
    }

    // --- peers -------------------------------------------------------------------------------------------

    /// Queues a peer's message for [`Self::deliver`].
    pub(super) fn receive(&mut self, from: NodeId, message: PeerMessage) {
        let is_for_shard = matches!(message.message, PeerBody::Deleted { .. });
        if is_for_shard { &mut self.strays } else { &mut self.messages }.push((from, message));
    }

    /// Queues a shard heartbeat for [`Self::process_heartbeats`].
    pub(super) fn receive_heartbeat(&mut self, from: PeerShard, heartbeat: ShardHeartbeat) {
        self.heartbeats.push((from, heartbeat));
    }

    /// Receives the messages that came before their replicas began. [`Self::deliver`] must follow in this turn.
    #[cold]
    pub(super) fn receive_early(&mut self, now: Monotonic) {
        for (from, message) in self.early.release(now, |id| self.partitions.get(id).is_some()) {
            self.receive(from, message);
        }
    }

    /// Delivers the peer messages that waited for room, then those of this turn, and then the requests that waited.
    pub(super) fn deliver(&mut self, cx: &mut Context<'_>) {
        while let Some((from, mut message, held)) = self.arrivals.pop() {
            if !self.deliver_message(cx, from, &mut message) {
                self.arrivals.put_back(from, message, held);
                break;
            }
            let dropped = self.arrivals.over();
            if dropped > 0 {
                tracing::info!(dropped, "the WAL takes records again; messages were dropped meanwhile");
            }
        }
        if !self.messages.is_empty() {
            self.deliver_messages(cx);
        }
        self.resume_writes(cx);
    }

    /// Entries that find no room wait in order. Messages without entries (heartbeats, votes) do not wait behind them.
    fn deliver_messages(&mut self, cx: &mut Context<'_>) {
        let mut messages = std::mem::take(&mut self.messages);
        let visits = messages.iter().map(|(_, message)| {
            (
                message.partition,
                if message.records.is_empty() { VisitPurpose::Other } else { VisitPurpose::Append },
            )
        });
        self.visits.begin(&self.partitions, visits);
        for (from, message) in &mut messages {
            self.visits.next(&self.partitions, Some(cx.wal));
            let waits = !message.records.is_empty() && !self.arrivals.is_empty();
            if waits || !self.deliver_message(cx, *from, message) {
                self.arrivals.push(&cx.io.buffers(), *from, message.clone());
            }
        }
        messages.clear();
        self.messages = messages;
    }

    /// Processes the heartbeats of this turn, after its messages. Detects peers whose heartbeats or answers are late.
    pub(super) fn process_heartbeats(&mut self, cx: &mut Context<'_>) {
        if self.heartbeats.is_empty() && cx.liveness.deadline().is_none_or(|at| cx.clock.now < at) {
            return;
        }
        let (mut came, now) = (std::mem::take(&mut self.heartbeats), cx.clock.now);
        for (from, heartbeat) in &came {
            if cx.liveness.ends_wal(*from, heartbeat) {
                self.keep_answers(*from, cx.liveness, cx.clock);
            }
            let changes = cx.liveness.handle_incoming(cx.clock, *from, heartbeat);
            if changes.over {
                self.visit_shared(*from, |p| {
                    p.observe(now, Observation::Unanswered(from.node));
                    p.handle(cx, Input::RoleEnded(from.node, None));
                });
            }
            if changes.answers {
                let Replicas { partitions, ticks, .. } = &mut *self;
                for p in partitions.iter_mut().filter(|p| from.holds(p.id())) {
                    p.observe(now, Observation::Unanswered(from.node));
                    ticks.want(p);
                }
            }
            for (id, generation) in heartbeat.ended.iter().filter(|(id, _)| from.holds(*id)) {
                if let Some(p) = self.partitions.get_mut(*id) {
                    p.handle(cx, Input::RoleEnded(from.node, Some(*generation)));
                    self.touched.insert(p);
                }
            }
            self.visits.begin(
                &self.partitions,
                heartbeat.marks.iter().map(|it| (it.partition, VisitPurpose::Other)),
            );
            for marks in &heartbeat.marks {
                self.visits.next(&self.partitions, Some(cx.wal));
                if let Some(p) = self.partitions.get_mut(marks.partition) {
                    p.learn_marks(cx, from.node, marks);
                    self.touched.insert(p);
                }
            }
            if changes.quiesces {
                self.visit_shared(*from, |_| {});
            }
        }
        if came.iter().any(|(_, heartbeat)| heartbeat.answers > 0) {
            let mut readers = cx.liveness.take_readers();
            readers.retain(|id| {
                self.partitions.get_mut(*id).is_some_and(|p| {
                    self.touched.insert(p);
                    p.read_by_shard_heartbeats(cx)
                })
            });
            cx.liveness.keep_readers(readers);
        }
        while let Some((peer, heard)) = cx.liveness.take_silent(now) {
            tracing::info!(%peer, "no shard heartbeat has come for an election time-out");
            self.visit_shared(peer, |p| p.observe(now, Observation::Silent(peer.node, heard)));
        }
        while let Some(peer) = cx.liveness.take_unanswered(now) {
            tracing::info!(%peer, "shard heartbeats were not answered for an election time-out");
            self.visit_shared(peer, |p| p.observe(now, Observation::Unanswered(peer.node)));
        }
        came.clear();
        self.heartbeats = came;
    }

    /// Queues the marks that have moved for the next shard heartbeats.
    pub(super) fn queue_marks(&mut self, liveness: &mut Liveness) {
        self.marked.drain(&mut self.partitions, |p| {
            p.heartbeats().take_marks(|node, marks| liveness.queue_mark(node, marks));
        });
    }

    /// Handles a new channel to a peer's shard. Quiesced leaders contact the peer one after the other, because
    /// thousands at once would delay the heartbeats to all other nodes.
    pub(super) fn peer_up(
        &mut self,
        liveness: &mut Liveness,
        clock: Clock,
        peer: PeerShard,
        election_timeout: Duration,
    ) {
        if liveness.has_channel(peer) {
            self.keep_answers(peer, liveness, clock);
        }
        liveness.connected(peer);
        let longest = election_timeout / 4;
        let Replicas { partitions, touched, ticks, .. } = self;
        let mut quiet = 0;
        for p in partitions.iter_mut().filter(|p| peer.holds(p.id())) {
            let was_quiet = p.replica().is_quiet();
            p.heartbeats().note_lease_promise(liveness, clock);
            p.observe(clock.now, Observation::Silent(peer.node, clock.now));
            p.observe(clock.now, Observation::ChannelUp(peer.node));
            if was_quiet {
                p.observe(clock.now, Observation::HeartbeatsCrowded((GREET_EVERY * quiet).min(longest)));
                ticks.want(p);
                quiet += 1;
            } else {
                touched.insert(p);
            }
        }
    }

    /// Handles the end of a channel.
    pub(super) fn peer_down(&mut self, liveness: &mut Liveness, clock: Clock, peer: PeerShard) {
        self.keep_answers(peer, liveness, clock);
        let heard = liveness.disconnected(peer);
        // The next channel may come from another process, whose messages must not follow those queued
        // from this one.
        self.arrivals.forget(peer);
        self.early.forget(peer);
        let lost = |from: NodeId, of| from == peer.node && peer.holds(of);
        self.messages.retain(|(from, message)| !lost(*from, message.partition));
        self.heartbeats.retain(|(from, _)| *from != peer);
        self.shared_with(peer).for_each(|p| {
            heard.into_iter().for_each(|heard| p.observe(clock.now, Observation::Silent(peer.node, heard)));
            p.observe(clock.now, Observation::ChannelDown(peer.node));
        });
        self.touch_all();
    }

    /// Handles the end of a peer's process. Thousands of elections at once are spread a little.
    pub(super) fn peer_ended(&mut self, clock: Clock, peer: PeerShard, election_timeout: Duration) {
        let partitions = u32::try_from(self.partitions.iter().count()).unwrap_or(u32::MAX);
        let spread = CAMPAIGN_SPREAD.saturating_mul(partitions);
        let within = (election_timeout / 10).max(spread).min(election_timeout);
        self.shared_with(peer)
            .for_each(|p| p.observe(clock.now, Observation::ProcessEnded(peer.node, within)));
        self.touch_all();
    }

    /// Passes a peer's last answer, and the lease promises to it, to the replicas before the shard discards them. A
    /// quiesced leader has not checked them for a long time, and would otherwise count the peer as silent since then.
    fn keep_answers(&mut self, peer: PeerShard, liveness: &Liveness, clock: Clock) {
        self.shared_with(peer).for_each(|p| p.heartbeats().handle_incoming(liveness, clock));
    }

    /// Calls `visit` on each replica whose partition this shard shares with `peer`, and marks it for the end of the
    /// turn.
    fn visit_shared(&mut self, peer: PeerShard, mut visit: impl FnMut(&mut PartitionReplica)) {
        let Replicas { partitions, touched, .. } = self;
        for p in partitions.iter_mut().filter(|p| peer.holds(p.id())) {
            visit(p);
            touched.insert(p);
        }
    }

    // --- the WAL -----------------------------------------------------------------------------------------

    /// Passes the events of the WAL to the replicas that they concern. Returns the failure of the WAL, if it reports one.
    pub(super) fn handle_wal_events(
        &mut self,
        cx: &mut Context<'_>,
        events: &mut Vec<WalEvent>,
        hub: &EventHub,
    ) -> Option<WalError> {
        let durable = events.iter().filter_map(|event| match event {
            WalEvent::Durable { partition, .. } => Some((*partition, VisitPurpose::Other)),
            _ => None,
        });
        self.visits.begin(&self.partitions, durable);
        let mut failure = None;
        events.reverse();
        while let Some(event) = events.pop() {
            match event {
                WalEvent::Durable { partition, ticket } => {
                    self.visits.next(&self.partitions, Some(cx.wal));
                    if let Some(p) = self.touch(partition) {
                        p.durable(cx, ticket);
                    }
                }
                WalEvent::Read { read, result } => self.read_ended(cx, read, result),
                // The WAL reports nothing durable from here on. It is closed and reopened after it has been given the
                // rest of this turn's completions.
                WalEvent::Failed { error } => failure = Some(error),
                WalEvent::Full => {
                    tracing::warn!(
                        "there is no disk space for another segment: appends are refused until there is"
                    );
                    self.full = true;
                    hub.publish(Event::DiskFull);
                    self.refuse_for_space(cx);
                }
                WalEvent::Damaged { partition, first, last, generation, error } => {
                    // No replica repairs a kept log, so its segment could otherwise never be reused.
                    self.kept_logs.give_up(partition);
                    if let Some(p) = self.touch(partition) {
                        p.found_damaged(cx, DamagedRange { first, last, generation }, &error.to_string());
                    }
                }
                WalEvent::SpaceBack => {
                    tracing::info!("space for segments is back");
                    self.full = false;
                    *cx.ration = Default::default();
                    hub.publish(Event::DiskHasSpace);
                }
            }
        }
        failure
    }

    #[inline(never)]
    fn read_ended(&mut self, cx: &mut Context<'_>, read: ReadId, result: Result<RecordRun, ReadError>) {
        let what = cx.reads.finish(read);
        if let (Some(what), Err(error)) = (&what, &result) {
            let partition = what.partition();
            if let Some(p) = self.touch(partition) {
                p.read_failed(cx, error);
            }
        }
        // Retention or a truncation may remove entries while they are read. That is no fault.
        if let Err(error) = &result
            && !matches!(error, ReadError::Busy | ReadError::NotHere { .. })
        {
            tracing::warn!(%error, "a read from the WAL failed");
        }
        match what {
            Some(ReadFor::Client { partition, wanted }) => match self.partitions.get_mut(partition) {
                Some(p) => p.with_reader(cx, |reader, cx| reader.read_ended(cx, wanted, result)),
                None => {
                    let why = "the partition has no replica on this node any more";
                    cx.respond_reader(wanted, Err(RequestError::unavailable(UnavailableReason::Other, why)));
                }
            },
            Some(ReadFor::Peer { partition, peer }) => {
                let bytes = result.as_ref().map_or(0, |run| run.read_bytes);
                cx.reads.charge(cx.load, cx.clock.now, peer, bytes);
                if let Some(p) = self.touch(partition) {
                    p.fetched(peer, result.ok());
                }
            }
            Some(ReadFor::Repair { partition, peer }) => {
                if let (Ok(run), Some(p)) = (result, self.partitions.get(partition)) {
                    crate::replica::serve_run(cx, p.replica(), peer, run);
                }
            }
            Some(ReadFor::Apply { partition }) => {
                if let Some(p) = self.touch(partition) {
                    p.apply_read(cx, result.ok());
                }
            }
            None => {}
        }
    }

    /// Writes the steps that waited for room.
    #[cold]
    pub(super) fn write_blocked(&mut self, cx: &mut Context<'_>) {
        for id in cx.outbox.take_blocked() {
            let Some(p) = self.partitions.get_mut(id) else { continue };
            match p.write_waiting(cx) {
                true => cx.outbox.blocked(id),
                false => self.touched.insert(p),
            }
        }
    }

    /// Submits the growing batch. With `may_wait`, the batch may wait for writers that were just answered.
    #[inline(always)] // every turn calls it, and need not build a context for that
    pub(super) fn write_batch(&mut self, cx: &mut Context<'_>, may_wait: bool) {
        let ready_bytes = (cx.wal.is_ready() && may_wait).then(|| cx.wal.growing_bytes());
        if cx.returning.holds(cx.clock.now, ready_bytes) {
            // The batch is submitted in a later turn.
        } else if self.may_save(cx.outbox, cx.wal, cx.clock.now) {
            cx.wal.flush_saving(cx.io, &mut |id, out| self.save(id, out));
        } else {
            cx.wal.flush(cx.io);
            // Waiting steps go to the front of the next batch. Under load, new entries would take all room again.
            self.write_blocked(cx);
        }
    }

    /// Whether a checkpoint may begin. Every replica's steps must be in the WAL. A lost origin counts as damage.
    /// A disk that is short of space does not wait for repairs, because those wait for the space that checkpoints free.
    #[inline]
    pub(super) fn may_save(&mut self, outbox: &Outbox, wal: &Wal, now: Monotonic) -> bool {
        let awaits_repair =
            self.damage_delay.holds(now, outbox.has_damage_from_opening() || !self.dormant.is_empty());
        (!awaits_repair || wal.is_short_of_space()) && !outbox.has_blocked()
    }

    /// Appends a partition's state for a checkpoint.
    pub(super) fn save(&self, id: PartitionId, out: &mut Vec<u8>) {
        if (id.0 as usize).is_multiple_of(AHEAD) {
            self.partitions.prefetch((id.0..=u64::MAX).take(AHEAD).map(PartitionId), None);
        }
        PartitionOrigin::save(self.origins.get(&id), out);
        if let Some(p) = self.partitions.get(id) {
            p.replica().save(out);
        } else if let Some(former) = self.former.get(&id) {
            out.extend_from_slice(&former.state);
        } else if let Some(dormant) = self.dormant.get(&id) {
            dormant.save(out);
        }
    }

    // --- the work of a turn ------------------------------------------------------------------------------

    /// Serves clients' reads in order of arrival, up to the byte limit of a turn.
    pub(super) fn serve_reads(&mut self, cx: &mut Context<'_>) {
        while let Some((id, wanted)) = cx.reads.next_waiting() {
            // The reader has given up.
            if !wanted.is_awaited() {
                continue;
            }
            let Some(p) = self.partitions.get_mut(id) else {
                let why = "the partition has no replica on this node any more";
                cx.respond_reader(wanted, Err(RequestError::unavailable(UnavailableReason::Other, why)));
                continue;
            };
            #[allow(clippy::result_large_err)] // the read itself, given back
            let served_now = p.with_reader(cx, |reader, cx| reader.serve_now(cx, wanted));
            if p.parked() > 0 {
                self.touched.insert(p); // its deadline may have changed
            }
            match served_now {
                Ok(bytes) => cx.reads.served(bytes),
                // The queue resumes when one of the disk reads in flight completes.
                Err(wanted) => return cx.reads.wait_first(id, wanted),
            }
        }
    }

    /// Resumes state machines that have ended a call, or had no share left in the last turn.
    pub(super) fn apply(&mut self, cx: &mut Context<'_>, ids: impl IntoIterator<Item = PartitionId>) {
        for id in ids {
            if let Some(p) = self.partitions.get_mut(id) {
                p.apply(cx);
                self.touched.insert(p);
            }
        }
    }

    /// Ticks the replicas whose time has come. `map` names further nodes that a candidate may ask.
    pub(super) fn tick(&mut self, cx: &mut Context<'_>, map: Option<&PartitionMap>) {
        let now = cx.clock.now;
        let mut postponed = 0;
        while let Some(id) = self.ticks.pop(now, &mut self.partitions) {
            let Some(p) = self.partitions.get_mut(id) else { continue };
            self.touched.insert(p);
            let is_due = |p: &PartitionReplica| {
                p.replica().status().campaign_at.is_some_and(|at| at <= now) && !p.replica().is_alone()
            };
            if is_due(p) && !self.candidates.contains(&id) {
                if self.candidates.len() < CAMPAIGNS_MAX {
                    self.candidates.insert(id);
                } else {
                    postponed += 1;
                    let groups = u32::try_from(postponed / CAMPAIGNS_MAX).unwrap_or(u32::MAX);
                    p.observe(now, Observation::CampaignsCrowded(CAMPAIGNS_EVERY * (groups + 1)));
                }
            }
            if is_due(p) {
                p.query_non_members(cx, map);
            }
            p.tick(cx);
        }
    }

    /// Whether a replica has asked for a snapshot, of its own or from a peer, since [`Self::run_snapshots`].
    pub(super) fn want_snapshots(&self) -> bool {
        !self.due.is_empty() || !self.lacking.is_empty()
    }

    /// Takes the snapshots' next steps.
    pub(super) fn run_snapshots(&mut self, cx: &mut Context<'_>, snapshots: &mut Snapshots) {
        for id in std::mem::take(&mut self.due) {
            if !snapshots.has(id) {
                snapshots.want(id);
            }
        }
        std::mem::take(&mut self.lacking).into_iter().for_each(|id| snapshots.lacks(id));
        let mut changed = Vec::new();
        snapshots.run(cx, &mut self.partitions, &mut |id| changed.push(id));
        changed.into_iter().for_each(|id| _ = self.touch(id));
    }

    /// Visits each touched replica: it sends its entries, publishes its marks and names its next tick. Returns whether a
    /// period has ended after which idle queues give memory back.
    #[inline(always)]
    pub(super) fn visit_touched(
        &mut self,
        cx: &mut Context<'_>,
        leader_first: bool,
        mut changed: impl FnMut(PartitionId, ReplicaChange),
    ) -> bool {
        let now = cx.clock.now;
        cx.reads.sweep(cx.load, now, |id| _ = self.touch(id));
        if !self.unsent.is_empty() {
            self.touch_frozen(cx.wal);
        }
        let mut led_otherwise = false;
        self.touched.drain(&mut self.partitions, |p| {
            let id = p.id();
            p.seek_repair(cx);
            if let Some(frozen) = p.pump(cx, leader_first) {
                self.unsent.push((id, frozen));
            }
            if p.publish() {
                led_otherwise = true;
                changed(id, ReplicaChange::Leadership(p.leadership()));
            }
            if p.take_members_changed() {
                changed(id, ReplicaChange::Members);
            }
            p.heartbeats().quiesce_if_led(cx.liveness, now);
            if p.heartbeats().leads_peers() {
                self.marked.insert(p);
            }
            if !self.candidates.is_empty() && p.replica().status().role != Role::Candidate {
                self.candidates.remove(&id);
            }
            if cx.outbox.has_damage() && !p.is_damaged() {
                cx.outbox.repaired(id);
            }
            if p.wants_snapshot(now) && !self.full {
                self.due.insert(id);
            }
            if p.view().lacks_snapshot().is_some() && !self.full {
                self.lacking.insert(id);
            }
            self.ticks.want(p);
            self.idle.note_visit(p);
        });
        let period_ended = self.idle.turn(now, &mut self.partitions, |p| {
            p.shrink();
            cx.wal.shrink(p.id());
        });
        if period_ended {
            self.messages.shrink_to(QUEUE_KEPT);
        }
        if led_otherwise {
            self.bypass_stopped_line(cx);
        }
        assert!(cx.scratch.is_settled(), "what a step of one replica asks for is done before the next one's");
        period_ended
    }

    /// Touches the replicas of which the WAL has frozen further entries. A visit lists a replica in `unsent` anew.
    #[inline(never)]
    fn touch_frozen(&mut self, wal: &Wal) {
        self.unsent.retain(|&(id, frozen)| {
            let Some(p) = self.partitions.get_mut(id) else { return false };
            if wal.sequenced(id) != frozen {
                self.touched.insert(p);
            }
            !self.touched.contains(p)
        });
    }

    /// Transfers leaderships before a stop, and returns the partitions that have no other leader yet. `left` is the
    /// result of the previous call, if there was one.
    pub(super) fn transfer_leaderships(
        &mut self,
        cx: &mut Context<'_>,
        left: Option<BTreeSet<PartitionId>>,
    ) -> BTreeSet<PartitionId> {
        let mut led = left.unwrap_or_else(|| {
            let led = self.partitions.iter().filter(|(_, p)| p.replica().is_leader());
            led.filter(|(_, p)| !p.replica().peers().is_empty()).map(|(id, _)| id).collect()
        });
        led.retain(|id| {
            let Some(p) = self.partitions.get_mut(*id) else { return false };
            if !p.replica().is_leader() {
                return p.replica().leader().is_none();
            }
            if p.replica().status().transferring_to.is_some() {
                return true;
            }
            self.touched.insert(p);
            let begun = p.begin_transfer(cx, None);
            if let Err(why) = &begun {
                tracing::warn!(partition = %id, %why, "the node stops while it leads: an election follows");
            }
            begun.is_ok()
        });
        led
    }

    // --- replicas that begin and end: see `members` ------------------------------------------------------

    /// Returns the replica to create for a message whose addressee this node does not have. A leader must have sent the
    /// message, and the replica must be newer than the one that is or was here.
    fn joining(&self, message: &PeerMessage) -> Option<(PartitionId, Position)> {
        let leads = matches!(
            &message.message,
            PeerBody::Raft(Message::Free(
                FreeMessage::Append(_) | FreeMessage::Base { .. } | FreeMessage::Heartbeat { .. }
            ))
        );
        let (id, added) = (message.partition, message.ends.to);
        let here = self.partitions.get(id).map(|p| p.replica());
        // A replica with entries must first learn that it was removed, so that a false message cannot destroy its log.
        if here.is_some_and(|replica| replica.log().last() != Position::ZERO) {
            return None;
        }
        let here = here.map(|replica| replica.member().added);
        let known =
            here.or_else(|| self.former.get(&id).map(|former| former.added)).unwrap_or(Position::ZERO);
        // Ignore a message for an earlier directory of this node, which may have confirmed entries as this replica.
        let meant = message.ends.directory == self.directory;
        (leads && meant && added > known).then_some((id, added))
    }

    /// The state that the shard has of a created partition.
    pub(super) fn presence(&self, id: PartitionId) -> Presence {
        if self.dormant.contains_key(&id) {
            Presence::Dormant
        } else if self.origins.contains_key(&id) || self.former.contains_key(&id) {
            Presence::Present
        } else {
            Presence::Absent
        }
    }

    /// Lets the first replica of a created partition campaign at once, unless too many campaign already.
    pub(super) fn campaign(&mut self, cx: &mut Context<'_>, id: PartitionId) {
        if let Some(p) = self.partitions.get_mut(id).filter(|_| self.candidates.len() < CAMPAIGNS_MAX) {
            self.candidates.insert(id);
            p.note_disk(cx.disk);
            p.handle(cx, Input::FirstCampaign);
        }
    }

    /// Forgets a deleted partition. Returns whether the shard had any state of it, and its state machine.
    pub(super) fn forget(&mut self, cx: &mut Context<'_>, id: PartitionId) -> (bool, Option<Machine>) {
        let had = self.partitions.get(id).is_some() || self.presence(id) != Presence::Absent;
        let machine = self.drop_replica(cx, id);
        if self.former.remove(&id).is_some() {
            self.kept_logs.forget(id);
        }
        self.origins.remove(&id);
        self.dormant.remove(&id);
        (had, machine)
    }

    /// Adds a replica that begins while the WAL is open.
    pub(super) fn insert(&mut self, id: PartitionId, partition: PartitionReplica) {
        self.former.remove(&id);
        self.partitions.insert(id, partition);
        self.touch(id);
    }

    /// Adds a replica that had left its partition before the WAL was opened. Its log is kept until `kept_until`.
    pub(super) fn insert_former(
        &mut self,
        id: PartitionId,
        restored: &RestoredState,
        kept_until: Option<Monotonic>,
    ) {
        self.former.insert(id, FormerReplica::of(restored));
        if let Some(until) = kept_until {
            self.kept_logs.keep(id, restored.added(), until);
        }
    }

    /// Deletes the logs of removed replicas whose time is over, or all of them if the disk `is_taken`.
    pub(super) fn release_logs(&mut self, wal: &mut Wal, now: Monotonic, is_taken: bool) {
        self.kept_logs.release(wal, now, is_taken);
    }

    /// Ends a replica that has left its partition. Its log is kept for `removed_age`.
    pub(super) fn end_replica(&mut self, cx: &mut Context<'_>, id: PartitionId, removed_age: Duration) {
        let Some(partition) = self.partitions.get(id) else { return };
        let added = partition.replica().member().added;
        if cx.wal.append_removed(id, added).is_err() {
            return cx.outbox.removed(id); // retried when there is room
        }
        let mut restored = RestoredState::joining(added, Ticket(0), cx.wal.hard_state(id));
        restored.learn_members(partition.replica());
        restored.remove();
        self.former.insert(id, FormerReplica::of(&restored));
        self.kept_logs.keep(id, added, cx.clock.now.after(removed_age));
        self.drop_replica(cx, id).into_iter().for_each(Machine::remove);
    }

    /// Records in the WAL that the entry `added` has added a replica here, and drops an earlier one. Returns the state
    /// from which the new replica starts, or `None` if the WAL has no room. The leader then sends again.
    pub(super) fn begin_replica(
        &mut self,
        cx: &mut Context<'_>,
        id: PartitionId,
        added: Position,
    ) -> Option<RestoredState> {
        let hard_state = cx.wal.hard_state(id);
        let ticket = cx.wal.append_joined(id, added).ok()?;
        self.kept_logs.forget(id);
        tracing::info!(partition = %id, added = %added.index, "the partition has a replica on this node from now on");
        self.drop_replica(cx, id).into_iter().for_each(Machine::remove);
        Some(RestoredState::joining(added, ticket, hard_state))
    }

    /// Drops a replica, if there is one, and answers the requests that wait for it. Returns its state machine.
    fn drop_replica(&mut self, cx: &mut Context<'_>, id: PartitionId) -> Option<Machine> {
        let mut partition = self.partitions.remove(id)?;
        let why = "the partition has no replica on this node any more";
        partition.abandon(cx, UnavailableReason::Other, why);
        for origin in self.writes.abandon_replica(id) {
            cx.respond(origin, Err(RequestError::unavailable(UnavailableReason::Other, why)));
        }
        partition.heartbeats().end_role(cx.liveness);
        self.candidates.remove(&id);
        self.ticks.forget(&mut partition);
        cx.outbox.forget(id);
        partition.end()
    }
}

/// Whether a write must keep its place in a stopped line, because it needs room or the settings.
fn stays_in_line(partitions: &Partitions, write: &QueuedRequest) -> bool {
    partitions.get(write.partition).is_some_and(|p| p.writes(&write.request) || p.lacks_settings())
}
