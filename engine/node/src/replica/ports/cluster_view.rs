//! The cluster's metadata, as far as this node has learned it from the consistent core.

use tidelog_metadata::{GrantedTokens, PartitionMap};

/// A read-only view of the cluster's metadata. It may lag behind the consistent core.
#[derive(Clone, Copy)]
pub(crate) struct ClusterView<'a> {
    /// The short form of the cluster's ID, which every record and read token carries.
    pub(crate) tag: u32,
    /// This node's copy of the catalog: the consistent core's map of all logs and their partitions.
    pub(crate) catalog: Option<&'a PartitionMap>,
    /// The fencing tokens that the consistent core has granted.
    pub(crate) granted_tokens: &'a GrantedTokens,
}
