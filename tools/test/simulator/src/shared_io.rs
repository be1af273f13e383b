//! The I/O of a simulated process, shared by its shards.
//!
//! A process has one ring in the simulated world, and each of its shards one in the real one. Each shard gets
//! the completions of what it submitted itself, and waits only for those. Shard 0 passes everything on
//! unchanged: a process with one shard runs as if this were not here.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use tidelog_io::{BufferPool, Completion, ConnId, Io, IoClass, IoTag, Op, Wait, Waker};
use tidelog_sim::SimIo;
use tidelog_types::{Clock, Monotonic};

#[derive(Debug)]
struct Hub {
    io: SimIo,
    /// The shard and original token of each operation in flight of shards other than 0, by its token in the world.
    renamed: BTreeMap<IoTag, (u32, IoTag)>,
    names: u64,
    /// Completions that a shard has not polled yet.
    ready: BTreeMap<u32, VecDeque<Completion>>,
    out: Vec<Completion>,
}

/// One shard's view of the process's I/O.
#[derive(Debug)]
pub(crate) struct SharedIo {
    hub: Rc<RefCell<Hub>>,
    shard: u32,
}

impl SharedIo {
    /// Creates the I/O of shard 0.
    pub(crate) fn new(io: SimIo) -> SharedIo {
        let (renamed, ready) = (BTreeMap::new(), BTreeMap::new());
        let hub = Hub { io, renamed, names: 0, ready, out: Vec::new() };
        SharedIo { hub: Rc::new(RefCell::new(hub)), shard: 0 }
    }

    /// Returns the I/O of a shard of the same process.
    pub(crate) fn of(&self, shard: u32) -> SharedIo {
        SharedIo { hub: Rc::clone(&self.hub), shard }
    }

    /// Whether the process still runs.
    pub(crate) fn is_alive(&self) -> bool {
        self.hub.borrow().io.is_alive()
    }

    /// Whether another shard's poll has queued completions for this shard.
    pub(crate) fn has_completions(&self) -> bool {
        self.hub.borrow().ready.get(&self.shard).is_some_and(|ready| !ready.is_empty())
    }
}

impl Hub {
    /// Polls the world, and sorts the completions by shard.
    fn poll(&mut self, wait: Wait) {
        self.io.poll(wait, &mut self.out);
        for mut completion in self.out.drain(..) {
            let (shard, tag) = self.renamed.remove(&completion.tag).unwrap_or((0, completion.tag));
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
        let mut hub = self.hub.borrow_mut();
        let name = match self.shard {
            0 => tag,
            shard => {
                hub.names += 1;
                let name = IoTag { class: IoClass::Other, value: hub.names };
                hub.renamed.insert(name, (shard, tag));
                name
            }
        };
        hub.io.submit(name, op);
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        let mut hub = self.hub.borrow_mut();
        let wait =
            if hub.ready.get(&self.shard).is_some_and(|ready| !ready.is_empty()) { Wait::No } else { wait };
        loop {
            hub.poll(wait);
            let count = hub.take(self.shard, out);
            let until = match wait {
                Wait::No => Monotonic(0),
                Wait::Until(deadline) | Wait::Briefly(deadline) => deadline,
                Wait::Forever => Monotonic(u64::MAX),
            };
            // A completion for another shard ends the world's wait, but must not end this shard's.
            if count > 0 || hub.io.clock().now >= until || !hub.io.is_alive() {
                return count;
            }
        }
    }

    fn clock(&self) -> Clock {
        self.hub.borrow().io.clock()
    }
    fn is_abandoned(&self, conn: ConnId) -> bool {
        self.hub.borrow().io.is_abandoned(conn)
    }
    fn random(&mut self) -> u64 {
        self.hub.borrow_mut().io.random()
    }
    fn buffers(&self) -> BufferPool {
        self.hub.borrow().io.buffers()
    }
    fn waker(&self) -> Waker {
        self.hub.borrow().io.waker()
    }
}
