//! Deadlines of waits: the outcome that they tell, and what they leave behind.

use crate::turned::{NODE, Turned, options};
use std::task::{Context, Waker};
use std::time::Duration;
use tidelog::internal::Options;
use tidelog::{Index, Level, Outcome, RequestError};
use tidelog_sim::World;

const SECOND: Duration = Duration::from_secs(1);

/// The node does not turn while a test's thread waits for it: each deadline passes for sure.
const AT_ONCE: Duration = Duration::from_millis(1);

#[test]
fn an_append_whose_time_is_up_is_unknown_and_may_be_in_the_log() {
    let mut node = Turned::open(World::new(1), options());
    let log = node.log();
    let error = log.append("late").wait_timeout(AT_ONCE).unwrap_err();
    assert_eq!((&error, error.outcome()), (&RequestError::Unknown, Outcome::Unknown));
    let at = node.run(log.append("in time")).unwrap();
    let read = node.run(log.read(Index(1)..=at.index, Level::Local)).unwrap();
    let payloads: Vec<_> = read.into_iter().map(|record| record.payload).collect();
    assert_eq!(payloads, ["late", "in time"]);
}

#[test]
fn a_read_whose_time_is_up_had_no_effect_and_costs_the_disk_nothing() {
    // Entries are not kept in memory.
    let mut node = Turned::open(World::new(2), Options { cache_bytes_max: 0, ..options() });
    let log = node.log();
    let at = node.run(log.append("a")).unwrap();
    let reads = |node: &Turned| node.node().shard().wal().unwrap().stats().reads;
    node.world.hang_disk(NODE, 10 * SECOND);
    for _ in 0..10 {
        let error = log.read(at.index..=at.index, Level::Local).wait_timeout(AT_ONCE).unwrap_err();
        assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
    }
    node.turn();
    assert_eq!(reads(&node), 0);
    let awaited = log.read(at.index..=at.index, Level::Local);
    node.turn();
    assert_eq!(reads(&node), 1);
    assert_eq!(node.run(awaited).unwrap().records.len(), 1);
}

#[test]
fn the_wait_for_a_leader_has_a_deadline_too() {
    let node = Turned::open(World::new(3), options());
    assert_eq!(node.log().wait_for_leader().wait_timeout(AT_ONCE).unwrap().get(), NODE);
    assert_eq!(node.log().wait_for_leader().wait().unwrap().get(), NODE);
}

#[test]
fn every_wait_is_a_future_that_can_be_spawned() {
    fn spawnable<T: Future + Send>(future: T) {
        let mut future = Box::pin(future);
        let _ = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    }
    let node = Turned::open(World::new(4), options());
    let log = node.log();
    spawnable(log.append("a"));
    spawnable(log.read(.., Level::Local));
    spawnable(log.open_session(tidelog::SessionKey(1)));
    spawnable(log.snapshot());
    spawnable(log.wait_for_leader());
    spawnable(async { node.handles.events(1).recv().await });
    let (mut queue, mut done) = (node.handles.request_queue(1), Vec::new());
    spawnable(async { queue.next(&mut done).await });
}
