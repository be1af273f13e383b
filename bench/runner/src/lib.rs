//! Load generation, baselines and reports.
//!
//! A [`workload`] runs in [`rounds`] against a [`DeploymentSpec`]: an embedded engine, local node processes, or a
//! running cluster. A *round* is a warm-up followed by a measurement window, and the rounds together form a *run*. A
//! *baseline* is a reference writer without an engine, and [`sweep`] describes a series of runs at increasing rates.
//!
//! The run's [`Report`] contains everything needed to interpret the result (requirement B7 in
//! `docs/internals/requirements.md`): latencies measured from the intended send time, measurements of the raw device
//! (the disk without an engine) from the same run, CPU time, the block device's counters, and the number of
//! unacknowledged records. `docs/operations/tuning.md` explains each metric and lists the commands.
//!
//! - **Guarantees.** A record counts as acknowledged only if the system under test acknowledged it.
//! - **Not checked here.** Whether an engine retains the records that it acknowledged. However, each payload identifies
//!   its writer and sequence number ([`payload::Checker`]), so a reader can verify that.
//! - **Not tested.** Tests do not assert on performance, because it depends on the host. A person has to read the
//!   results.

pub mod arrival;
pub mod baseline;
mod batch;
pub mod bench_log;
pub mod clock;
pub mod compare;
pub mod deployment;
pub mod device;
pub mod error;
mod generator;
pub mod host;
pub mod latency;
pub mod load;
pub mod merge;
pub mod page;
pub mod payload;
mod plot;
pub mod progress;
mod random;
pub mod report;
pub mod results;
mod reuse;
pub mod rounds;
mod scratch;
pub mod seconds;
pub mod slow_batches;
mod state_machine;
mod statistics;
pub mod sweep;
pub mod target;
pub mod unacknowledged;
pub mod usage;
mod work_dir;
mod workers;
pub mod workload;

pub use arrival::Spacing;
pub use baseline::Baseline;
pub use bench_log::BenchLog;
pub use deployment::DeploymentSpec;
pub use error::BenchError;
pub use load::{Pace, Target};
pub use progress::{NoProgress, Progress};
pub use report::{Build, DeviceSample, Report, Round, Shape, Spread, TimelineMark, Workload};
pub use results::Results;
pub use rounds::Run;
pub use state_machine::state_machines;
pub use work_dir::WorkDir;
