//! Tests with hostile connections that send garbage, too much, too slowly or nothing at all. The node must close them
//! within bounded time and memory, without affecting other clients or peers.
//!
//! `cluster_with(count, limits)` starts three nodes, one well-behaved client, and a raw endpoint, which sends arbitrary
//! bytes to node 1 over `count` connections that are numbered from 1. A client's first frame must be a hello.
//! `forged_header(kind, meta_len, payload_len)` builds a frame header that announces any lengths.

use crate::common::raw_endpoint::*;
use crate::common::requests::{CLIENT, PARTITION, call};
use crate::common::*;
use bytes::Bytes;
use proptest::prelude::*;
use std::time::Duration;
use tidelog_net::client::ClientOptions;
use tidelog_net::client::wire::ClientRequest;
use tidelog_net::internal::Limits;
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind, RejectionCode};
use tidelog_protocol::{Read, Request};
use tidelog_types::NodeId;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;

/// The connections that node 1 has besides the hostile ones: two to its peers, and one to the well-behaved client.
const HEALTHY_CONNECTIONS: usize = 3;

/// Asserts that connection `conn_number` is closed within a second, with the rejection `code` or, for `None`, without a
/// rejection.
#[track_caller]
fn assert_closed(cluster: &mut Cluster, conn_number: u64, code: Option<RejectionCode>) {
    cluster.until(SECOND, |c| c.is_closed(RAW_ENDPOINT, conn_number));
    assert_eq!(rejection(cluster, conn_number).and_then(|r| r.code), code, "connection {conn_number}");
    assert_healthy(cluster);
    cluster.run(50 * MS);
    let node = &cluster.nodes[&1];
    assert!(
        node.net.connections() <= HEALTHY_CONNECTIONS + cluster.raw_endpoints[&RAW_ENDPOINT].conns.len(),
        "the node has leaked a connection"
    );
}

/// Asserts that sending these bytes gets connection `conn_number` closed for a protocol violation.
#[track_caller]
fn assert_rejected(cluster: &mut Cluster, conn_number: u64, bytes: &[u8]) {
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(conn_number, bytes);
    assert_closed(cluster, conn_number, Some(RejectionCode::Protocol));
}

/// A read of 1 MiB.
fn default_read() -> ClientRequest {
    ClientRequest::read(PARTITION, .., Default::default())
}

#[test]
fn silent_connection_is_closed_after_timeout() {
    let limits = Limits::default();
    let mut cluster = cluster_with(1, limits.clone());
    cluster.run((limits.first_frame_timeout - Duration::from_millis(300)).as_nanos() as u64);
    assert!(!cluster.is_closed(RAW_ENDPOINT, 1));
    assert_closed(&mut cluster, 1, None);
}

#[test]
fn garbage_is_rejected_and_connection_closed() {
    let mut cluster = cluster_with(3, Limits::default());
    assert_rejected(
        &mut cluster,
        1,
        b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: */*\r\nUser-Agent: x\r\n\r\n",
    );
    let mut newer_version = client_hello();
    // Byte 8 of the header is the protocol version.
    newer_version[8] += 1;
    assert_rejected(&mut cluster, 2, &newer_version);
    // The format is still enforced after the client's hello.
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(3, &client_hello());
    cluster.run(100 * MS);
    assert_rejected(&mut cluster, 3, &[0x5a; 64]);
    assert_eq!(cluster.nodes[&1].client_disconnects, 1, "the shard is notified of the disconnect");
}

#[test]
fn oversized_frame_is_rejected_by_its_header() {
    let mut cluster = cluster_with(5, Limits::default());
    assert_rejected(&mut cluster, 1, &forged_header(FrameKind::ClientHello, u32::MAX, 0));
    assert_rejected(&mut cluster, 2, &forged_header(FrameKind::AppendRequest, 0, u32::MAX));
    assert_rejected(&mut cluster, 3, &forged_header(FrameKind::Append, 64, u32::MAX));
    assert_rejected(&mut cluster, 4, &forged_header(FrameKind::Fetched, 64, u32::MAX));
    let oversized = forged_header(FrameKind::AppendRequest, 0, PAYLOAD_BYTES_MAX as u32 + 1);
    assert_rejected(&mut cluster, 5, &[client_hello(), oversized].concat());
}

#[test]
fn partial_and_trickled_frames_time_out() {
    let mut cluster = cluster_with(3, Limits::default());
    // The three connections send half a header, part of a payload, and a header one byte at a time.
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(1, &client_hello()[..30]);
    let partial_append =
        [client_hello(), forged_header(FrameKind::AppendRequest, 0, 1 << 20), vec![1; 1000]].concat();
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(2, &partial_append);
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(3, &client_hello());
    cluster.run(100 * MS);
    let trickled_header = forged_header(FrameKind::AppendRequest, 0, 3);
    for byte in &trickled_header[..20] {
        if cluster.is_closed(RAW_ENDPOINT, 3) {
            break;
        }
        cluster.raw_endpoint_mut(RAW_ENDPOINT).send(3, &[*byte]);
        cluster.run(SECOND);
    }
    for n in 1..=3 {
        assert!(cluster.is_closed(RAW_ENDPOINT, n), "connection {n}");
    }
    assert_healthy(&mut cluster);
    assert_eq!(cluster.nodes[&1].net.connections(), HEALTHY_CONNECTIONS);
    cluster.tick(1); // let node 1 process the completion of its last send
    assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
}

#[test]
fn unexpected_frame_kinds_are_rejected() {
    let mut cluster = cluster_with(5, Limits::default());
    let keepalive = FrameHeader::new(FrameKind::Keepalive, [0; 5]).encode().to_vec();
    let responses = FrameHeader::new(FrameKind::Responses, [0; 5]).encode().to_vec();
    // The first frame must be a hello. After its hello, a client may send neither responses nor another hello.
    assert_rejected(&mut cluster, 1, &keepalive);
    assert_rejected(&mut cluster, 2, &responses);
    assert_rejected(&mut cluster, 3, &message_frame([0; 64]));
    assert_rejected(&mut cluster, 4, &[client_hello(), responses].concat());
    assert_rejected(&mut cluster, 5, &[client_hello(), client_hello()].concat());
}

#[test]
fn flood_of_silent_connections_does_not_lock_out_clients() {
    let mut cluster = cluster_with(0, Limits { unidentified_connections_max: 20, ..Limits::default() });
    for round in 1..=5u64 {
        cluster.dial(RAW_ENDPOINT, 30);
        // Rejected connections linger briefly, so that the rejection is delivered.
        cluster.run(600 * MS);
        assert!(
            cluster.nodes[&1].net.connections() <= HEALTHY_CONNECTIONS + 20,
            "{}",
            cluster.nodes[&1].net.connections()
        );
        let client_id = 20 + round;
        cluster.add_default_client(client_id);
        call(&mut cluster, client_id, ClientRequest::append(PARTITION, "x"), SECOND).unwrap();
        cluster.clients.kill(client_id);
    }
    assert_healthy(&mut cluster);
}

/// Clients and silent connections have reached their limits, and then a node that was down dials this node.
#[test]
fn peer_connects_when_other_connection_limits_are_reached() {
    let limits = Limits { client_connections_max: 2, unidentified_connections_max: 4, ..Limits::default() };
    let mut cluster = cluster_with(1, limits.clone());
    cluster.kill(3);
    cluster.until(2 * SECOND, |c| c.nodes[&1].connected_peers == [2]);
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(1, &client_hello());
    cluster.run(100 * MS);
    cluster.dial(RAW_ENDPOINT, 4);
    // Node 3 listens on a port that no peer knows, so it gets connected to its peers only if they accept the
    // connections that it dials.
    let nodes = (1..=3).map(|n| (NodeId(n), cluster.address(n))).collect();
    let mut options = tidelog_net::internal::NetOptions::new(NodeId(3), nodes, HEARTBEAT);
    options.listen = cluster.world.address(3, PORT + 1).into();
    options.limits = limits;
    cluster.start_with(hello(3), options);
    cluster.until(2 * SECOND, Cluster::all_up);
    assert!(!cluster.is_closed(RAW_ENDPOINT, 1), "the client keeps its connection");
}

#[test]
fn every_connection_in_burst_is_accepted_or_rejected() {
    let mut cluster = cluster_with(0, Limits { unidentified_connections_max: 40, ..Limits::default() });
    cluster.dial(RAW_ENDPOINT, 100);
    cluster.run(100 * MS);
    for n in 1..=100 {
        if !cluster.is_closed(RAW_ENDPOINT, n) {
            cluster.raw_endpoint_mut(RAW_ENDPOINT).send(n, &client_hello());
        }
    }
    cluster.run(SECOND);
    let mut accepted = 0;
    let mut rejected = 0;
    for n in 1..=100 {
        match rejection(&cluster, n) {
            Some(frame) => {
                assert_eq!(frame.code, Some(RejectionCode::TooManyConnections));
                assert!(frame.reason.contains("have not completed their handshake"), "{}", frame.reason);
                rejected += 1;
            }
            None => {
                assert!(
                    !cluster.raw_endpoints[&RAW_ENDPOINT].conns[&n].received.is_empty(),
                    "connection {n} received nothing"
                );
                accepted += 1;
            }
        }
    }
    assert_eq!((accepted, rejected), (40, 60));
    assert_healthy(&mut cluster);
}

#[test]
fn longest_idle_client_is_evicted_for_new_client() {
    let mut cluster = cluster_with(6, Limits { client_connections_max: 4, ..Limits::default() });
    for n in 1..=3 {
        cluster.raw_endpoint_mut(RAW_ENDPOINT).send(n, &client_hello());
        cluster.run(100 * MS);
    }
    // The connection limit is reached, and all clients were active within the last second.
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(4, &client_hello());
    cluster.run(100 * MS);
    let reason = rejection(&cluster, 4).expect("the connection limit is reached").reason;
    assert!(reason.contains("none is idle"), "{reason}");
    cluster.run(1500 * MS);
    // All three raw clients are idle now. Connection 1 sends a request, so connection 2 has been idle for the longest.
    let keepalive = FrameHeader::new(FrameKind::Keepalive, [0; 5]).encode();
    let status =
        wire::encode_request(1, &Request::Read(Read::Status { first: PARTITION, partitions_max: 1 }));
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(1, &status);
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(2, &keepalive);
    assert_healthy(&mut cluster);
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(5, &client_hello());
    cluster.run(SECOND);
    let reason = rejection(&cluster, 2).expect("a keepalive does not count as activity").reason;
    assert!(reason.contains("closed to make room for a new one"), "{reason}");
    let is_open = |n: u64| rejection(&cluster, n).is_none() && !cluster.is_closed(RAW_ENDPOINT, n);
    assert!(is_open(1) && is_open(3) && is_open(5));
    assert_healthy(&mut cluster);
}

#[test]
fn stuck_uploads_do_not_block_other_clients() {
    let limits = Limits { client_bytes_max: 4 << 20, ..Limits::default() };
    let mut cluster = cluster_with(60, limits.clone());
    // Sixty clients each announce a payload of 2 MiB. They send nothing, a little or half of it, and none sends the
    // rest.
    let append_header = forged_header(FrameKind::AppendRequest, 0, PAYLOAD_BYTES_MAX as u32);
    for n in 1..=60u64 {
        let partial_payload = vec![1; [0, 70 << 10, 1 << 20][n as usize % 3]];
        cluster
            .raw_endpoint_mut(RAW_ENDPOINT)
            .send(n, &[client_hello(), append_header.clone(), partial_payload].concat());
    }
    for _ in 0..8 {
        cluster.run(500 * MS);
        let used_bytes = cluster.nodes[&1].net.client_bytes();
        // The limit may be exceeded by one request of the maximum size.
        assert!(
            used_bytes <= limits.client_bytes_max + PAYLOAD_BYTES_MAX + 256,
            "{used_bytes} bytes are in use"
        );
        assert_healthy(&mut cluster);
    }
    // A partial frame times out even if the node has stopped receiving it because it is out of memory.
    cluster.run(limits.frame_timeout.as_nanos() as u64);
    assert!(
        (1..=60).all(|n| cluster.is_closed(RAW_ENDPOINT, n)),
        "partial frames time out, even on connections that the node has stopped reading from"
    );
    assert_eq!(
        (cluster.nodes[&1].net.client_bytes(), cluster.nodes[&1].net.connections()),
        (0, HEALTHY_CONNECTIONS)
    );
    assert_healthy(&mut cluster);
}

/// A read is parked while the node has no memory for its response.
#[test]
fn disconnect_is_detected_promptly_while_reads_are_parked() {
    let mut cluster = cluster_with(8, Limits { client_bytes_max: 4 << 20, ..Limits::default() });
    cluster.node(1).reads_hang = true;
    let read = wire::encode_request(1, &READ);
    for frame in [&client_hello()[..], &read] {
        (1..=8).for_each(|n| cluster.raw_endpoint_mut(RAW_ENDPOINT).send(n, frame));
        cluster.run(100 * MS);
    }
    assert!(cluster.nodes[&1].pending_requests.len() < 8, "the test needs some reads to wait for memory");
    let connections_before = cluster.nodes[&1].net.connections();
    (1..=8).for_each(|n| cluster.raw_endpoint_mut(RAW_ENDPOINT).close(n));
    // The node detects the disconnects sooner than a keepalive to the waiting client would.
    cluster.until(100 * MS, |c| c.nodes[&1].net.connections() == connections_before - 8);
    assert!(
        cluster.nodes[&1].pending_requests.is_empty(),
        "the shard must be notified of the disconnects, so that it drops its pending reads"
    );
    assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
    assert_healthy(&mut cluster);
}

#[test]
fn disconnect_is_detected_promptly_while_upload_is_paused() {
    let mut cluster = cluster_with(20, Limits { client_bytes_max: 4 << 20, ..Limits::default() });
    let append_header = forged_header(FrameKind::AppendRequest, 0, PAYLOAD_BYTES_MAX as u32);
    for n in 1..=20 {
        // Half of the payload is sent, and the rest never is.
        let half_payload = vec![1; PAYLOAD_BYTES_MAX / 2];
        cluster
            .raw_endpoint_mut(RAW_ENDPOINT)
            .send(n, &[client_hello(), append_header.clone(), half_payload].concat());
    }
    cluster.run(500 * MS);
    let connections_before = cluster.nodes[&1].net.connections();
    // The node has stopped reading from most of these connections, because the others hold the memory.
    (2..=20).for_each(|n| cluster.raw_endpoint_mut(RAW_ENDPOINT).close(n));
    cluster.until(200 * MS, |c| c.nodes[&1].net.connections() == connections_before - 19);
    assert_healthy(&mut cluster);
}

#[test]
fn uploads_exceeding_memory_limit_all_complete() {
    let mut cluster = cluster_with(0, Limits { client_bytes_max: 4 << 20, ..Limits::default() });
    let payload = Bytes::from(vec![7u8; PAYLOAD_BYTES_MAX]);
    for client_id in 20..30 {
        let timeout = Duration::from_secs(60);
        cluster.add_client(client_id, ClientOptions::new(vec![cluster.address(1)]).timeout(timeout));
        cluster.submit(client_id, 1, ClientRequest::append(PARTITION, payload.clone()));
    }
    let all_completed = |c: &Cluster| (20..30).all(|client_id| c.finished(client_id).len() == 1);
    cluster.until(30 * SECOND, all_completed);
    assert!((20..30).all(|client_id| cluster.finished(client_id)[0].result.is_ok()));
    cluster.tick(1); // let node 1 process the completion of its last send
    assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
}

#[test]
fn clients_that_never_read_delay_others_only_briefly() {
    let limits = Limits { client_bytes_max: 8 << 20, ..Limits::default() };
    let mut cluster = cluster_with(12, limits.clone());
    cluster.raw_endpoint_mut(RAW_ENDPOINT).is_reading = false;
    let reads: Vec<u8> =
        (0..100).flat_map(|number| wire::encode_request(number, &default_read().request)).collect();
    for n in 1..=12 {
        cluster.raw_endpoint_mut(RAW_ENDPOINT).send(n, &[client_hello(), reads.clone()].concat());
    }
    cluster.run(SECOND);
    assert_healthy(&mut cluster);
    assert!(cluster.nodes[&1].net.client_bytes() <= limits.client_bytes_max);
    // A client that does read its responses is eventually served.
    let timeout_ns = 5 * limits.memory_pressure_send_timeout.as_nanos() as u64;
    call(&mut cluster, CLIENT, default_read().within(Duration::from_secs(30)), timeout_ns).unwrap();
    assert_healthy(&mut cluster);
}

/// A client's reads are parked, because their memory is held by reads that hang on a stalled disk. The hanging reads
/// come from other connections or from the client's own. Later requests on the same connection are still served, and
/// every read eventually completes.
#[test]
fn parked_reads_do_not_block_later_requests() {
    let limits = Limits { client_bytes_max: 8 << 20, ..Limits::default() };
    for other_connections in [0, 8] {
        let mut cluster = cluster_with(other_connections, limits.clone());
        cluster.node(1).reads_hang = true;
        for n in 1..=other_connections {
            let read = wire::encode_request(n, &READ);
            cluster.raw_endpoint_mut(RAW_ENDPOINT).send(n, &[client_hello(), read.to_vec()].concat());
        }
        cluster.run(SECOND);
        // With this memory limit, the node runs one read of the client's connection at a time, and four reads in total.
        let reads_max = if other_connections == 0 { 1 } else { 4 };
        let finished_before = cluster.finished(CLIENT).len();
        let read = ClientRequest::new(READ).within(Duration::from_secs(60));
        for n in 0..40 {
            cluster.submit(CLIENT, 100 + n, read.clone());
        }
        // Each health check is an append on the connection whose reads are parked.
        for _ in 0..20 {
            assert_healthy(&mut cluster);
        }
        assert!(cluster.nodes[&1].pending_requests.len() <= reads_max, "reads stay within their limit");
        assert!(cluster.nodes[&1].net.client_bytes() <= limits.client_bytes_max);
        cluster.node(1).resume_reads();
        assert!(
            cluster.run_until(30 * SECOND, |c| c.finished(CLIENT).len() == finished_before + 20 + 40),
            "not all 20 appends and 40 reads finished, with {other_connections} other connections"
        );
        assert!(cluster.finished(CLIENT).iter().all(|done| done.result.is_ok()));
        cluster.run(SECOND);
        assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
    }
}

#[test]
fn sessions_beyond_connection_limit_are_rejected() {
    let mut cluster = cluster_with(0, Limits { sessions_per_connection_max: 5, ..Limits::default() });
    for key in 0..8u128 {
        let open_request = ClientRequest::open_session(PARTITION, tidelog_types::SessionKey(key));
        cluster.submit(CLIENT, 100 + key as u64, open_request);
    }
    let finished_before = cluster.finished(CLIENT).len();
    cluster.until(SECOND, |c| c.finished(CLIENT).len() == finished_before + 8);
    let rejected: Vec<_> =
        cluster.finished(CLIENT).iter().filter_map(|it| it.result.as_ref().err()).collect();
    assert_eq!(rejected.len(), 3);
    for error in rejected {
        let message = error.to_string();
        assert!(message.contains("this connection has reached the limit of 5"), "{message}");
    }
}

#[test]
fn clients_beyond_connection_limit_are_rejected() {
    let mut cluster = cluster_with(6, Limits { client_connections_max: 4, ..Limits::default() });
    for n in 1..=6 {
        cluster.raw_endpoint_mut(RAW_ENDPOINT).send(n, &client_hello());
        cluster.run(20 * MS);
    }
    cluster.run(2 * SECOND);
    let closed: Vec<u64> = (1..=6).filter(|n| cluster.is_closed(RAW_ENDPOINT, *n)).collect();
    assert_eq!(closed, [4, 5, 6], "the well-behaved client holds one of the four connections");
    assert_closed(&mut cluster, 6, Some(RejectionCode::TooManyConnections));
}

#[test]
fn client_that_never_reads_responses_uses_bounded_memory() {
    let mut cluster = cluster_with(1, Limits::default());
    cluster.raw_endpoint_mut(RAW_ENDPOINT).is_reading = false;
    let mut requests = client_hello();
    for number in 0..20_000 {
        requests.extend_from_slice(&wire::encode_request(number, &default_read().request));
    }
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(1, &requests);
    for _ in 0..20 {
        cluster.run(500 * MS);
        let limit = cluster.limits.request_bytes_in_flight_max + (2 << 20);
        assert!(cluster.nodes[&1].net.client_bytes() <= limit);
    }
    assert!(cluster.nodes[&1].request_count < 50, "{} requests were read", cluster.nodes[&1].request_count);
    assert_healthy(&mut cluster);
    // Eventually the node closes the connection.
    cluster.run(70 * SECOND);
    assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
    assert_eq!(cluster.nodes[&1].net.connections(), HEALTHY_CONNECTIONS);
    assert_healthy(&mut cluster);
}

#[test]
fn total_client_memory_stays_within_limit() {
    let mut cluster = cluster_with(0, Limits { client_bytes_max: 4 << 20, ..Limits::default() });
    cluster.node(1).mode = StubMode::Unresponsive;
    for client_id in 20..30 {
        cluster.add_client(
            client_id,
            ClientOptions::new(vec![cluster.address(1)]).timeout(Duration::from_secs(60)),
        );
        for tag in 0..100 {
            let payload = Bytes::from(vec![0u8; 60 << 10]);
            cluster.submit(client_id, tag, ClientRequest::append(PARTITION, payload));
        }
    }
    cluster.run(SECOND);
    // The clients have sent about 60 MiB, of which the node must have taken about its limit of 4 MiB.
    let used_bytes = cluster.nodes[&1].net.client_bytes();
    assert!((3 << 20..=5 << 20).contains(&used_bytes), "{used_bytes}");
    // As responses are sent, memory is freed for the other clients, until all requests have completed.
    for _ in 0..2000 {
        cluster.node(1).respond_to_all();
        cluster.run(20 * MS);
        if (20..30).all(|client_id| cluster.finished(client_id).len() == 100) {
            break;
        }
    }
    assert!((20..30).all(|client_id| cluster.finished(client_id).len() == 100
        && cluster.finished(client_id).iter().all(|it| it.result.is_ok())));
    cluster.tick(1); // let node 1 process the completion of its last send
    assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn arbitrary_bytes_do_not_harm_node(
        chunks in prop::collection::vec((0u8..6, prop::collection::vec(any::<u8>(), 0..500)), 1..8),
    ) {
        let mut cluster = cluster_with(1, Limits::default());
        // Most chunks start with a valid frame or header, so that their random bytes get past the first checks.
        for (prefix_choice, bytes) in chunks {
            let mut input = match prefix_choice {
                0 => client_hello(),
                1 => forged_header(FrameKind::AppendRequest, 0, bytes.len() as u32),
                2 => forged_header(FrameKind::Read, 0, 0),
                3 => [client_hello(), forged_header(FrameKind::OpenSession, 0, 0)].concat(),
                4 => forged_header(FrameKind::Hello, bytes.len() as u32, 0),
                _ => vec![],
            };
            input.extend_from_slice(&bytes);
            if !cluster.is_closed(RAW_ENDPOINT, 1) && !input.is_empty() {
                cluster.raw_endpoint_mut(RAW_ENDPOINT).send(1, &input);
            }
            cluster.run(50 * MS);
        }
        cluster.run(12 * SECOND);
        assert_healthy(&mut cluster);
        prop_assert!(cluster.nodes[&1].net.connections() <= HEALTHY_CONNECTIONS + 1);
    }
}
