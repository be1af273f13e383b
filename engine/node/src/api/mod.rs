//! The handles of an embedding program: the engine, its replicas, and the back-end of the handles in `tidelog-api`.
//!
//! A handle runs on the program's thread. It reaches a shard only through the [`mailbox`](crate::mailbox).

pub(crate) mod backend;
pub(crate) mod change;
pub(crate) mod engine;
pub(crate) mod local_replica;
pub(crate) mod opening;
