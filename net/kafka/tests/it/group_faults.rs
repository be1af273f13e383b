//! Tests of consumer groups while clocks are wrong, disks are full, or the cluster grows.

use crate::groups::{commit, fetch_offset, group_partition};
use crate::harness::*;
use tidelog::NodeId;
use tidelog::logs::LogChange;
use tidelog_types::LogName;

const MONTH_MS: i64 = 30 * 86_400_000;

/// Waits until the group's coordinator returns its committed offset. Returns that broker and the offset.
fn await_offset(harness: &mut Harness) -> (i32, i64) {
    let net = harness.net.clone();
    harness.run(async {
        loop {
            let broker = net.coordinator().await;
            if let Some(Ok(offset)) = fetch_committed_offset(&mut net.connect(broker)).await {
                return (broker, offset);
            }
        }
    })
}

/// Makes `broker` the group's coordinator.
pub(crate) fn move_coordinator(harness: &mut Harness, broker: i32) {
    let partition = group_partition(harness);
    harness.run(partition.transfer_leadership(Some(NodeId(broker as u64)))).unwrap();
    harness.wait(SECOND / 2);
}

/// Fills the disks of these brokers with records of `TOPIC`, until that can commit no more.
pub(crate) fn fill_disks(harness: &mut Harness, brokers: &[i32]) {
    let world = harness.cluster.world().clone();
    brokers.iter().for_each(|id| world.set_capacity(*id as u64, Some(world.disk_used(*id as u64))));
    let log = harness.log();
    let record = bytes::Bytes::from(vec![7; 1 << 20]);
    while harness.run(log.within(2 * SECOND).append(record.clone())).is_ok() {}
}

/// Lets a static member join and sync, and retries after retriable errors as a client does.
fn join_static_member(harness: &mut Harness, broker: i32) -> join_group::Response {
    let mut joined = harness.call(broker, &join_request("", Some("pod")));
    if joined.code == Code::COORDINATOR_NOT_AVAILABLE {
        joined = harness.call(broker, &join_request("", Some("pod")));
    }
    assert_eq!((joined.code, harness.call(broker, &sync_request(&joined)).code), (Code::NONE, Code::NONE));
    joined
}

fn static_heartbeat(harness: &mut Harness, broker: i32, joined: &join_group::Response) -> Code {
    harness
        .call(broker, &heartbeat::Request { instance: Some("pod".into()), ..heartbeat_request(joined) })
        .code
}

#[test]
fn one_wrong_clock_neither_deletes_offsets_nor_keeps_them() {
    let harness = &mut Harness::new(1, 3, &[("kafka.offsets_retention", "4s")]);
    let (wrong, _) = await_offset(harness);
    let right = wrong % 3 + 1;
    let jump = |harness: &mut Harness, ms| harness.cluster.world().jump_wall_clock(wrong as u64, ms);
    // The offset is committed while the coordinator's clock is behind, and is checked while it is ahead.
    jump(harness, -MONTH_MS);
    harness.wait(2 * SECOND);
    assert_eq!(commit(harness, wrong, &Default::default(), 5), Code::NONE);
    jump(harness, 2 * MONTH_MS);
    harness.wait(3 * SECOND);
    assert_eq!(fetch_offset(harness, wrong), Ok(5));
    // A commit under a clock that is ahead expires on time at the next coordinator.
    assert_eq!(commit(harness, wrong, &Default::default(), 6), Code::NONE);
    move_coordinator(harness, right);
    assert_eq!(fetch_offset(harness, right), Ok(6));
    harness.wait(9 * SECOND);
    assert_eq!(await_offset(harness).1, -1);
}

#[test]
fn consumer_joins_and_reads_offsets_on_full_disk_even_after_restart() {
    let harness = &mut Harness::new(1, 1, &[]);
    await_offset(harness);
    let first = join_static_member(harness, 1);
    assert_eq!(commit(harness, 1, &first, 3), Code::NONE);
    fill_disks(harness, &[1]);
    let second = join_static_member(harness, 1);
    assert_eq!(commit(harness, 1, &second, 4), Code::COORDINATOR_NOT_AVAILABLE);
    assert_eq!((fetch_offset(harness, 1), static_heartbeat(harness, 1, &second)), (Ok(3), Code::NONE));

    harness.lose_power(1);
    harness.start(1);
    assert_eq!(await_offset(harness), (1, 3));
    // The member's ID was never stored. It must be told to join again, because fencing would stop it for good.
    assert_eq!(static_heartbeat(harness, 1, &second), Code::UNKNOWN_MEMBER_ID);
    let third = join_static_member(harness, 1);

    harness.cluster.world().set_capacity(1, None);
    let is_stored = (0..10).any(|_| {
        harness.wait(SECOND);
        assert_eq!(static_heartbeat(harness, 1, &third), Code::NONE);
        commit(harness, 1, &third, 5) == Code::NONE
    });
    assert!(is_stored && fetch_offset(harness, 1) == Ok(5));
}

#[test]
fn group_works_while_followers_are_full_and_after_failover_to_them() {
    let harness = &mut Harness::new(1, 3, &[]);
    let (broker, _) = await_offset(harness);
    assert_eq!(commit(harness, broker, &Default::default(), 3), Code::NONE);
    fill_disks(harness, &[broker % 3 + 1, (broker + 1) % 3 + 1]);
    // The leader has room, so its appends are not rejected, but never committed either.
    assert_eq!(commit(harness, broker, &Default::default(), 4), Code::COORDINATOR_NOT_AVAILABLE);
    join_static_member(harness, broker);
    assert_eq!(fetch_offset(harness, broker), Ok(3));

    harness.lose_power(broker);
    let (successor, offset) = await_offset(harness);
    let joined = join_static_member(harness, successor);
    assert_eq!((offset, commit(harness, successor, &joined, 5)), (3, Code::COORDINATOR_NOT_AVAILABLE));
}

#[test]
fn offsets_log_gains_replicas_when_cluster_grows_unless_operator_lowers_them() {
    let harness = &mut Harness::new(1, 1, &[]);
    await_offset(harness);
    assert_eq!(commit(harness, 1, &Default::default(), 5), Code::NONE);
    let replicas = |harness: &mut Harness| {
        harness.wait(3 * SECOND);
        harness.run(harness.net.cluster.open_log(LogName::GROUPS)).unwrap().info().replicas
    };
    let counts = [2, 3].map(|broker| {
        let node = NodeId(broker as u64);
        let address = harness.cluster.start_joining(node);
        let addition = tidelog::client::Admin::new(harness.cluster.client()).add(node, address);
        harness.run(addition).unwrap();
        harness.start(broker);
        replicas(harness)
    });
    assert_eq!(counts, [1, 3]);

    let partition = group_partition(harness).id();
    let has_three_voters = (0..120).any(|_| {
        harness.wait(SECOND / 2);
        let map = harness.cluster.config_and_handles(NodeId(1)).1.catalog().map.unwrap();
        let members = &map.entry(partition).unwrap().members;
        members.voters.len() == 3 && members.learners.is_empty()
    });
    assert!(has_three_voters);
    let (broker, _) = await_offset(harness);
    harness.lose_power(broker);
    assert_eq!(await_offset(harness).1, 5);

    harness.start(broker);
    harness.run(harness.net.cluster.alter_log(LogName::GROUPS, LogChange::new().replicas(1))).unwrap();
    assert_eq!(replicas(harness), 1);
}
