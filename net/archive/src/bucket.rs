//! Access to the cluster's bucket.
//!
//! The bucket has an *identity file* with the id of its cluster and a random number, which the consistent core stores
//! too. A [`Bucket`] exists only after that file was checked. So a node never uses a bucket that was emptied, that
//! belongs to another cluster, or that is not the one which the other nodes see under the same name.
//!
//! A request may lose its response, and may take effect at any later time. It is not retried here.

use crate::Failure;
use crate::access::AccessMonitor;
use crate::chunk::Chunk;
use crate::node::{LocalNode, REQUEST_TIMEOUT, count};
use crate::store::{Store, describe};
use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::path::Path;
use object_store::{Error, ObjectStoreExt, PutMode, PutPayload};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tidelog_metadata::{ArchiveBucket, Command};
use tidelog_node::internal::engine::BucketAccess;
use tidelog_protocol::{Request, Write};
use tidelog_types::{Offset, PartitionId};

const IDENTITY_FILE: &str = "tidelog-archive";
/// The maximum size of an object that is not a chunk.
const NOTE_BYTES_MAX: u64 = 256;
/// A failing bucket is checked this many times as often as a working one.
const RECHECKS_PER_INTERVAL: u32 = 10;

pub(crate) fn chunk_path(partition: PartitionId, chunk: &Chunk) -> Path {
    Path::from(format!("{}/{}", partition.0, chunk.name()))
}

type OpenStore = Box<dyn Fn(&str) -> Result<Store, String>>;

/// Follows the cluster's setting, and provides the bucket that it names.
pub(crate) struct Buckets<'a> {
    node: &'a LocalNode,
    open_store: OpenStore,
    current: RefCell<Option<Rc<Bucket<'a>>>>,
    access: RefCell<AccessMonitor>,
}

impl<'a> Buckets<'a> {
    pub(crate) fn new(node: &'a LocalNode, open_store: OpenStore) -> Buckets<'a> {
        let access = AccessMonitor::new(node.options.check_interval).into();
        Buckets { node, open_store, current: RefCell::default(), access }
    }

    /// Checks the bucket regularly, so that a fault is reported before any record needs it. Never returns.
    pub(crate) async fn watch(&self) {
        loop {
            let setting = self.node.catalog().archive().cloned();
            let interval = self.node.options.check_interval;
            let access = if setting.is_some() {
                let result = async { self.get().await?.check_identity().await }.await;
                self.access.borrow_mut().record(result, self.node.now())
            } else {
                // This is no successful check, because a node that has just started may not have the catalog yet.
                self.access.replace(AccessMonitor::new(interval));
                BucketAccess::Uncertain
            };
            self.node.handles.set_bucket_access(access);
            let next_check_at = self.node.now().after(interval);
            loop {
                self.node.sleep(interval / RECHECKS_PER_INTERVAL).await;
                let is_changed = self.node.catalog().archive() != setting.as_ref();
                if is_changed || self.access.borrow().has_failed() || self.node.now() >= next_check_at {
                    break;
                }
            }
        }
    }

    pub(crate) fn problem(&self) -> Option<String> {
        self.access.borrow().problem()
    }

    pub(crate) async fn get(&self) -> Result<Rc<Bucket<'a>>, Failure> {
        let Some(setting) = self.node.catalog().archive().cloned() else {
            return Err("the cluster has no bucket: set one with `tidelog cluster set --archive`".into());
        };
        if let Some(bucket) =
            self.current.borrow().as_ref().filter(|it| it.setting == setting && !it.is_foreign.get())
        {
            return Ok(Rc::clone(bucket));
        }
        let store = (self.open_store)(&setting.url)
            .map_err(|reason| format!("cannot open {}: {reason}", setting.url))?;
        let cluster_id = self.node.cluster_id().await?;
        let mut bucket = Bucket { node: self.node, store, setting, cluster_id, is_foreign: false.into() };
        if bucket.setting.id.is_none() {
            bucket.identify().await?;
        }
        bucket.check_identity().await?;
        Ok(Rc::clone(self.current.borrow_mut().insert(Rc::new(bucket))))
    }
}

pub(crate) struct Bucket<'a> {
    node: &'a LocalNode,
    store: Store,
    setting: ArchiveBucket,
    cluster_id: String,
    /// Whether a later check has found another identity, or none.
    is_foreign: std::cell::Cell<bool>,
}

impl Bucket<'_> {
    /// Gives the bucket an identity unless it has one, and has the consistent core store it.
    async fn identify(&mut self) -> Result<(), Failure> {
        let random = self.node.cluster.backend().clock().unique_id();
        let identity = format!("{} {}\n", self.cluster_id, (random ^ random >> 64) as u64);
        // The objects are listed first, because another node may identify the bucket and upload meanwhile.
        let has_objects = !self.partitions().await?.is_empty();
        if self.read_identity().await?.is_none() {
            // Partition ids repeat between clusters, so foreign chunks would pass for this cluster's.
            if has_objects {
                return Err(self.failure(&format!(
                    "has objects but no identity file {IDENTITY_FILE}, so they may be another cluster's. Choose an \
                     empty bucket or prefix"
                )));
            }
            self.create(&IDENTITY_FILE.into(), identity.into()).await?;
        }
        let id =
            self.read_identity().await?.ok_or_else(|| self.failure("has not stored its identity file"))?;
        let command = Command::IdentifyArchive { url: self.setting.url.clone(), id }.encode().into();
        let core = self.node.cluster.partition_by_id(PartitionId::CORE);
        let identified = async {
            core.request(Request::Write(Write::Command { command }), |_| Ok(())).await?;
            while self.node.catalog().archive() == Some(&self.setting) {
                self.node.sleep(Duration::from_millis(10)).await;
            }
            Ok::<_, tidelog_node::Error>(())
        };
        let outcome = self.node.with_timeout(REQUEST_TIMEOUT, identified).await;
        // Another node may have stored an id first, so only the catalog tells which id counts.
        let setting =
            self.node.catalog().archive().cloned().filter(|it| it.url == self.setting.url && it.id.is_some());
        self.setting = setting.ok_or_else(|| match outcome {
            Some(Err(error)) => format!("the consistent core has not stored the id of the bucket: {error}"),
            _ => "the consistent core has not stored the id of the bucket".into(),
        })?;
        Ok(())
    }

    /// Returns the number in the identity file, if the bucket has that file.
    async fn read_identity(&self) -> Result<Option<u64>, Failure> {
        let Some(text) = self.read_note(&IDENTITY_FILE.into()).await? else { return Ok(None) };
        let fields =
            text.trim_end().split_once(' ').and_then(|(cluster, id)| Some((cluster, id.parse().ok()?)));
        let fault = match fields {
            Some((cluster, id)) if cluster == self.cluster_id => return Ok(Some(id)),
            Some(_) => "belongs to another cluster. Choose another bucket or prefix".into(),
            None => format!("has a corrupt identity file {IDENTITY_FILE}"),
        };
        self.is_foreign.set(true);
        Err(self.failure(&fault))
    }

    pub(crate) async fn check_identity(&self) -> Result<(), Failure> {
        let fault = match self.read_identity().await? {
            id @ Some(_) if id == self.setting.id => return Ok(()),
            Some(_) => {
                "is not the one in which the cluster has archived its records. All nodes must see the same bucket"
            }
            None => {
                "has no identity file. It was emptied, is not mounted, or is not the bucket that the other nodes see"
            }
        };
        self.is_foreign.set(true);
        Err(self.failure(fault))
    }

    fn failure(&self, fault: &str) -> Failure {
        format!("the bucket {} {fault}", self.setting.url)
    }

    /// Describes a hole in a partition's chunks.
    pub(crate) fn hole_failure(&self, partition: PartitionId, records: &str) -> Failure {
        self.failure(&format!("is missing the object with {records}, under the prefix {}", partition.0))
    }

    pub(crate) fn object_failure(&self, path: &Path, fault: &str) -> Failure {
        format!("the object {}/{path} {fault}", self.setting.url.trim_end_matches('/'))
    }

    async fn request<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> Result<T, Failure> {
        count(&self.node.traffic.requests, 1);
        let fault = match self.node.with_timeout(REQUEST_TIMEOUT, request).await {
            Some(Ok(response)) => return Ok(response),
            Some(Err(error @ (Error::PermissionDenied { .. } | Error::Unauthenticated { .. }))) => {
                format!("has rejected this node's credentials: {}", describe(&error))
            }
            Some(Err(error)) => format!("has failed a request: {}", describe(&error)),
            None => format!("has not responded within {} seconds", REQUEST_TIMEOUT.as_secs()),
        };
        count(&self.node.traffic.failures, 1);
        Err(self.failure(&fault))
    }

    /// Writes an object unless it exists. Returns whether it did.
    async fn create(&self, path: &Path, payload: PutPayload) -> Result<bool, Failure> {
        let create = async {
            match self.store.objects.put_opts(path, payload, PutMode::Create.into()).await {
                Err(Error::AlreadyExists { .. }) => Ok(false),
                result => result.map(|_| true),
            }
        };
        self.request(create).await
    }

    pub(crate) async fn put(&self, path: &Path, payload: PutPayload) -> Result<(), Failure> {
        self.request(self.store.objects.put(path, payload)).await.map(drop)
    }

    /// Returns `None` if the object does not exist. An object that exceeds `bytes_max` is returned as empty.
    async fn get(&self, path: &Path, bytes_max: u64) -> Result<Option<Bytes>, Failure> {
        let get = async {
            match self.store.objects.get(path).await {
                Err(Error::NotFound { .. }) => Ok(None),
                Ok(object) if object.meta.size > bytes_max => Ok(Some(Bytes::new())),
                object => object?.bytes().await.map(Some),
            }
        };
        self.request(get).await
    }

    /// Reads a small text.
    pub(crate) async fn read_note(&self, path: &Path) -> Result<Option<String>, Failure> {
        Ok(self.get(path, NOTE_BYTES_MAX).await?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// Stores a chunk. When this returns, the cluster's bucket has returned the same bytes, and lists the chunk.
    pub(crate) async fn upload(
        &self,
        partition: PartitionId,
        chunk: &Chunk,
        parts: Vec<Bytes>,
    ) -> Result<(), Failure> {
        let path = chunk_path(partition, chunk);
        let payload = PutPayload::from_iter(parts);
        let is_intact = async || {
            let stored = self.get(&path, payload.content_length() as u64).await?.unwrap_or_default();
            let rest = payload.iter().try_fold(&stored[..], |rest, part| rest.strip_prefix(&part[..]));
            Ok::<_, Failure>(rest.is_some())
        };
        count(&self.node.traffic.uploaded_bytes, payload.content_length());
        // Equal names mean equal records. An object that another leader has verified is not replaced, because the new
        // copy might be corrupt. But a file is always replaced, because its writer may have died before the fsync.
        let is_file = self.store.directory.is_some();
        let is_new = !is_file && self.create(&path, payload.clone()).await?;
        let is_stored = !is_file && is_intact().await?;
        if !is_stored && !is_new {
            self.put(&path, payload.clone()).await?;
        }
        if !is_stored && (is_new || !is_intact().await?) {
            return Err(self.object_failure(&path, "is corrupt or missing right after its upload"));
        }
        // Readers find a chunk only through a listing.
        let before_end = Offset(chunk.end.0 - 1);
        let is_listed =
            is_file || self.list(partition, before_end, 1, |it| it.name() >= chunk.name()).await? == [*chunk];
        if !is_listed {
            return Err(self.object_failure(&path, "is not listed in order, which the archive needs"));
        }
        self.check_identity().await
    }

    /// Downloads a part of a chunk.
    pub(crate) async fn download(&self, path: &Path, range: Range<u64>) -> Result<Bytes, Failure> {
        let get = async {
            match self.store.objects.get_range(path, range.clone()).await {
                Err(Error::NotFound { .. }) => Ok(None),
                result => result.map(Some),
            }
        };
        let Some(bytes) = self.request(get).await? else {
            self.check_identity().await?;
            return Err(self.object_failure(path, "is missing"));
        };
        count(&self.node.traffic.downloaded_bytes, bytes.len());
        if bytes.len() as u64 == range.end - range.start {
            Ok(bytes)
        } else {
            Err(self.object_failure(path, "is truncated"))
        }
    }

    /// Returns the first `limit` chunks that end after `offset` and that `is_wanted` accepts, in order.
    pub(crate) async fn list(
        &self,
        partition: PartitionId,
        offset: Offset,
        limit: usize,
        is_wanted: impl Fn(&Chunk) -> bool,
    ) -> Result<Vec<Chunk>, Failure> {
        // This is a prefix of the names of all chunks with the lowest end that is wanted.
        let after = format!("{:020}", offset.0.saturating_add(1));
        let list = async {
            let mut names = self.store.names_after(&partition.0.to_string(), after);
            let mut chunks = BTreeSet::new();
            while chunks.len() < limit
                && let Some(name) = names.try_next().await?
            {
                chunks.extend(Chunk::parse(&name).filter(|chunk| chunk.end > offset && is_wanted(chunk)));
            }
            Ok(Vec::from_iter(chunks))
        };
        let chunks = self.request(list).await?;
        // A bucket that is no longer mounted must not be reported as the loss of an object, whose remedy is a trim.
        if chunks.is_empty() {
            self.check_identity().await?;
        }
        Ok(chunks)
    }

    /// Returns the partitions that have objects.
    pub(crate) async fn partitions(&self) -> Result<BTreeSet<PartitionId>, Failure> {
        let root = self.request(self.store.objects.list_with_delimiter(None)).await?;
        Ok(root
            .common_prefixes
            .iter()
            .filter_map(|prefix| Some(PartitionId(prefix.as_ref().parse().ok()?)))
            .collect())
    }

    pub(crate) async fn delete(&self, path: &Path) -> Result<(), Failure> {
        let delete = async {
            match self.store.objects.delete(path).await {
                Err(Error::NotFound { .. }) => Ok(()),
                result => result,
            }
        };
        self.request(delete).await
    }
}
