//! Snapshots: files that replace the beginning of a partition's log.
//!
//! | File | Content |
//! |---|---|
//! | `source` | the bytes of a new snapshot, which an apply thread encodes |
//! | `job` | the steps of one snapshot |
//! | `driver` | the snapshots of a shard, one at a time |
//! | `pace` | the share of the disk that snapshots take |
//! | `remove` | removing the snapshots of deleted partitions |
//! | `give`, `stream` | sending a snapshot file to a peer; sending a state on disk, without a file |
//! | `export` | giving a snapshot to a backup |
//! | `take` | receiving a peer's snapshot |
//!
//! The file of a state on disk has only the protocol's part. It records that the state was flushed.
//!
//! A snapshot counts only when its mark is durable in the shard's WAL. The mark is written after the file was made
//! durable, read back from the device and verified, and renamed, and its directory was synced. So after any crash the
//! newest marked snapshot is intact. Opening the WAL deletes unmarked files (invariants 10 and 11).
//!
//! A file that cannot be written or read back is given up, and a new attempt follows later. A marked file that is
//! missing or damaged is never served. The state machine then needs the log, or the snapshot of a peer.

mod driver;
mod export;
mod give;
mod io_tags;
mod job;
mod pace;
mod remove;
mod source;
mod stream;
mod take;
#[cfg(test)]
pub(crate) mod tests;

use crate::model::snapshot_format as format;
use crate::replica::snapshot_files as files;

pub(crate) use driver::Snapshots;
pub(crate) use give::WAITING_MAX as PIECES_WAITING_MAX;
