//! The core of a log: the WAL, and the steps of an event-loop tick before and after its I/O. No step blocks, and any
//! thread may run them.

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

/// The maximum time that a batch waits for more writers (group commit), and the batch size at which it stops waiting.
const DELAY_MAX: Duration = Duration::from_micros(200);
const DELAYED_BYTES_MAX: usize = 128 << 10;
/// Releases of obsolete chunks wait this long for a commit whose batch they can share, because a separate fsync would
/// delay the next write.
const RELEASE_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct LogCore {
    pub(crate) wal: Wal,
    pub(crate) outbox: Outbox,
    /// The latest time at which the log's thread will tick again.
    pub(crate) thread_wakes_at: Monotonic,
    committer: Committer,
    reader: EntryReader,
    delay: CommitDelay,
    /// The number of the last write that `delay` has counted.
    last_counted_write: u64,
    space: SpaceMonitor,
    /// The time at which releases are written even without a commit.
    release_at: Monotonic,
    /// The last durable write, until it has been reported to the frontend.
    unreported_durable: Option<u64>,
    /// The events and the failure that the log's thread has not handled yet.
    events: Vec<WalEvent>,
    failure: Option<Error>,
    work: DriverWork,
}

impl LogCore {
    pub(crate) fn new(wal: Wal, committer: Committer, io: &dyn Io, space: SpaceMonitor) -> LogCore {
        LogCore {
            outbox: Outbox::new(io, wal.active_file()),
            wal,
            thread_wakes_at: io.clock().now,
            committer,
            reader: EntryReader::default(),
            delay: CommitDelay::new(DELAY_MAX, DELAYED_BYTES_MAX),
            last_counted_write: 0,
            space,
            release_at: io.clock().now,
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
        let LogCore { wal, outbox, committer, .. } = self;
        let (now, may_submit) = (outbox.clock().now, wal.stats().in_flight == 0);
        let mut is_rejected = committer.append_chunks(wal).is_err();
        self.delay.record_arrival(now, committer.accepted() - self.last_counted_write);
        self.last_counted_write = committer.accepted();
        let delayed_until = self.delay.delay_until(now, wal.growing_bytes());
        if may_submit {
            if !is_rejected && let Some(until) = delayed_until {
                return Wait::Briefly(until);
            }
            let has_committed =
                !is_rejected && committer.append_commit(wal).inspect_err(|_| is_rejected = true) == Ok(true);
            if has_committed && committer.should_release() || now >= self.release_at {
                committer.append_releases(wal, &self.reader.pinned_chunks());
            }
            if has_committed || now >= self.release_at {
                self.release_at = now.after(RELEASE_DELAY);
            }
        }
        match committer.checkpoint_state() {
            Some(state) => {
                wal.record_state_bytes(state.table.metadata_bytes() as u64);
                wal.flush_with_checkpoint(outbox, &mut |partition, out| state.save(partition, out));
            }
            None => wal.flush(outbox),
        }
        // Readers have already seen the write, so it cannot be rolled back, and it would block the purges queued after
        // it forever.
        if is_rejected && wal.is_full() && wal.is_drained() {
            self.failure =
                Some(Error::failed("the disk is full, and a write that was accepted earlier does not fit"));
            return Wait::No;
        }
        let is_writing = wal.stats().in_flight > 0;
        // The next batch grows while this one is written.
        if may_submit && is_writing && !committer.is_all_appended() {
            return Wait::No;
        }
        Wait::Until(self.deadline(is_writing, now.after(wait_max)))
    }

    /// The deadline of the next timer, but no later than `latest`.
    fn deadline(&self, is_writing: bool, latest: Monotonic) -> Monotonic {
        let release_at = (self.committer.has_releases() && !is_writing).then_some(self.release_at);
        Monotonic::earliest([self.wal.deadline(), release_at]).map_or(latest, |at| at.min(latest))
    }

    /// How long the next tick may wait after a batch has completed.
    pub(crate) fn wait_after_batch(&self, wait_max: Duration) -> Wait {
        if self.has_unreported() || self.work.closing || !self.committer.is_idle() || self.wal.is_ready() {
            return Wait::No;
        }
        Wait::Until(self.deadline(false, self.outbox.clock().now.after(wait_max)))
    }

    /// The time at which `wait` ends.
    pub(crate) fn wait_deadline(&self, wait: Wait) -> Monotonic {
        match wait {
            Wait::No => self.outbox.clock().now,
            Wait::Until(at) | Wait::Briefly(at) => at,
            Wait::Forever => Monotonic(u64::MAX),
        }
    }

    /// Whether the log's thread must be woken, given that the next tick is due after `wait`.
    pub(crate) fn needs_thread(&self, wait: Wait) -> bool {
        !self.outbox.ops.is_empty() || wait == Wait::No || self.wait_deadline(wait) < self.thread_wakes_at
    }

    pub(crate) fn complete(&mut self, completion: Completion) {
        match completion.tag.class {
            IoClass::Wal => self.wal.complete(&mut self.outbox, completion, &mut self.events),
            _ => self.space.complete(completion, &mut self.wal),
        }
        // Durability is tracked by WAL batch, not by ticket, so these events are not needed.
        self.events.retain(|event| !matches!(event, WalEvent::Durable { .. }));
    }

    pub(crate) fn tick(&mut self) {
        self.wal.tick(&mut self.outbox, &mut self.events);
    }

    /// Reports the writes that have become durable to the frontend, as [`Frontend::mark_durable`] describes.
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

    /// Lets the next batch wait for the writes up to `expected_write`, whose writers were acknowledged at `now`.
    pub(crate) fn expect_writes(&mut self, now: Monotonic, expected_write: u64) {
        self.delay.record_acks(
            now,
            self.wal.last_write_duration(),
            expected_write.saturating_sub(self.last_counted_write),
        );
    }

    /// Reports all other WAL events to the callers. An error is the reason why the log stops.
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

    /// The state of a log that [is done](Self::is_done).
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
                self.wal.close_with_checkpoint(io, None, &mut |partition, out| state.save(partition, out))
            }
            None => self.wal.close(io),
        };
    }
}
