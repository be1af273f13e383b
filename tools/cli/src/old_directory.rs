//! Rejects the directories of Tidelog 0.3. A command calls [`reject`] before it takes a directory's lock or writes a
//! temporary file, so that the directory stays exactly as it is.

use crate::failure::Failure;
use std::path::Path;
use tidelog::internal::identity::IdentityFile;
use tidelog_io::{BackEnd, IoOptions, open_back_end};

/// Fails if `dir` is the data directory of a node or the directory of a local log, and version 0.3 or an earlier one
/// has written it. A directory that cannot be read passes, because the command reports that itself.
pub(crate) fn reject(dir: &Path) -> Result<(), Failure> {
    if std::fs::read(dir.join("identity")).is_ok_and(|file| IdentityFile::is_of_version_0_3(&file)) {
        let reason = IdentityFile::VERSION_0_3_REASON;
        return Err(Failure::failed(format!("data directory {}: {reason}", dir.display())));
    }
    let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small()).map_err(Failure::failed)?;
    tidelog_local::internal::check_version(&mut *io, dir).map_err(Failure::failed)
}
