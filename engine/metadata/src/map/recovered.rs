//! The catalog after a recovery in which logs have lost their tails: settings that may be stale, and orphans, which are
//! partitions whose creation the core has lost.
//!
//! The consistent core and each partition have their own recovery epoch, which advances whenever their Raft log may
//! have lost its tail.

use super::PartitionMap;
use crate::catalog::{LogInfo, LogRejection, LogState, OrphanPartition, check_log_name};
use crate::command::ITEMS_MAX;
use crate::ids::PartitionLifecycle;
use crate::members::directory_tag;
use crate::table::{PartitionEntry, RecoveryEpochs};
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{Incarnation, LogId, NodeId, PartitionId, PrincipalId, RecoveryEpoch, Suspended};

impl PartitionMap {
    /// Records that a partition has reported its settings in this recovery epoch. Returns whether the map changed.
    ///
    /// An acknowledged alteration is stored in both the catalog and every partition. If both have lost their log tails,
    /// the alteration may be lost, and it may have turned the retention off. So the retention is suspended until an
    /// operator intervenes.
    pub(super) fn record_recovery_epochs(
        &mut self,
        partition: PartitionId,
        recovery_epoch: RecoveryEpoch,
    ) -> bool {
        let Some(&PartitionEntry { log, verified_epochs, .. }) = self.entry(partition) else { return false };
        let current = RecoveryEpochs { partition: recovery_epoch, core: self.recovery_epoch() };
        if recovery_epoch < verified_epochs.partition || !current.any_advanced_since(verified_epochs) {
            return false;
        }
        self.table.update(partition, |entry| entry.verified_epochs = current);
        let has_active_retention = |log: &&LogInfo| {
            log.state != LogState::Deleting
                && log.settings.has_retention()
                && log.settings.suspended == Suspended::Nothing
        };
        if let Some(mut log) = self
            .log(log)
            .filter(|_| current.both_recovered(verified_epochs))
            .filter(has_active_retention)
            .cloned()
        {
            self.version += 1;
            // `apply_spec` advances a log's version by at least 2, so no alteration uses this version. An alteration
            // that has survived in another partition therefore has a higher version, and wins.
            (log.version, log.settings.suspended) = (log.version.saturating_add(1), Suspended::Retention);
            self.update_desired_state(&mut log);
        }
        true
    }

    /// Applies [`crate::Command::NameOrphans`]. A retry finds the partitions already in the log, and changes nothing.
    pub(super) fn name_orphans(
        &mut self,
        id: LogId,
        name: String,
        first_number: u32,
        orphans: &[OrphanPartition],
    ) -> Result<LogInfo, LogRejection> {
        check_log_name(&name)?;
        let invalid = |reason: String| Err(LogRejection::Invalid(reason));
        let (Some(first_orphan), ..=ITEMS_MAX) = (orphans.first(), orphans.len()) else {
            return invalid(format!("one command must list 1 to {ITEMS_MAX} orphaned partitions"));
        };
        let mut log = match self.catalog.get_by_name(&name) {
            Some(log) if log.state == LogState::Deleting => return Err(LogRejection::Deleting { name }),
            Some(log) => log.clone(),
            None if self.catalog.get(id).is_some() => {
                return invalid("another log has this id: retry with a new random id".into());
            }
            // Every version that a partition has written is higher than 1, so the catalog adopts the settings from the
            // partitions' reports.
            None => LogInfo::new(
                id,
                name,
                PrincipalId::NONE,
                1,
                u32::try_from(first_orphan.initial_replicas.len()).unwrap_or(0),
            ),
        };
        let existing_ids = log.partitions.iter().skip(first_number as usize).take(orphans.len());
        if existing_ids.eq(orphans.iter().map(|orphan| orphan.id)) {
            return Ok(log);
        } else if log.sealed && first_number > 0 {
            return Err(LogRejection::Sealed { name: log.name });
        } else if first_number > log.partitions.len() {
            return invalid(format!("partition {} of the log {} is missing", log.partitions.len(), log.name));
        } else if first_number < log.partitions.len() || log.partitions.iter().last() >= Some(first_orphan.id)
        {
            return Err(LogRejection::Exists { name: log.name, log: log.id });
        }
        let free = PARTITIONS_MAX.saturating_sub(self.table.len() as u64);
        if orphans.len() as u64 > free {
            return Err(LogRejection::TooManyPartitions { requested: orphans.len() as u64, free });
        }
        let mut entries: Vec<(PartitionId, PartitionEntry)> = Vec::new();
        for (orphan, number) in orphans.iter().zip(first_number..) {
            let initial_replicas = orphan
                .initial_replicas
                .iter()
                .map(|&(node, tag)| (node, self.directory_of(node, tag)))
                .collect();
            // A `created_version` of 0 means that no initial replica is started, because the replica may already have
            // existed and voted.
            let entry = PartitionEntry {
                reported: false,
                replicas: log.replicas,
                ..PartitionEntry::new(log.id, number, 0, initial_replicas)
            };
            let can_append =
                entries.last().is_none_or(|(last, _)| *last < orphan.id) && log.partitions.can_grow();
            if self.lifecycle(orphan.id) != PartitionLifecycle::Orphan
                || !can_append
                || !entry.members.is_valid()
            {
                return invalid(format!(
                    "partition {} is not an orphan, or cannot become partition number {number} of the log",
                    orphan.id
                ));
            }
            log.partitions.push(orphan.id, 1);
            entries.push((orphan.id, entry));
        }
        for (id, entry) in entries {
            self.ids.adopt(id);
            self.table.insert(id, entry);
        }
        self.version += 1;
        self.catalog.last_growth_version = self.version;
        self.update_desired_state(&mut log);
        Ok(log)
    }

    /// Returns the incarnation of the node's data directory with this [tag](directory_tag). For a tag that the registry
    /// does not know, returns an incarnation that no node has.
    fn directory_of(&self, node: NodeId, tag: u32) -> Incarnation {
        self.directory(node)
            .filter(|directory| directory_tag(Some(*directory)) == tag)
            .unwrap_or(Incarnation(tag.into()))
    }
}
