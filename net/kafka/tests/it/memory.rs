//! Tests of `kafka.memory` under frozen, slow and hostile clients. All clients connect without TLS, so they share one
//! account. The memory is measured at the sockets, and so does not depend on the gateway's own accounting.

use crate::harness::*;
use bytes::Bytes;
use futures_util::future::{Either, join, join_all, select};
use futures_util::{FutureExt, StreamExt};
use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// Starts one broker with this `kafka.memory`, of which uploads get a fifth and responses two. Its topic has one
/// record of 1 MiB.
fn broker(memory: &str) -> Harness {
    let mut harness = Harness::new(1, 1, &[("kafka.memory", memory)]);
    harness.produce(1, batch(NO_PRODUCER, &[&"x".repeat(MIB)])).unwrap();
    harness
}

fn frame<C: ApiRequest>(request: &C) -> Bytes {
    encode_request(request, *C::API.versions.end()).into()
}

/// Returns a Produce request of about `bytes`. Its batch is invalid, so it is answered without being stored.
fn upload(bytes: usize) -> Bytes {
    frame(&produce_request(vec![0; bytes].into()))
}

/// Runs `future`, and returns its output and the simulated time that it took.
async fn timed<T>(net: &Network, future: impl Future<Output = T>) -> (T, Duration) {
    let clock = net.cluster.backend().clock();
    let started_at = clock.now();
    (future.await, clock.now().since(started_at))
}

/// Sends a request on a new connection, `burst_bytes` of it at once. Then sends the rest, and reads the response, at
/// `bytes_per_second`. Returns whether the whole response arrived before the connection was closed.
async fn slow_call(
    net: &Network,
    link: &Rc<Link>,
    mut request: Bytes,
    burst_bytes: usize,
    bytes_per_second: usize,
) -> bool {
    let Connection { requests, mut responses } = net.connect_over(1, Rc::clone(link));
    let mut send_bytes = burst_bytes;
    let mut response = Vec::new();
    loop {
        let chunk = request.split_to(send_bytes.min(request.len()));
        // An empty chunk would be the end of the stream.
        if !chunk.is_empty() {
            _ = requests.unbounded_send(chunk);
        }
        link.set_window(bytes_per_second);
        net.cluster.backend().clock().sleep(SECOND).await;
        while let Some(chunk) = responses.next().now_or_never() {
            let Some(chunk) = chunk else { return false };
            response.extend_from_slice(&chunk);
        }
        if response
            .first_chunk()
            .is_some_and(|length| response.len() == 4 + u32::from_be_bytes(*length) as usize)
        {
            return true;
        }
        send_bytes = bytes_per_second;
    }
}

#[test]
fn frame_headers_reserve_no_memory() {
    let mut harness = broker("16MiB");
    let net = harness.net.clone();
    let headers = [MIB, 6 * MIB].map(|bytes| upload(bytes).slice(..12));
    let frozen = Vec::from_iter(headers.iter().cycle().take(20).map(|header| {
        let connection = net.connect(1);
        connection.requests.unbounded_send(header.clone()).unwrap();
        connection
    }));
    harness.wait(3 * SECOND);
    let request = produce_request(batch(NO_PRODUCER, &[&"x".repeat(100_000)]));
    let (response, time) = harness.run(timed(&net, net.connect(1).call(&request)));
    assert_eq!(produce_result(response.unwrap()), Ok(1));
    assert!(time < SECOND && frozen.iter().all(|it| !it.requests.is_closed()));
}

/// The hostile clients ask for several times the budget, and reconnect as soon as they are closed.
#[test]
fn well_behaved_clients_are_served_within_budget_beside_slow_clients() {
    let ordinary = upload(MIB - KIB);
    let large = upload(9 * MIB);
    let fetch = frame(&fetch::Request { max_wait_ms: 30_000, ..fetch_request(0, 1) });
    // Frozen clients and those that move a byte a second hold memory for two or three seconds at a time. At 128 KiB/s, a
    // client is just fast enough to keep a megabyte for eight. A well-behaved client waits for three such rounds at most.
    for (bytes_per_second, wait_max) in [(0, 9 * SECOND), (1, 9 * SECOND), (128 * KIB, 27 * SECOND)] {
        let mut harness = broker("32MiB");
        let net = &harness.net.clone();
        let peak_bytes = Cell::new(0);
        let hostile_requests =
            [vec![(&ordinary, 40 * KIB); 8], vec![(&large, 2 * MIB); 10], vec![(&fetch, KIB); 12]].concat();
        let links = Vec::from_iter(hostile_requests.iter().map(|_| Rc::<Link>::default()));
        let attack =
            join_all(hostile_requests.iter().zip(&links).map(async |(&(request, burst_bytes), link)| {
                loop {
                    slow_call(net, link, request.clone(), burst_bytes, bytes_per_second).await;
                }
            }));
        let measure = async {
            loop {
                net.pause().await;
                peak_bytes.update(|peak| peak.max(links.iter().map(|link| link.held_bytes()).sum()));
            }
        };
        let well_behaved = async {
            let mut connection = net.connect(1);
            let value = "x".repeat(100_000);
            net.cluster.backend().clock().sleep(SECOND).await;
            for offset in 1..=3 {
                let (response, time) = timed(net, connection.call(&metadata_request(TOPIC))).await;
                assert!(response.is_some() && time < SECOND);
                let request = produce_request(batch(NO_PRODUCER, &[&value]));
                let (response, time) = timed(net, connection.call(&request)).await;
                assert!(
                    response.map(produce_result) == Some(Ok(offset)) && time < wait_max,
                    "{bytes_per_second}: {time:?}"
                );
                let request = fetch_request(offset, 1);
                let consume = async {
                    while fetched_records(connection.call(&request).await.unwrap()).unwrap().is_empty() {}
                };
                let ((), time) = timed(net, consume).await;
                assert!(time < wait_max, "{bytes_per_second}: {time:?}");
            }
        };
        let background = only_when_woken(join(attack, measure).map(drop));
        assert!(matches!(harness.run(select(pin!(well_behaved), background)), Either::Left(_)));
        assert!((16 * MIB..=32 * MIB).contains(&peak_bytes.get()), "{bytes_per_second}: {peak_bytes:?}");
    }
}

/// Each request has a few bytes, and its response a megabyte. All of them arrive before the first is answered.
#[test]
fn unread_descriptions_of_groups_stay_within_budget() {
    let mut harness = broker("16MiB");
    harness.coordinator();
    let megabyte = Bytes::from(vec![0; 900 * KIB]);
    let mut join = join_group::Request { session_timeout_ms: 600_000, ..join_request("", Some("pod")) };
    join.protocols[0].metadata = megabyte.clone();
    let joined = harness.call(1, &join);
    let mut sync = sync_request(&joined);
    sync.assignments[0].assignment = megabyte.clone();
    assert_eq!(harness.call(1, &sync).assignment, megabyte);
    sync.assignments.clear();
    let describe = describe_groups::Request { groups: vec!["billing".into()], ..Default::default() };
    for request in [frame(&describe), frame(&sync)] {
        let links = [(); 24].map(|()| Rc::<Link>::default());
        let connections = links.each_ref().map(|link| {
            link.set_window(0);
            let connection = harness.net.connect_over(1, Rc::clone(link));
            // The first bytes get the connection admitted while the memory is still free.
            connection.requests.unbounded_send(request.slice(..12)).unwrap();
            connection
        });
        harness.wait(SECOND / 10);
        connections.iter().for_each(|it| it.requests.unbounded_send(request.slice(12..)).unwrap());
        harness.wait(SECOND);
        let held_bytes: usize = links.iter().map(|link| link.held_bytes()).sum();
        assert!((2 * MIB..8 * MIB).contains(&held_bytes), "{held_bytes}");
        let net = harness.net.clone();
        let (response, time) = harness.run(timed(&net, net.connect(1).call(&metadata_request(TOPIC))));
        assert!(response.is_some() && time < SECOND / 2, "{time:?}");
        // The connections that have waited get complete responses as soon as the clients read.
        links.iter().for_each(|link| link.set_window(usize::MAX));
        for mut connection in connections {
            assert!(harness.run(connection.responses.next()).unwrap().len() > megabyte.len());
        }
    }
}

#[test]
fn large_description_of_groups_is_split_by_retriable_errors() {
    let mut harness = broker("16MiB");
    harness.coordinator();
    let groups = ["first", "second", "third"].map(String::from).to_vec();
    for group in &groups {
        let mut join = join_group::Request { group: group.clone(), ..join_request("", Some("pod")) };
        join.protocols[0].metadata = vec![0; 500 * KIB].into();
        assert_eq!(harness.call(1, &join).code, Code::NONE);
    }
    let response = harness.call(1, &describe_groups::Request { groups, ..Default::default() });
    let codes = Vec::from_iter(response.groups.iter().map(|group| group.code));
    assert_eq!(codes, [Code::NONE, Code::NONE, Code::COORDINATOR_LOADING]);
}

#[test]
fn slow_client_is_not_closed_while_nobody_needs_its_memory() {
    let mut harness = broker("16MiB");
    let net = &harness.net.clone();
    let fetch = frame(&fetch_request(0, 1));
    // The first two calls take longer than a minute. A byte a second is too slow even for an idle broker.
    let calls = [(upload(160 * KIB), 2 * KIB), (fetch.clone(), 12 * KIB), (upload(160 * KIB), 1), (fetch, 1)];
    let calls = calls.map(async |(request, bytes_per_second)| {
        slow_call(net, &Rc::default(), request, KIB, bytes_per_second).await
    });
    assert_eq!(harness.run(join_all(calls)), [true, true, false, false]);
}

/// Each request needs more than the whole pool of uploads, and all of them have a part of it.
#[test]
fn partly_received_requests_do_not_deadlock() {
    let mut harness = broker("16MiB");
    let net = &harness.net.clone();
    let request = upload(6 * MIB);
    let calls =
        (0..8).map(async |_| slow_call(net, &Rc::default(), request.clone(), 100 * KIB, 8 * MIB).await);
    let timeout = pin!(net.cluster.backend().clock().sleep(300 * SECOND));
    let Either::Left((results, _)) = harness.run(select(join_all(calls), timeout)) else {
        panic!("the requests wait for each other")
    };
    assert_eq!(results, [true; 8]);
}

#[test]
fn requests_that_cannot_fit_the_budget_are_rejected() {
    let mut harness = broker("16MiB");
    assert!(harness.run(harness.net.connect(1).call(&produce_request(vec![0; 7 * MIB].into()))).is_none());
    for (count, is_answered) in [(12_500, true), (13_200, false)] {
        let mut request =
            list_offsets::Request { topics: single_partition(Default::default()), ..Default::default() };
        request.topics[0].partitions.resize(count, Default::default());
        assert_eq!(harness.run(harness.net.connect(1).call(&request)).is_some(), is_answered);
    }
}

/// Without memory for its subscriptions, a Fetch stays charged with all its elements while it waits for records.
#[test]
fn long_polls_give_their_memory_back() {
    let mut harness = broker("16MiB");
    let net = &harness.net.clone();
    let fetch = fetch::Request { max_wait_ms: 30_000, ..fetch_request(1, 1) };
    // Connections that subscribe to ever fewer partitions use up the memory for subscriptions.
    let counts = (0..13).rev().flat_map(|exponent| [1 << exponent; 2]);
    let _subscribers = Vec::from_iter(counts.map(|count| {
        let mut connection = net.connect(1);
        let mut request = fetch::Request { max_wait_ms: 0, ..fetch.clone() };
        request.topics[0].partitions =
            Vec::from_iter((0..count).map(|index| fetch::Partition { index, ..Default::default() }));
        harness.run(connection.call(&request)).unwrap();
        connection
    }));
    // Two of these three requests fit into the budget.
    let mut wide_fetch = fetch.clone();
    wide_fetch.topics.resize(8000, Topic { name: TOPIC.into(), partitions: Vec::new() });
    let waiting = [(); 2].map(|()| net.connect(1));
    waiting.iter().for_each(|connection| connection.send(&wide_fetch));
    harness.wait(3 * SECOND / 2);
    wide_fetch.max_wait_ms = 0;
    let (response, time) = harness.run(timed(net, net.connect(1).call(&wide_fetch)));
    assert!(response.is_some() && (SECOND / 4..2 * SECOND).contains(&time), "{time:?}");
}
