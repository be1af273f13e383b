//! The commands that create, alter and delete logs, and the placement of new partitions.
//!
//! The core's leader adds to each command the list of nodes and which of them are up. The replicas are chosen here,
//! while the command is applied, because only then do the loads include all earlier creations. The choice is therefore
//! part of the format: every version must choose the same replicas.
//!
//! The [catalog](crate::catalog) holds the desired state of each log. A partition is *pending* until it has reported
//! that it has committed that state to its own Raft log.

use super::PartitionMap;
use crate::catalog::{
    DesiredState, InitialCursors, LogInfo, LogRejection, LogSpec, LogState, Properties, check_log_name,
};
use crate::command::ITEMS_MAX;
use crate::disks::DiskWatermark;
use crate::loads::Loads;
use crate::log_view::LogView;
use crate::nodes::PlacementNode;
use crate::outcome::Outcome;
use crate::table::PartitionEntry;
use std::collections::BTreeMap;
use tidelog_types::limits::{CURSORS_MAX, PARTITIONS_MAX, PAYLOAD_BYTES_MAX, VOTERS_MAX};
use tidelog_types::{Incarnation, LogId, LogName, LogSettings, NodeId, PartitionId, PrincipalId};

/// The number of replicas of a log whose creator specifies none, unless the cluster was bootstrapped with more.
const REPLICAS_DEFAULT: u32 = 3;
/// The maximum total size of a log's Kafka properties. All topic configs of Kafka fit, with their longest values.
const PROPERTY_BYTES_MAX: usize = 4 << 10;
/// The overhead that is counted for each property, in addition to its name and value.
const PROPERTY_OVERHEAD_BYTES: usize = 32;
/// The maximum number of pending partitions that the description of a log lists.
const PENDING_LISTED_MAX: usize = 64;

/// The nodes of the cluster, as the core's leader saw them.
type PlacementNodes = BTreeMap<NodeId, PlacementNode>;

impl PartitionMap {
    /// The number of replicas of a log whose creator specifies none, if the cluster has that many hosts.
    pub fn default_replicas(&self) -> u32 {
        self.replication.max(REPLICAS_DEFAULT)
    }

    /// Describes a log, with the numbers of its first pending partitions.
    pub(crate) fn log_view(&self, log: &LogInfo) -> LogView {
        let pending = log.partitions.iter().filter_map(|id| self.entry(id)).filter(|entry| entry.pending);
        let numbers = pending.take(PENDING_LISTED_MAX.min(log.pending as usize)).map(|entry| entry.number);
        LogView { info: log.clone(), pending_numbers: numbers.collect() }
    }

    /// Returns the outcome of a command for a log. A log that the command has already removed is described as it was.
    pub(super) fn log_outcome(&self, result: Result<LogInfo, LogRejection>) -> Outcome {
        result.map_or_else(Outcome::LogRejected, |log| Outcome::Log(self.log_view(&log)))
    }

    /// Creates the log `default`, once in the lifetime of a cluster. Returns whether the map changed.
    pub(super) fn create_first_log(&mut self, id: LogId, spec: LogSpec, nodes: &[NodeId]) -> bool {
        if self.is_bootstrapped() {
            return false;
        }
        let placement_nodes =
            nodes.iter().take(ITEMS_MAX).map(|node| (*node, PlacementNode { is_up: true })).collect();
        let hosts = self.candidate_host_count(&placement_nodes);
        self.replication = spec.replicas.unwrap_or(REPLICAS_DEFAULT).min(hosts).max(1);
        self.version += 1;
        // A forced recovery may have lost the first such command, so the id counter may need a random start. The log id
        // is random, and its truncation is intended.
        self.ids.seed(id.0 as u64);
        let spec = LogSpec { replicas: Some(self.replication), ..spec };
        // The spec was validated as part of the configuration. Ignore a rejection, because it must not prevent other
        // logs from being created.
        _ = self.create_log(
            id,
            PrincipalId::NONE,
            LogName::DEFAULT.into(),
            spec,
            &placement_nodes,
            Properties::new(),
        );
        self.ids.raise_floor(PARTITIONS_MAX);
        true
    }

    /// Creates a log. A retry finds the log with its own id, and changes nothing.
    pub(super) fn create_log(
        &mut self,
        id: LogId,
        owner: PrincipalId,
        name: String,
        spec: LogSpec,
        placement_nodes: &PlacementNodes,
        properties: Properties,
    ) -> Result<LogInfo, LogRejection> {
        check_log_name(&name)?;
        match self.catalog.get_by_name(&name) {
            Some(log) if log.state == LogState::Deleting => return Err(LogRejection::Deleting { name }),
            Some(log) if log.id == id => return Ok(log.clone()),
            Some(log) => return Err(LogRejection::Exists { name, log: log.id }),
            None if self.catalog.was_deleted(id) => return Err(LogRejection::NotFound),
            None if self.catalog.get(id).is_some() => {
                return Err(LogRejection::Invalid(
                    "another log has this id: retry with a new random id".into(),
                ));
            }
            None => {}
        }
        let replicas = self.default_replicas().min(self.candidate_host_count(placement_nodes).max(1));
        self.apply_spec(
            LogInfo { settings: spec.settings, properties, ..LogInfo::new(id, name, owner, 0, replicas) },
            spec,
            placement_nodes,
        )
    }

    /// Changes a log's configuration. A retry finds that the log already matches `spec`, and changes nothing.
    pub(super) fn alter_log(
        &mut self,
        id: LogId,
        author: PrincipalId,
        expected_version: Option<u64>,
        spec: LogSpec,
        placement_nodes: &PlacementNodes,
        cursors: InitialCursors,
    ) -> Result<LogInfo, LogRejection> {
        let log = self.catalog.get(id).ok_or(LogRejection::NotFound)?.clone();
        if log.state == LogState::Deleting {
            return Err(LogRejection::Deleting { name: log.name });
        }
        let requested = (spec.partitions, spec.replicas.unwrap_or(log.replicas), spec.settings);
        if requested == (log.partitions.len(), log.replicas, log.settings) {
            return Ok(log);
        }
        if expected_version.is_some_and(|expected_version| expected_version != log.version) {
            return Err(LogRejection::VersionConflict { version: log.version });
        }
        let grows = spec.partitions > log.partitions.len();
        let owner = if grows && author != PrincipalId::NONE { author } else { log.owner };
        let log = self.apply_spec(LogInfo { owner, ..log }, spec, placement_nodes)?;
        if grows && !cursors.is_empty() {
            // Only an admin may set a hold.
            let cursors = cursors.into_iter().filter(|(name, _)| !name.is_hold());
            self.catalog.set_initial_cursors(id, cursors.take(CURSORS_MAX).collect());
        }
        Ok(log)
    }

    /// Returns the rejection for a change that adds partitions to a log with a state machine. Some keys would then map
    /// to the new, empty states. The retention setting counts too, because replicas report their state machines only
    /// after a moment.
    pub(super) fn stranded_state_rejection(&self, id: LogId, spec: LogSpec) -> Option<LogRejection> {
        let log = self.catalog.get(id).filter(|log| log.state != LogState::Deleting)?;
        let has_state = |id| self.entry(id).is_some_and(|entry| entry.state_machines.has_state_machine);
        let strands_state = spec.partitions > log.partitions.len()
            && (log.settings.until_snapshotted || log.partitions.iter().any(has_state));
        strands_state.then(|| LogRejection::HasStateMachine { name: log.name.clone() })
    }

    /// Replaces a log's settings and Kafka properties. A retry finds that both already match, and changes nothing.
    pub(super) fn alter_topic(
        &mut self,
        id: LogId,
        expected_version: u64,
        settings: LogSettings,
        properties: Properties,
    ) -> Result<LogInfo, LogRejection> {
        let log = self
            .catalog
            .get(id)
            .filter(|log| log.state != LogState::Deleting)
            .ok_or(LogRejection::NotFound)?
            .clone();
        if (settings, &properties) == (log.settings, &log.properties) {
            return Ok(log);
        } else if expected_version != log.version {
            return Err(LogRejection::VersionConflict { version: log.version });
        }
        let spec = LogSpec { settings, ..log.spec() };
        self.apply_spec(LogInfo { properties, ..log }, spec, &PlacementNodes::new())
    }

    /// The cursors that a partition writes to its log before its first settings.
    pub fn initial_cursors(&self, partition: PartitionId) -> Option<&InitialCursors> {
        self.catalog.initial_cursors(self.entry(partition)?.log)
    }

    /// Stores a log with the configuration `spec` under a new version, and places the partitions that it does not have
    /// yet.
    fn apply_spec(
        &mut self,
        mut log: LogInfo,
        spec: LogSpec,
        placement_nodes: &PlacementNodes,
    ) -> Result<LogInfo, LogRejection> {
        let old_partition_count = log.partitions.len();
        let replicas = spec.replicas.unwrap_or(log.replicas);
        // Avoid nodes that are known to run no state machine for the log's existing partitions.
        let is_log_only = |node| log.partitions.iter().any(|partition| self.is_log_only(partition, node));
        let nodes = Vec::from_iter(
            self.candidates(placement_nodes).map(|(node, penalty)| (node, (penalty, is_log_only(node)))),
        );
        let added_count = self.check_spec(&log, spec, self.candidate_host_count(placement_nodes))?;
        let node_ids = || nodes.iter().map(|(node, _)| *node);
        let mut loads = self.loads(node_ids(), |node| self.table.replica_counts(node));
        let mut leader_loads = self.loads(node_ids(), |node| self.table.preferred_leader_counts(node));
        // A partition's id determines its shard, so skip ids until the new partitions land on the emptiest shards. The
        // skipped ids are allocated too, and so count as deleted.
        let skipped_ids = loads.ids_to_skip(self.ids.next(), added_count);
        let exhausted = || LogRejection::TooManyPartitions { requested: added_count.into(), free: 0 };
        let first_id = (added_count > 0)
            .then(|| self.ids.allocate(skipped_ids + added_count).ok_or_else(exhausted))
            .transpose()?;
        let first_id = first_id.map(|first_id| PartitionId(first_id.get() + u64::from(skipped_ids)));

        self.version += 1;
        for partition in log.partitions.iter() {
            let is_moving = self.move_requests.contains_key(&partition);
            self.table.update(partition, |entry| {
                let is_lowered = entry.is_shrinking || replicas < entry.replicas;
                (entry.replicas, entry.pending) = (replicas, true);
                entry.is_shrinking = is_lowered && (is_moving || entry.has_surplus_voters());
            });
        }
        if let Some(first_id) = first_id {
            if old_partition_count > 0 {
                self.catalog.last_growth_version = self.version;
            }
            log.partitions.push(first_id, added_count);
            for (partition, number) in
                (first_id.get()..).map(PartitionId).zip(old_partition_count..spec.partitions)
            {
                let initial_replicas =
                    self.place_partition(partition, &nodes, replicas, [&mut loads, &mut leader_loads]);
                let entry = PartitionEntry::new(log.id, number, self.version, initial_replicas);
                self.table.insert(partition, entry);
            }
        }
        // Skip one version, which is reserved for suspending the retention after a forced recovery.
        log.version = self.version.max(log.version.saturating_add(2));
        (log.settings, log.replicas, log.pending) = (spec.settings, replicas, spec.partitions);
        self.catalog.put(log.clone());
        Ok(log)
    }

    /// Checks that a log can be given the configuration `spec` in a cluster with `hosts` hosts. Returns the number of
    /// partitions to add.
    fn check_spec(&self, log: &LogInfo, spec: LogSpec, hosts: u32) -> Result<u32, LogRejection> {
        let invalid = |reason: String| Err(LogRejection::Invalid(reason));
        let old_partition_count = log.partitions.len();
        let replicas = spec.replicas.unwrap_or(log.replicas);
        if spec.partitions == 0 {
            return invalid("a log must have at least one partition".into());
        }
        let Some(added) = spec.partitions.checked_sub(old_partition_count) else {
            return invalid(format!(
                "the log {} has {old_partition_count} partitions, and that number cannot be reduced",
                log.name
            ));
        };
        if added > 0 && log.sealed {
            return Err(LogRejection::Sealed { name: log.name.clone() });
        }
        if added > 0 && !log.partitions.can_grow() {
            return invalid(format!(
                "the log {} has reached the limit on how many times partitions can be added",
                log.name
            ));
        }
        if !(1..=VOTERS_MAX).contains(&(replicas as usize)) {
            return invalid(format!("a log must have 1 to {VOTERS_MAX} replicas, not {replicas}"));
        }
        // A restore suspends some functions of a new log. An alteration may lift a suspension, but never extend it.
        if spec.settings.suspended > log.settings.suspended {
            return invalid(format!(
                "the log {} already exists, and only a new log can be restored",
                log.name
            ));
        }
        if spec.settings.until_snapshotted && spec.settings.retention_age_ms.is_some() {
            return invalid(
                "a log that retains its records until they are snapshotted cannot have a retention age"
                    .into(),
            );
        }
        if log.local_retention().is_some() && (log.is_compacted() || spec.settings.until_snapshotted) {
            let other = if log.is_compacted() {
                "is compacted"
            } else {
                "retains its records until they are snapshotted"
            };
            return invalid(format!("the log {} cannot be tiered if it {other}", log.name));
        }
        if log.is_compact() && spec.settings.has_retention() {
            return invalid(format!(
                "the log {} has cleanup.policy=compact, which does not allow retention limits: change the policy first",
                log.name
            ));
        }
        if log
            .properties
            .iter()
            .map(|(name, value)| PROPERTY_OVERHEAD_BYTES + name.len() + value.len())
            .sum::<usize>()
            > PROPERTY_BYTES_MAX
        {
            return invalid(format!("the properties of a log can have at most {PROPERTY_BYTES_MAX} bytes"));
        }
        let record_bytes_max = spec.settings.record_bytes_max;
        if !(1..=PAYLOAD_BYTES_MAX).contains(&(record_bytes_max as usize)) {
            return invalid(format!(
                "the maximum record size of a log must be 1 to {PAYLOAD_BYTES_MAX} bytes, not {record_bytes_max}"
            ));
        }
        if replicas > hosts && (added > 0 || replicas > log.replicas) {
            return Err(LogRejection::TooFewNodes { replicas, nodes: hosts });
        }
        let free = PARTITIONS_MAX.saturating_sub(self.table.len() as u64);
        if u64::from(added) > free {
            return Err(LogRejection::TooManyPartitions { requested: added.into(), free });
        }
        Ok(added)
    }

    /// The nodes that may get new partitions, each with its penalties in order of importance: whether it is down, has a
    /// full disk, is drained or has failed, and has a nearly full disk. Lower is better.
    fn candidates(&self, placement_nodes: &PlacementNodes) -> impl Iterator<Item = (NodeId, [bool; 4])> {
        let staying_nodes =
            placement_nodes.iter().filter(|(node, _)| **node != NodeId(0) && !self.is_leaving(**node));
        let watermark = DiskWatermark::Repair.percent(self.settings.disk_high_percent);
        staying_nodes.map(move |(&node, status)| {
            let is_above_watermark =
                self.nodes.disk(node).is_some_and(|disk| disk.report.usage.used_percent > watermark);
            (
                node,
                [!status.is_up, self.nodes.is_full(node), !self.accepts_replicas(node), is_above_watermark],
            )
        })
    }

    /// The number of hosts that may get new partitions.
    fn candidate_host_count(&self, placement_nodes: &PlacementNodes) -> u32 {
        u32::try_from(self.nodes.count_hosts(self.candidates(placement_nodes).map(|(node, _)| node)))
            .unwrap_or(u32::MAX)
    }

    /// Chooses the initial replicas of a partition, starting with the first leader, and adds them to the loads. Each
    /// replica is on a different host. The choice prefers the node with the lowest penalty, then the zone with the
    /// fewest chosen replicas, then the shard with the lowest load.
    fn place_partition<U: Ord + Copy>(
        &self,
        partition: PartitionId,
        nodes: &[(NodeId, U)],
        replicas: u32,
        [loads, leader_loads]: [&mut Loads; 2],
    ) -> Vec<(NodeId, Incarnation)> {
        let mut chosen: Vec<(NodeId, U)> = Vec::new();
        for _ in 0..replicas {
            let chosen_nodes = || chosen.iter().map(|(other, _)| *other);
            let is_on_distinct_host = |&(node, _): &(NodeId, U)| {
                chosen_nodes().all(|other| other != node && !self.nodes.share_host(node, other))
            };
            let cost = |&(node, penalty): &(NodeId, U)| {
                let replicas_in_zone = self.nodes.zone(node).map_or(0, |zone| {
                    chosen_nodes().filter(|other| self.nodes.zone(*other) == Some(zone)).count()
                });
                (penalty, replicas_in_zone, loads.load_if_added(node, partition), node)
            };
            let best_node = nodes.iter().copied().filter(is_on_distinct_host).min_by_key(cost);
            chosen.extend(best_node);
        }
        chosen.sort_by_key(|&(node, penalty)| (penalty, leader_loads.load_if_added(node, partition), node));
        chosen.iter().for_each(|(node, _)| loads.add(*node, partition, 1));
        chosen.first().into_iter().for_each(|(node, _)| leader_loads.add(*node, partition, 1));
        chosen.into_iter().map(|(node, _)| (node, self.directory(node).unwrap_or_default())).collect()
    }

    /// The version of the map that last added partitions to an existing log.
    pub(crate) fn last_growth_version(&self) -> u64 {
        self.catalog.last_growth_version
    }

    /// Sets the owner of a log that is being restored. Returns whether the map changed.
    pub(super) fn restore_owner(&mut self, id: LogId, owner: PrincipalId) -> bool {
        let log = self.catalog.get(id).filter(|log| log.settings.is_restoring()).cloned();
        log.map(|log| self.catalog.put(LogInfo { owner, ..log })).is_some()
    }

    /// Prevents any further partitions from being added to a log.
    pub(super) fn seal_log(&mut self, id: LogId) -> Result<LogInfo, LogRejection> {
        let mut log = self.catalog.get(id).ok_or(LogRejection::NotFound)?.clone();
        if !std::mem::replace(&mut log.sealed, true) {
            self.version += 1;
            self.catalog.put(log.clone());
        }
        Ok(log)
    }

    /// Begins the deletion of a log. With `force`, its partitions are removed from the map immediately.
    pub(super) fn delete_log(&mut self, id: LogId, force: bool) -> Result<LogInfo, LogRejection> {
        let mut log = self.catalog.get(id).ok_or(LogRejection::NotFound)?.clone();
        if log.state != LogState::Deleting {
            log.state = LogState::Deleting;
            self.update_desired_state(&mut log);
            self.version += 1;
        }
        if force {
            log.partitions.iter().for_each(|partition| self.remove_partition(partition));
            self.catalog.complete_pending(id, std::mem::take(&mut log.pending));
            self.version += 1;
        }
        Ok(log)
    }

    /// Applies a leader's report of the state that its partition has committed. Returns whether the map changed.
    ///
    /// A partition is ahead of the catalog only if the core has lost the tail of its log. The catalog then adopts the
    /// partition's state, because older settings could remove records that the newer ones retain.
    pub(super) fn report_committed_state(&mut self, partition: PartitionId, committed: DesiredState) -> bool {
        let Some(log) = self.entry(partition).and_then(|entry| self.log(entry.log)) else { return false };
        let id = log.id;
        let desired = log.desired_state();
        let is_ahead_of_catalog = desired.version < committed.version && committed.version <= self.version;
        if !desired.deleted && (committed.deleted || is_ahead_of_catalog) {
            let mut log = log.clone();
            match committed.deleted {
                true => log.state = LogState::Deleting,
                false => (log.version, log.settings) = (committed.version, committed.settings),
            }
            self.update_desired_state(&mut log);
        }
        let has_changed = self.record_recovery_epochs(partition, committed.recovery_epoch);
        if self.desired_state(partition).is_none_or(|desired| !committed.satisfies(&desired))
            || self.entry(partition).is_none_or(|entry| !entry.pending)
        {
            return has_changed;
        }
        match committed.deleted {
            true => self.remove_partition(partition),
            false => self.table.update(partition, |entry| entry.pending = false),
        }
        self.catalog.complete_pending(id, 1);
        true
    }

    /// Stores a log whose desired state has changed, and marks all its partitions as pending.
    pub(super) fn update_desired_state(&mut self, log: &mut LogInfo) {
        log.partitions
            .iter()
            .for_each(|partition| self.table.update(partition, |entry| entry.pending = true));
        log.pending = log.partitions.len();
        self.catalog.put(log.clone());
    }

    fn remove_partition(&mut self, partition: PartitionId) {
        self.table.remove(partition);
        self.move_requests.remove(&partition);
    }
}

#[cfg(test)]
mod tests;
