//! Connections that send garbage, too much, too slowly or nothing are closed, within
//! bounds, and nobody else notices.

use crate::common::requests::{CLIENT, P, call};
use crate::common::strangers::*;
use crate::common::*;
use bytes::Bytes;
use proptest::prelude::*;
use std::time::Duration;
use tidelog_net::client::ClientOptions;
use tidelog_net::client::wire::ClientRequest;
use tidelog_net::internal::Limits;
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind, RefusalCode};
use tidelog_protocol::{Read, Request};
use tidelog_types::NodeId;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;

/// Asserts that connection `n` ends within a second, with the refusal `code` or without a refusal.
#[track_caller]
fn is_ended(cluster: &mut Cluster, n: u64, code: Option<RefusalCode>) {
    cluster.until(SECOND, |c| c.ended(STRANGER, n));
    assert_eq!(refusal(cluster, n).and_then(|r| r.code), code, "connection {n}");
    works(cluster);
    cluster.run(50 * MS);
    let node = &cluster.nodes[&1];
    assert!(node.net.connections() <= 3 + cluster.strangers[&STRANGER].conns.len(), "nothing is left of it");
}

/// Asserts that these bytes end connection `n` as a violation of the protocol.
#[track_caller]
fn is_refused(cluster: &mut Cluster, n: u64, bytes: &[u8]) {
    cluster.stranger_mut(STRANGER).say(n, bytes);
    is_ended(cluster, n, Some(RefusalCode::Protocol));
}

/// A read of 1 MiB.
fn default_read() -> ClientRequest {
    ClientRequest::read(P, .., Default::default())
}

#[test]
fn silence_is_closed_after_its_time() {
    let limits = Limits::default();
    let mut cluster = cluster_with(1, limits.clone());
    cluster.run((limits.first_frame_timeout - Duration::from_millis(300)).as_nanos() as u64);
    assert!(!cluster.ended(STRANGER, 1));
    is_ended(&mut cluster, 1, None);
}

#[test]
fn garbage_is_told_so_and_closed() {
    let mut cluster = cluster_with(3, Limits::default());
    is_refused(&mut cluster, 1, b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: */*\r\nUser-Agent: x\r\n\r\n");
    let mut later = client_hello();
    later[8] += 1;
    is_refused(&mut cluster, 2, &later);
    // The format is still enforced after the client's hello.
    cluster.stranger_mut(STRANGER).say(3, &client_hello());
    cluster.run(100 * MS);
    is_refused(&mut cluster, 3, &[0x5a; 64]);
    assert_eq!(cluster.nodes[&1].gone, 1, "the shard was told that the client is gone");
}

#[test]
fn lengths_over_the_limit_are_closed_without_waiting_for_them() {
    let mut cluster = cluster_with(5, Limits::default());
    is_refused(&mut cluster, 1, &forged(FrameKind::ClientHello, u32::MAX, 0));
    is_refused(&mut cluster, 2, &forged(FrameKind::AppendRequest, 0, u32::MAX));
    is_refused(&mut cluster, 3, &forged(FrameKind::Append, 64, u32::MAX));
    is_refused(&mut cluster, 4, &forged(FrameKind::Fetched, 64, u32::MAX));
    let over = forged(FrameKind::AppendRequest, 0, PAYLOAD_BYTES_MAX as u32 + 1);
    is_refused(&mut cluster, 5, &[client_hello(), over].concat());
}

#[test]
fn half_a_frame_and_one_byte_a_second_are_closed_after_their_time() {
    let mut cluster = cluster_with(3, Limits::default());
    // Half a header; half a payload; a header a byte at a time.
    cluster.stranger_mut(STRANGER).say(1, &client_hello()[..30]);
    let half = [client_hello(), forged(FrameKind::AppendRequest, 0, 1 << 20), vec![1; 1000]].concat();
    cluster.stranger_mut(STRANGER).say(2, &half);
    cluster.stranger_mut(STRANGER).say(3, &client_hello());
    cluster.run(100 * MS);
    let slow = forged(FrameKind::AppendRequest, 0, 3);
    for byte in &slow[..20] {
        if cluster.ended(STRANGER, 3) {
            break;
        }
        cluster.stranger_mut(STRANGER).say(3, &[*byte]);
        cluster.run(SECOND);
    }
    for n in 1..=3 {
        assert!(cluster.ended(STRANGER, n), "connection {n}");
    }
    works(&mut cluster);
    assert_eq!(cluster.nodes[&1].net.connections(), 3);
    cluster.turn(1); // it reaps the last send
    assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
}

#[test]
fn frames_that_do_not_belong_are_closed() {
    let mut cluster = cluster_with(5, Limits::default());
    let keepalive = FrameHeader::new(FrameKind::Keepalive, [0; 5]).encode().to_vec();
    let answers = FrameHeader::new(FrameKind::Answers, [0; 5]).encode().to_vec();
    is_refused(&mut cluster, 1, &keepalive);
    is_refused(&mut cluster, 2, &answers);
    is_refused(&mut cluster, 3, &message_frame([0; 64]));
    is_refused(&mut cluster, 4, &[client_hello(), answers].concat());
    is_refused(&mut cluster, 5, &[client_hello(), client_hello()].concat());
}

#[test]
fn a_flood_of_silent_connections_does_not_keep_others_out() {
    let mut cluster = cluster_with(0, Limits { fresh_connections_max: 20, ..Limits::default() });
    for round in 1..=5u64 {
        cluster.dial(STRANGER, 30);
        // Refused connections linger for a moment, so that the refusal arrives.
        cluster.run(600 * MS);
        assert!(cluster.nodes[&1].net.connections() <= 3 + 20, "{}", cluster.nodes[&1].net.connections());
        let id = 20 + round;
        cluster.plain_client(id);
        call(&mut cluster, id, ClientRequest::append(P, "x"), SECOND).unwrap();
        cluster.world.kill(id);
        cluster.clients.remove(&id);
    }
    works(&mut cluster);
}

/// Silent connections and clients have used up their limits, and a node that was down dials this one.
#[test]
fn peers_have_places_that_neither_clients_nor_silent_connections_take() {
    let limits = Limits { client_connections_max: 2, fresh_connections_max: 4, ..Limits::default() };
    let mut cluster = cluster_with(1, limits.clone());
    cluster.kill(3);
    cluster.until(2 * SECOND, |c| c.nodes[&1].up == [2]);
    cluster.stranger_mut(STRANGER).say(1, &client_hello());
    cluster.run(100 * MS);
    cluster.dial(STRANGER, 4);
    // Node 3 listens on a port that no peer knows, so it gets a channel only if its own connection is accepted.
    let nodes = (1..=3).map(|n| (NodeId(n), cluster.address(n))).collect();
    let mut options = tidelog_net::internal::NetOptions::new(NodeId(3), nodes, HEARTBEAT);
    options.listen = cluster.world.address(3, PORT + 1).into();
    options.limits = limits;
    cluster.start_with(hello(3), options);
    cluster.until(2 * SECOND, Cluster::all_up);
    assert!(!cluster.ended(STRANGER, 1), "the client keeps its place");
}

#[test]
fn of_many_that_connect_at_once_each_is_answered_or_refused() {
    let mut cluster = cluster_with(0, Limits { fresh_connections_max: 40, ..Limits::default() });
    cluster.dial(STRANGER, 100);
    cluster.run(100 * MS);
    for n in 1..=100 {
        if !cluster.ended(STRANGER, n) {
            cluster.stranger_mut(STRANGER).say(n, &client_hello());
        }
    }
    cluster.run(SECOND);
    let (mut greeted, mut refused) = (0, 0);
    for n in 1..=100 {
        match refusal(&cluster, n) {
            Some(why) => {
                assert_eq!(why.code, Some(RefusalCode::TooMany));
                assert!(why.reason.contains("limits.unspoken_connections"), "{}", why.reason);
                refused += 1;
            }
            None => {
                assert!(!cluster.strangers[&STRANGER].conns[&n].1.is_empty(), "{n} heard nothing");
                greeted += 1;
            }
        }
    }
    assert_eq!((greeted, refused), (40, 60));
    works(&mut cluster);
}

#[test]
fn the_client_that_is_idle_longest_makes_place_for_a_newcomer() {
    let mut cluster = cluster_with(6, Limits { client_connections_max: 4, ..Limits::default() });
    for n in 1..=3 {
        cluster.stranger_mut(STRANGER).say(n, &client_hello());
        cluster.run(100 * MS);
    }
    // All places are taken, and all clients were busy within the last second.
    cluster.stranger_mut(STRANGER).say(4, &client_hello());
    cluster.run(100 * MS);
    let reason = refusal(&cluster, 4).expect("no place is free").reason;
    assert!(reason.contains("none of them is idle"), "{reason}");
    cluster.run(1500 * MS);
    let keepalive = FrameHeader::new(FrameKind::Keepalive, [0; 5]).encode();
    let status = wire::encode_request(1, &Request::Read(Read::Status { first: P, partitions_max: 1 }));
    cluster.stranger_mut(STRANGER).say(1, &status);
    cluster.stranger_mut(STRANGER).say(2, &keepalive);
    works(&mut cluster);
    cluster.stranger_mut(STRANGER).say(5, &client_hello());
    cluster.run(SECOND);
    let reason = refusal(&cluster, 2).expect("it only says that it is there").reason;
    assert!(reason.contains("closed for a new connection"), "{reason}");
    let stays = |n: u64| refusal(&cluster, n).is_none() && !cluster.ended(STRANGER, n);
    assert!(stays(1) && stays(3) && stays(5));
    works(&mut cluster);
}

#[test]
fn uploads_that_do_not_come_keep_nobody_else_waiting() {
    let limits = Limits { client_bytes_max: 4 << 20, ..Limits::default() };
    let mut cluster = cluster_with(60, limits.clone());
    // Sixty clients announce 2 MB each; some send nothing of it, some the half, none the rest.
    let announced = forged(FrameKind::AppendRequest, 0, PAYLOAD_BYTES_MAX as u32);
    for n in 1..=60u64 {
        let some = vec![1; [0, 70 << 10, 1 << 20][n as usize % 3]];
        cluster.stranger_mut(STRANGER).say(n, &[client_hello(), announced.clone(), some].concat());
    }
    for _ in 0..8 {
        cluster.run(500 * MS);
        let held = cluster.nodes[&1].net.client_bytes();
        assert!(held <= limits.client_bytes_max + PAYLOAD_BYTES_MAX + 256, "{held} bytes are held");
        works(&mut cluster);
    }
    // A half frame is given up after its time, also where the rest of it is not received for lack of memory.
    cluster.run(limits.frame_timeout.as_nanos() as u64);
    assert!((1..=60).all(|n| cluster.ended(STRANGER, n)), "half frames are closed, held or not");
    assert_eq!((cluster.nodes[&1].net.client_bytes(), cluster.nodes[&1].net.connections()), (0, 3));
    works(&mut cluster);
}

#[test]
fn a_client_that_goes_away_while_its_reads_wait_is_noticed_at_once() {
    let mut cluster = cluster_with(8, Limits { client_bytes_max: 4 << 20, ..Limits::default() });
    cluster.node(1).reads_hang = true;
    let read = wire::encode_request(1, &READ);
    for said in [&client_hello()[..], &read] {
        (1..=8).for_each(|n| cluster.stranger_mut(STRANGER).say(n, said));
        cluster.run(100 * MS);
    }
    assert!(cluster.nodes[&1].unanswered.len() < 8, "some reads wait for memory");
    let before = cluster.nodes[&1].net.connections();
    (1..=8).for_each(|n| cluster.stranger_mut(STRANGER).hang_up(n));
    // The node notices sooner than a keepalive to the waiting client would reveal it.
    cluster.until(100 * MS, |c| c.nodes[&1].net.connections() == before - 8);
    assert!(cluster.nodes[&1].unanswered.is_empty(), "the shard is told of those that it knows");
    assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
    works(&mut cluster);
}

#[test]
fn a_client_that_goes_away_while_its_upload_waits_is_noticed_at_once() {
    let mut cluster = cluster_with(20, Limits { client_bytes_max: 4 << 20, ..Limits::default() });
    let announced = forged(FrameKind::AppendRequest, 0, PAYLOAD_BYTES_MAX as u32);
    for n in 1..=20 {
        // Half of the payload is sent, and the rest never is.
        let half = vec![1; PAYLOAD_BYTES_MAX / 2];
        cluster.stranger_mut(STRANGER).say(n, &[client_hello(), announced.clone(), half].concat());
    }
    cluster.run(500 * MS);
    let before = cluster.nodes[&1].net.connections();
    // Nothing is received from most of them, and the others hold the memory.
    (2..=20).for_each(|n| cluster.stranger_mut(STRANGER).hang_up(n));
    cluster.until(200 * MS, |c| c.nodes[&1].net.connections() == before - 19);
    works(&mut cluster);
}

#[test]
fn slow_uploads_over_the_bound_all_arrive_the_oldest_first() {
    let mut cluster = cluster_with(0, Limits { client_bytes_max: 4 << 20, ..Limits::default() });
    let payload = Bytes::from(vec![7u8; PAYLOAD_BYTES_MAX]);
    for id in 20..30 {
        let timeout = Duration::from_secs(60);
        cluster.client(id, ClientOptions::new(vec![cluster.address(1)]).timeout(timeout));
        cluster.ask(id, 1, ClientRequest::append(P, payload.clone()));
    }
    let all = |c: &Cluster| (20..30).all(|id| c.done(id).len() == 1);
    cluster.until(30 * SECOND, all);
    assert!((20..30).all(|id| cluster.done(id)[0].result.is_ok()));
    cluster.turn(1); // it reaps the last send
    assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
}

#[test]
fn clients_that_do_not_read_hold_up_the_others_for_seconds_at_most() {
    let limits = Limits { client_bytes_max: 8 << 20, ..Limits::default() };
    let mut cluster = cluster_with(12, limits.clone());
    cluster.stranger_mut(STRANGER).reads = false;
    let reads: Vec<u8> =
        (0..100).flat_map(|number| wire::encode_request(number, &default_read().request)).collect();
    for n in 1..=12 {
        cluster.stranger_mut(STRANGER).say(n, &[client_hello(), reads.clone()].concat());
    }
    cluster.run(SECOND);
    works(&mut cluster);
    assert!(cluster.nodes[&1].net.client_bytes() <= limits.client_bytes_max);
    // A client that reads its answers gets its turn.
    let rounds = 5 * limits.pressed_send_timeout.as_nanos() as u64;
    call(&mut cluster, CLIENT, default_read().within(Duration::from_secs(30)), rounds).unwrap();
    works(&mut cluster);
}

/// Reads wait for memory that is held by reads on a hanging disk, from other connections or their own. Later requests
/// on the same connection are still served, and each read is answered in the end.
#[test]
fn reads_that_wait_hold_up_nothing_behind_them() {
    let limits = Limits { client_bytes_max: 8 << 20, ..Limits::default() };
    for others in [0, 8] {
        let mut cluster = cluster_with(others, limits.clone());
        cluster.node(1).reads_hang = true;
        for n in 1..=others {
            let read = wire::encode_request(n, &READ);
            cluster.stranger_mut(STRANGER).say(n, &[client_hello(), read.to_vec()].concat());
        }
        cluster.run(SECOND);
        let room = if others == 0 { 1 } else { 4 };
        let before = cluster.done(CLIENT).len();
        let read = ClientRequest::new(READ).within(Duration::from_secs(60));
        for n in 0..40 {
            cluster.ask(CLIENT, 100 + n, read.clone());
        }
        for _ in 0..20 {
            works(&mut cluster);
        }
        assert!(cluster.nodes[&1].unanswered.len() <= room, "reads keep to their bounds");
        assert!(cluster.nodes[&1].net.client_bytes() <= limits.client_bytes_max);
        cluster.node(1).answer_reads();
        assert!(cluster.run_until(30 * SECOND, |c| c.done(CLIENT).len() == before + 20 + 40), "{others}");
        assert!(cluster.done(CLIENT).iter().all(|done| done.result.is_ok()));
        cluster.run(SECOND);
        assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
    }
}

#[test]
fn a_connection_that_opens_session_after_session_is_told_its_bound() {
    let mut cluster = cluster_with(0, Limits { sessions_per_connection_max: 5, ..Limits::default() });
    for key in 0..8u128 {
        let open = ClientRequest::open_session(P, tidelog_types::SessionKey(key));
        cluster.ask(CLIENT, 100 + key as u64, open);
    }
    let before = cluster.done(CLIENT).len();
    cluster.until(SECOND, |c| c.done(CLIENT).len() == before + 8);
    let refused: Vec<_> = cluster.done(CLIENT).iter().filter_map(|d| d.result.as_ref().err()).collect();
    assert_eq!(refused.len(), 3);
    for error in refused {
        let said = error.to_string();
        assert!(said.contains("this connection has reached the limit of 5"), "{said}");
    }
}

#[test]
fn one_client_too_many_is_told_so() {
    let mut cluster = cluster_with(6, Limits { client_connections_max: 4, ..Limits::default() });
    for n in 1..=6 {
        cluster.stranger_mut(STRANGER).say(n, &client_hello());
        cluster.run(20 * MS);
    }
    cluster.run(2 * SECOND);
    let ended: Vec<u64> = (1..=6).filter(|n| cluster.ended(STRANGER, *n)).collect();
    assert_eq!(ended, [4, 5, 6], "one client was there before");
    is_ended(&mut cluster, 6, Some(RefusalCode::TooMany));
}

#[test]
fn a_client_that_asks_and_does_not_read_costs_flat_memory() {
    let mut cluster = cluster_with(1, Limits::default());
    cluster.stranger_mut(STRANGER).reads = false;
    let mut requests = client_hello();
    for number in 0..20_000 {
        requests.extend_from_slice(&wire::encode_request(number, &default_read().request));
    }
    cluster.stranger_mut(STRANGER).say(1, &requests);
    for _ in 0..20 {
        cluster.run(500 * MS);
        let limit = cluster.limits.request_bytes_in_flight_max + (2 << 20);
        assert!(cluster.nodes[&1].net.client_bytes() <= limit);
    }
    assert!(cluster.nodes[&1].asked < 50, "{} requests were read", cluster.nodes[&1].asked);
    works(&mut cluster);
    // In the end the node closes the connection.
    cluster.run(70 * SECOND);
    assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
    assert_eq!(cluster.nodes[&1].net.connections(), 3);
    works(&mut cluster);
}

#[test]
fn all_clients_together_stay_within_the_total() {
    let mut cluster = cluster_with(0, Limits { client_bytes_max: 4 << 20, ..Limits::default() });
    cluster.node(1).mood = Mood::Silent;
    for id in 20..30 {
        cluster.client(id, ClientOptions::new(vec![cluster.address(1)]).timeout(Duration::from_secs(60)));
        for tag in 0..100 {
            let payload = Bytes::from(vec![0u8; 60 << 10]);
            cluster.ask(id, tag, ClientRequest::append(P, payload));
        }
    }
    cluster.run(SECOND);
    let held = cluster.nodes[&1].net.client_bytes();
    assert!((3 << 20..=5 << 20).contains(&held), "{held}");
    // As answers leave, the others have their turn, and all are answered.
    for _ in 0..2000 {
        cluster.node(1).answer_all();
        cluster.run(20 * MS);
        if (20..30).all(|id| cluster.done(id).len() == 100) {
            break;
        }
    }
    assert!(
        (20..30).all(|id| cluster.done(id).len() == 100 && cluster.done(id).iter().all(|d| d.result.is_ok()))
    );
    cluster.turn(1); // it reaps the last send
    assert_eq!(cluster.nodes[&1].net.client_bytes(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn no_bytes_do_harm(
        says in prop::collection::vec((0u8..6, prop::collection::vec(any::<u8>(), 0..500)), 1..8),
    ) {
        let mut cluster = cluster_with(1, Limits::default());
        for (prefix, bytes) in says {
            let mut said = match prefix {
                0 => client_hello(),
                1 => forged(FrameKind::AppendRequest, 0, bytes.len() as u32),
                2 => forged(FrameKind::Read, 0, 0),
                3 => [client_hello(), forged(FrameKind::OpenSession, 0, 0)].concat(),
                4 => forged(FrameKind::Hello, bytes.len() as u32, 0),
                _ => vec![],
            };
            said.extend_from_slice(&bytes);
            if !cluster.ended(STRANGER, 1) && !said.is_empty() {
                cluster.stranger_mut(STRANGER).say(1, &said);
            }
            cluster.run(50 * MS);
        }
        cluster.run(12 * SECOND);
        works(&mut cluster);
        prop_assert!(cluster.nodes[&1].net.connections() <= 4);
    }
}
