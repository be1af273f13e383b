//! File operations of the io_uring backend.
//!
//! An operation in flight occupies a *slot*, which keeps its buffers at a fixed address until the kernel has finished
//! with them. The user data of its submission queue entries is `slot_index << 1 | part`, where `part` is 1 for the
//! `fdatasync` that is linked to a write, and 0 otherwise.

use super::ring::RingFd;
use super::slots::SubmittedOp;
use super::{Ring, UringIo};
use crate::alignment::{AfterShortRead, after_short_read, check_read, check_write};
use crate::sys::{self, c_path, file_error, iovec_of, misuse, write_error};
use crate::table::slot_of;
use crate::{FileId, IoError, IoOptions, IoTag, Op, Output, SyncMode};
use bytes::Bytes;
use io_uring::squeue::Flags;
use io_uring::types::{Fd, FsyncFlags};
use io_uring::{opcode, squeue};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The index of the registered buffer. All registered memory is a single buffer.
const REGISTERED_BUFFER: u16 = 0;

/// An open file.
pub(super) struct File {
    pub(super) fd: OwnedFd,
    /// How ring entries refer to the file: by its descriptor, or by its index among the registered files.
    ring_fd: RingFd,
    pub(super) path: PathBuf,
    /// The number of operations in flight or queued. Closing the file waits for them.
    pending_operations: u32,
    /// The tag of a requested close, which completes when `pending_operations` reaches 0.
    close_tag: Option<IoTag>,
}

impl UringIo {
    /// Starts a file operation, or queues it if too many are in flight. Operations that do not use the ring complete at
    /// once.
    pub(super) fn begin_file(&mut self, tag: IoTag, op: Op) -> Result<(), IoError> {
        let submitted_op = match op {
            Op::Open { path, mode } => {
                let c_path = c_path("open", &path)?;
                SubmittedOp::Open { path, c_path, mode }
            }
            Op::CloseFile { file: FileId(id) } => {
                let file = self.usable_file("close", id)?;
                file.close_tag = Some(tag);
                if file.pending_operations == 0 {
                    self.close_file(id);
                }
                return Ok(());
            }
            Op::Write { file, offset, data } => {
                let durable = false;
                self.prepare_write(file, offset, data, durable)?
            }
            Op::WriteDurable { file, offset, data } => {
                let durable = true;
                self.prepare_write(file, offset, data, durable)?
            }
            Op::Sync { file: FileId(id) } => {
                self.acquire_file("sync", id)?;
                SubmittedOp::Sync { file: id }
            }
            Op::Allocate { file: FileId(id), bytes, zeroed } => {
                self.acquire_file("allocate", id)?;
                SubmittedOp::Allocate { file: id, bytes, mode: sys::allocate_mode(zeroed) }
            }
            Op::Read { file: FileId(id), offset, buffer } => {
                check_read(offset, &buffer)?;
                self.acquire_file("read", id)?;
                SubmittedOp::Read { file: id, offset, buffer, filled: 0 }
            }
            Op::Rename { from, to } => {
                let (c_from, c_to) = (c_path("rename", &from)?, c_path("rename", &to)?);
                SubmittedOp::Rename { from, to, c_from, c_to }
            }
            Op::Remove { path } => {
                let c_path = c_path("remove", &path)?;
                SubmittedOp::Remove { path, c_path }
            }
            Op::SyncDir { path } => {
                let raw_path = c_path("sync directory", &path)?;
                let dir = sys::open(&raw_path, libc::O_RDONLY | libc::O_DIRECTORY)
                    .map_err(|errno| file_error(errno, "sync directory", &path))?;
                SubmittedOp::SyncDir { path, dir }
            }
            Op::Identify { file: FileId(id) } => {
                let file = self.usable_file("locate", id)?;
                let identity = sys::file_identity(file.fd.as_raw_fd())
                    .map_err(|errno| file_error(errno, "locate", &file.path))?;
                self.complete(tag, Ok(Output::Identity(identity)));
                return Ok(());
            }
            Op::CreateDir { path } => {
                crate::directory::create(&path)?;
                self.complete(tag, Ok(Output::Done));
                return Ok(());
            }
            Op::List { path } => {
                let names = crate::directory::list(&path)?;
                self.complete(tag, Ok(Output::Names(names)));
                return Ok(());
            }
            _ => unreachable!("`begin` dispatches only file operations here"),
        };
        if self.file_operations < usize::from(self.options.file_operations_max.max(1)) {
            self.start(tag, submitted_op);
        } else if self.backlog.len() < IoOptions::BACKLOG_MAX {
            self.backlog.push_back((tag, submitted_op));
        } else {
            self.release_file(&submitted_op);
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
        self.acquire_file("write", file)?;
        Ok(SubmittedOp::Write { file, offset, data, bytes, durable, first_error: None })
    }

    /// Returns the file if it is open and not being closed.
    fn usable_file(&mut self, operation: &'static str, id: u64) -> Result<&mut File, IoError> {
        match self.files.get_mut(id) {
            Some(file) if file.close_tag.is_none() => Ok(file),
            _ => Err(misuse(operation, format_args!("file {id}"), "not open")),
        }
    }

    /// Counts one more operation on the file, which delays its close until `release_file`.
    fn acquire_file(&mut self, operation: &'static str, id: u64) -> Result<(), IoError> {
        self.usable_file(operation, id)?.pending_operations += 1;
        Ok(())
    }

    /// Undoes [`Self::acquire_file`], and completes a pending close once the file has no operations left.
    fn release_file(&mut self, op: &SubmittedOp) {
        let Some(id) = op.file() else { return };
        let Some(file) = self.files.get_mut(id) else { return };
        file.pending_operations -= 1;
        if file.pending_operations == 0 && file.close_tag.is_some() {
            self.close_file(id);
        }
    }

    fn close_file(&mut self, id: u64) {
        let Some(file) = self.files.remove(id) else { return };
        assert_eq!(file.pending_operations, 0, "a descriptor is closed only when nothing in flight uses it");
        self.ring.unregister(file.ring_fd);
        drop(file.fd);
        if let Some(tag) = file.close_tag {
            self.complete(tag, Ok(Output::Done));
        }
    }

    /// Queues a slot's ring entries. A durable write goes to the polled ring (`IORING_SETUP_IOPOLL`) if there is one,
    /// and everything else to the main ring.
    pub(super) fn issue_file(&mut self, slot_index: u32) {
        if let Some(polled) = &mut self.polled
            && let slot = self.slots.get(slot_index)
            && let SubmittedOp::Write { file, offset, data, durable: true, .. } = &slot.op
        {
            let file = self.files.get(*file).expect("a file is not closed while an operation uses it");
            slot.iovecs.extend(data.iter().map(iovec_of));
            slot.pending_completions = 1;
            // SAFETY: the slot owns the iovecs and their memory, and is emptied only after the completion.
            return unsafe {
                polled.write(u64::from(slot_index) << 1, file.fd.as_raw_fd(), *offset, &slot.iovecs)
            };
        }
        self.issue_unpolled(slot_index);
    }

    /// Queues a slot's entries on the main ring.
    pub(super) fn issue_unpolled(&mut self, slot_index: u32) {
        let user_data = u64::from(slot_index) << 1;
        let slot = self.slots.get(slot_index);
        let ring_fd = slot.op.file().map_or(RingFd::unregistered(libc::AT_FDCWD), |file| {
            self.files.get(file).expect("a file is not closed while an operation uses it").ring_fd
        });
        let cwd = Fd(libc::AT_FDCWD);
        let mut needs_linked_sync = false;
        let entry = match &mut slot.op {
            SubmittedOp::Open { c_path, mode, .. } => opcode::OpenAt::new(cwd, c_path.as_ptr())
                .flags(sys::open_flags(*mode) | libc::O_CLOEXEC)
                .mode(sys::FILE_MODE)
                .build(),
            SubmittedOp::Write { offset, data, durable, .. } => {
                let dsync = *durable && self.sync == SyncMode::Dsync;
                needs_linked_sync = *durable && !dsync;
                let rw_flags = if dsync { libc::RWF_DSYNC } else { 0 };
                let fd = ring_fd.fd();
                let entry = if let [buffer] = data.as_slice() {
                    let (start, bytes) = (buffer.as_ptr(), buffer.len() as u32);
                    if self.registered.contains(&(start as usize)) {
                        opcode::WriteFixed::new(fd, start, bytes, REGISTERED_BUFFER)
                            .offset(*offset)
                            .rw_flags(rw_flags)
                            .build()
                    } else {
                        opcode::Write::new(fd, start, bytes).offset(*offset).rw_flags(rw_flags).build()
                    }
                } else {
                    slot.iovecs.clear();
                    slot.iovecs.extend(data.iter().map(iovec_of));
                    opcode::Writev::new(fd, slot.iovecs.as_ptr(), slot.iovecs.len() as u32)
                        .offset(*offset)
                        .rw_flags(rw_flags)
                        .build()
                };
                entry.flags(ring_fd.flags())
            }
            SubmittedOp::Sync { .. } => fdatasync(ring_fd),
            SubmittedOp::Allocate { bytes, mode, .. } => {
                opcode::Fallocate::new(ring_fd.fd(), *bytes).mode(*mode).build().flags(ring_fd.flags())
            }
            SubmittedOp::Read { offset, buffer, filled, .. } => {
                let read_offset = *offset + *filled as u64;
                let unfilled = &mut buffer[*filled..];
                let (start, bytes) = (unfilled.as_mut_ptr(), unfilled.len() as u32);
                let fd = ring_fd.fd();
                let entry = if self.registered.contains(&(start as usize)) {
                    opcode::ReadFixed::new(fd, start, bytes, REGISTERED_BUFFER).offset(read_offset).build()
                } else {
                    opcode::Read::new(fd, start, bytes).offset(read_offset).build()
                };
                entry.flags(ring_fd.flags())
            }
            SubmittedOp::Rename { c_from, c_to, .. } => {
                opcode::RenameAt::new(cwd, c_from.as_ptr(), cwd, c_to.as_ptr()).build()
            }
            SubmittedOp::Remove { c_path, .. } => opcode::UnlinkAt::new(cwd, c_path.as_ptr()).build(),
            SubmittedOp::SyncDir { dir, .. } => opcode::Fsync::new(Fd(dir.as_raw_fd())).build(),
            _ => unreachable!("socket operation in a file slot"),
        };
        // SAFETY (both pushes): the entries point to memory that the slot owns, or to a buffer in it whose memory does
        // not move. The slot is emptied only when all its completions have been reaped.
        if needs_linked_sync {
            slot.pending_completions = 2;
            let write = entry.user_data(user_data).flags(Flags::IO_LINK);
            let sync = fdatasync(ring_fd).user_data(user_data | 1);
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
        match &mut slot.op {
            SubmittedOp::Write { file, bytes, first_error, .. } => {
                if result < 0 || (part == 0 && result as usize != *bytes) {
                    let path = self.files.get(*file).map_or(PathBuf::new(), |file| file.path.clone());
                    // A failed or short write breaks the link chain, and its `fdatasync` then reports only `ECANCELED`,
                    // so keep the write's error.
                    if part == 0 {
                        *first_error = Some(write_error(&path, result, *bytes));
                    } else if first_error.is_none() {
                        *first_error = Some(file_error(-result, "sync", &path));
                    }
                }
                if slot.pending_completions > 0 {
                    return;
                }
            }
            SubmittedOp::Read { file, offset, buffer, filled } if result > 0 && !self.is_shutting_down => {
                let attempt_start = *filled;
                *filled += result as usize;
                if *filled < buffer.len() {
                    let file =
                        self.files.get(*file).expect("a file is not closed while an operation uses it");
                    match sys::file_bytes(file.fd.as_raw_fd()) {
                        Ok(file_bytes) => match after_short_read(*offset, attempt_start, *filled, file_bytes)
                        {
                            AfterShortRead::Eof => {}
                            AfterShortRead::ResumeAt(resume_at) => {
                                *filled = resume_at;
                                return self.issue_file(slot_index);
                            }
                            AfterShortRead::NoProgress => {
                                return self.complete_file(slot_index, -libc::EIO);
                            }
                        },
                        Err(errno) => return self.complete_file(slot_index, -errno),
                    }
                }
            }
            _ => {}
        }
        self.complete_file(slot_index, result);
    }

    /// Frees the slot of a finished operation and reports its outcome. `result` is a negated errno on failure.
    fn complete_file(&mut self, slot_index: u32, result: i32) {
        let (tag, op) = self.release_slot(slot_index);
        let to_output = |operation, path: &PathBuf| {
            if result < 0 { Err(file_error(-result, operation, path)) } else { Ok(Output::Done) }
        };
        let path_of = |io: &UringIo, id| io.files.get(id).map_or(PathBuf::new(), |file| file.path.clone());
        let outcome = match &op {
            SubmittedOp::Open { path, .. } => {
                if result < 0 {
                    Err(file_error(-result, "open", path))
                } else {
                    // SAFETY: the descriptor is new and has no other owner.
                    self.on_file_opened(path, unsafe { OwnedFd::from_raw_fd(result) })
                }
            }
            SubmittedOp::Rename { from, to, .. } => {
                let renamed = to_output("rename", from);
                if renamed.is_ok() {
                    // Update the stored path, so that later errors about an open file use its new name.
                    for file in self.files.values_mut().filter(|file| file.path == *from) {
                        file.path.clone_from(to);
                    }
                }
                renamed
            }
            SubmittedOp::Remove { path, .. } if result == -libc::EISDIR => {
                crate::directory::remove(path).map(|()| Output::Done)
            }
            SubmittedOp::Remove { path, .. } => to_output("remove", path),
            SubmittedOp::SyncDir { path, .. } => to_output("sync directory", path),
            SubmittedOp::Write { first_error, .. } => first_error.clone().map_or(Ok(Output::Done), Err),
            SubmittedOp::Sync { file } => {
                if result < 0 {
                    Err(file_error(-result, "sync", &path_of(self, *file)))
                } else {
                    Ok(Output::Done)
                }
            }
            SubmittedOp::Allocate { file, .. } => to_output("allocate", &path_of(self, *file)),
            SubmittedOp::Read { file, .. } if result < 0 => {
                Err(file_error(-result, "read", &path_of(self, *file)))
            }
            SubmittedOp::Read { .. } => Ok(Output::Done), // replaced below, where the buffer can be moved
            _ => unreachable!("socket operation in a file slot"),
        };
        self.release_file(&op);
        let outcome = match (outcome, op) {
            (Ok(_), SubmittedOp::Read { buffer, filled, .. }) => Ok(Output::Read { buffer, bytes: filled }),
            (outcome, _) => outcome,
        };
        self.complete(tag, outcome);
    }

    fn on_file_opened(&mut self, path: &Path, fd: OwnedFd) -> Result<Output, IoError> {
        let to_error = |errno| file_error(errno, "open", path);
        let bytes =
            sys::prepare_file(fd.as_raw_fd(), path, &mut self.warned_no_direct_io).map_err(to_error)?;
        let ring_fd = RingFd::unregistered(fd.as_raw_fd());
        let file = File { fd, ring_fd, path: path.to_path_buf(), pending_operations: 0, close_tag: None };
        let Ok(id) = self.files.insert(file) else {
            return Err(misuse("open", path.display(), "too many open files"));
        };
        let ring: &Ring = &self.ring;
        if let Some(file) = self.files.get_mut(id) {
            file.ring_fd = ring.register(slot_of(id), file.fd.as_raw_fd());
        }
        Ok(Output::Opened { file: FileId(id), bytes })
    }
}

fn fdatasync(ring_fd: RingFd) -> squeue::Entry {
    opcode::Fsync::new(ring_fd.fd()).flags(FsyncFlags::DATASYNC).build().flags(ring_fd.flags())
}
