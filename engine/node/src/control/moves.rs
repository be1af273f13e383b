//! The orders of the partition map, as the leaders of partitions carry them out.
//!
//! [`Moves`] decides which steps are due, and remembers what the others wait for. It does no I/O.

use super::view::{joined_node_in, tag_in};
use super::{ClusterNodes, REPEAT_AFTER, ReplicaSet, ReplicaView};
use crate::request::WaitStatus;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_consensus::{Change, ChangeRefused, JoinedNode};
use tidelog_metadata::{Command, Members, PartitionMap, Reason};
use tidelog_types::{Clock, Generation, Monotonic, NodeId, PartitionId, Position, filled};

/// A move is given up when the state machine of its new replica has been stopped for this long.
const STOPPED_MAX: Duration = Duration::from_secs(10);
/// The status lists a step that has waited for this long.
const LISTED_AFTER: Duration = Duration::from_secs(2);

/// The reason why a step is not taken.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Obstacle {
    /// This node's copy of the map lacks the last report, or the core's consent.
    Core,
    /// The node is not connected with the data directory that the order names.
    Unconnected(NodeId),
    /// The node has not nearly caught up with the log.
    Behind(NodeId),
    /// Too few usable copies of the state would remain, for this reason.
    Copies(String),
    /// The replica has refused the change, for this reason.
    Refused(String),
}

/// A change of members that a leader is to propose.
#[derive(Debug)]
pub(crate) struct MemberChange {
    partition: PartitionId,
    now: Members,
    next: Members,
    /// The joined nodes whose data directories enter the configuration.
    joined_nodes: Vec<JoinedNode>,
    /// The nodes that lack the state machine. They would give a leadership back.
    plain: Vec<NodeId>,
}

impl MemberChange {
    pub(super) fn new(
        partition: PartitionId,
        now: Members,
        next: Members,
        joined_nodes: Vec<JoinedNode>,
    ) -> Self {
        MemberChange { partition, now, next, joined_nodes, plain: Vec::new() }
    }

    pub(crate) fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Whether a node votes before and after the change.
    pub(super) fn keeps_vote(&self, node: NodeId) -> bool {
        self.now.voters.contains(&node) && self.next.voters.contains(&node)
    }

    pub(super) fn is_plain(&self, node: NodeId) -> bool {
        self.plain.contains(&node)
    }

    /// The change as the protocol takes it.
    pub(crate) fn into_proposal(self) -> Change {
        let Members { voters, learners, .. } = self.next;
        Change { expect: self.now.at.index, voters, learners, joined_nodes: self.joined_nodes, renews: true }
    }
}

/// The work that a check found to be due.
#[derive(Debug, Default)]
pub(super) struct DueMoves {
    pub(super) changes: Vec<MemberChange>,
    /// Orders whose last step is ready, by their numbers.
    pub(super) to_confirm: Vec<(PartitionId, u64)>,
    /// Partitions whose members the map does not have.
    pub(super) to_report: Vec<PartitionId>,
    /// Partitions whose step waits for copies of the state.
    pub(super) to_ask: Vec<PartitionId>,
    /// The commands that cancel the orders which cannot end.
    pub(super) refusals: Vec<Command>,
}

/// The next step of one partition.
#[derive(Debug)]
struct MoveProgress {
    /// The number of the order, and the configuration that the step begins with.
    step: (u64, Position),
    since: Monotonic,
    /// The earliest time at which the core is asked for its consent.
    ask_at: Monotonic,
    obstacle: Option<Obstacle>,
    /// The time since which the state machine of the new replica has been stopped.
    stopped_since: Option<Monotonic>,
    /// The generation that has already tried to transfer the leadership before this step.
    transfer_tried: Option<Generation>,
}

/// The progress of the orders for the partitions that this shard leads.
#[derive(Debug, Default)]
pub(super) struct Moves(BTreeMap<PartitionId, MoveProgress>);

impl Moves {
    /// Whether this shard leads a partition that has an order.
    pub(super) fn are_under_way(&self) -> bool {
        self.0.keys().any(|partition| *partition != PartitionId::CORE)
    }

    /// Checks the orders for all partitions that are led here.
    pub(super) fn check(
        &mut self,
        clock: Clock,
        map: &PartitionMap,
        replicas: &impl ReplicaSet,
        nodes: ClusterNodes<'_>,
    ) -> DueMoves {
        self.0.retain(|id, _| {
            (*id == PartitionId::CORE || map.order(*id).is_some()) && replicas.led(*id).is_some()
        });
        let mut due = DueMoves::default();
        for (partition, order) in map.orders() {
            let Some(replica) = replicas.led(partition) else { continue };
            let progress = self.progress(clock.now, partition, (order.number, replica.configured_at()));
            let (come, in_force) = (order.moved().0, replica.configuration());
            let is_behind = |node: &NodeId| !in_force.is_voter(*node) && !replica.has_caught_up(*node, clock);
            let has_begun = |node: &&NodeId| tag_in(in_force, **node) == Some(order.to.directory(**node));
            let stopped = come.iter().find(|node| replica.has_stopped_machine(**node, clock));
            progress.stopped_since = stopped.map(|_| progress.stopped_since.unwrap_or(clock.now));
            if let Some(&node) = stopped.filter(|node| order.reason != Reason::Replaced(**node))
                && progress.stopped_since.take_if(|since| clock.now.since(*since) >= STOPPED_MAX).is_some()
            {
                due.refusals.push(Command::Refuse { partition, order: order.number, node });
            }
            let Some(now) = replica.led_members() else {
                progress.obstacle = Some(Obstacle::Refused("the change before is not committed".into()));
                continue;
            };
            let Some(next) = map.next_step(partition, &now) else {
                progress.obstacle = Some(Obstacle::Core);
                due.to_report.push(partition);
                continue;
            };
            let is_unavailable = |node: &&NodeId| {
                nodes.runs_on(**node) != Some(order.to.directory(**node)) || map.is_lost(&order.to, **node)
            };
            let away = come.iter().filter(|node| !has_begun(node)).find(is_unavailable);
            let behind = next.voters.iter().copied().find(is_behind);
            progress.obstacle = away.copied().map(Obstacle::Unconnected).or(behind.map(Obstacle::Behind));
            if progress.obstacle.is_some() {
                continue;
            }
            // The replica enforces this. It is checked here too, so that the core's consent is the last thing to wait for.
            let is_connected = |node| nodes.runs_on(node).is_some();
            if let Err(ChangeRefused::Copies { why, .. }) =
                replica.check_copies(clock, &next, map, &is_connected)
            {
                progress.obstacle = Some(Obstacle::Copies(why));
                due.to_ask.push(partition);
                continue;
            }
            if order.needs_consent(&now, &next) {
                progress.obstacle = Some(Obstacle::Core);
                if clock.now >= progress.ask_at {
                    progress.ask_at = clock.now.after(REPEAT_AFTER);
                    due.to_confirm.push((partition, order.number));
                }
                continue;
            }
            let is_new = |node: &NodeId| !now.has(*node) || now.directory(*node) != next.directory(*node);
            let joined_nodes =
                next.all().filter(is_new).filter_map(|node| joined_node_in(map, node)).collect();
            let plain = now.all().filter(|node| map.is_plain(partition, *node)).collect();
            due.changes.push(MemberChange { partition, now, next, joined_nodes, plain });
        }
        due
    }

    fn progress(
        &mut self,
        now: Monotonic,
        partition: PartitionId,
        step: (u64, Position),
    ) -> &mut MoveProgress {
        let new = || MoveProgress {
            step,
            since: now,
            ask_at: now,
            obstacle: None,
            stopped_since: None,
            transfer_tried: None,
        };
        let progress = self.0.entry(partition).or_insert_with(new);
        if progress.step != step {
            *progress = new();
        }
        progress
    }

    /// Records that the core, which has no orders, must leave this configuration. `None` means that its members are
    /// right.
    pub(super) fn note_core(&mut self, now: Monotonic, leaves: Option<Position>) {
        match leaves {
            Some(at) => _ = self.progress(now, PartitionId::CORE, (0, at)),
            None => _ = self.0.remove(&PartitionId::CORE),
        }
    }

    /// Records that a replica has refused its step.
    pub(super) fn note_refusal(&mut self, partition: PartitionId, refused: ChangeRefused) {
        let obstacle = match refused {
            ChangeRefused::Behind { node, .. } => Obstacle::Behind(node),
            other => Obstacle::Refused(other.to_string()),
        };
        self.0.entry(partition).and_modify(|progress| progress.obstacle = Some(obstacle));
    }

    /// Whether this leader should transfer its leadership before the step. Each generation tries that once.
    pub(super) fn tries_transfer(&mut self, partition: PartitionId, generation: Generation) -> bool {
        let progress = self.0.get_mut(&partition);
        progress.is_some_and(|progress| progress.transfer_tried.replace(generation) != Some(generation))
    }

    /// The steps that have waited for some time.
    pub(super) fn waits(&self, now: Monotonic, map: &PartitionMap) -> impl Iterator<Item = WaitStatus> {
        self.0.iter().filter_map(move |(partition, progress)| {
            let waited = Some(now.since(progress.since)).filter(|waited| *waited >= LISTED_AFTER)?;
            let obstacle = progress.obstacle.as_ref()?;
            let waits_for = match obstacle {
                Obstacle::Core => "an answer of the consistent core".to_owned(),
                Obstacle::Unconnected(node) => format!("a connection to node {node}"),
                Obstacle::Behind(node) => format!("node {node} to catch up with the log"),
                Obstacle::Copies(why) => format!("a usable copy of the state ({why})"),
                Obstacle::Refused(why) => format!("its leader to accept it ({why})"),
            };
            let command = match (obstacle, map.order(*partition).map(|order| order.reason)) {
                (Obstacle::Unconnected(node) | Obstacle::Behind(node), None | Some(Reason::Replaced(_))) => {
                    format!("tidelog member remove {node}")
                }
                (Obstacle::Copies(_), Some(Reason::Replaced(_) | Reason::Cancelled)) => {
                    "tidelog cluster health".to_owned()
                }
                (Obstacle::Core, _) | (_, None | Some(Reason::Replaced(_) | Reason::Cancelled)) => {
                    "tidelog recover plan".to_owned()
                }
                _ => format!("tidelog partition cancel {partition}"),
            };
            Some(filled!(WaitStatus {
                kind: "move".to_owned(),
                partition: Some(*partition),
                subject: format!("the change of the members of partition {partition}"),
                waits_for,
                waited_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX),
                command,
            }))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, P, at, clock, replicas};

    /// Returns a cluster in which each of these partitions moves from node 3 to node 4.
    fn moving(replicas: &BTreeMap<PartitionId, FakeReplica>) -> Cluster {
        let mut cluster = Cluster::new(4, &vec![&[1, 2, 3][..]; replicas.len()]);
        cluster.report(replicas);
        cluster.apply(replicas.keys().map(|&partition| Command::Move {
            partition,
            from: NodeId(3),
            to: NodeId(4),
        }));
        cluster
    }

    #[test]
    fn a_move_to_a_stopped_state_machine_is_cancelled_and_its_node_is_barred() {
        let leader =
            FakeReplica { stopped: vec![NodeId(4)], ..FakeReplica::leader(&[1, 2, 3]).with_learner(4) };
        let (replicas, mut moves) = (replicas([leader]), Moves::default());
        let mut cluster = moving(&replicas);
        let [first, early, due] =
            [0, 9999, 10_000].map(|ms| moves.check(clock(ms), cluster.map(), &replicas, cluster.nodes()));
        assert!(first.refusals.is_empty() && early.refusals.is_empty() && due.changes.is_empty());
        cluster.apply(due.refusals);
        assert_eq!(cluster.map().order(P).unwrap().reason, Reason::Cancelled);
        assert_eq!(cluster.map().nodes().standing(NodeId(4)).barred_ms, 3_600_000);
    }

    #[test]
    fn a_voter_leaves_only_when_its_successor_has_caught_up_and_the_core_consents() {
        let ready = FakeReplica::leader(&[1, 2, 3]).with_learner(4);
        let (behind, ready) =
            (replicas([FakeReplica { behind: vec![NodeId(4)], ..ready.clone() }]), replicas([ready]));
        let (mut cluster, mut moves) = (moving(&ready), Moves::default());
        let due = moves.check(clock(0), cluster.map(), &behind, cluster.nodes());
        assert!(due.changes.is_empty() && due.to_confirm.is_empty());
        let wait = moves.waits(at(2000), cluster.map()).next().unwrap();
        assert_eq!(wait.waits_for, "node 4 to catch up with the log");
        let due = moves.check(clock(2000), cluster.map(), &ready, cluster.nodes());
        assert!(due.changes.is_empty() && due.to_confirm[0].0 == P);
        cluster.apply([Command::Confirm(due.to_confirm)]);
        assert_eq!(moves.check(clock(2050), cluster.map(), &ready, cluster.nodes()).changes.len(), 1);
    }
}
