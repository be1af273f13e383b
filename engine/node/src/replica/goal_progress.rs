//! [`GoalProgress`]: how far a partition's log has followed the settings and the deletion that the catalog wants.

use super::Context;
use tidelog_consensus::Replica;
use tidelog_metadata::{Eras, Goal};
use tidelog_types::Index;

/// A view of one replica.
pub(crate) struct GoalProgress<'a> {
    replica: &'a Replica,
}

impl<'a> GoalProgress<'a> {
    pub(crate) fn of(replica: &'a Replica) -> Self {
        GoalProgress { replica }
    }

    /// Whether the settings in the log may be outdated. A recovery can lose an acknowledged alteration, and the older
    /// retention must not remove records that the newer one keeps.
    pub(super) fn trails_catalog(&self, cx: &Context<'_>) -> bool {
        let (id, state) = (self.replica.status().partition, self.replica.log().newest_state());
        let listed = cx.catalog.and_then(|map| Some((map.era(), map.held(id)?, map.goal(id)?)));
        let Some((core, held, goal)) = listed else { return state.era().get() > 0 };
        // A copy of the catalog that has heard of this era is not older than the recovery. A full disk takes no report.
        let is_unconfirmed = match cx.wal.is_full() {
            true => Eras { partition: state.era(), core }.both_recovered(held.compared),
            false => state.era() > held.compared.partition,
        };
        is_unconfirmed || goal.version > state.settings_version().unwrap_or(0)
    }

    /// The committed settings and deletion, or `None` while damage hides them or the present era has no committed entry.
    pub(crate) fn attained(&self) -> Option<Goal> {
        let state = self.replica.state();
        let is_known = self.replica.log().unknown_from(Index(1)).is_none();
        (is_known && state.era() >= self.replica.generation().era()).then(|| Goal {
            version: state.settings_version().unwrap_or(0),
            settings: state.settings(),
            deleted: state.is_deleted(),
            era: state.era(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{Services, follower};

    #[test]
    fn a_log_that_was_never_recovered_needs_no_catalog() {
        let replica = follower(|_| {});
        let progress = GoalProgress::of(&replica);
        assert!(!Services::default().lend(|cx| progress.trails_catalog(cx)));
        assert_eq!(progress.attained().map(|goal| (goal.version, goal.deleted)), Some((0, false)));
    }
}
