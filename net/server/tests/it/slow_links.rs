//! Tests of a client whose link to a stub node is too narrow to carry one large frame within the timeouts.

use crate::common::requests::*;
use crate::common::*;
use std::time::Duration;
use tidelog_net::client::reads::Target;
use tidelog_net::client::wire::ClientRequest;
use tidelog_net::client::{ClientOptions, Error};
use tidelog_protocol::ConsistencyLevel;
use tidelog_sim::{Bandwidth, LinkShape};
use tidelog_types::NodeId;

/// Starts a cluster that node 1 leads, and a client that reaches that node at 125 KB/s.
fn start_cluster() -> Cluster {
    let mut cluster = Cluster::of_three(1);
    cluster.elect(1, 1..=3);
    let bandwidth = Some(Bandwidth::mbit(1));
    let shape = LinkShape { round_trip: Duration::from_millis(80), bandwidth, ..LinkShape::default() };
    cluster.world.shape_link(CLIENT, 1, shape);
    cluster.add_client(CLIENT, ClientOptions::new(vec![cluster.address(1)]));
    cluster.until(2 * SECOND, Cluster::all_up);
    cluster
}

/// Returns a read whose response takes about 2 s, which is twice its timeout.
fn slow_read() -> ClientRequest {
    ClientRequest::read(PARTITION, .., ConsistencyLevel::Local)
        .with_bytes_max(256 << 10)
        .at(Target::Node(NodeId(1)))
        .within(Duration::from_secs(1))
}

#[test]
fn reads_do_not_time_out_while_responses_arrive() {
    let mut cluster = start_cluster();
    (1..=2).for_each(|tag| cluster.submit(CLIENT, tag, slow_read()));
    cluster.until(6 * SECOND, |cluster| cluster.finished(CLIENT).len() == 2);
    assert!((1..=2).all(|tag| result_of(&cluster, tag).unwrap().is_ok()));
}

#[test]
fn unanswered_read_times_out_although_later_responses_arrive() {
    let mut cluster = start_cluster();
    cluster.node(1).reads_hang = true;
    cluster.submit(CLIENT, 0, slow_read());
    cluster.run(500 * MS);
    cluster.node(1).reads_hang = false;
    // These reads keep the link busy for 6 s, but only the first is sent within the timeout of the unanswered read.
    for tag in 1..=3 {
        cluster.submit(CLIENT, tag, slow_read());
        cluster.run(SECOND);
    }
    assert!(matches!(result_of(&cluster, 0), Some(Err(Error::Unavailable { .. }))));
}

/// The upload takes 12 s, which is longer than the client tolerates silence, and longer than the node's frame timeout.
#[test]
fn slow_upload_keeps_its_connection() {
    let mut cluster = start_cluster();
    let append = ClientRequest::append(PARTITION, vec![7; 1_500_000]).within(Duration::from_secs(20));
    call(&mut cluster, CLIENT, append, 20 * SECOND).unwrap();
}
