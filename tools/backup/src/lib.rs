//! Backup and restore of a running cluster, using a directory or S3 as the destination.
//!
//! | Module | Content |
//! |---|---|
//! | `file`, `codec`, `store` | the names of files; their compression and encryption; the requests to a destination |
//! | `chain`, `manifest` | the chunks that lead to a partition's end; the description of one backup |
//! | `entry`, `history`, `requirements` | the record of one backup or prune; the order of a destination's backups and prunes; the files that backups need |
//! | `remote`, `nodes` | the requests to a partition; the reachable nodes, and the cluster's time |
//! | `create`, `copy`, `holds` | taking a backup; copying one partition; the cursors that keep records from being trimmed meanwhile |
//! | `carried`, `uploader` | copying the records that have survived compaction; writing files at a limited rate |
//! | `inventory`, `prune` | listing and verifying backups; removing them |
//! | `plan`, `preflight`, `restore` | the records that are restored; the checks before any change; the import |
//! | `version_0_3` | reading the backups of version 0.3 |
//!
//! - **Guarantees.** A backup exists only once all of its files do, and a restore changes nothing until it has verified
//!   those files. Every operation can be killed at any point, and resumes when it is run again.
//! - **Only a client.** This crate knows nothing of a node's internals, such as its WAL files. It reads the time from
//!   the client's clock, so it also runs in a simulated cluster. Only the directory and S3 destinations need
//!   [`block_on`].
//!
//! `docs/internals/design/backup.md` explains the design, and `docs/internals/formats/backup.md` specifies the file
//! formats.
//!
//! # Terminology
//! `docs/reference/glossary.md` defines the terms that all crates share. This crate owns the following ones.
//!
//! - *Destination*: the directory or S3 prefix that holds backups. Its *history* is the numbered sequence of its
//!   backups and prunes.
//! - *Manifest*: the file that describes one backup.
//! - *Chunk*: a file with a range of a partition's entries. Its name has the *fingerprints* (hashes) of its last entry
//!   and of the entry before its first, so chunks form a *chain*, whose end is its *tip*.
//! - *Prune*: the removal of old backups, and of the files that no remaining backup needs.
//! - *Hold*: the expiring cursor with which a running backup protects the records that it has yet to copy.

mod carried;
mod chain;
mod codec;
mod copy;
mod create;
#[cfg_attr(not(feature = "encryption"), path = "no_encryption.rs")]
mod encryption;
mod entry;
mod epoch_claim;
mod error;
mod file;
mod history;
mod holds;
mod inventory;
mod manifest;
mod nodes;
mod plan;
mod preflight;
mod prune;
mod remote;
mod requirements;
mod restore;
mod store;
mod uploader;
mod version_0_3;

pub use codec::{Identities, Recipient};
pub use create::{BackupOptions, BackupOutcome, create};
pub use error::Error;
pub use inventory::{Gap, ListedBackup, Span, list, verify};
pub use manifest::{BackupKind, Summary};
pub use plan::RestoreOptions;
pub use preflight::NodeSpace;
pub use prune::{PruneOptions, PruneOutcome, prune};
pub use restore::{RestoreOutcome, RestoredLog, abort_restore, restore};
pub use store::{Store, block_on};

use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use std::time::Duration;

type Result<T> = std::result::Result<T, Error>;

/// The maximum number of partitions or files that are transferred concurrently.
const COPIES_MAX: usize = 4;
/// The maximum number of concurrent list or delete requests to the destination.
const LISTINGS_MAX: usize = 32;
/// The maximum number of concurrent small requests to the cluster.
const REQUESTS_MAX: usize = 256;
/// The maximum number of attempts at a backup or a prune. An attempt starts over if a concurrent operation finishes
/// first.
const ATTEMPTS_MAX: u32 = 8;

/// A receiver of progress updates from a long-running operation.
pub trait Progress {
    /// Begins a stage that will transfer about `bytes` bytes.
    fn begin_stage(&self, title: &str, bytes: u64);
    /// Reports that another `bytes` bytes were transferred.
    fn on_transferred(&self, bytes: u64);
}

/// Returns the backoff delays between retries during an outage. They double from 50 ms up to 4 s, and add up to two
/// minutes.
fn retry_delays() -> impl Iterator<Item = Duration> {
    (0..36).map(|attempt| Duration::from_millis(4000.min(50 << attempt)))
}

/// Runs up to `concurrency` tasks at a time, and stops at the first failure. Returns the results in task order.
async fn run_concurrently<T>(
    concurrency: usize,
    tasks: impl Iterator<Item = impl Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    /// This inner function is not generic, so it is compiled only once.
    async fn run(
        concurrency: usize,
        tasks: &mut dyn Iterator<Item = LocalBoxFuture<'_, Result<()>>>,
    ) -> Result<()> {
        stream::iter(tasks).buffer_unordered(concurrency).try_collect().await
    }
    let results = &std::cell::RefCell::new(Vec::new());
    let mut tasks = tasks.enumerate().map(|(index, task)| {
        results.borrow_mut().push(None);
        async move { task.await.map(|result| results.borrow_mut()[index] = Some(result)) }.boxed_local()
    });
    run(concurrency, &mut tasks).await?;
    Ok(results.take().into_iter().flatten().collect())
}
