//! Loads the certificate, key and CA files of a node or client, and reloads them when they change.

use crate::directory_secret::DirectorySecret;
use crate::endpoint::TlsEndpoint;
use crate::files::{Files, Pems, TlsError};
use crate::reload;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use tidelog_connection::{ByteLayer, LayerFactory};
use tidelog_types::{DirectoryKey, NodeId, Principal, WallMs};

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
    /// The key with which a node proves to its peers which data directory it runs on. It is never set for a client.
    directory_secret: OnceLock<Result<Arc<DirectorySecret>, TlsError>>,
}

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
        let mut pems = files.read()?;
        let endpoint = Mutex::new(Arc::new(TlsEndpoint::new(&files, &pems, node)?));
        let credentials = Arc::new(Credentials { files, node, endpoint, directory_secret: OnceLock::new() });
        let thread = reload::spawn(&credentials, move |credentials| credentials.reload(&mut pems));
        thread.map_err(TlsError::for_file(&credentials.files.certificate))?;
        Ok(credentials)
    }

    fn endpoint(&self) -> Arc<TlsEndpoint> {
        Arc::clone(&self.endpoint.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn secret(&self) -> Option<Arc<DirectorySecret>> {
        self.directory_secret.get()?.clone().ok()
    }

    /// Rereads the files, and switches to them if their contents differ from `current_pems`.
    fn reload(&self, current_pems: &mut Pems) -> Result<(), TlsError> {
        let pems = self.files.read()?;
        if pems != *current_pems {
            let new = TlsEndpoint::new(&self.files, &pems, self.node)?;
            let old = self.endpoint();
            if new.name != old.name {
                return Err(TlsError::for_file(&self.files.certificate)(format!(
                    "the new certificate is for {}, but the current one is for {}",
                    new.name, old.name
                )));
            }
            *self.endpoint.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
            *current_pems = pems;
            tracing::info!(certificate = %self.files.certificate.display(), "certificates reloaded");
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
