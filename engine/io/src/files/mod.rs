//! The open files of a backend, and the file operations that use blocking system calls. Both real backends share them.
//!
//! Any call into a file system can wait for the disk or the journal, even `close` and `fstat`. So unless the backend
//! asks for inline calls, [`Files`] makes every call on a *file thread*, and the thread that owns it only keeps the
//! table. The io_uring backend reads, writes and fsyncs through its ring instead, and uses [`Files::acquire`] to keep
//! the descriptor open meanwhile.

mod calls;
pub mod simulated_hang;
mod threads;

use crate::alignment::check_read;
use crate::sys::{self, SHUTDOWN_TIMEOUT, misuse};
use crate::table::HandleTable;
use crate::waking::WakeFd;
use crate::{
    AlignedBuf, Completion, FileId, IoClass, IoError, IoOptions, IoTag, Op, OpenMode, Output, SharedFile,
    SyncMode, directory,
};
use calls::{File, OpenedFile};
use std::mem;
use std::path::PathBuf;
use std::sync::Arc;
use threads::FileThreads;
use tidelog_types::Monotonic;

/// The tag under which a shutdown closes the remaining files. A shutdown discards all completions.
const CLOSE_ALL: IoTag = IoTag { class: IoClass::Other, value: 0 };

/// The open files, and the blocking calls in progress.
pub(crate) struct Files {
    table: HandleTable<Entry>,
    /// The opens in progress. Each needs a vacancy in the table when it finishes.
    pending_opens: usize,
    /// The threads that make the calls, or `None` if the owner's thread makes them.
    threads: Option<FileThreads<Finished>>,
    /// The method that makes writes durable.
    sync: SyncMode,
    warned_no_direct_io: bool,
    /// The time at which a shutdown gives up, once it has begun.
    shutdown_deadline: Option<Monotonic>,
    /// Whether a shutdown has given up.
    is_abandoned: bool,
}

/// An open file in the table.
struct Entry {
    file: File,
    /// The number of operations in flight or queued. Closing the file waits for them.
    pending_operations: u32,
    /// The tag of a requested close, which begins when `pending_operations` reaches 0.
    close_tag: Option<IoTag>,
}

/// A finished call, and the change to the table that follows from it.
struct Finished {
    tag: IoTag,
    outcome: Outcome,
}

enum Outcome {
    /// The call used only paths, or closed a file.
    Plain(Result<Output, IoError>),
    /// The call used this open file.
    OnFile(u64, Result<Output, IoError>),
    Open(Result<OpenedFile, IoError>),
    Renamed {
        from: PathBuf,
        to: PathBuf,
    },
}

impl Files {
    /// Files whose calls are made inside [`Self::submit`].
    pub(crate) fn inline(options: &IoOptions) -> Files {
        Files {
            table: HandleTable::new(options.files_max),
            pending_opens: 0,
            threads: None,
            sync: options.sync.resolved(),
            warned_no_direct_io: false,
            shutdown_deadline: None,
            is_abandoned: false,
        }
    }

    /// Files whose calls are made on file threads, which signal `wake_fd` when there is something to collect.
    pub(crate) fn on_threads(options: &IoOptions, wake_fd: &WakeFd) -> Files {
        let mut files = Files::inline(options);
        files.threads = Some(FileThreads::new(wake_fd.clone()));
        files
    }

    /// Starts a file operation. Its completion is appended to `ready`, now or by a later [`Self::collect`].
    pub(crate) fn submit(&mut self, tag: IoTag, op: Op, ready: &mut Vec<Completion>) -> Result<(), IoError> {
        let done = |result: Result<(), IoError>| result.map(|()| Output::Done);
        // A close is always accepted, because the descriptor would leak otherwise. The table bounds the closes.
        if !matches!(op, Op::CloseFile { .. }) {
            self.threads.as_mut().map_or(Ok(()), FileThreads::check_room)?;
        }
        match op {
            Op::Open { path, mode } => self.open(tag, path, mode, ready)?,
            Op::CloseFile { file: FileId(id) } => {
                self.usable_entry("close", id)?.close_tag = Some(tag);
                self.close_if_due(id, ready);
            }
            Op::Write { file, offset, data } => {
                self.call_on(tag, "write", file, ready, move |file| done(file.write(offset, &data, None)))?;
            }
            Op::WriteDurable { file: FileId(id), offset, data } => {
                let file = self.acquire("write", id)?.clone();
                let sync = Some(self.sync);
                let write = move || Outcome::OnFile(id, done(file.write(offset, &data, sync)));
                // Acknowledgements and votes wait for durable writes, so they overtake reads and snapshots.
                self.call(tag, /* is_urgent */ true, ready, write);
            }
            Op::Sync { file } => self.call_on(tag, "sync", file, ready, move |file| done(file.sync()))?,
            Op::Allocate { file, bytes, zeroed } => {
                self.call_on(tag, "allocate", file, ready, move |file| done(file.allocate(bytes, zeroed)))?;
            }
            Op::Read { file, offset, buffer } => {
                check_read(offset, &buffer)?;
                self.call_on(tag, "read", file, ready, move |file| file.read(offset, buffer, None))?;
            }
            Op::Identify { file } => self.call_on(tag, "locate", file, ready, File::identify)?,
            Op::Rename { from, to } => {
                let rename = move || match calls::rename(&from, &to) {
                    Ok(()) => Outcome::Renamed { from, to },
                    Err(error) => Outcome::Plain(Err(error)),
                };
                self.call(tag, /* is_urgent */ false, ready, rename);
            }
            Op::Remove { path } => self.call_plain(tag, ready, move || done(calls::remove(&path))),
            Op::CreateDir { path } => self.call_plain(tag, ready, move || done(directory::create(&path))),
            Op::SyncDir { path } => self.call_plain(tag, ready, move || done(calls::sync_directory(&path))),
            Op::List { path } => {
                self.call_plain(tag, ready, move || directory::list(&path).map(Output::Names))
            }
            Op::Space { path } => self.call_plain(tag, ready, move || crate::space(&path).map(Output::Space)),
            _ => unreachable!("the backends dispatch only file operations here"),
        }
        Ok(())
    }

    /// Continues a read of an acquired file after its first attempt has returned only `read_bytes`. Whether that is the
    /// end of the file depends on the file's size, which only the file system knows. This releases the file.
    pub(crate) fn finish_short_read(
        &mut self,
        tag: IoTag,
        (id, offset): (u64, u64),
        (buffer, read_bytes): (AlignedBuf, usize),
        ready: &mut Vec<Completion>,
    ) {
        let file = self.acquired(id).clone();
        let read = move || Outcome::OnFile(id, file.read(offset, buffer, Some(read_bytes)));
        self.call(tag, /* is_urgent */ false, ready, read);
    }

    /// Appends the completions of the calls that have finished to `ready`.
    #[inline]
    pub(crate) fn collect(&mut self, ready: &mut Vec<Completion>) {
        while let Some(finished) = self.threads.as_mut().and_then(FileThreads::take_finished) {
            self.finish(finished, ready);
        }
    }

    /// Whether no call is queued, running or waiting to be collected.
    pub(crate) fn is_idle(&self) -> bool {
        self.threads.as_ref().is_none_or(FileThreads::is_idle)
    }

    /// Counts one more operation on the file, which delays its close until [`Self::release`]. `operation` names the
    /// caller's operation in the error.
    pub(crate) fn acquire(&mut self, operation: &'static str, id: u64) -> Result<&File, IoError> {
        let entry = self.usable_entry(operation, id)?;
        entry.pending_operations += 1;
        Ok(&entry.file)
    }

    /// Returns a file that was acquired and has not been released.
    pub(crate) fn acquired(&self, id: u64) -> &File {
        &self.table.get(id).expect("a file is not closed while an operation uses it").file
    }

    /// Undoes [`Self::acquire`], and begins a requested close once the file has no operations left.
    pub(crate) fn release(&mut self, id: u64, ready: &mut Vec<Completion>) {
        if let Some(entry) = self.table.get_mut(id) {
            entry.pending_operations -= 1;
            self.close_if_due(id, ready);
        }
    }

    /// See [`Io::share`](crate::Io::share).
    pub(crate) fn share(&self, FileId(id): FileId) -> Option<SharedFile> {
        self.table.get(id).and_then(|Entry { file, .. }| SharedFile::new(&file.fd, &file.path, self.sync))
    }

    /// Advances the shutdown, which lets the calls in progress finish and then closes all files. Returns the deadline
    /// until which to wait for a file thread, or `None` when the shutdown is over.
    pub(crate) fn poll_shutdown(&mut self) -> Option<Monotonic> {
        if self.is_abandoned {
            return None;
        }
        let now = sys::monotonic();
        let mut discarded = Vec::new();
        let deadline = *self.shutdown_deadline.get_or_insert(now.after(SHUTDOWN_TIMEOUT));
        self.collect(&mut discarded);
        if self.is_idle() && !self.table.is_empty() {
            let table = mem::replace(&mut self.table, HandleTable::new(0));
            self.close(CLOSE_ALL, table, &mut discarded);
        }
        if !self.is_idle() && now >= deadline {
            tracing::warn!("file operations did not finish before the shutdown timeout; leaking their files");
            self.abandon();
        }
        (!self.is_idle() && !self.is_abandoned).then_some(deadline)
    }

    /// Blocks until the shutdown is over. Returns `false` if an operation may still reach the disk.
    pub(crate) fn shutdown(&mut self) -> bool {
        while let Some(deadline) = self.poll_shutdown() {
            let timeout = deadline.since(sys::monotonic());
            if let Some(finished) = self.threads.as_mut().and_then(|threads| threads.wait(timeout)) {
                self.finish(finished, &mut Vec::new());
            }
        }
        !self.is_abandoned
    }

    /// Ends the shutdown without closing the files. A close could block, and the kernel may not have looked up the
    /// descriptor of a queued operation yet, so that number must never refer to another file.
    pub(crate) fn abandon(&mut self) {
        self.is_abandoned = true;
        mem::forget(mem::replace(&mut self.table, HandleTable::new(0)));
    }

    /// Returns the file's entry if it is open and not being closed.
    fn usable_entry(&mut self, operation: &'static str, id: u64) -> Result<&mut Entry, IoError> {
        let entry = self.table.get_mut(id).filter(|entry| entry.close_tag.is_none());
        entry.ok_or_else(|| misuse(operation, format_args!("file {id}"), "not open"))
    }

    fn open(
        &mut self,
        tag: IoTag,
        path: PathBuf,
        mode: OpenMode,
        ready: &mut Vec<Completion>,
    ) -> Result<(), IoError> {
        if self.pending_opens >= self.table.vacancies() {
            return Err(misuse("open", path.display(), "too many open files"));
        }
        self.pending_opens += 1;
        self.call(tag, /* is_urgent */ false, ready, move || Outcome::Open(File::open(&path, mode)));
        Ok(())
    }

    fn close_if_due(&mut self, id: u64, ready: &mut Vec<Completion>) {
        if let Some(&Entry { pending_operations: 0, close_tag: Some(tag), .. }) = self.table.get(id) {
            let entry = self.table.remove(id);
            self.close(tag, entry, ready);
        }
    }

    /// Drops `files` on a file thread. The last close of a removed file frees its blocks, which needs the journal.
    fn close(&mut self, tag: IoTag, files: impl Send + 'static, ready: &mut Vec<Completion>) {
        self.call_plain(tag, ready, move || {
            drop(files);
            Ok(Output::Done)
        });
    }

    fn call_on(
        &mut self,
        tag: IoTag,
        operation: &'static str,
        FileId(id): FileId,
        ready: &mut Vec<Completion>,
        call: impl FnOnce(&File) -> Result<Output, IoError> + Send + 'static,
    ) -> Result<(), IoError> {
        let file = self.acquire(operation, id)?.clone();
        self.call(tag, /* is_urgent */ false, ready, move || Outcome::OnFile(id, call(&file)));
        Ok(())
    }

    fn call_plain(
        &mut self,
        tag: IoTag,
        ready: &mut Vec<Completion>,
        call: impl FnOnce() -> Result<Output, IoError> + Send + 'static,
    ) {
        self.call(tag, /* is_urgent */ false, ready, move || Outcome::Plain(call()));
    }

    /// Makes a call, or queues it for a file thread. The call drops its buffers and its reference to the file before it
    /// is reported as finished.
    fn call(
        &mut self,
        tag: IoTag,
        is_urgent: bool,
        ready: &mut Vec<Completion>,
        call: impl FnOnce() -> Outcome + Send + 'static,
    ) {
        let call = move || {
            simulated_hang::wait_until_over();
            Finished { tag, outcome: call() }
        };
        match &mut self.threads {
            Some(threads) => threads.queue(Box::new(call), is_urgent),
            None => self.finish(call(), ready),
        }
    }

    fn finish(&mut self, Finished { tag, outcome }: Finished, ready: &mut Vec<Completion>) {
        let result = match outcome {
            Outcome::Plain(result) => result,
            Outcome::OnFile(id, result) => {
                ready.push(Completion { tag, result });
                return self.release(id, ready);
            }
            Outcome::Open(opened) => {
                self.pending_opens -= 1;
                opened.map(|opened| self.insert(opened))
            }
            Outcome::Renamed { from, to } => {
                // Update the stored path, so that later errors about an open file use its new name.
                for entry in self.table.values_mut().filter(|entry| *entry.file.path == *from) {
                    entry.file.path = Arc::from(to.as_path());
                }
                Ok(Output::Done)
            }
        };
        ready.push(Completion { tag, result });
    }

    fn insert(&mut self, OpenedFile { file, bytes, is_direct }: OpenedFile) -> Output {
        if !is_direct && !mem::replace(&mut self.warned_no_direct_io, true) {
            tracing::warn!(path = %file.path.display(), "this file system does not support direct I/O: writes are buffered and then fsynced");
        }
        let inserted = self.table.insert(Entry { file, pending_operations: 0, close_tag: None });
        Output::Opened { file: FileId(inserted.ok().expect("each open has reserved a vacancy")), bytes }
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        self.shutdown();
    }
}
