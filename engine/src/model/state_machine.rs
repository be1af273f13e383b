//! The interface of state machines: the part of an embedding program that processes a partition's log.
//!
//! A state machine gets the committed records in order, and answers each batch with a result that reaches the
//! program which appended it. From time to time it is asked for a snapshot, so that old entries can be
//! removed. After a restart it gets the newest snapshot back, and then the records after it.
//!
//! An *entry* holds one batch. Snapshots, queries and a detachment fall only between entries, so they never see a part
//! of a batch.
//!
//! An implementation must be a function of the entries: no clocks, no randomness, no unstable iteration
//! order. Each call must be short, because the appends of all partitions of the shard wait meanwhile.

use std::any::Any;
use std::io::Read;
use tidelog_types::{Generation, Index, Offset, ReplicatedMs, SessionRef};

/// One committed record, as a state machine sees it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Applied<'a> {
    /// The offset of the record. Offsets rise by one from call to call.
    pub offset: Offset,
    /// The index of the entry that holds the record. The records of a batch have the same index, and entries without
    /// records leave gaps.
    pub index: Index,
    /// Whether this is the last record of its batch. A state machine that is durable by itself commits only here.
    pub ends_batch: bool,
    /// The generation of the leader that created the entry.
    pub generation: Generation,
    /// Replicated time: the same on every replica, never backwards. The only clock that `apply` may use.
    pub timestamp: ReplicatedMs,
    /// The session and sequence of an append that enters the log at most once, or `None` for a plain append. A state
    /// machine that keeps its latest results by session can return them again for an entry that asks for them. The id
    /// is [`SessionId::in_log`](tidelog_types::SessionId::in_log) of the one that the client has.
    pub session: Option<SessionRef>,
    /// The record.
    pub payload: &'a [u8],
}

/// The reason why a state machine cannot continue. It ends the node with [`crate::EngineError::StateMachine`].
///
/// Use this error for failures of this node, such as a database that does not open or memory that is found to be
/// corrupt. An entry that makes no sense to the state machine is no such failure: every replica would end at it, and
/// again after each start. Such an entry is answered with a result that says so, and changes nothing.
///
/// # Examples
/// ```
/// use tidelog::state_machine::Fatal;
/// let why = Fatal::new("the index file does not open: permission denied");
/// assert_eq!(why.to_string(), "the index file does not open: permission denied");
/// ```
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{why}")]
pub struct Fatal {
    why: String,
}

impl Fatal {
    /// Creates the error. `why` appears in the message of the node's final error.
    pub fn new(why: impl Into<String>) -> Fatal {
        Fatal { why: why.into() }
    }
}

/// A stable view of a state machine, read piece by piece between other work. Entries that are applied meanwhile must
/// not change it, and it must end after a finite number of bytes.
pub type SnapshotView = Box<dyn Read + Send>;

/// Deterministic state built from a partition's committed entries, in order. Runs on the shard's thread: each
/// call should be short.
///
/// # Examples
/// ```
/// use std::io::{Cursor, Read, Result};
/// use tidelog::state_machine::{Applied, Fatal, SnapshotView};
/// use tidelog::{Engine, Index, PartitionId, StateMachine, config::Config};
///
/// /// Counts the bytes of all records.
/// #[derive(Default)]
/// struct Size(u64);
///
/// impl StateMachine for Size {
///     fn apply(&mut self, entry: Applied<'_>, result: &mut Vec<u8>) -> std::result::Result<(), Fatal> {
///         self.0 += entry.payload.len() as u64;
///         result.extend_from_slice(&self.0.to_le_bytes());
///         Ok(())
///     }
///     fn snapshot(&mut self) -> Result<SnapshotView> {
///         Ok(Box::new(Cursor::new(self.0.to_le_bytes())))
///     }
///     fn restore(&mut self, _covered: Index, snapshot: &mut dyn Read) -> Result<()> {
///         let mut size = [0; 8];
///         snapshot.read_exact(&mut size)?;
///         self.0 = u64::from_le_bytes(size);
///         Ok(())
///     }
/// }
///
/// # let dir = tempfile::tempdir()?;
/// let size = |_: &tidelog::PartitionName| Some(Box::new(Size::default()) as Box<dyn StateMachine>);
/// let engine = Engine::open_with(Config::single(dir.path()), Box::new(size))?;
/// let at = engine.partition_by_id(PartitionId(0)).append("two apples").wait()?;
/// assert_eq!(at.result.as_deref(), Some(&10u64.to_le_bytes()[..]));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait StateMachine: Any + Send {
    /// Applies one record. Called once for each record in the order of their offsets, starting with the entry after
    /// [`Self::applied`], or after the restored snapshot.
    ///
    /// `result` is empty. Its content after the last record of a batch is sent to the caller that
    /// appended the batch, if it still waits: [`crate::Appended::result`]. A result longer than
    /// [`RESULT_BYTES_MAX`](tidelog_types::limits::RESULT_BYTES_MAX) bytes is not sent at all.
    ///
    /// # Errors
    /// [`Fatal`] if the state machine cannot go on. The entry does not count as applied, and the node ends.
    /// It stays in the log: the next start gives all its records to the state machine again.
    fn apply(&mut self, entry: Applied<'_>, result: &mut Vec<u8>) -> Result<(), Fatal>;

    /// A stable view of the state as it is now, in the state machine's own format. This call must be short,
    /// whatever the size of the state: a persistent data structure is cloned, a copy-on-write page table is
    /// marked. The shard then reads the view in pieces of at most 64 KiB, between which it goes on serving
    /// appends and calling [`Self::apply`]. A view that gives little for each read gets about 2 ms at a time.
    /// One read is not interrupted, so each should be short.
    ///
    /// # Errors
    /// If no view can be made now. The call is repeated later.
    fn snapshot(&mut self) -> std::io::Result<SnapshotView>;

    /// Replaces the state by a snapshot's, which holds everything up to entry `covered`: at a start, or while
    /// the node runs, if the replica was so far behind that it needs the snapshot of another one. The bytes
    /// are those that a view gave, on this node or another, and have passed their checksums.
    ///
    /// # Errors
    /// If the bytes are not a snapshot of this state machine. The node then does not open. A running node ends if the
    /// snapshot came from another node.
    fn restore(&mut self, covered: Index, snapshot: &mut dyn Read) -> std::io::Result<()>;

    /// Answers a query about the current state, from [`crate::Partition::query`] or the client's `query`. `answer` is
    /// empty, and takes at most [`RESULT_BYTES_MAX`](tidelog_types::limits::RESULT_BYTES_MAX) bytes. Returns `false` if
    /// this state machine does not understand the query, which is reported to the caller. The default answers nothing.
    ///
    /// The call must be short, as [`Self::apply`].
    fn query(&self, query: &[u8], answer: &mut Vec<u8>) -> bool {
        let _ = (query, answer);
        false
    }

    /// Returns the last entry whose records the state machine has all made durable by itself, so that a restart does not apply it
    /// again. A state machine that lives in memory keeps the default; it gets the newest snapshot and the entries after
    /// it.
    fn applied(&self) -> Index {
        Index::ZERO
    }
}
