//! The outbox: the [`Io`] implementation that the WAL of a local log uses while the log is running. It only queues
//! operations, so any thread may use it, whereas the real I/O backend belongs to the log's thread.
//!
//! The log's thread submits the queued operations to that backend. A caller that waits for its write may instead write
//! on its own thread. It takes only the write of a WAL batch from the queue, and leaves the other operations.

use std::sync::Arc;
use tidelog_io::{BufferPool, Completion, ConnId, FileId, Io, IoTag, Op, Output, SharedFile, Wait, Waker};
use tidelog_types::{Clock, Monotonic};

pub(crate) struct Outbox {
    /// The queued operations, each with the tag that identifies its completion.
    pub(crate) ops: Vec<(IoTag, Op)>,
    /// The time at which the current step of the event loop began.
    clock: Clock,
    pool: BufferPool,
    /// The segment that the WAL is appending to, as the log's thread last saw it, and a file descriptor through which
    /// callers can write to that segment. The simulator has no such descriptor.
    active_file: FileId,
    shared_file: Option<Arc<SharedFile>>,
}

impl Outbox {
    pub(crate) fn new(io: &dyn Io, active_file: FileId) -> Outbox {
        let shared_file = io.share(active_file).map(Arc::new);
        Outbox { ops: Vec::new(), clock: io.clock(), pool: io.buffers(), active_file, shared_file }
    }

    /// Switches to the WAL's active segment if that has changed.
    pub(crate) fn set_active_file(&mut self, io: &dyn Io, active_file: FileId) {
        if self.active_file != active_file {
            (self.active_file, self.shared_file) = (active_file, io.share(active_file).map(Arc::new));
        }
    }

    /// Sets the clock, unless another thread has already set a later time.
    pub(crate) fn advance_clock(&mut self, clock: Clock) {
        if clock.now >= self.clock.now {
            self.clock = clock;
        }
    }

    /// Whether callers can write inline. A forked child process, which has inherited the descriptor, cannot, because it
    /// would overwrite the batches of its parent.
    pub(crate) fn allows_inline_writes(&self) -> bool {
        self.shared_file.as_ref().is_some_and(|file| !file.is_inherited())
    }

    /// Removes the queued write of a WAL batch, and returns a closure that performs it and blocks until the batch is
    /// durable.
    pub(crate) fn take_batch_write(&mut self) -> Option<impl FnOnce() -> Completion + use<>> {
        let is_batch_write =
            |op: &Op| matches!(op, Op::WriteDurable { file, .. } if *file == self.active_file);
        let index = self.ops.iter().position(|(_, op)| is_batch_write(op))?;
        let file = self.shared_file.clone()?;
        let (tag, Op::WriteDurable { offset, data, .. }) = self.ops.remove(index) else {
            unreachable!("`is_batch_write` matches only durable writes");
        };
        Some(move || Completion { tag, result: file.write_durable(offset, &data).map(|()| Output::Done) })
    }
}

impl Io for Outbox {
    fn submit(&mut self, tag: IoTag, op: Op) {
        self.ops.push((tag, op));
    }

    fn poll(&mut self, _: Wait, _: &mut Vec<Completion>) -> usize {
        unreachable!("the WAL polls only while it opens or closes");
    }

    fn clock(&self) -> Clock {
        self.clock
    }

    fn precise_now(&self) -> Monotonic {
        // Without a descriptor this may be the simulator, which must not read the real clock.
        if self.shared_file.is_some() { tidelog_io::monotonic() } else { self.clock.now }
    }

    fn is_peer_closed(&self, _: ConnId) -> bool {
        false
    }

    fn random(&mut self) -> u64 {
        unreachable!("the WAL does not use random numbers");
    }

    fn buffers(&self) -> BufferPool {
        self.pool.clone()
    }

    fn waker(&self) -> Waker {
        Waker::none()
    }
}
