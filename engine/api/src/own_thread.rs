//! A node's own threads. State machines and wakers run on them, and a call there that waits for the
//! node would wait for itself.

use std::cell::Cell;

thread_local! {
    static ON_SHARD: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is a shard's: state machines and wakers are called on it, and nothing may wait there.
pub fn on_shard_thread() -> bool {
    ON_SHARD.get()
}

/// Marks this thread as one of the node's own, which must finish before the node ends.
pub fn enter_node_thread() {
    ON_SHARD.set(true);
}

/// Panics on a shard's thread, where a wait would never end.
pub fn assert_may_wait(call: &str) {
    assert!(
        !on_shard_thread(),
        "{call} was called on a shard's own thread, inside a state machine or a waker: it would wait for itself for ever. Wait on another thread"
    );
}
