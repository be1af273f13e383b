//! A small replicated service built on openraft, whose nodes run as real processes. The tests kill these processes, and
//! the `compare` command benchmarks them with different log stores.

pub mod cluster;
pub mod network;
pub mod node;
mod raft_log_store;
#[cfg(feature = "rocksdb")]
mod rocks;
pub mod state_machine;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

// `D` is the payload of a log entry. `R` is the response to it: the number of records applied from the same writer.
openraft::declare_raft_types!(pub Types: D = Record, R = u64, Node = openraft::EmptyNode);

/// A record that a writer (a client of the service) proposes. Each writer numbers its records from 1.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    pub writer: u64,
    pub number: u64,
    pub payload: Bytes,
}

impl std::fmt::Display for Record {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "record {} of writer {}", self.number, self.writer)
    }
}

/// Runs a future on this thread.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("the tokio runtime starts")
        .block_on(future)
}
