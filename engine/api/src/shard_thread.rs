//! Marks the threads on which blocking is forbidden. State machines and wakers run on a node's own threads, so a call
//! that blocks there until the node responds would deadlock.

use std::cell::Cell;
use std::marker::PhantomData;

thread_local! {
    /// The number of times that this thread is marked as a node thread. It must not block while this is above zero.
    static SHARD_MARKS: Cell<usize> = const { Cell::new(0) };
}

/// Whether this thread runs a shard. State machines and wakers are called on such a thread, so nothing may block there.
pub fn on_shard_thread() -> bool {
    SHARD_MARKS.get() > 0
}

/// Marks this thread as one of the node's own threads, which must finish before the node can stop.
pub fn enter_node_thread() {
    SHARD_MARKS.set(SHARD_MARKS.get() + 1);
}

/// A guard that marks an application thread as hosting a shard, until it is dropped.
#[derive(Debug)]
pub struct HostThreadGuard(PhantomData<*const ()>);

impl HostThreadGuard {
    /// Marks the calling thread.
    pub fn enter() -> HostThreadGuard {
        enter_node_thread();
        HostThreadGuard(PhantomData)
    }
}

impl Drop for HostThreadGuard {
    fn drop(&mut self) {
        SHARD_MARKS.set(SHARD_MARKS.get() - 1);
    }
}

/// Panics on a shard thread, where a blocking wait would deadlock.
pub fn assert_may_block(operation: &str) {
    assert!(
        !on_shard_thread(),
        "{operation} was called on a shard's own thread, inside a state machine, a waker or a task of its host: it would wait for itself for ever. Await it, or wait on another thread"
    );
}
