//! [`Reader`] reads one partition for one connection, and remembers its bounds, so that it is read only after a commit.
//!
//! A consumer skips records after `OFFSET_OUT_OF_RANGE`, and trusts the end offset that it receives. Therefore the
//! first read in each generation is linearizable, and so is the read that confirms that error. Otherwise a deposed
//! leader could report a stale end.
//!
//! A follower serves the consumers of its own zone. It may fall behind without noticing, so its reads have a bounded
//! staleness and a timeout. It never reports `OFFSET_OUT_OF_RANGE`, because the leader may retain more records.

use crate::node::{LocalNode, ReplicaState};
use crate::reads::{read_error_code, read_within};
use crate::subscriptions::Subscription;
use crate::wire::Code;
use std::time::Duration;
use tidelog_node::errors::BusyReason;
use tidelog_node::{ConsistencyLevel, Error, Offset, PartitionId, Pending, RequestError};
use tidelog_protocol::{Records, Start};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Index, Offsets};

/// If the leader last confirmed a follower's state longer ago than this, the follower asks it again before it reads.
const FOLLOWER_STALENESS_MAX: Duration = Duration::from_secs(5);
/// The time after which a follower gives up on a read, so that the consumer returns to the leader.
pub(super) const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of a read for which nothing suggests that more is needed.
const READ_BYTES_MIN: usize = 32 << 10;

/// The result of a read that has not failed.
#[derive(PartialEq)]
pub(super) enum Page {
    Records(Box<Records>),
    /// The first entry is larger than the read was. The next read will be large enough.
    TooLarge,
    /// The shard was too busy for the read.
    Busy,
}

pub(super) struct Reader<'a> {
    subscription: Subscription<'a>,
    /// The generation and the role in which the replica was last seen.
    state: ReplicaState,
    /// The high-water mark and the start and end offsets from the last read in that state.
    last_read: Option<(Index, Offsets)>,
    /// The size that the next read probably needs, and the size that it needs at least.
    expected_bytes: u32,
    needed_bytes: u32,
}

impl<'a> Reader<'a> {
    pub(super) fn new(subscription: Subscription<'a>) -> Reader<'a> {
        Reader {
            subscription,
            state: ReplicaState::default(),
            last_read: None,
            expected_bytes: 0,
            needed_bytes: 0,
        }
    }

    pub(super) fn partition(&self) -> PartitionId {
        self.subscription.replica().id()
    }

    pub(super) fn is_follower(&self) -> bool {
        self.state.is_follower
    }

    /// Requests a mark at the partition's next change, and then checks that the replica is the leader, or, if
    /// `may_follow` is set, a follower that knows its leader.
    pub(super) fn arm(&mut self, node: &LocalNode, may_follow: bool) -> Result<(), Code> {
        self.subscription.arm();
        let state =
            node.replica_state(self.subscription.replica()).filter(|state| may_follow || !state.is_follower);
        let state = state.ok_or(Code::NOT_LEADER)?;
        if state != self.state {
            (self.state, self.last_read) = (state, None);
        }
        Ok(())
    }

    /// Makes the next visit read the partition, as if something had been committed.
    pub(super) fn expire_bounds(&mut self) {
        // A replica that has served a read has committed at least one entry.
        self.last_read = self.last_read.map(|(_, bounds)| (Index::ZERO, bounds));
    }

    /// Returns the start and end offsets, if nothing has been committed since the last read.
    pub(super) fn current_bounds(&self) -> Option<Offsets> {
        let (high_water, bounds) = self.last_read?;
        (high_water >= self.subscription.replica().watermarks().high_water).then_some(bounds)
    }

    /// The size of the next read, for a response that has `room` for the partition. The caller reserves that much memory,
    /// so it follows the sizes that the partition has returned.
    pub(super) fn read_bytes(&self, room: usize) -> usize {
        let bytes = (self.expected_bytes as usize).min(room).max(READ_BYTES_MIN);
        bytes.max(self.needed_bytes as usize).min(APPEND_BYTES_MAX)
    }

    /// Begins to read at most `bytes` bytes of records, or only the bounds if `bytes` is `None`.
    pub(super) fn begin_read(&self, from: Offset, bytes: Option<usize>) -> Pending<Box<Records>> {
        let consistency = match self.last_read {
            None => ConsistencyLevel::Linearizable,
            Some(_) if self.is_follower() => ConsistencyLevel::Stale(FOLLOWER_STALENESS_MAX),
            Some(_) => ConsistencyLevel::Local,
        };
        read_within(
            self.subscription.replica(),
            bytes.map_or(Start::End, |_| from.into()),
            bytes.unwrap_or(0),
            consistency,
        )
    }

    /// Waits for the read that began at `from`. A follower waits for `follower_timeout`, and sets it to zero if that
    /// passes, so that the timeouts of many partitions do not add up.
    pub(super) async fn finish_read(
        &mut self,
        node: &LocalNode,
        from: Offset,
        read: Pending<Box<Records>>,
        follower_timeout: &mut Duration,
    ) -> Result<Page, Code> {
        let mut result = self.await_read(node, read, follower_timeout).await;
        // Confirm the error with a second read, which is linearizable because `last_read` has been cleared.
        if result == Err(Code::OFFSET_OUT_OF_RANGE) && self.last_read.take().is_some() {
            result = self.await_read(node, self.begin_read(from, Some(1)), follower_timeout).await;
        }
        if let Ok(Page::Records(page)) = &result {
            self.last_read =
                Some((page.high_water, Offsets { start: page.bounds.start, end: page.bounds.end }));
            if !page.records.is_empty() {
                let bytes: usize = page.records.iter().map(|buffer| buffer.len()).sum();
                let has_backlog = page.offsets.end < page.bounds.end;
                let expected_bytes = if has_backlog { APPEND_BYTES_MAX } else { 2 * bytes };
                (self.expected_bytes, self.needed_bytes) = (expected_bytes as u32, 0);
            }
        }
        result.map_err(|code| if self.is_follower() { Code::NOT_LEADER } else { code })
    }

    /// Waits for a read. A leader waits only while it leads, because a replica that is cut off would wait for a new
    /// leader until the read times out, and the timeouts of many partitions would add up.
    async fn await_read(
        &mut self,
        node: &LocalNode,
        read: Pending<Box<Records>>,
        follower_timeout: &mut Duration,
    ) -> Result<Page, Code> {
        let replica = self.subscription.replica();
        let result = if self.is_follower() {
            let result = node.with_timeout(*follower_timeout, read).await;
            if result.is_none() {
                *follower_timeout = Duration::ZERO;
            }
            result
        } else {
            node.leader_generation(replica).ok_or(Code::NOT_LEADER)?;
            node.while_leader(replica, Duration::MAX, read).await
        };
        match result.ok_or(Code::NOT_LEADER)? {
            // `NOT_LEADER` would make every consumer of a busy shard ask for metadata and subscribe again.
            Err(Error::Rejected(RequestError::Busy { reason: BusyReason::Load, .. })) => Ok(Page::Busy),
            Err(Error::Rejected(RequestError::TooLarge { bytes, .. })) => {
                // A larger read may find more entries, so the size grows by a factor to make the retries end.
                self.needed_bytes = (bytes + bytes / 8).try_into().unwrap_or(u32::MAX);
                Ok(Page::TooLarge)
            }
            result => result.map(Page::Records).map_err(read_error_code),
        }
    }
}
