//! Routing state. A route holds the last known leader of a partition and the requests that wait for a connection to it.
//! Each known address has its own failure and backoff state.

use crate::ConnectStatus;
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
    /// The index of the known address to try next, round-robin, while no leader is known.
    next_candidate: usize,
    /// Requests that have no connection yet, keyed by their position in submission order.
    pub(super) waiting: BTreeMap<u64, SlabKey>,
    /// The end of the backoff of the waiting requests.
    pub(super) backoff_until: Monotonic,
    /// The number of consecutive failures, which determines the next backoff.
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

    /// Starts a backoff after a failure. The delay doubles with each consecutive failure, from `initial_delay` up to
    /// `delay_max`, but is at least `delay_min`. Further failures during the backoff belong to the same attempt, and
    /// are ignored.
    pub(super) fn start_backoff(
        &mut self,
        now: Monotonic,
        (initial_delay, delay_max): (Duration, Duration),
        delay_min: Duration,
        random: u64,
    ) {
        if self.backoff_until > now {
            return;
        }
        let delay = (initial_delay * (1 << self.failed_attempts.min(16))).min(delay_max);
        self.failed_attempts += 1;
        self.backoff_until = now.after(jittered(delay, random).max(delay_min));
    }

    /// Resets the backoff after a success.
    pub(super) fn record_success(&mut self) {
        self.failed_attempts = 0;
    }

    /// Returns the known addresses, beginning with the one to try next.
    pub(super) fn candidates<'a>(
        &self,
        known_addresses: &'a [AddressId],
    ) -> impl Iterator<Item = AddressId> + use<'a> {
        let (earlier, later) = known_addresses.split_at(self.next_candidate % known_addresses.len().max(1));
        later.iter().chain(earlier).copied()
    }

    /// Makes the address after `address` the next candidate, even if `address` could be retried earlier.
    pub(super) fn rotate_past(&mut self, address: AddressId, known_addresses: &[AddressId]) {
        if let Some(index) = known_addresses.iter().position(|a| *a == address) {
            self.next_candidate = index + 1;
        }
    }

    /// Records that the node at `address` is not the leader or does not respond. Repeated calls count once. If
    /// `address` was the known leader, the current candidate is skipped too, because that node reported the leader and
    /// would report the same one again.
    pub(super) fn record_miss(&mut self, address: AddressId, known_addresses: &[AddressId]) {
        let was_leader = self.leader == Some(address);
        if was_leader {
            self.leader = None;
        }
        if was_leader || self.leader.is_none() && self.candidates(known_addresses).next() == Some(address) {
            self.next_candidate = self.next_candidate.wrapping_add(1);
        }
        if was_leader && self.candidates(known_addresses).next() == Some(address) {
            self.next_candidate = self.next_candidate.wrapping_add(1);
        }
    }

    /// Records a redirect from `address` to `leader`. It is ignored if another node is already known as the leader,
    /// because the redirect may be stale.
    pub(super) fn record_redirect(&mut self, address: AddressId, leader: AddressId) {
        if self.leader.is_none_or(|known_leader| known_leader == address) {
            self.leader = Some(leader);
        }
    }
}

/// A known address, and its recent failures.
#[derive(Debug, Default)]
pub(super) struct AddressState {
    /// The client does not connect to it before this time.
    pub(super) retry_at: Monotonic,
    /// The number of consecutive connection failures.
    failures: u32,
    /// Whether the node is suspected of having failed, because it was silent for longer than its share of a request's
    /// timeout. Other nodes are then tried first.
    pub(super) is_suspected: bool,
    /// The number of connects to this address that the client has given up on, but that the kernel has not completed
    /// yet.
    pub(super) abandoned_connects: usize,
    /// A description of the last response or failure, for error messages.
    pub(super) last_outcome: String,
    /// The number of redirects since the client last requested routes from this address.
    pub(super) redirects: u32,
    /// The earliest time at which routes may be requested again.
    pub(super) next_routes_request_at: Monotonic,
    /// Why the last connection ended before the node's hello. It is `Pending` if the hello arrived.
    pub(super) connect_status: ConnectStatus,
    /// The node that a redirect has named for this address. With TLS, no other node is accepted there.
    pub(super) expected_node: Option<tidelog_types::NodeId>,
}

/// The maximum number of abandoned connects to one address that are still pending. They start one connection timeout
/// apart, so that one of them soon notices when the address is reachable again.
const ABANDONED_PER_ADDRESS_MAX: usize = 16;
/// The maximum number of abandoned connects to all addresses together. Each address gets an equal share.
pub(super) const ABANDONED_TOTAL_MAX: usize = 128;

impl AddressState {
    /// Whether the last connection failed because of a certificate error or a revoked client account.
    pub(super) fn denies_client(&self) -> bool {
        self.connect_status == ConnectStatus::Denied
    }

    /// Whether the last connection to this address failed, or its node is suspected.
    pub(super) fn is_unreachable(&self) -> bool {
        self.has_failed() || self.is_suspected
    }

    /// Whether the last connection to this address failed.
    pub(super) fn has_failed(&self) -> bool {
        self.failures > 0
    }

    pub(super) fn record_failure(
        &mut self,
        now: Monotonic,
        (initial_delay, delay_max): (Duration, Duration),
        random: u64,
    ) {
        let delay = (initial_delay * (1 << self.failures.min(16))).min(delay_max);
        self.failures += 1;
        self.retry_at = now.after(jittered(delay, random));
    }

    pub(super) fn record_success(&mut self) {
        (self.retry_at, self.failures) = (Monotonic(0), 0);
    }

    /// Returns the earliest time of the next connect, given the number of known addresses. The connect is postponed
    /// while this address has too many abandoned connects.
    pub(super) fn next_connect_at(
        &self,
        now: Monotonic,
        (_, delay_max): (Duration, Duration),
        address_count: usize,
    ) -> Monotonic {
        if self.abandoned_connects == 0 {
            return self.retry_at;
        }
        let limit = (ABANDONED_TOTAL_MAX / address_count.max(1)).clamp(1, ABANDONED_PER_ADDRESS_MAX);
        if self.abandoned_connects >= limit { self.retry_at.max(now.after(delay_max)) } else { self.retry_at }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_is_bounded_and_counts_each_attempt_once() {
        let initial_delay = Duration::from_millis(5);
        let delay_max = Duration::from_millis(200);
        let back_off = (initial_delay, delay_max);
        let mut route = Route::default();
        let mut now = Monotonic(0);
        let mut previous_wait = Duration::ZERO;
        for _ in 0..40 {
            assert!(route.is_ready(now));
            route.start_backoff(now, back_off, Duration::ZERO, u64::MAX / 3);
            let until = route.backoff_until;
            // A second failure during the backoff must not extend it.
            route.start_backoff(now, back_off, Duration::from_secs(9), 0);
            assert_eq!(route.backoff_until, until);
            let wait = until.since(now);
            assert!(wait >= previous_wait / 4 && wait <= delay_max && wait >= initial_delay / 2);
            (now, previous_wait) = (until, wait);
        }
        route.record_success();
        route.start_backoff(now, back_off, Duration::ZERO, 0);
        assert!(route.backoff_until.since(now) <= initial_delay);
    }

    #[test]
    fn stale_redirects_do_not_override_known_leader() {
        let address = AddressId;
        let mut route = Route::default();
        route.record_redirect(address(1), address(2));
        assert_eq!(route.leader, Some(address(2)));
        route.record_redirect(address(3), address(1));
        let known = [address(1), address(2), address(3)];
        route.record_miss(address(1), &known);
        assert_eq!(route.leader, Some(address(2)), "only a miss at the known leader clears it");
        route.record_miss(address(2), &known);
        let next = route.candidates(&known).next();
        assert_eq!(
            (route.leader, next),
            (None, Some(address(3))),
            "skips both the failed leader and the node that reported it"
        );
        for _ in 0..5 {
            route.record_miss(address(3), &known);
        }
        assert_eq!(
            route.candidates(&known).collect::<Vec<_>>(),
            [address(1), address(2), address(3)],
            "repeated misses count once"
        );
        assert_eq!(route.candidates(&[]).count(), 0);
    }
}
