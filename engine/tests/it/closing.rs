//! The end of a node whose disk hangs, on a simulated disk.

use std::future::Future;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::config::Config;
use tidelog::internal::engine::commands;
use tidelog::internal::transport::NoTransport;
use tidelog::internal::{Node, Options, Turn};
use tidelog::no_machines;
use tidelog::{Appended, EngineError, Error, PartitionId, Pending};
use tidelog_io::{Io, Wait};
use tidelog_sim::{SimIo, World};

const NODE: u64 = 1;

struct Stopped {
    /// When the append under way was answered, and how.
    answered: (Duration, Result<Appended, Error>),
    /// When the node ended, and how.
    ended: (Duration, Result<(), EngineError>),
}

fn turn(node: &mut Node, io: &mut SimIo) -> Result<Turn, EngineError> {
    let soon = io.clock().now.after(Duration::from_millis(10));
    node.turn(io, Wait::Until(soon))
}

fn poll(pending: &mut Pending<Appended>) -> Poll<Result<Appended, Error>> {
    std::pin::Pin::new(pending).poll(&mut Context::from_waker(Waker::noop()))
}

/// Stops a node with an append in flight, on a disk that hangs for `hangs`.
fn stop_while_the_disk_hangs(hangs: Duration) -> Stopped {
    let world = World::new(5);
    let mut io = world.node(NODE);
    let (handing, commands) = commands(16, io.waker());
    let options = Options::from(&Config::single("data"));
    let mut node =
        Node::open(&mut io, options, Box::new(NoTransport), commands, no_machines()).expect("it opens");
    let log = handing.handles().replica(PartitionId(0));
    // Refused until the node leads.
    let mut first = log.append("a");
    loop {
        turn(&mut node, &mut io).expect("the disk works");
        match poll(&mut first) {
            Poll::Ready(Ok(_)) => break,
            Poll::Ready(Err(_)) => first = log.append("a"),
            Poll::Pending => {}
        }
    }
    world.hang_disk(NODE, hangs);
    let mut second = log.append("b");
    for _ in 0..10 {
        turn(&mut node, &mut io).expect("the disk only hangs");
    }
    let began = io.clock().now;
    node.stop();
    let mut answered = None;
    let outcome = loop {
        let turned = turn(&mut node, &mut io);
        if answered.is_none()
            && let Poll::Ready(answer) = poll(&mut second)
        {
            answered = Some((io.clock().now.since(began), answer));
        }
        match turned {
            Ok(Turn::Until(_)) => {}
            Ok(Turn::Stopped) => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    Stopped { answered: answered.expect("an answer"), ended: (io.clock().now.since(began), outcome) }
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
