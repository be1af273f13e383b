//! The handles of an application that embeds a node: the engine, its replicas, and the backend of the handles in
//! `tidelog-api`.
//!
//! A handle runs on the application's thread, and reaches a shard only through the [`mailbox`](crate::mailbox).

pub(crate) mod backend;
pub(crate) mod engine;
pub(crate) mod local_replica;
pub(crate) mod opening;
pub(crate) mod service;
pub(crate) mod waits;
