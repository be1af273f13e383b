//! A destination with backups: a directory, or a prefix in a bucket.
//!
//! A file appears whole or not at all, and is durable when its call returns. A request to a bucket may lose its answer, and
//! may take effect at any later time. It is repeated during a short outage.

use crate::codec::{Identities, Undecodable};
use crate::file::{BackupFile, Chunk, FILE_BYTES_MAX};
use crate::{Error, Result, pauses};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutMode};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::ErrorKind::{InvalidInput, NotFound, ReadOnlyFilesystem};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidelog_types::RecordHeader;

type Sleep = Box<dyn Fn(Duration) -> LocalBoxFuture<'static, ()>>;

/// Runs a call that uses a directory or S3 on this thread. Further threads wait for files and resolve names.
///
/// # Errors
/// The call's error, or that the runtime cannot be started.
pub fn block_on<T>(call: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Error::Refused(format!("the runtime cannot be started: {error}")))?.block_on(call)
}

type Opened = std::result::Result<Arc<dyn ObjectStore>, Box<dyn std::error::Error>>;

/// Opens `BUCKET` or `BUCKET/PREFIX` with the `AWS_*` variables of the environment.
#[cfg(feature = "s3")]
fn open_bucket(url: &str) -> Opened {
    use object_store::RetryConfig;
    use object_store::aws::{AmazonS3Builder, Checksum};
    // An error says that it is installed already.
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds without further tools")]
    drop(rustls::crypto::ring::default_provider().install_default());
    let (bucket, prefix) = url.split_once('/').unwrap_or((url, ""));
    // Object Lock needs the checksum. The library's retries would write one name twice.
    let bucket = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_checksum_algorithm(Checksum::SHA256)
        .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
        .with_disable_bulk_delete(true)
        .build()?;
    Ok(Arc::new(object_store::prefix::PrefixStore::new(bucket, prefix)))
}

#[cfg(not(feature = "s3"))]
fn open_bucket(_: &str) -> Opened {
    Err(Error::Refused("this build does not support S3: build it with `--features s3`".into()).into())
}

/// A destination with backups.
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    destination: String,
    /// `None` for a directory, whose errors do not pass.
    sleep: Option<Sleep>,
    /// Whether an outage was reported, and no request has succeeded since.
    is_out: Cell<bool>,
    identities: Identities,
}

impl Store {
    /// Opens `s3://BUCKET/PREFIX` with the `AWS_*` variables of the environment, or a directory. `creates` makes a missing
    /// directory.
    ///
    /// # Errors
    /// If the directory is not there, its name looks like a mistyped URL, or the settings for S3 are not valid.
    pub fn open(destination: &str, creates: bool) -> Result<Store> {
        let url = destination.strip_prefix("s3://").filter(|rest| !rest.is_empty() && !rest.starts_with('/'));
        let first = destination.split('/').next().unwrap_or_default();
        let is_mistyped =
            first.contains(':') || destination.contains(":/") || destination.starts_with("s3//");
        if url.is_none() && (is_mistyped || destination.is_empty()) {
            return Err(Error::Refused(format!(
                "{destination:?} is no destination: write s3://BUCKET/PREFIX, or the path of a directory, such as ./backups"
            )));
        }
        let open = || -> std::result::Result<Store, Box<dyn std::error::Error>> {
            let Some(url) = url else {
                if creates {
                    create_durably(&std::path::absolute(destination)?)?;
                }
                let files =
                    LocalFileSystem::new_with_prefix(std::fs::canonicalize(destination)?)?.with_fsync(true);
                return Ok(Store {
                    sleep: None,
                    ..Store::of(Arc::new(files), destination, tokio::time::sleep)
                });
            };
            Ok(Store::of(open_bucket(url)?, destination, tokio::time::sleep))
        };
        open().map_err(|error| match error.downcast() {
            Ok(own) => *own,
            Err(error) => Error::Store { destination: destination.into(), why: error.to_string() },
        })
    }

    /// Uses any store that has conditional puts, and repeats no request by itself. `destination` names it in messages, and
    /// `sleep` makes the pauses during an outage.
    pub fn of<F: Future<Output = ()> + 'static>(
        objects: Arc<dyn ObjectStore>,
        destination: &str,
        sleep: impl Fn(Duration) -> F + 'static,
    ) -> Store {
        Store {
            objects,
            destination: destination.trim_end_matches('/').into(),
            sleep: Some(Box::new(move |time| sleep(time).boxed_local())),
            is_out: Cell::new(false),
            identities: Identities::default(),
        }
    }

    /// Sets the keys that decrypt files.
    #[must_use]
    pub fn decrypting(self, identities: Identities) -> Store {
        Store { identities, ..self }
    }

    pub(crate) fn destination(&self) -> &str {
        &self.destination
    }

    pub(crate) fn damaged(&self, path: &str, fault: impl Into<String>) -> Error {
        Error::Damaged { file: format!("{}/{path}", self.destination), fault: fault.into() }
    }

    fn failed(&self, path: &str, error: &dyn std::error::Error) -> Error {
        // Only the innermost error of a request says whether the name, the port or the certificate is wrong.
        let cause =
            std::iter::successors(error.source(), |error| error.source()).last().map(ToString::to_string);
        let why = error.to_string();
        let why =
            cause.filter(|cause| !why.contains(cause)).map_or(why.clone(), |cause| format!("{why}: {cause}"));
        Error::Store { destination: format!("{}/{path}", self.destination), why }
    }

    /// Makes a request, and repeats it during an outage.
    async fn request<T>(&self, path: &str, attempt: impl AsyncFn() -> object_store::Result<T>) -> Result<T> {
        let mut pauses = pauses();
        loop {
            match attempt().await {
                Ok(answer) => {
                    self.is_out.set(false);
                    return Ok(answer);
                }
                Err(error) => self.wait_out(path, &error, pauses.next()).await?,
            }
        }
    }

    async fn wait_out(&self, path: &str, error: &object_store::Error, pause: Option<Duration>) -> Result<()> {
        let failure = self.failed(path, error);
        let may_pass =
            matches!(error, object_store::Error::Generic { .. }) && is_outage(&failure.to_string());
        let (Some(sleep), Some(pause), true) = (&self.sleep, pause, may_pass) else { return Err(failure) };
        if pause.as_secs() > 0 && !self.is_out.replace(true) {
            tracing::warn!("{failure}. The request is repeated for two minutes");
        }
        sleep(pause).await;
        Ok(())
    }

    /// The files below a directory. They are durable.
    pub(crate) async fn list(&self, dir: &str) -> Result<Vec<ObjectMeta>> {
        let found: Vec<_> =
            self.request(dir, async || self.objects.list(Some(&dir.into())).try_collect().await).await?;
        // A run may have been killed between a rename and its sync. A file system that is read-only may refuse the call.
        if self.sleep.is_none()
            && let Err(error) = sync(&Path::new(&self.destination).join(dir))
            && !matches!(error.kind(), NotFound | InvalidInput | ReadOnlyFilesystem)
        {
            return Err(self.failed(dir, &error));
        }
        Ok(found)
    }

    /// The directories below `top` that have files.
    pub(crate) async fn dirs(&self, top: &str) -> Result<BTreeSet<String>> {
        let dir = |it: ObjectMeta| BackupFile(it.location.into()).dir().to_owned();
        self.request(top, async || self.objects.list(Some(&top.into())).map_ok(dir).try_collect().await).await
    }

    /// The tags of the clusters that have files here.
    pub(crate) async fn clusters(&self) -> Result<BTreeSet<String>> {
        let top = self.request("", async || self.objects.list_with_delimiter(None).await).await?;
        let paths = top.common_prefixes.iter().chain(top.objects.iter().map(|it| &it.location));
        let names = paths.filter_map(|path| path.as_ref().split('/').next());
        Ok(names
            .filter(|name| name.len() == 8 && u32::from_str_radix(name, 16).is_ok())
            .map(Into::into)
            .collect())
    }

    /// Reads a file of at most `bytes_max`.
    pub(crate) async fn read(&self, path: &str, bytes_max: u64) -> Result<Bytes> {
        let read = async || match self.objects.get(&path.into()).await {
            Err(object_store::Error::NotFound { .. }) => Ok(Err(self.damaged(path, "is missing"))),
            Ok(found) if found.meta.size > bytes_max => Ok(Err(self.damaged(path, "is too long"))),
            found => found?.bytes().await.map(Ok),
        };
        self.request(path, read).await?
    }

    async fn verified(&self, file: &BackupFile) -> Result<Bytes> {
        let bytes = self.read(&file.0, FILE_BYTES_MAX).await?;
        if file.has(&bytes) { Ok(bytes) } else { Err(self.damaged(&file.0, "does not match its checksum")) }
    }

    /// Returns the verified content of a file.
    pub(crate) async fn content(&self, file: &BackupFile) -> Result<Bytes> {
        self.identities.decode(file, self.verified(file).await?).map_err(|error| match error {
            Undecodable::Malformed => self.damaged(&file.0, "cannot be decoded"),
            Undecodable::NoKey => Error::Refused(format!(
                "the backup in {} is encrypted, and no given key opens it: name a file with all secret keys with --identity. `tidelog backup list` shows the public key",
                self.destination
            )),
        })
    }

    /// Returns the headers of a file's entries, if these are whole and are those of its name.
    pub(crate) async fn headers(&self, file: &BackupFile) -> Result<Vec<RecordHeader>> {
        let content = self.content(file).await?;
        let header = |(_, header, payload): (_, RecordHeader, &[u8])| {
            Some(header).filter(|it| {
                it.kind != tidelog_types::RecordKind::Data || it.batch.check_stored(payload).is_ok()
            })
        };
        let headers: Option<Vec<_>> =
            tidelog_types::record::records(&content).map(|it| header(it.ok()?)).collect();
        headers
            .filter(|headers| Chunk::of(file).map_or(headers.len() == 1, |chunk| chunk.describes(headers)))
            .ok_or_else(|| self.damaged(&file.0, "does not have the entries of its name"))
    }

    /// Checks a file as far as that is possible. Without secret keys, an encrypted one has only its checksum.
    pub(crate) async fn check(&self, file: &BackupFile) -> Result<()> {
        match Chunk::of(file) {
            _ if file.is_encrypted() && self.identities.is_empty() => self.verified(file).await.map(drop),
            Some(_) => self.headers(file).await.map(drop),
            None => self.content(file).await.map(drop),
        }
    }

    /// Writes a file. Each attempt draws a new name, so that a late one cannot bring back a file that was pruned.
    pub(crate) async fn put(
        &self,
        dir: &str,
        name: &dyn Fn() -> BackupFile,
        bytes: &Bytes,
    ) -> Result<BackupFile> {
        let put = async || {
            let file = name();
            self.objects.put(&file.0.as_str().into(), bytes.clone().into()).await.map(|_| file)
        };
        self.request(dir, put).await
    }

    /// Writes a file unless it exists. Returns whether it has these bytes now.
    pub(crate) async fn create(&self, path: &str, bytes: Bytes) -> Result<bool> {
        let put = async || match self
            .objects
            .put_opts(&path.into(), bytes.clone().into(), PutMode::Create.into())
            .await
        {
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            put => put.map(|_| true),
        };
        // A repeated request may have found its first attempt.
        Ok(self.request(path, put).await?
            || Error::unless_damaged(self.read(path, bytes.len() as u64).await)?
                .is_ok_and(|found| found == bytes))
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<()> {
        let delete = async || match self.objects.delete(&path.into()).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => deleted,
        };
        self.request(path, delete).await
    }

    /// In a directory, removes the unfinished files of the runs up to `run`. No listing shows them.
    pub(crate) fn remove_drafts(&self, top: &str, run: u64) -> Result<()> {
        fn sweep(dir: &Path, run: u64) -> std::io::Result<()> {
            std::fs::read_dir(dir)?.try_for_each(|entry| {
                let entry = entry?;
                let name = entry.file_name();
                let writer = name.to_str().and_then(|name| BackupFile(name.split_once('#')?.0.into()).run());
                let removed = match entry.file_type() {
                    Ok(kind) if kind.is_dir() => sweep(&entry.path(), run),
                    _ if writer.is_some_and(|writer| writer <= run) && is_abandoned(&entry) => {
                        std::fs::remove_file(entry.path())
                    }
                    _ => Ok(()),
                };
                removed.or_else(|error| if error.kind() == NotFound { Ok(()) } else { Err(error) })
            })
        }
        let swept = self.sleep.is_none().then(|| sweep(&Path::new(&self.destination).join(top), run));
        swept.unwrap_or(Ok(())).map_err(|error| self.failed(top, &error))
    }
}

/// Whether the message of a failed request describes a fault that may pass. The library does not show its status otherwise.
fn is_outage(message: &str) -> bool {
    let says = |words: &[&str]| words.iter().any(|words| message.contains(words));
    says(&["status code: 408", "status code: 429", "RequestTimeout"])
        || !says(&["status code: 4", "status code: 501", "redirect", "builder error", "certificate"])
}

/// A run that was overtaken may still be writing.
fn is_abandoned(draft: &std::fs::DirEntry) -> bool {
    let age = draft.metadata().and_then(|it| it.modified()).ok().and_then(|time| time.elapsed().ok());
    age > Some(Duration::from_secs(3600))
}

fn sync(dir: &Path) -> std::io::Result<()> {
    std::fs::File::open(dir)?.sync_all()
}

fn create_durably(dir: &Path) -> std::io::Result<()> {
    let missing = dir.ancestors().take_while(|dir| !dir.exists()).count();
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    dir.ancestors().skip(1).take(missing).try_for_each(sync)
}
