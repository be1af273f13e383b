//! The *file threads* of one backend, which make its blocking calls into the file system.
//!
//! They run nothing else, so a hung disk that blocks all of them delays only other file operations. A thread is started
//! when a call finds all others busy, and lives as long as the backend.

use crate::sys::misuse;
use crate::waking::WakeFd;
use crate::{IoError, IoOptions};
use core::time::Duration;
use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

/// Maximum number of threads. With several, a WAL write need not wait for the fsync of a snapshot or for a removal.
const THREADS_MAX: usize = 8;

type Call<T> = Box<dyn FnOnce() -> T + Send>;

/// A pool of threads that make calls whose result is a `T`.
pub(super) struct FileThreads<T> {
    queue: Arc<CallQueue<T>>,
    result_tx: Sender<T>,
    result_rx: Receiver<T>,
    /// Signalled after each result.
    wake_fd: WakeFd,
    threads: Vec<JoinHandle<()>>,
    /// The number of calls whose result has not been taken. Limiting it bounds the queue and the channel.
    in_flight: usize,
}

struct CallQueue<T> {
    /// The calls that no thread has begun, or `None` once the threads are to exit.
    calls: Mutex<Option<VecDeque<Call<T>>>>,
    changed: Condvar,
}

impl<T: Send + 'static> FileThreads<T> {
    pub(super) fn new(wake_fd: WakeFd) -> FileThreads<T> {
        let (result_tx, result_rx) = channel();
        let queue = Arc::new(CallQueue { calls: Mutex::new(Some(VecDeque::new())), changed: Condvar::new() });
        FileThreads { queue, result_tx, result_rx, wake_fd, threads: Vec::new(), in_flight: 0 }
    }

    /// Checks that another call may be queued, and that there is a thread to make it.
    pub(super) fn check_room(&mut self) -> Result<(), IoError> {
        if self.in_flight >= IoOptions::BACKLOG_MAX {
            return Err(misuse("submit", "files", "too many queued operations"));
        }
        if self.threads.is_empty() {
            self.start_thread().map_err(|error| misuse("start a thread for", "files", error.to_string()))?;
        }
        Ok(())
    }

    /// Queues a call, in front of the others if it is urgent. [`Self::check_room`] must have succeeded at least once.
    pub(super) fn queue(&mut self, call: Call<T>, is_urgent: bool) {
        self.in_flight += 1;
        if let Some(calls) = &mut *self.queue.lock() {
            if is_urgent { calls.push_front(call) } else { calls.push_back(call) }
        }
        self.queue.changed.notify_one();
        if self.threads.len() < self.in_flight.min(THREADS_MAX) {
            // If the process may not start another thread, the call waits for one of the existing threads.
            _ = self.start_thread();
        }
    }

    /// Returns the result of a finished call, without waiting.
    #[inline]
    pub(super) fn take_finished(&mut self) -> Option<T> {
        if self.is_idle() { None } else { self.result_rx.try_recv().ok().inspect(|_| self.in_flight -= 1) }
    }

    /// Waits up to `timeout` for the result of a call.
    pub(super) fn wait(&mut self, timeout: Duration) -> Option<T> {
        self.result_rx.recv_timeout(timeout).ok().inspect(|_| self.in_flight -= 1)
    }

    /// Whether the results of all calls have been taken.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight == 0
    }

    fn start_thread(&mut self) -> std::io::Result<()> {
        let queue = Arc::clone(&self.queue);
        let result_tx = self.result_tx.clone();
        let wake_fd = self.wake_fd.clone();
        let run = move || {
            crate::cores::unpin();
            while let Some(call) = queue.next() {
                // The backend may have given up on this call and been dropped.
                drop(result_tx.send(call()));
                wake_fd.signal();
            }
        };
        self.threads.push(std::thread::Builder::new().name("tidelog-files".into()).spawn(run)?);
        Ok(())
    }
}

impl<T> Drop for FileThreads<T> {
    fn drop(&mut self) {
        // Calls that have not begun are discarded, so that as little as possible reaches the disk after a shutdown.
        let discarded_calls = self.queue.lock().take();
        self.queue.changed.notify_all();
        if self.in_flight == 0 {
            self.threads.drain(..).for_each(|thread| drop(thread.join()));
        } else {
            // The disk hangs. The discarded calls may own files, whose close could block.
            std::mem::forget(discarded_calls);
        }
    }
}

impl<T> CallQueue<T> {
    fn lock(&self) -> MutexGuard<'_, Option<VecDeque<Call<T>>>> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the next call. Returns `None` if the thread is to exit.
    fn next(&self) -> Option<Call<T>> {
        let calls =
            self.changed.wait_while(self.lock(), |calls| calls.as_ref().is_some_and(VecDeque::is_empty));
        calls.unwrap_or_else(PoisonError::into_inner).as_mut()?.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_run_concurrently_up_to_limit_and_urgent_call_overtakes_queue() {
        let mut threads = FileThreads::new(WakeFd::new(libc::EFD_NONBLOCK).unwrap());
        threads.check_room().unwrap();
        let (started_tx, started_rx) = channel();
        let block_one_thread = |_| {
            let started_tx = started_tx.clone();
            let (release_tx, release_rx) = channel::<()>();
            let call = move || {
                started_tx.send(()).unwrap();
                _ = release_rx.recv();
                "blocked"
            };
            threads.queue(Box::new(call), false);
            started_rx.recv().unwrap();
            release_tx
        };
        let mut releases = Vec::from_iter((0..THREADS_MAX).map(block_one_thread));
        threads.queue(Box::new(|| "ordinary"), false);
        threads.queue(Box::new(|| "urgent"), true);
        assert_eq!((threads.threads.len(), threads.take_finished()), (THREADS_MAX, None));
        // The one thread that is released makes both queued calls.
        releases.pop();
        let results = [(); 3].map(|()| threads.wait(Duration::from_secs(60)));
        assert_eq!(results, ["blocked", "urgent", "ordinary"].map(Some));
    }
}
