//! Lack of disk space: asking the file system for its free space, and waiting for it.
//!
//! If a WAL cannot be opened because there is no space for its next segment, the node stays up without replicas. It
//! refuses writers as on a full disk, and tries again when there is space.
//!
//! A batch that finds no space leaves bytes in doubt, so the WAL is opened again. It then takes no entries for a while,
//! which doubles each time. This happens on file systems that do not overwrite in place, and with quotas.

use super::Shard;
use crate::model::space::Need;
use std::time::Duration;
use tidelog_io::{Completion, Io, IoErrorKind, Op, Output, Space, Token};
use tidelog_types::Monotonic;
use tidelog_wal::OpenError;

/// The interval between two queries for free space.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// The interval between two queries while the shard waits for space.
const ASK_SOON: Duration = Duration::from_millis(500);
/// The timeout of a query.
const ANSWER_MAX: Duration = Duration::from_secs(60);
/// The time after which an opening is retried even if the file system reports no space.
const TRY_ANYWAY: Duration = Duration::from_secs(30);
/// The initial and the maximum time for which no entry is taken after a batch found no space.
const DOUBT_MIN: Duration = Duration::from_secs(1);
const DOUBT_MAX: Duration = Duration::from_secs(30);
/// The number of the query among the engine's own I/O operations.
const QUESTION: u64 = 1 << 55;

/// The shard's knowledge of its disk space.
#[derive(Default)]
pub(super) struct Room {
    /// The start time of the query in flight.
    asked: Option<Monotonic>,
    ask_at: Monotonic,
    told: Option<Space>,
    /// Whether `SpaceLow` was published and still applies.
    low: bool,
    pub(super) waiting: Option<Waiting>,
    /// The time since which the open WAL has been full, updated with each answer.
    full: Option<Monotonic>,
    /// The end and the length of the last back-off after a batch found no space.
    doubt: Option<(Monotonic, Duration)>,
}

/// A WAL that is not open for lack of space.
pub(super) struct Waiting {
    why: String,
    since: Monotonic,
    /// The time of the next attempt, whatever the file system reports.
    anyway: Monotonic,
    /// Whether the file system has reported enough space since the last attempt.
    enough: bool,
}

impl Room {
    /// The last report of the file system.
    pub(super) fn told(&self) -> Option<Space> {
        self.told
    }

    /// The reason why the WAL is not open, if that is a lack of space.
    pub(super) fn lacking(&self) -> Option<&str> {
        self.waiting.as_ref().map(|waiting| waiting.why.as_str())
    }

    /// The time for which the WAL has taken no records for lack of space.
    pub(super) fn full_for(&self, now: Monotonic) -> Option<Duration> {
        self.waiting.as_ref().map(|waiting| waiting.since).or(self.full).map(|since| now.since(since))
    }

    /// The time of the next query or attempt to open.
    pub(super) fn deadline(&self) -> Monotonic {
        let tried = self.waiting.as_ref().map(|waiting| waiting.anyway);
        let ask = if self.asked.is_some() { None } else { Some(self.ask_at) };
        [tried, ask].into_iter().flatten().fold(Monotonic(u64::MAX), Monotonic::min)
    }

    /// Starts a back-off after a batch found no space, and returns its end. It doubles if the last one was recent.
    pub(super) fn doubt(&mut self, now: Monotonic) -> Monotonic {
        let long = match self.doubt {
            Some((until, long)) if now.since(until) < DOUBT_MAX => (long * 2).min(DOUBT_MAX),
            _ => DOUBT_MIN,
        };
        let until = now.after(long);
        self.doubt = Some((until, long));
        until
    }

    /// The end of the current back-off, if there is one.
    pub(super) fn doubted(&self, now: Monotonic) -> Option<Monotonic> {
        self.doubt.map(|(until, _)| until).filter(|until| *until > now)
    }
}

/// Whether an opening failed for want of space.
pub(super) fn is_of_space(error: &OpenError) -> bool {
    match error {
        OpenError::NoSpace { .. } => true,
        OpenError::Io(error) => error.kind == IoErrorKind::NoSpace,
        _ => false,
    }
}

impl Shard {
    /// Leaves the WAL closed until there is space.
    pub(super) fn wait_for_space(&mut self, why: String) {
        self.reopening = true;
        let (now, before) = (self.clock.now, self.room.waiting.take());
        if before.is_none() {
            tracing::warn!(%why, "the log cannot be opened for lack of disk space. It is opened when there is space");
        }
        self.room.ask_at = now.after(ASK_SOON);
        self.room.waiting = Some(Waiting {
            why,
            since: before.map_or(now, |waiting| waiting.since),
            anyway: now.after(TRY_ANYWAY),
            enough: false,
        });
    }

    /// Queries the free space. Requests the opening of a waiting WAL once there is some.
    pub(super) fn look_after_space(&mut self, io: &mut dyn Io) {
        let now = self.clock.now;
        if self.room.asked.is_some_and(|asked| now.since(asked) >= ANSWER_MAX) {
            self.room.asked = None;
        }
        if self.room.asked.is_none() && now >= self.room.ask_at {
            let soon =
                self.room.waiting.is_some() || self.life.as_ref().is_some_and(|life| life.wal.is_full());
            self.room.asked = Some(now);
            self.room.ask_at = now.after(if soon { ASK_SOON } else { ASK_EVERY });
            io.submit(Token::engine(QUESTION), Op::Space { path: self.options.data_dir.clone() });
        }
        self.heed_low_space();
        self.wants_log |= self.room.waiting.as_ref().is_some_and(|w| w.enough || now >= w.anyway);
    }

    /// Publishes an event when space becomes low, while appends are still taken, and when there is enough again.
    fn heed_low_space(&mut self) {
        let Some(wal) = self.life.as_ref().map(|life| &life.wal) else { return };
        let (Some(free_bytes), needed_bytes) = (wal.free_bytes(), wal.needed_bytes()) else { return };
        let events = &self.inbox.life_cycle.events;
        if !self.room.low && free_bytes < needed_bytes {
            self.room.low = true;
            tracing::warn!(free_bytes, needed_bytes, "disk space is low");
            events.publish(crate::Event::SpaceLow { free_bytes, needed_bytes });
        // The extra segment is hysteresis, so that creating and freeing segments in turn causes no events.
        } else if self.room.low && free_bytes >= needed_bytes.saturating_add(self.options.segment_bytes) {
            self.room.low = false;
            tracing::info!(free_bytes, "there is enough disk space again");
            events.publish(crate::Event::SpaceEnough { free_bytes });
        }
    }

    /// Ends the wait for space, if any, now that the WAL is open.
    pub(super) fn had_space(&mut self) {
        if let Some(waiting) = self.room.waiting.take() {
            let waited = self.clock.now.since(waiting.since);
            tracing::info!(waited_ms = waited.as_millis() as u64, "there was space: the log is open");
        }
    }

    /// Handles the completion if it answers the space query, and returns whether it did.
    pub(super) fn told_of_space(&mut self, completion: &Completion) -> bool {
        if completion.token != Token::engine(QUESTION) {
            return false;
        }
        self.room.asked = None;
        let Ok(Output::Space(space)) = &completion.result else { return true };
        let first = self.room.told.replace(*space).is_none();
        if let Some(waiting) = &mut self.room.waiting {
            // An opening needs one segment.
            waiting.enough |= space.free_bytes > self.options.segment_bytes;
        }
        if let Some(life) = &mut self.life {
            life.wal.note_space(*space);
        }
        let is_full = self.life.as_ref().is_some_and(|life| life.wal.is_full());
        self.room.full = is_full.then(|| self.room.full.unwrap_or(self.clock.now));
        if first {
            let need = Need::of(&self.options);
            match need.lacks(*space, self.log_bytes()) {
                None => tracing::info!("disk space: {}", need.beside(*space)),
                Some(lacks) => tracing::warn!("disk space: {}. It is {lacks}", need.beside(*space)),
            }
        }
        true
    }

    /// Bytes of the WAL's segments, including the prepared ones.
    pub(super) fn log_bytes(&self) -> u64 {
        self.life.as_ref().map_or(0, |life| life.wal.disk_bytes())
    }

    /// Returns a description of the lack of space, if there is one.
    pub(crate) fn space_trouble(&self) -> Option<String> {
        if let Some(why) = self.room.lacking() {
            return Some(format!("the log is not open for lack of disk space: {why}"));
        }
        let lacks = self.room.told().and_then(|space| Need::of(&self.options).lacks(space, self.log_bytes()));
        let full = self.life.as_ref().is_some_and(|life| life.wal.is_full());
        match (full, lacks) {
            (true, Some(lacks)) => Some(format!("full: appends are refused; {lacks}")),
            (true, None) => Some("full: appends are refused until there is space".to_owned()),
            (false, lacks) => lacks,
        }
    }
}
