//! [`Catalog`] maps topic names to logs and partitions. It is a local copy of the metadata in the consistent core, so
//! it may be stale.

use crate::wire::Code;
use std::sync::Arc;
use tidelog_metadata::{LogInfo, LogState, PartitionMap};
use tidelog_node::PartitionId;

/// The node's copy of the cluster's logs and their partitions.
pub(crate) struct Catalog {
    pub(crate) map: Arc<PartitionMap>,
    /// Whether the consistent core has confirmed this copy during the current request. Only then does a missing topic
    /// mean that the topic does not exist.
    pub(crate) is_fresh: bool,
}

impl Catalog {
    /// Returns the error code for something that is missing from this catalog: `not_found_code` if the catalog is
    /// fresh. Otherwise it may only be missing from this copy, so the code is retriable.
    pub(crate) fn code_for_missing(&self, not_found_code: Code) -> Code {
        if self.is_fresh { not_found_code } else { Code::NOT_LEADER }
    }

    pub(crate) fn topic(&self, name: &str) -> Option<&LogInfo> {
        self.map.log_named(name).filter(|log| log.state != LogState::Deleting)
    }

    /// Returns the log of a topic whose deletion still waits for some partitions. It keeps its name until then.
    pub(crate) fn deleting_topic(&self, name: &str) -> Option<&LogInfo> {
        self.map.log_named(name).filter(|log| log.state == LogState::Deleting)
    }

    pub(crate) fn partition(&self, name: &str, index: i32) -> Option<(&LogInfo, PartitionId)> {
        self.topic(name).and_then(|log| Some((log, log.partitions.get(index.try_into().ok()?)?)))
    }
}
