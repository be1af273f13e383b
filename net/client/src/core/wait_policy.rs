//! Decides how long a node may keep a read waiting, given the time until the request's deadline.

use crate::route::RouteKey;
use core::time::Duration;
use tidelog_protocol::frame::is_waitable_read;
use tidelog_protocol::{Read, Request, Until, WaitPolicy};

/// The maximum time that is reserved for network transit, so that the response arrives before the request's deadline.
const TRANSIT_MARGIN_MAX: Duration = Duration::from_millis(100);

/// The shortest wait that a frame can encode. A wait of zero would mark the read as meant for the leader, and other
/// nodes would reject it.
const WAIT_MIN: Duration = Duration::from_micros(1);

/// The bounds on the wait at one node for a read that other nodes can serve too. The wait is limited because that node
/// may be partitioned from its peers.
pub(super) const PER_NODE_WAIT_BOUNDS: (Duration, Duration) =
    (Duration::from_millis(250), Duration::from_secs(1));

/// Returns the request with its wait adjusted to the remaining `time`, or `None` if it is sent unchanged.
///
/// A read that targets a specific node may wait there until it times out.
pub(super) fn fit_to_deadline(request: &Request, route: RouteKey, time: Duration) -> Option<Request> {
    let WaitPolicy { time: requested, until } = match *request {
        // This read is meant for the leader itself: any other node must redirect it.
        Request::Read(Read::Records { consistency: level, .. })
            if level.is_linearizable()
                && matches!(route, RouteKey::Leader(_))
                && !is_waitable_read(request) =>
        {
            return None;
        }
        Request::Read(Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. }) => wait_policy,
        _ => return None,
    };
    let available = time.saturating_sub((time / 8).min(TRANSIT_MARGIN_MAX)).max(WAIT_MIN);
    let can_try_other_node = matches!((route, until), (RouteKey::Leader(_), Until::Fresh | Until::Applied));
    let time = match requested.is_zero() {
        true if can_try_other_node && available > 2 * PER_NODE_WAIT_BOUNDS.0 => {
            (available / 4).clamp(PER_NODE_WAIT_BOUNDS.0, PER_NODE_WAIT_BOUNDS.1)
        }
        true => available,
        false => available.min(requested),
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
    use tidelog_protocol::ConsistencyLevel;
    use tidelog_types::{NodeId, PartitionId};

    #[test]
    fn read_sent_at_deadline_stays_waitable() {
        let read = ClientRequest::read(PartitionId(0), .., ConsistencyLevel::Linearizable).request;
        assert!(is_waitable_read(
            &fit_to_deadline(&read, RouteKey::Node(NodeId(2)), Duration::ZERO).unwrap()
        ));
    }
}
