//! The handles of an embedding program: the engine, its partitions, and the futures that they return.
//!
//! A handle runs on the program's thread. It reaches a shard only through the [`mailbox`](crate::mailbox).

pub(crate) mod change;
pub(crate) mod engine;
pub(crate) mod partition;
pub(crate) mod request_queue;
pub(crate) mod tail;
