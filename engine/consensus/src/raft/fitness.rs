//! Fitness to lead: one ranking of a partition's replicas, from their logs, their disks and their state machines.
//!
//! The ranking chooses the target of every leadership transfer ([`TransferCause`]), and lets the fit replicas campaign
//! first. It only orders the replicas that may campaign anyway, so the least unfit of them always leads. It never
//! affects a vote, and safety does not depend on it.
//!
//! A leader learns of a peer's disk from the responses to its heartbeats, and of the rest from the peer's
//! [reports](super::Observation::PeerFitness).

use super::{DerivedState, DiskHealth, Environment, RaftLog};
use core::fmt;

/// How well a replica could serve as the leader. The fittest level is the smallest.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, serde::Serialize, serde::Deserialize,
)]
pub enum Fitness {
    /// Nothing speaks against this replica.
    #[default]
    Fit,
    /// The partition is tiered, and its node cannot use the bucket, so uploads and reads of archived records would
    /// wait. An outage of the bucket puts all replicas at this level, so it does not delay a campaign.
    NoBucket,
    /// Its node does not run the partition's state machine, so appends would get no results.
    LogOnly,
    /// Its disk has stalled or lagged recently.
    Deprioritized,
    /// Its node is drained, or its disk is full.
    Yielding,
    /// Appends would have to wait, because its state machine is opening or catching up, or its log needs a repair.
    Behind,
    /// It could acknowledge nothing, because its disk has stalled or its state machine has stopped, hangs or is missing
    /// its state.
    Unable,
}

impl Fitness {
    /// The fitness of a replica as far as its disk determines it.
    pub(super) fn of_disk(health: DiskHealth) -> Fitness {
        match health {
            DiskHealth::Steady => Fitness::Fit,
            DiskHealth::Deprioritized => Fitness::Deprioritized,
            DiskHealth::Yielding => Fitness::Yielding,
            DiskHealth::Stalled => Fitness::Unable,
        }
    }

    /// The fitness of a replica as far as its records and its state machine determine it.
    pub(super) fn of_contents<S: DerivedState>(log: &RaftLog<S>, environment: &Environment) -> Fitness {
        environment.machine_fitness.max(match () {
            () if log.is_corrupt() => Fitness::Behind,
            () if environment.is_missing_bucket => Fitness::NoBucket,
            () => Fitness::Fit,
        })
    }

    /// The fitness of the local replica.
    pub(super) fn of_replica<S: DerivedState>(log: &RaftLog<S>, environment: &Environment) -> Fitness {
        let role = if environment.is_log_only { Fitness::LogOnly } else { Fitness::Fit };
        role.max(Fitness::of_disk(environment.disk.health)).max(Fitness::of_contents(log, environment))
    }
}

/// The reason for a leadership transfer. It determines how fit the target must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferCause {
    /// An operator or an application has requested the transfer.
    Requested,
    /// The leader's node is shutting down.
    Shutdown,
    /// A membership change is about to take the leader's vote.
    Removal,
    /// The leader's disk has stalled.
    DiskStalled,
    /// The leader's disk is much slower than those of its followers.
    DiskLagging,
    /// The leader's disk is full.
    DiskFull,
    /// The leader's node is drained.
    Drained,
    /// The leader's state machine cannot serve, or is still replaying the log.
    StateMachine,
    /// The leader's node does not run the partition's state machine.
    LogOnly,
    /// The partition is tiered, and the leader's node cannot use the bucket.
    NoBucket,
    /// The leader cannot reach a node that the target reaches.
    CutLink,
    /// The target is the partition's preferred leader.
    Balancing,
}

impl TransferCause {
    /// Whether a leader may transfer to a target for this cause.
    ///
    /// A leader that has to go takes the fittest voter that there is. A leader that could stay gives way only to a
    /// fitter voter, so no constant fault can make the leadership circulate.
    pub(super) fn accepts(self, leader: Fitness, target: Fitness) -> bool {
        use TransferCause::{
            Balancing, CutLink, DiskFull, DiskLagging, DiskStalled, Drained, LogOnly, NoBucket, Removal,
            Requested, Shutdown, StateMachine,
        };
        match self {
            Requested | Shutdown | Removal | DiskStalled => true,
            DiskLagging | DiskFull | Drained | StateMachine | LogOnly => target < leader,
            NoBucket | Balancing => target == Fitness::Fit,
            CutLink => target <= Fitness::NoBucket,
        }
    }
}

impl fmt::Display for TransferCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TransferCause::Requested => "requested",
            TransferCause::Shutdown => "shutdown",
            TransferCause::Removal => "removal",
            TransferCause::DiskStalled => "disk_stalled",
            TransferCause::DiskLagging => "disk_lagging",
            TransferCause::DiskFull => "disk_full",
            TransferCause::Drained => "drained",
            TransferCause::StateMachine => "state_machine",
            TransferCause::LogOnly => "log_only",
            TransferCause::NoBucket => "no_bucket",
            TransferCause::CutLink => "cut_link",
            TransferCause::Balancing => "balancing",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Fitness::{Behind, Deprioritized, Fit, NoBucket, Unable, Yielding};
    use super::*;

    #[test]
    fn leader_that_could_stay_gives_way_only_to_a_fitter_voter() {
        let accepted = |cause: TransferCause, leader| {
            [Fit, Deprioritized, Yielding, Behind, Unable].map(|target| cause.accepts(leader, target))
        };
        assert_eq!(accepted(TransferCause::Drained, Yielding), [true, true, false, false, false]);
        assert_eq!(accepted(TransferCause::StateMachine, Unable), [true, true, true, true, false]);
        assert_eq!(accepted(TransferCause::Balancing, Fit), [true, false, false, false, false]);
        assert_eq!(accepted(TransferCause::Shutdown, Fit), [true; 5]);
    }

    #[test]
    fn voter_without_the_bucket_is_no_target_unless_the_leader_has_a_worse_fault() {
        assert!(TransferCause::CutLink.accepts(Fit, NoBucket));
        assert!(!TransferCause::Balancing.accepts(NoBucket, NoBucket));
        assert!(!TransferCause::NoBucket.accepts(NoBucket, NoBucket));
    }
}
