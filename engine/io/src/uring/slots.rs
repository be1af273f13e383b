//! The operations that are in flight on the io_uring. Each occupies one slot, at a fixed address.
//!
//! From submission until the last completion, the kernel holds pointers into a slot (the iovecs of a vectored write, or
//! a message header) and into its buffers. Slots are therefore allocated once and never move, and a slot is emptied
//! only after all of its completions have arrived.

use crate::{AlignedBuf, BufferList, IoError, IoTag, QuietPoll, RecvBuffer};
use bytes::Bytes;
use std::mem;
use std::net::{SocketAddr, TcpStream};

use crate::sys::RawAddress;

/// The iovec capacity that a slot retains when it is freed.
const RETAINED_IOVECS: usize = 256;

/// One submitted operation, with all memory that the kernel may still touch.
///
/// `file`, `conn` and `listener` are ids in the backend's tables, not file descriptors.
pub(super) enum SubmittedOp {
    /// The slot is free.
    None,
    Write {
        file: u64,
        offset: u64,
        data: Vec<Bytes>,
        /// The total length of `data`.
        bytes: usize,
        /// Whether the write completes only once the data is on stable storage.
        durable: bool,
        /// The first error from the write or its linked `fdatasync`.
        first_error: Option<IoError>,
    },
    Sync {
        file: u64,
    },
    Allocate {
        file: u64,
        bytes: u64,
        /// The mode flags of `fallocate(2)`.
        mode: i32,
    },
    Read {
        file: u64,
        offset: u64,
        buffer: AlignedBuf,
    },
    Accept {
        listener: u64,
    },
    Connect {
        socket: TcpStream,
        address: SocketAddr,
        raw_address: Box<RawAddress>,
    },
    Send {
        conn: u64,
        data: BufferList,
        /// The number of bytes that have been sent so far. After a short send, another ring entry sends the rest.
        sent: usize,
        /// The total length of `data`.
        bytes: usize,
        /// Whether the next ring entry may be a zero-copy send. Only the operation's first entry may.
        try_zero_copy: bool,
        /// Whether the next ring entry may be an inline send, whose success produces no completion. Only the
        /// operation's first entry may.
        try_inline: bool,
        /// For an `Op::SendQuietly`, the call of `Io::poll` during which a success does not end the caller's wait.
        quiet_poll: QuietPoll,
    },
    Recv {
        conn: u64,
        buffer: RecvBuffer,
    },
}

impl SubmittedOp {
    /// The open file that the operation uses.
    pub(super) fn file(&self) -> Option<u64> {
        match self {
            SubmittedOp::Write { file, .. }
            | SubmittedOp::Sync { file }
            | SubmittedOp::Allocate { file, .. }
            | SubmittedOp::Read { file, .. } => Some(*file),
            _ => None,
        }
    }

    /// Whether the operation counts against the limit on file operations.
    pub(super) fn is_file_op(&self) -> bool {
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
    /// The caller's identifier for the operation, which is returned with its completion.
    pub(super) tag: IoTag,
    pub(super) op: SubmittedOp,
    /// The number of completions that the kernel has yet to post.
    pub(super) pending_completions: u8,
    pub(super) iovecs: Vec<libc::iovec>,
    /// The message header of a `sendmsg` or `recvmsg`, which points to `iovecs`.
    pub(super) header: libc::msghdr,
}

/// All slots of a ring.
pub(super) struct OpSlots {
    slots: Box<[OpSlot]>,
    /// The indexes of the free slots.
    free: Vec<u32>,
}

impl OpSlots {
    pub(super) fn new(count: usize) -> OpSlots {
        let empty_slot = || OpSlot {
            tag: IoTag { class: crate::IoClass::Other, value: 0 },
            op: SubmittedOp::None,
            pending_completions: 0,
            iovecs: Vec::new(),
            // SAFETY: an all-zero msghdr is a valid value.
            header: unsafe { mem::zeroed() },
        };
        OpSlots { slots: (0..count).map(|_| empty_slot()).collect(), free: (0..count as u32).rev().collect() }
    }

    /// Stores an operation in a free slot and returns the slot's index. The backend limits its file and socket
    /// operations, and has a slot for each operation that the limits allow, so a free slot always exists.
    pub(super) fn occupy(&mut self, tag: IoTag, op: SubmittedOp) -> u32 {
        let index =
            self.free.pop().expect("the limits on file and socket operations add up to the number of slots");
        let slot = &mut self.slots[index as usize];
        assert_eq!(slot.pending_completions, 0, "a free slot has no pending completions");
        slot.tag = tag;
        slot.op = op;
        index
    }

    /// Frees a slot and returns its contents.
    pub(super) fn release(&mut self, index: u32) -> (IoTag, SubmittedOp) {
        let slot = &mut self.slots[index as usize];
        assert_eq!(slot.pending_completions, 0, "the kernel is done with a slot before it is freed");
        slot.iovecs.clear();
        slot.iovecs.shrink_to(RETAINED_IOVECS);
        self.free.push(index);
        (slot.tag, mem::replace(&mut slot.op, SubmittedOp::None))
    }

    pub(super) fn get(&mut self, index: u32) -> &mut OpSlot {
        &mut self.slots[index as usize]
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
            .filter(|(_, slot)| !matches!(slot.op, SubmittedOp::None))
            .map(|(index, slot)| (index as u32, slot))
    }
}
