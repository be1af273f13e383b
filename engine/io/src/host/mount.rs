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
    /// Returns the mount that holds `path`, and its device numbers as `major:minor`. `root` contains the `proc`
    /// directory.
    pub(super) fn of(root: &Path, path: &Path) -> Option<(Mount, String)> {
        let path = std::path::absolute(path).ok()?;
        // `path` may not exist yet, so resolve its nearest existing ancestor.
        let (existing_ancestor, canonical_ancestor) =
            path.ancestors().find_map(|ancestor| Some((ancestor, ancestor.canonicalize().ok()?)))?;
        let device = canonical_ancestor.metadata().ok()?.dev();
        let major_minor = format!("{}:{}", libc::major(device), libc::minor(device));
        let path = canonical_ancestor.join(path.strip_prefix(existing_ancestor).ok()?);
        let table = super::read(&root.join("proc/self/mountinfo"))?;
        // Among the mounts above `path`, prefer those with the path's device numbers, which rules out a mount that
        // another one hides. On btrfs none may match, because subvolumes have other numbers than their mount. Ties are
        // broken by the longest mount point, and then by the later line.
        let lines =
            table.lines().filter_map(MountLine::parse).filter(|line| path.starts_with(&line.mount_point));
        let line = lines.max_by_key(|line| (line.major_minor == major_minor, line.mount_point.len()))?;
        Some((line.mount, line.major_minor))
    }
}

/// One line of `mountinfo`.
pub(super) struct MountLine {
    major_minor: String,
    /// The directory of the file system that appears at the mount point.
    pub(super) mounted_dir: String,
    pub(super) mount_point: String,
    pub(super) mount: Mount,
}

impl MountLine {
    /// Parses `36 35 98:0 /root /point options [optional…] - type source super-options`.
    pub(super) fn parse(line: &str) -> Option<MountLine> {
        let (mount_fields, superblock_fields) = line.split_once(" - ")?;
        let mut mount_fields = mount_fields.split(' ');
        let mut superblock_fields = superblock_fields.split(' ');
        let major_minor = mount_fields.nth(2)?.to_owned();
        let mounted_dir = unescape(mount_fields.next()?);
        let mount_point = unescape(mount_fields.next()?);
        let file_system = superblock_fields.next()?.to_owned();
        let source = unescape(superblock_fields.next()?);
        let mut options: Vec<&str> = mount_fields.next()?.split(',').collect();
        for option in superblock_fields.next()?.split(',') {
            // Skip the superblock's `rw`, because the file system is read-only if either the mount or the superblock
            // says `ro`.
            if option != "rw" && !options.contains(&option) {
                options.push(option);
            }
        }
        Some(MountLine {
            major_minor,
            mounted_dir,
            mount_point,
            mount: Mount { file_system, source, options: options.join(",") },
        })
    }
}

/// Decodes the octal escapes that `mountinfo` uses for space, tab, newline and backslash.
fn unescape(text: &str) -> String {
    text.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}
