//! Metrics for client requests: counts of requests and errors by a small, fixed set of kinds, and append latencies.

use crate::wire::FrameKind;
use tidelog_io::Io;
use tidelog_protocol::{BusyReason, Histogram, RequestError, Traffic};
use tidelog_types::{Monotonic, filled};

const REQUEST_LABELS: [&str; 9] =
    ["append", "read", "query", "session", "operation", "core_command", "routes", "status", "administration"];
const ERROR_LABELS: [&str; 9] =
    ["not_leader", "disk_full", "busy", "unavailable", "unknown", "fenced", "limit", "invalid", "rejected"];

/// The counters of one shard's clients.
#[derive(Debug, Default)]
pub(crate) struct ClientCounters {
    requests: [u64; REQUEST_LABELS.len()],
    errors: [u64; ERROR_LABELS.len()],
    append_us: Histogram,
    /// The arrival times of the appends that completed in this event-loop iteration, each with the number of appends.
    completed_appends: Vec<(Monotonic, u64)>,
}

impl ClientCounters {
    /// Counts the requests of one frame. A frame holds several requests if the client has coalesced appends.
    #[inline]
    pub(super) fn record_request(&mut self, kind: FrameKind, requests: usize) {
        let [append, read, query, session, operation, command, routes, status, others] = &mut self.requests;
        *match kind {
            FrameKind::AppendRequest | FrameKind::AppendIf | FrameKind::AppendCoalesced => append,
            FrameKind::Read => read,
            FrameKind::Query => query,
            FrameKind::OpenSession => session,
            FrameKind::Operate => operation,
            FrameKind::Command => command,
            FrameKind::Routes => routes,
            FrameKind::Status => status,
            _ => others,
        } += requests as u64;
    }

    pub(super) fn record_error(&mut self, error: &RequestError, requests: usize) {
        use RequestError as E;
        let [not_leader, disk_full, busy, unavailable, unknown, fenced, limit, invalid, others] =
            &mut self.errors;
        *match error {
            E::NotLeader { .. } => not_leader,
            E::Busy { reason: BusyReason::DiskFull, .. } => disk_full,
            E::Busy { .. } => busy,
            E::Unavailable { .. } => unavailable,
            E::Unknown => unknown,
            E::TokenTooOld { .. } | E::FenceRequired => fenced,
            E::QuotaExceeded { .. }
            | E::SessionsFull { .. }
            | E::FencesFull { .. }
            | E::CursorsFull { .. } => limit,
            E::Invalid { .. } | E::TooLarge { .. } | E::Checksum => invalid,
            _ => others,
        } += requests as u64;
    }

    #[inline]
    pub(super) fn record_append(&mut self, arrived_at: Monotonic, requests: usize) {
        match self.completed_appends.last_mut() {
            Some((last_arrived_at, count)) if *last_arrived_at == arrived_at => *count += requests as u64,
            _ => self.completed_appends.push((arrived_at, requests as u64)),
        }
    }

    /// Records the latencies of the appends whose responses are about to be sent.
    #[inline]
    pub(crate) fn record_latencies(&mut self, io: &dyn Io) {
        while let Some((arrived_at, count)) = self.completed_appends.pop() {
            self.append_us.add(io.clock().now.since(arrived_at).as_micros() as u64, count);
        }
    }

    pub(crate) fn traffic(&self) -> Traffic {
        filled!(Traffic {
            requests: REQUEST_LABELS.into_iter().zip(self.requests).collect(),
            errors: ERROR_LABELS.into_iter().zip(self.errors).collect(),
            append_us: self.append_us,
        })
    }
}
