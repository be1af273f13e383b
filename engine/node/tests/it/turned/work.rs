//! Simulated time that passes inside a turn. The simulated world itself has none: its turns take no time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidelog_io::{BufferPool, Completion, ConnId, Io, IoTag, Op, Wait, Waker};
use tidelog_sim::SimIo;
use tidelog_types::{Clock, Monotonic};

/// The nanoseconds that the state machines of a node have worked in the present turn.
#[derive(Clone, Default)]
pub(crate) struct Work(Arc<AtomicU64>);

impl Work {
    /// Moves the node's clock on, as a computation of this length would.
    pub(crate) fn spend(&self, time: Duration) {
        self.0.fetch_add(u64::try_from(time.as_nanos()).unwrap(), Ordering::Relaxed);
    }
}

/// A simulated back-end that lets the time of the work pass in the world, before its next poll.
pub(super) struct WorkingIo {
    io: SimIo,
    work: Work,
}

impl WorkingIo {
    pub(super) fn new(io: SimIo, work: Work) -> WorkingIo {
        WorkingIo { io, work }
    }
}

impl Io for WorkingIo {
    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        let end = self.moment();
        self.work.0.store(0, Ordering::Relaxed);
        let mut meanwhile = 0;
        while self.io.clock().now < end {
            meanwhile += self.io.poll(Wait::Until(end), out);
        }
        meanwhile + self.io.poll(if meanwhile > 0 { Wait::No } else { wait }, out)
    }
    fn moment(&self) -> Monotonic {
        Monotonic(self.io.clock().now.0 + self.work.0.load(Ordering::Relaxed))
    }
    fn clock(&self) -> Clock {
        self.io.clock()
    }
    fn submit(&mut self, tag: IoTag, op: Op) {
        self.io.submit(tag, op);
    }
    fn is_abandoned(&self, conn: ConnId) -> bool {
        self.io.is_abandoned(conn)
    }
    fn random(&mut self) -> u64 {
        self.io.random()
    }
    fn buffers(&self) -> BufferPool {
        self.io.buffers()
    }
    fn waker(&self) -> Waker {
        self.io.waker()
    }
}
