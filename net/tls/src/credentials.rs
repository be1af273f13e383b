//! Loads the certificate, key and CA files of a node or client, and reloads them when they change.

use crate::directory_secret::DirectorySecret;
use crate::session::TlsEndpoint;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;
use tidelog_connection::{ByteLayer, LayerFactory};
use tidelog_types::{DirectoryKey, NodeId, Principal, WallMs};

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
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

/// An error that makes a certificate, key or CA file unusable.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot use {}: {reason}", .path.display())]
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

/// A certificate with its private key, and the trusted CAs.
///
/// A background thread rereads the files every second until this value is dropped. New connections use the latest files
/// that are valid and identify the same cluster and principal. Established connections are not affected.
///
/// # Examples
/// ```no_run
/// use tidelog_tls::{Credentials, Files};
/// let files = Files { ca: "ca.pem".into(), certificate: "client-shop.pem".into(), key: "client-shop.key".into() };
/// println!("this is {}", Credentials::load(files)?.principal());
/// # Ok::<(), tidelog_tls::TlsError>(())
/// ```
pub struct Credentials {
    files: Files,
    /// The node that the certificate must be valid for.
    node: Option<NodeId>,
    endpoint: Mutex<Arc<TlsEndpoint>>,
    directory_secret: OnceLock<Result<Arc<DirectorySecret>, TlsError>>,
}

/// The contents of [`Files`]: the CA certificates, the certificate chain and the private key.
type Pems = [Vec<u8>; 3];

impl Credentials {
    /// Loads the files of a client. The certificate's validity is not checked here, but by the nodes.
    ///
    /// # Errors
    /// If a file cannot be read or has invalid contents, or if the key is accessible to all users.
    pub fn load(files: Files) -> Result<Arc<Credentials>, TlsError> {
        Credentials::start(files, None)
    }

    /// Loads the files of a node.
    ///
    /// # Errors
    /// In the same cases as [`Self::load`], and if the certificate is not currently valid for this node.
    pub fn load_node(files: Files, node: NodeId) -> Result<Arc<Credentials>, TlsError> {
        Credentials::start(files, Some(node))
    }

    /// Returns the principal that the certificate identifies.
    pub fn principal(&self) -> Principal {
        self.endpoint().name.principal.clone()
    }

    fn start(files: Files, node: Option<NodeId>) -> Result<Arc<Credentials>, TlsError> {
        let pems = read_all(&files)?;
        let endpoint = Mutex::new(Arc::new(TlsEndpoint::new(&files, &pems, node)?));
        let credentials = Arc::new(Credentials { files, node, endpoint, directory_secret: OnceLock::new() });
        let weak = Arc::downgrade(&credentials);
        let thread =
            std::thread::Builder::new().name("certificates".into()).spawn(move || reload_loop(&weak, pems));
        thread.map_err(TlsError::for_file(&credentials.files.certificate))?;
        Ok(credentials)
    }

    fn endpoint(&self) -> Arc<TlsEndpoint> {
        Arc::clone(&self.endpoint.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn secret(&self) -> Option<Arc<DirectorySecret>> {
        self.directory_secret.get()?.clone().ok()
    }

    /// Rereads the files, and switches to them if their contents differ from `in_use`.
    fn reload(&self, in_use: &mut Pems) -> Result<(), TlsError> {
        let pems = read_all(&self.files)?;
        if pems != *in_use {
            let (new, old) = (TlsEndpoint::new(&self.files, &pems, self.node)?, self.endpoint());
            if new.name != old.name {
                return Err(TlsError::for_file(&self.files.certificate)(format!(
                    "it names {}, not {}",
                    new.name, old.name
                )));
            }
            *self.endpoint.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
            *in_use = pems;
            tracing::info!(certificate = %self.files.certificate.display(), "the certificates are reloaded");
        }
        Ok(())
    }
}

impl LayerFactory for Credentials {
    fn server_layer(&self) -> Box<dyn ByteLayer> {
        self.endpoint().accept(self.secret())
    }

    fn client_layer(&self) -> Box<dyn ByteLayer> {
        self.endpoint().dial(self.secret())
    }

    fn open_directory(&self, dir: &Path) -> Result<DirectoryKey, String> {
        let secret = self.directory_secret.get_or_init(|| DirectorySecret::open(dir).map(Arc::new));
        secret.as_ref().map(|secret| secret.public_key()).map_err(TlsError::to_string)
    }

    fn validity(&self) -> Option<std::ops::Range<WallMs>> {
        self.endpoint().validity.clone()
    }
}

impl core::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        self.files.fmt(f)
    }
}

fn reload_loop(credentials: &Weak<Credentials>, mut in_use: Pems) {
    let mut last_failure = None;
    loop {
        std::thread::park_timeout(RELOAD_INTERVAL);
        let Some(credentials) = credentials.upgrade() else { return };
        let failure = credentials.reload(&mut in_use).err();
        if let Some(error) = failure.as_ref().filter(|_| failure != last_failure) {
            tracing::warn!("certificate reload failed, so the previous certificates stay in use: {error}");
        }
        last_failure = failure;
    }
}

fn read_all(files: &Files) -> Result<Pems, TlsError> {
    Ok([read(&files.ca)?, read(&files.certificate)?, read_secret(&files.key)?])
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
        let reason = format!(
            "it is a private key, and others have access to it (mode {mode:04o}). Run chmod 600 on it"
        );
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
        File::open(path.with_file_name("."))?.sync_all()
    };
    write().map_err(TlsError::for_file(path))
}
