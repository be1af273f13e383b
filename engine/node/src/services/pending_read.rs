//! A client's read, from its arrival to its answer.

use crate::mailbox::origin::Origin;
use crate::model::transport::{Transport, Work};
use crate::request::{Level, Start, Until, WaitPolicy};
use bytes::Bytes;
use std::time::Duration;
use tidelog_types::{Index, Monotonic, Offset};

/// The longest wait of a read. It bounds how long a reader that vanished silently is remembered.
const PATIENCE_MAX: Duration = Duration::from_secs(60);

/// A read that is to be served from this replica's log.
#[derive(Debug)]
pub(crate) struct PendingRead {
    pub(crate) origin: Origin,
    /// Other readers that get the same answer.
    pub(crate) others: Vec<Origin>,
    pub(crate) from: Start,
    /// No record below this offset is wanted. It rises while the beginning of the read is sought.
    pub(crate) least: Offset,
    pub(crate) to: Option<Offset>,
    pub(crate) search: SearchRange,
    pub(crate) bytes_max: usize,
    pub(crate) level: Level,
    /// The condition that the read waits for in addition to its level.
    pub(crate) awaits: Until,
    /// The query, if this read is for the state machine. It then returns no records.
    pub(crate) query: Option<Bytes>,
    /// The deadline of the read. With `None`, the read must not wait.
    pub(crate) until: Option<Monotonic>,
    pub(crate) came: Monotonic,
    /// The answer reflects everything that was acknowledged before this time, as far as the read itself knows.
    pub(crate) fresh: Option<Monotonic>,
}

/// The part of the log that a disk read searches.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SearchRange {
    /// The first entry that the read may need.
    pub(crate) floor: Index,
    /// The committed end when the search began.
    pub(crate) end: Offset,
}

impl PendingRead {
    /// Returns a read of the whole log, for the caller to narrow down.
    pub(crate) fn new(now: Monotonic, origin: Origin, level: Level, wait_policy: WaitPolicy) -> PendingRead {
        PendingRead {
            origin,
            others: Vec::new(),
            from: Start::First,
            least: Offset::ZERO,
            to: None,
            search: SearchRange::default(),
            bytes_max: 1,
            level,
            awaits: wait_policy.until,
            query: None,
            until: (!wait_policy.time.is_zero()).then(|| now.after(wait_policy.time.min(PATIENCE_MAX))),
            came: now,
            fresh: None,
        }
    }

    /// Whether the read has time left.
    pub(crate) fn may_wait(&self, now: Monotonic) -> bool {
        self.until.is_some_and(|until| until > now)
    }

    /// Whether any reader still waits for the answer, as far as this process knows.
    pub(crate) fn is_awaited(&self) -> bool {
        self.origin.is_awaited() || self.others.iter().any(Origin::is_awaited)
    }

    /// Charges work to the readers, and forgets those whose requests the transport takes back. Returns `false` if none is left.
    pub(crate) fn charge(&mut self, transport: &mut dyn Transport, work: Work) -> bool {
        self.forget(|origin| matches!(origin, Origin::Client(client) if !transport.charge(*client, work)))
    }

    /// Forgets the readers that are gone. Returns `false` if none is left.
    pub(crate) fn forget(&mut self, mut gone: impl FnMut(&Origin) -> bool) -> bool {
        self.others.retain(|origin| !gone(origin));
        !gone(&self.origin) || self.others.pop().map(|other| self.origin = other).is_some()
    }
}
