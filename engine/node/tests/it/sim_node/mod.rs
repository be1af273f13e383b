//! A node in the simulated world that the test drives itself. Simulated time passes only during calls to this harness.

mod cpu_time;

pub(crate) use cpu_time::CpuTime;

use crate::fixtures::poll;
use cpu_time::CpuTimeIo;
use std::future::Future;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;
use tidelog::config::Config;
use tidelog::embedded::{MachineFactory, no_machines};
use tidelog::internal::engine::{Handles, command_channel};
use tidelog::internal::transport::NoTransport;
use tidelog::internal::{Node, Options, TickOutcome};
use tidelog::{LocalReplica, PartitionId};
use tidelog_io::{Io, Wait};
use tidelog_sim::World;
use tidelog_types::Monotonic;

/// The ID of the node, in the cluster and in the simulated world.
pub(crate) const NODE: u64 = 1;
/// The size of a WAL segment, in bytes.
pub(crate) const SEGMENT: u64 = 8192 + (10 << 20);

/// A single simulated node and its handles.
pub(crate) struct SimNode {
    pub(crate) world: World,
    pub(crate) handles: Handles,
    io: CpuTimeIo,
    pub(crate) node: Node,
    wait: Wait,
}

pub(crate) fn options() -> Options {
    let mut options = Options::from(&Config::single("/data/n"));
    (options.wal.segment_size, options.scrub.rate) = (SEGMENT, 0);
    options
}

impl SimNode {
    /// Opens the node, and waits until it is the leader.
    pub(crate) fn open(world: World, options: Options) -> SimNode {
        SimNode::open_with(world, options, no_machines())
    }

    pub(crate) fn open_with(world: World, options: Options, state_machines: MachineFactory) -> SimNode {
        SimNode::open_with_cpu_time(world, options, state_machines, &CpuTime::default())
    }

    /// Opens a node whose state machines take simulated time, which they add to `cpu_time`.
    pub(crate) fn open_with_cpu_time(
        world: World,
        options: Options,
        state_machines: MachineFactory,
        cpu_time: &CpuTime,
    ) -> SimNode {
        let mut sim = SimNode::start_with_cpu_time(world, options, state_machines, cpu_time);
        sim.run_until(|node| node.shard().is_settled().then_some(()));
        sim
    }

    /// Opens the node without waiting for anything.
    pub(crate) fn start(world: World, options: Options, state_machines: MachineFactory) -> SimNode {
        SimNode::start_with_cpu_time(world, options, state_machines, &CpuTime::default())
    }

    fn start_with_cpu_time(
        world: World,
        options: Options,
        state_machines: MachineFactory,
        cpu_time: &CpuTime,
    ) -> SimNode {
        let mut io = CpuTimeIo::new(world.boot(NODE), cpu_time.clone());
        let (handle_source, commands) = command_channel(options.limits.inbox, io.waker());
        let node = Node::open(&mut io, options, Box::new(NoTransport), commands, state_machines).unwrap();
        let handles = handle_source.handles();
        SimNode { world, handles, io, node, wait: Wait::No }
    }

    pub(crate) fn log(&self) -> LocalReplica {
        self.handles.replica(PartitionId(0))
    }

    /// Asks the node to stop, and runs ticks until it has stopped.
    pub(crate) fn stop(&mut self) {
        self.node.stop();
        while !matches!(self.node.tick(&mut self.io, self.wait).unwrap(), TickOutcome::Stopped) {}
    }

    /// Runs ticks until the node exits by itself, and returns its error.
    pub(crate) fn run_until_error(&mut self) -> tidelog::EngineError {
        let deadline = self.now().after(Duration::from_secs(60));
        loop {
            assert!(self.now() < deadline, "the node is still running");
            match self.node.tick(&mut self.io, self.wait) {
                Ok(TickOutcome::WakeAt(at)) => self.wait = Wait::Until(at),
                Ok(TickOutcome::Stopped) => panic!("the node stopped without being asked to"),
                Err(error) => return error,
            }
        }
    }

    pub(crate) fn tick(&mut self) {
        self.handles.set_time(self.now());
        match self.node.tick(&mut self.io, self.wait).unwrap() {
            TickOutcome::WakeAt(at) => self.wait = Wait::Until(at),
            TickOutcome::Stopped => panic!("the node stopped without being asked to"),
        }
    }

    /// Runs one tick that waits at most 10 ms. The node may stop or fail during it.
    pub(crate) fn short_tick(&mut self) -> Result<TickOutcome, tidelog::EngineError> {
        let deadline = self.now().after(Duration::from_millis(10));
        self.node.tick(&mut self.io, Wait::Until(deadline))
    }

    /// Runs one tick without waiting.
    pub(crate) fn tick_without_wait(&mut self) {
        self.wait = Wait::No;
        self.tick();
    }

    /// Runs ticks until `check` returns a value.
    pub(crate) fn run_until<T>(&mut self, mut check: impl FnMut(&Node) -> Option<T>) -> T {
        for _ in 0..1_000_000 {
            if let Some(value) = check(&self.node) {
                return value;
            }
            self.tick();
        }
        panic!("the condition was not met within a million ticks");
    }

    /// Runs ticks until the future is ready.
    pub(crate) fn run<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        self.run_until(|_| ready(poll(&mut future)))
    }

    /// The node's clock.
    pub(crate) fn now(&self) -> Monotonic {
        self.io.precise_now()
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.io.clock().now.after(time);
        while self.io.clock().now < end {
            self.tick();
        }
    }
}

pub(crate) fn ready<T>(poll: Poll<T>) -> Option<T> {
    match poll {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}
