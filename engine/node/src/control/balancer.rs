//! The balancing of leaderships over the nodes, and the draining of a node.
//!
//! **Drained nodes.** An operator drains a node that is to lead nothing. Its replicas report a disk that is *behind*,
//! so that others come first in elections and transfers, and the node transfers its leaderships to voters that are
//! steady. It remains the leader where there is none. A node whose disk is full does the same until there is room.
//!
//! **Balancing.** After a restart, the node that came first leads everything. When no leadership has changed
//! for `replication.balance_after`, a shard that leads more partitions than prefer it transfers the surplus to their
//! preferred nodes. The core's leader levels these preferences over all shards. Each transfer brings one more partition to
//! its preferred node, so leaderships come to rest. The consistent core is not counted: it carries little load.
//!
//! **Moves.** A replica that is to move to another node gets no leadership, because it would only have to transfer it
//! again. Neither does one that lacks its partition's state machine.
//!
//! **Failures.** A node that did not take a partition over is not asked again until all others were. Each check that
//! finds a failure doubles the wait for the next one, because clients wait during a transfer that fails.

use super::{NEVER, ReplicaSet, ReplicaView};
use std::collections::BTreeSet;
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

    /// Returns the transfers of this shard's surplus to the preferred nodes.
    fn balancing_moves(&mut self, clock: Clock, view: &BalancerView<'_, impl ReplicaSet>) -> Vec<LeaderMove> {
        let all = || {
            view.replicas.all().filter_map(|(id, replica)| Some((id, replica, view.map?.held(id)?.preferred)))
        };
        let led = || all().filter(|(_, replica, _)| replica.is_leader() && !replica.is_transferring());
        let surplus =
            led().count().saturating_sub(all().filter(|(.., preferred)| *preferred == self.own).count());
        let wanted = led().map(|(id, _, preferred)| (id, preferred)).filter(|(_, to)| *to != self.own);
        let moves =
            Vec::from_iter(wanted.filter(|it| self.is_open(clock, view, *it)).take(surplus.min(AT_ONCE)));
        if moves.is_empty() {
            self.in_vain.clear(); // the next check may try the failed nodes again
        }
        moves
    }
}

/// Whether a voter of a partition is to stay one and is not plain, as far as the partition map says.
fn keeps_lead(map: Option<&PartitionMap>, (id, node): LeaderMove) -> bool {
    map.and_then(|map| map.order(id)).is_none_or(|order| order.to.voters.contains(&node))
        && !map.is_some_and(|map| map.is_plain(id, node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, P, at, clock, replicas};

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
        let view = BalancerView { replicas, map: None, is_disk_steady: true };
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
    fn only_the_surplus_is_transferred_and_only_to_preferred_voters_that_can_take_it() {
        let cluster = Cluster::new(3, &[&[1, 2, 3], &[2, 1, 3], &[3, 1, 2], &[3, 1, 2]]);
        let targets = |first_leader, behind: &[u64]| {
            let led = FakeReplica {
                behind: crate::control::fixtures::ids(behind),
                ..FakeReplica::leader(&[1, 2, 3])
            };
            let all = replicas([
                FakeReplica { leader: NodeId(first_leader), ..led.clone() },
                led.clone(),
                led.clone(),
                led,
            ]);
            let view = BalancerView { replicas: &all, map: Some(cluster.map()), is_disk_steady: true };
            let moves = LeaderBalancer::new(NodeId(1), Duration::from_secs(1)).check(clock(0), &view);
            Vec::from_iter(moves.into_iter().map(|(_, to)| to.0))
        };
        assert_eq!(
            [targets(1, &[]), targets(1, &[2]), targets(2, &[])],
            [vec![2, 3, 3], vec![3, 3], vec![2, 3]]
        );
    }
}
