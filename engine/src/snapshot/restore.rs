//! Restoring state machines from snapshots while the node runs.
//!
//! Reading a large snapshot back can take minutes, during which the shard must keep running. So a separate thread does
//! it, with I/O of its own, for one state machine after the other. The thread starts with the first restore and ends
//! with the shard. A node that its caller drives has no other threads, so it restores at once, in the turn that asks
//! for it.
//!
//! The file does not change meanwhile: only a newer snapshot replaces it, and without its state
//! machine a partition takes none.

use super::files;
use crate::mailbox::life_cycle::words;
use crate::mailbox::own_thread::enter_node_thread;
use crate::model::state_machine::StateMachine;
use crate::replica::Restore;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TryRecvError, bounded, unbounded};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidelog_io::{BackEnd, Completion, Foreground, Io, IoOptions, Wait, Waker, give_way, open_back_end};
use tidelog_types::{Index, PartitionId};

/// Longest time for which the end of a node waits for the thread: a disk that hangs, or a state machine, may
/// hold it for ever.
const END_MAX: Duration = Duration::from_secs(5);

/// The result of a restore.
pub(crate) struct Restored {
    pub(crate) partition: PartitionId,
    /// The last entry that the snapshot covers.
    pub(crate) covered: Index,
    /// `None` if the state machine panicked.
    pub(crate) machine: Option<Box<dyn StateMachine>>,
    pub(crate) outcome: Result<(), String>,
}

impl Restored {
    fn failed(Restore { partition, covered, machine }: Restore, why: String) -> Restored {
        Restored { partition, covered: covered.index, machine: Some(machine), outcome: Err(why) }
    }
}

/// Runs a shard's restores, on a separate thread if it may have one.
pub(crate) struct Restores {
    data_dir: PathBuf,
    /// Wakes the shard. `None` if there are no other threads.
    waker: Option<Waker>,
    thread: Option<Thread>,
    done: (Sender<Restored>, Receiver<Restored>),
    /// The number of restores whose results were not taken yet.
    begun: usize,
}

struct Thread {
    /// Bounded by the number of partitions, because each has at most one restore.
    jobs: Sender<Restore>,
    stops: Arc<AtomicBool>,
    /// Closed when the thread has ended.
    ended: Receiver<()>,
}

impl Restores {
    pub(crate) fn new(data_dir: PathBuf, waker: Option<Waker>) -> Restores {
        Restores { data_dir, waker, thread: None, done: unbounded(), begun: 0 }
    }

    /// Begins a restore. Returns the unrelated completions that arrived meanwhile.
    pub(crate) fn begin(&mut self, io: &mut dyn Io, job: Restore) -> Vec<Completion> {
        self.begun += 1;
        let Some(waker) = &self.waker else {
            let mut fg = Foreground::new(io);
            let restored = restore(&mut fg, &self.data_dir, job, &|| false);
            drop(self.done.0.send(restored));
            return fg.finish();
        };
        if self.thread.is_none() {
            match Thread::start(self.data_dir.clone(), waker.clone(), self.done.0.clone()) {
                Ok(thread) => self.thread = Some(thread),
                Err(error) => {
                    drop(
                        self.done.0.send(Restored::failed(
                            job,
                            format!("no thread could be started for it: {error}"),
                        )),
                    );
                    return Vec::new();
                }
            }
        }
        if let Some(thread) = &self.thread {
            drop(thread.jobs.send(job));
        }
        Vec::new()
    }

    /// Takes the next finished restore.
    pub(crate) fn next(&mut self) -> Option<Restored> {
        if self.begun == 0 {
            return None;
        }
        self.done.1.try_recv().ok().inspect(|_| self.begun -= 1)
    }

    /// Stops the restores and waits for the thread, so that a node that has ended holds no state machines. The wait
    /// polls `io`, so it blocks no host, and discards the completions.
    pub(crate) fn end(&mut self, io: &mut dyn Io) {
        let until = io.moment().after(END_MAX);
        self.stop(|ended| {
            while ended.try_recv() == Err(TryRecvError::Empty) {
                if io.moment() >= until {
                    return false;
                }
                io.poll(Wait::Until(until), &mut Vec::new());
            }
            true
        });
    }

    /// Stops the thread. `wait` returns whether it has ended. A thread that has not is left running, since it only reads.
    fn stop(&mut self, wait: impl FnOnce(&Receiver<()>) -> bool) {
        if let Some(Thread { jobs, stops, ended }) = self.thread.take() {
            stops.store(true, Ordering::Release);
            drop(jobs);
            if !wait(&ended) {
                tracing::warn!(
                    "a state machine is still being restored from its snapshot; the node ends without it"
                );
            }
        }
    }
}

impl Drop for Restores {
    /// The thread still runs here only after a panic.
    fn drop(&mut self) {
        self.stop(|ended| ended.recv_timeout(END_MAX) != Err(RecvTimeoutError::Timeout));
    }
}

impl Thread {
    fn start(data_dir: PathBuf, waker: Waker, done: Sender<Restored>) -> std::io::Result<Thread> {
        let (jobs, waiting) = unbounded::<Restore>();
        let stops = Arc::<AtomicBool>::default();
        let stopping = Arc::clone(&stops);
        let (ends, ended) = bounded::<()>(0);
        let run = move || {
            enter_node_thread();
            give_way();
            for job in waiting {
                drop(done.send(beside(&data_dir, job, &|| stopping.load(Ordering::Acquire))));
                waker.wake();
            }
            drop((done, ends));
            waker.wake();
        };
        std::thread::Builder::new().name("tidelog-restore".into()).spawn(run)?;
        Ok(Thread { jobs, stops, ended })
    }
}

/// Runs a restore on the calling thread, with I/O of its own.
fn beside(data_dir: &Path, job: Restore, stops: &dyn Fn() -> bool) -> Restored {
    let (partition, covered) = (job.partition, job.covered.index);
    let mut io = match open_back_end(BackEnd::Blocking, &IoOptions::default()) {
        Ok(io) => io,
        Err(error) => return Restored::failed(job, error.to_string()),
    };
    let restore = || restore(&mut Foreground::new(&mut *io), data_dir, job, stops);
    catch_unwind(AssertUnwindSafe(restore)).unwrap_or_else(|panic| Restored {
        partition,
        covered,
        machine: None,
        outcome: Err(format!("the state machine panicked: {}", words(&*panic))),
    })
}

fn restore(fg: &mut Foreground<'_>, data_dir: &Path, job: Restore, stops: &dyn Fn() -> bool) -> Restored {
    let Restore { partition, covered, mut machine } = job;
    let dir = files::dir(data_dir, partition);
    let outcome = files::restore(fg, &dir, covered, &mut *machine, stops)
        .map_err(|fault| format!("{}: {fault}", dir.join(files::name(covered)).display()));
    Restored { partition, covered: covered.index, machine: Some(machine), outcome }
}
