//! One replica of a partition, hosted on its shard. It turns the decisions of the Raft protocol (its *effects*) into
//! WAL writes, peer messages and client responses.
//!
//! The shard owns the [`PartitionReplica`] and calls it from its event loop, without locks (R14). The replica routes
//! each event to one of its parts, and then executes the protocol's effects in `process_effects`. This file handles
//! timers and WAL completions, `requests` handles client requests, and `messages` handles the messages of peers.
//!
//! Only these three files see the shard's [`Context`]. A part owns its state, borrows the few `ports` (narrow
//! interfaces to the shard) that it needs, and returns what remains to be done. It never executes effects itself, so it
//! can be tested without a replica around it. A part imports only from the parts that are listed before it:
//!
//! | Part | Subject | Reaches |
//! |---|---|---|
//! | `apply` | the state machine, and the acknowledgement of committed entries | clients; reads the WAL |
//! | `repair` | intact copies of corrupt entries | peers; reads the WAL |
//! | `read` | reads, queries, and read rounds | clients; reads the WAL |
//! | `write` | proposals, log writes, and the messages that wait until a write is durable | clients, peers; writes the WAL |
//! | `members` | membership changes, leadership transfers, and recovery from a lost quorum | clients, peers |
//! | `retention` | snapshots, and the removal of old entries | nothing |
//! | `replication` | entries between a leader and its followers; shard heartbeats | peers; reads the WAL |
//!
//! The remaining files are:
//!
//! | File | Subject |
//! |---|---|
//! | `publisher` | the watermarks and the leadership that the application's handles see |
//! | `records`, `rejections` | encodings and errors that several parts share |
//! | `schedule` | the table of a shard's replicas and their ticks |
//! | `waits` | the waits that have no timeout, as the status reports them |
//!
//! R10, R14 and so on refer to `docs/internals/requirements.md`.
//!
//! - **Guarantees.** No message in `send_when_durable` is sent before its ticket is durable (R10). Every waiting
//!   request gets exactly one response (R20). Nothing above the commit index is read or applied (R18). Entries are
//!   applied in order and without gaps.
//! - **Out of scope.** The rules of the protocol (`tidelog-consensus`), and the location of records on disk
//!   (`tidelog-wal`).

mod apply;
mod context;
mod cycle_space;
mod members;
mod messages;
mod ports;
mod publisher;
mod read;
mod records;
mod rejections;
mod repair;
mod replication;
mod requests;
mod retention;
pub(crate) mod schedule;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod waits;
mod write;

pub(crate) use apply::{ApplyBudget, CapturedState, CoreMachine, Machine, snapshot_files};
pub(crate) use context::{Context, Messaging, Scratch, Storage};
pub(crate) use members::TRANSFERS_WAITING_MAX;
pub(crate) use ports::{ClusterView, Outbox, ReceivedSnapshotMessage, ReplicaMetrics};
pub(crate) use read::{PARKED_MAX, READS_WAITING_MAX};
pub(crate) use repair::send_repair_range;
pub(crate) use retention::{DiskRoom, SnapshotInput, SnapshotOffer, SnapshotStart};
pub(crate) use write::{BATCH_BYTES_TARGET, Blocked, CatalogProgress, deletion_bytes};

use crate::mailbox::archive::BucketAccess;
use crate::mailbox::reply_to::ReplyTo;
use crate::mailbox::watermarks::{Leadership, SharedWatermarks, Watermarks};
use crate::model::retention::{RetentionBlocker, RetentionOptions};
use crate::request::{Bounds, CorruptionStatus, RequestError, TransferReason, UnavailableReason};
use crate::services::{ReadPurpose, RemoteCommit};
use apply::{Applier, MachineDriver, MachineView, ReadState};
use members::{FitnessReports, StateCopies, Transfers, client_reason, has_skipped_entries};
use publisher::Publisher;
use read::{ReadHandler, ReadQueue, RoundEffects, committed_bounds};
use repair::Repairer;
use replication::Replicator;
use retention::{IDLE_CHECK_INTERVAL, Retainer, RetentionView, Snapshotter};
use schedule::ScheduleState;
use std::mem::take;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{
    CorruptRange, Input, Installation, LogOpKind, Observation, Replica, SharedValues, SnapshotMeta,
};
use tidelog_metadata::Core;
use tidelog_types::memory::LazyBox;
use tidelog_types::record;
use tidelog_types::{Clock, Index, Monotonic, NodeId, PartitionId, Position, Ticket};
use tidelog_wal::{ReadError, RecordRange};
use write::{AppendSource, WalWriter};

/// The delay before retrying a read that the WAL rejected. This happens because the WAL reads only one segment without
/// a summary at a time, and because an entry that is being moved cannot be read until its batch is written.
const READ_RETRY_DELAY: Duration = Duration::from_millis(2);

const _: () =
    assert!(size_of::<PartitionReplica>() <= 1280, "put components that few replicas use into a `LazyBox`");

/// The replica of one partition on this node: the Raft state, and the parts that execute its effects.
pub(crate) struct PartitionReplica {
    id: PartitionId,
    replica: Replica,
    writer: WalWriter,
    reads: ReadQueue,
    applier: Applier,
    repairer: LazyBox<Repairer>,
    replicator: Replicator,
    retainer: Retainer,
    copies: LazyBox<StateCopies>,
    transfers: Transfers,
    fitness: FitnessReports,
    publisher: Publisher,
    /// Set when the WAL rejected a read. No read starts before this time, because otherwise every event-loop iteration
    /// would retry immediately. The time is stored as a non-zero number, because an optional [`Monotonic`] would be
    /// twice as large.
    read_retry_at: Option<NonZeroU64>,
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
        let applied_index = replica.watermarks().low_water.prev();
        let mut partition = PartitionReplica {
            id,
            replica,
            writer: WalWriter::new(),
            replicator: Replicator::default(),
            applier: Applier::new(machine, applied_index),
            reads: ReadQueue::default(),
            repairer: LazyBox::default(),
            retainer: Retainer::new(retention.for_partition(id)),
            copies: LazyBox::default(),
            read_retry_at: None,
            publisher: Publisher::new(marks),
            transfers: Transfers::default(),
            fitness: FitnessReports::default(),
            schedule: ScheduleState::NEW,
        };
        partition.applier.start(&partition.replica, clock.now);
        partition.machine_driver().report_status();
        partition
    }

    /// Fails all waiting requests when the shard fails or closes. Uncommitted appends get an *unknown outcome* error,
    /// and reads get *unavailable*.
    pub(crate) fn fail_pending(&mut self, cx: &mut Context<'_>, reason: UnavailableReason, message: &str) {
        self.transfers.fail(&mut cx.network.clients(), TransferReason::Other, message);
        let error = RequestError::unavailable(reason, message);
        self.applier.abandon_waiters(&mut cx.apply_ports());
        self.reads.take_all().for_each(|request| request.fail(&mut cx.network.clients(), error.clone()));
    }

    /// Closes a replica that was removed from this node, and clears the leadership that the handles see. Returns its
    /// state machine.
    pub(crate) fn close(self) -> Option<Machine> {
        self.publisher.close();
        self.applier.into_machine()
    }

    /// Returns the state machine, for reuse when the shard reopens its WAL.
    pub(crate) fn into_machine(self) -> Option<Machine> {
        let mut machine = self.applier.into_machine()?;
        machine.on_wal_closed(&self.replica);
        Some(machine)
    }

    // --- state ----------------------------------------------------------------------------------------------

    pub(crate) fn id(&self) -> PartitionId {
        self.id
    }

    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// The number of requests that will get a response soon, unless something fails. Parked reads and a follower's read
    /// rounds are not counted, because they depend on future appends, the state machine or the leader.
    pub(crate) fn pending_requests(&self) -> usize {
        self.applier.waiting_count() + if self.replica.is_leader() { self.reads.round_count() } else { 0 }
    }

    /// Whether the replica can skip its poll at the end of the tick, despite the writes so far. A leader without peers
    /// has nothing to send or publish until its entries are durable, and it is polled when that happens.
    #[inline]
    pub(crate) fn awaits_only_local_disk(&self) -> bool {
        let replica = &self.replica;
        let watermarks = self.replica.watermarks();
        replica.is_leader()
            && replica.is_sole_member()
            && watermarks.durable < watermarks.last
            && self.reads.round_count() == 0
    }

    /// The numbers of messages that wait for a durable write, read rounds, parked reads, and requests that wait for a
    /// leadership transfer.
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

    #[inline]
    pub(crate) fn watermarks(&self) -> Watermarks {
        self.applier.watermarks(&self.replica)
    }

    /// The committed records that readers see here.
    pub(crate) fn bounds(&self) -> Bounds {
        committed_bounds(&self.replica)
    }

    /// An estimate of the stored bytes of the records at or after the committed log start.
    pub(crate) fn bytes(&self) -> u64 {
        self.replica.log().record_bytes_from(self.replica.state().start())
    }

    /// See [`Publisher::publish`].
    #[inline]
    pub(crate) fn publish(&mut self) -> Option<Leadership> {
        self.publisher.publish(&self.replica, self.applier.watermarks(&self.replica))
    }

    /// Releases the waiting reads that another node can serve, once the disk keeps this replica from following its
    /// leader.
    #[inline]
    pub(crate) fn check_held_back(&mut self, cx: &mut Context<'_>) {
        if self.publisher.update_held_back(&self.replica, cx.storage.disk) {
            self.with_reader(cx, |reader| reader.release_held_back());
        }
    }

    /// Whether this is a leader whose followers have committed all its entries, including some that its own disk has
    /// yet to write. Returns `None` if it is not the leader, or if its disk has written everything.
    pub(crate) fn has_committed_all_without_disk(&self) -> Option<bool> {
        let watermarks = self.replica.watermarks();
        (self.replica.is_leader() && watermarks.durable < watermarks.last)
            .then_some(watermarks.high_water == watermarks.last)
    }

    /// See [`Publisher::take_members_changed`].
    pub(crate) fn take_members_changed(&mut self) -> bool {
        self.publisher.take_members_changed(&self.replica)
    }

    // --- time and effects -----------------------------------------------------------------------------------

    pub(crate) fn set_disk_state(&mut self, disk: tidelog_consensus::DiskState) {
        self.replica.environment_mut().disk = disk;
    }

    /// Runs the replica's timers: those of the protocol, leadership transfers, reads, repair and retention.
    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        self.retainer.on_tick(cx.clock.now);
        self.read_retry_at = self.read_retry_at.filter(|at| at.get() > cx.clock.now.0);
        let environment = self.replica.environment_mut();
        (environment.disk, environment.has_cut_link) = (cx.storage.disk, cx.network.liveness.has_cut_link);
        self.heartbeats().refresh(cx.network.liveness, cx.clock);
        self.heartbeats().record_congestion(cx.network.liveness, &*cx.network.transport, cx.clock.now);
        self.machine_driver().report_status();
        self.assess_fitness(cx);
        self.replica.tick(cx.clock, &mut cx.scratch.effects);
        self.process_effects(cx, AppendSource::None);
        self.transfers.poll(&mut cx.network.clients(), &self.replica, cx.clock.now);
        self.transfer_if_state_machine_is_unfit(cx);
        self.transfer_if_bucket_is_lost(cx);
        if self.copies.needs_probe(&self.replica) {
            self.probe_state_copies(cx);
        }
        while self.with_reader(cx, |reader| reader.expire_next()) {}
        self.poll_repair(cx);
        if self.repairer.planner.is_snapshot_point_fetch_due(&self.replica, cx.clock.now) {
            self.repair_handler(cx).fetch_snapshot_point();
        }
        // Apply entries that were already committed and durable when the WAL was opened, and retry rejected WAL reads.
        self.apply(cx);
        self.enforce_retention(cx);
        self.poll_trim_check(cx);
    }

    /// Keeps the next tick from blaming the peers for a silence that this shard has caused: by
    /// a process pause that has only just ended, or by a `timer_delay` so long that a leader has missed its heartbeats.
    pub(crate) fn excuse_silence(
        &mut self,
        last_pause_end: Option<Monotonic>,
        timer_delay: Duration,
        now: Monotonic,
    ) {
        let timeout = self.replica.status().election_timeout;
        let is_late_leader = self.replica.is_leader() && timer_delay >= timeout / 2;
        let recent_pause_end = last_pause_end.filter(|end| now.since(*end) < timeout);
        if let Some(pause_end) = recent_pause_end.or(is_late_leader.then_some(now)) {
            self.replica.observe(pause_end, Observation::Paused);
        }
    }

    /// Updates the replica's fitness to lead, and reports it to the leader.
    pub(crate) fn assess_fitness(&mut self, cx: &mut Context<'_>) {
        self.replica.environment_mut().is_missing_bucket =
            cx.cluster.bucket_access != BucketAccess::Working && cx.cluster.uses_bucket(&self.replica);
        self.replica.environment_mut().machine_fitness = self.applier.assess(&self.replica, cx.clock.now);
        self.fitness.update(&self.replica, &mut cx.network.peers(), cx.clock.now);
    }

    /// See [`Transfers::last_cause`].
    pub(crate) fn last_transfer_cause(&self) -> Option<tidelog_consensus::TransferCause> {
        self.transfers.last_cause()
    }

    /// See [`Transfers::delays_shutdown_retry`].
    pub(crate) fn delays_shutdown_retry(&self, now: Monotonic) -> bool {
        self.transfers.delays_shutdown_retry(now)
    }

    /// The time of the partition's next tick, or `bound` if that is earlier. The protocol, repair, retention and
    /// waiting requests can each need a tick.
    #[inline]
    fn deadline_before(&self, bound: Monotonic) -> Monotonic {
        let mut earliest = self.replica.deadline_before(bound);
        let needs_retention = self.retainer.may_be_due_before(self.retention_view(), earliest);
        let mut consider = |deadline: Option<Monotonic>| {
            if let Some(at) = deadline {
                earliest = earliest.min(at)
            }
        };
        if self.replica.needed_snapshot_point().is_some() || self.is_corrupt() {
            consider(self.repairer.planner.deadline(&self.replica));
            consider(self.repairer.trim_check_deadline(&self.replica));
        }
        if needs_retention {
            consider(self.retainer.deadline(self.retention_view()));
        }
        consider(self.transfers.deadline());
        consider(self.fitness.deadline());
        consider(self.reads.deadline());
        consider(self.applier.deadline());
        consider(self.read_retry_at.map(|at| Monotonic(at.get())));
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
        self.heartbeats().report_role_change(cx.network.liveness);
        if !cx.scratch.effects.log_ops.is_empty() {
            self.submit_log_ops(cx, &source);
        }
        if cx.scratch.effects.has_rare_effects() {
            return self.process_other_effects(cx);
        }
        if !cx.scratch.effects.send_when_durable.is_empty() {
            self.writer.send_when_durable(
                &self.replica,
                &mut cx.network.peers(),
                &mut cx.scratch.effects.send_when_durable,
            );
        }
        if let Some(high_water) = cx.scratch.effects.committed {
            cx.scratch.effects.committed = None;
            self.on_committed(cx, high_water);
        }
    }

    fn submit_log_ops(&mut self, cx: &mut Context<'_>, source: &AppendSource<'_>) {
        // Popping from the reversed list yields the operations in order, and leaves `cx` free to be borrowed.
        cx.scratch.effects.log_ops.reverse();
        while let Some(op) = cx.scratch.effects.log_ops.pop() {
            match op.kind {
                LogOpKind::Truncate { .. } => self.replicator.discard_all_reads(),
                LogOpKind::SnapshotPoint { start, retains_suffix, has_snapshot, .. } => {
                    self.on_snapshot_point(start.index, retains_suffix, has_snapshot)
                }
                _ => {}
            }
            self.writer.write(&mut cx.partition_wal(self.id), op.ticket, &op.kind, source);
        }
    }

    fn on_committed(&mut self, cx: &mut Context<'_>, high_water: Index) {
        cx.storage.wal.record_high_water(self.id, high_water);
        self.publisher.raise_high_water(high_water);
        if let Some(since) = self.applier.proposed_at(high_water) {
            let latency = cx.clock.now.since(since);
            cx.outbox.metrics.commit_us.add_time(latency);
            if high_water > self.replica.watermarks().durable {
                let at = cx.clock.now;
                let oldest_write_age = at.since(cx.storage.wal.writing_since().unwrap_or(at));
                cx.outbox.report_remote_commit(RemoteCommit { at, latency, oldest_write_age });
            }
        }
        self.applier.on_committed(high_water);
        self.apply(cx);
    }

    /// The slow path of `process_effects`, for steps with effects that a normal append does not have. Executes
    /// everything except log writes.
    fn process_other_effects(&mut self, cx: &mut Context<'_>) {
        let effects = &mut cx.scratch.effects;
        let peers = &mut cx.network.peers();
        effects.send_now.drain(..).for_each(|outgoing| peers.send_immediate(&self.replica, outgoing));
        self.writer.send_when_durable(&self.replica, peers, &mut effects.send_when_durable);
        if take(&mut effects.needs_shard_heartbeat) {
            cx.network.liveness.request_heartbeat(self.id);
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
            let mut reads_to_retry = Vec::new();
            for (round, outcome) in reads.drain(..) {
                reads_to_retry.extend(self.with_reader(cx, |reader| reader.end_round(round, outcome)));
            }
            cx.scratch.effects.reads = reads;
            for read in reads_to_retry {
                self.with_reader(cx, |reader| reader.start_round(read));
            }
        }
    }

    /// Executes the rare effects: reported problems, role changes and leadership transfers.
    fn process_rare_effects(&mut self, cx: &mut Context<'_>) {
        let effects = &mut cx.scratch.effects;
        let problems = take(&mut effects.anomalies);
        let transfer_abort_reason = effects.transfer_aborted.take();
        let transfer_begun = effects.transfer_begun.take();
        let deposed = effects.deposed.take();
        let role_changed = take(&mut effects.role_changed);
        for problem in problems {
            cx.outbox.report_problem(self.id, &problem);
        }
        if let Some(reason) = transfer_abort_reason {
            tracing::warn!(partition = %self.id, %reason, "leadership transfer aborted; this node remains the leader");
            self.transfers.fail(&mut cx.network.clients(), client_reason(&reason), &reason.to_string());
        }
        if let Some(transfer) = transfer_begun {
            self.transfers.begin(&mut cx.network.clients(), &self.replica, transfer, cx.clock.now);
        }
        if let Some(generation) = deposed {
            tracing::info!(partition = %self.id, %generation, waiting = self.applier.waiting_count(), "leadership lost");
            // This must happen before the new high-water mark is processed, because that may cover different entries at
            // the awaited indexes.
            self.applier.abandon_waiters(&mut cx.apply_ports());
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
            self.machine_driver().advance(&mut cx.apply_ports());
            self.assess_fitness(cx);
            self.transfers.poll(&mut cx.network.clients(), &self.replica, cx.clock.now);
            // Only a WAL checkpoint records that a recovery has skipped corrupt entries, so request one now. If the
            // node crashes before the checkpoint, the operator must repeat the recovery.
            if has_skipped_entries(&self.replica) {
                cx.storage.wal.request_checkpoint();
                cx.outbox.accept_corruption(self.id);
            }
        }
    }

    /// Prepares for a new snapshot point, which replaces the entries up to `covered_index`. `retains_suffix` is set if
    /// the later entries stay in the log, and `has_snapshot` if a snapshot has the state at `covered_index`.
    fn on_snapshot_point(&mut self, covered_index: Index, retains_suffix: bool, has_snapshot: bool) {
        self.replicator.discard_all_reads();
        if !retains_suffix {
            tracing::info!(
                partition = %self.id, first = %covered_index.next(),
                "this replica is missing entries that its leader has removed: its log restarts after them"
            );
        }
        if !retains_suffix && !has_snapshot {
            self.machine_driver().on_entries_skipped(covered_index);
        }
    }

    // --- reads ----------------------------------------------------------------------------------------------

    /// Runs `call` with a [`ReadHandler`], and executes the protocol's effects if the call began a read round.
    #[inline]
    pub(crate) fn with_reader<T>(
        &mut self,
        cx: &mut Context<'_>,
        call: impl FnOnce(&mut ReadHandler<'_>) -> T,
    ) -> T {
        let collected = RoundEffects::collect(&mut cx.scratch.effects, |effects| {
            call(&mut ReadHandler {
                id: self.id,
                queue: &mut self.reads,
                replica: &mut self.replica,
                applier: &mut self.applier,
                repairer: &self.repairer,
                next_heartbeat: cx.network.liveness.next_number(),
                is_held_back: self.publisher.is_held_back(),
                log: cx.storage.reader(),
                clients: cx.network.clients(),
                outbox: cx.outbox,
                effects,
                clock: cx.clock,
                cluster: cx.cluster,
            })
        });
        collected.finish(|| self.process_effects(cx, AppendSource::None))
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
        // An entry is normally applied once it is both committed and durable here. `process_effects` applies entries if
        // the high-water mark has advanced. Otherwise the entries that have just become durable are applied below.
        let will_apply_on_commit = cx.scratch.effects.committed.is_some();
        self.process_effects(cx, AppendSource::None);
        self.writer.send_deferred(&self.replica, &mut cx.network.peers());
        if !will_apply_on_commit {
            self.apply(cx);
        }
    }

    /// Retries the log writes that waited for room in the WAL. Returns whether any still wait.
    pub(crate) fn retry_blocked_writes(&mut self, cx: &mut Context<'_>) -> bool {
        self.writer.retry_blocked(&mut cx.partition_wal(self.id))
    }

    /// Handles a WAL read that failed because it found corruption, or because the WAL cannot serve it now.
    pub(crate) fn on_read_failed(&mut self, cx: &mut Context<'_>, error: &ReadError) {
        // Without a delay, entries that a peer needs but that are not readable yet would be requested in every
        // event-loop iteration.
        if matches!(error, ReadError::Busy | ReadError::NotInLog { .. }) {
            self.read_retry_at = NonZeroU64::new(cx.clock.now.after(READ_RETRY_DELAY).0);
        }
        let ReadError::Corrupt { index, through, .. } = error else { return };
        let first = *index;
        let last = *through;
        let location = error.to_string();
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
        self.replica.durability_mut().record_applied(self.applier.applied_or_floor());
        self.repair_handler(cx).mark_corrupt(range);
        if self.is_corrupt() {
            cx.outbox.report_corrupt(self.id);
        }
        self.process_effects(cx, AppendSource::None);
    }

    /// See [`Repairer::start`].
    pub(crate) fn on_corruption_at_open(&mut self, location: &str) {
        if self.is_corrupt() {
            self.repairer.start(&self.replica, location);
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

    #[inline]
    pub(crate) fn machine(&self) -> MachineView<'_> {
        MachineView { replica: &self.replica, applier: &self.applier }
    }

    /// Applies committed entries as far as the shard's apply budget allows, and resumes the appends and reads that
    /// waited for them.
    #[inline]
    pub(crate) fn apply(&mut self, cx: &mut Context<'_>) {
        let has_parked_reads = self.reads.parked_count() > 0;
        let reads = ReadState { may_read_disk: self.read_retry_at.is_none(), has_parked_reads };
        self.machine_driver().apply_committed(&mut cx.apply_ports(), reads);
        if has_parked_reads {
            while self.with_reader(cx, |reader| reader.wake()) {}
        }
    }

    /// Applies the entries that are collecting for a larger batch, if a read has begun to wait meanwhile.
    #[inline]
    pub(crate) fn apply_for_parked_reads(&mut self, cx: &mut Context<'_>) {
        if self.applier.deadline().is_some() && self.reads.parked_count() > 0 {
            self.apply(cx);
        }
    }

    /// Handles a completed disk read for the state machine. `range` is `None` if the read failed; it is then retried
    /// later.
    pub(crate) fn on_apply_read(&mut self, cx: &mut Context<'_>, range: Option<RecordRange>) {
        let has_succeeded = range.is_some();
        self.machine_driver().on_read(&mut cx.apply_ports(), range);
        if has_succeeded {
            self.apply(cx);
        }
    }

    /// The state of the consistent core. `None` if this is a replica of another partition, or if the state is being
    /// restored.
    pub(crate) fn core(&self) -> Option<&Core> {
        self.applier.core_machine().map(CoreMachine::core)
    }

    /// Records whether any node runs a state machine for this partition. If one does and this node does not, this
    /// replica is log-only.
    pub(crate) fn set_partition_has_state_machine(&mut self, has_state_machine: bool) {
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

    /// Whether a snapshot is due.
    #[inline]
    pub(crate) fn is_snapshot_due(&self, now: Monotonic) -> bool {
        self.applier.machine().is_some()
            && self.retainer.snapshot_due_at(self.retention_view()).is_some_and(|at| at <= now)
    }

    /// See [`Retainer::snapshot_facts`].
    pub(crate) fn snapshot_facts(&self) -> Option<retention::SnapshotFacts> {
        self.retainer.snapshot_facts(self.retention_view())
    }

    /// See [`Retainer::set_disk_room`].
    pub(crate) fn set_disk_room(&mut self, room: DiskRoom) {
        self.retainer.set_disk_room(room);
    }

    /// Records that the file which the snapshot mark names is corrupt or missing. Until the file is replaced or a later
    /// snapshot is marked, it is offered to no peer and releases no entry, and the replica is not a usable copy.
    pub(crate) fn on_snapshot_corrupt(&mut self) {
        if let Some(machine) = self.applier.machine_mut() {
            machine.on_snapshot_corrupt(self.replica.log().snapshot().index);
        }
    }

    /// Records that a new file of the snapshot up to `covered` is verified and durable.
    pub(crate) fn on_snapshot_written(&mut self, covered: Position) {
        if covered == self.replica.log().snapshot()
            && let Some(machine) = self.applier.machine_mut()
        {
            machine.on_snapshot_written(covered.index);
        }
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

    /// Proposes a later log start if the retention requires one, and releases entries that are no longer needed.
    pub(crate) fn enforce_retention(&mut self, cx: &mut Context<'_>) {
        let id = self.id;
        let now = cx.clock.now;
        let may_write = self.may_write_log_start(cx);
        let PartitionReplica { replica, applier, retainer, repairer, copies, .. } = self;
        let view = RetentionView { replica, applier, repairer, copies };
        retainer.observe_wal(view, cx.storage.wal, now);
        if may_write
            && retainer.begin_check(view, now)
            && !CatalogProgress::of(&self.replica).lags_catalog(cx.cluster.catalog, cx.storage.wal.is_full())
        {
            self.advance_log_start(cx);
        }
        let PartitionReplica { replica, applier, retainer, repairer, copies, .. } = self;
        let view = RetentionView { replica, applier, repairer, copies };
        let first_being_read = || cx.storage.reads.first_client_read_index(id);
        if let Some(first) = retainer.next_low_water(view, now, first_being_read) {
            self.handle(cx, Input::RaiseLowWater(first));
        }
    }

    /// Proposes the log start that the log's retention requires, if this replica leads.
    fn advance_log_start(&mut self, cx: &mut Context<'_>) {
        let last_in_snapshot = self.retention_view().snapshot_index();
        let last_snapshotted = self.copies.last_snapshotted(self.machine(), last_in_snapshot, cx.clock.now);
        if self.replica.apply_retention(cx.clock, last_snapshotted, &mut cx.scratch.effects).is_some() {
            let start = self.replica.log().newest_state().start();
            tracing::info!(partition = %self.id, %start, "proposing to advance the log start");
            self.process_effects(cx, AppendSource::None);
        } else if self.replica.next_log_start(cx.clock, last_in_snapshot).is_some() {
            // Only the other copies are in doubt. The next check has their responses.
            self.probe_state_copies(cx);
        } else {
            self.retainer.postpone_check_if(|| self.replica.retains_all_for(cx.clock, IDLE_CHECK_INTERVAL));
        }
    }

    /// Whether the WAL accepts a log start now. A full disk is no reason to wait, because a log start frees space.
    fn may_write_log_start(&self, cx: &Context<'_>) -> bool {
        !self.writer.is_blocked() && (cx.storage.wal.is_full() || cx.storage.wal.room() > 0)
    }

    /// Starts to read the entry after this leader's corrupt entries, if a trim may have removed all their records.
    fn poll_trim_check(&mut self, cx: &mut Context<'_>) {
        let now = cx.clock.now;
        if self.repairer.trim_check_deadline(&self.replica).is_some_and(|at| at <= now)
            && let Some(index) = self.repairer.begin_trim_check(&self.replica, now)
        {
            let last = self.replica.watermarks().high_water;
            let bytes_max = 1; // only the first entry
            cx.storage.reader().read(ReadPurpose::TrimCheck { partition: self.id }, (index, last), bytes_max);
        }
    }

    /// Proposes to release the entries before `range`, if all their records are trimmed.
    pub(crate) fn on_trim_check_read(&mut self, cx: &mut Context<'_>, range: &RecordRange) {
        let Some(Ok((header, ..))) = record::records_in_buffers(&range.buffers).next() else { return };
        if self.may_write_log_start(cx)
            && self
                .replica
                .release_trimmed_before(cx.clock, &header.meta(), &mut cx.scratch.effects)
                .is_some()
        {
            tracing::info!(partition = %self.id, first = %header.index, "proposing to remove corrupt entries whose records are trimmed");
            self.process_effects(cx, AppendSource::None);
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
