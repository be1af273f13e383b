//! Values that the unit tests of the dispatcher's parts share.

use super::pending_request::Submission;
use super::requests::{Footprint, Requests};
use crate::ClientOptions;
use crate::request::ClientRequest;
use crate::route::RouteKey;
use core::time::Duration;
use tidelog_connection::SlabKey;
use tidelog_protocol::frame::ServerHello;
use tidelog_types::{Address, Monotonic, NodeId, PartitionId, Sequence, SessionId, SessionRef};

pub(super) const PARTITION: PartitionId = PartitionId(0);
pub(super) const ROUTE: RouteKey = RouteKey::Leader(PARTITION);
/// A submission to the leader of [`PARTITION`].
pub(super) const SUBMISSION: Submission =
    Submission { tag: 0, route: ROUTE, lane: 0, timeout: Duration::from_secs(5), no_retry: false };

pub(super) fn at_ms(millis: u64) -> Monotonic {
    Monotonic(0).after(Duration::from_millis(millis))
}

pub(super) fn address_of(node: u64) -> Address {
    format!("db{node}:7101").parse().unwrap()
}

/// Returns the default options, with the nodes from 1 to `count` as seeds.
pub(super) fn options_with_seeds(count: u64) -> ClientOptions {
    ClientOptions::at((1..=count).map(address_of).collect())
}

/// Returns the hello of node 1 of a cluster with three nodes and four partitions.
pub(super) fn hello(cluster: Option<u32>) -> ServerHello {
    ServerHello {
        node: NodeId(1),
        cluster,
        partitions: 4,
        shard: 0,
        shard_count: 1,
        in_flight_max: 64,
        cluster_name: "demo".into(),
        nodes: (1..=3).map(|node| (NodeId(node), address_of(node).to_string())).collect(),
    }
}

pub(super) fn append() -> ClientRequest {
    ClientRequest::append(PARTITION, "record")
}

pub(super) fn session_ref(sequence: u64) -> SessionRef {
    SessionRef { session: SessionId(1), sequence: Sequence(sequence) }
}

pub(super) fn session_append(sequence: u64) -> ClientRequest {
    ClientRequest::append_once(PARTITION, session_ref(sequence), "record")
}

/// Adds a request for [`ROUTE`] at time 0.
pub(super) fn insert(requests: &mut Requests, submitted: ClientRequest, tag: u64) -> SlabKey {
    let footprint = Footprint::of(&submitted);
    requests.insert(submitted.request, footprint, Submission { tag, ..SUBMISSION }, at_ms(0))
}
