//! Messages of peers that arrive before their partition has a replica on this shard.
//!
//! The nodes learn of a new log at slightly different times. A dropped request for a vote would be repeated only after an
//! election time-out, so it waits here for a bounded time.

use crate::model::transport::{PeerMessage, PeerShard};
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// The maximum number of messages that wait.
const WAITING_MAX: usize = 4096;

/// The messages that wait for their replicas, in order, each with the end of its wait.
#[derive(Debug, Default)]
pub(in crate::shard) struct EarlyMessages(Vec<(Monotonic, NodeId, PeerMessage)>);

impl EarlyMessages {
    #[inline]
    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Holds a message. One with records is dropped, because its sender repeats it soon.
    pub(in crate::shard) fn hold(&mut self, from: NodeId, mut message: PeerMessage, until: Monotonic) {
        if self.0.len() < WAITING_MAX && message.records.iter().all(|piece| piece.is_empty()) {
            message.records.clear(); // an empty piece would keep the receive buffer
            self.0.push((until, from, message));
        }
    }

    /// Drops the messages from a peer's shard whose channel broke.
    pub(in crate::shard) fn forget(&mut self, peer: PeerShard) {
        self.0.retain(|(_, from, message)| *from != peer.node || !peer.holds(message.partition));
    }

    /// Drops the messages whose time is over, and takes those whose replicas have begun.
    pub(in crate::shard) fn release(
        &mut self,
        now: Monotonic,
        has_begun: impl Fn(PartitionId) -> bool,
    ) -> Vec<(NodeId, PeerMessage)> {
        self.0.retain(|(until, ..)| now < *until);
        let released = self.0.extract_if(.., |(.., message)| has_begun(message.partition));
        let released = released.map(|(_, from, message)| (from, message)).collect();
        if self.0.is_empty() {
            self.0.shrink_to_fit();
        }
        released
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::PeerBody;

    #[test]
    fn a_bounded_number_of_messages_waits_for_the_replica_until_a_deadline() {
        let message = PeerMessage {
            partition: PartitionId(9),
            ends: Default::default(),
            message: PeerBody::Command,
            records: Default::default(),
        };
        for (now, released) in [(9, WAITING_MAX), (10, 0)] {
            let mut early = EarlyMessages::default();
            (0..=WAITING_MAX).for_each(|_| early.hold(NodeId(2), message.clone(), Monotonic(10)));
            assert!(early.release(Monotonic(1), |_| false).is_empty());
            assert_eq!((early.release(Monotonic(now), |_| true).len(), early.is_empty()), (released, true));
        }
    }
}
