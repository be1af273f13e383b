//! Tidelog's shards as tasks of an async runtime, on the thread that also runs the program's requests.
//!
//! [`tidelog::Engine::hosted`] returns the shards of a node. Start each on its thread, and spawn the `run` of that
//! thread's runtime as a local task. A task that is dropped before its end drops its [`tidelog::hosting::Shard`].
//!
//! **Stop the node and await the task before the executor ends.** An executor of glommio never drops a detached task that
//! waits. Such a shard keeps the data directory locked until the process ends, and `Engine::close` would wait for ever.
#![allow(clippy::disallowed_methods)] // a host has its own clock

#[cfg(feature = "glommio")]
pub mod glommio;
#[cfg(feature = "tokio")]
pub mod tokio;

/// The time after which a busy shard lets the other tasks of its thread run.
pub const BUDGET: std::time::Duration = std::time::Duration::from_micros(500);
