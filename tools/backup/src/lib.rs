//! Backups of a running cluster, in a directory or in S3, and their restoration.
//!
//! | Module | Content |
//! |---|---|
//! | `store`, `manifest` | the files of a destination with backups; the list of one backup's files |
//! | `remote` | the requests to a partition |
//! | `create`, `holds` | taking a backup; the cursors that keep its records meanwhile |
//! | `verify` | checking files |
//! | `plan`, `restore` | the part of a backup that is restored; its import |
//!
//! - **Guarantees.** A backup exists only when all of its files do. A restore changes nothing before it has verified them.
//!   Both go on where they were interrupted when they are called again.
//! - **Not known here.** Nodes, shards and WALs: this crate is a client. It takes its time from the client, so it also runs
//!   in a simulated cluster. Only a directory and S3 need [`block_on`].
//!
//! `docs/design/backup.md` gives the reasons, and `docs/formats/backup.md` the bytes.

mod create;
mod error;
mod holds;
mod manifest;
mod plan;
mod remote;
mod restore;
mod store;
mod verify;

pub use create::{BackupOutcome, create};
pub use error::Error;
pub use manifest::Summary;
pub use plan::Selection;
pub use restore::{RestoreOutcome, RestoredLog, restore};
pub use store::{Store, block_on};
pub use verify::{VerifyOutcome, list, verify};

use futures_util::{StreamExt, TryStreamExt, stream};

type Result<T> = std::result::Result<T, Error>;

/// The most partitions or files whose bytes are on their way.
const COPIES_MAX: usize = 4;
/// The most small requests that are on their way.
const REQUESTS_MAX: usize = 256;

/// The receiver of a long call's progress.
pub trait Progress {
    /// A stage begins that moves about so many bytes.
    fn stage(&self, title: &str, bytes: u64);
    /// So many more bytes were moved.
    fn moved(&self, bytes: u64);
}

/// Runs up to `at_once` tasks at a time, until one fails. Returns their results in the order of the tasks.
async fn each<T>(
    at_once: usize,
    tasks: impl Iterator<Item = impl Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    let numbered = tasks.enumerate().map(async |(number, task)| task.await.map(|result| (number, result)));
    let mut results: Vec<_> = stream::iter(numbered).buffer_unordered(at_once).try_collect().await?;
    results.sort_unstable_by_key(|(number, _)| *number);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}
