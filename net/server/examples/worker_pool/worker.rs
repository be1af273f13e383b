//! A worker: it does its share of a job, and every part of the job is done once, whichever workers fail meanwhile.
//!
//! The results are records in a partition. A lease alone does not keep two workers from doing the same part, because
//! one may be paused and resume later. So a worker that gets a part first appends a record under the part's fence. From
//! then on the partition refuses every earlier holder of that part. The worker then reads the log up to its own record.
//! If the part's result is not there, no earlier holder can still add it.

use std::collections::BTreeSet;
use std::time::Duration;
use tidelog_client::{
    Client, Error, Offset, Outcome, Partition, PartitionId, RequestError,
    coordination::{HeldTask, TaskEvent},
    writes::{AppendOptions, Sequence, SessionKey, SessionRef},
};

/// A job, and the partition that its results go to.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    pub(crate) name: String,
    pub(crate) parts: u32,
    pub(crate) partition: PartitionId,
    /// The silence after which other workers take over a worker's parts.
    pub(crate) patience: Duration,
}

impl Job {
    /// The record of a part that is done.
    fn result(&self, part: u32) -> String {
        format!("{}: part {part} is done", self.name)
    }

    /// The part that a record says is done.
    pub(crate) fn part_of(&self, record: &[u8]) -> Option<u32> {
        let text = std::str::from_utf8(record).ok()?;
        text.strip_prefix(&format!("{}: part ", self.name))?.strip_suffix(" is done")?.parse().ok()
    }
}

/// The results so far, as the log has them.
#[derive(Debug, Default)]
struct Done {
    parts: BTreeSet<u32>,
    read: Offset,
}

impl Done {
    /// Reads the records below this offset.
    fn read_to(&mut self, log: &Partition, job: &Job, to: Offset) -> Result<(), Error> {
        let records = log.read(self.read..to).wait()?;
        self.parts.extend(records.iter().filter_map(|record| job.part_of(&record.payload)));
        self.read = self.read.max(to);
        Ok(())
    }
}

/// Appends records, each of them once.
struct Writer<'a> {
    log: &'a Partition,
    next: SessionRef,
}

impl Writer<'_> {
    /// Appends a record, and returns the offset after it. Returns `None` if another worker holds the part by now.
    fn append(&mut self, task: HeldTask, record: String) -> Result<Option<Offset>, Error> {
        let options = AppendOptions::new().fence(task.fence).session(self.next);
        loop {
            match self.log.append_with(options, record.clone()).wait() {
                // Retry with the same sequence number. If the record is in the log already, the retry returns its
                // position.
                Err(error) if error.outcome() == Outcome::Unknown => {}
                Err(Error::Refused(RequestError::TokenTooOld { .. })) => return Ok(None),
                Err(error) => return Err(error),
                Ok(done) => {
                    self.next.sequence = Sequence(self.next.sequence.0 + 1);
                    return Ok(Some(done.offsets.end));
                }
            }
        }
    }
}

/// Does parts of the job until all of them are done. Returns those that this worker did.
pub(crate) fn work(
    client: &Client,
    job: &Job,
    mut part: impl FnMut(u32),
) -> Result<Vec<u32>, Box<dyn std::error::Error>> {
    let key = SessionKey(u128::from(std::process::id()) << 64 | u128::from(tidelog_io::random()));
    let log = &client.partition_by_id(job.partition);
    let session = log.open_session(key).wait()?;
    let mut writer = Writer { log, next: SessionRef { session, sequence: Sequence(1) } };
    let (mut done, mut own) = (Done::default(), Vec::new());
    loop {
        let core = client.consistent_core();
        let mut pool = core.join(job.name.as_str(), job.parts, job.patience).wait()?;
        loop {
            match pool.wait_next()? {
                TaskEvent::Got(task) => {
                    let begins = format!("{}: part {} begins", job.name, task.number);
                    let Some(begun) = writer.append(task, begins)? else { continue };
                    done.read_to(log, job, begun)?;
                    if !done.parts.contains(&task.number) {
                        part(task.number);
                        if let Some(end) = writer.append(task, job.result(task.number))? {
                            own.push(task.number);
                            // The worker that appends the last result sees all results.
                            done.read_to(log, job, end)?;
                        }
                    }
                }
                TaskEvent::AskedBack(task) => pool.give_back(task).wait()?,
                // This worker was paused, and others have its parts. It joins again.
                _ => break,
            }
            if done.parts.len() == job.parts as usize {
                // Its parts go to others, who see that all are done, and leave as well.
                pool.leave().wait()?;
                return Ok(own);
            }
        }
    }
}
