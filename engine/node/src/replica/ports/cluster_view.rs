//! The cluster's metadata, as far as this node has learned it from the consistent core.

use crate::mailbox::archive::BucketAccess;
use tidelog_consensus::Replica;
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
    /// This node's access to the cluster's bucket, as of the last housekeeping.
    pub(crate) bucket_access: BucketAccess,
}

impl ClusterView<'_> {
    /// Whether a replica's partition has records in the bucket, or is set to move its old records there.
    pub(crate) fn uses_bucket(&self, replica: &Replica) -> bool {
        let local_retention =
            |map: &PartitionMap| map.log(map.entry(replica.partition())?.log)?.local_retention();
        replica.state().archived().is_some() || self.catalog.and_then(local_retention).is_some()
    }
}
