//! The catalog after a recovery: settings that may be outdated, and partitions whose creation is lost.

use super::{PartitionMap, directory_tag};
use crate::catalog::{LogInfo, LogRefusal, LogState, OrphanPartition, check_log_name};
use crate::command::ITEMS_MAX;
use crate::ids::PartitionLifecycle;
use crate::table::{Eras, PartitionEntry};
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{Era, Incarnation, LogId, NodeId, PartitionId, PrincipalId, Suspended};

impl PartitionMap {
    /// Records that a partition has reported its settings in this era. Returns whether the map changed.
    ///
    /// An acknowledged alteration is in the catalog and in every partition. If both have lost their ends, it may be gone,
    /// and may have ended the retention. So the retention waits for an operator.
    pub(super) fn note_eras(&mut self, partition: PartitionId, era: Era) -> bool {
        let Some(&PartitionEntry { log, compared, .. }) = self.held(partition) else { return false };
        let now = Eras { partition: era, core: self.era() };
        if era < compared.partition || !now.any_after(compared) {
            return false;
        }
        self.table.change(partition, |held| held.compared = now);
        let removes = |log: &&LogInfo| {
            log.state != LogState::Deleting
                && log.settings.has_retention()
                && log.settings.suspended == Suspended::Nothing
        };
        if let Some(mut log) = self.log(log).filter(|_| now.both_recovered(compared)).filter(removes).cloned()
        {
            self.version += 1;
            // No alteration has this version. One that has survived in another partition is higher, and wins.
            (log.version, log.settings.suspended) = (log.version.saturating_add(1), Suspended::Retention);
            self.renew_goal(&mut log);
        }
        true
    }

    /// Applies [`crate::Command::NameOrphans`]. A repetition finds the partitions in their places, and changes nothing.
    pub(super) fn name_orphans(
        &mut self,
        id: LogId,
        name: String,
        first: u32,
        orphans: &[OrphanPartition],
    ) -> Result<LogInfo, LogRefusal> {
        check_log_name(&name)?;
        let invalid = |why: String| Err(LogRefusal::Invalid(why));
        let (Some(head), ..=ITEMS_MAX) = (orphans.first(), orphans.len()) else {
            return invalid(format!("name 1 to {ITEMS_MAX} orphans at a time"));
        };
        let mut log = match self.catalog.named(&name) {
            Some(log) if log.state == LogState::Deleting => return Err(LogRefusal::Deleting { name }),
            Some(log) => log.clone(),
            None if self.catalog.get(id).is_some() => {
                return invalid("another log has this id: draw a new one".into());
            }
            // Every written version is higher, so the catalog takes the settings from the partitions' reports.
            None => {
                LogInfo::new(id, name, PrincipalId::NONE, 1, u32::try_from(head.initial.len()).unwrap_or(0))
            }
        };
        let placed = log.partitions.iter().skip(first as usize).take(orphans.len());
        if placed.eq(orphans.iter().map(|orphan| orphan.id)) {
            return Ok(log);
        } else if log.sealed && first > 0 {
            return Err(LogRefusal::Sealed { name: log.name });
        } else if first > log.partitions.len() {
            return invalid(format!("partition {} of the log {} is missing", log.partitions.len(), log.name));
        } else if first < log.partitions.len() || log.partitions.iter().last() >= Some(head.id) {
            return Err(LogRefusal::Exists { name: log.name, log: log.id });
        }
        let free = PARTITIONS_MAX.saturating_sub(self.table.len() as u64);
        if orphans.len() as u64 > free {
            return Err(LogRefusal::TooManyPartitions { wanted: orphans.len() as u64, free });
        }
        let mut entries: Vec<(PartitionId, PartitionEntry)> = Vec::new();
        for (orphan, number) in orphans.iter().zip(first..) {
            let initial =
                orphan.initial.iter().map(|&(node, tag)| (node, self.directory_of(node, tag))).collect();
            // No initial replica begins: it may have existed, and voted.
            let held = PartitionEntry {
                reported: false,
                replicas: log.replicas,
                ..PartitionEntry::new(log.id, number, 0, initial)
            };
            let is_next =
                entries.last().is_none_or(|(last, _)| *last < orphan.id) && log.partitions.can_grow();
            if self.lifecycle(orphan.id) != PartitionLifecycle::Orphan
                || !is_next
                || !held.members.are_possible()
            {
                return invalid(format!("partition {} is no orphan that can be number {number}", orphan.id));
            }
            log.partitions.push(orphan.id, 1);
            entries.push((orphan.id, held));
        }
        for (id, held) in entries {
            self.ids.adopt(id);
            self.table.insert(id, held);
        }
        self.version += 1;
        self.catalog.grown = self.version;
        self.renew_goal(&mut log);
        Ok(log)
    }

    /// Returns the data directory that has a tag. One that the register lacks gets an incarnation that no node has.
    fn directory_of(&self, node: NodeId, tag: u32) -> Incarnation {
        self.directory(node).filter(|it| directory_tag(Some(*it)) == tag).unwrap_or(Incarnation(tag.into()))
    }
}
