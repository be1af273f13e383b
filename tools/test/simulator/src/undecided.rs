//! Recognises *undecided* partitions: those that legitimately have no leader although everything works, because no
//! replica can tell whether an entry was committed.
//!
//! Several nodes may lose power while they write the same entries, and each may find afterwards that its torn write is
//! indistinguishable from a complete write that was corrupted later (a suspect tail). If a majority may have had an
//! entry and no replica has its bytes, two different histories lead to the same disk contents, and in one of them the
//! entry was acknowledged. The replicas give up such an entry by themselves if every member confirms that it has no
//! copy or a torn one. Otherwise the partition must wait (`docs/internals/design/corruption.md`, "A write that is torn
//! on a majority").
//!
//! The simulator sees all replicas, so it can recognise this situation, which is the only one in which a partition may
//! remain leaderless, apart from a torn configuration. The recovery planner must then make the partition available again (invariant 36). It is a failure
//! if a replica could lead but does not.

use crate::checkers::Checkers;
use crate::members::{Member, Members, replica_number};
use tidelog_consensus::Replica;
use tidelog_types::{Generation, Index, Position};

/// Returns an undecidable entry if every electable replica is blocked from leading by one, or `None` if that is not the
/// obstacle.
pub(crate) fn undecidable_entry(replicas: &[&Replica], checkers: &Checkers) -> Option<Position> {
    // A candidate is electable if the replicas whose logs are no newer than its own form a quorum.
    let is_electable = |candidate: &&&Replica| {
        let votes = replicas.iter().filter(|voter| voter.log().last() <= candidate.log().last());
        let votes: Vec<Member> = votes.map(|voter| member(voter)).collect();
        Members::of(candidate.configuration()).is_quorum(&|member| votes.contains(member))
    };
    let mut blocking_entry = None;
    for candidate in replicas.iter().filter(is_electable) {
        let entry = lost_configuration(candidate, replicas, checkers)
            .or_else(|| first_entry_in_doubt(candidate, replicas));
        blocking_entry = Some(entry?);
    }
    blocking_entry
}

fn member(replica: &Replica) -> Member {
    (replica.member().node.0, replica_number(replica.member().added_at))
}

/// Returns the newest configuration entry on the disk of `candidate`, if it is corrupt there and no replica can supply it.
/// The candidate then does not know its members, so it neither stands for election nor collects denials (invariant 18).
fn lost_configuration(candidate: &Replica, replicas: &[&Replica], checkers: &Checkers) -> Option<Position> {
    let log = checkers.log(candidate.member().node.0, candidate.partition().get())?;
    let (index, generation) = log.membership_change_at(log.last())?;
    let entry = Position::new(Index(index), Generation(generation));
    let is_unknown = entry.index > candidate.log().configured_at().index
        && candidate.log().corrupt_from(entry.index) == Some(entry.index);
    (is_unknown && !replicas.iter().any(|replica| has_intact(replica, entry))).then_some(entry)
}

fn has_intact(replica: &Replica, entry: Position) -> bool {
    replica.durability().intact_range(entry.index, entry.index, entry.generation).is_some()
}

/// Returns the first corrupt entry of `candidate` that no replica can supply or knows to be committed, and that too few
/// replicas deny having. Enough denials would form a blocking set, which overlaps every quorum, and so prove that the
/// entry was never committed.
fn first_entry_in_doubt(candidate: &Replica, replicas: &[&Replica]) -> Option<Position> {
    let mut from = candidate.watermarks().high_water.next();
    while let Some(index) = candidate.log().corrupt_from(from) {
        let entry = Position::new(index, candidate.log().generation_at(index)?);
        let denials = replicas.iter().filter(|replica| replica.log().denies(entry));
        let denials: Vec<Member> = denials.map(|replica| member(replica)).collect();
        let knows_committed =
            |replica: &&&Replica| !replica.log().denies(entry) && replica.watermarks().high_water >= index;
        let is_unknown_to_all =
            !replicas.iter().any(|replica| has_intact(replica, entry) || knows_committed(&replica));
        // The voters as of the entry may have committed it before a later change (seed 91052).
        let voters = candidate.configuration_at(index).map(|(_, configuration)| Members::of(&configuration));
        let voters = voters.unwrap_or_else(|| Members::of(candidate.configuration()));
        if is_unknown_to_all
            && !is_torn_tail(candidate, entry, replicas)
            && !voters.is_blocking_set(&|member| denials.contains(member))
        {
            return Some(entry);
        }
        from = Index(index.0 + 1);
    }
    None
}

/// Whether all members of `candidate` run and have at most a torn copy of `entry`, and no membership change is pending.
fn is_torn_tail(candidate: &Replica, entry: Position, replicas: &[&Replica]) -> bool {
    let members = candidate.configuration();
    let has_no_copy =
        |replica: &&Replica| replica.report_missing(entry, Index::ZERO).reason.is_absent_or_torn();
    let confirming =
        replicas.iter().filter(|replica| members.contains(replica.member()) && has_no_copy(replica));
    confirming.count() == members.members().len()
        && candidate.log().configured_at().index <= candidate.watermarks().high_water
}
