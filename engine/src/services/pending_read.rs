//! A client's read, from its arrival to its answer.

use crate::mailbox::origin::Origin;
use crate::request::{Level, Until};
use bytes::Bytes;
use tidelog_types::{Index, Monotonic};

/// A read that is to be served from this replica's log.
#[derive(Debug)]
pub(crate) struct PendingRead {
    pub(crate) origin: Origin,
    /// Other readers that get the same answer.
    pub(crate) others: Vec<Origin>,
    pub(crate) from: Index,
    pub(crate) to: Option<Index>,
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

impl PendingRead {
    /// Whether any reader still waits for the answer, as far as this process knows.
    pub(crate) fn is_awaited(&self) -> bool {
        self.origin.is_awaited() || self.others.iter().any(Origin::is_awaited)
    }

    /// Forgets the readers that are gone. Returns `false` if none is left.
    pub(crate) fn forget(&mut self, gone: &impl Fn(&Origin) -> bool) -> bool {
        self.others.retain(|origin| !gone(origin));
        !gone(&self.origin) || self.others.pop().map(|other| self.origin = other).is_some()
    }
}
