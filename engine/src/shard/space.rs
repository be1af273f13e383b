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
    /// The time since which the open WAL has been full, updated with each answer.
    full: Option<Monotonic>,
    /// The end and the length of the last back-off after a batch found no space.
    doubt: Option<(Monotonic, Duration)>,
}

impl Room {
    /// The last report of the file system.
    pub(super) fn told(&self) -> Option<Space> {
        self.told
    }

    /// The time since which the open WAL has been full.
    pub(super) fn full_since(&self) -> Option<Monotonic> {
        self.full
    }

    /// The time of the next query.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.asked.is_none().then_some(self.ask_at)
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
        if self.state.lacks_space().is_none() {
            tracing::warn!(%why, "the log cannot be opened for lack of disk space. It is opened when there is space");
        }
        self.room.ask_at = self.clock.now.after(ASK_SOON);
        self.state.wait_for_space(self.clock.now, why);
    }

    /// Queries the free space. Requests the opening of a waiting WAL once there is some.
    pub(super) fn look_after_space(&mut self, io: &mut dyn Io) {
        let now = self.clock.now;
        if self.room.asked.is_some_and(|asked| now.since(asked) >= ANSWER_MAX) {
            self.room.asked = None;
        }
        if self.room.asked.is_none() && now >= self.room.ask_at {
            let soon = self.state.lacks_space().is_some()
                || self.state.open().is_some_and(|life| life.wal.is_full());
            self.room.asked = Some(now);
            self.room.ask_at = now.after(if soon { ASK_SOON } else { ASK_EVERY });
            io.submit(Token::engine(QUESTION), Op::Space { path: self.options.data_dir.clone() });
        }
        self.heed_low_space();
        self.state.tick(now);
    }

    /// Publishes an event when space becomes low, while appends are still taken, and when there is enough again.
    fn heed_low_space(&mut self) {
        let Some(wal) = self.state.open().map(|life| &life.wal) else { return };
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

    /// Handles the completion if it answers the space query, and returns whether it did.
    pub(super) fn told_of_space(&mut self, completion: &Completion) -> bool {
        if completion.token != Token::engine(QUESTION) {
            return false;
        }
        self.room.asked = None;
        let Ok(Output::Space(space)) = &completion.result else { return true };
        let first = self.room.told.replace(*space).is_none();
        // An opening needs one segment.
        if space.free_bytes > self.options.segment_bytes {
            self.state.found_space();
        }
        if let Some(life) = self.state.open_mut() {
            life.wal.note_space(*space);
        }
        let is_full = self.state.open().is_some_and(|life| life.wal.is_full());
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
        self.state.open().map_or(0, |life| life.wal.disk_bytes())
    }

    /// Returns a description of the lack of space, if there is one.
    pub(crate) fn space_trouble(&self) -> Option<String> {
        if let Some(why) = self.state.lacks_space() {
            return Some(format!("the log is not open for lack of disk space: {why}"));
        }
        let lacks = self.room.told().and_then(|space| Need::of(&self.options).lacks(space, self.log_bytes()));
        let full = self.state.open().is_some_and(|life| life.wal.is_full());
        match (full, lacks) {
            (true, Some(lacks)) => Some(format!("full: appends are refused; {lacks}")),
            (true, None) => Some("full: appends are refused until there is space".to_owned()),
            (false, lacks) => lacks,
        }
    }
}
