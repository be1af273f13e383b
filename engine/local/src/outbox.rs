//! The outbox: the [`Io`] that the running WAL sees. It only collects operations, so any thread may use it.
//!
//! The log's thread hands the operations to its back-end. A caller takes only the write of a batch.

use std::sync::Arc;
use tidelog_io::{BufferPool, Completion, ConnId, FileId, Io, IoTag, Op, Output, SharedFile, Wait, Waker};
use tidelog_types::{Clock, Monotonic};

pub(crate) struct Outbox {
    pub(crate) ops: Vec<(IoTag, Op)>,
    clock: Clock,
    pool: BufferPool,
    /// The active segment as the log's thread saw it last, and its descriptor for callers. The simulator has none.
    active: FileId,
    shared: Option<Arc<SharedFile>>,
}

impl Outbox {
    pub(crate) fn new(io: &dyn Io, active: FileId) -> Outbox {
        let shared = io.share(active).map(Arc::new);
        Outbox { ops: Vec::new(), clock: io.clock(), pool: io.buffers(), active, shared }
    }

    /// Follows the WAL to its next segment.
    pub(crate) fn follow(&mut self, io: &dyn Io, active: FileId) {
        if self.active != active {
            (self.active, self.shared) = (active, io.share(active).map(Arc::new));
        }
    }

    /// Sets the clock, unless another thread has set a later one.
    pub(crate) fn advance(&mut self, clock: Clock) {
        if clock.now >= self.clock.now {
            self.clock = clock;
        }
    }

    /// Whether callers can write. A forked child would overwrite the batches of its parent.
    pub(crate) fn is_shared(&self) -> bool {
        self.shared.as_ref().is_some_and(|file| !file.is_inherited())
    }

    /// Takes the write of a batch, as a call that blocks until the batch is durable.
    pub(crate) fn take_batch(&mut self) -> Option<impl FnOnce() -> Completion + use<>> {
        let is_batch = |op: &Op| matches!(op, Op::WriteDurable { file, .. } if *file == self.active);
        let (at, file) = (self.ops.iter().position(|(_, op)| is_batch(op))?, self.shared.clone()?);
        let (tag, Op::WriteDurable { offset, data, .. }) = self.ops.remove(at) else {
            unreachable!("a batch is a durable write");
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

    fn moment(&self) -> Monotonic {
        if self.shared.is_some() { tidelog_io::monotonic() } else { self.clock.now }
    }

    fn is_abandoned(&self, _: ConnId) -> bool {
        false
    }

    fn random(&mut self) -> u64 {
        unreachable!("the WAL draws no random numbers");
    }

    fn buffers(&self) -> BufferPool {
        self.pool.clone()
    }

    fn waker(&self) -> Waker {
        Waker::none()
    }
}
