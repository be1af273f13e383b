//! A faulty object store for the backup tests. Its requests take simulated time, can lose their responses, and can take
//! effect long after the caller has given up.

use crate::harness::Destination;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::*;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tidelog_backup::Store;
use tidelog_client::Cluster;
use tidelog_testing::TestCluster;
use tidelog_types::Monotonic;

/// A change to the object at a path: a put, or a deletion if the second element is `None`.
type Mutation = (Path, Option<(PutPayload, PutOptions)>);

#[derive(Clone, Debug)]
pub(crate) struct FaultyBucket {
    objects: Arc<InMemory>,
    /// Provides the simulated clock.
    cluster: Cluster,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
pub(crate) struct State {
    rng: Xoshiro256PlusPlus,
    /// The mutations that have been sent but have not taken effect yet. They are keyed by random ids, so they complete
    /// in random order.
    in_flight: BTreeMap<u64, Mutation>,
    outage_ends_at: Monotonic,
    /// Whether every deletion is acknowledged at once but takes effect only later.
    pub(crate) delays_deletions: bool,
    /// Whether every mutation is denied.
    pub(crate) is_read_only: bool,
}

fn no_response() -> Error {
    Error::Generic { store: "bucket", source: "no answer".into() }
}

impl FaultyBucket {
    /// Returns a faulty bucket that shares its files with `reliable`, and a backup destination that goes through that
    /// bucket. The test can thus inspect the files through `reliable` without faults.
    pub(crate) fn wrap(
        reliable: &Destination,
        cluster: &TestCluster,
        seed: u64,
    ) -> (FaultyBucket, Destination) {
        let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let state = State {
            rng,
            in_flight: BTreeMap::new(),
            outage_ends_at: Monotonic(0),
            delays_deletions: false,
            is_read_only: false,
        };
        let bucket = FaultyBucket {
            objects: reliable.objects.clone(),
            cluster: cluster.client().cluster(),
            state: Arc::new(state.into()),
        };
        let mut faulty_destination = Destination::new();
        let cluster = bucket.cluster.clone();
        faulty_destination.store = Store::new(Arc::new(bucket.clone()), "bucket", move |delay| {
            let cluster = cluster.clone();
            async move { cluster.backend().clock().sleep(delay).await }
        });
        (bucket, faulty_destination)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn random_below(&self, limit: u64) -> u64 {
        self.state().rng.next_u64() % limit
    }

    /// Starts an outage, during which every request fails.
    pub(crate) fn fail_for(&self, duration: Duration) {
        self.state().outage_ends_at = self.cluster.backend().clock().now().after(duration);
    }

    /// Applies one of the in-flight mutations. Returns false if there are none.
    pub(crate) fn apply_one_in_flight(&self) -> bool {
        self.state().in_flight.pop_first().map(|(_, mutation)| self.apply(mutation)).is_some()
    }

    fn apply(&self, (path, put): Mutation) -> Result<Option<PutResult>> {
        match put {
            Some((bytes, options)) => {
                self.objects.put_opts(&path, bytes, options).now_or_never().unwrap().map(Some)
            }
            None => self.objects.delete(&path).now_or_never().unwrap().map(|()| None),
        }
    }

    /// Simulates the network for one request or response: waits for up to 20 ms, and then fails one time in eight, or
    /// always during an outage.
    async fn network_hop(&self) -> Result<()> {
        let clock = self.cluster.backend().clock();
        clock.sleep(Duration::from_millis(1 + self.random_below(20))).await;
        if self.random_below(8) == 0 || clock.now() < self.state().outage_ends_at {
            Err(no_response())
        } else {
            Ok(())
        }
    }

    /// Sends a mutation. If the request fails on its way, the mutation stays in flight, and the test may apply it
    /// later.
    async fn mutate(&self, mutation: Mutation) -> Result<Option<PutResult>> {
        if self.state().is_read_only {
            return Err(Error::PermissionDenied { path: mutation.0.into(), source: "read-only".into() });
        }
        // A mutation without a payload is a deletion.
        let id = self.random_below(u64::MAX);
        let is_delayed_deletion = mutation.1.is_none() && self.state().delays_deletions;
        self.state().in_flight.insert(id, mutation);
        if is_delayed_deletion {
            return Ok(None);
        }
        self.network_hop().await?;
        // If the test has applied the mutation in the meantime, the response is lost.
        let mutation = self.state().in_flight.remove(&id).ok_or_else(no_response)?;
        let result = self.apply(mutation);
        self.network_hop().await.and(result)
    }
}

impl std::fmt::Display for FaultyBucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("bucket")
    }
}

#[async_trait::async_trait]
impl ObjectStore for FaultyBucket {
    async fn put_opts(&self, path: &Path, bytes: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.mutate((path.clone(), Some((bytes, options)))).await.map(Option::unwrap)
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.network_hop().await?;
        self.objects.get_opts(path, options).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let (bucket, delete) = (self.clone(), async |bucket: FaultyBucket, path: Path| {
            bucket.mutate((path.clone(), None)).await.map(|_| path)
        });
        paths.and_then(move |path| delete(bucket.clone(), path)).boxed()
    }

    fn list(&self, dir: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let bucket = self.clone();
        let dir = dir.cloned();
        async move { bucket.network_hop().await.map(|()| bucket.objects.list(dir.as_ref())) }
            .try_flatten_stream()
            .boxed()
    }

    async fn list_with_delimiter(&self, dir: Option<&Path>) -> Result<ListResult> {
        self.network_hop().await?;
        self.objects.list_with_delimiter(dir).await
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        panic!("a backup writes each file with a single request")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        panic!("a backup never copies a file")
    }
}
