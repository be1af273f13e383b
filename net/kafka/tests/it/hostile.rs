//! Bytes that are no request. `TIDELOG_TEST_ROUNDS` multiplies their number.

use crate::faults::{Random, rounds};
use crate::rig::*;
use futures_util::StreamExt;

/// Returns the answers up to the end of the connection.
fn send(rig: &mut Rig, bytes: &[u8]) -> Vec<bytes::Bytes> {
    let Connection { requests, answers } = rig.net.connect(1);
    requests.unbounded_send(bytes.to_vec().into()).unwrap();
    drop(requests);
    rig.run(answers.collect())
}

#[test]
fn a_newer_client_learns_the_versions_in_the_oldest_layout() {
    let answer = send(&mut Rig::new(1, 1, &[]), &frame(&api_versions::Request::default(), 9)).remove(0);
    assert_eq!((&answer[8..20], answer.len()), (&[0, 35, 0, 0, 0, 24, 0, 0, 0, 0, 0, 9][..], 14 + 24 * 6));
}

#[test]
fn changed_requests_and_batches_harm_no_other_client_and_leave_no_memory_taken() {
    let (mut rig, mut random) =
        (Rig::new(1, 1, &[("kafka.memory", "16MiB"), ("kafka.connections", "2")]), Random::new(1));
    rig.coordinator();
    fn all<C: Call>(request: C) -> Vec<Vec<u8>> {
        C::API.versions.map(|version| frame(&request, version)).collect()
    }
    let nobody = &Default::default();
    let lookup = list_offsets::Request { topics: one(Default::default()), ..Default::default() };
    let frames = [
        all(producing(batch((1, 0, 0), &["a"]))),
        all(fetch::Request { min_bytes: 0, ..fetching(0, 100) }),
        all(metadata_of(TOPIC)),
        all(lookup),
        all(joining("a", None)),
        all(syncing(nobody)),
        all(committing(nobody, 1)),
    ]
    .concat();
    let (mut answered, mut stored, tries) = (0, 0, 1500 * rounds() as usize);
    for _ in 0..tries {
        let [frame, records] =
            [frames[random.below(frames.len())].clone(), records(&["one", "two"])].map(|mut bytes| {
                let at = random.below(bytes.len());
                bytes[at] = [0, 1, 0x7f, 0x80, 0xff][random.below(5)];
                bytes
            });
        answered += send(&mut rig, &frame).len();
        stored += usize::from(rig.produce(1, seal(NOBODY, random.below(5) as u8, 2, &records)).is_ok());
    }
    assert!((1..tries).contains(&answered) && (1..tries).contains(&stored));
    let (log, last) = (rig.log(), rig.produce(1, batch(NOBODY, &[&"x".repeat(1 << 20)])).unwrap());
    assert_eq!(fetched(rig.call(1, &fetching(last, 1))).unwrap().len(), 1);
    assert_eq!(rig.run(log.read(..).all()).unwrap().len() as i64, last + 1);
}
