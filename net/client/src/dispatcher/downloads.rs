//! Keeps reads from timing out while their records are arriving over a slow connection.
//!
//! A response can have several MiB, which a narrow connection may not carry within the request's timeout. A retry would
//! only queue the same bytes again, so the reader would never make progress. The deadline of a read is therefore
//! extended while bytes of its own response arrive, or of a response that it may be queued behind.
//!
//! The deadline cannot be extended forever, because a download counts only if its request was sent at most one timeout
//! after the read. A read that the node never answers thus times out even if the connection stays busy with later
//! reads.

use super::Dispatcher;
use super::coalescing::WireRequestId;
use super::connections::CONNECTION_CHECK_INTERVAL;
use super::pending_request::RequestLocation;
use crate::connection::Download;
use tidelog_connection::SlabKey;
use tidelog_protocol::frame::FrameKind;
use tidelog_protocol::{Read, Request};
use tidelog_types::Monotonic;

impl Dispatcher {
    /// Notes the progress of a response with records, after a receive that has left it incomplete.
    pub(super) fn record_download(&mut self, connection: SlabKey) {
        if let Some(connection) = self.connections.get_mut(connection)
            && let Some(pipe) = &connection.pipe
            && let Some(header) = pipe.inbound.arriving_header()
            && let (FrameKind::Records, [request_id, ..]) = (header.kind, header.fields)
            && let Some(pending) = self.requests.get(WireRequestId(request_id).key())
        {
            connection.download =
                Some(Download { requested_at: pending.sent_at, received_at: pipe.last_received });
        }
    }

    /// Extends the deadline of a request that has reached it, if the request is a read that waits for a download.
    /// Returns whether it has done so.
    pub(super) fn extend_for_download(&mut self, request: SlabKey, now: Monotonic) -> bool {
        let Some(pending) = self.requests.get_mut(request) else { return false };
        let (RequestLocation::Sent(connection), Request::Read(Read::Records { .. } | Read::Export { .. })) =
            (pending.location, &pending.request)
        else {
            return false;
        };
        let is_downloading =
            self.connections.get(connection).and_then(|connection| connection.download).is_some_and(
                |download| {
                    now.since(download.received_at) < pending.timeout.min(self.options.connection_timeout)
                        && download.requested_at.since(pending.sent_at) < pending.timeout
                },
            );
        if is_downloading {
            pending.deadline = now.after(pending.timeout.min(CONNECTION_CHECK_INTERVAL));
        }
        is_downloading
    }
}
