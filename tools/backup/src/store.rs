//! Access to a backup destination, which is a directory or a prefix in an S3 bucket.
//!
//! Files appear atomically, and are durable by the time the write returns. A request to a bucket may lose its response,
//! and may still take effect at any later time. Requests are retried during a short outage.
//!
//! Several backups and prunes may use a destination at the same time. The name of each data file includes its length
//! and checksum.

use crate::codec::{DecodeError, Identities};
use crate::file::{BackupFile, Chunk, FILE_BYTES_MAX, SetFile};
use crate::{Error, Result, retry_delays};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt, TryStreamExt};
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutMode};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::ErrorKind::{InvalidInput, NotFound, ReadOnlyFilesystem};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidelog_archive::store::{self, Integrity};
use tidelog_types::RecordHeader;

type Sleep = Box<dyn Fn(Duration) -> LocalBoxFuture<'static, ()>>;

/// Runs a future that uses a directory or S3 to completion on the current thread. File I/O and name resolution run on
/// additional threads.
///
/// # Errors
/// Returns the future's error, or an error if the runtime cannot be started.
pub fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime
        .map_err(|error| Error::Rejected(format!("cannot start the async runtime: {error}")))?
        .block_on(future)
}

/// A destination that holds backups.
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    /// The path or URL, for messages and for direct access to a directory.
    destination: String,
    /// Waits between retries. `None` for a directory, whose errors are not transient and are never retried.
    sleep: Option<Sleep>,
    /// Whether an outage has been logged and no request has succeeded since.
    in_outage: Cell<bool>,
    /// The secret keys (`age` identities) that decrypt files.
    identities: Identities,
}

impl Store {
    /// Opens `s3://BUCKET/PREFIX`, configured by the `AWS_*` environment variables, or a directory. If
    /// `create_if_missing` is set, a missing directory is created.
    ///
    /// # Errors
    /// Fails if the directory does not exist, if its name looks like a mistyped URL, or if the S3 settings are invalid.
    pub fn open(destination: &str, create_if_missing: bool) -> Result<Store> {
        let bucket_path =
            destination.strip_prefix("s3://").filter(|rest| !rest.is_empty() && !rest.starts_with('/'));
        let first_component = destination.split('/').next().unwrap_or_default();
        let is_mistyped =
            first_component.contains(':') || destination.contains(":/") || destination.starts_with("s3//");
        if bucket_path.is_none() && (is_mistyped || destination.is_empty()) {
            return Err(Error::Rejected(format!(
                "{destination:?} is not a valid destination: use s3://BUCKET/PREFIX, or the path of a directory, such \
                 as ./backups"
            )));
        }
        let open = || match bucket_path {
            Some(bucket_path) => store::Store::s3(bucket_path, Integrity::Checksum),
            None => {
                if create_if_missing {
                    std::path::absolute(destination)
                        .and_then(|dir| create_dir_durably(&dir))
                        .map_err(|error| error.to_string())?;
                }
                store::Store::directory(destination)
            }
        };
        let opened = open().map_err(|reason| Error::Store { destination: destination.into(), reason })?;
        let store = Store::new(opened.objects, destination, tokio::time::sleep);
        Ok(Store { sleep: store.sleep.filter(|_| opened.directory.is_none()), ..store })
    }

    /// Wraps any object store that supports conditional puts and does not retry requests by itself. `destination` names
    /// the store in messages, and `sleep` waits between retries during an outage.
    pub fn new<F: Future<Output = ()> + 'static>(
        objects: Arc<dyn ObjectStore>,
        destination: &str,
        sleep: impl Fn(Duration) -> F + 'static,
    ) -> Store {
        Store {
            objects,
            destination: destination.trim_end_matches('/').into(),
            sleep: Some(Box::new(move |delay| sleep(delay).boxed_local())),
            in_outage: Cell::new(false),
            identities: Identities::default(),
        }
    }

    /// Sets the secret keys that are used to decrypt files.
    #[must_use]
    pub fn with_identities(self, identities: Identities) -> Store {
        Store { identities, ..self }
    }

    pub(crate) fn destination(&self) -> &str {
        &self.destination
    }

    pub(crate) fn corruption_error(&self, path: &str, fault: impl Into<String>) -> Error {
        Error::Corrupt { file: format!("{}/{path}", self.destination), fault: fault.into() }
    }

    fn store_error(&self, path: &str, error: &dyn std::error::Error) -> Error {
        Error::Store { destination: format!("{}/{path}", self.destination), reason: store::describe(error) }
    }

    /// Runs a request, and retries it during an outage.
    async fn request<T>(&self, path: &str, attempt: impl AsyncFn() -> object_store::Result<T>) -> Result<T> {
        let mut delays = retry_delays();
        loop {
            match attempt().await {
                Ok(response) => {
                    self.in_outage.set(false);
                    return Ok(response);
                }
                Err(error) => self.back_off(path, &error, delays.next()).await?,
            }
        }
    }

    /// Sleeps for `delay` if the request should be retried. Returns the error if it is permanent or no retries are
    /// left.
    async fn back_off(&self, path: &str, error: &object_store::Error, delay: Option<Duration>) -> Result<()> {
        let failure = self.store_error(path, error);
        let is_transient = matches!(error, object_store::Error::Generic { .. })
            && is_transient_failure(&failure.to_string());
        let (Some(sleep), Some(delay), true) = (&self.sleep, delay, is_transient) else {
            return Err(failure);
        };
        // Warn once per outage, and only when the backoff has grown to a second, so that brief failures are not logged.
        if delay.as_secs() > 0 && !self.in_outage.replace(true) {
            tracing::warn!("{failure}. Retrying the request for up to two minutes");
        }
        sleep(delay).await;
        Ok(())
    }

    /// Lists the files below a directory. The returned files are durable.
    pub(crate) async fn list(&self, dir: &str) -> Result<Vec<ObjectMeta>> {
        let objects: Vec<_> =
            self.request(dir, async || self.objects.list(Some(&dir.into())).try_collect().await).await?;
        // In a directory (`sleep` is `None`), an earlier run may have been killed between a rename and the directory's
        // fsync, so fsync it now. A read-only file system may reject the fsync, which is harmless.
        if self.sleep.is_none()
            && let Err(error) = sync_dir(&Path::new(&self.destination).join(dir))
            && !matches!(error.kind(), NotFound | InvalidInput | ReadOnlyFilesystem)
        {
            return Err(self.store_error(dir, &error));
        }
        Ok(objects)
    }

    /// Returns the directories below `root` that contain files.
    pub(crate) async fn dirs(&self, root: &str) -> Result<BTreeSet<String>> {
        let dir_of = |object: ObjectMeta| BackupFile(object.location.into()).dir().to_owned();
        self.request(root, async || self.objects.list(Some(&root.into())).map_ok(dir_of).try_collect().await)
            .await
    }

    /// Returns the cluster tags that have a top-level directory in this destination.
    pub(crate) async fn clusters(&self) -> Result<BTreeSet<String>> {
        let root = self.request("", async || self.objects.list_with_delimiter(None).await).await?;
        let paths = root.common_prefixes.iter().chain(root.objects.iter().map(|it| &it.location));
        let names = paths.filter_map(|path| path.as_ref().split('/').next());
        Ok(names
            .filter(|name| name.len() == 8 && u32::from_str_radix(name, 16).is_ok())
            .map(Into::into)
            .collect())
    }

    /// Reads a file. A file that is missing or larger than `bytes_max` is reported as corrupt.
    pub(crate) async fn read(&self, path: &str, bytes_max: u64) -> Result<Bytes> {
        // The outer error is a failed request, which is retried. The inner error is corruption, which is not.
        let read = async || match self.objects.get(&path.into()).await {
            Err(object_store::Error::NotFound { .. }) => Ok(Err(self.corruption_error(path, "is missing"))),
            Ok(object) if object.meta.size > bytes_max => {
                Ok(Err(self.corruption_error(path, "exceeds the maximum size")))
            }
            object => object?.bytes().await.map(Ok),
        };
        self.request(path, read).await?
    }

    /// Reads a file, and verifies it against the length and checksum in its name.
    async fn read_verified(&self, file: &BackupFile) -> Result<Bytes> {
        let bytes = self.read(&file.0, FILE_BYTES_MAX).await?;
        if file.matches(&bytes) {
            Ok(bytes)
        } else {
            Err(self.corruption_error(&file.0, "does not match its checksum"))
        }
    }

    /// Reads a file, verifies its checksum, and returns its decrypted and decompressed content.
    pub(crate) async fn read_content(&self, file: &BackupFile) -> Result<Bytes> {
        self.identities.decode(file, &self.read_verified(file).await?).map_err(|error| match error {
            DecodeError::Malformed => self.corruption_error(&file.0, "cannot be decoded"),
            DecodeError::NoKey => Error::Rejected(format!(
                "the backup in {} is encrypted, and no given key decrypts it: pass a file with all secret keys to \
                 --identity. `tidelog backup list` shows the public key",
                self.destination
            )),
        })
    }

    /// Returns the headers of a file's entries, after checking that the entries are intact and match the file's name.
    pub(crate) async fn read_headers(&self, file: &BackupFile) -> Result<Vec<RecordHeader>> {
        let content = self.read_content(file).await?;
        let header_if_intact = |(_, header, payload): (_, RecordHeader, &[u8])| {
            Some(header).filter(|header| {
                header.kind != tidelog_types::RecordKind::Data || header.batch.check_stored(payload).is_ok()
            })
        };
        let headers: Option<Vec<_>> =
            tidelog_types::record::records(&content).map(|entry| header_if_intact(entry.ok()?)).collect();
        headers
            .filter(|headers| match (Chunk::parse(file), SetFile::parse(file)) {
                (Some(chunk), _) => chunk.matches_entries(headers),
                (None, Some(set_file)) => set_file.matches_entries(headers),
                // Any other file holds part of a snapshot, in a single entry.
                (None, None) => headers.len() == 1,
            })
            .ok_or_else(|| {
                self.corruption_error(&file.0, "does not contain the entries that its file name describes")
            })
    }

    /// Verifies a file as thoroughly as possible. Without secret keys, only the checksum of an encrypted file can be
    /// verified.
    pub(crate) async fn check(&self, file: &BackupFile) -> Result<()> {
        match Chunk::parse(file) {
            _ if file.is_encrypted() && self.identities.is_empty() => {
                self.read_verified(file).await.map(drop)
            }
            None if SetFile::parse(file).is_none() => self.read_content(file).await.map(drop),
            _ => self.read_headers(file).await.map(drop),
        }
    }

    /// Writes a file. Each attempt gets a new name from `new_name`, so that a delayed attempt cannot bring back a file
    /// that a prune has deleted. `dir` is only used in error messages.
    pub(crate) async fn put(
        &self,
        dir: &str,
        new_name: &dyn Fn() -> BackupFile,
        bytes: &Bytes,
    ) -> Result<BackupFile> {
        let put = async || {
            let file = new_name();
            self.objects.put(&file.0.as_str().into(), bytes.clone().into()).await.map(|_| file)
        };
        self.request(dir, put).await
    }

    /// Writes a file unless it already exists. Returns whether the file now contains these bytes.
    pub(crate) async fn create_if_absent(&self, path: &str, bytes: Bytes) -> Result<bool> {
        let put = async || match self
            .objects
            .put_opts(&path.into(), bytes.clone().into(), PutMode::Create.into())
            .await
        {
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            result => result.map(|_| true),
        };
        // If the request was retried, the existing file may have been written by its own first attempt.
        Ok(self.request(path, put).await?
            || Error::catch_corruption(self.read(path, bytes.len() as u64).await)?
                .is_ok_and(|existing| existing == bytes))
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<()> {
        let delete = async || match self.objects.delete(&path.into()).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            result => result,
        };
        self.request(path, delete).await
    }

    /// If the destination is a directory, removes the temporary files of unfinished writes, which listings do not show.
    /// Only the files of runs that expected to get a backup number of at most `max_number` are removed. That expected
    /// number, the *tentative number*, is part of each file name.
    pub(crate) fn remove_temp_files(&self, root: &str, max_number: u64) -> Result<()> {
        fn remove_below(dir: &Path, max_number: u64) -> std::io::Result<()> {
            std::fs::read_dir(dir)?.try_for_each(|entry| {
                let entry = entry?;
                let name = entry.file_name();
                // A temporary file has its final name, followed by `#` and a suffix.
                let tentative_number = name
                    .to_str()
                    .and_then(|name| BackupFile(name.split_once('#')?.0.into()).tentative_number());
                let removed = match entry.file_type() {
                    Ok(kind) if kind.is_dir() => remove_below(&entry.path(), max_number),
                    _ if tentative_number.is_some_and(|tentative_number| tentative_number <= max_number)
                        && is_abandoned(&entry) =>
                    {
                        std::fs::remove_file(entry.path())
                    }
                    _ => Ok(()),
                };
                removed.or_else(|error| if error.kind() == NotFound { Ok(()) } else { Err(error) })
            })
        }
        let result =
            self.sleep.is_none().then(|| remove_below(&Path::new(&self.destination).join(root), max_number));
        result.unwrap_or(Ok(())).map_err(|error| self.store_error(root, &error))
    }
}

/// Whether the error message of a failed request describes a transient failure. The library exposes the HTTP status
/// only through the message.
fn is_transient_failure(message: &str) -> bool {
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(phrase));
    // Timeouts (408) and throttling (429) are transient. Other 4xx statuses, 501 and signs of a wrong configuration are
    // permanent. Everything else counts as transient.
    mentions(&["status code: 408", "status code: 429", "RequestTimeout"])
        || !mentions(&["status code: 4", "status code: 501", "redirect", "builder error", "certificate"])
}

/// Whether a temporary file is old enough to be removed. A recent file may belong to a run that lost its backup number
/// to another run, and is still writing.
fn is_abandoned(temp_file: &std::fs::DirEntry) -> bool {
    let age = temp_file.metadata().and_then(|it| it.modified()).ok().and_then(|time| time.elapsed().ok());
    age > Some(Duration::from_secs(3600))
}

fn sync_dir(dir: &Path) -> std::io::Result<()> {
    std::fs::File::open(dir)?.sync_all()
}

/// Creates `dir` and its missing ancestors, and fsyncs the parent of each new directory.
fn create_dir_durably(dir: &Path) -> std::io::Result<()> {
    let missing_dir_count = dir.ancestors().take_while(|dir| !dir.exists()).count();
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    dir.ancestors().skip(1).take(missing_dir_count).try_for_each(sync_dir)
}
