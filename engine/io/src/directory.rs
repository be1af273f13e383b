//! Creating, listing and removing directories, with blocking calls.

use crate::IoError;
use crate::sys::file_error;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

fn directory_error(error: &io::Error, operation: &'static str, path: &Path) -> IoError {
    file_error(error.raw_os_error().unwrap_or(libc::EIO), operation, path)
}

/// Creates a directory. An existing directory is not an error.
pub(crate) fn create(path: &Path) -> Result<(), IoError> {
    match std::fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        other => other.map_err(|error| directory_error(&error, "create directory", path)),
    }
}

/// Removes an empty directory.
pub(crate) fn remove(path: &Path) -> Result<(), IoError> {
    std::fs::remove_dir(path).map_err(|error| directory_error(&error, "remove", path))
}

/// Returns the sorted names in a directory.
pub(crate) fn list(path: &Path) -> Result<Vec<String>, IoError> {
    let to_error = |error: io::Error| directory_error(&error, "list", path);
    let mut names = Vec::new();
    for entry in std::fs::read_dir(path).map_err(to_error)? {
        names.push(entry.map_err(to_error)?.file_name().to_string_lossy().into_owned());
    }
    names.sort_unstable();
    Ok(names)
}
