//! The audit lines of a shard: who did or tried what, and from where. They are events of `tracing` with the target `audit`.
//!
//! Every act of an admin has a line. The lines of each other party are bounded, and no act of theirs goes without one: repeated
//! acts are counted, and too many different ones have to wait.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use tidelog_types::{Monotonic, Principal};

const PERIOD: Duration = Duration::from_secs(1);
/// The most refusals, and the most repeated acts, of one party that are logged in a period. All that have no certificate are
/// one party, so that strangers cannot hide the refusals of others.
const LINES_MAX: u32 = 20;
/// The most different acts of one client in a period.
const ACTS_MAX: usize = 512;

/// The name of the events that others than admins can cause. A subscriber that has to drop lines should drop these first.
pub const CLIENT_LINE: &str = "client";

/// The deeds of one party in the current period.
#[derive(Debug, Default)]
struct PartyCounts {
    refusals: u32,
    acts: BTreeSet<String>,
    repetitions: u32,
}

/// The audit of one port.
#[derive(Debug, Default)]
pub struct Audit {
    period_ends: Monotonic,
    in_period: BTreeMap<String, PartyCounts>,
    pub(crate) refusals: u64,
}

fn name(who: Option<&Principal>) -> String {
    who.map_or("anonymous".into(), Principal::to_string)
}

/// Logs a request of an admin, before it is carried out.
pub fn allowed(who: Option<&Principal>, from: SocketAddr, what: &str) {
    tracing::info!(target: "audit", who = name(who), %from, what, "allowed");
}

impl Audit {
    /// Logs a refusal, or counts it.
    pub fn refused(&mut self, who: Option<&Principal>, from: SocketAddr, what: &str) {
        self.refusals += 1;
        let count = &mut self.in_period.entry(name(who)).or_default().refusals;
        *count = count.saturating_add(1);
        if *count <= LINES_MAX {
            tracing::warn!(name: CLIENT_LINE, target: "audit", who = name(who), %from, what, "refused");
        }
    }

    /// Logs an act of a client that is no admin, or counts its repetition. Returns `false` if it has to wait for the next period.
    pub(crate) fn admit(
        &mut self,
        who: Option<&Principal>,
        from: SocketAddr,
        act: &str,
        details: impl FnOnce() -> String,
    ) -> bool {
        let party = self.in_period.entry(name(who)).or_default();
        let is_new = !party.acts.contains(act);
        if !is_new {
            party.repetitions = party.repetitions.saturating_add(1);
        } else if party.acts.len() < ACTS_MAX {
            party.acts.insert(act.into());
        } else {
            return false;
        }
        if is_new || party.repetitions <= LINES_MAX {
            let what = format!("{act}: {}", details());
            tracing::info!(name: CLIENT_LINE, target: "audit", who = name(who), %from, what, "allowed");
        }
        true
    }

    /// Begins a new period if it is due, and logs how many lines the last one has left out.
    pub fn tick(&mut self, now: Monotonic) {
        if now < self.period_ends {
            return;
        }
        self.period_ends = now.after(PERIOD);
        for (who, party) in std::mem::take(&mut self.in_period) {
            for (count, what) in
                [(party.refusals, "refusals"), (party.repetitions, "repetitions of its acts")]
            {
                if let Some(count @ 1..) = count.checked_sub(LINES_MAX) {
                    tracing::warn!(name: CLIENT_LINE, target: "audit", who, count, "further {what} are not listed");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_acts_has_few_lines_and_hides_none() {
        let (mut audit, mut lines) = (Audit::default(), 0);
        let mut act = |audit: &mut Audit, act: &str| {
            audit.admit(None, SocketAddr::from(([10, 0, 0, 9], 9)), act, || {
                lines += 1;
                String::new()
            })
        };
        assert!((0..1000).all(|_| act(&mut audit, "trim (a)")));
        assert_eq!(
            (0..1000).filter(|n| act(&mut audit, &format!("delete a log ({n})"))).count(),
            ACTS_MAX - 1
        );
        audit.tick(Monotonic(0).after(PERIOD));
        assert!(act(&mut audit, "delete a log (999)"));
        assert_eq!(lines, LINES_MAX as usize + ACTS_MAX + 1);
    }
}
