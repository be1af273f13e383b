//! The disk space that a configuration needs, compared with the file system, before the node runs.

use nix::sys::resource::{Resource, getrlimit};
use serde::Serialize;
use std::fs::DirEntry;
use std::path::{Path, PathBuf};
use tidelog::config::Config;
use tidelog::config::unit::size_text;
use tidelog::internal::Options;
use tidelog::internal::space::{SpaceRequirement, about};
use tidelog_io::{IoError, Space};

/// The findings, as they are shown and reported.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct DiskSpace {
    /// The directory that was measured: the data directory, or its nearest existing ancestor.
    directory: PathBuf,
    disk_free_bytes: u64,
    disk_total_bytes: u64,
    /// The bytes that the data directory uses already.
    disk_taken_bytes: u64,
    disk_needed_bytes: u64,
    disk_least_bytes: u64,
    /// A description of the shortage, or null if there is none.
    pub(crate) trouble: Option<String>,
    #[serde(skip)]
    text: String,
}

impl DiskSpace {
    /// Compares the space that `config` needs with the file system of its data directory.
    ///
    /// # Errors
    /// If the file system does not report its space.
    pub(crate) fn of(config: &Config) -> Result<DiskSpace, IoError> {
        let dir = &config.node.data_dir;
        let directory = nearest(dir);
        let space: Space = tidelog_io::space(directory)?;
        let need = SpaceRequirement::of_node(&Options::from(config));
        let taken = bytes_of(wal_files(dir));
        Ok(DiskSpace {
            directory: directory.to_owned(),
            disk_free_bytes: space.free_bytes,
            disk_total_bytes: space.total_bytes,
            disk_taken_bytes: taken,
            disk_needed_bytes: need.bytes(),
            disk_least_bytes: need.least_bytes,
            trouble: need.lacks(space, taken),
            text: need.beside(space),
        })
    }

    /// Whether the whole file system is smaller than the least that the WALs need.
    pub(crate) fn is_too_small(&self) -> bool {
        self.disk_total_bytes < self.disk_least_bytes
    }

    /// Returns the reason why the WALs of `config` could not begin their first segments, if there is one.
    pub(crate) fn refusal(&self, config: &Config) -> Option<String> {
        let (segment, size) = (config.wal.segment_size, size_text(config.wal.segment_size));
        if let Ok((most, _)) = getrlimit(Resource::RLIMIT_FSIZE)
            && most < segment
        {
            return Some(format!(
                "a segment has {size}, and files of this process may have {}: raise the limit (`ulimit -f`, LimitFSIZE=)",
                about(most)
            ));
        }
        // An opening takes a spare segment. It removes spares of another size, which frees their space.
        let is_spare = |file: &DirEntry| file.file_name().to_string_lossy().starts_with("free-");
        let spare_bytes = bytes_of(wal_files(&config.node.data_dir).filter(is_spare));
        let shards = u64::from(Options::from(config).shards_of_new());
        (self.disk_free_bytes.saturating_add(spare_bytes) < segment * shards).then(|| {
            format!(
                "no space for a segment of {size} for each shard: {} are free. Make room on that disk, or use a smaller wal.segment_size",
                about(self.disk_free_bytes)
            )
        })
    }

    /// Returns the reason why `count` new nodes like this one do not fit on the disk, if there is one.
    pub(crate) fn refusal_of_several(&self, count: u64) -> Option<String> {
        let (free, needed) = (self.disk_free_bytes, self.disk_least_bytes.saturating_mul(count));
        (free < needed).then(|| {
            format!(
                "{} has {} free, and the nodes need {}",
                self.directory.display(),
                about(free),
                about(needed)
            )
        })
    }

    /// Returns the human-readable line.
    pub(crate) fn line(&self) -> String {
        format!("{} on the file system of {}", self.text, self.directory.display())
    }
}

/// Returns `dir` if it exists, or else its nearest existing ancestor.
pub(crate) fn nearest(dir: &Path) -> &Path {
    let here = Path::new(".");
    let mut named = dir.ancestors().map(|path| if path.as_os_str().is_empty() { here } else { path });
    named.find(|path| path.exists()).unwrap_or(here)
}

/// Returns the entries of the WAL directories in a data directory.
fn wal_files(dir: &Path) -> impl Iterator<Item = DirEntry> {
    let names = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().flatten();
    let logs = names(dir.into()).filter(|entry| entry.file_name().to_string_lossy().starts_with("shard-"));
    logs.flat_map(move |log| names(log.path()))
}

fn bytes_of(files: impl Iterator<Item = DirEntry>) -> u64 {
    files.filter_map(|file| file.metadata().ok()).filter(|file| file.is_file()).map(|file| file.len()).sum()
}
