//! Watches the files of WALs for the reuse of a segment.
//!
//! A new WAL writes zeros and sorts nothing, so its speed is not that of a node in service.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The segments that were seen so far. A file is reused when it appears under the name of another segment.
#[derive(Debug, Default)]
pub(crate) struct ReuseWatch {
    /// The first name of each file, by its inode and its time of creation. A new file can get an old inode.
    names: BTreeMap<(u64, Option<SystemTime>), OsString>,
    reusing: BTreeSet<PathBuf>,
}

impl ReuseWatch {
    /// Lists the files below `dir`. Returns the number of WALs that have reused a segment since the first call.
    pub(crate) fn scan(&mut self, dir: &Path) -> usize {
        // The nodes rename and remove files meanwhile.
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            let (name, Ok(file)) = (entry.file_name(), entry.metadata()) else { continue };
            let base = name.to_str().and_then(|name| name.strip_suffix(".wal"));
            if file.is_dir() {
                self.scan(&entry.path());
            } else if base.is_some_and(|base| u64::from_str_radix(base, 16).is_ok())
                && *self.names.entry((file.ino(), file.created().ok())).or_insert_with(|| name.clone())
                    != name
            {
                self.reusing.insert(dir.to_owned());
            }
        }
        self.reusing.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_a_file_that_becomes_a_segment_for_the_second_time_is_reused() {
        let (dir, mut watch) = (tempfile::tempdir().unwrap(), ReuseWatch::default());
        let mut path = dir.path().join("shard-0000/0.tmp");
        fs::create_dir(path.parent().unwrap()).unwrap();
        fs::write(&path, "").unwrap();
        let seen = ["free-0.wal", "0000000000000000.wal", "free-1.wal", "000000000c000000.wal"].map(|name| {
            fs::rename(&path, path.with_file_name(name)).unwrap();
            path.set_file_name(name);
            watch.scan(dir.path())
        });
        assert_eq!(seen, [0, 0, 0, 1]);
    }
}
