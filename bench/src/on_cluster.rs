//! [`OnCluster`]: a partition of a running cluster that is measured.

use tidelog_net::Target;
use tidelog_types::{Address, PartitionId};

/// A partition of a running cluster, and for how long it is measured.
#[derive(Clone, Debug)]
pub struct OnCluster {
    /// Addresses of the cluster's nodes.
    pub addresses: Vec<Address>,
    /// The node that is asked.
    pub target: Target,
    /// The partition.
    pub partition: PartitionId,
    /// Measured time in seconds.
    pub seconds: f64,
    /// Time before the measurement in seconds.
    pub warm_seconds: f64,
    /// The processes of the nodes, if they run on this host.
    pub servers: Vec<u32>,
}
