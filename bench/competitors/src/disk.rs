//! The durable writes of a node, on its own thread or on a second one. Which is faster depends on the host and the load.

use crate::Result;
use mio::Waker;
use std::sync::mpsc::{Receiver, Sender, channel};

type Write<Job> = Box<dyn FnMut(&[Job]) -> Result<()> + Send>;

/// Writes jobs in order, and hands them back when they are durable.
pub enum Disk<Job> {
    Inline { write: Write<Job>, jobs: Vec<Job> },
    Thread { jobs: Sender<Job>, done: Receiver<Result<Vec<Job>>> },
}

impl<Job: Send + 'static> Disk<Job> {
    /// With a `waker`, a second thread writes all jobs that wait with one sync, and then calls the waker.
    pub fn new(waker: Option<Waker>, mut write: Write<Job>) -> Disk<Job> {
        let Some(waker) = waker else { return Disk::Inline { write, jobs: Vec::new() } };
        let ((jobs, waiting), (written, done)) = (channel(), channel());
        std::thread::spawn(move || {
            while let Ok(first) = waiting.recv() {
                let group: Vec<Job> = std::iter::once(first).chain(waiting.try_iter()).collect();
                if written.send(write(&group).map(|()| group)).is_err() || waker.wake().is_err() {
                    return;
                }
            }
        });
        Disk::Thread { jobs, done }
    }

    pub fn submit(&mut self, job: Job) {
        match self {
            Disk::Inline { jobs, .. } => jobs.push(job),
            Disk::Thread { jobs, .. } => jobs.send(job).expect("the thread lives as long as the disk"),
        }
    }

    /// Returns the jobs that have become durable. Without a second thread, this call writes them.
    pub fn durable(&mut self) -> Result<Vec<Job>> {
        match self {
            Disk::Inline { jobs, .. } if jobs.is_empty() => Ok(Vec::new()),
            Disk::Inline { write, jobs } => write(jobs).map(|()| std::mem::take(jobs)),
            Disk::Thread { done, .. } => {
                Ok(done.try_iter().collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
            }
        }
    }
}
