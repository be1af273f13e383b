//! A follower's reports of its [fitness to lead](tidelog_consensus::Fitness).
//!
//! Shard heartbeats carry the state of the disk for all partitions together, so a report covers only the replica's
//! records, including the archived ones, and its state machine. A leader assumes that those are fit, so a fit follower
//! sends nothing, and its partition can quiesce. A follower that is not fit reports that to each new leader at once,
//! and repeats it. Reports expire, so a lost one does no lasting harm.

use crate::model::transport::PeerBody;
use crate::replica::ports::Peers;
use std::time::Duration;
use tidelog_consensus::{Fitness, Replica};
use tidelog_types::{Generation, Monotonic, NodeId};

/// The number of election timeouts for which a leader relies on a report. It is repeated after one.
const REPORT_TIMEOUTS: u32 = 4;

/// The fitness reports of one replica. They have no state while the replica is fit.
#[derive(Debug, Default)]
pub(crate) struct FitnessReports(Option<Box<UnfitPeriod>>);

#[derive(Debug)]
struct UnfitPeriod {
    since: Monotonic,
    /// The last reported fitness, and the leadership that it was reported to.
    reported: (Fitness, Option<NodeId>, Generation),
    /// The time since which this leader has had a fit successor without interruption.
    successor_since: Option<Monotonic>,
    repeat_at: Monotonic,
}

impl FitnessReports {
    /// Returns how long a leader relies on a report.
    pub(crate) fn lifetime(leader: &Replica) -> Duration {
        leader.status().election_timeout * REPORT_TIMEOUTS
    }

    /// Reports the replica's fitness to its leader, if that is due.
    pub(crate) fn update(&mut self, replica: &Replica, peers: &mut Peers<'_>, now: Monotonic) {
        let status = replica.status();
        let fitness = status.contents_fitness;
        let reported = (fitness, replica.leader(), replica.generation());
        let is_due = |period: &UnfitPeriod| period.reported != reported || now >= period.repeat_at;
        if !self.0.as_deref().map_or(fitness != Fitness::Fit, is_due) {
            return;
        }
        // The time without the bucket must not use up the time that a state machine gets to catch up.
        let continued = self.0.as_ref().filter(|period| period.reported.0 > Fitness::NoBucket);
        let since = continued.map_or(now, |period| period.since);
        let unchanged = self.0.as_ref().filter(|period| period.reported == reported);
        let successor_since = unchanged.and_then(|period| period.successor_since);
        let repeat_at = now.after(status.election_timeout);
        self.0 = (fitness != Fitness::Fit)
            .then(|| Box::new(UnfitPeriod { since, reported, successor_since, repeat_at }));
        let leader = replica.leader().filter(|_| !replica.is_leader());
        if let Some(leader) = leader.and_then(|leader| replica.configuration().member(leader)) {
            peers.send(replica, leader, PeerBody::Fitness(fitness), Default::default());
        }
    }

    /// The time for which the replica has not been fit.
    pub(crate) fn unfit_for(&self, now: Monotonic) -> Duration {
        self.0.as_ref().map_or(Duration::ZERO, |period| now.since(period.since))
    }

    /// Records whether an unfit leader has a fit successor now, and returns for how long it has had one.
    pub(crate) fn observe_successor(&mut self, has_successor: bool, now: Monotonic) -> Duration {
        let Some(period) = &mut self.0 else { return Duration::ZERO };
        period.successor_since = has_successor.then(|| period.successor_since.unwrap_or(now));
        period.successor_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// The time at which an unfit replica must be assessed again.
    #[inline]
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        self.0.as_ref().map(|period| period.repeat_at)
    }
}
