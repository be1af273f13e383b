//! Carries out the move requests in the partition map. A move request names the members that a partition should have,
//! and the partition's leader gets there by a series of membership changes, called steps.
//!
//! A step that removes a voter from the partition first needs the core's confirmation: the leader sends
//! `Command::ConfirmMoves` to the consistent core, and waits until the map shows the move request as confirmed. This
//! proves that the request was still current when the new voters had caught up.
//!
//! [`MoveExecutor`] decides which steps are due, and records what blocks the others. It does no I/O.

use super::view::{joined_node_in, member_directory_tag};
use super::{ClusterNodes, RETRY_INTERVAL, ReplicaView, ReplicaViews};
use crate::request::WaitStatus;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_consensus::{ChangeRejected, JoinedNode, MembershipChange};
use tidelog_metadata::{Command, Members, MoveReason, PartitionMap};
use tidelog_types::{Clock, Generation, Monotonic, NodeId, PartitionId, Position, filled};

/// A move is cancelled when the state machine of its new replica has been stopped for this long.
const STOPPED_STATE_MACHINE_TIMEOUT: Duration = Duration::from_secs(10);
/// The node's status lists a step once it has been blocked for this long.
const BLOCKED_STATUS_DELAY: Duration = Duration::from_secs(2);

/// The reason why a step cannot be taken yet.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Blocker {
    /// This node's copy of the map is missing the latest member report, or the core's confirmation of the move.
    AwaitingCore,
    /// The node is not connected, or does not run on the data directory that the move request names.
    Disconnected(NodeId),
    /// The node is still too far behind the leader's log.
    Lagging(NodeId),
    /// Too few usable copies of the state machine's state would remain, for this reason.
    TooFewStateCopies(String),
    /// The replica has rejected the change, for this reason.
    Rejected(String),
}

/// A membership change for a leader to propose.
#[derive(Debug)]
pub(crate) struct MemberChange {
    partition: PartitionId,
    current: Members,
    next: Members,
    /// The nodes that joined after the bootstrap and whose data directories enter the configuration with this change.
    joined_nodes: Vec<JoinedNode>,
    /// The members that do not run the partition's state machine. Leadership is not transferred to them, because they
    /// would immediately transfer it away again.
    log_only_nodes: Vec<NodeId>,
}

impl MemberChange {
    pub(super) fn new(
        partition: PartitionId,
        current: Members,
        next: Members,
        joined_nodes: Vec<JoinedNode>,
    ) -> Self {
        MemberChange { partition, current, next, joined_nodes, log_only_nodes: Vec::new() }
    }

    pub(crate) fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Whether a node votes before and after the change.
    pub(super) fn remains_voter(&self, node: NodeId) -> bool {
        self.current.voters.contains(&node) && self.next.voters.contains(&node)
    }

    pub(super) fn is_log_only(&self, node: NodeId) -> bool {
        self.log_only_nodes.contains(&node)
    }

    /// Converts the change into a proposal for the consensus layer.
    pub(crate) fn into_proposal(self) -> MembershipChange {
        let Members { voters, learners, .. } = self.next;
        MembershipChange {
            expected_index: self.current.position.index,
            voters,
            learners,
            joined_nodes: self.joined_nodes,
            always_append: true,
        }
    }
}

/// The work that a check found to be due.
#[derive(Debug, Default)]
pub(super) struct MoveActions {
    pub(super) changes: Vec<MemberChange>,
    /// Move requests whose last step needs only the core's confirmation, each with its request number.
    pub(super) to_confirm: Vec<(PartitionId, u64)>,
    /// Partitions whose current members are missing from the map.
    pub(super) to_report: Vec<PartitionId>,
    /// Partitions whose step waits for copies of the state, so that their leaders must query the members about their
    /// copies.
    pub(super) to_query_copies: Vec<PartitionId>,
    /// The commands that cancel move requests which cannot complete.
    pub(super) rejections: Vec<Command>,
}

/// The progress of a partition's current step.
#[derive(Debug)]
struct MoveProgress {
    /// The number of the move request, and the position of the configuration that the step starts from.
    step: (u64, Position),
    started_at: Monotonic,
    /// The earliest time at which the core's confirmation is requested (again).
    confirm_at: Monotonic,
    blocker: Option<Blocker>,
    /// The time since which the state machine of the new replica has been stopped.
    stopped_since: Option<Monotonic>,
    /// The generation whose leader has already tried to transfer the leadership before this step.
    transfer_attempted_in: Option<Generation>,
}

/// The progress of the move requests for the partitions that this shard leads.
#[derive(Debug, Default)]
pub(super) struct MoveExecutor(BTreeMap<PartitionId, MoveProgress>);

impl MoveExecutor {
    /// Whether this shard leads a partition that has a move request.
    pub(super) fn has_active_moves(&self) -> bool {
        self.0.keys().any(|partition| *partition != PartitionId::CORE)
    }

    /// Checks the move requests of all partitions that this shard leads, and returns the work that is due.
    pub(super) fn check(
        &mut self,
        clock: Clock,
        map: &PartitionMap,
        replicas: &impl ReplicaViews,
        nodes: ClusterNodes<'_>,
    ) -> MoveActions {
        self.0.retain(|id, _| {
            (*id == PartitionId::CORE || map.move_request(*id).is_some())
                && replicas.find_leader(*id).is_some()
        });
        let mut actions = MoveActions::default();
        for (partition, request) in map.move_requests() {
            let Some(replica) = replicas.find_leader(partition) else { continue };
            let progress = self.progress_mut(clock.now, partition, (request.number, replica.configured_at()));
            let targets = request.targets_and_sources().0;
            let configuration = replica.configuration();
            let is_lagging =
                |node: &NodeId| !configuration.is_voter(*node) && !replica.has_caught_up(*node, clock);
            let is_already_member = |node: &&NodeId| {
                member_directory_tag(configuration, **node) == Some(request.to.directory(**node))
            };
            let stopped_target = targets.iter().find(|node| replica.has_stopped_state_machine(**node, clock));
            progress.stopped_since = stopped_target.map(|_| progress.stopped_since.unwrap_or(clock.now));
            // Cancel a move whose target cannot run the state machine, unless the move restores that node's own replica
            // after its data directory was replaced.
            if let Some(&node) = stopped_target.filter(|node| request.reason != MoveReason::Replaced(**node))
                && progress
                    .stopped_since
                    .take_if(|since| clock.now.since(*since) >= STOPPED_STATE_MACHINE_TIMEOUT)
                    .is_some()
            {
                actions.rejections.push(Command::RejectMove {
                    partition,
                    request_number: request.number,
                    node,
                });
            }
            let Some(current) = replica.members_if_leader() else {
                progress.blocker =
                    Some(Blocker::Rejected("the previous membership change is not committed yet".into()));
                continue;
            };
            let Some(next) = map.next_step(partition, &current) else {
                progress.blocker = Some(Blocker::AwaitingCore);
                actions.to_report.push(partition);
                continue;
            };
            let is_unavailable = |node: &&NodeId| {
                nodes.connected_directory_tag(**node) != Some(request.to.directory(**node))
                    || map.is_lost(&request.to, **node)
            };
            let offline_target = targets.iter().filter(|node| !is_already_member(node)).find(is_unavailable);
            let lagging_voter = next.voters.iter().copied().find(is_lagging);
            progress.blocker =
                offline_target.copied().map(Blocker::Disconnected).or(lagging_voter.map(Blocker::Lagging));
            if progress.blocker.is_some() {
                continue;
            }
            // The replica enforces this rule itself. It is checked here too, so that the core's confirmation is the
            // last thing that the step waits for.
            let is_connected = |node| nodes.connected_directory_tag(node).is_some();
            if let Err(ChangeRejected::TooFewStateCopies { reason, .. }) =
                replica.check_state_copies(clock, &next, map, &is_connected)
            {
                progress.blocker = Some(Blocker::TooFewStateCopies(reason));
                actions.to_query_copies.push(partition);
                continue;
            }
            if request.needs_confirmation(&current, &next) {
                progress.blocker = Some(Blocker::AwaitingCore);
                if clock.now >= progress.confirm_at {
                    progress.confirm_at = clock.now.after(RETRY_INTERVAL);
                    actions.to_confirm.push((partition, request.number));
                }
                continue;
            }
            let is_new =
                |node: &NodeId| !current.contains(*node) || current.directory(*node) != next.directory(*node);
            let joined_nodes =
                next.all().filter(is_new).filter_map(|node| joined_node_in(map, node)).collect();
            let log_only_nodes = current.all().filter(|node| map.is_log_only(partition, *node)).collect();
            actions.changes.push(MemberChange { partition, current, next, joined_nodes, log_only_nodes });
        }
        actions
    }

    /// Returns the progress of a partition's `step`, which starts afresh if the partition was at another step before.
    fn progress_mut(
        &mut self,
        now: Monotonic,
        partition: PartitionId,
        step: (u64, Position),
    ) -> &mut MoveProgress {
        let new_progress = || MoveProgress {
            step,
            started_at: now,
            confirm_at: now,
            blocker: None,
            stopped_since: None,
            transfer_attempted_in: None,
        };
        let progress = self.0.entry(partition).or_insert_with(new_progress);
        if progress.step != step {
            *progress = new_progress();
        }
        progress
    }

    /// Tracks a membership change of the core itself, which has no move requests. `changing_from` is the position of
    /// the configuration that must change, or `None` if the core has the right members. Its step has request number 0.
    pub(super) fn track_core_change(&mut self, now: Monotonic, changing_from: Option<Position>) {
        match changing_from {
            Some(position) => _ = self.progress_mut(now, PartitionId::CORE, (0, position)),
            None => _ = self.0.remove(&PartitionId::CORE),
        }
    }

    /// Records that a replica has rejected its step.
    pub(super) fn record_rejection(&mut self, partition: PartitionId, rejection: ChangeRejected) {
        let blocker = match rejection {
            ChangeRejected::NotCaughtUp { node, .. } => Blocker::Lagging(node),
            other => Blocker::Rejected(other.to_string()),
        };
        self.0.entry(partition).and_modify(|progress| progress.blocker = Some(blocker));
    }

    /// Returns whether this leader should transfer its leadership before the step, and records the attempt, because
    /// each generation tries only once.
    pub(super) fn claim_transfer_attempt(&mut self, partition: PartitionId, generation: Generation) -> bool {
        let progress = self.0.get_mut(&partition);
        progress
            .is_some_and(|progress| progress.transfer_attempted_in.replace(generation) != Some(generation))
    }

    /// Returns status entries for the steps that have been blocked for a while.
    pub(super) fn wait_statuses(
        &self,
        now: Monotonic,
        map: &PartitionMap,
    ) -> impl Iterator<Item = WaitStatus> {
        self.0.iter().filter_map(move |(partition, progress)| {
            let waited =
                Some(now.since(progress.started_at)).filter(|waited| *waited >= BLOCKED_STATUS_DELAY)?;
            let blocker = progress.blocker.as_ref()?;
            let waits_for = match blocker {
                Blocker::AwaitingCore => "a response from the consistent core".to_owned(),
                Blocker::Disconnected(node) => format!("a connection to node {node}"),
                Blocker::Lagging(node) => format!("node {node} to catch up with the log"),
                Blocker::TooFewStateCopies(reason) => format!("a usable copy of the state ({reason})"),
                Blocker::Rejected(reason) => format!("the leader to accept the change ({reason})"),
            };
            // The CLI command that the status suggests to the operator.
            let command = match (blocker, map.move_request(*partition).map(|request| request.reason)) {
                (
                    Blocker::Disconnected(node) | Blocker::Lagging(node),
                    None | Some(MoveReason::Replaced(_)),
                ) => {
                    format!("tidelog node remove {node}")
                }
                (Blocker::TooFewStateCopies(_), Some(MoveReason::Replaced(_) | MoveReason::Cancelled)) => {
                    "tidelog status".to_owned()
                }
                (Blocker::AwaitingCore, _)
                | (_, None | Some(MoveReason::Replaced(_) | MoveReason::Cancelled)) => {
                    "tidelog recover plan".to_owned()
                }
                _ => format!("tidelog partition move {partition} --cancel"),
            };
            Some(filled!(WaitStatus {
                kind: "move".to_owned(),
                partition: Some(*partition),
                subject: format!("the membership change of partition {partition}"),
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
    fn cluster_with_moves(replicas: &BTreeMap<PartitionId, FakeReplica>) -> Cluster {
        let mut cluster = Cluster::new(4, &vec![&[1, 2, 3][..]; replicas.len()]);
        cluster.report_members(replicas);
        cluster.apply(replicas.keys().map(|&partition| Command::Move {
            partition,
            from: NodeId(3),
            to: NodeId(4),
        }));
        cluster
    }

    #[test]
    fn move_to_stopped_state_machine_is_cancelled_with_backoff() {
        let leader = FakeReplica {
            stopped_state_machines: vec![NodeId(4)],
            ..FakeReplica::leader(&[1, 2, 3]).with_learner(4)
        };
        let replicas = replicas([leader]);
        let mut moves = MoveExecutor::default();
        let mut cluster = cluster_with_moves(&replicas);
        let [at_start, before_timeout, at_timeout] =
            [0, 9999, 10_000].map(|ms| moves.check(clock(ms), cluster.map(), &replicas, cluster.nodes()));
        assert!(
            at_start.rejections.is_empty()
                && before_timeout.rejections.is_empty()
                && at_timeout.changes.is_empty()
        );
        cluster.apply(at_timeout.rejections);
        assert_eq!(cluster.map().move_request(P).unwrap().reason, MoveReason::Cancelled);
        assert_eq!(cluster.map().nodes().rereplication(NodeId(4)).state_machine_backoff_ms, 3_600_000);
    }

    #[test]
    fn voter_is_removed_only_after_catch_up_and_core_confirmation() {
        let caught_up = FakeReplica::leader(&[1, 2, 3]).with_learner(4);
        let lagging = replicas([FakeReplica { lagging: vec![NodeId(4)], ..caught_up.clone() }]);
        let caught_up = replicas([caught_up]);
        let mut cluster = cluster_with_moves(&caught_up);
        let mut moves = MoveExecutor::default();
        let actions = moves.check(clock(0), cluster.map(), &lagging, cluster.nodes());
        assert!(actions.changes.is_empty() && actions.to_confirm.is_empty());
        let wait = moves.wait_statuses(at(2000), cluster.map()).next().unwrap();
        assert_eq!(wait.waits_for, "node 4 to catch up with the log");
        let actions = moves.check(clock(2000), cluster.map(), &caught_up, cluster.nodes());
        assert!(actions.changes.is_empty() && actions.to_confirm[0].0 == P);
        cluster.apply([Command::ConfirmMoves(actions.to_confirm)]);
        assert_eq!(moves.check(clock(2050), cluster.map(), &caught_up, cluster.nodes()).changes.len(), 1);
    }
}
