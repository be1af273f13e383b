//! [`CatalogProgress`]: how far a partition's log has converged to its desired state in the catalog, that is, its
//! settings and whether it is deleted.
//!
//! A new recovery epoch means that the log may have lost a change of its settings.

use tidelog_consensus::{Proposal, Replica};
use tidelog_metadata::{DesiredState, PartitionMap, RecoveryEpochs};
use tidelog_types::Index;

/// Compares one replica's log with the catalog.
pub(crate) struct CatalogProgress<'a> {
    replica: &'a Replica,
}

impl<'a> CatalogProgress<'a> {
    pub(crate) fn of(replica: &'a Replica) -> Self {
        CatalogProgress { replica }
    }

    /// Whether the settings in the log may be outdated. A recovery can lose an acknowledged change of the settings, and
    /// the older retention must not remove records that the newer retention keeps.
    pub(crate) fn lags_catalog(&self, catalog: Option<&PartitionMap>, is_disk_full: bool) -> bool {
        let id = self.replica.partition();
        let state = self.replica.log().newest_state();
        let catalog_listing =
            catalog.and_then(|map| Some((map.recovery_epoch(), map.entry(id)?, map.desired_state(id)?)));
        let Some((core_epoch, entry, desired)) = catalog_listing else {
            return state.recovery_epoch().get() > 0;
        };
        // A copy of the catalog that knows this recovery epoch is not older than the recovery. On a full disk the epoch
        // cannot be reported to the catalog, so a weaker check applies.
        let is_unconfirmed = match is_disk_full {
            true => RecoveryEpochs { partition: state.recovery_epoch(), core: core_epoch }
                .both_recovered(entry.verified_epochs),
            false => state.recovery_epoch() > entry.verified_epochs.partition,
        };
        is_unconfirmed || desired.version > state.settings_version().unwrap_or(0)
    }

    /// Returns the entry that a leader must propose to reach `desired`, unless its log already has it.
    pub(crate) fn next_proposal(&self, desired: &DesiredState) -> Option<Proposal> {
        let state = self.replica.log().newest_state();
        match *desired {
            _ if !self.replica.is_leader() || state.is_deleted() => None,
            DesiredState { deleted: true, .. } => Some(Proposal::Delete),
            DesiredState { version, .. } if version <= state.settings_version().unwrap_or(0) => None,
            DesiredState { version, settings, .. } => Some(Proposal::Settings { version, settings }),
        }
    }

    /// The committed settings and deletion flag, or `None` while corruption hides them or the current recovery epoch
    /// has no committed entry.
    pub(crate) fn committed_state(&self) -> Option<DesiredState> {
        let state = self.replica.state();
        let are_all_effects_known = self.replica.log().unknown_from(Index(1)).is_none();
        (are_all_effects_known && state.recovery_epoch() >= self.replica.generation().recovery_epoch()).then(
            || DesiredState {
                version: state.settings_version().unwrap_or(0),
                settings: state.settings(),
                deleted: state.is_deleted(),
                recovery_epoch: state.recovery_epoch(),
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::follower;

    #[test]
    fn log_that_was_never_recovered_needs_no_catalog() {
        let replica = follower(|_| {});
        let progress = CatalogProgress::of(&replica);
        let is_disk_full = false;
        assert!(!progress.lags_catalog(None, is_disk_full));
        assert_eq!(progress.committed_state().map(|state| (state.version, state.deleted)), Some((0, false)));
    }
}
