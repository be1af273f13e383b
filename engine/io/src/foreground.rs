//! Synchronous use of the I/O interface, for opening, recovery and tools.

use crate::sys::misuse;
use crate::{Completion, Io, IoClass, IoError, IoTag, Op, Output, Wait};
use std::collections::BTreeMap;
use tidelog_types::Monotonic;

/// A synchronous wrapper that runs operations and waits for each, or starts several and collects their results later.
/// Completions of other submitters that arrive meanwhile are kept, and [`Foreground::finish`] returns them.
pub struct Foreground<'a> {
    io: &'a mut dyn Io,
    next: u64,
    stash: Vec<Completion>,
    /// The results of started operations that were not collected yet. `None` means still in flight.
    begun: BTreeMap<u64, Option<Result<Output, IoError>>>,
}

/// A handle to a started operation.
#[derive(PartialEq, Eq, Debug)]
pub struct OpHandle(u64);

impl<'a> Foreground<'a> {
    /// Wraps `io`.
    pub fn new(io: &'a mut dyn Io) -> Foreground<'a> {
        Foreground { io, next: 0, stash: Vec::new(), begun: BTreeMap::new() }
    }

    /// Runs `op` and waits for it.
    ///
    /// # Errors
    /// If the operation fails.
    pub fn run(&mut self, op: Op) -> Result<Output, IoError> {
        let begun = self.begin(op);
        self.result_of(begun)
    }

    /// Starts an operation, for which [`Self::result_of`] waits. It reaches the device at the next wait, or with
    /// [`Self::hand_over`].
    pub fn begin(&mut self, op: Op) -> OpHandle {
        let value = self.next;
        self.next += 1;
        self.begun.insert(value, None);
        self.io.submit(IoTag { class: IoClass::Foreground, value }, op);
        OpHandle(value)
    }

    /// Submits the started operations to the device and collects completions, without waiting.
    pub fn hand_over(&mut self) {
        self.poll(Wait::No);
    }

    /// Waits for a started operation and returns its result.
    ///
    /// # Errors
    /// If the operation fails.
    pub fn result_of(&mut self, OpHandle(value): OpHandle) -> Result<Output, IoError> {
        while self.begun.get(&value).is_some_and(Option::is_none) {
            self.poll(Wait::Forever);
        }
        self.begun.remove(&value).flatten().unwrap_or_else(|| Err(misuse("poll", "", "no completion")))
    }

    /// Whether a started operation had succeeded as of the last poll. This does not poll.
    pub fn has_succeeded(&self, OpHandle(value): &OpHandle) -> bool {
        matches!(self.begun.get(value), Some(Some(Ok(_))))
    }

    /// Waits for all started operations and discards their results.
    pub fn settle(&mut self) {
        while self.begun.values().any(Option::is_none) {
            self.poll(Wait::Forever);
        }
        self.begun.clear();
    }

    fn poll(&mut self, wait: Wait) {
        let mut got = Vec::new();
        self.io.poll(wait, &mut got);
        got.into_iter().for_each(|completion| self.keep(completion));
    }

    /// Stores a completion as the result of a started operation, or stashes it for another submitter.
    fn keep(&mut self, completion: Completion) {
        match self.begun.get_mut(&completion.tag.value) {
            Some(result @ None) if completion.tag.class == IoClass::Foreground => {
                *result = Some(completion.result);
            }
            _ => self.stash.push(completion),
        }
    }

    /// Runs several operations concurrently and waits for all. Returns the results in the given order.
    pub fn run_all(&mut self, ops: Vec<Op>) -> Vec<Result<Output, IoError>> {
        let begun: Vec<OpHandle> = ops.into_iter().map(|op| self.begin(op)).collect();
        begun.into_iter().map(|begun| self.result_of(begun)).collect()
    }

    /// Waits until `until`. Completions that arrive meanwhile are kept.
    pub fn wait(&mut self, until: Monotonic) {
        while self.io.clock().now < until {
            self.poll(Wait::Until(until));
        }
    }

    /// The underlying I/O interface.
    pub fn io(&mut self) -> &mut dyn Io {
        self.io
    }

    /// Waits for all started operations, and returns the completions of other submitters.
    pub fn finish(mut self) -> Vec<Completion> {
        self.settle();
        self.stash
    }
}
