//! Simulates CPU time that is spent within a tick. In the simulated world itself, ticks take no time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidelog_io::{BufferPool, Completion, ConnId, Io, IoTag, Op, Wait, Waker};
use tidelog_sim::SimIo;
use tidelog_types::{Clock, Monotonic};

/// The nanoseconds of CPU time that a node's state machines have spent in the current tick.
#[derive(Clone, Default)]
pub(crate) struct CpuTime(Arc<AtomicU64>);

impl CpuTime {
    /// Advances the node's clock, as a computation of this length would.
    pub(crate) fn spend(&self, time: Duration) {
        self.0.fetch_add(u64::try_from(time.as_nanos()).unwrap(), Ordering::Relaxed);
    }
}

/// A simulated I/O backend that advances the world by the spent CPU time before its next poll.
pub(super) struct CpuTimeIo {
    io: SimIo,
    cpu_time: CpuTime,
}

impl CpuTimeIo {
    pub(super) fn new(io: SimIo, cpu_time: CpuTime) -> CpuTimeIo {
        CpuTimeIo { io, cpu_time }
    }
}

impl Io for CpuTimeIo {
    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        let end = self.precise_now();
        self.cpu_time.0.store(0, Ordering::Relaxed);
        let mut completion_count = 0;
        while self.io.clock().now < end {
            completion_count += self.io.poll(Wait::Until(end), out);
        }
        completion_count + self.io.poll(if completion_count > 0 { Wait::No } else { wait }, out)
    }
    fn precise_now(&self) -> Monotonic {
        Monotonic(self.io.clock().now.0 + self.cpu_time.0.load(Ordering::Relaxed))
    }
    fn clock(&self) -> Clock {
        self.io.clock()
    }
    fn submit(&mut self, tag: IoTag, op: Op) {
        self.io.submit(tag, op);
    }
    fn is_peer_closed(&self, conn: ConnId) -> bool {
        self.io.is_peer_closed(conn)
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
