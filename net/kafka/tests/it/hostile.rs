//! Tests with malformed requests. `TIDELOG_TEST_ROUNDS` multiplies the number of requests.

use crate::faults::{Random, rounds};
use crate::harness::*;
use futures_util::StreamExt;

/// Sends raw bytes, and returns all responses until the connection closes.
fn send(harness: &mut Harness, bytes: &[u8]) -> Vec<bytes::Bytes> {
    let Connection { requests, responses: answers } = harness.net.connect(1);
    requests.unbounded_send(bytes.to_vec().into()).unwrap();
    drop(requests);
    harness.run(answers.collect())
}

#[test]
fn unsupported_api_versions_request_gets_version_0_response() {
    let response =
        send(&mut Harness::new(1, 1, &[]), &encode_request(&api_versions::Request::default(), 9)).remove(0);
    assert_eq!(
        (&response[8..20], response.len()),
        (&[0, 35, 0, 0, 0, 24, 0, 0, 0, 0, 0, 9][..], 14 + 24 * 6)
    );
}

#[test]
fn fuzzed_requests_harm_no_client_and_leak_no_memory() {
    let (mut harness, mut random) =
        (Harness::new(1, 1, &[("kafka.memory", "16MiB"), ("kafka.connections", "2")]), Random::new(1));
    harness.coordinator();
    fn all_versions<C: ApiRequest>(request: C) -> Vec<Vec<u8>> {
        C::API.versions.map(|version| encode_request(&request, version)).collect()
    }
    let non_member = &Default::default();
    let lookup = list_offsets::Request { topics: single_partition(Default::default()), ..Default::default() };
    let frames = [
        all_versions(produce_request(batch((1, 0, 0), &["a"]))),
        all_versions(fetch::Request { min_bytes: 0, ..fetch_request(0, 100) }),
        all_versions(metadata_request(TOPIC)),
        all_versions(lookup),
        all_versions(join_request("a", None)),
        all_versions(sync_request(non_member)),
        all_versions(commit_request(non_member, 1)),
    ]
    .concat();
    let (mut response_count, mut stored, attempts) = (0, 0, 1500 * rounds() as usize);
    for _ in 0..attempts {
        let [frame, records] = [frames[random.below(frames.len())].clone(), encode_records(&["one", "two"])]
            .map(|mut bytes| {
                let at = random.below(bytes.len());
                bytes[at] = [0, 1, 0x7f, 0x80, 0xff][random.below(5)];
                bytes
            });
        response_count += send(&mut harness, &frame).len();
        stored += usize::from(
            harness.produce(1, encode_batch(NO_PRODUCER, random.below(5) as u8, 2, &records)).is_ok(),
        );
    }
    assert!((1..attempts).contains(&response_count) && (1..attempts).contains(&stored));
    let (log, last) =
        (harness.log(), harness.produce(1, batch(NO_PRODUCER, &[&"x".repeat(1 << 20)])).unwrap());
    assert_eq!(fetched_records(harness.call(1, &fetch_request(last, 1))).unwrap().len(), 1);
    assert_eq!(harness.run(log.read(..).all()).unwrap().len() as i64, last + 1);
}
