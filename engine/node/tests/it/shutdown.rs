//! Tests the shutdown of a node whose simulated disk hangs.

use crate::fixtures::poll;
use crate::sim_node::{NODE, SimNode};
use std::task::Poll;
use std::time::Duration;
use tidelog::config::Config;
use tidelog::internal::{Options, TickOutcome};
use tidelog::{Appended, EngineError, Error};
use tidelog_sim::World;

struct ShutdownResult {
    /// When the in-flight append completed, and its result.
    append: (Duration, Result<Appended, Error>),
    /// When the node exited, and its result.
    exit: (Duration, Result<(), EngineError>),
}

/// Stops a node with an append in flight, on a disk that hangs for `hang_duration`.
fn stop_while_disk_hangs(hang_duration: Duration) -> ShutdownResult {
    let mut node = SimNode::start(
        World::new(5),
        Options::from(&Config::single("data")),
        tidelog::embedded::no_machines(),
    );
    let log = node.log();
    // Appends are rejected until the node is the leader.
    let mut first_append = log.append("a");
    loop {
        node.short_tick().expect("the disk works");
        match poll(&mut first_append) {
            Poll::Ready(Ok(_)) => break,
            Poll::Ready(Err(_)) => first_append = log.append("a"),
            Poll::Pending => {}
        }
    }
    node.world.hang_disk(NODE, hang_duration);
    let mut second_append = log.append("b");
    for _ in 0..10 {
        node.short_tick().expect("the disk only hangs");
    }
    let started_at = node.now();
    node.node.stop();
    let mut append = None;
    let outcome = loop {
        let tick_result = node.short_tick();
        if append.is_none()
            && let Poll::Ready(result) = poll(&mut second_append)
        {
            append = Some((node.now().since(started_at), result));
        }
        match tick_result {
            Ok(TickOutcome::WakeAt(_)) => {}
            Ok(TickOutcome::Stopped) => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    ShutdownResult {
        append: append.expect("the append completed"),
        exit: (node.now().since(started_at), outcome),
    }
}

#[test]
fn node_exits_although_disk_never_recovers() {
    let stopped = stop_while_disk_hangs(Duration::from_secs(3600));
    assert!(matches!(stopped.append.1, Err(Error::Unknown { .. })), "{:?}", stopped.append);
    assert!(
        matches!(stopped.exit.1, Err(EngineError::DiskHangs { unfinished: 1.., .. })),
        "{:?}",
        stopped.exit
    );
    assert!(stopped.exit.0 < Duration::from_secs(40), "{:?}", stopped.exit);
}

#[test]
fn node_stops_cleanly_if_disk_recovers() {
    let stopped = stop_while_disk_hangs(Duration::from_secs(15));
    assert!(matches!(stopped.append.1, Err(Error::Unknown { .. })), "{:?}", stopped.append);
    assert!(stopped.exit.1.is_ok(), "{:?}", stopped.exit);
    assert!((14..17).contains(&stopped.exit.0.as_secs()), "{:?}", stopped.exit);
}
