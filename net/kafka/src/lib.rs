//! The Kafka protocol gateway. A node acts as a broker and a log as a topic, with the same offsets in both protocols.
//!
//! - **Guarantees.** An acknowledged batch or committed offset is durable on a quorum. Every request is checked against
//!   its client's permissions, and its memory is charged to the client's account, which limits each client's share of
//!   memory and CPU time. A malformed request closes its connection.
//! - **Scope.** The gateway knows nothing about shards and disks, because it uses the node's client handles. Only
//!   [`Port`] uses threads and sockets, so tests run everything else in simulated time.
//!
//! Each layer imports only from itself and from the layers below it:
//!
//! | Layer | Modules |
//! |---|---|
//! | Connections | `port`, `connection`, `authentication`, `channel` |
//! | Request handlers | `produce`, `fetch`, `offsets`, `time_lookup`, `metadata`, `topics`, `configs`, `groups`, `admin`, `users` |
//! | Authorization and accounting for one connection | `client` |
//! | The state that all connections share | `gateway`, which owns `auto_creation`, `brokers`, `compaction`, `coordinator`, `failed_batches`, `handshakes`, `memory`, `metrics` and `subscriptions` |
//! | The settings of a port, and the exchange of a login | `listener`, [`sasl`] |
//! | Access to the engine | `node`, `catalog`, `reads`, `shard_set` |
//! | Formats and helpers | [`wire`], `batches`, `keyed`, `topic_config`, `signal` |
//!
//! See `docs/guide/kafka-clients.md` for the user documentation, and `docs/internals/design/kafka.md` for the design
//! rationale. `docs/reference/glossary.md` defines Tidelog's terms, and translates Kafka's.

mod admin;
mod authentication;
mod auto_creation;
mod batches;
mod brokers;
mod catalog;
mod channel;
mod client;
mod compaction;
mod configs;
mod connection;
mod coordinator;
mod failed_batches;
mod fetch;
mod gateway;
mod groups;
mod handshakes;
mod keyed;
mod listener;
mod memory;
mod metadata;
mod metrics;
mod node;
mod offsets;
mod port;
mod produce;
mod reads;
pub mod sasl;
mod shard_set;
mod signal;
mod subscriptions;
mod time_lookup;
mod topic_config;
mod topics;
mod users;
pub mod wire;

pub use channel::Socket;
pub use compaction::{CreateScratchFile, ScratchFile};
pub use coordinator::editor::{EditRejection, GroupEdit};
pub use coordinator::member_summary::MemberSummary;
pub use coordinator::records::{
    Commit, Membership, StoredGroup, StoredMember, partition_of_group, read_groups,
};
pub use gateway::Gateway;
pub use keyed::{RecordTemplate, partition_of_key};
pub use listener::Listener;
pub use node::Time;
pub use port::Port;
pub use topic_config::ConfigEdit;

/// Locks `mutex`, ignoring poisoning: a panic ends only its own connection, and the other connections keep using the
/// shared state.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Converts a protocol duration in milliseconds. A negative value counts as 0.
fn millis(ms: i32) -> std::time::Duration {
    std::time::Duration::from_millis(ms.try_into().unwrap_or(0))
}
