//! Counts the requests and errors of the clients on the node's own port, and measures the latencies of their appends.

use crate::wire::FrameKind;
use tidelog_io::Io;
use tidelog_protocol::{ErrorKind, RequestCounts, RequestError, RequestKind, Traffic, Via};
use tidelog_types::{Monotonic, filled};

/// The counters of one shard's clients.
#[derive(Debug, Default)]
pub(crate) struct ClientCounters {
    counts: RequestCounts,
    /// The arrival times of the appends that completed in this event-loop iteration, each with the number of appends.
    completed_appends: Vec<(Monotonic, u64)>,
}

impl ClientCounters {
    /// Counts the requests of one frame. A frame holds several requests if the client has coalesced appends.
    #[inline]
    pub(super) fn record_request(&mut self, kind: FrameKind, requests: usize) {
        let kind = match kind {
            FrameKind::AppendRequest | FrameKind::AppendIf | FrameKind::AppendCoalesced => {
                RequestKind::Append
            }
            FrameKind::Read => RequestKind::Read,
            FrameKind::Query => RequestKind::Query,
            FrameKind::OpenSession => RequestKind::Session,
            FrameKind::Operate => RequestKind::Operation,
            FrameKind::Command => RequestKind::CoreCommand,
            FrameKind::Routes => RequestKind::Routes,
            FrameKind::Status => RequestKind::Status,
            _ => RequestKind::Administration,
        };
        self.counts.add_requests(kind, requests as u64);
    }

    pub(super) fn record_error(&mut self, error: &RequestError, requests: usize) {
        self.counts.add_errors(ErrorKind::of(error), requests as u64);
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
            self.counts.append_us.add(io.clock().now.since(arrived_at).as_micros() as u64, count);
        }
    }

    pub(crate) fn traffic(&self) -> Traffic {
        filled!(Traffic { requests: vec![self.counts.report(Via::Native)] })
    }
}
