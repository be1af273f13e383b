//! The replicas of a shard, and the work that is pending for them.
//!
//! Each input is delivered to the replica that it concerns and *touches* that replica, and at the end of the tick each
//! touched replica is polled once. Inputs that do not fit into the batch that the WAL is currently filling wait here,
//! in order. They are said to wait for *room* in the WAL, which is unrelated to free disk space.
//!
//! | Part | Content |
//! |---|---|
//! | [`ReplicaSet`] | the running replicas, their timers, and which of them are touched |
//! | [`PeerInbox`] | the messages and shard heartbeats from peers that wait for a replica |
//! | [`WriteQueue`] | the writes that wait for a replica |
//! | [`AbsentReplicas`] | the removed and dormant replicas, and the origins of the partitions |
//!
//! The shard uses these parts directly. [`Replicas`] has the steps that involve several of them: the exchange with the
//! WAL, the poll at the end of a tick, and adding and removing replicas.
//!
//! A replica is identified by its node and by `added_at`, the position of the configuration entry that added it,
//! because a node may leave a partition and join it again.

pub(super) mod absent_replicas;
mod corruption_delay;
mod deletion_probe;
mod early_messages;
pub(super) mod members;
mod peer_backlog;
mod peer_inbox;
mod replica_set;
mod retained_logs;
mod timer_budget;
pub(super) mod write_queue;

use super::catalog::Presence;
use super::recovery::origins::{Origins, PartitionOrigin};
use crate::mailbox::archive::ArchiveResult;
use crate::mailbox::events::{Event, EventHub};
use crate::mailbox::watermarks::Leadership;
use crate::model::options::Options;
use crate::replica::{BATCH_BYTES_TARGET, Blocked, Context, Machine, Outbox, PartitionReplica};
use crate::request::{RequestError, UnavailableReason};
use crate::services::ReadPurpose;
use crate::snapshot::Snapshots;
use absent_replicas::AbsentReplicas;
use corruption_delay::CorruptionDelay;
use deletion_probe::DeletionProbe;
use peer_inbox::PeerInbox;
use replica_set::ReplicaSet;
use std::collections::BTreeSet;
use std::time::Duration;
use tidelog_consensus::{CorruptRange, RestoredState};
use tidelog_metadata::Core;
use tidelog_types::{Incarnation, Monotonic, PartitionId, Position, Ticket};
use tidelog_wal::{ReadError, ReadId, RecordRange, Wal, WalError, WalEvent};
use write_queue::WriteQueue;

/// The replicas of a shard with their pending work.
#[derive(Default)]
pub(super) struct Replicas {
    pub(super) running: ReplicaSet,
    pub(super) peer_inbox: PeerInbox,
    pub(super) writes: WriteQueue,
    pub(super) absent: AbsentReplicas,
    pub(super) deletion_probe: DeletionProbe,
    corruption_delay: CorruptionDelay,
    /// Replicas that are due to take a snapshot.
    snapshots_due: BTreeSet<PartitionId>,
    /// Replicas that must fetch a snapshot from a peer to catch up.
    snapshots_missing: BTreeSet<PartitionId>,
}

/// A change to a replica, detected when the replica is polled at the end of a tick.
pub(super) enum ReplicaChange<'a> {
    Leadership(Leadership),
    Members,
    /// The state of the consistent core may have changed.
    Core(&'a Core),
}

impl Replicas {
    pub(super) fn new(directory: Incarnation, options: &Options, origins: Origins) -> Replicas {
        Replicas {
            running: ReplicaSet::new(options.campaigns_max, options.replication.heartbeat),
            peer_inbox: PeerInbox::new(options.limits.peer_bytes),
            absent: AbsentReplicas::new(directory, origins),
            ..Replicas::default()
        }
    }

    /// Whether peer messages or writes are waiting for room in the WAL.
    pub(super) fn waits_for_room(&self) -> bool {
        !self.writes.is_disk_full()
            && (self.peer_inbox.has_backlog() || self.writes.blocked() == Some(Blocked::NoRoom))
    }

    /// Whether no request and no peer message is waiting.
    pub(super) fn is_idle(&self) -> bool {
        self.writes.is_empty()
            && !self.peer_inbox.has_backlog()
            && self.running.iter().all(|(_, local_replica)| local_replica.pending_requests() == 0)
    }

    /// Whether [`Self::deliver`] has any messages or writes to deliver.
    #[inline]
    pub(super) fn has_deliveries(&self) -> bool {
        self.peer_inbox.has_messages() || self.peer_inbox.has_backlog() || !self.writes.is_empty()
    }

    /// Delivers the messages from peers, and then the requests that were waiting.
    pub(super) fn deliver(&mut self, cx: &mut Context<'_>) {
        self.peer_inbox.deliver(&mut self.running, &self.absent, cx);
        self.writes.resume_writes(&mut self.running, cx);
    }

    /// The time at which the next timer is due, or `now` if the blocked write queue can make progress.
    #[inline]
    pub(super) fn deadline(&self, wal: &Wal, now: Monotonic) -> Option<Monotonic> {
        // The batch that had reached its target size has been submitted.
        let has_room =
            self.writes.blocked() == Some(Blocked::TargetReached) && wal.growing_bytes() < BATCH_BYTES_TARGET;
        if has_room { Some(now) } else { self.running.deadline() }
    }

    /// The earliest deadline of a request that is held for a new partition. Returns `now` if early messages were
    /// released, or if `snapshots` has not been informed of a replica's need for a snapshot yet.
    pub(super) fn housekeeping_deadline(&self, snapshots: &Snapshots, now: Monotonic) -> Option<Monotonic> {
        // A snapshot that is already requested has its own schedule, so touching its replica does not make it due
        // earlier.
        let has_new_snapshot_request = self.has_snapshot_requests()
            && (self.snapshots_due.iter().any(|id| !snapshots.is_scheduled(*id))
                || self.snapshots_missing.iter().any(|id| !snapshots.is_fetching(*id)));
        if has_new_snapshot_request || self.peer_inbox.has_messages() {
            Some(now)
        } else {
            self.writes.deadline()
        }
    }

    /// Fails all requests that are waiting for the WAL.
    pub(super) fn abandon(&mut self, cx: &mut Context<'_>, reason: UnavailableReason, detail: &str) {
        for read in cx.storage.reads.abandon() {
            cx.network.clients().respond_to_readers(read, Err(RequestError::unavailable(reason, detail)));
        }
        for reply_to in self.writes.abandon() {
            cx.respond(reply_to, Err(RequestError::unavailable(reason, detail)));
        }
        self.running
            .all_without_touch()
            .iter_mut()
            .for_each(|local_replica| local_replica.fail_pending(cx, reason, detail));
    }

    // --- the WAL -----------------------------------------------------------------------------------------

    /// Passes the events of the WAL to the replicas that they concern. Returns the failure of the WAL, if it reports
    /// one.
    pub(super) fn handle_wal_events(
        &mut self,
        cx: &mut Context<'_>,
        events: &mut Vec<WalEvent>,
        hub: &EventHub,
    ) -> Option<WalError> {
        let mut failure = None;
        events.reverse();
        while let Some(event) = events.pop() {
            self.running.prefetch(|| match events.last() {
                Some(WalEvent::Durable { partition, .. }) => Some(*partition),
                _ => None,
            });
            match event {
                WalEvent::Durable { partition, ticket } => {
                    if let Some(local_replica) = self.running.touch(partition) {
                        local_replica.on_durable(cx, ticket);
                    }
                }
                WalEvent::Read { read, result } => self.on_read_completed(cx, read, result),
                // From here on, the WAL reports nothing as durable. It is closed and reopened once it has been given
                // the remaining completions of this tick.
                WalEvent::Failed { error } => failure = Some(error),
                WalEvent::Full => {
                    tracing::warn!(
                        "no disk space for another segment: appends are rejected until space is freed"
                    );
                    hub.publish(Event::DiskFull);
                    self.writes.on_disk_full(cx);
                }
                WalEvent::Corrupt { partition, first, last, generation, error } => {
                    self.absent.on_log_corrupt(partition);
                    if let Some(local_replica) = self.running.touch(partition) {
                        local_replica.on_corruption_found(
                            cx,
                            CorruptRange { first, last, generation },
                            &error.to_string(),
                        );
                    }
                }
                WalEvent::SpaceAvailable => {
                    tracing::info!("disk space for segments is available again");
                    self.writes.on_space_available();
                    *cx.storage.full_disk_budget = Default::default();
                    hub.publish(Event::DiskHasSpace);
                }
            }
        }
        failure
    }

    /// Continues the client's read for which the archive has returned a result.
    pub(super) fn on_archive_result(&mut self, cx: &mut Context<'_>, id: u64, result: ArchiveResult) {
        let Some(waiting) = cx.storage.reads.archived.finish(id) else { return };
        match self.running.get_without_touch(waiting.partition) {
            Some(mut local_replica) => {
                local_replica.with_reader(cx, |reader| reader.on_archive_result(waiting, result))
            }
            None => cx.network.clients().respond_to_readers(waiting.read, Err(replica_gone_error())),
        }
    }

    fn on_read_completed(
        &mut self,
        cx: &mut Context<'_>,
        read: ReadId,
        result: Result<RecordRange, ReadError>,
    ) {
        let purpose = cx.storage.reads.finish(read);
        if let Err(error) = &result {
            let local_replica = purpose.as_ref().and_then(|purpose| self.running.touch(purpose.partition()));
            let is_news = match error {
                // Retention or a truncation may remove entries while they are being read, which is not a fault.
                ReadError::Busy | ReadError::NotInLog { .. } => false,
                ReadError::Corrupt { index, .. } => local_replica
                    .as_ref()
                    .is_none_or(|local| local.replica().log().corrupt_from(*index) != Some(*index)),
                _ => true,
            };
            if is_news {
                tracing::warn!(%error, "a read from the WAL failed");
            }
            if let Some(local_replica) = local_replica {
                local_replica.on_read_failed(cx, error);
            }
        }
        match purpose {
            Some(ReadPurpose::Client { partition, request: pending_read }) => {
                match self.running.get_without_touch(partition) {
                    Some(mut local_replica) => {
                        local_replica.with_reader(cx, |reader| reader.on_disk_read(pending_read, result))
                    }
                    None => {
                        cx.network.clients().respond_to_readers(pending_read, Err(replica_gone_error()));
                    }
                }
            }
            Some(ReadPurpose::Peer { partition, peer }) => {
                let bytes = result.as_ref().map_or(0, |range| range.read_bytes);
                cx.storage.reads.charge(cx.storage.load, cx.clock.now, peer, bytes);
                if let Some(local_replica) = self.running.touch(partition) {
                    local_replica.on_peer_read(peer, result.ok());
                }
            }
            Some(ReadPurpose::Repair { partition, peer }) => {
                if let (Ok(range), Some(local_replica)) = (result, self.running.get(partition)) {
                    crate::replica::send_repair_range(
                        &mut cx.network.peers(),
                        local_replica.replica(),
                        peer,
                        range,
                    );
                }
            }
            Some(ReadPurpose::Apply { partition }) => {
                if let Some(local_replica) = self.running.touch(partition) {
                    local_replica.on_apply_read(cx, result.ok());
                }
            }
            Some(ReadPurpose::TrimCheck { partition }) => {
                if let (Ok(range), Some(local_replica)) = (result, self.running.touch(partition)) {
                    local_replica.on_trim_check_read(cx, &range);
                }
            }
            None => {}
        }
    }

    /// Retries the replicas' log writes that were waiting for room in the WAL. A replica whose writes still do not fit
    /// is reported as blocked again.
    pub(super) fn write_blocked(&mut self, cx: &mut Context<'_>) {
        for id in cx.outbox.take_blocked() {
            let Some(mut local_replica) = self.running.get_without_touch(id) else { continue };
            if local_replica.retry_blocked_writes(cx) {
                cx.outbox.report_blocked(id);
            } else {
                local_replica.touch();
            }
        }
    }

    /// Submits the WAL's current batch. With `may_wait`, the batch may be delayed for writers that have just received a
    /// response and are likely to append again.
    #[inline]
    pub(super) fn write_batch(&mut self, cx: &mut Context<'_>, may_wait: bool) {
        let ready_bytes = (cx.storage.wal.is_ready() && may_wait).then(|| cx.storage.wal.growing_bytes());
        if cx.network.batch_delay.should_delay(
            cx.clock.now,
            ready_bytes,
            cx.storage.wal.last_write_duration(),
        ) {
            // The batch is submitted in a later tick.
        } else if self.may_checkpoint(cx.outbox, cx.storage.wal, cx.clock.now) {
            cx.storage.wal.flush_with_checkpoint(cx.storage.io, &mut |id, out| self.save(id, out));
        } else {
            cx.storage.wal.flush(cx.storage.io);
            // Blocked writes go to the front of the next batch, because under load new entries would otherwise use up
            // all the room again.
            self.write_blocked(cx);
        }
    }

    /// Whether a checkpoint may begin. No replica may have a blocked write, and corruption found during recovery
    /// delays the checkpoint for a while. A lost partition origin counts as corruption. If the disk is short of space,
    /// the checkpoint does not wait for repairs, because repairs need the space that checkpoints free.
    #[inline]
    pub(super) fn may_checkpoint(&mut self, outbox: &Outbox, wal: &Wal, now: Monotonic) -> bool {
        let awaits_repair = self
            .corruption_delay
            .should_delay(now, outbox.has_corruption_from_open() || self.absent.has_dormant());
        (!awaits_repair || wal.is_short_of_space()) && !outbox.has_blocked()
    }

    /// Appends a partition's state for a checkpoint.
    pub(super) fn save(&self, id: PartitionId, out: &mut Vec<u8>) {
        PartitionOrigin::save(self.absent.origin(id), out);
        match self.running.get(id) {
            Some(local_replica) => local_replica.replica().save(out),
            None => self.absent.save_replica(id, out),
        }
    }

    // --- the work of a tick ------------------------------------------------------------------------------

    /// Serves client reads in order of arrival, up to the byte limit of one tick.
    pub(super) fn serve_reads(&mut self, cx: &mut Context<'_>) {
        while let Some((id, read)) = cx.storage.reads.dequeue() {
            // The reader has given up.
            if !read.is_awaited() {
                continue;
            }
            let Some(mut local_replica) = self.running.get_without_touch(id) else {
                cx.network.clients().respond_to_readers(read, Err(replica_gone_error()));
                continue;
            };
            #[allow(clippy::result_large_err)] // the error hands the read back to the caller
            let served_now = local_replica.with_reader(cx, |reader| reader.serve_now(read));
            if local_replica.parked_reads() > 0 {
                local_replica.touch(); // its deadline may have changed
            }
            match served_now {
                Ok(bytes) => cx.storage.reads.record_served(bytes),
                // The queue resumes when one of the disk reads in flight completes.
                Err(read) => return cx.storage.reads.requeue_front(id, read),
            }
        }
    }

    /// Whether a replica has requested to take or to fetch a snapshot since the last [`Self::run_snapshots`].
    pub(super) fn has_snapshot_requests(&self) -> bool {
        !self.snapshots_due.is_empty() || !self.snapshots_missing.is_empty()
    }

    /// Hands the replicas' snapshot requests to `snapshots`, and advances its jobs.
    pub(super) fn run_snapshots(&mut self, cx: &mut Context<'_>, snapshots: &mut Snapshots) {
        for id in std::mem::take(&mut self.snapshots_due) {
            if !snapshots.is_scheduled(id) {
                snapshots.schedule(id);
            }
        }
        std::mem::take(&mut self.snapshots_missing).into_iter().for_each(|id| snapshots.schedule_fetch(id));
        let mut changed_partitions = Vec::new();
        snapshots.run(cx, self.running.all_without_touch(), &mut |id| changed_partitions.push(id));
        changed_partitions.into_iter().for_each(|id| _ = self.running.touch(id));
    }

    /// Polls each touched replica, which sends its entries, publishes its watermarks and schedules its next timer, and
    /// notes which replicas must take or fetch a snapshot. Returns whether an idle period has ended, after which idle
    /// queues release their memory. `leader_first` is the setting `replication.leader_first`.
    #[inline]
    pub(super) fn poll_touched(
        &mut self,
        cx: &mut Context<'_>,
        leader_first: bool,
        mut on_change: impl FnMut(PartitionId, ReplicaChange<'_>),
    ) -> bool {
        let now = cx.clock.now;
        cx.storage.reads.sweep(cx.storage.load, now, |id| _ = self.running.touch(id));
        self.running.touch_newly_readable(cx.storage.wal);
        let mut leadership_changed = false;
        self.running.poll_touched(|local_replica| {
            let id = local_replica.id();
            local_replica.poll_repair(cx);
            local_replica.apply_for_parked_reads(cx);
            let unsent_after = local_replica.replicate(cx, leader_first);
            local_replica.check_held_back(cx);
            if let Some(leadership) = local_replica.publish() {
                leadership_changed = true;
                on_change(id, ReplicaChange::Leadership(leadership));
            }
            if local_replica.take_members_changed() {
                on_change(id, ReplicaChange::Members);
            }
            if id == PartitionId::CORE
                && let Some(core) = local_replica.core()
            {
                on_change(id, ReplicaChange::Core(core));
            }
            local_replica.heartbeats().quiesce_if_leader_alive(cx.network.liveness, now);
            if cx.outbox.has_corruption() && !local_replica.is_corrupt() {
                cx.outbox.report_repaired(id);
            }
            if local_replica.is_snapshot_due(now) {
                self.snapshots_due.insert(id);
            }
            if local_replica.retention_view().required_snapshot_index().is_some()
                && !self.writes.is_disk_full()
            {
                self.snapshots_missing.insert(id);
            }
            unsent_after
        });
        let idle_period_ended = self.running.shrink_idle(cx.storage.wal, now);
        if idle_period_ended {
            self.peer_inbox.shrink();
        }
        if leadership_changed {
            self.writes.bypass_blocked_queue(&mut self.running, cx);
        }
        assert!(
            cx.scratch.is_drained(),
            "the shared scratch buffers still hold output that a replica has not handled"
        );
        idle_period_ended
    }

    // --- adding and removing replicas: see `members` -----------------------------------------------------

    /// Adds a replica that starts while the WAL is open.
    pub(super) fn insert(&mut self, id: PartitionId, partition: PartitionReplica) {
        self.absent.forget_former(id);
        self.running.insert(id, partition);
    }

    /// Records in the WAL that the entry at `added_at` has added a replica on this node, and drops any earlier replica.
    /// Returns the state from which the new replica starts, or `None` if the WAL has no room, in which case the leader
    /// will resend its message.
    pub(super) fn create_replica(
        &mut self,
        cx: &mut Context<'_>,
        id: PartitionId,
        added_at: Position,
    ) -> Option<RestoredState> {
        let hard_state = cx.storage.wal.hard_state(id);
        let ticket = cx.storage.wal.append_joined(id, added_at).ok()?;
        self.absent.on_log_replaced(id);
        tracing::info!(partition = %id, added_at = %added_at.index, "added a replica of the partition on this node");
        tidelog_types::Branch::ReplicaAdded.mark();
        self.drop_replica(cx, id).into_iter().for_each(Machine::remove);
        Some(RestoredState::joining(added_at, ticket, hard_state))
    }

    /// Stops a replica that was removed from its partition. Its log is retained for `removed_age`.
    pub(super) fn remove_replica(&mut self, cx: &mut Context<'_>, id: PartitionId, removed_age: Duration) {
        let Some(partition) = self.running.get(id) else { return };
        let added_at = partition.replica().member().added_at;
        if cx.storage.wal.append_removed(id, added_at).is_err() {
            return cx.outbox.report_removed(id); // retried when there is room
        }
        // This state is only saved and never runs, so it needs no real ticket.
        let mut restored = RestoredState::joining(added_at, Ticket(0), cx.storage.wal.hard_state(id));
        restored.copy_configuration(partition.replica());
        restored.remove();
        self.absent.insert_former(id, &restored, Some(cx.clock.now.after(removed_age)));
        self.drop_replica(cx, id).into_iter().for_each(Machine::remove);
    }

    /// Forgets a deleted partition. Returns whether the shard had any state for it, and the partition's state machine.
    pub(super) fn forget(&mut self, cx: &mut Context<'_>, id: PartitionId) -> (bool, Option<Machine>) {
        let had_state = self.running.get(id).is_some() || self.absent.presence(id) != Presence::Absent;
        let machine = self.drop_replica(cx, id);
        self.absent.forget(id);
        (had_state, machine)
    }

    /// Drops a replica, if there is one, and fails the requests that are waiting for it. Returns its state machine.
    fn drop_replica(&mut self, cx: &mut Context<'_>, id: PartitionId) -> Option<Machine> {
        let mut partition = self.running.remove(id)?;
        let reason = "this node no longer has a replica of the partition";
        partition.fail_pending(cx, UnavailableReason::Other, reason);
        for reply_to in self.writes.abandon_replica(id) {
            cx.respond(reply_to, Err(RequestError::unavailable(UnavailableReason::Other, reason)));
        }
        partition.heartbeats().end_role(cx.network.liveness);
        cx.outbox.forget(id);
        partition.close()
    }
}

fn replica_gone_error() -> RequestError {
    RequestError::unavailable(UnavailableReason::Other, "this node no longer has a replica of the partition")
}
