//! Separates the work that is counted (Tidelog's code) from the work that is not (the I/O backend and the benchmark).
//!
//! Work is counted if [`counted`] is on the stack and [`uncounted`] is not. Valgrind finds the two functions by name.
//! This module itself counts the allocations and the bytes written to disk.

use std::cell::Cell;
use tidelog::EngineError;
use tidelog::internal::{Node, TickOutcome};
use tidelog_io::testing::allocations;
use tidelog_io::{BufferPool, Completion, ConnId, Io, IoTag, Op, Wait, Waker};
use tidelog_sim::{SimIo, WorldConfig};
use tidelog_testing::internal::ShardIo;
use tidelog_types::{Clock, Monotonic};

/// The symbol names under which valgrind knows the two functions.
pub(crate) const COUNTED: &str = concat!(module_path!(), "::counted");
pub(crate) const UNCOUNTED: &str = concat!(module_path!(), "::uncounted");

thread_local! {
    static COUNTING: Cell<bool> = const { Cell::new(false) };
    static NEW_SEGMENTS_ALLOWED: Cell<bool> = const { Cell::new(false) };
    /// All allocations inside `counted`, including those of the nested calls of `uncounted`.
    static COUNTED_ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
    static UNCOUNTED_ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
    static WRITTEN_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Ends the warm-up and starts counting.
pub(crate) fn start() {
    COUNTING.set(true);
    WRITTEN_BYTES.set(0);
}

/// Allows the WAL to open new segment files during the measurement. By default that fails an assertion, because its
/// one-off cost would distort a short run.
pub(crate) fn allow_new_segments() {
    NEW_SEGMENTS_ALLOWED.set(true);
}

/// Returns the allocations of Tidelog's code since [`start`].
pub(crate) fn counted_allocations() -> usize {
    COUNTED_ALLOCATIONS.get() - UNCOUNTED_ALLOCATIONS.get()
}

/// The bytes of the writes that were submitted since [`start`].
pub(crate) fn disk_bytes() -> usize {
    WRITTEN_BYTES.get()
}

/// Runs Tidelog's code, and counts its cost.
pub(crate) fn measure<T>(work: impl FnOnce() -> T) -> T {
    call_via(counted, work)
}

/// Runs `work` with the function `marker` on the stack. Before `start`, it runs `work` directly.
fn call_via<T>(marker: fn(&mut dyn FnMut()), work: impl FnOnce() -> T) -> T {
    if !COUNTING.get() {
        return work();
    }
    let mut work = Some(work);
    let mut result = None;
    marker(&mut || result = work.take().map(|work| work()));
    result.expect("the marker function calls its closure")
}

#[inline(never)]
fn counted(work: &mut dyn FnMut()) {
    let allocations_before = allocations();
    work();
    COUNTED_ALLOCATIONS.set(COUNTED_ALLOCATIONS.get() + (allocations() - allocations_before));
}

#[inline(never)]
fn uncounted(work: &mut dyn FnMut()) {
    let allocations_before = allocations();
    work();
    UNCOUNTED_ALLOCATIONS.set(UNCOUNTED_ALLOCATIONS.get() + (allocations() - allocations_before));
}

/// An I/O backend whose work is not counted. After [`start`], it must only be called inside [`measure`], because
/// valgrind toggles counting at both marker functions, and would otherwise turn it on here.
pub(crate) struct UncountedIo<I>(pub(crate) I);

impl<I: Io> Io for UncountedIo<I> {
    fn submit(&mut self, tag: IoTag, op: Op) {
        call_via(uncounted, || {
            if let Op::Write { data, .. } | Op::WriteDurable { data, .. } = &op {
                WRITTEN_BYTES
                    .set(WRITTEN_BYTES.get() + data.iter().map(|buffer| buffer.len()).sum::<usize>());
            }
            assert!(
                !COUNTING.get() || NEW_SEGMENTS_ALLOWED.get() || !matches!(op, Op::Open { .. }),
                "a file is opened during the measurement: {op:?}. If the segment is full, shorten the rounds"
            );
            self.0.submit(tag, op);
        });
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        call_via(uncounted, || self.0.poll(wait, out))
    }

    fn is_peer_closed(&self, conn: ConnId) -> bool {
        call_via(uncounted, || self.0.is_peer_closed(conn))
    }

    fn limit_unsent(&self, conn: ConnId, bytes: u32) {
        call_via(uncounted, || self.0.limit_unsent(conn, bytes));
    }

    fn congestion_window(&self, conn: ConnId) -> Option<tidelog_io::CongestionWindow> {
        call_via(uncounted, || self.0.congestion_window(conn))
    }

    fn random(&mut self) -> u64 {
        call_via(uncounted, || self.0.random())
    }

    // The remaining methods only return a field, which costs less than switching the counting off.

    fn clock(&self) -> Clock {
        self.0.clock()
    }

    fn precise_now(&self) -> Monotonic {
        self.0.precise_now()
    }

    fn buffers(&self) -> BufferPool {
        self.0.buffers()
    }

    fn waker(&self) -> Waker {
        self.0.waker()
    }
}

/// Counts only the node's tick, and nothing of the driver around it.
impl ShardIo for UncountedIo<SimIo> {
    fn tick(&mut self, node: &mut Node) -> Result<TickOutcome, EngineError> {
        measure(|| node.tick(self, Wait::No))
    }
}

/// Returns fixed latencies and a uniform network, so that the seed has little influence on which events share a tick.
pub(crate) fn fixed_latencies() -> WorldConfig {
    // Each latency is a (minimum, maximum) range.
    WorldConfig {
        read_ns: (80_000, 80_000),
        write_ns: (30_000, 30_000),
        sync_ns: (300_000, 300_000),
        metadata_ns: (20_000, 20_000),
        network_ns: (50_000, 50_000),
        uneven_network: false,
        // The reference figures were counted on a network that takes almost no time to transmit a message.
        network_bytes_per_us: 1_200_000,
        poll_ns: (2_000, 2_000),
        ..WorldConfig::default()
    }
}
