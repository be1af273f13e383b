//! A partition's configuration: its members, and every decision that a majority of them makes.
//!
//! A configuration is *joint* while a partition moves from one set of voters to another. A decision then needs a
//! majority of the incoming voters and a majority of the outgoing voters, so neither set decides alone.
//!
//! | Question | Answered by |
//! |---|---|
//! | Up to which entry is the log durable on a majority? | [`Configuration::majority_value`] over acknowledged indexes |
//! | Which heartbeat round has a majority acknowledged, and when was it sent (check-quorum)? | `majority_value` over rounds, and over send times |
//! | What time have the clocks of a majority reached? | `majority_value` over clocks |
//! | Is a candidate elected? Would it be (pre-vote)? Are there enough healthy disks to transfer leadership? | [`Configuration::has_majority`] |
//! | Can a candidate still be elected? | [`Configuration::blocks_majority`] |
//! | Is it certain that a corrupt entry was never committed? | [`Configuration::is_denied`] |
//!
//! Learners receive the log but count for none of these.
//!
//! A configuration lists each node once. A node that leaves and rejoins is a different [`Member`], because its log was
//! deleted in between, and a late acknowledgement from the earlier replica must not count for the new one.
//!
//! A learner whose data directory is lost can be replaced in one step by a new directory on the same node. The replica
//! in the new directory is a different member. A voter must be demoted to a learner first.

use super::joined_node::{self, JoinedNode};
use crate::codec::{DecodeError, NumberReader, put_u64};
use crate::raft::quorum;
use tidelog_types::limits::{LEARNERS_MAX, VOTERS_MAX};
use tidelog_types::{Generation, Index, NodeId, Position};

/// The identity of one replica of a partition: its node, and the entry that added it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Member {
    /// The node that hosts the replica.
    pub node: NodeId,
    /// The entry that added the member, or [`Position::ZERO`] for an initial member. Of two replicas on one node, the
    /// later one has the higher position, even if the earlier one's entry was truncated.
    pub added_at: Position,
}

impl Member {
    /// Returns the initial member on `node`.
    pub const fn initial(node: NodeId) -> Member {
        Member { node, added_at: Position::ZERO }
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
    /// The voters. In a joint configuration, these are the incoming voters.
    voters: Vec<NodeId>,
    /// The outgoing voters; empty unless the configuration is joint.
    outgoing: Vec<NodeId>,
    /// Members without a vote. In a joint configuration, this includes outgoing voters that will become learners.
    learners: Vec<NodeId>,
    /// For each member that is not an initial member, the position of the entry that added it.
    added: Vec<(NodeId, Position)>,
    /// The data directories of members on nodes that joined after bootstrap, in ascending order.
    joined_nodes: Vec<JoinedNode>,
}

impl Configuration {
    /// Creates a configuration without learners.
    ///
    /// # Panics
    /// If there are not 1 to 9 voters in ascending order. The caller must have checked this.
    pub fn new(voters: Vec<NodeId>) -> Configuration {
        assert!(
            (1..=VOTERS_MAX).contains(&voters.len()),
            "a configuration must have 1 to {VOTERS_MAX} voters, not {}",
            voters.len()
        );
        assert!(voters.is_sorted_by(|a, b| a < b), "voters must be sorted and distinct");
        let joined_nodes = Vec::new();
        Configuration { voters, outgoing: Vec::new(), learners: Vec::new(), added: Vec::new(), joined_nodes }
    }

    /// Creates the initial configuration of a newly created partition. `joined_nodes` lists the data directories of the
    /// voters on nodes that joined after bootstrap. The lists may be in any order.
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

    /// Returns the configuration for the entry at position `at` that changes the members to `voters` and `learners`,
    /// each in ascending order. If the voters change, the result is joint, and [`Self::leave_joint`] gives its
    /// successor.
    pub fn with_members(&self, at: Position, voters: &[NodeId], learners: &[NodeId]) -> Configuration {
        self.with_joined_members(at, voters, learners, &[])
    }

    /// Like `with_members`, but supports members on nodes that joined after bootstrap.
    ///
    /// `joined_nodes` lists the data directories of such nodes. It is needed for nodes that are not members yet, and
    /// for learners whose data directory is being replaced. Listing a directory for an existing voter has no effect.
    pub fn with_joined_members(
        &self,
        at: Position,
        voters: &[NodeId],
        learners: &[NodeId],
        joined_nodes: &[JoinedNode],
    ) -> Configuration {
        let outgoing = if voters == self.voters { Vec::new() } else { self.voters.clone() };
        let added = Vec::new();
        let next_joined = Vec::new();
        let voters = voters.to_vec();
        let learners = learners.to_vec();
        let mut next = Configuration { voters, outgoing, learners, added, joined_nodes: next_joined };
        for node in next.members() {
            let existing_member = self.member(node);
            let current_directory = self.joined_node(node);
            let requested_directory =
                joined_nodes.iter().find(|joined_node| joined_node.node == node).copied();
            let is_same_directory = requested_directory.is_none_or(|requested_directory| {
                current_directory.is_some_and(|current_directory| {
                    current_directory.incarnation == requested_directory.incarnation
                })
            });
            let is_replaced = !is_same_directory && self.is_learner(node) && next.is_learner(node);
            let (added_at, joined_node) = match existing_member {
                Some(member) if !is_replaced => (member.added_at, current_directory),
                _ => (at, requested_directory),
            };
            if added_at != Position::ZERO {
                next.added.push((node, added_at));
            }
            next.joined_nodes.extend(joined_node);
        }
        next
    }

    /// Returns the configuration that follows this joint configuration, without the outgoing voters.
    pub fn leave_joint(&self) -> Configuration {
        let mut next = Configuration { outgoing: Vec::new(), ..self.clone() };
        let members = next.members();
        next.added.retain(|(node, _)| members.contains(node));
        next.joined_nodes.retain(|joined_node| members.contains(&joined_node.node));
        next
    }

    /// Returns the configuration for the entry at position `at` that recovers from a lost quorum, with `node` as the
    /// only voter. `node` becomes a new member, so messages for its earlier replica do not reach it. The other members
    /// in `retained` become learners and keep their identity.
    pub fn after_recovery(&self, at: Position, node: NodeId, retained: &[NodeId]) -> Configuration {
        let learners = self.members().into_iter().filter(|other| *other != node && retained.contains(other));
        let mut next = Configuration { learners: learners.collect(), ..Configuration::new(vec![node]) };
        for member in next.members() {
            let added =
                if member == node { Some(at) } else { self.member(member).map(|retained| retained.added_at) };
            next.added.extend(added.filter(|added| *added != Position::ZERO).map(|added| (member, added)));
            next.joined_nodes.extend(self.joined_node(member));
        }
        next
    }

    /// Whether the configuration has a single voter, and that voter was added by an entry.
    pub(crate) fn is_single_added_voter(&self) -> bool {
        !self.is_joint()
            && matches!(self.voters[..], [voter] if self.added.iter().any(|(node, _)| *node == voter))
    }

    /// Whether `next` may directly follow this configuration. If so, every majority of one intersects every majority of
    /// the other.
    pub fn may_precede(&self, next: &Configuration) -> bool {
        let directory = |configuration: &Configuration, node| {
            configuration.joined_node(node).map(|joined_node| joined_node.incarnation)
        };
        let is_valid_successor = |member: &Member| match self.member(member.node) {
            None => true,
            Some(existing) if existing.added_at == member.added_at => {
                directory(self, member.node) == directory(next, member.node)
            }
            Some(existing) => {
                let stays_learner = self.is_learner(member.node) && next.is_learner(member.node);
                stays_learner
                    && existing.added_at < member.added_at
                    && next.joined_node(member.node).is_some()
            }
        };
        let quorums_overlap = if next.is_joint() {
            !self.is_joint() && next.outgoing == self.voters
        } else {
            next.voters == self.voters
        };
        quorums_overlap
            && next
                .members()
                .iter()
                .filter_map(|node| next.member(*node))
                .all(|member| is_valid_successor(&member))
    }

    /// The voters. In a joint configuration, these are the incoming voters.
    pub fn voters(&self) -> &[NodeId] {
        &self.voters
    }

    /// The outgoing voters. Empty unless the configuration is joint.
    pub fn outgoing(&self) -> &[NodeId] {
        &self.outgoing
    }

    /// The members that receive the log but do not vote. In a joint configuration, they may still be outgoing voters.
    pub fn learners(&self) -> &[NodeId] {
        &self.learners
    }

    /// Whether the partition is moving from one set of voters to another (joint consensus).
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether the node is an incoming or outgoing voter.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.outgoing.contains(&node)
    }

    /// Whether the node is a learner, and neither an incoming nor an outgoing voter.
    fn is_learner(&self, node: NodeId) -> bool {
        self.learners.contains(&node) && !self.is_voter(node)
    }

    /// Returns the data directory of a member whose node joined after bootstrap.
    pub fn joined_node(&self, node: NodeId) -> Option<JoinedNode> {
        self.joined_nodes.iter().find(|joined_node| joined_node.node == node).copied()
    }

    /// Returns the member on `node`, if there is one.
    pub fn member(&self, node: NodeId) -> Option<Member> {
        let added = || {
            self.added.iter().find(|(other, _)| *other == node).map_or(Position::ZERO, |(_, added)| *added)
        };
        (self.is_voter(node) || self.learners.contains(&node)).then(|| Member { node, added_at: added() })
    }

    /// Whether exactly this replica, and not just some replica on its node, is a member.
    pub fn contains(&self, member: Member) -> bool {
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
    pub fn majority_value<T: Ord + Copy + Default>(&self, value: impl Fn(NodeId) -> T) -> T {
        let set_value = |set: &[NodeId]| quorum::majority_value_by(set, &value);
        if self.outgoing.is_empty() {
            set_value(&self.voters)
        } else {
            set_value(&self.voters).min(set_value(&self.outgoing))
        }
    }

    /// Whether the voters for which `granted` holds form a majority.
    pub fn has_majority(&self, granted: impl Fn(NodeId) -> bool) -> bool {
        self.voter_sets().all(|set| quorum::has_majority(count(set, &granted), set.len()))
    }

    /// Whether the voters for which `rejected` holds make a majority impossible.
    pub fn blocks_majority(&self, rejected: impl Fn(NodeId) -> bool) -> bool {
        self.voter_sets().any(|set| quorum::blocks_majority(count(set, &rejected), set.len()))
    }

    /// Whether so many voters deny an entry that it was never committed and never will be. `denies` tells whether a
    /// voter has denied the entry. Call this on the configuration in force *at that entry*. In a joint configuration
    /// only the denials of incoming voters count, because once the outgoing voters have left, the others can commit the
    /// entry without them.
    pub fn is_denied(&self, denies: impl Fn(NodeId) -> bool) -> bool {
        quorum::blocks_majority(count(&self.voters, &denies), self.voters.len())
    }

    /// Appends the encoding: five lists, each preceded by its length.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for list in [&self.voters, &self.outgoing, &self.learners] {
            put_u64(out, list.len() as u64);
            list.iter().for_each(|node| put_u64(out, node.0));
        }
        put_u64(out, self.added.len() as u64);
        for (node, added) in &self.added {
            put_u64(out, node.0);
            put_u64(out, added.index.0);
            put_u64(out, added.generation.0);
        }
        put_u64(out, self.joined_nodes.len() as u64);
        self.joined_nodes.iter().for_each(|joined_node| joined_node.encode(out));
    }

    /// The maximum number of bytes that [`Self::encode`] appends: five list lengths, and six numbers for each member:
    /// its ID, the entry that added it (three numbers) and its directory (two). Each number takes 8 bytes.
    pub(crate) const BYTES_MAX: usize = 8 * (5 + 6 * (2 * VOTERS_MAX + LEARNERS_MAX));

    /// Decodes a configuration.
    ///
    /// # Errors
    /// If the bytes are not a valid configuration.
    pub(crate) fn decode(input: &mut NumberReader<'_>) -> Result<Configuration, DecodeError> {
        // A node ID is one number. An item of `added` is a node ID, an index and a generation.
        let node_id_bytes = 8;
        let added_item_bytes = 24;
        let mut read_list = |max: usize| {
            let count = input.count(node_id_bytes)?;
            let nodes = (0..count.min(max + 1)).map(|_| input.number().map(NodeId));
            let nodes: Vec<NodeId> = nodes.collect::<Result<_, _>>()?;
            let is_valid = count <= max && nodes.is_sorted_by(|a, b| a < b) && !nodes.contains(&NodeId(0));
            if is_valid { Ok(nodes) } else { Err(DecodeError::Contradiction("members")) }
        };
        let voters = read_list(VOTERS_MAX)?;
        let outgoing = read_list(VOTERS_MAX)?;
        let learners = read_list(LEARNERS_MAX)?;
        let mut added = Vec::new();
        for _ in 0..input.count(added_item_bytes)? {
            let node = NodeId(input.number()?);
            added.push((node, Position::new(Index(input.number()?), Generation(input.number()?))));
        }
        let count = input.count(8 * joined_node::ENCODED_WORDS)?;
        let joined_nodes = (0..count).map(|_| JoinedNode::decode(input)).collect::<Result<_, _>>()?;
        let decoded = Configuration { voters, outgoing, learners, added, joined_nodes };
        let joined_nodes_valid = decoded.joined_nodes.is_sorted_by(|a, b| a.node < b.node)
            && decoded.joined_nodes.iter().all(|joined_node| decoded.member(joined_node.node).is_some());
        let added_valid = decoded.added.is_sorted_by(|a, b| a.0 < b.0)
            && decoded
                .added
                .iter()
                .all(|(node, added)| *added != Position::ZERO && decoded.member(*node).is_some());
        let roles_disjoint = !decoded.learners.iter().any(|node| decoded.voters.contains(node));
        let is_valid = added_valid
            && joined_nodes_valid
            && roles_disjoint
            && !decoded.voters.is_empty()
            && decoded.outgoing != decoded.voters;
        if is_valid { Ok(decoded) } else { Err(DecodeError::Contradiction("members")) }
    }

    /// Whether [`Self::decode`] accepts the encoding of this configuration.
    pub(crate) fn round_trips(&self) -> bool {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        Configuration::decode(&mut NumberReader::new(&bytes)).is_ok_and(|decoded| decoded == *self)
    }

    /// Returns the voter sets that each need their own majority: one set, or two in a joint configuration.
    fn voter_sets(&self) -> impl Iterator<Item = &[NodeId]> {
        [self.voters.as_slice(), &self.outgoing].into_iter().filter(|set| !set.is_empty())
    }
}

fn count(set: &[NodeId], predicate: impl Fn(NodeId) -> bool) -> usize {
    set.iter().filter(|node| predicate(**node)).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidelog_types::Incarnation;

    fn position_at(index: u64) -> Position {
        Position::new(Index(index), Generation(1))
    }

    fn nodes(ids: impl IntoIterator<Item = u64>) -> Vec<NodeId> {
        ids.into_iter().map(NodeId).collect()
    }

    /// Generates voters, outgoing voters (none unless joint) and learners from the nodes 0..12.
    fn configuration() -> impl Strategy<Value = Configuration> {
        let node_ids: Vec<u64> = (0..12).collect();
        let subset = |from, to| proptest::sample::subsequence(node_ids.clone(), from..=to).prop_map(nodes);
        (subset(1, VOTERS_MAX), subset(1, VOTERS_MAX), subset(0, 3), any::<bool>()).prop_map(
            |(voters, outgoing, learners, joint)| {
                let outgoing = if joint { outgoing } else { Vec::new() };
                Configuration { voters, outgoing, learners, added: Vec::new(), joined_nodes: Vec::new() }
            },
        )
    }

    /// The reference definition: more than half of the voters, and of the outgoing voters if there are any.
    fn is_majority(config: &Configuration, predicate: impl Fn(NodeId) -> bool) -> bool {
        let more_than_half = |set: &[NodeId]| {
            let matching = set.iter().filter(|node| predicate(**node)).count();
            2 * matching > set.len()
        };
        more_than_half(&config.voters) && (config.outgoing.is_empty() || more_than_half(&config.outgoing))
    }

    proptest! {
        /// Covers commit indexes, heartbeat rounds, check-quorum times and clocks.
        #[test]
        fn majority_value_matches_reference_definition(config in configuration(), values in proptest::array::uniform12(0u64..6)) {
            let value = |node: NodeId| values[node.0 as usize];
            let majority_value = config.majority_value(value);
            prop_assert!(is_majority(&config, |node| value(node) >= majority_value));
            prop_assert!(!is_majority(&config, |node| value(node) > majority_value));
        }

        /// Covers votes, pre-votes and leadership transfers.
        #[test]
        fn vote_outcomes_match_reference_definition(config in configuration(), granted in proptest::array::uniform12(any::<bool>())) {
            let grants = |node: NodeId| granted[node.0 as usize];
            prop_assert_eq!(config.has_majority(grants), is_majority(&config, grants));
            prop_assert_eq!(config.blocks_majority(grants), !is_majority(&config, |node| !grants(node)));
        }

        /// Only incoming voters count for denials. No majority can have an entry that they deny.
        #[test]
        fn entry_is_denied_when_incoming_majority_cannot_have_it(
            config in configuration(), denied in proptest::array::uniform12(any::<bool>()),
        ) {
            let has_entry = |node: NodeId| !denied[node.0 as usize];
            let incoming = Configuration::new(config.voters.clone());
            prop_assert_eq!(config.is_denied(|node| !has_entry(node)), !is_majority(&incoming, has_entry));
            prop_assert!(!config.is_denied(|node| !has_entry(node)) || !is_majority(&config, has_entry));
        }

        #[test]
        fn members_lists_each_voter_and_learner_once(config in configuration()) {
            let members = config.members();
            prop_assert!(members.is_sorted_by(|a, b| a < b));
            for node in nodes(0..12) {
                let is_member = config.is_voter(node) || config.learners.contains(&node);
                prop_assert_eq!(members.contains(&node), is_member);
            }
        }
    }

    /// Checks the same definition exhaustively, for every size and every subset of voters.
    #[test]
    fn quorums_are_correct_for_every_voter_subset() {
        for size in 1..=VOTERS_MAX as u64 {
            let config = Configuration::new(nodes(0..size));
            for set in 0..1u64 << size {
                let in_set = |node: NodeId| set >> node.0 & 1 == 1;
                let majority = 2 * u64::from(set.count_ones()) > size;
                assert_eq!(config.has_majority(in_set), majority, "{set:b} of {size}");
                assert_eq!(config.majority_value(in_set), majority);
                assert_eq!(config.blocks_majority(|node| !in_set(node)), !majority);
                assert_eq!(config.is_denied(|node| !in_set(node)), !majority);
            }
        }
    }

    #[test]
    fn joint_majorities_intersect_majorities_of_both_voter_sets() {
        // The nodes 0..n are the outgoing voters and k..k+m the incoming ones, with various overlaps. A set of nodes is
        // a bit mask.
        for (n, m, k) in [(1, 2, 0), (3, 3, 2), (3, 4, 1), (2, 4, 1), (4, 3, 4), (3, 3, 0)] {
            let outgoing = nodes(0..n);
            let voters = nodes(k..k + m);
            let simple_configs = [Configuration::new(outgoing.clone()), Configuration::new(voters.clone())];
            let joint = Configuration { outgoing, ..Configuration::new(voters) };
            let sets = || 0..1u64 << n.max(k + m);
            let in_set = |set: u64| move |node: NodeId| set >> node.0 & 1 == 1;
            for joint_set in sets().filter(|set| joint.has_majority(in_set(*set))) {
                for simple_config in &simple_configs {
                    for simple_set in sets().filter(|set| simple_config.has_majority(in_set(*set))) {
                        assert!(
                            simple_config.voters.iter().any(|node| in_set(joint_set & simple_set)(*node))
                        );
                    }
                }
            }
        }
    }

    /// The voters {1,2,3} commit an entry that is on nodes 1 and 3, and then change to {3,4,5}. Node 1 goes down, node
    /// 3 finds the entry corrupt, and nodes 4 and 5, which never had it, deny it. Their denials do not count under the
    /// configuration at that entry.
    #[test]
    fn new_members_cannot_deny_earlier_committed_entries() {
        let is_new_member = |node: NodeId| node.0 >= 4;
        assert!(!Configuration::new(nodes(1..=3)).is_denied(is_new_member));
        let joint = Configuration::new(nodes(1..=3)).with_members(position_at(9), &nodes(3..=5), &[]);
        assert!(
            joint.is_denied(is_new_member),
            "an entry of the joint configuration needed one of the new members"
        );
        assert!(!joint.is_denied(|node| node.0 <= 2), "the outgoing voters alone cannot deny an entry");
    }

    #[test]
    fn voter_change_passes_through_joint_configuration() {
        let old = Configuration::new(nodes(1..=3));
        let with_learner = old.with_members(position_at(5), &nodes(1..=3), &nodes([4]));
        assert!(!with_learner.is_joint() && old.may_precede(&with_learner));
        let joint = with_learner.with_members(position_at(8), &nodes([1, 2, 4]), &nodes([3]));
        assert_eq!((joint.voters(), joint.outgoing()), (&nodes([1, 2, 4])[..], &nodes([1, 2, 3])[..]));
        let new = joint.leave_joint();
        assert!(
            with_learner.may_precede(&joint) && joint.may_precede(&new) && !with_learner.may_precede(&new)
        );
        assert!(
            !joint.may_precede(&joint.with_members(position_at(9), &nodes([5]), &[])),
            "one change at a time"
        );
        assert_eq!((new.voters(), new.learners()), (&nodes([1, 2, 4])[..], &nodes([3])[..]));
        assert_eq!(new.member(NodeId(4)), Some(Member { node: NodeId(4), added_at: position_at(5) }));
        assert_eq!(new.member(NodeId(3)), Some(Member::initial(NodeId(3))));
    }

    #[test]
    fn readded_node_is_a_different_member() {
        let three_voters = Configuration::new(nodes(1..=3));
        let without_node_3 = three_voters.with_members(position_at(5), &nodes(1..=2), &[]).leave_joint();
        let readded = without_node_3.with_members(position_at(9), &nodes(1..=2), &nodes([3]));
        assert!(
            !without_node_3.contains(Member::initial(NodeId(3)))
                && !readded.contains(Member::initial(NodeId(3)))
        );
        assert!(readded.contains(Member { node: NodeId(3), added_at: position_at(9) }));
        assert!(!three_voters.may_precede(&readded), "the earlier replica has to leave first");
    }

    fn joined_node(node: u64, incarnation: u64) -> JoinedNode {
        JoinedNode { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    #[test]
    fn lost_directory_is_replaceable_only_as_learner() {
        let all_nodes = nodes(1..=3);
        let nodes_1_and_2 = nodes(1..=2);
        let node_3 = nodes([3]);
        let start = Configuration::new(all_nodes.clone());
        let new_directory = [joined_node(3, 77)];
        assert_eq!(
            start.with_joined_members(position_at(5), &all_nodes, &[], &new_directory),
            start,
            "a voter keeps its directory"
        );
        let demoted = start.with_members(position_at(5), &nodes_1_and_2, &node_3).leave_joint();
        assert!(demoted.contains(Member::initial(NodeId(3))));
        let replaced = demoted.with_joined_members(position_at(7), &nodes_1_and_2, &node_3, &new_directory);
        assert!(demoted.may_precede(&replaced) && !replaced.contains(Member::initial(NodeId(3))));
        assert_eq!(replaced.member(NodeId(3)), Some(Member { node: NodeId(3), added_at: position_at(7) }));
        assert_eq!(replaced.joined_nodes, new_directory);
        // The node keeps its directory when it becomes a voter again. The directory is dropped when it leaves.
        let promoted = replaced.with_members(position_at(9), &all_nodes, &[]).leave_joint();
        assert_eq!((&promoted.joined_nodes[..], promoted.voters()), (&new_directory[..], &all_nodes[..]));
        assert_eq!(
            promoted.with_members(position_at(12), &nodes_1_and_2, &[]).leave_joint().joined_nodes,
            []
        );
        // Neither a different directory under the same member identity nor a replaced voter is a valid successor.
        let same_member = Configuration { joined_nodes: vec![joined_node(3, 78)], ..replaced.clone() };
        assert!(!replaced.may_precede(&same_member));
        let replaced_voter = Configuration { added: vec![(NodeId(3), position_at(12))], ..promoted.clone() };
        assert!(!promoted.may_precede(&replaced_voter));
    }

    proptest! {
        #[test]
        fn joined_nodes_round_trip(
            ids in proptest::collection::btree_set(10u64..40, 1..20),
        ) {
            let joined: Vec<_> = ids.iter().map(|id| joined_node(*id, id + 1)).collect();
            let voters = nodes(1..=3);
            let config = Configuration::new(voters.clone()).with_joined_members(position_at(4), &voters, &nodes(ids), &joined);
            prop_assert_eq!(&config.joined_nodes, &joined);
            let mut bytes = Vec::new();
            config.encode(&mut bytes);
            prop_assert_eq!(Configuration::decode(&mut NumberReader::new(&bytes)), Ok(config));
            for len in 0..bytes.len() {
                prop_assert!(Configuration::decode(&mut NumberReader::new(&bytes[..len])).is_err());
            }
        }

        #[test]
        fn configuration_round_trips(config in configuration(), index in 1u64..9, has_learners: bool) {
            // Build the configuration through a change, so that no node is both voter and learner, and only members
            // have an `added` position.
            let voters = nodes(1..=config.voters.len() as u64);
            let learners = nodes(20..20 + config.learners.len() as u64);
            let start = Configuration::new(voters);
            let config = start.with_members(position_at(index), &nodes(2..=config.outgoing.len().min(8) as u64 + 2), if has_learners { &learners } else { &[] });
            let mut bytes = Vec::new();
            config.encode(&mut bytes);
            let mut input = NumberReader::new(&bytes);
            prop_assert_eq!(Configuration::decode(&mut input), Ok(config));
            prop_assert!(input.is_empty());
            for len in 0..bytes.len() {
                prop_assert!(Configuration::decode(&mut NumberReader::new(&bytes[..len])).is_err());
            }
        }
    }
}
