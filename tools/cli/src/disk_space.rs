//! Compares the disk space that a configuration needs with the space on the file system, before the node starts.

use nix::sys::resource::{Resource, getrlimit};
use serde::Serialize;
use std::fs::DirEntry;
use std::path::{Path, PathBuf};
use tidelog::config::Config;
use tidelog::config::unit::format_size;
use tidelog::internal::Options;
use tidelog::internal::space::{SpaceRequirement, format_rounded_size};
use tidelog_io::{IoError, Space};

/// The result of the disk space check, as it is printed and serialized.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct DiskSpace {
    /// The directory that was measured: the data directory, or its nearest existing ancestor.
    directory: PathBuf,
    disk_free_bytes: u64,
    disk_total_bytes: u64,
    /// The bytes that the WALs in the data directory already use.
    disk_used_bytes: u64,
    /// The bytes that the configuration needs.
    disk_needed_bytes: u64,
    /// The minimum number of bytes that the WALs need.
    disk_min_bytes: u64,
    /// A description of the shortfall, or null if there is enough space.
    pub(crate) shortfall: Option<String>,
    #[serde(skip)]
    summary: String,
}

impl DiskSpace {
    /// Compares the space that `config` needs with the file system of its data directory.
    ///
    /// # Errors
    /// If the file system does not report its space.
    pub(crate) fn measure(config: &Config) -> Result<DiskSpace, IoError> {
        let dir = &config.node.data_dir;
        let directory = nearest_existing(dir);
        let space: Space = tidelog_io::space(directory)?;
        let requirement = SpaceRequirement::for_node(&Options::from(config));
        let used_bytes = total_bytes(wal_files(dir));
        Ok(DiskSpace {
            directory: directory.to_owned(),
            disk_free_bytes: space.free_bytes,
            disk_total_bytes: space.total_bytes,
            disk_used_bytes: used_bytes,
            disk_needed_bytes: requirement.bytes(),
            disk_min_bytes: requirement.min_bytes,
            shortfall: requirement.describe_shortfall(space, used_bytes),
            summary: requirement.summary(space),
        })
    }

    /// Whether the entire file system is smaller than the minimum that the WALs need.
    pub(crate) fn is_too_small(&self) -> bool {
        self.disk_total_bytes < self.disk_min_bytes
    }

    /// Returns the reason why the WALs for `config` would be unable to create their first segments, if there is one.
    pub(crate) fn rejection_reason(&self, config: &Config) -> Option<String> {
        let segment_bytes = config.wal.segment_size;
        let segment_size = format_size(config.wal.segment_size);
        if let Ok((file_bytes_max, _)) = getrlimit(Resource::RLIMIT_FSIZE)
            && file_bytes_max < segment_bytes
        {
            return Some(format!(
                "wal.segment_size is {segment_size}, but the file size limit of this process is {}; raise the limit \
                 with `ulimit -f`, or LimitFSIZE= in systemd",
                format_rounded_size(file_bytes_max)
            ));
        }
        // Spare segments count as free space, because opening a WAL reuses a spare, and deletes the spares of a
        // different size.
        let is_spare = |file: &DirEntry| file.file_name().to_string_lossy().starts_with("free-");
        let spare_bytes = total_bytes(wal_files(&config.node.data_dir).filter(is_spare));
        let shards = u64::from(Options::from(config).shard_count_for_new_dir());
        (self.disk_free_bytes.saturating_add(spare_bytes) < segment_bytes * shards).then(|| {
            format!(
                "not enough disk space: each shard needs a WAL segment of {segment_size}, but only {} is free. Free \
                 up space, or use a smaller wal.segment_size",
                format_rounded_size(self.disk_free_bytes)
            )
        })
    }

    /// Returns the reason why `node_count` new nodes with this configuration would not fit on the disk, if any.
    pub(crate) fn rejection_reason_for_nodes(&self, node_count: u64) -> Option<String> {
        let free_bytes = self.disk_free_bytes;
        let needed_bytes = self.disk_min_bytes.saturating_mul(node_count);
        (free_bytes < needed_bytes).then(|| {
            format!(
                "not enough disk space: {} has {} free, but the nodes need {}",
                self.directory.display(),
                format_rounded_size(free_bytes),
                format_rounded_size(needed_bytes)
            )
        })
    }

    /// Returns a human-readable one-line summary.
    pub(crate) fn summary_line(&self) -> String {
        format!("{} on the file system of {}", self.summary, self.directory.display())
    }
}

/// Returns `dir` if it exists, or else its nearest existing ancestor.
pub(crate) fn nearest_existing(dir: &Path) -> &Path {
    let current_dir = Path::new(".");
    let mut ancestors =
        dir.ancestors().map(|path| if path.as_os_str().is_empty() { current_dir } else { path });
    ancestors.find(|path| path.exists()).unwrap_or(current_dir)
}

/// Returns the entries of the WAL directories in a data directory.
fn wal_files(dir: &Path) -> impl Iterator<Item = DirEntry> {
    let entries = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().flatten();
    let shard_dirs =
        entries(dir.into()).filter(|entry| entry.file_name().to_string_lossy().starts_with("shard-"));
    shard_dirs.flat_map(move |shard_dir| entries(shard_dir.path()))
}

fn total_bytes(files: impl Iterator<Item = DirEntry>) -> u64 {
    files.filter_map(|file| file.metadata().ok()).filter(|file| file.is_file()).map(|file| file.len()).sum()
}
