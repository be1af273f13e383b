//! The recent repair requests of peers. They delay the removal of the requested entries, and limit the rate at which a
//! peer is sent snapshot points.

use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_types::{Index, Monotonic, NodeId};

/// How long the entries that a peer has lost are retained after it has requested them.
const RETAIN_FOR_REPAIR: Duration = Duration::from_secs(10);
/// The minimum interval between two snapshot points sent to the same peer.
const SNAPSHOT_POINT_SERVE_INTERVAL: Duration = Duration::from_millis(100);

/// What each peer has last requested from this replica.
#[derive(Debug, Default)]
pub(crate) struct PeerRequests {
    /// For each peer that has requested entries which it lost, the first index and the time of the request.
    entry_requests: BTreeMap<NodeId, (Index, Monotonic)>,
    /// The time at which each requesting peer was last sent a snapshot point.
    snapshot_point_served_at: BTreeMap<NodeId, Monotonic>,
}

impl PeerRequests {
    pub(super) const NONE: PeerRequests =
        PeerRequests { entry_requests: BTreeMap::new(), snapshot_point_served_at: BTreeMap::new() };

    /// Records a peer's request for entries. `first` is the first of them that is intact here, if there is one.
    pub(super) fn record_fetch(&mut self, peer: NodeId, first: Option<Index>, now: Monotonic) {
        match first {
            Some(first) => self.entry_requests.insert(peer, (first, now)),
            None => self.entry_requests.remove(&peer),
        };
    }

    /// Returns the peers that recently requested entries which they lost, each with the first such index.
    pub(crate) fn recent_fetches(&self, now: Monotonic) -> impl Iterator<Item = (NodeId, Index)> {
        let recent_requests =
            self.entry_requests.iter().filter(move |(_, (_, at))| now.since(*at) <= RETAIN_FOR_REPAIR);
        recent_requests.map(|(peer, (first, _))| (*peer, *first))
    }

    /// Returns whether a peer may be sent a snapshot point now. If so, records the time.
    pub(super) fn allow_snapshot_point(&mut self, peer: NodeId, now: Monotonic) -> bool {
        let is_allowed = self
            .snapshot_point_served_at
            .get(&peer)
            .is_none_or(|at| now.since(*at) >= SNAPSHOT_POINT_SERVE_INTERVAL);
        if is_allowed {
            self.snapshot_point_served_at.insert(peer, now);
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::CLOCK;

    #[test]
    fn snapshot_points_are_rate_limited_per_peer() {
        let mut requests = PeerRequests::default();
        let now = CLOCK.now;
        assert!(
            requests.allow_snapshot_point(NodeId(2), now) && requests.allow_snapshot_point(NodeId(3), now)
        );
        assert!(
            !requests.allow_snapshot_point(NodeId(2), now)
                && requests.allow_snapshot_point(NodeId(2), now.after(SNAPSHOT_POINT_SERVE_INTERVAL))
        );
    }
}
