//! The consistent core in the calm. Once operator commands stop, partitions settle where the map says.

use super::{Run, SECOND};
use crate::checkers::{MapChecker, Verdict, broken, ensure};
use std::collections::BTreeMap;
use tidelog_metadata::{ClusterSettings, Command, Order, PartitionMap};
use tidelog_types::{NodeId, PartitionId};

/// The time limit for partitions to settle.
const REST_MAX_NS: u64 = 120 * SECOND;
/// The time limit for the core to serve programs in the calm.
const SERVED_MAX_NS: u64 = 30 * SECOND;
/// The interval between two checks, and between two attempts of a command.
const LOOK_NS: u64 = SECOND / 2;

impl Run {
    /// Reverts all operator commands about nodes. Then checks that no partition moves any more, each has the members
    /// that the map names, and the load is balanced (invariant 24).
    pub(super) fn settle_map(&mut self) -> Verdict {
        if self.undecided || self.profile.replication < 2 {
            return Ok(());
        }
        self.workload.leave_core_alone();
        self.end_moves()?;
        let limit = self.world.now() + REST_MAX_NS;
        loop {
            let Err(why) = self.rests() else { return Ok(()) };
            if self.world.now() >= limit {
                return broken(24, format!("partitions do not come to rest: {why}"));
            }
            self.until(self.world.now() + LOOK_NS, |_| false)?;
        }
    }

    /// Every move ends without an operator's help, unless it waits for disk space (invariant 39).
    fn end_moves(&mut self) -> Verdict {
        let limit = self.world.now() + REST_MAX_NS;
        loop {
            let why = match self.leading_map() {
                Some(map) => {
                    let has_room =
                        |order: &Order| !order.moved().0.into_iter().any(|node| map.nodes().is_full(node));
                    let Some((partition, order)) = map.orders().find(|(_, order)| has_room(order)) else {
                        return Ok(());
                    };
                    format!("partition {partition} has {order:?}")
                }
                None => "the core has no leader".to_owned(),
            };
            ensure(39, self.world.now() < limit, || format!("a move does not end: {why}"))?;
            self.until(self.world.now() + LOOK_NS, |_| false)?;
        }
    }

    /// Checks that programs are served: leases that are not renewed end (invariant 32), every task has a holder (33),
    /// and a watch delivers the acknowledged changes (35).
    pub(super) fn serve_programs(&mut self) -> Verdict {
        if self.profile.programs.count == 0 || !self.lost.is_empty() {
            return Ok(());
        }
        let (began, version) = (self.world.now(), self.checkers.watches.newest());
        let limit = began + SERVED_MAX_NS;
        let ended = self.until(limit, |run| run.checkers.tenures.overdue(began).is_empty())?;
        ensure(32, ended, || {
            format!("leases {:?} are not kept, and do not end", self.checkers.tenures.overdue(began))
        })?;
        let held = self.until(limit, |run| run.checkers.tasks.are_held())?;
        ensure(33, held, || "the group has members, but some tasks get no holder".into())?;
        let watched = self.until(limit, |run| run.checkers.attached.version() >= version)?;
        ensure(35, watched, || {
            format!("a watch stays at version {}, and there is {version}", self.checkers.attached.version())
        })
    }

    /// The map of the node that leads the core.
    pub(super) fn leading_map(&self) -> Option<PartitionMap> {
        let core = PartitionId::CORE;
        let leads = |id: &&u64| self.cluster.replica(**id, core).is_some_and(|replica| replica.is_leader());
        let leader = self.profile.nodes.iter().find(leads)?;
        MapChecker::of(self.cluster.nodes.get(leader)?).cloned()
    }

    /// Checks that all partitions have settled, and reverts any remaining operator commands.
    pub(super) fn rests(&mut self) -> Result<(), String> {
        let map = self.leading_map().ok_or("the core has no leader")?;
        let marked: Vec<NodeId> =
            map.nodes().iter().map(|(node, _)| node).filter(|node| !map.takes_replicas(*node)).collect();
        for node in &marked {
            self.workload.command_core(&Command::Drain { node: *node, drained: false });
        }
        if map.is_frozen() {
            self.workload.command_core(&Command::Freeze(false));
        }
        // Later trials keep a node away on purpose.
        let usual = ClusterSettings::default();
        if map.settings() != usual {
            let heal_after_ms = Some(usual.heal_after_ms);
            self.workload.command_core(&Command::Set { heal_after_ms, disk_high_percent: None });
        }
        if !marked.is_empty() || map.is_frozen() || map.settings() != usual {
            return Err(format!("{marked:?} have marks"));
        }
        if let Some((partition, order)) = map.orders().next() {
            return Err(format!("partition {partition} moves: {order:?}"));
        }
        // The replicas of each shard, by the number of its node's shards and its own number.
        let mut loads: BTreeMap<(u32, u64), BTreeMap<u64, usize>> = BTreeMap::new();
        for (partition, held) in map.all() {
            let leader = self.checkers.leader(partition.get());
            let replica = leader.and_then(|leader| self.cluster.replica(leader, partition));
            let Some(replica) = replica.filter(|replica| replica.is_leader()) else {
                return Err(format!("partition {partition} has no leader"));
            };
            let now = replica.configuration();
            if (now.voters(), now.learners()) != (&held.members.voters[..], &held.members.learners[..]) {
                return Err(format!("partition {partition} has the members {now:?}, the map says {held:?}"));
            }
            if !held.reported {
                return Err(format!("the leader of partition {partition} does not report its members"));
            }
            if let Some(node) = held.members.all().find(|node| map.is_lost(&held.members, *node)) {
                return Err(format!("partition {partition} has a lost directory of node {node}"));
            }
            if held.members.voters.len() < held.replicas as usize {
                return Err(format!("partition {partition} lacks a replica: {held:?}"));
            }
            // A plain node gets only the replicas that no other node can take.
            for &node in self.profile.nodes.iter().filter(|node| !self.profile.states.is_plain(**node)) {
                let shards = self.profile.shards_of(node);
                let alike = loads.entry((shards, partition.get() % u64::from(shards))).or_default();
                *alike.entry(node).or_default() += usize::from(held.members.voters.contains(&NodeId(node)));
            }
        }
        // Balancing does not fill a small disk beyond its mark.
        let has_room = |node: &u64| {
            map.nodes().disk(NodeId(*node)).is_none_or(|disk| disk.report.usage.used_percent < 50)
        };
        let is_level = |alike: &BTreeMap<u64, usize>| {
            let least = alike.iter().filter(|(node, _)| has_room(node)).map(|(_, load)| load).min();
            least.is_none_or(|least| alike.values().all(|load| *load <= least + 1))
        };
        loads
            .values()
            .all(is_level)
            .then_some(())
            .ok_or_else(|| format!("the loads are not level: {loads:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profile::PORT;

    /// An operator lets a node join the cluster: it becomes a member of the core.
    fn let_it_join(run: &mut Run, id: u64) {
        let core = PartitionId::CORE;
        let address = run.world.address(id, PORT);
        let limit = run.world.now() + REST_MAX_NS;
        loop {
            let mut nodes = run.profile.nodes.iter().filter_map(|node| run.cluster.replica(*node, core));
            if nodes
                .any(|replica| replica.is_leader() && replica.configuration().member(NodeId(id)).is_some())
            {
                return;
            }
            assert!(run.world.now() < limit, "{}", run.cluster.describe().join("; "));
            run.workload.admit(id, address, false);
            run.until(run.world.now() + LOOK_NS, |_| false).unwrap();
        }
    }

    /// Regression: the moves waited for as long as the disk hung, and kept their partitions from moving elsewhere.
    #[test]
    fn moves_to_a_disk_that_hangs_are_taken_back() {
        let mut run = with_an_empty_node(71, 2);
        run.world.hang_disk(4, std::time::Duration::from_secs(600));
        run.workload.command_core(&Command::Move {
            partition: PartitionId(0),
            from: NodeId(1),
            to: NodeId(4),
        });
        for moves in [true, false] {
            let limit = run.world.now() + REST_MAX_NS;
            let is_so = |run: &mut Run| run.leading_map().is_some_and(|map| map.holds(NodeId(4)) == moves);
            assert!(run.until(limit, is_so).unwrap(), "{:?}", run.leading_map());
        }
    }

    /// A node that joins the core gets its share of the partitions, and a drained one gives everything away.
    #[test]
    fn partitions_follow_the_nodes() {
        for seed in 61..64 {
            let shape = |profile: &mut crate::profile::Profile| {
                (profile.partitions, profile.joined_node) = (6, Some(4))
            };
            let mut run = Run::calmed(seed, shape);
            run.cluster.joined.insert(4);
            run.profile.nodes.push(4);
            run.boot(4).unwrap();
            let_it_join(&mut run, 4);
            run.settle_map().unwrap();
            assert!(run.checkers.maps.moves() >= 4, "a fourth node gets 18 / 4 replicas");

            run.workload.command_core(&Command::Drain { node: NodeId(2), drained: true });
            let empty = |run: &mut Run| {
                run.leading_map().is_some_and(|map| !map.holds(NodeId(2)) && map.is_drained(NodeId(2)))
            };
            let limit = run.world.now() + REST_MAX_NS;
            assert!(run.until(limit, empty).unwrap(), "{:?}", run.leading_map());
            run.settle_map().unwrap();
            run.progress().unwrap();
            run.converge().unwrap();
            run.stop_all().unwrap();
            run.checkers.finish(&run.lost).unwrap();
        }
    }

    /// Three nodes with every partition, and node 4 with none.
    fn with_an_empty_node(seed: u64, partitions: u64) -> Run {
        let shape = |profile: &mut crate::profile::Profile| {
            (profile.partitions, profile.joined_node) = (partitions, Some(4));
        };
        let mut run = Run::calmed(seed, shape);
        run.workload.command_core(&Command::Freeze(true));
        let limit = run.world.now() + REST_MAX_NS;
        assert!(run.until(limit, |run| run.leading_map().is_some_and(|map| map.is_frozen())).unwrap());
        run.cluster.joined.insert(4);
        run.profile.nodes.push(4);
        run.boot(4).unwrap();
        let_it_join(&mut run, 4);
        run
    }

    /// Regression: a replica that was about to move to another node got leaderships until it moved.
    #[test]
    fn a_replica_that_moves_away_gets_no_leadership() {
        let mut run = with_an_empty_node(65, 6);
        // Leaderships spread from now on, and node 3 comes back last. The moves wait for node 4.
        run.cluster.profile.transfers = true;
        run.end(4, false);
        for id in 1..=3 {
            run.end(id, false);
            run.boot(id).unwrap();
            run.until(run.world.now() + SECOND, |_| false).unwrap();
        }
        for partition in (0..6).map(PartitionId) {
            run.workload.command_core(&Command::Move { partition, from: NodeId(3), to: NodeId(4) });
        }
        let ordered = |run: &mut Run| run.leading_map().is_some_and(|map| map.orders().count() == 6);
        assert!(run.until(run.world.now() + 2 * SECOND, ordered).unwrap(), "{:?}", run.leading_map());
        run.end(3, false);
        run.until(run.world.now() + SECOND, |_| false).unwrap();
        run.boot(3).unwrap();
        run.until(run.world.now() + 3 * SECOND, |_| false).unwrap();
        assert!(ordered(&mut run), "{:?}", run.leading_map());
        let leads = |run: &Run, id| (0..6).filter(|p| run.checkers.leader(*p) == Some(id)).count();
        assert_eq!([1, 2, 3].map(|id| leads(&run, id)), [3, 3, 0]);
        run.boot(4).unwrap();
        run.settle_map().unwrap();
    }

    /// Operators move replicas to and fro while nodes lose their power. Then everything is where the map says.
    #[test]
    fn replicas_move_as_operators_want_through_crashes() {
        let mut run = with_an_empty_node(66, 2);
        run.workload.rest(true);
        for round in 0..8 {
            let partition = PartitionId(round % 2);
            let map = run.leading_map();
            let voters = map.as_ref().and_then(|map| map.held(partition)).map(|held| &held.members.voters);
            if let Some(voters) = voters
                && let Some(from) = run.random.pick(voters).copied()
                && let Some(to) = (1..=4).map(NodeId).find(|node| !voters.contains(node))
            {
                run.workload.command_core(&Command::Move { partition, from, to });
            }
            let (id, soon) = (run.random.between((1, 4)), run.random.between((0, SECOND / 2)));
            run.until(run.world.now() + soon, |_| false).unwrap();
            run.end(id, true);
            run.until(run.world.now() + soon, |_| false).unwrap();
            run.boot(id).unwrap();
            run.until(run.world.now() + SECOND, |_| false).unwrap();
        }
        assert!(run.checkers.maps.moves_by_operators() >= 3, "{}", run.checkers.maps.moves_by_operators());
        run.workload.rest(false);
        run.settle_map().unwrap();
        run.progress().unwrap();
    }
}
