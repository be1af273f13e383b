//! The file operations that go through the ring: reads, writes, fsyncs and `fallocate`. All others, and the table of
//! open files, are in [`crate::files`].
//!
//! An operation in flight occupies a *slot*, which keeps its buffers at a fixed address until the kernel has finished
//! with them. The user data of its submission queue entries is `slot_index << 1 | part`, where `part` is 1 for the
//! `fdatasync` that is linked to a write, and 0 otherwise.

use super::UringIo;
use super::slots::SubmittedOp;
use crate::alignment::{check_read, check_write};
use crate::files::simulated_hang;
use crate::sys::{self, file_error, iovec_of, misuse, write_error};
use crate::{FileId, IoError, IoOptions, IoTag, Op, Output, SyncMode};
use bytes::Bytes;
use io_uring::squeue::Flags;
use io_uring::types::{Fd, FsyncFlags};
use io_uring::{opcode, squeue};
use std::os::fd::AsRawFd;

impl UringIo {
    /// Starts a file operation, or queues it if too many are in flight.
    pub(super) fn begin_file(&mut self, tag: IoTag, op: Op) -> Result<(), IoError> {
        let submitted_op = match op {
            // A simulated hang blocks only the file threads, so the operation must not go through the ring.
            op if simulated_hang::is_on() => return self.files.submit(tag, op, &mut self.ready),
            Op::Write { file, offset, data } => {
                let durable = false;
                self.prepare_write(file, offset, data, durable)?
            }
            Op::WriteDurable { file, offset, data } => {
                let durable = true;
                self.prepare_write(file, offset, data, durable)?
            }
            Op::Sync { file: FileId(id) } => {
                self.files.acquire("sync", id)?;
                SubmittedOp::Sync { file: id }
            }
            Op::Allocate { file: FileId(id), bytes, zeroed } => {
                self.files.acquire("allocate", id)?;
                SubmittedOp::Allocate { file: id, bytes, mode: sys::allocate_mode(zeroed) }
            }
            Op::Read { file: FileId(id), offset, buffer } => {
                check_read(offset, &buffer)?;
                self.files.acquire("read", id)?;
                SubmittedOp::Read { file: id, offset, buffer }
            }
            // Each of the others needs a system call that the ring lacks, such as the `fcntl` after an open.
            op => return self.files.submit(tag, op, &mut self.ready),
        };
        if self.file_operations < usize::from(self.options.file_operations_max.max(1)) {
            self.start(tag, submitted_op);
        } else if self.backlog.len() < IoOptions::BACKLOG_MAX {
            self.backlog.push_back((tag, submitted_op));
        } else {
            self.files.release(file_of(&submitted_op), &mut self.ready);
            return Err(misuse("submit", "files", "too many queued operations"));
        }
        Ok(())
    }

    fn prepare_write(
        &mut self,
        FileId(file): FileId,
        offset: u64,
        data: Vec<Bytes>,
        durable: bool,
    ) -> Result<SubmittedOp, IoError> {
        let bytes = check_write("write", offset, &data)?;
        self.files.acquire("write", file)?;
        Ok(SubmittedOp::Write { file, offset, data, bytes, durable, first_error: None })
    }

    /// The flags of a read or a write. Without `IOSQE_ASYNC`, the kernel first tries the operation inside
    /// `io_uring_enter`. That attempt is meant not to block, but ext4 waits for its journal in order to update the
    /// modification time, and any file system can wait for room in the device's queue. The kernel passes an fsync or a
    /// `fallocate` to a worker in any case.
    pub(super) fn transfer_flags(&self) -> Flags {
        if self.options.offload { Flags::ASYNC } else { Flags::empty() }
    }

    /// Queues a slot's ring entries. A durable write goes to the polled ring (`IORING_SETUP_IOPOLL`) if there is one,
    /// and everything else to the main ring.
    pub(super) fn issue_file(&mut self, slot_index: u32) {
        let mut flags = self.transfer_flags();
        if let Some(inline_writes) = &mut self.inline_writes
            && let SubmittedOp::Write { file, durable: true, .. } = self.slots.get(slot_index).op
            && inline_writes.begin(file, sys::monotonic())
        {
            flags = Flags::empty();
        }
        if let Some(polled) = &mut self.polled
            && let slot = self.slots.get(slot_index)
            && let SubmittedOp::Write { file, offset, data, durable: true, .. } = &slot.op
        {
            let fd = self.files.acquired(*file).fd.as_raw_fd();
            slot.iovecs.extend(data.iter().map(iovec_of));
            slot.pending_completions = 1;
            // SAFETY: the slot owns the iovecs and their memory, and is emptied only after the completion.
            return unsafe { polled.write(u64::from(slot_index) << 1, fd, *offset, &slot.iovecs, flags) };
        }
        self.issue_unpolled(slot_index, flags);
    }

    /// Queues a slot's entries on the main ring. `flags` apply to a read or a write.
    pub(super) fn issue_unpolled(&mut self, slot_index: u32, flags: Flags) {
        let user_data = u64::from(slot_index) << 1;
        let slot = self.slots.get(slot_index);
        let fd = Fd(self.files.acquired(file_of(&slot.op)).fd.as_raw_fd());
        let mut needs_linked_sync = false;
        let entry = match &mut slot.op {
            SubmittedOp::Write { offset, data, durable, .. } => {
                let dsync = *durable && self.sync == SyncMode::Dsync;
                needs_linked_sync = *durable && !dsync;
                let rw_flags = if dsync { libc::RWF_DSYNC } else { 0 };
                let entry = if let [buffer] = data.as_slice() {
                    let start = buffer.as_ptr();
                    let bytes = buffer.len() as u32;
                    opcode::Write::new(fd, start, bytes).offset(*offset).rw_flags(rw_flags).build()
                } else {
                    slot.iovecs.clear();
                    slot.iovecs.extend(data.iter().map(iovec_of));
                    opcode::Writev::new(fd, slot.iovecs.as_ptr(), slot.iovecs.len() as u32)
                        .offset(*offset)
                        .rw_flags(rw_flags)
                        .build()
                };
                entry.flags(flags)
            }
            SubmittedOp::Sync { .. } => fdatasync(fd),
            SubmittedOp::Allocate { bytes, mode, .. } => {
                opcode::Fallocate::new(fd, *bytes).mode(*mode).build()
            }
            SubmittedOp::Read { offset, buffer, .. } => {
                let start = buffer.as_mut_ptr();
                let bytes = buffer.len() as u32;
                opcode::Read::new(fd, start, bytes).offset(*offset).build().flags(flags)
            }
            _ => unreachable!("socket operation in a file slot"),
        };
        // SAFETY (both pushes): the entries point to memory that the slot owns, or to a buffer in it whose memory does
        // not move. The slot is emptied only when all its completions have been reaped.
        if needs_linked_sync {
            slot.pending_completions = 2;
            let write = entry.user_data(user_data).flags(Flags::IO_LINK);
            let sync = fdatasync(fd).user_data(user_data | 1);
            // SAFETY: see above.
            unsafe { self.ring.push(&[write, sync]) };
        } else {
            slot.pending_completions = 1;
            // SAFETY: see above.
            unsafe { self.ring.push(&[entry.user_data(user_data)]) };
        }
    }

    /// Handles one completion of a file operation. `part` is 1 for the `fdatasync` linked to a write, and 0 otherwise.
    pub(super) fn on_file_completion(&mut self, slot_index: u32, part: u64, result: i32) {
        let slot = self.slots.get(slot_index);
        if let SubmittedOp::Write { file, bytes, first_error, .. } = &mut slot.op {
            if result < 0 || (part == 0 && result as usize != *bytes) {
                let path = &self.files.acquired(*file).path;
                // A failed or short write breaks the link chain, and its `fdatasync` then reports only `ECANCELED`, so
                // keep the write's error.
                if part == 0 {
                    *first_error = Some(write_error(path, result, *bytes));
                } else if first_error.is_none() {
                    *first_error = Some(file_error(-result, "sync", path));
                }
            }
            if slot.pending_completions > 0 {
                return;
            }
        }
        self.complete_file(slot_index, result);
    }

    /// Frees the slot of a finished operation and reports its outcome. `result` is a negated errno on failure.
    fn complete_file(&mut self, slot_index: u32, result: i32) {
        let (tag, op) = self.release_slot(slot_index);
        let file = file_of(&op);
        if let (Some(inline_writes), SubmittedOp::Write { durable: true, .. }) =
            (&mut self.inline_writes, &op)
        {
            inline_writes.end(file, sys::monotonic());
        }
        let check = |operation| {
            usize::try_from(result)
                .map_err(|_| file_error(-result, operation, &self.files.acquired(file).path))
        };
        let outcome = match op {
            SubmittedOp::Write { first_error, .. } => first_error.map_or(Ok(Output::Done), Err),
            SubmittedOp::Sync { .. } => check("sync").map(|_| Output::Done),
            SubmittedOp::Allocate { .. } => check("allocate").map(|_| Output::Done),
            SubmittedOp::Read { offset, buffer, .. } => match check("read") {
                Ok(bytes) if bytes > 0 && bytes < buffer.len() => {
                    return self.files.finish_short_read(
                        tag,
                        (file, offset),
                        (buffer, bytes),
                        &mut self.ready,
                    );
                }
                read => read.map(|bytes| Output::Read { buffer, bytes }),
            },
            _ => unreachable!("socket operation in a file slot"),
        };
        self.complete(tag, outcome);
        self.files.release(file, &mut self.ready);
    }
}

fn file_of(op: &SubmittedOp) -> u64 {
    op.file().expect("socket operation in a file slot")
}

fn fdatasync(fd: Fd) -> squeue::Entry {
    opcode::Fsync::new(fd).flags(FsyncFlags::DATASYNC).build()
}
