//! One replica on its shard. It turns the decisions of the consensus core into log writes, messages and
//! answers.
//!
//! `settle` does this after every step. The shard owns the replica and calls it in its turn, without locks
//! (R14). The state is in parts with private fields:
//!
//! | Part | State |
//! |---|---|
//! | [`LogWriter`] | steps that wait for room in the WAL, and messages that wait for durable steps |
//! | [`Replicator`] | disk reads for peers that are behind |
//! | [`Applier`] | the state machine, and the appends that wait for their answers |
//! | [`ReadQueue`] | reads that wait for a proof, an entry or the state machine |
//! | [`Repairer`] | requests for damaged entries, and the peers' denials |
//! | [`HeartbeatState`] | the role on which peers rely through shard heartbeats |
//! | [`Transfers`] | the requests that wait for a leadership transfer |
//! | [`StateCopies`] | the other members' answers about their copies of the state |
//! | [`Retainer`] | the times of snapshots, and everything that keeps old entries |
//!
//! [`PartitionReplica`] connects them with the protocol, the WAL and the network. This file takes time and the reports
//! of the WAL. The other files are:
//!
//! | File | Subject |
//! |---|---|
//! | `requests`, `peers` | the requests of clients; the messages of the other replicas |
//! | `queued`, `writes`, `packing` | the room that a write needs; runs of appends, and operations; appends that share an entry |
//! | `operations`, `goal_progress`, `recovery` | the checks of operations; the log against the catalog; orders after a lost quorum |
//! | `reads`, `extent` | the [`ReadHandler`], which serves reads and queries; the place of a read in the committed records |
//! | `context`, `outbox` | the parts of the shard that a call borrows; the notices that it leaves for the shard |
//! | `schedule` | the table of a shard's replicas, their ticks and their prefetching |
//! | `margin` | the released entries that are kept for peers of unknown progress |
//! | `waiters` | requests that wait for an entry |
//! | `deletions` | the entries of the core that a full disk takes |
//! | `fencing` | the check of an append's fencing token |
//! | `machine`, `slot`, `apply_share` | the progress of a state machine; the thread of its calls; its share of a turn |
//! | `machine_driver` | the way of entries to the state machine |
//! | `imported_state` | the snapshot that a restore has written into the log |
//! | `core_machine`, `stall` | the state machine of the consistent core; its failure at an entry |
//! | `snapshots`, `snapshot_files` | the [`Snapshotter`], which begins, offers and installs snapshots; the reading of their files |
//! | `waits` | the waits without a time limit, for the status |
//!
//! - **Promises.** No message in `send_when_durable` leaves before its ticket is durable (R10). Every waiting
//!   request is answered exactly once (R20). Nothing above the commit index is read or applied (R18). Entries
//!   are applied in order and without gaps.
//! - **Not known here.** The rules of the protocol (`tidelog-consensus`), and the place of records on disk
//!   (`tidelog-wal`).

mod applier;
mod apply_share;
mod context;
pub(crate) mod copies;
pub(crate) mod core_machine;
pub(crate) mod deletions;
mod extent;
mod fencing;
mod goal_progress;
mod heartbeats;
mod imported_state;
mod log_writer;
mod machine;
mod machine_driver;
mod margin;
mod operations;
mod outbox;
mod packing;
mod peers;
pub(crate) mod queued;
mod read_queue;
mod reads;
mod recovery;
mod repairer;
mod replicator;
mod requests;
mod retainer;
pub(crate) mod schedule;
mod slot;
pub(crate) mod snapshot_files;
mod snapshots;
pub(crate) mod stall;
#[cfg(test)]
mod testing;
mod transfer;
mod waiters;
pub(crate) mod waits;
mod writes;

pub(crate) use apply_share::ApplyBudget;
pub(crate) use context::{Context, Scratch};
pub(crate) use goal_progress::GoalProgress;
pub(crate) use machine::{CapturedState, Machine};
pub(crate) use outbox::{Outbox, ReplicaMetrics};
pub(crate) use read_queue::{PARKED_MAX, READS_WAITING_MAX};
pub(crate) use repairer::serve_run;
pub(crate) use snapshots::{ReceivedSnapshotMessage, SnapshotInput, SnapshotOffer, SnapshotStart};
pub(crate) use transfer::WAITING_MAX as TRANSFERS_WAITING_MAX;

use crate::mailbox::marks::{Leadership, Marks, SharedMarks};
use crate::mailbox::origin::Origin;
use crate::model::keep::{HeldBy, RetentionOptions};
use crate::model::transport::PeerBody;
use crate::request::{Bounds, DamageStatus, RequestError, TransferReason, UnavailableReason};
use crate::services::PendingRead;
use applier::Applier;
use copies::StateCopies;
use core_machine::CoreMachine;
use heartbeats::HeartbeatState;
use log_writer::{AppendSource, LogWriter};
use machine_driver::MachineDriver;
use operations::OperationRules;
use read_queue::{ReadQueue, RoundWaiter};
use reads::ReadHandler;
use repairer::{RepairContext, Repairer};
use replicator::Replicator;
use retainer::{Retainer, RetentionView};
use schedule::Schedule;
use snapshots::{Installation, Snapshotter};
use stall::CoreStall;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{
    DamagedRange, Input, LogOpKind, Message, Observation, ReadOutcome, Replica, SharedValues, SnapshotMeta,
};
use tidelog_io::Processor;
use tidelog_metadata::Core;
use tidelog_types::memory::{LazyBox, Prefetch, VisitPurpose};
use tidelog_types::{
    Clock, Index, Monotonic, NodeId, Offset, Offsets, PartitionId, Position, SessionId, Ticket,
};
use tidelog_wal::{ReadError, RecordRun, Wal};
use transfer::Transfers;

/// The delay after the WAL refused a read. The WAL reads only one segment without a summary at a time, and an entry
/// that is being moved cannot be read until its batch is written.
const READ_AGAIN: Duration = Duration::from_millis(2);

const _: () = assert!(size_of::<PartitionReplica>() <= 1280, "a part that few replicas use is to be `Rare`");

#[derive(Debug)]
struct Waiter {
    origin: Origin,
    asked: AwaitedEntry,
    /// The number of appends that were merged, or came as one run of a client.
    requests: u32,
    since: Monotonic,
}

impl waiters::Requests for Waiter {
    fn requests(&self) -> usize {
        self.requests as usize
    }
}

/// The kind of request for which an awaited entry was made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AwaitedEntry {
    Append(Offsets),
    Session(SessionId),
    Members,
}

/// The replica of one partition on this node: the protocol, and the parts that carry out its decisions.
pub(crate) struct PartitionReplica {
    id: PartitionId,
    replica: Replica,
    writer: LogWriter,
    replicator: Replicator,
    applier: Applier,
    reads: ReadQueue,
    repairer: LazyBox<Repairer>,
    retainer: Retainer,
    copies: LazyBox<StateCopies>,
    /// Set when the WAL refused a read. No read starts before this time, or every turn would retry at once.
    read_again_at: Option<Monotonic>,
    marks: Arc<SharedMarks>,
    /// The leadership that was last published to the handles.
    shown: Option<Leadership>,
    transfers: Transfers,
    /// The entry of the newest configuration at the last check. Before the first one, it is an entry that no log has.
    configured: Position,
    heartbeats: HeartbeatState,
    schedule: Schedule,
}

impl PartitionReplica {
    pub(crate) fn new(
        id: PartitionId,
        replica: Replica,
        machine: Option<Machine>,
        marks: Arc<SharedMarks>,
        keep: RetentionOptions,
        clock: Clock,
    ) -> PartitionReplica {
        // Entries below the low-water mark were applied earlier.
        let applied = replica.marks().low_water.prev();
        let mut new = PartitionReplica {
            id,
            replica,
            writer: LogWriter::new(),
            replicator: Replicator::default(),
            applier: Applier::new(machine, applied),
            reads: ReadQueue::default(),
            repairer: LazyBox::default(),
            retainer: Retainer::new(keep.of(id), clock.now),
            copies: LazyBox::default(),
            read_again_at: None,
            marks,
            shown: None,
            transfers: Transfers::default(),
            configured: Position { index: Index(u64::MAX), ..Position::ZERO },
            heartbeats: HeartbeatState::default(),
            schedule: Schedule::NEW,
        };
        new.applier.start(&new.replica, clock.now);
        new.machine_driver().report();
        new
    }

    /// Answers all waiting requests when the shard fails or closes. Appends that are not committed get *unknown*, and
    /// reads get *unavailable*.
    pub(crate) fn abandon(&mut self, cx: &mut Context<'_>, reason: UnavailableReason, why: &str) {
        self.transfers.fail(cx, TransferReason::Other, why);
        let error = RequestError::unavailable(reason, why);
        self.applier.abandon(cx);
        self.reads.abandon().for_each(|request| request.fail(cx, error.clone()));
    }

    /// Ends a replica that has left this node, and clears the leadership that the handles see. Returns its state machine.
    pub(crate) fn end(self) -> Option<Machine> {
        self.marks.show_leadership(None);
        self.into_machine()
    }

    /// Returns the state machine, for reuse when the shard reopens its WAL.
    pub(crate) fn into_machine(self) -> Option<Machine> {
        self.applier.into_machine()
    }

    // --- state ----------------------------------------------------------------------------------------------

    pub(crate) fn id(&self) -> PartitionId {
        self.id
    }

    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Requests that are answered soon, unless something fails. Reads that wait for others are not among them.
    pub(crate) fn waiting(&self) -> usize {
        self.applier.waiting() + if self.replica.is_leader() { self.reads.rounds() } else { 0 }
    }

    /// The numbers of held messages, of read rounds, of parked reads, and of requests that wait for a transfer.
    pub(crate) fn queue_lengths(&self) -> [usize; 4] {
        [self.writer.held(), self.reads.rounds(), self.reads.parked(), self.transfers.waiting()]
    }

    /// The number of reads that wait for an entry or for the state machine.
    pub(crate) fn parked(&self) -> usize {
        self.reads.parked()
    }

    /// The applied index of the state machine, if there is one.
    pub(crate) fn applied(&self) -> Option<Index> {
        self.applier.machine().map(|_| self.marks().applied)
    }

    /// See [`Applier::applied_end`].
    pub(crate) fn applied_end(&self) -> Option<Offset> {
        self.applier.applied_end()
    }

    /// The reason why the state machine does not go on.
    pub(crate) fn machine_trouble(&self) -> Option<String> {
        let is_put_off = self.applier.machine()?.is_put_off();
        self.applier
            .trouble(&self.replica)
            .or_else(|| is_put_off.then(|| "keeps asking for another try".into()))
    }

    #[inline(always)]
    pub(crate) fn marks(&self) -> Marks {
        self.applier.marks(&self.replica)
    }

    /// The committed records that readers see here.
    pub(crate) fn bounds(&self) -> Bounds {
        extent::bounds(&self.replica)
    }

    /// An estimate of the stored bytes of the records from the committed start on.
    pub(crate) fn bytes(&self) -> u64 {
        self.replica.log().record_bytes_from(self.replica.state().start())
    }

    /// Publishes the marks to the handles, and checks their relation (invariants 5, 10). Returns whether the leadership
    /// has changed since the last call.
    #[inline(always)]
    pub(crate) fn publish(&mut self) -> bool {
        let m = self.marks();
        assert!(
            m.low_water.prev() <= m.applied && m.applied <= m.high_water.min(m.durable),
            "partition {}: the marks do not fit each other: {:?}",
            self.id,
            self.marks()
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
        Leadership { generation: replica.generation(), leader: replica.leader(), role: replica.status().role }
    }

    /// Whether the partition's configuration has changed since the last call.
    pub(crate) fn take_members_changed(&mut self) -> bool {
        let now = self.replica.log().configured_at();
        let changed = self.configured != now;
        if changed {
            self.configured = now;
        }
        changed
    }

    // --- time and effects -----------------------------------------------------------------------------------

    pub(crate) fn note_disk(&mut self, disk: tidelog_consensus::DiskState) {
        self.replica.environment_mut().disk = disk;
    }

    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        self.retainer.ticked(cx.clock.now);
        self.read_again_at = self.read_again_at.filter(|at| *at > cx.clock.now);
        self.replica.environment_mut().disk = cx.disk;
        self.heartbeats().handle_incoming(cx.liveness, cx.clock);
        self.machine_driver().report();
        let before = self.replica.status().stall_transfer_target;
        self.replica.tick(cx.clock, &mut cx.scratch.effects);
        if let Some(to) = self.replica.status().stall_transfer_target
            && before != Some(to)
        {
            tracing::warn!(partition = %self.id, %to, "the disk has stalled: the leadership is transferred to that node");
        }
        self.settle(cx, AppendSource::None);
        self.transfers.poll(cx, &self.replica);
        self.transfer_if_stalled(cx);
        if self.replica.status().environment.is_plain {
            copies::tick_plain(self, cx);
        }
        while let Some((place, wanted)) = self.reads.pop_expired(cx.clock.now) {
            self.with_reader(cx, |reader, cx| reader.expire(cx, place, wanted));
        }
        self.seek_repair(cx);
        if self.repairer.is_base_due(&self.replica, cx.clock.now) {
            self.repairer.fetch_base(cx, &self.replica);
        }
        // Applies entries that were already committed and durable when the WAL was opened, and retries refused reads.
        self.apply(cx);
        self.shorten(cx);
    }

    /// The time of the partition's next tick, or `bound` if that is earlier. The tick is for the protocol, for repair,
    /// for retention, or for a request that waits.
    #[inline(always)]
    fn deadline_before(&self, bound: Monotonic) -> Monotonic {
        let mut first = self.replica.deadline_before(bound);
        let mut note = |deadline: Option<Monotonic>| {
            if let Some(at) = deadline {
                first = first.min(at)
            }
        };
        if self.replica.base_wanted().is_some() || self.is_damaged() {
            note(self.repairer.deadline(&self.replica));
        }
        if self.retainer.may_be_due_before(self.view(), bound) {
            note(self.retainer.deadline(self.view()));
        }
        note(self.transfers.deadline());
        note(self.reads.deadline());
        note(self.read_again_at);
        first
    }

    /// See [`Replica::observe`].
    #[inline(always)] // callers name the variant
    pub(crate) fn observe(&mut self, now: Monotonic, observation: Observation<'_>) {
        if let Observation::ChannelUp(node) | Observation::ChannelDown(node) = observation {
            self.replicator.forget(node);
        }
        self.replica.observe(now, observation);
    }

    /// Gives the protocol an input, and carries out its effects.
    #[inline(always)] // callers name the variant
    pub(crate) fn handle(&mut self, cx: &mut Context<'_>, input: Input<'_>) {
        self.replica.handle(cx.clock, input, &mut cx.scratch.effects);
        self.settle(cx, AppendSource::None);
    }

    /// Carries out the effects of a step of the protocol. `source` has the bytes of the entries that it writes.
    #[inline]
    fn settle(&mut self, cx: &mut Context<'_>, source: AppendSource<'_>) {
        self.heartbeats().follow_role(cx.liveness);
        if !cx.scratch.effects.append.is_empty() {
            self.write_steps(cx, &source);
        }
        if cx.scratch.effects.has_occasional() {
            return self.settle_rest(cx);
        }
        if !cx.scratch.effects.send_when_durable.is_empty() {
            self.send_when_durable(cx);
        }
        if let Some(high_water) = cx.scratch.effects.committed {
            cx.scratch.effects.committed = None;
            self.committed(cx, high_water);
        }
    }

    #[inline(never)]
    fn write_steps(&mut self, cx: &mut Context<'_>, source: &AppendSource<'_>) {
        cx.scratch.effects.append.reverse();
        while let Some(op) = cx.scratch.effects.append.pop() {
            match op.kind {
                LogOpKind::Truncate { .. } => self.replicator.forget_all(),
                LogOpKind::Base { start, keeps, snapshot, .. } => {
                    self.begin_log_at(start.index.next(), keeps, snapshot)
                }
                _ => {}
            }
            self.writer.write(cx, self.id, op.ticket, &op.kind, source);
        }
    }

    #[inline(never)]
    fn send_when_durable(&mut self, cx: &mut Context<'_>) {
        cx.scratch.effects.send_when_durable.reverse();
        while let Some((ticket, out)) = cx.scratch.effects.send_when_durable.pop() {
            if self.writer.is_durable(ticket) {
                cx.send_asserting(&self.replica, out);
            } else {
                self.writer.hold(ticket, out);
            }
        }
    }

    #[inline(never)]
    fn committed(&mut self, cx: &mut Context<'_>, high_water: Index) {
        cx.wal.note_high_water(self.id, high_water);
        self.marks.raise_high_water(high_water);
        if let Some(since) = self.applier.proposed_at(high_water) {
            cx.outbox.measures.commit_us.add_time(cx.clock.now.since(since));
        }
        self.applier.committed(high_water);
        self.apply(cx);
    }

    /// Carries out the effects other than writes, if there are occasional ones among them.
    #[inline(never)]
    fn settle_rest(&mut self, cx: &mut Context<'_>) {
        cx.scratch.effects.send_now.reverse();
        while let Some(out) = cx.scratch.effects.send_now.pop() {
            cx.send(&self.replica, out.to, PeerBody::Raft(Message::Free(out.message)), Default::default());
        }
        self.send_when_durable(cx);
        let effects = &mut cx.scratch.effects;
        if take(&mut effects.shard_heartbeat_wanted) {
            cx.liveness.want(self.id);
        }
        // Applying may take further steps, which must not find these effects.
        let committed = effects.committed.take();
        let reads = (!effects.reads.is_empty()).then(|| take(&mut effects.reads));
        if !effects.is_empty() {
            self.settle_incidents(cx);
        }
        if let Some(high_water) = committed {
            self.committed(cx, high_water);
        }
        if let Some(mut reads) = reads {
            let mut again = Vec::new();
            for (round, outcome) in reads.drain(..) {
                again.extend(self.end_round(cx, round, outcome));
            }
            cx.scratch.effects.reads = reads;
            for wanted in again {
                self.with_reader(cx, |reader, cx| reader.read_round(cx, wanted));
            }
        }
    }

    /// Carries out the rare effects: troubles, and changes of the role or of a transfer.
    #[cold]
    fn settle_incidents(&mut self, cx: &mut Context<'_>) {
        let effects = &mut cx.scratch.effects;
        let (troubles, aborted) = (take(&mut effects.trouble), effects.transfer_aborted.take());
        let (deposed, role_changed) = (effects.deposed.take(), take(&mut effects.role_changed));
        for trouble in troubles {
            cx.outbox.report(self.id, &trouble);
        }
        if let Some(why) = aborted {
            tracing::warn!(partition = %self.id, %why, "the leadership was not transferred; this node leads on");
            self.transfers.fail(cx, transfer::reason(&why), &why.to_string());
        }
        if let Some(generation) = deposed {
            tracing::info!(partition = %self.id, %generation, waiting = self.applier.waiting(), "leadership lost");
            // This must precede the new high-water mark, which may cover other entries at the awaited indexes.
            self.applier.abandon(cx);
            self.replicator.forget_all();
        }
        if role_changed {
            tracing::info!(
                partition = %self.id,
                role = ?self.replica.status().role,
                generation = %self.replica.generation(),
                leader = self.replica.leader().map(NodeId::get),
                "role"
            );
            self.machine_driver().advance(cx);
            self.transfers.poll(cx, &self.replica);
            recovery::RecoveryHandler::of(&mut self.replica).save_skipped_entries(cx);
        }
    }

    /// Prepares for a base, after which the log begins at `first`. `keeps` says that the entries from there on stay, and
    /// `snapshot` that a snapshot precedes them.
    #[cold]
    fn begin_log_at(&mut self, first: Index, keeps: bool, snapshot: bool) {
        self.replicator.forget_all();
        if !keeps {
            tracing::info!(
                partition = %self.id, %first,
                "this replica lacks entries that its leader has removed: its log begins anew behind them"
            );
        }
        if !keeps && !snapshot {
            self.applier.skip_to(first.prev());
            self.replica.environment_mut().lacks_state = self.applier.lacks(&self.replica);
        }
    }

    // --- reads ----------------------------------------------------------------------------------------------

    /// Makes one call of the [`ReadHandler`], and carries out the effects if it has begun a round.
    #[inline]
    pub(crate) fn with_reader<T>(
        &mut self,
        cx: &mut Context<'_>,
        call: impl FnOnce(&mut ReadHandler<'_>, &mut Context<'_>) -> T,
    ) -> T {
        let PartitionReplica { reads, replica, applier, repairer, heartbeats, .. } = self;
        let mut reader = ReadHandler::new(reads, replica, applier, repairer, heartbeats);
        let result = call(&mut reader, cx);
        if reader.began_round() {
            self.settle(cx, AppendSource::None);
        }
        result
    }

    /// Continues the request that waited for a round. Returns a read that must start a new round.
    fn end_round(&mut self, cx: &mut Context<'_>, round: u64, outcome: ReadOutcome) -> Option<PendingRead> {
        match (self.reads.end_round(round)?, outcome) {
            (RoundWaiter::Read(wanted), _) => {
                return self.with_reader(cx, |reader, cx| reader.end_round(cx, wanted, outcome));
            }
            (RoundWaiter::Refusal(origin, error), ReadOutcome::At(_)) => cx.respond(origin, Err(error)),
            (RoundWaiter::Operation(origin, awaited), ReadOutcome::At(_)) => {
                let response = OperationRules::of(&mut self.replica).outcome_of(cx.clock, awaited);
                cx.respond(origin, response);
            }
            (request, ReadOutcome::NotLeader) => {
                let error = cx.not_leader(self.id, self.replica.leader());
                request.fail(cx, error);
            }
        }
        None
    }

    /// Forgets the readers that are gone. Returns whether other reads still wait.
    pub(crate) fn forget_readers(&mut self, gone: &impl Fn(&Origin) -> bool) -> bool {
        self.reads.forget(gone);
        self.reads.parked() > 0
    }

    // --- the WAL --------------------------------------------------------------------------------------------

    /// Handles the WAL's report that everything up to `ticket` is durable here.
    pub(crate) fn durable(&mut self, cx: &mut Context<'_>, ticket: Ticket) {
        self.writer.note_durable(ticket);
        let removed = self.replica.log().base().index;
        self.replica.durable(cx.clock, ticket, &mut cx.scratch.effects);
        // A base that repairs the log may remove entries that the state machine has not applied.
        if self.replica.log().base().index > removed {
            self.applier.skip_to(self.replica.log().base().index);
            self.machine_driver().report();
        }
        let commit_applies = cx.scratch.effects.committed.is_some();
        self.settle(cx, AppendSource::None);
        while let Some(out) = self.writer.release() {
            if self.replica.release(&out.message) {
                cx.send_asserting(&self.replica, out);
            }
        }
        if !commit_applies {
            self.apply(cx);
        }
    }

    /// Writes the steps that waited for room. Returns whether any still wait.
    pub(crate) fn write_waiting(&mut self, cx: &mut Context<'_>) -> bool {
        self.writer.write_waiting(cx, self.id)
    }

    /// Handles a failed read: it found damage, or the WAL could not take it now.
    pub(crate) fn read_failed(&mut self, cx: &mut Context<'_>, error: &ReadError) {
        // Without a delay, entries that a peer needs and that are not readable now would be requested in every turn.
        if matches!(error, ReadError::Busy | ReadError::NotHere { .. }) {
            self.read_again_at = Some(cx.clock.now.after(READ_AGAIN));
        }
        let ReadError::Damaged { index, through, .. } = error else { return };
        let (first, last, place) = (*index, *through, error.to_string());
        match self.replica.log().generation_at(first) {
            Some(generation) => self.found_damaged(cx, DamagedRange { first, last, generation }, &place),
            None => self.repairer.note_damage(&place),
        }
    }

    /// Marks a range of entries as damaged. `place` describes where the damage was found.
    pub(crate) fn found_damaged(&mut self, cx: &mut Context<'_>, range: DamagedRange, place: &str) {
        self.repairer.note_damage(place);
        self.replica.note_applied(self.applier.reached());
        self.repairer.found(RepairContext::of(&mut self.replica, cx), range);
        if self.is_damaged() {
            cx.outbox.damaged(self.id);
        }
        self.settle(cx, AppendSource::None);
    }

    /// See [`Repairer::start`].
    pub(crate) fn damage_at_opening(&mut self, clock: Clock, place: &str) {
        if self.is_damaged() {
            self.repairer.start(&self.replica, clock.now, place);
        }
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.replica.log().is_damaged()
    }

    /// The first entry that keeps this replica from leading, for the status.
    pub(crate) fn damage_status(&self) -> Option<DamageStatus> {
        self.repairer.damage_status(&self.replica)
    }

    // --- the state machine ----------------------------------------------------------------------------------

    #[inline(always)]
    fn machine_driver(&mut self) -> MachineDriver<'_> {
        MachineDriver { replica: &mut self.replica, applier: &mut self.applier }
    }

    /// Applies committed entries, as far as this turn's share allows, and resumes the appends and reads that waited.
    #[inline]
    pub(crate) fn apply(&mut self, cx: &mut Context<'_>) {
        self.machine_driver().advance(cx);
        let applied = self.applier.processed_to();
        let limit = self.replica.applicable_after(applied);
        match self.applier.machine() {
            Some(_) => {
                let may_read = self.read_again_at.is_none();
                self.machine_driver().feed(cx, limit, may_read);
            }
            None if self.is_damaged() => self.pass_corrupt_entries(),
            None => self.applier.note_applicable(limit),
        }
        if self.applier.has_committed_waiters() {
            self.applier.answer_unapplied(&self.replica, cx);
        }
        if self.reads.parked() > 0 {
            self.wake_readers(cx);
        }
    }

    /// Without a state machine, nothing needs the bytes of a committed entry whose effect is known. So such an entry
    /// does not hold the low-water mark back.
    #[cold]
    fn pass_corrupt_entries(&mut self) {
        let known = self.replica.log().first_unusable().map_or(self.replica.marks().high_water, Index::prev);
        let applied = self.applier.processed_to().max(known);
        self.applier.note_applicable(self.replica.applicable_after(applied));
    }

    #[inline(never)]
    fn wake_readers(&mut self, cx: &mut Context<'_>) {
        while self.with_reader(cx, |reader, cx| reader.wake(cx)) {}
    }

    /// Handles a completed read of records for the state machine. After a failed read, a later turn tries again.
    pub(crate) fn apply_read(&mut self, cx: &mut Context<'_>, run: Option<RecordRun>) {
        self.applier.set_reading(false);
        if let Some(run) = run {
            if self.applier.is_next(&run) {
                self.machine_driver().apply_run(cx, run);
            }
            self.apply(cx);
        }
    }

    /// The state of the core. `None` if this is a replica of another partition, or the state is being restored.
    pub(crate) fn core(&self) -> Option<&Core> {
        self.applier.core_machine().map(CoreMachine::core)
    }

    pub(crate) fn stall(&self) -> Option<&CoreStall> {
        self.applier.stall()
    }

    /// Whether the state machine is being opened or restored.
    pub(crate) fn is_restoring(&self) -> bool {
        self.applier.is_restoring() || self.lacks_state()
    }

    /// Whether the state machine applies nothing until a peer or an operator helps.
    pub(crate) fn has_stopped(&self) -> bool {
        self.applier.trouble(&self.replica).is_some()
    }

    /// Whether the state machine waits for a peer's snapshot, because neither the log nor this node's snapshot can restore it.
    ///
    /// The replica could not rebuild the state meanwhile, so no new append may depend on it (`keep_committed` in `peers`).
    /// It does not stand for election.
    pub(crate) fn lacks_state(&self) -> bool {
        self.replica.status().environment.lacks_state
    }

    /// Records whether the partition feeds a state machine on any node.
    pub(crate) fn set_fed(&mut self, fed: bool) {
        self.replica.environment_mut().is_plain = fed && self.applier.machine().is_none();
    }

    // --- snapshots and retention ----------------------------------------------------------------------------

    pub(crate) fn view(&self) -> RetentionView<'_> {
        let PartitionReplica { replica, applier, repairer, copies, .. } = self;
        RetentionView { replica, applier, repairer, copies }
    }

    pub(crate) fn snapshots(&mut self) -> Snapshotter<'_> {
        let PartitionReplica { replica, applier, retainer, repairer, copies, .. } = self;
        Snapshotter { replica, applier, retainer, repairer, copies }
    }

    /// Whether a snapshot is due, by bytes or by time.
    #[inline]
    pub(crate) fn wants_snapshot(&self, now: Monotonic) -> bool {
        self.applier.machine().is_some() && self.retainer.wants_snapshot(self.view(), now)
    }

    /// See [`Snapshotter::install`]. Returns `false` if the snapshot is obsolete.
    pub(crate) fn install(&mut self, cx: &mut Context<'_>, meta: &SnapshotMeta, from: NodeId) -> bool {
        match self.snapshots().install(cx.clock, meta, from, &mut cx.scratch.effects) {
            Installation::Obsolete => return false,
            Installation::StateOnly => self.apply(cx),
            Installation::Marked => self.settle(cx, AppendSource::None),
        }
        true
    }

    /// Proposes a later log start if the log is too old or too long, and releases entries that are no longer needed.
    pub(crate) fn shorten(&mut self, cx: &mut Context<'_>) {
        let (id, now) = (self.id, cx.clock.now);
        // A full disk is no reason to wait: a later log start makes room.
        let may_write = !self.writer.is_blocked() && (cx.wal.is_full() || cx.wal.room() > 0);
        let PartitionReplica { replica, applier, retainer, repairer, copies, .. } = self;
        let view = RetentionView { replica, applier, repairer, copies };
        retainer.observe_space(view.replica, now, cx.wal.is_short_of_space(), cx.wal.is_full());
        retainer.limit_lag(cx.wal.lag_bytes_max());
        retainer.forget_fetchers(view, now);
        if may_write
            && retainer.begin_check(view, now)
            && !GoalProgress::of(&self.replica).trails_catalog(cx)
            && self.replica.handle(cx.clock, Input::Retain, &mut cx.scratch.effects)
        {
            let start = self.replica.log().newest_state().start();
            tracing::info!(partition = %id, %start, "a later log start is proposed");
            self.settle(cx, AppendSource::None);
        }
        let PartitionReplica { replica, applier, retainer, repairer, copies, .. } = self;
        let view = RetentionView { replica, applier, repairer, copies };
        let reader = || cx.reads.first_for_clients(id);
        if let Some(first) = retainer.next_low_water(view, now, reader) {
            self.handle(cx, Input::RaiseLowWater(first));
        }
    }

    /// See [`Retainer::needed`].
    pub(crate) fn needed(&self, clock: Clock, reader: Option<Index>) -> (Index, HeldBy) {
        self.retainer.needed(self.view(), clock.now, reader)
    }

    // --- memory ---------------------------------------------------------------------------------------------

    /// Prefetches the memory that a visit touches: at depth 0 the replica itself, then as
    /// [`tidelog_consensus::Replica::prefetch`].
    #[inline(always)]
    pub(crate) fn prefetch<const DEPTH: usize>(&self, visit: VisitPurpose, wal: Option<&Wal>) {
        if DEPTH == 0 {
            return Processor::part(self);
        }
        self.replica.prefetch::<Processor, DEPTH>(visit);
        let (appends, leads) = (visit == VisitPurpose::Append, self.replica.is_leader());
        // A leader also looks up the entries for its peers.
        if let Some(wal) = wal.filter(|_| appends || leads) {
            wal.prefetch(self.id, DEPTH - 1);
        }
        if DEPTH == 1 {
            self.marks.prefetch::<Processor>();
            match (appends, leads) {
                (true, true) => self.applier.prefetch::<Processor>(),
                (true, false) => self.writer.prefetch::<Processor>(),
                (false, _) => {}
            }
        }
    }

    /// See [`tidelog_consensus::Replica::shrink`].
    pub(crate) fn shrink(&mut self) {
        self.writer.shrink();
        self.replicator.shrink();
        self.applier.shrink();
        self.reads.shrink();
        self.retainer.shrink();
        self.replica.shrink();
    }

    /// See [`tidelog_consensus::Replica::share`].
    pub(crate) fn share(&mut self, common: &mut SharedValues, keep: &mut Option<Arc<RetentionOptions>>) {
        self.replica.share(common);
        self.retainer.share(keep);
    }
}
