//! The end of a node whose disk hangs, on a simulated disk.

use crate::fixtures::poll;
use crate::turned::{NODE, Turned};
use std::task::Poll;
use std::time::Duration;
use tidelog::config::Config;
use tidelog::internal::{Options, Turn};
use tidelog::{Appended, EngineError, Error};
use tidelog_sim::World;

struct Stopped {
    /// When the append under way was answered, and how.
    answered: (Duration, Result<Appended, Error>),
    /// When the node ended, and how.
    ended: (Duration, Result<(), EngineError>),
}

/// Stops a node with an append in flight, on a disk that hangs for `hangs`.
fn stop_while_the_disk_hangs(hangs: Duration) -> Stopped {
    let mut node = Turned::begin(
        World::new(5),
        Options::from(&Config::single("data")),
        tidelog::embedded::no_machines(),
    );
    let log = node.log();
    // Refused until the node leads.
    let mut first = log.append("a");
    loop {
        node.short_turn().expect("the disk works");
        match poll(&mut first) {
            Poll::Ready(Ok(_)) => break,
            Poll::Ready(Err(_)) => first = log.append("a"),
            Poll::Pending => {}
        }
    }
    node.world.hang_disk(NODE, hangs);
    let mut second = log.append("b");
    for _ in 0..10 {
        node.short_turn().expect("the disk only hangs");
    }
    let began = node.now();
    node.node.stop();
    let mut answered = None;
    let outcome = loop {
        let turned = node.short_turn();
        if answered.is_none()
            && let Poll::Ready(answer) = poll(&mut second)
        {
            answered = Some((node.now().since(began), answer));
        }
        match turned {
            Ok(Turn::Until(_)) => {}
            Ok(Turn::Stopped) => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    Stopped { answered: answered.expect("an answer"), ended: (node.now().since(began), outcome) }
}

#[test]
fn a_node_ends_though_its_disk_does_not_come_back() {
    let stopped = stop_while_the_disk_hangs(Duration::from_secs(3600));
    assert!(matches!(stopped.answered.1, Err(Error::Unknown { .. })), "{:?}", stopped.answered);
    assert!(
        matches!(stopped.ended.1, Err(EngineError::DiskHangs { unfinished: 1.., .. })),
        "{:?}",
        stopped.ended
    );
    assert!(stopped.ended.0 < Duration::from_secs(40), "{:?}", stopped.ended);
}

#[test]
fn a_disk_that_comes_back_ends_a_node_cleanly() {
    let stopped = stop_while_the_disk_hangs(Duration::from_secs(15));
    assert!(matches!(stopped.answered.1, Err(Error::Unknown { .. })), "{:?}", stopped.answered);
    assert!(stopped.ended.1.is_ok(), "{:?}", stopped.ended);
    assert!((14..17).contains(&stopped.ended.0.as_secs()), "{:?}", stopped.ended);
}
