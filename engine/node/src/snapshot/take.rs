//! Receiving a peer's snapshot.
//!
//! The snapshot comes from one peer, piece by piece. Each piece is requested while the one before is written. The file
//! has the suffix `.recv` and the peer's number, and grows only by parts whose checksums are right. So the transfer can
//! resume after a broken channel, a silent peer, or a restart of either node. The complete file is synced, read back,
//! verified from the first byte to the last, and renamed. It counts once the log begins after it
//! ([`PartitionReplica::install`]), which is one durable step; until then an opening removes it.
//!
//! - **Every request has a timeout.** A peer that is silent is asked again, and then another one.
//! - **Valid data is kept.** A late or repeated piece is ignored, and a file is given up only for a later snapshot, or
//!   if it is damaged.
//! - **Not known here.** Which replica needs a snapshot, and whether it is of use. The replica decides that.

use super::files::{self, BASE_BYTES_MAX};
use super::format::{ChunkKind, FormatError, SnapshotHeader, SnapshotVerifier};
use super::io_tags::IoTags;
use super::pace::{SnapshotPace, piece_bytes};
use crate::model::atomic_file::{AtomicFile, ContentState, FileStep};
use crate::model::data_dir::DataDir;
use crate::model::transport::SnapshotMessage;
use crate::replica::schedule::Partitions;
use crate::replica::{Context, PartitionReplica};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::time::Duration;
use tidelog_consensus::{Member, SnapshotMeta};
use tidelog_io::{IoError, IoErrorKind, Op, Output};
use tidelog_types::{Monotonic, NodeId, PartitionId, Position};

/// The timeout of a request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of unsuccessful requests to a peer that has sent a part of the file, before another peer is asked.
const PATIENCE: u32 = 10;
/// The number of unsuccessful requests after which another partition has its turn.
const GIVEN_UP: u32 = 2 * PATIENCE;
/// The delay between two requests if no peer has a snapshot, or the disk failed.
const PAUSE: Duration = Duration::from_millis(200);
/// The retry delay after a snapshot could not be stored.
const RETRY_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug)]
enum ReceiveStage {
    /// Runs these operations in order, and then the next step. A missing file is not an error.
    Chores(VecDeque<Op>, Box<ReceiveStage>),
    List,
    OpenOld,
    Reread,
    Ask,
    Create,
    Write,
    /// Syncs, verifies and renames the complete file.
    Commit,
    Install,
    Over,
}

/// A received piece, verified up to its last complete part.
#[derive(Debug)]
struct ReceivedPiece {
    data: Bytes,
    at: u64,
    ends: bool,
}

/// A piece as a peer has sent it.
struct SentPiece {
    /// The peer, and the last entry that its snapshot covers.
    of: (NodeId, Position),
    at: u64,
    /// The length of the file. The sender of a stream says 0 until the last piece.
    file_bytes: u64,
    bytes: Bytes,
}

/// A snapshot being fetched.
struct FetchJob {
    partition: PartitionId,
    dir: PathBuf,
    cluster: u32,
    /// The sending peer and the last entry that its snapshot covers. `None` before the first piece.
    source: Option<(NodeId, Position)>,
    /// The file of `source`.
    file: Option<AtomicFile>,
    /// Positioned after the last verified part.
    walk: SnapshotVerifier,
    file_bytes: u64,
    base: Vec<u8>,
    came: Option<ReceivedPiece>,
    /// The next piece, until `came` is written.
    sent: Option<SentPiece>,
    step: ReceiveStage,
    /// The deadline for the peer's answer.
    asked: Option<Monotonic>,
    /// The number of unsuccessful requests since the last piece.
    in_vain: u32,
    /// The number of requests that went to the peers in turn.
    turn: usize,
    began: Monotonic,
    failed: bool,
}

/// The progress of a snapshot that is being received, for the status.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FetchProgress {
    pub(crate) from: NodeId,
    pub(crate) bytes: u64,
    pub(crate) file_bytes: u64,
    pub(crate) began: Monotonic,
}

/// The receiver of peers' snapshots for a shard.
pub(super) struct SnapshotReceiver {
    data_dir: DataDir,
    /// The replicas that need a snapshot, each with the earliest time of its next attempt.
    wanted: BTreeMap<PartitionId, Monotonic>,
    job: Option<FetchJob>,
    /// The token and start time of the operation in flight.
    doing: Option<(u64, Monotonic)>,
    /// Its result and its duration.
    done: Option<(Result<Output, IoError>, Duration)>,
    pace: SnapshotPace,
    resume: Monotonic,
}

impl SnapshotReceiver {
    pub(super) fn new(data_dir: DataDir) -> SnapshotReceiver {
        SnapshotReceiver {
            data_dir,
            wanted: BTreeMap::new(),
            job: None,
            doing: None,
            done: None,
            pace: SnapshotPace::default(),
            resume: Monotonic(0),
        }
    }

    /// Records that a replica needs a snapshot.
    pub(super) fn want(&mut self, partition: PartitionId) {
        self.wanted.entry(partition).or_insert(Monotonic(0));
    }

    pub(super) fn has(&self, partition: PartitionId) -> bool {
        self.wanted.contains_key(&partition) || self.is_taking(partition)
    }

    pub(super) fn is_taking(&self, partition: PartitionId) -> bool {
        self.job.as_ref().is_some_and(|job| job.partition == partition)
    }

    /// Whether a snapshot is wanted or being received, or a result waits.
    pub(super) fn has_work(&self) -> bool {
        !self.wanted.is_empty() || self.job.is_some() || self.done.is_some()
    }

    pub(super) fn progress(&self, partition: PartitionId) -> Option<FetchProgress> {
        let job = self.job.as_ref().filter(|job| job.partition == partition)?;
        let (from, _) = job.source?;
        Some(FetchProgress { from, bytes: job.walk.at(), file_bytes: job.file_bytes, began: job.began })
    }

    /// Stores the result if `tag` belongs to the receiver's operation. Otherwise returns the result as `Err`.
    pub(super) fn complete(
        &mut self,
        tag: u64,
        result: Result<Output, IoError>,
        now: Monotonic,
    ) -> Result<(), Result<Output, IoError>> {
        let Some((_, began)) = self.doing.take_if(|(own, _)| *own == tag) else { return Err(result) };
        self.done = Some((result, now.since(began)));
        Ok(())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.doing.is_none()
    }

    /// The time of the next step that needs no completion.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        if self.doing.is_some() {
            return None;
        }
        match &self.job {
            Some(job) => {
                Some(job.asked.filter(|_| job.waits_for_peer()).map_or(self.resume, |at| at.max(self.resume)))
            }
            None => self.wanted.values().copied().min(),
        }
    }

    /// Handles a peer's answer.
    pub(super) fn handle_incoming(
        &mut self,
        cx: &Context<'_>,
        of: PartitionId,
        from: Member,
        message: SnapshotMessage,
        bytes: Bytes,
    ) {
        let Some(job) = self.job.as_mut().filter(|job| job.partition == of) else { return };
        match message {
            SnapshotMessage::Piece { covered, at, file_bytes } => {
                job.sent = Some(SentPiece { of: (from.node, covered), at, file_bytes, bytes });
                job.take_sent(cx);
            }
            SnapshotMessage::Lacking if job.asked.is_some() => {
                job.in_vain += 1;
                let own = job.source.is_some_and(|(source, _)| source == from.node);
                job.asked = None;
                self.resume = cx.clock.now.after(PAUSE);
                if own {
                    job.in_vain = job.in_vain.max(PATIENCE); // the peer has a later snapshot, or soon will
                }
            }
            SnapshotMessage::Lacking | SnapshotMessage::Fetch { .. } => {}
        }
    }

    /// Takes the next steps. Calls `touched` for each partition whose state changed.
    pub(super) fn run(
        &mut self,
        cx: &mut Context<'_>,
        partitions: &mut Partitions,
        tags: &mut IoTags,
        touched: &mut impl FnMut(PartitionId),
    ) {
        let now = cx.clock.now;
        if let Some((result, took)) = self.done.take()
            && let Some(job) = &mut self.job
        {
            self.resume = self.resume.max(now.after(self.pace.pause(cx.load, took)));
            job.done(result);
            job.take_sent(cx);
        }
        while self.doing.is_none() {
            let Some(job) = &mut self.job else {
                if !self.begin(cx, partitions) {
                    return;
                }
                continue;
            };
            if now < self.resume {
                return;
            }
            let replica = partitions.get_mut(job.partition);
            let Some(replica) = replica.filter(|replica| replica.view().lacks_snapshot().is_some()) else {
                // The partial file stays, in case it is needed after all.
                let Some(close) = job.close() else {
                    self.job = None;
                    continue;
                };
                job.step = ReceiveStage::Over;
                self.doing = Some((tags.submit(cx.io, close), now));
                return;
            };
            match &job.step {
                ReceiveStage::Ask if job.asked.is_some_and(|until| now < until) => return,
                // Let other partitions try, which may find a snapshot.
                ReceiveStage::Ask if job.in_vain >= GIVEN_UP && !self.wanted.is_empty() => {
                    let chores = job.close().into_iter().collect();
                    job.step = ReceiveStage::Chores(chores, Box::new(ReceiveStage::Over));
                }
                ReceiveStage::Ask => job.ask(cx, replica),
                ReceiveStage::Install
                    if replica.replica().status().raising || replica.replica().status().marking =>
                {
                    self.resume = now.after(PAUSE);
                }
                // Without a leader the entries do not come, and other partitions have their turn.
                ReceiveStage::Install
                    if job
                        .source
                        .is_some_and(|(_, covered)| replica.view().awaits_entries(covered.index))
                        && (replica.replica().leader().is_some() || self.wanted.is_empty()) =>
                {
                    self.resume = now.after(PAUSE);
                }
                ReceiveStage::Install => {
                    job.install(cx, replica);
                    touched(job.partition);
                }
                ReceiveStage::Over => {
                    let pause = if job.failed { RETRY_AFTER } else { PAUSE };
                    self.wanted.insert(job.partition, now.after(pause));
                    self.job = None;
                }
                _ => {
                    if let Some(op) = job.next(cx) {
                        if matches!(op, Op::Write { .. }) && job.came.as_ref().is_some_and(|came| !came.ends)
                        {
                            job.ask(cx, replica);
                        }
                        self.doing = Some((tags.submit(cx.io, op), now));
                    }
                }
            }
        }
    }

    /// Begins the transfer for the replica that has been due for longest. Returns `false` if none is due.
    fn begin(&mut self, cx: &Context<'_>, partitions: &Partitions) -> bool {
        let now = cx.clock.now;
        let lacks =
            |id: &PartitionId| partitions.get(*id).is_some_and(|p| p.view().lacks_snapshot().is_some());
        self.wanted.retain(|id, _| lacks(id));
        let due = self.wanted.iter().filter(|(_, at)| **at <= now);
        let Some(id) = due.min_by_key(|(_, at)| **at).map(|(id, _)| *id) else {
            return false;
        };
        self.wanted.remove(&id);
        let (dir, chores) = (self.data_dir.snapshots(id), self.data_dir.create_snapshots(id));
        self.resume = now;
        self.job = Some(FetchJob {
            partition: id,
            dir,
            cluster: cx.cluster,
            source: None,
            file: None,
            walk: SnapshotVerifier::default(),
            file_bytes: 0,
            base: Vec::new(),
            came: None,
            sent: None,
            step: ReceiveStage::Chores(chores.into(), Box::new(ReceiveStage::List)),
            asked: None,
            in_vain: 0,
            turn: 0,
            began: now,
            failed: false,
        });
        true
    }
}

impl FetchJob {
    fn new_file(&self, (from, covered): (NodeId, Position)) -> AtomicFile {
        let temporary = self.dir.join(files::received_name(covered, from));
        AtomicFile::with_temporary(temporary, self.dir.join(files::name(covered)))
    }

    fn close(&mut self) -> Option<Op> {
        self.file.as_mut()?.close()
    }

    fn discard(&mut self) -> VecDeque<Op> {
        self.file.iter_mut().flat_map(AtomicFile::discard).collect()
    }

    fn expected(&self, covered: Position) -> SnapshotHeader {
        SnapshotHeader { partition: self.partition, covered, cluster: self.cluster }
    }

    /// Requests the next piece from the peer that sent this file, or from the next peer.
    fn ask(&mut self, cx: &mut Context<'_>, replica: &PartitionReplica) {
        let sources = replica.view().snapshot_sources();
        let own = |member: &&Member| self.source.is_some_and(|(node, _)| node == member.node);
        let faithful = sources.iter().find(own).filter(|_| self.in_vain < PATIENCE);
        let turn = self.turn % sources.len().max(1);
        self.turn += usize::from(faithful.is_none());
        self.asked = Some(cx.clock.now.after(ANSWER_TIMEOUT));
        self.in_vain += 1;
        if let (Some(to), Some(above)) = (faithful.or(sources.get(turn)), replica.view().lacks_snapshot()) {
            let of = self.source.filter(|(node, _)| *node == to.node);
            let (covered, at) = of.map_or((Position::ZERO, 0), |(_, covered)| (covered, self.walk.at()));
            let (log, high_water) = (replica.replica().log(), replica.marks().high_water);
            let committed =
                log.generation_at(high_water).map_or(Position::ZERO, |of| Position::new(high_water, of));
            let fetch = SnapshotMessage::Fetch { covered, at, above, committed };
            cx.send_snapshot(replica.replica(), *to, fetch, Vec::new());
        }
    }

    fn waits_for_peer(&self) -> bool {
        matches!(self.step, ReceiveStage::Ask)
    }

    /// Takes the piece that a peer has sent, unless the one before it is still being written.
    fn take_sent(&mut self, cx: &Context<'_>) {
        let Some(sent) = self.sent.take_if(|_| !matches!(self.step, ReceiveStage::Write)) else { return };
        let (from, goes_on) = (sent.of.0, self.source == Some(sent.of) && sent.at > 0);
        match self.take_piece(cx, sent) {
            Ok(()) => {}
            // The peer has begun another stream, and its first piece was lost.
            Err(error @ FormatError::Contradiction { .. }) if goes_on => self.fail(&error.to_string()),
            Err(error) => {
                tracing::warn!(partition = %self.partition, %from, %error, "a piece of a snapshot is not such; it is asked for again");
            }
        }
    }

    /// Accepts a piece if it continues the file, or begins the file of a later snapshot or of a new stream, or begins that
    /// of another peer while the current one is silent.
    fn take_piece(&mut self, cx: &Context<'_>, sent: SentPiece) -> Result<(), FormatError> {
        let SentPiece { of, at, file_bytes, bytes } = sent;
        let goes_on = self.source == Some(of) && at == self.walk.at();
        let later = self.source.is_none_or(|(_, covered)| of.1.index > covered.index);
        let is_other = match self.source {
            Some(source) if source == of => !self.walk.is_of(&bytes),
            Some((node, _)) if node == of.0 => true,
            _ => later || self.in_vain >= PATIENCE,
        };
        if !self.waits_for_peer() || !(goes_on || at == 0 && is_other) {
            return Ok(());
        }
        let mut walk = if goes_on { self.walk.clone() } else { SnapshotVerifier::default() };
        let ends = walk.take_all(&bytes, self.expected(of.1), |_, _| {})?;
        if walk.is_stateless() {
            return Err(FormatError::Stateless);
        } else if ends != (walk.at() == file_bytes) {
            return Err(FormatError::Length { bytes: file_bytes, said: walk.at() });
        }
        let taken = usize::try_from(walk.at() - at).unwrap_or(usize::MAX);
        let mut buffer = cx.io.buffers().take(taken);
        buffer.copy_from_slice(bytes.get(..taken).unwrap_or_default());
        let write = |buffer: Bytes| ReceivedPiece { data: buffer, at, ends };
        self.came = Some(write(buffer.freeze()));
        (self.asked, self.in_vain) = (None, 0);
        self.step = if goes_on {
            ReceiveStage::Write
        } else {
            let chores = self.discard();
            (self.source, self.file) = (Some(of), Some(self.new_file(of)));
            ReceiveStage::Chores(chores, Box::new(ReceiveStage::Create))
        };
        (self.walk, self.file_bytes) = (walk, file_bytes);
        Ok(())
    }

    /// Returns the next operation, or `None` if this step has none.
    fn next(&mut self, cx: &Context<'_>) -> Option<Op> {
        let read = |file| Op::Read {
            file,
            offset: self.walk.at(),
            buffer: cx.io.buffers().take(piece_bytes(cx.load, cx.clock.now)),
        };
        Some(match &mut self.step {
            ReceiveStage::Chores(chores, then) => match chores.pop_front() {
                Some(op) => op,
                None => {
                    self.step = std::mem::replace(&mut **then, ReceiveStage::Over);
                    return None;
                }
            },
            ReceiveStage::List => Op::List { path: self.dir.clone() },
            ReceiveStage::Ask | ReceiveStage::Install | ReceiveStage::Over => return None,
            step => match (self.file.as_ref().expect("the other stages have a file").step(), &self.came) {
                (FileStep::Run(op), _) => op,
                (FileStep::Write(file), Some(came)) => {
                    Op::Write { file, offset: came.at, data: vec![came.data.clone()] }
                }
                // A resumed file is read before its first piece comes.
                (FileStep::Write(file), None) | (FileStep::ReadBack(file), _) => read(file),
                (FileStep::Done, _) => {
                    *step = ReceiveStage::Install;
                    return None;
                }
            },
        })
    }

    /// Handles the result of the job's operation.
    fn done(&mut self, result: Result<Output, IoError>) {
        if let Err(why) = self.advance(result) {
            self.fail(&why);
        }
    }

    /// Gives up the file.
    fn fail(&mut self, why: &str) {
        tracing::warn!(partition = %self.partition, %why, "a peer's snapshot could not be stored; it is tried again");
        self.failed = true;
        self.step = ReceiveStage::Chores(self.discard(), Box::new(ReceiveStage::Over));
    }

    fn advance(&mut self, result: Result<Output, IoError>) -> Result<(), String> {
        let step = std::mem::replace(&mut self.step, ReceiveStage::Over);
        let expected = self.expected(self.source.map_or(Position::ZERO, |(_, covered)| covered));
        let result = match (&step, &mut self.file) {
            (ReceiveStage::OpenOld | ReceiveStage::Create | ReceiveStage::Commit, Some(file)) => {
                file.complete(result)
            }
            _ => result,
        };
        let output = match (&step, result) {
            (ReceiveStage::Chores(..), Err(error)) if error.kind == IoErrorKind::NotFound => Output::Done,
            (ReceiveStage::Chores(_, then), Err(_)) if matches!(**then, ReceiveStage::Over) => Output::Done,
            (ReceiveStage::OpenOld, Err(_)) => {
                (self.source, self.file, self.step) = (None, None, ReceiveStage::Ask);
                return Ok(());
            }
            (_, result) => result.map_err(|error| error.to_string())?,
        };
        self.step = match (step, output) {
            (step @ ReceiveStage::Chores(..), _) => step,
            (ReceiveStage::List, Output::Names(names)) => self.choose_partial_file(&names),
            (ReceiveStage::OpenOld, Output::Opened { bytes, .. }) => {
                self.file_bytes = bytes;
                if bytes == 0 { ReceiveStage::Ask } else { ReceiveStage::Reread }
            }
            (ReceiveStage::Reread, Output::Read { buffer, bytes }) => {
                match self.walk.take_all(buffer.get(..bytes).unwrap_or_default(), expected, |_, _| {}) {
                    Err(error @ FormatError::Other { .. }) => return Err(error.to_string()),
                    Ok(true) => self.commit(),
                    Ok(false) if self.walk.at() < self.file_bytes => ReceiveStage::Reread,
                    // The rest of the file was still being written when the node stopped.
                    Ok(_) | Err(_) => ReceiveStage::Ask,
                }
            }
            (ReceiveStage::Create, Output::Opened { .. }) => ReceiveStage::Write,
            (ReceiveStage::Write, _) => match self.came.take() {
                Some(came) if came.ends => self.commit(),
                _ => ReceiveStage::Ask,
            },
            (ReceiveStage::Commit, Output::Opened { .. }) => {
                (self.walk, self.base) = (SnapshotVerifier::default(), Vec::new());
                ReceiveStage::Commit
            }
            (ReceiveStage::Commit, Output::Read { buffer, bytes }) => {
                let keep_base = |part, payload: &[u8]| {
                    self.base.extend(payload.iter().take_while(|_| part == ChunkKind::Base))
                };
                match self.walk.take_all(buffer.get(..bytes).unwrap_or_default(), expected, keep_base) {
                    Err(error) => return Err(format!("read back: {error}")),
                    Ok(_) if self.base.len() > BASE_BYTES_MAX => return Err("its base is too long".into()),
                    Ok(true) => self.file.iter_mut().for_each(AtomicFile::verified),
                    Ok(false) => {}
                }
                ReceiveStage::Commit
            }
            (step @ (ReceiveStage::Create | ReceiveStage::Commit), _) => step,
            (step @ (ReceiveStage::Ask | ReceiveStage::Install | ReceiveStage::Over), _) => step,
            (step, _) => return Err(format!("{step:?}: the system answered with something else")),
        };
        Ok(())
    }

    fn commit(&mut self) -> ReceiveStage {
        if let Some(file) = &mut self.file {
            file.commit(ContentState::Unsynced, Some(self.walk.at()));
        }
        ReceiveStage::Commit
    }

    /// Chooses the newest partial file of an earlier attempt, if there is one, and removes the others.
    fn choose_partial_file(&mut self, names: &[String]) -> ReceiveStage {
        let mut found: Vec<_> = names.iter().filter_map(|name| files::received(name)).collect();
        found.sort_unstable();
        let newest = found.pop();
        let old = found.iter().map(|(covered, from)| self.dir.join(files::received_name(*covered, *from)));
        let chores = old.map(|path| Op::Remove { path }).collect();
        self.source = newest.map(|(covered, from)| (from, covered));
        self.file = self.source.map(|source| self.new_file(source).resumed());
        ReceiveStage::Chores(
            chores,
            Box::new(if newest.is_some() { ReceiveStage::OpenOld } else { ReceiveStage::Ask }),
        )
    }

    /// Installs the complete, renamed file in the replica.
    fn install(&mut self, cx: &mut Context<'_>, replica: &mut PartitionReplica) {
        let (partition, base) = (self.partition, std::mem::take(&mut self.base));
        let Some((from, covered)) = self.source else { return self.step = ReceiveStage::Over };
        let taken = match SnapshotMeta::decode(&base) {
            Ok(meta) if meta.position() == covered => replica.install(cx, &meta, from),
            _ => false,
        };
        if taken {
            let ms = u64::try_from(cx.clock.now.since(self.began).as_millis()).unwrap_or(u64::MAX);
            tracing::info!(%partition, %from, covered = %covered.index, bytes = self.file_bytes, ms, "a peer's snapshot is installed");
            self.step = ReceiveStage::Over;
        } else {
            tracing::info!(%partition, %from, covered = %covered.index, "a peer's snapshot is of no use any more");
            // The file may have replaced this node's own.
            let path =
                (covered != replica.replica().log().snapshot()).then(|| self.dir.join(files::name(covered)));
            let chores = path.map(|path| Op::Remove { path }).into_iter().collect();
            self.step = ReceiveStage::Chores(chores, Box::new(ReceiveStage::Over));
        }
    }
}
