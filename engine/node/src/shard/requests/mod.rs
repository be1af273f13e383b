//! The path of a request from a client or from this process to its replica.

pub(super) mod admin;
mod cancel;
mod rejections;
pub(super) mod router;
pub(super) mod siblings;

use crate::request::{Read, Request};
use tidelog_types::PartitionId;

/// Returns the partition of a read, or of a write to a log. Every other request is administrative.
#[inline]
pub(super) fn data_partition(request: &Request) -> Option<PartitionId> {
    match request {
        Request::Write(write) => Some(write.partition()).filter(|partition| *partition != PartitionId::CORE),
        Request::Read(Read::Records { partition, .. } | Read::Query { partition, .. }) => Some(*partition),
        _ => None,
    }
}
