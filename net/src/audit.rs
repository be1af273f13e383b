//! The audit lines of a shard: who did or tried what, and from where. They are events of `tracing` with the target `audit`.

use core::time::Duration;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use tidelog_connection::ProvenIdentity;
use tidelog_types::Monotonic;

const PERIOD: Duration = Duration::from_secs(1);
/// The most refusals of one party that are logged in a period. All that have no certificate are one party, so that
/// strangers cannot hide the refusals of others.
const LINES_MAX: u32 = 20;

/// The count of the refusals.
#[derive(Debug, Default)]
pub(crate) struct Audit {
    period_ends: Monotonic,
    in_period: BTreeMap<String, u32>,
    pub(crate) refusals: u64,
}

fn name(who: Option<&ProvenIdentity>) -> String {
    who.map_or("anonymous".into(), |who| who.principal.to_string())
}

/// Logs an administrative request, before it is carried out.
pub(crate) fn allowed(who: Option<&ProvenIdentity>, from: SocketAddr, what: &str) {
    tracing::info!(target: "audit", who = name(who), %from, what, "allowed");
}

impl Audit {
    pub(crate) fn refused(&mut self, who: Option<&ProvenIdentity>, from: SocketAddr, what: &str) {
        self.refusals += 1;
        let count = self.in_period.entry(name(who)).or_default();
        *count = count.saturating_add(1);
        if *count <= LINES_MAX {
            tracing::warn!(target: "audit", who = name(who), %from, what, "refused");
        }
    }

    /// Begins a new period if it is due, and logs how many lines the last one has left out.
    pub(crate) fn tick(&mut self, now: Monotonic) {
        if now >= self.period_ends {
            self.period_ends = now.after(PERIOD);
            for (who, count) in
                std::mem::take(&mut self.in_period).into_iter().filter(|(_, count)| *count > LINES_MAX)
            {
                tracing::warn!(target: "audit", who, count = count - LINES_MAX, "further refusals are not listed");
            }
        }
    }
}
