//! The count of absences, which the core's leader commits in each fifteenth of `heal-after`. `tidelog-metadata` has the rules
//! of healing.

use std::collections::BTreeSet;
use std::time::Duration;
use tidelog_metadata::{Command, PartitionMap, standings_after};
use tidelog_types::{NodeId, WallMs};

/// The present interval. Intervals are cut from the wall clock, so a new leader goes on with that of the last one. A step of
/// the clock ends at most one interval.
#[derive(Debug, Default)]
pub(super) struct AbsenceCounter {
    /// The length of the interval, and its number since 1970.
    present: Option<(Duration, u128)>,
    absent: BTreeSet<NodeId>,
}

impl AbsenceCounter {
    /// Notes the nodes that have been away for some time now. Returns the command that ends an interval, unless it would
    /// change nothing.
    pub(super) fn check(
        &mut self,
        wall: WallMs,
        map: &PartitionMap,
        absent: impl Iterator<Item = NodeId>,
    ) -> Option<Command> {
        self.absent.extend(absent);
        let length = map.settings().interval();
        let number = u128::from(wall.get()) / length.as_millis();
        if self
            .present
            .replace((length, number))
            .is_none_or(|before| before.0 != length || before.1 == number)
        {
            return None;
        }
        let absent = Vec::from_iter(std::mem::take(&mut self.absent));
        let changes = standings_after(map, &absent);
        for (node, _) in
            changes.iter().filter(|(node, after)| after.is_failed && !map.nodes().standing(*node).is_failed)
        {
            tracing::warn!(%node, "the node was away for heal-after: its replicas move to other nodes");
        }
        (!changes.is_empty()).then_some(Command::Absent(absent))
    }
}
