//! [`PeerRejections`]: the rejected handshakes that explain why a node is not serving.

use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_types::{Monotonic, NodeId};

/// How long a rejection is reported. A rejected node reconnects within a few seconds, so a rejection whose cause
/// persists is renewed before it expires.
const TIME_TO_LIVE: Duration = Duration::from_secs(15);

/// For each peer, the time and the reason of the latest rejected handshake since the peer was last connected. A reason
/// says who rejects whom, and then, after a colon, the cause.
#[derive(Default)]
pub(super) struct PeerRejections(BTreeMap<NodeId, (Monotonic, String)>);

fn cause(reason: &str) -> &str {
    reason.split_once(": ").map_or(reason, |(_, cause)| cause)
}

impl PeerRejections {
    /// Both nodes dial, so they often take turns in rejecting each other for one cause. The first wording is kept,
    /// because each change of the summary is logged.
    pub(super) fn record(&mut self, now: Monotonic, node: NodeId, reason: String) {
        match self.0.get_mut(&node) {
            Some((rejected_at, previous)) if cause(previous) == cause(&reason) => *rejected_at = now,
            _ => _ = self.0.insert(node, (now, reason)),
        }
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    pub(super) fn expire(&mut self, now: Monotonic) {
        self.0.retain(|_, (rejected_at, _)| now.since(*rejected_at) < TIME_TO_LIVE);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Joins the reasons. A cause is long and usually the same for all peers, so it is not repeated.
    pub(super) fn summary(&self) -> String {
        let mut previous_cause = None;
        let reasons = self.0.values().map(|(_, reason)| match reason.split_once(": ") {
            Some((direction, cause)) if previous_cause.replace(cause) == Some(cause) => {
                format!("{direction} for the same reason")
            }
            _ => reason.clone(),
        });
        Vec::from_iter(reasons).join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_changes_only_with_the_cause() {
        let mut rejections = PeerRejections::default();
        let later = Monotonic(0).after(TIME_TO_LIVE);
        rejections.record(Monotonic(0), NodeId(1), "node 1 rejects this node: its disk is new".into());
        rejections.record(Monotonic(0), NodeId(2), "node 2 rejects this node: its disk is new".into());
        rejections.record(later, NodeId(1), "this node rejects node 1: its disk is new".into());
        assert_eq!(
            rejections.summary(),
            "node 1 rejects this node: its disk is new; node 2 rejects this node for the same reason"
        );
        rejections.expire(later);
        assert_eq!(rejections.summary(), "node 1 rejects this node: its disk is new");
        rejections.record(later, NodeId(1), "this node rejects node 1: another cluster".into());
        assert_eq!(rejections.summary(), "this node rejects node 1: another cluster");
    }
}
