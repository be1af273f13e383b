//! A partition's membership configuration as a log entry encodes it, and the quorum rules for it.
//!
//! This module is written from `docs/internals/formats/record.md` and `docs/internals/design/membership.md` and shares
//! no code with the product, so that the checkers do not inherit its bugs.

use tidelog_consensus::Configuration;
use tidelog_types::{NodeId, Position};

/// Distinguishes successive replicas on the same node: the index and generation of the entry that added the replica, or
/// zeros for an initial member.
pub(crate) type ReplicaNumber = (u64, u64);
/// A replica: its node and its number.
pub(crate) type Member = (u64, ReplicaNumber);

/// Converts the position of the entry that added a replica into a `ReplicaNumber`.
pub(crate) const fn replica_number(added_at: Position) -> ReplicaNumber {
    (added_at.index.0, added_at.generation.0)
}

/// A membership configuration, which may be joint.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Members {
    pub(crate) voters: Vec<Member>,
    /// The old voters of a joint configuration.
    pub(crate) outgoing: Vec<Member>,
    pub(crate) learners: Vec<Member>,
    /// Whether an operator forced this configuration after the partition lost its quorum.
    pub(crate) is_forced: bool,
}

/// An upper bound on the length of any list in an encoded configuration.
const LIST_LEN_MAX: u64 = 128;

/// Decodes a list of node ids that is preceded by its length.
fn decode_list(numbers: &mut impl Iterator<Item = u64>) -> Option<Vec<u64>> {
    let count = usize::try_from(numbers.next()?).ok().filter(|count| *count as u64 <= LIST_LEN_MAX)?;
    let list: Vec<u64> = numbers.by_ref().take(count).collect();
    (list.len() == count).then_some(list)
}

fn is_majority_of(members: &[Member], predicate: &dyn Fn(&Member) -> bool) -> bool {
    2 * members.iter().filter(|member| predicate(member)).count() > members.len()
}

impl Members {
    /// Decodes the payload of a membership change.
    pub(crate) fn decode(payload: &[u8]) -> Option<Members> {
        let (numbers, trailing_bytes) = payload.as_chunks::<8>();
        let mut numbers = numbers.iter().map(|number| u64::from_le_bytes(*number));
        // The header holds the format version, the forced flag, and the position of the previous configuration.
        let header: Vec<u64> = numbers.by_ref().take(4).collect();
        let [voters, outgoing, learners] =
            [decode_list(&mut numbers)?, decode_list(&mut numbers)?, decode_list(&mut numbers)?];
        // Each member that an entry added takes three numbers: its node, and that entry's index and generation.
        let added_count = numbers.next()?;
        let added_members: Vec<u64> =
            numbers.by_ref().take(usize::try_from(3 * added_count.min(LIST_LEN_MAX)).ok()?).collect();
        // Each node that joined after the bootstrap takes two numbers: its id, and the id of its data directory.
        let joined_node_count = numbers.next()?;
        let remaining_numbers = numbers.count() as u64;
        if !trailing_bytes.is_empty()
            || added_members.len() as u64 != 3 * added_count
            || remaining_numbers != 2 * joined_node_count
            || header[0] != 1
        {
            return None;
        }
        let to_members = |nodes: Vec<u64>| {
            let number = |node| {
                added_members
                    .chunks(3)
                    .find(|triple| triple[0] == node)
                    .map_or((0, 0), |triple| (triple[1], triple[2]))
            };
            nodes.into_iter().map(|node| (node, number(node))).collect()
        };
        Some(Members {
            voters: to_members(voters),
            outgoing: to_members(outgoing),
            learners: to_members(learners),
            is_forced: header[1] == 1,
        })
    }

    /// Converts a replica's own view of its configuration.
    pub(crate) fn of(configuration: &Configuration) -> Members {
        let to_members = |nodes: &[NodeId]| {
            let member =
                |node: &NodeId| configuration.member(*node).map(|m| (m.node.0, replica_number(m.added_at)));
            nodes.iter().filter_map(member).collect()
        };
        Members {
            voters: to_members(configuration.voters()),
            outgoing: to_members(configuration.outgoing()),
            learners: to_members(configuration.learners()),
            is_forced: false,
        }
    }

    /// Whether a replica is a member.
    pub(crate) fn contains(&self, member: &Member) -> bool {
        [&self.voters, &self.outgoing, &self.learners].iter().any(|list| list.contains(member))
    }

    /// Whether the members that satisfy `predicate` form a quorum: a majority of the voters and, in a joint
    /// configuration, also of the outgoing voters.
    pub(crate) fn is_quorum(&self, predicate: &dyn Fn(&Member) -> bool) -> bool {
        self.is_incoming_majority(predicate)
            && (self.outgoing.is_empty() || is_majority_of(&self.outgoing, predicate))
    }

    /// Whether the members that satisfy `predicate` are a majority of the voters, ignoring the outgoing ones.
    pub(crate) fn is_incoming_majority(&self, predicate: &dyn Fn(&Member) -> bool) -> bool {
        is_majority_of(&self.voters, predicate)
    }

    /// Whether so many voters deny having an entry that the remaining voters are not a majority.
    pub(crate) fn is_blocking_set(&self, denies: &dyn Fn(&Member) -> bool) -> bool {
        !is_majority_of(&self.voters, &|member| !denies(member))
    }

    /// Whether the configuration `next` may follow this one.
    pub(crate) fn may_change_to(&self, next: &Members) -> bool {
        let nodes = |members: &[Member]| members.iter().map(|(node, _)| *node).collect::<Vec<_>>();
        match (self.outgoing.is_empty(), next.outgoing.is_empty()) {
            (true, true) => self.voters == next.voters,
            (true, false) => nodes(&self.voters) == nodes(&next.outgoing),
            (false, true) => self.voters == next.voters,
            (false, false) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joint_majorities_need_both_halves() {
        let members = |nodes: &[u64]| nodes.iter().map(|node| (*node, (0, 0))).collect::<Vec<_>>();
        let voters = members(&[3, 4, 5]);
        let outgoing = members(&[1, 2, 3]);
        let learners = members(&[6]);
        let joint = Members { voters, outgoing, learners, is_forced: false };
        let on_nodes = |nodes: &'static [u64]| move |member: &Member| nodes.contains(&member.0);
        assert!(
            joint.is_quorum(&on_nodes(&[2, 3, 4]))
                && !joint.is_quorum(&on_nodes(&[3, 4, 5]))
                && !joint.is_quorum(&on_nodes(&[1, 2, 3]))
        );
        assert!(
            joint.is_blocking_set(&on_nodes(&[4, 5]))
                && !joint.is_blocking_set(&on_nodes(&[1, 2, 3]))
                && !joint.is_blocking_set(&on_nodes(&[4, 6]))
        );
        let [old, new] = [&[1, 2, 3][..], &[3, 4, 5]]
            .map(|voters| Members { voters: members(voters), ..Members::default() });
        assert!(
            old.may_change_to(&joint)
                && joint.may_change_to(&new)
                && !old.may_change_to(&new)
                && !joint.may_change_to(&joint)
        );
    }
}
