//! Load generation, baselines and reports.
//!
//! [`append()`] runs one load against one subject: an engine in this process, a cluster, or a baseline. Its
//! [`Report`] has what is needed to judge the result (B7): latencies that count from the intended start, the
//! figures of the raw device from the same run, processor time, the counters of the device, and every record
//! that was not acknowledged. `docs/benchmarks.md` explains each figure and has the commands.
//!
//! - **Guarantees.** A record counts as acknowledged only if the subject said so.
//! - **Not checked here.** Whether an engine keeps the records that it acknowledged. But each payload names
//!   its writer and sequence number ([`payload::Checker`]), so a reader can check it.
//! - **Not tested.** Tests do not judge figures: they depend on the machine, and a person reads them.

pub mod append;
pub mod arrival;
pub mod baseline;
mod batch;
pub mod clock;
pub mod device;
pub mod error;
pub mod host;
pub mod latency;
pub mod load;
mod on_cluster;
pub mod payload;
mod random;
pub mod read;
pub mod report;
mod scratch;
pub mod tails;
pub mod target;
pub mod unacknowledged;
pub mod usage;

pub use append::{AppendOptions, Subject, append};
pub use arrival::Spacing;
pub use baseline::Baseline;
pub use error::BenchError;
pub use load::{Pace, Target};
pub use on_cluster::OnCluster;
pub use read::{Freshness, ReadOptions, ReadReport, read};
pub use report::Report;
pub use tails::{TailOptions, TailReport, tails};
