//! A disk whose power can be cut, on the real kernel: a file system on a loop device, whose file lies on
//! another file system on another loop device.
//!
//! The outer file system, an ext4 with a journal, can be told to shut down without writing anything back.
//! From then on the inner one's device answers every read, write and flush with EIO: a disk that died. When
//! both are unmounted and mounted again, the inner device holds what was flushed to it, and what was written
//! and never flushed is gone: a power cut.
//!
//! The rig needs root, loop devices, mkfs, and perl for one ioctl. It unmounts its file systems when the test
//! ends, also by a panic. Loop devices go with their mounts.

use crate::clock::wait_for;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`.
const SHUTDOWN: &str = r#"sysopen(my $at, $ARGV[0], 0) or die "open: $!"; my $how = pack("I", 2); ioctl($at, 0x8004587d, $how) or die "ioctl: $!""#;

/// The message of a test that cannot make its disk. Such a test fails; it is never skipped.
pub(crate) const NEEDS_ROOT: &str =
    "this test needs root, loop devices, e2fsprogs, xfsprogs and perl: run cargo xtask system as root";

/// The type of the file system that holds the nodes' data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    fn mkfs(self) -> &'static [&'static str] {
        match self {
            FileSystem::Ext4 => &["mkfs.ext4", "-q", "-O", "has_journal"],
            FileSystem::Xfs => &["mkfs.xfs", "-q"],
        }
    }
}

/// A disk, and the outer disk that holds its image.
pub(crate) struct Rig {
    /// The mount point of the file system that nodes write to.
    pub(crate) at: PathBuf,
    outer: PathBuf,
    outer_image: PathBuf,
    inner_image: PathBuf,
    _dir: TempDir,
}

impl Rig {
    /// Creates a disk of `bytes` bytes, backed by sparse files.
    pub(crate) fn new(inner: FileSystem, bytes: u64) -> Result<Rig, String> {
        let dir = TempDir::new().map_err(|e| e.to_string())?;
        let rig = Rig {
            at: dir.path().join("disk"),
            outer: dir.path().join("outer"),
            outer_image: dir.path().join("image"),
            inner_image: dir.path().join("outer/image"),
            _dir: dir,
        };
        for path in [&rig.at, &rig.outer] {
            std::fs::create_dir(path).map_err(|e| e.to_string())?;
        }
        done(Command::new("perl").args(["-e", "1"]))?;
        sparse(&rig.outer_image, bytes + bytes / 2)?;
        make(FileSystem::Ext4, &rig.outer_image)?;
        mount(&rig.outer_image, &rig.outer)?;
        sparse(&rig.inner_image, bytes)?;
        make(inner, &rig.inner_image)?;
        mount(&rig.inner_image, &rig.at)?;
        // The image and its name must survive a power cut.
        done(Command::new("sync").arg("-f").arg(&rig.outer))?;
        Ok(rig)
    }

    /// From now on the disk answers everything with EIO.
    pub(crate) fn kill(&self) -> Result<(), String> {
        done(Command::new("perl").args(["-e", SHUTDOWN]).arg(&self.outer))
    }

    /// Brings a dead disk back with the data that was flushed to it. No file on it may be open.
    pub(crate) fn revive(&self) -> Result<(), String> {
        for at in [&self.at, &self.outer] {
            wait_for("the kernel to close the files of a ring", || done(Command::new("umount").arg(at)).ok());
        }
        mount(&self.outer_image, &self.outer)?;
        mount(&self.inner_image, &self.at)
    }

    /// Saves an image of the disk, like a snapshot of a virtual machine. No file on it may be open.
    pub(crate) fn save_image(&self) -> Result<(), String> {
        self.copy_image(&self.inner_image, &self.outer_image.with_extension("saved"))
    }

    /// Restores the saved image.
    pub(crate) fn restore_image(&self) -> Result<(), String> {
        self.copy_image(&self.outer_image.with_extension("saved"), &self.inner_image)
    }

    fn copy_image(&self, from: &Path, to: &Path) -> Result<(), String> {
        // The kernel closes the ring of a killed node, and its files, after the process has ended.
        wait_for("the disk to be free", || done(Command::new("umount").arg(&self.at)).ok());
        done(Command::new("cp").arg("--sparse=always").args([from, to]))?;
        mount(&self.inner_image, &self.at)
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        for at in [&self.at, &self.outer] {
            if done(Command::new("umount").arg(at)).is_err() {
                let _ = done(Command::new("umount").arg("--lazy").arg(at));
            }
        }
    }
}

fn sparse(path: &Path, bytes: u64) -> Result<(), String> {
    File::create(path).and_then(|file| file.set_len(bytes)).map_err(|e| e.to_string())
}

fn make(system: FileSystem, image: &Path) -> Result<(), String> {
    let [program, args @ ..] = system.mkfs() else { return Err("no program".into()) };
    done(Command::new(program).args(args).arg(image))
}

/// Mounts an image on a new loop device. `mount -o loop` would first search the existing devices for the image, while
/// other tests kill and detach theirs.
pub(crate) fn mount(image: &Path, at: &Path) -> Result<(), String> {
    let attached = Command::new("losetup").args(["--find", "--show"]).arg(image).output();
    let attached = attached.map_err(|e| format!("losetup: {e}"))?;
    if !attached.status.success() {
        return Err(String::from_utf8_lossy(&attached.stderr).into_owned());
    }
    let device = String::from_utf8_lossy(&attached.stdout).trim().to_owned();
    let mounted = done(Command::new("mount").arg(&device).arg(at));
    // A device that is in use is detached when its file system is unmounted.
    done(Command::new("losetup").args(["--detach", &device]))?;
    mounted
}

/// Runs a command. On failure, returns its stderr as the error.
pub(crate) fn done(command: &mut Command) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output().map_err(|e| format!("{command:?}: {e}"))?;
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.success() { Ok(()) } else { Err(format!("{command:?}: {said}")) }
}
