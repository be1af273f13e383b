//! A shard's open WAL, from one opening to the next, and the parts of a turn that work on it.
//!
//! [`OpenWal`] holds the WAL and the replicas on it. They are dropped and opened again together.

use super::Shard;
use super::arrivals::Arrivals;
use super::kept_logs::KeptLogs;
use super::members::FormerReplicas;
use super::state::State;
use crate::mailbox::marks::Leadership;
use crate::mailbox::origin::Origin;
use crate::model::address_book::AddressBook;
use crate::model::error::Error;
use crate::model::transport::{PeerMessage, PeerShard, Transport};
use crate::replica::schedule::{AHEAD, Idle, Partitions, Ticks, Touched};
use crate::replica::{Applying, Context, Outbox, PartitionReplica, Scratch};
use crate::request::{Request, RequestError, UnavailableReason};
use crate::services::{BatchDelay, Liveness, LogLoad, ReadScheduler};
use crate::shard::recovery::Founding;
use crate::snapshot::Snapshots;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{Disk, Role};
use tidelog_io::Io;
use tidelog_metadata::Granted;
use tidelog_types::memory::QUEUE_KEPT;
use tidelog_types::{Clock, Incarnation, Monotonic, NodeId, PartitionId};
use tidelog_wal::{Wal, WalError};

/// The open WAL and everything that depends on it. They are dropped and reopened together.
pub(super) struct OpenWal {
    pub(super) cluster: u32,
    pub(super) founding: Founding,
    pub(super) wal: Wal,
    pub(super) reads: ReadScheduler,
    pub(super) returning: BatchDelay,
    pub(super) beats: Liveness,
    pub(super) load: LogLoad,
    pub(super) applying: Applying,
    /// The fencing tokens that the consistent core has granted, as far as this node knows.
    pub(super) granted: Option<Arc<Granted>>,
    pub(super) outbox: Outbox,
    pub(super) scratch: Scratch,
    pub(super) replicas: Replicas,
    pub(super) snapshots: Snapshots,
    /// The health of the disk, as of this turn.
    pub(super) disk: Disk,
    /// The time since which steps have waited for room while the WAL has no write in flight that would make any.
    pub(super) blocked_since: Option<Monotonic>,
    /// The failure of the WAL, until the turn has given it all of its completions.
    pub(super) failure: Option<WalError>,
}

/// The replicas of a shard and what is to be done for them.
#[derive(Default)]
pub(super) struct Replicas {
    pub(super) partitions: Partitions,
    /// When each replica wants its tick.
    pub(super) ticks: Ticks,
    /// Leaders that were touched since the last shard heartbeat, so their marks may have moved.
    pub(super) marked: Touched,
    /// Replicas that are campaigning.
    pub(super) candidates: BTreeSet<PartitionId>,
    /// Touched in this turn: marks to publish, ticks to reschedule, peers to feed.
    pub(super) touched: Touched,
    /// A spare list that is reused for `touched`.
    pub(super) visited: Vec<PartitionId>,
    pub(super) idle: Idle,
    /// Partitions whose entries wait for the WAL's next batch before they can be sent.
    pub(super) unsent: Vec<PartitionId>,
    /// Peer messages of this turn.
    pub(super) messages: VecDeque<(NodeId, PeerMessage)>,
    /// Peer messages, and requests, that wait for room in the growing batch, in order.
    pub(super) arrivals: Arrivals,
    pub(super) requests: VecDeque<(Origin, PartitionId, Request)>,
    /// Snapshots that are due.
    pub(super) due: BTreeSet<PartitionId>,
    /// Replicas that need a snapshot to catch up.
    pub(super) lacking: BTreeSet<PartitionId>,
    /// The disk has no space for another segment.
    pub(super) full: bool,
    /// Replicas that have left their partitions.
    pub(super) former: FormerReplicas,
    /// The retained logs of removed replicas.
    pub(super) kept_logs: KeptLogs,
    /// This node's data directory as messages name it: [`crate::model::transport::Ends::directory`].
    pub(super) directory: Incarnation,
}

/// The size at which the growing batch takes no more from the inbox. With two halves, one is encoded while the other is
/// being written. A batch that took everything would leave its writers idle meanwhile.
const BATCH_BYTES_ENOUGH: usize = 2 << 20;

/// The maximum number of a shard's replicas that campaign at once. Thousands of elections together would take longer
/// than their time-outs, and restart.
const CAMPAIGNS_MAX: usize = 512;
/// The delay between two groups of `CAMPAIGNS_MAX` campaigns.
const CAMPAIGNS_EVERY: Duration = Duration::from_millis(20);

impl OpenWal {
    /// Splits the state into the replicas, the snapshots, and the context for a call into one of them.
    #[inline]
    pub(super) fn split<'a>(
        &'a mut self,
        io: &'a mut dyn Io,
        transport: &'a mut dyn Transport,
        clock: Clock,
        addresses: &'a AddressBook,
    ) -> (&'a mut Replicas, &'a mut Snapshots, Context<'a>) {
        let cx = Context {
            io,
            wal: &mut self.wal,
            transport,
            reads: &mut self.reads,
            returning: &mut self.returning,
            beats: &mut self.beats,
            load: &self.load,
            applying: &mut self.applying,
            granted: &self.granted,
            outbox: &mut self.outbox,
            scratch: &mut self.scratch,
            clock,
            disk: self.disk,
            cluster: self.cluster,
            addresses,
        };
        (&mut self.replicas, &mut self.snapshots, cx)
    }

    /// Whether the growing batch has no room for more requests of this process, or should have none.
    pub(super) fn has_enough(&self) -> bool {
        !self.replicas.requests.is_empty() || self.wal.growing_bytes() >= BATCH_BYTES_ENOUGH
    }

    /// Whether a request of this process must stay in the inbox because the batch is full. Requests that write nothing
    /// need not.
    pub(super) fn has_enough_for(&self, request: &Request) -> bool {
        self.has_enough() && self.replicas.writes(request)
    }
}

impl Replicas {
    pub(super) fn touch_all(&mut self) {
        self.partitions.iter().for_each(|(id, _)| self.touched.insert(id));
    }

    /// The replicas of the partitions that this shard has in common with a peer's.
    pub(super) fn shared_with(&mut self, peer: PeerShard) -> impl Iterator<Item = &mut PartitionReplica> {
        self.partitions.iter_mut().filter(move |p| peer.holds(p.id()))
    }

    /// Passes a peer's message to its replica. Returns the part for which there is no room.
    fn give_message(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        message: PeerMessage,
    ) -> Option<PeerMessage> {
        if let Some((id, by)) = self.joining(&message) {
            cx.outbox.added(id, by);
            return None;
        }
        let partition = self.partitions.get_mut(message.partition)?;
        self.touched.insert(message.partition);
        partition.message(cx, from, message)
    }

    /// Whether steps of replicas wait for room in the WAL.
    pub(super) fn waits_for_room(&self) -> bool {
        !self.full && (!self.arrivals.is_empty() || !self.requests.is_empty())
    }

    /// Whether a request is for the log of a replica that leads here.
    fn writes(&self, request: &Request) -> bool {
        let partition = request.partition().and_then(|id| self.partitions.get(id));
        partition.is_some_and(|partition| partition.writes(request))
    }

    /// Passes a request to its replica, or queues it behind those that wait for room if it may need some too.
    pub(super) fn give(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        partition: PartitionId,
        request: Request,
    ) {
        if self.requests.is_empty() || !self.writes(&request) {
            self.give_front(cx, origin, partition, request);
        } else {
            self.requests.push_back((origin, partition, request));
        }
    }

    /// After a change of leadership, refuses the queued requests for partitions that this node no longer leads.
    fn turn_away(&mut self, cx: &mut Context<'_>) {
        for (origin, partition, request) in std::mem::take(&mut self.requests) {
            if self.writes(&request) {
                self.requests.push_back((origin, partition, request));
            } else if let Some(p) = self.partitions.get_mut(partition)
                && let Err((origin, request)) = p.request(cx, origin, request)
            {
                self.requests.push_back((origin, partition, request));
            }
        }
    }

    /// Passes the first queued request to its replica. Returns `false`, and leaves it first, if there is no room for
    /// it.
    pub(super) fn give_front(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        partition: PartitionId,
        request: Request,
    ) -> bool {
        self.touched.insert(partition);
        let Some(p) = self.partitions.get_mut(partition) else { return true };
        match p.request(cx, origin, request) {
            Ok(()) => true,
            Err((origin, request)) => {
                self.requests.push_front((origin, partition, request));
                false
            }
        }
    }
}

/// Splits an open WAL's state into the replicas and the context for a call into one of them.
pub(super) fn split<'a>(
    state: &'a mut State,
    io: &'a mut dyn Io,
    transport: &'a mut dyn Transport,
    clock: Clock,
    addresses: &'a AddressBook,
) -> Option<(&'a mut Replicas, Context<'a>)> {
    let (replicas, _, cx) = state.open_mut()?.split(io, transport, clock, addresses);
    Some((replicas, cx))
}

impl Shard {
    /// Gives peer messages, and then requests, that waited for room another chance, in order.
    pub(super) fn take_waiting(&mut self, io: &mut dyn Io) {
        let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        else {
            return;
        };
        while let Some((from, message, held)) = replicas.arrivals.pop() {
            match replicas.give_message(&mut cx, from, message) {
                Some(rest) => {
                    replicas.arrivals.put_back(from, rest, held);
                    break;
                }
                None => {
                    let dropped = replicas.arrivals.over();
                    if dropped > 0 {
                        tracing::info!(
                            dropped,
                            "the log takes records again; messages were dropped meanwhile"
                        );
                    }
                }
            }
        }
        // Entries that find no room wait in order. Messages without entries (heartbeats, votes) do not wait behind
        // them.
        let pool = cx.io.buffers();
        let mut messages = std::mem::take(&mut replicas.messages);
        self.visits.begin(&replicas.partitions, messages.iter().map(|(_, message)| message.partition));
        for (from, message) in messages.drain(..) {
            self.visits.next(&replicas.partitions, Some(cx.wal));
            let waits = !message.records.is_empty() && !replicas.arrivals.is_empty();
            let left = if waits { Some(message) } else { replicas.give_message(&mut cx, from, message) };
            if let Some(left) = left {
                replicas.arrivals.push(&pool, from, left);
            }
        }
        replicas.messages = messages;
        while let Some((origin, partition, request)) = replicas.requests.pop_front() {
            if !replicas.give_front(&mut cx, origin, partition, request) {
                break;
            }
        }
    }

    /// Serves clients' reads in order of arrival, up to the byte limit of a turn.
    pub(super) fn serve_reads(&mut self, io: &mut dyn Io) {
        let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        else {
            return;
        };
        cx.reads.begin_turn();
        while let Some((id, wanted)) = cx.reads.next_waiting() {
            // The reader has given up.
            if !wanted.is_awaited() {
                continue;
            }
            let Some(p) = replicas.partitions.get_mut(id) else {
                let why = "the partition has no replica on this node any more";
                cx.respond_reader(wanted, Err(RequestError::unavailable(UnavailableReason::Other, why)));
                continue;
            };
            let served_now = p.serve_now(&mut cx, wanted);
            if p.parked() > 0 {
                replicas.touched.insert(id); // its deadline may have changed
            }
            match served_now {
                Ok(bytes) => cx.reads.served(bytes),
                // The queue resumes when one of the disk reads in flight completes.
                Err(wanted) => return cx.reads.wait_first(id, wanted),
            }
        }
    }

    /// At the start of a turn, resumes the state machines that had no share left in the last one.
    pub(super) fn go_on_applying(&mut self, io: &mut dyn Io) {
        let now = self.clock.now;
        let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        else {
            return;
        };
        for id in cx.applying.begin(now) {
            if let Some(p) = replicas.partitions.get_mut(id) {
                p.apply(&mut cx);
                replicas.touched.insert(id);
            }
        }
    }

    pub(super) fn tick_replicas(&mut self, io: &mut dyn Io) {
        let now = self.clock.now;
        let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        else {
            return;
        };
        let mut postponed = 0;
        while let Some(id) = replicas.ticks.pop(now) {
            let Some(p) = replicas.partitions.get_mut(id) else { continue };
            let at = p.deadline();
            if at > now {
                replicas.ticks.want(id, at);
                continue;
            }
            replicas.touched.insert(id);
            if p.replica().wants_to_campaign(now) && !replicas.candidates.contains(&id) {
                if replicas.candidates.len() < CAMPAIGNS_MAX {
                    replicas.candidates.insert(id);
                } else {
                    postponed += 1;
                    let groups = u32::try_from(postponed / CAMPAIGNS_MAX).unwrap_or(u32::MAX);
                    p.postpone_campaign(now, CAMPAIGNS_EVERY * (groups + 1));
                }
            }
            if p.replica().wants_to_campaign(now) {
                p.ask_strangers(&mut cx, self.node.map.as_deref());
            }
            p.tick(&mut cx);
        }
    }

    /// Takes the snapshots' next steps.
    pub(super) fn tick_snapshots(&mut self, io: &mut dyn Io) {
        let Some(life) = self.state.open_mut() else { return };
        let (replicas, snapshots, mut cx) = life.split(io, &mut *self.transport, self.clock, &self.addresses);
        for id in std::mem::take(&mut replicas.due) {
            if !snapshots.has(id) {
                snapshots.want(id);
            }
        }
        std::mem::take(&mut replicas.lacking).into_iter().for_each(|id| snapshots.lacks(id));
        let Replicas { partitions, touched, .. } = replicas;
        snapshots.run(&mut cx, partitions, &mut |id| {
            touched.insert(id);
        });
    }

    /// Submits the batch, feeds the peers, flushes the sockets, publishes the marks.
    pub(super) fn finish(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let now = self.clock.now;
        if let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        {
            for id in cx.outbox.take_blocked() {
                let Some(p) = replicas.partitions.get_mut(id) else { continue };
                match p.write_waiting(&mut cx) {
                    true => cx.outbox.blocked(id),
                    false => replicas.touched.insert(id),
                }
            }
            // The batch may wait for writers that were just answered.
            let ready_bytes =
                (cx.wal.is_ready() && !self.stop.refuses_work()).then(|| cx.wal.growing_bytes());
            if cx.returning.holds(now, ready_bytes) {
                // The batch is submitted in a later turn.
            } else if !cx.outbox.has_blocked() && !cx.outbox.has_damage() {
                // No checkpoint begins while there is damage, which is found again only by reading the WAL that a
                // checkpoint would skip. Here there is none, and every replica's steps are in the WAL, so their state
                // may be saved.
                let (partitions, former) = (&replicas.partitions, &replicas.former);
                cx.wal.flush_saving(cx.io, &mut |id, out| {
                    if (id.0 as usize).is_multiple_of(AHEAD) {
                        partitions.prefetch((id.0..=u64::MAX).take(AHEAD).map(PartitionId), None);
                    }
                    match (partitions.get(id), former.get(&id)) {
                        (Some(p), _) => p.replica().save(out),
                        (None, Some(former)) => out.extend_from_slice(&former.state),
                        (None, None) => {}
                    }
                });
            } else {
                cx.wal.flush(cx.io);
            }
            replicas.unsent.drain(..).for_each(|id| replicas.touched.insert(id));
            cx.reads.sweep(cx.load, now).for_each(|id| replicas.touched.insert(id));
            let touched = replicas.touched.take(std::mem::take(&mut replicas.visited));
            self.visits.begin(&replicas.partitions, touched.iter().copied());
            let mut led_otherwise = false;
            for &id in &touched {
                self.visits.next(&replicas.partitions, Some(cx.wal));
                let Some(p) = replicas.partitions.get_mut(id) else { continue };
                p.seek_repair(&mut cx);
                if p.pump(&mut cx) {
                    replicas.unsent.push(id);
                }
                if p.publish() {
                    // Events and metrics are of the partitions that programs have handles to.
                    if id != PartitionId::CORE {
                        let Leadership { generation, leader, role } = p.leadership();
                        let events = &self.inbox.life_cycle.events;
                        events.publish(crate::Event::Leadership { partition: id, generation, leader, role });
                        self.meter.leadership_changed(role);
                    }
                    led_otherwise = true;
                    self.controller.note_change(now, id);
                }
                if p.has_other_members() {
                    self.controller.note_change(now, id);
                }
                p.rely_on(cx.beats, now);
                if p.tells_marks() {
                    replicas.marked.insert(id);
                }
                if !replicas.candidates.is_empty() && p.replica().role() != Role::Candidate {
                    replicas.candidates.remove(&id);
                }
                if !p.is_damaged() {
                    cx.outbox.repaired(id);
                }
                if !replicas.full && p.wants_snapshot(now) {
                    replicas.due.insert(id);
                }
                if !replicas.full && p.lacks_snapshot().is_some() {
                    replicas.lacking.insert(id);
                }
                replicas.ticks.want(id, p.deadline());
            }
            let period_ended = replicas.idle.turn(now, &touched, |id| {
                replicas.partitions.get_mut(id).into_iter().for_each(PartitionReplica::shrink);
                cx.wal.shrink(id);
            });
            if period_ended {
                replicas.messages.shrink_to(QUEUE_KEPT);
                self.events.shrink_to(QUEUE_KEPT);
                self.wal_events.shrink_to(QUEUE_KEPT);
            }
            replicas.visited = touched;
            if led_otherwise {
                self.balancer.note_change(now);
                replicas.turn_away(&mut cx);
                self.inbox.life_cycle.leadership_changed();
            }
            assert!(
                cx.scratch.is_settled(),
                "what a step of one replica asks for is done before the next one's"
            );
        }
        if let Some(life) = self.state.open_mut() {
            self.transport.note_durable(life.wal.epoch(), life.wal.reported_batch());
            let opening = life.wal.epoch();
            if life.beats.are_due(self.clock.now) {
                let Replicas { partitions, marked, visited, .. } = &mut life.replicas;
                let ids = marked.take(std::mem::take(visited));
                self.visits.begin(partitions, ids.iter().copied());
                for &id in &ids {
                    self.visits.next(partitions, None);
                    let Some(p) = partitions.get_mut(id) else { continue };
                    p.take_marks(|node, generation, mark| life.beats.queue_mark(node, id, generation, mark));
                }
                *visited = ids;
            }
            life.beats.send(self.clock, opening, life.disk, |peer, beat| self.transport.beat(peer, beat));
        }
        self.transport.flush(io);
        Ok(())
    }
}
