//! Balances partition leadership across nodes, and moves leadership away from a drained node.
//!
//! This module decides *when* the state of the shard calls for transfers. Whether a voter is fit enough to be the
//! target is decided by [`TransferCause`].
//!
//! **Drained nodes.** An operator drains a node so that it leads no partition. The node then transfers its leaderships
//! to fitter voters, and remains the leader of a partition that has none. A node whose disk is full does the same until
//! space is freed, and so does a node whose disk lags behind those of its followers.
//!
//! **Balancing.** After a restart, the first node to come up leads every partition. Once no leader has changed for
//! `replication.balance_after`, a shard that leads more partitions than it is the preferred leader of transfers the
//! surplus to their preferred leaders. The partition map names one preferred leader for each partition, and the leader
//! of the consistent core spreads them evenly over all shards. Each transfer brings one more partition to its preferred
//! leader, so balancing converges. The consistent core's own partition is not counted, because it carries little load.
//!
//! **Cut links.** A link is *cut* if two running nodes cannot reach each other (a partial network partition). A
//! follower at the other end of a leader's cut link receives no entries, so the leadership moves to a voter that has
//! fewer cut links, even if balancing is off. Balancing never chooses a voter that has a cut link, so the leadership
//! moves back only when the link works again.
//!
//! **Moves.** Leadership is not transferred to a replica that is about to move to another node, because that replica
//! would have to pass the leadership on again. Nor is it transferred to a log-only replica, which does not run its
//! partition's state machine.
//!
//! **Failures.** After a failed transfer, the same target is not tried again until all other nodes have been tried.
//! Each check that finds a failure doubles the interval to the next check, because clients are blocked during a
//! transfer that fails.

use super::{LinkMonitor, NEVER, ReplicaView, ReplicaViews};
use std::collections::BTreeSet;
use std::time::Duration;
use tidelog_consensus::TransferCause;
use tidelog_metadata::PartitionMap;
use tidelog_types::{Clock, Monotonic, NodeId, PartitionId};

/// The maximum number of leadership transfers that one check starts.
const TRANSFERS_MAX: usize = 64;
/// The same limit for a shard whose disk lags, which may soon run out of room for appends. It equals the default of
/// `Options::campaigns_max`, the number of a shard's replicas that may campaign at once.
const URGENT_TRANSFERS_MAX: usize = 512;
/// The interval between checks on a node that still leads a partition although it is drained or has a cut link.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a disk must stay full before the node transfers its leaderships, because space is usually freed at once.
const DISK_FULL_DEBOUNCE: Duration = Duration::from_secs(1);
/// How long a disk must have free space before the node is assigned new replicas, because a WAL that was just opened
/// does not know yet that the disk is full.
const DISK_FREE_DEBOUNCE: Duration = Duration::from_secs(5);
/// The maximum number of times that the check interval doubles after failed transfers.
const BACKOFF_DOUBLINGS_MAX: u32 = 6;

/// A leadership transfer: the partition and the target node.
type LeaderTransfer = (PartitionId, NodeId);

/// The inputs of one `LeaderBalancer::check`.
pub(crate) struct BalancerView<'a, S> {
    pub(crate) replicas: &'a S,
    pub(crate) map: Option<&'a PartitionMap>,
    pub(crate) is_disk_healthy: bool,
    pub(crate) links: &'a LinkMonitor,
}

/// Decides which of a shard's leaderships are transferred to other nodes.
#[derive(Debug, Default)]
pub(crate) struct LeaderBalancer {
    local_node: NodeId,
    /// How long leaders must stay unchanged before they are balanced. Zero disables balancing.
    balance_after: Duration,
    /// Whether the node is drained, so that it does not lead where others can.
    drained: bool,
    /// Whether the disk is full, and since when it has been in that state.
    disk_state: Option<(bool, Monotonic)>,
    /// Whether the disk has been full for so long that other nodes should lead.
    is_stably_full: bool,
    /// Whether the disk is much slower than those of the followers.
    is_disk_lagging: bool,
    /// Whether this shard cannot reach a node that others reach.
    has_cut_link: bool,
    /// The time of the next check.
    next_check_at: Monotonic,
    /// Transfers that have started and whose outcome is not known yet.
    in_progress: Vec<LeaderTransfer>,
    /// Failed transfers of partitions that this node still led at the last check.
    failed: BTreeSet<LeaderTransfer>,
    /// The number of consecutive checks that found a failed transfer.
    consecutive_failures: u32,
}

impl LeaderBalancer {
    pub(crate) fn new(local_node: NodeId, balance_after: Duration) -> LeaderBalancer {
        LeaderBalancer { local_node, balance_after, ..LeaderBalancer::default() }
    }

    /// Drains or undrains this node. A change resets the record of earlier transfers.
    pub(crate) fn set_drained(&mut self, now: Monotonic, drained: bool) {
        if self.drained != drained {
            tracing::info!(drained, "an operator changed the drain state of this node");
            let next_check_at = if drained { now } else { now.after(self.balance_after) };
            let disk_state = self.disk_state;
            let is_stably_full = self.is_stably_full;
            // `has_cut_link` is recorded again at the next check of the links, which then reschedules the balancer.
            *self = LeaderBalancer {
                drained,
                disk_state,
                is_stably_full,
                is_disk_lagging: self.is_disk_lagging,
                next_check_at,
                ..Self::new(self.local_node, self.balance_after)
            };
        }
    }

    /// Whether the node is drained.
    pub(crate) const fn is_drained(&self) -> bool {
        self.drained
    }

    /// Whether this node gives up its leaderships wherever another node can lead.
    const fn yields_leadership(&self) -> bool {
        self.is_drained_or_full() || self.is_disk_lagging
    }

    /// Whether the node is drained, or its disk has been full for so long that other nodes should lead.
    pub(crate) const fn is_drained_or_full(&self) -> bool {
        self.drained || self.is_stably_full
    }

    /// The cause of the transfers that [`Self::check`] returns now. The most urgent one wins.
    pub(crate) const fn cause(&self) -> TransferCause {
        match () {
            () if self.is_disk_lagging => TransferCause::DiskLagging,
            () if self.is_stably_full => TransferCause::DiskFull,
            () if self.drained => TransferCause::Drained,
            () if self.has_cut_link => TransferCause::CutLink,
            () => TransferCause::Balancing,
        }
    }

    /// Records whether the disk is much slower than those of the followers. While it is, other nodes lead.
    pub(crate) fn record_disk_lag(&mut self, now: Monotonic, is_lagging: bool) {
        if std::mem::replace(&mut self.is_disk_lagging, is_lagging) != is_lagging {
            self.next_check_at = if is_lagging { now } else { now.after(self.check_interval()) };
        }
    }

    /// Records whether the disk is full. While it stays full, other nodes lead.
    pub(crate) fn record_disk_full(&mut self, now: Monotonic, is_full: bool) {
        self.disk_state =
            self.disk_state.filter(|(was_full, _)| *was_full == is_full).or(Some((is_full, now)));
        let is_stably_full = self.debounced_disk_full(now) == Some(true);
        // If the disk has just become stably full, check at once, so that the leaderships move away without delay.
        if is_stably_full != std::mem::replace(&mut self.is_stably_full, is_stably_full) && is_stably_full {
            self.next_check_at = now;
        }
    }

    /// Records whether this shard has a cut link. While it has, better connected nodes lead.
    pub(crate) fn record_cut_link(&mut self, now: Monotonic, has_cut_link: bool) {
        if has_cut_link == std::mem::replace(&mut self.has_cut_link, has_cut_link) {
            return;
        }
        self.next_check_at = if self.is_urgent() { now } else { now.after(self.check_interval()) };
    }

    pub(crate) const fn has_cut_link(&self) -> bool {
        self.has_cut_link
    }

    /// Whether leaderships must move away without waiting for stable leaders.
    const fn is_urgent(&self) -> bool {
        self.yields_leadership() || self.has_cut_link
    }

    /// Whether the disk is full, or `None` if that changed too recently to act on.
    pub(crate) fn debounced_disk_full(&self, now: Monotonic) -> Option<bool> {
        let is_stable = |(full, since): &(bool, Monotonic)| {
            now.since(*since) >= if *full { DISK_FULL_DEBOUNCE } else { DISK_FREE_DEBOUNCE }
        };
        self.disk_state.filter(is_stable).map(|(full, _)| full)
    }

    /// Records that a partition's leader has changed. This postpones balancing, which waits for stable leaders. A node
    /// that yields its leaderships instead resumes its checks, because it may have become a leader again.
    pub(crate) fn on_leader_change(&mut self, now: Monotonic) {
        if !self.is_urgent() {
            self.next_check_at = now.after(self.check_interval());
        } else if self.next_check_at == NEVER {
            self.next_check_at = now;
        }
    }

    /// The time of the next check, or `None` if the node neither yields nor balances its leaderships.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        (self.is_urgent() || !self.balance_after.is_zero()).then_some(self.next_check_at)
    }

    /// Returns the transfers to start, and schedules the next check.
    pub(crate) fn check(
        &mut self,
        clock: Clock,
        view: &BalancerView<'_, impl ReplicaViews>,
    ) -> Vec<LeaderTransfer> {
        self.record_outcomes(
            |id| view.replicas.find_leader(id).is_some(),
            |id| view.replicas.find(id).is_some_and(ReplicaView::is_transferring),
        );
        let all_succeeded = self.failed.is_empty();
        let transfers = match self.yields_leadership() {
            true => self.drain_transfers(clock, view),
            false if self.has_cut_link => self.cut_link_transfers(clock, view),
            false if view.is_disk_healthy => self.balancing_transfers(clock, view),
            false => Vec::new(), // Leadership is already moving away because of the unhealthy disk.
        };
        if transfers.is_empty() && self.in_progress.is_empty() && all_succeeded {
            self.consecutive_failures = 0;
        }
        let is_idle = self.is_urgent() && !view.replicas.all().any(|(_, replica)| replica.is_leader());
        self.next_check_at = if is_idle { NEVER } else { clock.now.after(self.check_interval()) };
        transfers
    }

    /// Records that a transfer returned by the last check has started. Later checks determine its outcome.
    pub(crate) fn record_started(&mut self, transfer: LeaderTransfer) {
        self.in_progress.push(transfer);
    }

    fn check_interval(&self) -> Duration {
        let interval = if self.is_urgent() { DRAIN_CHECK_INTERVAL } else { self.balance_after };
        interval.saturating_mul(1 << self.consecutive_failures.min(BACKOFF_DOUBLINGS_MAX))
    }

    /// Determines which of the started transfers have failed. `leads` tells whether this node still leads a partition,
    /// and `is_transferring` whether the partition's transfer is still in progress.
    fn record_outcomes(
        &mut self,
        leads: impl Fn(PartitionId) -> bool,
        is_transferring: impl Fn(PartitionId) -> bool,
    ) {
        self.failed.retain(|(id, _)| leads(*id));
        let (in_progress, finished): (Vec<LeaderTransfer>, Vec<LeaderTransfer>) =
            self.in_progress.drain(..).partition(|(id, _)| leads(*id) && is_transferring(*id));
        self.in_progress = in_progress;
        if finished.is_empty() {
            return;
        }
        let failed_count_before = self.failed.len();
        // A finished transfer has failed if this node still leads the partition.
        self.failed.extend(finished.into_iter().filter(|(id, _)| leads(*id)));
        self.consecutive_failures =
            if self.failed.len() > failed_count_before { self.consecutive_failures + 1 } else { 0 };
    }

    /// Whether `to` could become the partition's leader now, will keep its replica, and was not the target of a failed
    /// transfer of this partition.
    fn is_eligible(
        &self,
        clock: Clock,
        view: &BalancerView<'_, impl ReplicaViews>,
        (id, to): LeaderTransfer,
    ) -> bool {
        !self.failed.contains(&(id, to))
            && can_remain_leader(view.map, (id, to))
            && view
                .replicas
                .find(id)
                .is_some_and(|replica| replica.successor(clock, self.cause(), &|node| node == to).is_some())
    }

    /// Returns the transfers of a node that yields its leaderships: one for every partition that another voter can
    /// lead.
    fn drain_transfers(
        &mut self,
        clock: Clock,
        view: &BalancerView<'_, impl ReplicaViews>,
    ) -> Vec<LeaderTransfer> {
        let mut transfers = Vec::new();
        let transfers_max = if self.is_disk_lagging { URGENT_TRANSFERS_MAX } else { TRANSFERS_MAX };
        for (id, replica) in view.replicas.all() {
            if transfers.len() >= transfers_max || !replica.is_leader() || replica.is_transferring() {
                continue;
            }
            let has_not_failed = |node: NodeId| !self.failed.contains(&(id, node));
            // Prefer a target that can keep the leadership, but any other voter is better than this node.
            let lasting_target = replica.successor(clock, self.cause(), &|node| {
                has_not_failed(node) && can_remain_leader(view.map, (id, node))
            });
            match lasting_target.or_else(|| replica.successor(clock, self.cause(), &has_not_failed)) {
                Some(to) => transfers.push((id, to)),
                // Every voter has been tried without success, so the next check starts over.
                None => self.failed.retain(|(partition, _)| *partition != id),
            }
        }
        transfers
    }

    /// Returns the transfers of a shard with a cut link: one for every partition that has a better connected voter.
    fn cut_link_transfers(
        &mut self,
        clock: Clock,
        view: &BalancerView<'_, impl ReplicaViews>,
    ) -> Vec<LeaderTransfer> {
        let led_partitions =
            view.replicas.all().filter(|(_, replica)| replica.is_leader() && !replica.is_transferring());
        let transfers = led_partitions.filter_map(|(id, replica)| {
            let local_cuts = count_cuts(view, id, view.links.local_cuts(clock.now));
            let is_better = |node| {
                !self.failed.contains(&(id, node))
                    && can_remain_leader(view.map, (id, node))
                    && count_cuts(view, id, view.links.peer_cuts(node)) < local_cuts
            };
            Some((id, replica.successor(clock, self.cause(), &is_better)?))
        });
        let transfers = Vec::from_iter(transfers.take(TRANSFERS_MAX));
        if transfers.is_empty() {
            self.failed.clear(); // The next check may retry the failed targets.
        }
        transfers
    }

    /// Returns the transfers of this shard's surplus leaderships to their preferred leaders.
    fn balancing_transfers(
        &mut self,
        clock: Clock,
        view: &BalancerView<'_, impl ReplicaViews>,
    ) -> Vec<LeaderTransfer> {
        let partitions = || {
            view.replicas
                .all()
                .filter_map(|(id, replica)| Some((id, replica, view.map?.entry(id)?.preferred_leader)))
        };
        let led_partitions =
            || partitions().filter(|(_, replica, _)| replica.is_leader() && !replica.is_transferring());
        let surplus = led_partitions()
            .count()
            .saturating_sub(partitions().filter(|(.., preferred)| *preferred == self.local_node).count());
        let candidates = led_partitions()
            .map(|(id, _, preferred)| (id, preferred))
            .filter(|(_, to)| *to != self.local_node && view.links.peer_cuts(*to).next().is_none());
        let transfers = Vec::from_iter(
            candidates
                .filter(|transfer| self.is_eligible(clock, view, *transfer))
                .take(surplus.min(TRANSFERS_MAX)),
        );
        if transfers.is_empty() {
            self.failed.clear(); // The next check may retry the failed targets.
        }
        transfers
    }
}

/// Returns how many of the `unreachable` nodes have or will get a replica of the partition, and how many there are in
/// all. The first number matters more, because those nodes would receive no entries.
fn count_cuts(
    view: &BalancerView<'_, impl ReplicaViews>,
    id: PartitionId,
    unreachable: impl Iterator<Item = NodeId>,
) -> (usize, usize) {
    let is_member = |node| {
        view.replicas.find(id).is_some_and(|replica| replica.configuration().member(node).is_some())
            || view.map.and_then(|map| map.move_request(id)).is_some_and(|request| request.to.contains(node))
    };
    unreachable.fold((0, 0), |(members, all), node| (members + usize::from(is_member(node)), all + 1))
}

/// Whether a voter could keep the leadership: according to the partition map, it remains a voter and is not log-only.
fn can_remain_leader(map: Option<&PartitionMap>, (id, node): LeaderTransfer) -> bool {
    map.and_then(|map| map.move_request(id)).is_none_or(|request| request.to.voters.contains(&node))
        && !map.is_some_and(|map| map.is_log_only(id, node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, P, at, clock, replicas};

    #[test]
    fn full_disk_yields_leadership_until_space_is_freed() {
        let mut balancer = LeaderBalancer { next_check_at: NEVER, ..LeaderBalancer::default() };
        balancer.record_disk_full(at(100), true);
        balancer.record_disk_full(at(900), false);
        balancer.record_disk_full(at(1000), true);
        assert!(!balancer.yields_leadership(), "the disk had free space in between");
        balancer.record_disk_full(at(2000), true);
        assert!(balancer.yields_leadership() && balancer.next_check_at == at(2000) && !balancer.is_drained());
        balancer.record_disk_full(at(2100), false);
        assert!(!balancer.yields_leadership());
        assert_eq!(
            (balancer.debounced_disk_full(at(7000)), balancer.debounced_disk_full(at(7100))),
            (None, Some(false))
        );
    }

    /// A voter that rejects a transfer is not retried at once, so that clients are not blocked every 100 ms.
    #[test]
    fn failed_transfer_backs_off() {
        let partition = PartitionId(3);
        let rejecting_node = NodeId(2);
        let in_progress = vec![(partition, rejecting_node)];
        let mut balancer = LeaderBalancer { drained: true, in_progress, ..LeaderBalancer::default() };
        // The two closures tell whether this node still leads the partition, and whether it is still transferring.
        balancer.record_outcomes(|_| true, |_| true);
        assert_eq!(
            (balancer.in_progress.len(), balancer.consecutive_failures),
            (1, 0),
            "the transfer is still in progress"
        );
        balancer.record_outcomes(|_| true, |_| false);
        assert_eq!(balancer.failed, [(partition, rejecting_node)].into());
        assert_eq!(balancer.check_interval(), DRAIN_CHECK_INTERVAL * 2);
        balancer.in_progress.push((partition, NodeId(3)));
        balancer.record_outcomes(|_| false, |_| false);
        assert_eq!(
            (balancer.failed.len(), balancer.check_interval()),
            (0, DRAIN_CHECK_INTERVAL),
            "node 3 has become the leader"
        );
    }

    fn check(balancer: &mut LeaderBalancer, ms: u64, replicas: &impl ReplicaViews) -> Vec<LeaderTransfer> {
        let view =
            BalancerView { replicas, map: None, is_disk_healthy: true, links: &LinkMonitor::default() };
        let transfers = balancer.check(clock(ms), &view);
        transfers.iter().for_each(|transfer| balancer.record_started(*transfer));
        transfers
    }

    #[test]
    fn drained_node_tries_each_voter_then_goes_idle() {
        let mut balancer = LeaderBalancer::new(NodeId(1), Duration::ZERO);
        assert_eq!(balancer.deadline(), None);
        balancer.set_drained(at(0), true);
        let while_leading = replicas([FakeReplica::leader(&[1, 2, 3])]);
        assert_eq!(check(&mut balancer, 0, &while_leading), [(P, NodeId(2))]);
        assert_eq!(check(&mut balancer, 100, &while_leading), [(P, NodeId(3))]);
        let after_transfer = replicas([FakeReplica { leader: NodeId(3), ..FakeReplica::leader(&[1, 2, 3]) }]);
        assert_eq!((check(&mut balancer, 300, &after_transfer), balancer.deadline()), (vec![], Some(NEVER)));
    }

    /// Node 1 leads a partition with the voters 1, 2 and 3, and cannot reach one running node.
    #[test]
    fn leadership_moves_only_to_better_connected_voter() {
        let target = |unreachable, reports: &[_]| {
            let links = LinkMonitor::with_reports(at(5000), &[unreachable], reports);
            let replicas = replicas([FakeReplica::leader(&[1, 2, 3])]);
            let mut balancer = LeaderBalancer::new(NodeId(1), Duration::ZERO);
            balancer.record_cut_link(at(5000), true);
            assert_eq!(balancer.deadline(), Some(at(5000)), "although balancing is off");
            let view = BalancerView { replicas: &replicas, map: None, is_disk_healthy: true, links: &links };
            balancer.check(clock(5000), &view).first().map(|(_, to)| to.0)
        };
        assert_eq!(target(4, &[(2, 4, false), (3, 4, true)]), Some(3));
        assert_eq!(
            target(4, &[(2, 4, false), (3, 4, true), (3, 5, false)]),
            None,
            "nobody reaches more nodes"
        );
        assert_eq!(
            target(2, &[(3, 2, true), (3, 5, false)]),
            Some(3),
            "a member matters more than another node"
        );
    }

    #[test]
    fn balancing_avoids_preferred_leader_with_cut_link() {
        let cluster = Cluster::new(4, &[&[2, 1, 3]]);
        let replicas = replicas([FakeReplica::leader(&[1, 2, 3])]);
        let transfers = |reports: &[_]| {
            let links = LinkMonitor::with_reports(at(0), &[], reports);
            let view = BalancerView {
                replicas: &replicas,
                map: Some(cluster.map()),
                is_disk_healthy: true,
                links: &links,
            };
            LeaderBalancer::new(NodeId(1), Duration::from_secs(1)).check(clock(0), &view)
        };
        assert_eq!([transfers(&[(2, 4, false)]), transfers(&[(2, 4, true)])], [vec![], vec![(P, NodeId(2))]]);
    }

    /// The preferred leaders of the four partitions are nodes 1, 2, 3 and 3, so node 1 should lead only one partition.
    /// It leads the last three, and `first_leader` leads the first.
    #[test]
    fn only_surplus_is_transferred_to_caught_up_preferred_leaders() {
        let cluster = Cluster::new(3, &[&[1, 2, 3], &[2, 1, 3], &[3, 1, 2], &[3, 1, 2]]);
        let targets = |first_leader, lagging: &[u64]| {
            let led_replica = FakeReplica {
                lagging: crate::control::fixtures::ids(lagging),
                ..FakeReplica::leader(&[1, 2, 3])
            };
            let all_replicas = replicas([
                FakeReplica { leader: NodeId(first_leader), ..led_replica.clone() },
                led_replica.clone(),
                led_replica.clone(),
                led_replica,
            ]);
            let view = BalancerView {
                replicas: &all_replicas,
                map: Some(cluster.map()),
                is_disk_healthy: true,
                links: &cluster.links,
            };
            let transfers = LeaderBalancer::new(NodeId(1), Duration::from_secs(1)).check(clock(0), &view);
            Vec::from_iter(transfers.into_iter().map(|(_, to)| to.0))
        };
        assert_eq!(
            [targets(1, &[]), targets(1, &[2]), targets(2, &[])],
            [vec![2, 3, 3], vec![3, 3], vec![2, 3]]
        );
    }
}
