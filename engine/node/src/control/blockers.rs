//! Tracks the blocked work that only the leader of the consistent core can see: membership changes that cannot be
//! planned, and move requests (reassignments of a partition's replicas) that no leader carries out.

use crate::request::WaitStatus;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_metadata::{Blocker, PartitionMap, PlacementNode, RereplicationHold, blockers};
use tidelog_types::{Monotonic, NodeId, PartitionId, Position, filled};

/// The node's status lists move requests that have made no progress for this long. If their partitions have leaders,
/// those leaders report the reason.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// The blocked changes and idle move requests, as seen by the core's leader.
#[derive(Debug, Default)]
pub(super) struct BlockerTracker {
    /// For each blocker: its start time, the first partition that it blocks, and how many it blocks.
    blockers: BTreeMap<Blocker, (Monotonic, PartitionId, usize)>,
    /// The start time of each move request's current step, keyed by partition, request number and configuration
    /// position.
    steps: BTreeMap<(PartitionId, u64, Position), Monotonic>,
}

impl BlockerTracker {
    /// Updates the blockers after a change of the map or of the nodes.
    pub(super) fn update(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        placement_nodes: &BTreeMap<NodeId, PlacementNode>,
    ) {
        let since = |blocker| self.blockers.get(&blocker).map_or(now, |(since, ..)| *since);
        let current_blockers = blockers(map, placement_nodes).into_iter();
        self.blockers = current_blockers
            .map(|(blocker, (first_partition, count))| (blocker, (since(blocker), first_partition, count)))
            .collect();
        let steps = map
            .move_requests()
            .filter_map(|(id, request)| Some((id, request.number, map.entry(id)?.members.position)));
        self.steps = steps.map(|step| (step, self.steps.get(&step).copied().unwrap_or(now))).collect();
    }

    /// Returns the time at which the current step of a partition's move request was first seen.
    pub(super) fn step_started_at(&self, partition: PartitionId) -> Option<Monotonic> {
        let ((found, ..), started_at) = self.steps.range((partition, 0, Position::ZERO)..).next()?;
        (*found == partition).then_some(*started_at)
    }

    /// Returns status entries for the blockers and the idle move requests.
    pub(super) fn wait_statuses(&self, now: Monotonic, map: &PartitionMap) -> Vec<WaitStatus> {
        let wait_status = |kind: &str,
                           (since, first_partition, count): (Monotonic, PartitionId, usize),
                           waits_for,
                           command| {
            let others_suffix = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
            filled!(WaitStatus {
                kind: kind.to_owned(),
                subject: format!("the membership change of partition {first_partition}{others_suffix}"),
                waits_for,
                waited_ms: u64::try_from(now.since(since).as_millis()).unwrap_or(u64::MAX),
                command,
            })
        };
        let mut waits = Vec::new();
        for (blocker, partitions) in &self.blockers {
            let (kind, waits_for, command) = describe(*blocker, map);
            waits.push(wait_status(kind, *partitions, waits_for, command));
        }
        let idle_steps = || self.steps.iter().filter(|(_, since)| now.since(**since) >= IDLE_AFTER);
        if let Some(((first_partition, ..), since)) = idle_steps().min_by_key(|(_, since)| **since) {
            let waits_for = "the partition's leader to take the next step".to_owned();
            waits.push(wait_status(
                "move_idle",
                (*since, *first_partition, idle_steps().count()),
                waits_for,
                // The leader may only be slow. If there is none, `health` says whether a recovery is needed.
                "tidelog health".into(),
            ));
        }
        waits
    }
}

/// Returns the kind of a blocker, what the change waits for, and the command that is suggested to the operator.
fn describe(blocker: Blocker, map: &PartitionMap) -> (&'static str, String, String) {
    let add_command = "tidelog node add NODE --address ADDRESS";
    let remedy_command = |node| match map.is_leaving(node) || map.is_auto_drained(node) {
        true => add_command.to_owned(),
        false => format!("tidelog node undrain {node}"),
    };
    match blocker {
        Blocker::NoTarget(node) => (
            "no_target",
            format!(
                "another node that is up and has room for the replicas of node {node}, on a host that does \
                 not already hold them{}",
                if map.is_auto_drained(node) {
                    " and in a zone that keeps the replicas spread across zones"
                } else {
                    ""
                }
            ),
            remedy_command(node),
        ),
        Blocker::NoStateMachine(node) => (
            "no_state_machine",
            format!("another node that runs the state machines of the replicas on node {node}"),
            remedy_command(node),
        ),
        Blocker::TooFewNodes => (
            "too_few_nodes",
            "a node that is up and has room for a missing replica".into(),
            add_command.into(),
        ),
        Blocker::Frozen => (
            "balancing_off",
            "balancing to be turned on, so that missing replicas can be added".into(),
            "tidelog cluster set --balancing on".into(),
        ),
        Blocker::Offline(node) => {
            ("node_offline", format!("node {node} to start"), format!("tidelog node remove {node}"))
        }
        Blocker::DiskFull(node) => {
            ("node_full", format!("disk space on node {node}"), format!("tidelog node drain {node}"))
        }
        Blocker::RereplicationOnHold(node, hold) => {
            let event = match hold {
                RereplicationHold::Maintenance => "its maintenance window to end",
                RereplicationHold::BalancingOff => "balancing to be turned on",
                RereplicationHold::Outage => {
                    "other nodes to return (re-replication is on hold because too many nodes are offline)"
                }
            };
            (
                "rereplication_on_hold",
                format!("node {node} to start, or for {event}"),
                format!("tidelog node drain {node}"),
            )
        }
        Blocker::SharedHost => (
            "shared_host",
            "balancing and an additional host, because two voters share a host".into(),
            add_command.into(),
        ),
        Blocker::DiskPressure(node) => (
            "disk_high",
            format!(
                "balancing and a node with free space, because the disk of node {node} is above the disk-high \
                 watermark"
            ),
            add_command.into(),
        ),
        Blocker::Unreported => (
            "unreported",
            "a partition leader to report the current membership".into(),
            "tidelog recover plan".into(),
        ),
    }
}
