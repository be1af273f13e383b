//! A node: a machine with a disk and a clock, and at most one process at a time, its *run*.

use crate::clock::NodeClock;
use crate::disk::{Disk, Inode};
use crate::fault::{DiskFault, DiskFaults};
use crate::file::PageRun;
use crate::network::{Endpoint, Listener, Packet};
use crate::random::Random;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::PathBuf;
use tidelog_io::{
    AlignedBuf, Completion, ConnId, FileId, IoError, IoErrorKind, IoTag, ListenerId, OpenMode, QuietSends,
};

/// The point of a crash relative to an operation's effect.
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
    /// The write's number, as [`crate::World::crash_at`] counts.
    pub number: u64,
    /// The number of sectors in the write.
    pub sectors: u64,
    /// The sectors that may differ from the disk's earlier contents, as a mask for [`CrashPoint::Sectors`]. The other
    /// sectors make no difference.
    pub changed: u64,
}

/// A scheduled event of a node.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    /// An operation of a process completes.
    Slot {
        run: u64,
        slot: u64,
    },
    Packet(Packet),
    ConnectTimeout {
        conn: ConnId,
    },
}

/// An operation that the process waits for.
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
    /// The operation's number among those of its process that change the disk.
    pub(crate) number: Option<u64>,
    pub(crate) subject: String,
    pub(crate) work: DiskWork,
}

#[derive(Debug)]
pub(crate) enum DiskWork {
    Open { path: PathBuf, mode: OpenMode },
    Write { inode: Inode, offset: u64, data: Vec<Bytes>, durable: bool },
    Sync { inode: Inode, upto: u64 },
    Allocate { inode: Inode, bytes: u64 },
    Read { inode: Inode, offset: u64, buffer: AlignedBuf },
    Locate { inode: Inode },
    Rename { from: PathBuf, to: PathBuf },
    Remove { path: PathBuf },
    CreateDir { path: PathBuf },
    SyncDir { path: PathBuf, upto: u64 },
    List { path: PathBuf },
    Space { path: PathBuf },
}

impl DiskWork {
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            DiskWork::Open { .. } => "open",
            DiskWork::Write { durable: false, .. } => "write",
            DiskWork::Write { durable: true, .. } => "write durable",
            DiskWork::Sync { .. } => "sync",
            DiskWork::Allocate { .. } => "allocate",
            DiskWork::Read { .. } => "read",
            DiskWork::Locate { .. } => "locate",
            DiskWork::Rename { .. } => "rename",
            DiskWork::Remove { .. } => "remove",
            DiskWork::CreateDir { .. } => "create directory",
            DiskWork::SyncDir { .. } => "sync directory",
            DiskWork::List { .. } => "list",
            DiskWork::Space { .. } => "ask for space of",
        }
    }

    /// Whether the operation can change the disk's state after a power loss.
    pub(crate) const fn changes_disk(&self) -> bool {
        match self {
            DiskWork::Open { mode, .. } => matches!(mode, OpenMode::Create),
            DiskWork::Read { .. }
            | DiskWork::Locate { .. }
            | DiskWork::List { .. }
            | DiskWork::Space { .. } => false,
            _ => true,
        }
    }

    /// Returns the number of bytes transferred.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            DiskWork::Write { data, .. } => crate::file::total(data),
            DiskWork::Read { buffer, .. } => buffer.len() as u64,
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

/// A process.
#[derive(Debug, Default)]
pub(crate) struct Process {
    pub(crate) number: u64,
    /// Completions for the next poll.
    pub(crate) ready: VecDeque<Completion>,
    pub(crate) quiet: QuietSends,
    pub(crate) slots: BTreeMap<u64, InFlight>,
    pub(crate) files: BTreeMap<FileId, OpenFile>,
    pub(crate) conns: BTreeMap<ConnId, Endpoint>,
    pub(crate) connecting: BTreeMap<ConnId, (IoTag, SocketAddr)>,
    pub(crate) listeners: BTreeMap<ListenerId, Listener>,
    /// The number of operations so far that change the disk.
    pub(crate) disk_ops: u64,
}

impl Process {
    /// Returns the tokens of all operations that the process still waits for.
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

    pub(crate) fn open_inodes(&self) -> BTreeSet<Inode> {
        let writing = self.slots.values().filter_map(|slot| match slot {
            InFlight::Disk(DiskOp { work, .. }) => match work {
                DiskWork::Write { inode, .. }
                | DiskWork::Sync { inode, .. }
                | DiskWork::Allocate { inode, .. }
                | DiskWork::Read { inode, .. }
                | DiskWork::Locate { inode } => Some(*inode),
                _ => None,
            },
            InFlight::Done(_) => None,
        });
        self.files.values().map(|f| f.inode).chain(writing).collect()
    }
}

/// A machine.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) disk: Disk,
    pub(crate) faults: DiskFaults,
    /// Injected faults. Each hits the next operation that it fits.
    pub(crate) next_faults: Vec<DiskFault>,
    /// Injected faults by operation number.
    pub(crate) faults_at: BTreeMap<u64, DiskFault>,
    pub(crate) crash_at: Option<(u64, CrashPoint)>,
    pub(crate) clock: NodeClock,
    pub(crate) lives: u64,
    pub(crate) run: Option<Process>,
    /// The last process's count of disk-changing operations. Used while the node is down.
    pub(crate) disk_ops_last: u64,
    /// Whether the machine answers packets. False from a power loss until the next boot.
    pub(crate) powered: bool,
    pub(crate) queue: BTreeMap<(u64, u64), NodeEvent>,
    /// The true time until which the node is busy.
    pub(crate) busy_until: u64,
    pub(crate) paused_until: u64,
    /// The disk hangs until this time: no operation completes or fails.
    pub(crate) hung_until: u64,
    /// The time at which the node wants a turn.
    pub(crate) deadline: Option<u64>,
    /// Whether the node was given a turn and has not polled yet.
    pub(crate) offered: bool,
    pub(crate) random: Random,
    /// Undelivered completions of processes that have ended.
    pub(crate) graves: BTreeMap<u64, VecDeque<Completion>>,
    /// Packets that wait for a blocked link to heal, by sender.
    pub(crate) stalled: BTreeMap<u64, VecDeque<Packet>>,
    pub(crate) next_port: u16,
    /// The ranges that became durable, if they are watched.
    pub(crate) durable_log: Option<Vec<(Inode, PageRun)>>,
    /// The completed writes, if they are watched.
    pub(crate) write_log: Option<Vec<WriteShape>>,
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
            lives: 0,
            run: None,
            disk_ops_last: 0,
            powered: false,
            queue: BTreeMap::new(),
            busy_until: now,
            paused_until: 0,
            hung_until: 0,
            deadline: None,
            offered: false,
            random,
            graves: BTreeMap::new(),
            stalled: BTreeMap::new(),
            next_port: 40_000,
            durable_log: None,
            write_log: None,
        }
    }

    pub(crate) fn is_current_run(&self, number: u64) -> bool {
        self.run.as_ref().is_some_and(|run| run.number == number)
    }

    /// Returns the true time of this node's next turn, if it wants one.
    pub(crate) fn wants_turn_at(&self) -> Option<u64> {
        let run = self.run.as_ref()?;
        if self.offered {
            return None;
        }
        let wanted = if run.quiet.ends_wait(run.ready.len()) { 0 } else { self.deadline? };
        Some(wanted.max(self.busy_until).max(self.paused_until))
    }

    /// Records that these pages became durable.
    pub(crate) fn note_durable(&mut self, inode: Inode, runs: Vec<PageRun>) {
        if let Some(log) = &mut self.durable_log {
            log.extend(runs.into_iter().map(|run| (inode, run)));
        }
    }

    /// Removes the pages of a starting write from the log of durable ranges. Otherwise a reader of that log would find
    /// the new bytes there, whole or torn, and take them for durable.
    pub(crate) fn note_overwritten(&mut self, inode: Inode, offset: u64, bytes: u64) {
        let Some(log) = &mut self.durable_log else { return };
        let page = tidelog_types::limits::PAGE_BYTES as u64;
        let (from, to) = (offset / page, (offset + bytes).div_ceil(page));
        for (of, run) in std::mem::take(log) {
            let end = run.first + run.count;
            let left = match of == inode {
                true => [run.first..end.min(from), run.first.max(to)..end],
                false => [run.first..end, 0..0],
            };
            let left = left.into_iter().filter(|pages| !pages.is_empty());
            log.extend(
                left.map(|pages| (of, PageRun { first: pages.start, count: pages.end - pages.start })),
            );
        }
    }

    /// Ends a process and cancels all its pending operations.
    pub(crate) fn reap_process(&mut self, run: &Process) {
        let grave = self.graves.entry(run.number).or_default();
        grave.extend(run.tags().into_iter().map(|tag| cancelled(tag, "the process is gone")));
        self.disk_ops_last = run.disk_ops;
        self.deadline = None;
        self.offered = false;
        self.crash_at = None;
        self.faults_at.clear();
        self.next_faults.clear();
    }
}

pub(crate) fn failed(
    tag: IoTag,
    kind: IoErrorKind,
    operation: &'static str,
    subject: &str,
    message: &str,
) -> Completion {
    Completion {
        tag,
        result: Err(IoError { kind, operation, subject: subject.to_owned(), message: message.to_owned() }),
    }
}

pub(crate) fn cancelled(tag: IoTag, why: &str) -> Completion {
    failed(tag, IoErrorKind::Cancelled, "wait", "", why)
}
