//! The audit log of a shard, which records who did or attempted what, and from where. Its lines are `tracing` events
//! with the target `audit`.
//!
//! Every action of an admin is logged. The lines of every other principal are rate-limited, yet none of its actions
//! goes unrecorded: repeated actions are counted, and if there are too many distinct actions, further actions have to
//! wait for the next one-second period.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use tidelog_types::{Monotonic, Principal};

const PERIOD: Duration = Duration::from_secs(1);
/// The maximum number of rejections, and of repeated actions, that are logged for one principal in a period. All
/// unauthenticated clients count as one principal, so that they cannot crowd out the rejections of others.
const LINES_MAX: u32 = 20;
/// The maximum number of distinct actions of one client in a period.
const ACTIONS_MAX: usize = 512;

/// The name of the events that non-admins can cause. A subscriber that has to drop lines should drop these first.
pub const CLIENT_LINE: &str = "client";

/// The activity of one principal in the current period.
#[derive(Debug, Default)]
struct PrincipalActivity {
    rejections: u32,
    actions: BTreeSet<String>,
    repetitions: u32,
}

/// The rate-limited audit log of one port.
#[derive(Debug, Default)]
pub struct Audit {
    period_end: Monotonic,
    by_principal: BTreeMap<String, PrincipalActivity>,
    /// The total number of rejections, including those that were not logged.
    pub(crate) rejections: u64,
}

fn principal_name(principal: Option<&Principal>) -> String {
    principal.map_or("anonymous".into(), Principal::to_string)
}

/// Logs a request of an admin before it is carried out.
pub fn allowed(principal: Option<&Principal>, from: SocketAddr, action: &str) {
    tracing::info!(target: "audit", principal = principal_name(principal), %from, action, "allowed");
}

impl Audit {
    /// Logs a rejection, or only counts it if the principal is over its limit.
    pub fn log_rejection(&mut self, principal: Option<&Principal>, from: SocketAddr, action: &str) {
        self.rejections += 1;
        let count = &mut self.by_principal.entry(principal_name(principal)).or_default().rejections;
        *count = count.saturating_add(1);
        if *count <= LINES_MAX {
            let principal = principal_name(principal);
            tracing::warn!(name: CLIENT_LINE, target: "audit", principal, %from, action, "rejected");
        }
    }

    /// Logs an action of a non-admin client, or counts it as a repetition. Returns `false` if the action has to wait
    /// for the next period.
    pub(crate) fn admit(
        &mut self,
        principal: Option<&Principal>,
        from: SocketAddr,
        action: &str,
        details: impl FnOnce() -> String,
    ) -> bool {
        let activity = self.by_principal.entry(principal_name(principal)).or_default();
        let is_new = !activity.actions.contains(action);
        if !is_new {
            activity.repetitions = activity.repetitions.saturating_add(1);
        } else if activity.actions.len() < ACTIONS_MAX {
            activity.actions.insert(action.into());
        } else {
            return false;
        }
        if is_new || activity.repetitions <= LINES_MAX {
            let action = format!("{action}: {}", details());
            let principal = principal_name(principal);
            tracing::info!(name: CLIENT_LINE, target: "audit", principal, %from, action, "allowed");
        }
        true
    }

    /// Begins a new period if one is due, and logs how many lines were suppressed in the previous period.
    pub fn tick(&mut self, now: Monotonic) {
        if now < self.period_end {
            return;
        }
        self.period_end = now.after(PERIOD);
        for (principal, activity) in std::mem::take(&mut self.by_principal) {
            for (count, subject) in
                [(activity.rejections, "rejections"), (activity.repetitions, "repeated actions")]
            {
                if let Some(count @ 1..) = count.checked_sub(LINES_MAX) {
                    tracing::warn!(name: CLIENT_LINE, target: "audit", principal, count, "further {subject} are not listed");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn action_flood_is_rate_limited_without_hiding_distinct_actions() {
        let mut audit = Audit::default();
        let mut lines = 0;
        let mut action = |audit: &mut Audit, action: &str| {
            audit.admit(None, SocketAddr::from(([10, 0, 0, 9], 9)), action, || {
                lines += 1;
                String::new()
            })
        };
        assert!((0..1000).all(|_| action(&mut audit, "trim (a)")));
        // The repeated action above counts as one of the distinct actions of this period.
        assert_eq!(
            (0..1000).filter(|n| action(&mut audit, &format!("delete a log ({n})"))).count(),
            ACTIONS_MAX - 1
        );
        audit.tick(Monotonic(0).after(PERIOD));
        assert!(action(&mut audit, "delete a log (999)"));
        assert_eq!(lines, LINES_MAX as usize + ACTIONS_MAX + 1);
    }
}
