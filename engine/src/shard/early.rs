//! Requests and messages that arrive before their partition is ready on this shard.
//!
//! The nodes learn of a new log at slightly different times, and its first election takes a moment. A refused request
//! would be repeated only after a pause, and a dropped request for a vote only after an election time-out. So both wait
//! here, for a bounded time.

use crate::mailbox::origin::Origin;
use crate::model::transport::{PeerMessage, PeerShard};
use crate::request::{Read, Request};
use std::collections::BTreeMap;
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// The maximum number of partitions that are waited for, and of the requests and of the messages that wait.
const WAITING_MAX: usize = 4096;
/// The maximum bytes of the appends that wait.
const BYTES_MAX: usize = 8 << 20;

/// The inputs that wait for one partition, in order.
#[derive(Debug)]
struct Wait {
    until: Monotonic,
    requests: Vec<(Origin, Request)>,
    messages: Vec<(NodeId, PeerMessage)>,
}

/// The progress of a partition that is waited for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Readiness {
    /// The shard does not know the partition yet.
    Unknown,
    /// Its replica has begun, and takes messages.
    Electing,
    Ready,
}

/// The inputs that are to be handled now.
#[derive(Debug, Default)]
pub(super) struct Released {
    pub(super) requests: Vec<(Origin, Request)>,
    pub(super) messages: Vec<(NodeId, PeerMessage)>,
}

/// The inputs that wait for their partitions.
#[derive(Debug, Default)]
pub(super) struct Early {
    waits: BTreeMap<PartitionId, Wait>,
    requests: usize,
    messages: usize,
    bytes: usize,
}

fn bytes_of(request: &Request) -> usize {
    match request {
        Request::Read(Read::Query { query, .. }) => query.len(),
        _ => request.written_bytes(),
    }
}

impl Early {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waits.is_empty()
    }

    /// Whether a partition is waited for. Its later requests must then wait too, so that they overtake none.
    pub(super) fn waits_for(&self, id: PartitionId) -> bool {
        self.waits.contains_key(&id)
    }

    /// Begins to wait for a partition, unless the shard waits for it already, or for too many.
    pub(super) fn expect(&mut self, id: PartitionId, until: Monotonic) {
        if self.waits.len() < WAITING_MAX {
            self.waits.entry(id).or_insert(Wait { until, requests: Vec::new(), messages: Vec::new() });
        }
    }

    /// Holds a request for an expected partition. Returns its origin if there is no room.
    pub(super) fn hold(&mut self, id: PartitionId, origin: Origin, request: Request) -> Option<Origin> {
        let bytes = self.bytes + bytes_of(&request);
        let fits = self.requests < WAITING_MAX && bytes <= BYTES_MAX;
        let Some(wait) = self.waits.get_mut(&id).filter(|_| fits) else { return Some(origin) };
        wait.requests.push((origin, request));
        (self.requests, self.bytes) = (self.requests + 1, bytes);
        None
    }

    /// Holds a message for an expected partition. One with records is dropped, because its sender repeats it soon.
    pub(super) fn hold_message(&mut self, from: NodeId, mut message: PeerMessage) {
        let fits = self.messages < WAITING_MAX && message.records.iter().all(|piece| piece.is_empty());
        if let Some(wait) = self.waits.get_mut(&message.partition).filter(|_| fits) {
            message.records.clear(); // an empty piece would keep the receive buffer
            wait.messages.push((from, message));
            self.messages += 1;
        }
    }

    /// Drops the messages from a peer's shard whose channel broke.
    pub(super) fn forget(&mut self, peer: PeerShard) {
        for (_, wait) in self.waits.iter_mut().filter(|(id, _)| peer.holds(**id)) {
            self.messages -= wait.messages.extract_if(.., |(from, _)| *from == peer.node).count();
        }
    }

    /// Takes the inputs whose partitions are ready for them, and the requests whose time is over.
    pub(super) fn release(
        &mut self,
        now: Monotonic,
        readiness: impl Fn(PartitionId) -> Readiness,
    ) -> Released {
        let mut released = Released::default();
        self.waits.retain(|id, wait| {
            let readiness = readiness(*id);
            let ends = readiness == Readiness::Ready || now >= wait.until;
            if readiness != Readiness::Unknown {
                self.messages -= wait.messages.len();
                released.messages.append(&mut wait.messages);
            }
            if ends {
                self.messages -= wait.messages.len();
                released.requests.append(&mut wait.requests);
            }
            !ends
        });
        self.requests -= released.requests.len();
        self.bytes -= released.requests.iter().map(|(_, request)| bytes_of(request)).sum::<usize>();
        released
    }

    /// The time at which the first wait ends.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.waits.values().map(|wait| wait.until).min()
    }

    /// The number of requests that wait.
    pub(super) fn requests(&self) -> usize {
        self.requests
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::{Ends, PeerBody};

    const P: PartitionId = PartitionId(9);

    fn waiting() -> Early {
        let mut early = Early::default();
        early.expect(P, Monotonic(10));
        early.expect(P, Monotonic(20));
        let message = PeerMessage {
            partition: P,
            ends: Ends::default(),
            message: PeerBody::Command,
            records: Default::default(),
        };
        early.hold_message(NodeId(2), message);
        let refused = (0..=WAITING_MAX)
            .filter_map(|_| early.hold(P, Origin::Node, Request::Admin(crate::request::Admin::Raise)));
        assert_eq!(refused.count(), 1);
        early
    }

    fn release(early: &mut Early, now: u64, readiness: Readiness) -> (usize, usize) {
        let released = early.release(Monotonic(now), |_| readiness);
        (released.messages.len(), released.requests.len())
    }

    #[test]
    fn messages_wait_for_the_replica_and_requests_for_its_leader() {
        let mut early = waiting();
        assert_eq!(release(&mut early, 1, Readiness::Unknown), (0, 0));
        assert_eq!(release(&mut early, 2, Readiness::Electing), (1, 0));
        assert_eq!(release(&mut early, 3, Readiness::Ready), (0, WAITING_MAX));
        assert!(early.is_empty());
    }

    #[test]
    fn a_wait_ends_at_its_first_deadline() {
        let mut early = waiting();
        assert_eq!(early.deadline(), Some(Monotonic(10)));
        assert_eq!(release(&mut early, 10, Readiness::Unknown), (0, WAITING_MAX));
        assert_eq!((early.is_empty(), early.requests, early.messages), (true, 0, 0));
    }
}
