//! [`Reader`] reads one partition for one connection, and remembers its bounds, so that it is read only after a commit.
//!
//! A consumer skips records after `OFFSET_OUT_OF_RANGE`, and trusts the end offset that it receives. Therefore the
//! first read in each generation (Raft term) is linearizable, and so is the read that confirms that error. Otherwise a
//! deposed leader could report a stale end.

use crate::node::LocalNode;
use crate::reads::{read, read_error_code};
use crate::subscriptions::Subscription;
use crate::wire::Code;
use std::time::Duration;
use tidelog_node::errors::BusyReason;
use tidelog_node::{ConsistencyLevel, Error, Offset, PartitionId, Pending, RequestError};
use tidelog_protocol::{Records, Start};
use tidelog_types::{Generation, Index, Offsets};

pub(super) struct Reader<'a> {
    subscription: Subscription<'a>,
    /// The generation in which the replica was last seen as the leader.
    generation: Generation,
    /// The high-water mark and the start and end offsets from the last read in that generation.
    last_read: Option<(Index, Offsets)>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(subscription: Subscription<'a>) -> Reader<'a> {
        Reader { subscription, generation: Generation::default(), last_read: None }
    }

    pub(super) fn partition(&self) -> PartitionId {
        self.subscription.replica().id()
    }

    /// Requests a mark at the partition's next change, and then checks that the replica is the leader.
    pub(super) fn arm(&mut self, node: &LocalNode) -> Result<(), Code> {
        self.subscription.arm();
        let generation = node.leader_generation(self.subscription.replica()).ok_or(Code::NOT_LEADER)?;
        if generation != self.generation {
            (self.generation, self.last_read) = (generation, None);
        }
        Ok(())
    }

    /// Returns the start and end offsets, if nothing has been committed since the last read.
    pub(super) fn current_bounds(&self) -> Option<Offsets> {
        let (high_water, bounds) = self.last_read?;
        (high_water >= self.subscription.replica().watermarks().high_water).then_some(bounds)
    }

    /// Begins to read up to `bytes` bytes of records, or only the bounds if `bytes` is `None`.
    pub(super) fn begin_read(&self, from: Offset, bytes: Option<usize>) -> Pending<Box<Records>> {
        let consistency =
            if self.last_read.is_some() { ConsistencyLevel::Local } else { ConsistencyLevel::Linearizable };
        read(
            self.subscription.replica(),
            bytes.map_or(Start::End, |_| from.into()),
            bytes.unwrap_or(0),
            consistency,
        )
    }

    /// Waits for the read that began at `from`. Returns `None` if the shard was too busy for it.
    pub(super) async fn finish_read(
        &mut self,
        node: &LocalNode,
        from: Offset,
        read: Pending<Box<Records>>,
    ) -> Result<Option<Box<Records>>, Code> {
        let mut result = self.await_read(node, read).await;
        // Confirm the error. Without a previous read, the second read is linearizable.
        if result == Err(Code::OFFSET_OUT_OF_RANGE) && self.last_read.take().is_some() {
            result = self.await_read(node, self.begin_read(from, Some(1))).await;
        }
        if let Ok(Some(page)) = &result {
            self.last_read =
                Some((page.high_water, Offsets { start: page.bounds.start, end: page.bounds.end }));
        }
        result
    }

    /// Waits for a read while the replica is the leader. A replica that is cut off would wait for a new leader until
    /// the read times out, and the timeouts of many partitions would add up.
    async fn await_read(
        &self,
        node: &LocalNode,
        read: Pending<Box<Records>>,
    ) -> Result<Option<Box<Records>>, Code> {
        let replica = self.subscription.replica();
        node.leader_generation(replica).ok_or(Code::NOT_LEADER)?;
        match node.while_leader(replica, Duration::MAX, read).await.ok_or(Code::NOT_LEADER)? {
            // `NOT_LEADER` would make every consumer of a busy shard ask for metadata and subscribe again.
            Err(Error::Rejected(RequestError::Busy { reason: BusyReason::Load, .. })) => Ok(None),
            result => result.map(Some).map_err(read_error_code),
        }
    }
}
