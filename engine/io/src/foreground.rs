//! A synchronous wrapper around the I/O interface, for startup, recovery and tools.

use crate::sys::misuse;
use crate::{Completion, Io, IoClass, IoError, IoTag, Op, Output, Wait};
use std::collections::BTreeMap;
use tidelog_types::Monotonic;

/// Runs operations synchronously, either one at a time or by starting several and collecting their results later.
/// Completions for other submitters that arrive meanwhile are buffered, and [`Foreground::finish`] returns them.
pub struct Foreground<'a> {
    io: &'a mut dyn Io,
    next_id: u64,
    /// Completions of operations that were not started through this wrapper.
    other_completions: Vec<Completion>,
    /// The results of started operations that have not been collected yet, by operation id (the value of the
    /// operation's tag). `None` means that the operation is still in flight.
    results: BTreeMap<u64, Option<Result<Output, IoError>>>,
}

/// A handle to a started operation.
#[derive(PartialEq, Eq, Debug)]
pub struct OpHandle(u64);

impl<'a> Foreground<'a> {
    /// Wraps `io`.
    pub fn new(io: &'a mut dyn Io) -> Foreground<'a> {
        Foreground { io, next_id: 0, other_completions: Vec::new(), results: BTreeMap::new() }
    }

    /// Runs `op` and waits for it.
    ///
    /// # Errors
    /// If the operation fails.
    pub fn run(&mut self, op: Op) -> Result<Output, IoError> {
        let handle = self.begin(op);
        self.wait_for(handle)
    }

    /// Starts an operation; wait for it with [`Self::wait_for`]. The operation reaches the device at the next wait or
    /// the next call to [`Self::submit_pending`].
    pub fn begin(&mut self, op: Op) -> OpHandle {
        let id = self.next_id;
        self.next_id += 1;
        self.results.insert(id, None);
        self.io.submit(IoTag { class: IoClass::Foreground, value: id }, op);
        OpHandle(id)
    }

    /// Submits the started operations to the device and collects completions, without waiting.
    pub fn submit_pending(&mut self) {
        self.poll(Wait::No);
    }

    /// Waits for a started operation and returns its result.
    ///
    /// # Errors
    /// If the operation fails.
    pub fn wait_for(&mut self, OpHandle(id): OpHandle) -> Result<Output, IoError> {
        while self.results.get(&id).is_some_and(Option::is_none) {
            self.poll(Wait::Forever);
        }
        self.results.remove(&id).flatten().unwrap_or_else(|| Err(misuse("poll", "", "no completion")))
    }

    /// Whether a started operation had succeeded as of the last poll. This does not poll.
    pub fn has_succeeded(&self, OpHandle(id): &OpHandle) -> bool {
        matches!(self.results.get(id), Some(Some(Ok(_))))
    }

    /// Waits for all started operations and discards their results.
    pub fn wait_all(&mut self) {
        while self.results.values().any(Option::is_none) {
            self.poll(Wait::Forever);
        }
        self.results.clear();
    }

    fn poll(&mut self, wait: Wait) {
        let mut completions = Vec::new();
        self.io.poll(wait, &mut completions);
        completions.into_iter().for_each(|completion| self.store_completion(completion));
    }

    /// Stores a completion as the result of a started operation, or buffers it if it belongs to another submitter.
    fn store_completion(&mut self, completion: Completion) {
        match self.results.get_mut(&completion.tag.value) {
            Some(result @ None) if completion.tag.class == IoClass::Foreground => {
                *result = Some(completion.result);
            }
            _ => self.other_completions.push(completion),
        }
    }

    /// Runs several operations concurrently and waits for all. Returns the results in the given order.
    pub fn run_all(&mut self, ops: Vec<Op>) -> Vec<Result<Output, IoError>> {
        let handles: Vec<OpHandle> = ops.into_iter().map(|op| self.begin(op)).collect();
        handles.into_iter().map(|handle| self.wait_for(handle)).collect()
    }

    /// Sleeps until `deadline`, buffering the completions that arrive meanwhile.
    pub fn sleep_until(&mut self, deadline: Monotonic) {
        while self.io.clock().now < deadline {
            self.poll(Wait::Until(deadline));
        }
    }

    /// The underlying I/O interface.
    pub fn io(&mut self) -> &mut dyn Io {
        self.io
    }

    /// Waits for all started operations, and returns the completions of other submitters.
    pub fn finish(mut self) -> Vec<Completion> {
        self.wait_all();
        self.other_completions
    }
}
