//! The slow batches of the measured nodes, by their likely cause. The nodes count them, and report them in their status.

use core::time::Duration;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use tidelog::internal::request::NodeStatus;
use tidelog::{Engine, Pending};
use tidelog_net::Client;
use tidelog_net::reads::Target;
use tidelog_types::{NodeId, PartitionId};

/// The longest wait for the status of a node.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// A status that begins here lists no partition, so it costs the measured node next to nothing.
const NO_PARTITION: PartitionId = PartitionId(u64::MAX);

/// The slow batches of one cause.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowBatchTotals {
    /// Their number.
    pub batches: u64,
    /// The time that they took beyond the usual time of a batch.
    pub lost_us: u64,
}

/// The slow batches of all nodes, by cause. `docs/tuning.md` explains the causes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SlowBatches(pub BTreeMap<String, SlowBatchTotals>);

impl SlowBatches {
    /// Adds those of another span.
    pub fn add(&mut self, other: &SlowBatches) {
        other.0.iter().for_each(|(cause, slow)| self.count(cause, *slow));
    }

    /// Whether no batch was slow, or the subject does not say.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn count(&mut self, cause: &str, slow: SlowBatchTotals) {
        if slow.batches > 0 {
            let all = self.0.entry(cause.to_owned()).or_default();
            all.batches += slow.batches;
            all.lost_us += slow.lost_us;
        }
    }

    /// Adds the slow batches between two statuses of one node.
    fn count_between(&mut self, before: &NodeStatus, after: &NodeStatus) {
        for now in &after.slow_batches {
            let then = before.slow_batches.iter().find(|then| then.cause == now.cause);
            let (batches, lost_us) = then.map_or((0, 0), |then| (then.batches, then.lost_us));
            let (batches, lost_us) =
                (now.batches.saturating_sub(batches), now.lost_us.saturating_sub(lost_us));
            self.count(&now.cause, SlowBatchTotals { batches, lost_us });
        }
    }
}

/// A node that can be asked for its status.
#[derive(Clone, Debug)]
pub(crate) enum StatusSource {
    Embedded(Engine),
    Remote(Client, NodeId),
}

/// Asks the nodes at the start and at the end of the measured time. The load does not wait for the answers.
#[derive(Debug, Default)]
pub(crate) struct SlowProbe {
    nodes: Vec<StatusSource>,
    asked: Mutex<Vec<Vec<Pending<NodeStatus>>>>,
}

impl SlowProbe {
    pub(crate) fn new(nodes: Vec<StatusSource>) -> SlowProbe {
        SlowProbe { nodes, asked: Mutex::default() }
    }

    pub(crate) fn ask(&self) {
        let ask = |node: &StatusSource| match node {
            StatusSource::Embedded(engine) => engine.status_from(NO_PARTITION),
            StatusSource::Remote(client, node) => client.status_from(Target::Node(*node), NO_PARTITION),
        };
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).push(self.nodes.iter().map(ask).collect());
    }

    /// Waits for the answers. A node that did not answer both times is left out.
    pub(crate) fn finish(self) -> SlowBatches {
        let mut asked = self.asked.into_inner().unwrap_or_else(PoisonError::into_inner).into_iter();
        let mut all = SlowBatches::default();
        for (before, after) in asked.next().into_iter().flatten().zip(asked.next().into_iter().flatten()) {
            if let [Ok(before), Ok(after)] = [before, after].map(|status| status.wait_timeout(ANSWER_WITHIN))
            {
                all.count_between(&before, &after);
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog::internal::request::SlowStatus;
    use tidelog_types::filled;

    fn status(causes: &[(&str, u64, u64)]) -> NodeStatus {
        let slow = |&(cause, batches, lost_us): &(&str, _, _)| {
            filled!(SlowStatus { cause: cause.to_owned(), batches, lost_us })
        };
        filled!(NodeStatus { slow_batches: causes.iter().map(slow).collect() })
    }

    #[test]
    fn only_the_batches_between_two_statuses_count() {
        let before = status(&[("roll", 2, 900), ("device", 1, 700)]);
        let after = status(&[("zero_fill", 1, 600), ("roll", 2, 900), ("device", 3, 2700)]);
        let mut all = SlowBatches::default();
        all.count_between(&before, &after);
        all.add(&all.clone());
        let json = r#"{"device":{"batches":4,"lost_us":4000},"zero_fill":{"batches":2,"lost_us":1200}}"#;
        assert_eq!(serde_json::to_string(&all).unwrap(), json);
    }
}
