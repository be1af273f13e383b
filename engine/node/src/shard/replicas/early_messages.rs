//! Peer messages that arrive before their partition has a replica on this shard.
//!
//! Nodes learn of a new log at slightly different times. A dropped vote request would be resent only after an election
//! timeout, so it is buffered here for a limited time instead.

use crate::model::transport::{PeerMessage, PeerShard};
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// The maximum number of buffered messages.
const MESSAGES_MAX: usize = 4096;

/// The messages that wait for their replicas, in order, each with its deadline and its sender.
#[derive(Debug, Default)]
pub(in crate::shard) struct EarlyMessages(Vec<(Monotonic, NodeId, PeerMessage)>);

impl EarlyMessages {
    #[inline]
    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Buffers a message. A message with records is dropped instead, because its sender will resend it soon.
    pub(in crate::shard) fn push(&mut self, from: NodeId, mut message: PeerMessage, deadline: Monotonic) {
        if self.0.len() < MESSAGES_MAX && message.records.iter().all(|chunk| chunk.is_empty()) {
            message.records.clear(); // even an empty chunk would keep the receive buffer alive
            self.0.push((deadline, from, message));
        }
    }

    /// Drops the messages from a peer's shard whose channel broke.
    pub(in crate::shard) fn forget(&mut self, peer: PeerShard) {
        self.discard(|from, message| from == peer.node && peer.owns_partition(message.partition));
    }

    /// Drops the messages for which `is_outdated` returns true, given the sender and the message.
    pub(in crate::shard) fn discard(&mut self, is_outdated: impl Fn(NodeId, &PeerMessage) -> bool) {
        self.0.retain(|(_, from, message)| !is_outdated(*from, message));
    }

    /// Drops the expired messages, and removes and returns the messages whose replicas have started.
    pub(in crate::shard) fn release(
        &mut self,
        now: Monotonic,
        has_started: impl Fn(PartitionId) -> bool,
    ) -> Vec<(NodeId, PeerMessage)> {
        self.0.retain(|(deadline, ..)| now < *deadline);
        let released = self.0.extract_if(.., |(.., message)| has_started(message.partition));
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
    fn early_messages_are_bounded_and_expire() {
        let message = PeerMessage {
            partition: PartitionId(9),
            replicas: Default::default(),
            message: PeerBody::Command,
            records: Default::default(),
        };
        // One message more than the limit is pushed, and all of them expire at time 10.
        for (now, released_count) in [(9, MESSAGES_MAX), (10, 0)] {
            let mut early_messages = EarlyMessages::default();
            (0..=MESSAGES_MAX).for_each(|_| early_messages.push(NodeId(2), message.clone(), Monotonic(10)));
            assert!(early_messages.release(Monotonic(1), |_| false).is_empty());
            assert_eq!(
                (early_messages.release(Monotonic(now), |_| true).len(), early_messages.is_empty()),
                (released_count, true)
            );
        }
    }
}
