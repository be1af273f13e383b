//! [`PendingRequest`]: a request that has no result yet, with what the client remembers of its earlier attempts.

use super::coalescing::SplitAppends;
use crate::route::{AddressId, RouteKey};
use core::time::Duration;
use tidelog_connection::SlabKey;
use tidelog_protocol::frame::is_waitable_read;
use tidelog_protocol::{Admin, BusyReason, Operation, Read, Reply, Request, RequestError, Write};
use tidelog_types::{Monotonic, PartitionId, Sequence, SessionId};

/// A request that has no result yet.
#[derive(Debug)]
pub(super) struct PendingRequest {
    /// The caller's ID for the request, under which its result is returned. The appends of a coalesced request have
    /// consecutive tags, and consecutive positions in submission order.
    pub(super) tag: u64,
    pub(super) request: Request,
    /// The remaining appends of a coalesced request, once the node has responded to one of them alone.
    pub(super) split: Option<Box<SplitAppends>>,
    pub(super) route: RouteKey,
    pub(super) lane: u32,
    /// The position of the request in submission order.
    pub(super) submit_order: u64,
    pub(super) deadline: Monotonic,
    pub(super) location: RequestLocation,
    /// The total time allowed for the request.
    pub(super) timeout: Duration,
    /// The time of the latest send.
    pub(super) sent_at: Monotonic,
    /// Slow connections that carried earlier attempts, and may still deliver a response.
    pub(super) earlier_connections: Vec<SlabKey>,
    /// Whether this is an internal request to find leaders.
    pub(super) is_internal: bool,
    /// Whether an earlier attempt was sent and its outcome is unknown.
    pub(super) is_ambiguous: bool,
    /// See [`ClientRequest::no_retry`](crate::wire::ClientRequest::no_retry).
    pub(super) no_retry: bool,
    /// The number of redirects that the request has followed.
    pub(super) redirects: u32,
    /// The shard to which the target node has just redirected this request. It is stored per request, because other
    /// requests to that node may be for other shards.
    pub(super) redirect_shard: Option<AddressId>,
    /// The reason in the last response, if that response was `Busy`.
    pub(super) busy_reason: Option<BusyReason>,
    /// The address that rejected the previous attempt, if one did.
    pub(super) rejected_by: Option<AddressId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestLocation {
    /// The request waits in its route.
    Waiting,
    /// The request waits in the queue of a connection.
    Queued(SlabKey),
    /// The request was sent on this connection and has no response yet.
    Sent(SlabKey),
}

impl RequestLocation {
    /// Returns the connection on which the request is queued or was sent.
    pub(super) fn connection(self) -> Option<SlabKey> {
        match self {
            RequestLocation::Waiting => None,
            RequestLocation::Queued(connection) | RequestLocation::Sent(connection) => Some(connection),
        }
    }
}

/// The properties that a request gets when it is submitted. [`PendingRequest`] describes them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Submission {
    pub(super) tag: u64,
    pub(super) route: RouteKey,
    pub(super) lane: u32,
    pub(super) timeout: Duration,
    pub(super) no_retry: bool,
}

impl PendingRequest {
    /// Returns a caller's request that is submitted at `now`.
    #[inline]
    pub(super) fn new(
        request: Request,
        submission: Submission,
        submit_order: u64,
        now: Monotonic,
    ) -> PendingRequest {
        let Submission { tag, route, lane, timeout, no_retry } = submission;
        PendingRequest {
            tag,
            request,
            split: None,
            route,
            lane,
            submit_order,
            deadline: now.after(timeout),
            location: RequestLocation::Waiting,
            timeout,
            sent_at: now,
            earlier_connections: Vec::new(),
            is_internal: false,
            is_ambiguous: false,
            no_retry,
            redirects: 0,
            redirect_shard: None,
            busy_reason: None,
            rejected_by: None,
        }
    }

    /// Whether the request appends an entry to a log, so that an attempt without a response has an unknown outcome.
    pub(super) fn is_write(&self) -> bool {
        match &self.request {
            Request::Write(Write::Operate { operation, .. }) => !matches!(operation, Operation::Describe),
            Request::Write(
                Write::Append { .. }
                | Write::OpenSession { .. }
                | Write::Command { .. }
                | Write::Import { .. },
            )
            | Request::Admin(Admin::Reconfigure { .. } | Admin::Recover { .. }) => true,
            _ => false,
        }
    }

    /// Whether the request is for the leader of a partition, and not for one specific node.
    pub(super) fn is_for_leader(&self) -> bool {
        matches!(self.route, RouteKey::Leader(_))
    }

    /// Whether the request must not be retried after an unknown outcome, because a retry might append its record twice.
    pub(super) fn is_non_idempotent(&self) -> bool {
        match &self.request {
            Request::Write(Write::Append { .. }) if self.no_retry => true,
            // An append with an expected end offset is safe to retry, because at most one attempt can match that
            // offset.
            Request::Write(Write::Append { session: None, conditions, .. }) => {
                conditions.is_none_or(|conditions| conditions.expected.is_none())
            }
            Request::Write(Write::Command { .. }) => true,
            _ => false,
        }
    }

    /// Builds the error message for an unknown outcome from its `cause`, with advice.
    pub(super) fn unknown_outcome_message(&self, cause: &str) -> String {
        let advice = match &self.request {
            Request::Write(Write::OpenSession { .. }) => {
                "It is safe to open the session again with the same key"
            }
            Request::Write(Write::Operate { .. } | Write::Import { .. }) => "It is safe to retry",
            Request::Write(Write::Command { .. }) | Request::Admin(_) => {
                "Check whether the change took effect before you retry"
            }
            Request::Write(Write::Append { session: Some(_), .. }) => {
                "It is safe to resend the record with the same session and sequence number"
            }
            _ => "The record may or may not be in the log, so read the log before you resend it",
        };
        format!("{cause}. {advice}")
    }

    /// Builds the error message for a request that had no effect from its `cause`, with advice.
    pub(super) fn failure_message(&self, cause: &str) -> String {
        let effect = if self.is_write() { "; nothing was written" } else { "" };
        let advice = match (self.busy_reason, self.route) {
            (Some(_), _) => "Retry later, or use a longer timeout",
            (None, RouteKey::Leader(_)) => "Run `tidelog health` for details",
            (None, _) => "Check that the node is running",
        };
        format!("{cause}{effect}. {advice}")
    }

    /// Returns the time at which the request was sent if only a leader can give this response, which proves that the
    /// responding node was the leader after that time.
    pub(super) fn leadership_confirmed_at(
        &self,
        response: &Result<Reply, RequestError>,
    ) -> Option<Monotonic> {
        let is_linearizable = match self.request {
            Request::Read(Read::Records { consistency, .. }) => {
                consistency.is_linearizable() && self.is_for_leader() && !is_waitable_read(&self.request)
            }
            _ => false,
        };
        let is_leader = match response {
            Ok(reply) => self.is_write() || is_linearizable || matches!(reply, Reply::Described(_)),
            Err(RequestError::BeyondEnd { .. } | RequestError::Truncated { .. }) => is_linearizable,
            Err(_) => false,
        };
        is_leader.then_some(self.sent_at)
    }

    /// Returns the session of an idempotent append, qualified by its partition, and its sequence number.
    pub(super) fn session(&self) -> Option<((PartitionId, SessionId), Sequence)> {
        match &self.request {
            Request::Write(Write::Append { partition, session: Some(session_ref), .. }) => {
                Some(((*partition, session_ref.session), session_ref.sequence))
            }
            _ => None,
        }
    }
}
