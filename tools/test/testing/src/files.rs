//! Tracks the real files that the state machines write, and models what survives a crash.
//!
//! A killed process leaves its files as they are at that moment. After a power loss, each file has either its current
//! content or its content as of its last fsync. A crash can occur before any system call that modifies a file.
//! Directory entries are treated as durable immediately.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tidelog::NodeId;
use tidelog_io::testing::FileCall;

/// The files of one node at one moment. Each path maps to the file's current content and its content as of the last
/// fsync.
pub(crate) type DiskImage = BTreeMap<PathBuf, (Vec<u8>, Vec<u8>)>;

/// Tracks the state directories of all nodes, and injects crashes between system calls.
#[derive(Default)]
pub(crate) struct FileTracker {
    root: PathBuf,
    /// The content of each file as of its last fsync, keyed by inode. The file is kept open so that its inode cannot be
    /// reused.
    synced: BTreeMap<u64, (File, Vec<u8>)>,
    /// The node whose state machine is currently being called, and the name of the method.
    pub(crate) current_call: Option<(NodeId, &'static str)>,
    /// The node that is scheduled to crash, and the number of system calls that it may still make before then.
    pub(crate) scheduled_crash: Option<(NodeId, u64)>,
    /// That node's files at the moment of the crash, and the state machine method that was running.
    pub(crate) crash_image: Option<(DiskImage, &'static str)>,
}

impl FileTracker {
    pub(crate) fn new(root: &Path) -> FileTracker {
        FileTracker { root: root.to_owned(), ..FileTracker::default() }
    }

    pub(crate) fn dir(&self, node: NodeId) -> PathBuf {
        self.root.join(format!("node-{node}"))
    }

    /// Observes a state machine's system call just before it executes.
    pub(crate) fn on_file_call(&mut self, call: FileCall) {
        if let (Some((node, name)), Some((crash_node, calls_remaining))) =
            (self.current_call, &mut self.scheduled_crash)
            && node == *crash_node
        {
            match calls_remaining.checked_sub(1) {
                Some(decremented) => *calls_remaining = decremented,
                None => (self.scheduled_crash, self.crash_image) = (None, Some((self.image(node), name))),
            }
        }
        let paths = match call {
            FileCall::Change => return,
            FileCall::Sync(Some(fd)) => vec![format!("/proc/self/fd/{fd}").into()],
            // The call may sync any file, so treat all of the node's files as fsynced.
            FileCall::Sync(None) => {
                list_files(&self.current_call.map_or(self.root.clone(), |(node, _)| self.dir(node)))
            }
        };
        // Forget the files that have been deleted.
        self.synced.retain(|_, (file, _)| file.metadata().is_ok_and(|metadata| metadata.nlink() > 0));
        // Errors are ignored, because the path may be a directory, which has no content to read.
        paths
            .iter()
            .for_each(|path| drop(std::fs::read(path).and_then(|bytes| self.record_synced(path, bytes))));
    }

    pub(crate) fn record_synced(&mut self, path: &Path, bytes: Vec<u8>) -> io::Result<()> {
        let file = File::open(path)?;
        self.synced.insert(file.metadata()?.ino(), (file, bytes));
        Ok(())
    }

    /// Returns the node's files as they are now. A file that was never fsynced has empty fsynced content.
    pub(crate) fn image(&self, node: NodeId) -> DiskImage {
        let read_versions = |path: PathBuf| {
            let synced = self.synced.get(&path.metadata().ok()?.ino()).map(|(_, bytes)| bytes.clone());
            Some((path.clone(), (std::fs::read(path).ok()?, synced.unwrap_or_default())))
        };
        list_files(&self.dir(node)).into_iter().filter_map(read_versions).collect()
    }
}

/// Replaces the files below `dir` with the files in `image`. The system calls of this function are intercepted too, so
/// the caller must not hold the lock on the [`FileTracker`].
pub(crate) fn restore(dir: &Path, image: &DiskImage) -> io::Result<()> {
    list_files(dir).iter().try_for_each(std::fs::remove_file)?;
    image.iter().try_for_each(|(path, (bytes, _))| {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::write(path, bytes)
    })
}

/// Recursively lists the files below a directory.
fn list_files(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { list_files(&path) } else { vec![path] }).collect()
}
