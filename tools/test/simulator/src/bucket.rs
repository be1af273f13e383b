//! An object store in memory, with the faults that backups and the archive expect of S3.
//!
//! A request and its response each take simulated time, and either may be lost. A put or a deletion whose sender has
//! given up or died may still take effect up to two seconds later. Some requests are denied, which ends their command.
//!
//! The bucket of an archive also has outages, for all nodes or for one, loses or corrupts new chunks although it
//! acknowledges them, and corrupts downloads. No bucket ever loses or corrupts an object that it has stored correctly.

use crate::time::{MILLISECOND, SECOND};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tidelog_backup::Store;
use tidelog_net::client::{Client, Cluster};
use tidelog_sim::Random;

const LOST: &str = "bucket: a request or response is lost";
const DENIED: &str = "bucket: a request is denied";
const LATE: &str = "bucket: a change takes effect late";
/// The names of the bucket's faults in reports.
pub(crate) const FAULT_NAMES: [&str; 3] = [LOST, DENIED, LATE];
const OUTAGE: &str = "bucket: an outage";
const CUT_OFF: &str = "bucket: one node is cut off";
const UPLOAD_LOST: &str = "bucket: an acknowledged upload is lost";
const UPLOAD_CORRUPT: &str = "bucket: an upload is corrupted";
const DOWNLOAD_CORRUPT: &str = "bucket: a download is corrupted";
pub(crate) const ARCHIVE_FAULT_NAMES: [&str; 5] =
    [OUTAGE, CUT_OFF, UPLOAD_LOST, UPLOAD_CORRUPT, DOWNLOAD_CORRUPT];

const OUTAGE_NS: (u64, u64) = (100 * MILLISECOND, 2 * SECOND);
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
    /// `None` for the bucket of backups.
    archive: Option<ArchiveState>,
}

#[derive(Debug, Default)]
struct ArchiveState {
    outage_end_ns: u64,
    /// A sender that cannot reach the bucket, and the time at which it can again.
    cut_off: (usize, u64),
    /// The objects that have the bytes which were sent.
    intact: BTreeSet<String>,
    /// The objects that were deleted since the last call of `take_deletions`.
    deletions: Vec<String>,
}

/// Whether an object of an archive is a chunk, and not one of its small notes.
fn is_chunk(path: &Path) -> bool {
    path.filename().is_some_and(|name| name.starts_with('0'))
}

impl State {
    fn apply(&mut self, Change { path, put, sender, .. }: Change) -> Result<Option<PutResult>> {
        let Some((mut bytes, options)) = put else {
            if let Some(archive) = &mut self.archive {
                archive.intact.remove(path.as_ref());
                archive.deletions.push(path.to_string());
            }
            return immediately(self.objects.delete(&path)).map(|()| None);
        };
        let is_new_chunk = is_chunk(&path) && options.mode == PutMode::Create;
        if is_new_chunk && self.draw_archive_fault(UPLOAD_LOST, 60) {
            return immediately(InMemory::new().put_opts(&path, bytes, options)).map(Some);
        }
        let is_corrupt = is_new_chunk && self.draw_archive_fault(UPLOAD_CORRUPT, 25);
        if is_corrupt {
            bytes = self.with_flipped_bit(bytes);
        }
        let result = immediately(self.objects.put_opts(&path, bytes, options))?;
        if let Some(archive) = self.archive.as_mut().filter(|_| !is_corrupt) {
            archive.intact.insert(path.to_string());
        }
        self.writers.insert(path, sender);
        Ok(Some(result))
    }

    fn get(&mut self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let mut objects = self.objects.clone();
        if is_chunk(path) && self.draw_archive_fault(DOWNLOAD_CORRUPT, 50) {
            let bytes = immediately(immediately(objects.get(path))?.bytes())?;
            objects = InMemory::new();
            immediately(objects.put(path, self.with_flipped_bit(bytes.into())))?;
        }
        immediately(objects.get_opts(path, options))
    }

    /// Decides whether a fault of an archive's bucket occurs, which it does in one of `odds` cases.
    fn draw_archive_fault(&mut self, name: &'static str, odds: u64) -> bool {
        let occurs = self.archive.is_some() && self.lose_one_in.is_some() && self.random.below(odds) == 0;
        self.faults.extend(occurs.then_some(name));
        occurs
    }

    fn is_down_for(&mut self, sender: usize) -> bool {
        let [is_outage, is_cut] = [OUTAGE, CUT_OFF].map(|name| self.draw_archive_fault(name, 2_000));
        let Some(archive) = self.archive.as_mut() else { return false };
        if is_outage {
            archive.outage_end_ns = self.now_ns + self.random.between(OUTAGE_NS);
        }
        if is_cut {
            archive.cut_off = (sender, self.now_ns + 2 * self.random.between(OUTAGE_NS));
        }
        self.now_ns < archive.outage_end_ns || archive.cut_off.0 == sender && self.now_ns < archive.cut_off.1
    }

    fn with_flipped_bit(&mut self, payload: PutPayload) -> PutPayload {
        let mut bytes = bytes::Bytes::from(payload).to_vec();
        let position = self.random.below(bytes.len() as u64) as usize;
        bytes[position] ^= 1;
        bytes.into()
    }
}

/// Returns the result of a call that uses nothing but objects in memory.
pub(crate) fn immediately<T>(call: impl Future<Output = T>) -> T {
    let mut call = std::pin::pin!(call);
    // A stream of concurrent calls may yield although none of them waits.
    std::iter::repeat_with(|| call.as_mut().now_or_never())
        .flatten()
        .next()
        .expect("the iterator is infinite")
}

/// A bucket. Clones share its objects.
#[derive(Clone, Debug)]
pub(crate) struct Bucket(Arc<Mutex<State>>);

impl Bucket {
    pub(crate) fn new(random: Random) -> Bucket {
        Bucket::with_objects(InMemory::new(), random)
    }

    pub(crate) fn for_archive(random: Random) -> Bucket {
        let bucket = Bucket::new(random);
        let mut state = bucket.lock();
        // An upload needs about ten messages, and the archive pauses after each failure.
        state.lose_one_in = state.lose_one_in.map(|odds| 2 * odds);
        state.archive = Some(ArchiveState::default());
        drop(state);
        bucket
    }

    fn with_objects(objects: InMemory, mut random: Random) -> Bucket {
        let lose_one_in = Some(16 << (2 * random.below(3)));
        let (in_flight, writers, faults) = Default::default();
        let state =
            State { objects, random, now_ns: 0, lose_one_in, in_flight, writers, faults, archive: None };
        Bucket(Arc::new(Mutex::new(state)))
    }

    /// Returns an independent bucket with the same objects, and with new faults.
    pub(crate) fn fork(&self, random: Random) -> Bucket {
        Bucket::with_objects(self.lock().objects.fork(), random)
    }

    /// Returns a destination whose requests suffer the faults, and wait on the clock of `client`. The number `sender`
    /// identifies its puts.
    pub(crate) fn connect(&self, client: &Client, sender: usize) -> Store {
        let cluster = client.cluster();
        Store::new(self.objects(cluster.clone(), sender), "bucket", move |delay| {
            let cluster = cluster.clone();
            async move { cluster.backend().clock().sleep(delay).await }
        })
    }

    /// Like [`Bucket::connect`], for an archive.
    pub(crate) fn objects(&self, cluster: Cluster, sender: usize) -> Arc<dyn ObjectStore> {
        Arc::new(Connection { bucket: self.clone(), cluster, sender })
    }

    /// Returns the paths of an archive's intact objects that have this prefix, in order.
    pub(crate) fn intact_paths(&self, prefix: &str) -> Vec<String> {
        let state = self.lock();
        let paths = state.archive.iter().flat_map(|archive| &archive.intact);
        paths.filter(|path| path.starts_with(prefix)).cloned().collect()
    }

    /// Returns the paths of the objects that an archive has deleted since the last call.
    pub(crate) fn take_deletions(&self) -> Vec<String> {
        self.lock().archive.as_mut().map_or_default(|archive| std::mem::take(&mut archive.deletions))
    }

    /// Returns a destination whose requests succeed [`immediately`].
    pub(crate) fn inspect(&self) -> Store {
        Store::new(Arc::new(self.lock().objects.clone()), "bucket", |_| async {})
    }

    /// Sets the true time, and applies the late changes that are due.
    pub(crate) fn set_time(&self, now_ns: u64) {
        let mut state = self.lock();
        state.now_ns = now_ns;
        let due = Vec::from_iter(state.in_flight.extract_if(.., |_, change| change.late_at_ns <= now_ns));
        for (_, change) in due {
            state.faults.push(LATE);
            drop(state.apply(change));
        }
    }

    pub(crate) fn end_faults(&self) {
        let mut state = self.lock();
        state.lose_one_in = None;
        state
            .archive
            .iter_mut()
            .for_each(|archive| (archive.outage_end_ns, archive.cut_off) = Default::default());
    }

    /// Keeps a sender from reaching an archive's bucket until [`Self::end_faults`].
    pub(crate) fn cut_off(&self, sender: usize) {
        self.lock().archive.iter_mut().for_each(|archive| archive.cut_off = (sender, u64::MAX));
    }

    /// Returns the names of the faults since the last call, once for each occurrence.
    pub(crate) fn take_faults(&self) -> Vec<&'static str> {
        std::mem::take(&mut self.lock().faults)
    }

    /// Returns the sender that wrote the manifest of a backup. `docs/internals/formats/backup.md` gives its path.
    pub(crate) fn writer_of(&self, backup: u64) -> Option<usize> {
        self.lock().writers.get(&Path::from(format!("backups/{backup:08}.json"))).copied()
    }

    /// Returns the total size of all files, except for those of the history.
    pub(crate) fn data_bytes(&self) -> u64 {
        let files: Vec<_> = immediately(self.lock().objects.list(None).collect());
        let data_files = files.iter().flatten().filter(|file| !file.location.as_ref().starts_with("backups"));
        data_files.map(|file| file.size).sum()
    }

    /// Returns the largest decoded size of any file, which is the third field from the end of its name.
    pub(crate) fn content_bytes_max(&self) -> usize {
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
            let mut state = self.bucket.lock();
            let is_down = state.is_down_for(self.sender);
            let State { random, lose_one_in, faults, .. } = &mut *state;
            let is_slow = lose_one_in.is_some() && random.below(200) == 0;
            let is_lost = lose_one_in.is_some_and(|odds| random.below(odds) == 0);
            faults.extend(is_lost.then_some(LOST));
            (random.between(if is_slow { SLOW_LATENCY_NS } else { LATENCY_NS }), is_lost || is_down)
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

    async fn read<T>(&self, request: impl FnOnce(&mut State) -> Result<T>) -> Result<T> {
        self.check_permission()?;
        self.travel().await?;
        let result = request(&mut self.bucket.lock());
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
        self.read(|state| state.get(path, options)).await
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
        async move { connection.read(|state| Ok(state.objects.list(dir.as_ref()))).await }
            .try_flatten_stream()
            .boxed()
    }

    async fn list_with_delimiter(&self, dir: Option<&Path>) -> Result<ListResult> {
        self.read(|state| immediately(state.objects.list_with_delimiter(dir))).await
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        panic!("each object is written with a single request")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        panic!("no object is ever copied")
    }
}
