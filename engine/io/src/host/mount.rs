//! The mounted file system that holds a path, from `mountinfo` (see proc(5)).

use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A mounted file system.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Mount {
    /// The file system type, such as `ext4`.
    pub file_system: String,
    /// The mount source, such as `/dev/nvme0n1p2`.
    pub source: String,
    /// The mount options followed by the superblock options, separated by commas.
    pub options: String,
}

impl Mount {
    /// Returns the mount that holds `path`, and its device numbers as `major:minor`.
    pub(super) fn of(root: &Path, path: &Path) -> Option<(Mount, String)> {
        let path = std::path::absolute(path).ok()?;
        let (existing, canonical) =
            path.ancestors().find_map(|ancestor| Some((ancestor, ancestor.canonicalize().ok()?)))?;
        let device = canonical.metadata().ok()?.dev();
        let major_minor = format!("{}:{}", libc::major(device), libc::minor(device));
        let path = canonical.join(path.strip_prefix(existing).ok()?);
        let table = super::read(&root.join("proc/self/mountinfo"))?;
        // The device numbers distinguish a mount from another mount that it hides. btrfs subvolumes have different
        // numbers than their mount, so ties are broken by the longest mount point, and then by the later line.
        let lines =
            table.lines().filter_map(MountLine::parse).filter(|line| path.starts_with(&line.mount_point));
        let line = lines.max_by_key(|line| (line.major_minor == major_minor, line.mount_point.len()))?;
        Some((line.mount, line.major_minor))
    }
}

struct MountLine {
    major_minor: String,
    mount_point: String,
    mount: Mount,
}

impl MountLine {
    /// Parses `36 35 98:0 /root /point options [optional…] - type source super-options`.
    fn parse(line: &str) -> Option<MountLine> {
        let (left, right) = line.split_once(" - ")?;
        let (mut left, mut right) = (left.split(' '), right.split(' '));
        let (major_minor, mount_point) = (left.nth(2)?.to_owned(), unescape(left.nth(1)?));
        let (file_system, source) = (right.next()?.to_owned(), unescape(right.next()?));
        let mut options: Vec<&str> = left.next()?.split(',').collect();
        for option in right.next()?.split(',') {
            // Skip the superblock's `rw`, because `ro` on either side takes precedence.
            if option != "rw" && !options.contains(&option) {
                options.push(option);
            }
        }
        Some(MountLine {
            major_minor,
            mount_point,
            mount: Mount { file_system, source, options: options.join(",") },
        })
    }
}

fn unescape(text: &str) -> String {
    text.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}
