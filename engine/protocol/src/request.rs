//! Client requests, which are the same in process and over the network.

use crate::{Admin, Batch, Operation, QueryBody, ReadToken};
use bytes::Bytes;
use core::ops::{Bound, RangeBounds};
use core::time::Duration;
use tidelog_types::{
    AppendOptions, Fence, Offset, OffsetAndEpoch, PartitionId, PrincipalId, RecordMs, ReplicatedMs,
    SessionKey, SessionRef, SessionTerms,
};

/// The consistency level of a read, which determines how fresh its result must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum ConsistencyLevel {
    /// The read reflects every write that was acknowledged before it began. A majority confirms the leader before the
    /// read is served. Any replica can serve it if the read may wait ([`WaitPolicy`]); otherwise only the leader can.
    #[default]
    Linearizable,
    /// A linearizable read that a leader with a valid leader lease serves immediately, without contacting its peers.
    /// This relies on clocks: see the configuration key `replication.lease_reads`. Without a lease, and on other
    /// replicas, it behaves like [`ConsistencyLevel::Linearizable`].
    Lease,
    /// The read reflects the node's own log up to its own high-water mark. No other node is contacted.
    Local,
    /// Like [`ConsistencyLevel::Local`], but with bounded staleness: the read reflects every write that was
    /// acknowledged longer ago than this.
    Stale(Duration),
    /// Read-your-writes: the read reflects the record that this read token identifies, and everything before it.
    Session(ReadToken),
}

impl ConsistencyLevel {
    /// Whether the read reflects every write that was acknowledged before it began.
    pub fn is_linearizable(self) -> bool {
        matches!(self, ConsistencyLevel::Linearizable | ConsistencyLevel::Lease)
    }
}

/// How long a node may keep a read waiting, and for what.
///
/// The default is not to wait. In that case only the leader serves a linearizable read, and other replicas redirect to
/// it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WaitPolicy {
    /// The time after which the node must respond regardless. Nodes wait for at most a minute.
    pub time: Duration,
    /// The event that the read waits for.
    pub until: Until,
}

/// The event that a read waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Until {
    /// The node's log is as fresh as the consistency level requires.
    #[default]
    Fresh,
    /// The log is fresh, and the first record of the range is committed. On timeout, the response holds no records.
    FirstRecord,
    /// The log is fresh, and the node's state machine has applied everything that the consistency level requires. The
    /// response holds no records.
    Applied,
    /// For a query: the state is fresh, and the state machine returns a non-empty result. On timeout, the empty result
    /// is sent.
    NonEmptyResult,
}

impl WaitPolicy {
    /// Does not wait.
    pub const NONE: WaitPolicy = WaitPolicy { time: Duration::ZERO, until: Until::Fresh };

    /// Waits up to `time` for the log to be as fresh as the consistency level requires.
    pub const fn of(time: Duration) -> WaitPolicy {
        WaitPolicy { time, until: Until::Fresh }
    }
}

/// The location at which a read begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start {
    /// The first retained record.
    First,
    /// The record with this offset.
    At(OffsetAndEpoch),
    /// The first record whose timestamp, which the leader assigned when it appended the record, is this time or later.
    /// In the compacted part of a log, a single page may begin earlier. Readers and tails skip those records.
    Time(ReplicatedMs),
    /// The end of the committed records.
    End,
    /// The first entry at or after the offset `from` that may have a record whose Kafka timestamp is at least `min`.
    /// Only the Kafka gateway reads like this, at its own node. The network protocol has no such read.
    #[doc(hidden)]
    RecordTime { from: Offset, min: RecordMs },
}

impl From<OffsetAndEpoch> for Start {
    fn from(at: OffsetAndEpoch) -> Start {
        Start::At(at)
    }
}

impl From<Offset> for Start {
    fn from(offset: Offset) -> Start {
        Start::At(offset.into())
    }
}

/// The preconditions of an append, other than its session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Conditions {
    /// The append succeeds only if the log ends exactly here.
    pub expected: Option<OffsetAndEpoch>,
    /// The resource that the writer holds, with its fencing token.
    pub fence: Option<Fence>,
}

/// The state of a partition that a backup must export separately, because it cannot be read as records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Export {
    /// The cursors, the fencing token of the partition's exclusive writer, and the highest fencing token of each
    /// resource whose ID the application chose. A compacted log adds a log start that names its carried set.
    Tokens,
    /// The state machine's progress. The response holds no entries, and its offsets end after the last applied record.
    /// The request is rejected if the state machine cannot continue.
    Applied,
    /// One chunk of a state machine snapshot. The offset of the returned entry is the end of the records that the
    /// snapshot covers.
    State {
        /// A random ID that the client chooses for the snapshot. The request for the first chunk takes the snapshot.
        snapshot_id: u64,
        /// The chunk number: 0, the same as in the previous request, or the next one.
        chunk: u64,
    },
}

/// A request of a client.
///
/// The enum is exhaustive on purpose, so that a node has to handle every request in the protocol.
///
/// # Examples
/// ```
/// use tidelog_protocol::{ConsistencyLevel, Read, Request, Start};
/// use tidelog_types::{AppendOptions, PartitionId};
/// let append = Request::append(PartitionId(0), AppendOptions::new(), "hello".into());
/// let read = Request::Read(Read::Records {
///     partition: PartitionId(0),
///     from: Start::First,
///     to: None,
///     bytes_max: 1 << 20,
///     is_strict: false,
///     consistency: ConsistencyLevel::Linearizable,
///     wait_policy: Default::default(),
/// });
/// assert_eq!(append.partition(), read.partition());
/// ```
#[derive(Clone, Debug)]
pub enum Request {
    /// A request that goes to the partition's leader and may append to its log.
    Write(Write),
    /// A read-only request.
    Read(Read),
    /// An admin request from an operator.
    Admin(Admin),
}

/// A request that goes to the partition's leader and may append to its log. One client's writes to one partition stay
/// in order.
#[derive(Clone, Debug)]
pub enum Write {
    /// Append one batch of records atomically.
    Append {
        /// The partition that the batch is for.
        partition: PartitionId,
        /// The session and sequence number that make the append idempotent, or `None` for a non-idempotent append.
        session: Option<SessionRef>,
        /// The preconditions of the append, if any. They are not boxed, because a small per-record allocation that
        /// another thread frees reduced the append rate by 5% or more.
        conditions: Option<Conditions>,
        /// The records.
        batch: Batch,
        /// CRC32C of the batch's payload, computed by the client. It is 0 after [`Request::append_in_process`].
        payload_crc: u32,
        /// The client that sent the request. This is not on the wire: the node that accepted the connection sets it.
        principal: PrincipalId,
    },
    /// Open a session, or return the session that is already open under the same key.
    OpenSession {
        /// The partition that the session belongs to.
        partition: PartitionId,
        /// The client's name for the session.
        key: SessionKey,
        /// The guarantees that the client gives about its use of the session, such as its maximum number of
        /// unacknowledged appends. A session that is already open keeps its original guarantees.
        terms: SessionTerms,
    },
    /// Change or describe the partition's state on its leader.
    Operate {
        /// The partition.
        partition: PartitionId,
        /// The operation.
        operation: Operation,
        /// The client that sent the request. This is not on the wire: the node that accepted the connection sets it.
        principal: PrincipalId,
    },
    /// Execute a command in the consistent core. This is the only way for a client to write to the core. The response
    /// is the same as for an append, with the command's outcome as the result.
    Command {
        /// The encoded command: see `docs/internals/formats/core.md`.
        command: Bytes,
    },
    /// Append entries from a backup to a partition that is being restored, skipping entries that it already has. The
    /// response is [`crate::Bounds`]. After a rejection, the partition may still contain a prefix of the entries.
    /// A compaction cycle appends its carried entries in the same way, to a partition in any state.
    Import {
        /// The partition.
        partition: PartitionId,
        /// The entries in the WAL's encoding: either a single entry, or several that total at most 1 MiB.
        entries: Bytes,
    },
}

/// A read-only request. Its response can be large.
#[derive(Clone, Debug)]
pub enum Read {
    /// Read committed records.
    Records {
        /// The partition to read.
        partition: PartitionId,
        /// The first record to return.
        from: Start,
        /// The offset after the last record to return, or `None` for the end of the committed records.
        to: Option<Offset>,
        /// The maximum bytes of entries in the response. The response holds at least one entry, however large that
        /// entry is.
        bytes_max: u32,
        /// Whether to fail with [`TooLarge`](crate::RequestError::TooLarge), which has the size that is needed, instead
        /// of exceeding `bytes_max`. This is not sent over the network, so it applies only within a node's process.
        /// A long poll ignores it.
        is_strict: bool,
        /// How fresh the read must be.
        consistency: ConsistencyLevel,
        /// How long the node may keep the read waiting, and for what.
        wait_policy: WaitPolicy,
    },
    /// Query the state machine of a partition.
    Query {
        /// The partition.
        partition: PartitionId,
        /// How fresh the queried state must be.
        consistency: ConsistencyLevel,
        /// How long the node may keep the query waiting, and for what.
        wait_policy: WaitPolicy,
        /// The query.
        query: QueryBody,
    },
    /// Export part of a partition's state from its leader. The response is the same as for a read, with
    /// [`tidelog_types::Import`] entries.
    Export {
        /// The partition.
        partition: PartitionId,
        /// The export must reflect at least the records below this offset. With `None`, any replica exports its current
        /// state.
        end: Option<Offset>,
        /// The part of the state to export.
        part: Export,
    },
    /// Request the cluster's nodes and the partitions' leaders, as far as the receiving shard knows them.
    Routes {
        /// A partition that the response must cover. The response covers up to [`crate::Routes::PARTITIONS_MAX`]
        /// partitions around it.
        around: PartitionId,
    },
    /// Request the state of the receiving node and of a range of its partitions.
    Status {
        /// The first partition to report.
        first: PartitionId,
        /// The maximum number of partitions in the response.
        partitions_max: u32,
    },
}

/// Returns `from` and `to` of a [read](Read::Records) of this range.
pub fn read_bounds(range: &impl RangeBounds<Offset>) -> (Start, Option<Offset>) {
    let from = match range.start_bound() {
        Bound::Included(first) => (*first).into(),
        Bound::Excluded(excluded) => excluded.next().into(),
        Bound::Unbounded => Start::First,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => Some(last.next()),
        Bound::Excluded(end) => Some(*end),
        Bound::Unbounded => None,
    };
    (from, to)
}

// A request is moved several times per append. The compiler moves a type of up to 128 bytes inline, but calls `memcpy`
// for a larger type.
const _: () = assert!(size_of::<Request>() <= 128);

impl Request {
    /// Returns a request to append a batch with these options.
    pub fn append(partition: PartitionId, options: AppendOptions, batch: Batch) -> Request {
        Request::append_with(partition, options, Some(tidelog_types::checksum(batch.payload())), batch)
    }

    /// Returns a request to execute an operation on a partition.
    pub const fn operate(partition: PartitionId, operation: Operation) -> Request {
        Request::Write(Write::Operate { partition, operation, principal: PrincipalId::NONE })
    }

    /// Like [`Self::append`], but the checksum is deferred until the batch leaves this process in a frame or a log
    /// entry, so an embedded node reads the bytes only once.
    #[inline]
    pub fn append_in_process(partition: PartitionId, options: AppendOptions, batch: Batch) -> Request {
        Request::append_with(partition, options, None, batch)
    }

    /// Builds an append request. A `crc` of `None` defers the checksum of the payload.
    #[inline]
    fn append_with(
        partition: PartitionId,
        options: AppendOptions,
        crc: Option<u32>,
        mut batch: Batch,
    ) -> Request {
        batch.is_checksum_missing = crc.is_none();
        let payload_crc = crc.unwrap_or(0);
        let AppendOptions { session, expected, fence, .. } = options;
        let is_conditional = expected.is_some() || fence.is_some();
        let conditions = is_conditional.then_some(Conditions { expected, fence });
        Request::Write(Write::Append {
            partition,
            session,
            conditions,
            batch,
            payload_crc,
            principal: PrincipalId::NONE,
        })
    }

    /// Returns the size in bytes of the records or the command that the request writes.
    #[inline]
    pub fn written_bytes(&self) -> usize {
        if let Request::Write(write) = self { write.bytes() } else { 0 }
    }

    /// Returns the partition that the request is sent to, or `None` if the request addresses the node itself.
    #[inline]
    pub fn partition(&self) -> Option<PartitionId> {
        match self {
            // Bypasses `profile()`, because the compiler would not optimize away its computation of an append's cost.
            Request::Write(write) => Some(write.partition()),
            Request::Read(_) | Request::Admin(_) => self.profile().partition,
        }
    }
}

impl Write {
    /// Returns the partition whose leader handles the write.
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

    /// Returns the size in bytes of the write's records or command.
    #[inline]
    pub fn bytes(&self) -> usize {
        match self {
            Write::Append { batch, .. } => batch.payload().len(),
            Write::Command { command: bytes } | Write::Import { entries: bytes, .. } => bytes.len(),
            Write::OpenSession { .. } | Write::Operate { .. } => 0,
        }
    }
}
