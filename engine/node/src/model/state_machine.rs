//! The interface of state machines: the part of an embedding program that follows a partition's log.
//!
//! A state machine gets the committed entries in order and in batches. It answers each entry with a result, which reaches
//! the program that appended it. It must be a function of the entries: no clocks, no randomness, no unstable iteration
//! order.
//!
//! | | A state in memory | A state on disk |
//! |---|---|---|
//! | At a start | installs the newest snapshot | [opens](StateMachine::open), and names its last entry |
//! | Before old entries are removed | gives a snapshot, which the node stores | [flushes](StateMachine::flush) |
//! | For a replica that is too far behind | the node sends the stored snapshot | gives a snapshot, which the node sends as it reads it |
//!
//! A snapshot removes no record of a log that is kept until it is trimmed: trim it, or give it a retention.
//!
//! # Examples
//! A counter on disk. With a database, `apply` writes the position in the transaction that has the changes.
//! ```
//! use std::fs::{self, File};
//! use std::io::{self, Cursor, Read};
//! use tidelog::state_machine::{Applied, Entry, Result, Results, Snapshot, StateMachine, Stored};
//!
//! struct Counter { dir: std::path::PathBuf, count: u64, at: Option<Applied> }
//!
//! impl StateMachine for Counter {
//!     fn open(&mut self) -> Result<Stored> {
//!         if !fs::exists(self.dir.join("state"))? { return Ok(Stored::Empty) }
//!         let (mut file, mut at) = (File::open(self.dir.join("state"))?, [0; Applied::BYTES]);
//!         file.read_exact(&mut at)?;
//!         let at = Applied::from_bytes(&at)?;
//!         self.install(at, &mut file).map(|()| Stored::At(at))
//!     }
//!     fn apply(&mut self, batch: &[Entry], _: &mut Results) -> Result<()> {
//!         self.count += batch.iter().flat_map(Entry::records).count() as u64;
//!         self.at = batch.last().map(Entry::applied);
//!         Ok(())
//!     }
//!     fn flush(&mut self) -> Result<()> {
//!         let (Some(at), draft) = (self.at, self.dir.join("draft")) else { return Ok(()) };
//!         fs::write(&draft, [&at.to_bytes()[..], &self.count.to_le_bytes()].concat())?;
//!         File::open(&draft)?.sync_all()?;
//!         fs::rename(draft, self.dir.join("state"))?;
//!         Ok(File::open(&self.dir)?.sync_all()?)
//!     }
//!     fn snapshot(&mut self) -> io::Result<Snapshot> {
//!         Ok(Box::new(Cursor::new(self.count.to_le_bytes())))
//!     }
//!     fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
//!         let mut count = [0; 8];
//!         snapshot.read_exact(&mut count)?;
//!         (self.count, self.at) = (u64::from_le_bytes(count), Some(at));
//!         Ok(())
//!     }
//! }
//! ```
//!
//! The design follows the on-disk state machines of dragonboat (<https://github.com/lni/dragonboat>).

use std::any::Any;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{
    BatchHead, Generation, Index, Offset, Offsets, PartitionId, Position, RecordHeader, ReplicatedMs,
    SessionRef, u32_at, u64_at,
};

/// The result of a call of a state machine.
pub type Result<T> = std::result::Result<T, MachineError>;

/// The bytes of a state at one entry, in the state machine's own format. Later entries must not change them. The node
/// reads them on an apply thread, so a read may block.
pub type Snapshot = Box<dyn Read + Send>;

/// Deterministic state that is built from a partition's committed entries.
///
/// The node makes one call at a time, on an apply thread. A call may block: it delays only its own partition.
///
/// # Examples
/// ```
/// use std::io::{self, Cursor, Read};
/// use tidelog::state_machine::{Applied, Entry, Result, Results, Snapshot};
/// use tidelog::{Engine, PartitionId, StateMachine, config::Config};
///
/// /// Counts the bytes of all records.
/// #[derive(Default)]
/// struct Size(u64);
///
/// impl StateMachine for Size {
///     fn apply(&mut self, batch: &[Entry], results: &mut Results) -> Result<()> {
///         for entry in batch {
///             self.0 += entry.records().map(|record| record.len() as u64).sum::<u64>();
///             results.set(entry, self.0.to_le_bytes());
///         }
///         Ok(())
///     }
///     fn snapshot(&mut self) -> io::Result<Snapshot> {
///         Ok(Box::new(Cursor::new(self.0.to_le_bytes())))
///     }
///     fn install(&mut self, _: Applied, snapshot: &mut dyn Read) -> Result<()> {
///         let mut size = [0; 8];
///         snapshot.read_exact(&mut size)?;
///         self.0 = u64::from_le_bytes(size);
///         Ok(())
///     }
/// }
///
/// # let dir = tempfile::tempdir()?;
/// let engine = Engine::open_with(Config::single(dir.path()), tidelog::machines(|_| Some(Size::default())))?;
/// let at = engine.partition_by_id(PartitionId(0)).append("two apples").wait()?;
/// assert_eq!(at.result?[..], 10u64.to_le_bytes());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait StateMachine: Any + Send {
    /// Opens the state, and says what it holds. This is the first call. A state in memory keeps the default.
    ///
    /// The node refuses a state of another cluster, partition or history, and ends with
    /// [`RecoveryReason::StateMachine`](crate::embedded::RecoveryReason::StateMachine).
    ///
    /// # Errors
    /// [`MachineError::Rebuild`] if the state is damaged. [`Self::install`] is then the next call.
    fn open(&mut self) -> Result<Stored> {
        Ok(Stored::InMemory)
    }

    /// Applies the next entries. Their changes must be visible when the call returns, but need not be durable.
    ///
    /// A batch has 1 to 1,024 entries. It has at most 1 MiB, unless its only entry is larger. Replicas get different
    /// batches, so the state must not depend on where a batch ends. A state on disk stores [`Entry::applied`] of the last
    /// entry atomically with the changes.
    ///
    /// # Errors
    /// A failure of this node. No entry of the batch counts as applied then. An entry that makes no sense is no failure,
    /// because every replica would fail at it. Answer it with a result that says so.
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()>;

    /// Makes everything durable that was applied or installed. The node may remove those entries afterwards. A state on
    /// disk must implement this method. It is also called after an opening that has found a state. A state in memory never
    /// gets the call.
    ///
    /// # Errors
    /// If the state is not durable. The entries stay in the log.
    fn flush(&mut self) -> Result<()> {
        Err(MachineError::StopNode("a state on disk must implement `flush`".into()))
    }

    /// Returns the state as it is now. The node reads the snapshot while it applies further entries. [`files`] makes one
    /// from files.
    ///
    /// # Errors
    /// If no snapshot can be made now. The call is repeated later.
    fn snapshot(&mut self) -> io::Result<Snapshot>;

    /// Replaces the state by a snapshot of this node or of another one. The snapshot holds the entries up to `at`.
    ///
    /// A state on disk changes atomically: after a crash it opens as the old state or as the new one. It stores `at` in place
    /// of any position inside the snapshot, which after a restore is that of another cluster.
    ///
    /// # Errors
    /// If the state was not replaced. If a read of `snapshot` has failed, the node ignores the error and fetches the
    /// snapshot of a peer.
    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()>;

    /// Answers a query about the current state, from [`crate::Partition::query`]. `answer` is empty, and takes at most
    /// 32 KiB. Returns `false` if the query is not understood, which is reported to the caller.
    ///
    /// A failure that the caller may retry belongs into the answer. A panic fails only this query. Entries wait for the query that is running, and for none that is queued.
    fn query(&self, query: &[u8], answer: &mut Vec<u8>) -> bool {
        let _ = (query, answer);
        false
    }

    /// The last call, if the replica has moved to another node or its log was deleted. A state on disk may remove its
    /// files. A node that ends at this moment does not repeat the call.
    fn removed(self: Box<Self>) {}

    /// Whether the state machine is called on the shard's thread, except for [`Self::install`]. That saves two changes of
    /// thread for an append. Each call must then be short, because all partitions of the shard wait for it, and a batch
    /// has one entry. The node asks once.
    fn runs_on_shard(&self) -> bool {
        false
    }
}

/// The content of a state that was just opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stored {
    /// The state lives in memory, and is empty.
    InMemory,
    /// The state lives on disk, and is empty. The node fills it from the log, or from the snapshot of a peer.
    Empty,
    /// The state lives on disk, and holds the entries up to this one.
    At(Applied),
}

/// The last entry of a state, and the log to which it belongs. A state on disk stores it.
///
/// # Examples
/// ```
/// use tidelog::state_machine::{Applied, Result, Stored};
///
/// /// `row` is what `apply` has stored: `entry.applied().to_bytes()`.
/// fn stored(row: Option<&[u8]>) -> Result<Stored> {
///     Ok(row.map(Applied::from_bytes).transpose()?.map_or(Stored::Empty, Stored::At))
/// }
/// assert!(stored(Some(b"damaged")).is_err());
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Applied {
    /// The tag of the cluster, which `tidelog status` shows in hexadecimal.
    pub cluster: u32,
    /// The partition.
    pub partition: PartitionId,
    /// The index and the generation of the entry.
    pub position: Position,
    /// The offset after the last record.
    pub end: Offset,
}

impl Applied {
    /// The length of the encoded form.
    pub const BYTES: usize = 40;

    /// Encodes the fields in their order, little-endian, after a CRC32C of them.
    pub fn to_bytes(self) -> [u8; Applied::BYTES] {
        let mut bytes = [0; Applied::BYTES];
        bytes[4..8].copy_from_slice(&self.cluster.to_le_bytes());
        let numbers = [self.partition.0, self.position.index.0, self.position.generation.0, self.end.0];
        bytes[8..].copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        let crc = crc32c::crc32c(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes the result of [`Self::to_bytes`].
    ///
    /// # Errors
    /// [`MachineError::Rebuild`] if the length or the checksum is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Result<Applied> {
        if bytes.len() != Applied::BYTES || u32_at(bytes, 0) != crc32c::crc32c(&bytes[4..]) {
            return Err(MachineError::Rebuild("the stored position of the state is damaged".into()));
        }
        Ok(Applied {
            cluster: u32_at(bytes, 4),
            partition: PartitionId(u64_at(bytes, 8)),
            position: Position::new(Index(u64_at(bytes, 16)), Generation(u64_at(bytes, 24))),
            end: Offset(u64_at(bytes, 32)),
        })
    }
}

/// A committed entry: the records of one append.
///
/// An entry from the time before its leader knew of the state machine may hold several appends of one record each. So a
/// state machine must apply every record.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The index of the entry. Entries without records leave gaps.
    pub index: Index,
    /// The generation of the leader that created the entry.
    pub generation: Generation,
    /// The offsets of the records. They have no gaps from one entry to the next.
    pub offsets: Offsets,
    /// Replicated time: the same on every replica, never backwards. The only clock that `apply` may use.
    pub timestamp: ReplicatedMs,
    /// The session and sequence of an append that enters the log at most once, or `None` for a plain append. The id is
    /// [`SessionId::in_log`](tidelog_types::SessionId::in_log) of the one that the client has.
    pub session: Option<SessionRef>,
    log: (u32, PartitionId),
    head: BatchHead,
    payload: &'a [u8],
}

impl<'a> Entry<'a> {
    pub(crate) fn new(header: &RecordHeader, payload: &'a [u8]) -> Entry<'a> {
        Entry {
            index: header.index,
            generation: header.generation,
            offsets: header.offsets(),
            timestamp: header.timestamp,
            session: header.session(),
            log: (header.cluster, header.partition),
            head: header.batch,
            payload,
        }
    }

    /// Stops a state machine before an entry whose records it cannot see.
    #[inline]
    pub(crate) fn check_format(&self) -> Result<()> {
        if self.head.format <= BatchHead::FRAMED {
            return Ok(());
        }
        Err(MachineError::StopPartition(
            "the log has records of a Kafka client: run no state machine on it".into(),
        ))
    }

    /// The records, in the order of their offsets.
    pub fn records(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.head.records(self.payload)
    }

    /// The position of a state that has applied this entry.
    pub fn applied(&self) -> Applied {
        let ((cluster, partition), position) = (self.log, Position::new(self.index, self.generation));
        Applied { cluster, partition, position, end: self.offsets.end }
    }
}

/// The results of the entries of one batch.
#[derive(Debug, Default)]
pub struct Results {
    first: Index,
    /// The place of each entry's result in `bytes`, from `first` on. `None` stands for one that is too long.
    places: Vec<Option<Range<usize>>>,
    bytes: Vec<u8>,
}

impl Results {
    /// Sets the result of an entry of this batch. The caller that appended it gets the result as
    /// [`crate::Appended::result`], if it still waits. The default is an empty result. One that is longer than
    /// 32 KiB becomes [`NoResult::TooLarge`](crate::NoResult::TooLarge).
    pub fn set(&mut self, entry: &Entry<'_>, result: impl AsRef<[u8]>) {
        let (result, start) = (result.as_ref(), self.bytes.len());
        let Some(place) = self.slot(entry.index).and_then(|slot| self.places.get_mut(slot)) else { return };
        *place = (result.len() <= RESULT_BYTES_MAX).then(|| {
            self.bytes.extend_from_slice(result);
            start..start + result.len()
        });
    }

    fn slot(&self, index: Index) -> Option<usize> {
        usize::try_from(index.0.checked_sub(self.first.0)?).ok()
    }

    /// Prepares for the entries from `first` to `last`.
    pub(crate) fn begin(&mut self, first: Index, last: Index) {
        self.first = first;
        self.bytes.clear();
        self.places.clear();
        self.places.extend((first.0..=last.0).map(|_| Some(0..0)));
    }

    /// Whether an entry is of this batch.
    pub(crate) fn has(&self, index: Index) -> bool {
        self.slot(index).is_some_and(|slot| slot < self.places.len())
    }

    /// Returns the result of the entry with this index, unless it is too long or of another batch.
    pub fn get(&self, index: Index) -> Option<&[u8]> {
        self.bytes.get(self.places.get(self.slot(index)?)?.clone()?)
    }
}

/// A failure of a state machine on this node, and what the node is to do. The text appears in logs and in the status.
///
/// The operator `?` turns any other error into [`MachineError::StopNode`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum MachineError {
    /// The call has changed nothing. The node repeats it after this time, perhaps with a longer batch.
    RetryAfter(Duration),
    /// The state is damaged. The node transfers the partition's leadership, and installs the snapshot of a peer. If the
    /// partition has no other replica, the node ends.
    Rebuild(String),
    /// The state machine gets no further call until the node restarts. The node transfers the partition's leadership. It
    /// goes on replicating the log, and keeps the entries that are not applied.
    StopPartition(String),
    /// The node ends with [`crate::EngineError::StateMachine`]. The next start applies the entries again.
    StopNode(String),
}

impl<E: std::error::Error> From<E> for MachineError {
    fn from(error: E) -> MachineError {
        MachineError::StopNode(error.to_string())
    }
}

impl std::fmt::Display for MachineError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            MachineError::RetryAfter(pause) => write!(f, "it asks for another try after {pause:?}"),
            MachineError::Rebuild(why) | MachineError::StopPartition(why) | MachineError::StopNode(why) => {
                f.write_str(why)
            }
        }
    }
}

/// Makes a snapshot of files whose present bytes do not change any more. It copies nothing. The files are opened now, so
/// they may be removed while the snapshot is read. [`unpack`] restores them side by side. [`files_below`] keeps directories.
///
/// # Errors
/// If a file cannot be opened, its name is not UTF-8, or two files have the same name.
///
/// # Examples
/// ```
/// use tidelog::state_machine::{files, unpack};
/// # let (here, there) = (tempfile::tempdir()?, tempfile::tempdir()?);
/// let table = here.path().join("000007.sst");
/// std::fs::write(&table, "rows")?;
/// let mut snapshot = files([&table])?;
/// std::fs::remove_file(&table)?;
/// unpack(&mut snapshot, there.path())?;
/// assert_eq!(std::fs::read(there.path().join("000007.sst"))?, b"rows");
/// # Ok::<(), std::io::Error>(())
/// ```
pub fn files(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> io::Result<Snapshot> {
    let named = |path: &Path| (path.file_name().unwrap_or_default().into(), path.into());
    named_files(paths.into_iter().map(|path| named(path.as_ref())).collect())
}

/// Like [`files`], for paths that are relative to `dir`. [`unpack`] restores them with their directories.
///
/// # Errors
/// As [`files`], and if a path leaves `dir` or has more than 255 bytes.
///
/// # Examples
/// ```
/// use tidelog::state_machine::{files, files_below, unpack};
/// # let (here, there) = (tempfile::tempdir()?, tempfile::tempdir()?);
/// # let (here, there) = (here.path(), there.path());
/// let tables = ["users/1.sst", "orders/1.sst"];
/// # for table in tables {
/// #     std::fs::create_dir(here.join(table).parent().unwrap())?;
/// #     std::fs::write(here.join(table), table)?;
/// # }
/// unpack(&mut files_below(here, tables)?, there)?;
/// assert!(tables.iter().all(|table| std::fs::read_to_string(there.join(table)).unwrap() == *table));
/// assert!(files(tables.map(|table| here.join(table))).is_err()); // both are called 1.sst
/// # Ok::<(), std::io::Error>(())
/// ```
pub fn files_below(dir: &Path, paths: impl IntoIterator<Item = impl AsRef<Path>>) -> io::Result<Snapshot> {
    named_files(paths.into_iter().map(|path| (path.as_ref().into(), dir.join(path))).collect())
}

/// Adds the name of a file to those of its snapshot.
fn admit_name(names: &mut BTreeSet<PathBuf>, name: &Path) -> io::Result<()> {
    let why = match name.components().all(|part| matches!(part, Component::Normal(_))) {
        true if names.insert(name.into()) => return Ok(()),
        true => "names two files of a snapshot: list each once, and use `files_below` for directories",
        false => "must be a relative path without `.` and `..`",
    };
    Err(io::Error::new(io::ErrorKind::InvalidFilename, format!("{} {why}", name.display())))
}

fn named_files(files: Vec<(PathBuf, PathBuf)>) -> io::Result<Snapshot> {
    let (mut parts, mut names) = (Vec::new(), BTreeSet::new());
    for (name, path) in files {
        admit_name(&mut names, &name)?;
        let name = name.to_str().ok_or(io::ErrorKind::InvalidFilename)?;
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let name_bytes = u8::try_from(name.len()).map_err(|_| io::ErrorKind::InvalidFilename)?;
        let head = [&[name_bytes], name.as_bytes(), &bytes.to_le_bytes()].concat();
        parts.push((Cursor::new(head), file.take(bytes)));
    }
    parts.reverse();
    Ok(Box::new(SnapshotFileStream(parts)))
}

/// The files that are left of a snapshot, the next one last. Each follows the length of its name, its name and its length.
struct SnapshotFileStream(Vec<(Cursor<Vec<u8>>, io::Take<File>)>);

impl Read for SnapshotFileStream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while let Some((head, file)) = self.0.last_mut().filter(|_| !out.is_empty()) {
            match head.chain(&mut *file).read(out)? {
                0 if file.limit() > 0 => return Err(io::Error::other("a file of the snapshot has shrunk")),
                0 => self.0.pop(),
                bytes => return Ok(bytes),
            };
        }
        Ok(0)
    }
}

/// Writes the files of a snapshot that [`files`] has made into a directory, and makes them durable. The directory must not
/// be the state's own: rename it or its files afterwards, so that the state changes atomically. Files that an earlier,
/// interrupted call has left there stay: remove the directory first.
///
/// # Errors
/// If the snapshot is of another format, or a file cannot be written. A snapshot from the node ends early only with an error of
/// its reader. Any other stream that ends between two files looks whole.
pub fn unpack(snapshot: &mut dyn Read, dir: &Path) -> io::Result<()> {
    let create = |dir: &Path| std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    create(dir)?;
    let (mut name_bytes, mut names) = ([0], BTreeSet::new());
    while snapshot.read(&mut name_bytes)? > 0 {
        let (mut name, mut bytes) = (vec![0; name_bytes[0].into()], [0; 8]);
        snapshot.read_exact(&mut name)?;
        snapshot.read_exact(&mut bytes)?;
        let name = PathBuf::from(String::from_utf8(name).map_err(|_| io::ErrorKind::InvalidFilename)?);
        admit_name(&mut names, &name)?;
        create(dir.join(&name).parent().unwrap_or(dir))?;
        let file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(dir.join(name))?;
        let (mut file, bytes) = (io::BufWriter::with_capacity(1 << 20, file), u64::from_le_bytes(bytes));
        if io::copy(&mut snapshot.take(bytes), &mut file)? < bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        file.into_inner()?.sync_all()?;
    }
    let dirs = BTreeSet::from_iter(names.iter().flat_map(|name| name.ancestors().skip(1)));
    dirs.into_iter().try_for_each(|below| File::open(dir.join(below))?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_position_comes_back_and_any_flipped_bit_asks_for_a_rebuild() {
        let position = Position::new(Index(3), Generation(4));
        let at = Applied { cluster: 1, partition: PartitionId(2), position, end: Offset(5) };
        assert_eq!(Applied::from_bytes(&at.to_bytes()), Ok(at));
        for bit in 0..8 * Applied::BYTES {
            let mut bytes = at.to_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(Applied::from_bytes(&bytes), Err(MachineError::Rebuild(_))));
        }
    }

    #[test]
    fn a_snapshot_of_files_writes_nothing_outside_its_directory_and_notices_missing_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let outside = [&[4], &b"../x"[..], &0u64.to_le_bytes()].concat();
        assert!(unpack(&mut &outside[..], &dir.path().join("in")).is_err() && !dir.path().join("x").exists());
        let short = [&[1], &b"x"[..], &9u64.to_le_bytes(), b"rows"].concat();
        assert!(unpack(&mut &short[..], dir.path()).is_err());
        std::fs::write(dir.path().join("x"), "rows").unwrap();
        let mut snapshot = files([dir.path().join("x")]).unwrap();
        std::fs::write(dir.path().join("x"), "ro").unwrap();
        assert!(snapshot.read_to_end(&mut Vec::new()).is_err());
    }
}
