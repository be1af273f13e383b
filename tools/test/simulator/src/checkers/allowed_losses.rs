//! The committed entries that recoveries may lose. Each allowance names the entries of one partition, and ends when the
//! next recovery epoch commits.

use std::collections::BTreeMap;
use tidelog_types::Generation;

/// The committed entries of a partition that its next recovery epoch may lose.
#[derive(Debug)]
struct AllowedLoss {
    /// The index of the last entry that must be kept.
    kept_index: u64,
    /// The recovery epoch of the last committed entry when the loss was allowed.
    recovery_epoch: u64,
    /// The indexes of the kept entries whose effects are lost.
    skippable: Vec<u64>,
}

/// The allowed losses of a run.
#[derive(Debug, Default)]
pub(crate) struct AllowedLosses {
    /// The allowed losses, by partition.
    losses: BTreeMap<u64, AllowedLoss>,
}

pub(super) const fn recovery_epoch(generation: u64) -> u64 {
    generation / Generation::PER_RECOVERY_EPOCH
}

impl AllowedLosses {
    /// Allows the loss of a partition's entries after `kept_index`, until a later recovery epoch commits an entry.
    /// `committed_generation` is the generation of the last committed entry.
    pub(super) fn allow_loss(&mut self, partition: u64, kept_index: u64, committed_generation: u64) {
        let kept_index = self.kept_index(partition, committed_generation).unwrap_or(u64::MAX).min(kept_index);
        let recovery_epoch = recovery_epoch(committed_generation);
        self.losses.insert(partition, AllowedLoss { kept_index, recovery_epoch, skippable: Vec::new() });
    }

    /// Adds the effects of these entries to the allowed loss of a partition.
    pub(super) fn allow_skips(&mut self, partition: u64, indexes: Vec<u64>) {
        self.losses.entry(partition).and_modify(|loss| loss.skippable = indexes);
    }

    pub(super) fn take_skippable(&mut self, partition: u64) -> Vec<u64> {
        self.losses.get_mut(&partition).map(|loss| std::mem::take(&mut loss.skippable)).unwrap_or_default()
    }

    /// Returns the last entry that must be kept, if the later ones may be lost.
    pub(super) fn kept_index(&self, partition: u64, committed_generation: u64) -> Option<u64> {
        let loss = self.losses.get(&partition)?;
        (recovery_epoch(committed_generation) <= loss.recovery_epoch).then_some(loss.kept_index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_allowed_for_one_partition_until_the_next_recovery_epoch_commits() {
        let mut losses = AllowedLosses::default();
        losses.allow_loss(0, 7, 3);
        losses.allow_loss(0, 9, 4);
        assert_eq!([0, 1].map(|partition| losses.kept_index(partition, 4)), [Some(7), None]);
        assert_eq!(losses.kept_index(0, Generation::PER_RECOVERY_EPOCH), None);
    }
}
