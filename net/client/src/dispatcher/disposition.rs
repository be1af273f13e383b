//! [`disposition`] decides what becomes of a request after a node has responded with an error.
//!
//! Two guarantees of the client rest on this function. A request that is not idempotent is sent again only if the error
//! proves that it had no effect. And a write ends with a rejection only if no attempt of it can be in the log, so that
//! the rejection stays true forever (invariant 21). An error describes only the attempt that it responds to, so most
//! errors prove nothing about a request that is *ambiguous*, which means that an earlier attempt may have taken effect.
//!
//! The function is pure. It does not know which address is tried next, and the dispatcher carries out its result.

use super::directory::may_exist;
use super::pending_request::PendingRequest;
use super::wait_policy::PER_NODE_WAIT_MIN;
use crate::route::RouteKey;
use core::time::Duration;
use std::num::NonZeroU64;
use tidelog_protocol::{BusyReason, ConsistencyLevel, Read, Request, RequestError, Write};
use tidelog_types::{Address, Index, Monotonic, NodeId};

/// The number of redirects that a request follows without backoff.
pub(super) const REDIRECTS_MAX: u32 = 3;

/// The client's knowledge, beyond the request and the error, that the decision depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) now: Monotonic,
    /// The number of addresses that the client tries when it knows no leader.
    pub(super) address_count: usize,
    /// The number of partitions that the cluster was bootstrapped with, if a node has reported it.
    pub(super) bootstrap_partitions: Option<NonZeroU64>,
    /// Whether an append of the same session with a lower sequence number has no result yet.
    pub(super) has_earlier_append: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Disposition {
    /// The error is the request's result.
    Reject,
    /// The request ends without a conclusive response. A write has an unknown outcome, and any other request fails.
    Unknown,
    /// The request has reached the wrong node or shard, and is sent elsewhere.
    Redirect(Redirect),
    /// The request is sent again.
    Retry {
        /// Whether the route should turn to another node.
        miss: bool,
        backoff: Backoff,
        /// Whether this attempt may have taken effect, which makes the request ambiguous.
        may_have_effect: bool,
    },
}

/// The destination of a redirected request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Redirect {
    /// Another shard of the request's target node.
    Shard(Address),
    /// The partition's leader, with its ID and address as far as the node has named them.
    Leader { hint: Option<NodeId>, address: Option<Address> },
    /// Any node that has a replica of the partition, possibly one that the client does not know yet.
    Replica { backoff: Backoff },
}

/// The time for which a route waits before the next attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Backoff {
    None,
    /// The client's exponential backoff.
    Exponential,
    /// The exponential backoff, but at least the delay that the node has requested.
    AtLeast(Duration),
    /// Like `AtLeast`, but the backoff also begins with this delay if it is shorter than the client's initial delay.
    StartingAt(Duration),
}

/// Decides what becomes of `pending`, whose latest attempt has got `error` as its response.
pub(super) fn disposition(pending: &PendingRequest, error: &RequestError, facts: Facts) -> Disposition {
    let retry_here = |backoff| Disposition::Retry { miss: false, backoff, may_have_effect: false };
    let retry_elsewhere = |backoff| Disposition::Retry { miss: true, backoff, may_have_effect: false };
    match error {
        RequestError::NotLeader { hint: Some(node), address: Some(address) }
            if pending.route == RouteKey::Node(*node)
                && pending.redirects < REDIRECTS_MAX
                && let Ok(address) = address.parse() =>
        {
            Disposition::Redirect(Redirect::Shard(address))
        }
        RequestError::NotLeader { hint, address } if pending.is_for_leader() => {
            let address = address.as_ref().and_then(|text| text.parse().ok());
            Disposition::Redirect(Redirect::Leader { hint: *hint, address })
        }
        // The client backs off only after it has tried as many nodes as it knows.
        RequestError::NoSuchPartition(partition)
            if pending.is_for_leader() && may_exist(facts.bootstrap_partitions, *partition) =>
        {
            let has_tried_all = pending.redirects as usize + 1 >= facts.address_count;
            let backoff = if has_tried_all { Backoff::Exponential } else { Backoff::None };
            Disposition::Redirect(Redirect::Replica { backoff })
        }
        // A leadership transfer takes a few durable writes, so it is polled at the node's shorter interval.
        RequestError::Busy { reason: BusyReason::Transferring, retry_after } if !retry_after.is_zero() => {
            retry_here(Backoff::StartingAt(*retry_after))
        }
        RequestError::Busy { retry_after, .. } => retry_here(Backoff::AtLeast(*retry_after)),
        RequestError::Unavailable { .. } => retry_elsewhere(Backoff::Exponential),
        // This node timed out waiting for the entry that a read-your-writes read requires. Another node may have it.
        RequestError::Ahead { high_water, .. }
            if pending.is_for_leader() && may_retry_session_read(pending, *high_water, facts.now) =>
        {
            retry_elsewhere(Backoff::None)
        }
        // The node appended the request, and lost its leadership before the entry was committed.
        RequestError::Unknown if pending.is_non_idempotent() => Disposition::Unknown,
        RequestError::Unknown => {
            Disposition::Retry { miss: true, backoff: Backoff::Exponential, may_have_effect: true }
        }
        // The gap is temporary, because an append with an earlier sequence number is still being retried.
        RequestError::SequenceGap { .. } if facts.has_earlier_append => retry_here(Backoff::Exponential),
        RequestError::SequenceGap { .. } if pending.is_ambiguous => Disposition::Unknown,
        // An earlier attempt may be in the log, or may still get there. Only some rejections rule that out.
        _ if pending.is_ambiguous && pending.is_write() && !is_definitive_rejection(pending, error) => {
            Disposition::Unknown
        }
        _ => Disposition::Reject,
    }
}

/// Whether this rejection proves that no attempt of the request was appended, including earlier attempts that got no
/// response.
fn is_definitive_rejection(pending: &PendingRequest, error: &RequestError) -> bool {
    let Request::Write(Write::Append { session, conditions, .. }) = &pending.request else { return false };
    let expected_end = conditions.and_then(|conditions| conditions.expected);
    match error {
        RequestError::SequenceReused { .. } => true,
        // In a session, the leader checks for a duplicate first, so these rejections show that the sequence number is
        // not in the log. No earlier attempt can get there later either, because a seal, an outdated expected end and
        // an outdated fencing token are all permanent.
        RequestError::TokenTooOld { .. } | RequestError::Sealed { .. } => session.is_some(),
        RequestError::Mismatch { end } => {
            session.is_some() && expected_end.is_some_and(|expected_end| *end > expected_end.offset)
        }
        _ => false,
    }
}

/// Whether a read at the consistency level `Session` (read-your-writes) has waited for its position at a node that
/// has committed only up to `high_water`, and has enough time left to try another node.
fn may_retry_session_read(pending: &PendingRequest, high_water: Index, now: Monotonic) -> bool {
    let Request::Read(
        Read::Records { consistency, wait_policy, .. } | Read::Query { consistency, wait_policy, .. },
    ) = &pending.request
    else {
        return false;
    };
    let is_lagging =
        matches!(consistency, ConsistencyLevel::Session(token) if token.position.index > high_water);
    let wait_min = PER_NODE_WAIT_MIN / 2;
    is_lagging
        && wait_policy.time.is_zero()
        && now.since(pending.sent_at).min(pending.deadline.since(now)) >= wait_min
}

#[cfg(test)]
mod tests;
