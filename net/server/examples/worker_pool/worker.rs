//! A worker that processes its share of a job. Every part of the job gets exactly one result, whichever workers fail in
//! the meantime.
//!
//! The workers join a task group, in which each part is a task. The consistent core assigns each task to one worker
//! under a lease, with a fencing token that is higher than that of every earlier holder.
//!
//! The results are records in a partition. A lease alone cannot stop two workers from processing the same part, because
//! a worker may be paused and resume after its lease has expired. So a worker that is assigned a part first appends a
//! record with the part's fencing token. From then on, the partition rejects appends from every earlier holder of that
//! part. The worker then reads the log up to its own record. If the part's result is not there, no earlier holder can
//! still add it.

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
    /// The number of parts.
    pub(crate) parts: u32,
    pub(crate) partition: PartitionId,
    /// How long a worker may be unreachable before its parts are reassigned to other workers.
    pub(crate) timeout: Duration,
}

impl Job {
    /// Returns the record that marks a part as done.
    fn result_record(&self, part: u32) -> String {
        format!("{}: part {part} is done", self.name)
    }

    /// Parses a result record, and returns the part that it marks as done.
    pub(crate) fn part_of(&self, record: &[u8]) -> Option<u32> {
        let text = std::str::from_utf8(record).ok()?;
        text.strip_prefix(&format!("{}: part ", self.name))?.strip_suffix(" is done")?.parse().ok()
    }
}

/// The results that have been read from the log so far.
#[derive(Debug, Default)]
struct Progress {
    done_parts: BTreeSet<u32>,
    next_offset: Offset,
}

impl Progress {
    /// Reads the records up to the offset `end`, exclusive.
    fn read_to(&mut self, log: &Partition, job: &Job, end: Offset) -> Result<(), Error> {
        let records = log.read(self.next_offset..end).wait()?;
        self.done_parts.extend(records.iter().filter_map(|record| job.part_of(&record.payload)));
        self.next_offset = self.next_offset.max(end);
        Ok(())
    }
}

/// An idempotent writer, which appends each record exactly once.
struct Writer<'a> {
    log: &'a Partition,
    /// The session, within which the partition deduplicates appends, and the sequence number of the next append.
    next_in_session: SessionRef,
}

impl Writer<'_> {
    /// Appends a record, and returns the offset after it. Returns `None` if this worker was fenced, because another
    /// worker now holds the part.
    fn append(&mut self, task: HeldTask, record: String) -> Result<Option<Offset>, Error> {
        let options = AppendOptions::new().fence(task.fence).session(self.next_in_session);
        loop {
            match self.log.append_with(options, record.clone()).wait() {
                // Retry with the same sequence number. If the record is in the log already, the retry returns its
                // position.
                Err(error) if error.outcome() == Outcome::Unknown => {}
                Err(Error::Rejected(RequestError::TokenTooOld { .. })) => return Ok(None),
                Err(error) => return Err(error),
                Ok(appended) => {
                    self.next_in_session.sequence = Sequence(self.next_in_session.sequence.0 + 1);
                    return Ok(Some(appended.offsets.end));
                }
            }
        }
    }
}

/// Processes parts of the job until all of them are done. Returns the parts that this worker completed.
pub(crate) fn work(
    client: &Client,
    job: &Job,
    mut process_part: impl FnMut(u32),
) -> Result<Vec<u32>, Box<dyn std::error::Error>> {
    // The key names this worker's session, so no other worker may use the same key.
    let session_key = SessionKey(u128::from(std::process::id()) << 64 | u128::from(tidelog_io::random()));
    let log = &client.partition_by_id(job.partition);
    let session = log.open_session(session_key).wait()?;
    let mut writer = Writer { log, next_in_session: SessionRef { session, sequence: Sequence(1) } };
    let mut progress = Progress::default();
    let mut completed_parts = Vec::new();
    loop {
        let core = client.consistent_core();
        let mut membership = core.join(job.name.as_str(), job.parts, job.timeout).wait()?;
        loop {
            match membership.next_event().wait()? {
                TaskEvent::Assigned(task) => {
                    let start_record = format!("{}: part {} begins", job.name, task.number);
                    let Some(after_start_record) = writer.append(task, start_record)? else { continue };
                    progress.read_to(log, job, after_start_record)?;
                    if !progress.done_parts.contains(&task.number) {
                        process_part(task.number);
                        if let Some(after_result) = writer.append(task, job.result_record(task.number))? {
                            completed_parts.push(task.number);
                            // The worker that appends the last result sees all results.
                            progress.read_to(log, job, after_result)?;
                        }
                    }
                }
                // The group is rebalancing, and wants to give this part to another worker.
                TaskEvent::ReleaseRequested(task) => membership.release_task(task).wait()?,
                // This worker was paused, and its parts were reassigned. Join the group again.
                _ => break,
            }
            if progress.done_parts.len() == job.parts as usize {
                // This worker's parts go to the other workers, which see that all parts are done and leave as well.
                membership.leave().wait()?;
                return Ok(completed_parts);
            }
        }
    }
}
