//! The preparation and recycling of segments: the next segment and the spares.
//!
//! One job with one operation runs at a time, alongside the batches, so that a roll finds the next segment ready. A new
//! spare is a file of zeros, written in bounded pieces or only allocated ([`super::preparation`]), and synced under a
//! temporary name. If the zeros are late, the rest is allocated, so that no batch waits for them.
//!
//! To become a segment, a spare is renamed to a temporary name (so that a late write of an earlier process can never
//! reach a file in use), given its header, synced and renamed to its base, and the directory is synced. So a file with a
//! segment's name always has a valid header. Files with temporary names are removed when the WAL is opened.
//!
//! A reclaimed segment is first renamed to a spare, and the directory is synced. Its old bytes stay, which its next
//! header records; their segment number marks them as stale. While segments are being reclaimed, no new one is
//! zero-filled as long as one is left to continue with, because the next reclaimed one saves that writing. For the same
//! reason a burst of reclaimed segments is kept, within a bound.
//!
//! The opening of a young WAL may make short segments, so that an empty one takes little time and space. They are not
//! recycled.
//!
//! The jobs are plain state machines. The running WAL drives them over its ring, and an opening runs them to
//! completion.

use crate::error::WalError;
use crate::format::SegmentHeader;
use crate::options::Options;
use crate::segment::name;
use crate::segment::preparation::{AllocationMethod, Preparation};
use bytes::Bytes;
use core::time::Duration;
use std::collections::VecDeque;
use std::path::PathBuf;
use tidelog_io::{BufferPool, FileId, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Lsn, Monotonic};

/// Bytes of one write of zeros.
const FILL_BYTES: u64 = 1 << 20;
/// Prepared segments that entries may not use on a full disk. One is for control records or the next epoch. The other
/// is for the epoch after that, which then reclaims its predecessor's segment.
pub const RESERVED_SEGMENTS: usize = 2;
/// For this many rolls after a segment was last reclaimed, the allocator waits for another instead of creating one.
const ROLLS_PATIENT: usize = 8;
/// With fewer segments ready, a new one is created even if a reclaimed one is expected, so that the roll after next
/// does not wait.
const READY_MIN: usize = 2;
/// Surplus spares are kept for as many rolls as happen between two reclaims. Their limit is `SURPLUS_MIN`, or half of
/// the WAL's segments and of its budget if that is more: a pass frees that many at once.
const SURPLUS_MIN: usize = 4;
/// The absolute limit on surplus spares.
const SURPLUS_MAX: usize = 32;
/// Maximum pause between two writes of zeros.
const REST_MAX: Duration = Duration::from_millis(200);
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

/// A reclaimed file.
#[derive(Debug)]
pub(crate) struct ReclaimedSegment {
    pub(crate) path: PathBuf,
    pub(crate) file: Option<FileId>,
    /// Whether it may become a spare.
    pub(crate) fits: bool,
}

/// The facts about the WAL and its disk that decide how many spares there are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Pressure {
    /// The number of segments in the WAL, up to its budget.
    pub(crate) live: usize,
    /// Whether space is tight. Then no surplus is kept, and no reclaimed segment is waited for.
    pub(crate) tight: bool,
    /// The number of ready segments that is kept in any case.
    pub(crate) least: usize,
}

#[derive(Debug)]
enum AllocatorJob {
    Create {
        number: u64,
    },
    Allocate {
        number: u64,
        file: FileId,
        way: AllocationMethod,
    },
    Fill {
        number: u64,
        file: FileId,
        written: u64,
    },
    /// After a short write of zeros, its last page is written again to learn the cause.
    Probe {
        number: u64,
        file: FileId,
        at: u64,
        short: IoError,
    },
    SyncFilled {
        number: u64,
        file: FileId,
    },
    NameFilled {
        number: u64,
        file: FileId,
    },
    SyncSpareName {
        number: u64,
        file: FileId,
    },
    Claim {
        spare: Spare,
        header: SegmentHeader,
    },
    Head {
        file: FileId,
        header: SegmentHeader,
    },
    NameHeaded {
        file: FileId,
        header: SegmentHeader,
    },
    SyncSegmentName {
        file: FileId,
        header: SegmentHeader,
    },
    CloseReturned {
        path: PathBuf,
        file: FileId,
        fits: bool,
    },
    NameReturned {
        number: u64,
        path: PathBuf,
    },
    SyncReturned {
        number: u64,
    },
    DropReturned {
        path: PathBuf,
    },
    SyncDropped {
        path: PathBuf,
    },
    OpenReturned {
        number: u64,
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
    /// Go on: there is a further operation, or the job is done.
    On,
    /// The disk is full. The partial file is being removed.
    NoSpace(IoError),
    /// A file that nothing needs could not be deleted. Only its space is lost.
    Undeletable(PathBuf, IoError),
    /// An error that fails the WAL until it is reopened.
    Failed(WalError),
}

/// The state machine that prepares and recycles segments.
#[derive(Debug)]
pub(crate) struct SegmentAllocator {
    dir: PathBuf,
    pool: BufferPool,
    /// Header of the next segment to be made. Its length is that of new files.
    upcoming: SegmentHeader,
    /// Everything of the epoch before this position is durable. 0 means that the epoch is not in use yet.
    durable: Lsn,
    spares: usize,
    preparation: Preparation,
    /// The middle of the active segment. From there on the next roll has to be possible.
    middle: Lsn,
    pub(crate) next: Option<Segment>,
    pub(crate) free: VecDeque<Spare>,
    spare_number: u64,
    /// Bytes taken from the file system since the last call of `taken`.
    taken: u64,
    returned: VecDeque<ReclaimedSegment>,
    /// Rolls since a reusable segment was last reclaimed.
    rolls: usize,
    /// The recent number of rolls between two reclaims.
    burst: usize,
    pressure: Pressure,
    /// Reclaimed summaries. Their removal need not be durable.
    discarded: Vec<(PathBuf, Option<FileId>)>,
    job: Option<AllocatorJob>,
    /// Whether the job's operation is under way, and since when.
    running: bool,
    began: Monotonic,
    /// Whether zero-filling is limited to a share of the disk's time.
    paced: bool,
    /// Whether this is the opening of a young WAL, which waits for no zeros.
    is_young: bool,
    /// The earliest time of the next write of zeros.
    fill_at: Monotonic,
    retry: Option<Monotonic>,
    backoff: Duration,
    zeros: Option<Bytes>,
}

impl SegmentAllocator {
    pub(crate) fn new(
        options: &Options,
        pool: BufferPool,
        upcoming: SegmentHeader,
        free: VecDeque<Spare>,
        spare_number: u64,
    ) -> SegmentAllocator {
        SegmentAllocator {
            dir: options.dir.clone(),
            pool,
            upcoming,
            durable: Lsn(0),
            spares: options.spares.max(RESERVED_SEGMENTS),
            preparation: Preparation::new(options.allocate_from),
            middle: Lsn(0),
            next: None,
            free,
            spare_number,
            taken: 0,
            returned: VecDeque::new(),
            rolls: ROLLS_PATIENT,
            burst: 0,
            pressure: Pressure::default(),
            discarded: Vec::new(),
            job: None,
            running: false,
            began: Monotonic::default(),
            paced: false,
            is_young: false,
            fill_at: Monotonic::default(),
            retry: None,
            backoff: BACKOFF_MIN,
            zeros: None,
        }
    }

    pub(crate) fn pool(&self) -> BufferPool {
        self.pool.clone()
    }

    /// Records that a batch was written, and that the epoch is in use and durable up to `durable`.
    pub(crate) fn note_durable(&mut self, durable: Lsn) {
        self.durable = durable;
        self.preparation.note_batch();
    }

    /// The number of prepared segments: the next one and the spares.
    pub(crate) fn ready(&self) -> usize {
        usize::from(self.next.is_some()) + self.free.len()
    }

    /// The bytes of the prepared segments.
    pub(crate) fn ready_bytes(&self) -> u64 {
        self.next.iter().map(|next| next.header.bytes).chain(self.free.iter().map(|spare| spare.bytes)).sum()
    }

    /// Bytes that new spares took from the file system since the last call.
    pub(crate) fn taken(&mut self) -> u64 {
        std::mem::take(&mut self.taken)
    }

    /// The time of the next retry or paced write, if one is waiting.
    pub(crate) fn retry_at(&self) -> Option<Monotonic> {
        match self.job {
            None => self.retry,
            Some(AllocatorJob::Fill { .. }) if !self.running => Some(self.fill_at),
            Some(_) => None,
        }
    }

    /// Makes the files of this opening short, and only allocates them.
    pub(crate) fn start_small(&mut self, bytes: u64) {
        (self.upcoming.bytes, self.is_young) = (bytes, true);
    }

    /// Ends the opening. New files get `segment_bytes`, and their zeros are paced, so that they do not delay traffic.
    pub(crate) fn pace(&mut self, segment_bytes: u64) {
        debug_assert!(self.job.is_none(), "an opening runs its jobs to completion");
        (self.paced, self.is_young, self.upcoming.bytes, self.zeros) = (true, false, segment_bytes, None);
    }

    /// The pause after a write of zeros, as a multiple of that write's duration. Traffic has the disk meanwhile.
    fn pause_factor(&self) -> u32 {
        match self.ready() {
            _ if !self.paced => 0,
            0 => 0,
            1 => 1,
            _ => 3,
        }
    }

    /// Whether batches would soon have to wait for the spare that is being made.
    fn is_urgent(&self) -> bool {
        self.paced && self.durable >= self.middle && (self.next.is_none() || self.ready() < READY_MIN)
    }

    /// Whether the current job writes zeros.
    pub(crate) const fn is_filling(&self) -> bool {
        matches!(self.job, Some(AllocatorJob::Fill { .. }))
    }

    /// The files that are open.
    pub(crate) fn files(&self) -> impl Iterator<Item = FileId> {
        let job = self.job.as_ref().and_then(|job| self.leftovers(job).1);
        let returned =
            self.returned.iter().filter_map(|r| r.file).chain(self.discarded.iter().filter_map(|d| d.1));
        self.free.iter().map(|s| s.file).chain(self.next.iter().map(|s| s.file)).chain(returned).chain(job)
    }

    /// Accepts a reclaimed segment, which becomes a spare, or is removed if there are enough.
    pub(crate) fn give_back(&mut self, returned: ReclaimedSegment) {
        if returned.fits && self.rolls > 0 {
            self.burst = self.rolls.max(self.burst - self.burst.div_ceil(8));
            self.rolls = 0;
        }
        self.returned.push_back(returned);
    }

    /// Accepts a file that is only removed.
    pub(crate) fn discard(&mut self, path: PathBuf, file: Option<FileId>) {
        self.discarded.push((path, file));
    }

    /// The number of reclaimed files that wait for their jobs.
    pub(crate) fn backlog(&self) -> usize {
        self.returned.len() + self.discarded.len()
    }

    /// Whether a reclaimed file has not given its space back yet.
    pub(crate) fn is_recycling(&self) -> bool {
        use AllocatorJob::{
            CloseReturned, DropReturned, NameReturned, OpenReturned, SyncDropped, SyncReturned,
        };
        !self.returned.is_empty()
            || matches!(
                self.job,
                Some(
                    CloseReturned { .. }
                        | NameReturned { .. }
                        | SyncReturned { .. }
                        | OpenReturned { .. }
                        | DropReturned { .. }
                        | SyncDropped { .. }
                )
            )
    }

    pub(crate) const fn set_pressure(&mut self, pressure: Pressure) {
        self.pressure = pressure;
    }

    /// Whether no job pauses, and [`Self::set_pressure`] has been told these values.
    pub(crate) fn may_idle(&self, pressure: Pressure) -> bool {
        (self.running || self.job.is_none()) && self.pressure == pressure
    }

    /// The number of ready segments without a surplus.
    fn usual(&self) -> usize {
        self.pressure.least.max(self.spares + 1)
    }

    /// The number of ready segments at which no further one is created.
    fn wanted(&self) -> usize {
        let waits = self.rolls < ROLLS_PATIENT && !self.pressure.tight && self.retry.is_none();
        if waits { READY_MIN.max(self.pressure.least) } else { self.usual() }
    }

    /// The number of ready segments at which reclaimed ones are removed.
    fn kept(&self) -> usize {
        let most = (self.pressure.live / 2).clamp(SURPLUS_MIN, SURPLUS_MAX);
        self.usual() + if self.pressure.tight { 0 } else { self.burst.min(most) }
    }

    /// Whether more segments are ready than a WAL without traffic needs.
    pub(crate) fn has_surplus(&self) -> bool {
        self.ready() > self.usual()
    }

    /// Removes the surplus, and keeps none until the WAL rolls again.
    pub(crate) fn drop_surplus(&mut self) {
        (self.burst, self.rolls) = (0, 0);
        while self.has_surplus()
            && let Some(Spare { file, path, .. }) = self.free.pop_back()
        {
            self.returned.push_back(ReclaimedSegment { path, file: Some(file), fits: false });
        }
    }

    /// Takes the next segment, which then has to be replaced.
    pub(crate) fn roll(&mut self) -> Option<Segment> {
        self.rolls = self.rolls.saturating_add(1);
        let next = self.next.take()?;
        self.preparation.note_roll(next.header.bytes);
        self.middle = next.base().plus(next.header.bytes / 2);
        Some(next)
    }

    /// Returns the next operation, if there is work that is due at `now` and no operation is in flight.
    pub(crate) fn operation(&mut self, now: Monotonic) -> Option<Op> {
        if self.running {
            return None;
        }
        if self.job.is_none() {
            self.job = Some(self.begin(now)?);
        }
        if let Some(AllocatorJob::Fill { number, file, .. }) = self.job {
            match self.preparation.way(self.is_urgent()) {
                way @ AllocationMethod::Allocated => {
                    self.job = Some(AllocatorJob::Allocate { number, file, way })
                }
                _ if now < self.fill_at => return None,
                _ => {}
            }
        }
        let op = self.job.as_ref().map(|job| self.op(job))?;
        (self.running, self.began) = (true, now);
        Some(op)
    }

    fn begin(&mut self, now: Monotonic) -> Option<AllocatorJob> {
        if self.next.is_none()
            && let Some(spare) = self.free.pop_front()
        {
            let Spare { bytes, recycled, .. } = spare;
            let header = SegmentHeader { bytes, recycled, durable: self.durable, ..self.upcoming };
            self.upcoming.base = header.end();
            self.upcoming.segment_seq += 1;
            return Some(AllocatorJob::Claim { spare, header });
        }
        // Removing the files of a large log takes long, and the next roll does not wait for it.
        let is_starved = self.ready() < READY_MIN && self.retry.is_none();
        if let Some(at) = self.returned.iter().position(|returned| returned.fits || !is_starved)
            && let Some(returned) = self.returned.remove(at)
        {
            return Some(self.take_back(returned));
        }
        if !is_starved && let Some((path, file)) = self.discarded.pop() {
            return Some(match file {
                Some(file) => AllocatorJob::CloseDiscarded { file, path },
                None => AllocatorJob::RemoveDiscarded { path },
            });
        }
        let missing = self.ready() < self.wanted();
        // Reclaimed segments may have replaced the missing spare. A retry that stayed due would keep the shard awake.
        self.retry.take_if(|at| now >= *at);
        if missing && self.retry.is_none() {
            let number = self.spare_number;
            self.spare_number += 1;
            return Some(AllocatorJob::Create { number });
        }
        if !missing {
            self.zeros = None;
        }
        None
    }

    fn take_back(&mut self, ReclaimedSegment { path, file, fits }: ReclaimedSegment) -> AllocatorJob {
        match file {
            Some(file) => AllocatorJob::CloseReturned { path, file, fits },
            None if fits && self.ready() < self.kept() => {
                let number = self.spare_number;
                self.spare_number += 1;
                AllocatorJob::NameReturned { number, path }
            }
            None => AllocatorJob::DropReturned { path },
        }
    }

    /// The job that gives the empty `file` its length.
    fn prepare(&mut self, number: u64, file: FileId) -> AllocatorJob {
        let way = self.preparation.way(self.is_young || self.is_urgent());
        if way != AllocationMethod::Filled {
            return AllocatorJob::Allocate { number, file, way };
        }
        self.zeros = Some(self.zeros());
        AllocatorJob::Fill { number, file, written: 0 }
    }

    fn zeros(&self) -> Bytes {
        self.zeros
            .clone()
            .unwrap_or_else(|| self.pool.take_zeroed(FILL_BYTES.min(self.upcoming.bytes) as usize).freeze())
    }

    fn op(&self, job: &AllocatorJob) -> Op {
        let at = |name: String| self.dir.join(name);
        match job {
            AllocatorJob::Create { number } => {
                Op::Open { path: at(name::filling(*number)), mode: OpenMode::Create }
            }
            AllocatorJob::Allocate { file, way, .. } => Op::Allocate {
                file: *file,
                bytes: self.upcoming.bytes,
                zeroed: *way == AllocationMethod::Zeroed,
            },
            AllocatorJob::Fill { file, written, .. } => {
                let bytes = FILL_BYTES.min(self.upcoming.bytes - written) as usize;
                Op::Write { file: *file, offset: *written, data: vec![self.zeros().slice(..bytes)] }
            }
            AllocatorJob::Probe { file, at, .. } => {
                Op::Write { file: *file, offset: *at, data: vec![self.zeros().slice(..PAGE_BYTES)] }
            }
            AllocatorJob::SyncFilled { file, .. } => Op::Sync { file: *file },
            AllocatorJob::NameFilled { number, .. } => {
                Op::Rename { from: at(name::filling(*number)), to: at(name::spare(*number)) }
            }
            AllocatorJob::Claim { spare, header } => {
                Op::Rename { from: spare.path.clone(), to: at(name::unfinished(header.base)) }
            }
            AllocatorJob::Head { file, header } => {
                let mut pages = self.pool.take(2 * PAGE_BYTES);
                let mut page = [0; PAGE_BYTES];
                header.encode(&mut page);
                let (first, copy) = pages.split_at_mut(PAGE_BYTES);
                first.copy_from_slice(&page);
                copy.copy_from_slice(&page);
                Op::WriteDurable { file: *file, offset: 0, data: vec![pages.freeze()] }
            }
            AllocatorJob::NameHeaded { header, .. } => {
                Op::Rename { from: at(name::unfinished(header.base)), to: at(name::file(header.base)) }
            }
            AllocatorJob::NameReturned { number, path } => {
                Op::Rename { from: path.clone(), to: at(name::spare(*number)) }
            }
            AllocatorJob::OpenReturned { number } => {
                Op::Open { path: at(name::spare(*number)), mode: OpenMode::ReadWrite }
            }
            // Sync before the next segment is reclaimed, so that the remaining segments are contiguous after any crash.
            AllocatorJob::SyncSpareName { .. }
            | AllocatorJob::SyncSegmentName { .. }
            | AllocatorJob::SyncReturned { .. }
            | AllocatorJob::SyncDropped { .. } => Op::SyncDir { path: self.dir.clone() },
            AllocatorJob::CloseReturned { file, .. } | AllocatorJob::CloseDiscarded { file, .. } => {
                Op::CloseFile { file: *file }
            }
            AllocatorJob::RemoveDiscarded { path } | AllocatorJob::DropReturned { path } => {
                Op::Remove { path: path.clone() }
            }
        }
    }

    /// The current path of the job's file, and the file if it is open. A failure would leave these behind.
    fn leftovers(&self, job: &AllocatorJob) -> (PathBuf, Option<FileId>) {
        match job {
            AllocatorJob::Create { number } => (self.dir.join(name::filling(*number)), None),
            AllocatorJob::Allocate { number, file, .. }
            | AllocatorJob::Fill { number, file, .. }
            | AllocatorJob::Probe { number, file, .. }
            | AllocatorJob::SyncFilled { number, file }
            | AllocatorJob::NameFilled { number, file } => {
                (self.dir.join(name::filling(*number)), Some(*file))
            }
            AllocatorJob::SyncSpareName { number, file } => {
                (self.dir.join(name::spare(*number)), Some(*file))
            }
            AllocatorJob::Claim { spare, .. } => (spare.path.clone(), Some(spare.file)),
            AllocatorJob::Head { file, header } | AllocatorJob::NameHeaded { file, header } => {
                (self.dir.join(name::unfinished(header.base)), Some(*file))
            }
            AllocatorJob::SyncSegmentName { file, header } => {
                (self.dir.join(name::file(header.base)), Some(*file))
            }
            AllocatorJob::NameReturned { path, .. } => (path.clone(), None),
            AllocatorJob::SyncReturned { number } | AllocatorJob::OpenReturned { number } => {
                (self.dir.join(name::spare(*number)), None)
            }
            AllocatorJob::CloseReturned { file, path, .. } | AllocatorJob::CloseDiscarded { file, path } => {
                (path.clone(), Some(*file))
            }
            AllocatorJob::RemoveDiscarded { path }
            | AllocatorJob::DropReturned { path }
            | AllocatorJob::SyncDropped { path } => (path.clone(), None),
        }
    }

    /// Advances the job with its operation's result.
    pub(crate) fn done(&mut self, result: Result<Output, IoError>, now: Monotonic) -> JobOutcome {
        self.running = false;
        let Some(job) = self.job.take() else { return JobOutcome::On };
        let output = match result {
            Ok(output) => output,
            Err(short) if short.kind == IoErrorKind::ShortWrite => match job {
                // The cause may be the disk, a quota or the file size limit. A further write reports which.
                AllocatorJob::Fill { number, file, written } => {
                    let end = written + FILL_BYTES.min(self.upcoming.bytes - written);
                    self.job = Some(AllocatorJob::Probe { number, file, at: end - PAGE_BYTES as u64, short });
                    return JobOutcome::On;
                }
                job => return self.failed(&job, short, now),
            },
            Err(error) => match job {
                AllocatorJob::Allocate { number, file, way } if error.kind == IoErrorKind::Unsupported => {
                    tracing::debug!(dir = %self.dir.display(), ?way, "segments cannot be prepared in this way");
                    self.preparation.note_refused(way);
                    self.job = Some(self.prepare(number, file));
                    return JobOutcome::On;
                }
                AllocatorJob::DropReturned { path } | AllocatorJob::RemoveDiscarded { path } => {
                    return match error.kind {
                        IoErrorKind::NotFound => JobOutcome::On,
                        _ => JobOutcome::Undeletable(path, error),
                    };
                }
                job => return self.failed(&job, error, now),
            },
        };
        self.job = match job {
            AllocatorJob::Create { number } => match output {
                Output::Opened { file, .. } => Some(self.prepare(number, file)),
                _ => None,
            },
            AllocatorJob::Allocate { number, file, .. } => Some(AllocatorJob::SyncFilled { number, file }),
            AllocatorJob::Fill { number, file, written } => {
                self.fill_at = now.after((now.since(self.began) * self.pause_factor()).min(REST_MAX));
                let written = written + FILL_BYTES.min(self.upcoming.bytes - written);
                if written < self.upcoming.bytes {
                    Some(AllocatorJob::Fill { number, file, written })
                } else {
                    Some(AllocatorJob::SyncFilled { number, file })
                }
            }
            AllocatorJob::Probe { number, file, at, short } => {
                let job = AllocatorJob::Probe { number, file, at, short: short.clone() };
                return self.failed(&job, short, now);
            }
            AllocatorJob::SyncFilled { number, file } => Some(AllocatorJob::NameFilled { number, file }),
            AllocatorJob::NameFilled { number, file } => Some(AllocatorJob::SyncSpareName { number, file }),
            AllocatorJob::SyncSpareName { number, file } => {
                self.backoff = BACKOFF_MIN;
                self.taken += self.upcoming.bytes;
                let path = self.dir.join(name::spare(number));
                self.free.push_back(Spare { file, path, bytes: self.upcoming.bytes, recycled: false });
                None
            }
            AllocatorJob::CloseReturned { path, fits, .. } => {
                Some(self.take_back(ReclaimedSegment { path, file: None, fits }))
            }
            AllocatorJob::NameReturned { number, .. } => Some(AllocatorJob::SyncReturned { number }),
            AllocatorJob::DropReturned { path } => Some(AllocatorJob::SyncDropped { path }),
            AllocatorJob::SyncDropped { .. } => None,
            AllocatorJob::SyncReturned { number } => Some(AllocatorJob::OpenReturned { number }),
            AllocatorJob::OpenReturned { number } => {
                if let Output::Opened { file, .. } = output {
                    self.backoff = BACKOFF_MIN;
                    self.retry = None;
                    let path = self.dir.join(name::spare(number));
                    self.free.push_back(Spare { file, path, bytes: self.upcoming.bytes, recycled: true });
                }
                None
            }
            AllocatorJob::Claim { spare, header } => Some(AllocatorJob::Head { file: spare.file, header }),
            AllocatorJob::Head { file, header } => Some(AllocatorJob::NameHeaded { file, header }),
            AllocatorJob::NameHeaded { file, header } => Some(AllocatorJob::SyncSegmentName { file, header }),
            AllocatorJob::SyncSegmentName { file, header } => {
                self.next = Some(Segment { file, path: self.dir.join(name::file(header.base)), header });
                None
            }
            AllocatorJob::CloseDiscarded { path, .. } => Some(AllocatorJob::RemoveDiscarded { path }),
            AllocatorJob::RemoveDiscarded { .. } => None,
        };
        JobOutcome::On
    }

    /// Gives the position of a segment that `job` failed to make to the next one, because an epoch's segments are contiguous.
    fn release_position(&mut self, job: &AllocatorJob) {
        if let AllocatorJob::Claim { header, .. }
        | AllocatorJob::Head { header, .. }
        | AllocatorJob::NameHeaded { header, .. } = job
        {
            self.upcoming = SegmentHeader { bytes: self.upcoming.bytes, recycled: false, ..*header };
        }
    }

    fn failed(&mut self, job: &AllocatorJob, error: IoError, now: Monotonic) -> JobOutcome {
        let (path, file) = self.leftovers(job);
        if matches!(job, AllocatorJob::CloseDiscarded { .. }) {
            // Nothing depends on it: opening removes what is left.
            return JobOutcome::On;
        }
        // A file that cannot be reused is deleted, and a new one takes its place.
        let is_reused = matches!(
            job,
            AllocatorJob::NameReturned { .. }
                | AllocatorJob::OpenReturned { .. }
                | AllocatorJob::Claim { .. }
        );
        if is_reused && matches!(error.kind, IoErrorKind::Denied | IoErrorKind::NotFound) {
            tracing::warn!(%error, "a file cannot be reused as a segment, and is deleted");
            self.release_position(job);
            self.returned.push_back(ReclaimedSegment { path, file, fits: false });
            return JobOutcome::On;
        }
        // A short write to a new spare that the probe does not explain most likely means a full disk.
        let short = error.kind == IoErrorKind::ShortWrite && matches!(job, AllocatorJob::Probe { .. });
        if (short || error.kind == IoErrorKind::NoSpace)
            && !matches!(job, AllocatorJob::SyncSegmentName { .. })
        {
            self.retry = Some(now.after(self.backoff));
            self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
            self.zeros = None;
            self.release_position(job);
            self.job = file.map(|file| AllocatorJob::CloseDiscarded { file, path });
            return JobOutcome::NoSpace(error);
        }
        let what = match job {
            AllocatorJob::Fill { .. } | AllocatorJob::Probe { .. } | AllocatorJob::SyncFilled { .. } => {
                "filling a spare segment"
            }
            AllocatorJob::Allocate { .. } => "allocating a spare segment",
            AllocatorJob::Head { .. } => "writing a segment header",
            AllocatorJob::SyncSpareName { .. } | AllocatorJob::SyncSegmentName { .. } => {
                "syncing the directory"
            }
            AllocatorJob::CloseReturned { .. }
            | AllocatorJob::NameReturned { .. }
            | AllocatorJob::OpenReturned { .. } => "recycling a segment",
            AllocatorJob::SyncReturned { .. } | AllocatorJob::SyncDropped { .. } => "syncing the directory",
            _ => "making a segment",
        };
        JobOutcome::Failed(WalError { file: path, offset: 0, what, error })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_io::Io;
    use tidelog_types::{Incarnation, NodeId, ShardId};

    const SEGMENT_BYTES: u64 = 4 * FILL_BYTES;

    /// An allocator on a file system that supports some ways, and the operations that gave files their length.
    struct Bench {
        allocator: SegmentAllocator,
        supported: &'static [AllocationMethod],
        ways: Vec<AllocationMethod>,
    }

    impl Bench {
        /// The allocator after an opening, with the segment that is written.
        fn opened(allocate_from: u64, supported: &'static [AllocationMethod]) -> (Bench, Segment) {
            let (node, shard, store) = (NodeId(1), ShardId(0), Incarnation(1));
            let options = Options { allocate_from, ..Options::new("wal", node, shard, store) };
            let header = SegmentHeader::nth(0, SEGMENT_BYTES);
            let pool = tidelog_sim::World::new(1).node(1).buffers();
            let allocator = SegmentAllocator::new(&options, pool, header, VecDeque::new(), 1);
            let mut bench = Bench { allocator, supported, ways: Vec::new() };
            bench.run();
            let active = bench.allocator.roll().unwrap();
            bench.run();
            bench.allocator.pace(SEGMENT_BYTES);
            (bench, active)
        }

        /// Runs the operations that are due at time 0. Each takes a moment, so paced zeros pause after one write.
        fn run(&mut self) {
            while let Some(op) = self.allocator.operation(Monotonic(0)) {
                let way = match op {
                    Op::Allocate { zeroed, .. } => {
                        Some(if zeroed { AllocationMethod::Zeroed } else { AllocationMethod::Allocated })
                    }
                    Op::Write { .. } => Some(AllocationMethod::Filled),
                    _ => None,
                };
                self.ways.extend(way);
                let result = match op {
                    Op::Open { .. } => Ok(Output::Opened { file: FileId(1), bytes: 0 }),
                    Op::Allocate { .. } if !self.supported.contains(&way.unwrap()) => Err(IoError {
                        kind: IoErrorKind::Unsupported,
                        operation: "allocate",
                        subject: String::new(),
                        message: String::new(),
                    }),
                    _ => Ok(Output::Done),
                };
                let now = Monotonic(self.allocator.paced.into());
                assert!(matches!(self.allocator.done(result, now), JobOutcome::On));
            }
        }

        /// Writes `active` in so many batches, and rolls.
        fn write(&mut self, active: &Segment, batches: u64) -> Segment {
            (0..batches).for_each(|_| self.allocator.note_durable(active.header.end()));
            let next = self.allocator.roll().unwrap();
            self.ways.clear();
            self.run();
            next
        }
    }

    #[test]
    fn a_way_that_is_refused_is_tried_once() {
        let (bench, _) = Bench::opened(0, &[]);
        assert_eq!(
            bench.ways,
            [&[AllocationMethod::Zeroed, AllocationMethod::Allocated][..], &[AllocationMethod::Filled; 16]]
                .concat()
        );
        assert_eq!(bench.allocator.ready(), 3);
    }

    #[test]
    fn no_zeros_are_written_if_the_device_makes_them() {
        let (bench, _) = Bench::opened(u64::MAX, &[AllocationMethod::Zeroed]);
        assert_eq!((bench.ways, bench.allocator.ready()), (vec![AllocationMethod::Zeroed; 4], 3));
    }

    #[test]
    fn large_batches_get_no_zeros_and_small_ones_never_wait_for_them() {
        let (mut bench, active) = Bench::opened(FILL_BYTES, &[AllocationMethod::Allocated]);
        let active = bench.write(&active, 4);
        assert_eq!((&bench.ways[..], bench.allocator.ready()), (&[AllocationMethod::Allocated][..], 3));
        let active = bench.write(&active, 5);
        assert_eq!((&bench.ways[..], bench.allocator.ready()), (&[AllocationMethod::Filled][..], 2));
        let active = bench.write(&active, 5);
        assert_eq!((&bench.ways[..], bench.allocator.ready()), (&[][..], 1), "there is still time");
        bench.allocator.note_durable(active.base().plus(SEGMENT_BYTES / 2));
        bench.run();
        assert_eq!((&bench.ways[..], bench.allocator.ready()), (&[AllocationMethod::Allocated][..], 2));
        assert!(bench.allocator.next.is_some());
    }

    /// Seed 5153: the retry stayed due, so the shard never slept.
    #[test]
    fn a_retry_ends_when_reclaimed_segments_have_made_it_needless() {
        let header = SegmentHeader::nth(0, 1 << 20);
        let spare = |n| Spare { file: FileId(n), path: PathBuf::new(), bytes: header.bytes, recycled: true };
        let free = (1..=4).map(spare).collect();
        let options = Options::new("wal", header.node, header.shard, header.store);
        let mut segments = SegmentAllocator::new(&options, BufferPool::new(0), header, free, 5);
        segments.next = Some(Segment { file: FileId(0), path: PathBuf::new(), header });
        segments.retry = Some(Monotonic(10));
        assert!(segments.operation(Monotonic(10)).is_none());
        assert_eq!(segments.retry_at(), None);
    }
}
