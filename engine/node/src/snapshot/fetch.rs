//! Fetches a snapshot from a peer.
//!
//! The snapshot comes from a single peer, chunk by chunk. Each chunk is requested while the previous one is being
//! written, but the peer may have sent it already (see [`super::window`]). The file has the suffix `.recv` and the
//! peer's node ID, and only parts with valid checksums are appended to it. The transfer can therefore resume after a
//! broken channel, an unresponsive peer, or a restart of either node. The complete file is fsynced, read back, verified
//! in full, and renamed. The snapshot takes effect once its snapshot mark is durable
//! ([`PartitionReplica::install_snapshot`]), and until then WAL recovery removes the renamed file. Only the consistent
//! core also restarts its log after the snapshot.
//!
//! - **Every request has a timeout.** If a peer does not respond, the request is retried, and eventually sent to
//!   another peer. A peer that responds that it is still producing the chunk gets [much longer](super::patience).
//! - **Valid data is kept.** A late or duplicated chunk is ignored, and a file is discarded only for a later snapshot
//!   or if it is corrupt.
//! - **The replica decides** whether it needs a snapshot and whether a snapshot is usable. This module knows neither.
//!
//! A *part* is a checksummed unit of the file format: the header, a chunk of the file or the trailer. A peer sends
//! either an existing file or a *stream*, which it encodes from its state machine on the fly. `covered` is always the
//! position of the last entry that a snapshot covers.

use super::files::{self, META_BYTES_MAX};
use super::format::{ChunkKind, FormatError, SnapshotHeader, SnapshotVerifier};
use super::incoming::{IncomingChunk, IncomingChunks};
use super::io_tags::IoTags;
use super::patience::Patience;
use super::throttle::{SnapshotThrottle, io_bytes_max};
use crate::model::atomic_file::{AtomicFile, ContentState, FileStep};
use crate::model::data_dir::DataDir;
use crate::model::transport::SnapshotMessage;
use crate::replica::schedule::Partitions;
use crate::replica::{Context, PartitionReplica};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::time::Duration;
use tidelog_consensus::{Member, SnapshotMeta, StateTransfer};
use tidelog_io::{IoError, IoErrorKind, Op, Output};
use tidelog_types::{Monotonic, NodeId, PartitionId, Position};

/// The timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of unsuccessful requests to the peer that has sent part of the file, before another peer is tried.
const PEER_ATTEMPTS_MAX: u32 = 10;
/// The number of unsuccessful requests after which the fetch yields to another partition.
const PARTITION_ATTEMPTS_MAX: u32 = 2 * PEER_ATTEMPTS_MAX;
/// The delay between two requests if no peer has a snapshot, or the disk failed.
const POLL_DELAY: Duration = Duration::from_millis(200);
/// The retry delay after a snapshot could not be stored.
const RETRY_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug)]
enum ReceiveStage {
    /// Runs these operations in order, and then continues with the given stage. A missing file is not an error.
    RunOps(VecDeque<Op>, Box<ReceiveStage>),
    /// Lists the directory to find a partial file from an earlier attempt.
    List,
    OpenPartial,
    /// Reads the partial file to find out how much of it is valid.
    VerifyPartial,
    /// Requests the next chunk and waits for it.
    Request,
    /// Creates the file for a new snapshot, after its first chunk has arrived.
    Create,
    Write,
    /// Fsyncs, verifies and renames the complete file.
    Commit,
    /// Hands the snapshot to the replica, as soon as the replica can accept it.
    Install,
    Finished,
}

/// The verified prefix of a received chunk, which ends with a complete part of the file format.
#[derive(Debug)]
struct VerifiedChunk {
    data: Bytes,
    offset: u64,
    is_last: bool,
}

/// A snapshot being fetched.
struct FetchJob {
    partition: PartitionId,
    dir: PathBuf,
    /// The tag of this cluster, which the file's header must contain.
    cluster: u32,
    /// The sending peer and the last entry that its snapshot covers. `None` before the first chunk.
    source: Option<(NodeId, Position)>,
    /// The local file for the snapshot from `source`.
    file: Option<AtomicFile>,
    /// Positioned after the last verified part.
    verifier: SnapshotVerifier,
    file_bytes: u64,
    /// The encoded `SnapshotMeta`, which is collected while the file is read back.
    meta: Vec<u8>,
    /// The chunk that is being written to the file.
    writing: Option<VerifiedChunk>,
    /// The next chunks, which wait here until `writing` has been written.
    incoming: IncomingChunks,
    stage: ReceiveStage,
    /// The deadline for the peer's response.
    response_deadline: Option<Monotonic>,
    /// The number of unsuccessful requests since the last chunk.
    attempts: u32,
    /// The round-robin counter that selects the next peer to try.
    next_peer: usize,
    /// The peer that got the last request.
    asked_peer: Option<NodeId>,
    /// Whether that peer has responded that it is producing the chunk. The request then does not count as an attempt.
    is_peer_producing: bool,
    patience: Patience,
    started_at: Monotonic,
    has_failed: bool,
}

/// The progress of a snapshot that is being received, for the status.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FetchProgress {
    pub(crate) from: NodeId,
    pub(crate) bytes: u64,
    pub(crate) file_bytes: u64,
    pub(crate) started_at: Monotonic,
}

/// Fetches snapshots from peers for the replicas of a shard, one at a time.
pub(super) struct SnapshotReceiver {
    data_dir: DataDir,
    /// The replicas that need a snapshot, each with the earliest time of its next attempt.
    pending: BTreeMap<PartitionId, (Monotonic, Patience)>,
    job: Option<FetchJob>,
    /// The I/O tag and start time of the operation in flight.
    in_flight: Option<(u64, Monotonic)>,
    /// The result and duration of the last operation, until they are handled.
    io_result: Option<(Result<Output, IoError>, Duration)>,
    throttle: SnapshotThrottle,
    /// The earliest time of the job's next step.
    resume_at: Monotonic,
}

impl SnapshotReceiver {
    pub(super) fn new(data_dir: DataDir) -> SnapshotReceiver {
        SnapshotReceiver {
            data_dir,
            pending: BTreeMap::new(),
            job: None,
            in_flight: None,
            io_result: None,
            throttle: SnapshotThrottle::default(),
            resume_at: Monotonic(0),
        }
    }

    /// Schedules a fetch for a replica that needs a snapshot.
    pub(super) fn schedule(&mut self, partition: PartitionId) {
        self.pending.entry(partition).or_default();
    }

    pub(super) fn is_scheduled(&self, partition: PartitionId) -> bool {
        self.pending.contains_key(&partition) || self.is_receiving(partition)
    }

    pub(super) fn is_receiving(&self, partition: PartitionId) -> bool {
        self.job.as_ref().is_some_and(|job| job.partition == partition)
    }

    /// Whether a fetch is pending or in progress, or an I/O result has not been handled yet.
    pub(super) fn has_work(&self) -> bool {
        !self.pending.is_empty() || self.job.is_some() || self.io_result.is_some()
    }

    pub(super) fn progress(&self, partition: PartitionId) -> Option<FetchProgress> {
        let job = self.job.as_ref().filter(|job| job.partition == partition)?;
        let (from, _) = job.source?;
        Some(FetchProgress {
            from,
            bytes: job.verifier.offset(),
            file_bytes: job.file_bytes,
            started_at: job.started_at,
        })
    }

    /// Describes a fetch whose peer has taken too long to produce its snapshot.
    pub(super) fn problem(&self) -> Option<String> {
        let pending = self.pending.iter().map(|(partition, (_, patience))| (*partition, patience));
        self.job.iter().map(|job| (job.partition, &job.patience)).chain(pending).find_map(|(partition, patience)| {
            let peer = patience.stalled_peer()?;
            Some(format!("partition {partition} needs a snapshot, which the state machine on node {peer} has not produced"))
        })
    }

    /// Stores the result if `tag` belongs to the receiver's operation. Otherwise returns the result as `Err`.
    pub(super) fn complete(
        &mut self,
        tag: u64,
        result: Result<Output, IoError>,
        now: Monotonic,
    ) -> Result<(), Result<Output, IoError>> {
        let Some((_, started_at)) = self.in_flight.take_if(|(in_flight_tag, _)| *in_flight_tag == tag) else {
            return Err(result);
        };
        self.io_result = Some((result, now.since(started_at)));
        Ok(())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    /// The time of the next step that is not triggered by an I/O completion.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        if self.in_flight.is_some() {
            return None;
        }
        match &self.job {
            Some(job) => Some(
                job.response_deadline
                    .filter(|_| job.is_waiting_for_peer())
                    .map_or(self.resume_at, |at| at.max(self.resume_at)),
            ),
            None => self.pending.values().map(|(at, _)| *at).min(),
        }
    }

    /// Handles a peer's response.
    pub(super) fn handle_incoming(
        &mut self,
        cx: &Context<'_>,
        partition: PartitionId,
        from: Member,
        message: SnapshotMessage,
        bytes: Bytes,
    ) {
        let Some(job) = self.job.as_mut().filter(|job| job.partition == partition) else { return };
        match message {
            SnapshotMessage::Chunk { covered, offset, file_bytes } => {
                job.incoming.push(IncomingChunk { source: (from.node, covered), offset, file_bytes, bytes });
                job.process_incoming(cx);
            }
            SnapshotMessage::Unavailable if job.response_deadline.is_some() => {
                job.attempts += 1;
                let is_current_source = job.preferred_peer() == Some(from.node);
                (job.response_deadline, job.is_peer_producing) = (None, false);
                self.resume_at = cx.clock.now.after(POLL_DELAY);
                if is_current_source {
                    // The peer cannot continue this file, so allow the next request to go to any peer.
                    job.attempts = job.attempts.max(PEER_ATTEMPTS_MAX);
                }
            }
            SnapshotMessage::Producing
                if job.response_deadline.is_some() && job.asked_peer == Some(from.node) =>
            {
                job.is_peer_producing = job.patience.on_producing(from.node, cx.clock.now);
                if !job.is_peer_producing {
                    job.attempts = PARTITION_ATTEMPTS_MAX;
                }
                tidelog_types::Branch::SnapshotAwaited.mark();
            }
            SnapshotMessage::Unavailable | SnapshotMessage::Producing | SnapshotMessage::Fetch { .. } => {}
        }
    }

    /// Advances the fetch. Calls `on_changed` for each partition whose state changed.
    pub(super) fn run(
        &mut self,
        cx: &mut Context<'_>,
        partitions: &mut Partitions,
        tags: &mut IoTags,
        on_changed: &mut impl FnMut(PartitionId),
    ) {
        let now = cx.clock.now;
        if let Some((result, io_duration)) = self.io_result.take()
            && let Some(job) = &mut self.job
        {
            self.resume_at = self.resume_at.max(now.after(self.throttle.pause(cx.storage.load, io_duration)));
            job.on_completion(result);
            job.process_incoming(cx);
        }
        while self.in_flight.is_none() {
            let Some(job) = &mut self.job else {
                if !self.start_next(cx, partitions) {
                    return;
                }
                continue;
            };
            if now < self.resume_at {
                return;
            }
            let replica = partitions.get_mut(job.partition);
            let Some(replica) =
                replica.filter(|replica| replica.retention_view().required_snapshot_index().is_some())
            else {
                // The replica is gone or no longer needs a snapshot. The partial file is kept, in case it is needed
                // after all.
                let Some(close) = job.close() else {
                    self.job = None;
                    continue;
                };
                job.stage = ReceiveStage::Finished;
                self.in_flight = Some((tags.submit(cx.storage.io, close), now));
                return;
            };
            match &job.stage {
                ReceiveStage::Request if job.response_deadline.is_some_and(|deadline| now < deadline) => {
                    return;
                }
                // Yield to other partitions, which may be able to find a snapshot.
                ReceiveStage::Request
                    if job.attempts >= PARTITION_ATTEMPTS_MAX
                        && !job.is_peer_producing
                        && !self.pending.is_empty() =>
                {
                    let ops = job.close().into_iter().collect();
                    job.stage = ReceiveStage::RunOps(ops, Box::new(ReceiveStage::Finished));
                }
                ReceiveStage::Request => job.request_chunk(cx, replica),
                // Wait until the replica's new low-water mark or its own snapshot mark is durable.
                ReceiveStage::Install
                    if replica.replica().status().low_water_pending
                        || replica.replica().status().snapshot_mark_pending =>
                {
                    self.resume_at = now.after(POLL_DELAY);
                }
                // Wait for the entries up to the snapshot. Without a leader they will not arrive, so yield to other
                // partitions in that case.
                ReceiveStage::Install
                    if job.source.is_some_and(|(_, covered)| {
                        StateTransfer::awaits_entries(replica.replica(), covered)
                    }) && (replica.replica().leader().is_some() || self.pending.is_empty()) =>
                {
                    self.resume_at = now.after(POLL_DELAY);
                }
                ReceiveStage::Install => {
                    job.install(cx, replica);
                    on_changed(job.partition);
                }
                ReceiveStage::Finished => {
                    let pause = if job.has_failed { RETRY_AFTER } else { POLL_DELAY };
                    self.pending.insert(job.partition, (now.after(pause), job.patience));
                    self.job = None;
                }
                _ => {
                    if let Some(op) = job.next_op(cx) {
                        // Request the next chunk now, so that its transfer overlaps with this write.
                        if matches!(op, Op::Write { .. })
                            && job.writing.as_ref().is_some_and(|chunk| !chunk.is_last)
                        {
                            job.request_chunk(cx, replica);
                        }
                        self.in_flight = Some((tags.submit(cx.storage.io, op), now));
                    }
                }
            }
        }
    }

    /// Starts the fetch for the replica that has been due the longest. Returns `false` if none is due.
    fn start_next(&mut self, cx: &Context<'_>, partitions: &Partitions) -> bool {
        let now = cx.clock.now;
        let needs_snapshot = |id: &PartitionId| {
            partitions
                .get(*id)
                .is_some_and(|replica| replica.retention_view().required_snapshot_index().is_some())
        };
        self.pending.retain(|id, _| needs_snapshot(id));
        let due = self.pending.iter().filter(|(_, (at, _))| *at <= now);
        let Some((&id, &(_, patience))) = due.min_by_key(|(_, (at, _))| *at) else {
            return false;
        };
        self.pending.remove(&id);
        let dir = self.data_dir.snapshots(id);
        let ops = self.data_dir.create_snapshots(id);
        self.resume_at = now;
        self.job = Some(FetchJob {
            partition: id,
            dir,
            cluster: cx.cluster.tag,
            source: None,
            file: None,
            verifier: SnapshotVerifier::default(),
            file_bytes: 0,
            meta: Vec::new(),
            writing: None,
            incoming: IncomingChunks::default(),
            stage: ReceiveStage::RunOps(ops.into(), Box::new(ReceiveStage::List)),
            response_deadline: None,
            attempts: 0,
            next_peer: 0,
            started_at: now,
            has_failed: false,
            asked_peer: None,
            is_peer_producing: false,
            patience,
        });
        true
    }
}

impl FetchJob {
    fn new_file(&self, (from, covered): (NodeId, Position)) -> AtomicFile {
        let temporary = self.dir.join(files::receiving_file_name(covered, from));
        AtomicFile::with_temporary(temporary, self.dir.join(files::file_name(covered)))
    }

    fn close(&mut self) -> Option<Op> {
        self.file.as_mut()?.close()
    }

    fn discard(&mut self) -> VecDeque<Op> {
        self.file.iter_mut().flat_map(AtomicFile::discard).collect()
    }

    fn expected_header(&self, covered: Position) -> SnapshotHeader {
        SnapshotHeader { partition: self.partition, covered, cluster: self.cluster }
    }

    /// The peer that is producing the next chunk, or else the one that has sent the current file.
    fn preferred_peer(&self) -> Option<NodeId> {
        let source =
            self.source.map(|(node, _)| node).filter(|node| self.patience.stalled_peer() != Some(*node));
        self.patience.producer().or(source)
    }

    /// Requests the next chunk from the preferred peer, or else from the next peer in round-robin order.
    fn request_chunk(&mut self, cx: &mut Context<'_>, replica: &PartitionReplica) {
        let sources = StateTransfer::sources(replica.replica());
        let is_peer_producing = std::mem::take(&mut self.is_peer_producing);
        let is_preferred = |member: &&Member| self.preferred_peer() == Some(member.node);
        let current_peer = sources
            .iter()
            .find(is_preferred)
            .filter(|_| is_peer_producing || self.attempts < PEER_ATTEMPTS_MAX);
        // A peer that has just taken too long is asked last.
        let has_just_stalled = |member: &Member| {
            self.patience.stalled_peer() == Some(member.node)
                && self.asked_peer.is_none_or(|node| node == member.node)
        };
        self.next_peer =
            sources.iter().position(has_just_stalled).map_or(self.next_peer, |stalled| stalled + 1);
        let peer_index = self.next_peer % sources.len().max(1);
        self.next_peer += usize::from(current_peer.is_none());
        self.response_deadline = Some(cx.clock.now.after(REQUEST_TIMEOUT));
        self.attempts += u32::from(!is_peer_producing);
        if let (Some(to), Some(min_index)) =
            (current_peer.or(sources.get(peer_index)), replica.retention_view().required_snapshot_index())
        {
            // Only the peer that sent the file can continue it. Another peer is asked for any snapshot, from its start.
            let resumable_source = self.source.filter(|(node, _)| *node == to.node);
            let (covered, offset) = resumable_source
                .map_or((Position::ZERO, 0), |(_, covered)| (covered, self.verifier.offset()));
            let committed = StateTransfer::committed_entry(replica.replica(), min_index);
            self.asked_peer = Some(to.node);
            let fetch = SnapshotMessage::Fetch { covered, offset, min_index, committed };
            cx.network.peers().send_snapshot(replica.replica(), *to, fetch, Vec::new());
        }
    }

    fn is_waiting_for_peer(&self) -> bool {
        matches!(self.stage, ReceiveStage::Request)
    }

    /// Processes the incoming chunks, until one of them has to be written.
    fn process_incoming(&mut self, cx: &Context<'_>) {
        while self.writing.is_none()
            && let Some(chunk) = self.incoming.pop()
        {
            self.process_chunk(cx, chunk);
        }
    }

    fn process_chunk(&mut self, cx: &Context<'_>, chunk: IncomingChunk) {
        let from = chunk.source.0;
        let is_continuation = self.source == Some(chunk.source) && chunk.offset > 0;
        match self.accept_chunk(cx, chunk) {
            Ok(()) => {}
            // The peer has replaced its file, or has started another stream whose first chunk was lost.
            Err(error @ (FormatError::Inconsistent { .. } | FormatError::Magic { .. }))
                if is_continuation =>
            {
                self.fail(&error.to_string())
            }
            Err(error) => {
                tracing::warn!(partition = %self.partition, %from, %error, "received an invalid snapshot chunk; it will be requested again");
            }
        }
    }

    /// Accepts a chunk if it continues the current file, starts a later snapshot or a new stream, or starts another
    /// peer's file while the current peer is unresponsive.
    fn accept_chunk(&mut self, cx: &Context<'_>, chunk: IncomingChunk) -> Result<(), FormatError> {
        let IncomingChunk { source: chunk_source, offset, file_bytes, bytes } = chunk.clone();
        let is_continuation = self.source == Some(chunk_source) && offset == self.verifier.offset();
        let is_later_snapshot = self.source.is_none_or(|(_, covered)| chunk_source.1.index > covered.index);
        let replaces_file = match self.source {
            Some(source) if source == chunk_source => !self.verifier.matches_header(&bytes),
            Some((node, _)) if node == chunk_source.0 => true,
            _ => {
                is_later_snapshot
                    || self.attempts >= PEER_ATTEMPTS_MAX
                    || self.preferred_peer().is_none_or(|peer| peer == chunk_source.0)
            }
        };
        if !self.is_waiting_for_peer() || !(is_continuation || offset == 0 && replaces_file) {
            return Ok(());
        }
        let mut verifier = if is_continuation { self.verifier.clone() } else { SnapshotVerifier::default() };
        let is_last = verifier.verify_all(&bytes, self.expected_header(chunk_source.1), |_, _| {})?;
        if verifier.is_stateless() {
            return Err(FormatError::Stateless);
        } else if is_last != (verifier.offset() == file_bytes) {
            return Err(FormatError::Length { bytes: file_bytes, expected_bytes: verifier.offset() });
        }
        let verified_bytes = usize::try_from(verifier.offset() - offset).unwrap_or(usize::MAX);
        let mut buffer = cx.storage.io.buffers().take(verified_bytes);
        buffer.copy_from_slice(bytes.get(..verified_bytes).unwrap_or_default());
        self.incoming.keep_remainder(chunk, verified_bytes);
        let to_chunk = |buffer: Bytes| VerifiedChunk { data: buffer, offset, is_last };
        self.writing = Some(to_chunk(buffer.freeze()));
        (self.response_deadline, self.attempts) = (None, 0);
        self.patience.on_chunk();
        self.stage = if is_continuation {
            ReceiveStage::Write
        } else {
            let ops = self.discard();
            (self.source, self.file) = (Some(chunk_source), Some(self.new_file(chunk_source)));
            ReceiveStage::RunOps(ops, Box::new(ReceiveStage::Create))
        };
        (self.verifier, self.file_bytes) = (verifier, file_bytes);
        Ok(())
    }

    /// Returns the next operation, or `None` if the current stage has none.
    fn next_op(&mut self, cx: &Context<'_>) -> Option<Op> {
        let read = |file| Op::Read {
            file,
            offset: self.verifier.offset(),
            buffer: cx.storage.io.buffers().take(io_bytes_max(cx.storage.load, cx.clock.now)),
        };
        Some(match &mut self.stage {
            ReceiveStage::RunOps(ops, next_stage) => match ops.pop_front() {
                Some(op) => op,
                None => {
                    self.stage = std::mem::replace(&mut **next_stage, ReceiveStage::Finished);
                    return None;
                }
            },
            ReceiveStage::List => Op::List { path: self.dir.clone() },
            ReceiveStage::Request | ReceiveStage::Install | ReceiveStage::Finished => return None,
            stage => {
                match (self.file.as_ref().expect("the other stages have a file").step(), &self.writing) {
                    (FileStep::Run(op), _) => op,
                    (FileStep::Write(file), Some(chunk)) => {
                        Op::Write { file, offset: chunk.offset, data: vec![chunk.data.clone()] }
                    }
                    // A resumed file is read and verified before its next chunk is requested.
                    (FileStep::Write(file), None) | (FileStep::ReadBack(file), _) => read(file),
                    (FileStep::Done, _) => {
                        *stage = ReceiveStage::Install;
                        return None;
                    }
                }
            }
        })
    }

    /// Handles the result of the job's operation.
    fn on_completion(&mut self, result: Result<Output, IoError>) {
        if let Err(reason) = self.advance(result) {
            self.fail(&reason);
        }
    }

    /// Fails the fetch and discards its file.
    fn fail(&mut self, reason: &str) {
        tracing::warn!(partition = %self.partition, %reason, "a peer's snapshot could not be stored; the fetch will be retried");
        self.has_failed = true;
        self.stage = ReceiveStage::RunOps(self.discard(), Box::new(ReceiveStage::Finished));
    }

    fn advance(&mut self, result: Result<Output, IoError>) -> Result<(), String> {
        let stage = std::mem::replace(&mut self.stage, ReceiveStage::Finished);
        let expected_header =
            self.expected_header(self.source.map_or(Position::ZERO, |(_, covered)| covered));
        let result = match (&stage, &mut self.file) {
            (ReceiveStage::OpenPartial | ReceiveStage::Create | ReceiveStage::Commit, Some(file)) => {
                file.complete(result)
            }
            _ => result,
        };
        // Three errors do not fail the fetch: a missing file, an error during the final cleanup, and a partial file
        // that cannot be opened, which is fetched again from its start.
        let output = match (&stage, result) {
            (ReceiveStage::RunOps(..), Err(error)) if error.kind == IoErrorKind::NotFound => Output::Done,
            (ReceiveStage::RunOps(_, next_stage), Err(_))
                if matches!(**next_stage, ReceiveStage::Finished) =>
            {
                Output::Done
            }
            (ReceiveStage::OpenPartial, Err(_)) => {
                (self.source, self.file, self.stage) = (None, None, ReceiveStage::Request);
                return Ok(());
            }
            (_, result) => result.map_err(|error| error.to_string())?,
        };
        self.stage = match (stage, output) {
            (stage @ ReceiveStage::RunOps(..), _) => stage,
            (ReceiveStage::List, Output::Names(names)) => self.choose_partial_file(&names),
            (ReceiveStage::OpenPartial, Output::Opened { bytes, .. }) => {
                self.file_bytes = bytes;
                if bytes == 0 { ReceiveStage::Request } else { ReceiveStage::VerifyPartial }
            }
            (ReceiveStage::VerifyPartial, Output::Read { buffer, bytes }) => {
                match self.verifier.verify_all(
                    buffer.get(..bytes).unwrap_or_default(),
                    expected_header,
                    |_, _| {},
                ) {
                    Err(error @ FormatError::WrongSnapshot { .. }) => return Err(error.to_string()),
                    Ok(true) => self.commit(), // the file is already complete
                    Ok(false) if self.verifier.offset() < self.file_bytes => ReceiveStage::VerifyPartial,
                    // The rest of the file was still being written when the node stopped.
                    Ok(_) | Err(_) => ReceiveStage::Request,
                }
            }
            (ReceiveStage::Create, Output::Opened { .. }) => ReceiveStage::Write,
            (ReceiveStage::Write, _) => match self.writing.take() {
                Some(chunk) if chunk.is_last => self.commit(),
                _ => ReceiveStage::Request,
            },
            // The file was reopened to be read back, so the verification starts again at its beginning.
            (ReceiveStage::Commit, Output::Opened { .. }) => {
                (self.verifier, self.meta) = (SnapshotVerifier::default(), Vec::new());
                ReceiveStage::Commit
            }
            (ReceiveStage::Commit, Output::Read { buffer, bytes }) => {
                let collect_meta = |kind, payload: &[u8]| {
                    self.meta.extend(payload.iter().take_while(|_| kind == ChunkKind::Meta))
                };
                match self.verifier.verify_all(
                    buffer.get(..bytes).unwrap_or_default(),
                    expected_header,
                    collect_meta,
                ) {
                    Err(error) => return Err(format!("verification after writing failed: {error}")),
                    Ok(_) if self.meta.len() > META_BYTES_MAX => {
                        return Err("the snapshot metadata is too long".into());
                    }
                    Ok(true) => self.file.iter_mut().for_each(AtomicFile::verified),
                    Ok(false) => {}
                }
                ReceiveStage::Commit
            }
            (stage @ (ReceiveStage::Create | ReceiveStage::Commit), _) => stage,
            (stage @ (ReceiveStage::Request | ReceiveStage::Install | ReceiveStage::Finished), _) => stage,
            (stage, _) => return Err(format!("{stage:?}: unexpected I/O result")),
        };
        Ok(())
    }

    fn commit(&mut self) -> ReceiveStage {
        if let Some(file) = &mut self.file {
            file.commit(ContentState::Unsynced, Some(self.verifier.offset()));
        }
        ReceiveStage::Commit
    }

    /// Chooses the newest partial file of an earlier attempt, if there is one, and removes the others.
    fn choose_partial_file(&mut self, names: &[String]) -> ReceiveStage {
        let mut partial_files: Vec<_> =
            names.iter().filter_map(|name| files::parse_receiving_name(name)).collect();
        partial_files.sort_unstable();
        let newest = partial_files.pop();
        let older_paths = partial_files
            .iter()
            .map(|(covered, from)| self.dir.join(files::receiving_file_name(*covered, *from)));
        let ops = older_paths.map(|path| Op::Remove { path }).collect();
        self.source = newest.map(|(covered, from)| (from, covered));
        self.file = self.source.map(|source| self.new_file(source).resumed());
        ReceiveStage::RunOps(
            ops,
            Box::new(if newest.is_some() { ReceiveStage::OpenPartial } else { ReceiveStage::Request }),
        )
    }

    /// Installs the complete, renamed file in the replica.
    fn install(&mut self, cx: &mut Context<'_>, replica: &mut PartitionReplica) {
        let partition = self.partition;
        let meta_bytes = std::mem::take(&mut self.meta);
        let Some((from, covered)) = self.source else { return self.stage = ReceiveStage::Finished };
        // The file may have replaced a corrupt snapshot of this node.
        replica.on_snapshot_written(covered);
        let is_installed = match SnapshotMeta::decode(&meta_bytes) {
            Ok(meta) if meta.position() == covered => replica.install_snapshot(cx, &meta, from),
            _ => false,
        };
        tidelog_types::Branch::SnapshotFetched.mark();
        if is_installed {
            let ms = u64::try_from(cx.clock.now.since(self.started_at).as_millis()).unwrap_or(u64::MAX);
            tracing::info!(%partition, %from, covered = %covered.index, bytes = self.file_bytes, ms, "installed a peer's snapshot");
            self.stage = ReceiveStage::Finished;
        } else {
            tracing::info!(%partition, %from, covered = %covered.index, "a peer's snapshot is no longer needed");
            // The file may have replaced this node's own snapshot file, which must not be removed.
            let path = (covered != replica.replica().log().snapshot())
                .then(|| self.dir.join(files::file_name(covered)));
            let ops = path.map(|path| Op::Remove { path }).into_iter().collect();
            self.stage = ReceiveStage::RunOps(ops, Box::new(ReceiveStage::Finished));
        }
    }
}
