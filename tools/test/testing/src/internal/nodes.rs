//! [`SimNodes`]: the simulated processes of a cluster, and the loop that schedules them.

use super::SimProcess;
use std::collections::BTreeMap;
use tidelog::EngineError;
use tidelog_sim::{SimEvent, World};
use tidelog_types::Monotonic;

/// The nodes of a simulation. All other simulated hosts are clients, which the caller owns.
pub struct SimNodes {
    world: World,
    /// The running processes, by host id. The simulator schedules a new process immediately.
    pub running: BTreeMap<u64, SimProcess>,
}

/// A node has exited on its own, either cleanly or with an error.
#[derive(Debug)]
pub struct NodeExit {
    pub node: u64,
    pub error: Option<EngineError>,
}

impl SimNodes {
    /// Creates an empty set, in which no node is running yet.
    pub fn new(world: &World) -> SimNodes {
        SimNodes { world: world.clone(), running: BTreeMap::new() }
    }

    /// Kills the process of a node.
    pub fn kill(&mut self, node: u64) {
        self.world.kill(node);
        self.running.remove(&node);
    }

    /// Simulates a power loss on a node.
    pub fn cut_power(&mut self, node: u64) {
        self.world.crash(node);
        self.running.remove(&node);
    }

    /// Runs one event-loop iteration on one host. Returns `false` if the simulated time reached `deadline_ns` instead.
    /// If the host is a client, `tick_client` is called to run it, and returns the deadline for its next iteration.
    pub fn step(
        &mut self,
        deadline_ns: u64,
        tick_client: &mut dyn FnMut(u64) -> Option<Monotonic>,
    ) -> Result<bool, NodeExit> {
        self.running
            .iter()
            .filter(|(_, process)| process.has_new_messages())
            .for_each(|(id, _)| self.world.wake(*id));
        let event = self.world.step_until(deadline_ns);
        let Some(SimEvent::Tick(id)) = event else { return Ok(event.is_some()) };
        match self.running.get_mut(&id).map(SimProcess::tick) {
            None => self.world.sleep_until(id, tick_client(id)),
            Some(Ok(Some(next))) => self.world.sleep_until(id, Some(next)),
            Some(exit) => {
                self.kill(id);
                return Err(NodeExit { node: id, error: exit.err() });
            }
        }
        Ok(true)
    }
}
