//! Schedules the snapshots of a shard: the pending ones, the one in progress, and its share of the disk's time.
//!
//! The shard writes one snapshot at a time, with one disk operation at a time and a pause after it
//! ([`SnapshotThrottle`]), so that snapshots do not slow down the appends of all partitions. If a state machine is slow
//! to produce the next chunk, its snapshot is set aside until the chunk is ready, so that others can proceed. A failed
//! snapshot is retried after a delay, and its requesters get the reason for the failure.
//!
//! *The mark* is short for the snapshot mark, and `covered` is always the position of the last entry that a snapshot
//! covers.

use super::export::Exports;
use super::failures::SnapshotFailures;
use super::fetch::{FetchProgress, SnapshotReceiver};
use super::format::SnapshotHeader;
use super::io_tags::IoTags;
use super::job::{JobStep, SnapshotJob};
use super::remove::SnapshotRemover;
use super::serve::{ChunkRequest, SnapshotSender};
use super::stream::PeerStreams;
use super::throttle::{SnapshotThrottle, io_bytes_max};
use super::window::{AHEAD_BYTES_MAX, SendConditions};
use crate::mailbox::inbox;
use crate::mailbox::reply_to::ReplyTo;
use crate::model::data_dir::DataDir;
use crate::model::transport::SnapshotMessage;
use crate::replica::schedule::Partitions;
use crate::replica::{Context, PartitionReplica, ReceivedSnapshotMessage, SnapshotOffer, SnapshotStart};
use crate::request::{AdminReply, BusyReason, InvalidReason, Reply, RequestError, UnavailableReason};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;
use tidelog_io::Completion;
use tidelog_types::{Monotonic, PartitionId};

/// The maximum number of requests that wait for a snapshot of one partition.
const REQUESTERS_MAX: usize = 64;
/// The retry delay for a snapshot that cannot start right now.
const START_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a snapshot waits for its state machine before it is parked.
const PARK_AFTER: Duration = Duration::from_secs(1);
/// The maximum number of parked snapshots.
const PARKED_MAX: usize = 32;
/// The number of pending partitions among which the most urgent snapshot is chosen.
const CANDIDATES_MAX: usize = 64;

/// Drives all snapshot work of a shard: taking, sending, receiving, exporting and removing snapshots.
pub(crate) struct Snapshots {
    data_dir: DataDir,
    /// The partitions that are waiting to take a snapshot, each with the requests to respond to.
    pending: BTreeMap<PartitionId, Vec<ReplyTo>>,
    /// The earliest time of the next attempt, for partitions whose snapshot failed or could not start.
    not_before: BTreeMap<PartitionId, Monotonic>,
    /// The last of the pending partitions that the previous choice has considered.
    last_candidate: PartitionId,
    failures: SnapshotFailures,
    /// The snapshot that is being written.
    job: Option<SnapshotJob>,
    /// The time at which the job will be parked, if it is waiting for an apply thread.
    park_at: Option<Monotonic>,
    parked: Vec<SnapshotJob>,
    /// The I/O tag and start time of the operation in flight.
    in_flight: Option<(u64, Monotonic)>,
    /// The duration of the last read or write of snapshot data, stored until the pause after it is computed.
    last_io_duration: Option<Duration>,
    throttle: SnapshotThrottle,
    tags: IoTags,
    /// The time of the job's next step. `None` while it waits for an apply thread.
    resume_at: Option<Monotonic>,
    streams: PeerStreams,
    pub(crate) exports: Exports,
    sender: SnapshotSender,
    receiver: SnapshotReceiver,
    remover: SnapshotRemover,
}

impl Snapshots {
    pub(crate) fn new(data_dir: DataDir) -> Snapshots {
        Snapshots {
            sender: SnapshotSender::new(data_dir.clone()),
            receiver: SnapshotReceiver::new(data_dir.clone()),
            remover: SnapshotRemover::new(data_dir.clone()),
            data_dir,
            pending: BTreeMap::new(),
            not_before: BTreeMap::new(),
            last_candidate: PartitionId(0),
            failures: SnapshotFailures::default(),
            job: None,
            park_at: None,
            parked: Vec::new(),
            in_flight: None,
            last_io_duration: None,
            throttle: SnapshotThrottle::default(),
            tags: IoTags::default(),
            resume_at: None,
            streams: PeerStreams::default(),
            exports: Exports::default(),
        }
    }

    /// Schedules a snapshot of a partition.
    pub(crate) fn schedule(&mut self, partition: PartitionId) {
        self.pending.entry(partition).or_default();
    }

    /// Removes the snapshots of a partition that no longer has a replica on this shard, once its running jobs have
    /// ended.
    pub(crate) fn forget(&mut self, partition: PartitionId) {
        self.not_before.remove(&partition);
        self.failures.clear(partition);
        self.remover.schedule(partition);
    }

    /// Schedules fetching a peer's snapshot, which this partition needs to catch up.
    pub(crate) fn schedule_fetch(&mut self, partition: PartitionId) {
        self.receiver.schedule(partition);
    }

    /// Whether a fetch of a peer's snapshot is pending or in progress for this partition.
    pub(crate) fn is_fetching(&self, partition: PartitionId) -> bool {
        self.receiver.is_scheduled(partition)
    }

    /// The number of snapshot chunks that peers are waiting for.
    pub(crate) fn chunk_request_count(&self) -> usize {
        self.sender.request_count()
    }

    /// The progress of a snapshot that is being received.
    pub(crate) fn fetch_progress(&self, partition: PartitionId) -> Option<FetchProgress> {
        self.receiver.progress(partition)
    }

    /// Whether a snapshot of this partition is pending or in progress.
    pub(crate) fn is_scheduled(&self, partition: PartitionId) -> bool {
        self.pending.contains_key(&partition) || self.is_taking(partition)
    }

    /// Whether a snapshot of this partition is in progress.
    pub(crate) fn is_taking(&self, partition: PartitionId) -> bool {
        self.job.iter().chain(&self.parked).any(|job| job.partition == partition)
    }

    /// The bytes that the snapshots in progress have written so far.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.job.iter().chain(&self.parked).map(|job| job.written_bytes).sum()
    }

    /// Describes a snapshot that keeps failing, or a peer's snapshot that makes no progress.
    pub(crate) fn problem(&self, now: Monotonic) -> Option<String> {
        self.failures.problem(now).or_else(|| self.streams.problem(now)).or_else(|| self.receiver.problem())
    }

    /// Handles an admin request for a snapshot. The snapshot covers the entries that have been applied when it starts.
    pub(crate) fn handle_request(&mut self, cx: &mut Context<'_>, partition: PartitionId, reply_to: ReplyTo) {
        let requesters = self.pending.entry(partition).or_default();
        if requesters.len() >= REQUESTERS_MAX {
            return cx.respond(
                reply_to,
                Err(RequestError::Busy { retry_after: inbox::RETRY_AFTER, reason: BusyReason::Load }),
            );
        }
        requesters.push(reply_to);
        self.not_before.remove(&partition);
    }

    /// Handles a completed snapshot operation.
    pub(crate) fn complete(&mut self, completion: Completion, now: Monotonic) {
        let tag = completion.tag.value;
        let result = completion.result;
        // Each component returns the result as `Err` if the operation is not its own, so that the next one can try.
        let Err(result) = self.sender.complete(tag, result) else { return };
        let Err(result) = self.receiver.complete(tag, result, now) else { return };
        let Err(result) = self.remover.complete(tag, result) else { return };
        let Some((_, started_at)) = self.in_flight.take_if(|(in_flight_tag, _)| *in_flight_tag == tag) else {
            return;
        };
        if let Some(job) = &mut self.job {
            self.last_io_duration = job.is_bulk().then(|| now.since(started_at));
            job.on_completion(result);
        }
    }

    /// Whether any snapshot has to be taken, sent, received or removed. If not, [`Self::run`] has nothing to do until a
    /// peer's message arrives.
    pub(crate) fn has_work(&self) -> bool {
        let has_local_work =
            !self.pending.is_empty() || self.job.is_some() || self.last_io_duration.is_some();
        has_local_work
            || !self.parked.is_empty()
            || self.sender.has_work()
            || self.streams.has_work()
            || self.exports.has_work()
            || self.receiver.has_work()
            || self.remover.has_work()
    }

    /// The time of the next step that is not triggered by an I/O completion.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        if !self.has_work() {
            return None;
        }
        let local_deadline = match &self.job {
            _ if self.in_flight.is_some() => None,
            Some(job) if job.is_mark_submitted => None,
            Some(_) => self.resume_at.or(self.park_at),
            None => {
                let earliest_start = |id| self.not_before.get(id).copied().unwrap_or(Monotonic(0));
                self.pending.keys().filter(|id| !self.is_taking(**id)).map(earliest_start).min()
            }
        };
        let removal_deadline =
            self.remover.deadline(|id| self.is_taking(id) || self.receiver.is_receiving(id));
        Monotonic::earliest([
            local_deadline,
            self.sender.deadline(),
            self.streams.deadline(),
            self.exports.deadline(),
            self.receiver.deadline(),
            removal_deadline,
        ])
    }

    /// Handles the snapshot messages that peers have sent since the last tick.
    fn handle_incoming(&mut self, cx: &mut Context<'_>, partitions: &mut Partitions) {
        for ReceivedSnapshotMessage { partition: id, from, message, bytes } in
            cx.outbox.take_snapshot_messages()
        {
            let Some(partition) = partitions.get_mut(id) else { continue };
            let SnapshotMessage::Fetch { covered, offset, min_index, .. } = message else {
                self.receiver.handle_incoming(cx, id, from, message, bytes);
                continue;
            };
            let request = ChunkRequest { partition: id, to: from, covered, offset };
            let conditions = SendConditions {
                ahead_bytes_max: AHEAD_BYTES_MAX,
                is_queued: cx
                    .network
                    .transport
                    .congestion(from.node, id)
                    .is_some_and(|channel| channel.is_queued),
            };
            let response = match partition.snapshots().offer(cx.clock.now, from.node, min_index) {
                SnapshotOffer::File(file_covered) => {
                    // If the peer has part of another snapshot, it must start from the beginning.
                    let offset = if file_covered == covered { offset } else { 0 };
                    let request = ChunkRequest { covered: file_covered, offset, ..request };
                    self.sender.handle_request(cx.clock.now, request, conditions);
                    None
                }
                SnapshotOffer::Stream => {
                    self.streams.handle_request(cx, partition, request, min_index, conditions)
                }
                // A new snapshot may cover enough for the peer, which then need not make the other peers take one too.
                SnapshotOffer::Unavailable if partition.machine().applied().is_some() => {
                    self.schedule(id);
                    let will_succeed = partition.snapshots().could_cover(cx.clock.now, min_index)
                        && !self.failures.is_failing(id);
                    Some(if will_succeed { SnapshotMessage::Producing } else { SnapshotMessage::Unavailable })
                }
                SnapshotOffer::Unavailable => Some(SnapshotMessage::Unavailable),
            };
            if let Some(response) = response {
                cx.network.peers().send_snapshot(partition.replica(), from, response, Vec::new());
            }
        }
    }

    /// Advances all snapshot work. Calls `on_changed` for each partition whose state changed.
    pub(crate) fn run(
        &mut self,
        cx: &mut Context<'_>,
        partitions: &mut Partitions,
        on_changed: &mut impl FnMut(PartitionId),
    ) {
        self.handle_incoming(cx, partitions);
        self.sender.run(cx, partitions, &mut self.tags);
        self.streams.run(cx, partitions);
        self.exports.run(cx);
        self.receiver.run(cx, partitions, &mut self.tags, on_changed);
        let is_busy = |id| {
            self.job.iter().chain(&self.parked).any(|job| job.partition == id)
                || self.receiver.is_receiving(id)
        };
        self.remover.run(cx.storage.io, &mut self.tags, |id| partitions.get(id).is_some(), is_busy);
        let now = cx.clock.now;
        if let Some(io_duration) = self.last_io_duration.take() {
            self.resume_at = Some(now.after(self.throttle.pause(cx.storage.load, io_duration)));
        }
        while self.in_flight.is_none() {
            let Some(job) = &mut self.job else {
                let can_resume =
                    |job: &mut SnapshotJob| !job.is_waiting() || partitions.get(job.partition).is_none();
                (self.job, self.park_at) = (self.parked.extract_if(.., can_resume).next(), None);
                if self.job.is_none() && !self.start_next(cx, partitions) {
                    return;
                }
                continue;
            };
            let Some(partition) = partitions.get_mut(job.partition) else {
                // The replica has been removed from this shard, so close the file and fail the waiting requests.
                let requesters = std::mem::take(&mut job.requesters);
                let close_op = job.file.close();
                self.job = None;
                self.in_flight = close_op.map(|op| (self.tags.submit(cx.storage.io, op), now));
                for requester in requesters {
                    let reason = "this node no longer has a replica of the partition";
                    cx.respond(requester, Err(RequestError::unavailable(UnavailableReason::Other, reason)));
                }
                continue;
            };
            if job.is_bulk() && self.resume_at.is_some_and(|at| now < at) {
                return;
            }
            self.resume_at = Some(now);
            match job.next_step(&cx.storage.io.buffers(), io_bytes_max(cx.storage.load, now)) {
                JobStep::AwaitChunk => {
                    self.resume_at = None;
                    // Keep waiting, unless the job has waited for `PARK_AFTER` and there is room to park it.
                    if self.park_at.take_if(|at| now >= *at).is_none() || self.parked.len() >= PARKED_MAX {
                        self.park_at.get_or_insert(now.after(PARK_AFTER));
                        return;
                    }
                    self.parked.extend(self.job.take());
                }
                JobStep::Op(op) => {
                    self.park_at = None;
                    self.in_flight = Some((self.tags.submit(cx.storage.io, op), now));
                }
                // The new file has replaced the one that the current mark names.
                JobStep::WriteMark
                    if !job.is_mark_submitted && partition.replica().log().snapshot() == job.covered =>
                {
                    job.on_mark_durable();
                    partition.on_snapshot_written(job.covered);
                    on_changed(job.partition);
                }
                JobStep::WriteMark if !job.is_mark_submitted => {
                    if partition.retention_view().may_write_snapshot_mark(job.covered) {
                        partition.handle(cx, tidelog_consensus::Input::SnapshotTaken(job.covered));
                        job.is_mark_submitted = true;
                        on_changed(job.partition);
                        return;
                    }
                    job.abort("the log has advanced past the snapshot".into());
                }
                JobStep::WriteMark if partition.replica().log().snapshot() >= job.covered => {
                    job.is_mark_submitted = false;
                    job.on_mark_durable();
                    partition.enforce_retention(cx);
                    on_changed(job.partition);
                }
                JobStep::WriteMark => return, // the mark is not durable yet
                JobStep::Finished(outcome) => {
                    if let Some(job) = self.job.take() {
                        self.finish(cx, partition, job, outcome);
                        on_changed(partition.id());
                    }
                }
            }
        }
    }

    /// Starts the next snapshot. Returns `false` if none is due.
    fn start_next(&mut self, cx: &mut Context<'_>, partitions: &mut Partitions) -> bool {
        let now = cx.clock.now;
        let may_start =
            |id: PartitionId| self.not_before.get(&id).is_none_or(|at| *at <= now) && !self.is_taking(id);
        // A snapshot without new entries either takes no time, or replaces a corrupt file.
        let urgency = |id: &PartitionId| {
            let facts = partitions.get(*id).and_then(PartitionReplica::snapshot_facts);
            (facts.is_none(), facts.map(|facts| facts.urgency()))
        };
        // With thousands of pending partitions, each choice considers the next few, so that its work is bounded.
        let later = self.pending.range((Bound::Excluded(self.last_candidate), Bound::Unbounded));
        let in_turn = later.chain(self.pending.range(..=self.last_candidate)).map(|(id, _)| *id);
        let candidates = Vec::from_iter(in_turn.filter(|id| may_start(*id)).take(CANDIDATES_MAX));
        let Some(id) = candidates.iter().copied().max_by_key(urgency) else { return false };
        self.last_candidate = candidates.last().copied().unwrap_or(id);
        self.not_before.remove(&id);
        let requesters = self.pending.remove(&id).unwrap_or_default();
        let start = partitions
            .get_mut(id)
            .map_or(SnapshotStart::NoStateMachine, |partition| partition.snapshots().begin(now));
        match start {
            SnapshotStart::Started(input) => {
                tracing::info!(partition = %id, covered = ?input.covered, "snapshot started");
                let header =
                    SnapshotHeader { partition: id, covered: input.covered, cluster: cx.cluster.tag };
                let is_replacement =
                    partitions.get(id).is_some_and(|local| local.replica().log().snapshot() == input.covered);
                let salt = is_replacement.then(|| cx.storage.io.random());
                self.job = Some(SnapshotJob::new(&self.data_dir, header, salt, input, requesters, now));
                self.resume_at = Some(now);
            }
            SnapshotStart::Unchanged(covered) => {
                self.failures.clear(id);
                for requester in requesters {
                    cx.respond(requester, Ok(Reply::Admin(AdminReply::Snapshot { covered, bytes: 0 })));
                }
            }
            SnapshotStart::RetryLater => {
                self.pending.insert(id, requesters);
                self.not_before.insert(id, now.after(START_RETRY_DELAY));
            }
            SnapshotStart::NoStateMachine => {
                let reason = format!(
                    "partition {id} has no state machine on this node, so there is nothing to snapshot. Its log's \
                     retention settings determine which records are kept"
                );
                for requester in requesters {
                    cx.respond(
                        requester,
                        Err(RequestError::invalid(InvalidReason::NoStateMachine, reason.clone())),
                    );
                }
            }
            SnapshotStart::Failed(reason) => self.on_failure(cx, id, requesters, &reason),
        }
        true
    }

    fn finish(
        &mut self,
        cx: &mut Context<'_>,
        replica: &mut PartitionReplica,
        job: SnapshotJob,
        outcome: Result<super::format::SnapshotTotals, String>,
    ) {
        let SnapshotJob { partition, covered, requesters, started_at, .. } = job;
        match outcome {
            Ok(totals) => {
                let bytes = totals.meta_bytes + totals.state_bytes;
                let ms = u64::try_from(cx.clock.now.since(started_at).as_millis()).unwrap_or(u64::MAX);
                tracing::info!(%partition, ?covered, bytes, ms, "snapshot taken");
                tidelog_types::Branch::SnapshotTaken.mark();
                replica.snapshots().on_taken(bytes);
                self.failures.clear(partition);
                cx.outbox.metrics.snapshots += 1;
                cx.outbox.metrics.snapshot_bytes += bytes;
                for requester in requesters {
                    cx.respond(requester, Ok(Reply::Admin(AdminReply::Snapshot { covered, bytes })));
                }
            }
            Err(reason) => self.on_failure(cx, partition, requesters, &reason),
        }
    }

    fn on_failure(
        &mut self,
        cx: &mut Context<'_>,
        partition: PartitionId,
        requesters: Vec<ReplyTo>,
        reason: &str,
    ) {
        tracing::warn!(%partition, %reason, "snapshot failed; it will be retried later");
        tidelog_types::Branch::SnapshotFailed.mark();
        cx.outbox.metrics.failed_snapshots += 1;
        self.not_before.insert(partition, self.failures.record(partition, reason, cx.clock.now));
        for requester in requesters {
            let reason = format!("cannot take a snapshot of partition {partition}: {reason}");
            cx.respond(requester, Err(RequestError::unavailable(UnavailableReason::NoSnapshot, reason)));
        }
        self.schedule(partition);
    }

    /// Removes and returns all waiting requests, because the WAL is closing.
    pub(crate) fn abandon(&mut self) -> Vec<ReplyTo> {
        let mut requesters: Vec<ReplyTo> =
            std::mem::take(&mut self.pending).into_values().flatten().collect();
        requesters.extend(
            self.job.iter_mut().chain(&mut self.parked).flat_map(|job| std::mem::take(&mut job.requesters)),
        );
        requesters.extend(self.exports.abandon());
        requesters
    }

    /// Handles a completion that arrived while the WAL was closed.
    pub(crate) fn drain_completion(&mut self, completion: Completion) {
        self.complete(completion, Monotonic(0));
    }

    /// Whether no operation is in flight, which must be the case before the WAL is reopened.
    pub(crate) fn is_drained(&self) -> bool {
        self.in_flight.is_none() && self.sender.is_idle() && self.receiver.is_idle() && self.remover.is_idle()
    }
}
