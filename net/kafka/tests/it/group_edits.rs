//! Tests of the changes that a tool makes to a group without asking its coordinator.

use crate::groups::{commit, fetch_offset, group_partition};
use crate::harness::*;
use futures_util::future::join;
use tidelog::{Offset, Pending};
use tidelog_kafka::{EditRejection, GroupEdit};
use tidelog_types::SessionKey;

/// Starts three brokers, and commits offset 5 for the group. Returns the harness and the group's coordinator.
fn with_committed_offset(seed: u64) -> (Harness, i32) {
    let mut harness = Harness::new(seed, 3, &[]);
    let broker = harness.coordinator();
    assert_eq!(commit(&mut harness, broker, &Default::default(), 5), Code::NONE);
    (harness, broker)
}

fn seek(harness: &mut Harness, offset: u64) -> Pending<Result<(), EditRejection>> {
    let mut edit = GroupEdit::default();
    edit.set_offset(harness.run(harness.net.cluster.open_log(TOPIC)).unwrap().info(), 0, Offset(offset));
    edit.apply(&group_partition(harness), "billing", SessionKey(u128::from(offset) << 64))
}

#[test]
fn coordinator_never_reports_the_offset_from_before_an_edit() {
    let (mut harness, broker) = with_committed_offset(1);
    let edit = seek(&mut harness, 2);
    assert_eq!(harness.run(edit).unwrap(), Ok(()));
    assert_eq!(fetch_offset(&mut harness, broker), Err(Code::NOT_COORDINATOR));
    harness.wait(SECOND);
    assert_eq!(fetch_offset(&mut harness, broker), Ok(2));
    // The coordinator acquires the writer again.
    assert_eq!(commit(&mut harness, broker, &Default::default(), 3), Code::NONE);
    assert_eq!(fetch_offset(&mut harness, broker), Ok(3));
}

#[test]
fn idle_coordinator_notices_that_a_group_was_deleted() {
    let (mut harness, broker) = with_committed_offset(1);
    let partition = group_partition(&mut harness);
    for (key, expected) in [(1 << 64, Ok(())), (2 << 64, Err(EditRejection::NotFound))] {
        let deletion = GroupEdit::deletion().apply(&partition, "billing", SessionKey(key));
        assert_eq!(harness.run(deletion).unwrap(), expected);
    }
    harness.wait(2 * SECOND);
    let listed = harness.call(broker, &list_groups::Request::default());
    assert_eq!((listed.code, listed.groups.len()), (Code::NONE, 0));
    assert_eq!(fetch_offset(&mut harness, broker), Ok(-1));
}

#[test]
fn edit_of_a_group_with_a_member_is_rejected_and_does_not_fence_the_coordinator() {
    let (mut harness, broker) = with_committed_offset(1);
    let joined = harness.call(broker, &join_request("", Some("pod")));
    harness.call(broker, &sync_request(&joined));
    let edit = seek(&mut harness, 2);
    assert_eq!(harness.run(edit).unwrap(), Err(EditRejection::HasMembers(1)));
    assert_eq!(commit(&mut harness, broker, &joined, 6), Code::NONE);
}

#[test]
fn of_an_edit_and_a_concurrent_join_only_one_succeeds() {
    let mut outcomes = std::collections::BTreeSet::new();
    // The member's SyncGroup, which makes the coordinator store it, arrives at different steps of the edit.
    for step in 0..16 {
        let (mut harness, broker) = with_committed_offset(1);
        let joined = harness.call(broker, &join_request("", Some("pod")));
        let edit = seek(&mut harness, 2);
        let mut connection = harness.net.connect(broker);
        let cluster = harness.net.cluster.clone();
        let delay = cluster.backend().clock().sleep(SECOND / 1_000_000 * ((1 << step) - 1));
        let sync = async {
            delay.await;
            connection.call(&sync_request(&joined)).await.unwrap().code
        };
        let (edited, sync_code) = harness.run(join(edit, sync));
        let is_edited = edited.unwrap().is_ok();
        harness.wait(2 * SECOND);
        // A member that has its assignment may have fetched the old offset, so that offset must stay.
        assert!(!is_edited || sync_code != Code::NONE, "step {step}");
        assert_eq!(fetch_offset(&mut harness, broker), Ok(if is_edited { 2 } else { 5 }), "step {step}");
        outcomes.insert(is_edited);
    }
    assert_eq!(outcomes.len(), 2, "both orders have occurred");
}
