//! The state of a client's read, from its arrival until its response.

use crate::mailbox::reply_to::ReplyTo;
use crate::model::transport::{ClientTransport, Work};
use crate::request::{ConsistencyLevel, QueryBody, Start, Until, WaitPolicy};
use std::time::Duration;
use tidelog_types::{Index, Monotonic, Offset};

/// The maximum time for which a read waits. This bounds how long the node remembers a reader that disappeared without
/// notice.
const READ_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// A read that is to be served from this replica's log.
#[derive(Debug)]
pub(crate) struct PendingRead {
    pub(crate) reply_to: ReplyTo,
    /// Further readers whose reads were merged into this read, and who get the same response.
    pub(crate) merged_readers: Vec<ReplyTo>,
    pub(crate) from: Start,
    /// No record below this offset is needed. It rises while the search for the start of the read advances.
    pub(crate) min_offset: Offset,
    /// The offset at which the read ends, or `None` to read up to the end of the log.
    pub(crate) to: Option<Offset>,
    pub(crate) search: SearchRange,
    pub(crate) bytes_max: usize,
    /// Whether the read fails instead of exceeding `bytes_max`.
    pub(crate) is_strict: bool,
    pub(crate) consistency: ConsistencyLevel,
    /// The condition that the read waits for, in addition to its consistency level.
    pub(crate) wait_condition: Until,
    /// The query, if this read is for the state machine. A query returns no records.
    pub(crate) query: Option<QueryBody>,
    /// The deadline of the read. With `None`, the read must not wait.
    pub(crate) deadline: Option<Monotonic>,
    pub(crate) arrived_at: Monotonic,
    /// The response reflects everything that was acknowledged before this time, as far as this read itself has
    /// confirmed.
    pub(crate) fresh_as_of: Option<Monotonic>,
}

/// The part of the log that a disk read searches.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SearchRange {
    /// The first entry that the read may need.
    pub(crate) first_index: Index,
    /// The end of the committed records when the search began.
    pub(crate) end: Offset,
    /// Whether the read is for the carried entry `first_index` of a compacted log.
    pub(crate) is_carried: bool,
}

impl PendingRead {
    /// Returns a read of the whole log, for the caller to narrow down.
    pub(crate) fn new(
        now: Monotonic,
        reply_to: ReplyTo,
        consistency: ConsistencyLevel,
        wait_policy: WaitPolicy,
    ) -> PendingRead {
        PendingRead {
            reply_to,
            merged_readers: Vec::new(),
            from: Start::First,
            min_offset: Offset::ZERO,
            to: None,
            search: SearchRange::default(),
            bytes_max: 1,
            is_strict: false,
            consistency,
            wait_condition: wait_policy.until,
            query: None,
            deadline: (!wait_policy.time.is_zero())
                .then(|| now.after(wait_policy.time.min(READ_TIMEOUT_MAX))),
            arrived_at: now,
            fresh_as_of: None,
        }
    }

    /// Whether the read has time left.
    pub(crate) fn may_wait(&self, now: Monotonic) -> bool {
        self.deadline.is_some_and(|deadline| deadline > now)
    }

    /// Whether any reader is still waiting for the response, as far as this process knows.
    pub(crate) fn is_awaited(&self) -> bool {
        self.reply_to.is_awaited() || self.merged_readers.iter().any(ReplyTo::is_awaited)
    }

    /// Charges work to the readers' client accounts. The transport may throttle a client by taking its request back and
    /// submitting it again later, so such readers are removed from this read. Returns `false` if no reader remains.
    pub(crate) fn charge(&mut self, transport: &mut dyn ClientTransport, work: Work) -> bool {
        self.remove_readers(
            |reply_to| matches!(reply_to, ReplyTo::Client(client) if !transport.charge(*client, work)),
        )
    }

    /// Removes the readers for which `should_remove` is true. Returns `false` if no reader remains.
    pub(crate) fn remove_readers(&mut self, mut should_remove: impl FnMut(&ReplyTo) -> bool) -> bool {
        self.merged_readers.retain(|reply_to| !should_remove(reply_to));
        // If the first reader is removed, one of the merged readers takes its place.
        !should_remove(&self.reply_to)
            || self.merged_readers.pop().map(|merged_reader| self.reply_to = merged_reader).is_some()
    }
}
