//! A node's own threads. State machines and wakers run on them, and a call there that waits for the
//! node would wait for itself.

use std::cell::Cell;
use std::marker::PhantomData;

thread_local! {
    /// The number of reasons for which this thread must not wait.
    static ON_SHARD: Cell<usize> = const { Cell::new(0) };
}

/// Whether this thread is a shard's: state machines and wakers are called on it, and nothing may wait there.
pub fn on_shard_thread() -> bool {
    ON_SHARD.get() > 0
}

/// Marks this thread as one of the node's own, which must finish before the node ends.
pub fn enter_node_thread() {
    ON_SHARD.set(ON_SHARD.get() + 1);
}

/// Marks a thread of the program as a shard's, until it is dropped.
#[derive(Debug)]
pub struct HostThread(PhantomData<*const ()>);

impl HostThread {
    /// Marks the calling thread.
    pub fn enter() -> HostThread {
        enter_node_thread();
        HostThread(PhantomData)
    }
}

impl Drop for HostThread {
    fn drop(&mut self) {
        ON_SHARD.set(ON_SHARD.get() - 1);
    }
}

/// Panics on a shard's thread, where a wait would never end.
pub fn assert_may_wait(call: &str) {
    assert!(
        !on_shard_thread(),
        "{call} was called on a shard's own thread, inside a state machine, a waker or a task of its host: it would wait for itself for ever. Await it, or wait on another thread"
    );
}
