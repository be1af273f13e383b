//! Tests of the consumer group protocol (KIP-848). All requests are for the group `billing`.

use crate::group_faults::{fill_disks, move_coordinator};
use crate::groups::{commit, fetch_offset};
use crate::harness::*;
use consumer_group_heartbeat as wire;

const TIMEOUT_MS: i32 = 20_000;

/// A member, which consumes exactly its assignment unless a test says otherwise.
#[derive(Clone, Default)]
struct Member {
    id: &'static str,
    instance: Option<&'static str>,
    /// Without a pattern, the member subscribes to the topic `wide`.
    pattern: Option<&'static str>,
    epoch: i32,
    assigned: Vec<wire::TopicPartitions>,
}

impl Member {
    fn new(id: &'static str) -> Member {
        Member { id, ..Member::default() }
    }

    fn request(&self) -> wire::Request {
        wire::Request {
            group: "billing".into(),
            member: self.id.into(),
            epoch: self.epoch,
            instance: self.instance.map(String::from),
            rebalance_timeout_ms: TIMEOUT_MS,
            topics: self.pattern.is_none().then(|| vec!["wide".into()]),
            pattern: self.pattern.map(String::from),
            owned: Some(if self.epoch == 0 { Vec::new() } else { self.assigned.clone() }),
            ..Default::default()
        }
    }

    /// Sends a request to the coordinator, adopts the response, and returns the indexes of the assigned partitions.
    fn send(&mut self, harness: &mut Harness, request: &wire::Request) -> Result<Vec<i32>, Code> {
        let broker = harness.coordinator();
        let response = harness.call(broker, request);
        to_result(response.code, ())?;
        self.epoch = response.epoch;
        self.assigned = response.assignment.map_or(self.assigned.clone(), |assignment| assignment.topics);
        Ok(self.assigned.iter().flat_map(|topic| topic.partitions.clone()).collect())
    }

    fn beat(&mut self, harness: &mut Harness) -> Result<Vec<i32>, Code> {
        self.send(harness, &self.request())
    }

    /// Sends a heartbeat that says that nothing has changed.
    fn beat_briefly(&mut self, harness: &mut Harness) -> Result<Vec<i32>, Code> {
        let wire::Request { group, member, epoch, .. } = self.request();
        self.send(harness, &wire::Request { group, member, epoch, ..Default::default() })
    }

    fn commit(&self, harness: &mut Harness, offset: i64) -> Code {
        let broker = harness.coordinator();
        let identity =
            join_group::Response { member: self.id.into(), generation: self.epoch, ..Default::default() };
        commit(harness, broker, &identity, offset)
    }
}

fn create(harness: &mut Harness, name: &str, partitions: i32) {
    let topics = vec![create_topics::CreatableTopic { name: name.into(), partitions, ..Default::default() }];
    let response =
        harness.call(1, &create_topics::Request { topics, timeout_ms: 5000, validate_only: false });
    assert_eq!(response.topics[0].code, Code::NONE);
}

/// Starts brokers with the topic `wide`, which has four partitions, and a member `a` that has all of them.
fn start(brokers: i32) -> (Harness, Member) {
    let mut harness = Harness::new(1, brokers, &[]);
    create(&mut harness, "wide", 4);
    let mut member = Member::new("a");
    assert_eq!(member.beat(&mut harness), Ok(vec![0, 1, 2, 3]));
    (harness, member)
}

fn restart(harness: &mut Harness) {
    harness.lose_power(1);
    harness.start(1);
    harness.wait(2 * SECOND);
}

fn describe(harness: &mut Harness) -> consumer_group_describe::DescribedGroup {
    let request = consumer_group_describe::Request { groups: vec!["billing".into()], ..Default::default() };
    harness.call(1, &request).groups.remove(0)
}

#[test]
fn partition_moves_only_after_its_owner_has_released_it_whenever_the_coordinator_restarts() {
    for restart_at in 0..5 {
        let (ref mut harness, mut a) = start(1);
        let mut b = Member::new("b");
        let mut steps = 0..;
        let mut maybe_restart = |harness: &mut Harness| {
            if steps.next() == Some(restart_at) {
                restart(harness);
            }
        };
        maybe_restart(harness);
        assert_eq!(b.beat(harness), Ok(vec![]));
        maybe_restart(harness);
        let mut before_revocation = a.clone();
        assert_eq!(a.beat(harness), Ok(vec![2, 3]));
        maybe_restart(harness);
        // Neither a heartbeat that still has the partitions nor a delayed one without them releases them.
        let mut slow = Member { assigned: before_revocation.assigned.clone(), ..a.clone() };
        assert_eq!(slow.beat(harness), Ok(vec![2, 3]));
        before_revocation.assigned.clear();
        assert_eq!(before_revocation.clone().beat(harness), Ok(vec![2, 3]));
        assert_eq!((b.beat(harness), &*describe(harness).state), (Ok(vec![]), "Reconciling"));
        assert_eq!(before_revocation.commit(harness, 5), Code::NONE);
        assert_eq!(a.beat(harness), Ok(vec![2, 3]));
        maybe_restart(harness);
        assert_eq!(b.beat(harness), Ok(vec![0, 1]));
        maybe_restart(harness);
        // The commits and heartbeats from before the release are no longer valid.
        assert_eq!(
            [&slow, &before_revocation].map(|it| it.commit(harness, 1)),
            [Code::STALE_MEMBER_EPOCH; 2]
        );
        assert_eq!(
            (before_revocation.beat(harness), fetch_offset(harness, 1)),
            (Err(Code::FENCED_MEMBER_EPOCH), Ok(5))
        );
        assert_eq!([a.beat_briefly(harness), b.beat_briefly(harness)], [Ok(vec![2, 3]), Ok(vec![0, 1])]);
        assert_eq!((a.commit(harness, 6), &*describe(harness).state), (Code::NONE, "Stable"));
    }
}

#[test]
fn assignment_is_sent_only_when_it_is_durable() {
    let (ref mut harness, mut a) = start(1);
    assert_eq!(Member { epoch: -1, ..a.clone() }.beat(harness).map(drop), Ok(()));
    assert_eq!(a.beat(harness), Err(Code::UNKNOWN_MEMBER_ID));
    harness.cluster.world().hang_disk(1, SECOND);
    let mut b = Member::new("b");
    assert_eq!(b.beat(harness), Ok(vec![0, 1, 2, 3]));
    restart(harness);
    assert_eq!((Member::new("c").beat(harness), b.commit(harness, 1)), (Ok(vec![]), Code::NONE));
}

#[test]
fn member_is_removed_if_it_is_silent_or_does_not_release_in_time() {
    let (ref mut harness, mut a) = start(1);
    let mut b = Member::new("b");
    assert_eq!([b.beat(harness), a.beat(harness)], [Ok(vec![]), Ok(vec![2, 3])]);
    harness.wait(19 * SECOND);
    assert_eq!([a.beat_briefly(harness), b.beat(harness)], [Ok(vec![2, 3]), Ok(vec![])]);
    harness.wait(2 * SECOND);
    assert_eq!([a.beat(harness), b.beat(harness)], [Err(Code::UNKNOWN_MEMBER_ID), Ok(vec![0, 1, 2, 3])]);
    harness.wait(44 * SECOND);
    assert_eq!(describe(harness).members.len(), 1);
    harness.wait(2 * SECOND);
    restart(harness);
    assert_eq!((&*describe(harness).state, b.commit(harness, 1)), ("Empty", Code::UNKNOWN_MEMBER_ID));
    // The member joins again with the same ID. A commit from its previous membership stays invalid.
    assert_eq!(Member::new("b").beat(harness), Ok(vec![0, 1, 2, 3]));
    assert_eq!(
        [Member { epoch: 1, ..b.clone() }, b].map(|it| it.commit(harness, 1)),
        [Code::STALE_MEMBER_EPOCH; 2]
    );
}

#[test]
fn static_member_keeps_its_partitions_through_a_restart_and_cannot_run_twice() {
    let (ref mut harness, mut a) = start(1);
    let mut old = Member { instance: Some("pod"), ..Member::new("old") };
    let mut new = Member { instance: Some("pod"), ..Member::new("new") };
    _ = [old.beat(harness), a.beat(harness), a.beat(harness)];
    assert_eq!([old.beat(harness), new.beat(harness)], [Ok(vec![0, 1]), Err(Code::UNRELEASED_INSTANCE_ID)]);
    assert!(Member { epoch: -2, ..old.clone() }.beat(harness).is_ok());
    restart(harness);
    assert_eq!([a.beat(harness), new.beat(harness)], [Ok(vec![2, 3]), Ok(vec![0, 1])]);
    assert_eq!([a.beat(harness), old.beat(harness)], [Ok(vec![2, 3]), Err(Code::FENCED_INSTANCE_ID)]);
}

#[test]
fn pattern_follows_the_topics() {
    let (ref mut harness, mut a) = start(1);
    a.pattern = Some("x[0-9]");
    assert_eq!(a.beat(harness), Ok(vec![0, 1, 2, 3]), "the member still subscribes to `wide` by name");
    let request = wire::Request { topics: Some(Vec::new()), ..a.request() };
    assert_eq!([a.send(harness, &request), a.beat(harness)], [Ok(vec![]), Ok(vec![])]);
    // The pattern must match the whole name.
    create(harness, "x1", 2);
    create(harness, "x12", 3);
    assert_eq!(a.beat_briefly(harness), Ok(vec![0, 1]));
    restart(harness);
    create(harness, "x2", 1);
    assert_eq!(a.beat_briefly(harness).map(|indexes| indexes.len()), Ok(3));
    for pattern in ["(", "a)|(b", "(a{1000}){1000}", "a".repeat(9000).leak()] {
        let result = Member { pattern: Some(pattern), ..Member::new("b") }.beat(harness);
        assert_eq!(result, Err(Code::INVALID_REGULAR_EXPRESSION), "{pattern:.20}");
    }
}

#[test]
fn invalid_heartbeats_are_rejected() {
    let (ref mut harness, _) = start(1);
    let mut b = Member::new("b");
    let many_topics = Some((0..8000).map(|number| format!("topic-{number}")).collect());
    for (request, code) in [
        (wire::Request { member: String::new(), ..b.request() }, Code::INVALID_REQUEST),
        (wire::Request { rebalance_timeout_ms: -1, ..b.request() }, Code::INVALID_REQUEST),
        (wire::Request { epoch: -2, ..b.request() }, Code::INVALID_REQUEST),
        (wire::Request { assignor: Some("sticky".into()), ..b.request() }, Code::UNSUPPORTED_ASSIGNOR),
        (wire::Request { topics: many_topics, ..b.request() }, Code::GROUP_MAX_SIZE_REACHED),
    ] {
        assert_eq!(b.send(harness, &request), Err(code));
    }
    assert_eq!(describe(harness).members.len(), 1);
    let delete = delete_groups::Request { groups: vec!["billing".into()] };
    assert_eq!(harness.call(1, &delete).groups[0].code, Code::NON_EMPTY_GROUP);
    assert_eq!(commit(harness, 1, &Default::default(), 1), Code::UNKNOWN_MEMBER_ID);
}

#[test]
fn classic_members_own_all_partitions_so_the_protocol_changes_in_both_directions() {
    let (ref mut harness, mut a) = start(1);
    let list =
        |harness: &mut Harness| harness.call(1, &list_groups::Request::default()).groups.remove(0).group_type;
    assert_eq!(list(harness), "consumer");
    let mut classic = harness.net.connect(1);
    classic.send(&join_request("", Some("pod")));
    harness.wait(SECOND);
    assert_eq!(a.beat(harness), Ok(vec![]));
    let groups = describe_groups::Request { groups: vec!["billing".into()], ..Default::default() };
    harness.wait(SECOND);
    assert_eq!(harness.call(1, &groups).groups[0].state, "PreparingRebalance");
    assert_eq!(a.beat(harness), Ok(vec![]));
    let joined = harness.run(classic.receive::<join_group::Request>()).unwrap();
    assert_eq!(harness.call(1, &sync_request(&joined)).code, Code::NONE);
    restart(harness);
    assert_eq!((a.beat(harness), commit(harness, 1, &joined, 3)), (Ok(vec![]), Code::NONE));
    assert_eq!((&*list(harness), describe(harness).code), ("classic", Code::GROUP_ID_NOT_FOUND));
    // The classic member's session expires.
    harness.wait(7 * SECOND);
    assert_eq!((a.beat(harness), fetch_offset(harness, 1)), (Ok(vec![0, 1, 2, 3]), Ok(3)));
    assert_eq!(list(harness), "consumer");
}

/// Regression test: the group consumed nothing until the session of the member's predecessor had expired.
#[test]
fn static_member_changes_its_protocol_without_waiting_for_its_old_session() {
    let (ref mut harness, a) = start(1);
    assert!(Member { epoch: -1, ..a }.beat(harness).is_ok());
    let mut old = Member { instance: Some("pod"), ..Member::new("old") };
    assert_eq!(old.beat(harness), Ok(vec![0, 1, 2, 3]));
    assert!(Member { epoch: -2, ..old }.beat(harness).is_ok());
    let clock = harness.net.cluster.backend().clock().clone();
    let stopped_at = clock.now();
    let joined = harness.call(1, &join_request("", Some("pod")));
    assert_eq!(harness.call(1, &sync_request(&joined)).code, Code::NONE);
    let mut new = Member { instance: Some("pod"), ..Member::new("new") };
    assert_eq!(new.beat(harness), Ok(vec![0, 1, 2, 3]));
    assert!(clock.now().since(stopped_at) < SECOND);
    assert_eq!(commit(harness, 1, &joined, 1), Code::UNKNOWN_MEMBER_ID);

    // An operator removes the member by its instance ID.
    let members = vec![leave_group::Member { id: String::new(), instance: Some("pod".into()) }];
    let request = leave_group::Request { group: "billing".into(), members, ..Default::default() };
    assert_eq!(harness.call(1, &request).members[0].code, Code::NONE);
    assert_eq!((new.beat(harness), &*describe(harness).state), (Err(Code::UNKNOWN_MEMBER_ID), "Empty"));
}

#[test]
fn members_join_on_full_disks_and_are_saved_before_their_first_commit() {
    let (ref mut harness, a) = start(3);
    move_coordinator(harness, 1);
    fill_disks(harness, &[1, 2, 3]);
    let mut b = Member::new("b");
    assert!(Member { epoch: -1, ..a }.beat(harness).is_ok());
    assert_eq!(
        (b.beat(harness), b.commit(harness, 1)),
        (Ok(vec![0, 1, 2, 3]), Code::COORDINATOR_NOT_AVAILABLE)
    );
    (1..=3).for_each(|node| harness.cluster.world().set_capacity(node, None));
    harness.wait(10 * SECOND);
    assert_eq!(b.commit(harness, 1), Code::NONE);
    move_coordinator(harness, 2);
    assert_eq!(b.beat(harness), Ok(vec![0, 1, 2, 3]));
}

#[test]
fn metadata_reports_the_generation_as_the_leader_epoch() {
    let harness = &mut Harness::new(1, 3, &[]);
    let log = harness.log();
    let epochs = [(); 2].map(|()| {
        let next = harness.leader() % 3 + 1;
        harness.run(log.transfer_leadership(Some(tidelog::NodeId(next as u64)))).unwrap();
        let generation = harness.run(log.append("x")).unwrap().position.generation;
        for broker in 1..=3 {
            let partition =
                harness.call(broker, &metadata_request(TOPIC)).topics.remove(0).partitions.remove(0);
            assert_eq!((partition.leader, partition.leader_epoch as u64), (next, generation.0));
        }
        generation
    });
    assert!(epochs[0] < epochs[1]);
}
