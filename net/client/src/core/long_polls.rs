//! Long polls: the requests of tails and watches, which wait at a node until there is new data.
//!
//! Long polls have their own in-flight limit and their own connections, so appends and reads never wait behind them.
//! The protocol cannot cancel a request. Instead the client closes a connection on which many long polls were
//! cancelled: the node drops them all, and the client resends the live ones.

use super::{ClientCore, Place};
use crate::ClientError;
use crate::link::State;
use std::collections::BTreeSet;
use tidelog_connection::Key;
use tidelog_io::Io;

/// The minimum number of cancelled long polls for closing a connection.
const CANCELLED_MIN: usize = 64;
/// A connection is closed only if at least one in this many of its long polls is cancelled.
const CANCELLED_PART: usize = 8;

impl ClientCore {
    pub(crate) fn has_long_polls(&self) -> bool {
        self.long_polls > 0
    }

    pub(crate) fn has_room_for_long_poll(&self) -> bool {
        self.long_polls < self.options.in_flight_max
    }

    /// Ends the long polls with these tags. Nobody waits for their results.
    pub(crate) fn cancel_long_polls(&mut self, io: &mut dyn Io, tags: &BTreeSet<u64>) {
        let cancelled =
            self.requests.iter().filter(|(_, asked)| !asked.question && tags.contains(&asked.tag));
        let mut links = BTreeSet::new();
        for (key, place) in cancelled.map(|(key, asked)| (key, asked.place)).collect::<Vec<_>>() {
            if let Place::Sent(link) = place {
                links.insert(link);
            }
            self.finish(key, Err(ClientError::Unavailable { why: "the request was cancelled".into() }));
        }
        links.into_iter().for_each(|link| self.renew_if_clogged(io, link));
    }

    /// Closes a connection if many of the requests that its node holds have ended at the client. Reroutes the others.
    fn renew_if_clogged(&mut self, io: &mut dyn Io, key: Key) {
        let placed = self.requests.iter().map(|(request, asked)| (request, asked.place));
        let held: Vec<_> =
            placed.filter(|(_, place)| [Place::Sent(key), Place::Queued(key)].contains(place)).collect();
        let Some(link) = self.links.get_mut(key).filter(|link| link.state == State::Up) else { return };
        let awaited = held.iter().filter(|(_, place)| *place == Place::Sent(key)).count();
        let enough = CANCELLED_MIN.min(link.in_flight_max.div_ceil(2)).max(link.in_flight / CANCELLED_PART);
        if link.in_flight.saturating_sub(awaited) < enough {
            return;
        }
        link.state = State::Closed;
        link.queue.clear();
        link.pipe.iter_mut().for_each(|pipe| pipe.close(io));
        self.by_place.remove(&(link.address, link.lane));
        held.into_iter().for_each(|(request, _)| self.wait(request));
    }
}
