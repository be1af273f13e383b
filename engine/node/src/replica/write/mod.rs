//! The write path: turns requests into proposals, and log operations into WAL writes.
//!
//! | File | Subject |
//! |---|---|
//! | `appender`, `packing` | the [`Appender`], which proposes batches of appends; appends that share an entry |
//! | `operations` | the [`OperationHandler`], which proposes sessions, imports and operations such as trim and seal |
//! | `outcome` | the [`WriteOutcome`] of a request, which says how it gets its response |
//! | `catalog_progress` | the settings and the deletion that the catalog requires of the log |
//! | `fencing` | the check of a fencing token |
//! | `backpressure`, `deletions` | the writes that wait for room in the WAL; those that a full disk still accepts |
//! | `wal_writer` | the [`WalWriter`], which submits writes to the WAL and defers the messages that depend on them |
//!
//! The consensus protocol admits or rejects a proposal based on the state at the end of the log, which may be
//! uncommitted. A rejection that depends on the log is therefore sent only once that part of the log can no longer
//! change. The response to an operation is sent at the same point, and is built from the committed state. An operation
//! never waits for a state machine.
//!
//! This is the only part of a replica that can append to the WAL. It does not read records, and it leaves the
//! execution of the protocol's effects to its caller.

mod appender;
mod backpressure;
mod catalog_progress;
mod deletions;
mod fencing;
mod operations;
mod outcome;
mod packing;
mod schema_check;
mod wal_writer;

pub(crate) use appender::{AppendBatch, Appender, reject_oversized};
pub(crate) use backpressure::{BATCH_BYTES_TARGET, Blocked};
pub(crate) use catalog_progress::CatalogProgress;
pub(crate) use deletions::{admit_deletion, count_up_to_deletion, deletion_bytes, leads_to_deletion};
pub(crate) use operations::OperationHandler;
pub(crate) use outcome::WriteOutcome;
pub(crate) use wal_writer::{AppendSource, PartitionWal, WalWriter};
