//! The balancing of leaderships over the nodes, and the draining of a node.
//!
//! **Drained nodes.** An operator drains a node that is to lead nothing. Its replicas report a disk that is *behind*,
//! so that others come first in elections and transfers, and the node transfers its leaderships to voters that are
//! steady. It remains the leader where there is none. A node whose disk is full does the same until there is room.
//!
//! **Balancing.** After a restart, the node that came first leads everything. When no leadership has changed
//! for `replication.balance_after`, each node counts who leads the partitions that have the same voters. All
//! of these voters hold all of these partitions, so they count the same and find the same moves ([`level`]).
//! Each makes the moves of its own leaderships. Counts over partitions with different voters would differ
//! from node to node, and leaderships could go to and fro for ever. The same holds for partitions that are in one
//! shard on this node and in several on another one. So partitions are counted together if each of their voters has
//! all of them in one shard. The consistent core is not counted: it carries little load, and a node that leads only the
//! core would be idle beside one that leads two partitions.
//!
//! **Moves.** A replica that is to move to another node gets no leadership, because it would only have to transfer it
//! again. Neither does one that lacks its partition's state machine.
//!
//! **Failures.** A node that did not take a partition over is not asked again until all others were. Each check that
//! finds a failure doubles the wait for the next one, because clients wait during a transfer that fails.

use super::{NEVER, ReplicaSet, ReplicaView};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_metadata::PartitionMap;
use tidelog_types::{Clock, Monotonic, NodeId, PartitionId};

/// The maximum number of leaderships that move at once.
const AT_ONCE: usize = 64;
/// The interval between two checks by a drained node that still leads something.
const DRAIN_EVERY: Duration = Duration::from_millis(100);
/// The time for which a disk must be full before the node transfers its leaderships. Usually there is room again at
/// once.
const FULL_FOR: Duration = Duration::from_secs(1);
/// The time for which a disk must have room before the node gets new replicas. A WAL that was just opened does not know
/// yet that there is none.
const ROOM_FOR: Duration = Duration::from_secs(5);
/// The maximum number of doublings of the wait after failures.
const DOUBLINGS_MAX: u32 = 6;

/// A partition, and the node that is to lead it.
type LeaderMove = (PartitionId, NodeId);

/// The inputs of one check.
pub(crate) struct BalancerView<'a, S> {
    pub(crate) replicas: &'a S,
    pub(crate) map: Option<&'a PartitionMap>,
    pub(crate) is_disk_steady: bool,
    /// Partitions whose numbers differ by a multiple of this step share a shard on each of the given nodes.
    pub(crate) step: &'a dyn Fn(&[NodeId]) -> u64,
}

/// The part of a shard that decides which leaderships move.
#[derive(Debug, Default)]
pub(crate) struct LeaderBalancer {
    own: NodeId,
    /// The time without a change of leaders after which they are balanced. Zero means never.
    balance_after: Duration,
    /// Whether the node is drained, so that it does not lead where others can.
    drained: bool,
    /// Whether the disk is full, and since when it has been in that state.
    space: Option<(bool, Monotonic)>,
    /// Whether the disk has been full for so long that other nodes should lead.
    is_full: bool,
    /// The time of the next check.
    look_at: Monotonic,
    /// Transfers that the last check began.
    begun: Vec<LeaderMove>,
    /// Failed transfers of partitions that this node still led at the last check.
    in_vain: BTreeSet<LeaderMove>,
    /// The number of consecutive checks that found a failed transfer.
    failures: u32,
}

impl LeaderBalancer {
    pub(crate) fn new(own: NodeId, balance_after: Duration) -> LeaderBalancer {
        LeaderBalancer { own, balance_after, ..LeaderBalancer::default() }
    }

    /// Drains or undrains this node. A change forgets the earlier transfers.
    pub(crate) fn set_drained(&mut self, now: Monotonic, drained: bool) {
        if self.drained != drained {
            tracing::info!(drained, "an operator decided whether this node may lead partitions");
            let look_at = if drained { now } else { now.after(self.balance_after) };
            let (space, is_full) = (self.space, self.is_full);
            *self = LeaderBalancer {
                drained,
                space,
                is_full,
                look_at,
                ..Self::new(self.own, self.balance_after)
            };
        }
    }

    /// Whether the node is drained.
    pub(crate) const fn is_drained(&self) -> bool {
        self.drained
    }

    /// Whether other nodes are to lead, where they can.
    pub(crate) const fn yields_leadership(&self) -> bool {
        self.drained || self.is_full
    }

    /// Records whether the disk is full. While it stays full, other nodes lead.
    pub(crate) fn note_space(&mut self, now: Monotonic, is_full: bool) {
        self.space = self.space.filter(|(before, _)| *before == is_full).or(Some((is_full, now)));
        let full = self.stable_fullness(now) == Some(true);
        if full != std::mem::replace(&mut self.is_full, full) && full {
            self.look_at = now;
        }
    }

    /// Whether the disk is full, or `None` if that has changed only recently.
    pub(crate) fn stable_fullness(&self, now: Monotonic) -> Option<bool> {
        let lasts =
            |(full, since): &(bool, Monotonic)| now.since(*since) >= if *full { FULL_FOR } else { ROOM_FOR };
        self.space.filter(lasts).map(|(full, _)| full)
    }

    /// Records that a partition's leader has changed.
    pub(crate) fn note_change(&mut self, now: Monotonic) {
        if !self.yields_leadership() {
            self.look_at = now.after(self.wait());
        } else if self.look_at == NEVER {
            self.look_at = now;
        }
    }

    /// The time of the next check, or `None` if the node neither yields nor balances its leaderships.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        (self.yields_leadership() || !self.balance_after.is_zero()).then_some(self.look_at)
    }

    /// Returns the transfers to begin, and schedules the next check.
    pub(crate) fn check(
        &mut self,
        clock: Clock,
        view: &BalancerView<'_, impl ReplicaSet>,
    ) -> Vec<LeaderMove> {
        self.judge(
            |id| view.replicas.led(id).is_some(),
            |id| view.replicas.find(id).is_some_and(ReplicaView::is_transferring),
        );
        let all_succeeded = self.in_vain.is_empty();
        let moves = match self.yields_leadership() {
            true => self.moves_of_drained(clock, view),
            false if view.is_disk_steady => self.balancing_moves(clock, view),
            false => Vec::new(), // leaderships go to other nodes for another reason
        };
        if moves.is_empty() && self.begun.is_empty() && all_succeeded {
            self.failures = 0;
        }
        let rests = self.yields_leadership() && !view.replicas.all().any(|(_, replica)| replica.is_leader());
        self.look_at = if rests { NEVER } else { clock.now.after(self.wait()) };
        moves
    }

    /// Records that a transfer of the last check has begun. The next checks find out how it ends.
    pub(crate) fn note_begun(&mut self, transfer: LeaderMove) {
        self.begun.push(transfer);
    }

    fn wait(&self) -> Duration {
        let wait = if self.yields_leadership() { DRAIN_EVERY } else { self.balance_after };
        wait.saturating_mul(1 << self.failures.min(DOUBLINGS_MAX))
    }

    /// Finds out which of the started transfers have failed. `leads` says whether this node leads a partition, and
    /// `transfers` whether a transfer is in progress.
    fn judge(&mut self, leads: impl Fn(PartitionId) -> bool, transfers: impl Fn(PartitionId) -> bool) {
        self.in_vain.retain(|(id, _)| leads(*id));
        let (under_way, ended): (Vec<LeaderMove>, Vec<LeaderMove>) =
            self.begun.drain(..).partition(|(id, _)| leads(*id) && transfers(*id));
        self.begun = under_way;
        if ended.is_empty() {
            return;
        }
        let before = self.in_vain.len();
        self.in_vain.extend(ended.into_iter().filter(|(id, _)| leads(*id)));
        self.failures = if self.in_vain.len() > before { self.failures + 1 } else { 0 };
    }

    /// Whether `to` could take a partition over now, keeps its replica, and has not failed a transfer of it.
    fn is_open(&self, clock: Clock, view: &BalancerView<'_, impl ReplicaSet>, (id, to): LeaderMove) -> bool {
        !self.in_vain.contains(&(id, to))
            && keeps_lead(view.map, (id, to))
            && view
                .replicas
                .find(id)
                .is_some_and(|replica| replica.successor(clock, &|node| node == to).is_some())
    }

    /// Returns the moves of a drained node: every partition that another voter can lead.
    fn moves_of_drained(
        &mut self,
        clock: Clock,
        view: &BalancerView<'_, impl ReplicaSet>,
    ) -> Vec<LeaderMove> {
        let mut moves = Vec::new();
        for (id, replica) in view.replicas.all() {
            if moves.len() >= AT_ONCE || !replica.is_leader() || replica.is_transferring() {
                continue;
            }
            let open = |node: NodeId| !self.in_vain.contains(&(id, node));
            let stays = replica.successor(clock, &|node| open(node) && keeps_lead(view.map, (id, node)));
            match stays.or_else(|| replica.successor(clock, &open)) {
                Some(to) => moves.push((id, to)),
                // All voters have failed, so the next check starts over.
                None => self.in_vain.retain(|(failed, _)| *failed != id),
            }
        }
        moves
    }

    /// Returns the moves of this node's leaderships that balance the partitions of each set of voters.
    fn balancing_moves(&mut self, clock: Clock, view: &BalancerView<'_, impl ReplicaSet>) -> Vec<LeaderMove> {
        let (own, prefers) = (self.own, |id| view.map?.held(id)?.preferred());
        let mut groups: BTreeMap<(&[NodeId], u64), VoterGroup> = BTreeMap::new();
        let mut steps: BTreeMap<&[NodeId], u64> = BTreeMap::new();
        for (id, replica) in view.replicas.all().filter(|(id, _)| *id != PartitionId::CORE) {
            let voters = replica.configuration().voters();
            let step = *steps.entry(voters).or_insert_with(|| (view.step)(voters));
            let group = groups.entry((voters, id.get() % step)).or_default();
            if let Some(leader) = replica.leader() {
                *group.leads.entry(leader).or_default() += 1;
            }
            if replica.is_leader() && !replica.is_transferring() {
                group.led.push(id);
            }
        }
        let one_group = groups.len() == 1 && steps.values().all(|step| *step == 1);
        let mut moves = Vec::new();
        for ((voters, _), VoterGroup { mut leads, mut led }) in groups {
            let able =
                |node: &NodeId| *node == own || led.iter().any(|id| self.is_open(clock, view, (*id, *node)));
            let able: Vec<NodeId> = voters.iter().copied().filter(able).collect();
            let own_moves = level(&mut leads, &able).into_iter().filter(|(from, _)| *from == own);
            for (_, to) in own_moves.take(AT_ONCE) {
                let open = |id: &PartitionId| self.is_open(clock, view, (*id, to));
                let first = led.iter().position(|id| prefers(*id) == Some(to) && open(id));
                if let Some(at) = first.or_else(|| led.iter().position(open)) {
                    moves.push((led.swap_remove(at), to));
                }
            }
            // If few partitions have the same voters, it matters which node leads one more than the others. The
            // placement's preferred leaders are balanced over all nodes. Only the first node with one more gives it
            // away, because otherwise several could give to the same node.
            let most = leads.values().copied().max().unwrap_or(0);
            let first = leads.iter().find(|(_, leads)| **leads == most).map(|(node, _)| *node);
            if one_group || first != Some(own) {
                continue;
            }
            moves.extend(led.iter().find_map(|id| {
                let to = prefers(*id).filter(|to| *to != own && able.contains(to))?;
                let has_fewer = leads.get(&to).copied().unwrap_or(0) < most;
                (has_fewer && self.is_open(clock, view, (*id, to))).then_some((*id, to))
            }));
        }
        if moves.is_empty() {
            self.in_vain.clear(); // the next check may try the failed nodes again
        }
        moves.truncate(AT_ONCE);
        moves
    }
}

/// Whether a voter of a partition is to stay one and is not plain, as far as the partition map says.
fn keeps_lead(map: Option<&PartitionMap>, (id, node): LeaderMove) -> bool {
    map.and_then(|map| map.order(id)).is_none_or(|order| order.to.voters.contains(&node))
        && !map.is_some_and(|map| map.is_plain(id, node))
}

/// Partitions that have the same voters.
#[derive(Default)]
struct VoterGroup {
    /// The number of these partitions that each node leads.
    leads: BTreeMap<NodeId, usize>,
    /// The partitions that this node leads.
    led: Vec<PartitionId>,
}

/// The moves, from node to node, after which no node leads two partitions more than one that is able to lead.
/// `leads` is changed accordingly. Equal counts give equal moves on every node.
fn level(leads: &mut BTreeMap<NodeId, usize>, able: &[NodeId]) -> Vec<(NodeId, NodeId)> {
    let mut moves = Vec::new();
    loop {
        let most = leads.iter().map(|(node, leads)| (*leads, *node)).max();
        let least = able.iter().map(|node| (leads.get(node).copied().unwrap_or(0), *node)).min();
        let (Some((most, from)), Some((least, to))) = (most, least) else { return moves };
        if most < least + 2 {
            return moves;
        }
        leads.insert(from, most - 1);
        leads.insert(to, least + 1);
        moves.push((from, to));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{FakeReplica, P, at, clock, replicas};
    use proptest::prelude::*;

    fn nodes(leads: &[usize]) -> BTreeMap<NodeId, usize> {
        (1..).map(NodeId).zip(leads.iter().copied()).collect()
    }

    #[test]
    fn one_node_that_leads_everything_shares_it() {
        let mut leads = nodes(&[16, 0, 0]);
        let moves = level(&mut leads, &[1, 2, 3].map(NodeId));
        assert_eq!((leads, moves.len()), (nodes(&[6, 5, 5]), 10));
    }

    #[test]
    fn a_node_that_cannot_lead_gets_nothing() {
        let mut leads = nodes(&[9, 0, 0]);
        level(&mut leads, &[1, 3].map(NodeId));
        assert_eq!(leads, nodes(&[5, 0, 4]));
    }

    #[test]
    fn a_node_whose_disk_stays_full_stands_back_until_there_is_room() {
        let mut balancer = LeaderBalancer { look_at: NEVER, ..LeaderBalancer::default() };
        balancer.note_space(at(100), true);
        balancer.note_space(at(900), false);
        balancer.note_space(at(1000), true);
        assert!(!balancer.yields_leadership(), "there was room meanwhile");
        balancer.note_space(at(2000), true);
        assert!(balancer.yields_leadership() && balancer.look_at == at(2000) && !balancer.is_drained());
        balancer.note_space(at(2100), false);
        assert!(!balancer.yields_leadership());
        assert_eq!(
            (balancer.stable_fullness(at(7000)), balancer.stable_fullness(at(7100))),
            (None, Some(false))
        );
    }

    /// A voter that refuses is not asked again at once, and clients do not wait for it every 100 ms.
    #[test]
    fn a_transfer_that_failed_is_not_repeated_at_once() {
        let (partition, refuses) = (PartitionId(3), NodeId(2));
        let begun = vec![(partition, refuses)];
        let mut balancer = LeaderBalancer { drained: true, begun, ..LeaderBalancer::default() };
        balancer.judge(|_| true, |_| true);
        assert_eq!((balancer.begun.len(), balancer.failures), (1, 0), "it is under way");
        balancer.judge(|_| true, |_| false);
        assert_eq!(balancer.in_vain, [(partition, refuses)].into());
        assert_eq!(balancer.wait(), DRAIN_EVERY * 2);
        balancer.begun.push((partition, NodeId(3)));
        balancer.judge(|_| false, |_| false);
        assert_eq!((balancer.in_vain.len(), balancer.wait()), (0, DRAIN_EVERY), "node 3 has taken over");
    }

    fn check(balancer: &mut LeaderBalancer, ms: u64, replicas: &impl ReplicaSet) -> Vec<LeaderMove> {
        let view = BalancerView { replicas, map: None, is_disk_steady: true, step: &|_| 1 };
        let moves = balancer.check(clock(ms), &view);
        moves.iter().for_each(|transfer| balancer.note_begun(*transfer));
        moves
    }

    #[test]
    fn a_drained_node_tries_each_voter_in_turn_and_rests_when_it_leads_nothing() {
        let mut balancer = LeaderBalancer::new(NodeId(1), Duration::ZERO);
        assert_eq!(balancer.deadline(), None);
        balancer.set_drained(at(0), true);
        let led = replicas([FakeReplica::leader(&[1, 2, 3])]);
        assert_eq!(check(&mut balancer, 0, &led), [(P, NodeId(2))]);
        assert_eq!(check(&mut balancer, 100, &led), [(P, NodeId(3))]);
        let taken_over = replicas([FakeReplica { leader: NodeId(3), ..FakeReplica::leader(&[1, 2, 3]) }]);
        assert_eq!((check(&mut balancer, 300, &taken_over), balancer.deadline()), (vec![], Some(NEVER)));
    }

    #[test]
    fn leaderships_go_only_to_voters_that_can_take_them() {
        let led =
            replicas(vec![FakeReplica { behind: vec![NodeId(2)], ..FakeReplica::leader(&[1, 2, 3]) }; 6]);
        let moves = check(&mut LeaderBalancer::new(NodeId(1), Duration::from_secs(1)), 0, &led);
        assert_eq!(moves.iter().map(|(_, to)| to.0).collect::<Vec<_>>(), [3, 3, 3]);
    }

    proptest! {
        /// There are only as many moves as necessary, and none if the counts are level, so leaderships come to rest.
        #[test]
        fn leaderships_are_level_after_the_moves(counts in prop::collection::vec(0usize..40, 1..8)) {
            let before = nodes(&counts);
            let able: Vec<NodeId> = before.keys().copied().collect();
            let mut after = before.clone();
            let moves = level(&mut after, &able);
            let (most, least) = (after.values().max().unwrap(), after.values().min().unwrap());
            prop_assert!(most - least < 2);
            prop_assert_eq!(after.values().sum::<usize>(), counts.iter().sum::<usize>());
            let gained: usize = after.iter().map(|(node, leads)| leads.saturating_sub(before[node])).sum();
            prop_assert_eq!(moves.len(), gained, "no leadership moves twice");
            prop_assert_eq!(level(&mut after, &able), []);
        }
    }
}
