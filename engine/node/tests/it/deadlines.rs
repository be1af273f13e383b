//! Tests wait timeouts: the outcome that they report, and their side effects.

use crate::fixtures::poll;
use crate::sim_node::{NODE, SimNode, options};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::reads::Start;
use tidelog::{ConsistencyLevel, Error, Outcome};
use tidelog_sim::World;

const SECOND: Duration = Duration::from_secs(1);

/// The node does not tick while the test's thread waits for it, so this timeout always expires.
const SHORT_TIMEOUT: Duration = Duration::from_millis(1);

#[test]
fn timed_out_append_has_unknown_outcome_and_may_commit() {
    let mut node = SimNode::open(World::new(1), options());
    let log = node.log();
    let error = log.append("late").wait_timeout(SHORT_TIMEOUT).unwrap_err();
    assert!(matches!((&error, error.outcome()), (Error::Unknown { .. }, Outcome::Unknown)), "{error}");
    let appended = node.run(log.append("in time")).unwrap();
    let read = node.run(log.read_page(..appended.offsets.end, ConsistencyLevel::Local)).unwrap();
    let payloads: Vec<_> = read.into_iter().map(|record| record.payload).collect();
    assert_eq!(payloads, ["late", "in time"]);
}

#[test]
fn timed_out_read_has_no_effect_and_no_disk_io() {
    // Disable the cache, so that reads go to the disk.
    let mut uncached_options = options();
    uncached_options.wal.cache = 0;
    let mut node = SimNode::open(World::new(2), uncached_options);
    let log = node.log();
    let appended = node.run(log.append("a")).unwrap();
    let reads = |node: &SimNode| node.node.shard().wal().unwrap().stats().reads;
    node.world.hang_disk(NODE, 10 * SECOND);
    for _ in 0..10 {
        let error =
            log.read_page(appended.offsets, ConsistencyLevel::Local).wait_timeout(SHORT_TIMEOUT).unwrap_err();
        assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
    }
    node.tick();
    assert_eq!(reads(&node), 0);
    let awaited_read = log.read_page(appended.offsets, ConsistencyLevel::Local);
    node.tick();
    assert_eq!(reads(&node), 1);
    assert_eq!(node.run(awaited_read).unwrap().records.len(), 1);
}

#[test]
fn wait_for_leader_supports_timeout() {
    let node = SimNode::open(World::new(3), options());
    assert_eq!(node.log().wait_for_leader().wait_timeout(SHORT_TIMEOUT).unwrap().get(), NODE);
    assert_eq!(node.log().wait_for_leader().wait().unwrap().get(), NODE);
}

#[test]
fn every_pending_call_is_spawnable_future() {
    fn spawnable<T: Future + Send>(future: T) {
        let _ = poll(future);
    }
    let node = SimNode::open(World::new(4), options());
    let log = node.log();
    spawnable(log.append("a"));
    spawnable(log.read_page(.., ConsistencyLevel::Local));
    spawnable(log.open_session(tidelog::writes::SessionKey(1)));
    spawnable(log.snapshot());
    spawnable(log.wait_for_leader());
    spawnable(async { node.handles.events(1).recv().await });
    let mut queue = node.handles.request_queue(1);
    let mut completions = Vec::new();
    spawnable(async { queue.next(&mut completions).await });
}

/// Regression test: a tail follows the end of a log, and its read is parked in a bounded queue until a record arrives.
/// The reads of dropped tails kept their slots in that queue, until live tails were rejected.
#[test]
fn dropped_tails_release_their_slots() {
    let mut node = SimNode::open(World::new(1), options());
    let log = node.log();
    let parked_reads = |node: &tidelog::internal::Node| {
        node.status()
            .queues
            .into_iter()
            .find(|queue| queue.name == "parked_reads")
            .expect("the status lists this queue")
    };
    let limit = parked_reads(&node.node).limit;
    let started_at = node.now();
    let mut cx = Context::from_waker(Waker::noop());
    // Each round drops its 500 tails, and all rounds together create more tails than the queue holds.
    for _ in 0..limit / 500 + 2 {
        let mut tails = Vec::from_iter((0..500).map(|_| log.tail(Start::End)));
        for _ in 0..8 {
            for tail in &mut tails {
                while let Poll::Ready(event) = tail.poll_next(&mut cx) {
                    event.expect("the tail has not ended").expect("a live tail gets a slot");
                }
            }
            node.tick_without_wait();
        }
        assert!(parked_reads(&node.node).used >= 500, "the tails are parked");
    }
    assert!(node.now().since(started_at) < Duration::from_secs(20), "no read has timed out");
}
