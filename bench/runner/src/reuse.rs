//! Watches WAL directories to detect when a segment file is first reused.
//!
//! The WAL recycles the file of a segment that it no longer needs: it renames the file to `free-N.wal`, and later to
//! the hexadecimal name of a new segment. Until then, a fresh WAL zero-fills new files and does no segment rewrites, so
//! its speed is not representative of a node in steady state.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Tracks the segment files seen so far. A file has been reused when it reappears under the name of a different
/// segment.
#[derive(Debug, Default)]
pub(crate) struct SegmentReuseWatcher {
    /// The first name seen for each file, keyed by inode and creation time, because a new file can get the inode of a
    /// deleted one.
    first_names: BTreeMap<(u64, Option<SystemTime>), OsString>,
    dirs_with_reuse: BTreeSet<PathBuf>,
}

impl SegmentReuseWatcher {
    /// Scans `dir` recursively. Returns the number of WALs that have reused a segment since the first call.
    pub(crate) fn scan(&mut self, dir: &Path) -> usize {
        // Errors are ignored, because the nodes rename and remove files concurrently.
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            let (name, Ok(metadata)) = (entry.file_name(), entry.metadata()) else { continue };
            let stem = name.to_str().and_then(|name| name.strip_suffix(".wal"));
            if metadata.is_dir() {
                self.scan(&entry.path());
            } else if stem.is_some_and(|stem| u64::from_str_radix(stem, 16).is_ok())
                && *self
                    .first_names
                    .entry((metadata.ino(), metadata.created().ok()))
                    .or_insert_with(|| name.clone())
                    != name
            {
                self.dirs_with_reuse.insert(dir.to_owned());
            }
        }
        self.dirs_with_reuse.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn reuse_is_detected_when_file_becomes_segment_again() {
        let dir = tempfile::tempdir().unwrap();
        let mut watcher = SegmentReuseWatcher::default();
        let mut path = dir.path().join("shard-0000/0.tmp");
        fs::create_dir(path.parent().unwrap()).unwrap();
        fs::write(&path, "").unwrap();
        let reuse_counts =
            ["free-0.wal", "0000000000000000.wal", "free-1.wal", "000000000c000000.wal"].map(|name| {
                fs::rename(&path, path.with_file_name(name)).unwrap();
                path.set_file_name(name);
                watcher.scan(dir.path())
            });
        assert_eq!(reuse_counts, [0, 0, 0, 1]);
    }
}
