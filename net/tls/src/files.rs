//! The files that hold certificates and keys: their paths, how they are read and replaced, and the error that names an
//! unusable file.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The paths of three PEM files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Files {
    /// The certificates of the trusted certificate authorities (CAs).
    pub ca: PathBuf,
    /// This end's certificate, followed by those of any intermediate CAs.
    pub certificate: PathBuf,
    /// The certificate's private key. Only the file's owner and group may have access to it.
    pub key: PathBuf,
}

/// The contents of [`Files`]: the CA certificates, the certificate chain and the private key.
pub(crate) type Pems = [Vec<u8>; 3];

impl Files {
    pub(crate) fn read(&self) -> Result<Pems, TlsError> {
        Ok([read(&self.ca)?, read(&self.certificate)?, read_secret(&self.key)?])
    }
}

/// An error that makes a certificate, key or CA file unusable.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot use {}: {reason}", std::path::absolute(.path).as_ref().unwrap_or(.path).display())]
#[non_exhaustive]
pub struct TlsError {
    /// The file.
    pub path: PathBuf,
    /// The cause of the error, with advice on fixing it.
    pub reason: String,
}

impl TlsError {
    pub(crate) fn for_file<E: ToString>(path: &Path) -> impl Fn(E) -> TlsError {
        move |reason| TlsError { path: path.to_owned(), reason: reason.to_string() }
    }
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
        .map_err(TlsError::for_file(path))?;
    Ok(bytes)
}

/// Reads a private key. The file may be group-readable, because a service often gets its key from root in that way.
pub(crate) fn read_secret(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mode = path.metadata().map_err(TlsError::for_file(path))?.permissions().mode() & 0o777;
    if mode & 0o007 != 0 {
        let reason =
            format!("this private key is accessible to other users (mode {mode:04o}). Run chmod 600 on it");
        return Err(TlsError::for_file(path)(reason));
    }
    read(path)
}

/// Writes a file atomically and durably.
pub(crate) fn replace_file(path: &Path, content: &[u8], mode: u32) -> Result<(), TlsError> {
    let temp_path = path.with_added_extension("new");
    let write = || {
        // If a stale temporary file cannot be removed, the `create_new` below reports the error.
        drop(std::fs::remove_file(&temp_path));
        let mut file = File::options().write(true).create_new(true).mode(mode).open(&temp_path)?;
        file.write_all(content)?;
        file.sync_all()?;
        std::fs::rename(&temp_path, path)?;
        // Fsync the parent directory, so that the rename is durable.
        File::open(path.with_file_name("."))?.sync_all()
    };
    write().map_err(TlsError::for_file(path))
}
