//! Tests that node and disk events are reported promptly, in order, and exactly once.

use crate::sim_node::{NODE, SEGMENT, SimNode, options};
use std::time::Duration;
use tidelog::embedded::{Event, Events, Role};
use tidelog_sim::{DiskFault, World};

const SECOND: Duration = Duration::from_secs(1);

/// The next event that is not about leadership.
fn next_disk_event(node: &mut SimNode, events: &mut Events) -> Event {
    node.run_until(|_| events.try_next().filter(|event| !matches!(event, Event::Leadership { .. })))
}

#[test]
fn disk_stall_and_recovery_are_reported_with_durations() {
    let mut node = SimNode::open(World::new(1), options());
    let timeout = options().replication.stall_timeout();
    let mut events = node.handles.events(8);
    node.world.hang_disk(NODE, 3 * SECOND);
    let pending = node.log().append("waits");
    let Event::DiskStalled { oldest } = next_disk_event(&mut node, &mut events) else {
        panic!("not a stall")
    };
    assert!(oldest >= timeout && oldest < 2 * SECOND, "{oldest:?}");
    let Event::DiskSteady { stalled } = next_disk_event(&mut node, &mut events) else {
        panic!("not a recovery from the stall")
    };
    assert!(stalled >= 2 * SECOND && stalled < 4 * SECOND, "{stalled:?}");
    node.run(pending).unwrap();
    assert!(events.try_next().is_none(), "no event is reported twice");
}

#[test]
fn low_space_is_reported_before_appends_are_rejected() {
    let world = World::new(2);
    let mut node = SimNode::open(world.clone(), options());
    let mut events = node.handles.events(64);
    world.set_capacity(NODE, Some(world.disk_used(NODE) + 6 * SEGMENT));
    // The file system's free space is queried every few seconds.
    node.run_for(6 * SECOND);
    let mut received_events = Vec::new();
    let payload = vec![7u8; 1 << 20];
    while !matches!(received_events.last(), Some(Event::DiskFull)) {
        let result = node.run(node.log().append(payload.clone()));
        received_events.extend(std::iter::from_fn(|| events.try_next()));
        assert!(
            result.is_ok() || matches!(received_events.last(), Some(Event::DiskFull)),
            "{result:?} after {received_events:?}"
        );
    }
    let [Event::SpaceLow { free_bytes, needed_bytes }, Event::DiskFull] = received_events[..] else {
        panic!("{received_events:?}")
    };
    assert!(free_bytes < needed_bytes, "{free_bytes} of {needed_bytes}");
    world.set_capacity(NODE, None);
    let mut recovery_events =
        [next_disk_event(&mut node, &mut events), next_disk_event(&mut node, &mut events)];
    recovery_events.sort_by_key(|event| matches!(event, Event::SpaceEnough { .. }));
    assert!(
        matches!(recovery_events, [Event::DiskHasSpace, Event::SpaceEnough { .. }]),
        "{recovery_events:?}"
    );
    node.run(node.log().append("again")).unwrap();
}

#[test]
fn async_task_can_wait_for_events() {
    fn spawnable<T: Future + Send>(future: T) -> T {
        future
    }
    let mut node = SimNode::open(World::new(3), options());
    let mut events = node.handles.events(8);
    node.world.hang_disk(NODE, 3 * SECOND);
    drop(node.log().append("waits"));
    let event = node.run(spawnable(events.recv()));
    assert!(matches!(event, Some(Event::DiskStalled { .. })), "{event:?}");
}

#[test]
fn failed_write_reports_failure_reopen_and_new_leader_in_order() {
    let mut node = SimNode::open(World::new(4), options());
    let mut events = node.handles.events(64);
    let generation_before = node.log().leadership().expect("the node is the leader").generation;
    node.world.fail_next(NODE, DiskFault::WriteError);
    node.run(node.log().append("lost?")).unwrap_err();
    let mut received_events = Vec::new();
    let is_leader_event = |event: &Event| matches!(event, Event::Leadership { role: Role::Leader, .. });
    node.run_until(|_| {
        received_events.extend(std::iter::from_fn(|| events.try_next()));
        received_events.last().filter(|event| is_leader_event(event)).map(drop)
    });
    let position_of = |predicate: &dyn Fn(&Event) -> bool| {
        assert_eq!(
            received_events.iter().filter(|event| predicate(event)).count(),
            1,
            "expected exactly once: {received_events:?}"
        );
        received_events.iter().position(predicate)
    };
    let failure_position =
        position_of(&|event| matches!(event, Event::ShardFailed { reason } if reason.contains("write")));
    let reopen_position = position_of(&|event| matches!(event, Event::Reopened));
    assert!(
        failure_position < reopen_position && reopen_position < position_of(&is_leader_event),
        "{received_events:?}"
    );
    let Some(Event::Leadership { partition, generation, leader, .. }) = received_events.last() else {
        panic!("{received_events:?}")
    };
    assert_eq!((*partition, leader.map(|node| node.0)), (node.log().id(), Some(NODE)));
    assert!(*generation > generation_before, "the node was re-elected: {received_events:?}");
}
