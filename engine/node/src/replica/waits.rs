//! The waits of a replica that have no time limit, as the status names them. `docs/operations.md` lists them.

use super::PartitionReplica;
use crate::request::{PartitionStatus, WaitStatus};
use core::time::Duration;
use tidelog_types::{Monotonic, NodeId, filled};

/// A leader that commits nothing for this long has a worse problem than a slow disk.
const COMMIT_WAIT: Duration = Duration::from_secs(10);
const PLAN: &str = "tidelog recover plan";

/// Says why a replica that has a leader makes no progress. Unlike [`of`], this is cheap.
pub(crate) fn obstacle(local: &PartitionReplica, now: Monotonic) -> Option<&'static str> {
    let hangs = local.applier.machine().is_some_and(|machine| machine.stalled_for(now).is_some());
    if hangs || local.has_stopped() || local.stall().is_some() {
        return Some("its state machine applies nothing");
    }
    let since = local.replicator.uncommitted_since()?;
    (now.since(since) >= COMMIT_WAIT).then_some("no majority writes its entries")
}

/// The wait of a replica, once it has lasted longer than an election or a write explains.
pub(crate) fn of(local: &PartitionReplica, status: &PartitionStatus, now: Monotonic) -> Option<WaitStatus> {
    let (partition, node) = (status.partition, local.replica.member().node);
    let numbers = |nodes: &[NodeId]| nodes.iter().map(|node| node.get()).collect::<Vec<_>>();
    let wait = |kind: &str, waited: Duration, waits_for: String, command: String| {
        filled!(WaitStatus {
            kind: kind.into(),
            partition: Some(status.partition),
            subject: format!("partition {partition}"),
            waits_for,
            waited_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX),
            command,
        })
    };
    if let Some(why) = local.applier.trouble(&local.replica).filter(|_| !status.leaderless) {
        let waits_for = format!("its state machine, which {why}");
        return Some(wait("state_machine", Duration::ZERO, waits_for, "tidelog status".into()));
    }
    if let Some(waited) = local.applier.machine().and_then(|machine| machine.stalled_for(now)) {
        let waits_for = "its state machine, whose call hangs or keeps asking for another try".into();
        return Some(wait("state_machine", waited, waits_for, "tidelog status".into()));
    }
    if !status.leaderless {
        let since = local.replicator.uncommitted_since().filter(|since| now.since(*since) >= COMMIT_WAIT)?;
        let behind = status.followers.iter().filter(|follower| follower.confirmed <= status.high_water);
        let behind: Vec<u64> = behind.map(|follower| follower.node.get()).collect();
        let entry = status.high_water.next();
        let waits_for = format!(
            "a majority to write entry {entry}. If the disks of the nodes {behind:?} are full, free space or run `tidelog log trim`. Otherwise mend them, or stop these nodes"
        );
        return Some(wait("commit", now.since(since), waits_for, PLAN.into()));
    }
    let (kind, waits_for, command) = match &status.damage {
        _ if status.excluded => (
            "replacement",
            "a new data directory of this node".into(),
            format!("tidelog member replace {node}"),
        ),
        _ if status.awaits_recovery => {
            ("recovery", "the recovery that it was prepared for".into(), PLAN.into())
        }
        _ if !status.dismissed_by.is_empty() => (
            "removal",
            format!(
                "a confirmation that this replica was removed, as the nodes {:?} say",
                numbers(&status.dismissed_by)
            ),
            format!("tidelog partition forget {partition} {node}"),
        ),
        None if local.lacks_state() => (
            "leader",
            "a leader or a peer with a snapshot, because the state machine needs entries that this log has removed. If no peer has one, stop this node and give it a copy of another replica's state".into(),
            PLAN.into(),
        ),
        Some(damage) if damage.generation_before.is_none() && local.replica.is_alone() => (
            "backup",
            format!(
                "the bytes of the committed entry {}, which only a backup has",
                damage.index
            ),
            "tidelog restore --from DESTINATION --log NAME --as NEW".into(),
        ),
        Some(damage) => {
            ("entry", format!("a replica that has the damaged entry {}", damage.index), PLAN.into())
        }
        None => (
            "leader",
            format!("a leader, which a majority of the voters {:?} must elect", numbers(&status.voters)),
            PLAN.into(),
        ),
    };
    Some(wait(kind, local.replica.status().leaderless_for(now), waits_for, command))
}
