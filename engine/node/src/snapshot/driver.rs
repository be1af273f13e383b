//! The snapshots of a shard: those that are wanted, the one in progress, and its share of the disk.
//!
//! There is one snapshot at a time, with one disk operation at a time and a pause after it ([`SnapshotPace`]), so that it does
//! not slow down the appends of all partitions. A snapshot whose state machine is slow to give a piece is parked, and lets
//! the others pass. A failed snapshot is tried again after a while, and its requester is told the reason.

use super::export::Exports;
use super::format::SnapshotHeader;
use super::give::{SnapshotSender, WantedPiece};
use super::io_tags::IoTags;
use super::job::{JobStep, SnapshotJob};
use super::pace::{SnapshotPace, piece_bytes};
use super::remove::SnapshotRemover;
use super::stream::PeerStreams;
use super::take::{FetchProgress, SnapshotReceiver};
use crate::mailbox::inbox;
use crate::mailbox::origin::Origin;
use crate::model::data_dir::DataDir;
use crate::model::transport::SnapshotMessage;
use crate::replica::schedule::Partitions;
use crate::replica::{Context, ReceivedSnapshotMessage, SnapshotOffer, SnapshotStart};
use crate::request::{AdminReply, BusyReason, InvalidReason, Reply, RequestError, UnavailableReason};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;
use tidelog_io::Completion;
use tidelog_types::{Monotonic, PartitionId};

/// The maximum number of requests that wait for a snapshot of one partition.
const ASKERS_MAX: usize = 64;
/// The retry delay after a failed snapshot.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// The retry delay for a snapshot that cannot begin right now.
const LATER: Duration = Duration::from_millis(50);
/// The time for which a snapshot waits for its state machine before it is parked, and the most that are parked.
const PARK_AFTER: Duration = Duration::from_secs(1);
const PARKED_MAX: usize = 32;

pub(crate) struct Snapshots {
    data_dir: DataDir,
    wanted: BTreeMap<PartitionId, Vec<Origin>>,
    not_before: BTreeMap<PartitionId, Monotonic>,
    /// The partition that had the last turn. The search for the next one begins after it.
    last: PartitionId,
    job: Option<SnapshotJob>,
    /// The time at which the job is parked, if it waits for an apply thread.
    park_at: Option<Monotonic>,
    parked: Vec<SnapshotJob>,
    /// The token and start time of the operation in flight.
    in_flight: Option<(u64, Monotonic)>,
    /// The duration of the last piece, kept until its pause is computed.
    took: Option<Duration>,
    pace: SnapshotPace,
    tags: IoTags,
    /// The time of the job's next step. `None` while it waits for an apply thread.
    resume: Option<Monotonic>,
    streams: PeerStreams,
    pub(crate) exports: Exports,
    giving: SnapshotSender,
    taking: SnapshotReceiver,
    removing: SnapshotRemover,
}

impl Snapshots {
    pub(crate) fn new(data_dir: DataDir) -> Snapshots {
        Snapshots {
            giving: SnapshotSender::new(data_dir.clone()),
            taking: SnapshotReceiver::new(data_dir.clone()),
            removing: SnapshotRemover::new(data_dir.clone()),
            data_dir,
            wanted: BTreeMap::new(),
            not_before: BTreeMap::new(),
            last: PartitionId::CORE,
            job: None,
            park_at: None,
            parked: Vec::new(),
            in_flight: None,
            took: None,
            pace: SnapshotPace::default(),
            tags: IoTags::default(),
            resume: None,
            streams: PeerStreams::default(),
            exports: Exports::default(),
        }
    }

    /// Records that a snapshot is due.
    pub(crate) fn want(&mut self, partition: PartitionId) {
        self.wanted.entry(partition).or_default();
    }

    /// Removes the snapshots of a partition that has no replica here any more. Its jobs end by themselves first.
    pub(crate) fn forget(&mut self, partition: PartitionId) {
        self.not_before.remove(&partition);
        self.removing.want(partition);
    }

    /// Records that this partition needs a peer's snapshot to catch up.
    pub(crate) fn lacks(&mut self, partition: PartitionId) {
        self.taking.want(partition);
    }

    /// Whether a peer's snapshot is wanted for this partition, or is being received.
    pub(crate) fn is_fetching(&self, partition: PartitionId) -> bool {
        self.taking.has(partition)
    }

    /// The number of snapshot pieces that peers wait for.
    pub(crate) fn asked_pieces(&self) -> usize {
        self.giving.waiting()
    }

    /// The progress of a snapshot that is being received.
    pub(crate) fn fetched(&self, partition: PartitionId) -> Option<FetchProgress> {
        self.taking.progress(partition)
    }

    /// Whether a snapshot of this partition is in progress or wanted.
    pub(crate) fn has(&self, partition: PartitionId) -> bool {
        self.wanted.contains_key(&partition) || self.is_taking(partition)
    }

    /// Whether a snapshot of this partition is in progress.
    pub(crate) fn is_taking(&self, partition: PartitionId) -> bool {
        self.job.iter().chain(&self.parked).any(|job| job.partition == partition)
    }

    /// Handles a request for a snapshot, which covers what is applied when it begins.
    pub(crate) fn ask(&mut self, cx: &mut Context<'_>, partition: PartitionId, origin: Origin) {
        let askers = self.wanted.entry(partition).or_default();
        if askers.len() >= ASKERS_MAX {
            return cx.respond(
                origin,
                Err(RequestError::Busy { retry_after: inbox::RETRY_AFTER, reason: BusyReason::Load }),
            );
        }
        askers.push(origin);
        self.not_before.remove(&partition);
    }

    /// Handles a completed snapshot operation.
    pub(crate) fn complete(&mut self, completion: Completion, now: Monotonic) {
        let (tag, result) = (completion.tag.value, completion.result);
        let Err(result) = self.giving.complete(tag, result) else { return };
        let Err(result) = self.taking.complete(tag, result, now) else { return };
        let Err(result) = self.removing.complete(tag, result) else { return };
        let Some((_, began)) = self.in_flight.take_if(|(own, _)| *own == tag) else { return };
        if let Some(job) = &mut self.job {
            self.took = job.is_bulk().then(|| now.since(began));
            job.done(result);
        }
    }

    /// Whether any snapshot is to be taken, sent, received or removed. Otherwise only a peer's message gives
    /// [`Self::run`] something to do.
    pub(crate) fn has_work(&self) -> bool {
        let takes = !self.wanted.is_empty() || self.job.is_some() || self.took.is_some();
        takes
            || !self.parked.is_empty()
            || self.giving.has_work()
            || self.streams.has_work()
            || self.exports.has_work()
            || self.taking.has_work()
            || self.removing.has_work()
    }

    /// The time of the next step that needs no completion.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        if !self.has_work() {
            return None;
        }
        let own = match &self.job {
            _ if self.in_flight.is_some() => None,
            Some(job) if job.ordered => None,
            Some(_) => self.resume.or(self.park_at),
            None => {
                let at = |p| self.not_before.get(p).copied().unwrap_or(Monotonic(0));
                self.wanted.keys().filter(|id| !self.is_taking(**id)).map(at).min()
            }
        };
        let removing = self.removing.deadline(|id| self.is_taking(id) || self.taking.is_taking(id));
        Monotonic::earliest([
            own,
            self.giving.deadline(),
            self.streams.deadline(),
            self.exports.deadline(),
            self.taking.deadline(),
            removing,
        ])
    }

    /// Handles the peers' snapshot messages since the last turn.
    fn handle_incoming(&mut self, cx: &mut Context<'_>, partitions: &mut Partitions) {
        for ReceivedSnapshotMessage { partition: id, from, message, bytes } in
            cx.outbox.take_snapshot_messages()
        {
            let Some(partition) = partitions.get_mut(id) else { continue };
            let SnapshotMessage::Fetch { covered, at, above, .. } = message else {
                self.taking.handle_incoming(cx, id, from, message, bytes);
                continue;
            };
            let wanted = WantedPiece { partition: id, to: from, covered, at };
            match partition.snapshots().offer(cx.clock.now, from.node, above) {
                SnapshotOffer::File(own) => {
                    let at = if own == covered { at } else { 0 };
                    self.giving.ask(cx.clock.now, WantedPiece { covered: own, at, ..wanted });
                    continue;
                }
                SnapshotOffer::Stream if self.streams.ask(cx, partition, wanted, above) => continue,
                // A new snapshot may be usable.
                SnapshotOffer::Nothing if partition.applied().is_some() => self.want(id),
                SnapshotOffer::Stream | SnapshotOffer::Nothing => {}
            }
            cx.send_snapshot(partition.replica(), from, SnapshotMessage::Lacking, Vec::new());
        }
    }

    /// Takes the next steps. Calls `touched` for each partition whose state changed.
    pub(crate) fn run(
        &mut self,
        cx: &mut Context<'_>,
        partitions: &mut Partitions,
        touched: &mut impl FnMut(PartitionId),
    ) {
        self.handle_incoming(cx, partitions);
        self.giving.run(cx, partitions, &mut self.tags);
        self.streams.run(cx, partitions);
        self.exports.run(cx);
        self.taking.run(cx, partitions, &mut self.tags, touched);
        let is_busy = |id| {
            self.job.iter().chain(&self.parked).any(|job| job.partition == id) || self.taking.is_taking(id)
        };
        self.removing.run(cx.io, &mut self.tags, |id| partitions.get(id).is_some(), is_busy);
        let now = cx.clock.now;
        if let Some(took) = self.took.take() {
            self.resume = Some(now.after(self.pace.pause(cx.load, took)));
        }
        while self.in_flight.is_none() {
            let Some(job) = &mut self.job else {
                let goes_on = |job: &mut SnapshotJob| !job.waits() || partitions.get(job.partition).is_none();
                (self.job, self.park_at) = (self.parked.extract_if(.., goes_on).next(), None);
                if self.job.is_none() && !self.begin(cx, partitions) {
                    return;
                }
                continue;
            };
            let Some(partition) = partitions.get_mut(job.partition) else {
                // The replica has left its partition.
                let (askers, close) = (std::mem::take(&mut job.askers), job.file.close());
                self.job = None;
                self.in_flight = close.map(|op| (self.tags.submit(cx.io, op), now));
                for asker in askers {
                    let why = "the partition has no replica on this node any more";
                    cx.respond(asker, Err(RequestError::unavailable(UnavailableReason::Other, why)));
                }
                continue;
            };
            if job.is_bulk() && self.resume.is_some_and(|at| now < at) {
                return;
            }
            self.resume = Some(now);
            match job.wants(&cx.io.buffers(), piece_bytes(cx.load, now)) {
                JobStep::Piece => {
                    self.resume = None;
                    if self.park_at.take_if(|at| now >= *at).is_none() || self.parked.len() >= PARKED_MAX {
                        self.park_at.get_or_insert(now.after(PARK_AFTER));
                        return;
                    }
                    self.parked.extend(self.job.take());
                }
                JobStep::Op(op) => {
                    self.park_at = None;
                    self.in_flight = Some((self.tags.submit(cx.io, op), now));
                }
                JobStep::Mark if !job.ordered => {
                    if partition.view().may_mark(job.covered) {
                        partition.handle(cx, tidelog_consensus::Input::SnapshotTaken(job.covered));
                        job.ordered = true;
                        touched(job.partition);
                        return;
                    }
                    job.give_up("the log has moved on past it".into());
                }
                JobStep::Mark if partition.replica().log().snapshot() >= job.covered => {
                    job.ordered = false;
                    job.marked();
                    partition.shorten(cx);
                    touched(job.partition);
                }
                JobStep::Mark => return,
                JobStep::Nothing(outcome) => {
                    if let Some(job) = self.job.take() {
                        self.end(cx, job, outcome);
                    }
                }
            }
        }
    }

    /// Begins the next snapshot. Returns `false` if none is due.
    fn begin(&mut self, cx: &mut Context<'_>, partitions: &mut Partitions) -> bool {
        let now = cx.clock.now;
        let due = |p: &PartitionId| self.not_before.get(p).is_none_or(|at| *at <= now) && !self.is_taking(*p);
        let later = self.wanted.range((Bound::Excluded(self.last), Bound::Unbounded));
        let Some(id) = later.chain(self.wanted.range(..=self.last)).map(|(id, _)| *id).find(due) else {
            return false;
        };
        self.last = id;
        self.not_before.remove(&id);
        let askers = self.wanted.remove(&id).unwrap_or_default();
        let beginning = partitions.get_mut(id).map_or(SnapshotStart::Never, |p| p.snapshots().begin(now));
        match beginning {
            SnapshotStart::From(begun) => {
                tracing::info!(partition = %id, covered = ?begun.covered, "snapshot begins");
                let header = SnapshotHeader { partition: id, covered: begun.covered, cluster: cx.cluster };
                self.job = Some(SnapshotJob::new(&self.data_dir, header, begun, askers, now));
                self.resume = Some(now);
            }
            SnapshotStart::Same(covered) => {
                for asker in askers {
                    cx.respond(asker, Ok(Reply::Admin(AdminReply::Snapshot { covered, bytes: 0 })));
                }
            }
            SnapshotStart::Later => {
                self.wanted.insert(id, askers);
                self.not_before.insert(id, now.after(LATER));
            }
            SnapshotStart::Never => {
                let why = format!(
                    "partition {id} has no state machine on this node, so there is nothing to take a snapshot of. The settings of its log decide which of its records are kept"
                );
                for asker in askers {
                    cx.respond(asker, Err(RequestError::invalid(InvalidReason::NoStateMachine, why.clone())));
                }
            }
            SnapshotStart::Failed(why) => self.failed(cx, id, askers, &why),
        }
        true
    }

    fn end(
        &mut self,
        cx: &mut Context<'_>,
        job: SnapshotJob,
        outcome: Result<super::format::SnapshotTotals, String>,
    ) {
        let SnapshotJob { partition, covered, askers, began, .. } = job;
        match outcome {
            Ok(totals) => {
                let bytes = totals.base_bytes + totals.state_bytes;
                let ms = u64::try_from(cx.clock.now.since(began).as_millis()).unwrap_or(u64::MAX);
                tracing::info!(%partition, ?covered, bytes, ms, "snapshot taken");
                for asker in askers {
                    cx.respond(asker, Ok(Reply::Admin(AdminReply::Snapshot { covered, bytes })));
                }
            }
            Err(why) => self.failed(cx, partition, askers, &why),
        }
    }

    fn failed(&mut self, cx: &mut Context<'_>, partition: PartitionId, askers: Vec<Origin>, why: &str) {
        tracing::warn!(%partition, %why, "no snapshot was taken; it is tried again later");
        self.not_before.insert(partition, cx.clock.now.after(RETRY_AFTER));
        for asker in askers {
            let why = format!("no snapshot of partition {partition} was taken: {why}");
            cx.respond(asker, Err(RequestError::unavailable(UnavailableReason::NoSnapshot, why)));
        }
        self.want(partition);
    }

    /// Takes all waiting requests, because the WAL is closing.
    pub(crate) fn abandon(&mut self) -> Vec<Origin> {
        let mut askers: Vec<Origin> = std::mem::take(&mut self.wanted).into_values().flatten().collect();
        askers.extend(
            self.job.iter_mut().chain(&mut self.parked).flat_map(|job| std::mem::take(&mut job.askers)),
        );
        askers.extend(self.exports.abandon());
        askers
    }

    /// Handles a completion that came while the WAL was closed.
    pub(crate) fn drained(&mut self, completion: Completion) {
        self.complete(completion, Monotonic(0));
    }

    /// Whether no operation is in flight. None may still be running when the WAL is reopened.
    pub(crate) fn is_drained(&self) -> bool {
        self.in_flight.is_none() && self.giving.is_idle() && self.taking.is_idle() && self.removing.is_idle()
    }
}
