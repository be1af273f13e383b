//! Checks the lifetimes of the leases that simulated applications acquire from the consistent core (invariant 32).
//!
//! A lease lasts for its time to live, counted from the moment at which its holder sent a request that the core
//! confirmed. A lease that has ended never comes back. Other checkers report here when a response shows that a lease
//! has ended or is still alive. All times are true (simulator) times in nanoseconds.

use super::{CheckResult, ensure};
use std::collections::BTreeMap;

/// Tracks when each lease may end and when it was seen to end.
#[derive(Debug, Default)]
pub(crate) struct LeaseExpiryChecker {
    /// Whether clocks drift beyond the supported bound. A lease may then end early.
    excess_drift: bool,
    /// The lifetime of each lease, by lease ID.
    leases: BTreeMap<u64, LeaseLifetime>,
}

#[derive(Debug, Default)]
struct LeaseLifetime {
    /// The time at which the holder first learned of the lease.
    granted_at: Option<u64>,
    /// The earliest time at which the lease may end.
    valid_until: u64,
    /// Whether the holder has requested to revoke the lease.
    revoked: bool,
    /// The time at which the lease's end was first seen, and the evidence.
    ended_at: Option<(u64, &'static str)>,
}

impl LeaseExpiryChecker {
    pub(crate) fn new(excess_drift: bool) -> LeaseExpiryChecker {
        LeaseExpiryChecker { excess_drift, leases: BTreeMap::new() }
    }

    /// Records that the core granted or renewed a lease for `ttl`, in response to a request sent at `sent_at`.
    pub(crate) fn record_renewal(&mut self, lease: u64, sent_at: u64, ttl: u64, now: u64) -> CheckResult {
        self.check_alive(lease, sent_at, "it was renewed")?;
        let lifetime = self.leases.entry(lease).or_default();
        lifetime.granted_at.get_or_insert(now);
        // The guarantee holds for clocks that differ by less than 1 %.
        lifetime.valid_until = lifetime.valid_until.max(sent_at + ttl - ttl / 100);
        self.check_full_duration(lease)
    }

    /// Records that the holder is about to revoke its lease.
    pub(crate) fn record_revoke(&mut self, lease: u64) {
        self.leases.entry(lease).or_default().revoked = true;
    }

    /// Checks a response that shows that a lease has ended.
    pub(crate) fn check_ended(&mut self, lease: u64, now: u64, evidence: &'static str) -> CheckResult {
        self.leases.entry(lease).or_default().ended_at.get_or_insert((now, evidence));
        self.check_full_duration(lease)
    }

    /// Checks a linearizable response that shows a lease as alive. The request was sent at `sent_at`.
    pub(crate) fn check_alive(&self, lease: u64, sent_at: u64, evidence: &str) -> CheckResult {
        let Some((ended_at, reason)) = self.leases.get(&lease).and_then(|lifetime| lifetime.ended_at) else {
            return Ok(());
        };
        ensure(32, sent_at <= ended_at, || {
            format!(
                "lease {lease} had ended at {ended_at} ns ({reason}), but {evidence} by a request sent at {sent_at} ns"
            )
        })
    }

    /// Checks a linearizable list of all leases. The request was sent at `sent_at`.
    pub(crate) fn check_listing(&mut self, listed_leases: &[u64], sent_at: u64, now: u64) -> CheckResult {
        listed_leases.iter().try_for_each(|lease| self.check_alive(*lease, sent_at, "it was listed"))?;
        let mut missing: Vec<u64> =
            self.unended_leases(|lifetime| lifetime.granted_at.is_some_and(|time| time < sent_at));
        missing.retain(|lease| !listed_leases.contains(lease));
        missing.into_iter().try_for_each(|lease| self.check_ended(lease, now, "it is not listed"))
    }

    /// Returns the leases that were due to expire before `time` and were not seen to end.
    pub(crate) fn overdue(&self, time: u64) -> Vec<u64> {
        self.unended_leases(|lifetime| lifetime.granted_at.is_some() && lifetime.valid_until < time)
    }

    /// Returns the leases that match `filter` and were not seen to end.
    fn unended_leases(&self, filter: impl Fn(&LeaseLifetime) -> bool) -> Vec<u64> {
        let matching =
            self.leases.iter().filter(|(_, lifetime)| lifetime.ended_at.is_none() && filter(lifetime));
        matching.map(|(lease, _)| *lease).collect()
    }

    /// Checks that a lease did not end early, unless it was revoked or clocks drift beyond the bound.
    fn check_full_duration(&self, lease: u64) -> CheckResult {
        let Some(&LeaseLifetime { valid_until, revoked, ended_at: Some((ended_at, reason)), .. }) =
            self.leases.get(&lease)
        else {
            return Ok(());
        };
        ensure(32, valid_until <= ended_at || revoked || self.excess_drift, || {
            format!(
                "lease {lease} was valid until {valid_until} ns, but had ended at {ended_at} ns: {reason}"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a checker that knows lease 7. The lease was requested at time 100 with a time to live of 1000, and
    /// granted at 110. After the 1 % allowance for clock drift, it is valid until 1090.
    fn with_lease(excess_drift: bool) -> LeaseExpiryChecker {
        let mut lease_checker = LeaseExpiryChecker::new(excess_drift);
        lease_checker.record_renewal(7, 100, 1000, 110).unwrap();
        lease_checker
    }

    #[test]
    fn detects_lease_that_ends_early() {
        assert!(with_lease(false).check_ended(7, 1089, "").is_err());
        assert!(with_lease(false).check_listing(&[], 200, 210).is_err());
        with_lease(false).check_listing(&[], 105, 210).unwrap(); // The list may predate the grant.
        with_lease(true).check_ended(7, 500, "").unwrap();
        let mut revoked = with_lease(false);
        revoked.record_revoke(7);
        revoked.check_ended(7, 500, "").unwrap();
        let mut late = with_lease(false);
        late.check_ended(7, 1090, "").unwrap();
        assert!(
            late.record_renewal(7, 900, 1000, 1100).is_err(),
            "the response arrives after the end was seen"
        );
    }

    #[test]
    fn detects_revived_lease_despite_clock_drift() {
        let mut lease_checker = with_lease(true);
        assert_eq!((lease_checker.overdue(1000), lease_checker.overdue(2000)), (vec![], vec![7]));
        lease_checker.check_ended(7, 2000, "").unwrap();
        assert!(lease_checker.overdue(2000).is_empty());
        assert!(lease_checker.record_renewal(7, 2001, 1000, 2010).is_err());
        assert!(lease_checker.check_listing(&[7], 2001, 2010).is_err());
    }
}
