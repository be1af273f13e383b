//! The gateway for Kafka's protocol. A node is a broker, a log is a topic, and offsets are the same.
//!
//! - **Guarantees.** An acknowledged batch or committed offset is durable on a majority. Every request is checked against its
//!   client's rights, and its memory is charged to its client's account. Bytes that are no request close their connection.
//! - **Not known here.** Shards and disks: the gateway uses the node's handles. Only [`Port`] knows threads and sockets, so tests
//!   run all the rest in simulated time.
//!
//! `docs/kafka.md` is the page for users, and `docs/design/kafka.md` gives the reasons.

mod batches;
mod brokers;
mod client;
mod configs;
mod connection;
mod fetch;
mod gateway;
mod groups;
mod offsets;
mod port;
mod produce;
mod topics;
pub mod wire;

pub use connection::Socket;
pub use gateway::{Gateway, Time};
pub use groups::rows::{Commit, Membership, StoredGroup, StoredMember, partition_of_group, read_groups};
pub use port::Port;

/// A panic ends only its own connection, so the others go on with the state.
fn lock<T>(shared: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// A time of the protocol. A negative one counts as 0.
fn millis(ms: i32) -> std::time::Duration {
    std::time::Duration::from_millis(ms.try_into().unwrap_or(0))
}
