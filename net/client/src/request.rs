//! Requests, each with its target, lane and time-out.

use crate::reads::Target;
use bytes::Bytes;
use core::ops::RangeBounds;
use core::time::Duration;
use tidelog_api::backend::Via;
use tidelog_metadata::Command;
use tidelog_protocol::frame::STATUS_PARTITIONS_MAX;
use tidelog_protocol::{Admin, Batch, Level, Read, Request, Start, Until, WaitPolicy, Write, read_bounds};
use tidelog_types::{
    Address, AppendOptions, Generation, Index, NodeId, Offset, PartitionId, Position, SessionKey, SessionRef,
    SessionTerms,
};

/// Most bytes of records in the answer to [`ClientRequest::read`].
const READ_BYTES_MAX: u32 = 1 << 20;

/// The time-out of a waiting query, in addition to its wait at the node.
const ANSWERED_WITHIN: Duration = Duration::from_secs(10);

/// The lane of a renewal that is late. It has a connection of its own, because a node reads that of a throttled client slowly.
pub(crate) const URGENT_LANE: u32 = u32::MAX;

/// A request with its target, lane and time-out.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use tidelog_client::{wire::ClientRequest, reads::Target};
/// use tidelog_types::{NodeId, PartitionId};
/// let append = ClientRequest::append(PartitionId(3), "hello");
/// let append = append.within(Duration::from_secs(1));
/// let status = ClientRequest::status(Target::Node(NodeId(2)));
/// assert_eq!((append.target, status.timeout), (Target::Leader, None));
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientRequest {
    /// The request itself.
    pub request: Request,
    /// The destination. A status request has no leader, so it needs a node or an address.
    pub target: Target,
    /// The lane, which selects one of the connections to the node. With `None` the partition selects it, so that the
    /// requests of a partition stay in order.
    pub lane: Option<u32>,
    /// The time-out, including retries. `None` uses the one in the client's options.
    pub timeout: Option<Duration>,
    /// Whether an append is not repeated after an unknown outcome, even if that would be safe.
    pub once: bool,
}

impl From<ClientRequest> for (Request, Via) {
    fn from(ClientRequest { request, target, lane, timeout, once }: ClientRequest) -> (Request, Via) {
        (request, Via { target, lane, timeout, once })
    }
}

/// See [`ClientRequest::is_long_poll`].
pub(crate) fn is_long_poll(request: &Request) -> bool {
    match request {
        Request::Read(Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. }) => {
            matches!(wait_policy.until, Until::FirstRecord | Until::Answered)
        }
        _ => false,
    }
}

impl ClientRequest {
    /// A request to the partition's leader.
    pub fn new(request: Request) -> ClientRequest {
        ClientRequest { request, target: Target::Leader, lane: None, timeout: None, once: false }
    }

    pub(crate) fn via(request: Request, via: &Via) -> ClientRequest {
        let Via { target, lane, timeout, once } = via.clone();
        ClientRequest { request, target, lane, timeout, once }
    }

    /// A plain append.
    pub fn append(partition: PartitionId, batch: impl Into<Batch>) -> ClientRequest {
        ClientRequest::append_with(partition, AppendOptions::new(), batch)
    }

    /// An append that enters the log at most once.
    pub fn append_once(
        partition: PartitionId,
        session: SessionRef,
        batch: impl Into<Batch>,
    ) -> ClientRequest {
        ClientRequest::append_with(partition, AppendOptions::new().session(session), batch)
    }

    /// An append under conditions.
    pub fn append_with(
        partition: PartitionId,
        options: AppendOptions,
        batch: impl Into<Batch>,
    ) -> ClientRequest {
        ClientRequest::new(Request::append(partition, options, batch.into()))
    }

    /// A command for the consistent core. [`ConsistentCore`](crate::ConsistentCore) has a method for each of them.
    pub fn command(command: &Command) -> ClientRequest {
        ClientRequest::new(Request::Write(Write::Command { command: command.encode().into() }))
    }

    /// Opens a session, or finds the one that is open under `key`.
    pub fn open_session(partition: PartitionId, key: SessionKey) -> ClientRequest {
        ClientRequest::new(Request::Write(Write::OpenSession { partition, key, terms: SessionTerms::NAMED }))
    }

    /// Reads the records in a range of offsets. A range without a lower bound begins at the first record that is kept.
    ///
    /// An explicitly targeted node ([`Self::at`]) serves every [`Level`], whether or not it leads. It may wait for that
    /// level until the request times out.
    pub fn read(partition: PartitionId, range: impl RangeBounds<Offset>, level: Level) -> ClientRequest {
        let (from, to) = read_bounds(&range);
        ClientRequest::read_from(partition, from, to, level)
    }

    /// Reads the records from `from` on and before `to`, as [`Self::read`] does.
    pub fn read_from(partition: PartitionId, from: Start, to: Option<Offset>, level: Level) -> ClientRequest {
        let (bytes_max, wait_policy) = (READ_BYTES_MAX, WaitPolicy::default());
        ClientRequest::new(Request::Read(Read::Records {
            partition,
            from,
            to,
            bytes_max,
            level,
            wait_policy,
        }))
    }

    /// Limits the answer of a read to `bytes` of records, or one larger record. The default is 1 MiB.
    ///
    /// A node reserves that much memory for each read in progress, and serves few large reads of a connection at a
    /// time. Many concurrent small reads are faster with a small limit.
    #[must_use]
    pub fn at_most(mut self, bytes: u32) -> ClientRequest {
        if let Request::Read(Read::Records { bytes_max, .. }) = &mut self.request {
            *bytes_max = bytes;
        }
        self
    }

    /// The state of a node and of its first partitions. The answer's `next_partition` says whether there are
    /// more.
    pub fn status(target: Target) -> ClientRequest {
        ClientRequest::status_from(target, PartitionId(0))
    }

    /// The state of a node and of its partitions from `first` on.
    pub fn status_from(target: Target, first: PartitionId) -> ClientRequest {
        let partitions_max = STATUS_PARTITIONS_MAX;
        ClientRequest::new(Request::Read(Read::Status { first, partitions_max })).at(target)
    }

    /// Sends a query of at most 32 KiB to the state machine of a partition, in that machine's own format. Any replica
    /// can answer, from a state that is as fresh as `level` requires.
    pub fn query(partition: PartitionId, query: impl Into<Bytes>, level: Level) -> ClientRequest {
        let wait_policy = WaitPolicy { until: Until::Applied, ..WaitPolicy::default() };
        ClientRequest::new(Request::Read(Read::Query { partition, level, wait_policy, query: query.into() }))
    }

    /// Makes a query wait up to `time` for a non-empty answer.
    #[must_use]
    pub fn wait_for_answer(mut self, time: Duration) -> ClientRequest {
        if let Request::Read(Read::Query { wait_policy, .. }) = &mut self.request {
            *wait_policy = WaitPolicy { time, until: Until::Answered };
            self.timeout = Some(time + ANSWERED_WITHIN);
        }
        self
    }

    /// Takes a snapshot of a partition's state machine on one node.
    pub fn snapshot(partition: PartitionId, target: Target) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Snapshot { partition })).at(target)
    }

    /// Changes the members of a partition: `voters` and `learners` follow the configuration whose id is
    /// `expect` ([`PartitionStatus::configuration`](crate::status::PartitionStatus)).
    pub fn change_members(
        partition: PartitionId,
        expect: Index,
        voters: impl Into<Vec<NodeId>>,
        learners: impl Into<Vec<NodeId>>,
    ) -> ClientRequest {
        let (voters, learners) = (voters.into(), learners.into());
        ClientRequest::new(Request::Admin(Admin::Reconfigure {
            partition,
            expect,
            voters,
            learners,
            force: false,
        }))
    }

    /// Forces a change of members, even if it leaves fewer voters than the cluster's replication factor.
    #[must_use]
    pub fn forced(mut self) -> ClientRequest {
        if let Request::Admin(Admin::Reconfigure { force, .. }) = &mut self.request {
            *force = true;
        }
        self
    }

    /// Asks the consistent core to admit the node that waits at `address`. With `replace`, the node replaces a member
    /// whose data directory is lost. The core does the rest by itself: see
    /// [`ConsistentCore::progress`](crate::ConsistentCore::progress). Until the node is a member, the answer is
    /// `MembersUnchanged`, which says whether to ask again.
    pub fn admit(node: NodeId, address: impl Into<Address>, replace: bool) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Admit { node, address: address.into(), replace }))
    }

    /// Transfers the partition's leadership to `to`, or to the best-placed voter if `to` is `None`. The answer comes
    /// when another node leads, or says why the transfer failed.
    pub fn transfer_leadership(partition: PartitionId, to: Option<NodeId>) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Transfer { partition, to }))
    }

    /// Tells a node to drop its replica of a partition, provided that another node confirms its removal.
    pub fn forget(partition: PartitionId, node: NodeId) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Forget { partition })).at(Target::Node(node))
    }

    /// Raises a node to the highest feature level that its binary supports, if every member of its partitions supports
    /// that level too.
    pub fn raise(node: NodeId) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Raise)).at(Target::Node(node))
    }

    /// Tells a node to persist a generation before [`ClientRequest::recover`]. All surviving replicas must get the same
    /// one: 131,072 above the highest that any of them has. A later recovery then cannot be mistaken for this one.
    ///
    /// `chosen` is the node that will continue the partition, and is asked first. The others wait for it from then on.
    /// A node stops waiting when it is itself named as `chosen`, with a higher generation.
    pub fn prepare_recovery(
        partition: PartitionId,
        node: NodeId,
        generation: Generation,
        chosen: NodeId,
    ) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::PrepareRecovery { partition, generation, chosen }))
            .at(Target::Node(node))
    }

    /// Tells a node to continue alone with a partition that has permanently lost its quorum. `end` is the end of that
    /// node's log, or the entry before its first damaged one. [`crate::admin::Recovery`] makes these requests. Entries
    /// that only the lost nodes had are lost.
    ///
    /// `prepared` is the generation of [`ClientRequest::prepare_recovery`]. The members among `kept` keep their replicas, as
    /// learners; their logs must not be newer than `end`.
    pub fn recover(
        partition: PartitionId,
        node: NodeId,
        end: Position,
        prepared: Generation,
        kept: Vec<NodeId>,
    ) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Recover { partition, end, prepared, kept }))
            .at(Target::Node(node))
    }

    /// Tells a node to give up every leadership that another node can take, or lets it lead again. The setting is not
    /// durable: a restarted node leads again.
    pub fn drain(node: NodeId, drained: bool) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Drain { drained })).at(Target::Node(node))
    }

    /// Confirms that a node's wall clock is right. The node's time steps to it, also by more than `replication.time_step`.
    pub fn accept_time(node: NodeId) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::AcceptTime)).at(Target::Node(node))
    }

    /// Sets the node that the request is sent to.
    #[must_use]
    pub fn at(self, target: Target) -> ClientRequest {
        ClientRequest { target, ..self }
    }

    /// Sets the lane. `u32::MAX` is kept for the client's own renewals of leases.
    #[must_use]
    pub fn on_lane(self, lane: u32) -> ClientRequest {
        ClientRequest { lane: Some(lane), ..self }
    }

    /// Sets the time-out of the request, including retries.
    #[must_use]
    pub fn within(self, timeout: Duration) -> ClientRequest {
        ClientRequest { timeout: Some(timeout), ..self }
    }

    /// The partition that the request concerns. A status is placed by the first one that it asks for.
    pub(crate) fn partition(&self) -> PartitionId {
        match &self.request {
            Request::Read(Read::Status { first, .. }) => *first,
            request => request.partition().unwrap_or(PartitionId(0)),
        }
    }

    /// Whether this is a long poll, which waits for a record or a change that may never come.
    pub(crate) fn is_long_poll(&self) -> bool {
        is_long_poll(&self.request)
    }

    /// Returns the size of the payload in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.request.written_bytes()
    }
}
