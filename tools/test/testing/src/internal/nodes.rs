//! [`SimNodes`]: the processes of a cluster, and the loop that gives them their turns.

use super::SimProcess;
use std::collections::BTreeMap;
use tidelog::EngineError;
use tidelog_sim::{SimEvent, World};
use tidelog_types::Monotonic;

/// The nodes of a simulated world. All its other machines are clients, which the caller owns.
pub struct SimNodes {
    world: World,
    /// The processes by their machines. The world gives a new one a turn at once.
    pub running: BTreeMap<u64, SimProcess>,
}

/// A node has ended by itself: cleanly, or with an error.
#[derive(Debug)]
pub struct NodeExit {
    pub node: u64,
    pub error: Option<EngineError>,
}

impl SimNodes {
    /// No node runs at first.
    pub fn new(world: &World) -> SimNodes {
        SimNodes { world: world.clone(), running: BTreeMap::new() }
    }

    /// Kills the process of a node.
    pub fn kill(&mut self, node: u64) {
        self.world.kill(node);
        self.running.remove(&node);
    }

    /// Cuts the power of a node.
    pub fn cut_power(&mut self, node: u64) {
        self.world.crash(node);
        self.running.remove(&node);
    }

    /// Gives one machine a turn. Returns `false` if the time `limit_ns` has come instead. `client` runs the turn of a
    /// client, and returns the time of its next one.
    pub fn step(
        &mut self,
        limit_ns: u64,
        client: &mut dyn FnMut(u64) -> Option<Monotonic>,
    ) -> Result<bool, NodeExit> {
        self.running
            .iter()
            .filter(|(_, process)| process.has_mail())
            .for_each(|(id, _)| self.world.wake(*id));
        let event = self.world.step_until(limit_ns);
        let Some(SimEvent::Node(id)) = event else { return Ok(event.is_some()) };
        match self.running.get_mut(&id).map(SimProcess::turn) {
            None => self.world.sleep_until(id, client(id)),
            Some(Ok(Some(next))) => self.world.sleep_until(id, Some(next)),
            Some(end) => {
                self.kill(id);
                return Err(NodeExit { node: id, error: end.err() });
            }
        }
        Ok(true)
    }
}
