//! The mounted file system that holds a path, from `mountinfo` (see proc(5)).

use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A mounted file system.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Mount {
    /// Its type, such as `ext4`.
    pub file_system: String,
    /// Its source, such as `/dev/nvme0n1p2`.
    pub source: String,
    /// The options of the mount, then those of the file system, separated by commas.
    pub options: String,
}

impl Mount {
    /// Returns the mount that holds `path`, and its device numbers as `major:minor`.
    pub(super) fn of(root: &Path, path: &Path) -> Option<(Mount, String)> {
        let path = std::path::absolute(path).ok()?;
        let (existing, real) = path.ancestors().find_map(|up| Some((up, up.canonicalize().ok()?)))?;
        let device = real.metadata().ok()?.dev();
        let numbers = format!("{}:{}", libc::major(device), libc::minor(device));
        let path = real.join(path.strip_prefix(existing).ok()?);
        let table = super::read(&root.join("proc/self/mountinfo"))?;
        // The numbers tell a mount from one that it hides. Subvolumes of btrfs have other numbers than their mount, so
        // the longest path decides next, and then the later line.
        let lines = table.lines().filter_map(MountLine::parse).filter(|line| path.starts_with(&line.point));
        let line = lines.max_by_key(|line| (line.numbers == numbers, line.point.len()))?;
        Some((line.mount, line.numbers))
    }
}

struct MountLine {
    numbers: String,
    point: String,
    mount: Mount,
}

impl MountLine {
    /// Parses `36 35 98:0 /root /point options [optional…] - type source super-options`.
    fn parse(line: &str) -> Option<MountLine> {
        let (left, right) = line.split_once(" - ")?;
        let (mut left, mut right) = (left.split(' '), right.split(' '));
        let (numbers, point) = (left.nth(2)?.to_owned(), unescape(left.nth(1)?));
        let (file_system, source) = (right.next()?.to_owned(), unescape(right.next()?));
        let mut options: Vec<&str> = left.next()?.split(',').collect();
        for option in right.next()?.split(',') {
            // `ro` on either side decides.
            if option != "rw" && !options.contains(&option) {
                options.push(option);
            }
        }
        Some(MountLine { numbers, point, mount: Mount { file_system, source, options: options.join(",") } })
    }
}

fn unescape(text: &str) -> String {
    text.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}
