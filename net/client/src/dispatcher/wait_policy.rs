//! Decides how long a node may keep a read waiting, given the time until the request's deadline. A read waits at a node
//! until the replica is fresh enough for the read's consistency level, or until there is new data.

use crate::route::RouteKey;
use core::time::Duration;
use tidelog_protocol::frame::is_waitable_read;
use tidelog_protocol::{Read, Request, Until, WaitPolicy};

/// The maximum time that is reserved for network transit, so that the response arrives before the request's deadline.
const TRANSIT_MARGIN_MAX: Duration = Duration::from_millis(100);

/// The shortest wait that a frame can encode. The wait must not become zero, because a linearizable read without a wait
/// is one that only the leader may serve, so other nodes would reject it.
const WAIT_MIN: Duration = Duration::from_micros(1);

/// The lower and upper bound on the wait at one node for a read that other nodes can serve too. The wait is limited
/// because that node may be partitioned from its peers.
pub(super) const PER_NODE_WAIT_MIN: Duration = Duration::from_millis(250);
const PER_NODE_WAIT_MAX: Duration = Duration::from_secs(1);

/// Returns the request with its wait adjusted to `time_left` until its deadline, or `None` if it is sent unchanged.
///
/// A read that targets a specific node may wait there until it times out.
pub(super) fn fit_to_deadline(request: &Request, route: RouteKey, time_left: Duration) -> Option<Request> {
    let WaitPolicy { time: requested_wait, until } = match *request {
        // This read is meant for the leader itself: any other node must redirect it.
        Request::Read(Read::Records { consistency, .. })
            if consistency.is_linearizable()
                && matches!(route, RouteKey::Leader(_))
                && !is_waitable_read(request) =>
        {
            return None;
        }
        Request::Read(Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. }) => wait_policy,
        _ => return None,
    };
    let available_wait = time_left.saturating_sub((time_left / 8).min(TRANSIT_MARGIN_MAX)).max(WAIT_MIN);
    let can_try_other_node = matches!((route, until), (RouteKey::Leader(_), Until::Fresh | Until::Applied));
    // A requested wait of zero leaves the choice to the client.
    let time = match requested_wait.is_zero() {
        true if can_try_other_node && available_wait > 2 * PER_NODE_WAIT_MIN => {
            (available_wait / 4).clamp(PER_NODE_WAIT_MIN, PER_NODE_WAIT_MAX)
        }
        true => available_wait,
        false => available_wait.min(requested_wait),
    };
    let mut fitted = request.clone();
    if let Request::Read(Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. }) = &mut fitted {
        *wait_policy = WaitPolicy { time, until };
    }
    Some(fitted)
}

/// Lets a follower serve a read of records that the leader cannot read, for example because only the leader has no
/// access to the bucket. A follower redirects a linearizable read unless it may wait for the leader's read index.
pub(super) fn allow_follower(request: &mut Request) {
    if !is_waitable_read(request)
        && let Request::Read(Read::Records { wait_policy, .. }) = request
    {
        wait_policy.time = PER_NODE_WAIT_MAX;
    }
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
