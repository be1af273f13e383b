//! A simulated node: a machine with a disk and a clock, which runs at most one process at a time.
//!
//! Times are in nanoseconds of *true time*, the global simulation time from which each node's drifting clock is
//! derived.

use crate::clock::NodeClock;
use crate::completion::cancelled_completion;
use crate::disk::{Disk, Inode};
use crate::fault::{DiskFault, DiskFaults};
use crate::fault_record::{ENTIRE_FILE, FaultRecord, FaultyRange};
use crate::file::PageRange;
use crate::random::Random;
use crate::socket::{Endpoint, Listener, Packet};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use tidelog_io::{AlignedBuf, Completion, ConnId, FileId, IoTag, ListenerId, OpenMode, QuietSends};

/// The first of the ports that a node assigns to outgoing connections and to listeners that ask for port 0.
pub(crate) const FIRST_EPHEMERAL_PORT: u16 = 40_000;

/// When a crash happens, relative to the effect of a disk operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CrashPoint {
    /// The operation has not reached the disk at all.
    Before,
    /// The operation was in progress. Any part of it may have happened.
    Inside,
    /// The operation is on the disk, but the process never saw its completion.
    After,
    /// A write was in progress, and exactly these of its sectors are on the disk. Bit n stands for the n-th sector;
    /// sectors after the 64th are not written. Other operations behave as with [`CrashPoint::Inside`].
    Sectors(u64),
}

/// The properties of a write that determine how it can tear.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteShape {
    /// The write's number among the disk-changing operations, as [`crate::World::crash_at`] counts them.
    pub number: u64,
    /// The number of sectors in the write.
    pub sectors: u64,
    /// The sectors that may differ from the disk's earlier contents, as a mask for [`CrashPoint::Sectors`]. Whether the
    /// other sectors are written makes no difference.
    pub changed: u64,
}

/// A scheduled event of a node.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    /// The operation in `slot` completes, unless its process has ended in the meantime.
    OpComplete {
        process_id: u64,
        slot: u64,
    },
    Packet(Packet),
    /// A connection may send its next packet over a shaped path.
    Transmit {
        conn: ConnId,
    },
    ConnectTimeout {
        conn: ConnId,
    },
}

/// An operation that a process has submitted and that has not completed yet.
#[derive(Debug)]
pub(crate) enum InFlight {
    /// An operation that takes effect when it completes.
    Disk(DiskOp),
    /// An operation that has already taken effect.
    Done(Completion),
}

/// An operation on the disk.
#[derive(Debug)]
pub(crate) struct DiskOp {
    pub(crate) tag: IoTag,
    /// The operation's number among the disk-changing operations of its process, or `None` if it changes nothing.
    pub(crate) number: Option<u64>,
    /// The path that error messages name.
    pub(crate) subject: String,
    pub(crate) request: DiskRequest,
}

/// The kind and arguments of a disk operation, with file handles resolved to inodes. An fsync covers the changes up to
/// `up_to_seq`, which was the disk's sequence number at submission.
#[derive(Debug)]
pub(crate) enum DiskRequest {
    Open { path: PathBuf, mode: OpenMode },
    Write { inode: Inode, offset: u64, data: Vec<Bytes>, durable: bool },
    Sync { inode: Inode, up_to_seq: u64 },
    Allocate { inode: Inode, bytes: u64 },
    Read { inode: Inode, offset: u64, buffer: AlignedBuf },
    Locate { inode: Inode },
    Rename { from: PathBuf, to: PathBuf },
    Remove { path: PathBuf },
    CreateDir { path: PathBuf },
    SyncDir { path: PathBuf, up_to_seq: u64 },
    List { path: PathBuf },
    Space { path: PathBuf },
}

impl DiskRequest {
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            DiskRequest::Open { .. } => "open",
            DiskRequest::Write { durable: false, .. } => "write",
            DiskRequest::Write { durable: true, .. } => "write durable",
            DiskRequest::Sync { .. } => "sync",
            DiskRequest::Allocate { .. } => "allocate",
            DiskRequest::Read { .. } => "read",
            DiskRequest::Locate { .. } => "locate",
            DiskRequest::Rename { .. } => "rename",
            DiskRequest::Remove { .. } => "remove",
            DiskRequest::CreateDir { .. } => "create directory",
            DiskRequest::SyncDir { .. } => "sync directory",
            DiskRequest::List { .. } => "list",
            DiskRequest::Space { .. } => "ask for space of",
        }
    }

    /// Whether the operation can change the disk's state after a power loss.
    pub(crate) const fn changes_disk(&self) -> bool {
        match self {
            DiskRequest::Open { mode, .. } => matches!(mode, OpenMode::Create),
            DiskRequest::Read { .. }
            | DiskRequest::Locate { .. }
            | DiskRequest::List { .. }
            | DiskRequest::Space { .. } => false,
            _ => true,
        }
    }

    /// Whether the operation flushes the device's cache.
    pub(crate) const fn flushes(&self) -> bool {
        matches!(
            self,
            DiskRequest::Write { durable: true, .. } | DiskRequest::Sync { .. } | DiskRequest::SyncDir { .. }
        )
    }

    /// Returns the bytes of a file that its process cannot read if the operation fails.
    pub(crate) fn bytes_to_read(&self) -> Option<Range<u64>> {
        match self {
            DiskRequest::Read { offset, .. } => Some(*offset..offset + self.bytes()),
            DiskRequest::Open { mode, .. } if *mode != OpenMode::Create => Some(ENTIRE_FILE),
            _ => None,
        }
    }

    /// Returns the number of bytes transferred.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            DiskRequest::Write { data, .. } => crate::file::total_len(data),
            DiskRequest::Read { buffer, .. } => buffer.len() as u64,
            _ => 0,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct OpenFile {
    pub(crate) inode: Inode,
    pub(crate) path: String,
    pub(crate) writable: bool,
}

/// The process that runs on a node, with its open files, sockets and operations in flight.
#[derive(Debug, Default)]
pub(crate) struct Process {
    /// Distinguishes the successive processes of a node. It equals the node's boot count.
    pub(crate) id: u64,
    /// Completions for the next poll.
    pub(crate) ready: VecDeque<Completion>,
    /// Tracks the completions of `SendQuietly`, which do not wake the process.
    pub(crate) quiet_sends: QuietSends,
    /// Operations in flight, by a unique slot number.
    pub(crate) slots: BTreeMap<u64, InFlight>,
    pub(crate) files: BTreeMap<FileId, OpenFile>,
    pub(crate) conns: BTreeMap<ConnId, Endpoint>,
    /// The `Connect` operations that wait for an answer, with the address of each.
    pub(crate) connecting: BTreeMap<ConnId, (IoTag, SocketAddr)>,
    pub(crate) listeners: BTreeMap<ListenerId, Listener>,
    /// The number of disk-changing operations so far.
    pub(crate) disk_ops: u64,
}

impl Process {
    /// Returns the tags of all operations that the process still waits for.
    fn tags(&self) -> Vec<IoTag> {
        let mut out: Vec<IoTag> = self.ready.iter().map(|c| c.tag).collect();
        out.extend(self.slots.values().map(|slot| match slot {
            InFlight::Disk(op) => op.tag,
            InFlight::Done(completion) => completion.tag,
        }));
        for conn in self.conns.values() {
            out.extend(conn.tags());
        }
        out.extend(self.connecting.values().map(|(tag, _)| *tag));
        out.extend(self.listeners.values().flat_map(|l| l.accepting.iter().copied()));
        out
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.slots.len() + self.connecting.len() + self.ready.len()
    }

    /// Returns the inodes that an open file or an operation in flight still uses.
    pub(crate) fn open_inodes(&self) -> BTreeSet<Inode> {
        let inodes_in_flight = self.slots.values().filter_map(|slot| match slot {
            InFlight::Disk(DiskOp { request, .. }) => match request {
                DiskRequest::Write { inode, .. }
                | DiskRequest::Sync { inode, .. }
                | DiskRequest::Allocate { inode, .. }
                | DiskRequest::Read { inode, .. }
                | DiskRequest::Locate { inode } => Some(*inode),
                _ => None,
            },
            InFlight::Done(_) => None,
        });
        self.files.values().map(|f| f.inode).chain(inodes_in_flight).collect()
    }
}

/// A simulated machine.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) disk: Disk,
    pub(crate) faults: DiskFaults,
    /// Injected faults. Each one hits the next operation to which it applies.
    pub(crate) next_faults: Vec<DiskFault>,
    /// Injected faults, by the number of the disk-changing operation that they hit.
    pub(crate) faults_at: BTreeMap<u64, DiskFault>,
    /// A scheduled power loss: the number of the operation, and the point within it.
    pub(crate) crash_at: Option<(u64, CrashPoint)>,
    pub(crate) clock: NodeClock,
    pub(crate) boot_count: u64,
    pub(crate) process: Option<Process>,
    /// The number of disk-changing operations of the last process, which is reported while the node is down.
    pub(crate) disk_ops_last: u64,
    /// Whether the machine responds to packets. It is false from a power loss until the next boot.
    pub(crate) powered: bool,
    /// Scheduled events, by true time and sequence number.
    pub(crate) queue: BTreeMap<(u64, u64), NodeEvent>,
    /// The true time up to which the node has already run. It can be ahead of the world's time.
    pub(crate) busy_until: u64,
    pub(crate) paused_until: u64,
    /// The disk hangs until this time, so that no operation completes or fails.
    pub(crate) hung_until: u64,
    /// The extra time that each flush of the disk takes.
    pub(crate) flush_delay_ns: u64,
    /// The true time at which the node wants its next tick.
    pub(crate) deadline: Option<u64>,
    /// Whether the driver was told to tick the node, and the node has not polled yet.
    pub(crate) tick_pending: bool,
    pub(crate) random: Random,
    /// Undelivered completions of processes that have ended, by process ID.
    pub(crate) orphaned_completions: BTreeMap<u64, VecDeque<Completion>>,
    /// Packets that wait for a blocked link to heal, by sender.
    pub(crate) stalled: BTreeMap<u64, VecDeque<Packet>>,
    /// The next ephemeral port to assign.
    pub(crate) next_port: u16,
    /// The ranges that became durable, if `World::watch_durable` was called.
    pub(crate) durable_log: Option<Vec<(Inode, PageRange)>>,
    /// The completed writes, if `World::watch_writes` was called.
    pub(crate) write_log: Option<Vec<WriteShape>>,
    /// The targets of the disk's faults, if `World::watch_faults` was called.
    pub(crate) fault_record: Option<FaultRecord>,
}

impl Node {
    pub(crate) fn new(id: u64, now: u64, random: Random, boot_clock: u64) -> Node {
        Node {
            id,
            disk: Disk::new(),
            faults: DiskFaults::NONE,
            next_faults: Vec::new(),
            faults_at: BTreeMap::new(),
            crash_at: None,
            clock: NodeClock::new(now, boot_clock),
            boot_count: 0,
            process: None,
            disk_ops_last: 0,
            powered: false,
            queue: BTreeMap::new(),
            busy_until: now,
            paused_until: 0,
            hung_until: 0,
            flush_delay_ns: 0,
            deadline: None,
            tick_pending: false,
            random,
            orphaned_completions: BTreeMap::new(),
            stalled: BTreeMap::new(),
            next_port: FIRST_EPHEMERAL_PORT,
            durable_log: None,
            write_log: None,
            fault_record: None,
        }
    }

    pub(crate) fn is_current_process(&self, process_id: u64) -> bool {
        self.process.as_ref().is_some_and(|process| process.id == process_id)
    }

    /// Returns the true time of this node's next tick, if it needs one.
    pub(crate) fn next_tick_at(&self) -> Option<u64> {
        let process = self.process.as_ref()?;
        if self.tick_pending {
            return None;
        }
        // If completions are waiting that wake the process, it ticks as early as possible.
        let earliest = if process.quiet_sends.ends_wait(process.ready.len()) { 0 } else { self.deadline? };
        Some(earliest.max(self.busy_until).max(self.paused_until))
    }

    /// Records that these pages became durable.
    pub(crate) fn record_durable(&mut self, inode: Inode, ranges: Vec<PageRange>) {
        if let Some(log) = &mut self.durable_log {
            log.extend(ranges.into_iter().map(|range| (inode, range)));
        }
    }

    /// Records that bytes of a file were corrupted or removed.
    pub(crate) fn record_faulty(&mut self, path: &Path, bytes: Range<u64>) {
        if let Some(record) = &mut self.fault_record {
            record.ranges.push(FaultyRange { path: path.display().to_string(), bytes });
        }
    }

    /// Removes the pages of a write that is starting from the log of durable ranges. Otherwise a reader of that log
    /// would find the new bytes there, complete or torn, and mistake them for durable.
    pub(crate) fn record_overwrite(&mut self, inode: Inode, offset: u64, bytes: u64) {
        let Some(log) = &mut self.durable_log else { return };
        let page_bytes = tidelog_types::limits::PAGE_BYTES as u64;
        let first_page = offset / page_bytes;
        let end_page = (offset + bytes).div_ceil(page_bytes);
        for (logged_inode, range) in std::mem::take(log) {
            let end = range.first + range.count;
            let untouched_ranges = match logged_inode == inode {
                true => [range.first..end.min(first_page), range.first.max(end_page)..end],
                false => [range.first..end, 0..0],
            };
            let untouched_ranges = untouched_ranges.into_iter().filter(|pages| !pages.is_empty());
            log.extend(untouched_ranges.map(|pages| {
                (logged_inode, PageRange { first: pages.start, count: pages.end - pages.start })
            }));
        }
    }

    /// Ends a process and cancels all its pending operations.
    pub(crate) fn reap_process(&mut self, process: &Process) {
        let orphaned = self.orphaned_completions.entry(process.id).or_default();
        orphaned
            .extend(process.tags().into_iter().map(|tag| cancelled_completion(tag, "the process is gone")));
        self.disk_ops_last = process.disk_ops;
        self.deadline = None;
        self.tick_pending = false;
        self.crash_at = None;
        self.faults_at.clear();
        self.next_faults.clear();
    }
}
