//! One replica of a partition, hosted on its shard. It turns the decisions of the Raft protocol (its *effects*) into
//! WAL writes, peer messages and client responses.
//!
//! `process_effects` does this after every protocol step. The shard owns the replica and calls it from its event loop,
//! without locks (R14). The state is split into components with private fields:
//!
//! | Part | State |
//! |---|---|
//! | [`LogWriter`] | log writes that wait for room in the WAL, and messages that wait until a write is durable |
//! | [`Replicator`] | disk reads for lagging peers |
//! | [`Applier`] | the state machine, and the appends that wait for their responses |
//! | [`ReadQueue`] | reads that wait for a read index, an entry or the state machine |
//! | [`Repairer`] | requests for intact copies of corrupt entries, and which peers cannot supply them |
//! | [`HeartbeatState`] | the role that peers assume this replica has, based on shard heartbeats |
//! | [`Transfers`] | the requests that wait for a leadership transfer |
//! | [`StateCopies`] | which other members have a usable copy of the state machine's state |
//! | [`Retainer`] | when snapshots are due, and every reason to retain old entries |
//!
//! [`PartitionReplica`] connects them to the protocol, the WAL and the network. This file handles timers and WAL
//! completions. The other files are:
//!
//! | File | Subject |
//! |---|---|
//! | `requests`, `peers` | client requests; messages from the other replicas |
//! | `backpressure`, `writes`, `packing` | backpressure from the WAL; batches of appends, and operations; appends that share an entry |
//! | `operations`, `catalog_progress`, `recovery` | validation of operations; the log compared with the catalog; admin requests after a lost quorum |
//! | `reads`, `read_bounds` | the [`ReadHandler`], which serves reads and queries; where a read falls in the committed records |
//! | `context`, `outbox` | the parts of the shard that a call borrows; the notifications that it leaves for the shard |
//! | `schedule` | the table of a shard's replicas and their ticks |
//! | `follower_margin` | removable entries that are retained for peers whose progress is unknown |
//! | `waiters` | requests that wait for an entry |
//! | `deletions` | the entries of the consistent core that are accepted on a full disk |
//! | `fencing` | the check of an append's fencing token |
//! | `machine`, `machine_slot`, `apply_budget` | the progress of a state machine; the thread on which it is called; its time budget on the shard |
//! | `machine_driver` | the delivery of entries to the state machine |
//! | `imported_state` | the snapshot that a restore has written into the log |
//! | `core_machine`, `stall` | the state machine of the consistent core; its failure at an entry |
//! | `snapshots`, `snapshot_files` | the [`Snapshotter`], which begins, offers and installs snapshots; reading snapshot files |
//! | `waits` | the waits that have no timeout, as the status reports them |
//!
//! - **Guarantees.** No message in `send_when_durable` is sent before its ticket (the sequence number of a storage
//!   write) is durable (R10). Every waiting request gets exactly one response (R20). Nothing above the commit index is
//!   read or applied (R18). Entries are applied in order and without gaps.
//! - **Out of scope.** The rules of the protocol (`tidelog-consensus`), and the location of records on disk
//!   (`tidelog-wal`).

mod applier;
mod apply_budget;
pub(crate) mod backpressure;
mod catalog_progress;
mod context;
pub(crate) mod core_machine;
pub(crate) mod deletions;
mod fencing;
mod follower_margin;
mod heartbeats;
mod imported_state;
mod log_writer;
mod machine;
mod machine_driver;
mod machine_slot;
mod operations;
mod outbox;
mod packing;
mod peers;
mod read_bounds;
mod read_queue;
mod reads;
mod recovery;
mod repairer;
mod replicator;
mod requests;
mod retainer;
pub(crate) mod schedule;
pub(crate) mod snapshot_files;
mod snapshots;
pub(crate) mod stall;
pub(crate) mod state_copies;
#[cfg(test)]
mod testing;
mod transfer;
mod waiters;
pub(crate) mod waits;
mod writes;

pub(crate) use apply_budget::ApplyBudget;
pub(crate) use catalog_progress::CatalogProgress;
pub(crate) use context::{Context, Scratch};
pub(crate) use machine::{CapturedState, Machine};
pub(crate) use outbox::{Outbox, ReplicaMetrics};
pub(crate) use read_queue::{PARKED_MAX, READS_WAITING_MAX};
pub(crate) use repairer::send_repair_range;
pub(crate) use snapshots::{ReceivedSnapshotMessage, SnapshotInput, SnapshotOffer, SnapshotStart};
pub(crate) use transfer::WAITING_MAX as TRANSFERS_WAITING_MAX;

use crate::mailbox::reply_to::ReplyTo;
use crate::mailbox::watermarks::{Leadership, SharedWatermarks, Watermarks};
use crate::model::retention::{RetentionBlocker, RetentionOptions};
use crate::model::transport::PeerBody;
use crate::request::{Bounds, CorruptionStatus, RequestError, TransferReason, UnavailableReason};
use crate::services::PendingRead;
use applier::Applier;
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
use schedule::ScheduleState;
use snapshots::{Installation, Snapshotter};
use stall::CoreStall;
use state_copies::StateCopies;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{
    CorruptRange, Input, LogOpKind, Message, Observation, ReadOutcome, Replica, SharedValues, SnapshotMeta,
};
use tidelog_metadata::Core;
use tidelog_types::memory::LazyBox;
use tidelog_types::{
    Clock, Index, Monotonic, NodeId, Offset, Offsets, PartitionId, Position, SessionId, Ticket,
};
use tidelog_wal::{ReadError, RecordRange};
use transfer::Transfers;

/// The delay before retrying a read that the WAL rejected. This happens because the WAL reads only one segment without
/// a summary at a time, and because an entry that is being moved cannot be read until its batch is written.
const READ_RETRY_DELAY: Duration = Duration::from_millis(2);

const _: () =
    assert!(size_of::<PartitionReplica>() <= 1280, "put components that few replicas use into a `LazyBox`");

/// A request that waits for its entry to be committed and applied.
#[derive(Debug)]
struct Waiter {
    reply_to: ReplyTo,
    kind: AwaitedEntry,
    /// The number of appends that this waiter stands for, because they were packed here or coalesced by the client.
    request_count: u32,
    since: Monotonic,
}

impl waiters::RequestCount for Waiter {
    fn request_count(&self) -> usize {
        self.request_count as usize
    }
}

/// The kind of request that an awaited entry was proposed for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AwaitedEntry {
    Append(Offsets),
    Session(SessionId),
    Members,
}

/// The replica of one partition on this node: the Raft state, and the components that execute its effects.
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
    /// Set when the WAL rejected a read. No read starts before this time, because otherwise every event-loop iteration
    /// would retry immediately.
    read_retry_at: Option<Monotonic>,
    shared_marks: Arc<SharedWatermarks>,
    /// The leadership that was last published to the application's handles.
    published_leadership: Option<Leadership>,
    transfers: Transfers,
    /// The position of the newest configuration entry at the last check. Before the first check, it is a position that
    /// no log has.
    last_config_position: Position,
    heartbeats: HeartbeatState,
    schedule: ScheduleState,
}

impl PartitionReplica {
    pub(crate) fn new(
        id: PartitionId,
        replica: Replica,
        machine: Option<Machine>,
        marks: Arc<SharedWatermarks>,
        retention: RetentionOptions,
        clock: Clock,
    ) -> PartitionReplica {
        // Entries below the low-water mark were applied earlier.
        let applied = replica.watermarks().low_water.prev();
        let mut partition = PartitionReplica {
            id,
            replica,
            writer: LogWriter::new(),
            replicator: Replicator::default(),
            applier: Applier::new(machine, applied),
            reads: ReadQueue::default(),
            repairer: LazyBox::default(),
            retainer: Retainer::new(retention.for_partition(id), clock.now),
            copies: LazyBox::default(),
            read_retry_at: None,
            shared_marks: marks,
            published_leadership: None,
            transfers: Transfers::default(),
            last_config_position: Position { index: Index(u64::MAX), ..Position::ZERO },
            heartbeats: HeartbeatState::default(),
            schedule: ScheduleState::NEW,
        };
        partition.applier.start(&partition.replica, clock.now);
        partition.machine_driver().report_status();
        partition
    }

    /// Fails all waiting requests when the shard fails or closes. Uncommitted appends get an *unknown outcome* error,
    /// and reads get *unavailable*.
    pub(crate) fn fail_pending(&mut self, cx: &mut Context<'_>, reason: UnavailableReason, message: &str) {
        self.transfers.fail(cx, TransferReason::Other, message);
        let error = RequestError::unavailable(reason, message);
        self.applier.abandon_waiters(cx);
        self.reads.take_all().for_each(|request| request.fail(cx, error.clone()));
    }

    /// Closes a replica that was removed from this node, and clears the leadership that the handles see. Returns its
    /// state machine.
    pub(crate) fn close(self) -> Option<Machine> {
        self.shared_marks.set_leadership(None);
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

    /// The number of requests that will get a response soon, unless something fails. Parked reads and a follower's read
    /// rounds are not counted, because they wait for others.
    pub(crate) fn pending_requests(&self) -> usize {
        self.applier.waiting_count() + if self.replica.is_leader() { self.reads.round_count() } else { 0 }
    }

    /// The numbers of deferred messages, read rounds, parked reads, and requests that wait for a leadership transfer.
    pub(crate) fn queue_lengths(&self) -> [usize; 4] {
        [
            self.writer.deferred_count(),
            self.reads.round_count(),
            self.reads.parked_count(),
            self.transfers.waiter_count(),
        ]
    }

    /// The number of reads that wait for an entry or for the state machine.
    pub(crate) fn parked_reads(&self) -> usize {
        self.reads.parked_count()
    }

    /// The applied index of the state machine, if there is one.
    pub(crate) fn applied(&self) -> Option<Index> {
        self.applier.machine().map(|_| self.watermarks().applied)
    }

    /// See [`Applier::applied_end`].
    pub(crate) fn applied_end(&self) -> Option<Offset> {
        self.applier.applied_end()
    }

    /// Describes why the state machine makes no progress, if it does not.
    pub(crate) fn machine_blocked_reason(&self) -> Option<String> {
        let is_deferring = self.applier.machine()?.is_deferring();
        self.applier
            .blocked_reason(&self.replica)
            .or_else(|| is_deferring.then(|| "keeps asking for another try".into()))
    }

    #[inline]
    pub(crate) fn watermarks(&self) -> Watermarks {
        self.applier.watermarks(&self.replica)
    }

    /// The committed records that readers see here.
    pub(crate) fn bounds(&self) -> Bounds {
        read_bounds::bounds(&self.replica)
    }

    /// An estimate of the stored bytes of the records from the committed start on.
    pub(crate) fn bytes(&self) -> u64 {
        self.replica.log().record_bytes_from(self.replica.state().start())
    }

    /// Publishes the watermarks to the application's handles, and asserts that they are consistent (invariants 5, 10).
    /// Returns whether the leadership has changed since the last call.
    #[inline]
    pub(crate) fn publish(&mut self) -> bool {
        let watermarks = self.watermarks();
        assert!(
            watermarks.low_water.prev() <= watermarks.applied
                && watermarks.applied <= watermarks.high_water.min(watermarks.durable),
            "partition {}: inconsistent watermarks: {:?}",
            self.id,
            self.watermarks()
        );
        self.shared_marks.publish(watermarks);
        let leadership = Some(self.leadership());
        let changed = self.published_leadership != leadership;
        if changed {
            self.published_leadership = leadership;
            self.shared_marks.set_leadership(leadership);
        }
        changed
    }

    pub(crate) fn leadership(&self) -> Leadership {
        let replica = &self.replica;
        Leadership { generation: replica.generation(), leader: replica.leader(), role: replica.status().role }
    }

    /// Whether the partition's configuration has changed since the last call.
    pub(crate) fn take_members_changed(&mut self) -> bool {
        let current = self.replica.log().configured_at();
        let changed = self.last_config_position != current;
        if changed {
            self.last_config_position = current;
        }
        changed
    }

    // --- time and effects -----------------------------------------------------------------------------------

    pub(crate) fn set_disk_state(&mut self, disk: tidelog_consensus::DiskState) {
        self.replica.environment_mut().disk = disk;
    }

    /// Runs the replica's timers: those of the protocol, leadership transfers, reads, repair and retention.
    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        self.retainer.on_tick(cx.clock.now);
        self.read_retry_at = self.read_retry_at.filter(|at| *at > cx.clock.now);
        self.replica.environment_mut().disk = cx.disk;
        self.heartbeats().refresh(cx.liveness, cx.clock);
        self.machine_driver().report_status();
        let previous_target = self.replica.status().stall_transfer_target;
        self.replica.tick(cx.clock, &mut cx.scratch.effects);
        if let Some(to) = self.replica.status().stall_transfer_target
            && previous_target != Some(to)
        {
            tracing::warn!(partition = %self.id, %to, "the disk has stalled: the leadership is transferred to that node");
        }
        self.process_effects(cx, AppendSource::None);
        self.transfers.poll(cx, &self.replica);
        self.transfer_if_stalled(cx);
        if self.replica.status().environment.is_log_only {
            state_copies::tick_log_only(self, cx);
        }
        while let Some((key, read)) = self.reads.pop_expired(cx.clock.now) {
            self.with_reader(cx, |reader, cx| reader.expire(cx, key, read));
        }
        self.poll_repair(cx);
        if self.repairer.is_snapshot_point_fetch_due(&self.replica, cx.clock.now) {
            self.repairer.fetch_snapshot_point(cx, &self.replica);
        }
        // Apply entries that were already committed and durable when the WAL was opened, and retry rejected WAL reads.
        self.apply(cx);
        self.enforce_retention(cx);
    }

    /// The time of the partition's next tick, or `bound` if that is earlier. The protocol, repair, retention and
    /// waiting requests can each need a tick.
    #[inline]
    fn deadline_before(&self, bound: Monotonic) -> Monotonic {
        let mut earliest = self.replica.deadline_before(bound);
        let mut consider = |deadline: Option<Monotonic>| {
            if let Some(at) = deadline {
                earliest = earliest.min(at)
            }
        };
        if self.replica.needed_snapshot_point().is_some() || self.is_corrupt() {
            consider(self.repairer.deadline(&self.replica));
        }
        if self.retainer.may_be_due_before(self.retention_view(), bound) {
            consider(self.retainer.deadline(self.retention_view()));
        }
        consider(self.transfers.deadline());
        consider(self.reads.deadline());
        consider(self.read_retry_at);
        earliest
    }

    /// See [`Replica::observe`].
    #[inline]
    pub(crate) fn observe(&mut self, now: Monotonic, observation: Observation<'_>) {
        if let Observation::ChannelUp(node) | Observation::ChannelDown(node) = observation {
            self.replicator.discard_read(node);
        }
        self.replica.observe(now, observation);
    }

    /// Passes an input to the protocol, and executes the resulting effects.
    #[inline]
    pub(crate) fn handle(&mut self, cx: &mut Context<'_>, input: Input<'_>) {
        self.replica.handle(cx.clock, input, &mut cx.scratch.effects);
        self.process_effects(cx, AppendSource::None);
    }

    /// Executes the effects of a protocol step. `source` has the bytes of the entries that the step appends.
    #[inline]
    fn process_effects(&mut self, cx: &mut Context<'_>, source: AppendSource<'_>) {
        self.heartbeats().report_role_change(cx.liveness);
        if !cx.scratch.effects.log_ops.is_empty() {
            self.submit_log_ops(cx, &source);
        }
        if cx.scratch.effects.has_rare_effects() {
            return self.process_other_effects(cx);
        }
        if !cx.scratch.effects.send_when_durable.is_empty() {
            self.send_when_durable(cx);
        }
        if let Some(high_water) = cx.scratch.effects.committed {
            cx.scratch.effects.committed = None;
            self.on_committed(cx, high_water);
        }
    }

    fn submit_log_ops(&mut self, cx: &mut Context<'_>, source: &AppendSource<'_>) {
        cx.scratch.effects.log_ops.reverse();
        while let Some(op) = cx.scratch.effects.log_ops.pop() {
            match op.kind {
                LogOpKind::Truncate { .. } => self.replicator.discard_all_reads(),
                LogOpKind::SnapshotPoint { start, retains_suffix: retains_entries, has_snapshot, .. } => {
                    self.on_snapshot_point(start.index.next(), retains_entries, has_snapshot)
                }
                _ => {}
            }
            self.writer.write(cx, self.id, op.ticket, &op.kind, source);
        }
    }

    fn send_when_durable(&mut self, cx: &mut Context<'_>) {
        cx.scratch.effects.send_when_durable.reverse();
        while let Some((ticket, out)) = cx.scratch.effects.send_when_durable.pop() {
            if self.writer.is_durable(ticket) {
                cx.send_asserting(&self.replica, out);
            } else {
                self.writer.defer(ticket, out);
            }
        }
    }

    fn on_committed(&mut self, cx: &mut Context<'_>, high_water: Index) {
        cx.wal.record_high_water(self.id, high_water);
        self.shared_marks.raise_high_water(high_water);
        if let Some(since) = self.applier.proposed_at(high_water) {
            cx.outbox.metrics.commit_us.add_time(cx.clock.now.since(since));
        }
        self.applier.on_committed(high_water);
        self.apply(cx);
    }

    /// The slow path of `process_effects`, for steps with effects that a normal append does not have. Executes
    /// everything except log writes.
    fn process_other_effects(&mut self, cx: &mut Context<'_>) {
        cx.scratch.effects.send_now.reverse();
        while let Some(out) = cx.scratch.effects.send_now.pop() {
            cx.send(
                &self.replica,
                out.to,
                PeerBody::Raft(Message::Immediate(out.message)),
                Default::default(),
            );
        }
        self.send_when_durable(cx);
        let effects = &mut cx.scratch.effects;
        if take(&mut effects.needs_shard_heartbeat) {
            cx.liveness.request_heartbeat(self.id);
        }
        // Applying may run further protocol steps, which must not see these effects again.
        let committed = effects.committed.take();
        let reads = (!effects.reads.is_empty()).then(|| take(&mut effects.reads));
        if !effects.is_empty() {
            self.process_rare_effects(cx);
        }
        if let Some(high_water) = committed {
            self.on_committed(cx, high_water);
        }
        if let Some(mut reads) = reads {
            let mut retries = Vec::new();
            for (round, outcome) in reads.drain(..) {
                retries.extend(self.end_round(cx, round, outcome));
            }
            cx.scratch.effects.reads = reads;
            for read in retries {
                self.with_reader(cx, |reader, cx| reader.start_round(cx, read));
            }
        }
    }

    /// Executes the rare effects: reported problems, role changes and aborted leadership transfers.
    fn process_rare_effects(&mut self, cx: &mut Context<'_>) {
        let effects = &mut cx.scratch.effects;
        let (problems, aborted) = (take(&mut effects.anomalies), effects.transfer_aborted.take());
        let (deposed, role_changed) = (effects.deposed.take(), take(&mut effects.role_changed));
        for problem in problems {
            cx.outbox.report_problem(self.id, &problem);
        }
        if let Some(reason) = aborted {
            tracing::warn!(partition = %self.id, %reason, "leadership transfer aborted; this node remains the leader");
            self.transfers.fail(cx, transfer::client_reason(&reason), &reason.to_string());
        }
        if let Some(generation) = deposed {
            tracing::info!(partition = %self.id, %generation, waiting = self.applier.waiting_count(), "leadership lost");
            // This must happen before the new high-water mark is processed, because that may cover different entries at
            // the awaited indexes.
            self.applier.abandon_waiters(cx);
            self.replicator.discard_all_reads();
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

    /// Prepares for a new snapshot point, after which the log begins at `first`. `retains_entries` is set if the
    /// entries from `first` on stay in the log, and `has_snapshot` if a snapshot covers the entries before it.
    fn on_snapshot_point(&mut self, first: Index, retains_entries: bool, has_snapshot: bool) {
        self.replicator.discard_all_reads();
        if !retains_entries {
            tracing::info!(
                partition = %self.id, %first,
                "this replica is missing entries that its leader has removed: its log begins anew after them"
            );
        }
        if !retains_entries && !has_snapshot {
            self.applier.skip_to(first.prev());
            self.replica.environment_mut().missing_state = self.applier.needs_peer_snapshot(&self.replica);
        }
    }

    // --- reads ----------------------------------------------------------------------------------------------

    /// Runs `call` with a [`ReadHandler`], and executes the protocol's effects if the call began a read round.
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
            self.process_effects(cx, AppendSource::None);
        }
        result
    }

    /// Resumes the request that waited for a read round. Returns the read if it must start a new round.
    fn end_round(&mut self, cx: &mut Context<'_>, round: u64, outcome: ReadOutcome) -> Option<PendingRead> {
        match (self.reads.end_round(round)?, outcome) {
            (RoundWaiter::Read(read), _) => {
                return self.with_reader(cx, |reader, cx| reader.end_round(cx, read, outcome));
            }
            (RoundWaiter::Rejection(reply_to, error), ReadOutcome::At(_)) => cx.respond(reply_to, Err(error)),
            (RoundWaiter::Operation(reply_to, awaited), ReadOutcome::At(_)) => {
                let response = OperationRules::of(&mut self.replica).response_for(cx.clock, awaited);
                cx.respond(reply_to, response);
            }
            (request, ReadOutcome::NotLeader) => {
                let error = cx.not_leader(self.id, self.replica.leader());
                request.fail(cx, error);
            }
        }
        None
    }

    /// Drops the readers for which `is_gone` returns `true`. Returns whether other reads still wait.
    pub(crate) fn drop_readers(&mut self, is_gone: &impl Fn(&ReplyTo) -> bool) -> bool {
        self.reads.drop_readers(is_gone);
        self.reads.parked_count() > 0
    }

    // --- the WAL --------------------------------------------------------------------------------------------

    /// Handles the WAL's report that everything up to `ticket` is durable here.
    pub(crate) fn on_durable(&mut self, cx: &mut Context<'_>, ticket: Ticket) {
        self.writer.on_durable(ticket);
        let previous_snapshot_point = self.replica.log().snapshot_point().index;
        self.replica.on_durable(cx.clock, ticket, &mut cx.scratch.effects);
        // A snapshot point that repairs the log may remove entries that the state machine has not applied.
        if self.replica.log().snapshot_point().index > previous_snapshot_point {
            self.applier.skip_to(self.replica.log().snapshot_point().index);
            self.machine_driver().report_status();
        }
        let applied_on_commit = cx.scratch.effects.committed.is_some();
        self.process_effects(cx, AppendSource::None);
        while let Some(out) = self.writer.pop_sendable() {
            if self.replica.release(&out.message) {
                cx.send_asserting(&self.replica, out);
            }
        }
        if !applied_on_commit {
            self.apply(cx);
        }
    }

    /// Retries the log writes that waited for room in the WAL. Returns whether any still wait.
    pub(crate) fn retry_blocked_writes(&mut self, cx: &mut Context<'_>) -> bool {
        self.writer.retry_blocked(cx, self.id)
    }

    /// Handles a WAL read that failed because it found corruption, or because the WAL cannot serve it now.
    pub(crate) fn on_read_failed(&mut self, cx: &mut Context<'_>, error: &ReadError) {
        // Without a delay, entries that a peer needs but that are not readable yet would be requested in every
        // event-loop iteration.
        if matches!(error, ReadError::Busy | ReadError::NotInLog { .. }) {
            self.read_retry_at = Some(cx.clock.now.after(READ_RETRY_DELAY));
        }
        let ReadError::Corrupt { index, through, .. } = error else { return };
        let (first, last, location) = (*index, *through, error.to_string());
        match self.replica.log().generation_at(first) {
            Some(generation) => {
                self.on_corruption_found(cx, CorruptRange { first, last, generation }, &location)
            }
            None => self.repairer.record_location(&location),
        }
    }

    /// Marks a range of entries as corrupt. `location` describes where the corruption was found.
    pub(crate) fn on_corruption_found(&mut self, cx: &mut Context<'_>, range: CorruptRange, location: &str) {
        self.repairer.record_location(location);
        self.replica.record_applied(self.applier.applied_or_floor());
        self.repairer.mark_corrupt(RepairContext::of(&mut self.replica, cx), range);
        if self.is_corrupt() {
            cx.outbox.report_corrupt(self.id);
        }
        self.process_effects(cx, AppendSource::None);
    }

    /// See [`Repairer::start`].
    pub(crate) fn on_corruption_at_open(&mut self, clock: Clock, location: &str) {
        if self.is_corrupt() {
            self.repairer.start(&self.replica, clock.now, location);
        }
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.replica.log().is_corrupt()
    }

    /// The first entry that keeps this replica from leading, for the status.
    pub(crate) fn corruption_status(&self) -> Option<CorruptionStatus> {
        self.repairer.corruption_status(&self.replica)
    }

    // --- the state machine ----------------------------------------------------------------------------------

    #[inline]
    fn machine_driver(&mut self) -> MachineDriver<'_> {
        MachineDriver { replica: &mut self.replica, applier: &mut self.applier }
    }

    /// Applies committed entries as far as the shard's apply budget allows, and resumes the appends and reads that
    /// waited for them.
    #[inline]
    pub(crate) fn apply(&mut self, cx: &mut Context<'_>) {
        self.machine_driver().advance(cx);
        let applied = self.applier.processed_to();
        let limit = self.replica.applicable_after(applied);
        match self.applier.machine() {
            Some(_) => {
                let may_read = self.read_retry_at.is_none();
                self.machine_driver().apply_up_to(cx, limit, may_read);
            }
            None if self.is_corrupt() => self.skip_corrupt_entries(),
            None => self.applier.record_applicable(limit),
        }
        if self.applier.has_committed_waiters() {
            self.applier.acknowledge_unapplied(&self.replica, cx);
        }
        if self.reads.parked_count() > 0 {
            self.wake_readers(cx);
        }
    }

    /// Advances the applied index past corrupt entries. Without a state machine, nothing needs the bytes of a committed
    /// entry whose effect is known, so such an entry does not hold back the low-water mark.
    fn skip_corrupt_entries(&mut self) {
        let last_known =
            self.replica.log().first_unusable().map_or(self.replica.watermarks().high_water, Index::prev);
        let applied = self.applier.processed_to().max(last_known);
        self.applier.record_applicable(self.replica.applicable_after(applied));
    }

    fn wake_readers(&mut self, cx: &mut Context<'_>) {
        while self.with_reader(cx, |reader, cx| reader.wake(cx)) {}
    }

    /// Handles a completed disk read for the state machine. `range` is `None` if the read failed; it is then retried
    /// later.
    pub(crate) fn on_apply_read(&mut self, cx: &mut Context<'_>, range: Option<RecordRange>) {
        self.applier.set_reading(false);
        if let Some(range) = range {
            if self.applier.is_next_range(&range) {
                self.machine_driver().apply_range(cx, range);
            }
            self.apply(cx);
        }
    }

    /// The state of the consistent core. `None` if this is a replica of another partition, or if the state is being
    /// restored.
    pub(crate) fn core(&self) -> Option<&Core> {
        self.applier.core_machine().map(CoreMachine::core)
    }

    pub(crate) fn stall(&self) -> Option<&CoreStall> {
        self.applier.stall()
    }

    /// Whether the state machine is being opened or restored.
    pub(crate) fn is_restoring(&self) -> bool {
        self.applier.is_restoring() || self.is_missing_state()
    }

    /// Whether the state machine cannot apply entries until a peer sends a snapshot or an operator intervenes.
    pub(crate) fn is_machine_blocked(&self) -> bool {
        self.applier.blocked_reason(&self.replica).is_some()
    }

    /// Whether the state machine waits for a peer's snapshot, because neither the log nor this node's snapshot can restore it.
    ///
    /// The replica cannot rebuild the state in the meantime, so the commit of a new append must not depend on it (see
    /// `truncate_to_committed` in `peers`). It also does not stand for election.
    pub(crate) fn is_missing_state(&self) -> bool {
        self.replica.status().environment.missing_state
    }

    /// Records whether any node runs a state machine for this partition. If one does and this node does not, this
    /// replica is log-only.
    pub(crate) fn set_partition_has_machine(&mut self, has_state_machine: bool) {
        self.replica.environment_mut().is_log_only = has_state_machine && self.applier.machine().is_none();
    }

    // --- snapshots and retention ----------------------------------------------------------------------------

    pub(crate) fn retention_view(&self) -> RetentionView<'_> {
        let PartitionReplica { replica, applier, repairer, copies, .. } = self;
        RetentionView { replica, applier, repairer, copies }
    }

    pub(crate) fn snapshots(&mut self) -> Snapshotter<'_> {
        let PartitionReplica { replica, applier, retainer, repairer, copies, .. } = self;
        Snapshotter { replica, applier, retainer, repairer, copies }
    }

    /// Whether a snapshot is due, by bytes or by time.
    #[inline]
    pub(crate) fn is_snapshot_due(&self, now: Monotonic) -> bool {
        self.applier.machine().is_some() && self.retainer.is_snapshot_due(self.retention_view(), now)
    }

    /// See [`Snapshotter::install`]. Returns `false` if the snapshot is obsolete.
    pub(crate) fn install_snapshot(
        &mut self,
        cx: &mut Context<'_>,
        meta: &SnapshotMeta,
        from: NodeId,
    ) -> bool {
        match self.snapshots().install(cx.clock, meta, from, &mut cx.scratch.effects) {
            Installation::Obsolete => return false,
            Installation::StateOnly => self.apply(cx),
            Installation::MarkPending => self.process_effects(cx, AppendSource::None),
        }
        true
    }

    /// Proposes a later log start if the log is too old or too long, and releases entries that are no longer needed.
    pub(crate) fn enforce_retention(&mut self, cx: &mut Context<'_>) {
        let (id, now) = (self.id, cx.clock.now);
        // A full disk is no reason to wait, because advancing the log start frees space.
        let may_write = !self.writer.is_blocked() && (cx.wal.is_full() || cx.wal.room() > 0);
        let PartitionReplica { replica, applier, retainer, repairer, copies, .. } = self;
        let view = RetentionView { replica, applier, repairer, copies };
        retainer.observe_space(view.replica, now, cx.wal.is_short_of_space(), cx.wal.is_full());
        retainer.set_lag_limit(cx.wal.lag_bytes_max());
        retainer.prune_fetchers(view, now);
        if may_write
            && retainer.begin_check(view, now)
            && !CatalogProgress::of(&self.replica).lags_catalog(cx)
            && self.replica.handle(cx.clock, Input::ApplyRetention, &mut cx.scratch.effects)
        {
            let start = self.replica.log().newest_state().start();
            tracing::info!(partition = %id, %start, "proposing to advance the log start");
            self.process_effects(cx, AppendSource::None);
        }
        let PartitionReplica { replica, applier, retainer, repairer, copies, .. } = self;
        let view = RetentionView { replica, applier, repairer, copies };
        let first_being_read = || cx.reads.first_client_read_index(id);
        if let Some(first) = retainer.next_low_water(view, now, first_being_read) {
            self.handle(cx, Input::RaiseLowWater(first));
        }
    }

    /// See [`Retainer::first_needed`].
    pub(crate) fn first_needed(
        &self,
        clock: Clock,
        first_being_read: Option<Index>,
    ) -> (Index, RetentionBlocker) {
        self.retainer.first_needed(self.retention_view(), clock.now, first_being_read)
    }

    // --- memory ---------------------------------------------------------------------------------------------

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
    pub(crate) fn share(&mut self, shared: &mut SharedValues, retention: &mut Option<Arc<RetentionOptions>>) {
        self.replica.share(shared);
        self.retainer.share(retention);
    }
}
