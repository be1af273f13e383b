//! The real files of the state machines, and what a crash leaves of them.
//!
//! A killed process leaves the files as they are at that moment. After a power cut, each file has its present bytes or
//! those of its last sync. A crash may come before any system call that changes a file. Names count as durable at once.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tidelog::NodeId;
use tidelog_io::testing::FileCall;

/// The files of one node at one moment: of each its present bytes, and those of its last sync.
pub(crate) type Image = BTreeMap<PathBuf, (Vec<u8>, Vec<u8>)>;

/// The directories of the nodes' states.
#[derive(Default)]
pub(crate) struct Files {
    root: PathBuf,
    /// The bytes of each file at its last sync, by its inode. The open file keeps the inode from being reused.
    synced: BTreeMap<u64, (File, Vec<u8>)>,
    /// The node whose state machine is in a call, and the name of the call.
    pub(crate) calling: Option<(NodeId, &'static str)>,
    /// The node that is to crash, and the number of its system calls before that.
    pub(crate) armed: Option<(NodeId, u64)>,
    /// The files of that node at the moment of its crash, and the call that it was in.
    pub(crate) struck: Option<(Image, &'static str)>,
}

impl Files {
    pub(crate) fn new(root: &Path) -> Files {
        Files { root: root.to_owned(), ..Files::default() }
    }

    pub(crate) fn dir(&self, node: NodeId) -> PathBuf {
        self.root.join(format!("node-{node}"))
    }

    /// Follows a system call of a state machine, before it is made.
    pub(crate) fn see(&mut self, call: FileCall) {
        if let (Some((node, name)), Some((armed, left))) = (self.calling, &mut self.armed)
            && node == *armed
        {
            match left.checked_sub(1) {
                Some(fewer) => *left = fewer,
                None => (self.armed, self.struck) = (None, Some((self.image(node), name))),
            }
        }
        let paths = match call {
            FileCall::Change => return,
            FileCall::Sync(Some(fd)) => vec![format!("/proc/self/fd/{fd}").into()],
            FileCall::Sync(None) => {
                below(&self.calling.map_or(self.root.clone(), |(node, _)| self.dir(node)))
            }
        };
        self.synced.retain(|_, (file, _)| file.metadata().is_ok_and(|it| it.nlink() > 0));
        // A directory has no bytes to read.
        paths
            .iter()
            .for_each(|path| drop(std::fs::read(path).and_then(|bytes| self.note_synced(path, bytes))));
    }

    pub(crate) fn note_synced(&mut self, path: &Path, bytes: Vec<u8>) -> io::Result<()> {
        let file = File::open(path)?;
        self.synced.insert(file.metadata()?.ino(), (file, bytes));
        Ok(())
    }

    pub(crate) fn image(&self, node: NodeId) -> Image {
        let both = |path: PathBuf| {
            let synced = self.synced.get(&path.metadata().ok()?.ino()).map(|(_, bytes)| bytes.clone());
            Some((path.clone(), (std::fs::read(path).ok()?, synced.unwrap_or_default())))
        };
        below(&self.dir(node)).into_iter().filter_map(both).collect()
    }
}

/// Replaces the files below `dir` by those of an image. Its system calls are watched too, so the caller must not hold
/// the lock of the [`Files`].
pub(crate) fn restore(dir: &Path, image: &Image) -> io::Result<()> {
    below(dir).iter().try_for_each(std::fs::remove_file)?;
    image.iter().try_for_each(|(path, (bytes, _))| {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::write(path, bytes)
    })
}

/// Lists the files below a directory.
fn below(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { below(&path) } else { vec![path] }).collect()
}
