//! Tests for programs that embed Tidelog.
//!
//! - [`TestCluster`] runs nodes in memory and in simulated time, for ordinary tests.
//! - [`simulate`] runs the program's state machine through crashes, power cuts, damage, partitions, snapshots and replaced
//!   nodes. It checks that all replicas reach the same state. A failure is a seed.
//!
//! Both run the code of a real node, on simulated disks, networks and clocks.

mod cluster;
#[cfg(feature = "simulate")]
mod files;
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "simulate")]
mod ledger;
#[cfg(feature = "simulate")]
mod simulation;
#[cfg(feature = "simulate")]
mod spares;

pub use cluster::TestCluster;
#[cfg(feature = "simulate")]
pub use simulation::{Failure, Report, Subject, simulate};
pub use tidelog_sim::Random;
