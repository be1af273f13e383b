//! Identifies the build of the simulator, because a seed gives the same run only with the same build.
//!
//! The commit is looked up when a campaign starts. If it were compiled in, every commit would rebuild the simulator.

use serde::{Deserialize, Serialize};
use std::io::{self, Read};
use std::path::Path;
use std::process::Command;

/// The running executable. Unlike its path, this link stays valid when a rebuild replaces the file.
pub(super) const EXECUTABLE: &str = "/proc/self/exe";

/// One build of the simulator.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Build {
    /// The CRC-32C of the executable, which tells builds apart.
    pub(crate) checksum: String,
    /// The commit of the source tree, or `unknown` outside git. It ends with `-dirty` if the tree had uncommitted
    /// changes, and with `or older` if a source file was modified after the build.
    pub(crate) commit: String,
}

impl Build {
    /// Describes the running executable.
    pub(crate) fn current() -> io::Result<Build> {
        let mut file = std::fs::File::open(EXECUTABLE)?;
        let mut checksum = 0;
        let mut chunk = vec![0; 1 << 20];
        while let bytes @ 1.. = file.read(&mut chunk)? {
            checksum = crc32c::crc32c_append(checksum, &chunk[..bytes]);
        }
        let commit = commit_of(Path::new(env!("CARGO_MANIFEST_DIR")));
        Ok(Build { checksum: format!("{checksum:08x}"), commit: commit.unwrap_or_else(|| "unknown".into()) })
    }
}

impl std::fmt::Display for Build {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "build {} (commit {})", self.checksum, self.commit)
    }
}

/// Returns the commit of the working tree that contains `dir`.
fn commit_of(dir: &Path) -> Option<String> {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").current_dir(dir).args(arguments).output().ok()?;
        String::from_utf8(output.stdout).ok().filter(|_| output.status.success())
    };
    let commit = git(&["describe", "--always", "--dirty", "--exclude=*"])?;
    let modified_at = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    let built_at = modified_at(Path::new(EXECUTABLE));
    let sources = git(&["ls-files", ":/engine/*.rs", ":/net/*.rs", ":/tools/test/*.rs"])?;
    let is_outdated = sources.lines().any(|source| modified_at(&dir.join(source)) > built_at);
    Some(format!("{}{}", commit.trim(), if is_outdated { " or older" } else { "" }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_is_unknown_outside_git() {
        assert_eq!(commit_of(Path::new("/proc")), None);
        assert_eq!(commit_of(Path::new("/no/such/directory")), None);
    }
}
