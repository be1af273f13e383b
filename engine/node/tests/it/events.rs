//! Events of a node and of its disk are reported in time, in order, and once each.

use crate::turned::{NODE, SEGMENT, Turned, options};
use std::time::Duration;
use tidelog::embedded::{Event, Events, Role};
use tidelog_sim::{DiskFault, World};

const SECOND: Duration = Duration::from_secs(1);

/// The next event that is not about leadership.
fn next_of_disk(node: &mut Turned, events: &mut Events) -> Event {
    node.until(|_| events.try_next().filter(|event| !matches!(event, Event::Leadership { .. })))
}

#[test]
fn a_disk_that_hangs_is_told_with_how_long_and_so_is_its_return() {
    let mut node = Turned::open(World::new(1), options());
    let (timeout, mut events) = (options().replication.stall_timeout, node.handles.events(8));
    node.world.hang_disk(NODE, 3 * SECOND);
    let pending = node.log().append("waits");
    let Event::DiskStalled { oldest } = next_of_disk(&mut node, &mut events) else { panic!("not a stall") };
    assert!(oldest >= timeout && oldest < 2 * SECOND, "{oldest:?}");
    let Event::DiskSteady { stalled } = next_of_disk(&mut node, &mut events) else {
        panic!("not the return")
    };
    assert!(stalled >= 2 * SECOND && stalled < 4 * SECOND, "{stalled:?}");
    node.run(pending).unwrap();
    assert!(events.try_next().is_none(), "nothing is told twice");
}

#[test]
fn low_space_is_told_before_appends_are_refused() {
    let world = World::new(2);
    let mut node = Turned::open(world.clone(), options());
    let mut events = node.handles.events(64);
    world.set_capacity(NODE, Some(world.disk_used(NODE) + 6 * SEGMENT));
    // The file system is asked for its space every few seconds.
    node.run_for(6 * SECOND);
    let mut told = Vec::new();
    let payload = vec![7u8; 1 << 20];
    while !matches!(told.last(), Some(Event::DiskFull)) {
        let answer = node.run(node.log().append(payload.clone()));
        told.extend(std::iter::from_fn(|| events.try_next()));
        assert!(answer.is_ok() || matches!(told.last(), Some(Event::DiskFull)), "{answer:?} after {told:?}");
    }
    let [Event::SpaceLow { free_bytes, needed_bytes }, Event::DiskFull] = told[..] else {
        panic!("{told:?}")
    };
    assert!(free_bytes < needed_bytes, "{free_bytes} of {needed_bytes}");
    world.set_capacity(NODE, None);
    let mut back = [next_of_disk(&mut node, &mut events), next_of_disk(&mut node, &mut events)];
    back.sort_by_key(|event| matches!(event, Event::SpaceEnough { .. }));
    assert!(matches!(back, [Event::DiskHasSpace, Event::SpaceEnough { .. }]), "{back:?}");
    node.run(node.log().append("again")).unwrap();
}

#[test]
fn a_task_can_wait_for_events() {
    fn spawnable<T: Future + Send>(future: T) -> T {
        future
    }
    let mut node = Turned::open(World::new(3), options());
    let mut events = node.handles.events(8);
    node.world.hang_disk(NODE, 3 * SECOND);
    drop(node.log().append("waits"));
    let event = node.run(spawnable(events.recv()));
    assert!(matches!(event, Some(Event::DiskStalled { .. })), "{event:?}");
}

#[test]
fn a_failed_write_is_told_with_its_reason_and_so_are_the_new_log_and_the_new_leader() {
    let mut node = Turned::open(World::new(4), options());
    let mut events = node.handles.events(64);
    let before = node.log().leadership().expect("it leads").generation;
    node.world.fail_next(NODE, DiskFault::WriteError);
    node.run(node.log().append("lost?")).unwrap_err();
    let mut told = Vec::new();
    let leads = |event: &Event| matches!(event, Event::Leadership { role: Role::Leader, .. });
    node.until(|_| {
        told.extend(std::iter::from_fn(|| events.try_next()));
        told.last().filter(|event| leads(event)).map(drop)
    });
    let place = |what: &dyn Fn(&Event) -> bool| {
        assert_eq!(told.iter().filter(|event| what(event)).count(), 1, "once: {told:?}");
        told.iter().position(what)
    };
    let failed = place(&|event| matches!(event, Event::ShardFailed { why } if why.contains("write")));
    let reopened = place(&|event| matches!(event, Event::Reopened));
    assert!(failed < reopened && reopened < place(&leads), "{told:?}");
    let Some(Event::Leadership { partition, generation, leader, .. }) = told.last() else {
        panic!("{told:?}")
    };
    assert_eq!((*partition, leader.map(|node| node.0)), (node.log().id(), Some(NODE)));
    assert!(*generation > before, "it was elected again: {told:?}");
}
