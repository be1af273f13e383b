//! Opens the object store at a location, which is a directory or a prefix in an S3 bucket. Backups use this too.

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Error, ObjectStore};
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The number of names that one pass over a directory returns.
const PAGE_LEN: usize = 2000;

/// An object store that does not retry requests by itself.
#[derive(Clone, Debug)]
pub struct Store {
    /// The objects. A put is atomic, and is durable when it returns.
    pub objects: Arc<dyn ObjectStore>,
    /// The store's directory, unless it is in S3.
    pub directory: Option<PathBuf>,
}

/// How an upload to S3 is protected against corruption on its way.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Integrity {
    /// The server checks a SHA-256 checksum, which S3 Object Lock also requires.
    Checksum,
    /// The caller reads the object back, so the upload is not hashed.
    ReadBack,
}

impl Store {
    /// Opens the archive's bucket.
    pub(crate) fn open(url: &str) -> Result<Store, String> {
        match url.strip_prefix("s3://") {
            Some(bucket_path) => Store::s3(bucket_path, Integrity::ReadBack),
            // The prefixes in the bucket tell which partitions have objects, so an empty directory must not stay.
            None => Store::with_files(url, |files| files.with_automatic_cleanup(true)),
        }
    }

    /// Opens an existing directory.
    ///
    /// # Errors
    /// If the directory cannot be found.
    pub fn directory(path: &str) -> Result<Store, String> {
        Store::with_files(path, |files| files)
    }

    fn with_files(path: &str, configure: fn(LocalFileSystem) -> LocalFileSystem) -> Result<Store, String> {
        let path = std::fs::canonicalize(path).map_err(|error| error.to_string())?;
        let files = LocalFileSystem::new_with_prefix(&path).map_err(|error| error.to_string())?;
        // Without `with_fsync`, a written file would not be durable.
        Ok(Store { objects: Arc::new(configure(files.with_fsync(true))), directory: Some(path) })
    }

    /// Lists the names of the objects under `prefix` that are ordered after `name`, in order.
    pub(crate) fn names_after(
        &self,
        prefix: &str,
        name: String,
    ) -> BoxStream<'static, Result<String, Error>> {
        let Some(dir) = self.directory.as_ref().map(|root| root.join(prefix)) else {
            let after = Path::from(format!("{prefix}/{name}"));
            let objects = self.objects.list_with_offset(Some(&prefix.into()), &after);
            return objects.map_ok(|object| object.location.filename().unwrap_or_default().into()).boxed();
        };
        // The library's listing of a directory has no order, and is slow because it reads the metadata of every file.
        let pages = stream::try_unfold(Some((dir, name)), async |position| {
            let Some((dir, name)) = position else { return Ok(None) };
            tokio::task::spawn_blocking(move || {
                let page = first_names_after(&dir, &name)?;
                let next = page.last().filter(|_| page.len() == PAGE_LEN).map(|last| (dir, last.clone()));
                Ok::<_, io::Error>(Some((stream::iter(page).map(Ok), next)))
            })
            .await?
        });
        pages
            .map_err(|error| Error::Generic { store: "directory", source: error.into() })
            .try_flatten()
            .boxed()
    }

    /// Opens `BUCKET` or `BUCKET/PREFIX`, configured by the `AWS_*` environment variables.
    ///
    /// # Errors
    /// If the settings are invalid, or this build does not support S3.
    #[cfg(feature = "s3")]
    pub fn s3(bucket_path: &str, integrity: Integrity) -> Result<Store, String> {
        use object_store::RetryConfig;
        use object_store::aws::{AmazonS3Builder, Checksum};
        // Installs the crypto provider for TLS. An error only means that a provider is already installed.
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange, but builds without further tools"
        )]
        drop(rustls::crypto::ring::default_provider().install_default());
        let (bucket, prefix) = bucket_path.split_once('/').unwrap_or((bucket_path, ""));
        // The library's retries would upload a file twice under the same name, which a backup must avoid.
        let builder = AmazonS3Builder::from_env()
            .with_bucket_name(bucket)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_disable_bulk_delete(true);
        let builder = match integrity {
            Integrity::Checksum => builder.with_checksum_algorithm(Checksum::SHA256),
            Integrity::ReadBack => builder.with_unsigned_payload(true),
        };
        let bucket = builder.build().map_err(|error| describe(&error))?;
        Ok(Store {
            objects: Arc::new(object_store::prefix::PrefixStore::new(bucket, prefix)),
            directory: None,
        })
    }

    /// Fails, because this build does not support S3.
    ///
    /// # Errors
    /// Always.
    #[cfg(not(feature = "s3"))]
    pub fn s3(_: &str, _: Integrity) -> Result<Store, String> {
        Err("this build does not support S3: build it with `--features s3`".into())
    }
}

/// Returns the first [`PAGE_LEN`] names in a directory that are ordered after `after`.
fn first_names_after(dir: &std::path::Path, after: &str) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(names),
        entries => entries?,
    };
    for entry in entries {
        names.extend(entry?.file_name().into_string().ok().filter(|name| name.as_str() > after));
        if names.len() > PAGE_LEN {
            names.pop_last();
        }
    }
    Ok(names)
}

/// Describes the error of a request. Of the body of an S3 response, only the error code is kept, because the rest may
/// repeat the access key and the session token.
pub fn describe(error: &dyn std::error::Error) -> String {
    let without_body = |message: String| match message.split_once('<') {
        Some((head, body)) => {
            let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split('<').next());
            format!("{head}{}", code.unwrap_or_default())
        }
        None => message,
    };
    let reason = without_body(error.to_string());
    // Only the innermost error tells whether the host name, the port or the certificate is wrong.
    let cause = std::iter::successors(error.source(), |error| error.source()).last();
    match cause.map(|cause| without_body(cause.to_string())).filter(|cause| !reason.contains(cause)) {
        Some(cause) => format!("{reason}: {cause}"),
        None => reason,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_listed_in_order_across_pages() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("7")).unwrap();
        let names = Vec::from_iter((0..PAGE_LEN + 20).map(|number| format!("{number:05}")));
        names.iter().for_each(|name| std::fs::write(root.path().join("7").join(name), "").unwrap());
        let store = Store::directory(root.path().to_str().unwrap()).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let list =
            |prefix| runtime.block_on(store.names_after(prefix, names[9].clone()).try_collect::<Vec<_>>());
        assert_eq!(list("7").unwrap(), names[10..]);
        assert!(list("8").unwrap().is_empty());
    }

    #[test]
    fn description_keeps_the_code_of_a_response_but_no_credentials() {
        let body =
            "<?xml?><Error><Code>InvalidAccessKeyId</Code><AWSAccessKeyId>AKIA</AWSAccessKeyId></Error>";
        let error = std::io::Error::other(format!("403 Forbidden: {body}"));
        assert_eq!(describe(&error), "403 Forbidden: InvalidAccessKeyId");
    }
}
