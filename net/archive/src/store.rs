//! Opens the object store at a location, which is a directory or a prefix in an S3 bucket. Backups use this too.

use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use std::sync::Arc;

/// An object store that does not retry requests by itself.
#[derive(Clone, Debug)]
pub struct Store {
    /// The objects. A put is atomic, and is durable when it returns.
    pub objects: Arc<dyn ObjectStore>,
    /// Whether the store is a directory, whose listings have no order.
    pub is_directory: bool,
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
        let files = LocalFileSystem::new_with_prefix(path).map_err(|error| error.to_string())?;
        // Without `with_fsync`, a written file would not be durable.
        Ok(Store { objects: Arc::new(configure(files.with_fsync(true))), is_directory: true })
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
            is_directory: false,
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
    #[test]
    fn description_keeps_the_code_of_a_response_but_no_credentials() {
        let body =
            "<?xml?><Error><Code>InvalidAccessKeyId</Code><AWSAccessKeyId>AKIA</AWSAccessKeyId></Error>";
        let error = std::io::Error::other(format!("403 Forbidden: {body}"));
        assert_eq!(super::describe(&error), "403 Forbidden: InvalidAccessKeyId");
    }
}
