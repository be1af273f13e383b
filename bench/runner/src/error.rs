//! The error type of a benchmark run.

use std::path::PathBuf;
use tidelog_io::{BackEndError, IoError};

/// The reason why a measurement failed. Each message says what to change.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The options are out of range or inconsistent.
    #[error("{0}")]
    Options(String),
    /// A file operation failed.
    #[error(transparent)]
    Io(#[from] IoError),
    /// A file operation outside the I/O interface failed.
    #[error("{operation} {}: {source}", .path.display())]
    File {
        /// The name of the operation.
        operation: &'static str,
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// A file is not a result file that this program can read.
    #[error("{} is not a usable result file: {reason}", .path.display())]
    Results {
        /// The file.
        path: PathBuf,
        /// What is wrong with the file.
        reason: String,
    },
    /// A run cannot be merged with the runs of other load generators.
    #[error("cannot merge {name}: {reason}")]
    Merge {
        /// The name of the run.
        name: String,
        /// The reason, and what to do.
        reason: String,
    },
    /// The directory has too little space for the run.
    #[error("not enough disk space: {} has {} MiB free, but the run needs {} MiB", .dir.display(), .free_bytes >> 20, .needed_bytes.div_ceil(1 << 20))]
    Space {
        /// The directory.
        dir: PathBuf,
        /// The free bytes of its file system.
        free_bytes: u64,
        /// The bytes that the run needs.
        needed_bytes: u64,
    },
    /// The file system filled up during the run.
    #[error("the file system of {} became full during the run", .0.display())]
    Full(PathBuf),
    /// A request that prepares or checks a run failed.
    #[error("cannot {purpose}: {source}")]
    Request {
        /// The purpose of the request.
        purpose: &'static str,
        /// The error of the request.
        source: Box<tidelog::Error>,
    },
    /// The back-end cannot be opened.
    #[error(transparent)]
    BackEnd(#[from] BackEndError),
    /// The engine did not open, or stopped.
    #[error("engine error: {0}")]
    Engine(#[from] tidelog::EngineError),
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] tidelog::config::ConfigError),
    /// The target stopped responding.
    #[error(
        "no response to {in_flight} records within {seconds} s: the system under test is stuck or unreachable"
    )]
    Stuck {
        /// The number of records without a response.
        in_flight: usize,
        /// The time waited, in seconds.
        seconds: u64,
    },
    /// The target failed or is no longer reachable.
    #[error("{0}")]
    Target(String),
    /// The baseline is not compiled into this build.
    #[error("the baseline {name} is not in this build: build it with `--features tidelog-runner/baselines`")]
    NotBuilt {
        /// The baseline's name.
        name: &'static str,
    },
    /// The latency log could not be written.
    #[error("cannot write the latency log: {0}")]
    LatencyLog(String),
}

/// Returns a function for `map_err` that wraps a request's error in the message "cannot `purpose`: ...".
pub(crate) fn cannot(purpose: &'static str) -> impl Fn(tidelog::Error) -> BenchError {
    move |error| BenchError::Request { purpose, source: Box::new(error) }
}
