//! The core: the WAL, and the steps of a turn before and after its I/O. No step waits, and any thread may take them.

use crate::Error;
use crate::closing::ClosingState;
use crate::committer::Committer;
use crate::front::{DriverWork, Front, WriteWaiter};
use crate::outbox::Outbox;
use crate::reader::EntryReader;
use crate::space::SpaceWatch;
use std::time::Duration;
use tidelog_io::{Completion, Io, IoClass, Wait};
use tidelog_types::Monotonic;
use tidelog_wal::{CommitDelay, Wal, WalEvent};

/// The longest time for which a batch waits for writers, and the size from which it does not wait.
const DELAY_MAX: Duration = Duration::from_micros(200);
const DELAYED_BYTES_MAX: usize = 128 << 10;
/// Releases wait this long for a commit whose batch they can share. A sync of their own would delay the next write.
const RELEASE_AFTER: Duration = Duration::from_millis(100);

pub(crate) struct LogCore {
    pub(crate) wal: Wal,
    pub(crate) outbox: Outbox,
    /// The latest time at which the log's thread takes its next turn.
    pub(crate) thread_turns_at: Monotonic,
    committer: Committer,
    reader: EntryReader,
    delay: CommitDelay,
    /// The number of the last write that `delay` has counted.
    counted: u64,
    space: SpaceWatch,
    /// The time at which releases are written without a commit.
    release_at: Monotonic,
    /// The last durable write, until the front knows of it.
    unreported: Option<u64>,
    /// The events and the failure that the log's thread has not handled yet.
    events: Vec<WalEvent>,
    failure: Option<Error>,
    work: DriverWork,
}

impl LogCore {
    pub(crate) fn new(wal: Wal, committer: Committer, io: &dyn Io, space: SpaceWatch) -> LogCore {
        LogCore {
            outbox: Outbox::new(io, wal.active_file()),
            wal,
            thread_turns_at: io.clock().now,
            committer,
            reader: EntryReader::default(),
            delay: CommitDelay::new(DELAY_MAX, DELAYED_BYTES_MAX),
            counted: 0,
            space,
            release_at: io.clock().now,
            unreported: None,
            events: Vec::new(),
            failure: None,
            work: DriverWork::default(),
        }
    }

    /// Takes the new work.
    pub(crate) fn accept(&mut self, front: &Front) {
        // Reads are taken together with the writes, so the reader knows of each before a later purge is released.
        front.take_work(&mut self.work);
        if !self.work.reads.is_empty() {
            self.reader.accept(self.work.reads.drain(..));
        }
        self.committer.accept(self.work.writes.drain(..));
    }

    /// Whether a caller has left something that only the log's thread can report.
    pub(crate) fn has_reports(&self) -> bool {
        self.unreported.is_some() || !self.events.is_empty() || self.failure.is_some()
    }

    /// Whether the log was closed, and has done its work.
    pub(crate) fn is_done(&self) -> bool {
        self.work.closing && self.committer.is_idle() && self.reader.is_idle()
    }

    /// Begins the reads, and the query of the free space.
    pub(crate) fn read(&mut self) {
        self.reader.submit(&mut self.wal, &mut self.outbox);
        self.space.query(&self.wal, &mut self.outbox);
    }

    /// Feeds the WAL, and submits its batch if none is in flight. Returns how long the turn may wait then.
    pub(crate) fn write(&mut self, wait_max: Duration) -> Wait {
        let LogCore { wal, outbox, committer, .. } = self;
        let (now, may_submit) = (outbox.clock().now, wal.stats().in_flight == 0);
        let mut is_refused = committer.put_chunks(wal).is_err();
        self.delay.note_arrival(now, committer.accepted() - self.counted);
        self.counted = committer.accepted();
        let delayed = self.delay.wait(now, wal.growing_bytes());
        if may_submit {
            if !is_refused && let Some(until) = delayed {
                return Wait::Briefly(until);
            }
            let has_committed =
                !is_refused && committer.put_commit(wal).inspect_err(|_| is_refused = true) == Ok(true);
            if has_committed && committer.has_much_to_release() || now >= self.release_at {
                committer.put_releases(wal, &self.reader.needed());
            }
            if has_committed || now >= self.release_at {
                self.release_at = now.after(RELEASE_AFTER);
            }
        }
        match committer.between_commits() {
            Some(state) => {
                wal.note_state_bytes(state.table.metadata_bytes() as u64);
                wal.flush_saving(outbox, &mut |partition, out| state.save(partition, out));
            }
            None => wal.flush(outbox),
        }
        // Readers have seen the write, so it cannot be taken back. It would block the purges behind it for ever.
        if is_refused && wal.is_full() && wal.is_drained() {
            self.failure =
                Some(Error::failed("the disk is full, and a write that was accepted earlier does not fit"));
            return Wait::No;
        }
        let is_writing = wal.stats().in_flight > 0;
        // The next batch grows while this one is written.
        if may_submit && is_writing && !committer.is_fed() {
            return Wait::No;
        }
        Wait::Until(self.deadline(is_writing, now.after(wait_max)))
    }

    /// The time of the next timer, but at most `latest`.
    fn deadline(&self, is_writing: bool, latest: Monotonic) -> Monotonic {
        let release_at = (self.committer.has_releases() && !is_writing).then_some(self.release_at);
        Monotonic::earliest([self.wal.deadline(), release_at]).map_or(latest, |at| at.min(latest))
    }

    /// How long the next turn may wait after a batch has completed.
    pub(crate) fn wait_after_batch(&self, wait_max: Duration) -> Wait {
        if self.has_reports() || self.work.closing || !self.committer.is_idle() || self.wal.is_ready() {
            return Wait::No;
        }
        Wait::Until(self.deadline(false, self.outbox.clock().now.after(wait_max)))
    }

    /// The time at which `wait` ends.
    pub(crate) fn end_of(&self, wait: Wait) -> Monotonic {
        match wait {
            Wait::No => self.outbox.clock().now,
            Wait::Until(at) | Wait::Briefly(at) => at,
            Wait::Forever => Monotonic(u64::MAX),
        }
    }

    /// Whether the log's thread must be woken, if the next turn may wait for `wait`.
    pub(crate) fn needs_thread(&self, wait: Wait) -> bool {
        !self.outbox.ops.is_empty() || wait == Wait::No || self.end_of(wait) < self.thread_turns_at
    }

    pub(crate) fn complete(&mut self, completion: Completion) {
        match completion.tag.class {
            IoClass::Wal => self.wal.complete(&mut self.outbox, completion, &mut self.events),
            _ => self.space.complete(completion, &mut self.wal),
        }
        // Durability is told by batches, not by tickets.
        self.events.retain(|event| !matches!(event, WalEvent::Durable { .. }));
    }

    pub(crate) fn tick(&mut self) {
        self.wal.tick(&mut self.outbox, &mut self.events);
    }

    /// Tells the front of the writes that have become durable, as [`Front::note_durable`] describes.
    pub(crate) fn report_durable(&mut self, front: &Front, waiters: &mut Vec<WriteWaiter>) -> Option<u64> {
        if let Some(is_spent) = self.space.is_reserve_spent(&self.wal) {
            front.note_reserve(is_spent);
        }
        self.unreported = self.committer.take_durable(&self.wal).or(self.unreported);
        front.note_durable(self.unreported?, waiters).inspect(|_| self.unreported = None)
    }

    /// Lets the next batch wait for the writes up to `awaited`, whose writers were answered `now`.
    pub(crate) fn expect_writes(&mut self, now: Monotonic, awaited: u64) {
        self.delay.answered(now, self.wal.last_write(), awaited.saturating_sub(self.counted));
    }

    /// Tells the callers what else has happened. The error is the reason for the log's end.
    pub(crate) fn report_events(&mut self, front: &Front) -> Result<(), Error> {
        for event in self.events.drain(..) {
            match event {
                WalEvent::Failed { error } => return Err(Error::failed(error)),
                WalEvent::Full | WalEvent::SpaceBack => front.note_full(self.wal.is_full()),
                WalEvent::Read { read, result } => {
                    if let Some((read, entries)) = self.reader.complete(read, result) {
                        front.note_answered();
                        // The caller may have dropped its future.
                        let _ = read.answer.send(entries);
                    }
                }
                WalEvent::Durable { .. } | WalEvent::Damaged { .. } => {}
            }
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// The state of a log that [is done](Self::is_done).
    pub(crate) fn closing_state(&self, store: u64) -> ClosingState {
        let state = self.committer.between_commits().expect("a log that is done has no open commit");
        ClosingState::new(store, state.clone(), &self.wal)
    }

    /// Closes the WAL with a checkpoint. This waits for the writes in flight, which must end before the directory is unlocked.
    pub(crate) fn close(mut self, io: &mut dyn Io) {
        drop(self.reader);
        self.outbox.ops.into_iter().for_each(|(tag, op)| io.submit(tag, op));
        match self.committer.between_commits() {
            Some(state) => self.wal.close_saving(io, None, &mut |partition, out| state.save(partition, out)),
            None => self.wal.close(io),
        };
    }
}
