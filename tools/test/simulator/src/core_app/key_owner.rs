//! The keys that a simulated application writes to the consistent core and attaches to its lease. All applications use
//! the same few keys, so keys also move from one lease to another.

use super::{AppRequest, AppResponse, is_from_before_recovery};
use crate::checkers::{CheckResult, Checkers, LEASED_KEY_PREFIX, Violation, violated};
use crate::profile::CoreAppProfile;
use tidelog_metadata::{Change, Command, Outcome, Query, QueryResponse, VALUE_BYTES_MAX};
use tidelog_sim::Random;

const KEY_COUNT: u64 = 12;
/// Applications explicitly delete only this many keys, starting from the first. The deletion of any other key therefore
/// means that a lease has ended.
const DELETABLE_KEYS: u64 = 3;
/// The total bytes of large values that all applications write. `LARGE_BYTES` fills several watch responses, and
/// `FLOOD_BYTES` exceeds what the change history retains.
const LARGE_BYTES: u64 = 128 << 10;
const FLOOD_BYTES: u64 = 4_608 << 10;

/// Puts, deletes and lists keys, and lists the leases.
pub(super) struct KeyOwner {
    /// Whether the applications write more than the change history retains.
    flood: bool,
    /// The bytes of large values that remain to be written.
    large_bytes_remaining: u64,
    /// The current lease and the previous one, or 0 for none.
    leases: [u64; 2],
}

impl KeyOwner {
    pub(super) const fn new(apps: CoreAppProfile) -> KeyOwner {
        let large_bytes_remaining = if apps.flood { FLOOD_BYTES } else { LARGE_BYTES } / apps.count;
        KeyOwner { flood: apps.flood, large_bytes_remaining, leases: [0; 2] }
    }

    /// Whether the next request should follow at once, so that a flood fits into a short run.
    pub(super) const fn is_flooding(&self) -> bool {
        self.flood && self.large_bytes_remaining > 0 && self.leases[0] != 0
    }

    pub(super) fn next_request(
        &mut self,
        lease: Option<u64>,
        random: &mut Random,
        checkers: &mut Checkers,
    ) -> Option<AppRequest> {
        if let Some(lease) = lease.filter(|lease| *lease != self.leases[0]) {
            self.leases = [lease, self.leases[0]];
        }
        let key = |key_count, random: &mut Random| {
            format!("{LEASED_KEY_PREFIX}{}", random.below(key_count)).into_bytes()
        };
        let mut put = |key, lease: u64, bytes: u64, random: &mut Random| {
            // The value begins with the lease's ID, from which the checker learns the lease of each key.
            let mut value = [lease.to_le_bytes(), random.bits().to_le_bytes()].concat();
            value.resize(bytes as usize, 0xAB);
            checkers.watches.record_put(value.len());
            Some(AppRequest::Command(Command::Put { key, value, expected: None, lease }))
        };
        // Large values are written only with a lease, which shows that the core is available.
        if lease.is_some()
            && self.large_bytes_remaining > 0
            && random.below(8) < if self.flood { 7 } else { 1 }
        {
            let max_bytes = VALUE_BYTES_MAX as u64;
            let bytes = if self.flood { max_bytes } else { random.between((max_bytes / 4, max_bytes)) };
            self.large_bytes_remaining = self.large_bytes_remaining.saturating_sub(bytes);
            return put(b"large".to_vec(), 0, bytes, random);
        }
        match random.below(16) {
            0..=4 => put(key(KEY_COUNT, random), self.leases[0], 16, random),
            5 => put(key(KEY_COUNT, random), if random.coin() { self.leases[1] } else { 0 }, 16, random),
            6 => {
                let key = key(DELETABLE_KEYS, random);
                checkers.leased_keys.record_deletion_request(&key);
                Some(AppRequest::Command(Command::Delete { key, expected: None }))
            }
            7 | 8 => Some(AppRequest::Query(Query::List { prefix: LEASED_KEY_PREFIX.into(), after: None })),
            9 => Some(AppRequest::Query(Query::Leases(0))),
            _ => None,
        }
    }

    pub(super) fn on_response(
        request: AppRequest,
        sent_at: u64,
        response: AppResponse,
        checkers: &mut Checkers,
    ) -> CheckResult {
        let now = checkers.history.now;
        let as_key_violation = |violation: Violation| Violation { invariant: 34, ..violation };
        match (request, response) {
            (_, AppResponse::NoResult)
            | (AppRequest::Command(Command::Delete { .. }), AppResponse::Outcome(Outcome::Done { .. }, _)) => {
                Ok(())
            }
            (
                AppRequest::Command(Command::Put { key, value, lease, .. }),
                AppResponse::Outcome(Outcome::Done { version }, _),
            ) => {
                checkers
                    .lease_expiry
                    .check_alive(lease, sent_at, "a key was attached to it")
                    .map_err(as_key_violation)?;
                checkers.watches.check_put(Change { version, key, value: Some(value) })
            }
            (
                AppRequest::Command(Command::Put { lease: lease @ 1.., .. }),
                AppResponse::Outcome(Outcome::Rejected(_), generation),
            ) => {
                if is_from_before_recovery(lease, generation) {
                    return Ok(());
                }
                checkers
                    .lease_expiry
                    .check_ended(lease, now, "attaching a key was rejected")
                    .map_err(as_key_violation)
            }
            (_, AppResponse::Query(QueryResponse::Keys { version, keys, more: false })) => {
                checkers.leased_keys.check_listing(version, &keys, &checkers.lease_expiry, sent_at)
            }
            (_, AppResponse::Query(QueryResponse::Leases { leases, more: false })) => {
                let leases: Vec<u64> = leases.iter().map(|view| view.lease).collect();
                checkers.lease_expiry.check_listing(&leases, sent_at, now)
            }
            (_, response) => {
                violated(34, format!("a request about keys got the unexpected response {response:?}"))
            }
        }
    }
}
