//! The line between the work that is counted and the work that is not.
//!
//! Work is counted if [`counted`] is on the stack and [`uncounted`] is not. Valgrind finds the two functions
//! by their names. The module itself counts the allocations and the bytes to the disk.

use std::cell::Cell;
use tidelog_io::testing::allocations;
use tidelog_io::{BufferPool, Completion, ConnId, Io, IoTag, Op, Wait, Waker};
use tidelog_types::{Clock, Monotonic};

/// The names that valgrind gives the two functions.
pub(crate) const COUNTED: &str = "tidelog_cost::meter::counted";
pub(crate) const UNCOUNTED: &str = "tidelog_cost::meter::uncounted";

thread_local! {
    static ON: Cell<bool> = const { Cell::new(false) };
    static SEGMENTS_COUNT: Cell<bool> = const { Cell::new(false) };
    static IN_COUNTED: Cell<usize> = const { Cell::new(0) };
    static IN_UNCOUNTED: Cell<usize> = const { Cell::new(0) };
    static WRITTEN: Cell<usize> = const { Cell::new(0) };
}

/// Ends the warm-up.
pub(crate) fn start() {
    ON.set(true);
    WRITTEN.set(0);
}

/// Allows new segments during the count. They would distort a short one.
pub(crate) fn count_segments() {
    SEGMENTS_COUNT.set(true);
}

/// The allocations of the product since [`start`].
pub(crate) fn product_allocations() -> usize {
    IN_COUNTED.get() - IN_UNCOUNTED.get()
}

/// The bytes of the writes that were submitted since [`start`].
pub(crate) fn disk_bytes() -> usize {
    WRITTEN.get()
}

/// Runs code of the product.
pub(crate) fn product<T>(work: impl FnOnce() -> T) -> T {
    through(counted, work)
}

fn through<T>(mark: fn(&mut dyn FnMut()), work: impl FnOnce() -> T) -> T {
    if !ON.get() {
        return work();
    }
    let (mut work, mut result) = (Some(work), None);
    mark(&mut || result = work.take().map(|work| work()));
    result.expect("the work has run")
}

#[inline(never)]
fn counted(work: &mut dyn FnMut()) {
    let before = allocations();
    work();
    IN_COUNTED.set(IN_COUNTED.get() + (allocations() - before));
}

#[inline(never)]
fn uncounted(work: &mut dyn FnMut()) {
    let before = allocations();
    work();
    IN_UNCOUNTED.set(IN_UNCOUNTED.get() + (allocations() - before));
}

/// A back-end whose work is not counted. After [`start`], it must be called inside [`product`] only.
pub(crate) struct UncountedIo<I>(pub(crate) I);

impl<I: Io> Io for UncountedIo<I> {
    fn submit(&mut self, tag: IoTag, op: Op) {
        through(uncounted, || {
            if let Op::Write { data, .. } | Op::WriteDurable { data, .. } = &op {
                WRITTEN.set(WRITTEN.get() + data.iter().map(|piece| piece.len()).sum::<usize>());
            }
            assert!(
                !ON.get() || SEGMENTS_COUNT.get() || !matches!(op, Op::Open { .. }),
                "a file is opened during the count: {op:?}. If the segment is full, shorten the rounds"
            );
            self.0.submit(tag, op);
        });
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        through(uncounted, || self.0.poll(wait, out))
    }

    fn is_abandoned(&self, conn: ConnId) -> bool {
        through(uncounted, || self.0.is_abandoned(conn))
    }

    fn random(&mut self) -> u64 {
        through(uncounted, || self.0.random())
    }

    // The rest only returns a field, which costs less than the switch.

    fn clock(&self) -> Clock {
        self.0.clock()
    }

    fn moment(&self) -> Monotonic {
        self.0.moment()
    }

    fn buffers(&self) -> BufferPool {
        self.0.buffers()
    }

    fn waker(&self) -> Waker {
        self.0.waker()
    }
}
