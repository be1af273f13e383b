//! Checks that the partition recovers once the faults have ended: a connected majority commits, all members catch up,
//! and every retained entry can be read. The only excuses are those of `docs/reference/guarantees.md`, and they are
//! judged from the disks.

use super::disk::{Disk, StoredEntry};
use super::{ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, Outcome, World};
use core::time::Duration;
use tidelog_consensus::{Configuration, DiskState};
use tidelog_types::{Index, NodeId, RecordKind};

/// How long the nodes get to recover. Requests for corrupt entries may be two seconds apart.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the nodes try even if they have an excuse, so that the invariants are checked meanwhile.
const EXCUSED_TIMEOUT: Duration = ELECTION_TIMEOUT.saturating_mul(6);

impl World {
    /// Ends the faults, and checks the recovery: first with only `nodes` running, and then with all nodes. If the
    /// partition must wait for an operator, a recovery follows.
    pub fn check_progress(&mut self, nodes: &[u64]) -> Result<(), String> {
        self.heal_all_links();
        self.end_all_shard_heartbeats();
        self.nodes.values_mut().for_each(|node| node.health = DiskState::default());
        let all_nodes = Vec::from_iter(self.node_ids().into_iter().filter(|id| !self.node(*id).is_destroyed));
        let nodes = Vec::from_iter(nodes.iter().copied().filter(|id| all_nodes.contains(id)));
        if nodes != all_nodes && self.is_quorum(&nodes) {
            self.commit_among(&nodes)?;
        }
        if self.commit_among(&all_nodes)? || (self.recover(&all_nodes) && self.commit_among(&all_nodes)?) {
            self.run_until(&all_nodes, "a member does not catch up", |world| {
                world.remove_overruled_survivor();
                world.has_converged(&all_nodes)
            })?;
            self.check_readable(&all_nodes)?;
            all_nodes.iter().for_each(|id| self.check_session_table(*id));
        }
        Ok(())
    }

    /// Runs only `nodes` until they commit a new record. Returns false if they have an excuse.
    fn commit_among(&mut self, nodes: &[u64]) -> Result<bool, String> {
        for id in self.node_ids() {
            match (nodes.contains(&id), self.node(id).is_running()) {
                (true, false) => self.start(id),
                (false, true) => self.crash(id, 0),
                _ => {}
            }
        }
        self.run_until(nodes, "a connected majority does not commit", |world| {
            let Some(leader) = world.leader() else { return false };
            if world.replica(leader).awaits_settings()
                || world.replica(leader).log().newest_state().is_restoring()
            {
                world.set_restoring(leader, false);
            }
            // An older request with this name may still be waiting, but then it is committed first.
            world.probe(leader);
            world.settle(nodes);
            matches!(world.outcomes.get("probe"), Some(Outcome::Acked(_)))
        })
    }

    /// Runs `nodes` until `is_done` holds. Returns false if they have an excuse instead.
    fn run_until(
        &mut self,
        nodes: &[u64],
        failure: &str,
        mut is_done: impl FnMut(&mut World) -> bool,
    ) -> Result<bool, String> {
        let began_at = self.now;
        while !is_done(self) {
            let elapsed = self.now.since(began_at);
            if elapsed >= EXCUSED_TIMEOUT && self.has_excuse(nodes) {
                return Ok(false);
            } else if elapsed >= RECOVERY_TIMEOUT {
                return Err(failure.to_owned());
            }
            if elapsed >= EXCUSED_TIMEOUT {
                // A shard takes a snapshot and removes old entries when that is the way past a corrupt entry.
                nodes.iter().for_each(|id| _ = (self.snapshot_applied(*id), self.release_entries(*id)));
            }
            self.run(nodes, HEARTBEAT_INTERVAL.max(elapsed / 8));
        }
        Ok(true)
    }

    /// Removes a member whose replica has become another member in a recovery, if that recovery was given up and the
    /// old members have then elected a leader. The operator has to replace such a member.
    fn remove_overruled_survivor(&mut self) {
        let Some(leader) = self.leader() else { return };
        let configuration = self.replica(leader).configuration().clone();
        let is_overruled = |node: &NodeId| {
            let own_added_at = self.node(node.0).disk.added_at;
            own_added_at.generation.recovery_epoch().0 > 0
                && configuration.member(*node).is_some_and(|member| member.added_at < own_added_at)
        };
        let Some(overruled) = configuration.members().into_iter().find(is_overruled) else { return };
        let others = |nodes: &[NodeId]| {
            Vec::from_iter(nodes.iter().filter(|node| **node != overruled).map(|node| node.0))
        };
        self.change_membership(
            leader,
            None,
            &others(configuration.voters()),
            &others(configuration.learners()),
        );
    }

    /// Whether every running member has committed what the leader has, and has its state. Only a recovery can lose the
    /// log start that removed a replica's first entries.
    fn has_converged(&self, nodes: &[u64]) -> bool {
        let Some(leader) = self.leader().map(|id| self.replica(id)) else { return false };
        nodes.iter().filter(|id| leader.configuration().member(NodeId(**id)).is_some()).all(|id| {
            let node = self.node(*id);
            node.replica.as_ref().is_some_and(|replica| {
                let high_water = replica.watermarks().high_water;
                high_water == leader.watermarks().high_water
                    && (!replica.has_gap() || replica.generation().recovery_epoch().0 > 0)
                    && node.machine.as_ref().is_none_or(|machine| machine.applied == high_water)
            })
        })
    }

    /// Checks that some replica can supply each committed entry from the log start on, unless a fault has hit it.
    fn check_readable(&self, nodes: &[u64]) -> Result<(), String> {
        let first = self.checker.log_start().0.max(1);
        for index in
            (first..=self.checker.committed_index().0).map(Index).filter(|_| self.kind.retains_records())
        {
            let entry = self.checker.committed_entry(index).expect("committed entries have no gaps");
            let generation = entry.meta.position.generation;
            let mut replicas = nodes.iter().filter_map(|id| self.node(*id).replica.as_ref());
            let is_corrupt = |disk: &Disk| disk.is_corrupt(index);
            if !replicas.any(|replica| replica.durability().intact_range(index, index, generation).is_some())
                && !self.disks(nodes).any(is_corrupt)
            {
                return Err(format!("no replica has the retained entry {index}"));
            }
        }
        Ok(())
    }

    fn disks<'a>(&'a self, nodes: &'a [u64]) -> impl Iterator<Item = &'a Disk> {
        nodes.iter().map(|id| self.node(*id)).filter(|node| node.has_replica()).map(|node| &node.disk)
    }

    /// Returns the configurations that may be in force on `nodes`: the newest committed one, and the uncommitted ones.
    fn possible_configurations(&self, nodes: &[u64]) -> Vec<Configuration> {
        let is_uncommitted =
            |entry: &&StoredEntry| self.checker.committed_entry(entry.meta.position.index) != Some(*entry);
        let changes = self
            .disks(nodes)
            .flat_map(|disk| disk.log().iter().rev().take_while(is_uncommitted))
            .filter_map(StoredEntry::reconfiguration);
        changes.map(|change| change.configuration).chain([self.checker.committed_configuration()]).collect()
    }

    /// Whether the replicas on `nodes` are a majority, whichever configuration is in force.
    fn is_quorum(&self, nodes: &[u64]) -> bool {
        self.possible_configurations(nodes).iter().all(|configuration| {
            super::checker::is_majority(configuration, |node| self.has_member(nodes, configuration, *node))
        })
    }

    /// Whether `node` is among `nodes`, and has the replica that `configuration` names.
    fn has_member(&self, nodes: &[u64], configuration: &Configuration, node: NodeId) -> bool {
        let added_at = configuration.member(node).map(|member| member.added_at);
        nodes.contains(&node.0)
            && self.node(node.0).has_replica()
            && added_at == Some(self.node(node.0).disk.added_at)
    }

    /// Whether the guarantees allow the partition to wait while only `nodes` run.
    fn has_excuse(&self, nodes: &[u64]) -> bool {
        let is_recovery_unfinished =
            || self.disks(nodes).any(|disk| disk.hard_state.1 == Some(NodeId::NOBODY));
        let has_lost_entry = || {
            self.disks(nodes).any(|disk| {
                disk.corrupt_indexes()
                    .any(|index| self.is_undecidable(nodes, disk.entry(index).expect("it exists")))
            })
        };
        !self.is_quorum(nodes)
            || is_recovery_unfinished()
            || nodes.iter().any(|id| self.has_lost_state(nodes, *id) || self.has_lost_effects(nodes, *id))
            || has_lost_entry()
    }

    /// Whether node `id` needs a peer's snapshot, and none of `nodes` can bring its own state that far.
    fn has_lost_state(&self, nodes: &[u64], id: u64) -> bool {
        let node = self.node(id);
        let is_readable = |index: Index| {
            let has_intact = |disk: &Disk| index >= disk.low_water && !disk.is_corrupt(index);
            self.disks(nodes).any(|disk| has_intact(disk) && disk.entry(index) == node.disk.entry(index))
        };
        let required = node.disk.low_water.prev().max(node.disk.snapshot.index);
        let can_reach_required = |peer| {
            self.stored_state(peer)
                .is_some_and(|stored| (stored.0 + 1..=required.0).map(Index).all(is_readable))
        };
        node.machine.is_some()
            && !can_reach_required(id)
            && !self.peers_with(nodes, id, required).any(can_reach_required)
    }

    /// Whether node `id` has removed an entry whose effect it no longer knows, and none of `nodes` can supply it.
    fn has_lost_effects(&self, nodes: &[u64], id: u64) -> bool {
        let last_removed = self.node(id).disk.low_water.prev();
        self.has_unknown_entry(id, last_removed)
            && !self.peers_with(nodes, id, last_removed).any(|peer| self.knows_effects(peer, last_removed))
    }

    fn has_unknown_entry(&self, id: u64, last: Index) -> bool {
        let first_unknown = self.node(id).replica.as_ref().and_then(|replica| replica.log().first_unusable());
        first_unknown.is_some_and(|first| first <= last)
    }

    /// Whether node `id` can supply the effects of the entries up to `last`. After it has taken a snapshot point, it
    /// must first receive the entry whose state that carried.
    fn knows_effects(&self, id: u64, last: Index) -> bool {
        let disk = &self.node(id).disk;
        !self.has_unknown_entry(id, last) && disk.log().len() as u64 >= disk.covered_to.0
    }

    /// Returns the members among `nodes` whose logs match that of node `id` up to `index`.
    fn peers_with(&self, nodes: &[u64], id: u64, index: Index) -> impl Iterator<Item = u64> {
        let members = self.checker.committed_configuration();
        nodes.iter().copied().filter(move |peer| {
            self.has_member(nodes, &members, NodeId(*peer))
                && self.node(*peer).disk.entry(index) == self.node(id).disk.entry(index)
        })
    }

    /// Whether `nodes` can neither repair a corrupt entry, nor do without it.
    fn is_undecidable(&self, nodes: &[u64], entry: &StoredEntry) -> bool {
        let index = entry.meta.position.index;
        let configurations = self.possible_configurations(nodes);
        let is_member =
            |id: &u64| configurations.iter().any(|members| self.has_member(nodes, members, NodeId(*id)));
        let members = Vec::from_iter(nodes.iter().copied().filter(is_member));
        let holders = || self.disks(&members).filter(|disk| disk.entry(index) == Some(entry));
        // A replica that has removed the entry supplies a snapshot point or a snapshot instead.
        let can_supply = |id: &u64| {
            let disk = &self.node(*id).disk;
            configurations.iter().all(|members| self.has_member(nodes, members, NodeId(*id)))
                && disk.entry(index) == Some(entry)
                && if index < disk.low_water {
                    self.knows_effects(*id, index)
                } else {
                    !disk.is_corrupt(index)
                }
        };
        if members.iter().any(can_supply) {
            return false;
        }
        if self.checker.committed_entry(index) == Some(entry) || entry.meta.kind == RecordKind::Configuration
        {
            return true;
        }
        let denies =
            |id: &NodeId| members.contains(&id.0) && self.node(id.0).disk.entry(index) != Some(entry);
        let is_denied = |members: &Configuration| {
            2 * members.voters().iter().filter(|voter| !denies(voter)).count() <= members.voters().len()
        };
        // A torn tail is given up if every replica that may have it responds, and no membership change follows it.
        let is_torn_tail = |disk: &Disk| {
            let is_configuration = |later: &StoredEntry| later.meta.kind == RecordKind::Configuration;
            disk.is_torn(index) && !disk.log()[index.0 as usize..].iter().any(is_configuration)
        };
        let is_given_up =
            || holders().all(is_torn_tail) && self.has_all_possible_holders(nodes, &configurations);
        !configurations.iter().all(is_denied) && !is_given_up()
    }

    /// Whether `nodes` include all members of `configurations`, and the voters before the last committed change unless
    /// its commit is known.
    fn has_all_possible_holders(&self, nodes: &[u64], configurations: &[Configuration]) -> bool {
        let (changed_at, previous) = self.checker.last_committed_change();
        let knows_commit =
            |id: &u64| self.is_up(*id) && self.replica(*id).watermarks().high_water >= changed_at;
        let has_all = |members: &Configuration| {
            members.members().iter().all(|node| self.has_member(nodes, members, *node))
        };
        let current = self.checker.committed_configuration();
        let is_member = |id: &&u64| self.has_member(nodes, &current, NodeId(**id));
        configurations.iter().all(has_all)
            && (nodes.iter().filter(is_member).any(knows_commit) || has_all(&previous))
    }

    /// Describes the nodes, for a failure message.
    pub fn show_nodes(&self) -> String {
        let show = |(id, node): (&u64, &super::Node)| {
            let Some(replica) = &node.replica else { return format!("  node {id} has no running replica") };
            let log = Vec::from_iter(node.disk.log().iter().map(|entry| {
                let is_corrupt = node.disk.is_corrupt(entry.meta.position.index);
                format!("{}{}", entry.show(), if is_corrupt { "(corrupt)" } else { "" })
            }));
            let marks = replica.watermarks();
            format!(
                "  node {id}: {} in {}, members {}, low water {}, high water {}, log start {}, snapshot {}, applied {:?}, blocked at {:?}\n    {}",
                replica.status().role,
                replica.generation(),
                super::disk::show_configuration(replica.configuration()),
                marks.low_water,
                marks.high_water,
                replica.durability().log_start(),
                replica.log().snapshot().index,
                node.machine.as_ref().map(|machine| machine.applied.0),
                replica.first_blocking_entry().map(|index| index.0),
                log[..log.len().min(40)].join(" "),
            )
        };
        Vec::from_iter(self.nodes.iter().map(show)).join("\n")
    }
}
