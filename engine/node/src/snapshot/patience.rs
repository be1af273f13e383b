//! How long a replica waits for a peer that reports that it is still producing a snapshot.
//!
//! The dump of a large database may take minutes to yield its first byte, and asking another peer would only start that
//! work again. But the peer's state machine may also hang. So the replica eventually turns to another peer, with twice
//! the patience, and any snapshot that takes a finite time arrives.

use std::time::Duration;
use tidelog_types::{Monotonic, NodeId};

/// The time for which the first peer may produce one chunk.
const FIRST_LIMIT: Duration = Duration::from_secs(60);

/// One replica's patience with the peers that it fetches a snapshot from.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Patience {
    /// The peer that is producing the next chunk, and the time at which it first reported that.
    producer: Option<(NodeId, Monotonic)>,
    /// The last peer that has taken too long, until a chunk arrives.
    stalled_peer: Option<NodeId>,
    /// The number of times that a peer has taken too long.
    stall_count: u32,
}

impl Patience {
    /// Records that `peer` is producing the next chunk. Returns `false` if it has taken too long.
    pub(super) fn on_producing(&mut self, peer: NodeId, now: Monotonic) -> bool {
        let since = self.producer.filter(|(producer, _)| *producer == peer).map_or(now, |(_, since)| since);
        let is_in_time = now.since(since) < FIRST_LIMIT.saturating_mul(2u32.saturating_pow(self.stall_count));
        self.producer = is_in_time.then_some((peer, since));
        if !is_in_time {
            self.stalled_peer = Some(peer);
            self.stall_count += 1;
        }
        is_in_time
    }

    pub(super) fn on_chunk(&mut self) {
        *self = Patience { stall_count: self.stall_count, ..Patience::default() };
    }

    /// The peer that was last waited for.
    pub(super) fn producer(&self) -> Option<NodeId> {
        self.producer.map(|(peer, _)| peer)
    }

    /// The last peer that has taken too long, unless a chunk has arrived since.
    pub(super) fn stalled_peer(&self) -> Option<NodeId> {
        self.stalled_peer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_peer_gets_twice_the_time_of_the_last() {
        let mut patience = Patience::default();
        let mut now = Monotonic(0);
        let seconds_waited = |peer| {
            let is_given_up = |_: &u64| {
                now = now.after(Duration::from_secs(1));
                !patience.on_producing(NodeId(peer), now)
            };
            (0..).find(is_given_up).unwrap()
        };
        assert_eq!([1, 2, 1].map(seconds_waited), [60, 120, 240]);
        assert_eq!(patience.stalled_peer(), Some(NodeId(1)));
        patience.on_chunk();
        assert_eq!(patience.stalled_peer(), None);
    }
}
