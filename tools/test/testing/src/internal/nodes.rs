//! [`SimNodes`]: the testbed of the benchmarks, which tick their client themselves in order to count its work.

use super::{EventLoop, HostSet, Hosts, NodeExit, SimProcess};
use tidelog_sim::{SimEvent, World};
use tidelog_types::Monotonic;

/// The nodes of a simulation. All other simulated hosts are clients, which the caller owns.
pub struct SimNodes {
    world: World,
    pub running: Hosts<SimProcess>,
}

impl SimNodes {
    /// Creates an empty set, in which no node is running yet.
    pub fn new(world: &World) -> SimNodes {
        SimNodes { world: world.clone(), running: Hosts::new(world) }
    }

    /// Handles the next event, as [`EventLoop::step`] does. If a client is due, `tick_client` runs it, and returns the
    /// deadline for its next tick.
    pub fn step(
        &mut self,
        deadline_ns: u64,
        tick_client: &mut dyn FnMut(u64) -> Option<Monotonic>,
    ) -> Result<bool, (u64, NodeExit)> {
        WithClients { nodes: self, tick_client }.step(deadline_ns)
    }
}

struct WithClients<'a> {
    nodes: &'a mut SimNodes,
    tick_client: &'a mut dyn FnMut(u64) -> Option<Monotonic>,
}

impl EventLoop for WithClients<'_> {
    type Error = (u64, NodeExit);

    fn world(&self) -> &World {
        &self.nodes.world
    }

    fn visit_hosts(&self, visit: &mut dyn FnMut(&dyn HostSet)) {
        visit(&self.nodes.running);
    }

    fn on_event(&mut self, event: SimEvent) -> Result<(), (u64, NodeExit)> {
        if let SimEvent::Tick(id) = event
            && !self.nodes.running.contains_key(&id)
        {
            self.nodes.world.sleep_until(id, (self.tick_client)(id));
        }
        self.nodes.running.handle_event(event).map_or(Ok(()), Err)
    }
}
