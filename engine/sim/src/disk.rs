//! The disk of a node: directories and files. It outlives the node's processes.
//!
//! Directory entries follow the same rule as file data. A directory has durable entries, and changes since its last
//! sync. A power loss can lose each change independently. Syncing a file saves its bytes but not its name.

use crate::file::{File, PageRun};
use crate::random::Random;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};
use tidelog_io::{FileIdentity, IoErrorKind, PIECES_MAX, Space};
use tidelog_types::limits::PAGE_BYTES;

/// The number of a file or directory, independent of its name.
pub(crate) type Inode = u64;

const ROOT: Inode = 1;
/// The number of distinct inode numbers that the simulated file system reports.
const INODES: u64 = 7;

/// The capacity that a disk without a limit reports.
const UNLIMITED_BYTES: u64 = 1 << 40;

/// The error of a disk operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct DiskError {
    pub(crate) kind: IoErrorKind,
    pub(crate) message: &'static str,
}

impl DiskError {
    pub(crate) const fn new(kind: IoErrorKind, message: &'static str) -> DiskError {
        DiskError { kind, message }
    }
    const NOT_FOUND: DiskError = DiskError::new(IoErrorKind::NotFound, "no such file or directory");
    const EXISTS: DiskError = DiskError::new(IoErrorKind::Exists, "exists already");
    const NOT_A_DIRECTORY: DiskError = DiskError::new(IoErrorKind::Other, "not a directory");
    const IS_A_DIRECTORY: DiskError = DiskError::new(IoErrorKind::Other, "is a directory");
    const PATH: DiskError = DiskError::new(IoErrorKind::Other, "not a path that the simulated disk takes");
    pub(crate) const NO_SPACE: DiskError = DiskError::new(IoErrorKind::NoSpace, "no space left on device");
}

#[derive(Clone, Debug)]
enum FsNode {
    File(File),
    Directory(Directory),
}

#[derive(Clone, Debug, Default)]
struct Directory {
    now: BTreeMap<String, Inode>,
    durable: BTreeMap<String, Inode>,
    /// Changes since the last sync, by the number of the operation.
    pending: Vec<(u64, DirectoryChange)>,
}

#[derive(Clone, Debug)]
enum DirectoryChange {
    Link { name: String, inode: Inode },
    Unlink { name: String },
    Rename { from: String, to: String, inode: Inode },
}

impl DirectoryChange {
    fn apply(&self, names: &mut BTreeMap<String, Inode>) {
        match self {
            DirectoryChange::Link { name, inode } => {
                names.insert(name.clone(), *inode);
            }
            DirectoryChange::Unlink { name } => {
                names.remove(name);
            }
            DirectoryChange::Rename { from, to, inode } => {
                if names.get(from) == Some(inode) {
                    names.remove(from);
                }
                names.insert(to.clone(), *inode);
            }
        }
    }
    fn touches(&self, name: &str) -> bool {
        match self {
            DirectoryChange::Link { name: n, .. } | DirectoryChange::Unlink { name: n } => n == name,
            DirectoryChange::Rename { from, to, .. } => from == name || to == name,
        }
    }
    const fn inode(&self) -> Option<Inode> {
        match self {
            DirectoryChange::Link { inode, .. } | DirectoryChange::Rename { inode, .. } => Some(*inode),
            DirectoryChange::Unlink { .. } => None,
        }
    }
}

impl Directory {
    /// Maps every entry to a new inode number.
    fn renumber(&mut self, moved: &impl Fn(Inode) -> Inode) {
        for inode in self.now.values_mut().chain(self.durable.values_mut()) {
            *inode = moved(*inode);
        }
        for (_, change) in &mut self.pending {
            match change {
                DirectoryChange::Link { inode, .. } | DirectoryChange::Rename { inode, .. } => {
                    *inode = moved(*inode)
                }
                DirectoryChange::Unlink { .. } => {}
            }
        }
    }

    fn change(&mut self, seq: u64, change: DirectoryChange) {
        change.apply(&mut self.now);
        self.pending.push((seq, change));
    }
}

/// The losses of a power failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct PowerLossDamage {
    pub(crate) sectors: u64,
    pub(crate) names: u64,
}

/// The disk of one node.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    nodes: BTreeMap<Inode, FsNode>,
    next_inode: Inode,
    /// The sequence number of the last applied change. It determines which changes a sync saves.
    seq: u64,
    /// The capacity in bytes, or `None` if unlimited.
    pub(crate) capacity: Option<u64>,
    /// The total number of bytes written.
    pub(crate) written: u64,
    /// Whether the file system keeps a file's time of birth.
    pub(crate) keeps_births: bool,
}

fn split(path: &Path) -> Result<Vec<String>, DiskError> {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::RootDir | Component::CurDir => {}
            Component::Normal(name) => names.push(name.to_str().ok_or(DiskError::PATH)?.to_owned()),
            Component::ParentDir | Component::Prefix(_) => return Err(DiskError::PATH),
        }
    }
    Ok(names)
}

impl Disk {
    /// An empty disk with the directory `/data`.
    pub(crate) fn new() -> Disk {
        let mut disk = Disk {
            nodes: BTreeMap::from([(ROOT, FsNode::Directory(Directory::default()))]),
            next_inode: ROOT + 1,
            seq: 0,
            capacity: None,
            written: 0,
            keeps_births: true,
        };
        disk.make_durable_directory(Path::new("/data"));
        disk
    }

    /// The number of the last change: a sync that begins now saves everything up to it.
    pub(crate) const fn seq(&self) -> u64 {
        self.seq
    }

    fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    fn directory(&self, inode: Inode) -> Result<&Directory, DiskError> {
        match self.nodes.get(&inode) {
            Some(FsNode::Directory(directory)) => Ok(directory),
            Some(FsNode::File(_)) => Err(DiskError::NOT_A_DIRECTORY),
            None => Err(DiskError::NOT_FOUND),
        }
    }

    fn directory_mut(&mut self, inode: Inode) -> Result<&mut Directory, DiskError> {
        match self.nodes.get_mut(&inode) {
            Some(FsNode::Directory(directory)) => Ok(directory),
            Some(FsNode::File(_)) => Err(DiskError::NOT_A_DIRECTORY),
            None => Err(DiskError::NOT_FOUND),
        }
    }

    fn walk(&self, names: &[String]) -> Result<Inode, DiskError> {
        let mut at = ROOT;
        for name in names {
            at = *self.directory(at)?.now.get(name).ok_or(DiskError::NOT_FOUND)?;
        }
        Ok(at)
    }

    pub(crate) fn lookup(&self, path: &Path) -> Result<Inode, DiskError> {
        self.walk(&split(path)?)
    }

    /// Returns the parent directory of a path, and its last component.
    fn parent(&self, path: &Path) -> Result<(Inode, String), DiskError> {
        let mut names = split(path)?;
        let name = names.pop().ok_or(DiskError::PATH)?;
        let parent = self.walk(&names)?;
        self.directory(parent)?;
        Ok((parent, name))
    }

    pub(crate) fn file(&self, inode: Inode) -> Option<&File> {
        match self.nodes.get(&inode) {
            Some(FsNode::File(file)) => Some(file),
            _ => None,
        }
    }

    pub(crate) fn file_mut(&mut self, inode: Inode) -> Option<&mut File> {
        match self.nodes.get_mut(&inode) {
            Some(FsNode::File(file)) => Some(file),
            _ => None,
        }
    }

    /// Returns the inode and size of the file at a path.
    pub(crate) fn open(&self, path: &Path) -> Result<(Inode, u64), DiskError> {
        let inode = self.lookup(path)?;
        self.file(inode).map(|f| (inode, f.size())).ok_or(DiskError::IS_A_DIRECTORY)
    }

    /// Returns a file's identity as a file system reports it. Inode numbers are reused, so some files differ only in
    /// their birth time.
    pub(crate) fn place(&self, inode: Inode) -> FileIdentity {
        FileIdentity { inode: inode % INODES, born_ns: self.keeps_births.then_some(inode) }
    }

    /// Fails if no directory names the file.
    pub(crate) fn check_named(&self, inode: Inode) -> Result<(), DiskError> {
        let names =
            |node: &FsNode| matches!(node, FsNode::Directory(it) if it.now.values().any(|at| *at == inode));
        if self.nodes.values().any(names) { Ok(()) } else { Err(DiskError::NOT_FOUND) }
    }

    /// Returns a disk with the same names and bytes but new inodes, as after a copy or a restore.
    pub(crate) fn copied(&self) -> Disk {
        let mut copy = self.clone();
        let first = self.next_inode;
        let moved = |inode: Inode| if inode == ROOT { ROOT } else { inode + first };
        copy.nodes = std::mem::take(&mut copy.nodes)
            .into_iter()
            .map(|(inode, mut node)| {
                if let FsNode::Directory(directory) = &mut node {
                    directory.renumber(&moved);
                }
                (moved(inode), node)
            })
            .collect();
        copy.next_inode = first + first;
        copy
    }

    pub(crate) fn with_capacity_of(self, other: &Disk) -> Disk {
        Disk { capacity: other.capacity, ..self }
    }

    /// Returns this disk with everything erased except the directory `/data`.
    pub(crate) fn wiped(&self) -> Disk {
        let mut disk = Disk { next_inode: self.next_inode, keeps_births: self.keeps_births, ..Disk::new() };
        disk.nodes.retain(|inode, _| *inode == ROOT);
        disk.nodes.insert(ROOT, FsNode::Directory(Directory::default()));
        (disk.seq, disk.capacity, disk.written) = (self.seq, self.capacity, self.written);
        disk.make_durable_directory(Path::new("/data"));
        disk
    }

    fn add(&mut self, path: &Path, node: FsNode) -> Result<Inode, DiskError> {
        let (parent, name) = self.parent(path)?;
        if self.directory(parent)?.now.contains_key(&name) {
            return Err(DiskError::EXISTS);
        }
        let inode = self.next_inode;
        self.next_inode += 1;
        let seq = self.next_seq();
        self.directory_mut(parent)?.change(seq, DirectoryChange::Link { name, inode });
        self.nodes.insert(inode, node);
        Ok(inode)
    }

    pub(crate) fn create(&mut self, path: &Path) -> Result<Inode, DiskError> {
        self.add(path, FsNode::File(File::default()))
    }

    /// Succeeds if the directory exists already.
    pub(crate) fn create_directory(&mut self, path: &Path) -> Result<(), DiskError> {
        if split(path)?.is_empty() {
            return Ok(());
        }
        match self.add(path, FsNode::Directory(Directory::default())) {
            Err(e) if e == DiskError::EXISTS => {
                let inode = self.lookup(path)?;
                self.directory(inode).map(|_| ())
            }
            other => other.map(|_| ()),
        }
    }

    /// Creates a directory and its ancestors durably, as if they existed before the simulation.
    pub(crate) fn make_durable_directory(&mut self, path: &Path) {
        let mut at = std::path::PathBuf::from("/");
        for component in path.components() {
            let parent = at.clone();
            at.push(component);
            if self.create_directory(&at).is_ok() {
                let upto = self.seq;
                // The parent was just walked through.
                let _ = self.sync_directory(&parent, upto);
            }
        }
    }

    pub(crate) fn rename(&mut self, from: &Path, to: &Path) -> Result<(), DiskError> {
        let (parent, old) = self.parent(from)?;
        let (other, new) = self.parent(to)?;
        if parent != other {
            return Err(DiskError::new(IoErrorKind::Other, "rename across directories"));
        }
        let directory = self.directory(parent)?;
        let inode = *directory.now.get(&old).ok_or(DiskError::NOT_FOUND)?;
        if let Some(FsNode::Directory(_)) = directory.now.get(&new).and_then(|i| self.nodes.get(i)) {
            return Err(DiskError::IS_A_DIRECTORY);
        }
        if old != new {
            let seq = self.next_seq();
            self.directory_mut(parent)?.change(seq, DirectoryChange::Rename { from: old, to: new, inode });
        }
        Ok(())
    }

    pub(crate) fn remove(&mut self, path: &Path) -> Result<(), DiskError> {
        let (parent, name) = self.parent(path)?;
        let inode = *self.directory(parent)?.now.get(&name).ok_or(DiskError::NOT_FOUND)?;
        if self.directory(inode).is_ok_and(|directory| !directory.now.is_empty()) {
            return Err(DiskError::IS_A_DIRECTORY);
        }
        let seq = self.next_seq();
        self.directory_mut(parent)?.change(seq, DirectoryChange::Unlink { name });
        Ok(())
    }

    pub(crate) fn list(&self, path: &Path) -> Result<Vec<String>, DiskError> {
        Ok(self.directory(self.lookup(path)?)?.now.keys().cloned().collect())
    }

    pub(crate) fn sync_directory(&mut self, path: &Path, upto: u64) -> Result<(), DiskError> {
        let inode = self.lookup(path)?;
        let directory = self.directory_mut(inode)?;
        for (_, change) in directory.pending.extract_if(.., |(seq, _)| *seq <= upto) {
            change.apply(&mut directory.durable);
        }
        Ok(())
    }

    /// Whether the disk has room for a file to grow to `end`.
    pub(crate) fn has_room(&self, inode: Inode, end: u64) -> bool {
        let Some(capacity) = self.capacity else { return true };
        let size = self.file(inode).map_or(0, File::size);
        end <= size || self.used() + (end - size) <= capacity
    }

    /// Returns the free and total space that a process sees.
    pub(crate) fn space(&self) -> Space {
        let total_bytes = self.capacity.unwrap_or(UNLIMITED_BYTES);
        Space { free_bytes: total_bytes.saturating_sub(self.used()), total_bytes }
    }

    pub(crate) fn used(&self) -> u64 {
        self.nodes.values().map(|node| if let FsNode::File(file) = node { file.size() } else { 0 }).sum()
    }

    /// Applies a completed write. `mask` says which sectors of each page arrived.
    pub(crate) fn write(
        &mut self,
        inode: Inode,
        offset: u64,
        data: &[Bytes],
        doomed: bool,
        mask: impl FnMut(u64) -> u8,
    ) {
        let seq = self.next_seq();
        self.written += crate::file::total(data);
        if let Some(file) = self.file_mut(inode) {
            file.write(seq, offset, data, doomed, mask);
        }
    }

    /// Extends a file with zeros to at least `bytes`. The size is not durable yet.
    pub(crate) fn allocate(&mut self, inode: Inode, bytes: u64) -> Result<(), DiskError> {
        if !self.has_room(inode, bytes) {
            return Err(DiskError::NO_SPACE);
        }
        let seq = self.next_seq();
        if let Some(file) = self.file_mut(inode) {
            file.grow(seq, bytes);
        }
        Ok(())
    }

    /// Applies a write that a power loss interrupted. Exactly the sectors in `mask` arrived.
    pub(crate) fn write_sectors(&mut self, inode: Inode, offset: u64, data: &[Bytes], mask: u64) {
        self.next_seq();
        if let Some(file) = self.file_mut(inode) {
            file.write_sectors(offset, data, mask);
        }
    }

    /// Applies a completed durable write.
    pub(crate) fn write_durable(&mut self, inode: Inode, offset: u64, data: &[Bytes]) -> Vec<PageRun> {
        self.next_seq();
        self.written += crate::file::total(data);
        self.file_mut(inode).map_or_else(Vec::new, |file| file.write_durable(offset, data))
    }

    pub(crate) fn power_loss(&mut self, random: &mut Random) -> PowerLossDamage {
        let mut lost = PowerLossDamage::default();
        for node in self.nodes.values_mut() {
            match node {
                FsNode::File(file) => lost.sectors += file.power_loss(random),
                FsNode::Directory(directory) => {
                    let odds = *random.pick(&[0, 1, 2, 3, 4]).unwrap_or(&2);
                    for (_, change) in std::mem::take(&mut directory.pending) {
                        if random.below(4) < odds {
                            change.apply(&mut directory.durable);
                        } else {
                            lost.names += 1;
                        }
                    }
                    directory.now = directory.durable.clone();
                }
            }
        }
        self.collect(&BTreeSet::new());
        lost
    }

    /// Frees the inodes that are not open and that no name leads to, now or after a power loss.
    pub(crate) fn collect(&mut self, open: &BTreeSet<Inode>) {
        let mut reached = BTreeSet::from([ROOT]);
        let mut todo = vec![ROOT];
        reached.extend(open);
        while let Some(inode) = todo.pop() {
            if let Some(FsNode::Directory(directory)) = self.nodes.get(&inode) {
                let pending = directory.pending.iter().filter_map(|(_, change)| change.inode());
                let names = directory.now.values().chain(directory.durable.values()).copied();
                todo.extend(names.chain(pending).filter(|inode| reached.insert(*inode)));
            }
        }
        self.nodes.retain(|inode, _| reached.contains(inode));
    }

    /// Returns the file that a path is certain to lead to after a power loss.
    pub(crate) fn durable_lookup(&self, path: &Path) -> Option<&File> {
        let mut at = ROOT;
        for name in split(path).ok()? {
            let directory = self.directory(at).ok()?;
            if directory.pending.iter().any(|(_, change)| change.touches(&name)) {
                return None;
            }
            at = *directory.durable.get(&name)?;
        }
        self.file(at)
    }

    /// All files by path.
    pub(crate) fn files(&self) -> Vec<(String, Inode)> {
        let mut out = Vec::new();
        let mut todo = vec![(String::new(), ROOT)];
        while let Some((path, inode)) = todo.pop() {
            match self.nodes.get(&inode) {
                Some(FsNode::File(_)) => out.push((path, inode)),
                Some(FsNode::Directory(directory)) => {
                    todo.extend(directory.now.iter().map(|(name, inode)| (format!("{path}/{name}"), *inode)));
                }
                None => {}
            }
        }
        out.sort();
        out
    }

    /// Returns the current path of a file, or `None` if it has no name.
    pub(crate) fn path_of(&self, file: Inode) -> Option<String> {
        self.path_below(ROOT, file)
    }

    fn path_below(&self, directory: Inode, file: Inode) -> Option<String> {
        let Some(FsNode::Directory(directory)) = self.nodes.get(&directory) else { return None };
        directory.now.iter().rev().find_map(|(name, inode)| {
            let rest = if *inode == file { String::new() } else { self.path_below(*inode, file)? };
            Some(["/", name, &rest].concat())
        })
    }
}

/// Whether a write obeys the rules of direct I/O and of the I/O interface.
pub(crate) fn is_aligned(offset: u64, data: &[Bytes]) -> bool {
    offset.is_multiple_of(PAGE_BYTES as u64)
        && (1..=PIECES_MAX).contains(&data.len())
        && data.iter().all(|piece| {
            !piece.is_empty()
                && piece.len().is_multiple_of(PAGE_BYTES)
                && piece.as_ptr().addr().is_multiple_of(PAGE_BYTES)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names_after(script: impl Fn(&mut Disk)) -> BTreeSet<Vec<String>> {
        (0..200)
            .map(|seed| {
                let mut disk = Disk::new();
                script(&mut disk);
                disk.power_loss(&mut Random::new(seed));
                disk.list(Path::new("/data")).unwrap()
            })
            .collect()
    }

    fn sync(disk: &mut Disk) {
        let upto = disk.seq();
        disk.sync_directory(Path::new("/data"), upto).unwrap();
    }

    #[test]
    fn a_name_is_safe_only_after_a_sync_of_its_directory() {
        let both = names_after(|disk| {
            disk.create(Path::new("/data/a")).unwrap();
            sync(disk);
            disk.create(Path::new("/data/b")).unwrap();
        });
        let of = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        assert_eq!(both, BTreeSet::from([of(&["a"]), of(&["a", "b"])]));
    }

    #[test]
    fn an_unsynced_rename_leaves_the_old_name_or_the_new_and_each_change_stands_alone() {
        let seen = names_after(|disk| {
            disk.create(Path::new("/data/a")).unwrap();
            disk.create(Path::new("/data/b")).unwrap();
            sync(disk);
            disk.rename(Path::new("/data/a"), Path::new("/data/c")).unwrap();
            disk.remove(Path::new("/data/b")).unwrap();
        });
        let of = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        assert_eq!(seen, BTreeSet::from([of(&["a"]), of(&["a", "b"]), of(&["b", "c"]), of(&["c"])]));
    }

    #[test]
    fn a_name_in_flux_is_not_surely_there() {
        let mut disk = Disk::new();
        disk.create(Path::new("/data/a")).unwrap();
        assert!(disk.durable_lookup(Path::new("/data/a")).is_none());
        sync(&mut disk);
        assert!(disk.durable_lookup(Path::new("/data/a")).is_some());
        disk.remove(Path::new("/data/a")).unwrap();
        assert!(disk.durable_lookup(Path::new("/data/a")).is_none());
    }

    #[test]
    fn a_lost_directory_takes_its_files_along() {
        let mut lost = false;
        for seed in 0..50 {
            let mut disk = Disk::new();
            disk.create_directory(Path::new("/data/d")).unwrap();
            disk.create(Path::new("/data/d/f")).unwrap();
            let upto = disk.seq();
            disk.sync_directory(Path::new("/data/d"), upto).unwrap();
            disk.power_loss(&mut Random::new(seed));
            match disk.list(Path::new("/data/d")) {
                Ok(names) => assert_eq!(names, ["f"]),
                Err(e) => {
                    assert_eq!(e, DiskError::NOT_FOUND);
                    assert_eq!(disk.nodes.len(), 2);
                    lost = true;
                }
            }
        }
        assert!(lost);
    }

    #[test]
    fn a_removed_file_is_kept_while_open_or_while_its_name_may_come_back() {
        let mut disk = Disk::new();
        let inode = disk.create(Path::new("/data/a")).unwrap();
        sync(&mut disk);
        disk.remove(Path::new("/data/a")).unwrap();
        disk.collect(&BTreeSet::new());
        assert!(disk.file(inode).is_some());
        sync(&mut disk);
        disk.collect(&BTreeSet::from([inode]));
        assert!(disk.file(inode).is_some());
        disk.collect(&BTreeSet::new());
        assert!(disk.file(inode).is_none());
    }

    #[test]
    fn refusals() {
        let mut disk = Disk::new();
        let path = Path::new;
        assert_eq!(disk.create(path("/nowhere/a")), Err(DiskError::NOT_FOUND));
        disk.create(path("/data/a")).unwrap();
        assert_eq!(disk.create(path("/data/a")), Err(DiskError::EXISTS));
        assert_eq!(disk.create_directory(path("/data/a")), Err(DiskError::NOT_A_DIRECTORY));
        assert_eq!(disk.remove(path("/data")), Err(DiskError::IS_A_DIRECTORY));
        assert_eq!(disk.open(path("/data/../etc")), Err(DiskError::PATH));
        assert_eq!(disk.create_directory(path("/data")), Ok(()));
    }
}
