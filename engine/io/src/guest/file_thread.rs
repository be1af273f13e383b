//! The file thread of a `Guest`, a coroutine that runs on an application's event loop (the *host*). It takes over the
//! file operations that would block the host, and runs them in order, using blocking calls.

use crate::sys::{self, SHUTDOWN_TIMEOUT, misuse};
use crate::waking::WakeFd;
use crate::{BlockingIo, Completion, Io, IoError, IoOptions, IoTag, Op, Wait};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use tidelog_types::Monotonic;

/// The guest's handle to the file thread, which is started by the first operation.
pub(super) struct FileThread {
    options: IoOptions,
    wake_fd: WakeFd,
    /// The operations for the thread, or `None` before its start and after a shutdown request. Closing the channel
    /// makes the thread exit.
    jobs: Option<Sender<(IoTag, Op)>>,
    /// The completions from the thread, or `None` while no thread is running. The thread closes this channel only after
    /// it has closed its files.
    completions: Option<Receiver<Completion>>,
    /// The number of operations in either channel. Limiting it keeps both channels bounded.
    in_flight: usize,
    /// The completions for the next poll.
    ready: Vec<Completion>,
    /// The deadline for the thread to exit, set once its shutdown has been requested.
    shutdown_deadline: Option<Monotonic>,
}

impl FileThread {
    /// The thread signals `wake_fd` after each operation, and when it exits.
    pub(super) fn new(options: IoOptions, wake_fd: WakeFd) -> FileThread {
        FileThread {
            options,
            wake_fd,
            jobs: None,
            completions: None,
            in_flight: 0,
            ready: Vec::new(),
            shutdown_deadline: None,
        }
    }

    pub(super) fn submit(&mut self, tag: IoTag, op: Op) {
        if let Err(error) = self.send(tag, op) {
            self.ready.push(Completion { tag, result: Err(error) });
        }
    }

    fn send(&mut self, tag: IoTag, op: Op) -> Result<(), IoError> {
        if self.in_flight >= IoOptions::BACKLOG_MAX {
            return Err(misuse("submit", "files", "too many queued operations"));
        }
        if self.jobs.is_none() {
            self.start().map_err(|reason| misuse("start a thread for", "files", reason))?;
        }
        let send_result = self.jobs.as_ref().and_then(|jobs| jobs.send((tag, op)).ok());
        send_result.ok_or_else(|| misuse("submit", "files", "the file I/O thread has exited"))?;
        self.in_flight += 1;
        Ok(())
    }

    fn start(&mut self) -> Result<(), String> {
        let mut io = BlockingIo::open(&self.options).map_err(|error| error.to_string())?;
        let ((job_tx, job_rx), (completion_tx, completion_rx)) = (channel(), channel());
        let wake_fd = self.wake_fd.clone();
        let run = move || {
            crate::cores::unpin();
            let mut completions = Vec::new();
            for (tag, op) in job_rx {
                io.submit(tag, op);
                io.poll(Wait::No, &mut completions);
                completions.drain(..).for_each(|completion| drop(completion_tx.send(completion)));
                wake_fd.signal();
            }
            // Close the files before the channel, and then wake the guest so that it notices the exit.
            drop((io, completion_tx));
            wake_fd.signal();
        };
        std::thread::Builder::new()
            .name("tidelog-files".into())
            .spawn(run)
            .map_err(|error| error.to_string())?;
        (self.jobs, self.completions) = (Some(job_tx), Some(completion_rx));
        Ok(())
    }

    /// Moves the completions to `out`.
    pub(super) fn collect(&mut self, out: &mut Vec<Completion>) {
        // Called only for its side effect: it moves the thread's completions to `ready`.
        self.is_idle();
        out.append(&mut self.ready);
    }

    /// Moves the thread's completions to `ready`. Returns `true` if the guest has nothing to handle: `ready` is empty,
    /// and the thread has not just exited.
    pub(super) fn is_idle(&mut self) -> bool {
        // Check the channel only while operations are in flight, or during the shutdown.
        while let Some(completions) =
            self.completions.as_ref().filter(|_| self.in_flight > 0 || self.jobs.is_none())
        {
            match completions.try_recv() {
                Ok(completion) => {
                    self.in_flight -= 1;
                    self.ready.push(completion);
                }
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => {
                    self.completions = None;
                    return false;
                }
            }
        }
        self.ready.is_empty()
    }

    /// Lets the thread exit after its queued operations. Returns the deadline until which to wait for that, or `None`
    /// if it has exited or the deadline has passed.
    pub(super) fn poll_shutdown(&mut self) -> Option<Monotonic> {
        self.jobs = None;
        let now = sys::monotonic();
        let deadline = *self.shutdown_deadline.get_or_insert(now.after(SHUTDOWN_TIMEOUT));
        (!self.has_exited() && now < deadline).then_some(deadline)
    }

    /// Whether no thread is running, as of the last [`Self::collect`].
    pub(super) fn has_exited(&self) -> bool {
        self.completions.is_none()
    }
}
