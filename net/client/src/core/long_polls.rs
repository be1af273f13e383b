//! Long polls: the requests of tails and watches, which wait at a node until there is new data.
//!
//! Long polls have their own in-flight limit and their own connections, so appends and reads never wait behind them.
//! The client tells the node of each long poll that it cancels. The node answers it at once, which frees its place.

use super::{ClientCore, RequestLocation};
use crate::Error;
use std::collections::BTreeSet;

/// The most cancellations in one send.
pub(super) const CANCELS_AT_ONCE: usize = 1024;

impl ClientCore {
    pub(crate) fn has_long_polls(&self) -> bool {
        self.long_polls > 0
    }

    /// Whether a caller's request other than a long poll is in flight.
    pub(crate) fn is_busy(&self) -> bool {
        self.in_flight() > self.long_polls
    }

    pub(crate) fn has_room_for_long_poll(&self) -> bool {
        self.long_polls < self.options.in_flight_max
    }

    /// Ends the reads with these tags. Nobody waits for their results.
    pub(crate) fn cancel_reads(&mut self, tags: &BTreeSet<u64>) {
        let cancelled =
            self.requests.iter().filter(|(_, asked)| !asked.question && tags.contains(&asked.tag));
        for (key, place) in cancelled.map(|(key, asked)| (key, asked.place)).collect::<Vec<_>>() {
            if let RequestLocation::Sent(link) = place {
                self.links.get_mut(link).into_iter().for_each(|link| link.cancelled.push(key));
                self.mark(link);
            }
            self.finish(key, Err(Error::Unavailable { why: "the request was cancelled".into() }));
        }
    }
}
