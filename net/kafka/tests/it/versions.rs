//! Tests of the request versions whose layout or meaning differs from that of their neighbours.

use crate::harness::*;
use futures_util::StreamExt;
use tidelog_kafka::partition_of_group;

/// Sends a request that is not flexible to broker 1, and returns the body of the response. The reference codec of the
/// fuzz tests no longer has the oldest versions, so these tests spell out their bytes.
fn call_raw(harness: &mut Harness, key: u8, version: u8, body: &[&[u8]]) -> Vec<u8> {
    // The header ends with the correlation ID 7 and an empty client ID.
    let frame = [&[0, key, 0, version, 0, 0, 0, 7, 0, 0][..], &body.concat()].concat();
    let mut connection = harness.net.connect(1);
    let frame = [&(frame.len() as u32).to_be_bytes()[..], &frame].concat();
    connection.requests.unbounded_send(frame.into()).unwrap();
    harness.run(connection.responses.next()).unwrap()[8..].to_vec()
}

#[test]
fn oldest_versions_create_describe_and_delete_a_topic() {
    const ONE: &[u8] = &[0, 0, 0, 1];
    const EMPTY: &[u8] = &[0, 0, 0, 0];
    const NAME: &[u8] = b"\0\x01t";
    const SUCCESS: &[u8] = &[0, 0];
    const NULL: &[u8] = &[0xff, 0xff];
    const TIMEOUT: &[u8] = &[0, 0, 0x27, 0x10];
    let harness = &mut Harness::new(1, 1, &[]);
    // One topic with one partition, one replica, no assignments and no configs. Version 1 adds `validate_only`.
    let topic = [ONE, NAME, ONE, &[0, 1], EMPTY, EMPTY, TIMEOUT].concat();
    assert_eq!(call_raw(harness, 19, 1, &[&topic, &[1]]), [ONE, NAME, SUCCESS, NULL].concat());
    assert_eq!(call_raw(harness, 19, 0, &[&topic]), [ONE, NAME, SUCCESS].concat());
    // The response has a throttle time, and ends with the flags for read-only, default and sensitive.
    let config: &[u8] = b"\0\x0fretention.bytes";
    assert_eq!(
        call_raw(harness, 32, 0, &[ONE, &[2], NAME, ONE, config]),
        [EMPTY, ONE, SUCCESS, NULL, &[2], NAME, ONE, config, b"\0\x02-1", &[0, 1, 0]].concat()
    );
    assert_eq!(call_raw(harness, 20, 0, &[ONE, NAME, TIMEOUT]), [ONE, NAME, SUCCESS].concat());
}

#[test]
fn coordinators_are_found_one_at_a_time_and_in_batches() {
    let harness = &mut Harness::new(1, 3, &[]);
    harness.coordinator();
    harness.wait(SECOND);
    let keys = Vec::from_iter(('a'..='h').map(String::from));
    let request = find_coordinator::Request { keys: keys.clone(), ..Default::default() };
    let coordinators = harness.call(1, &request).coordinators;
    let partitions = harness.call(1, &metadata_request("__consumer_offsets")).topics.remove(0).partitions;
    assert_eq!(coordinators.len(), keys.len());
    for (key, coordinator) in keys.iter().zip(coordinators) {
        let leader = partitions[partition_of_group(key) as usize].leader;
        assert_eq!((&coordinator.key, coordinator.code, coordinator.node), (key, Code::NONE, leader));
        // A response of version 0 begins with the error code and the node.
        assert_eq!(call_raw(harness, 10, 0, &[&[0, 1], key.as_bytes()])[..6], [0, 0, 0, 0, 0, leader as u8]);
    }
}

#[test]
fn metadata_finds_topics_by_id() {
    let harness = &mut Harness::new(1, 1, &[]);
    let id = harness.call(1, &metadata_request(TOPIC)).topics[0].id;
    // Java sends an empty name with an ID, and other clients none.
    let topics =
        [(id, Some(String::new())), (id ^ 1, None)].map(|(id, name)| metadata::TopicRequest { id, name });
    let response = harness.call(1, &metadata::Request { topics: Some(topics.into()), ..Default::default() });
    assert_eq!(
        Vec::from_iter(response.topics.iter().map(|it| (
            it.id,
            it.name.as_deref(),
            it.code,
            it.partitions.len()
        ))),
        [(id, Some(TOPIC), Code::NONE, 1), (id ^ 1, None, Code::UNKNOWN_TOPIC_ID, 0)]
    );
}

#[test]
fn cluster_has_brokers_but_no_controllers() {
    let harness = &mut Harness::new(1, 1, &[]);
    let responses = [1, 2].map(|endpoint_type| {
        let response = harness.call(1, &describe_cluster::Request { endpoint_type, ..Default::default() });
        (response.code, response.endpoint_type, response.brokers.len())
    });
    assert_eq!(responses, [(Code::NONE, 1, 1), (Code::MISMATCHED_ENDPOINT_TYPE, 1, 0)]);
}

#[test]
fn groups_are_listed_as_classic() {
    let harness = &mut Harness::new(1, 1, &[]);
    harness.coordinator();
    harness.wait(SECOND);
    // A commit from outside the group creates it.
    assert_eq!(
        harness.call(1, &commit_request(&Default::default(), 0)).topics[0].partitions[0].code,
        Code::NONE
    );
    for (types, expected) in
        [(&[][..], &["classic"][..]), (&["Classic", "Consumer"], &["classic"]), (&["Consumer"], &[])]
    {
        let request =
            list_groups::Request { types: types.iter().map(|it| it.to_string()).collect(), states: vec![] };
        let groups = harness.call(1, &request).groups;
        assert_eq!(Vec::from_iter(groups.iter().map(|group| &*group.group_type)), expected);
    }
}
