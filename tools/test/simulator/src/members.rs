//! The members of a partition, as an entry of its log names them, and what their majorities are.
//!
//! It is written from `docs/formats/record.md` and `docs/design/membership.md`, and shares no code with the
//! product.

use tidelog_consensus::Configuration;
use tidelog_types::{NodeId, Position};

/// A replica's number: the index and generation of the entry that added it, or zeros for an initial member.
pub(crate) type ReplicaNumber = (u64, u64);
/// A replica: its node and its number.
pub(crate) type Member = (u64, ReplicaNumber);

/// Converts the product's form of a replica's number.
pub(crate) const fn number(added: Position) -> ReplicaNumber {
    (added.index.0, added.generation.0)
}

/// A configuration.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Members {
    pub(crate) voters: Vec<Member>,
    /// The old voters of a joint configuration.
    pub(crate) outgoing: Vec<Member>,
    pub(crate) learners: Vec<Member>,
    /// Whether an operator forced this configuration after the partition lost its quorum.
    pub(crate) recovers: bool,
}

fn list(numbers: &mut impl Iterator<Item = u64>) -> Option<Vec<u64>> {
    let count = usize::try_from(numbers.next()?).ok().filter(|count| *count <= 128)?;
    let list: Vec<u64> = numbers.by_ref().take(count).collect();
    (list.len() == count).then_some(list)
}

fn is_majority_of(of: &[Member], has: &dyn Fn(&Member) -> bool) -> bool {
    2 * of.iter().filter(|member| has(member)).count() > of.len()
}

impl Members {
    /// Decodes the payload of a membership change.
    pub(crate) fn decode(payload: &[u8]) -> Option<Members> {
        let (numbers, rest) = payload.as_chunks::<8>();
        let mut numbers = numbers.iter().map(|number| u64::from_le_bytes(*number));
        let head: Vec<u64> = numbers.by_ref().take(4).collect();
        let [voters, outgoing, learners] = [list(&mut numbers)?, list(&mut numbers)?, list(&mut numbers)?];
        let count = numbers.next()?;
        let added: Vec<u64> = numbers.by_ref().take(usize::try_from(3 * count.min(128)).ok()?).collect();
        let joined_nodes = numbers.next()?;
        let left = numbers.count() as u64;
        if !rest.is_empty() || added.len() as u64 != 3 * count || left != 2 * joined_nodes || head[0] != 1 {
            return None;
        }
        let named = |nodes: Vec<u64>| {
            let number = |node| added.chunks(3).find(|a| a[0] == node).map_or((0, 0), |a| (a[1], a[2]));
            nodes.into_iter().map(|node| (node, number(node))).collect()
        };
        Some(Members {
            voters: named(voters),
            outgoing: named(outgoing),
            learners: named(learners),
            recovers: head[1] == 1,
        })
    }

    /// Converts a replica's own view of its configuration.
    pub(crate) fn of(configuration: &Configuration) -> Members {
        let named = |nodes: &[NodeId]| {
            let member = |node: &NodeId| configuration.member(*node).map(|m| (m.node.0, number(m.added)));
            nodes.iter().filter_map(member).collect()
        };
        Members {
            voters: named(configuration.voters()),
            outgoing: named(configuration.outgoing()),
            learners: named(configuration.learners()),
            recovers: false,
        }
    }

    /// Whether a replica is a member.
    pub(crate) fn has(&self, member: &Member) -> bool {
        [&self.voters, &self.outgoing, &self.learners].iter().any(|list| list.contains(member))
    }

    /// Whether the members that satisfy `has` are a quorum: a majority of the voters and of the outgoing voters.
    pub(crate) fn decide(&self, has: &dyn Fn(&Member) -> bool) -> bool {
        self.is_incoming(has) && (self.outgoing.is_empty() || is_majority_of(&self.outgoing, has))
    }

    /// Whether the members that satisfy `has` are a majority of the voters, ignoring the outgoing ones.
    pub(crate) fn is_incoming(&self, has: &dyn Fn(&Member) -> bool) -> bool {
        is_majority_of(&self.voters, has)
    }

    /// Whether so many voters say that they lack an entry that the others are no majority.
    pub(crate) fn deny(&self, denies: &dyn Fn(&Member) -> bool) -> bool {
        !is_majority_of(&self.voters, &|member| !denies(member))
    }

    /// Whether the configuration `next` may follow this one.
    pub(crate) fn lead_to(&self, next: &Members) -> bool {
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
        let of = |nodes: &[u64]| nodes.iter().map(|node| (*node, (0, 0))).collect::<Vec<_>>();
        let (voters, outgoing, learners) = (of(&[3, 4, 5]), of(&[1, 2, 3]), of(&[6]));
        let joint = Members { voters, outgoing, learners, recovers: false };
        let has = |nodes: &'static [u64]| move |member: &Member| nodes.contains(&member.0);
        assert!(
            joint.decide(&has(&[2, 3, 4]))
                && !joint.decide(&has(&[3, 4, 5]))
                && !joint.decide(&has(&[1, 2, 3]))
        );
        assert!(joint.deny(&has(&[4, 5])) && !joint.deny(&has(&[1, 2, 3])) && !joint.deny(&has(&[4, 6])));
        let [old, new] =
            [&[1, 2, 3][..], &[3, 4, 5]].map(|voters| Members { voters: of(voters), ..Members::default() });
        assert!(old.lead_to(&joint) && joint.lead_to(&new) && !old.lead_to(&new) && !joint.lead_to(&joint));
    }
}
