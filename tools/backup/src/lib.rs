//! Backups of a running cluster, in a directory or in S3, and their restoration.
//!
//! | Module | Content |
//! |---|---|
//! | `file`, `codec`, `store` | the names of files; their compression and encryption; the requests to a destination |
//! | `chain`, `manifest` | the chunks that lead to a partition's end; the description of one backup |
//! | `sequence`, `needs` | the order of a destination's backups and prunes; the files that backups need |
//! | `remote`, `nodes` | the requests to a partition; the nodes that answer, and their time |
//! | `create`, `copy`, `holds` | taking a backup; one partition of it; the cursors that keep its records meanwhile |
//! | `inventory`, `prune` | listing and verifying backups; removing them |
//! | `plan`, `preflight`, `restore` | the records that are restored; the checks before any change; the import |
//!
//! - **Guarantees.** A backup exists only when all of its files do. A restore changes nothing before it has verified them.
//!   Every call can be killed at any point, and goes on when it is made again.
//! - **Not known here.** Shards and WALs: this crate is a client. It takes its time from the client, so it also runs
//!   in a simulated cluster. Only a directory and S3 need [`block_on`].
//!
//! `docs/design/backup.md` gives the reasons, and `docs/formats/backup.md` the bytes.

mod chain;
mod codec;
mod copy;
mod create;
#[cfg_attr(not(feature = "encryption"), path = "no_encryption.rs")]
mod encryption;
mod error;
mod file;
mod holds;
mod inventory;
mod manifest;
mod needs;
mod nodes;
mod plan;
mod preflight;
mod prune;
mod remote;
mod restore;
mod sequence;
mod store;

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

/// The most partitions or files whose bytes are on their way.
const COPIES_MAX: usize = 4;
/// The most listings or deletions that are on their way.
const LISTINGS_MAX: usize = 32;
/// The most small requests to the cluster that are on their way.
const REQUESTS_MAX: usize = 256;
/// The most runs of a backup or a prune that others overtake.
const RUNS_MAX: u32 = 8;

/// The receiver of a long call's progress.
pub trait Progress {
    /// A stage begins that moves about so many bytes.
    fn stage(&self, title: &str, bytes: u64);
    /// So many more bytes were moved.
    fn moved(&self, bytes: u64);
}

/// The pauses between the attempts during an outage. They add up to two minutes.
fn pauses() -> impl Iterator<Item = Duration> {
    (0..36).map(|attempt| Duration::from_millis(4000.min(50 << attempt)))
}

/// Runs up to `at_once` tasks at a time, until one fails. Returns their results in the order of the tasks.
async fn each<T>(
    at_once: usize,
    tasks: impl Iterator<Item = impl Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    /// It has no type parameter, so it is compiled once.
    async fn run(
        at_once: usize,
        tasks: &mut dyn Iterator<Item = LocalBoxFuture<'_, Result<()>>>,
    ) -> Result<()> {
        stream::iter(tasks).buffer_unordered(at_once).try_collect().await
    }
    let results = &std::cell::RefCell::new(Vec::new());
    let mut tasks = tasks.enumerate().map(|(number, task)| {
        results.borrow_mut().push(None);
        async move { task.await.map(|result| results.borrow_mut()[number] = Some(result)) }.boxed_local()
    });
    run(at_once, &mut tasks).await?;
    Ok(results.take().into_iter().flatten().collect())
}
