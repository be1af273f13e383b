//! A thread for the file operations that would block a guest's host. It runs them in order, with blocking calls.

use crate::sys::{self, FAREWELL, misuse};
use crate::waking::WakeFd;
use crate::{BlockingIo, Completion, Io, IoError, IoOptions, IoTag, Op, Wait};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use tidelog_types::Monotonic;

/// The guest's end of the thread, which starts with the first operation.
pub(super) struct FileThread {
    options: IoOptions,
    bell: WakeFd,
    jobs: Option<Sender<(IoTag, Op)>>,
    /// `None` while no thread runs. The thread closes the channel after its files.
    done: Option<Receiver<Completion>>,
    /// The operations in both channels. It bounds them.
    in_flight: usize,
    /// The completions for the next poll.
    ready: Vec<Completion>,
    /// The end of the wait for the thread, once it was asked to end.
    farewell: Option<Monotonic>,
}

impl FileThread {
    /// The thread signals `bell` after each operation, and at its end.
    pub(super) fn new(options: IoOptions, bell: WakeFd) -> FileThread {
        FileThread { options, bell, jobs: None, done: None, in_flight: 0, ready: Vec::new(), farewell: None }
    }

    pub(super) fn submit(&mut self, tag: IoTag, op: Op) {
        if let Err(error) = self.send(tag, op) {
            self.ready.push(Completion { tag, result: Err(error) });
        }
    }

    fn send(&mut self, tag: IoTag, op: Op) -> Result<(), IoError> {
        if self.in_flight >= IoOptions::BACKLOG_MAX {
            return Err(misuse("submit", "files", "too many operations are waiting in line"));
        }
        if self.jobs.is_none() {
            self.start().map_err(|why| misuse("start a thread for", "files", why))?;
        }
        let sent = self.jobs.as_ref().and_then(|jobs| jobs.send((tag, op)).ok());
        sent.ok_or_else(|| misuse("submit", "files", "their thread has ended"))?;
        self.in_flight += 1;
        Ok(())
    }

    fn start(&mut self) -> Result<(), String> {
        let mut io = BlockingIo::open(&self.options).map_err(|error| error.to_string())?;
        let ((jobs, waiting), (finished, done)) = (channel(), channel());
        let bell = self.bell.clone();
        let run = move || {
            crate::cores::unpin();
            let mut completions = Vec::new();
            for (tag, op) in waiting {
                io.submit(tag, op);
                io.poll(Wait::No, &mut completions);
                completions.drain(..).for_each(|completion| drop(finished.send(completion)));
                bell.signal();
            }
            drop((io, finished));
            bell.signal();
        };
        std::thread::Builder::new()
            .name("tidelog-files".into())
            .spawn(run)
            .map_err(|error| error.to_string())?;
        (self.jobs, self.done) = (Some(jobs), Some(done));
        Ok(())
    }

    /// Moves the completions to `out`.
    pub(super) fn collect(&mut self, out: &mut Vec<Completion>) {
        self.is_quiet();
        out.append(&mut self.ready);
    }

    /// Takes the thread's news. Returns `true` if there is none.
    pub(super) fn is_quiet(&mut self) -> bool {
        while let Some(done) = self.done.as_ref().filter(|_| self.in_flight > 0 || self.jobs.is_none()) {
            match done.try_recv() {
                Ok(completion) => {
                    self.in_flight -= 1;
                    self.ready.push(completion);
                }
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => {
                    self.done = None;
                    return false;
                }
            }
        }
        self.ready.is_empty()
    }

    /// Lets the thread end after its operations. Returns the time until which to wait for that, if any.
    pub(super) fn leave(&mut self) -> Option<Monotonic> {
        self.jobs = None;
        let now = sys::monotonic();
        let until = *self.farewell.get_or_insert(now.after(FAREWELL));
        (!self.has_ended() && now < until).then_some(until)
    }

    /// Whether no thread runs, as of the last [`Self::collect`].
    pub(super) fn has_ended(&self) -> bool {
        self.done.is_none()
    }
}
