//! A destination with backups: a directory, or a prefix in a bucket.
//!
//! A file appears whole or not at all, and is durable when its call returns. Nothing here removes a file.

use crate::manifest::{BackupFile, Manifest};
use crate::{Error, Result};
use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutMode};
use std::collections::BTreeSet;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;

/// Runs a call that uses a directory or S3 on this thread. Further threads wait for files and resolve names.
///
/// # Errors
/// The call's error, or that the runtime cannot be started.
pub fn block_on<T>(call: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Error::Refused(format!("the runtime cannot be started: {error}")))?.block_on(call)
}

/// A destination with backups.
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    destination: String,
    is_directory: bool,
}

impl Store {
    /// Opens `s3://BUCKET/PREFIX` with the `AWS_*` variables of the environment, or a directory. `creates` makes a missing
    /// directory.
    ///
    /// # Errors
    /// If the directory is not there, or the settings for S3 are not valid.
    pub fn open(destination: &str, creates: bool) -> Result<Store> {
        let open = || -> std::result::Result<Store, Box<dyn std::error::Error>> {
            match destination.split_once("://") {
                Some(("s3", rest)) => {
                    // An error says that it is installed already.
                    #[allow(
                        deprecated,
                        reason = "ring has no post-quantum key exchange, but builds without further tools"
                    )]
                    drop(rustls::crypto::ring::default_provider().install_default());
                    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                    let bucket = AmazonS3Builder::from_env().with_bucket_name(bucket).build()?;
                    Ok(Store::of(Arc::new(PrefixStore::new(bucket, prefix)), destination))
                }
                Some(_) => Err("a destination is a directory, or s3://BUCKET/PREFIX".into()),
                None => {
                    if creates {
                        create_durably(&std::path::absolute(destination)?)?;
                    }
                    let files = LocalFileSystem::new_with_prefix(std::fs::canonicalize(destination)?)?
                        .with_fsync(true);
                    Ok(Store { is_directory: true, ..Store::of(Arc::new(files), destination) })
                }
            }
        };
        open().map_err(|error| Error::Store { destination: destination.into(), why: error.to_string() })
    }

    /// Uses any store that has conditional puts. `destination` names it in messages.
    pub fn of(objects: Arc<dyn ObjectStore>, destination: &str) -> Store {
        Store { objects, destination: destination.trim_end_matches('/').into(), is_directory: false }
    }

    pub(crate) fn destination(&self) -> &str {
        &self.destination
    }

    pub(crate) fn damaged(&self, path: &str, fault: &'static str) -> Error {
        Error::Damaged { file: format!("{}/{path}", self.destination), fault }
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

    async fn list(&self, dir: &str) -> Result<Vec<ObjectMeta>> {
        self.objects.list(Some(&dir.into())).try_collect().await.map_err(|error| self.failed(dir, &error))
    }

    async fn bytes(&self, path: &str) -> Result<Bytes> {
        async { self.objects.get(&path.into()).await?.bytes().await }.await.map_err(|error| match error {
            object_store::Error::NotFound { .. } => self.damaged(path, "is missing"),
            error => self.failed(path, &error),
        })
    }

    /// Returns the files of a directory that a new backup may name.
    pub(crate) async fn files(&self, dir: &str) -> Result<BTreeSet<BackupFile>> {
        let found = self.list(dir).await?;
        if self.is_directory && !found.is_empty() {
            // A backup may have been killed between a rename and its sync.
            sync(&Path::new(&self.destination).join(dir)).map_err(|error| self.failed(dir, &error))?;
        }
        let whole =
            |it: ObjectMeta| Some(BackupFile(it.location.into())).filter(|file| file.bytes() == it.size);
        Ok(found.into_iter().filter_map(whole).collect())
    }

    pub(crate) async fn put(&self, file: &BackupFile, content: Bytes) -> Result<()> {
        let put = self.objects.put(&file.0.as_str().into(), content.into()).await;
        put.map(drop).map_err(|error| self.failed(&file.0, &error))
    }

    /// Returns the verified content of a file.
    pub(crate) async fn get(&self, file: &BackupFile) -> Result<Bytes> {
        let content = self.bytes(&file.0).await?;
        if file.has(&content) {
            Ok(content)
        } else {
            Err(self.damaged(&file.0, "does not match its checksum"))
        }
    }

    /// The numbers of the backups.
    pub(crate) async fn numbers(&self) -> Result<BTreeSet<u64>> {
        let number = |it: &ObjectMeta| it.location.filename()?.strip_suffix(".json")?.parse().ok();
        Ok(self.list("backups").await?.iter().filter_map(number).collect())
    }

    /// The numbers of the backups, or only the `wanted` one. There is at least one.
    pub(crate) async fn select(&self, wanted: Option<u64>) -> Result<BTreeSet<u64>> {
        let mut numbers = self.numbers().await?;
        numbers.retain(|number| wanted.is_none_or(|wanted| wanted == *number));
        let advice = match wanted {
            _ if !numbers.is_empty() => return Ok(numbers),
            Some(number) => format!(" {number}: `tidelog backup list` shows those that it has"),
            None => " that has ended: check the destination, or run `tidelog backup create`".into(),
        };
        Err(Error::Refused(format!("{} has no backup{advice}", self.destination)))
    }

    pub(crate) async fn manifest(&self, number: u64) -> Result<Manifest> {
        let path = manifest_path(number);
        let manifest = Manifest::decode(&self.bytes(&path).await?).filter(|it| it.number == number);
        manifest.ok_or_else(|| self.damaged(&path, "is damaged, or was written by another version"))
    }

    /// Like `manifest`, for an earlier backup that the caller can do without.
    pub(crate) async fn manifest_if_whole(&self, number: u64) -> Result<Option<Manifest>> {
        match self.manifest(number).await {
            Err(Error::Damaged { .. }) => Ok(None),
            read => read.map(Some),
        }
    }

    /// Makes a backup exist, unless another one has taken its number.
    pub(crate) async fn publish(&self, manifest: &Manifest) -> Result<()> {
        let (path, content) = (manifest_path(manifest.number), Bytes::from(manifest.encode()));
        match self
            .objects
            .put_opts(&path.as_str().into(), content.clone().into(), PutMode::Create.into())
            .await
        {
            Ok(_) => Ok(()),
            // A repeated request has found its first attempt.
            Err(object_store::Error::AlreadyExists { .. }) if self.bytes(&path).await? == content => Ok(()),
            Err(object_store::Error::AlreadyExists { .. }) => Err(Error::Refused(format!(
                "another backup to {} has ended meanwhile, as number {}: run this one again",
                self.destination, manifest.number
            ))),
            Err(error) => Err(self.failed(&path, &error)),
        }
    }
}

fn manifest_path(number: u64) -> String {
    format!("backups/{number:08}.json")
}

fn sync(dir: &Path) -> std::io::Result<()> {
    std::fs::File::open(dir)?.sync_all()
}

fn create_durably(dir: &Path) -> std::io::Result<()> {
    let missing = dir.ancestors().take_while(|dir| !dir.exists()).count();
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    dir.ancestors().skip(1).take(missing).try_for_each(sync)
}
