//! Nodes that start with another address or zone, and node ids that leave the cluster and join it again.

use super::identity::identity;
use super::replaced::CatchUpDeadline;
use super::{Run, SECOND};
use crate::checkers::{Verdict, ensure};
use tidelog_metadata::Command;
use tidelog_types::NodeId;

/// Longest time after healing until all nodes know each other's statements.
const KNOWN_MAX_NS: u64 = 30 * SECOND;
/// The interval between two checks.
const LOOK_NS: u64 = SECOND / 8;

impl Run {
    /// Under faults, a node may start with another zone or address. The first node keeps its address, so that every
    /// list of nodes has one seed that is right.
    pub(super) fn draw_statement(&mut self, id: u64) {
        let is_bootstrapped = |node: &u64| identity(self, *node).is_some_and(|it| it.bootstrapped.is_some());
        if !self.cluster.statements.are_drawn || self.calm || !self.profile.nodes.iter().all(is_bootstrapped)
        {
            return;
        }
        let statements = &mut self.cluster.statements;
        if self.random.below(3) == 0 {
            let zone = self.random.pick(&["a", "b", "c"]).copied().unwrap_or_default();
            statements.zones.insert(id, zone.into());
            *self.dealt.entry("statements: another zone").or_insert(0) += 1;
        }
        if self.random.below(8) == 0 {
            statements.stale_files.insert(id);
            *self.dealt.entry("statements: another retention").or_insert(0) += 1;
        }
        if statements.named && self.profile.nodes.first() != Some(&id) && self.random.coin() {
            statements.rename(&self.world, id);
            *self.dealt.entry("statements: another address").or_insert(0) += 1;
        }
    }

    /// The last fault: nodes lose their zones, so that the load can be balanced. That takes a restart.
    pub(super) fn take_zones_back(&mut self) {
        self.cluster.statements.are_drawn = false;
        for id in std::mem::take(&mut self.cluster.statements.zones).into_keys() {
            if self.world.is_up(id) && !self.impostors.contains_key(&id) {
                self.end(id, false);
            }
        }
    }

    /// Checks invariant 38: all nodes and the core learn the address and zone that each node states.
    pub(super) fn settle_statements(&mut self) -> Verdict {
        let limit = self.world.now() + KNOWN_MAX_NS;
        while let Err(why) = self.statements_are_known() {
            ensure(38, self.world.now() < limit, || why)?;
            self.until(self.world.now() + LOOK_NS, |_| false)?;
        }
        // Later trials take any node away, the first one too.
        self.cluster.statements.correct_lists();
        Ok(())
    }

    pub(super) fn statements_are_known(&self) -> Result<(), String> {
        let (statements, nodes) = (&self.cluster.statements, &self.profile.nodes);
        for &id in nodes.iter().filter(|_| nodes.len() > 1) {
            let zone = statements.zones.get(&id).cloned().unwrap_or_default();
            let stated = Some((statements.address(&self.world, id), zone));
            for other in nodes {
                let process = self.cluster.nodes.get(other).and_then(|node| node.process.as_ref());
                let held = process.and_then(|process| process.shard().addresses().stated(NodeId(id)));
                let held =
                    held.map(|held| (held.statement.address.clone(), held.statement.site.zone.clone()));
                if held != stated {
                    return Err(format!("node {id} states {stated:?}, and node {other} has {held:?}"));
                }
            }
            let recorded = self.leading_map().and_then(|map| map.statement(NodeId(id)));
            let recorded = recorded.map(|it| (it.address, it.site.zone));
            if recorded != stated {
                return Err(format!("node {id} states {stated:?}, and the core has {recorded:?}"));
            }
        }
        Ok(())
    }

    /// A node that the cluster can do without leaves it. Then its id joins again, on an empty disk.
    pub(super) fn join_again(&mut self) -> Verdict {
        let nodes = self.profile.nodes.clone();
        let can_spare = self.profile.takes_new_nodes() && nodes.len() > self.profile.replication;
        // A node with a copy of a state stays while only plain nodes could take its place.
        let plain = Vec::from_iter(nodes.iter().copied().filter(|id| self.profile.states.is_plain(*id)));
        let spare = if plain.is_empty() || nodes.len() - plain.len() > self.profile.replication {
            &nodes
        } else {
            &plain
        };
        let Some(&id) = self.random.pick(spare).filter(|_| can_spare) else { return Ok(()) };
        let mut catch_up = CatchUpDeadline::new(self);
        while !self.leading_map().is_some_and(|map| map.is_gone(NodeId(id))) {
            ensure(39, catch_up.lasts(self, &nodes), || {
                format!("node {id} does not leave: {}", self.cluster.describe().join("; "))
            })?;
            if self.leading_map().is_some_and(|map| !map.leaves(NodeId(id))) {
                self.workload.command_core(&Command::Remove { node: NodeId(id), force: false });
            }
            self.until(self.world.now() + LOOK_NS, |_| false)?;
        }
        self.take_disk(id)?;
        if self.cluster.statements.named {
            self.cluster.statements.rename(&self.world, id);
        }
        self.boot(id)?;
        self.admit_replacement(id)?;
        *self.dealt.entry("members: a node id joined again").or_insert(0) += 1;
        self.settle_statements()?;
        self.progress()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Seed 7610033: the trial removed a node whose state no other node could take.
    #[test]
    fn the_node_that_joins_again_has_no_needed_copy_of_a_state() {
        let mut run = Run::calmed(1, |profile| {
            (profile.machines, profile.joined_node, profile.states.plain_from) = (true, Some(4), Some(4));
            (profile.moves, profile.takes_nodes_despite_snapshots) = (true, true);
        });
        run.add_a_node().unwrap();
        run.join_again().unwrap();
        assert_eq!(run.dealt["members: a node id joined again"], 1);
    }
}
