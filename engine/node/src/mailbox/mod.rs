//! The queues and values that are shared between threads: a shard's inbox, responses, watermarks, metrics and events.
//!
//! Each module contains both ends of one such queue or value, except that each end of the inbox has its own module. The
//! end that an application holds is exported from the crate root. Nothing in this module depends on a shard or a
//! replica.

/// Delivery of responses from the shard's thread to the caller.
pub(crate) mod response {
    pub(crate) use tidelog_api::backend::{Responder, ResponseQueue};
}
pub(crate) mod archive;
pub(crate) mod events;
pub(crate) mod forwarder;
pub(crate) mod handle_counters;
pub(crate) mod inbox;
pub(crate) mod inbox_receiver;
pub(crate) mod inboxes;
pub(crate) mod lifecycle;
pub(crate) mod metrics;
pub(crate) mod reply_to;
pub(crate) mod watchers;
pub(crate) mod watermarks;
/// Detection of the node's own threads, which must never block on the node.
pub(crate) mod node_thread {
    pub(crate) use tidelog_api::backend::{
        HostThreadGuard, assert_may_block, enter_node_thread, on_shard_thread,
    };
}
pub(crate) mod replica_table;
pub(crate) mod shared_view;
