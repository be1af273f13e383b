//! Replaces dangerous advice with progress while a replica is only catching up.
//!
//! A node suggests a command for each of its waits, but it only knows its own side. For example, a replaced node that
//! has not heard from a leader yet cannot tell that from a lost quorum, and suggests a recovery, which can lose data.
//! The statuses of all nodes together show whether the partition is served, in which case the wait ends by itself.

use crate::health::served_leaders;
use crate::node_survey::NodeReport;
use crate::output::{count, human_size};
use std::collections::{BTreeMap, BTreeSet};
use tidelog::status::{AlarmKind, FollowerStatus, PartitionStatus};
use tidelog_types::{NodeId, PartitionId};

const WAIT_COMMAND: &str = "tidelog health --wait 1min";

/// Rewrites the waits for a leader or for a membership change, in partitions that are served or only need an election.
pub(super) fn explain(reports: &mut [NodeReport], describe_lag: fn(&FollowerStatus) -> String) {
    let leaders = served_leaders(reports);
    let leaders = BTreeMap::from_iter(leaders.into_iter().map(|leader| (leader.partition, leader.clone())));
    let working = working_nodes(reports);
    let electable = electable_partitions(reports, &working);
    for report in reports {
        let node = report.status.node;
        for wait in &mut report.status.waits {
            let is_election = |partition| electable.contains(&partition) && !leaders.contains_key(&partition);
            if wait.kind == "leader" && wait.partition.is_some_and(is_election) {
                wait.command = WAIT_COMMAND.into();
            }
            let Some(leader) = wait.partition.and_then(|partition| leaders.get(&partition)) else { continue };
            let lagging = lagging_followers(leader, &working);
            let progress = match &*wait.kind {
                "leader" => {
                    Vec::from_iter(lagging.filter(|follower| follower.node == node).map(describe_lag))
                }
                // A membership change also needs the consistent core.
                "move" if leaders.contains_key(&PartitionId::CORE) => lagging.map(describe_lag).collect(),
                _ => continue,
            };
            let is_dangerous = wait.command.starts_with("tidelog recover")
                || wait.command.starts_with("tidelog node remove") && !progress.is_empty();
            if is_dangerous {
                if wait.kind == "leader" {
                    wait.waits_for = "its replica to catch up with the leader".into();
                }
                wait.waits_for.extend(progress.iter().map(|lag| format!("; {lag}")));
                wait.command = WAIT_COMMAND.into();
            }
        }
    }
}

/// Returns a line for each running node that has replicas which are out of sync, with the entries that they still need.
pub(super) fn progress_lines(reports: &[NodeReport]) -> Vec<String> {
    let working = working_nodes(reports);
    let mut followers_by_node = BTreeMap::<NodeId, Vec<&FollowerStatus>>::new();
    for leader in served_leaders(reports) {
        for follower in lagging_followers(leader, &working).filter(|follower| !follower.in_sync) {
            followers_by_node.entry(follower.node).or_default().push(follower);
        }
    }
    let describe = |(node, followers): (NodeId, Vec<&FollowerStatus>)| {
        let entries: u64 = followers.iter().map(|follower| follower.entries_behind).sum();
        let bytes: Option<u64> = followers.iter().map(|follower| follower.bytes_behind).sum();
        let size = bytes.map_or(String::new(), |bytes| format!(" ({})", human_size(bytes)));
        let partitions = count(followers.len() as u64, "partition");
        format!("node {node} is catching up: {entries} entries{size} behind in {partitions}")
    };
    followers_by_node.into_iter().map(describe).collect()
}

/// Returns the partitions that can elect a leader without help, because all their voters are working and intact.
fn electable_partitions(reports: &[NodeReport], working: &[NodeId]) -> BTreeSet<PartitionId> {
    let needs_help = |replica: &&PartitionStatus| {
        replica.corruption.is_some()
            || replica.missing_state
            || replica.awaits_recovery
            || replica.excluded
            || replica.voters.iter().chain(&replica.outgoing).any(|voter| !working.contains(voter))
    };
    let replicas = || reports.iter().flat_map(NodeReport::partitions);
    let blocked = BTreeSet::from_iter(replicas().filter(needs_help).map(|replica| replica.partition));
    replicas().map(|replica| replica.partition).filter(|partition| !blocked.contains(partition)).collect()
}

/// Returns the nodes that can catch up. A node needs the operator if it is rejected or not admitted yet, or if its disk
/// is stalled or full.
fn working_nodes(reports: &[NodeReport]) -> Vec<NodeId> {
    let is_working = |NodeReport { reachable, status, .. }: &&NodeReport| {
        *reachable
            && status.waiting.is_empty()
            && status.stalled_ms == 0
            && status.alarms.iter().all(|alarm| alarm.kind != AlarmKind::DiskFull)
    };
    reports.iter().filter(is_working).map(|report| report.status.node).collect()
}

/// Returns the followers that are running, and are missing entries.
fn lagging_followers<'a>(
    leader: &'a PartitionStatus,
    working: &'a [NodeId],
) -> impl Iterator<Item = &'a FollowerStatus> {
    leader.followers.iter().filter(|follower| follower.entries_behind > 0 && working.contains(&follower.node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::{cluster, stop_node};
    use tidelog::status::WaitStatus;
    use tidelog_types::filled;

    /// Returns the wait that `status` shows when node 3 reports this one while it is 500 entries behind.
    fn shown_wait(kind: &str, command: &str, stopped_node: Option<usize>) -> WaitStatus {
        let mut reports = cluster();
        let follower = &mut reports[0].status.partitions[0].followers[1];
        (follower.entries_behind, follower.in_sync) = (500, false);
        let kind = kind.into();
        let command = command.into();
        reports[2].status.waits.push(filled!(WaitStatus { kind, partition: Some(PartitionId(0)), command }));
        stopped_node.into_iter().for_each(|node| stop_node(&mut reports[node - 1]));
        explain(&mut reports, |follower| format!("{} behind", follower.entries_behind));
        reports[2].status.waits.remove(0)
    }

    #[test]
    fn catching_up_replica_shows_progress_instead_of_dangerous_command() {
        let recover = "tidelog recover plan";
        let remove = "tidelog node remove 3";
        for (kind, command) in [("leader", recover), ("move", recover), ("move", remove)] {
            let wait = shown_wait(kind, command, None);
            assert!(
                wait.waits_for.ends_with("500 behind") && wait.command.contains("health --wait"),
                "{wait:?}"
            );
        }
    }

    #[test]
    fn progress_is_shown_only_for_running_node_that_is_out_of_sync() {
        let mut reports = cluster();
        assert!(progress_lines(&reports).is_empty());
        for leader in &mut reports[0].status.partitions {
            (leader.followers[1].entries_behind, leader.followers[1].in_sync) = (500, false);
        }
        assert_eq!(progress_lines(&reports), ["node 3 is catching up: 1000 entries behind in 2 partitions"]);
        reports[2].status.waiting = "not admitted".into();
        assert!(progress_lines(&reports).is_empty());
        reports[2].status.waiting.clear();
        reports[2].status.stalled_ms = 5000;
        assert!(progress_lines(&reports).is_empty());
        stop_node(&mut reports[2]);
        assert!(progress_lines(&reports).is_empty());
    }

    #[test]
    fn recovery_is_still_suggested_without_quorum_or_intact_entry() {
        let recover = "tidelog recover plan";
        assert_eq!(shown_wait("leader", recover, Some(2)).command, recover);
        assert_eq!(shown_wait("entry", recover, None).command, recover);
    }

    #[test]
    fn election_among_intact_voters_needs_no_recovery() {
        for (missing_state, shown) in [(false, WAIT_COMMAND), (true, "tidelog recover plan")] {
            let mut reports = cluster();
            let replica = &mut reports[0].status.partitions[0];
            (replica.role, replica.missing_state) = (tidelog::status::ReplicaRole::Candidate, missing_state);
            let kind = "leader".into();
            let command = "tidelog recover plan".into();
            reports[2].status.waits.push(filled!(WaitStatus {
                kind,
                partition: Some(PartitionId(0)),
                command
            }));
            explain(&mut reports, |_| String::new());
            assert_eq!(reports[2].status.waits[0].command, shown);
        }
    }
}
