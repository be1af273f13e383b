//! The queues and values that threads share: the inbox of a shard, answers, marks, metrics and events.
//!
//! Each module has both ends of one such queue or value. The end that a program holds is exported from the crate's
//! root. Nothing in here knows a shard or a replica.

/// Delivery of responses from the shard's thread to the caller.
pub(crate) mod answer {
    pub(crate) use tidelog_api::backend::{Answers, Responder};
}
pub(crate) mod events;
pub(crate) mod inbox;
pub(crate) mod inboxes;
pub(crate) mod life_cycle;
pub(crate) mod marks;
pub(crate) mod metrics;
pub(crate) mod origin;
/// The node's own threads, on which nothing may wait for the node.
pub(crate) mod own_thread {
    pub(crate) use tidelog_api::backend::{HostThread, assert_may_wait, enter_node_thread, on_shard_thread};
}
pub(crate) mod replica_table;
pub(crate) mod shared_view;
