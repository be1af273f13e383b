//! The I/O of a simulated process, shared by its shards.
//!
//! In the simulated world a process has a single I/O ring, whereas in production each shard has its own. This module
//! routes completions, so that each shard receives and waits for only those of its own operations. Shard 0 passes
//! everything through unchanged, so a process with one shard behaves as if this layer did not exist.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use tidelog_io::{BufferPool, Completion, ConnId, Io, IoClass, IoTag, Op, Wait, Waker};
use tidelog_sim::SimIo;
use tidelog_types::{Clock, Monotonic};

/// The process's single I/O ring, with the state that routes its completions to the shards.
#[derive(Debug)]
struct Multiplexer {
    io: SimIo,
    /// For each operation in flight from a shard other than 0: its shard and original tag, keyed by the tag under which
    /// it was submitted.
    original_tags: BTreeMap<IoTag, (u32, IoTag)>,
    /// The value of the most recent substitute tag. Tags are substituted because two shards may use the same tag.
    last_tag: u64,
    /// Completions that a shard has not polled yet.
    ready: BTreeMap<u32, VecDeque<Completion>>,
    /// A reusable buffer for the completions of one poll.
    poll_buffer: Vec<Completion>,
}

/// One shard's view of the process's I/O.
#[derive(Debug)]
pub(crate) struct SharedIo {
    mux: Rc<RefCell<Multiplexer>>,
    shard: u32,
}

impl SharedIo {
    /// Creates the I/O of shard 0.
    pub(crate) fn new(io: SimIo) -> SharedIo {
        let original_tags = BTreeMap::new();
        let ready = BTreeMap::new();
        let mux = Multiplexer { io, original_tags, last_tag: 0, ready, poll_buffer: Vec::new() };
        SharedIo { mux: Rc::new(RefCell::new(mux)), shard: 0 }
    }

    /// Returns the I/O of a shard of the same process.
    pub(crate) fn for_shard(&self, shard: u32) -> SharedIo {
        SharedIo { mux: Rc::clone(&self.mux), shard }
    }

    /// Whether the process still runs.
    pub(crate) fn is_alive(&self) -> bool {
        self.mux.borrow().io.is_alive()
    }

    /// Whether another shard's poll has queued completions for this shard.
    pub(crate) fn has_completions(&self) -> bool {
        self.mux.borrow().ready.get(&self.shard).is_some_and(|ready| !ready.is_empty())
    }
}

impl Multiplexer {
    /// Polls the simulated I/O, and queues each completion for the shard that submitted the operation.
    fn poll(&mut self, wait: Wait) {
        self.io.poll(wait, &mut self.poll_buffer);
        for mut completion in self.poll_buffer.drain(..) {
            let (shard, tag) = self.original_tags.remove(&completion.tag).unwrap_or((0, completion.tag));
            completion.tag = tag;
            self.ready.entry(shard).or_default().push_back(completion);
        }
    }

    /// Takes a shard's queued completions.
    fn take(&mut self, shard: u32, out: &mut Vec<Completion>) -> usize {
        let ready = self.ready.entry(shard).or_default();
        let count = ready.len();
        out.extend(ready.drain(..));
        count
    }
}

impl Io for SharedIo {
    fn submit(&mut self, tag: IoTag, op: Op) {
        let mut mux = self.mux.borrow_mut();
        let submitted_tag = match self.shard {
            0 => tag,
            shard => {
                mux.last_tag += 1;
                let submitted_tag = IoTag { class: IoClass::Other, value: mux.last_tag };
                mux.original_tags.insert(submitted_tag, (shard, tag));
                submitted_tag
            }
        };
        mux.io.submit(submitted_tag, op);
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        let mut mux = self.mux.borrow_mut();
        let wait =
            if mux.ready.get(&self.shard).is_some_and(|ready| !ready.is_empty()) { Wait::No } else { wait };
        loop {
            mux.poll(wait);
            let count = mux.take(self.shard, out);
            let until = match wait {
                Wait::No => Monotonic(0),
                Wait::Until(deadline) | Wait::Briefly(deadline) => deadline,
                Wait::Forever => Monotonic(u64::MAX),
            };
            // A completion for another shard ends the underlying wait, but must not end this shard's wait.
            if count > 0 || mux.io.clock().now >= until || !mux.io.is_alive() {
                return count;
            }
        }
    }

    fn clock(&self) -> Clock {
        self.mux.borrow().io.clock()
    }
    fn is_peer_closed(&self, conn: ConnId) -> bool {
        self.mux.borrow().io.is_peer_closed(conn)
    }
    fn limit_unsent(&self, conn: ConnId, bytes: u32) {
        self.mux.borrow().io.limit_unsent(conn, bytes);
    }
    fn congestion_window(&self, conn: ConnId) -> Option<tidelog_io::CongestionWindow> {
        self.mux.borrow().io.congestion_window(conn)
    }
    fn random(&mut self) -> u64 {
        self.mux.borrow_mut().io.random()
    }
    fn buffers(&self) -> BufferPool {
        self.mux.borrow().io.buffers()
    }
    fn waker(&self) -> Waker {
        self.mux.borrow().io.waker()
    }
}
