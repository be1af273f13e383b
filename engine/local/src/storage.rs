//! The storage of a local log: the WAL, and the steps of a tick before and after its I/O.
//!
//! The storage takes writes and reads from the frontend. The `Committer` appends each write to the WAL as chunks and a
//! commit. It later *releases* obsolete chunks, so that the WAL can reclaim their space.
//!
//! No step blocks, because I/O operations are only queued in the `Outbox`. So any thread may run the steps: normally
//! the log's thread, but also a caller that writes its own batch in an inline tick.

use crate::Error;
use crate::clean_close::CleanCloseState;
use crate::committer::Committer;
use crate::frontend::{DriverWork, Frontend, WriteWaiter};
use crate::outbox::Outbox;
use crate::reader::EntryReader;
use crate::space::SpaceMonitor;
use std::time::Duration;
use tidelog_io::{Completion, Io, IoClass, Wait};
use tidelog_types::Monotonic;
use tidelog_wal::{CommitDelay, Wal, WalEvent};

/// The maximum time that a batch waits for more writers, and the batch size at which it stops waiting.
const DELAY_MAX: Duration = Duration::from_micros(200);
const DELAYED_BYTES_MAX: usize = 128 << 10;
/// Releases of obsolete chunks wait this long for a commit whose batch they can share, because a separate fsync would
/// delay the next write.
const RELEASE_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct LogStorage {
    pub(crate) wal: Wal,
    pub(crate) outbox: Outbox,
    /// The latest time at which the log's thread will tick again.
    pub(crate) thread_wakes_at: Monotonic,
    committer: Committer,
    reader: EntryReader,
    /// Holds a batch back briefly for writers that were just acknowledged, and will probably write again.
    commit_delay: CommitDelay,
    /// The number of the last write that `commit_delay` has counted.
    last_counted_write: u64,
    space: SpaceMonitor,
    /// The time at which releases are written even without a commit.
    release_deadline: Monotonic,
    /// The last durable write, until it has been reported to the frontend.
    unreported_durable: Option<u64>,
    /// The events and the failure that the log's thread has not handled yet.
    events: Vec<WalEvent>,
    failure: Option<Error>,
    /// The work that was last taken from the frontend. Its vectors are drained at once, and kept for their allocations.
    work: DriverWork,
}

impl LogStorage {
    pub(crate) fn new(wal: Wal, committer: Committer, io: &dyn Io, space: SpaceMonitor) -> LogStorage {
        LogStorage {
            outbox: Outbox::new(io, wal.active_file()),
            wal,
            thread_wakes_at: io.clock().now,
            committer,
            reader: EntryReader::default(),
            commit_delay: CommitDelay::new(DELAY_MAX, DELAYED_BYTES_MAX),
            last_counted_write: 0,
            space,
            release_deadline: io.clock().now,
            unreported_durable: None,
            events: Vec::new(),
            failure: None,
            work: DriverWork::default(),
        }
    }

    /// Takes the new work from the frontend.
    pub(crate) fn accept(&mut self, frontend: &Frontend) {
        // Reads are taken together with the writes, so the reader knows about each read before a later purge releases
        // its chunks.
        frontend.take_work(&mut self.work);
        if !self.work.reads.is_empty() {
            self.reader.accept(self.work.reads.drain(..));
        }
        self.committer.accept(self.work.writes.drain(..));
    }

    /// Whether a caller's inline tick has left results that only the log's thread can report.
    pub(crate) fn has_unreported(&self) -> bool {
        self.unreported_durable.is_some() || !self.events.is_empty() || self.failure.is_some()
    }

    /// Whether the log was closed, and has finished its work.
    pub(crate) fn is_done(&self) -> bool {
        self.work.closing && self.committer.is_idle() && self.reader.is_idle()
    }

    /// Starts the pending reads, and the query for free disk space.
    pub(crate) fn start_reads(&mut self) {
        self.reader.submit(&mut self.wal, &mut self.outbox);
        self.space.query(&self.wal, &mut self.outbox);
    }

    /// Appends the pending writes to the WAL, and submits its batch if none is in flight. Returns how long the tick may
    /// then wait.
    pub(crate) fn write(&mut self, wait_max: Duration) -> Wait {
        let LogStorage { wal, outbox, committer, .. } = self;
        // `is_wal_busy` means that the WAL has rejected a record for now, typically because its growing batch is full.
        // Waiting for more writers would then be pointless.
        let now = outbox.clock().now;
        let may_submit = wal.stats().in_flight == 0;
        let mut is_wal_busy = committer.append_chunks(wal).is_err();
        self.commit_delay.record_arrival(now, committer.accepted() - self.last_counted_write);
        self.last_counted_write = committer.accepted();
        let delayed_until = self.commit_delay.delay_until(now, wal.growing_bytes());
        if may_submit {
            if !is_wal_busy && let Some(until) = delayed_until {
                return Wait::Briefly(until);
            }
            let has_committed =
                !is_wal_busy && committer.append_commit(wal).inspect_err(|_| is_wal_busy = true) == Ok(true);
            if has_committed && committer.should_release() || now >= self.release_deadline {
                committer.append_releases(wal, &self.reader.pinned_chunks());
            }
            if has_committed || now >= self.release_deadline {
                self.release_deadline = now.after(RELEASE_DELAY);
            }
        }
        match committer.checkpoint_state() {
            Some(state) => {
                wal.record_state_bytes(state.table.metadata_bytes() as u64);
                wal.flush_with_checkpoint(outbox, &mut |partition, out| state.save(partition, out));
            }
            None => wal.flush(outbox),
        }
        // The disk is full and no I/O is in flight, so a write that was already accepted will not fit. The log must
        // fail: readers have seen the write, so it cannot be rolled back, and it would block the purges queued after it
        // forever.
        if is_wal_busy && wal.is_full() && wal.is_drained() {
            self.failure =
                Some(Error::failed("the disk is full, and an already accepted write does not fit"));
            return Wait::No;
        }
        let is_writing = wal.stats().in_flight > 0;
        // A batch was just submitted and more writes are waiting, so tick again at once to fill the next batch
        // meanwhile.
        if may_submit && is_writing && !committer.is_all_appended() {
            return Wait::No;
        }
        Wait::Until(self.next_timer_deadline(is_writing, now.after(wait_max)))
    }

    /// The deadline of the next timer, but no later than `latest`.
    fn next_timer_deadline(&self, is_writing: bool, latest: Monotonic) -> Monotonic {
        let release_deadline =
            (self.committer.has_releases() && !is_writing).then_some(self.release_deadline);
        Monotonic::earliest([self.wal.deadline(), release_deadline])
            .map_or(latest, |deadline| deadline.min(latest))
    }

    /// How long the next tick may wait after a batch has completed.
    pub(crate) fn wait_after_batch(&self, wait_max: Duration) -> Wait {
        if self.has_unreported() || self.work.closing || !self.committer.is_idle() || self.wal.is_ready() {
            return Wait::No;
        }
        let is_writing = false;
        Wait::Until(self.next_timer_deadline(is_writing, self.outbox.clock().now.after(wait_max)))
    }

    /// The time at which `wait` ends.
    pub(crate) fn wait_deadline(&self, wait: Wait) -> Monotonic {
        match wait {
            Wait::No => self.outbox.clock().now,
            Wait::Until(deadline) | Wait::Briefly(deadline) => deadline,
            Wait::Forever => Monotonic(u64::MAX),
        }
    }

    /// Whether the log's thread must be woken, given that the next tick is due after `wait`.
    pub(crate) fn needs_thread(&self, wait: Wait) -> bool {
        !self.outbox.ops.is_empty() || wait == Wait::No || self.wait_deadline(wait) < self.thread_wakes_at
    }

    /// Passes the completion of an I/O operation to the WAL, or to the monitor of free space.
    pub(crate) fn complete(&mut self, completion: Completion) {
        match completion.tag.class {
            IoClass::Wal => self.wal.complete(&mut self.outbox, completion, &mut self.events),
            _ => self.space.complete(completion, &mut self.wal),
        }
        // The committer tracks durability by WAL batch, so it does not need the events that report single records as
        // durable.
        self.events.retain(|event| !matches!(event, WalEvent::Durable { .. }));
    }

    /// Runs the WAL's timers and background work.
    pub(crate) fn tick(&mut self) {
        self.wal.tick(&mut self.outbox, &mut self.events);
    }

    /// Reports the writes that have become durable to the frontend, as [`Frontend::mark_durable`] describes. Returns
    /// the argument for `expect_writes`, or `None` if nothing was reported.
    pub(crate) fn report_durable(
        &mut self,
        frontend: &Frontend,
        waiters: &mut Vec<WriteWaiter>,
    ) -> Option<u64> {
        if let Some(is_exhausted) = self.space.is_reserve_exhausted(&self.wal) {
            frontend.set_reserve_exhausted(is_exhausted);
        }
        self.unreported_durable = self.committer.take_durable(&self.wal).or(self.unreported_durable);
        frontend.mark_durable(self.unreported_durable?, waiters).inspect(|_| self.unreported_durable = None)
    }

    /// Lets the next batch wait until the write with the number `last_expected_write` has arrived. The writers that are
    /// expected to write again were acknowledged at `now`.
    pub(crate) fn expect_writes(&mut self, now: Monotonic, last_expected_write: u64) {
        self.commit_delay.record_acks(
            now,
            self.wal.last_write_duration(),
            last_expected_write.saturating_sub(self.last_counted_write),
        );
    }

    /// Handles the WAL's events other than durability: failures, changes of disk space, and finished reads. An error is
    /// the reason why the log stops.
    pub(crate) fn report_events(&mut self, frontend: &Frontend) -> Result<(), Error> {
        for event in self.events.drain(..) {
            match event {
                WalEvent::Failed { error } => return Err(Error::failed(error)),
                WalEvent::Full | WalEvent::SpaceAvailable => frontend.set_disk_full(self.wal.is_full()),
                WalEvent::Read { read, result } => {
                    if let Some((read, entries)) = self.reader.complete(read, result) {
                        frontend.on_read_completed();
                        // The caller may have dropped its future.
                        let _ = read.result_sender.send(entries);
                    }
                }
                WalEvent::Durable { .. } | WalEvent::Corrupt { .. } => {}
            }
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// The state to save at a clean close, once the log [is done](Self::is_done).
    pub(crate) fn clean_close_state(&self, store_id: u64) -> CleanCloseState {
        let state = self.committer.checkpoint_state().expect("a log that is done has no commit in progress");
        CleanCloseState::new(store_id, state.clone(), &self.wal)
    }

    /// Closes the WAL with a checkpoint. This waits for the writes in flight, which must complete before the directory
    /// is unlocked.
    pub(crate) fn close(mut self, io: &mut dyn Io) {
        drop(self.reader);
        self.outbox.ops.into_iter().for_each(|(tag, op)| io.submit(tag, op));
        match self.committer.checkpoint_state() {
            Some(state) => {
                let deadline = None;
                self.wal.close_with_checkpoint(io, deadline, &mut |partition, out| state.save(partition, out))
            }
            None => self.wal.close(io),
        };
    }
}
