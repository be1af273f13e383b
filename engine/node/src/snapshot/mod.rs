//! Snapshots: files that hold the state of a partition's state machine as of some entry.
//!
//! - `source`: the contents of a new snapshot, which an apply thread encodes.
//! - `job`: the steps of writing one snapshot.
//! - `driver`: schedules the snapshots of a shard, one at a time.
//! - `failures`: the snapshots that keep failing.
//! - `throttle`: limits the share of the disk's time that snapshots use.
//! - `remove`: removes the snapshots of deleted partitions.
//! - `serve`: sends a snapshot file to a peer.
//! - `stream`: sends the state of an on-disk state machine to a peer, without a file.
//! - `export`: provides a snapshot to a backup.
//! - `fetch`: receives a peer's snapshot.
//! - `patience`: how long `fetch` waits for a peer whose state machine is slow.
//! - `window`: limits how far `serve` and `stream` send ahead of the peer's requests.
//! - `incoming`: queues the chunks that `fetch` has yet to verify and write.
//!
//! For a state machine that keeps its state on disk, the file contains only the replication protocol's state. It
//! serves as proof that the state machine has flushed its own state.
//!
//! A snapshot takes effect only once its snapshot mark is durable. The mark is written after the file has been fsynced,
//! read back from the device, verified and renamed, and its directory has been fsynced. The newest marked snapshot is
//! therefore intact after any crash. WAL recovery deletes unmarked files (invariants 10 and 11 in
//! `docs/internals/invariants.md`).
//!
//! If a file cannot be written or read back, it is abandoned and the snapshot is retried later. If the scrubber finds
//! a marked file missing or corrupt, a new snapshot replaces it. If a start finds it so, the state machine must be
//! rebuilt from the log or from a peer's snapshot.

mod driver;
mod export;
mod failures;
mod fetch;
mod incoming;
mod io_tags;
mod job;
mod patience;
mod remove;
mod serve;
mod source;
mod stream;
#[cfg(test)]
pub(crate) mod tests;
mod throttle;
mod window;

use crate::model::snapshot_format as format;
use crate::replica::snapshot_files as files;

pub(crate) use driver::Snapshots;
pub(crate) use serve::WAITING_MAX as CHUNK_REQUESTS_MAX;
