//! The operations in flight: one slot for each, at a fixed address.
//!
//! From submission to the last completion, the kernel holds pointers into a slot (the pieces of a vectored
//! write, a message header) and to its buffers. Slots are therefore allocated once and never move. A slot is
//! emptied only after all completions that it awaits.

use crate::{AlignedBuf, IoError, IoTag, OpenMode, Pieces, QuietPoll, RecvBuffer};
use bytes::Bytes;
use std::ffi::CString;
use std::mem;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use crate::sys::RawAddress;

/// The capacity for pieces that a free slot keeps.
const PIECES_KEPT: usize = 256;

/// One submitted operation, with all memory that the kernel may still touch.
pub(super) enum SubmittedOp {
    /// The slot is free.
    None,
    Open {
        path: PathBuf,
        c_path: CString,
        mode: OpenMode,
    },
    Write {
        file: u64,
        offset: u64,
        data: Vec<Bytes>,
        bytes: usize,
        durable: bool,
        /// The first error.
        failed: Option<IoError>,
    },
    Sync {
        file: u64,
    },
    Allocate {
        file: u64,
        bytes: u64,
        mode: i32,
    },
    Read {
        file: u64,
        offset: u64,
        buffer: AlignedBuf,
        filled: usize,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
        c_from: CString,
        c_to: CString,
    },
    Remove {
        path: PathBuf,
        c_path: CString,
    },
    SyncDir {
        path: PathBuf,
        dir: OwnedFd,
    },
    Accept {
        listener: u64,
    },
    Connect {
        socket: TcpStream,
        address: SocketAddr,
        raw: Box<RawAddress>,
    },
    Send {
        conn: u64,
        data: Pieces,
        sent: usize,
        bytes: usize,
        /// Whether the next entry may be a zero-copy send. Only the first one may.
        lends: bool,
        /// Whether the next entry may be an attempt. Only the first one may.
        attempts: bool,
        quiet: QuietPoll,
    },
    Recv {
        conn: u64,
        buffer: RecvBuffer,
    },
}

impl SubmittedOp {
    /// The open file that it uses.
    pub(super) fn file(&self) -> Option<u64> {
        match self {
            SubmittedOp::Write { file, .. }
            | SubmittedOp::Sync { file }
            | SubmittedOp::Allocate { file, .. }
            | SubmittedOp::Read { file, .. } => Some(*file),
            _ => None,
        }
    }

    /// Whether it counts against the bound on file operations.
    pub(super) fn is_of_files(&self) -> bool {
        !matches!(
            self,
            SubmittedOp::Accept { .. }
                | SubmittedOp::Connect { .. }
                | SubmittedOp::Send { .. }
                | SubmittedOp::Recv { .. }
        )
    }
}

/// The fixed storage of one operation in flight.
pub(super) struct OpSlot {
    pub(super) tag: IoTag,
    pub(super) work: SubmittedOp,
    /// Completions that the kernel still owes.
    pub(super) awaited: u8,
    pub(super) pieces: Vec<libc::iovec>,
    pub(super) header: libc::msghdr,
}

/// All slots of a ring.
pub(super) struct OpSlots {
    slots: Box<[OpSlot]>,
    free: Vec<u32>,
}

impl OpSlots {
    pub(super) fn new(count: usize) -> OpSlots {
        let slot = || OpSlot {
            tag: IoTag { class: crate::IoClass::Other, value: 0 },
            work: SubmittedOp::None,
            awaited: 0,
            pieces: Vec::new(),
            // SAFETY: an all-zero msghdr is a valid value.
            header: unsafe { mem::zeroed() },
        };
        OpSlots { slots: (0..count).map(|_| slot()).collect(), free: (0..count as u32).rev().collect() }
    }

    /// Occupies a slot. The callers' bounds add up to the number of slots, so there is one.
    pub(super) fn occupy(&mut self, tag: IoTag, work: SubmittedOp) -> u32 {
        let at = self.free.pop().expect("the bounds of files and sockets add up to the number of slots");
        let slot = &mut self.slots[at as usize];
        assert_eq!(slot.awaited, 0, "a free slot awaits nothing");
        slot.tag = tag;
        slot.work = work;
        at
    }

    /// Frees a slot and returns its contents.
    pub(super) fn release(&mut self, at: u32) -> (IoTag, SubmittedOp) {
        let slot = &mut self.slots[at as usize];
        assert_eq!(slot.awaited, 0, "the kernel is done with a slot before it is freed");
        slot.pieces.clear();
        slot.pieces.shrink_to(PIECES_KEPT);
        self.free.push(at);
        (slot.tag, mem::replace(&mut slot.work, SubmittedOp::None))
    }

    pub(super) fn get(&mut self, at: u32) -> &mut OpSlot {
        &mut self.slots[at as usize]
    }

    /// The number of slots in use.
    pub(super) fn in_use(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// The slots in use, with their indexes.
    pub(super) fn occupied(&self) -> impl Iterator<Item = (u32, &OpSlot)> {
        self.slots
            .iter()
            .enumerate()
            .filter(|(_, slot)| !matches!(slot.work, SubmittedOp::None))
            .map(|(at, slot)| (at as u32, slot))
    }
}
