//! The files of a node or a client, and their reload.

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

const RELOAD_EVERY: Duration = Duration::from_secs(1);
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The paths of three PEM files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Files {
    /// The certificates of the authorities that are trusted.
    pub ca: PathBuf,
    /// The own certificate, followed by those of intermediate authorities.
    pub certificate: PathBuf,
    /// Its private key. Only its owner and its group may have access to the file.
    pub key: PathBuf,
}

/// A file that cannot be used.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot use {}: {why}", .path.display())]
#[non_exhaustive]
pub struct TlsError {
    /// The file.
    pub path: PathBuf,
    /// The reason, and advice.
    pub why: String,
}

impl TlsError {
    pub(crate) fn at<E: ToString>(path: &Path) -> impl Fn(E) -> TlsError {
        move |why| TlsError { path: path.to_owned(), why: why.to_string() }
    }
}

/// A certificate with its key, and the trusted authorities.
///
/// A thread reads the files every second, until the value is dropped. New connections use the newest files that are valid
/// and have the same name. Established connections stay.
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
    directory: OnceLock<Result<Arc<DirectorySecret>, TlsError>>,
}

/// The content of [`Files`].
type Pems = [Vec<u8>; 3];

impl Credentials {
    /// Reads the files of a client. The nodes judge whether its certificate is valid.
    ///
    /// # Errors
    /// If a file cannot be read or is not what it should be, or if every user may read the key.
    pub fn load(files: Files) -> Result<Arc<Credentials>, TlsError> {
        Credentials::start(files, None)
    }

    /// Reads the files of a node.
    ///
    /// # Errors
    /// As [`Self::load`], and if the certificate is not valid now for this node.
    pub fn load_node(files: Files, node: NodeId) -> Result<Arc<Credentials>, TlsError> {
        Credentials::start(files, Some(node))
    }

    /// The holder of the certificate.
    pub fn principal(&self) -> Principal {
        self.endpoint().name.principal.clone()
    }

    fn start(files: Files, node: Option<NodeId>) -> Result<Arc<Credentials>, TlsError> {
        let pems = read_all(&files)?;
        let endpoint = Mutex::new(Arc::new(TlsEndpoint::new(&files, &pems, node)?));
        let credentials = Arc::new(Credentials { files, node, endpoint, directory: OnceLock::new() });
        let weak = Arc::downgrade(&credentials);
        let thread =
            std::thread::Builder::new().name("certificates".into()).spawn(move || watch(&weak, pems));
        thread.map_err(TlsError::at(&credentials.files.certificate))?;
        Ok(credentials)
    }

    fn endpoint(&self) -> Arc<TlsEndpoint> {
        Arc::clone(&self.endpoint.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn secret(&self) -> Option<Arc<DirectorySecret>> {
        self.directory.get()?.clone().ok()
    }

    /// Takes the files if they differ from `in_use`.
    fn reload(&self, in_use: &mut Pems) -> Result<(), TlsError> {
        let pems = read_all(&self.files)?;
        if pems != *in_use {
            let (new, old) = (TlsEndpoint::new(&self.files, &pems, self.node)?, self.endpoint());
            if new.name != old.name {
                return Err(TlsError::at(&self.files.certificate)(format!(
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
    fn accepted(&self) -> Box<dyn ByteLayer> {
        self.endpoint().accept(self.secret())
    }

    fn dialled(&self) -> Box<dyn ByteLayer> {
        self.endpoint().dial(self.secret())
    }

    fn open_directory(&self, dir: &Path) -> Result<DirectoryKey, String> {
        let secret = self.directory.get_or_init(|| DirectorySecret::open(dir).map(Arc::new));
        secret.as_ref().map(|secret| secret.public()).map_err(TlsError::to_string)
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

fn watch(credentials: &Weak<Credentials>, mut in_use: Pems) {
    let mut reported = None;
    loop {
        std::thread::park_timeout(RELOAD_EVERY);
        let Some(credentials) = credentials.upgrade() else { return };
        let failure = credentials.reload(&mut in_use).err();
        if let Some(error) = failure.as_ref().filter(|_| failure != reported) {
            tracing::warn!("the earlier certificates stay in use: {error}");
        }
        reported = failure;
    }
}

fn read_all(files: &Files) -> Result<Pems, TlsError> {
    Ok([read(&files.ca)?, read(&files.certificate)?, read_secret(&files.key)?])
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
        .map_err(TlsError::at(path))?;
    Ok(bytes)
}

/// Reads a private key. Its group may read it, because a service often gets its key from root in that way.
pub(crate) fn read_secret(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mode = path.metadata().map_err(TlsError::at(path))?.permissions().mode() & 0o777;
    if mode & 0o007 != 0 {
        let why = format!(
            "it is a private key, and others have access to it (mode {mode:04o}). Run chmod 600 on it"
        );
        return Err(TlsError::at(path)(why));
    }
    read(path)
}

/// Writes a file atomically and durably.
pub(crate) fn replace_file(path: &Path, content: &[u8], mode: u32) -> Result<(), TlsError> {
    let draft = path.with_added_extension("new");
    let write = || {
        // A draft that stays is reported by the next call.
        drop(std::fs::remove_file(&draft));
        let mut file = File::options().write(true).create_new(true).mode(mode).open(&draft)?;
        file.write_all(content)?;
        file.sync_all()?;
        std::fs::rename(&draft, path)?;
        File::open(path.with_file_name("."))?.sync_all()
    };
    write().map_err(TlsError::at(path))
}
