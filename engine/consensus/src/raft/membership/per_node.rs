//! A small map with one value per member.

use super::Member;
use tidelog_types::NodeId;

/// Values by member, in ascending order of nodes. Lookups are linear, because a partition has few members.
#[derive(Clone, Debug)]
pub(crate) struct PerNode<T> {
    values: Vec<(Member, T)>,
}

impl<T> PerNode<T> {
    /// Creates a value for each of `members`, which must be in ascending order of nodes.
    pub(crate) fn new(
        members: impl Iterator<Item = Member>,
        mut value: impl FnMut(Member) -> T,
    ) -> PerNode<T> {
        let mut values = Vec::with_capacity(members.size_hint().1.unwrap_or(0));
        values.extend(members.map(|member| (member, value(member))));
        PerNode { values }
    }

    /// Changes the members to `members`. Remaining members keep their values, and `value` creates those of new members.
    /// A node that left and rejoined is a new member.
    pub(crate) fn set_members(
        &mut self,
        members: impl Iterator<Item = Member>,
        mut value: impl FnMut(Member) -> T,
    ) {
        let mut previous_values = core::mem::take(&mut self.values);
        self.values.extend(members.map(|member| {
            let existing_slot = previous_values.iter().position(|(key, _)| *key == member);
            existing_slot.map_or_else(|| (member, value(member)), |slot| previous_values.swap_remove(slot))
        }));
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&T> {
        self.values.iter().find(|(key, _)| key.node == node).map(|(_, value)| value)
    }

    pub(crate) fn get_mut(&mut self, node: NodeId) -> Option<&mut T> {
        self.values.iter_mut().find(|(key, _)| key.node == node).map(|(_, value)| value)
    }

    pub(crate) fn as_slice(&self) -> &[(Member, T)] {
        &self.values
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Member, &T)> {
        self.values.iter().map(|(member, value)| (*member, value))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (Member, &mut T)> {
        self.values.iter_mut().map(|(member, value)| (*member, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index, Position};

    #[test]
    fn set_members_keeps_values_of_remaining_members() {
        let member_at = |node, added| Member {
            node: NodeId(node),
            added_at: Position::new(Index(added), Generation(added)),
        };
        let mut values =
            PerNode::new([member_at(1, 0), member_at(2, 0), member_at(3, 0)].into_iter(), |member| {
                member.node.0
            });
        // Node 1 stays, node 2 leaves, node 3 rejoins as a new member at entry 8, and node 4 joins.
        values.set_members([member_at(1, 0), member_at(3, 8), member_at(4, 8)].into_iter(), |_| 0);
        assert_eq!(values.as_slice(), [(member_at(1, 0), 1), (member_at(3, 8), 0), (member_at(4, 8), 0)]);
        assert_eq!((values.get(NodeId(1)), values.get(NodeId(2))), (Some(&1), None));
    }
}
