//! [`Repairer`]: a replica's repair state, and how its corruption is reported to clients and operators.

use super::peer_requests::PeerRequests;
use crate::request::{CorruptionStatus, RequestError, UnavailableReason};
use std::time::Duration;
use tidelog_consensus::{RepairPlanner, Replica};
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Index, Monotonic, PartitionId, filled};

/// How often a leader with corrupt entries checks whether their records are all trimmed.
const TRIM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The repair state of a partition.
#[derive(Debug, Default)]
pub(crate) struct Repairer {
    /// Decides which peer is asked for which entries, and when.
    pub(crate) planner: RepairPlanner,
    /// Where the first corruption was found, for error messages.
    location: String,
    /// Whether the log was corrupt at the last call to [`Self::observe`].
    was_corrupt: bool,
    /// What the peers have recently requested from this replica.
    pub(crate) peer_requests: PeerRequests,
    /// The earliest time of the next [trim check](Self::begin_trim_check).
    next_trim_check_at: Monotonic,
}

impl ConstDefault for Repairer {
    const DEFAULT: &Repairer = &Repairer {
        planner: RepairPlanner::NEW,
        location: String::new(),
        was_corrupt: false,
        peer_requests: PeerRequests::NONE,
        next_trim_check_at: Monotonic(0),
    };
}

impl Repairer {
    /// Records where corruption was found, unless a location is already recorded.
    pub(crate) fn record_location(&mut self, location: &str) {
        if self.location.is_empty() {
            location.clone_into(&mut self.location);
        }
    }

    /// Logs the corruption that was found when the WAL was opened.
    pub(crate) fn start(&mut self, replica: &Replica, location: &str) {
        self.record_location(location);
        tracing::error!(
            partition = %replica.partition(),
            corrupt = replica.log().corrupt_entries(),
            suspect = replica.log().suspect_entries(),
            first = ?replica.log().corrupt_from(Index(1)),
            location,
            "the log has corrupt entries"
        );
    }

    /// Returns the error for a request that needs the corrupt entry at `index`.
    pub(crate) fn corruption_error(&self, id: PartitionId, replica: &Replica, index: Index) -> RequestError {
        let more_suffix = match replica.log().corrupt_entries() {
            0 | 1 => String::new(),
            n => format!(" (and {} more)", n - 1),
        };
        let location = &self.location;
        let is_lost = replica.is_sole_member()
            || self.planner.unrepairable(replica).is_some_and(|lost_range| lost_range.first == index);
        let advice = if is_lost && replica.first_blocking_entry().is_none() {
            let last = replica.durability().next_range_to_repair(index).map_or(index, |range| range.last);
            let resume_position = replica
                .log()
                .end_after(last)
                .map_or("after this record".into(), |offset| format!("at offset {offset}"));
            &format!(
                "no replica has an intact copy; continue {resume_position}, or trim the log up to that point"
            )
        } else if replica.is_sole_member() {
            "there is no other replica to fetch it from; run `tidelog recover plan` to see the options"
        } else {
            "it is being fetched from the other replicas"
        };
        RequestError::unavailable(
            UnavailableReason::Unreadable,
            format!(
                "partition {} index {index}{more_suffix} is corrupt on this node: {advice}. {location}",
                id
            ),
        )
    }

    /// Returns the error for appends if this replica is the only voter and corruption keeps it from leading.
    pub(crate) fn rejection(&self, replica: &Replica) -> Option<RequestError> {
        let first = replica
            .first_blocking_entry()
            .filter(|_| replica.is_sole_member() && replica.log().is_corrupt())?;
        Some(self.corruption_error(replica.partition(), replica, first))
    }

    /// The first entry that keeps this replica from leading, for the status.
    pub(crate) fn corruption_status(&self, replica: &Replica) -> Option<CorruptionStatus> {
        let first = replica.first_blocking_entry()?;
        Some(filled!(CorruptionStatus {
            index: first,
            generation: replica.log().generation_at(first).unwrap_or_default(),
            generation_before: replica
                .durability()
                .recoverable_end(replica.environment())
                .map(|end| end.generation),
            missing_on: self.planner.missing_on(first).collect(),
        }))
    }

    /// The time of the next [trim check](Self::begin_trim_check), if the replica needs one.
    pub(crate) fn trim_check_deadline(&self, replica: &Replica) -> Option<Monotonic> {
        (replica.log().is_corrupt() && replica.is_leader()).then_some(self.next_trim_check_at)
    }

    /// Schedules the next check, and returns the entry to read for this one. See
    /// [`Replica::entry_after_trimmed_corruption`].
    pub(crate) fn begin_trim_check(&mut self, replica: &Replica, now: Monotonic) -> Option<Index> {
        self.next_trim_check_at = now.after(TRIM_CHECK_INTERVAL);
        replica.entry_after_trimmed_corruption()
    }

    /// Whether the log is intact, and already was at the last call to [`Self::observe`].
    pub(crate) fn is_idle(&self, replica: &Replica) -> bool {
        !self.was_corrupt && !replica.log().is_corrupt()
    }

    /// Notes whether the log is corrupt, and logs the end of a repair.
    pub(super) fn observe(&mut self, replica: &Replica) {
        if std::mem::replace(&mut self.was_corrupt, replica.log().is_corrupt()) && !self.was_corrupt {
            tracing::info!(partition = %replica.partition(), "the log is intact again");
            tidelog_types::Branch::LogIntactAgain.mark();
            self.location.clear();
        }
    }
}
