//! Reads that a node may keep waiting, and for how long.

use crate::route::RouteKey;
use core::time::Duration;
use tidelog_protocol::frame::is_patient;
use tidelog_protocol::{Patience, Request, Until};

/// The node's answer is to be here before the request's time is up: so much of it is left for the way, at most.
const WAY_MAX: Duration = Duration::from_millis(100);

/// Shortest and longest wait at one node, of a read that other nodes can serve as well. That node may be cut off from
/// its peers.
pub(super) const AT_ONE_NODE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(1));

/// The request as it is sent over a connection, if that differs; `time` is left for it.
///
/// A read that names its node may wait there until its time is up.
pub(super) fn fitted(request: &Request, route: RouteKey, time: Duration) -> Option<Request> {
    let Patience { time: wanted, until } = match *request {
        // The leader is asked for itself: a node that does not lead is to name it.
        Request::Read { level, .. }
            if level.is_linearizable() && matches!(route, RouteKey::Leader(_)) && !is_patient(request) =>
        {
            return None;
        }
        Request::Read { patience, .. } | Request::Query { patience, .. } => patience,
        _ => return None,
    };
    let left = time.saturating_sub((time / 8).min(WAY_MAX));
    let moves_on = matches!((route, until), (RouteKey::Leader(_), Until::Fresh | Until::Applied));
    let time = match wanted.is_zero() {
        true if moves_on && left > 2 * AT_ONE_NODE.0 => (left / 4).clamp(AT_ONE_NODE.0, AT_ONE_NODE.1),
        true => left,
        false => left.min(wanted),
    };
    let mut fitted = request.clone();
    if let Request::Read { patience, .. } | Request::Query { patience, .. } = &mut fitted {
        *patience = Patience { time, until };
    }
    Some(fitted)
}
