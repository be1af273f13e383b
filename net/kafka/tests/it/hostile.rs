//! Tests that send malformed Kafka requests to a single broker. `TIDELOG_TEST_ROUNDS` multiplies the number of
//! requests.

use crate::harness::*;
use crate::random::{Random, rounds};
use futures_util::StreamExt;

/// Sends raw bytes to broker 1 on a new connection, and returns all responses until the connection closes.
fn send(harness: &mut Harness, bytes: &[u8]) -> Vec<bytes::Bytes> {
    let Connection { requests, responses } = harness.net.connect(1);
    requests.unbounded_send(bytes.to_vec().into()).unwrap();
    drop(requests);
    harness.run(responses.collect())
}

#[test]
fn unsupported_api_versions_request_gets_version_0_response() {
    let seed = 1;
    let brokers = 1;
    let unsupported_version = 9;
    let response = send(
        &mut Harness::new(seed, brokers, &[]),
        &encode_request(&api_versions::Request::default(), unsupported_version),
    )
    .remove(0);
    // After the length and the correlation ID come the error code 35 (UNSUPPORTED_VERSION), the number of APIs, and the
    // first API: Produce (key 0), in versions 0 to 9. Each API takes 6 bytes, after 14 bytes of other fields.
    assert_eq!(
        (&response[8..20], response.len()),
        (&[0, 35, 0, 0, 0, APIS.len() as u8, 0, 0, 0, 0, 0, 9][..], 14 + APIS.len() * 6)
    );
}

#[test]
fn fuzzed_requests_harm_no_client_and_leak_no_memory() {
    // The limits are small, so that leaked memory or connections would soon make requests fail.
    let seed = 1;
    let brokers = 1;
    let mut harness = Harness::new(seed, brokers, &[("kafka.memory", "16MiB"), ("kafka.connections", "2")]);
    let mut random = Random::new(seed);
    harness.coordinator();
    fn all_versions<C: ApiRequest>(request: C) -> Vec<Vec<u8>> {
        C::API.versions.map(|version| encode_request(&request, version)).collect()
    }
    let non_member = &Default::default();
    let list_offsets_request =
        list_offsets::Request { topics: single_partition(Default::default()), ..Default::default() };
    let frames = [
        all_versions(produce_request(batch((1, 0, 0), &["a"]))),
        all_versions(fetch::Request { min_bytes: 0, ..fetch_request(0, 100) }),
        all_versions(metadata_request(TOPIC)),
        all_versions(list_offsets_request),
        all_versions(join_request("a", None)),
        all_versions(sync_request(non_member)),
        all_versions(commit_request(non_member, 1)),
        all_versions(consumer_group_heartbeat::Request {
            group: "fuzzed".into(),
            member: "a".into(),
            rebalance_timeout_ms: 1,
            topics: Some(vec![TOPIC.into()]),
            pattern: Some("(a|[b-z]+){1,3}".into()),
            owned: Some(Vec::new()),
            ..Default::default()
        }),
    ]
    .concat();
    let mut response_count = 0;
    let mut stored_count = 0;
    let attempts = 1500 * rounds() as usize;
    for _ in 0..attempts {
        // Overwrite one byte of a valid request, and one byte of two valid records.
        let [frame, records] = [frames[random.below(frames.len())].clone(), encode_records(&["one", "two"])]
            .map(|mut bytes| {
                let position = random.below(bytes.len());
                bytes[position] = [0, 1, 0x7f, 0x80, 0xff][random.below(5)];
                bytes
            });
        response_count += send(&mut harness, &frame).len();
        // The corrupt records go into a batch with a correct CRC and a random compression codec, so that the broker has
        // to parse them.
        stored_count += usize::from(
            harness.produce(1, encode_batch(NO_PRODUCER, random.below(5) as u8, 2, &records)).is_ok(),
        );
    }
    // Some of the corrupt inputs must have been accepted, and some rejected.
    assert!((1..attempts).contains(&response_count) && (1..attempts).contains(&stored_count));
    // The broker still accepts and serves a large record, and every stored record is readable.
    let log = harness.log();
    let last_offset = harness.produce(1, batch(NO_PRODUCER, &[&"x".repeat(1 << 20)])).unwrap();
    assert_eq!(fetched_records(harness.call(1, &fetch_request(last_offset, 1))).unwrap().len(), 1);
    assert_eq!(harness.run(log.read(..).all()).unwrap().len() as i64, last_offset + 1);
}
