//! The simulated disk of a node, with its directories and files. It outlives the node's processes.
//!
//! Directory entries follow the same durability rule as file data. A directory consists of its durable entries and the
//! changes since its last fsync, and a power loss can lose each change independently. An fsync of a file makes its
//! bytes durable, but not its directory entry.

use crate::file::{File, PageRange};
use crate::random::Random;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};
use tidelog_io::{BUFFERS_MAX, FileIdentity, IoErrorKind, Space};
use tidelog_types::limits::PAGE_BYTES;

/// The inode number of a file or directory, which is independent of its name.
pub(crate) type Inode = u64;

const ROOT: Inode = 1;
/// The number of distinct inode numbers that the simulated file system reports. It is small, so that reported
/// numbers are reused, as they are on a real file system.
const REPORTED_INODES: u64 = 7;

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
    const INVALID_PATH: DiskError =
        DiskError::new(IoErrorKind::Other, "not a path that the simulated disk takes");
    pub(crate) const NO_SPACE: DiskError = DiskError::new(IoErrorKind::NoSpace, "no space left on device");
}

/// The object that an inode number refers to.
#[derive(Clone, Debug)]
enum FsNode {
    File(File),
    Directory(Directory),
}

#[derive(Clone, Debug, Default)]
struct Directory {
    /// The entries that a process sees.
    entries: BTreeMap<String, Inode>,
    /// The entries as of the last fsync of the directory.
    durable_entries: BTreeMap<String, Inode>,
    /// The changes since the last fsync, each with its sequence number.
    unsynced_changes: Vec<(u64, DirectoryChange)>,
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
            DirectoryChange::Link { name: changed_name, .. }
            | DirectoryChange::Unlink { name: changed_name } => changed_name == name,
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
    fn renumber(&mut self, new_inode: &impl Fn(Inode) -> Inode) {
        for inode in self.entries.values_mut().chain(self.durable_entries.values_mut()) {
            *inode = new_inode(*inode);
        }
        for (_, change) in &mut self.unsynced_changes {
            match change {
                DirectoryChange::Link { inode, .. } | DirectoryChange::Rename { inode, .. } => {
                    *inode = new_inode(*inode)
                }
                DirectoryChange::Unlink { .. } => {}
            }
        }
    }

    fn apply_change(&mut self, seq: u64, change: DirectoryChange) {
        change.apply(&mut self.entries);
        self.unsynced_changes.push((seq, change));
    }
}

/// The number of unsynced sectors and directory changes that a power loss discarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct PowerLossCounts {
    pub(crate) sectors: u64,
    pub(crate) directory_changes: u64,
}

/// The disk of one node.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    inodes: BTreeMap<Inode, FsNode>,
    next_inode: Inode,
    /// The sequence number of the last applied change. It determines which changes an fsync covers.
    seq: u64,
    /// The capacity in bytes, or `None` if unlimited.
    pub(crate) capacity: Option<u64>,
    /// The total number of bytes written.
    pub(crate) written_bytes: u64,
    /// Whether the file system records the birth time of files.
    pub(crate) has_birth_times: bool,
}

fn path_components(path: &Path) -> Result<Vec<String>, DiskError> {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::RootDir | Component::CurDir => {}
            Component::Normal(name) => names.push(name.to_str().ok_or(DiskError::INVALID_PATH)?.to_owned()),
            Component::ParentDir | Component::Prefix(_) => return Err(DiskError::INVALID_PATH),
        }
    }
    Ok(names)
}

impl Disk {
    /// An empty disk with the directory `/data`.
    pub(crate) fn new() -> Disk {
        let mut disk = Disk {
            inodes: BTreeMap::from([(ROOT, FsNode::Directory(Directory::default()))]),
            next_inode: ROOT + 1,
            seq: 0,
            capacity: None,
            written_bytes: 0,
            has_birth_times: true,
        };
        disk.make_durable_directory(Path::new("/data"));
        disk
    }

    /// Returns the sequence number of the last change. An fsync that starts now covers all changes up to it.
    pub(crate) const fn seq(&self) -> u64 {
        self.seq
    }

    fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    fn directory(&self, inode: Inode) -> Result<&Directory, DiskError> {
        match self.inodes.get(&inode) {
            Some(FsNode::Directory(directory)) => Ok(directory),
            Some(FsNode::File(_)) => Err(DiskError::NOT_A_DIRECTORY),
            None => Err(DiskError::NOT_FOUND),
        }
    }

    fn directory_mut(&mut self, inode: Inode) -> Result<&mut Directory, DiskError> {
        match self.inodes.get_mut(&inode) {
            Some(FsNode::Directory(directory)) => Ok(directory),
            Some(FsNode::File(_)) => Err(DiskError::NOT_A_DIRECTORY),
            None => Err(DiskError::NOT_FOUND),
        }
    }

    fn walk(&self, names: &[String]) -> Result<Inode, DiskError> {
        let mut inode = ROOT;
        for name in names {
            inode = *self.directory(inode)?.entries.get(name).ok_or(DiskError::NOT_FOUND)?;
        }
        Ok(inode)
    }

    pub(crate) fn lookup(&self, path: &Path) -> Result<Inode, DiskError> {
        self.walk(&path_components(path)?)
    }

    /// Returns the parent directory of a path, and its last component.
    fn parent(&self, path: &Path) -> Result<(Inode, String), DiskError> {
        let mut names = path_components(path)?;
        let name = names.pop().ok_or(DiskError::INVALID_PATH)?;
        let parent = self.walk(&names)?;
        self.directory(parent)?;
        Ok((parent, name))
    }

    pub(crate) fn file(&self, inode: Inode) -> Option<&File> {
        match self.inodes.get(&inode) {
            Some(FsNode::File(file)) => Some(file),
            _ => None,
        }
    }

    pub(crate) fn file_mut(&mut self, inode: Inode) -> Option<&mut File> {
        match self.inodes.get_mut(&inode) {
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
    pub(crate) fn identity(&self, inode: Inode) -> FileIdentity {
        // The internal inode number is never reused, so it can stand in for the birth time.
        FileIdentity { inode: inode % REPORTED_INODES, created_ns: self.has_birth_times.then_some(inode) }
    }

    /// Fails if the file is unlinked, so that no directory has an entry for it.
    pub(crate) fn check_linked(&self, inode: Inode) -> Result<(), DiskError> {
        let links_to_file = |fs_node: &FsNode| matches!(fs_node, FsNode::Directory(directory) if directory.entries.values().any(|entry| *entry == inode));
        if self.inodes.values().any(links_to_file) { Ok(()) } else { Err(DiskError::NOT_FOUND) }
    }

    /// Returns a disk with the same names and bytes but new inodes, as after a copy or a restore.
    pub(crate) fn copied(&self) -> Disk {
        let mut copy = self.clone();
        let inode_offset = self.next_inode;
        let new_inode = |inode: Inode| if inode == ROOT { ROOT } else { inode + inode_offset };
        copy.inodes = std::mem::take(&mut copy.inodes)
            .into_iter()
            .map(|(inode, mut fs_node)| {
                if let FsNode::Directory(directory) = &mut fs_node {
                    directory.renumber(&new_inode);
                }
                (new_inode(inode), fs_node)
            })
            .collect();
        copy.next_inode = inode_offset + inode_offset;
        copy
    }

    pub(crate) fn with_capacity_of(self, other: &Disk) -> Disk {
        Disk { capacity: other.capacity, ..self }
    }

    /// Returns this disk with everything erased except the directory `/data`.
    pub(crate) fn wiped(&self) -> Disk {
        let mut disk =
            Disk { next_inode: self.next_inode, has_birth_times: self.has_birth_times, ..Disk::new() };
        disk.inodes.retain(|inode, _| *inode == ROOT);
        disk.inodes.insert(ROOT, FsNode::Directory(Directory::default()));
        (disk.seq, disk.capacity, disk.written_bytes) = (self.seq, self.capacity, self.written_bytes);
        disk.make_durable_directory(Path::new("/data"));
        disk
    }

    fn add(&mut self, path: &Path, fs_node: FsNode) -> Result<Inode, DiskError> {
        let (parent, name) = self.parent(path)?;
        if self.directory(parent)?.entries.contains_key(&name) {
            return Err(DiskError::EXISTS);
        }
        let inode = self.next_inode;
        self.next_inode += 1;
        let seq = self.next_seq();
        self.directory_mut(parent)?.apply_change(seq, DirectoryChange::Link { name, inode });
        self.inodes.insert(inode, fs_node);
        Ok(inode)
    }

    pub(crate) fn create(&mut self, path: &Path) -> Result<Inode, DiskError> {
        self.add(path, FsNode::File(File::default()))
    }

    /// Succeeds if the directory exists already.
    pub(crate) fn create_directory(&mut self, path: &Path) -> Result<(), DiskError> {
        if path_components(path)?.is_empty() {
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
        let mut current = std::path::PathBuf::from("/");
        for component in path.components() {
            let parent = current.clone();
            current.push(component);
            if self.create_directory(&current).is_ok() {
                let up_to_seq = self.seq;
                // This cannot fail, because the parent was just traversed.
                let _ = self.sync_directory(&parent, up_to_seq);
            }
        }
    }

    pub(crate) fn rename(&mut self, from: &Path, to: &Path) -> Result<(), DiskError> {
        let (parent, old_name) = self.parent(from)?;
        let (target_parent, new_name) = self.parent(to)?;
        if parent != target_parent {
            return Err(DiskError::new(IoErrorKind::Other, "rename across directories"));
        }
        let directory = self.directory(parent)?;
        let inode = *directory.entries.get(&old_name).ok_or(DiskError::NOT_FOUND)?;
        if let Some(FsNode::Directory(_)) = directory.entries.get(&new_name).and_then(|i| self.inodes.get(i))
        {
            return Err(DiskError::IS_A_DIRECTORY);
        }
        if old_name != new_name {
            let seq = self.next_seq();
            self.directory_mut(parent)?
                .apply_change(seq, DirectoryChange::Rename { from: old_name, to: new_name, inode });
        }
        Ok(())
    }

    pub(crate) fn remove(&mut self, path: &Path) -> Result<(), DiskError> {
        let (parent, name) = self.parent(path)?;
        let inode = *self.directory(parent)?.entries.get(&name).ok_or(DiskError::NOT_FOUND)?;
        if self.directory(inode).is_ok_and(|directory| !directory.entries.is_empty()) {
            return Err(DiskError::IS_A_DIRECTORY);
        }
        let seq = self.next_seq();
        self.directory_mut(parent)?.apply_change(seq, DirectoryChange::Unlink { name });
        Ok(())
    }

    pub(crate) fn list(&self, path: &Path) -> Result<Vec<String>, DiskError> {
        Ok(self.directory(self.lookup(path)?)?.entries.keys().cloned().collect())
    }

    /// Makes the directory's changes with sequence numbers up to `up_to_seq` durable.
    pub(crate) fn sync_directory(&mut self, path: &Path, up_to_seq: u64) -> Result<(), DiskError> {
        let inode = self.lookup(path)?;
        let directory = self.directory_mut(inode)?;
        for (_, change) in directory.unsynced_changes.extract_if(.., |(seq, _)| *seq <= up_to_seq) {
            change.apply(&mut directory.durable_entries);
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

    /// Returns the total size of all files, in bytes.
    pub(crate) fn used(&self) -> u64 {
        self.inodes
            .values()
            .map(|fs_node| if let FsNode::File(file) = fs_node { file.size() } else { 0 })
            .sum()
    }

    /// Applies a completed write that is not durable. `mask` returns, for each page, the sectors that reached the disk.
    /// If `unsyncable` is set, no later fsync makes the write durable.
    pub(crate) fn write(
        &mut self,
        inode: Inode,
        offset: u64,
        data: &[Bytes],
        unsyncable: bool,
        mask: impl FnMut(u64) -> u8,
    ) {
        let seq = self.next_seq();
        self.written_bytes += crate::file::total_len(data);
        if let Some(file) = self.file_mut(inode) {
            file.write(seq, offset, data, unsyncable, mask);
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

    /// Applies a write that a power loss interrupted. Exactly the sectors in `mask` reached the disk.
    pub(crate) fn write_sectors(&mut self, inode: Inode, offset: u64, data: &[Bytes], mask: u64) {
        self.next_seq();
        if let Some(file) = self.file_mut(inode) {
            file.write_sectors(offset, data, mask);
        }
    }

    /// Applies a completed durable write, and returns the pages that became durable.
    pub(crate) fn write_durable(&mut self, inode: Inode, offset: u64, data: &[Bytes]) -> Vec<PageRange> {
        self.next_seq();
        self.written_bytes += crate::file::total_len(data);
        self.file_mut(inode).map_or_else(Vec::new, |file| file.write_durable(offset, data))
    }

    /// Simulates a power loss, in which a random subset of the unsynced writes and directory changes survives.
    pub(crate) fn power_loss(&mut self, random: &mut Random) -> PowerLossCounts {
        let mut losses = PowerLossCounts::default();
        for fs_node in self.inodes.values_mut() {
            match fs_node {
                FsNode::File(file) => losses.sectors += file.power_loss(random),
                FsNode::Directory(directory) => {
                    // Each change survives with a probability of `survival_quarters / 4`. The probability itself is
                    // random, so that losing all changes and losing none are both common.
                    let survival_quarters = *random.pick(&[0, 1, 2, 3, 4]).unwrap_or(&2);
                    for (_, change) in std::mem::take(&mut directory.unsynced_changes) {
                        if random.below(4) < survival_quarters {
                            change.apply(&mut directory.durable_entries);
                        } else {
                            losses.directory_changes += 1;
                        }
                    }
                    directory.entries = directory.durable_entries.clone();
                }
            }
        }
        self.free_unreachable(&BTreeSet::new());
        losses
    }

    /// Frees the inodes that are not open and that no directory entry refers to, either now or after a possible power
    /// loss.
    pub(crate) fn free_unreachable(&mut self, open_inodes: &BTreeSet<Inode>) {
        let mut reachable_inodes = BTreeSet::from([ROOT]);
        let mut to_visit = vec![ROOT];
        reachable_inodes.extend(open_inodes);
        while let Some(inode) = to_visit.pop() {
            if let Some(FsNode::Directory(directory)) = self.inodes.get(&inode) {
                let pending_inodes =
                    directory.unsynced_changes.iter().filter_map(|(_, change)| change.inode());
                let linked_inodes =
                    directory.entries.values().chain(directory.durable_entries.values()).copied();
                to_visit.extend(
                    linked_inodes.chain(pending_inodes).filter(|inode| reachable_inodes.insert(*inode)),
                );
            }
        }
        self.inodes.retain(|inode, _| reachable_inodes.contains(inode));
    }

    /// Returns the file that `path` is certain to refer to after a power loss.
    pub(crate) fn durable_lookup(&self, path: &Path) -> Option<&File> {
        let mut inode = ROOT;
        for name in path_components(path).ok()? {
            let directory = self.directory(inode).ok()?;
            if directory.unsynced_changes.iter().any(|(_, change)| change.touches(&name)) {
                return None;
            }
            inode = *directory.durable_entries.get(&name)?;
        }
        self.file(inode)
    }

    /// Returns the path and inode of every file, sorted by path.
    pub(crate) fn files(&self) -> Vec<(String, Inode)> {
        let mut files = Vec::new();
        let mut to_visit = vec![(String::new(), ROOT)];
        while let Some((path, inode)) = to_visit.pop() {
            match self.inodes.get(&inode) {
                Some(FsNode::File(_)) => files.push((path, inode)),
                Some(FsNode::Directory(directory)) => {
                    to_visit.extend(
                        directory.entries.iter().map(|(name, inode)| (format!("{path}/{name}"), *inode)),
                    );
                }
                None => {}
            }
        }
        files.sort();
        files
    }

    /// Returns the current path of a file, or `None` if it has no name.
    pub(crate) fn path_of(&self, file: Inode) -> Option<String> {
        self.path_below(ROOT, file)
    }

    fn path_below(&self, directory: Inode, file: Inode) -> Option<String> {
        let Some(FsNode::Directory(directory)) = self.inodes.get(&directory) else { return None };
        directory.entries.iter().rev().find_map(|(name, inode)| {
            let subpath = if *inode == file { String::new() } else { self.path_below(*inode, file)? };
            Some(["/", name, &subpath].concat())
        })
    }
}

/// Whether a write obeys the rules of direct I/O and of the I/O interface.
pub(crate) fn is_aligned(offset: u64, data: &[Bytes]) -> bool {
    offset.is_multiple_of(PAGE_BYTES as u64)
        && (1..=BUFFERS_MAX).contains(&data.len())
        && data.iter().all(|buffer| {
            !buffer.is_empty()
                && buffer.len().is_multiple_of(PAGE_BYTES)
                && buffer.as_ptr().addr().is_multiple_of(PAGE_BYTES)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `script` and then a power loss with many seeds, and returns the distinct listings of `/data` that result.
    fn listings_after_power_loss(script: impl Fn(&mut Disk)) -> BTreeSet<Vec<String>> {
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
        let up_to_seq = disk.seq();
        disk.sync_directory(Path::new("/data"), up_to_seq).unwrap();
    }

    #[test]
    fn new_file_is_durable_only_after_directory_fsync() {
        let listings = listings_after_power_loss(|disk| {
            disk.create(Path::new("/data/a")).unwrap();
            sync(disk);
            disk.create(Path::new("/data/b")).unwrap();
        });
        let listing = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        assert_eq!(listings, BTreeSet::from([listing(&["a"]), listing(&["a", "b"])]));
    }

    #[test]
    fn unsynced_rename_is_atomic_and_changes_are_lost_independently() {
        let listings = listings_after_power_loss(|disk| {
            disk.create(Path::new("/data/a")).unwrap();
            disk.create(Path::new("/data/b")).unwrap();
            sync(disk);
            disk.rename(Path::new("/data/a"), Path::new("/data/c")).unwrap();
            disk.remove(Path::new("/data/b")).unwrap();
        });
        let listing = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        assert_eq!(
            listings,
            BTreeSet::from([listing(&["a"]), listing(&["a", "b"]), listing(&["b", "c"]), listing(&["c"])])
        );
    }

    #[test]
    fn durable_lookup_ignores_entry_with_unsynced_change() {
        let mut disk = Disk::new();
        disk.create(Path::new("/data/a")).unwrap();
        assert!(disk.durable_lookup(Path::new("/data/a")).is_none());
        sync(&mut disk);
        assert!(disk.durable_lookup(Path::new("/data/a")).is_some());
        disk.remove(Path::new("/data/a")).unwrap();
        assert!(disk.durable_lookup(Path::new("/data/a")).is_none());
    }

    #[test]
    fn losing_directory_loses_its_files() {
        let mut was_ever_lost = false;
        for seed in 0..50 {
            let mut disk = Disk::new();
            disk.create_directory(Path::new("/data/d")).unwrap();
            disk.create(Path::new("/data/d/f")).unwrap();
            let up_to_seq = disk.seq();
            disk.sync_directory(Path::new("/data/d"), up_to_seq).unwrap();
            disk.power_loss(&mut Random::new(seed));
            match disk.list(Path::new("/data/d")) {
                Ok(names) => assert_eq!(names, ["f"]),
                Err(e) => {
                    assert_eq!(e, DiskError::NOT_FOUND);
                    assert_eq!(disk.inodes.len(), 2, "only the root and /data remain");
                    was_ever_lost = true;
                }
            }
        }
        assert!(was_ever_lost);
    }

    #[test]
    fn removed_file_is_retained_while_open_or_removal_is_unsynced() {
        let mut disk = Disk::new();
        let inode = disk.create(Path::new("/data/a")).unwrap();
        sync(&mut disk);
        disk.remove(Path::new("/data/a")).unwrap();
        disk.free_unreachable(&BTreeSet::new());
        assert!(disk.file(inode).is_some());
        sync(&mut disk);
        disk.free_unreachable(&BTreeSet::from([inode]));
        assert!(disk.file(inode).is_some());
        disk.free_unreachable(&BTreeSet::new());
        assert!(disk.file(inode).is_none());
    }

    #[test]
    fn invalid_operations_return_expected_errors() {
        let mut disk = Disk::new();
        let path = Path::new;
        assert_eq!(disk.create(path("/nowhere/a")), Err(DiskError::NOT_FOUND));
        disk.create(path("/data/a")).unwrap();
        assert_eq!(disk.create(path("/data/a")), Err(DiskError::EXISTS));
        assert_eq!(disk.create_directory(path("/data/a")), Err(DiskError::NOT_A_DIRECTORY));
        assert_eq!(disk.remove(path("/data")), Err(DiskError::IS_A_DIRECTORY));
        assert_eq!(disk.open(path("/data/../etc")), Err(DiskError::INVALID_PATH));
        assert_eq!(disk.create_directory(path("/data")), Ok(()));
    }
}
