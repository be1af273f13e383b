//! A partition's configuration: its members, and everything that their majorities decide.
//!
//! A configuration is *joint* while a partition moves from one set of voters to another. A decision then needs a
//! majority of the incoming voters and a majority of the outgoing voters, so neither set decides alone.
//!
//! | Question | Answered by |
//! |---|---|
//! | Up to which entry is the log durable on a majority? | [`Configuration::agreed`] over confirmed indexes |
//! | Which round has a majority answered? Since when does it follow (check-quorum)? | the same over rounds, over sending times |
//! | What time is it by a majority's clocks? | the same over clocks |
//! | Is a candidate elected? Would it be (pre-vote)? Are there enough steady disks to transfer leadership? | [`Configuration::is_won`] |
//! | Can a candidate still be elected? | [`Configuration::is_lost`] |
//! | Was a damaged entry certainly never committed? | [`Configuration::is_denied`] |
//!
//! Learners get the log and count for none of these.
//!
//! A configuration names each node once. A node that leaves and comes again is another [`Member`]: its log
//! was deleted in between, and a late confirmation of the earlier replica must not count for the new one.
//!
//! A learner whose data directory is lost is replaced by a new directory of its node in one step. The replica on the
//! new directory is another member. A voter must become a learner first.

use super::joined_node::{self, JoinedNode};
use crate::codec::{DecodeError, NumberReader, put};
use crate::quorum;
use tidelog_types::limits::{LEARNERS_MAX, VOTERS_MAX};
use tidelog_types::{Generation, Index, NodeId, Position};

/// A replica of a partition, as one of its members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Member {
    /// Its node.
    pub node: NodeId,
    /// The entry that added the member, or [`Position::ZERO`] for an initial member. Of two replicas on one node, the
    /// later one has the higher position, even if the earlier one's entry was truncated.
    pub added: Position,
}

impl Member {
    /// Returns the initial member on `node`.
    pub const fn initial(node: NodeId) -> Member {
        Member { node, added: Position::ZERO }
    }
}

impl core::fmt::Display for Member {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{}", self.node)
    }
}

/// The members of a partition. Each list is in ascending order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Configuration {
    /// The voters; in a joint configuration the incoming ones.
    voters: Vec<NodeId>,
    /// The outgoing voters; empty unless the configuration is joint.
    outgoing: Vec<NodeId>,
    /// Members without a vote. In a joint configuration also outgoing voters that will be learners.
    learners: Vec<NodeId>,
    /// For each member that an entry added, that entry.
    added: Vec<(NodeId, Position)>,
    /// The members that are on joined nodes, in ascending order.
    joined_nodes: Vec<JoinedNode>,
}

impl Configuration {
    /// Creates a configuration without learners.
    ///
    /// # Panics
    /// If there are not 1 to 9 voters in ascending order. The caller must have checked this.
    pub fn new(voters: Vec<NodeId>) -> Configuration {
        assert!((1..=VOTERS_MAX).contains(&voters.len()), "1..={VOTERS_MAX} voters, not {}", voters.len());
        assert!(voters.is_sorted_by(|a, b| a < b), "voters are sorted and distinct");
        let joined_nodes = Vec::new();
        Configuration { voters, outgoing: Vec::new(), learners: Vec::new(), added: Vec::new(), joined_nodes }
    }

    /// Creates the initial configuration of a created partition. `joined_nodes` names the data directories of those
    /// voters that are on joined nodes. The lists may have any order.
    ///
    /// # Panics
    /// If there are not 1 to 9 distinct voters. The caller must have checked this.
    pub fn initial(mut voters: Vec<NodeId>, mut joined_nodes: Vec<JoinedNode>) -> Configuration {
        voters.sort_unstable();
        joined_nodes.retain(|joined_node| voters.contains(&joined_node.node));
        joined_nodes.sort_unstable_by_key(|joined_node| joined_node.node);
        joined_nodes.dedup_by_key(|joined_node| joined_node.node);
        Configuration { joined_nodes, ..Configuration::new(voters) }
    }

    /// Returns the configuration of the entry `at` that changes the members to `voters` and `learners`, each in
    /// ascending order. If the voters change, the result is joint, and [`Self::left`] follows it.
    pub fn changed(&self, at: Position, voters: &[NodeId], learners: &[NodeId]) -> Configuration {
        self.changed_with(at, voters, learners, &[])
    }

    /// Like `changed`, for members on joined nodes.
    ///
    /// `joined_nodes` names the data directories of joined nodes. It is needed for nodes that are not members yet, and for
    /// learners whose data directory is replaced. A directory that is named for a voter has no effect.
    pub fn changed_with(
        &self,
        at: Position,
        voters: &[NodeId],
        learners: &[NodeId],
        joined_nodes: &[JoinedNode],
    ) -> Configuration {
        let outgoing = if voters == self.voters { Vec::new() } else { self.voters.clone() };
        let (added, named) = (Vec::new(), Vec::new());
        let (voters, learners) = (voters.to_vec(), learners.to_vec());
        let mut next = Configuration { voters, outgoing, learners, added, joined_nodes: named };
        for node in next.members() {
            let (before, known) = (self.member(node), self.joined_node(node));
            let told = joined_nodes.iter().find(|joined_node| joined_node.node == node).copied();
            let same =
                told.is_none_or(|told| known.is_some_and(|known| known.incarnation == told.incarnation));
            let gives_way = !same && self.is_learner(node) && next.is_learner(node);
            let (added, joined_node) = match before {
                Some(member) if !gives_way => (member.added, known),
                _ => (at, told),
            };
            if added != Position::ZERO {
                next.added.push((node, added));
            }
            next.joined_nodes.extend(joined_node);
        }
        next
    }

    /// The configuration that follows this joint one.
    pub fn left(&self) -> Configuration {
        let mut next = Configuration { outgoing: Vec::new(), ..self.clone() };
        let members = next.members();
        next.added.retain(|(node, _)| members.contains(node));
        next.joined_nodes.retain(|joined_node| members.contains(&joined_node.node));
        next
    }

    /// Returns the configuration of the entry `at`, in which `node` is the only voter because the quorum is lost.
    /// `node` becomes a new member, so messages for its earlier replica do not reach it. The other members in `kept`
    /// become learners and keep their replica numbers.
    pub fn recovered(&self, at: Position, node: NodeId, kept: &[NodeId]) -> Configuration {
        let learners = self.members().into_iter().filter(|other| *other != node && kept.contains(other));
        let mut next = Configuration { learners: learners.collect(), ..Configuration::new(vec![node]) };
        for member in next.members() {
            let added = if member == node { Some(at) } else { self.member(member).map(|kept| kept.added) };
            next.added.extend(added.filter(|added| *added != Position::ZERO).map(|added| (member, added)));
            next.joined_nodes.extend(self.joined_node(member));
        }
        next
    }

    /// Whether there is a single voter, which an entry has added.
    pub(crate) fn is_single_added_voter(&self) -> bool {
        !self.is_joint()
            && matches!(self.voters[..], [one] if self.added.iter().any(|(node, _)| *node == one))
    }

    /// Whether `next` may directly follow this configuration. If so, every majority of one intersects every majority of
    /// the other.
    pub fn may_precede(&self, next: &Configuration) -> bool {
        let directory =
            |of: &Configuration, node| of.joined_node(node).map(|joined_node| joined_node.incarnation);
        let kept = |member: &Member| match self.member(member.node) {
            None => true,
            Some(before) if before.added == member.added => {
                directory(self, member.node) == directory(next, member.node)
            }
            Some(before) => {
                let learns = self.is_learner(member.node) && next.is_learner(member.node);
                learns && before.added < member.added && next.joined_node(member.node).is_some()
            }
        };
        let decides = if next.is_joint() {
            !self.is_joint() && next.outgoing == self.voters
        } else {
            next.voters == self.voters
        };
        decides && next.members().iter().filter_map(|node| next.member(*node)).all(|member| kept(&member))
    }

    /// The voters; in a joint configuration the incoming ones.
    pub fn voters(&self) -> &[NodeId] {
        &self.voters
    }

    /// The outgoing voters. Empty unless the configuration is joint.
    pub fn outgoing(&self) -> &[NodeId] {
        &self.outgoing
    }

    /// The members that get the log and have no vote. In a joint configuration they may be outgoing voters.
    pub fn learners(&self) -> &[NodeId] {
        &self.learners
    }

    /// Whether the partition passes from one set of voters to another.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether the node has a vote, in whichever half.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.outgoing.contains(&node)
    }

    /// Whether the node is a learner, and has no vote in either half.
    fn is_learner(&self, node: NodeId) -> bool {
        self.learners.contains(&node) && !self.is_voter(node)
    }

    /// Returns the data directory of a member on a joined node.
    pub fn joined_node(&self, node: NodeId) -> Option<JoinedNode> {
        self.joined_nodes.iter().find(|joined_node| joined_node.node == node).copied()
    }

    /// Returns the member on `node`, if there is one.
    pub fn member(&self, node: NodeId) -> Option<Member> {
        let added =
            || self.added.iter().find(|(of, _)| *of == node).map_or(Position::ZERO, |(_, added)| *added);
        (self.is_voter(node) || self.learners.contains(&node)).then(|| Member { node, added: added() })
    }

    /// Whether exactly this replica is a member.
    pub fn names(&self, member: Member) -> bool {
        self.member(member.node) == Some(member)
    }

    /// Returns all voters and learners, in ascending order.
    pub fn members(&self) -> Vec<NodeId> {
        let mut members = [self.voters.as_slice(), &self.outgoing, &self.learners].concat();
        members.sort_unstable();
        members.dedup();
        members
    }

    /// Returns the highest value that a majority has reached. `value` gives a voter's value, or the type's default if
    /// it is unknown.
    pub fn agreed<T: Ord + Copy + Default>(&self, value: impl Fn(NodeId) -> T) -> T {
        let agreed = |half: &[NodeId]| quorum::agreed_of(half, &value);
        if self.outgoing.is_empty() {
            agreed(&self.voters)
        } else {
            agreed(&self.voters).min(agreed(&self.outgoing))
        }
    }

    /// Whether the voters for which `granted` holds form a majority.
    pub fn is_won(&self, granted: impl Fn(NodeId) -> bool) -> bool {
        self.halves().all(|half| quorum::won(count(half, &granted), half.len()))
    }

    /// Whether the voters for which `refused` holds make a majority impossible.
    pub fn is_lost(&self, refused: impl Fn(NodeId) -> bool) -> bool {
        self.halves().any(|half| quorum::blocked(count(half, &refused), half.len()))
    }

    /// Whether an entry that the voters in `denies` lack was never committed and never will be. Call this on the
    /// configuration in force *at that entry*. In a joint configuration only the denials of incoming voters count: once
    /// the outgoing voters have left, the others can commit the entry without them.
    pub fn is_denied(&self, denies: impl Fn(NodeId) -> bool) -> bool {
        quorum::blocked(count(&self.voters, &denies), self.voters.len())
    }

    /// Appends the encoding: five lists, each preceded by its length.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for list in [&self.voters, &self.outgoing, &self.learners] {
            put(out, list.len() as u64);
            list.iter().for_each(|node| put(out, node.0));
        }
        put(out, self.added.len() as u64);
        for (node, added) in &self.added {
            put(out, node.0);
            put(out, added.index.0);
            put(out, added.generation.0);
        }
        put(out, self.joined_nodes.len() as u64);
        self.joined_nodes.iter().for_each(|joined_node| joined_node.encode(out));
    }

    /// The most bytes that [`Self::encode`] appends: five lists, and for each member its id, its entry and its directory.
    pub(crate) const BYTES_MAX: usize = 8 * (5 + 6 * (2 * VOTERS_MAX + LEARNERS_MAX));

    /// Decodes a configuration.
    ///
    /// # Errors
    /// If the bytes are not a valid configuration.
    pub(crate) fn decode(input: &mut NumberReader<'_>) -> Result<Configuration, DecodeError> {
        let mut list = |most: usize| {
            let count = input.count(8)?;
            let nodes = (0..count.min(most + 1)).map(|_| input.number().map(NodeId));
            let nodes: Vec<NodeId> = nodes.collect::<Result<_, _>>()?;
            let fits = count <= most && nodes.is_sorted_by(|a, b| a < b) && !nodes.contains(&NodeId(0));
            if fits { Ok(nodes) } else { Err(DecodeError::Contradiction("members")) }
        };
        let (voters, outgoing, learners) = (list(VOTERS_MAX)?, list(VOTERS_MAX)?, list(LEARNERS_MAX)?);
        let mut added = Vec::new();
        for _ in 0..input.count(24)? {
            let node = NodeId(input.number()?);
            added.push((node, Position::new(Index(input.number()?), Generation(input.number()?))));
        }
        let count = input.count(8 * joined_node::NUMBERS)?;
        let joined_nodes = (0..count).map(|_| JoinedNode::decode(input)).collect::<Result<_, _>>()?;
        let read = Configuration { voters, outgoing, learners, added, joined_nodes };
        let named = read.joined_nodes.is_sorted_by(|a, b| a.node < b.node)
            && read.joined_nodes.iter().all(|joined_node| read.member(joined_node.node).is_some());
        let numbers = read.added.is_sorted_by(|a, b| a.0 < b.0)
            && read
                .added
                .iter()
                .all(|(node, added)| *added != Position::ZERO && read.member(*node).is_some());
        let once = !read.learners.iter().any(|node| read.voters.contains(node));
        let valid = numbers && named && once && !read.voters.is_empty() && read.outgoing != read.voters;
        if valid { Ok(read) } else { Err(DecodeError::Contradiction("members")) }
    }

    /// Whether [`Self::decode`] accepts the encoding of this configuration.
    pub(crate) fn is_readable(&self) -> bool {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        Configuration::decode(&mut NumberReader::new(&bytes)).is_ok_and(|read| read == *self)
    }

    /// The sets of voters of which each needs a majority of its own.
    fn halves(&self) -> impl Iterator<Item = &[NodeId]> {
        [self.voters.as_slice(), &self.outgoing].into_iter().filter(|half| !half.is_empty())
    }
}

fn count(half: &[NodeId], holds: impl Fn(NodeId) -> bool) -> usize {
    half.iter().filter(|node| holds(**node)).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidelog_types::Incarnation;

    fn at(index: u64) -> Position {
        Position::new(Index(index), Generation(1))
    }

    fn nodes(ids: impl IntoIterator<Item = u64>) -> Vec<NodeId> {
        ids.into_iter().map(NodeId).collect()
    }

    /// Voters, outgoing voters (none if not joint) and learners, out of nodes 0..12.
    fn configuration() -> impl Strategy<Value = Configuration> {
        let all: Vec<u64> = (0..12).collect();
        let some = |from, to| proptest::sample::subsequence(all.clone(), from..=to).prop_map(nodes);
        (some(1, VOTERS_MAX), some(1, VOTERS_MAX), some(0, 3), any::<bool>()).prop_map(
            |(voters, outgoing, learners, joint)| {
                let outgoing = if joint { outgoing } else { Vec::new() };
                Configuration { voters, outgoing, learners, added: Vec::new(), joined_nodes: Vec::new() }
            },
        )
    }

    /// The definition: more than half of the voters, and of the outgoing ones if there are any.
    fn is_majority(of: &Configuration, holds: impl Fn(NodeId) -> bool) -> bool {
        let more_than_half = |half: &[NodeId]| {
            let holding = half.iter().filter(|node| holds(**node)).count();
            2 * holding > half.len()
        };
        more_than_half(&of.voters) && (of.outgoing.is_empty() || more_than_half(&of.outgoing))
    }

    proptest! {
        /// Commit, rounds, evidence and clocks: the highest value that a majority has reached.
        #[test]
        fn agreed_is_the_highest_value_of_a_majority(of in configuration(), values in proptest::array::uniform12(0u64..6)) {
            let value = |node: NodeId| values[node.0 as usize];
            let agreed = of.agreed(value);
            prop_assert!(is_majority(&of, |node| value(node) >= agreed));
            prop_assert!(!is_majority(&of, |node| value(node) > agreed));
        }

        /// Covers votes, pre-votes and leadership transfers.
        #[test]
        fn votes_are_won_by_a_majority_and_lost_when_none_is_left(of in configuration(), granted in proptest::array::uniform12(any::<bool>())) {
            let grants = |node: NodeId| granted[node.0 as usize];
            prop_assert_eq!(of.is_won(grants), is_majority(&of, grants));
            prop_assert_eq!(of.is_lost(grants), !is_majority(&of, |node| !grants(node)));
        }

        /// Only incoming voters count for denials. No majority can have an entry that they deny.
        #[test]
        fn an_entry_is_denied_when_no_majority_of_the_incoming_voters_can_have_it(
            of in configuration(), denied in proptest::array::uniform12(any::<bool>()),
        ) {
            let has = |node: NodeId| !denied[node.0 as usize];
            let incoming = Configuration::new(of.voters.clone());
            prop_assert_eq!(of.is_denied(|node| !has(node)), !is_majority(&incoming, has));
            prop_assert!(!of.is_denied(|node| !has(node)) || !is_majority(&of, has));
        }

        #[test]
        fn members_are_all_that_are_named_once(of in configuration()) {
            let members = of.members();
            prop_assert!(members.is_sorted_by(|a, b| a < b));
            for node in nodes(0..12) {
                let named = of.is_voter(node) || of.learners.contains(&node);
                prop_assert_eq!(members.contains(&node), named);
            }
        }
    }

    /// Checks the same definition exhaustively, for every size and every subset of voters.
    #[test]
    fn every_subset_of_one_to_nine_voters_is_counted_right() {
        for size in 1..=VOTERS_MAX as u64 {
            let of = Configuration::new(nodes(0..size));
            for set in 0..1u64 << size {
                let holds = |node: NodeId| set >> node.0 & 1 == 1;
                let majority = 2 * u64::from(set.count_ones()) > size;
                assert_eq!(of.is_won(holds), majority, "{set:b} of {size}");
                assert_eq!(of.agreed(holds), majority);
                assert_eq!(of.is_lost(|node| !holds(node)), !majority);
                assert_eq!(of.is_denied(|node| !holds(node)), !majority);
            }
        }
    }

    #[test]
    fn joint_majorities_meet_every_majority_of_either_half() {
        // Voters 0..n are outgoing, k..k+m are incoming, for all overlaps.
        for (n, m, k) in [(1, 2, 0), (3, 3, 2), (3, 4, 1), (2, 4, 1), (4, 3, 4), (3, 3, 0)] {
            let (outgoing, voters) = (nodes(0..n), nodes(k..k + m));
            let halves = [Configuration::new(outgoing.clone()), Configuration::new(voters.clone())];
            let joint = Configuration { outgoing, ..Configuration::new(voters) };
            let sets = || 0..1u64 << n.max(k + m);
            let within = |set: u64| move |node: NodeId| set >> node.0 & 1 == 1;
            for one in sets().filter(|set| joint.is_won(within(*set))) {
                for half in &halves {
                    for other in sets().filter(|set| half.is_won(within(*set))) {
                        assert!(half.voters.iter().any(|node| within(one & other)(*node)));
                    }
                }
            }
        }
    }

    /// {1,2,3} acknowledged an entry on 1 and 3, and changes to {3,4,5}. Then 1 is down, 3 finds the entry damaged, and
    /// 4 and 5, which never had it, deny it. Under the configuration at the entry their denials do not count.
    #[test]
    fn newcomers_do_not_deny_what_was_committed_before_they_came() {
        let joined_nodes = |node: NodeId| node.0 >= 4;
        assert!(!Configuration::new(nodes(1..=3)).is_denied(joined_nodes));
        let joint = Configuration::new(nodes(1..=3)).changed(at(9), &nodes(3..=5), &[]);
        assert!(joint.is_denied(joined_nodes), "an entry of the joint configuration needed one of them");
        assert!(!joint.is_denied(|node| node.0 <= 2), "and the outgoing voters alone deny nothing");
    }

    #[test]
    fn a_change_of_voters_goes_through_a_joint_configuration() {
        let old = Configuration::new(nodes(1..=3));
        let with_learner = old.changed(at(5), &nodes(1..=3), &nodes([4]));
        assert!(!with_learner.is_joint() && old.may_precede(&with_learner));
        let joint = with_learner.changed(at(8), &nodes([1, 2, 4]), &nodes([3]));
        assert_eq!((joint.voters(), joint.outgoing()), (&nodes([1, 2, 4])[..], &nodes([1, 2, 3])[..]));
        let new = joint.left();
        assert!(
            with_learner.may_precede(&joint) && joint.may_precede(&new) && !with_learner.may_precede(&new)
        );
        assert!(!joint.may_precede(&joint.changed(at(9), &nodes([5]), &[])), "one change at a time");
        assert_eq!((new.voters(), new.learners()), (&nodes([1, 2, 4])[..], &nodes([3])[..]));
        assert_eq!(new.member(NodeId(4)), Some(Member { node: NodeId(4), added: at(5) }));
        assert_eq!(new.member(NodeId(3)), Some(Member::initial(NodeId(3))));
    }

    #[test]
    fn a_node_that_comes_again_is_another_member() {
        let all = Configuration::new(nodes(1..=3));
        let without = all.changed(at(5), &nodes(1..=2), &[]).left();
        let again = without.changed(at(9), &nodes(1..=2), &nodes([3]));
        assert!(!without.names(Member::initial(NodeId(3))) && !again.names(Member::initial(NodeId(3))));
        assert!(again.names(Member { node: NodeId(3), added: at(9) }));
        assert!(!all.may_precede(&again), "the earlier replica has to leave first");
    }

    fn joined_node(node: u64, incarnation: u64) -> JoinedNode {
        JoinedNode { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    #[test]
    fn a_lost_directory_gives_way_once_it_has_no_vote() {
        let (all, two, three) = (nodes(1..=3), nodes(1..=2), nodes([3]));
        let start = Configuration::new(all.clone());
        let other = [joined_node(3, 77)];
        assert_eq!(start.changed_with(at(5), &all, &[], &other), start, "a voter keeps its directory");
        let demoted = start.changed(at(5), &two, &three).left();
        assert!(demoted.names(Member::initial(NodeId(3))));
        let replaced = demoted.changed_with(at(7), &two, &three, &other);
        assert!(demoted.may_precede(&replaced) && !replaced.names(Member::initial(NodeId(3))));
        assert_eq!(replaced.member(NodeId(3)), Some(Member { node: NodeId(3), added: at(7) }));
        assert_eq!(replaced.joined_nodes, other);
        // The node keeps its directory when it becomes a voter again. The directory is dropped when it leaves.
        let voting = replaced.changed(at(9), &all, &[]).left();
        assert_eq!((&voting.joined_nodes[..], voting.voters()), (&other[..], &all[..]));
        assert_eq!(voting.changed(at(12), &two, &[]).left().joined_nodes, []);
        // Neither another directory under the same replica number nor a replaced voter is a valid successor.
        let same_number = Configuration { joined_nodes: vec![joined_node(3, 78)], ..replaced.clone() };
        assert!(!replaced.may_precede(&same_number));
        let voter = Configuration { added: vec![(NodeId(3), at(12))], ..voting.clone() };
        assert!(!voting.may_precede(&voter));
    }

    proptest! {
        #[test]
        fn newcomers_come_back_from_their_bytes(
            ids in proptest::collection::btree_set(10u64..40, 1..20),
        ) {
            let named: Vec<_> = ids.iter().map(|id| joined_node(*id, id + 1)).collect();
            let voters = nodes(1..=3);
            let of = Configuration::new(voters.clone()).changed_with(at(4), &voters, &nodes(ids), &named);
            prop_assert_eq!(&of.joined_nodes, &named);
            let mut bytes = Vec::new();
            of.encode(&mut bytes);
            prop_assert_eq!(Configuration::decode(&mut NumberReader::new(&bytes)), Ok(of));
            for len in 0..bytes.len() {
                prop_assert!(Configuration::decode(&mut NumberReader::new(&bytes[..len])).is_err());
            }
        }

        #[test]
        fn a_configuration_comes_back_from_its_bytes(of in configuration(), index in 1u64..9, learners: bool) {
            // Build it through a change, so that no node is both voter and learner, and only members have numbers.
            let (voters, others) = (nodes(1..=of.voters.len() as u64), nodes(20..20 + of.learners.len() as u64));
            let start = Configuration::new(voters);
            let of = start.changed(at(index), &nodes(2..=of.outgoing.len().min(8) as u64 + 2), if learners { &others } else { &[] });
            let mut bytes = Vec::new();
            of.encode(&mut bytes);
            let mut input = NumberReader::new(&bytes);
            prop_assert_eq!(Configuration::decode(&mut input), Ok(of));
            prop_assert!(input.is_empty());
            for len in 0..bytes.len() {
                prop_assert!(Configuration::decode(&mut NumberReader::new(&bytes[..len])).is_err());
            }
        }
    }
}
