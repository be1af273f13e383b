//! A disk that can fail or lose power, on the real kernel: a file system on a loop device, whose image file is stored
//! on another file system on another loop device.
//!
//! The outer file system, an ext4 with a journal, can be shut down without writing anything back. From then on, the
//! inner device fails every read, write and flush with EIO, like a dead disk. When both file systems are unmounted and
//! mounted again, the inner device holds the data that was flushed to it, while data that was written but never flushed
//! is lost, as after a power loss.
//!
//! This fixture needs root, loop devices, mkfs, and perl for one ioctl. It unmounts its file systems when the test
//! ends, even on a panic. The loop devices are detached along with their mounts.

use crate::clock::wait_for;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// A perl script that issues `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`.
const SHUTDOWN_SCRIPT: &str = r#"sysopen(my $at, $ARGV[0], 0) or die "open: $!"; my $how = pack("I", 2); ioctl($at, 0x8004587d, $how) or die "ioctl: $!""#;

/// The panic message of a test that cannot create its disk. Such a test fails; it is never skipped.
pub(crate) const NEEDS_ROOT: &str =
    "this test needs root, loop devices, e2fsprogs, xfsprogs and perl: run cargo xtask system as root";

/// The type of the file system that holds the nodes' data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    /// Returns the command line that creates this file system, without the path of the image.
    fn mkfs(self) -> &'static [&'static str] {
        match self {
            FileSystem::Ext4 => &["mkfs.ext4", "-q", "-O", "has_journal"],
            FileSystem::Xfs => &["mkfs.xfs", "-q"],
        }
    }
}

/// A disk, and the outer disk that holds its image.
pub(crate) struct FaultyDisk {
    /// The mount point of the file system that nodes write to.
    pub(crate) mount_point: PathBuf,
    outer_mount_point: PathBuf,
    outer_image: PathBuf,
    inner_image: PathBuf,
    _dir: TempDir,
}

impl FaultyDisk {
    /// Creates a disk of `bytes` bytes, backed by sparse files.
    pub(crate) fn new(file_system: FileSystem, bytes: u64) -> Result<FaultyDisk, String> {
        let dir = TempDir::new().map_err(|e| e.to_string())?;
        let disk = FaultyDisk {
            mount_point: dir.path().join("disk"),
            outer_mount_point: dir.path().join("outer"),
            outer_image: dir.path().join("image"),
            inner_image: dir.path().join("outer/image"),
            _dir: dir,
        };
        for path in [&disk.mount_point, &disk.outer_mount_point] {
            std::fs::create_dir(path).map_err(|e| e.to_string())?;
        }
        // Check now that perl is installed, because `fail` needs it.
        run_checked(Command::new("perl").args(["-e", "1"]))?;
        create_sparse_file(&disk.outer_image, bytes + bytes / 2)?;
        make_file_system(FileSystem::Ext4, &disk.outer_image)?;
        mount(&disk.outer_image, &disk.outer_mount_point)?;
        create_sparse_file(&disk.inner_image, bytes)?;
        make_file_system(file_system, &disk.inner_image)?;
        mount(&disk.inner_image, &disk.mount_point)?;
        // The image and its directory entry must survive a power loss.
        run_checked(Command::new("sync").arg("-f").arg(&disk.outer_mount_point))?;
        Ok(disk)
    }

    /// Fails the disk: from now on, every operation on it returns EIO.
    pub(crate) fn fail(&self) -> Result<(), String> {
        run_checked(Command::new("perl").args(["-e", SHUTDOWN_SCRIPT]).arg(&self.outer_mount_point))
    }

    /// Remounts a failed disk with the data that was flushed to it. No file on it may be open.
    pub(crate) fn remount(&self) -> Result<(), String> {
        for mount_point in [&self.mount_point, &self.outer_mount_point] {
            wait_for("the kernel to close the files of an io_uring instance", || {
                run_checked(Command::new("umount").arg(mount_point)).ok()
            });
        }
        mount(&self.outer_image, &self.outer_mount_point)?;
        mount(&self.inner_image, &self.mount_point)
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
        // The kernel closes the io_uring instance of a killed node, and its files, only after the process has exited.
        wait_for("the disk to be free", || run_checked(Command::new("umount").arg(&self.mount_point)).ok());
        run_checked(Command::new("cp").arg("--sparse=always").args([from, to]))?;
        mount(&self.inner_image, &self.mount_point)
    }
}

impl Drop for FaultyDisk {
    fn drop(&mut self) {
        for mount_point in [&self.mount_point, &self.outer_mount_point] {
            if run_checked(Command::new("umount").arg(mount_point)).is_err() {
                let _ = run_checked(Command::new("umount").arg("--lazy").arg(mount_point));
            }
        }
    }
}

fn create_sparse_file(path: &Path, bytes: u64) -> Result<(), String> {
    File::create(path).and_then(|file| file.set_len(bytes)).map_err(|e| e.to_string())
}

fn make_file_system(file_system: FileSystem, image: &Path) -> Result<(), String> {
    let [program, args @ ..] = file_system.mkfs() else { return Err("no program".into()) };
    run_checked(Command::new(program).args(args).arg(image))
}

/// Mounts an image on a new loop device. This avoids `mount -o loop`, which would first search the existing devices for
/// the image while other tests fail and detach theirs.
pub(crate) fn mount(image: &Path, mount_point: &Path) -> Result<(), String> {
    let losetup = Command::new("losetup").args(["--find", "--show"]).arg(image).output();
    let losetup = losetup.map_err(|e| format!("losetup: {e}"))?;
    if !losetup.status.success() {
        return Err(String::from_utf8_lossy(&losetup.stderr).into_owned());
    }
    let device = String::from_utf8_lossy(&losetup.stdout).trim().to_owned();
    let mount_result = run_checked(Command::new("mount").arg(&device).arg(mount_point));
    // Because the device is in use, the kernel defers this detach until the file system is unmounted.
    run_checked(Command::new("losetup").args(["--detach", &device]))?;
    mount_result
}

/// Runs a command. On failure, returns its stderr as the error.
pub(crate) fn run_checked(command: &mut Command) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output().map_err(|e| format!("{command:?}: {e}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.success() { Ok(()) } else { Err(format!("{command:?}: {stderr}")) }
}
