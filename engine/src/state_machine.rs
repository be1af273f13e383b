//! The interface of state machines: the part of an embedding program that processes a partition's log.
//!
//! A state machine gets the committed entries in order, and answers each with a result that reaches the
//! program which appended the entry. From time to time it is asked for a snapshot, so that old entries can be
//! removed. After a restart it gets the newest snapshot back, and then the entries behind it.
//!
//! An implementation must be a function of the entries: no clocks, no randomness, no unstable iteration
//! order. Each call must be short, because the appends of all partitions of the shard wait meanwhile.

use std::any::Any;
use std::io::Read;
use tidelog_types::{Generation, Index, ReplicatedMs, SessionRef};

/// One committed entry, as a state machine sees it. No-ops, session openings and log
/// starts are not shown to it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Applied<'a> {
    /// Its index. Indexes rise by one or more from call to call (what is not a data record leaves a gap).
    pub index: Index,
    /// Leadership it was written under.
    pub generation: Generation,
    /// Replicated time: the same on every replica, never backwards. The only clock that `apply` may use.
    pub timestamp: ReplicatedMs,
    /// The session and sequence of an append that enters the log at most once; none: a plain append. A state
    /// machine that keeps its latest results by session can return them again for an entry that asks for
    /// them. The id is [`SessionId::in_log`](tidelog_types::SessionId::in_log) of the one that the client has.
    pub session: Option<SessionRef>,
    /// The record.
    pub payload: &'a [u8],
}

/// The reason why a state machine cannot go on: it ends the node with [`crate::Error::StateMachine`].
///
/// It is for failures of this node, such as a database that does not open or memory that is found to be
/// corrupt. An entry that makes no sense to the state machine is no such failure: every replica would end at
/// it, and again after each start. Such an entry is answered with a result that says so, and changes nothing.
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
    /// `why` is for people, who read it in the node's last error.
    pub fn new(why: impl Into<String>) -> Fatal {
        Fatal { why: why.into() }
    }
}

/// A stable view of a state machine, read piece by piece between other work. It must not change by what is
/// applied meanwhile, and end after a finite number of bytes.
pub type SnapshotView = Box<dyn Read + Send>;

/// Deterministic state built from a partition's committed entries, in order. Runs on the shard's thread: each
/// call should be short.
///
/// # Examples
/// ```
/// use std::io::{Cursor, Read, Result};
/// use tidelog::state_machine::{Applied, Fatal, SnapshotView};
/// use tidelog::{Engine, Index, StateMachine, config::Config};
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
/// let size = |_partition| Some(Box::new(Size::default()) as Box<dyn StateMachine>);
/// let engine = Engine::open_with(Config::single(dir.path()), Box::new(size))?;
/// let at = engine.partition(b"orders").append("two apples").wait()?;
/// assert_eq!(at.result.as_deref(), Some(&10u64.to_le_bytes()[..]));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait StateMachine: Any + Send {
    /// Takes in one entry. Called once for each data entry in index order, first with the entry behind
    /// [`Self::applied`], or behind the snapshot restored.
    ///
    /// `result` is empty. Its content after the call is the result of the entry, and is sent to
    /// whoever appended the entry and still waits: [`crate::Appended::result`]. At most
    /// [`RESULT_BYTES_MAX`](tidelog_types::limits::RESULT_BYTES_MAX) bytes are sent; of a
    /// longer result, nothing is.
    ///
    /// # Errors
    /// [`Fatal`] if the state machine cannot go on. The entry does not count as applied, and the node ends.
    /// It stays in the log: the next start gives it to the state machine again.
    fn apply(&mut self, entry: Applied<'_>, result: &mut Vec<u8>) -> Result<(), Fatal>;

    /// A stable view of the state as it is now, in the state machine's own format. This call must be short,
    /// whatever the size of the state: a persistent data structure is cloned, a copy-on-write page table is
    /// marked. The shard then reads the view in pieces of at most 64 KiB, between which it goes on serving
    /// appends and calling [`Self::apply`]. A view that gives little for each read gets about 2 ms at a time.
    /// One read is not interrupted, so each should be short.
    ///
    /// # Errors
    /// If there can be none now: it is asked again later.
    fn snapshot(&mut self) -> std::io::Result<SnapshotView>;

    /// Replaces the state by a snapshot's, which holds everything up to entry `covered`: at a start, or while
    /// the node runs, if the replica was so far behind that it needs the snapshot of another one. The bytes
    /// are those that a view gave, on this node or another, and have passed their checksums.
    ///
    /// # Errors
    /// If they are not a snapshot of this state machine: the node does not open. It ends if the snapshot came
    /// from another node while it ran.
    fn restore(&mut self, covered: Index, snapshot: &mut dyn Read) -> std::io::Result<()>;

    /// Answers a question of a program about the state as it is now: [`crate::Partition::query`], and the client's
    /// `query`. `answer` is empty, and gets at most
    /// [`RESULT_BYTES_MAX`](tidelog_types::limits::RESULT_BYTES_MAX) bytes. False if the question makes no sense to
    /// this state machine: whoever asked is told so. The default answers nothing.
    ///
    /// The call must be short, as [`Self::apply`].
    fn query(&self, query: &[u8], answer: &mut Vec<u8>) -> bool {
        let _ = (query, answer);
        false
    }

    /// The last entry that the state machine has made durable by itself: a restart does not apply it again. A
    /// state machine that lives in memory keeps the default; it gets the newest snapshot and the entries
    /// behind it.
    fn applied(&self) -> Index {
        Index::ZERO
    }
}
