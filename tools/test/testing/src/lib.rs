//! Testing tools for applications that embed Tidelog.
//!
//! - [`TestCluster`] runs nodes in memory and in simulated time, for ordinary tests.
//! - [`simulate`] runs the application's state machine through crashes, power loss, disk corruption, network
//!   partitions, snapshots and node replacements, and checks that all replicas reach the same state. Every failure can
//!   be reproduced from its seed.
//!
//! Both run the same code as a real node, on simulated disks, networks and clocks.

#[cfg(feature = "simulate")]
mod checked_machine;
#[cfg(feature = "simulate")]
mod checker;
mod cluster;
#[cfg(feature = "simulate")]
mod files;
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "simulate")]
mod shadows;
#[cfg(feature = "simulate")]
mod simulation;
#[cfg(feature = "simulate")]
mod subject;

pub use cluster::TestCluster;
#[cfg(feature = "simulate")]
pub use simulation::{Failure, Report, simulate};
#[cfg(feature = "simulate")]
pub use subject::Subject;
pub use tidelog_sim::Random;

/// Locks `shared` and ignores poisoning, because the state machine under test may panic.
#[cfg(feature = "simulate")]
fn lock<T>(shared: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
