//! The temporary directory of a run's nodes.

use crate::error::BenchError;
use std::fs;
use std::path::{Path, PathBuf};

/// A temporary directory that is removed recursively when this value is dropped.
#[derive(Debug)]
pub struct WorkDir {
    path: PathBuf,
}

impl WorkDir {
    /// Creates the directory below `dir`, if its file system has `needed_bytes` free.
    ///
    /// # Errors
    /// If there is too little space, or the directory cannot be created.
    pub fn new(dir: &Path, needed_bytes: u64) -> Result<WorkDir, BenchError> {
        let create_error =
            |source| BenchError::File { operation: "cannot create a directory in", path: dir.into(), source };
        let work_dir = WorkDir { path: WorkDir::path_below(dir) };
        // A killed process with the same id may have left this directory behind.
        drop(fs::remove_dir_all(&work_dir.path));
        fs::create_dir_all(dir).map_err(create_error)?;
        let free_bytes = tidelog_io::space(dir)?.free_bytes;
        if free_bytes < needed_bytes {
            return Err(BenchError::Space { dir: dir.to_owned(), free_bytes, needed_bytes });
        }
        fs::create_dir(&work_dir.path).map_err(create_error)?;
        Ok(work_dir)
    }

    /// Returns the path that this process uses below `dir`.
    pub fn path_below(dir: &Path) -> PathBuf {
        dir.join(format!("bench-{}.data", std::process::id()))
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        // A failure is harmless, because at worst it leaves behind a directory with a recognisable name.
        drop(fs::remove_dir_all(&self.path));
    }
}
