//! The implementation of the I/O interface for a simulated process.

use crate::world::World;
use tidelog_io::{BufferPool, Completion, ConnId, Io, IoTag, Op, Wait, Waker};
use tidelog_types::Clock;

/// The [`tidelog_io::Io`] backend of one process on a simulated node.
///
/// After a crash of its node, all pending and later operations complete with `Cancelled` and change nothing. Dropping a
/// `SimIo` ends the process, as [`World::kill`] does.
#[derive(Debug)]
pub struct SimIo {
    world: World,
    node: u64,
    process_id: u64,
    clock: Clock,
    pool: BufferPool,
}

impl World {
    /// Boots a node, which starts a new process on the disk that the previous process left behind. Node IDs range from
    /// 1 to 2^24 - 1.
    ///
    /// # Panics
    /// If the node's previous process is still running.
    pub fn boot(&self, id: u64) -> SimIo {
        let (process_id, pool_bytes) = self.with_state(|s| (s.boot(id), s.config.pool_idle_bytes));
        SimIo {
            world: self.clone(),
            node: id,
            process_id,
            clock: self.clock(id),
            pool: BufferPool::new(pool_bytes),
        }
    }
}

impl SimIo {
    /// Returns the id of the node.
    pub const fn node(&self) -> u64 {
        self.node
    }

    /// Returns the world of the node.
    pub const fn world(&self) -> &World {
        &self.world
    }

    /// Whether this process is still running.
    pub fn is_alive(&self) -> bool {
        self.world.state.borrow().nodes.get(&self.node).is_some_and(|n| n.is_current_process(self.process_id))
    }
}

impl Io for SimIo {
    fn submit(&mut self, tag: IoTag, op: Op) {
        self.world.state.borrow_mut().submit(self.node, self.process_id, tag, op);
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        let count = self.world.state.borrow_mut().poll(self.node, self.process_id, wait, out);
        if self.is_alive() {
            self.clock = self.world.clock(self.node);
        } else if let Wait::Until(deadline) | Wait::Briefly(deadline) = wait {
            // The process is dead, so no completion will arrive. Advance its clock, because otherwise a loop that waits
            // for the deadline would never end.
            self.clock.now = self.clock.now.max(deadline);
        }
        count
    }

    fn clock(&self) -> Clock {
        self.clock
    }

    fn is_peer_closed(&self, conn: ConnId) -> bool {
        self.world.state.borrow().is_peer_closed(self.node, conn)
    }

    fn limit_unsent(&self, conn: ConnId, bytes: u32) {
        self.world.state.borrow_mut().limit_unsent(self.node, conn, bytes);
    }

    fn congestion_window(&self, conn: ConnId) -> Option<tidelog_io::CongestionWindow> {
        self.world.state.borrow_mut().congestion_window(self.node, conn)
    }

    fn random(&mut self) -> u64 {
        let mut state = self.world.state.borrow_mut();
        state.node_mut(self.node).random.bits()
    }

    fn buffers(&self) -> BufferPool {
        self.pool.clone()
    }

    fn waker(&self) -> Waker {
        Waker::none()
    }
}

impl Drop for SimIo {
    fn drop(&mut self) {
        // A failing test may drop this while the world is borrowed. The world's state no longer matters then.
        if let Ok(mut state) = self.world.state.try_borrow_mut() {
            state.exit(self.node, self.process_id);
        }
    }
}
