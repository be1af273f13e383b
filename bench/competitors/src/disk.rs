//! Performs the durable writes of a node, either inline or on a second thread. Which is faster depends on the host and
//! the load.

use crate::Result;
use mio::Waker;
use std::sync::mpsc::{Receiver, Sender, channel};

/// Writes the jobs, and returns when they are durable.
type WriteFn<Job> = Box<dyn FnMut(&[Job]) -> Result<()> + Send>;

/// Writes jobs in order, and hands them back when they are durable. A job is whatever the caller's `WriteFn` can write,
/// for example a batch of records.
pub enum Disk<Job> {
    Inline { write: WriteFn<Job>, jobs: Vec<Job> },
    Thread { jobs: Sender<Job>, completions: Receiver<Result<Vec<Job>>> },
}

impl<Job: Send + 'static> Disk<Job> {
    /// With a `waker`, a second thread writes all queued jobs with one fsync, and then calls the waker.
    pub fn new(waker: Option<Waker>, mut write: WriteFn<Job>) -> Disk<Job> {
        let Some(waker) = waker else { return Disk::Inline { write, jobs: Vec::new() } };
        let (jobs, job_receiver) = channel();
        let (completion_sender, completions) = channel();
        std::thread::spawn(move || {
            while let Ok(first) = job_receiver.recv() {
                let group: Vec<Job> = std::iter::once(first).chain(job_receiver.try_iter()).collect();
                if completion_sender.send(write(&group).map(|()| group)).is_err() || waker.wake().is_err() {
                    return;
                }
            }
        });
        Disk::Thread { jobs, completions }
    }

    pub fn submit(&mut self, job: Job) {
        match self {
            Disk::Inline { jobs, .. } => jobs.push(job),
            Disk::Thread { jobs, .. } => {
                jobs.send(job).expect("the writer thread runs until the `Disk` is dropped")
            }
        }
    }

    /// Returns the jobs that have become durable. Without a second thread, this call writes them.
    pub fn take_durable(&mut self) -> Result<Vec<Job>> {
        match self {
            Disk::Inline { jobs, .. } if jobs.is_empty() => Ok(Vec::new()),
            Disk::Inline { write, jobs } => write(jobs).map(|()| std::mem::take(jobs)),
            Disk::Thread { completions, .. } => {
                Ok(completions.try_iter().collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
            }
        }
    }
}
