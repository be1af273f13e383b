//! Partitions that rightly have no leader although everything works, because nobody can tell whether an entry
//! was committed.
//!
//! Several nodes may stop while they write the same entries, and each may find afterwards that its write
//! looks like a complete one that was damaged later (a *suspect* end). If a majority may have had an entry
//! and nobody has its bytes, two histories have left the same bytes, and in one of them the entry was
//! acknowledged. Such a partition waits (`docs/design/damage.md`, "Entries that nobody can decide").
//!
//! The simulator sees all replicas and can recognise this situation. Only this situation excuses a partition.
//! The recovery planner must then make it serve (invariant 36). A replica that could lead and does not is a failure.

use crate::members::{Member, Members, number};
use tidelog_consensus::Replica;
use tidelog_types::{Index, Position};

/// Returns an entry that keeps every electable replica from leading, or `None` if that is not the obstacle.
pub(crate) fn undecided(replicas: &[&Replica]) -> Option<Position> {
    let electable = |candidate: &&&Replica| {
        let votes = replicas.iter().filter(|voter| voter.log().last() <= candidate.log().last());
        let votes: Vec<Member> = votes.map(|voter| member(voter)).collect();
        Members::of(candidate.configuration()).decide(&|member| votes.contains(member))
    };
    let mut why = None;
    for candidate in replicas.iter().filter(electable) {
        why = Some(in_doubt(candidate, replicas)?);
    }
    why
}

fn member(replica: &Replica) -> Member {
    (replica.member().node.0, number(replica.member().added))
}

/// Returns the first entry that `candidate` lost, that no replica can supply, and that too few replicas deny.
fn in_doubt(candidate: &Replica, replicas: &[&Replica]) -> Option<Position> {
    let mut from = candidate.marks().high_water.next();
    while let Some(index) = candidate.log().damaged_from(from) {
        let entry = Position::new(index, candidate.log().generation_at(index)?);
        let has = |replica: &&&Replica| replica.intact_run(index, index, entry.generation).is_some();
        let denials = replicas.iter().filter(|replica| replica.log().denies(entry));
        let denials: Vec<Member> = denials.map(|replica| member(replica)).collect();
        let committed =
            |replica: &&&Replica| !replica.log().denies(entry) && replica.marks().high_water >= index;
        let nobody = !replicas.iter().any(|replica| has(&replica) || committed(&replica));
        if nobody && !Members::of(candidate.configuration()).deny(&|member| denials.contains(member)) {
            return Some(entry);
        }
        from = Index(index.0 + 1);
    }
    None
}
