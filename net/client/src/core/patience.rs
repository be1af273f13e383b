//! Reads that a node may keep waiting: how long, and whether the node knows such reads.

use crate::link::Link;
use crate::route::RouteKey;
use core::time::Duration;
use tidelog_protocol::frame::{PATIENT_SINCE, QUERIES_SINCE, is_patient};
use tidelog_protocol::{InvalidReason, Level, Patience, Request, RequestError, Until};

/// The node's answer is to be here before the request's time is up: so much of it is left for the way, at most.
const WAY_MAX: Duration = Duration::from_millis(100);

/// Shortest and longest wait at one node, of a read that other nodes can serve as well. That node may be cut off from
/// its peers.
pub(super) const AT_ONE_NODE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(1));

/// The request as it is sent over a connection, if that differs; `time` is left for it.
///
/// A read that names its node may wait there until its time is up. A node of an earlier version is asked without
/// that, as long as the read needs nothing that it does not know. One that does not know leases gets the level that a
/// read has without them.
pub(super) fn fitted(
    request: &Request,
    route: RouteKey,
    time: Duration,
    &Link { speaks, knows_leases, knows_routes, .. }: &Link,
) -> Result<Option<Request>, RequestError> {
    let unknown = || {
        let why = "this node runs an earlier version, which does not know such questions. Update it, or ask another node";
        RequestError::invalid(InvalidReason::Other, why)
    };
    let (asked, Patience { time: wanted, until }, asks) = match *request {
        Request::Read { level, patience, .. } => (level, patience, false),
        Request::Query { .. } if speaks < QUERIES_SINCE => return Err(unknown()),
        Request::Routes { .. } if !knows_routes => return Err(unknown()),
        Request::Query { level, patience, .. } => (level, patience, true),
        _ => return Ok(None),
    };
    let level = if asked == Level::Lease && !knows_leases { Level::Linearizable } else { asked };
    let fitted = |patience: Patience| {
        let mut fitted = request.clone();
        if let Request::Read { level: l, patience: p, .. } | Request::Query { level: l, patience: p, .. } =
            &mut fitted
        {
            (*l, *p) = (level, patience);
        }
        fitted
    };
    // The leader is asked for itself: a node that does not lead is to name it.
    let of_leader = level.is_linearizable() && matches!(route, RouteKey::Leader(_)) && !asks;
    if !asks && !is_patient(request) && (of_leader || speaks < PATIENT_SINCE) {
        return Ok((level != asked).then(|| fitted(Patience { time: wanted, until })));
    }
    if speaks < PATIENT_SINCE {
        let why = "this node runs an earlier version, which only knows reads at level linearizable or local that do not wait. Update it, or read from another node";
        return Err(RequestError::invalid(InvalidReason::Other, why));
    }
    let left = time.saturating_sub((time / 8).min(WAY_MAX));
    let moves_on = matches!((route, until), (RouteKey::Leader(_), Until::Fresh | Until::Applied));
    let time = match wanted.is_zero() {
        true if moves_on && left > 2 * AT_ONE_NODE.0 => (left / 4).clamp(AT_ONE_NODE.0, AT_ONE_NODE.1),
        true => left,
        false => left.min(wanted),
    };
    Ok(Some(fitted(Patience { time, until })))
}
