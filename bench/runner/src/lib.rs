//! Load generation, baselines and reports.
//!
//! A [`workload`] runs in [`rounds`] at a [`Site`]: an engine in this process, node processes, or a running cluster. Its
//! [`Report`] has what is needed to judge the result (B7): latencies that count from the intended start, the
//! figures of the raw device from the same run, processor time, the counters of the device, and every record
//! that was not acknowledged. `docs/tuning.md` explains each figure and has the commands.
//!
//! - **Guarantees.** A record counts as acknowledged only if the subject said so.
//! - **Not checked here.** Whether an engine keeps the records that it acknowledged. But each payload names
//!   its writer and sequence number ([`payload::Checker`]), so a reader can check it.
//! - **Not tested.** Tests do not judge figures: they depend on the machine, and a person reads them.

pub mod arrival;
pub mod baseline;
mod batch;
pub mod clock;
pub mod compare;
pub mod device;
pub mod error;
pub mod host;
pub mod latency;
pub mod load;
pub mod merge;
pub mod own_log;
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
pub mod site;
pub mod slow;
pub mod sweep;
pub mod target;
pub mod tune;
pub mod unacknowledged;
pub mod usage;
mod workers;
pub mod workload;
mod workplace;

pub use arrival::Spacing;
pub use baseline::Baseline;
pub use error::BenchError;
pub use load::{Pace, Target};
pub use own_log::OwnLog;
pub use progress::{Progress, Silent};
pub use report::{Build, DeviceSample, Mark, Report, Round, Shape, Spread, Workload};
pub use results::Results;
pub use rounds::Run;
pub use site::Site;
pub use workload::append::{Load, one_round};
pub use workplace::WorkDir;
