//! Checks that a recovery loses no more committed entries than `docs/reference/guarantees.md` allows under "Permanent
//! loss of a quorum" (invariant 7), and takes the entries that it does lose out of every checker's model.

use super::allowed_losses::recovery_epoch;
use super::{CheckResult, Checkers, ensure};
use tidelog_consensus::Replica;
use tidelog_types::{Index, PartitionId};

impl Checkers {
    /// Allows the next recovery epoch of a partition to lose the committed entries after `kept_index`.
    pub(crate) fn allow_loss(&mut self, partition: u64, kept_index: u64) {
        self.allowed_losses.allow_loss(partition, kept_index, self.last_committed_generation(partition));
    }

    /// Allows the loss that a recovery of a partition from these replicas may cause. It must keep the entries up to the
    /// highest high-water mark of a survivor that has an intact log, and the state if any survivor has it. It skips the
    /// effects that no survivor knows.
    pub(crate) fn allow_loss_in_recovery(&mut self, partition: u64, replicas: &[&Replica]) {
        let is_survivor =
            |replica: &&&Replica| !replica.status().excluded && self.commits.lost_entry_of(replica).is_none();
        let survivors = Vec::from_iter(replicas.iter().filter(is_survivor).copied());
        let has_state = |replica: &Replica| {
            replica.environment().has_state_machine && !replica.environment().missing_state
        };
        let needs_state = survivors.iter().any(|replica| has_state(replica));
        let can_continue = |replica: &&&Replica| {
            replica.log().corrupt_entries() == 0 && (has_state(replica) || !needs_state)
        };
        let high_water = |replica: &&Replica| replica.watermarks().high_water.0;
        let best = survivors.iter().filter(can_continue).map(high_water).max();
        let kept_index = best.or(survivors.iter().map(high_water).min()).unwrap_or(0);
        self.allow_loss(partition, kept_index);
        let is_unknown = |index: &u64| survivors.iter().all(|replica| !replica.log().is_known(Index(*index)));
        let known_committed = survivors.iter().map(high_water).max().unwrap_or(0);
        self.allowed_losses.allow_skips(partition, (1..=known_committed).filter(is_unknown).collect());
    }

    /// Whether the responses to the applications of the consistent core are checked. Their models of leases, tasks and
    /// watches cannot go back, so they end when the core loses committed entries.
    pub(crate) fn checks_core_apps(&self) -> bool {
        self.checks_client_responses() && self.losses(PartitionId::CORE.get()) == 0
    }

    /// Returns how many recoveries have lost committed entries of a partition.
    pub(crate) fn losses(&self, partition: u64) -> usize {
        self.commits.losses(partition)
    }

    /// Whether a committed entry may be lost now.
    pub(super) fn may_lose(&self, partition: u64, index: u64) -> bool {
        let kept_index = self.allowed_losses.kept_index(partition, self.last_committed_generation(partition));
        kept_index.is_some_and(|kept_index| kept_index < index)
    }

    fn last_committed_generation(&self, partition: u64) -> u64 {
        self.committed_generation(partition, self.committed_index(partition)).unwrap_or(0)
    }

    /// If `leader` begins a recovery epoch in which a loss is allowed, checks what it is missing, and makes its log the
    /// partition's history.
    pub(super) fn follow_recovery(&mut self, node: u64, partition: u64, leader: &Replica) -> CheckResult {
        let committed_generation = self.last_committed_generation(partition);
        let Some(required_index) = self.allowed_losses.kept_index(partition, committed_generation) else {
            return Ok(());
        };
        if recovery_epoch(leader.generation().0) <= recovery_epoch(committed_generation) {
            return Ok(());
        }
        let generation_at = |index: u64| {
            let retained = leader.log().generation_at(Index(index)).map(|generation| generation.0);
            let removed = self.log(node, partition).filter(|_| index < leader.watermarks().low_water.0);
            retained.or_else(|| removed?.generation_at(index))
        };
        let committed_index = self.committed_index(partition);
        let is_kept = |index: &u64| generation_at(*index) == self.committed_generation(partition, *index);
        let kept_index = (1..=committed_index).rev().find(is_kept).unwrap_or(0);
        ensure(7, kept_index >= required_index.min(committed_index), || {
            format!(
                "partition {partition}: node {node} continues with the committed entries up to {kept_index}, but the recovery had to keep those up to {required_index}"
            )
        })?;
        if kept_index < committed_index {
            self.lose_entries_after(partition, kept_index)?;
        }
        let mut skipped = self.allowed_losses.take_skippable(partition);
        skipped.retain(|index| *index <= kept_index);
        if !skipped.is_empty() {
            self.commits.skip_effects(partition, &skipped)?;
        }
        // A second recovery may bring back entries that the first has lost.
        let Some((index, generation)) = self.commits.lost_entry_of(leader) else { return Ok(()) };
        self.commits.check_chain_committed(partition, index, generation, &|| {
            format!("partition {partition}: node {node} continues with an earlier history")
        })
    }

    fn lose_entries_after(&mut self, partition: u64, kept_index: u64) -> CheckResult {
        let lost_indexes = kept_index + 1..=self.committed_index(partition);
        tracing::info!(partition, ?lost_indexes, "simulator: a recovery loses committed entries");
        self.commits.abandon_after(partition, kept_index)?;
        self.history.record_loss(partition, lost_indexes, &self.commits);
        self.catalog.record_loss(partition, &self.commits);
        if partition == PartitionId::CORE.get() {
            self.keys.end_histories();
            self.maps.forget_versions();
        }
        Ok(())
    }
}
