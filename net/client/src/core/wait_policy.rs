//! How long a node may keep a read waiting.

use crate::route::RouteKey;
use core::time::Duration;
use tidelog_protocol::frame::is_waitable_read;
use tidelog_protocol::{Read, Request, Until, WaitPolicy};

/// The most time that is reserved for network transit, so that the answer arrives before the request's deadline.
const WAY_MAX: Duration = Duration::from_millis(100);

/// The shortest wait that a frame can carry. A read without a wait is meant for the leader, and other nodes refuse it.
const WAIT_MIN: Duration = Duration::from_micros(1);

/// Bounds of the wait at one node, for a read that other nodes can serve too. That node may be cut off from its peers.
pub(super) const AT_ONE_NODE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(1));

/// Returns the request with its wait fitted to the remaining `time`, or `None` if it is sent unchanged.
///
/// A read that names its node may wait there until its time is up.
pub(super) fn fitted(request: &Request, route: RouteKey, time: Duration) -> Option<Request> {
    let WaitPolicy { time: wanted, until } = match *request {
        // This read is meant for the leader itself: any other node must redirect it.
        Request::Read(Read::Records { level, .. })
            if level.is_linearizable()
                && matches!(route, RouteKey::Leader(_))
                && !is_waitable_read(request) =>
        {
            return None;
        }
        Request::Read(Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. }) => wait_policy,
        _ => return None,
    };
    let left = time.saturating_sub((time / 8).min(WAY_MAX)).max(WAIT_MIN);
    let moves_on = matches!((route, until), (RouteKey::Leader(_), Until::Fresh | Until::Applied));
    let time = match wanted.is_zero() {
        true if moves_on && left > 2 * AT_ONE_NODE.0 => (left / 4).clamp(AT_ONE_NODE.0, AT_ONE_NODE.1),
        true => left,
        false => left.min(wanted),
    };
    let mut fitted = request.clone();
    if let Request::Read(Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. }) = &mut fitted {
        *wait_policy = WaitPolicy { time, until };
    }
    Some(fitted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::ClientRequest;
    use tidelog_protocol::Level;
    use tidelog_types::{NodeId, PartitionId};

    #[test]
    fn a_read_that_is_sent_at_its_deadline_is_still_meant_for_its_node() {
        let read = ClientRequest::read(PartitionId(0), .., Level::Linearizable).request;
        assert!(is_waitable_read(&fitted(&read, RouteKey::Node(NodeId(2)), Duration::ZERO).unwrap()));
    }
}
