//! Long polls: requests that wait at a node until there is new data. They come from tails and from watches on metadata
//! keys.
//!
//! Long polls have their own in-flight limit and their own connections, so appends and reads never wait behind them.
//! The client notifies the node of each long poll that it cancels. The node then responds immediately, which frees the
//! request's slot.

use super::Dispatcher;
use super::pending_request::RequestLocation;
use crate::Error;
use std::collections::BTreeSet;

/// The maximum number of cancellations in one send.
pub(super) const CANCELS_PER_SEND_MAX: usize = 1024;

impl Dispatcher {
    pub(crate) fn has_long_polls(&self) -> bool {
        self.requests.long_polls() > 0
    }

    /// Whether a caller's request other than a long poll is in flight.
    pub(crate) fn is_busy(&self) -> bool {
        self.in_flight() > self.requests.long_polls()
    }

    pub(crate) fn has_room_for_long_poll(&self) -> bool {
        self.requests.has_room_for_long_poll()
    }

    /// Cancels the reads that were submitted under these tags, because no caller waits for their results.
    pub(crate) fn cancel_reads(&mut self, tags: &BTreeSet<u64>) {
        let cancelled_reads =
            self.requests.iter().filter(|(_, pending)| !pending.is_internal && tags.contains(&pending.tag));
        for (key, location) in
            cancelled_reads.map(|(key, pending)| (key, pending.location)).collect::<Vec<_>>()
        {
            if let RequestLocation::Sent(connection) = location {
                self.connections
                    .get_mut(connection)
                    .into_iter()
                    .for_each(|connection| connection.cancelled.push(key));
                self.connections.mark_dirty(connection);
            }
            self.finish(key, Err(Error::Unavailable { reason: "the request was cancelled".into() }));
        }
    }
}
