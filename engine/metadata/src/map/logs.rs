//! The commands that create, alter and delete logs, and the placement of new partitions.
//!
//! The core's leader adds to a command which nodes there are and which of them are up. The replicas are chosen here,
//! because only here the loads include all creations before. The choice is part of the format: every version must make
//! the same one.

use super::PartitionMap;
use crate::catalog::{
    FirstCursors, Goal, LogInfo, LogRefusal, LogSpec, LogState, Properties, check_log_name,
};
use crate::command::{ITEMS_MAX, Outcome};
use crate::disks::DiskMark;
use crate::loads::Loads;
use crate::plan::PlacementNode;
use crate::query::LogView;
use crate::table::PartitionEntry;
use std::collections::BTreeMap;
use tidelog_types::limits::{CURSORS_MAX, PARTITIONS_MAX, PAYLOAD_BYTES_MAX, VOTERS_MAX};
use tidelog_types::{Incarnation, LogId, LogName, LogSettings, NodeId, PartitionId, PrincipalId};

/// The number of replicas of a log whose creator names none, unless the cluster began with more.
const REPLICAS_USUAL: u32 = 3;
const PROPERTY_BYTES_MAX: usize = 2 << 10;

/// The nodes of the cluster, as the core's leader saw them.
type PlacementNodes = BTreeMap<NodeId, PlacementNode>;

impl PartitionMap {
    /// Returns the outcome of a command for a log. A log that is gone by now is described as it was.
    pub(super) fn outcome(&self, result: Result<LogInfo, LogRefusal>) -> Outcome {
        result.map_or_else(Outcome::LogRefused, |log| Outcome::Log(LogView::with_pending(self, &log)))
    }

    /// Creates the log `default`, once in the life of a cluster. Returns whether the map changed.
    pub(super) fn create_first_log(&mut self, id: LogId, spec: LogSpec, nodes: &[NodeId]) -> bool {
        if self.is_bootstrapped() {
            return false;
        }
        let sites = nodes.iter().take(ITEMS_MAX).map(|node| (*node, PlacementNode { is_up: true })).collect();
        let hosts = self.hosts(&sites);
        self.replication = spec.replicas.unwrap_or(REPLICAS_USUAL).min(hosts).max(1);
        self.version += 1;
        // A recovery may have lost the first such command. The id is random, and its truncation is intended.
        self.ids.draw(id.0 as u64);
        let spec = LogSpec { replicas: Some(self.replication), ..spec };
        // The configuration has checked the shape. A refusal must not keep other logs from being created.
        _ = self.create_log(id, PrincipalId::NONE, LogName::DEFAULT.into(), spec, &sites, Properties::new());
        self.ids.rise_above(PARTITIONS_MAX);
        true
    }

    /// Creates a log. A repetition finds its own id, and changes nothing.
    pub(super) fn create_log(
        &mut self,
        id: LogId,
        owner: PrincipalId,
        name: String,
        spec: LogSpec,
        sites: &PlacementNodes,
        properties: Properties,
    ) -> Result<LogInfo, LogRefusal> {
        check_log_name(&name)?;
        match self.catalog.named(&name) {
            Some(log) if log.state == LogState::Deleting => return Err(LogRefusal::Deleting { name }),
            Some(log) if log.id == id => return Ok(log.clone()),
            Some(log) => return Err(LogRefusal::Exists { name, log: log.id }),
            None if self.catalog.was_deleted(id) => return Err(LogRefusal::NotFound),
            None if self.catalog.get(id).is_some() => {
                return Err(LogRefusal::Invalid("another log has this id: draw a new one".into()));
            }
            None => {}
        }
        let replicas = self.replication.max(REPLICAS_USUAL).min(self.hosts(sites).max(1));
        self.shape(
            LogInfo { settings: spec.settings, properties, ..LogInfo::new(id, name, owner, 0, replicas) },
            spec,
            sites,
        )
    }

    /// Gives a log another shape. A repetition finds that shape, and changes nothing.
    pub(super) fn alter_log(
        &mut self,
        id: LogId,
        by: PrincipalId,
        expected: Option<u64>,
        spec: LogSpec,
        sites: &PlacementNodes,
        cursors: FirstCursors,
    ) -> Result<LogInfo, LogRefusal> {
        let log = self.catalog.get(id).ok_or(LogRefusal::NotFound)?.clone();
        if log.state == LogState::Deleting {
            return Err(LogRefusal::Deleting { name: log.name });
        }
        let wanted = (spec.partitions, spec.replicas.unwrap_or(log.replicas), spec.settings);
        if wanted == (log.partitions.len(), log.replicas, log.settings) {
            return Ok(log);
        }
        if expected.is_some_and(|expected| expected != log.version) {
            return Err(LogRefusal::Changed { version: log.version });
        }
        let grows = spec.partitions > log.partitions.len();
        let owner = if grows && by != PrincipalId::NONE { by } else { log.owner };
        let log = self.shape(LogInfo { owner, ..log }, spec, sites)?;
        if grows && !cursors.is_empty() {
            // Only an admin may set a hold.
            let cursors = cursors.into_iter().filter(|(name, _)| !name.is_hold());
            self.catalog.set_first_cursors(id, cursors.take(CURSORS_MAX).collect());
        }
        Ok(log)
    }

    pub(super) fn alter_topic(
        &mut self,
        id: LogId,
        expected: u64,
        settings: LogSettings,
        properties: Properties,
    ) -> Result<LogInfo, LogRefusal> {
        let log = self
            .catalog
            .get(id)
            .filter(|log| log.state != LogState::Deleting)
            .ok_or(LogRefusal::NotFound)?
            .clone();
        if (settings, &properties) == (log.settings, &log.properties) {
            return Ok(log);
        } else if expected != log.version {
            return Err(LogRefusal::Changed { version: log.version });
        }
        let spec = LogSpec { settings, ..log.spec() };
        self.shape(LogInfo { properties, ..log }, spec, &PlacementNodes::new())
    }

    /// The cursors that a partition writes before its first settings.
    pub fn first_cursors(&self, partition: PartitionId) -> Option<&FirstCursors> {
        self.catalog.first_cursors(self.held(partition)?.log)
    }

    /// Stores a log with the shape `spec` under a new version, and places the partitions that it lacks.
    fn shape(
        &mut self,
        mut log: LogInfo,
        spec: LogSpec,
        sites: &PlacementNodes,
    ) -> Result<LogInfo, LogRefusal> {
        let (before, replicas) = (log.partitions.len(), spec.replicas.unwrap_or(log.replicas));
        let is_plain = |node| log.partitions.iter().any(|partition| self.is_plain(partition, node));
        let nodes =
            Vec::from_iter(self.candidates(sites).map(|(node, unfit)| (node, (unfit, is_plain(node)))));
        let added = self.check_shape(&log, spec, self.hosts(sites))?;
        let ids = || nodes.iter().map(|(node, _)| *node);
        let mut loads = Loads::new(self, ids(), |node| self.table.replicas(node));
        let mut leaders = Loads::new(self, ids(), |node| self.table.preferences(node));
        // The ids that are left out count as deleted.
        let skipped = loads.ids_to_skip(self.ids.next(), added);
        let exhausted = || LogRefusal::TooManyPartitions { wanted: added.into(), free: 0 };
        let first = (added > 0).then(|| self.ids.take(skipped + added).ok_or_else(exhausted)).transpose()?;
        let first = first.map(|first| PartitionId(first.get() + u64::from(skipped)));

        self.version += 1;
        for partition in log.partitions.iter() {
            let moves = self.orders.contains_key(&partition);
            self.table.change(partition, |held| {
                let is_lowered = held.shrinks || replicas < held.replicas;
                (held.replicas, held.pending) = (replicas, true);
                held.shrinks = is_lowered && (moves || held.has_spare_voters());
            });
        }
        if let Some(first) = first {
            if before > 0 {
                self.catalog.grown = self.version;
            }
            log.partitions.push(first, added);
            for (partition, number) in (first.get()..).map(PartitionId).zip(before..spec.partitions) {
                let initial = self.place(partition, &nodes, replicas, [&mut loads, &mut leaders]);
                let held = PartitionEntry::new(log.id, number, self.version, initial);
                self.table.insert(partition, held);
            }
        }
        // The next version is kept for a suspension after a recovery.
        log.version = self.version.max(log.version.saturating_add(2));
        (log.settings, log.replicas, log.pending) = (spec.settings, replicas, spec.partitions);
        self.catalog.put(log.clone());
        Ok(log)
    }

    /// Checks that a log can get the shape `spec` on so many hosts. Returns the number of partitions to add.
    fn check_shape(&self, log: &LogInfo, spec: LogSpec, hosts: u32) -> Result<u32, LogRefusal> {
        let invalid = |why: String| Err(LogRefusal::Invalid(why));
        let (before, replicas) = (log.partitions.len(), spec.replicas.unwrap_or(log.replicas));
        if spec.partitions == 0 {
            return invalid("a log has at least one partition".into());
        }
        let Some(added) = spec.partitions.checked_sub(before) else {
            return invalid(format!("the log {} has {before} partitions, and none can be removed", log.name));
        };
        if added > 0 && log.sealed {
            return Err(LogRefusal::Sealed { name: log.name.clone() });
        }
        if added > 0 && !log.partitions.can_grow() {
            return invalid(format!("partitions were added to the log {} too often", log.name));
        }
        if !(1..=VOTERS_MAX).contains(&(replicas as usize)) {
            return invalid(format!("a log has 1 to {VOTERS_MAX} replicas, not {replicas}"));
        }
        if spec.settings.suspended > log.settings.suspended {
            return invalid(format!("the log {} exists, and only a new log can be restored", log.name));
        }
        if log.is_compact() && spec.settings.has_retention() {
            return invalid(format!(
                "the log {} has cleanup.policy=compact, so it keeps every record: change that first",
                log.name
            ));
        }
        if log.properties.iter().map(|(name, value)| 32 + name.len() + value.len()).sum::<usize>()
            > PROPERTY_BYTES_MAX
        {
            return invalid(format!("the properties of a log have at most {PROPERTY_BYTES_MAX} bytes"));
        }
        let largest = spec.settings.record_bytes_max;
        if !(1..=PAYLOAD_BYTES_MAX).contains(&(largest as usize)) {
            return invalid(format!(
                "the largest record of a log has 1 to {PAYLOAD_BYTES_MAX} bytes, not {largest}"
            ));
        }
        if replicas > hosts && (added > 0 || replicas > log.replicas) {
            return Err(LogRefusal::TooFewNodes { replicas, nodes: hosts });
        }
        let free = PARTITIONS_MAX.saturating_sub(self.table.len() as u64);
        if u64::from(added) > free {
            return Err(LogRefusal::TooManyPartitions { wanted: added.into(), free });
        }
        Ok(added)
    }

    /// The nodes that may get new partitions, each with its unfitness: lower is better.
    fn candidates(&self, sites: &PlacementNodes) -> impl Iterator<Item = (NodeId, [bool; 4])> {
        let staying = sites.iter().filter(|(node, _)| **node != NodeId(0) && !self.leaves(**node));
        let mark = DiskMark::Refill.percent(self.settings.disk_high_percent);
        staying.map(move |(&node, site)| {
            let is_filled = self.nodes.disk(node).is_some_and(|disk| disk.report.usage.used_percent > mark);
            (node, [!site.is_up, self.nodes.is_full(node), !self.takes_replicas(node), is_filled])
        })
    }

    /// The number of hosts that may get new partitions.
    fn hosts(&self, sites: &PlacementNodes) -> u32 {
        u32::try_from(self.nodes.count_hosts(self.candidates(sites).map(|(node, _)| node)))
            .unwrap_or(u32::MAX)
    }

    /// Chooses the initial replicas of a partition, the first leader first, and counts them. Each is on another host: on
    /// the fittest node that is left; then in the zone that has the fewest; then on the shard with the lowest load.
    fn place<U: Ord + Copy>(
        &self,
        partition: PartitionId,
        nodes: &[(NodeId, U)],
        replicas: u32,
        [loads, leaders]: [&mut Loads; 2],
    ) -> Vec<(NodeId, Incarnation)> {
        let mut chosen: Vec<(NodeId, U)> = Vec::new();
        for _ in 0..replicas {
            let others = || chosen.iter().map(|(other, _)| *other);
            let is_apart =
                |&(node, _): &(NodeId, U)| others().all(|it| it != node && !self.nodes.share_host(node, it));
            let cost = |&(node, unfit): &(NodeId, U)| {
                let mates = self
                    .nodes
                    .zone(node)
                    .map_or(0, |zone| others().filter(|it| self.nodes.zone(*it) == Some(zone)).count());
                (unfit, mates, loads.with(node, partition), node)
            };
            let best = nodes.iter().copied().filter(is_apart).min_by_key(cost);
            chosen.extend(best);
        }
        chosen.sort_by_key(|&(node, unfit)| (unfit, leaders.with(node, partition), node));
        chosen.iter().for_each(|(node, _)| loads.add(*node, partition, 1));
        chosen.first().into_iter().for_each(|(node, _)| leaders.add(*node, partition, 1));
        chosen.into_iter().map(|(node, _)| (node, self.directory(node).unwrap_or_default())).collect()
    }

    /// The version that last added partitions to an existing log.
    pub(crate) fn grown(&self) -> u64 {
        self.catalog.grown
    }

    /// Sets the owner of a log that is being restored. Returns whether the map changed.
    pub(super) fn restore_owner(&mut self, id: LogId, owner: PrincipalId) -> bool {
        let log = self.catalog.get(id).filter(|log| log.settings.is_restoring()).cloned();
        log.map(|log| self.catalog.put(LogInfo { owner, ..log })).is_some()
    }

    /// Bars further partitions of a log.
    pub(super) fn seal_log(&mut self, id: LogId) -> Result<LogInfo, LogRefusal> {
        let mut log = self.catalog.get(id).ok_or(LogRefusal::NotFound)?.clone();
        if !std::mem::replace(&mut log.sealed, true) {
            self.version += 1;
            self.catalog.put(log.clone());
        }
        Ok(log)
    }

    /// Begins the deletion of a log. With `force`, its partitions are forgotten at once.
    pub(super) fn delete_log(&mut self, id: LogId, force: bool) -> Result<LogInfo, LogRefusal> {
        let mut log = self.catalog.get(id).ok_or(LogRefusal::NotFound)?.clone();
        if log.state != LogState::Deleting {
            log.state = LogState::Deleting;
            self.renew_goal(&mut log);
            self.version += 1;
        }
        if force {
            log.partitions.iter().for_each(|partition| self.forget(partition));
            self.catalog.settle(id, std::mem::take(&mut log.pending));
            self.version += 1;
        }
        Ok(log)
    }

    /// Applies a leader's report of what its partition has committed. Returns whether the map changed.
    ///
    /// A partition is ahead of the catalog only if the core has lost the end of its log. The catalog then follows the
    /// partition: older settings could remove records that the newer ones keep.
    pub(super) fn report_attained(&mut self, partition: PartitionId, attained: Goal) -> bool {
        let Some(log) = self.held(partition).and_then(|held| self.log(held.log)) else { return false };
        let (id, goal) = (log.id, log.goal());
        let is_newer = goal.version < attained.version && attained.version <= self.version;
        if !goal.deleted && (attained.deleted || is_newer) {
            let mut log = log.clone();
            match attained.deleted {
                true => log.state = LogState::Deleting,
                false => (log.version, log.settings) = (attained.version, attained.settings),
            }
            self.renew_goal(&mut log);
        }
        let has_changed = self.note_eras(partition, attained.era);
        if self.goal(partition).is_none_or(|goal| !attained.meets(&goal))
            || self.held(partition).is_none_or(|held| !held.pending)
        {
            return has_changed;
        }
        match attained.deleted {
            true => self.forget(partition),
            false => self.table.change(partition, |held| held.pending = false),
        }
        self.catalog.settle(id, 1);
        true
    }

    /// Stores a log whose goal has changed. All its partitions are pending.
    pub(super) fn renew_goal(&mut self, log: &mut LogInfo) {
        log.partitions.iter().for_each(|partition| self.table.change(partition, |held| held.pending = true));
        log.pending = log.partitions.len();
        self.catalog.put(log.clone());
    }

    fn forget(&mut self, partition: PartitionId) {
        self.table.remove(partition);
        self.orders.remove(&partition);
    }
}

#[cfg(test)]
mod tests;
