//! Preallocates and recycles segment files, so that the next segment and some spares are always ready.
//!
//! Prepared segments are also called *ready*, and those beyond the normal number are the *surplus*. The WAL *rolls*
//! when it moves on to the next segment, and *reclaims* a segment when nothing in it is needed any more.
//!
//! One job runs at a time, with one I/O operation in flight alongside the batch writes, so that the next segment is
//! ready when the WAL rolls over to it. A new spare is a file of zeros, which are either written in bounded chunks or
//! only allocated ([`super::allocation_policy`]), and is fsynced under a temporary name. If zero-filling falls behind,
//! the rest is only allocated, so that no batch has to wait.
//!
//! To become a segment, a spare is renamed to a temporary name (so that a delayed write of an earlier process can never
//! reach a file in use), given its header, fsynced, and renamed after its base LSN. The directory is then fsynced. A
//! file with a segment's name therefore always has a valid header. Files with temporary names are removed when the WAL
//! is opened.
//!
//! A reclaimed segment is first renamed to a spare, and the directory is fsynced. Its old bytes stay in the file: its
//! next header records that it was recycled, and the old batches are recognized as stale by their segment sequence
//! number. While segments are being reclaimed, no new spare is zero-filled as long as `READY_MIN` segments are
//! prepared, because recycling the next reclaimed segment saves those writes. For the same reason, reclaimed segments
//! are [retained as a surplus](super::surplus) for some time.
//!
//! The length of new files [may change](super::sizing). A file of another length is not recycled, and longer spares are
//! replaced.
//!
//! The jobs are state machines that do no I/O themselves. The running WAL submits their operations to its io_uring, and
//! recovery runs them to completion.

use crate::error::WalError;
use crate::format::SegmentHeader;
use crate::options::Options;
use crate::segment::allocation_policy::{AllocationMethod, AllocationPolicy};
use crate::segment::name;
use crate::segment::surplus::{SURPLUS_MAX, Surplus};
use bytes::Bytes;
use core::time::Duration;
use std::collections::VecDeque;
use std::path::PathBuf;
use tidelog_io::{BufferPool, FileId, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Lsn, Monotonic};

/// The size of one zero-fill write, in bytes.
const FILL_BYTES: u64 = 1 << 20;
/// The number of prepared segments that entries may not use on a full disk. One is for control records (such as votes)
/// or the next WAL epoch, because each open of the WAL starts an epoch in a new segment. The other is for the epoch
/// after that, which then reclaims its predecessor's segment.
pub const RESERVED_SEGMENTS: usize = 2;
/// For this many rolls after a segment was last reclaimed, the allocator waits for another reclaimed segment instead of
/// creating a new one.
const RECLAIM_WAIT_ROLLS: usize = 8;
/// With fewer segments ready, a new one is created even if a reclaimed one is expected, so that the roll after next
/// does not wait.
const READY_MIN: usize = 2;
/// The maximum pause between two zero-fill writes.
const FILL_PAUSE_MAX: Duration = Duration::from_millis(200);
/// The limits of the exponential backoff between attempts to create a spare on a full disk.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A file that batches are written to.
#[derive(Clone, Debug)]
pub(crate) struct Segment {
    pub(crate) file: FileId,
    pub(crate) path: PathBuf,
    pub(crate) header: SegmentHeader,
}

impl Segment {
    pub(crate) const fn base(&self) -> Lsn {
        self.header.base
    }
}

/// A file that is ready to become a segment.
#[derive(Clone, Debug)]
pub(crate) struct Spare {
    pub(crate) file: FileId,
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
    /// Whether the file was a segment before. Otherwise it holds zeros.
    pub(crate) recycled: bool,
}

/// A file that the WAL no longer needs, which is either recycled or deleted.
#[derive(Debug)]
pub(crate) struct ReclaimedSegment {
    pub(crate) path: PathBuf,
    pub(crate) file: Option<FileId>,
    /// Whether it may be recycled as a spare.
    pub(crate) is_reusable: bool,
}

/// The state of the WAL and its disk that determines how many spares the allocator maintains.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct SpareDemand {
    /// Whether space is short. The allocator then retains no surplus, and replaces no spare.
    pub(crate) is_short: bool,
    /// Whether the disk is nearly full. The allocator then does not wait for reclaimed segments.
    pub(crate) is_tight: bool,
    /// The minimum number of prepared segments.
    pub(crate) ready_min: usize,
    /// If set, no spare is created while this many segments are prepared, because others need the free space.
    pub(crate) created_max: Option<usize>,
}

/// The current step of a job. Each step is one I/O operation, and `spare_number` is part of a spare's file name.
#[derive(Debug)]
enum AllocatorJob {
    Create {
        spare_number: u64,
    },
    Allocate {
        spare_number: u64,
        file: FileId,
        method: AllocationMethod,
    },
    Fill {
        spare_number: u64,
        file: FileId,
        written_bytes: u64,
    },
    /// After a short zero-fill write, its last page is written again to learn the cause.
    Probe {
        spare_number: u64,
        file: FileId,
        offset: u64,
        short_write: IoError,
    },
    SyncSpare {
        spare_number: u64,
        file: FileId,
    },
    RenameToSpare {
        spare_number: u64,
        file: FileId,
    },
    SyncSpareName {
        spare_number: u64,
        file: FileId,
    },
    ClaimSpare {
        spare: Spare,
        header: SegmentHeader,
    },
    WriteHeader {
        file: FileId,
        header: SegmentHeader,
    },
    RenameToSegment {
        file: FileId,
        header: SegmentHeader,
    },
    SyncSegmentName {
        file: FileId,
        header: SegmentHeader,
    },
    CloseReclaimed {
        path: PathBuf,
        file: FileId,
        is_reusable: bool,
    },
    RenameReclaimed {
        spare_number: u64,
        path: PathBuf,
    },
    SyncReclaimedName {
        spare_number: u64,
    },
    RemoveReclaimed {
        path: PathBuf,
    },
    SyncRemoval {
        path: PathBuf,
    },
    OpenRecycled {
        spare_number: u64,
    },
    CloseDiscarded {
        file: FileId,
        path: PathBuf,
    },
    RemoveDiscarded {
        path: PathBuf,
    },
}

/// The outcome of a job's operation.
#[derive(Debug)]
pub(crate) enum JobOutcome {
    /// The job has a further operation or is finished, and there is nothing to report.
    Continue,
    /// The disk is full. The partial file is being removed.
    NoSpace(IoError),
    /// A file that is no longer needed could not be deleted. Only its space is lost.
    Undeletable(PathBuf, IoError),
    /// An error that fails the WAL until it is reopened.
    Failed(WalError),
}

/// The state machine that prepares and recycles segments.
#[derive(Debug)]
pub(crate) struct SegmentAllocator {
    dir: PathBuf,
    pool: BufferPool,
    /// The header of the next segment to be prepared. Its length is also the length of new files.
    next_header: SegmentHeader,
    /// The length that new files get once the current job has ended, if it is to change.
    resized_bytes: Option<u64>,
    /// Everything in this epoch before this LSN is durable. 0 means that the epoch is not in use yet.
    durable: Lsn,
    /// The normal number of spares, not counting the next segment.
    spares_target: usize,
    allocation_policy: AllocationPolicy,
    /// The midpoint of the active segment. Once the WAL has passed it, the next segment must be ready.
    active_midpoint: Lsn,
    /// The segment that the WAL rolls to next, once it is prepared.
    pub(crate) next: Option<Segment>,
    pub(crate) spares: VecDeque<Spare>,
    next_spare_number: u64,
    /// The bytes allocated from the file system since the last call of `take_allocated_bytes`.
    allocated_bytes: u64,
    /// Reclaimed segments that are waiting to be recycled or deleted.
    reclaimed: VecDeque<ReclaimedSegment>,
    /// The number of rolls since a reusable segment was last reclaimed.
    rolls_since_reclaim: usize,
    surplus: Surplus,
    demand: SpareDemand,
    /// Reclaimed summaries that are waiting to be deleted. Their removal need not be durable.
    discarded: Vec<(PathBuf, Option<FileId>)>,
    job: Option<AllocatorJob>,
    /// Whether the job's operation is in flight, and since when.
    in_flight: bool,
    started_at: Monotonic,
    /// Whether zero-filling is limited to a share of the disk's time.
    is_throttled: bool,
    /// Whether a new or nearly empty WAL is being opened, in which case files are only allocated and not zero-filled.
    starts_small: bool,
    /// The earliest time of the next zero-fill write.
    next_fill_at: Monotonic,
    /// The time at which to try again after the disk was full.
    retry_at: Option<Monotonic>,
    backoff: Duration,
    /// The buffer for zero-fill writes, which is cached while spares are being created.
    zeros: Option<Bytes>,
}

impl SegmentAllocator {
    pub(crate) fn new(
        options: &Options,
        pool: BufferPool,
        next_header: SegmentHeader,
        spares: VecDeque<Spare>,
        next_spare_number: u64,
    ) -> SegmentAllocator {
        SegmentAllocator {
            dir: options.dir.clone(),
            pool,
            next_header,
            resized_bytes: None,
            durable: Lsn(0),
            spares_target: options.spares.max(RESERVED_SEGMENTS),
            allocation_policy: AllocationPolicy::new(options.allocate_from),
            active_midpoint: Lsn(0),
            next: None,
            spares,
            next_spare_number,
            allocated_bytes: 0,
            reclaimed: VecDeque::new(),
            rolls_since_reclaim: RECLAIM_WAIT_ROLLS,
            surplus: Surplus::new(options.surplus_retained_for),
            demand: SpareDemand::default(),
            discarded: Vec::new(),
            job: None,
            in_flight: false,
            started_at: Monotonic::default(),
            is_throttled: false,
            starts_small: false,
            next_fill_at: Monotonic::default(),
            retry_at: None,
            backoff: BACKOFF_MIN,
            zeros: None,
        }
    }

    pub(crate) fn pool(&self) -> BufferPool {
        self.pool.clone()
    }

    /// Records that a batch was written, and that the epoch is in use and durable up to `durable`.
    pub(crate) fn on_batch_durable(&mut self, durable: Lsn) {
        self.durable = durable;
        self.allocation_policy.record_batch();
    }

    /// The number of prepared segments: the next one and the spares.
    pub(crate) fn ready_count(&self) -> usize {
        usize::from(self.next.is_some()) + self.spares.len()
    }

    /// The total size of the prepared segments, in bytes.
    pub(crate) fn ready_bytes(&self) -> u64 {
        self.next
            .iter()
            .map(|next| next.header.bytes)
            .chain(self.spares.iter().map(|spare| spare.bytes))
            .sum()
    }

    /// Returns the bytes that new spares have allocated from the file system since the last call.
    pub(crate) fn take_allocated_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.allocated_bytes)
    }

    /// The time of the next retry, release of a spare or throttled write, if one is waiting.
    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        match self.job {
            None => Monotonic::earliest([self.retry_at, self.surplus.release_at()]),
            Some(AllocatorJob::Fill { .. }) if !self.in_flight => Some(self.next_fill_at),
            Some(_) => None,
        }
    }

    /// Makes recovery only allocate the files that it creates, without zero-filling.
    pub(crate) const fn start_small(&mut self) {
        self.starts_small = true;
    }

    /// Ends recovery mode. Zero-filling is now throttled, so that it does not delay appends.
    pub(crate) fn finish_recovery(&mut self) {
        debug_assert!(self.job.is_none(), "recovery must run its jobs to completion");
        (self.is_throttled, self.starts_small, self.zeros) = (true, false, None);
    }

    /// The length of new files.
    pub(crate) const fn segment_bytes(&self) -> u64 {
        self.next_header.bytes
    }

    /// Changes the length of new files, from the next job on.
    pub(crate) const fn resize(&mut self, segment_bytes: u64) {
        self.resized_bytes = Some(segment_bytes);
    }

    /// The pause after a zero-fill write, as a multiple of that write's duration. Appends have the disk to themselves
    /// meanwhile. The fewer segments are ready, the shorter the pause.
    fn pause_factor(&self) -> u32 {
        match self.ready_count() {
            _ if !self.is_throttled => 0,
            0 => 0,
            1 => 1,
            _ => 3,
        }
    }

    /// Whether batches would soon have to wait for the spare that is being prepared.
    fn is_urgent(&self) -> bool {
        self.is_throttled
            && self.durable >= self.active_midpoint
            && (self.next.is_none() || self.ready_count() < READY_MIN)
    }

    /// Whether the current job writes zeros.
    pub(crate) const fn is_filling(&self) -> bool {
        matches!(self.job, Some(AllocatorJob::Fill { .. }))
    }

    /// The files that the allocator has open.
    pub(crate) fn files(&self) -> impl Iterator<Item = FileId> {
        let job_file = self.job.as_ref().and_then(|job| self.job_file(job).1);
        let reclaimed = self
            .reclaimed
            .iter()
            .filter_map(|segment| segment.file)
            .chain(self.discarded.iter().filter_map(|(_, file)| *file));
        self.spares
            .iter()
            .map(|s| s.file)
            .chain(self.next.iter().map(|s| s.file))
            .chain(reclaimed)
            .chain(job_file)
    }

    /// Accepts a reclaimed segment, which becomes a spare, or is deleted if there are enough spares.
    pub(crate) fn recycle(&mut self, reclaimed: ReclaimedSegment) {
        if reclaimed.is_reusable {
            self.rolls_since_reclaim = 0;
        }
        self.reclaimed.push_back(reclaimed);
    }

    /// Accepts a file that is to be deleted and never recycled.
    pub(crate) fn discard(&mut self, path: PathBuf, file: Option<FileId>) {
        self.discarded.push((path, file));
    }

    /// The number of reclaimed files that are waiting for a job.
    pub(crate) fn backlog(&self) -> usize {
        self.reclaimed.len() + self.discarded.len()
    }

    /// Whether a reclaimed segment is still waiting to be recycled or deleted, so that its space is not available yet.
    pub(crate) fn is_recycling(&self) -> bool {
        use AllocatorJob::{
            CloseReclaimed, OpenRecycled, RemoveReclaimed, RenameReclaimed, SyncReclaimedName, SyncRemoval,
        };
        !self.reclaimed.is_empty()
            || matches!(
                self.job,
                Some(
                    CloseReclaimed { .. }
                        | RenameReclaimed { .. }
                        | SyncReclaimedName { .. }
                        | OpenRecycled { .. }
                        | RemoveReclaimed { .. }
                        | SyncRemoval { .. }
                )
            )
    }

    pub(crate) const fn set_demand(&mut self, demand: SpareDemand) {
        self.demand = demand;
    }

    /// Whether housekeeping may skip the allocator: no job is waiting to submit its next operation, and `demand` is
    /// what [`Self::set_demand`] last received.
    pub(crate) fn may_idle(&self, demand: SpareDemand) -> bool {
        (self.in_flight || self.job.is_none()) && self.demand == demand
    }

    /// The normal number of prepared segments, without a surplus.
    fn ready_baseline(&self) -> usize {
        self.demand.ready_min.max(self.spares_target + 1)
    }

    /// The number of prepared segments at which no further one is created.
    fn ready_target(&self) -> usize {
        let awaits_reclaim =
            self.rolls_since_reclaim < RECLAIM_WAIT_ROLLS && !self.demand.is_tight && self.retry_at.is_none();
        if awaits_reclaim { READY_MIN.max(self.demand.ready_min) } else { self.ready_baseline() }
    }

    /// The number of prepared segments at which reclaimed segments are deleted instead of recycled.
    fn ready_max(&self) -> usize {
        self.ready_baseline() + if self.demand.is_short { 0 } else { SURPLUS_MAX }
    }

    /// The number of spares that are to be replaced, because new files have become shorter.
    fn oversized_spares(&self) -> usize {
        let is_oversized = |spare: &&Spare| spare.bytes > self.segment_bytes() && !self.demand.is_short;
        self.spares.iter().filter(is_oversized).count()
    }

    /// Takes a spare that should be deleted now. Those of an outdated length go first, and are no surplus worth
    /// keeping, because the reserve for a full disk counts on the current length.
    fn take_unneeded_spare(&mut self, now: Monotonic) -> Option<Spare> {
        let has_surplus = self.ready_count() > self.ready_baseline();
        let is_due = self.surplus.is_release_due(has_surplus, now);
        let is_outdated = |spare: &Spare| spare.bytes != self.segment_bytes();
        if !(is_due || has_surplus && (self.demand.is_short || self.spares.iter().any(is_outdated))) {
            return None;
        }
        let spares = self.spares.iter().enumerate();
        let (position, _) = spares.max_by_key(|(_, spare)| (is_outdated(spare), spare.bytes))?;
        self.spares.remove(position)
    }

    /// Takes the prepared next segment, which a later job replaces with a spare.
    pub(crate) fn roll(&mut self) -> Option<Segment> {
        self.rolls_since_reclaim = self.rolls_since_reclaim.saturating_add(1);
        let next = self.next.take()?;
        self.allocation_policy.record_roll(next.header.bytes);
        self.active_midpoint = next.base().plus(next.header.bytes / 2);
        Some(next)
    }

    /// Returns the next operation, if there is work that is due at `now` and no operation is in flight.
    pub(crate) fn next_operation(&mut self, now: Monotonic) -> Option<Op> {
        if self.in_flight {
            return None;
        }
        if self.job.is_none() {
            self.job = Some(self.next_job(now)?);
        }
        if let Some(AllocatorJob::Fill { spare_number, file, .. }) = self.job {
            match self.allocation_policy.choose_method(self.is_urgent()) {
                method @ AllocationMethod::Allocated => {
                    self.job = Some(AllocatorJob::Allocate { spare_number, file, method })
                }
                _ if now < self.next_fill_at => return None,
                _ => {}
            }
        }
        let op = self.job.as_ref().map(|job| self.operation_for(job))?;
        (self.in_flight, self.started_at) = (true, now);
        Some(op)
    }

    /// Chooses the next job. In order of priority, it turns a spare into the next segment, recycles or deletes a file,
    /// or creates a spare.
    fn next_job(&mut self, now: Monotonic) -> Option<AllocatorJob> {
        if let Some(bytes) = self.resized_bytes.take() {
            (self.next_header.bytes, self.zeros) = (bytes, None);
            // A recycled file is taken to have the current length.
            self.reclaimed.iter_mut().for_each(|reclaimed| reclaimed.is_reusable = false);
            self.rolls_since_reclaim = RECLAIM_WAIT_ROLLS;
        }
        if self.next.is_none()
            && let Some(spare) = self.spares.pop_front()
        {
            let Spare { bytes, recycled, .. } = spare;
            let header = SegmentHeader { bytes, recycled, durable: self.durable, ..self.next_header };
            self.next_header.base = header.end();
            self.next_header.segment_seq += 1;
            return Some(AllocatorJob::ClaimSpare { spare, header });
        }
        if let Some(Spare { file, path, .. }) = self.take_unneeded_spare(now) {
            tidelog_types::Branch::SpareReleased.mark();
            return Some(AllocatorJob::CloseReclaimed { path, file, is_reusable: false });
        }
        // Deleting the files of a large log takes a long time, so it must not delay the next roll.
        let is_short_of_segments = self.ready_count() < READY_MIN && self.retry_at.is_none();
        if let Some(index) =
            self.reclaimed.iter().position(|reclaimed| reclaimed.is_reusable || !is_short_of_segments)
            && let Some(reclaimed) = self.reclaimed.remove(index)
        {
            return Some(self.reclaim_job(reclaimed));
        }
        if !is_short_of_segments && let Some((path, file)) = self.discarded.pop() {
            return Some(match file {
                Some(file) => AllocatorJob::CloseDiscarded { file, path },
                None => AllocatorJob::RemoveDiscarded { path },
            });
        }
        let needs_spare = self.ready_count() - self.oversized_spares()
            < self.ready_target().min(self.demand.created_max.unwrap_or(usize::MAX));
        // Reclaimed segments may have replaced the missing spare, so always clear an expired retry. Otherwise it would
        // keep the shard awake.
        self.retry_at.take_if(|retry_at| now >= *retry_at);
        if needs_spare && self.retry_at.is_none() {
            let spare_number = self.next_spare_number;
            self.next_spare_number += 1;
            return Some(AllocatorJob::Create { spare_number });
        }
        if !needs_spare {
            self.zeros = None;
        }
        None
    }

    fn reclaim_job(
        &mut self,
        ReclaimedSegment { path, file, is_reusable }: ReclaimedSegment,
    ) -> AllocatorJob {
        match file {
            Some(file) => AllocatorJob::CloseReclaimed { path, file, is_reusable },
            None if is_reusable && self.ready_count() < self.ready_max() => {
                let spare_number = self.next_spare_number;
                self.next_spare_number += 1;
                AllocatorJob::RenameReclaimed { spare_number, path }
            }
            None => AllocatorJob::RemoveReclaimed { path },
        }
    }

    /// The job step that extends the empty `file` to its full length.
    fn allocation_job(&mut self, spare_number: u64, file: FileId) -> AllocatorJob {
        let method = self.allocation_policy.choose_method(self.starts_small || self.is_urgent());
        if method != AllocationMethod::Filled {
            return AllocatorJob::Allocate { spare_number, file, method };
        }
        self.zeros = Some(self.zeros());
        AllocatorJob::Fill { spare_number, file, written_bytes: 0 }
    }

    fn zeros(&self) -> Bytes {
        self.zeros.clone().unwrap_or_else(|| {
            self.pool.take_zeroed(FILL_BYTES.min(self.next_header.bytes) as usize).freeze()
        })
    }

    fn operation_for(&self, job: &AllocatorJob) -> Op {
        let in_dir = |name: String| self.dir.join(name);
        match job {
            AllocatorJob::Create { spare_number } => {
                Op::Open { path: in_dir(name::filling(*spare_number)), mode: OpenMode::Create }
            }
            AllocatorJob::Allocate { file, method, .. } => Op::Allocate {
                file: *file,
                bytes: self.next_header.bytes,
                zeroed: *method == AllocationMethod::Zeroed,
            },
            AllocatorJob::Fill { file, written_bytes, .. } => {
                let bytes = FILL_BYTES.min(self.next_header.bytes - written_bytes) as usize;
                Op::Write { file: *file, offset: *written_bytes, data: vec![self.zeros().slice(..bytes)] }
            }
            AllocatorJob::Probe { file, offset, .. } => {
                Op::Write { file: *file, offset: *offset, data: vec![self.zeros().slice(..PAGE_BYTES)] }
            }
            AllocatorJob::SyncSpare { file, .. } => Op::Sync { file: *file },
            AllocatorJob::RenameToSpare { spare_number, .. } => Op::Rename {
                from: in_dir(name::filling(*spare_number)),
                to: in_dir(name::spare(*spare_number)),
            },
            AllocatorJob::ClaimSpare { spare, header } => {
                Op::Rename { from: spare.path.clone(), to: in_dir(name::unfinished(header.base)) }
            }
            AllocatorJob::WriteHeader { file, header } => {
                let mut pages = self.pool.take(2 * PAGE_BYTES);
                let mut page = [0; PAGE_BYTES];
                header.encode(&mut page);
                let (first, copy) = pages.split_at_mut(PAGE_BYTES);
                first.copy_from_slice(&page);
                copy.copy_from_slice(&page);
                Op::WriteDurable { file: *file, offset: 0, data: vec![pages.freeze()] }
            }
            AllocatorJob::RenameToSegment { header, .. } => Op::Rename {
                from: in_dir(name::unfinished(header.base)),
                to: in_dir(name::file(header.base)),
            },
            AllocatorJob::RenameReclaimed { spare_number, path } => {
                Op::Rename { from: path.clone(), to: in_dir(name::spare(*spare_number)) }
            }
            AllocatorJob::OpenRecycled { spare_number } => {
                Op::Open { path: in_dir(name::spare(*spare_number)), mode: OpenMode::ReadWrite }
            }
            // Fsync the directory before the next segment is reclaimed, so that the remaining segments are contiguous
            // after any crash.
            AllocatorJob::SyncSpareName { .. }
            | AllocatorJob::SyncSegmentName { .. }
            | AllocatorJob::SyncReclaimedName { .. }
            | AllocatorJob::SyncRemoval { .. } => Op::SyncDir { path: self.dir.clone() },
            AllocatorJob::CloseReclaimed { file, .. } | AllocatorJob::CloseDiscarded { file, .. } => {
                Op::CloseFile { file: *file }
            }
            AllocatorJob::RemoveDiscarded { path } | AllocatorJob::RemoveReclaimed { path } => {
                Op::Remove { path: path.clone() }
            }
        }
    }

    /// The current path of the job's file, and its handle if it is open. A failure would leave these behind.
    fn job_file(&self, job: &AllocatorJob) -> (PathBuf, Option<FileId>) {
        match job {
            AllocatorJob::Create { spare_number } => (self.dir.join(name::filling(*spare_number)), None),
            AllocatorJob::Allocate { spare_number, file, .. }
            | AllocatorJob::Fill { spare_number, file, .. }
            | AllocatorJob::Probe { spare_number, file, .. }
            | AllocatorJob::SyncSpare { spare_number, file }
            | AllocatorJob::RenameToSpare { spare_number, file } => {
                (self.dir.join(name::filling(*spare_number)), Some(*file))
            }
            AllocatorJob::SyncSpareName { spare_number, file } => {
                (self.dir.join(name::spare(*spare_number)), Some(*file))
            }
            AllocatorJob::ClaimSpare { spare, .. } => (spare.path.clone(), Some(spare.file)),
            AllocatorJob::WriteHeader { file, header } | AllocatorJob::RenameToSegment { file, header } => {
                (self.dir.join(name::unfinished(header.base)), Some(*file))
            }
            AllocatorJob::SyncSegmentName { file, header } => {
                (self.dir.join(name::file(header.base)), Some(*file))
            }
            AllocatorJob::RenameReclaimed { path, .. } => (path.clone(), None),
            AllocatorJob::SyncReclaimedName { spare_number }
            | AllocatorJob::OpenRecycled { spare_number } => {
                (self.dir.join(name::spare(*spare_number)), None)
            }
            AllocatorJob::CloseReclaimed { file, path, .. } | AllocatorJob::CloseDiscarded { file, path } => {
                (path.clone(), Some(*file))
            }
            AllocatorJob::RemoveDiscarded { path }
            | AllocatorJob::RemoveReclaimed { path }
            | AllocatorJob::SyncRemoval { path } => (path.clone(), None),
        }
    }

    /// Advances the job with its operation's result.
    pub(crate) fn on_complete(&mut self, result: Result<Output, IoError>, now: Monotonic) -> JobOutcome {
        self.in_flight = false;
        let Some(job) = self.job.take() else { return JobOutcome::Continue };
        let output = match result {
            Ok(output) => output,
            Err(error) => return self.on_operation_failed(job, error, now),
        };
        self.job = match job {
            AllocatorJob::Create { spare_number } => match output {
                Output::Opened { file, .. } => Some(self.allocation_job(spare_number, file)),
                _ => None,
            },
            AllocatorJob::Allocate { spare_number, file, .. } => {
                Some(AllocatorJob::SyncSpare { spare_number, file })
            }
            AllocatorJob::Fill { spare_number, file, written_bytes } => {
                self.next_fill_at =
                    now.after((now.since(self.started_at) * self.pause_factor()).min(FILL_PAUSE_MAX));
                let written_bytes = written_bytes + FILL_BYTES.min(self.next_header.bytes - written_bytes);
                if written_bytes < self.next_header.bytes {
                    Some(AllocatorJob::Fill { spare_number, file, written_bytes })
                } else {
                    Some(AllocatorJob::SyncSpare { spare_number, file })
                }
            }
            // The probe succeeded and so explains nothing. Report the original short write.
            AllocatorJob::Probe { spare_number, file, offset, short_write } => {
                let job =
                    AllocatorJob::Probe { spare_number, file, offset, short_write: short_write.clone() };
                return self.on_error(&job, short_write, now);
            }
            AllocatorJob::SyncSpare { spare_number, file } => {
                Some(AllocatorJob::RenameToSpare { spare_number, file })
            }
            AllocatorJob::RenameToSpare { spare_number, file } => {
                Some(AllocatorJob::SyncSpareName { spare_number, file })
            }
            AllocatorJob::SyncSpareName { spare_number, file } => {
                self.backoff = BACKOFF_MIN;
                self.allocated_bytes += self.next_header.bytes;
                let path = self.dir.join(name::spare(spare_number));
                self.spares.push_back(Spare { file, path, bytes: self.next_header.bytes, recycled: false });
                None
            }
            AllocatorJob::CloseReclaimed { path, is_reusable, .. } => {
                Some(self.reclaim_job(ReclaimedSegment { path, file: None, is_reusable }))
            }
            AllocatorJob::RenameReclaimed { spare_number, .. } => {
                Some(AllocatorJob::SyncReclaimedName { spare_number })
            }
            AllocatorJob::RemoveReclaimed { path } => Some(AllocatorJob::SyncRemoval { path }),
            AllocatorJob::SyncRemoval { .. } => None,
            AllocatorJob::SyncReclaimedName { spare_number } => {
                Some(AllocatorJob::OpenRecycled { spare_number })
            }
            AllocatorJob::OpenRecycled { spare_number } => {
                if let Output::Opened { file, .. } = output {
                    self.backoff = BACKOFF_MIN;
                    self.retry_at = None;
                    let path = self.dir.join(name::spare(spare_number));
                    self.spares.push_back(Spare {
                        file,
                        path,
                        bytes: self.next_header.bytes,
                        recycled: true,
                    });
                }
                None
            }
            AllocatorJob::ClaimSpare { spare, header } => {
                Some(AllocatorJob::WriteHeader { file: spare.file, header })
            }
            AllocatorJob::WriteHeader { file, header } => {
                Some(AllocatorJob::RenameToSegment { file, header })
            }
            AllocatorJob::RenameToSegment { file, header } => {
                Some(AllocatorJob::SyncSegmentName { file, header })
            }
            AllocatorJob::SyncSegmentName { file, header } => {
                self.next = Some(Segment { file, path: self.dir.join(name::file(header.base)), header });
                None
            }
            AllocatorJob::CloseDiscarded { path, .. } => Some(AllocatorJob::RemoveDiscarded { path }),
            AllocatorJob::RemoveDiscarded { .. } => None,
        };
        JobOutcome::Continue
    }

    /// Handles the failures that a step expects, and passes all others to [`Self::on_error`].
    fn on_operation_failed(&mut self, job: AllocatorJob, error: IoError, now: Monotonic) -> JobOutcome {
        match job {
            // The cause may be the disk, a quota or the file size limit. A further write reports which.
            AllocatorJob::Fill { spare_number, file, written_bytes }
                if error.kind == IoErrorKind::ShortWrite =>
            {
                let end = written_bytes + FILL_BYTES.min(self.next_header.bytes - written_bytes);
                let offset = end - PAGE_BYTES as u64;
                self.job = Some(AllocatorJob::Probe { spare_number, file, offset, short_write: error });
                JobOutcome::Continue
            }
            job if error.kind == IoErrorKind::ShortWrite => self.on_error(&job, error, now),
            AllocatorJob::Allocate { spare_number, file, method }
                if error.kind == IoErrorKind::Unsupported =>
            {
                tracing::debug!(dir = %self.dir.display(), ?method, "this segment allocation method is not supported");
                self.allocation_policy.mark_unsupported(method);
                self.job = Some(self.allocation_job(spare_number, file));
                JobOutcome::Continue
            }
            AllocatorJob::RemoveReclaimed { path } | AllocatorJob::RemoveDiscarded { path } => {
                match error.kind {
                    IoErrorKind::NotFound => JobOutcome::Continue,
                    _ => JobOutcome::Undeletable(path, error),
                }
            }
            job => self.on_error(&job, error, now),
        }
    }

    /// Passes the LSN range of a segment that `job` failed to create on to the next segment, because an epoch's
    /// segments must be contiguous.
    fn release_lsn_range(&mut self, job: &AllocatorJob) {
        if let AllocatorJob::ClaimSpare { header, .. }
        | AllocatorJob::WriteHeader { header, .. }
        | AllocatorJob::RenameToSegment { header, .. } = job
        {
            self.next_header = SegmentHeader { bytes: self.next_header.bytes, recycled: false, ..*header };
        }
    }

    fn on_error(&mut self, job: &AllocatorJob, error: IoError, now: Monotonic) -> JobOutcome {
        let (path, file) = self.job_file(job);
        if matches!(job, AllocatorJob::CloseDiscarded { .. }) {
            // Nothing depends on this file, and the next recovery removes it.
            return JobOutcome::Continue;
        }
        // A file that cannot be reused is deleted, and a new one replaces it.
        let is_reusing_file = matches!(
            job,
            AllocatorJob::RenameReclaimed { .. }
                | AllocatorJob::OpenRecycled { .. }
                | AllocatorJob::ClaimSpare { .. }
        );
        if is_reusing_file && matches!(error.kind, IoErrorKind::Denied | IoErrorKind::NotFound) {
            tracing::warn!(%error, "cannot reuse a file as a segment; deleting it");
            self.release_lsn_range(job);
            self.reclaimed.push_back(ReclaimedSegment { path, file, is_reusable: false });
            return JobOutcome::Continue;
        }
        // A short write to a new spare that the probe does not explain most likely means a full disk.
        let is_unexplained_short_write =
            error.kind == IoErrorKind::ShortWrite && matches!(job, AllocatorJob::Probe { .. });
        if (is_unexplained_short_write || error.kind == IoErrorKind::NoSpace)
            && !matches!(job, AllocatorJob::SyncSegmentName { .. })
        {
            self.retry_at = Some(now.after(self.backoff));
            self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
            self.zeros = None;
            self.release_lsn_range(job);
            self.job = file.map(|file| AllocatorJob::CloseDiscarded { file, path });
            return JobOutcome::NoSpace(error);
        }
        let operation = match job {
            AllocatorJob::Fill { .. } | AllocatorJob::Probe { .. } | AllocatorJob::SyncSpare { .. } => {
                "filling a spare segment"
            }
            AllocatorJob::Allocate { .. } => "allocating a spare segment",
            AllocatorJob::WriteHeader { .. } => "writing a segment header",
            AllocatorJob::SyncSpareName { .. } | AllocatorJob::SyncSegmentName { .. } => {
                "syncing the directory"
            }
            AllocatorJob::CloseReclaimed { .. }
            | AllocatorJob::RenameReclaimed { .. }
            | AllocatorJob::OpenRecycled { .. } => "recycling a segment",
            AllocatorJob::SyncReclaimedName { .. } | AllocatorJob::SyncRemoval { .. } => {
                "syncing the directory"
            }
            _ => "creating a segment",
        };
        JobOutcome::Failed(WalError { file: path, offset: 0, operation, error })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_io::Io;
    use tidelog_types::{Incarnation, NodeId, ShardId};

    const SEGMENT_BYTES: u64 = 4 * FILL_BYTES;

    /// An allocator on a fake file system that supports only some allocation methods. `methods` records the operations
    /// that extended files.
    struct Harness {
        allocator: SegmentAllocator,
        supported: &'static [AllocationMethod],
        methods: Vec<AllocationMethod>,
    }

    impl Harness {
        /// Returns an allocator as it is after recovery, with the active segment.
        fn opened(allocate_from: u64, supported: &'static [AllocationMethod]) -> (Harness, Segment) {
            let node = NodeId(1);
            let shard = ShardId(0);
            let incarnation = Incarnation(1);
            let options = Options { allocate_from, ..Options::new("wal", node, shard, incarnation) };
            let header = SegmentHeader::nth(0, SEGMENT_BYTES);
            let pool = tidelog_sim::World::new(1).boot(1).buffers();
            let allocator = SegmentAllocator::new(&options, pool, header, VecDeque::new(), 1);
            let mut harness = Harness { allocator, supported, methods: Vec::new() };
            harness.run();
            let active = harness.allocator.roll().unwrap();
            harness.run();
            harness.allocator.finish_recovery();
            (harness, active)
        }

        /// Runs the operations that are due at time 0. Each takes a moment, so throttled zero-filling pauses after one
        /// write.
        fn run(&mut self) {
            while let Some(op) = self.allocator.next_operation(Monotonic(0)) {
                let method = match op {
                    Op::Allocate { zeroed, .. } => {
                        Some(if zeroed { AllocationMethod::Zeroed } else { AllocationMethod::Allocated })
                    }
                    Op::Write { .. } => Some(AllocationMethod::Filled),
                    _ => None,
                };
                self.methods.extend(method);
                let result = match op {
                    Op::Open { .. } => Ok(Output::Opened { file: FileId(1), bytes: 0 }),
                    Op::Allocate { .. } if !self.supported.contains(&method.unwrap()) => Err(IoError {
                        kind: IoErrorKind::Unsupported,
                        operation: "allocate",
                        subject: String::new(),
                        message: String::new(),
                    }),
                    _ => Ok(Output::Done),
                };
                let now = Monotonic(self.allocator.is_throttled.into());
                assert!(matches!(self.allocator.on_complete(result, now), JobOutcome::Continue));
            }
        }

        /// Fills `active` with `batches` batches, and rolls to the next segment.
        fn fill_and_roll(&mut self, active: &Segment, batches: u64) -> Segment {
            (0..batches).for_each(|_| self.allocator.on_batch_durable(active.header.end()));
            let next = self.allocator.roll().unwrap();
            self.methods.clear();
            self.run();
            next
        }
    }

    /// Opening creates four files (the active segment, the next one and two spares), each with four zero-fill writes.
    #[test]
    fn unsupported_allocation_method_is_tried_only_once() {
        let (harness, _) = Harness::opened(0, &[]);
        assert_eq!(
            harness.methods,
            [&[AllocationMethod::Zeroed, AllocationMethod::Allocated][..], &[AllocationMethod::Filled; 16]]
                .concat()
        );
        assert_eq!(harness.allocator.ready_count(), 3);
    }

    #[test]
    fn zero_fill_is_skipped_if_device_zeroes_blocks() {
        let (harness, _) = Harness::opened(u64::MAX, &[AllocationMethod::Zeroed]);
        assert_eq!(
            (harness.methods, harness.allocator.ready_count()),
            (vec![AllocationMethod::Zeroed; 4], 3)
        );
    }

    /// With four batches per segment, the mean batch size reaches the threshold and the spare is only allocated. With
    /// five, throttled zero-filling falls behind, until the WAL passes the midpoint of the active segment and the rest
    /// of the spare is allocated.
    #[test]
    fn large_batches_skip_zero_fill_and_small_batches_never_wait() {
        let (mut harness, active) = Harness::opened(FILL_BYTES, &[AllocationMethod::Allocated]);
        let active = harness.fill_and_roll(&active, 4);
        assert_eq!(
            (&harness.methods[..], harness.allocator.ready_count()),
            (&[AllocationMethod::Allocated][..], 3)
        );
        let active = harness.fill_and_roll(&active, 5);
        assert_eq!(
            (&harness.methods[..], harness.allocator.ready_count()),
            (&[AllocationMethod::Filled][..], 2)
        );
        let active = harness.fill_and_roll(&active, 5);
        assert_eq!(
            (&harness.methods[..], harness.allocator.ready_count()),
            (&[][..], 1),
            "the spare is not urgent before the midpoint of the active segment"
        );
        harness.allocator.on_batch_durable(active.base().plus(SEGMENT_BYTES / 2));
        harness.run();
        assert_eq!(
            (&harness.methods[..], harness.allocator.ready_count()),
            (&[AllocationMethod::Allocated][..], 2)
        );
        assert!(harness.allocator.next.is_some());
    }

    /// Regression test for simulation seed 5153: an expired retry was never cleared, so the shard never slept.
    #[test]
    fn retry_is_cleared_once_reclaimed_segments_suffice() {
        let header = SegmentHeader::nth(0, 1 << 20);
        let spare = |n| Spare { file: FileId(n), path: PathBuf::new(), bytes: header.bytes, recycled: true };
        let spares = (1..=2).map(spare).collect();
        let options = Options::new("wal", header.node, header.shard, header.incarnation);
        let mut allocator = SegmentAllocator::new(&options, BufferPool::new(0), header, spares, 5);
        allocator.next = Some(Segment { file: FileId(0), path: PathBuf::new(), header });
        allocator.retry_at = Some(Monotonic(10));
        assert!(allocator.next_operation(Monotonic(10)).is_none());
        assert_eq!(allocator.next_deadline(), None);
    }

    #[test]
    fn surplus_of_an_outdated_length_is_deleted_at_once() {
        let (Harness { mut allocator, .. }, _) = Harness::opened(0, &[]);
        let short_spare = Spare { bytes: SEGMENT_BYTES / 2, ..allocator.spares[0].clone() };
        allocator.spares.extend(vec![short_spare; 5]);
        let deleted = Vec::from_iter(std::iter::from_fn(|| allocator.take_unneeded_spare(Monotonic(0))));
        assert!(deleted.len() >= 4 && deleted.iter().all(|spare| spare.bytes < SEGMENT_BYTES), "{deleted:?}");
    }
}
