//! Tiered storage for Tidelog: the *archive* moves the old records of a node's logs to a bucket, and reads them back.
//! Readers see one log, wherever its records are.
//!
//! The program `tidelog` always runs the archive. An application that embeds a node [attaches](attach) it to every node
//! of the cluster. It is a crate of its own, so that other applications do not link tokio. The cargo feature `s3` adds
//! buckets in S3; without it, the bucket must be a directory.
//!
//! - **Guarantees.** A record leaves the nodes' disks only after its upload has been read back and compared. An object
//!   is deleted at the earliest a day after its records were removed from the log, unless the log is deleted. A bucket
//!   that fails makes archived records unavailable, and never makes a reader skip them.
//! - **Failures.** Everything is retried, and a lasting failure raises the alarm `archive_failing`.
//!
//! `docs/operations/tiered-storage.md` describes the set-up, and `docs/internals/design/tiering.md` the design.
//!
//! # Examples
//! ```
//! # let (dir, bucket) = (tempfile::tempdir()?, tempfile::tempdir()?);
//! use tidelog::{Config, LogOptions};
//! let engine = tidelog_archive::attach(tidelog::open(Config::single(dir.path()))).wait()?;
//! let cluster = engine.cluster();
//! cluster.set_archive(bucket.path().to_str()).wait()?; // or Some("s3://BUCKET/PREFIX")
//! let events = cluster.create_log("events", LogOptions::until_trimmed().local_retention_bytes(1 << 30)).wait()?;
//! events.partition(0).append("kept for ever").wait()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod access;
mod archiver;
mod bucket;
mod chunk;
mod collector;
mod index;
mod node;
mod policy;
mod reader;
#[doc(hidden)]
pub mod store;
mod upload;

use archiver::Archiver;
use bucket::Buckets;
use futures_util::future::{LocalBoxFuture, join4, select};
use node::LocalNode;
use reader::Reader;
use std::sync::Arc;
use std::time::Duration;
use store::Store;
use tidelog_node::embedded::Opening;
use tidelog_node::internal::engine::{BucketAccess, Handles, Service};
use tidelog_node::{Cluster, Engine, EngineError};
use tidelog_protocol::ArchiveReport;
use tidelog_types::filled;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why some work has failed, as a message for the operator. All work is retried, whatever the reason.
type Failure = String;

/// Makes a node run the archive on a thread of its own, from the moment when it serves its logs until it has stopped.
/// The thread is idle unless the cluster has a bucket.
pub fn attach(opening: Opening) -> Opening {
    opening.attach(Arc::new(ArchiveThread));
    opening
}

struct ArchiveThread;

impl Service for ArchiveThread {
    fn start(&self, engine: Engine) -> Result<(), EngineError> {
        let serving = engine.wait_serving(|_| {});
        let ended = engine.ended();
        let archive = run(engine.handles(), engine.cluster(), Options::default(), Store::open);
        let spawn = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            std::thread::Builder::new().name("archive".into()).spawn(move || {
                if serving.wait().is_ok() {
                    drop(runtime.block_on(select(ended, archive())));
                }
                // A call to a file system that hangs must not keep the thread.
                runtime.shutdown_background();
            })
        };
        spawn().map(drop).map_err(|error| EngineError::Host {
            reason: format!("cannot start the thread of the archive: {error}"),
        })
    }
}

/// The sizes and times of an archive. Only tests change them, to make rare paths common.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The size of the entries at which an object is full.
    pub chunk_bytes: usize,
    /// The size of the entries in a frame, which is the unit of a download.
    pub frame_bytes: usize,
    /// The number of names that one listing returns.
    pub listing_len: usize,
    /// How long an object stays after its records were removed from the log.
    pub deletion_delay: Duration,
    /// The interval between two checks of a working bucket.
    pub check_interval: Duration,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            chunk_bytes: 8 << 20,
            frame_bytes: 128 << 10,
            listing_len: 256,
            deletion_delay: Duration::from_secs(24 * 3600),
            check_interval: Duration::from_secs(10),
        }
    }
}

/// Returns a function that starts the archive of a node, on any single-threaded executor. Its future never ends.
/// `cluster` must reach the consistent core, and provides the clock. The shards queue their reads from this call on.
#[doc(hidden)]
pub fn run(
    handles: Handles,
    cluster: Cluster,
    options: Options,
    open_store: impl Fn(&str) -> Result<Store, String> + Send + 'static,
) -> impl FnOnce() -> LocalBoxFuture<'static, ()> + Send {
    let reads = handles.archive_reads();
    handles.set_bucket_access(BucketAccess::Uncertain);
    handles.publish_archive_report(ArchiveReport::default());
    move || {
        Box::pin(async move {
            let node = LocalNode::new(handles, cluster, options);
            let buckets = Buckets::new(&node, Box::new(open_store));
            let reader = Reader::new(&node, &buckets);
            let archiver = Archiver::new(&node, &buckets, &reader);
            join4(
                buckets.watch(),
                reader.run(reads),
                archiver.run(),
                report(&node, &buckets, &reader, &archiver),
            )
            .await;
        })
    }
}

async fn report(node: &LocalNode, buckets: &Buckets<'_>, reader: &Reader<'_>, archiver: &Archiver<'_>) {
    loop {
        let sizes = archiver.sizes();
        let traffic = &node.traffic;
        node.handles.publish_archive_report(filled!(ArchiveReport {
            archived_bytes: sizes.archived,
            local_bytes: sizes.local,
            backlog_bytes: sizes.backlog,
            uploaded_bytes: traffic.uploaded_bytes.get(),
            downloaded_bytes: traffic.downloaded_bytes.get(),
            read_bytes: traffic.read_bytes.get(),
            requests: traffic.requests.get(),
            failures: traffic.failures.get(),
            problem: buckets.problem().or_else(|| reader.problem()).or_else(|| archiver.problem()),
        }));
        node.sleep(REPORT_INTERVAL).await;
    }
}
