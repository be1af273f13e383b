//! The background thread that rereads TLS files, so that a new certificate needs no restart.

use crate::files::TlsError;
use std::sync::Arc;
use std::time::Duration;

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Starts a thread that calls `reload` every second, until `owner` is dropped.
pub(crate) fn spawn<T: Send + Sync + 'static>(
    owner: &Arc<T>,
    mut reload: impl FnMut(&T) -> Result<(), TlsError> + Send + 'static,
) -> std::io::Result<()> {
    let owner = Arc::downgrade(owner);
    let mut last_failure = None;
    let run = move || {
        loop {
            std::thread::park_timeout(RELOAD_INTERVAL);
            let Some(owner) = owner.upgrade() else { return };
            let failure = reload(&owner).err();
            if let Some(error) = failure.as_ref().filter(|_| failure != last_failure) {
                tracing::warn!(
                    "certificate reload failed, so the previous certificates stay in use: {error}"
                );
            }
            last_failure = failure;
        }
    };
    std::thread::Builder::new().name("certificates".into()).spawn(run).map(drop)
}
