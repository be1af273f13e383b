//! Runs Tidelog's shards as tasks of an async runtime, on the same threads that issue the application's requests.
//! `docs/reference/glossary.md` defines shards and ticks.
//!
//! [`tidelog::hosted`] returns the shards of a node. Start each shard on its own thread, and spawn the `run`
//! function for that thread's runtime as a local task. Dropping the task before it finishes also drops its
//! [`tidelog::hosting::Shard`].
//!
//! **Stop the node and await the task before the executor exits.** A glommio executor never drops a detached task that
//! is still pending. The shard of that task keeps the data directory locked until the process exits, and
//! `Engine::close().wait()` would fail.
#![allow(clippy::disallowed_methods)] // a host has its own clock

#[cfg(feature = "glommio")]
pub mod glommio;
#[cfg(feature = "tokio")]
pub mod tokio;

/// The time slice after which a busy shard yields to the other tasks of its thread.
pub const BUDGET: std::time::Duration = std::time::Duration::from_micros(500);
