//! The byte-level state machine interface: the part of an application that is built by applying a partition's log. Most
//! applications use the [`typed`](crate::typed) layer on top of it.
//!
//! A state machine receives the committed entries in order and in batches. It produces a result for each record, which
//! is returned to the application that appended the record. It must be a deterministic function of the entries: no
//! clocks, no randomness, no unstable iteration order.
//!
//! | | In-memory state | On-disk state |
//! |---|---|---|
//! | At startup | installs the latest snapshot | [opens](StateMachine::open), and reports its last applied entry |
//! | Before old entries are removed | produces a snapshot, which the node stores | [flushes](StateMachine::flush) |
//! | For a replica that is too far behind | the node sends the stored snapshot | produces a snapshot, which the node streams to the replica |
//!
//! Create the log with [`LogOptions::until_snapshotted`](crate::LogOptions::until_snapshotted), so that it removes the
//! records that snapshots cover. Any other log keeps them until they are trimmed or expire.
//!
//! # Examples
//! A counter that is stored on disk. With a database, `apply` would write the position in the same transaction as the
//! changes.
//! ```
//! use std::fs::{self, File};
//! use std::io::{Cursor, Read};
//! use tidelog::state_machine::{Applied, Entry, Result, Results, Snapshot, StateMachine, Stored};
//!
//! struct Counter { dir: std::path::PathBuf, count: u64, at: Option<Applied> }
//!
//! impl StateMachine for Counter {
//!     fn open(&mut self) -> Result<Stored> {
//!         if !fs::exists(self.dir.join("state"))? { return Ok(Stored::Empty) }
//!         let mut file = File::open(self.dir.join("state"))?;
//!         let mut at = [0; Applied::BYTES];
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
//!     fn snapshot(&mut self) -> Result<Snapshot> {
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

pub use super::snapshot_pipe::write_snapshot;

use super::typed::ErasedSchema;
use std::any::Any;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;
use tidelog_protocol::{RecordResults, ResultBuffer};
use tidelog_types::{
    BatchHead, Generation, Index, Offset, Offsets, PartitionId, Position, RecordHeader, ReplicatedMs,
    SessionRef, u32_at, u64_at,
};

/// The result of a call to a state machine.
pub type Result<T> = std::result::Result<T, MachineError>;

/// The bytes of the state as of one entry, in the state machine's own format. Later entries must not change them. The
/// node reads them on an apply thread, so a read may block.
pub type Snapshot = Box<dyn Read + Send>;

/// Deterministic state that is built from a partition's committed entries.
///
/// The node makes one call at a time, on an apply thread. A call may block, because it delays only its own partition.
///
/// # Examples
/// ```
/// use std::io::{Cursor, Read};
/// use tidelog::state_machine::{Applied, Entry, Result, Results, Snapshot};
/// use tidelog::{PartitionId, StateMachine, config::Config};
///
/// /// Counts the bytes of all records.
/// #[derive(Default)]
/// struct Size(u64);
///
/// impl StateMachine for Size {
///     fn apply(&mut self, batch: &[Entry], results: &mut Results) -> Result<()> {
///         for (offset, record) in batch.iter().flat_map(Entry::records_with_offsets) {
///             self.0 += record.len() as u64;
///             results.set(offset, self.0.to_le_bytes());
///         }
///         Ok(())
///     }
///     fn snapshot(&mut self) -> Result<Snapshot> {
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
/// let engine = tidelog::open_with(Config::single(dir.path()), tidelog::machines(|_| Some(Size::default()))).wait()?;
/// let appended = engine.partition_by_id(PartitionId(0)).append("two apples").wait()?;
/// assert_eq!(appended.result()?[..], 10u64.to_le_bytes());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait StateMachine: Any + Send {
    /// Opens the state and reports what it contains. This is the first call. An in-memory state machine uses the
    /// default implementation.
    ///
    /// If the state belongs to another cluster, partition or log history, the node rejects it and stops with
    /// [`RecoveryReason::StateMachine`](crate::embedded::RecoveryReason::StateMachine).
    ///
    /// # Errors
    /// [`MachineError::Rebuild`] if the state is corrupt. The next call is then [`Self::install`].
    fn open(&mut self) -> Result<Stored> {
        Ok(Stored::InMemory)
    }

    /// Applies the next entries. Their changes must be visible when the call returns, but need not be durable.
    ///
    /// A batch has 1 to 1,024 entries and at most 1 MiB, unless its only entry is larger. A follower lets entries
    /// collect for up to 5 ms while no read waits for them. Replicas thus get different batches, so the state must not
    /// depend on where a batch ends. An on-disk state machine stores [`Entry::applied`] of the last entry atomically
    /// with the changes.
    ///
    /// # Errors
    /// Only for a failure that is local to this node, in which case no entry of the batch counts as applied. For an
    /// invalid command, return an error as the record's result and do not fail `apply`, because every replica would
    /// fail on the same entry.
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()>;

    /// Makes everything that was applied or installed durable, after which the node may remove those entries. An
    /// on-disk state machine must implement this method, which is also called after `open` has found an existing state.
    /// It is never called on an in-memory state machine.
    ///
    /// # Errors
    /// If the state could not be made durable. The entries stay in the log.
    fn flush(&mut self) -> Result<()> {
        Err(MachineError::StopNode(
            "a state machine that stores its state on disk must implement `flush`".into(),
        ))
    }

    /// Returns a snapshot of the current state. The node reads the snapshot while it applies further entries.
    /// [`write_snapshot`] builds a snapshot from a function that writes it, and [`files`] builds one from files.
    ///
    /// # Errors
    /// After [`MachineError::Failed`], which `?` produces, or [`MachineError::RetryAfter`], the node keeps running and
    /// asks for a snapshot again later. Until then it removes no entries that the snapshot would have covered. The
    /// other variants have the same effect as in [`Self::apply`].
    fn snapshot(&mut self) -> Result<Snapshot>;

    /// Replaces the state with a snapshot from this node or from a peer. The snapshot covers the entries up to `at`.
    ///
    /// An on-disk state must change atomically: after a crash it opens as either the old state or the new state. It
    /// must store `at` instead of any position inside the snapshot, because after a restore from backup that position
    /// belongs to another cluster.
    ///
    /// # Errors
    /// If the state was not replaced. If a read of `snapshot` has failed, the node ignores the error and fetches the
    /// snapshot of a peer.
    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()>;

    /// Responds to a query about the current state, sent with [`crate::Partition::query`]. The response may have at
    /// most 32 KiB. Applying entries waits for a running query, but not for queued queries.
    ///
    /// An outcome that the caller expects, such as "no such key", belongs in the response.
    ///
    /// # Errors
    /// An error or a panic fails only this query, and never stops or rebuilds anything, because any client can send any
    /// bytes. After [`MachineError::RetryAfter`] the caller gets [`RequestError::Busy`](crate::RequestError::Busy), which
    /// a remote client retries. After any other error it gets [`RequestError::Invalid`](crate::RequestError::Invalid)
    /// with the error's text. If a query finds that the state is corrupt, report that from the next [`Self::apply`].
    fn query(&self, query: &[u8]) -> Result<Vec<u8>> {
        let _ = query;
        Err(MachineError::Failed("it does not implement `query`".into()))
    }

    /// The last call, made when the replica has moved to another node or its log was deleted. An on-disk state machine
    /// may remove its files. If the node stops at this very moment, it does not repeat the call.
    fn removed(self: Box<Self>) {}

    /// Whether the state machine is called on the shard's thread, except for [`Self::install`]. This saves two thread
    /// switches per append. Each call must then be short, because it blocks all partitions of the shard, and each batch
    /// has a single entry. A writer packs fewer records into an entry once their number delays its acknowledgement by
    /// 100 ms. The node calls this method only once.
    fn runs_on_shard(&self) -> bool {
        false
    }

    /// The schema of a typed state machine. The node calls this method only once.
    #[doc(hidden)]
    fn schema(&self) -> Option<&'static ErasedSchema> {
        None
    }
}

/// What a state machine found when it opened its state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stored {
    /// The state lives in memory, and is empty.
    InMemory,
    /// The state lives on disk, and is empty. The node fills it from the log, or from the snapshot of a peer.
    Empty,
    /// The state lives on disk, and includes the entries up to this one.
    At(Applied),
}

/// The last entry applied to a state, and the log to which it belongs. An on-disk state machine stores this value.
///
/// # Examples
/// ```
/// use tidelog::state_machine::{Applied, Result, Stored};
///
/// /// `row` is what `apply` has stored: `entry.applied().to_bytes()`.
/// fn stored(row: Option<&[u8]>) -> Result<Stored> {
///     Ok(row.map(Applied::from_bytes).transpose()?.map_or(Stored::Empty, Stored::At))
/// }
/// assert!(stored(Some(b"corrupt")).is_err());
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Applied {
    /// The tag of the cluster (a 32-bit digest of its id), which `tidelog status` shows in hexadecimal.
    pub cluster: u32,
    /// The partition.
    pub partition: PartitionId,
    /// The index and the generation of the entry.
    pub position: Position,
    /// The offset after the last record.
    pub end: Offset,
}

impl Applied {
    /// The length of the encoded form, in bytes.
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
            return Err(MachineError::Rebuild(
                "the applied position stored with the state is corrupt".into(),
            ));
        }
        Ok(Applied {
            cluster: u32_at(bytes, 4),
            partition: PartitionId(u64_at(bytes, 8)),
            position: Position::new(Index(u64_at(bytes, 16)), Generation(u64_at(bytes, 24))),
            end: Offset(u64_at(bytes, 32)),
        })
    }
}

/// A committed entry: the records of one or more appends.
///
/// A writer packs small appends into one entry, so a state machine must apply every record of an entry, and
/// must not depend on which records share one. The records of a [`Batch`](crate::Batch) are always in the same entry.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The index of the entry. Entries without records leave gaps.
    pub index: Index,
    /// The generation of the leader that created the entry.
    pub generation: Generation,
    /// The offsets of the records. They have no gaps from one entry to the next.
    pub offsets: Offsets,
    /// Replicated time, which is the same on every replica and never goes backwards. It is the only clock that `apply`
    /// may use.
    pub timestamp: ReplicatedMs,
    /// The session and sequence number of an idempotent append, or `None` for a non-idempotent append. The id is
    /// [`SessionId::without_recovery_epoch`](tidelog_types::SessionId::without_recovery_epoch) of the client's session
    /// id.
    pub session: Option<SessionRef>,
    /// The cluster tag and the partition, which together identify the log.
    log: (u32, PartitionId),
    /// Describes how the records are laid out in `payload`.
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

    /// Stops the state machine before an entry whose records are in a format that it cannot read.
    #[inline]
    pub(crate) fn check_format(&self) -> Result<()> {
        if self.head.format <= BatchHead::FRAMED {
            return Ok(());
        }
        Err(MachineError::StopPartition(
            "the log contains records from a Kafka client, which a state machine cannot apply: use this log without a \
             state machine".into(),
        ))
    }

    /// The records, in the order of their offsets.
    #[inline]
    pub fn records(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.head.records(self.payload)
    }

    /// The records, each with the offset under which its result is [set](Results::set).
    #[inline]
    pub fn records_with_offsets(&self) -> impl Iterator<Item = (Offset, &'a [u8])> + use<'a> {
        (self.offsets.start.0..self.offsets.end.0).map(Offset).zip(self.records())
    }

    /// The position of a state after it has applied this entry.
    pub fn applied(&self) -> Applied {
        let (cluster, partition) = self.log;
        let position = Position::new(self.index, self.generation);
        Applied { cluster, partition, position, end: self.offsets.end }
    }
}

/// The results of the records of one batch.
#[derive(Debug, Default)]
pub struct Results {
    /// The offset of the batch's first record.
    first: Offset,
    buffer: ResultBuffer,
}

impl Results {
    /// Sets the result of the record of this batch that has this offset. The caller that appended the record gets the
    /// result from [`crate::Appended::result`], if it is still waiting. The default is an empty result.
    ///
    /// The caller gets a [`NoResult`](crate::NoResult) instead if the result is longer than 32 KiB, or if the results
    /// of the batch already have 32 MiB.
    #[inline]
    pub fn set(&mut self, offset: Offset, result: impl AsRef<[u8]>) {
        if let Some(slot) = self.slot(offset) {
            self.buffer.set(slot, result.as_ref());
        }
    }

    /// Returns the result of the record with this offset, unless the result was too long or the record belongs to
    /// another batch.
    pub fn get(&self, offset: Offset) -> Option<&[u8]> {
        self.buffer.get(self.slot(offset)?)
    }

    #[inline]
    fn slot(&self, offset: Offset) -> Option<usize> {
        usize::try_from(offset.0.checked_sub(self.first.0)?).ok()
    }

    /// Resets the results for a batch with the records at these offsets.
    pub(crate) fn reset(&mut self, offsets: Offsets) {
        self.first = offsets.start;
        self.buffer.reset(offsets.len() as usize); // at most the records of a batch
    }

    /// Returns the results of the records at these offsets, if they belong to this batch.
    pub(crate) fn encode(&self, offsets: Offsets) -> Option<RecordResults> {
        self.buffer.results(self.slot(offsets.start)?..self.slot(offsets.end)?)
    }
}

/// The error of every [`StateMachine`] method: a failure on this node, and how the node should react. The text appears
/// in logs and in the node's status.
///
/// The operator `?` turns any other error into [`MachineError::Failed`].
///
/// | | `open`, `apply`, `flush`, `install` | `snapshot` | `query` |
/// |---|---|---|---|
/// | `Failed` | the node stops | the call is repeated later | the query is rejected |
/// | `RetryAfter` | the call is repeated | the call is repeated later | the caller is told to retry |
/// | `Rebuild` | a peer's snapshot is installed | the same | the query is rejected |
/// | `StopPartition` | the state machine stops | the same | the query is rejected |
/// | `StopNode` | the node stops | the same | the query is rejected |
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum MachineError {
    /// The call has failed. If the method changes the state, that state is now unknown, so the node stops as for
    /// [`Self::StopNode`]. [`StateMachine::snapshot`] and [`StateMachine::query`] change nothing, so the node keeps
    /// running.
    Failed(String),
    /// The call has changed nothing. The node retries it after this delay, possibly with a longer batch.
    RetryAfter(Duration),
    /// The state is corrupt. The node transfers the partition's leadership and installs a snapshot from a peer. If the
    /// partition has no other replica, the node stops.
    Rebuild(String),
    /// The state machine gets no further calls until the node restarts. The node transfers the partition's leadership,
    /// continues to replicate the log, and retains the unapplied entries.
    StopPartition(String),
    /// The node stops with [`crate::EngineError::StateMachine`]. The next start applies the entries again.
    StopNode(String),
}

impl<E: std::error::Error> From<E> for MachineError {
    fn from(error: E) -> MachineError {
        MachineError::Failed(error.to_string())
    }
}

impl std::fmt::Display for MachineError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            MachineError::RetryAfter(delay) => {
                write!(f, "the state machine requested a retry after {delay:?}")
            }
            MachineError::Failed(reason)
            | MachineError::Rebuild(reason)
            | MachineError::StopPartition(reason)
            | MachineError::StopNode(reason) => f.pad(reason),
        }
    }
}

/// Builds a snapshot from files whose current bytes will not change, without copying them. The files are opened
/// immediately, so they may be removed while the snapshot is being read. [`unpack`] restores them into a single
/// directory. Use [`files_below`] to preserve subdirectories.
///
/// # Errors
/// If a file cannot be opened, its name is not UTF-8, or two files have the same name.
///
/// # Examples
/// ```
/// use tidelog::state_machine::{files, unpack};
/// # let here = tempfile::tempdir()?;
/// # let there = tempfile::tempdir()?;
/// let table = here.path().join("000007.sst");
/// std::fs::write(&table, "rows")?;
/// let mut snapshot = files([&table])?;
/// std::fs::remove_file(&table)?;
/// unpack(&mut snapshot, there.path())?;
/// assert_eq!(std::fs::read(there.path().join("000007.sst"))?, b"rows");
/// # Ok::<(), std::io::Error>(())
/// ```
pub fn files(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> io::Result<Snapshot> {
    let with_name = |path: &Path| (path.file_name().unwrap_or_default().into(), path.into());
    snapshot_from_files(paths.into_iter().map(|path| with_name(path.as_ref())).collect())
}

/// Like [`files`], for paths that are relative to `dir`. [`unpack`] restores them with their directories.
///
/// # Errors
/// As for [`files`], and if a path escapes `dir` or is longer than 255 bytes.
///
/// # Examples
/// ```
/// use tidelog::state_machine::{files, files_below, unpack};
/// # let here = tempfile::tempdir()?;
/// # let there = tempfile::tempdir()?;
/// # let here = here.path();
/// # let there = there.path();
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
    snapshot_from_files(paths.into_iter().map(|path| (path.as_ref().into(), dir.join(path))).collect())
}

/// Adds a file name to the names in a snapshot, after checking that it is unique and a safe relative path.
fn insert_name(names: &mut BTreeSet<PathBuf>, name: &Path) -> io::Result<()> {
    let reason = match name.components().all(|part| matches!(part, Component::Normal(_))) {
        true if names.insert(name.into()) => return Ok(()),
        true => "appears twice in the snapshot: list each file once, and use `files_below` for directories",
        false => "must be a relative path without `.` and `..`",
    };
    Err(io::Error::new(io::ErrorKind::InvalidFilename, format!("{} {reason}", name.display())))
}

/// Opens the files, each given as its name in the snapshot and its path on disk.
fn snapshot_from_files(files: Vec<(PathBuf, PathBuf)>) -> io::Result<Snapshot> {
    let mut parts = Vec::new();
    let mut names = BTreeSet::new();
    for (name, path) in files {
        insert_name(&mut names, &name)?;
        let name = name.to_str().ok_or(io::ErrorKind::InvalidFilename)?;
        let file = File::open(path)?;
        let file_len = file.metadata()?.len();
        let name_len = u8::try_from(name.len()).map_err(|_| io::ErrorKind::InvalidFilename)?;
        let header = [&[name_len], name.as_bytes(), &file_len.to_le_bytes()].concat();
        parts.push((Cursor::new(header), file.take(file_len)));
    }
    parts.reverse();
    Ok(Box::new(SnapshotFileStream(parts)))
}

/// The files of a snapshot that remain to be read, in reverse order. Each file is preceded by a header with the length
/// of its name, its name, and its length.
struct SnapshotFileStream(Vec<(Cursor<Vec<u8>>, io::Take<File>)>);

impl Read for SnapshotFileStream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while let Some((header, file)) = self.0.last_mut().filter(|_| !out.is_empty()) {
            match header.chain(&mut *file).read(out)? {
                0 if file.limit() > 0 => {
                    return Err(io::Error::other("a snapshot file shrank while it was being read"));
                }
                0 => self.0.pop(),
                bytes => return Ok(bytes),
            };
        }
        Ok(0)
    }
}

/// Unpacks a snapshot that was built by [`files`] into a directory, and makes the files durable. The directory must not
/// be the state's own directory: rename it or its files afterwards, so that the state changes atomically. Files left by
/// an earlier, interrupted call are not removed, so remove the directory first.
///
/// # Errors
/// If the snapshot has a different format, or a file cannot be written. A snapshot from the node never ends early
/// without a read error. Any other stream that is truncated between two files is mistaken for a complete snapshot.
pub fn unpack(snapshot: &mut dyn Read, dir: &Path) -> io::Result<()> {
    let create = |dir: &Path| std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    create(dir)?;
    let mut name_len = [0];
    let mut names = BTreeSet::new();
    while snapshot.read(&mut name_len)? > 0 {
        let mut name = vec![0; name_len[0].into()];
        let mut file_len = [0; 8];
        snapshot.read_exact(&mut name)?;
        snapshot.read_exact(&mut file_len)?;
        let name = PathBuf::from(String::from_utf8(name).map_err(|_| io::ErrorKind::InvalidFilename)?);
        insert_name(&mut names, &name)?;
        create(dir.join(&name).parent().unwrap_or(dir))?;
        let file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(dir.join(name))?;
        let mut file = io::BufWriter::with_capacity(1 << 20, file);
        let file_len = u64::from_le_bytes(file_len);
        if io::copy(&mut snapshot.take(file_len), &mut file)? < file_len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        file.into_inner()?.sync_all()?;
    }
    let dirs = BTreeSet::from_iter(names.iter().flat_map(|name| name.ancestors().skip(1)));
    dirs.into_iter().try_for_each(|subdir| File::open(dir.join(subdir))?.sync_all())
}

/// Creates the file `path` unless it exists, so that a crash leaves either no file or a complete one. Some databases,
/// such as redb, cannot open a file whose creation was interrupted.
///
/// `initialize` receives the path of an empty file, which is `path` with `.new` appended. When it has returned, that
/// file is fsynced and renamed.
///
/// # Errors
/// The error of `initialize`, or an I/O error.
pub fn create_file<T, E: Into<MachineError>>(
    path: &Path,
    initialize: impl FnOnce(PathBuf) -> std::result::Result<T, E>,
) -> Result<()> {
    if std::fs::exists(path)? {
        return Ok(());
    }
    let draft = path.with_added_extension("new");
    let file = File::create(&draft)?;
    drop(initialize(draft.clone()).map_err(Into::into)?);
    file.sync_all()?;
    std::fs::rename(draft, path)?;
    Ok(File::open(path.with_file_name("."))?.sync_all()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_protocol::NoResultReason;
    use tidelog_types::limits::{RESULT_BYTES_MAX, RESULTS_BYTES_MAX};

    #[test]
    fn applied_round_trips_and_flipped_bit_requests_rebuild() {
        let position = Position::new(Index(3), Generation(4));
        let applied = Applied { cluster: 1, partition: PartitionId(2), position, end: Offset(5) };
        assert_eq!(Applied::from_bytes(&applied.to_bytes()), Ok(applied));
        for bit in 0..8 * Applied::BYTES {
            let mut bytes = applied.to_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(Applied::from_bytes(&bytes), Err(MachineError::Rebuild(_))));
        }
    }

    #[test]
    fn results_of_a_batch_are_bounded() {
        let fitting_records = (RESULTS_BYTES_MAX / RESULT_BYTES_MAX) as u32;
        let offsets = Offsets::new(Offset(5), fitting_records + 1);
        let mut results = Results::default();
        results.reset(offsets);
        offsets.into_iter().for_each(|offset| results.set(offset, [7; RESULT_BYTES_MAX]));
        let mut encoded = results.encode(offsets).unwrap();
        assert_eq!(encoded.take_first(fitting_records.into()).last().unwrap().len(), RESULT_BYTES_MAX);
        assert_eq!(encoded.last(), Err(NoResultReason::NoMemory));
        assert_eq!(results.encode(Offsets::new(Offset(4), 2)), None, "offset 4 belongs to another batch");
    }

    #[test]
    fn file_snapshot_rejects_path_traversal_and_truncation() {
        let dir = tempfile::tempdir().unwrap();
        // A file in a snapshot is encoded as the length of its name, its name, its length, and its content.
        let escaping_snapshot = [&[4], &b"../x"[..], &0u64.to_le_bytes()].concat();
        assert!(
            unpack(&mut &escaping_snapshot[..], &dir.path().join("in")).is_err()
                && !dir.path().join("x").exists()
        );
        let truncated_snapshot = [&[1], &b"x"[..], &9u64.to_le_bytes(), b"rows"].concat();
        assert!(unpack(&mut &truncated_snapshot[..], dir.path()).is_err());
        std::fs::write(dir.path().join("x"), "rows").unwrap();
        let mut snapshot = files([dir.path().join("x")]).unwrap();
        std::fs::write(dir.path().join("x"), "ro").unwrap();
        assert!(snapshot.read_to_end(&mut Vec::new()).is_err());
    }
}
