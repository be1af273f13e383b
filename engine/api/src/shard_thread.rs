//! Marks the threads on which blocking is forbidden: those that run a shard, and the node's other threads. State
//! machines and wakers run on these threads, so a call that blocks there until the node responds would deadlock.

use std::cell::Cell;
use std::marker::PhantomData;

thread_local! {
    /// The number of times that this thread is marked as a node thread. It must not block while this is above zero.
    static NODE_THREAD_MARKS: Cell<usize> = const { Cell::new(0) };
}

/// Whether this thread runs a shard, or is another of the node's own threads. State machines and wakers are called on
/// these threads, so nothing may block there.
pub fn on_shard_thread() -> bool {
    NODE_THREAD_MARKS.get() > 0
}

/// Marks this thread as one of the node's own threads, for the rest of its life. The node cannot stop before these
/// threads have finished.
pub fn enter_node_thread() {
    NODE_THREAD_MARKS.set(NODE_THREAD_MARKS.get() + 1);
}

/// A guard that marks an application thread as hosting (running) a shard, until it is dropped. The raw pointer makes it
/// `!Send`, so it is dropped on the thread that it marked.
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
        NODE_THREAD_MARKS.set(NODE_THREAD_MARKS.get() - 1);
    }
}

/// Panics on a shard thread, where a blocking wait would deadlock. `operation` names the blocking call in the message.
pub fn assert_may_block(operation: &str) {
    assert!(
        !on_shard_thread(),
        "{operation} would deadlock, because it was called on a shard's own thread (in a state machine, a waker or a task of its executor). Use `.await`, or call it on another thread"
    );
}
