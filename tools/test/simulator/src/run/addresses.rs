//! Checks that changed addresses and zones become known, and that a node ID can leave the cluster and join it again.

use super::Run;
use super::consistent_core::settle_map;
use super::fault_free::wait_for_progress;
use super::operator::wait_for_operator;
use crate::checkers::{CheckResult, ensure};
use crate::operator::Admission;
use crate::time::SECOND;
use tidelog_metadata::Command;
use tidelog_types::NodeId;

/// The time limit, after the faults end, for all nodes to learn each other's registrations.
const PROPAGATION_MAX_NS: u64 = 30 * SECOND;
/// The time limit for a node to leave the cluster.
const LEAVE_MAX_NS: u64 = 120 * SECOND;
/// The interval between two checks.
const POLL_INTERVAL_NS: u64 = SECOND / 8;

/// Checks invariant 38: all nodes and the core learn the address and zone that each node registers.
pub(super) fn wait_for_registrations(run: &mut Run) -> CheckResult {
    let deadline = run.testbed.now() + PROPAGATION_MAX_NS;
    while let Err(reason) = run.testbed.check_registrations() {
        ensure(38, run.testbed.now() < deadline, || reason)?;
        run.run_for(POLL_INTERVAL_NS)?;
    }
    check_allowlists(run)?;
    // Later trials may take down any node, including the first, so all seed lists must be up to date.
    run.testbed.cluster.node_configs.update_node_lists();
    Ok(())
}

/// Checks that no node accepts a peer that its own partition map rules out. A node updates its list after its map.
fn check_allowlists(run: &mut Run) -> CheckResult {
    let deadline = run.testbed.now() + PROPAGATION_MAX_NS;
    loop {
        let result = run.testbed.cluster.nodes.values().try_for_each(crate::checkers::check_allowlist);
        if result.is_ok() || run.testbed.now() >= deadline {
            return result;
        }
        run.run_for(POLL_INTERVAL_NS)?;
    }
}

/// Removes a node that the cluster can do without, and then lets its ID join again with an empty disk.
pub(super) fn remove_and_rejoin_node(run: &mut Run) -> CheckResult {
    let testbed = &mut run.testbed;
    let nodes = testbed.profile.nodes.clone();
    let can_remove_node = testbed.profile.can_add_nodes() && nodes.len() > testbed.profile.replication;
    // A node that holds a copy of a state machine's state cannot leave if only log-only nodes could replace it.
    let log_only_nodes = Vec::from_iter(
        nodes.iter().copied().filter(|id| testbed.profile.state_machine_profile.is_log_only(*id)),
    );
    let candidates =
        if log_only_nodes.is_empty() || nodes.len() - log_only_nodes.len() > testbed.profile.replication {
            &nodes
        } else {
            &log_only_nodes
        };
    let Some(&id) = testbed.random.pick(candidates).filter(|_| can_remove_node) else { return Ok(()) };
    let deadline = testbed.now() + LEAVE_MAX_NS;
    while !run.testbed.leader_map().is_some_and(|map| map.has_left(NodeId(id))) {
        ensure(39, run.testbed.now() < deadline, || {
            format!("node {id} does not leave: {}", run.testbed.cluster.describe().join("; "))
        })?;
        if run.testbed.leader_map().is_some_and(|map| !map.is_leaving(NodeId(id))) {
            run.testbed.workload.send_core_command(&Command::Remove { node: NodeId(id), force: false });
        }
        run.run_for(POLL_INTERVAL_NS)?;
    }
    run.testbed.crash_and_wipe(id)?;
    check_allowlists(run)?;
    if run.testbed.cluster.node_configs.use_host_names {
        run.testbed.cluster.node_configs.rename(&run.testbed.world, id);
    }
    admit(run, id)?;
    run.testbed.fault_counts.record("members: a node id joined again");
    wait_for_registrations(run)?;
    wait_for_progress(run)
}

/// Has the operator start and admit a node with an empty disk, and waits until it has its share of the partitions.
fn admit(run: &mut Run, id: u64) -> CheckResult {
    run.operator.begin(&run.testbed, async move |console| Admission::new([id].into()).run(console).await);
    wait_for_operator(run)?;
    settle_map(run)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression (seed 7610033): the trial removed a node whose state machine copy no other node could take over.
    #[test]
    fn rejoin_spares_nodes_with_needed_state_copy() {
        let mut run = Run::warmed_up(1, |profile| {
            (profile.state_machines, profile.joined_node, profile.state_machine_profile.log_only_from) =
                (true, Some(4), Some(4));
            profile.membership_changes = true;
        });
        run.testbed.cluster.joined.insert(4);
        run.testbed.profile.nodes.push(4);
        admit(&mut run, 4).unwrap();
        remove_and_rejoin_node(&mut run).unwrap();
        assert_eq!(run.testbed.fault_counts.get("members: a node id joined again"), 1);
    }
}
