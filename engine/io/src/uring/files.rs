//! File operations over the ring.

use super::ring::RingFd;
use super::slots::SubmittedOp;
use super::{Ring, UringIo};
use crate::alignment::{AfterShortRead, check_read, check_write, read_on};
use crate::sys::{self, c_path, file_error, misuse, piece_of, write_error};
use crate::table::place;
use crate::{FileId, IoError, IoOptions, IoTag, Op, Output, SyncMode};
use bytes::Bytes;
use io_uring::squeue::Flags;
use io_uring::types::{Fd, FsyncFlags};
use io_uring::{opcode, squeue};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The registered memory is one buffer.
const REGISTERED_BUFFER: u16 = 0;

/// An open file.
pub(super) struct File {
    pub(super) fd: OwnedFd,
    target: RingFd,
    pub(super) path: PathBuf,
    /// Operations in flight or queued. Closing waits for them.
    pending: u32,
    closing: Option<IoTag>,
}

impl UringIo {
    pub(super) fn begin_file(&mut self, tag: IoTag, op: Op) -> Result<(), IoError> {
        let work = match op {
            Op::Open { path, mode } => {
                let c_path = c_path("open", &path)?;
                SubmittedOp::Open { path, c_path, mode }
            }
            Op::CloseFile { file: FileId(id) } => {
                let file = self.open_file("close", id)?;
                file.closing = Some(tag);
                if file.pending == 0 {
                    self.close_file(id);
                }
                return Ok(());
            }
            Op::Write { file, offset, data } => self.write_work(file, offset, data, false)?,
            Op::WriteDurable { file, offset, data } => self.write_work(file, offset, data, true)?,
            Op::Sync { file: FileId(id) } => {
                self.use_file("sync", id)?;
                SubmittedOp::Sync { file: id }
            }
            Op::Allocate { file: FileId(id), bytes, zeroed } => {
                self.use_file("allocate", id)?;
                SubmittedOp::Allocate { file: id, bytes, mode: sys::allocate_mode(zeroed) }
            }
            Op::Read { file: FileId(id), offset, buffer } => {
                check_read(offset, &buffer)?;
                self.use_file("read", id)?;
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
                let raw = c_path("sync directory", &path)?;
                let dir = sys::open(&raw, libc::O_RDONLY | libc::O_DIRECTORY)
                    .map_err(|errno| file_error(errno, "sync directory", &path))?;
                SubmittedOp::SyncDir { path, dir }
            }
            Op::Locate { file: FileId(id) } => {
                let file = self.open_file("locate", id)?;
                let place = sys::place(file.fd.as_raw_fd())
                    .map_err(|errno| file_error(errno, "locate", &file.path))?;
                self.finish(tag, Ok(Output::Located(place)));
                return Ok(());
            }
            Op::CreateDir { path } => {
                crate::directory::create(&path)?;
                self.finish(tag, Ok(Output::Done));
                return Ok(());
            }
            Op::List { path } => {
                let names = crate::directory::list(&path)?;
                self.finish(tag, Ok(Output::Names(names)));
                return Ok(());
            }
            _ => unreachable!("`begin` sorts the operations"),
        };
        if self.file_operations < usize::from(self.options.file_operations_max.max(1)) {
            self.start(tag, work);
        } else if self.backlog.len() < IoOptions::BACKLOG_MAX {
            self.backlog.push_back((tag, work));
        } else {
            self.release_file(&work);
            return Err(misuse("submit", "files", "too many operations are waiting in line"));
        }
        Ok(())
    }

    fn write_work(
        &mut self,
        FileId(file): FileId,
        offset: u64,
        data: Vec<Bytes>,
        durable: bool,
    ) -> Result<SubmittedOp, IoError> {
        let bytes = check_write("write", offset, &data)?;
        self.use_file("write", file)?;
        Ok(SubmittedOp::Write { file, offset, data, bytes, durable, failed: None })
    }

    /// An open file that is not being closed.
    fn open_file(&mut self, operation: &'static str, id: u64) -> Result<&mut File, IoError> {
        match self.files.get_mut(id) {
            Some(file) if file.closing.is_none() => Ok(file),
            _ => Err(misuse(operation, format_args!("file {id}"), "not open")),
        }
    }

    fn use_file(&mut self, operation: &'static str, id: u64) -> Result<(), IoError> {
        self.open_file(operation, id)?.pending += 1;
        Ok(())
    }

    /// The opposite of [`Self::use_file`].
    fn release_file(&mut self, work: &SubmittedOp) {
        let Some(file) = work.file() else { return };
        let Some(entry) = self.files.get_mut(file) else { return };
        entry.pending -= 1;
        if entry.pending == 0 && entry.closing.is_some() {
            self.close_file(file);
        }
    }

    fn close_file(&mut self, id: u64) {
        let Some(file) = self.files.remove(id) else { return };
        assert_eq!(file.pending, 0, "a descriptor is closed only when nothing in flight uses it");
        self.ring.unregister(file.target);
        drop(file.fd);
        if let Some(tag) = file.closing {
            self.finish(tag, Ok(Output::Done));
        }
    }

    /// Queues a slot's entries, on the polled ring if that is the place for them.
    pub(super) fn issue_file(&mut self, at: u32) {
        if let Some(polled) = &mut self.polled
            && let slot = self.slots.get(at)
            && let SubmittedOp::Write { file, offset, data, durable: true, .. } = &slot.work
        {
            let file = self.files.get(*file).expect("a file is not closed while an operation uses it");
            slot.pieces.extend(data.iter().map(piece_of));
            slot.awaited = 1;
            // SAFETY: the slot owns the pieces and their memory, and is emptied only after the completion.
            return unsafe { polled.write(u64::from(at) << 1, file.fd.as_raw_fd(), *offset, &slot.pieces) };
        }
        self.issue_unpolled(at);
    }

    /// Queues a slot's entries on the main ring.
    pub(super) fn issue_unpolled(&mut self, at: u32) {
        let user_data = u64::from(at) << 1;
        let slot = self.slots.get(at);
        let target = slot.work.file().map_or(RingFd::plain(libc::AT_FDCWD), |file| {
            self.files.get(file).expect("a file is not closed while an operation uses it").target
        });
        let cwd = Fd(libc::AT_FDCWD);
        let mut sync_behind = false;
        let entry = match &mut slot.work {
            SubmittedOp::Open { c_path, mode, .. } => opcode::OpenAt::new(cwd, c_path.as_ptr())
                .flags(sys::open_flags(*mode) | libc::O_CLOEXEC)
                .mode(sys::FILE_MODE)
                .build(),
            SubmittedOp::Write { offset, data, durable, .. } => {
                let dsync = *durable && self.sync == SyncMode::Dsync;
                sync_behind = *durable && !dsync;
                let rw_flags = if dsync { libc::RWF_DSYNC } else { 0 };
                let fd = target.fd();
                let entry = if let [piece] = data.as_slice() {
                    let (start, bytes) = (piece.as_ptr(), piece.len() as u32);
                    if self.registered.contains(&(start as usize)) {
                        opcode::WriteFixed::new(fd, start, bytes, REGISTERED_BUFFER)
                            .offset(*offset)
                            .rw_flags(rw_flags)
                            .build()
                    } else {
                        opcode::Write::new(fd, start, bytes).offset(*offset).rw_flags(rw_flags).build()
                    }
                } else {
                    slot.pieces.clear();
                    slot.pieces.extend(data.iter().map(piece_of));
                    opcode::Writev::new(fd, slot.pieces.as_ptr(), slot.pieces.len() as u32)
                        .offset(*offset)
                        .rw_flags(rw_flags)
                        .build()
                };
                entry.flags(target.flags())
            }
            SubmittedOp::Sync { .. } => fdatasync(target),
            SubmittedOp::Allocate { bytes, mode, .. } => {
                opcode::Fallocate::new(target.fd(), *bytes).mode(*mode).build().flags(target.flags())
            }
            SubmittedOp::Read { offset, buffer, filled, .. } => {
                let from = *offset + *filled as u64;
                let rest = &mut buffer[*filled..];
                let (start, bytes) = (rest.as_mut_ptr(), rest.len() as u32);
                let fd = target.fd();
                let entry = if self.registered.contains(&(start as usize)) {
                    opcode::ReadFixed::new(fd, start, bytes, REGISTERED_BUFFER).offset(from).build()
                } else {
                    opcode::Read::new(fd, start, bytes).offset(from).build()
                };
                entry.flags(target.flags())
            }
            SubmittedOp::Rename { c_from, c_to, .. } => {
                opcode::RenameAt::new(cwd, c_from.as_ptr(), cwd, c_to.as_ptr()).build()
            }
            SubmittedOp::Remove { c_path, .. } => opcode::UnlinkAt::new(cwd, c_path.as_ptr()).build(),
            SubmittedOp::SyncDir { dir, .. } => opcode::Fsync::new(Fd(dir.as_raw_fd())).build(),
            _ => unreachable!("a socket's work in a file's slot"),
        };
        // SAFETY (both pushes): the entries point to memory that the slot owns, or to a buffer in it whose memory does
        // not move. The slot is emptied only when all its completions have been reaped.
        if sync_behind {
            slot.awaited = 2;
            let write = entry.user_data(user_data).flags(Flags::IO_LINK);
            let sync = fdatasync(target).user_data(user_data | 1);
            // SAFETY: see above.
            unsafe { self.ring.push(&[write, sync]) };
        } else {
            slot.awaited = 1;
            // SAFETY: see above.
            unsafe { self.ring.push(&[entry.user_data(user_data)]) };
        }
    }

    /// Handles one completion of a file operation. `part` is 1 for the sync linked to a write.
    pub(super) fn settle_file(&mut self, at: u32, part: u64, result: i32) {
        let slot = self.slots.get(at);
        match &mut slot.work {
            SubmittedOp::Write { file, bytes, failed, .. } => {
                if result < 0 || (part == 0 && result as usize != *bytes) {
                    let path = self.files.get(*file).map_or(PathBuf::new(), |file| file.path.clone());
                    // A failed or short write breaks the link chain, and its sync then reports only "cancelled".
                    if part == 0 {
                        *failed = Some(write_error(&path, result, *bytes));
                    } else if failed.is_none() {
                        *failed = Some(file_error(-result, "sync", &path));
                    }
                }
                if slot.awaited > 0 {
                    return;
                }
            }
            SubmittedOp::Read { file, offset, buffer, filled } if result > 0 && !self.leaving => {
                let began = *filled;
                *filled += result as usize;
                if *filled < buffer.len() {
                    let file =
                        self.files.get(*file).expect("a file is not closed while an operation uses it");
                    match sys::file_bytes(file.fd.as_raw_fd()) {
                        Ok(bytes) => match read_on(*offset, began, *filled, bytes) {
                            AfterShortRead::Ended => {}
                            AfterShortRead::From(from) => {
                                *filled = from;
                                return self.issue_file(at);
                            }
                            AfterShortRead::Stuck => {
                                return self.complete_file(at, -libc::EIO);
                            }
                        },
                        Err(errno) => return self.complete_file(at, -errno),
                    }
                }
            }
            _ => {}
        }
        self.complete_file(at, result);
    }

    fn complete_file(&mut self, at: u32, result: i32) {
        let (tag, work) = self.vacate(at);
        let done = |operation, path: &PathBuf| {
            if result < 0 { Err(file_error(-result, operation, path)) } else { Ok(Output::Done) }
        };
        let path_of = |io: &UringIo, id| io.files.get(id).map_or(PathBuf::new(), |file| file.path.clone());
        let outcome = match &work {
            SubmittedOp::Open { path, .. } => {
                if result < 0 {
                    Err(file_error(-result, "open", path))
                } else {
                    // SAFETY: the descriptor is new and has no other owner.
                    self.opened(path, unsafe { OwnedFd::from_raw_fd(result) })
                }
            }
            SubmittedOp::Rename { from, to, .. } => {
                let renamed = done("rename", from);
                if renamed.is_ok() {
                    // Errors about an open file must use its new name.
                    for file in self.files.values_mut().filter(|file| file.path == *from) {
                        file.path.clone_from(to);
                    }
                }
                renamed
            }
            SubmittedOp::Remove { path, .. } if result == -libc::EISDIR => {
                crate::directory::remove(path).map(|()| Output::Done)
            }
            SubmittedOp::Remove { path, .. } => done("remove", path),
            SubmittedOp::SyncDir { path, .. } => done("sync directory", path),
            SubmittedOp::Write { failed, .. } => failed.clone().map_or(Ok(Output::Done), Err),
            SubmittedOp::Sync { file } => {
                if result < 0 {
                    Err(file_error(-result, "sync", &path_of(self, *file)))
                } else {
                    Ok(Output::Done)
                }
            }
            SubmittedOp::Allocate { file, .. } => done("allocate", &path_of(self, *file)),
            SubmittedOp::Read { file, .. } if result < 0 => {
                Err(file_error(-result, "read", &path_of(self, *file)))
            }
            SubmittedOp::Read { .. } => Ok(Output::Done), // replaced below, where the buffer can be moved
            _ => unreachable!("a socket's work in a file's slot"),
        };
        self.release_file(&work);
        let outcome = match (outcome, work) {
            (Ok(_), SubmittedOp::Read { buffer, filled, .. }) => Ok(Output::Read { buffer, bytes: filled }),
            (outcome, _) => outcome,
        };
        self.finish(tag, outcome);
    }

    fn opened(&mut self, path: &Path, fd: OwnedFd) -> Result<Output, IoError> {
        let refuse = |errno| file_error(errno, "open", path);
        let bytes = sys::prepare_file(fd.as_raw_fd(), path, &mut self.told_of_buffering).map_err(refuse)?;
        let target = RingFd::plain(fd.as_raw_fd());
        let file = File { fd, target, path: path.to_path_buf(), pending: 0, closing: None };
        let Ok(id) = self.files.insert(file) else {
            return Err(misuse("open", path.display(), "too many open files"));
        };
        let ring: &Ring = &self.ring;
        if let Some(file) = self.files.get_mut(id) {
            file.target = ring.register(place(id), file.fd.as_raw_fd());
        }
        Ok(Output::Opened { file: FileId(id), bytes })
    }
}

fn fdatasync(target: RingFd) -> squeue::Entry {
    opcode::Fsync::new(target.fd()).flags(FsyncFlags::DATASYNC).build().flags(target.flags())
}
