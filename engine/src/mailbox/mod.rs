//! The queues and values that threads share: the inbox of a shard, answers, marks, pins, metrics and events.
//!
//! Each module has both ends of one such queue or value. The end that a program holds is exported from the crate's
//! root. Nothing in here knows a shard or a replica.

pub(crate) mod answer;
/// The atomics of [`door`].
mod atomic {
    pub(super) use std::sync::atomic::{AtomicBool, Ordering, fence};
}
mod door;
pub(crate) mod events;
pub(crate) mod inbox;
pub(crate) mod inboxes;
pub(crate) mod life_cycle;
pub(crate) mod machine;
pub(crate) mod marks;
pub(crate) mod metrics;
pub(crate) mod origin;
pub(crate) mod own_thread;
pub(crate) mod pending;
pub(crate) mod pin;
pub(crate) mod reserve;
pub(crate) mod shared_view;
