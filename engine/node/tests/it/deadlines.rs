//! Deadlines of waits: the outcome that they report, and what they leave behind.

use crate::fixtures::poll;
use crate::turned::{NODE, Turned, options};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::reads::Start;
use tidelog::{Error, Level, Outcome};
use tidelog_sim::World;

const SECOND: Duration = Duration::from_secs(1);

/// The node runs no turn while a test's thread waits for it, so each deadline is sure to pass.
const AT_ONCE: Duration = Duration::from_millis(1);

#[test]
fn an_append_whose_time_is_up_is_unknown_and_may_be_in_the_log() {
    let mut node = Turned::open(World::new(1), options());
    let log = node.log();
    let error = log.append("late").wait_timeout(AT_ONCE).unwrap_err();
    assert!(matches!((&error, error.outcome()), (Error::Unknown { .. }, Outcome::Unknown)), "{error}");
    let at = node.run(log.append("in time")).unwrap();
    let read = node.run(log.read_page(..at.offsets.end, Level::Local)).unwrap();
    let payloads: Vec<_> = read.into_iter().map(|record| record.payload).collect();
    assert_eq!(payloads, ["late", "in time"]);
}

#[test]
fn a_read_whose_time_is_up_had_no_effect_and_costs_the_disk_nothing() {
    // Entries are not kept in memory.
    let mut uncached = options();
    uncached.wal.cache = 0;
    let mut node = Turned::open(World::new(2), uncached);
    let log = node.log();
    let at = node.run(log.append("a")).unwrap();
    let reads = |node: &Turned| node.node.shard().wal().unwrap().stats().reads;
    node.world.hang_disk(NODE, 10 * SECOND);
    for _ in 0..10 {
        let error = log.read_page(at.offsets, Level::Local).wait_timeout(AT_ONCE).unwrap_err();
        assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
    }
    node.turn();
    assert_eq!(reads(&node), 0);
    let awaited = log.read_page(at.offsets, Level::Local);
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
        let _ = poll(future);
    }
    let node = Turned::open(World::new(4), options());
    let log = node.log();
    spawnable(log.append("a"));
    spawnable(log.read_page(.., Level::Local));
    spawnable(log.open_session(tidelog::writes::SessionKey(1)));
    spawnable(log.snapshot());
    spawnable(log.wait_for_leader());
    spawnable(async { node.handles.events(1).recv().await });
    let (mut queue, mut done) = (node.handles.request_queue(1), Vec::new());
    spawnable(async { queue.next(&mut done).await });
}

/// Regression: the reads of dropped tails kept their slots at the partition, until live tails were refused.
#[test]
fn dropped_tails_give_up_their_places() {
    let mut node = Turned::open(World::new(1), options());
    let log = node.log();
    let parked = |node: &tidelog::internal::Node| {
        node.status().bounds.into_iter().find(|bound| bound.name == "parked_reads").expect("it is a bound")
    };
    let (limit, began) = (parked(&node.node).limit, node.now());
    let mut cx = Context::from_waker(Waker::noop());
    for _ in 0..limit / 500 + 2 {
        let mut tails = Vec::from_iter((0..500).map(|_| log.tail(Start::End)));
        for _ in 0..8 {
            for tail in &mut tails {
                while let Poll::Ready(said) = tail.poll_next(&mut cx) {
                    said.expect("the log goes on").expect("a live tail has its place");
                }
            }
            node.turn_at_once();
        }
        assert!(parked(&node.node).used >= 500, "the tails wait");
    }
    assert!(node.now().since(began) < Duration::from_secs(20), "no read has ended by its deadline");
}
