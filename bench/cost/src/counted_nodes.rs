//! [`CountedNodes`]: runs a simulated cluster for the cases that count the work of its nodes.

use crate::load::RemoteNodes;
use tidelog_io::Wait;
use tidelog_sim::World;
use tidelog_testing::internal::{BareClient, SimNodes};

/// The id of the client's simulated host. The nodes are numbered from 1.
pub(crate) const CLIENT: u64 = 100;
pub(crate) const SECOND_NS: u64 = 1_000_000_000;
/// The time that a cluster gets to form and create its first segments, and again to elect the leaders of the log.
pub(crate) const SETUP_NS: u64 = 5 * SECOND_NS;

/// The nodes of a simulated cluster, which tick in turn with a client whose work is not counted.
pub(crate) struct CountedNodes {
    world: World,
    nodes: SimNodes,
}

impl CountedNodes {
    pub(crate) fn new(world: World, nodes: SimNodes) -> CountedNodes {
        CountedNodes { world, nodes }
    }

    /// Ticks a node although it has no work.
    pub(crate) fn tick(&mut self, id: u64) {
        self.nodes
            .running
            .get_mut(&id)
            .expect("every node runs")
            .tick()
            .expect("the node runs without faults");
    }

    /// Lets the client send its queued requests, and runs the simulation for `time_ns`.
    pub(crate) fn run_for(&mut self, time_ns: u64, client: &mut BareClient) {
        self.world.wake(CLIENT);
        let limit_ns = self.world.now() + time_ns;
        while self.step(limit_ns, client) {}
    }

    /// Runs the next tick of a node or of the client. Returns `false` if the simulated time reached `limit_ns` instead.
    fn step(&mut self, limit_ns: u64, client: &mut BareClient) -> bool {
        self.nodes.step(limit_ns, &mut |_| client.tick(Wait::No)).expect("the nodes run without faults")
    }
}

impl RemoteNodes for CountedNodes {
    fn complete_requests(&mut self, client: &mut BareClient) {
        self.world.wake(CLIENT);
        while client.in_flight() > 0 {
            assert!(
                self.step(u64::MAX, client),
                "the simulation always has a next event, because the nodes have timers"
            );
        }
    }

    fn wait_for_elections(&mut self, client: &mut BareClient) {
        let limit_ns = self.world.now() + SETUP_NS;
        while self.step(limit_ns, client) {}
    }
}
