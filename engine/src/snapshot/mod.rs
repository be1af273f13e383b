//! Snapshots: files that replace the beginning of a partition's log.
//!
//! | File | Content |
//! |---|---|
//! | `format` | the bytes of a snapshot file (`docs/formats/snapshot.md`) |
//! | `files` | names and paths, and the check of the files when the WAL is opened |
//! | `job` | the steps of one snapshot |
//! | `driver` | the snapshots of a shard, one at a time |
//! | `restore` | restoring state machines that are attached to a running partition, or get a peer's snapshot |
//! | `remove` | removing the snapshots of deleted partitions |
//! | `give` | sending snapshots to peers |
//! | `take` | receiving a peer's snapshot |
//!
//! A snapshot counts only when its mark is durable in the shard's WAL. The mark is written after the file was made
//! durable, read back from the device and verified, and renamed, and its directory was synced. So after any crash the
//! newest marked snapshot is intact. Opening the WAL deletes unmarked files (invariants 10 and 11).
//!
//! A file that cannot be written or read back is given up, and a new attempt follows later. A marked file
//! that is missing or damaged when the WAL is opened is an error that names the partition; its data is never
//! served.

mod driver;
pub(crate) mod files;
pub mod format;
mod give;
mod job;
mod pace;
mod remove;
mod restore;
mod take;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use driver::Snapshots;
pub(crate) use give::WAITING_MAX as PIECES_WAITING_MAX;
pub(crate) use restore::{Restored, Restores};
