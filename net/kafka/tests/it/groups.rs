//! Tests of consumer groups: rebalances and committed offsets.
//!
//! All requests are for the group `billing`, whose members have a session timeout of 6 seconds. The number passed to
//! `Harness::call`, `commit` and `fetch_offset` after the harness is the ID of the broker that gets the request.

use crate::harness::*;
use futures_util::StreamExt;
use tidelog::{NodeId, Partition};
use tidelog_kafka::wire::Decoder;
use tidelog_types::LogName;

/// Starts a cluster with only broker 1, and waits until that broker is the group's coordinator.
fn single_broker(settings: &[(&str, &str)]) -> Harness {
    let seed = 1;
    let brokers = 1;
    let mut harness = Harness::new(seed, brokers, settings);
    harness.coordinator();
    harness
}

/// Commits `offset` for the member and generation in `joined`. With a default `joined`, the commit comes from a
/// consumer that is not a group member.
pub(crate) fn commit(harness: &mut Harness, broker: i32, joined: &join_group::Response, offset: i64) -> Code {
    harness.call(broker, &commit_request(joined, offset)).topics[0].partitions[0].code
}

/// Returns the group's committed offset, or -1 if it has none.
pub(crate) fn fetch_offset(harness: &mut Harness, broker: i32) -> Result<i64, Code> {
    harness.run(fetch_committed_offset(&mut harness.net.connect(broker))).unwrap()
}

/// Restarts broker 1 after a power loss, so that the coordinator must reload its groups from the log.
fn restart(harness: &mut Harness) {
    harness.lose_power(1);
    harness.start(1);
    harness.wait(2 * SECOND);
}

/// Returns the partition of `__consumer_offsets` that stores the test's group.
pub(crate) fn group_partition(harness: &mut Harness) -> Partition {
    harness
        .run(harness.net.cluster.open_log(LogName::GROUPS))
        .unwrap()
        .partition(tidelog_kafka::partition_of_group("billing"))
}

#[test]
fn expired_member_is_replaced_and_old_generation_cannot_commit() {
    let harness = &mut single_broker(&[]);
    // Two members join one after the other. The first sends no heartbeat, so it expires while the second joins.
    let [expired_member, current_member] = [(); 2].map(|()| {
        // A join without a member ID only returns the ID to join with.
        let member_id = harness.call(1, &join_request("", None)).member;
        let joined = harness.call(1, &join_request(&member_id, None));
        // The member is alone in the group, and cannot commit until SyncGroup has completed the rebalance.
        assert_eq!((joined.members.len(), commit(harness, 1, &joined, 1)), (1, Code::REBALANCE_IN_PROGRESS));
        assert_eq!(harness.call(1, &sync_request(&joined)).assignment, member_id);
        joined
    });
    restart(harness);
    let old_generation =
        join_group::Response { generation: expired_member.generation, ..current_member.clone() };
    let codes = [expired_member, Default::default(), old_generation, current_member]
        .map(|joined| commit(harness, 1, &joined, 1));
    assert_eq!(
        codes,
        [Code::UNKNOWN_MEMBER_ID, Code::UNKNOWN_MEMBER_ID, Code::ILLEGAL_GENERATION, Code::NONE]
    );
}

#[test]
fn static_member_rejoins_without_rebalance_and_fences_predecessor() {
    let harness = &mut single_broker(&[]);
    // Both members have the instance ID `pod`, like a static member before and after its restart.
    let predecessor = harness.call(1, &join_request("", Some("pod")));
    harness.call(1, &sync_request(&predecessor));
    let successor = harness.call(1, &join_request("", Some("pod")));
    restart(harness);
    assert_eq!(
        (successor.generation, harness.call(1, &sync_request(&successor)).assignment),
        (predecessor.generation, predecessor.member.clone().into())
    );
    assert_eq!(
        harness
            .call(1, &heartbeat::Request { instance: Some("pod".into()), ..heartbeat_request(&predecessor) })
            .code,
        Code::FENCED_INSTANCE_ID
    );
}

#[test]
fn restarted_static_leader_learns_that_it_leads_if_it_can_skip_the_assignment() {
    let harness = &mut single_broker(&[]);
    let request = join_request("", Some("pod"));
    let first = harness.call(1, &request);
    harness.call(1, &sync_request(&first));
    let second = harness.call(1, &request);
    assert_eq!((first.skip_assignment, second.skip_assignment), (false, true));
    assert_eq!((second.generation, &second.leader), (first.generation, &second.member));
    // The leader needs the subscriptions in order to watch their topics.
    assert_eq!(second.members[0].metadata, request.protocols[0].metadata);

    // Version 8 cannot skip the assignment, so the member is told that its predecessor leads.
    let mut connection = harness.net.connect(1);
    connection.requests.unbounded_send(encode_request(&request, 8).into()).unwrap();
    // Skip the length and the correlation ID.
    let body = harness.run(connection.responses.next()).unwrap().slice(8..);
    let third: join_group::Response = Decoder::new(body).body(&join_group::Request::API, 8).unwrap();
    assert_eq!((third.generation, third.leader, third.members.len()), (first.generation, second.member, 0));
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
    // Looking up the leader creates the topic again. The new topic must not inherit the committed offset.
    harness.leader();
    assert_eq!(fetch_offset(harness, 1), Ok(-1));
    commit(harness, 1, &Default::default(), 5);
    // The offset is still there after 9 seconds, and has expired after 12 more.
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
    // Commit 17,000 offsets for another topic. That makes the coordinator write its live records again and trim the
    // log, which must preserve the offset committed above.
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
        let seed = 1;
        let brokers = 3;
        let harness = &mut Harness::new(seed, brokers, &[]);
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
    for (state, member_count, [offset_delete_code, group_delete_code], remaining_offset) in [
        ("Stable", 1, [Code::GROUP_SUBSCRIBED_TO_TOPIC, Code::NON_EMPTY_GROUP], 5),
        ("Empty", 0, [Code::NONE; 2], -1),
    ] {
        let description = &harness
            .call(1, &describe_groups::Request { groups: groups(), include_authorized_operations: false })
            .groups[0];
        assert_eq!((&*description.state, description.members.len()), (state, member_count));
        assert_eq!(
            harness.call(1, &list_groups::Request { states: vec![state.into()], types: vec![] }).groups[0]
                .group,
            "billing"
        );
        let delete_response =
            harness.call(1, &offset_delete::Request { group: "billing".into(), topics: single_partition(0) });
        assert_eq!(
            (delete_response.topics[0].partitions[0].code, fetch_offset(harness, 1)),
            (offset_delete_code, Ok(remaining_offset))
        );
        assert_eq!(
            harness.call(1, &delete_groups::Request { groups: groups() }).groups[0].code,
            group_delete_code
        );
        // Let the member's session expire, which empties the group.
        harness.wait(8 * SECOND);
    }
    restart(harness);
    assert_eq!(harness.call(1, &list_groups::Request::default()).groups.len(), 0);
}

#[test]
fn committed_leader_epoch_is_not_returned_and_session_expires_on_time() {
    let harness = &mut single_broker(&[]);
    let joined = harness.call(1, &join_request("", Some("pod")));
    harness.call(1, &sync_request(&joined));
    let topics = single_partition(offset_commit::Partition { leader_epoch: 2, ..Default::default() });
    harness.call(1, &offset_commit::Request { topics, ..commit_request(&joined, 0) });
    let response = harness.call(1, &offset_fetch::Request { group: "billing".into(), ..Default::default() });
    assert_eq!(response.topics[0].partitions[0].leader_epoch, -1);
    // Only an empty group can be deleted, so the deletion shows that the session expired after exactly its timeout.
    harness.wait(6 * SECOND);
    assert_eq!(
        harness.call(1, &delete_groups::Request { groups: vec!["billing".into()] }).groups[0].code,
        Code::NONE
    );
}
