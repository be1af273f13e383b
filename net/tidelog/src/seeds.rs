//! [`SeedsFile`]: the addresses at which a joining node looks for its cluster, from `init` until it is admitted.

use crate::internal::engine::Service;
use crate::reads::Address;
use crate::{Config, Engine, EngineError};
use std::path::PathBuf;

/// The file `seeds` of a data directory, with one address on each line.
pub(crate) struct SeedsFile(PathBuf);

impl SeedsFile {
    pub(crate) fn of(config: &Config) -> SeedsFile {
        SeedsFile(config.node.data_dir.join("seeds"))
    }

    pub(crate) fn write(&self, seeds: &[Address]) -> Result<(), EngineError> {
        std::fs::write(&self.0, String::from_iter(seeds.iter().map(|seed| format!("{seed}\n")))).map_err(
            |error| EngineError::Host { reason: format!("cannot write {}: {error}", self.0.display()) },
        )
    }

    /// Returns `None` if there is no such file.
    pub(crate) fn read(&self) -> Option<Vec<Address>> {
        Some(std::fs::read_to_string(&self.0).ok()?.lines().filter_map(|line| line.parse().ok()).collect())
    }
}

impl Service for SeedsFile {
    /// Removes the file once the node serves, because it then knows its peers. Errors are ignored, because a file that
    /// remains only provides extra addresses to try.
    fn start(&self, engine: Engine) -> Result<(), EngineError> {
        let path = self.0.clone();
        let remove = move || engine.wait_serving(|_| {}).wait().map(|()| std::fs::remove_file(path));
        drop(std::thread::Builder::new().name("seeds".into()).spawn(remove));
        Ok(())
    }
}
