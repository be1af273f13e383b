//! The driver owns the WAL and its back-end. The log's thread calls [`Driver::turn`] until the log has ended.

use crate::Error;
use crate::committer::Committer;
use crate::front::{DriverWork, Front};
use crate::identity::StoreIdentity;
use crate::journal::{JOURNAL, Journal};
use crate::options::Options;
use crate::reader::EntryReader;
use crate::space::SpaceWatch;
use std::sync::Arc;
use std::time::Duration;
use tidelog_io::{Completion, Io, IoClass, Wait};
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};
use tidelog_types::{Incarnation, Monotonic, NodeId, ShardId};
use tidelog_wal::{CommitDelay, RESERVED_SEGMENTS, Wal, WalEvent};

/// The longest time for which a batch waits for writers, and the size from which it does not wait.
const DELAY_MAX: Duration = Duration::from_micros(200);
const DELAYED_BYTES_MAX: usize = 128 << 10;
/// Releases wait this long for a commit whose batch they can share. A sync of their own would delay the next write.
const RELEASE_AFTER: Duration = Duration::from_millis(100);
/// An opening stops waiting for the reserved segments when the WAL has done nothing for this long.
const REGAIN_QUIET: Duration = Duration::from_millis(300);
/// The longest time for which an opening waits for them.
const REGAIN_MAX: Duration = Duration::from_secs(30);

/// The side of a log that does its I/O.
pub struct Driver {
    front: Arc<Front>,
    wal: Wal,
    io: Box<dyn Io>,
    committer: Committer,
    reader: EntryReader,
    delay: CommitDelay,
    /// The number of the last write that `delay` has counted.
    counted: u64,
    space: SpaceWatch,
    /// The time at which releases are written without a commit.
    release_at: Monotonic,
    has_ended: bool,
    // These are kept for their memory.
    work: DriverWork,
    completions: Vec<Completion>,
    events: Vec<WalEvent>,
}

impl Driver {
    /// Opens the log in a directory that exists and that nobody else uses.
    pub(crate) fn open(mut io: Box<dyn Io>, options: &Options) -> Result<Driver, Error> {
        let identity = StoreIdentity::establish(&mut *io, options)?;
        let (store, segment_bytes) = (Incarnation(identity.store), identity.segment_bytes);
        let batch_bytes_max = BATCH_BYTES_MAX.min(segment_bytes as usize / 4) / PAGE_BYTES * PAGE_BYTES;
        let settings = tidelog_wal::Options {
            segment_bytes,
            batch_bytes_max,
            checkpoint_every: segment_bytes,
            // The front has the newest entries.
            cache_bytes_max: batch_bytes_max,
            epoch_min: identity.epoch,
            refuses_damage: true,
            ..tidelog_wal::Options::new(&options.dir, NodeId(1), ShardId(0), store)
        };
        let mut journal = Journal::default();
        let (wal, _, _) = Wal::open(&mut *io, settings, &mut journal).map_err(Error::of_opening)?;
        identity.raise(&mut *io, &options.dir, wal.epoch())?;
        let state = journal.finish()?;
        let chunk_bytes = batch_bytes_max / 8;
        assert!(chunk_bytes + PAGE_BYTES <= wal.message_bytes_max(), "a chunk fits any empty batch");
        let front = Arc::new(Front::new(state.table.clone(), options, chunk_bytes, io.waker()));
        front.note_full(wal.is_full());
        let mut driver = Driver {
            front,
            committer: Committer::new(state, &wal, chunk_bytes)?,
            reader: EntryReader::default(),
            delay: CommitDelay::new(DELAY_MAX, DELAYED_BYTES_MAX),
            counted: 0,
            space: SpaceWatch::new(&options.dir),
            release_at: io.clock().now,
            has_ended: false,
            work: DriverWork::default(),
            completions: Vec::new(),
            events: Vec::new(),
            wal,
            io,
        };
        driver.regain_spare()?;
        Ok(driver)
    }

    /// Lets the WAL free segments if the opening has taken a reserved one of a full disk. Otherwise a program that
    /// ends soon would leave none for the next opening.
    fn regain_spare(&mut self) -> Result<(), Error> {
        let latest = self.io.clock().now.after(REGAIN_MAX);
        let (mut done, mut until) = (None, latest);
        loop {
            let (stats, now) = (self.wal.stats(), self.io.clock().now);
            let work = (stats.batches, stats.disk_reads, stats.reclaimed);
            if done.replace(work) != Some(work) || stats.in_flight + stats.reads > 0 {
                until = latest.min(now.after(REGAIN_QUIET));
            }
            if stats.spares >= RESERVED_SEGMENTS || now >= until {
                return Ok(());
            }
            if !self.turn(until.since(now)) {
                return Err(self.front.end_reason());
            }
        }
    }

    pub(crate) fn front(&self) -> Arc<Front> {
        Arc::clone(&self.front)
    }

    /// Does the work that is due, and waits at most `wait_max` for more. Returns `false` once the log has ended.
    pub fn turn(&mut self, wait_max: Duration) -> bool {
        if !self.has_ended
            && let Err(reason) = self.work(wait_max)
        {
            self.has_ended = true;
            self.front.end(reason);
            self.reader = EntryReader::default();
            // This waits for the writes in flight, which must end before the directory is unlocked.
            self.wal.close(&mut *self.io);
        }
        !self.has_ended
    }

    /// The error is the reason for the log's end.
    fn work(&mut self, wait_max: Duration) -> Result<(), Error> {
        // Reads are taken together with the writes, so the reader knows of each before a later purge is released.
        self.front.take_work(&mut self.work);
        self.reader.accept(self.work.reads.drain(..));
        self.committer.accept(self.work.writes.drain(..));
        if self.work.closing && self.committer.is_idle() && self.reader.is_idle() {
            return Err(Error::Closed);
        }
        self.reader.submit(&mut self.wal, &mut *self.io);
        self.space.query(&self.wal, &mut *self.io);
        let wait = self.write(wait_max)?;
        self.io.poll(wait, &mut self.completions);
        for completion in self.completions.drain(..) {
            match completion.tag.class {
                IoClass::Wal => self.wal.complete(&mut *self.io, completion, &mut self.events),
                _ => self.space.complete(completion, &mut self.wal),
            }
        }
        self.wal.tick(&mut *self.io, &mut self.events);
        self.report()
    }

    /// Feeds the WAL, and submits its batch if none is in flight. Returns how long the turn may wait then.
    fn write(&mut self, wait_max: Duration) -> Result<Wait, Error> {
        let Driver { wal, committer, .. } = self;
        let (now, may_submit) = (self.io.clock().now, wal.stats().in_flight == 0);
        let mut is_refused = committer.put_chunks(wal).is_err();
        self.delay.note_arrival(now, committer.accepted() - self.counted);
        self.counted = committer.accepted();
        let delayed = self.delay.wait(now, wal.growing_bytes());
        if may_submit {
            if !is_refused && let Some(until) = delayed {
                return Ok(Wait::Briefly(until));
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
            Some(state) => wal.flush_saving(&mut *self.io, &mut |partition, out| {
                if partition == JOURNAL {
                    state.save(out);
                }
            }),
            None => wal.flush(&mut *self.io),
        }
        // Readers have seen the write, so it cannot be taken back. It would block the purges behind it for ever.
        if is_refused && wal.is_full() && wal.is_drained() {
            return Err(Error::failed(
                "the disk is full, and a write that was accepted earlier does not fit",
            ));
        }
        // The next batch grows while this one is written.
        if may_submit && wal.stats().in_flight > 0 && !committer.is_fed() {
            return Ok(Wait::No);
        }
        let releases = (committer.has_releases() && wal.stats().in_flight == 0).then_some(self.release_at);
        let latest = now.after(wait_max);
        Ok(Wait::Until(Monotonic::earliest([wal.deadline(), releases]).map_or(latest, |at| at.min(latest))))
    }

    /// Tells the callers what has happened.
    fn report(&mut self) -> Result<(), Error> {
        if let Some(last) = self.committer.take_durable(&self.wal) {
            let awaited = self.front.note_durable(last);
            self.delay.answered(
                self.io.moment(),
                self.wal.last_write(),
                awaited.saturating_sub(self.counted),
            );
        }
        for event in self.events.drain(..) {
            match event {
                WalEvent::Failed { error } => return Err(Error::failed(error)),
                WalEvent::Full | WalEvent::SpaceBack => self.front.note_full(self.wal.is_full()),
                WalEvent::Read { read, result } => {
                    if let Some((read, entries)) = self.reader.complete(read, result) {
                        self.front.note_answered();
                        // The caller may have dropped its future.
                        let _ = read.answer.send(entries);
                    }
                }
                WalEvent::Durable { .. } | WalEvent::Damaged { .. } | WalEvent::SnapshotWanted { .. } => {}
            }
        }
        Ok(())
    }
}

impl Drop for Driver {
    /// Nobody waits for ever, also after a panic of the log's thread.
    fn drop(&mut self) {
        self.front.end(Error::failed("its thread has ended unexpectedly"));
    }
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver").field("front", &self.front).finish_non_exhaustive()
    }
}
