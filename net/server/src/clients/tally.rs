//! The counts of the clients' requests and errors, and the times of their appends. The kinds are few and fixed.

use crate::wire::FrameKind;
use tidelog_io::Io;
use tidelog_protocol::{BusyReason, Histogram, RequestError, Traffic};
use tidelog_types::{Monotonic, filled};

const REQUESTS: [&str; 9] =
    ["append", "read", "query", "session", "operation", "core_command", "routes", "status", "administration"];
const ERRORS: [&str; 9] =
    ["not_leader", "disk_full", "busy", "unavailable", "unknown", "fenced", "limit", "invalid", "refused"];

/// The counters of one shard's clients.
#[derive(Debug, Default)]
pub(crate) struct ClientCounters {
    requests: [u64; REQUESTS.len()],
    errors: [u64; ERRORS.len()],
    append_us: Histogram,
    /// The arrival times of the appends that this turn has answered, each with their number.
    answered: Vec<(Monotonic, u64)>,
}

impl ClientCounters {
    #[inline]
    pub(super) fn asked(&mut self, kind: FrameKind, requests: usize) {
        let [append, read, query, session, operation, command, routes, status, others] = &mut self.requests;
        *match kind {
            FrameKind::AppendRequest | FrameKind::AppendIf | FrameKind::AppendRun => append,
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

    #[cold]
    pub(super) fn refused(&mut self, error: &RequestError, requests: usize) {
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
    pub(super) fn appended(&mut self, arrived: Monotonic, requests: usize) {
        match self.answered.last_mut() {
            Some((last, count)) if *last == arrived => *count += requests as u64,
            _ => self.answered.push((arrived, requests as u64)),
        }
    }

    /// Records the times of the appends whose answers leave now.
    #[inline]
    pub(crate) fn end_turn(&mut self, io: &dyn Io) {
        while let Some((arrived, count)) = self.answered.pop() {
            self.append_us.add(io.clock().now.since(arrived).as_micros() as u64, count);
        }
    }

    pub(crate) fn traffic(&self) -> Traffic {
        filled!(Traffic {
            requests: REQUESTS.into_iter().zip(self.requests).collect(),
            errors: ERRORS.into_iter().zip(self.errors).collect(),
            append_us: self.append_us,
        })
    }
}
