//! Reports, for the node's status, what a replica is waiting for when that wait has no timeout.
//! `docs/operations/troubleshooting.md` lists these waits.

use super::PartitionReplica;
use crate::request::{PartitionStatus, WaitStatus};
use core::time::Duration;
use tidelog_types::{Monotonic, NodeId, filled};

/// A leader that commits nothing for this long has a more serious problem than a slow disk.
const COMMIT_STUCK_AFTER: Duration = Duration::from_secs(10);
const RECOVER_PLAN_COMMAND: &str = "tidelog recover plan";

/// Returns the reason why a replica that has a leader makes no progress. This is cheap if there is none.
pub(crate) fn stuck_reason(local_replica: &PartitionReplica, now: Monotonic) -> Option<String> {
    let is_hung = local_replica.applier.machine().is_some_and(|machine| machine.stuck_for(now).is_some());
    if is_hung || local_replica.machine().is_blocked() || local_replica.machine().halt().is_some() {
        let reason = local_replica.applier.blocked_reason(&local_replica.replica);
        return Some(format!("its state machine {}", reason.as_deref().unwrap_or("is not applying entries")));
    }
    if local_replica.replica.has_gap() {
        return Some("this node is missing records that were never trimmed, so it must be replaced".into());
    }
    let since = local_replica.replicator.uncommitted_since()?;
    (now.since(since) >= COMMIT_STUCK_AFTER)
        .then(|| "its entries are not being written by a majority of voters".into())
}

/// Describes what a replica is waiting for, once it has waited longer than an election or a write would explain.
pub(crate) fn wait_status(
    local_replica: &PartitionReplica,
    status: &PartitionStatus,
    now: Monotonic,
) -> Option<WaitStatus> {
    let partition = status.partition;
    let node = local_replica.replica.member().node;
    let node_ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.get()).collect::<Vec<_>>();
    let make_status = |kind: &str, waited: Duration, waits_for: String, command: String| {
        filled!(WaitStatus {
            kind: kind.into(),
            partition: Some(status.partition),
            subject: format!("partition {partition}"),
            waits_for,
            waited_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX),
            command,
        })
    };
    if let Some(reason) =
        local_replica.applier.blocked_reason(&local_replica.replica).filter(|_| !status.leaderless)
    {
        let waits_for = format!("its state machine, which {reason}");
        return Some(make_status("state_machine", Duration::ZERO, waits_for, "tidelog status".into()));
    }
    if let Some(waited) = local_replica.applier.machine().and_then(|machine| machine.stuck_for(now)) {
        let waits_for = "its state machine, which is hung in a call or keeps requesting retries".into();
        return Some(make_status("state_machine", waited, waits_for, "tidelog status".into()));
    }
    if !status.leaderless {
        let since = local_replica
            .replicator
            .uncommitted_since()
            .filter(|since| now.since(*since) >= COMMIT_STUCK_AFTER)?;
        let lagging = status.followers.iter().filter(|follower| follower.confirmed <= status.high_water);
        let lagging_leader = (status.durable <= status.high_water).then_some(node);
        let lagging_nodes = node_ids(&Vec::from_iter(
            lagging_leader.into_iter().chain(lagging.map(|follower| follower.node)),
        ));
        let first_uncommitted = status.high_water.next();
        let waits_for = format!(
            "a majority to write entry {first_uncommitted}. If the disks of nodes {lagging_nodes:?} are full, free \
             space or run `tidelog log trim`. Otherwise fix or stop those nodes"
        );
        return Some(make_status("commit", now.since(since), waits_for, "tidelog health".into()));
    }
    let (kind, waits_for, command) = match &status.corruption {
        _ if status.excluded => (
            "replacement",
            "this node's data directory to be replaced".into(),
            format!("tidelog node replace {node}"),
        ),
        _ if status.awaits_recovery => {
            ("recovery", "the prepared quorum recovery to be completed".into(), RECOVER_PLAN_COMMAND.into())
        }
        _ if !status.removal_reported_by.is_empty() => (
            "removal",
            format!(
                "an operator to confirm the removal of this replica, which nodes {:?} report",
                node_ids(&status.removal_reported_by)
            ),
            format!("tidelog partition forget {partition} {node}"),
        ),
        None if local_replica.machine().is_missing_state() => (
            "leader",
            "a leader or a peer with a snapshot, because the state machine needs entries that this log has removed. If no peer has one, stop this node and give it a copy of another replica's state".into(),
            RECOVER_PLAN_COMMAND.into(),
        ),
        Some(corruption) if corruption.generation_before.is_none() && local_replica.replica.is_sole_member() => (
            "backup",
            format!(
                "an intact copy of committed entry {}, which only a backup can provide",
                corruption.index
            ),
            "tidelog restore --from DESTINATION --log NAME --as NEW".into(),
        ),
        Some(corruption) => (
            "entry",
            format!(
                "a replica with an intact copy of corrupt entry {}. Start all nodes first, because a torn write is \
                 truncated without an operator once every member has responded",
                corruption.index
            ),
            RECOVER_PLAN_COMMAND.into(),
        ),
        None => (
            "leader",
            format!("a leader to be elected by a majority of the voters {:?}", node_ids(&status.voters)),
            RECOVER_PLAN_COMMAND.into(),
        ),
    };
    Some(make_status(kind, local_replica.replica.status().leaderless_for(now), waits_for, command))
}
