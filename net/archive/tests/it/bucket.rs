//! An object store in memory, whose requests take simulated time and can suffer a [`Fault`].

use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::*;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tidelog::Cluster;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    None,
    Down,
    /// Each message takes this many milliseconds.
    Slow(u64),
    /// A put of a chunk takes 12 seconds for each such put that is in progress.
    SlowLink,
    Full,
    Denied,
    /// Only this node is denied.
    DeniedTo(u64),
    /// A put of a chunk succeeds, but stores a flipped bit.
    CorruptsUploads,
    /// A put of a chunk succeeds, but stores nothing.
    LosesUploads,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) fault: Fault,
    random: Xoshiro256PlusPlus,
}

#[derive(Clone, Debug)]
pub(crate) struct FaultyBucket {
    pub(crate) objects: Arc<InMemory>,
    /// The node that sends the requests.
    node: u64,
    /// Provides the simulated clock.
    cluster: Cluster,
    state: Arc<Mutex<State>>,
    /// Each put that waits for the slow link holds a reference.
    link: Arc<Arc<()>>,
}

/// Returns the result of a call to objects in memory.
pub(crate) fn immediately<T>(call: impl Future<Output = T>) -> T {
    call.now_or_never().expect("objects in memory never wait")
}

fn failure(reason: &'static str) -> Error {
    Error::Generic { store: "bucket", source: reason.into() }
}

impl FaultyBucket {
    pub(crate) fn new(cluster: Cluster, seed: u64) -> FaultyBucket {
        let random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let state = State { fault: Fault::None, random };
        FaultyBucket {
            objects: Arc::default(),
            node: 0,
            cluster,
            state: Arc::new(state.into()),
            link: Arc::default(),
        }
    }

    pub(crate) fn seen_by(&self, node: u64) -> FaultyBucket {
        FaultyBucket { node, ..self.clone() }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Returns the chunks of all partitions, in the order of their names.
    pub(crate) fn chunks(&self) -> Vec<Path> {
        let objects: Vec<_> = immediately(self.objects.list(None).try_collect()).unwrap();
        objects.into_iter().map(|object| object.location).filter(|path| end_of(path).is_some()).collect()
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        let objects: Vec<_> = immediately(self.objects.list(None).try_collect()).unwrap();
        objects.iter().map(|object| object.size).sum()
    }

    /// Lets a request or a response travel.
    async fn travel(&self) -> Result<()> {
        let (fault, random) = {
            let mut state = self.state();
            (state.fault, state.random.next_u64())
        };
        let ms = if let Fault::Slow(ms) = fault { ms } else { 1 + random % 5 };
        self.cluster.backend().clock().sleep(Duration::from_millis(ms)).await;
        match fault {
            Fault::Down => Err(failure("connection refused")),
            _ if fault == Fault::Denied || fault == Fault::DeniedTo(self.node) => {
                Err(Error::PermissionDenied { path: String::new(), source: "InvalidAccessKeyId".into() })
            }
            _ => Ok(()),
        }
    }
}

/// Returns the offset at which a chunk ends, which is the first field of its name.
pub(crate) fn end_of(path: &Path) -> Option<u64> {
    path.filename()?.split_once('-')?.0.parse().ok()
}

pub(crate) fn with_flipped_bit(bytes: &[u8]) -> PutPayload {
    let mut bytes = bytes.to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    bytes.into()
}

impl std::fmt::Display for FaultyBucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("bucket")
    }
}

#[async_trait::async_trait]
impl ObjectStore for FaultyBucket {
    async fn put_opts(&self, path: &Path, mut bytes: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.travel().await?;
        let fault = self.state().fault;
        let mut objects = Arc::clone(&self.objects);
        match fault {
            Fault::Full => return Err(failure("no space left")),
            Fault::SlowLink if end_of(path).is_some() => {
                let link = Arc::clone(&*self.link);
                for _ in 0..12 {
                    let put_count = Arc::strong_count(&link) as u64 - 1;
                    self.cluster.backend().clock().sleep(Duration::from_secs(put_count)).await;
                }
            }
            Fault::CorruptsUploads if end_of(path).is_some() => {
                bytes = with_flipped_bit(&bytes::Bytes::from(bytes))
            }
            Fault::LosesUploads if end_of(path).is_some() => objects = Arc::default(),
            _ => {}
        }
        let result = objects.put_opts(path, bytes, options).await;
        self.travel().await.and(result)
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.travel().await?;
        self.objects.get_opts(path, options).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let (bucket, delete) = (self.clone(), async |bucket: FaultyBucket, path: Path| {
            bucket.travel().await?;
            bucket.objects.delete(&path).await?;
            bucket.travel().await.map(|()| path)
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
        panic!("the archive writes each object with a single request")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        panic!("the archive never copies an object")
    }
}
