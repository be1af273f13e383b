//! Lack of disk space: asking the file system for its free space, and waiting for it.
//!
//! If a log cannot be opened because there is no space for its next segment, the node stays up without
//! replicas. It refuses writers as on a full disk, and tries again when there is space.
//!
//! A batch that finds no space leaves bytes in doubt, so the log is opened again. It then takes no entries
//! for a while, which doubles each time. This happens on file systems that write elsewhere, and with quotas.

use super::Shard;
use crate::node::space::Need;
use std::time::Duration;
use tidelog_io::{Completion, Io, IoErrorKind, Op, Output, Space, Token};
use tidelog_types::Monotonic;
use tidelog_wal::OpenError;

/// Time between two questions.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// The same while space is what is waited for.
const ASK_SOON: Duration = Duration::from_millis(500);
/// A question that was not answered for so long is given up.
const ANSWER_MAX: Duration = Duration::from_secs(60);
/// An opening is tried again after so long, though the file system tells of no space.
const TRY_ANYWAY: Duration = Duration::from_secs(30);
/// For how long no entry is taken after a batch found no space: at first, and at most.
const DOUBT_MIN: Duration = Duration::from_secs(1);
const DOUBT_MAX: Duration = Duration::from_secs(30);
/// The number of the question among the engine's own operations.
const QUESTION: u64 = 1 << 55;

/// What the shard knows of its space.
#[derive(Default)]
pub(super) struct Room {
    /// A question is under way since then.
    asked: Option<Monotonic>,
    ask_at: Monotonic,
    told: Option<Space>,
    /// Programs were told that space is low.
    low: bool,
    pub(super) waiting: Option<Waiting>,
    /// Since when the open log has been full, as seen with each answer.
    full: Option<Monotonic>,
    /// The last doubt: until when, and how long it was.
    doubt: Option<(Monotonic, Duration)>,
}

/// A log that is not open for want of space.
pub(super) struct Waiting {
    why: String,
    since: Monotonic,
    /// When it is tried again whatever the file system says.
    anyway: Monotonic,
    /// The file system told of enough since the last try.
    enough: bool,
}

impl Room {
    /// What the file system told last.
    pub(super) fn told(&self) -> Option<Space> {
        self.told
    }

    /// Why the log is not open, if space is the reason.
    pub(super) fn lacking(&self) -> Option<&str> {
        self.waiting.as_ref().map(|waiting| waiting.why.as_str())
    }

    /// For how long the log has taken no records for lack of space.
    pub(super) fn full_for(&self, now: Monotonic) -> Option<Duration> {
        self.waiting.as_ref().map(|waiting| waiting.since).or(self.full).map(|since| now.since(since))
    }

    /// When there is something to do.
    pub(super) fn deadline(&self) -> Monotonic {
        let tried = self.waiting.as_ref().map(|waiting| waiting.anyway);
        let ask = if self.asked.is_some() { None } else { Some(self.ask_at) };
        [tried, ask].into_iter().flatten().fold(Monotonic(u64::MAX), Monotonic::min)
    }

    /// A batch found no space: until when no entries are taken. Longer if it was so just before.
    pub(super) fn doubt(&mut self, now: Monotonic) -> Monotonic {
        let long = match self.doubt {
            Some((until, long)) if now.since(until) < DOUBT_MAX => (long * 2).min(DOUBT_MAX),
            _ => DOUBT_MIN,
        };
        let until = now.after(long);
        self.doubt = Some((until, long));
        until
    }

    /// The doubt that still holds.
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
    /// The log is not open, and is tried again when there is space.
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

    /// Asks for space. A log that has waited for it is to be opened when there is some.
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

    /// Tells programs that space is low, while appends are still taken, and that there is enough again.
    fn heed_low_space(&mut self) {
        let Some(wal) = self.life.as_ref().map(|life| &life.wal) else { return };
        let (Some(free_bytes), needed_bytes) = (wal.free_bytes(), wal.needed_bytes()) else { return };
        let events = &self.inbox.life_cycle.events;
        if !self.room.low && free_bytes < needed_bytes {
            self.room.low = true;
            tracing::warn!(free_bytes, needed_bytes, "disk space is low");
            events.publish(crate::Event::SpaceLow { free_bytes, needed_bytes });
        // A segment more: making one and giving one back in turns is no news.
        } else if self.room.low && free_bytes >= needed_bytes.saturating_add(self.options.segment_bytes) {
            self.room.low = false;
            tracing::info!(free_bytes, "there is enough disk space again");
            events.publish(crate::Event::SpaceEnough { free_bytes });
        }
    }

    /// The log is open: if it has waited for space, there was some.
    pub(super) fn had_space(&mut self) {
        if let Some(waiting) = self.room.waiting.take() {
            let waited = self.clock.now.since(waiting.since);
            tracing::info!(waited_ms = waited.as_millis() as u64, "there was space: the log is open");
        }
    }

    /// The answer, if this is one.
    pub(super) fn told_of_space(&mut self, completion: &Completion) -> bool {
        if completion.token != Token::engine(QUESTION) {
            return false;
        }
        self.room.asked = None;
        let Ok(Output::Space(space)) = &completion.result else { return true };
        let first = self.room.told.replace(*space).is_none();
        if let Some(waiting) = &mut self.room.waiting {
            // One segment is what an opening needs.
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

    /// Bytes of the log's segments, and of those that are prepared.
    pub(super) fn log_bytes(&self) -> u64 {
        self.life.as_ref().map_or(0, |life| life.wal.disk_bytes())
    }

    /// What is wrong with the space, in words.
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
