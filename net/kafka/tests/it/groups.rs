//! Rebalances and committed offsets.

use crate::rig::*;
use tidelog::{NodeId, Partition};
use tidelog_types::LogName;

fn alone(settings: &[(&str, &str)]) -> Rig {
    let mut rig = Rig::new(1, 1, settings);
    rig.coordinator();
    rig
}

fn commit(rig: &mut Rig, broker: i32, joined: &join_group::Response, offset: i64) -> Code {
    rig.call(broker, &committing(joined, offset)).topics[0].partitions[0].code
}

fn offset(rig: &mut Rig, broker: i32) -> Result<i64, Code> {
    rig.run(committed(&mut rig.net.connect(broker))).unwrap()
}

fn restart(rig: &mut Rig) {
    rig.cut_power(1);
    rig.start(1);
    rig.wait(2 * SECOND);
}

fn rows(rig: &mut Rig) -> Partition {
    rig.run(rig.net.cluster.open_log(LogName::GROUPS))
        .unwrap()
        .partition(tidelog_kafka::partition_of_group("billing"))
}

#[test]
fn a_silent_member_is_replaced_and_no_old_generation_commits() {
    let rig = &mut alone(&[]);
    let [first, second] = [(); 2].map(|()| {
        let id = rig.call(1, &joining("", None)).member;
        let joined = rig.call(1, &joining(&id, None));
        assert_eq!((joined.members.len(), commit(rig, 1, &joined, 1)), (1, Code::REBALANCE_IN_PROGRESS));
        assert_eq!(rig.call(1, &syncing(&joined)).assignment, id);
        joined
    });
    restart(rig);
    let outdated = join_group::Response { generation: first.generation, ..second.clone() };
    let codes = [first, Default::default(), outdated, second].map(|joined| commit(rig, 1, &joined, 1));
    assert_eq!(
        codes,
        [Code::UNKNOWN_MEMBER_ID, Code::UNKNOWN_MEMBER_ID, Code::ILLEGAL_GENERATION, Code::NONE]
    );
}

#[test]
fn a_static_member_comes_back_without_a_rebalance_and_fences_its_predecessor() {
    let rig = &mut alone(&[]);
    let old = rig.call(1, &joining("", Some("pod")));
    rig.call(1, &syncing(&old));
    let new = rig.call(1, &joining("", Some("pod")));
    restart(rig);
    assert_eq!(
        (new.generation, rig.call(1, &syncing(&new)).assignment),
        (old.generation, old.member.clone().into())
    );
    assert_eq!(
        rig.call(1, &heartbeat::Request { instance: Some("pod".into()), ..beating(&old) }).code,
        Code::FENCED_INSTANCE_ID
    );
}

#[test]
fn an_offset_ends_with_its_topic_or_its_retention() {
    let rig = &mut alone(&[("kafka.offsets_retention", "10s")]);
    commit(rig, 1, &Default::default(), 5);
    rig.call(
        1,
        &delete_topics::Request {
            topics: vec![delete_topics::Wanted { name: Some(TOPIC.into()), id: 0 }],
            ..Default::default()
        },
    );
    rig.leader();
    assert_eq!(offset(rig, 1), Ok(-1));
    commit(rig, 1, &Default::default(), 5);
    assert_eq!(
        [9, 12].map(|seconds| {
            rig.wait(seconds * SECOND);
            offset(rig, 1)
        }),
        [Ok(5), Ok(-1)]
    );
}

#[test]
fn the_log_of_the_groups_shrinks_and_keeps_an_old_offset() {
    let rig = &mut alone(&[("cluster.partitions", "100")]);
    commit(rig, 1, &Default::default(), 5);
    let partitions = (0..100).map(|index| offset_commit::Partition { index, ..Default::default() }).collect();
    let others = offset_commit::Request {
        topics: vec![Topic { name: "default".into(), partitions }],
        ..committing(&Default::default(), 0)
    };
    (0..170).for_each(|_| drop(rig.call(1, &others)));
    rig.wait(SECOND);
    restart(rig);
    let rows = rows(rig);
    assert_eq!((offset(rig, 1), rig.run(rows.read(..).all()).unwrap().len() < 1000), (Ok(5), true));
}

#[test]
fn a_coordinator_that_is_cut_off_confirms_nothing() {
    for commits in [false, true] {
        let rig = &mut Rig::new(1, 3, &[]);
        let broker = rig.coordinator();
        assert_eq!(commit(rig, broker, &Default::default(), 5), Code::NONE);
        rig.cluster.isolate(NodeId(broker as u64));
        assert_eq!(
            if commits {
                commit(rig, broker, &Default::default(), 6)
            } else {
                offset(rig, broker).unwrap_err()
            },
            Code::NOT_COORDINATOR
        );
    }
}

#[test]
fn only_a_group_without_members_loses_its_offsets_and_is_deleted() {
    let rig = &mut alone(&[]);
    let joined = rig.call(1, &joining("", Some("pod")));
    rig.call(1, &syncing(&joined));
    commit(rig, 1, &joined, 5);
    let groups = || vec!["billing".into()];
    for (state, members, codes, left) in [
        ("Stable", 1, [Code::GROUP_SUBSCRIBED_TO_TOPIC, Code::NON_EMPTY_GROUP], 5),
        ("Empty", 0, [Code::NONE; 2], -1),
    ] {
        let described =
            &rig.call(1, &describe_groups::Request { groups: groups(), with_operations: false }).groups[0];
        assert_eq!((&*described.state, described.members.len()), (state, members));
        assert_eq!(
            rig.call(1, &list_groups::Request { states: vec![state.into()] }).groups[0].group,
            "billing"
        );
        let deleted = rig.call(1, &offset_delete::Request { group: "billing".into(), topics: one(0) });
        assert_eq!((deleted.topics[0].partitions[0].code, offset(rig, 1)), (codes[0], Ok(left)));
        assert_eq!(rig.call(1, &delete_groups::Request { groups: groups() }).groups[0].code, codes[1]);
        rig.wait(8 * SECOND);
    }
    restart(rig);
    assert_eq!(rig.call(1, &list_groups::Request::default()).groups.len(), 0);
}

#[test]
fn a_commit_keeps_its_epoch_and_a_session_ends_on_time() {
    let rig = &mut alone(&[]);
    let joined = rig.call(1, &joining("", Some("pod")));
    rig.call(1, &syncing(&joined));
    let topics = one(offset_commit::Partition { leader_epoch: 2, ..Default::default() });
    rig.call(1, &offset_commit::Request { topics, ..committing(&joined, 0) });
    let found = rig.call(1, &offset_fetch::Request { group: "billing".into(), ..Default::default() });
    assert_eq!(found.topics[0].partitions[0].leader_epoch, 2);
    rig.wait(6 * SECOND);
    assert_eq!(
        rig.call(1, &delete_groups::Request { groups: vec!["billing".into()] }).groups[0].code,
        Code::NONE
    );
}
