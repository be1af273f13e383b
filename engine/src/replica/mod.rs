//! One replica on its shard. It turns the decisions of the consensus core into log writes, messages and
//! answers.
//!
//! `settle` does this after every step. The shard owns the replica and calls it in its turn, without locks
//! (R14). The file also takes every input: messages, requests, durable tickets and time.
//!
//! - **Promises.** No message in `send_when_durable` leaves before its ticket is durable (R10). Every waiting
//!   request is answered exactly once (R20). Nothing above the commit index is read or applied (R18). Entries
//!   are applied in order and without gaps.
//! - **Not known here.** The rules of the protocol (`tidelog-consensus`), and the place of records on disk
//!   (`tidelog-wal`).

mod apply;
mod apply_share;
mod attach;
mod beats;
mod catch_up;
mod consistent_core;
mod context;
pub(crate) mod core_machine;
mod full_disk;
mod log_writes;
mod members;
mod memory;
mod messages;
mod outbox;
mod parked;
mod repair;
mod replicate;
mod requests;
mod retention;
pub(crate) mod schedule;
mod serve;
mod snapshots;
pub(crate) mod stall;
mod transfer;
pub(crate) mod waiters;
pub(crate) mod waits;

pub(crate) use apply::Machine;
pub(crate) use apply_share::Applying;
pub(crate) use attach::{Start, refuse_ahead};
use catch_up::Bases;
pub(crate) use context::{Context, Scratch};
use log_writes::{Source, Write};
pub(crate) use outbox::Outbox;
pub(crate) use parked::PARKED_MAX;
use parked::Parked;
use repair::Repairs;
use replicate::Fetch;
use retention::Done;
pub(crate) use serve::READS_WAITING_MAX;
use snapshots::Fetchers;
pub(crate) use snapshots::{Beginning, Begun, Heard, Restore};
pub(crate) use transfer::WAITING_MAX as TRANSFERS_WAITING_MAX;

use crate::mailbox::marks::{Leadership, Marks, SharedMarks};
use crate::mailbox::origin::Origin;
use crate::model::identity::Barred;
use crate::model::keep::Keep;
use crate::model::transport::{Ends, PeerBody, PeerMessage};
use crate::replica::waiters::WaitingList;
use crate::request::{RequestError, TransferReason, UnavailableReason};
pub(crate) use crate::services::PendingRead;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tidelog_consensus::{Asserting, Member, Message, Outgoing, ReadOutcome, Replica, Trouble};
use tidelog_types::memory::Rare;
use tidelog_types::{
    Clock, Generation, Incarnation, Index, Monotonic, NodeId, PartitionId, Position, SessionId, Ticket,
};

#[derive(Debug)]
struct Waiter {
    origin: Origin,
    asked: Asked,
}

/// The kind of request for which an awaited entry was made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Asked {
    Append,
    Session(SessionId),
    Members,
}

/// A request that waits for one of the leader's read rounds.
#[derive(Debug)]
enum Round {
    /// A read, to be served at the round's high-water mark.
    Read(PendingRead),
    /// A refusal that is based on this replica's log. It is valid, and is sent, once that part of the log is committed
    /// under this leadership.
    Refusal(Origin, RequestError),
}

pub(crate) struct PartitionReplica {
    id: PartitionId,
    replica: Replica,
    durable: Ticket,
    held: VecDeque<(Ticket, Outgoing<Asserting>)>,
    /// Steps that the growing batch had no room for, in order. While there are any, no bulk data is taken in.
    unwritten: Rare<VecDeque<(Ticket, Write)>>,
    waiting: WaitingList<Waiter>,
    rounds: Rare<BTreeMap<u64, Round>>,
    round_next: u64,
    parked: Rare<Parked>,
    machine: Option<Box<Machine>>,
    /// The state machine that a snapshot replaces, kept until the installation takes effect.
    replaced: Option<Box<Machine>>,
    /// The applied index of a replica without a state machine: everything that could have been applied.
    applied: Index,
    apply_reading: bool,
    fetches: Rare<BTreeMap<NodeId, Fetch>>,
    /// Set when the WAL refused a read. No read starts before this time, or every turn would retry at once.
    read_again_at: Option<Monotonic>,
    /// The leader's high-water mark while it has entries above it, and the time since which it has not moved.
    uncommitted: Option<(Index, Monotonic)>,
    repairs: Rare<Repairs>,
    bases: Rare<Bases>,
    /// Peers that fetch the present snapshot.
    fetchers: Rare<Fetchers>,
    marks: Arc<SharedMarks>,
    /// The leadership that was last published to the handles.
    shown: Option<Leadership>,
    /// A planned transfer of the leadership that has no outcome yet.
    transfer: Option<Box<transfer::Transfer>>,
    keep: Arc<Keep>,
    done: Done,
    /// The entry of the newest configuration at the last check.
    configured: Option<Position>,
    /// The leader and generation after the replica's last step.
    bond: (Option<NodeId>, Generation),
    /// [`Liveness::version`](crate::services::Liveness::version) at the last check of the shard heartbeats.
    beats_heard: u64,
}

impl PartitionReplica {
    pub(crate) fn new(
        id: PartitionId,
        replica: Replica,
        machine: Option<Machine>,
        marks: Arc<SharedMarks>,
        keep: Keep,
        clock: Clock,
    ) -> PartitionReplica {
        // Entries below the low-water mark were applied earlier.
        let applied = replica.marks().low_water.prev();
        let mut new = PartitionReplica {
            id,
            replica,
            durable: Ticket(0),
            held: VecDeque::new(),
            unwritten: Rare::default(),
            waiting: WaitingList::new(),
            rounds: Rare::default(),
            round_next: 0,
            parked: Rare::default(),
            machine: machine.map(Box::new),
            replaced: None,
            applied,
            apply_reading: false,
            fetches: Rare::default(),
            read_again_at: None,
            uncommitted: None,
            repairs: Rare::default(),
            bases: Rare::default(),
            fetchers: Rare::default(),
            marks,
            shown: None,
            transfer: None,
            keep: Arc::new(keep),
            done: Done::since(clock.now),
            configured: None,
            bond: (None, Generation::ZERO),
            beats_heard: 0,
        };
        new.note_machine();
        new
    }

    pub(crate) fn id(&self) -> PartitionId {
        self.id
    }

    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Requests that are answered soon, unless something fails. Reads that wait for others are not among them.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len() + if self.replica.is_leader() { self.rounds.len() } else { 0 }
    }

    /// Returns the state machine, for reuse when the shard reopens its WAL.
    pub(crate) fn into_machine(self) -> Option<Machine> {
        self.replaced.or(self.machine).map(|machine| *machine)
    }

    /// The applied index of the state machine, if there is one.
    pub(crate) fn applied(&self) -> Option<Index> {
        self.machine.as_ref().map(|_| self.marks().applied)
    }

    pub(crate) fn marks(&self) -> Marks {
        let m = self.replica.marks();
        let applied = self
            .machine
            .as_ref()
            .map_or(self.applied, |machine| machine.applied.min(m.high_water.min(m.durable)));
        // A committed log start counts for readers also where entries below it are still held.
        let first_readable = self.first_readable().max(Index(1));
        let low_water = m.low_water;
        Marks { low_water, first_readable, applied, durable: m.durable, high_water: m.high_water }
    }

    /// Publishes the marks to the handles, and checks their relation (invariants 5, 10). Returns whether the leadership
    /// has changed since the last call.
    pub(crate) fn publish(&mut self) -> bool {
        let m = self.marks();
        assert!(
            m.low_water.prev() <= m.applied && m.applied <= m.high_water.min(m.durable),
            "partition {}: low-water {}, applied {}, high-water {}, durable {} do not fit each other",
            self.id,
            m.low_water,
            m.applied,
            m.high_water,
            m.durable
        );
        self.marks.publish(m);
        let leadership = Some(self.leadership());
        let changed = self.shown != leadership;
        if changed {
            self.shown = leadership;
            self.marks.show_leadership(leadership);
        }
        changed
    }

    pub(crate) fn leadership(&self) -> Leadership {
        let replica = &self.replica;
        Leadership { generation: replica.generation(), leader: replica.leader(), role: replica.role() }
    }

    // --- input -------------------------------------------------------------------------------------------

    /// Handles the WAL's report that everything up to `ticket` is durable here.
    pub(crate) fn durable(&mut self, cx: &mut Context<'_>, ticket: Ticket) {
        assert!(ticket > self.durable, "tickets become durable in order");
        self.durable = ticket;
        self.replica.durable(cx.clock, ticket, &mut cx.scratch.effects);
        self.settle(cx, Source::None);
        while self.held.front().is_some_and(|(t, _)| *t <= ticket) {
            if let Some((_, out)) = self.held.pop_front()
                && self.replica.release(&out.message)
            {
                self.send_asserting(cx, out);
            }
        }
        self.note_installed(cx);
        self.apply(cx);
    }

    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        self.done.upkeep = cx.clock.now;
        self.read_again_at = self.read_again_at.filter(|at| *at > cx.clock.now);
        self.replica.note_disk(cx.disk);
        self.hear_beats(cx.beats, cx.clock);
        self.note_machine();
        let before = self.replica.handing_over_to();
        self.replica.tick(cx.clock, &mut cx.scratch.effects);
        if let Some(to) = self.replica.handing_over_to()
            && before != Some(to)
        {
            tracing::warn!(partition = %self.id, %to, "the disk has stalled: the leadership is handed over to that node");
        }
        self.settle(cx, Source::None);
        self.look_after_transfer(cx);
        self.hand_over_if_stalled(cx);
        self.end_reads(cx);
        self.seek_repair(cx);
        self.seek_base(cx);
        // Applies entries that were already committed and durable when the WAL was opened, and retries refused reads.
        self.apply(cx);
        self.shorten(cx);
    }

    /// The time of the partition's next tick: for the protocol, for repair, or for retention.
    pub(crate) fn deadline(&self) -> Monotonic {
        let others = [
            self.base_deadline(),
            self.repair_deadline(),
            self.upkeep_deadline(),
            self.transfer_deadline(),
            self.parked.deadline(),
            self.read_again_at,
        ];
        others.into_iter().flatten().fold(self.replica.deadline(), Monotonic::min)
    }

    pub(crate) fn paused(&mut self, clock: Clock) {
        self.replica.paused(clock);
    }

    pub(crate) fn peer_up(&mut self, clock: Clock, node: NodeId) {
        self.fetches.remove(&node);
        self.replica.peer_up(clock, node);
    }

    pub(crate) fn peer_down(&mut self, clock: Clock, node: NodeId) {
        self.fetches.remove(&node);
        self.replica.peer_down(clock, node);
    }

    /// See [`Replica::postpone_campaign`].
    pub(crate) fn postpone_campaign(&mut self, now: Monotonic, wait: core::time::Duration) {
        self.replica.postpone_campaign(now, wait);
    }

    /// See [`Replica::process_ended`].
    pub(crate) fn process_ended(&mut self, clock: Clock, node: NodeId, within: core::time::Duration) {
        self.replica.process_ended(clock, node, within);
    }

    // --- effects -----------------------------------------------------------------------------------------

    fn settle(&mut self, cx: &mut Context<'_>, source: Source<'_>) {
        self.follow_bond(cx.beats);
        let mut effects = std::mem::take(&mut cx.scratch.effects);
        for op in effects.append.drain(..) {
            self.write(cx, op.ticket, &op.kind, &source);
        }
        for out in effects.send_now.drain(..) {
            self.send(cx, out.to, PeerBody::Raft(Message::Free(out.message)), vec![]);
        }
        for (ticket, out) in effects.send_when_durable.drain(..) {
            if ticket <= self.durable {
                self.send_asserting(cx, out);
            } else {
                self.hold(ticket, out);
            }
        }
        for trouble in effects.trouble.drain(..) {
            self.tell(cx.outbox, &trouble);
        }
        if let Some(why) = effects.transfer_aborted.take() {
            self.transfer_aborted(cx, why);
        }
        if std::mem::take(&mut effects.beat_wanted) {
            cx.beats.want(self.id);
        }
        if let Some(generation) = effects.deposed.take() {
            tracing::info!(partition = %self.id, %generation, waiting = self.waiting.len(), "leadership lost");
            // This must precede the new high-water mark, which may cover other entries at the awaited indexes.
            self.abandon_appends(cx);
            self.fetches.clear();
        }
        if std::mem::take(&mut effects.role_changed) {
            tracing::info!(
                partition = %self.id,
                role = ?self.replica.role(),
                generation = %self.replica.generation(),
                leader = self.replica.leader().map(NodeId::get),
                "role"
            );
            self.check_machine_of_new_leader(cx);
            self.look_after_transfer(cx);
        }
        if let Some(high_water) = effects.committed.take() {
            cx.wal.note_high_water(self.id, high_water);
            self.marks.raise_high_water(high_water);
            self.waiting.committed(high_water);
            self.apply(cx);
        }
        let mut again = Vec::new();
        for (round, outcome) in effects.reads.drain(..) {
            let waited = self.rounds.remove(&round);
            if let Some(Round::Read(wanted)) = &waited {
                self.parked.forget_round(round, wanted.until);
            }
            match (waited, outcome) {
                (Some(Round::Read(wanted)), ReadOutcome::At(index)) => {
                    assert!(
                        index <= self.replica.marks().high_water,
                        "a read round ends at the mark or below"
                    );
                    self.proven(cx, wanted, index);
                }
                // The leader has changed, possibly to this replica, so the read starts a new round.
                (Some(Round::Read(wanted)), ReadOutcome::NotLeader)
                    if wanted.until.is_some_and(|until| until > cx.clock.now) =>
                {
                    again.push(wanted);
                }
                (Some(Round::Refusal(origin, error)), ReadOutcome::At(_)) => cx.respond(origin, Err(error)),
                (
                    Some(Round::Read(PendingRead { origin, .. }) | Round::Refusal(origin, _)),
                    ReadOutcome::NotLeader,
                ) => {
                    let error = cx.not_leader(self.id, self.replica.leader());
                    cx.respond(origin, Err(error));
                }
                (None, _) => {}
            }
        }
        cx.scratch.effects = effects;
        again.into_iter().for_each(|wanted| self.read_round(cx, wanted));
    }

    /// The number of messages that wait until what they assert is durable.
    pub(crate) fn held(&self) -> usize {
        self.held.len()
    }

    /// The number of heartbeat rounds that reads wait for.
    pub(crate) fn rounds(&self) -> usize {
        self.rounds.len()
    }

    /// Holds a message until its ticket is durable. A newer reply to the same peer for the same ticket replaces an
    /// older one that it supersedes. Otherwise, on a hanging disk, every heartbeat of the leader would add a message.
    fn hold(&mut self, ticket: Ticket, out: Outgoing<Asserting>) {
        let said = |(waits, older): &&mut (Ticket, Outgoing<Asserting>)| {
            *waits == ticket && older.to == out.to && older.message.is_superseded_by(&out.message)
        };
        match self.held.iter_mut().rev().find(said) {
            Some((_, older)) => older.message = out.message,
            None => self.held.push_back((ticket, out)),
        }
    }

    /// Logs a problem that the protocol reports, and records what the shard must do about it.
    fn tell(&self, outbox: &mut Outbox, trouble: &Trouble) {
        let partition = self.id;
        match *trouble {
            Trouble::Contradicted { leader, generation, index, high_water } => tracing::error!(
                %partition, %leader, %generation, %index, %high_water,
                "the leader sent another entry for an index at which this node has a committed one. This node does not follow that leader, and keeps its records. A node that voted for the leader has lost records that it had confirmed"
            ),
            Trouble::PeerLost { node, confirmed, end } => tracing::error!(
                %partition, %node, confirmed = %confirmed.index, generation = %confirmed.generation, %end,
                "a follower lacks an entry that it had confirmed: its directory was restored to an older state, or its disk lost writes. It no longer counts for majorities"
            ),
            Trouble::Barred { confirmed } => {
                outbox.exclude(Barred::Lacks { partition, confirmed });
            }
            Trouble::Removed { by } => {
                tracing::info!(%partition, by = %by.index, "the partition has no replica on this node any more");
                outbox.removed(partition);
            }
            Trouble::Jump { from, generation } => tracing::debug!(
                %partition, %from, %generation, "a generation that no election explains; refused"
            ),
        }
    }

    /// Excludes the replica, because its node is excluded.
    pub(crate) fn bar(&mut self) {
        self.replica.bar();
    }

    fn send_asserting(&self, cx: &mut Context<'_>, out: Outgoing<Asserting>) {
        self.send(cx, out.to, PeerBody::Raft(Message::Asserting(out.message)), vec![]);
    }

    /// Sends a message to another replica of the partition. Returns `false` if it was dropped.
    fn send(&self, cx: &mut Context<'_>, to: Member, message: PeerBody, records: Vec<Bytes>) -> bool {
        // A partition's initial replicas are on the original directories of the initial members.
        let newcomer = || self.replica.configuration().newcomer(to.node);
        let newcomer = if to.added == Position::ZERO { None } else { newcomer() };
        let directory = newcomer.map_or(Incarnation(0), |newcomer| newcomer.incarnation);
        let ends = Ends { from: self.replica.member().added, to: to.added, directory };
        let message = PeerMessage { partition: self.id, ends, message, records };
        cx.transport.send(to.node, message)
    }

    /// Ends the replica and clears the leadership that the handles see.
    pub(crate) fn end(self) {
        self.marks.show_leadership(None);
    }

    /// Answers all waiting requests when the shard fails or closes. Appends that are not committed get *unknown*, and
    /// reads get *unavailable*.
    pub(crate) fn abandon(&mut self, cx: &mut Context<'_>, reason: UnavailableReason, why: &str) {
        self.forget_transfer(cx, TransferReason::Other, why);
        self.abandon_appends(cx);
        for (_, Round::Read(PendingRead { origin, .. }) | Round::Refusal(origin, _)) in
            std::mem::take(&mut *self.rounds)
        {
            cx.respond(origin, Err(RequestError::unavailable(reason, why)));
        }
        for wanted in self.parked.take() {
            cx.respond_reader(wanted, Err(RequestError::unavailable(reason, why)));
        }
    }
}
