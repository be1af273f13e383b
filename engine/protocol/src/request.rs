//! Requests of clients, in process and over the network.

use crate::{Admin, Batch, Operation, ReadToken};
use bytes::Bytes;
use core::ops::{Bound, RangeBounds};
use core::time::Duration;
use tidelog_types::{
    AppendOptions, At, Fence, Offset, PartitionId, PrincipalId, ReplicatedMs, SessionKey, SessionRef,
    SessionTerms,
};

/// How fresh a read must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Level {
    /// The read reflects everything that was acknowledged before it began. Before it is served, a majority confirms the
    /// leader. Any replica serves it if the read may wait ([`WaitPolicy`]); otherwise only the leader does.
    #[default]
    Linearizable,
    /// A linearizable read that a leader with a lease answers at once, without asking its peers. This relies on clocks:
    /// see the configuration key `replication.lease_reads`. Without a lease, and on other replicas, this is
    /// [`Level::Linearizable`].
    Lease,
    /// The read reflects the node's own log up to the node's own high-water mark. No other node is asked.
    Local,
    /// Like [`Level::Local`], but the read reflects everything that was acknowledged longer ago than this.
    Stale(Duration),
    /// The read reflects this token's record, and everything before it.
    Session(ReadToken),
}

impl Level {
    /// Whether the read reflects everything that was acknowledged before it began.
    pub fn is_linearizable(self) -> bool {
        matches!(self, Level::Linearizable | Level::Lease)
    }
}

/// How long a node may keep a read waiting, and for what.
///
/// The default is not to wait: then only a leader serves a linearizable read, and others name the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WaitPolicy {
    /// The time after which the node must answer in any case. Nodes wait for at most a minute.
    pub time: Duration,
    /// The event that the read waits for.
    pub until: Until,
}

/// The event that a read waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Until {
    /// The node's log is as fresh as the level says.
    #[default]
    Fresh,
    /// The log is fresh, and the first record of the range is committed. If the time runs out first, the answer holds
    /// no records.
    FirstRecord,
    /// The log is fresh, and the node's state machine has applied everything that the level requires. The answer holds
    /// no records.
    Applied,
    /// For a query: the state is fresh, and the state machine's answer is not empty. If the time runs out first, the
    /// empty answer is sent.
    Answered,
}

impl WaitPolicy {
    /// Does not wait.
    pub const NONE: WaitPolicy = WaitPolicy { time: Duration::ZERO, until: Until::Fresh };

    /// Waits for this time until the log is as fresh as the level says.
    pub const fn of(time: Duration) -> WaitPolicy {
        WaitPolicy { time, until: Until::Fresh }
    }
}

/// The place at which a read begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start {
    /// The first record that is kept.
    First,
    /// The record with this offset.
    At(At),
    /// The first record that was appended at this replicated time or later.
    Time(ReplicatedMs),
    /// The end of the committed records.
    End,
}

impl From<At> for Start {
    fn from(at: At) -> Start {
        Start::At(at)
    }
}

impl From<Offset> for Start {
    fn from(offset: Offset) -> Start {
        Start::At(offset.into())
    }
}

/// The conditions of an append, beside its session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Conditions {
    /// The end that the log has to have.
    pub expected: Option<At>,
    /// The resource that the writer holds.
    pub fence: Option<Fence>,
}

/// A part of a partition that a backup cannot read as records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Export {
    /// The cursors, the writer's token, and the highest token of each resource that programs number themselves.
    Tokens,
    /// No entry. The offsets of the answer end where the records of the state machine do. It is refused if that cannot go on.
    Applied,
    /// A piece of a snapshot of the state machine. Its entry has the end of the state's records as its offset.
    State {
        /// The client's random name for the snapshot, which is taken for the first piece.
        name: u64,
        /// The number of the piece: 0, that of the last request, or the next.
        piece: u64,
    },
}

/// A request of a client.
///
/// The enum is exhaustive on purpose: a node must decide about every request that the protocol has.
///
/// # Examples
/// ```
/// use tidelog_protocol::{Level, Read, Request, Start};
/// use tidelog_types::{AppendOptions, PartitionId};
/// let append = Request::append(PartitionId(0), AppendOptions::new(), "hello".into());
/// let read = Request::Read(Read::Records {
///     partition: PartitionId(0),
///     from: Start::First,
///     to: None,
///     bytes_max: 1 << 20,
///     level: Level::Linearizable,
///     wait_policy: Default::default(),
/// });
/// assert_eq!(append.partition(), read.partition());
/// ```
#[derive(Clone, Debug)]
pub enum Request {
    /// A request for the log of a partition's leader.
    Write(Write),
    /// A request that changes nothing.
    Read(Read),
    /// An operator's order.
    Admin(Admin),
}

/// A request for the log of a partition's leader. The writes of a client to a partition keep their order.
#[derive(Clone, Debug)]
pub enum Write {
    /// Append one batch of records, all or none.
    Append {
        /// The partition that the batch is for.
        partition: PartitionId,
        /// The session and sequence under which the batch enters the log at most once, or `None` for a plain append.
        session: Option<SessionRef>,
        /// The conditions under which the batch is appended, if any. They are not boxed: a small allocation per record
        /// that another thread frees cost 5 % or more of the append rate.
        conditions: Option<Conditions>,
        /// The records.
        batch: Batch,
        /// CRC32C of the batch's payload, computed by the client. It is 0 after [`Request::append_in_process`].
        payload_crc: u32,
        /// The client that sends it. This is not on the wire: the node that has the connection sets it.
        by: PrincipalId,
    },
    /// Open a session, or find the one that is open under the same key.
    OpenSession {
        /// The partition that the session belongs to.
        partition: PartitionId,
        /// The client's name for the session.
        key: SessionKey,
        /// The client's promises. A session that is open keeps its own.
        terms: SessionTerms,
    },
    /// Have the leader of a partition change or describe the partition's state.
    Operate {
        /// The partition.
        partition: PartitionId,
        /// The operation.
        operation: Operation,
        /// The client that sends it. This is not on the wire: the node that has the connection sets it.
        by: PrincipalId,
    },
    /// Have the consistent core carry out a command. This is the only way for a client to write to the core. The
    /// answer is that of an append, with the command's outcome as its result.
    Command {
        /// The encoded command: see `docs/formats/core.md`.
        command: Bytes,
    },
    /// Append entries of a backup to a partition that is being restored. Those that it has already are passed over. The
    /// answer is [`crate::Bounds`]. After a refusal, the partition may have the first of them.
    Import {
        /// The partition.
        partition: PartitionId,
        /// The entries in the WAL's encoding: one, or several of at most 1 MiB in all.
        entries: Bytes,
    },
}

/// A request that changes nothing. Its answer can be large.
#[derive(Clone, Debug)]
pub enum Read {
    /// Read committed records.
    Records {
        /// The partition to read.
        partition: PartitionId,
        /// The first record wanted.
        from: Start,
        /// The offset after the last record wanted, or `None` for the end of the committed records.
        to: Option<Offset>,
        /// Most bytes of entries in the answer. The answer holds at least one entry, however large it is.
        bytes_max: u32,
        /// How fresh the read must be.
        level: Level,
        /// How long the node may keep the read waiting for that.
        wait_policy: WaitPolicy,
    },
    /// Query the state machine of a partition.
    Query {
        /// The partition.
        partition: PartitionId,
        /// How fresh the queried state must be.
        level: Level,
        /// How long the node may keep the query waiting for that.
        wait_policy: WaitPolicy,
        /// The query, in the state machine's own encoding, of at most
        /// [`RESULT_BYTES_MAX`](tidelog_types::limits::RESULT_BYTES_MAX) bytes.
        query: Bytes,
    },
    /// Ask the leader for a part of a partition. The answer is that of a read, with [`tidelog_types::Import`] entries.
    Export {
        /// The partition.
        partition: PartitionId,
        /// The part must reflect at least the records below this offset. With `None`, any replica gives what it has.
        end: Option<Offset>,
        /// The part.
        part: Export,
    },
    /// Ask for the cluster's nodes and the partitions' leaders, as the receiving shard knows them.
    Routes {
        /// A partition that the answer is to cover. It covers up to [`crate::Routes::WAYS_MAX`] around it.
        around: PartitionId,
    },
    /// Ask for the state of the receiving node, and of some of its partitions.
    Status {
        /// The first partition wanted.
        first: PartitionId,
        /// Most partitions in the answer.
        partitions_max: u32,
    },
}

/// Returns `from` and `to` of a [read](Read::Records) of this range.
pub fn read_bounds(range: &impl RangeBounds<Offset>) -> (Start, Option<Offset>) {
    let from = match range.start_bound() {
        Bound::Included(first) => (*first).into(),
        Bound::Excluded(before) => before.next().into(),
        Bound::Unbounded => Start::First,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => Some(last.next()),
        Bound::Excluded(end) => Some(*end),
        Bound::Unbounded => None,
    };
    (from, to)
}

// Each append moves its request several times. The compiler calls `memcpy` for a larger one.
const _: () = assert!(size_of::<Request>() <= 128);

impl Request {
    /// Returns a request to append a batch with these options.
    pub fn append(partition: PartitionId, options: AppendOptions, batch: Batch) -> Request {
        Request::append_with(partition, options, Some(tidelog_types::checksum(batch.payload())), batch)
    }

    /// Returns a request to carry out an operation on a partition.
    pub const fn operate(partition: PartitionId, operation: Operation) -> Request {
        Request::Write(Write::Operate { partition, operation, by: PrincipalId::NONE })
    }

    /// Like [`Self::append`], but the checksum is computed only when the batch leaves this process, in a frame or in an
    /// entry. An embedded node thus reads the bytes once.
    #[inline]
    pub fn append_in_process(partition: PartitionId, options: AppendOptions, batch: Batch) -> Request {
        Request::append_with(partition, options, None, batch)
    }

    #[inline]
    fn append_with(
        partition: PartitionId,
        options: AppendOptions,
        crc: Option<u32>,
        mut batch: Batch,
    ) -> Request {
        batch.lacks_checksum = crc.is_none();
        let payload_crc = crc.unwrap_or(0);
        let AppendOptions { session, expected, fence, .. } = options;
        let conditional = expected.is_some() || fence.is_some();
        let conditions = conditional.then_some(Conditions { expected, fence });
        Request::Write(Write::Append {
            partition,
            session,
            conditions,
            batch,
            payload_crc,
            by: PrincipalId::NONE,
        })
    }

    /// The bytes of the records or of the command that the request writes.
    #[inline]
    pub fn written_bytes(&self) -> usize {
        if let Request::Write(write) = self { write.bytes() } else { 0 }
    }

    /// The partition that the request is sent to; none for a request that concerns the node.
    #[inline]
    pub fn partition(&self) -> Option<PartitionId> {
        match self {
            // The compiler would keep the arithmetic of an append's cost.
            Request::Write(write) => Some(write.partition()),
            Request::Read(_) | Request::Admin(_) => self.profile().partition,
        }
    }
}

impl Write {
    /// The partition whose leader takes the write.
    #[inline]
    pub fn partition(&self) -> PartitionId {
        match self {
            Write::Append { partition, .. }
            | Write::OpenSession { partition, .. }
            | Write::Operate { partition, .. }
            | Write::Import { partition, .. } => *partition,
            Write::Command { .. } => PartitionId::CORE,
        }
    }

    /// The bytes of its records or of its command.
    #[inline]
    pub fn bytes(&self) -> usize {
        match self {
            Write::Append { batch, .. } => batch.payload().len(),
            Write::Command { command: bytes } | Write::Import { entries: bytes, .. } => bytes.len(),
            Write::OpenSession { .. } | Write::Operate { .. } => 0,
        }
    }
}
