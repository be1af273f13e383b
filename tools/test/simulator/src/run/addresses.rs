//! Nodes that restart with a different address or zone, and node IDs that leave the cluster and join it again.
//!
//! *The core* is the consistent core, the Raft group that stores the cluster's metadata.

use super::disk_replacement::CatchUpDeadline;
use super::identity::read_identity;
use super::{Run, SECOND};
use crate::checkers::{CheckResult, ensure};
use tidelog_metadata::Command;
use tidelog_types::NodeId;

/// The time limit, after the faults end, for all nodes to learn each other's registrations (address and zone).
const PROPAGATION_MAX_NS: u64 = 30 * SECOND;
/// The interval between two checks.
const POLL_INTERVAL_NS: u64 = SECOND / 8;

impl Run {
    /// During the fault phase, randomly changes the zone, retention or address with which a node is about to start. The
    /// first node keeps its address, so that every node's seed list has at least one correct entry.
    pub(super) fn randomize_node_config(&mut self, id: u64) {
        let is_bootstrapped =
            |node: &u64| read_identity(self, *node).is_some_and(|identity| identity.bootstrapped.is_some());
        if !self.cluster.node_configs.randomize
            || self.fault_free
            || !self.profile.nodes.iter().all(is_bootstrapped)
        {
            return;
        }
        let configs = &mut self.cluster.node_configs;
        if self.random.below(3) == 0 {
            let zone = self.random.pick(&["a", "b", "c"]).copied().unwrap_or_default();
            configs.zones.insert(id, zone.into());
            *self.fault_counts.entry("statements: another zone").or_insert(0) += 1;
        }
        if self.random.below(8) == 0 {
            configs.short_retention.insert(id);
            *self.fault_counts.entry("statements: another retention").or_insert(0) += 1;
        }
        if configs.use_host_names && self.profile.nodes.first() != Some(&id) && self.random.coin() {
            configs.rename(&self.world, id);
            *self.fault_counts.entry("statements: another address").or_insert(0) += 1;
        }
    }

    /// Removes the zones from all nodes, so that the load can be balanced. This is the last fault of a run, because it
    /// requires a restart.
    pub(super) fn clear_zones(&mut self) {
        self.cluster.node_configs.randomize = false;
        for id in std::mem::take(&mut self.cluster.node_configs.zones).into_keys() {
            if self.world.is_up(id) && !self.impostors.contains_key(&id) {
                let power_lost = false;
                self.terminate(id, power_lost);
            }
        }
    }

    /// Checks invariant 38: all nodes and the core learn the address and zone that each node registers.
    pub(super) fn wait_for_registrations(&mut self) -> CheckResult {
        let deadline = self.world.now() + PROPAGATION_MAX_NS;
        while let Err(reason) = self.check_registrations() {
            ensure(38, self.world.now() < deadline, || reason)?;
            self.run_until(self.world.now() + POLL_INTERVAL_NS, |_| false)?;
        }
        // Later trials may take down any node, including the first, so all seed lists must be up to date.
        self.cluster.node_configs.update_node_lists();
        Ok(())
    }

    /// Checks that every node and the core have the currently configured address and zone of each node.
    pub(super) fn check_registrations(&self) -> Result<(), String> {
        let (configs, nodes) = (&self.cluster.node_configs, &self.profile.nodes);
        for &id in nodes.iter().filter(|_| nodes.len() > 1) {
            let zone = configs.zones.get(&id).cloned().unwrap_or_default();
            let expected = Some((configs.address(&self.world, id), zone));
            for other in nodes {
                let process = self.cluster.nodes.get(other).and_then(|node| node.process.as_ref());
                let node_view =
                    process.and_then(|process| process.shard().addresses().node_registration(NodeId(id)));
                let node_view = node_view.map(|entry| {
                    (entry.registration.address.clone(), entry.registration.topology.zone.clone())
                });
                if node_view != expected {
                    return Err(format!(
                        "node {id} registers {expected:?}, and node {other} has {node_view:?}"
                    ));
                }
            }
            let core_view = self.leader_map().and_then(|map| map.registration(NodeId(id)));
            let core_view = core_view.map(|registration| (registration.address, registration.topology.zone));
            if core_view != expected {
                return Err(format!("node {id} registers {expected:?}, and the core has {core_view:?}"));
            }
        }
        Ok(())
    }

    /// Removes a node that the cluster can do without, and then lets its ID join again with an empty disk.
    pub(super) fn remove_and_rejoin_node(&mut self) -> CheckResult {
        let nodes = self.profile.nodes.clone();
        let can_remove_node = self.profile.can_add_nodes() && nodes.len() > self.profile.replication;
        // A node that holds a copy of a state machine's state cannot leave if only log-only nodes could replace it. A
        // log-only node stores a partition's log, but does not run its state machine.
        let log_only_nodes = Vec::from_iter(
            nodes.iter().copied().filter(|id| self.profile.state_machine_profile.is_log_only(*id)),
        );
        let candidates =
            if log_only_nodes.is_empty() || nodes.len() - log_only_nodes.len() > self.profile.replication {
                &nodes
            } else {
                &log_only_nodes
            };
        let Some(&id) = self.random.pick(candidates).filter(|_| can_remove_node) else { return Ok(()) };
        let mut catch_up = CatchUpDeadline::new(self);
        while !self.leader_map().is_some_and(|map| map.has_left(NodeId(id))) {
            ensure(39, catch_up.has_time_left(self, &nodes), || {
                format!("node {id} does not leave: {}", self.cluster.describe().join("; "))
            })?;
            if self.leader_map().is_some_and(|map| !map.is_leaving(NodeId(id))) {
                self.workload.send_core_command(&Command::Remove { node: NodeId(id), force: false });
            }
            self.run_until(self.world.now() + POLL_INTERVAL_NS, |_| false)?;
        }
        self.crash_and_wipe(id)?;
        if self.cluster.node_configs.use_host_names {
            self.cluster.node_configs.rename(&self.world, id);
        }
        self.boot(id)?;
        self.admit_replacement(id)?;
        *self.fault_counts.entry("members: a node id joined again").or_insert(0) += 1;
        self.wait_for_registrations()?;
        self.wait_for_progress()
    }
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
            (profile.membership_changes, profile.adds_nodes_despite_snapshots) = (true, true);
        });
        run.add_node().unwrap();
        run.remove_and_rejoin_node().unwrap();
        assert_eq!(run.fault_counts["members: a node id joined again"], 1);
    }
}
