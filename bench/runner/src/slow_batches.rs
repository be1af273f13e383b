//! Collects the unusually slow WAL batches of the measured nodes, by likely cause. Each node counts these batches and
//! reports them in its status.

use core::time::Duration;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use tidelog::internal::request::NodeStatus;
use tidelog::{Engine, Pending};
use tidelog_net::Client;
use tidelog_net::reads::Target;
use tidelog_types::{NodeId, PartitionId};

/// The timeout for a node's status response.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// A status request that starts at this partition id lists no partitions, so it costs the measured node almost nothing.
const NO_PARTITION: PartitionId = PartitionId(u64::MAX);

/// The slow batches of one cause.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowBatchTotals {
    /// The number of slow batches.
    pub batches: u64,
    /// The total time by which these batches exceeded the usual duration of a batch.
    pub lost_us: u64,
}

/// The slow batches of all nodes, by cause. `docs/operations/tuning.md` explains the causes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SlowBatches(pub BTreeMap<String, SlowBatchTotals>);

impl SlowBatches {
    /// Adds the slow batches of another round.
    pub fn add(&mut self, other: &SlowBatches) {
        other.0.iter().for_each(|(cause, totals)| self.record(cause, *totals));
    }

    /// Whether no batch was slow, or the system under test does not report slow batches.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn record(&mut self, cause: &str, delta: SlowBatchTotals) {
        if delta.batches > 0 {
            let totals = self.0.entry(cause.to_owned()).or_default();
            totals.batches += delta.batches;
            totals.lost_us += delta.lost_us;
        }
    }

    /// Adds the slow batches between two statuses of one node.
    fn add_difference(&mut self, status_before: &NodeStatus, status_after: &NodeStatus) {
        for current in &status_after.slow_batches {
            let previous = status_before.slow_batches.iter().find(|previous| previous.cause == current.cause);
            let (batches, lost_us) = previous.map_or((0, 0), |previous| (previous.batches, previous.lost_us));
            let batches = current.batches.saturating_sub(batches);
            let lost_us = current.lost_us.saturating_sub(lost_us);
            self.record(&current.cause, SlowBatchTotals { batches, lost_us });
        }
    }
}

/// A node whose status can be requested.
#[derive(Clone, Debug)]
pub(crate) enum StatusSource {
    Embedded(Engine),
    Remote(Client, NodeId),
}

/// Requests the status of each node at the start and at the end of the measurement window. The load does not wait for
/// the responses.
#[derive(Debug, Default)]
pub(crate) struct SlowBatchProbe {
    nodes: Vec<StatusSource>,
    /// One entry for each call of `request_status`, with the pending response of each node.
    pending_statuses: Mutex<Vec<Vec<Pending<NodeStatus>>>>,
}

impl SlowBatchProbe {
    pub(crate) fn new(nodes: Vec<StatusSource>) -> SlowBatchProbe {
        SlowBatchProbe { nodes, pending_statuses: Mutex::default() }
    }

    pub(crate) fn request_status(&self) {
        let request = |node: &StatusSource| match node {
            StatusSource::Embedded(engine) => engine.status_from(NO_PARTITION),
            StatusSource::Remote(client, node) => client.status_from(Target::Node(*node), NO_PARTITION),
        };
        self.pending_statuses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(self.nodes.iter().map(request).collect());
    }

    /// Waits for the responses, and returns the slow batches between them. A node that did not respond both times is
    /// omitted.
    pub(crate) fn finish(self) -> SlowBatches {
        let mut statuses =
            self.pending_statuses.into_inner().unwrap_or_else(PoisonError::into_inner).into_iter();
        let mut slow_batches = SlowBatches::default();
        for (before, after) in
            statuses.next().into_iter().flatten().zip(statuses.next().into_iter().flatten())
        {
            if let [Ok(before), Ok(after)] = [before, after].map(|status| status.wait_timeout(STATUS_TIMEOUT))
            {
                slow_batches.add_difference(&before, &after);
            }
        }
        slow_batches
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog::internal::request::SlowBatchStatus;
    use tidelog_types::filled;

    /// Returns a status with the given totals, each as a cause, a number of batches, and the lost microseconds.
    fn status(causes: &[(&str, u64, u64)]) -> NodeStatus {
        let to_status = |&(cause, batches, lost_us): &(&str, _, _)| {
            filled!(SlowBatchStatus { cause: cause.to_owned(), batches, lost_us })
        };
        filled!(NodeStatus { slow_batches: causes.iter().map(to_status).collect() })
    }

    #[test]
    fn only_batches_between_two_statuses_are_counted() {
        let before = status(&[("roll", 2, 900), ("device", 1, 700)]);
        let after = status(&[("zero_fill", 1, 600), ("roll", 2, 900), ("device", 3, 2700)]);
        let mut slow_batches = SlowBatches::default();
        slow_batches.add_difference(&before, &after);
        // Adding a second, identical round doubles the totals.
        slow_batches.add(&slow_batches.clone());
        let json = r#"{"device":{"batches":4,"lost_us":4000},"zero_fill":{"batches":2,"lost_us":1200}}"#;
        assert_eq!(serde_json::to_string(&slow_batches).unwrap(), json);
    }
}
