//! Routing state. A route holds the last known leader of a partition and the requests that wait for a connection to it.
//! Each known address has its own failure and backoff state.

use core::time::Duration;
use std::collections::BTreeMap;
use tidelog_connection::{SlabKey, jittered};
use tidelog_types::{Address, Monotonic, NodeId, PartitionId};

/// The index of an address in [`Addresses`]. Requests and routes carry this number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct AddressId(usize);

/// The table of all addresses that the client has seen.
#[derive(Debug, Default)]
pub(super) struct Addresses {
    by_id: Vec<Address>,
    ids: BTreeMap<Address, AddressId>,
}

impl Addresses {
    pub(super) fn id(&mut self, address: Address) -> AddressId {
        *self.ids.entry(address).or_insert_with_key(|address| {
            self.by_id.push(address.clone());
            AddressId(self.by_id.len() - 1)
        })
    }

    /// Resolves an address that the node at `reporter` has reported. A single node that listens on all interfaces
    /// reports a wildcard address, which stands for its own host.
    pub(super) fn resolve_wildcard(&mut self, address: Address, reporter: AddressId) -> AddressId {
        self.id(if address.is_wildcard() { self[reporter].with_port(address.port()) } else { address })
    }
}

impl core::ops::Index<AddressId> for Addresses {
    type Output = Address;

    fn index(&self, id: AddressId) -> &Address {
        &self.by_id[id.0]
    }
}

/// The destination of requests. Requests with the same destination wait together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum RouteKey {
    Leader(PartitionId),
    Node(NodeId),
    Address(AddressId),
}

/// The routing state of one destination.
#[derive(Debug, Default)]
pub(super) struct Route {
    /// The partition's leader, as far as known.
    pub(super) leader: Option<AddressId>,
    /// Selects the known address to try, round-robin, while no leader is known.
    next_candidate: usize,
    /// Requests that have no connection yet, in the order in which they were submitted.
    pub(super) waiting: BTreeMap<u64, SlabKey>,
    /// The end of the backoff of the waiting requests.
    pub(super) backoff_until: Monotonic,
    failed_attempts: u32,
    /// The time of the last request, or of the last update about the leader.
    pub(super) used_at: Monotonic,
    /// The append that was most recently queued on a connection.
    pub(super) newest_append: Option<SlabKey>,
    /// The end of the ordering barrier, which is set when the node that has `newest_append` turns out not to be the
    /// leader. Requests wait until this time for the response to that append, so that they do not overtake earlier
    /// appends that the node has yet to reject.
    pub(super) barrier_until: Monotonic,
}

impl Route {
    /// Returns the earliest time at which requests may go to a connection.
    pub(super) fn ready_at(&self) -> Monotonic {
        self.backoff_until.max(self.barrier_until)
    }

    /// Whether a request may go straight to a connection.
    pub(super) fn is_ready(&self, now: Monotonic) -> bool {
        self.waiting.is_empty() && self.ready_at() <= now
    }

    /// Starts a backoff after a failure, which grows exponentially with consecutive failures. Several failures of the
    /// same attempt count once.
    pub(super) fn start_backoff(
        &mut self,
        now: Monotonic,
        back_off: (Duration, Duration),
        delay_min: Duration,
        random: u64,
    ) {
        if self.backoff_until > now {
            return;
        }
        let delay = (back_off.0 * (1 << self.failed_attempts.min(16))).min(back_off.1);
        self.failed_attempts += 1;
        self.backoff_until = now.after(jittered(delay, random).max(delay_min));
    }

    /// Resets the backoff after a success.
    pub(super) fn record_success(&mut self) {
        self.failed_attempts = 0;
    }

    /// Returns the known addresses, beginning with the one to try next.
    pub(super) fn candidates<'a>(&self, known: &'a [AddressId]) -> impl Iterator<Item = AddressId> + use<'a> {
        let (earlier, later) = known.split_at(self.next_candidate % known.len().max(1));
        later.iter().chain(earlier).copied()
    }

    /// Makes the address after `address` the next candidate, even if `address` could be retried earlier.
    pub(super) fn rotate_past(&mut self, address: AddressId, known: &[AddressId]) {
        if let Some(index) = known.iter().position(|a| *a == address) {
            self.next_candidate = index + 1;
        }
    }

    /// Records that the node at `address` is not the leader or does not respond. Repeated calls count once. The node
    /// that reported it as the leader is not tried next, because it would report the same leader again.
    pub(super) fn record_miss(&mut self, address: AddressId, known: &[AddressId]) {
        let was_leader = self.leader == Some(address);
        if was_leader {
            self.leader = None;
        }
        if was_leader || self.leader.is_none() && self.candidates(known).next() == Some(address) {
            self.next_candidate = self.next_candidate.wrapping_add(1);
        }
        if was_leader && self.candidates(known).next() == Some(address) {
            self.next_candidate = self.next_candidate.wrapping_add(1);
        }
    }

    /// Records a redirect from `address` to `leader`.
    pub(super) fn record_redirect(&mut self, address: AddressId, leader: AddressId) {
        if self.leader.is_none_or(|known| known == address) {
            self.leader = Some(leader);
        }
    }
}

/// A known address, and its recent failures.
#[derive(Debug, Default)]
pub(super) struct AddressState {
    /// The client does not connect to it before this time.
    pub(super) retry_at: Monotonic,
    failures: u32,
    /// Whether the node was silent for longer than its share of a request's timeout. Other nodes are then tried first.
    pub(super) is_suspected: bool,
    /// The number of abandoned connects to this address that have not completed yet.
    pub(super) abandoned_connects: usize,
    /// A description of the last response or failure, for error messages.
    pub(super) last_outcome: String,
    /// The number of redirects since the client last requested routes from this address.
    pub(super) redirects: u32,
    /// The earliest time at which routes may be requested again.
    pub(super) next_routes_request_at: Monotonic,
    /// Whether the last connection ended before the hello because of a certificate error or a revoked account.
    pub(super) denies_client: bool,
    /// The node that a redirect has named for this address. With TLS, no other node is accepted there.
    pub(super) expected_node: Option<tidelog_types::NodeId>,
}

/// The maximum number of abandoned connects to one address that are still pending. They start one connection timeout
/// apart, so that one of them soon notices when the address is reachable again.
const ABANDONED_PER_ADDRESS_MAX: usize = 16;
/// The maximum number of abandoned connects to all addresses together. Each address gets an equal share.
pub(super) const ABANDONED_TOTAL_MAX: usize = 128;

impl AddressState {
    /// Whether the last connection to this address failed, or its node is suspected.
    pub(super) fn is_unreachable(&self) -> bool {
        self.failures > 0 || self.is_suspected
    }

    pub(super) fn record_failure(&mut self, now: Monotonic, back_off: (Duration, Duration), random: u64) {
        let delay = (back_off.0 * (1 << self.failures.min(16))).min(back_off.1);
        self.failures += 1;
        self.retry_at = now.after(jittered(delay, random));
    }

    pub(super) fn record_success(&mut self) {
        (self.retry_at, self.failures) = (Monotonic(0), 0);
    }

    /// Returns the earliest time of the next connect, given the number of known addresses.
    pub(super) fn next_connect_at(
        &self,
        now: Monotonic,
        back_off: (Duration, Duration),
        address_count: usize,
    ) -> Monotonic {
        if self.abandoned_connects == 0 {
            return self.retry_at;
        }
        let limit = (ABANDONED_TOTAL_MAX / address_count.max(1)).clamp(1, ABANDONED_PER_ADDRESS_MAX);
        if self.abandoned_connects >= limit {
            self.retry_at.max(now.after(back_off.1))
        } else {
            self.retry_at
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_is_bounded_and_counts_each_attempt_once() {
        let back_off = (Duration::from_millis(5), Duration::from_millis(200));
        let (mut route, mut now) = (Route::default(), Monotonic(0));
        let mut last = Duration::ZERO;
        for _ in 0..40 {
            assert!(route.is_ready(now));
            route.start_backoff(now, back_off, Duration::ZERO, u64::MAX / 3);
            let until = route.backoff_until;
            route.start_backoff(now, back_off, Duration::from_secs(9), 0);
            assert_eq!(route.backoff_until, until);
            let wait = until.since(now);
            assert!(wait >= last / 4 && wait <= back_off.1 && wait >= back_off.0 / 2);
            (now, last) = (until, wait);
        }
        route.record_success();
        route.start_backoff(now, back_off, Duration::ZERO, 0);
        assert!(route.backoff_until.since(now) <= back_off.0);
    }

    #[test]
    fn stale_redirects_do_not_override_known_leader() {
        let at = AddressId;
        let mut route = Route::default();
        route.record_redirect(at(1), at(2));
        assert_eq!(route.leader, Some(at(2)));
        route.record_redirect(at(3), at(1));
        let known = [at(1), at(2), at(3)];
        route.record_miss(at(1), &known);
        assert_eq!(route.leader, Some(at(2)), "only a miss at the known leader clears it");
        route.record_miss(at(2), &known);
        let next = route.candidates(&known).next();
        assert_eq!(
            (route.leader, next),
            (None, Some(at(3))),
            "skips both the failed leader and the node that reported it"
        );
        for _ in 0..5 {
            route.record_miss(at(3), &known);
        }
        assert_eq!(
            route.candidates(&known).collect::<Vec<_>>(),
            [at(1), at(2), at(3)],
            "repeated misses count once"
        );
        assert_eq!(route.candidates(&[]).count(), 0);
    }
}
