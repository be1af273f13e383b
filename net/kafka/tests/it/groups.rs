//! Tests of consumer groups: rebalances and committed offsets.

use crate::harness::*;
use tidelog::{NodeId, Partition};
use tidelog_types::LogName;

fn single_broker(settings: &[(&str, &str)]) -> Harness {
    let mut harness = Harness::new(1, 1, settings);
    harness.coordinator();
    harness
}

fn commit(harness: &mut Harness, broker: i32, joined: &join_group::Response, offset: i64) -> Code {
    harness.call(broker, &commit_request(joined, offset)).topics[0].partitions[0].code
}

fn fetch_offset(harness: &mut Harness, broker: i32) -> Result<i64, Code> {
    harness.run(fetch_committed_offset(&mut harness.net.connect(broker))).unwrap()
}

fn restart(harness: &mut Harness) {
    harness.lose_power(1);
    harness.start(1);
    harness.wait(2 * SECOND);
}

/// Returns the partition of `__consumer_offsets` that stores the test's group.
fn group_partition(harness: &mut Harness) -> Partition {
    harness
        .run(harness.net.cluster.open_log(LogName::GROUPS))
        .unwrap()
        .partition(tidelog_kafka::partition_of_group("billing"))
}

#[test]
fn expired_member_is_replaced_and_old_generation_cannot_commit() {
    let harness = &mut single_broker(&[]);
    let [first, second] = [(); 2].map(|()| {
        let id = harness.call(1, &join_request("", None)).member;
        let joined = harness.call(1, &join_request(&id, None));
        assert_eq!((joined.members.len(), commit(harness, 1, &joined, 1)), (1, Code::REBALANCE_IN_PROGRESS));
        assert_eq!(harness.call(1, &sync_request(&joined)).assignment, id);
        joined
    });
    restart(harness);
    let outdated = join_group::Response { generation: first.generation, ..second.clone() };
    let codes = [first, Default::default(), outdated, second].map(|joined| commit(harness, 1, &joined, 1));
    assert_eq!(
        codes,
        [Code::UNKNOWN_MEMBER_ID, Code::UNKNOWN_MEMBER_ID, Code::ILLEGAL_GENERATION, Code::NONE]
    );
}

#[test]
fn static_member_rejoins_without_rebalance_and_fences_predecessor() {
    let harness = &mut single_broker(&[]);
    let old = harness.call(1, &join_request("", Some("pod")));
    harness.call(1, &sync_request(&old));
    let new = harness.call(1, &join_request("", Some("pod")));
    restart(harness);
    assert_eq!(
        (new.generation, harness.call(1, &sync_request(&new)).assignment),
        (old.generation, old.member.clone().into())
    );
    assert_eq!(
        harness.call(1, &heartbeat::Request { instance: Some("pod".into()), ..heartbeat_request(&old) }).code,
        Code::FENCED_INSTANCE_ID
    );
}

#[test]
fn offset_is_dropped_on_topic_deletion_or_expiry() {
    let harness = &mut single_broker(&[("kafka.offsets_retention", "10s")]);
    commit(harness, 1, &Default::default(), 5);
    harness.call(
        1,
        &delete_topics::Request {
            topics: vec![delete_topics::DeletableTopic { name: Some(TOPIC.into()), id: 0 }],
            ..Default::default()
        },
    );
    harness.leader();
    assert_eq!(fetch_offset(harness, 1), Ok(-1));
    commit(harness, 1, &Default::default(), 5);
    assert_eq!(
        [9, 12].map(|seconds| {
            harness.wait(seconds * SECOND);
            fetch_offset(harness, 1)
        }),
        [Ok(5), Ok(-1)]
    );
}

#[test]
fn group_log_shrinks_but_retains_old_offset() {
    let harness = &mut single_broker(&[("cluster.partitions", "100")]);
    commit(harness, 1, &Default::default(), 5);
    let partitions = (0..100).map(|index| offset_commit::Partition { index, ..Default::default() }).collect();
    let other_commits = offset_commit::Request {
        topics: vec![Topic { name: "default".into(), partitions }],
        ..commit_request(&Default::default(), 0)
    };
    (0..170).for_each(|_| drop(harness.call(1, &other_commits)));
    harness.wait(SECOND);
    restart(harness);
    let partition = group_partition(harness);
    assert_eq!(
        (fetch_offset(harness, 1), harness.run(partition.read(..).all()).unwrap().len() < 1000),
        (Ok(5), true)
    );
}

#[test]
fn isolated_coordinator_rejects_offset_commit_and_fetch() {
    for is_commit in [false, true] {
        let harness = &mut Harness::new(1, 3, &[]);
        let broker = harness.coordinator();
        assert_eq!(commit(harness, broker, &Default::default(), 5), Code::NONE);
        harness.cluster.isolate(NodeId(broker as u64));
        assert_eq!(
            if is_commit {
                commit(harness, broker, &Default::default(), 6)
            } else {
                fetch_offset(harness, broker).unwrap_err()
            },
            Code::NOT_COORDINATOR
        );
    }
}

#[test]
fn only_empty_group_allows_offset_and_group_deletion() {
    let harness = &mut single_broker(&[]);
    let joined = harness.call(1, &join_request("", Some("pod")));
    harness.call(1, &sync_request(&joined));
    commit(harness, 1, &joined, 5);
    let groups = || vec!["billing".into()];
    for (state, members, codes, remaining_offset) in [
        ("Stable", 1, [Code::GROUP_SUBSCRIBED_TO_TOPIC, Code::NON_EMPTY_GROUP], 5),
        ("Empty", 0, [Code::NONE; 2], -1),
    ] {
        let described = &harness
            .call(1, &describe_groups::Request { groups: groups(), include_authorized_operations: false })
            .groups[0];
        assert_eq!((&*described.state, described.members.len()), (state, members));
        assert_eq!(
            harness.call(1, &list_groups::Request { states: vec![state.into()] }).groups[0].group,
            "billing"
        );
        let deleted =
            harness.call(1, &offset_delete::Request { group: "billing".into(), topics: single_partition(0) });
        assert_eq!(
            (deleted.topics[0].partitions[0].code, fetch_offset(harness, 1)),
            (codes[0], Ok(remaining_offset))
        );
        assert_eq!(harness.call(1, &delete_groups::Request { groups: groups() }).groups[0].code, codes[1]);
        harness.wait(8 * SECOND);
    }
    restart(harness);
    assert_eq!(harness.call(1, &list_groups::Request::default()).groups.len(), 0);
}

#[test]
fn commit_stores_leader_epoch_and_session_expires_on_time() {
    let harness = &mut single_broker(&[]);
    let joined = harness.call(1, &join_request("", Some("pod")));
    harness.call(1, &sync_request(&joined));
    let topics = single_partition(offset_commit::Partition { leader_epoch: 2, ..Default::default() });
    harness.call(1, &offset_commit::Request { topics, ..commit_request(&joined, 0) });
    let response = harness.call(1, &offset_fetch::Request { group: "billing".into(), ..Default::default() });
    assert_eq!(response.topics[0].partitions[0].leader_epoch, 2);
    harness.wait(6 * SECOND);
    assert_eq!(
        harness.call(1, &delete_groups::Request { groups: vec!["billing".into()] }).groups[0].code,
        Code::NONE
    );
}
