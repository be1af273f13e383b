//! The lifetimes of the leases that programs have asked for (invariant 32).
//!
//! A lease lasts for its time from the moment at which its holder sent a request that the core confirmed. A lease that
//! has ended never comes back. Other checkers report here when an answer shows that a lease has ended, or still lives.
//! All times are true times in nanoseconds.

use super::{Verdict, ensure};
use std::collections::BTreeMap;

/// Tracks when each lease may end and when it was seen to end.
#[derive(Debug, Default)]
pub(crate) struct LeaseExpiryChecker {
    /// Whether clocks drift beyond the bound. A lease may then end early.
    wild_clocks: bool,
    leases: BTreeMap<u64, Tenure>,
}

#[derive(Debug, Default)]
struct Tenure {
    /// The time at which the holder first learned of the lease.
    granted: Option<u64>,
    /// The earliest time at which the lease may end.
    until: u64,
    /// Whether the holder has asked to revoke the lease.
    revoked: bool,
    /// The time at which the lease's end was first seen, and the evidence.
    ended: Option<(u64, &'static str)>,
}

impl LeaseExpiryChecker {
    pub(crate) fn new(wild_clocks: bool) -> LeaseExpiryChecker {
        LeaseExpiryChecker { wild_clocks, leases: BTreeMap::new() }
    }

    /// Records that the core granted or renewed a lease for `time`, on a request sent at `asked`.
    pub(crate) fn confirmed(&mut self, lease: u64, asked: u64, time: u64, now: u64) -> Verdict {
        self.lives(lease, asked, "it was kept")?;
        let tenure = self.leases.entry(lease).or_default();
        tenure.granted.get_or_insert(now);
        // The guarantee holds for clocks that differ by less than 1 %.
        tenure.until = tenure.until.max(asked + time - time / 100);
        self.check_full_duration(lease)
    }

    /// Records that the holder is about to revoke its lease.
    pub(crate) fn revokes(&mut self, lease: u64) {
        self.leases.entry(lease).or_default().revoked = true;
    }

    /// Checks an answer that shows that a lease has ended.
    pub(crate) fn ended(&mut self, lease: u64, now: u64, sign: &'static str) -> Verdict {
        self.leases.entry(lease).or_default().ended.get_or_insert((now, sign));
        self.check_full_duration(lease)
    }

    /// Checks a linearizable answer that shows a lease as alive. The request was sent at `asked`.
    pub(crate) fn lives(&self, lease: u64, asked: u64, sign: &str) -> Verdict {
        let Some((ended, why)) = self.leases.get(&lease).and_then(|tenure| tenure.ended) else {
            return Ok(());
        };
        ensure(32, asked <= ended, || {
            format!("lease {lease} had ended at {ended} ns ({why}), but {sign} by a request of {asked} ns")
        })
    }

    /// Checks a linearizable list of all leases. The request was sent at `asked`.
    pub(crate) fn listed(&mut self, listed: &[u64], asked: u64, now: u64) -> Verdict {
        listed.iter().try_for_each(|lease| self.lives(*lease, asked, "it was listed"))?;
        let mut missing: Vec<u64> = self.open(|tenure| tenure.granted.is_some_and(|at| at < asked));
        missing.retain(|lease| !listed.contains(lease));
        missing.into_iter().try_for_each(|lease| self.ended(lease, now, "it is not listed"))
    }

    /// Returns the leases that were due to expire before `time` and were not seen to end.
    pub(crate) fn overdue(&self, time: u64) -> Vec<u64> {
        self.open(|tenure| tenure.granted.is_some() && tenure.until < time)
    }

    fn open(&self, wanted: impl Fn(&Tenure) -> bool) -> Vec<u64> {
        let open = self.leases.iter().filter(|(_, tenure)| tenure.ended.is_none() && wanted(tenure));
        open.map(|(lease, _)| *lease).collect()
    }

    fn check_full_duration(&self, lease: u64) -> Verdict {
        let Some(&Tenure { until, revoked, ended: Some((ended, why)), .. }) = self.leases.get(&lease) else {
            return Ok(());
        };
        ensure(32, until <= ended || revoked || self.wild_clocks, || {
            format!("lease {lease} was kept until {until} ns, but had ended at {ended} ns: {why}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn granted(wild_clocks: bool) -> LeaseExpiryChecker {
        let mut tenures = LeaseExpiryChecker::new(wild_clocks);
        tenures.confirmed(7, 100, 1000, 110).unwrap();
        tenures
    }

    #[test]
    fn a_lease_that_ends_early_is_found() {
        assert!(granted(false).ended(7, 1089, "").is_err());
        assert!(granted(false).listed(&[], 200, 210).is_err());
        granted(false).listed(&[], 105, 210).unwrap(); // the list may be from before the grant
        granted(true).ended(7, 500, "").unwrap();
        let mut revoked = granted(false);
        revoked.revokes(7);
        revoked.ended(7, 500, "").unwrap();
        let mut late = granted(false);
        late.ended(7, 1090, "").unwrap();
        assert!(late.confirmed(7, 900, 1000, 1100).is_err(), "the answer comes after the end was seen");
    }

    #[test]
    fn a_lease_that_comes_back_is_found_with_any_clocks() {
        let mut tenures = granted(true);
        assert_eq!((tenures.overdue(1000), tenures.overdue(2000)), (vec![], vec![7]));
        tenures.ended(7, 2000, "").unwrap();
        assert!(tenures.overdue(2000).is_empty());
        assert!(tenures.confirmed(7, 2001, 1000, 2010).is_err());
        assert!(tenures.listed(&[7], 2001, 2010).is_err());
    }
}
