//! Routes: the leader of each partition as far as known, and the requests that wait until it is known.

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

    /// Resolves an address reported by the node at `by`. A single node that listens on all interfaces reports a
    /// wildcard, which stands for its own host.
    pub(super) fn resolve_wildcard(&mut self, address: Address, by: AddressId) -> AddressId {
        self.id(if address.is_wildcard() { self[by].with_port(address.port()) } else { address })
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
    /// Selects the known address that is asked while no leader is known.
    rotor: usize,
    /// Requests that have no connection yet, in the order in which they were submitted.
    pub(super) waiting: BTreeMap<u64, SlabKey>,
    /// The end of the back-off of the waiting requests.
    pub(super) hold_until: Monotonic,
    attempts: u32,
    /// The time of the last request, or of the last news of the leader.
    pub(super) used_at: Monotonic,
    /// The append that was given to a connection last.
    pub(super) newest_append: Option<SlabKey>,
    /// Set when the node that has `newest_append` turns out not to lead. Requests wait for its answer until this time,
    /// so that they do not overtake the appends that it has yet to refuse.
    pub(super) gathers_until: Monotonic,
}

impl Route {
    /// Returns the earliest time at which requests may go to a connection.
    pub(super) fn opens_at(&self) -> Monotonic {
        self.hold_until.max(self.gathers_until)
    }

    /// Whether a request may go straight to a connection.
    pub(super) fn is_open(&self, now: Monotonic) -> bool {
        self.waiting.is_empty() && self.opens_at() <= now
    }

    /// Holds the route after a failure, longer after each failure in a row. Several failures of one attempt
    /// count once.
    pub(super) fn hold(
        &mut self,
        now: Monotonic,
        back_off: (Duration, Duration),
        at_least: Duration,
        random: u64,
    ) {
        if self.hold_until > now {
            return;
        }
        let whole = (back_off.0 * (1 << self.attempts.min(16))).min(back_off.1);
        self.attempts += 1;
        self.hold_until = now.after(jittered(whole, random).max(at_least));
    }

    /// Resets the back-off after a success.
    pub(super) fn note_success(&mut self) {
        self.attempts = 0;
    }

    /// The known addresses, beginning with the one to ask next.
    pub(super) fn candidates<'a>(&self, known: &'a [AddressId]) -> impl Iterator<Item = AddressId> + use<'a> {
        let (behind, from) = known.split_at(self.rotor % known.len().max(1));
        from.iter().chain(behind).copied()
    }

    /// Makes the address after `address` the next candidate, even if `address` could be retried earlier.
    pub(super) fn rotate_past(&mut self, address: AddressId, known: &[AddressId]) {
        if let Some(at) = known.iter().position(|a| *a == address) {
            self.rotor = at + 1;
        }
    }

    /// Records that `address` does not lead or does not answer. Repeated calls count once. The node that named it as
    /// the leader is not asked next, because it would name it again.
    pub(super) fn note_miss(&mut self, address: AddressId, known: &[AddressId]) {
        let named = self.leader == Some(address);
        if named {
            self.leader = None;
        }
        if named || self.leader.is_none() && self.candidates(known).next() == Some(address) {
            self.rotor = self.rotor.wrapping_add(1);
        }
        if named && self.candidates(known).next() == Some(address) {
            self.rotor = self.rotor.wrapping_add(1);
        }
    }

    /// Records a redirect from `address` to `leader`.
    pub(super) fn redirected(&mut self, address: AddressId, leader: AddressId) {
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
    /// The node was silent for longer than its share of a request's time. Other nodes are asked first.
    pub(super) doubted: bool,
    /// The number of abandoned connects to this address that have not completed yet.
    pub(super) abandoned: usize,
    /// The last answer or failure, for error messages.
    pub(super) said: String,
    /// The redirects since the client last asked this address for routes, and the earliest time to ask again.
    pub(super) redirects: u32,
    pub(super) routes_at: Monotonic,
    /// Whether its last connection ended for a certificate or a revocation, before the hello.
    pub(super) denies: bool,
    /// The node that a redirect has named for this address. Over TLS, no other node may answer there.
    pub(super) named: Option<tidelog_types::NodeId>,
}

/// The most abandoned, uncompleted connects to one address. They start one connection time-out apart, so that one of
/// them soon notices when the address is reachable again.
const ABANDONED_MAX: usize = 16;
/// The most abandoned connects to all addresses together. Each address has an equal share.
pub(super) const ABANDONED_ALL_MAX: usize = 128;

impl AddressState {
    /// Whether the last connection to it failed, or it is in doubt.
    pub(super) fn is_silent(&self) -> bool {
        self.failures > 0 || self.doubted
    }

    pub(super) fn failed(&mut self, now: Monotonic, back_off: (Duration, Duration), random: u64) {
        let whole = (back_off.0 * (1 << self.failures.min(16))).min(back_off.1);
        self.failures += 1;
        self.retry_at = now.after(jittered(whole, random));
    }

    pub(super) fn note_success(&mut self) {
        (self.retry_at, self.failures) = (Monotonic(0), 0);
    }

    /// Returns the earliest time of the next connect, given the number of known addresses.
    pub(super) fn dial_at(
        &self,
        now: Monotonic,
        back_off: (Duration, Duration),
        addresses: usize,
    ) -> Monotonic {
        if self.abandoned == 0 {
            return self.retry_at;
        }
        let most = (ABANDONED_ALL_MAX / addresses.max(1)).clamp(1, ABANDONED_MAX);
        if self.abandoned >= most { self.retry_at.max(now.after(back_off.1)) } else { self.retry_at }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holding_is_bounded_and_counts_an_attempt_once() {
        let back_off = (Duration::from_millis(5), Duration::from_millis(200));
        let (mut route, mut now) = (Route::default(), Monotonic(0));
        let mut last = Duration::ZERO;
        for _ in 0..40 {
            assert!(route.is_open(now));
            route.hold(now, back_off, Duration::ZERO, u64::MAX / 3);
            let until = route.hold_until;
            route.hold(now, back_off, Duration::from_secs(9), 0);
            assert_eq!(route.hold_until, until);
            let wait = until.since(now);
            assert!(wait >= last / 4 && wait <= back_off.1 && wait >= back_off.0 / 2);
            (now, last) = (until, wait);
        }
        route.note_success();
        route.hold(now, back_off, Duration::ZERO, 0);
        assert!(route.hold_until.since(now) <= back_off.0);
    }

    #[test]
    fn late_redirects_do_not_undo_what_is_known() {
        let at = AddressId;
        let mut route = Route::default();
        route.redirected(at(1), at(2));
        assert_eq!(route.leader, Some(at(2)));
        route.redirected(at(3), at(1));
        let known = [at(1), at(2), at(3)];
        route.note_miss(at(1), &known);
        assert_eq!(route.leader, Some(at(2)), "only the one that was asked as leader counts");
        route.note_miss(at(2), &known);
        let next = route.candidates(&known).next();
        assert_eq!((route.leader, next), (None, Some(at(3))), "neither who named it nor itself");
        for _ in 0..5 {
            route.note_miss(at(3), &known);
        }
        assert_eq!(route.candidates(&known).collect::<Vec<_>>(), [at(1), at(2), at(3)], "counts once");
        assert_eq!(route.candidates(&[]).count(), 0);
    }
}
