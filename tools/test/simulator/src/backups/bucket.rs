//! An object store in memory, with the faults that the backup crate expects of S3.
//!
//! A request and its response each take simulated time, and either may be lost. A put or a deletion whose sender has
//! given up or died may still take effect up to two seconds later. Some requests are denied, which ends their command.
//! The bucket never loses or corrupts an object.

use crate::time::{MILLISECOND, SECOND};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tidelog_backup::Store;
use tidelog_net::client::{Client, Cluster};
use tidelog_sim::Random;

const LOST: &str = "bucket: a request or response is lost";
const DENIED: &str = "bucket: a request is denied";
const LATE: &str = "bucket: a change takes effect late";
/// The names of the bucket's faults in reports.
pub(super) const FAULT_NAMES: [&str; 3] = [LOST, DENIED, LATE];

const LATENCY_NS: (u64, u64) = (MILLISECOND / 5, 4 * MILLISECOND);
/// The latency of a slow message. Other commands can run from start to end meanwhile.
const SLOW_LATENCY_NS: (u64, u64) = (50 * MILLISECOND, SECOND);
const LATE_NS: (u64, u64) = (MILLISECOND, 2 * SECOND);

/// A put, or a deletion if `put` is `None`.
#[derive(Debug)]
struct Change {
    path: Path,
    put: Option<(PutPayload, PutOptions)>,
    sender: usize,
    /// The time at which the change takes effect if its sender no longer waits for it.
    late_at_ns: u64,
}

#[derive(Debug)]
struct State {
    objects: InMemory,
    random: Random,
    now_ns: u64,
    /// One in this many messages is lost. `None` once the faults have ended.
    lose_one_in: Option<u64>,
    /// The changes that were sent and have not taken effect, by random ids.
    in_flight: BTreeMap<u64, Change>,
    /// The sender of each object's last successful put.
    writers: BTreeMap<Path, usize>,
    /// The faults since the last call of `take_faults`.
    faults: Vec<&'static str>,
}

impl State {
    fn apply(&mut self, Change { path, put, sender, .. }: Change) -> Result<Option<PutResult>> {
        let Some((bytes, options)) = put else {
            return immediately(self.objects.delete(&path)).map(|()| None);
        };
        let result = immediately(self.objects.put_opts(&path, bytes, options))?;
        self.writers.insert(path, sender);
        Ok(Some(result))
    }
}

/// Returns the result of a call that uses nothing but objects in memory.
pub(super) fn immediately<T>(call: impl Future<Output = T>) -> T {
    let mut call = std::pin::pin!(call);
    // A stream of concurrent calls may yield although none of them waits.
    std::iter::repeat_with(|| call.as_mut().now_or_never())
        .flatten()
        .next()
        .expect("the iterator is infinite")
}

/// A bucket. Clones share its objects.
#[derive(Clone, Debug)]
pub(super) struct Bucket(Arc<Mutex<State>>);

impl Bucket {
    pub(super) fn new(random: Random) -> Bucket {
        Bucket::with_objects(InMemory::new(), random)
    }

    fn with_objects(objects: InMemory, mut random: Random) -> Bucket {
        let lose_one_in = Some(16 << (2 * random.below(3)));
        let (in_flight, writers, faults) = Default::default();
        let state = State { objects, random, now_ns: 0, lose_one_in, in_flight, writers, faults };
        Bucket(Arc::new(Mutex::new(state)))
    }

    /// Returns an independent bucket with the same objects, and with new faults.
    pub(super) fn fork(&self, random: Random) -> Bucket {
        Bucket::with_objects(self.lock().objects.fork(), random)
    }

    /// Returns a destination whose requests suffer the faults, and wait on the clock of `client`. The number `sender`
    /// identifies its puts.
    pub(super) fn connect(&self, client: &Client, sender: usize) -> Store {
        let cluster = client.cluster();
        let connection = Connection { bucket: self.clone(), cluster: cluster.clone(), sender };
        Store::new(Arc::new(connection), "bucket", move |delay| {
            let cluster = cluster.clone();
            async move { cluster.backend().clock().sleep(delay).await }
        })
    }

    /// Returns a destination whose requests succeed [`immediately`].
    pub(super) fn inspect(&self) -> Store {
        Store::new(Arc::new(self.lock().objects.clone()), "bucket", |_| async {})
    }

    /// Sets the true time, and applies the late changes that are due.
    pub(super) fn set_time(&self, now_ns: u64) {
        let mut state = self.lock();
        state.now_ns = now_ns;
        let due = Vec::from_iter(state.in_flight.extract_if(.., |_, change| change.late_at_ns <= now_ns));
        for (_, change) in due {
            state.faults.push(LATE);
            drop(state.apply(change));
        }
    }

    pub(super) fn end_faults(&self) {
        self.lock().lose_one_in = None;
    }

    /// Returns the names of the faults since the last call, once for each occurrence.
    pub(super) fn take_faults(&self) -> Vec<&'static str> {
        std::mem::take(&mut self.lock().faults)
    }

    /// Returns the sender that wrote the manifest of a backup. `docs/internals/formats/backup.md` gives its path.
    pub(super) fn writer_of(&self, backup: u64) -> Option<usize> {
        self.lock().writers.get(&Path::from(format!("backups/{backup:08}.json"))).copied()
    }

    /// Returns the total size of all files, except for those of the history.
    pub(super) fn data_bytes(&self) -> u64 {
        let files: Vec<_> = immediately(self.lock().objects.list(None).collect());
        let data_files = files.iter().flatten().filter(|file| !file.location.as_ref().starts_with("backups"));
        data_files.map(|file| file.size).sum()
    }

    /// Returns the largest decoded size of any file, which is the third field from the end of its name.
    pub(super) fn content_bytes_max(&self) -> usize {
        let files: Vec<_> = immediately(self.lock().objects.list(None).collect());
        let content_bytes = |file: &ObjectMeta| file.location.as_ref().rsplit('-').nth(2)?.parse().ok();
        files.iter().flatten().filter_map(content_bytes).max().unwrap_or(0)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One command's access to a bucket.
#[derive(Clone, Debug)]
struct Connection {
    bucket: Bucket,
    /// Provides the clock of the command's process.
    cluster: Cluster,
    sender: usize,
}

fn no_response() -> Error {
    Error::Generic { store: "bucket", source: "no response".into() }
}

impl Connection {
    /// Lets a request or a response travel.
    async fn travel(&self) -> Result<()> {
        let (latency_ns, is_lost) = {
            let State { random, lose_one_in, faults, .. } = &mut *self.bucket.lock();
            let is_slow = lose_one_in.is_some() && random.below(200) == 0;
            let is_lost = lose_one_in.is_some_and(|odds| random.below(odds) == 0);
            faults.extend(is_lost.then_some(LOST));
            (random.between(if is_slow { SLOW_LATENCY_NS } else { LATENCY_NS }), is_lost)
        };
        self.cluster.backend().clock().sleep(Duration::from_nanos(latency_ns)).await;
        if is_lost { Err(no_response()) } else { Ok(()) }
    }

    fn check_permission(&self) -> Result<()> {
        let mut state = self.bucket.lock();
        if state.lose_one_in.is_none() || state.random.below(400) != 0 {
            return Ok(());
        }
        state.faults.push(DENIED);
        Err(Error::PermissionDenied { path: String::new(), source: "the credentials have expired".into() })
    }

    async fn read<T>(&self, request: impl FnOnce(&InMemory) -> Result<T>) -> Result<T> {
        self.check_permission()?;
        self.travel().await?;
        let result = request(&self.bucket.lock().objects);
        self.travel().await.and(result)
    }

    async fn change(&self, path: Path, put: Option<(PutPayload, PutOptions)>) -> Result<Option<PutResult>> {
        self.check_permission()?;
        let id = {
            let mut state = self.bucket.lock();
            let id = state.random.bits();
            let has_faults = state.lose_one_in.is_some();
            let late_at_ns = if has_faults { state.now_ns + state.random.between(LATE_NS) } else { u64::MAX };
            state.in_flight.insert(id, Change { path, put, sender: self.sender, late_at_ns });
            id
        };
        self.travel().await?;
        let result = {
            let mut state = self.bucket.lock();
            let change = state.in_flight.remove(&id).ok_or_else(no_response)?;
            state.apply(change)
        };
        self.travel().await.and(result)
    }
}

impl std::fmt::Display for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("bucket")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Connection {
    async fn put_opts(&self, path: &Path, bytes: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.change(path.clone(), Some((bytes, options))).await?.ok_or_else(no_response)
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.read(|objects| immediately(objects.get_opts(path, options))).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let connection = self.clone();
        let delete = move |path: Path| {
            let connection = connection.clone();
            async move { connection.change(path.clone(), None).await.map(|_| path) }
        };
        paths.and_then(delete).boxed()
    }

    fn list(&self, dir: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let connection = self.clone();
        let dir = dir.cloned();
        async move { connection.read(|objects| Ok(objects.list(dir.as_ref()))).await }
            .try_flatten_stream()
            .boxed()
    }

    async fn list_with_delimiter(&self, dir: Option<&Path>) -> Result<ListResult> {
        self.read(|objects| immediately(objects.list_with_delimiter(dir))).await
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        panic!("a backup writes each file with a single request")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        panic!("a backup never copies a file")
    }
}
