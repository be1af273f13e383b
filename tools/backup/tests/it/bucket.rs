//! A store whose requests take simulated time, lose their answers, and take effect long after their caller has gone.

use crate::rig::Destination;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::*;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tidelog_backup::Store;
use tidelog_client::Cluster;
use tidelog_testing::TestCluster;
use tidelog_types::Monotonic;

/// A put, or a deletion.
type Change = (Path, Option<(PutPayload, PutOptions)>);

#[derive(Clone, Debug)]
pub(crate) struct Bucket {
    objects: Arc<InMemory>,
    /// It has the clock.
    cluster: Cluster,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
pub(crate) struct State {
    random: Xoshiro256PlusPlus,
    /// The changes that were sent and have not taken effect, in a random order.
    sent: BTreeMap<u64, Change>,
    back_at: Monotonic,
    /// Whether every deletion is late.
    pub(crate) delays_deletions: bool,
}

fn no_answer() -> Error {
    Error::Generic { store: "bucket", source: "no answer".into() }
}

impl Bucket {
    /// Returns a bucket with the files of `sound`, and a destination that uses it.
    pub(crate) fn before(sound: &Destination, cluster: &TestCluster, seed: u64) -> (Bucket, Destination) {
        let random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let state = State { random, sent: BTreeMap::new(), back_at: Monotonic(0), delays_deletions: false };
        let bucket = Bucket {
            objects: sound.objects.clone(),
            cluster: cluster.client().cluster(),
            state: Arc::new(state.into()),
        };
        let (mut faulty, cluster) = (Destination::new(), bucket.cluster.clone());
        faulty.store = Store::of(Arc::new(bucket.clone()), "bucket", move |time| {
            let cluster = cluster.clone();
            async move { cluster.backend().clock().sleep(time).await }
        });
        (bucket, faulty)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(crate) fn below(&self, limit: u64) -> u64 {
        self.state().random.next_u64() % limit
    }

    pub(crate) fn fail_for(&self, time: Duration) {
        self.state().back_at = self.cluster.backend().clock().now().after(time);
    }

    /// Lets one of the sent changes take effect. Returns false if there is none.
    pub(crate) fn complete_one(&self) -> bool {
        self.state().sent.pop_first().map(|(_, change)| self.apply(change)).is_some()
    }

    fn apply(&self, (path, put): Change) -> Result<Option<PutResult>> {
        match put {
            Some((bytes, options)) => {
                self.objects.put_opts(&path, bytes, options).now_or_never().unwrap().map(Some)
            }
            None => self.objects.delete(&path).now_or_never().unwrap().map(|()| None),
        }
    }

    /// The way of a request or of an answer.
    async fn travel(&self) -> Result<()> {
        let clock = self.cluster.backend().clock();
        clock.sleep(Duration::from_millis(1 + self.below(20))).await;
        if self.below(8) == 0 || clock.now() < self.state().back_at { Err(no_answer()) } else { Ok(()) }
    }

    async fn change(&self, change: Change) -> Result<Option<PutResult>> {
        let (id, is_late) = (self.below(u64::MAX), change.1.is_none() && self.state().delays_deletions);
        self.state().sent.insert(id, change);
        if is_late {
            return Ok(None);
        }
        self.travel().await?;
        let change = self.state().sent.remove(&id).ok_or_else(no_answer)?;
        let answer = self.apply(change);
        self.travel().await.and(answer)
    }
}

impl std::fmt::Display for Bucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("bucket")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(&self, path: &Path, bytes: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.change((path.clone(), Some((bytes, options)))).await.map(Option::unwrap)
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.travel().await?;
        self.objects.get_opts(path, options).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let (bucket, delete) = (self.clone(), async |it: Bucket, path: Path| {
            it.change((path.clone(), None)).await.map(|_| path)
        });
        paths.and_then(move |path| delete(bucket.clone(), path)).boxed()
    }

    fn list(&self, dir: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (bucket, dir) = (self.clone(), dir.cloned());
        async move { bucket.travel().await.map(|()| bucket.objects.list(dir.as_ref())) }
            .try_flatten_stream()
            .boxed()
    }

    async fn list_with_delimiter(&self, dir: Option<&Path>) -> Result<ListResult> {
        self.travel().await?;
        self.objects.list_with_delimiter(dir).await
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        panic!("a backup writes each file with one request")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        panic!("a backup copies no file")
    }
}
