//! A node in the simulated world that the test drives itself. Its time passes only in these calls.

mod work;

pub(crate) use work::Work;

use crate::fixtures::poll;
use std::future::Future;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;
use tidelog::config::Config;
use tidelog::embedded::{MachineFactory, no_machines};
use tidelog::internal::engine::{Handles, commands};
use tidelog::internal::transport::NoTransport;
use tidelog::internal::{Node, Options, Turn};
use tidelog::{LocalReplica, PartitionId};
use tidelog_io::{Io, Wait};
use tidelog_sim::World;
use tidelog_types::Monotonic;
use work::WorkingIo;

pub(crate) const NODE: u64 = 1;
pub(crate) const SEGMENT: u64 = 8192 + (10 << 20);

/// A single node and its handles.
pub(crate) struct Turned {
    pub(crate) world: World,
    pub(crate) handles: Handles,
    io: WorkingIo,
    pub(crate) node: Node,
    wait: Wait,
}

pub(crate) fn options() -> Options {
    let mut options = Options::from(&Config::single("/data/n"));
    (options.wal.segment_size, options.scrub.rate) = (SEGMENT, 0);
    options
}

impl Turned {
    /// Opens the node, and waits until it leads.
    pub(crate) fn open(world: World, options: Options) -> Turned {
        Turned::open_with(world, options, no_machines())
    }

    pub(crate) fn open_with(world: World, options: Options, machines: MachineFactory) -> Turned {
        Turned::open_working(world, options, machines, &Work::default())
    }

    /// Opens a node whose state machines take simulated time, which they add to `work`.
    pub(crate) fn open_working(
        world: World,
        options: Options,
        machines: MachineFactory,
        work: &Work,
    ) -> Turned {
        let mut turned = Turned::begin_working(world, options, machines, work);
        turned.until(|node| node.shard().is_settled().then_some(()));
        turned
    }

    /// Opens the node without waiting for anything.
    pub(crate) fn begin(world: World, options: Options, machines: MachineFactory) -> Turned {
        Turned::begin_working(world, options, machines, &Work::default())
    }

    fn begin_working(world: World, options: Options, machines: MachineFactory, work: &Work) -> Turned {
        let mut io = WorkingIo::new(world.node(NODE), work.clone());
        let (handing, commands) = commands(options.limits.inbox, io.waker());
        let node = Node::open(&mut io, options, Box::new(NoTransport), commands, machines).unwrap();
        let handles = handing.handles();
        Turned { world, handles, io, node, wait: Wait::No }
    }

    pub(crate) fn log(&self) -> LocalReplica {
        self.handles.replica(PartitionId(0))
    }

    /// Asks the node to stop, and runs turns until it has ended.
    pub(crate) fn stop(&mut self) {
        self.node.stop();
        while !matches!(self.node.turn(&mut self.io, self.wait).unwrap(), Turn::Stopped) {}
    }

    /// Runs turns until the node ends by itself.
    pub(crate) fn end(&mut self) -> tidelog::EngineError {
        let limit = self.now().after(Duration::from_secs(60));
        loop {
            assert!(self.now() < limit, "the node goes on");
            match self.node.turn(&mut self.io, self.wait) {
                Ok(Turn::Until(at)) => self.wait = Wait::Until(at),
                Ok(Turn::Stopped) => panic!("nobody stopped it"),
                Err(error) => return error,
            }
        }
    }

    pub(crate) fn turn(&mut self) {
        self.handles.set_time(self.now());
        match self.node.turn(&mut self.io, self.wait).unwrap() {
            Turn::Until(at) => self.wait = Wait::Until(at),
            Turn::Stopped => panic!("nobody stopped it"),
        }
    }

    /// A turn that waits at most 10 ms, and may end the node.
    pub(crate) fn short_turn(&mut self) -> Result<Turn, tidelog::EngineError> {
        let soon = self.now().after(Duration::from_millis(10));
        self.node.turn(&mut self.io, Wait::Until(soon))
    }

    /// A turn that waits for nothing.
    pub(crate) fn turn_at_once(&mut self) {
        self.wait = Wait::No;
        self.turn();
    }

    /// Runs turns until `look` returns a value.
    pub(crate) fn until<T>(&mut self, mut look: impl FnMut(&Node) -> Option<T>) -> T {
        for _ in 0..1_000_000 {
            if let Some(seen) = look(&self.node) {
                return seen;
            }
            self.turn();
        }
        panic!("a million turns, and nothing was seen");
    }

    /// Runs turns until the future is ready.
    pub(crate) fn run<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        self.until(|_| ready(poll(&mut future)))
    }

    /// The node's clock.
    pub(crate) fn now(&self) -> Monotonic {
        self.io.moment()
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.io.clock().now.after(time);
        while self.io.clock().now < end {
            self.turn();
        }
    }
}

pub(crate) fn ready<T>(poll: Poll<T>) -> Option<T> {
    match poll {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}
