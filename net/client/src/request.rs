//! Constructors for protocol requests, each with its target node, lane and timeout.

use crate::reads::Target;
use bytes::Bytes;
use core::ops::RangeBounds;
use core::time::Duration;
use tidelog_api::backend::SendOptions;
use tidelog_metadata::Command;
use tidelog_protocol::frame::STATUS_PARTITIONS_MAX;
use tidelog_protocol::{
    Admin, AdmissionId, Batch, ConsistencyLevel, Read, Request, Start, Until, WaitPolicy, Write, read_bounds,
};
use tidelog_types::{
    Address, AppendOptions, Generation, Index, NodeId, Offset, PartitionId, Position, SessionKey, SessionRef,
    SessionTerms,
};

/// The maximum bytes of records in the response to [`ClientRequest::read`].
const READ_BYTES_MAX: u32 = 1 << 20;

/// The timeout of a long-poll query, in addition to the time that it waits at the node.
const LONG_POLL_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);

/// The lane for overdue renewals of the client's leases. It has its own connection, because a node reads the regular
/// connections of a throttled client slowly.
pub(crate) const URGENT_LANE: u32 = u32::MAX;

/// A request with its target, lane and timeout.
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
    /// The timeout, including retries. `None` uses the default from the client's options.
    pub timeout: Option<Duration>,
    /// If set, an append is not retried after an unknown outcome, even if a retry would be safe.
    pub no_retry: bool,
}

impl From<ClientRequest> for (Request, SendOptions) {
    fn from(
        ClientRequest { request, target, lane, timeout, no_retry }: ClientRequest,
    ) -> (Request, SendOptions) {
        (request, SendOptions { target, lane, timeout, no_retry })
    }
}

/// See [`ClientRequest::is_long_poll`].
pub(crate) fn is_long_poll(request: &Request) -> bool {
    match request {
        Request::Read(Read::Records { wait_policy, .. } | Read::Query { wait_policy, .. }) => {
            matches!(wait_policy.until, Until::FirstRecord | Until::NonEmptyResult)
        }
        _ => false,
    }
}

/// Returns the partition that a request concerns. For a status request, this is the first partition that it covers.
pub(crate) fn partition_of(request: &Request) -> PartitionId {
    match request {
        Request::Read(Read::Status { first, .. }) => *first,
        request => request.partition().unwrap_or(PartitionId(0)),
    }
}

impl ClientRequest {
    /// Creates a request to the partition's leader.
    pub fn new(request: Request) -> ClientRequest {
        ClientRequest { request, target: Target::Leader, lane: None, timeout: None, no_retry: false }
    }

    pub(crate) fn with_send_options(request: Request, send_options: &SendOptions) -> ClientRequest {
        let SendOptions { target, lane, timeout, no_retry } = send_options.clone();
        ClientRequest { request, target, lane, timeout, no_retry }
    }

    /// Creates a non-idempotent append, which is not retried after an unknown outcome.
    pub fn append(partition: PartitionId, batch: impl Into<Batch>) -> ClientRequest {
        ClientRequest::append_with(partition, AppendOptions::new(), batch)
    }

    /// Creates an idempotent append within a session, which enters the log at most once. As with Kafka's idempotent
    /// producer, the leader detects duplicates by session and sequence number.
    pub fn append_once(
        partition: PartitionId,
        session: SessionRef,
        batch: impl Into<Batch>,
    ) -> ClientRequest {
        ClientRequest::append_with(partition, AppendOptions::new().session(session), batch)
    }

    /// Creates an append with options, such as a session, a fencing token or an expected end offset.
    pub fn append_with(
        partition: PartitionId,
        options: AppendOptions,
        batch: impl Into<Batch>,
    ) -> ClientRequest {
        ClientRequest::new(Request::append(partition, options, batch.into()))
    }

    /// Creates a command for the consistent core. [`ConsistentCore`](crate::ConsistentCore) has a method for each
    /// command.
    pub fn command(command: &Command) -> ClientRequest {
        ClientRequest::new(Request::Write(Write::Command { command: command.encode().into() }))
    }

    /// Opens a session for idempotent appends, or finds the session that is already open under `key`.
    pub fn open_session(partition: PartitionId, key: SessionKey) -> ClientRequest {
        ClientRequest::new(Request::Write(Write::OpenSession { partition, key, terms: SessionTerms::NAMED }))
    }

    /// Reads the records in a range of offsets. A range without a lower bound begins at the first retained record.
    ///
    /// An explicitly targeted node ([`Self::at`]) serves every [`ConsistencyLevel`], whether or not it is the leader.
    /// It may wait to reach that level until the request times out.
    pub fn read(
        partition: PartitionId,
        range: impl RangeBounds<Offset>,
        consistency: ConsistencyLevel,
    ) -> ClientRequest {
        let (from, to) = read_bounds(&range);
        ClientRequest::read_from(partition, from, to, consistency)
    }

    /// Reads the records from `from` (inclusive) to `to` (exclusive), as [`Self::read`] does.
    pub fn read_from(
        partition: PartitionId,
        from: Start,
        to: Option<Offset>,
        consistency: ConsistencyLevel,
    ) -> ClientRequest {
        let bytes_max = READ_BYTES_MAX;
        let wait_policy = WaitPolicy::default();
        ClientRequest::new(Request::Read(Read::Records {
            partition,
            from,
            to,
            bytes_max,
            is_strict: false,
            consistency,
            wait_policy,
        }))
    }

    /// Limits the response to a read to `bytes` of records, or to one larger record. The default is 1 MiB.
    ///
    /// A node reserves that much memory for each read in progress, and serves few large reads of a connection at a
    /// time. Many concurrent small reads are faster with a small limit.
    #[must_use]
    pub fn with_bytes_max(mut self, bytes: u32) -> ClientRequest {
        if let Request::Read(Read::Records { bytes_max, .. }) = &mut self.request {
            *bytes_max = bytes;
        }
        self
    }

    /// Requests the status of a node and of its first partitions. The response's `next_partition` says whether there
    /// are more.
    pub fn status(target: Target) -> ClientRequest {
        ClientRequest::status_from(target, PartitionId(0))
    }

    /// Requests the status of a node and of its partitions, starting at `first`.
    pub fn status_from(target: Target, first: PartitionId) -> ClientRequest {
        let partitions_max = STATUS_PARTITIONS_MAX;
        ClientRequest::new(Request::Read(Read::Status { first, partitions_max })).at(target)
    }

    /// Sends a query of at most 32 KiB to the state machine of a partition, in the state machine's own format. Any
    /// replica can respond, from a state that is as fresh as `consistency` requires.
    pub fn query(
        partition: PartitionId,
        query: impl Into<Bytes>,
        consistency: ConsistencyLevel,
    ) -> ClientRequest {
        let wait_policy = WaitPolicy { until: Until::Applied, ..WaitPolicy::default() };
        ClientRequest::new(Request::Read(Read::Query {
            partition,
            consistency,
            wait_policy,
            query: query.into().into(),
        }))
    }

    /// Turns a query into a long poll that waits up to `time` for a non-empty result.
    #[must_use]
    pub fn wait_for_result(mut self, time: Duration) -> ClientRequest {
        if let Request::Read(Read::Query { wait_policy, .. }) = &mut self.request {
            *wait_policy = WaitPolicy { time, until: Until::NonEmptyResult };
            self.timeout = Some(time + LONG_POLL_TIMEOUT_MARGIN);
        }
        self
    }

    /// Takes a snapshot of a partition's state machine on one node.
    pub fn snapshot(partition: PartitionId, target: Target) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Snapshot { partition })).at(target)
    }

    /// Changes the members of a partition to `voters` and `learners`, provided that the current configuration has the
    /// ID `expected_configuration` ([`PartitionStatus::configuration`](crate::status::PartitionStatus)).
    pub fn change_members(
        partition: PartitionId,
        expected_configuration: Index,
        voters: impl Into<Vec<NodeId>>,
        learners: impl Into<Vec<NodeId>>,
    ) -> ClientRequest {
        let voters = voters.into();
        let learners = learners.into();
        ClientRequest::new(Request::Admin(Admin::Reconfigure {
            partition,
            expected_configuration,
            voters,
            learners,
            force: false,
        }))
    }

    /// Forces a membership change, even if it leaves fewer voters than the cluster's replication factor.
    #[must_use]
    pub fn forced(mut self) -> ClientRequest {
        if let Request::Admin(Admin::Reconfigure { force, .. }) = &mut self.request {
            *force = true;
        }
        self
    }

    /// Requests that the consistent core admit the node that is waiting to join at `address`. With `replace`, the node
    /// replaces a member whose data directory is lost. The core then does the rest by itself (see
    /// [`ConsistentCore::progress`](crate::ConsistentCore::progress)). Until the node is a member, the response is
    /// `MembersUnchanged`, which says whether to retry.
    ///
    /// The response may describe the node as an earlier request has found it, up to five seconds ago.
    /// [`Admin::replace`](crate::Admin::replace) has no such delay.
    pub fn admit(node: NodeId, address: impl Into<Address>, replace: bool) -> ClientRequest {
        ClientRequest::admit_as(AdmissionId::default(), node, address.into(), replace)
    }

    /// Like [`Self::admit`], but shares what the leader finds at `address` only with the requests of `admission`.
    pub(crate) fn admit_as(
        admission: AdmissionId,
        node: NodeId,
        address: Address,
        replace: bool,
    ) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Admit { node, address, replace, admission }))
    }

    /// Transfers the partition's leadership to `to`, or to the most suitable voter if `to` is `None`. The response
    /// arrives once another node is the leader, or says why the transfer failed.
    pub fn transfer_leadership(partition: PartitionId, to: Option<NodeId>) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Transfer { partition, to }))
    }

    /// Requests that a node drop its replica of a partition, provided that another node confirms the replica's removal.
    pub fn forget_replica(partition: PartitionId, node: NodeId) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Forget { partition })).at(Target::Node(node))
    }

    /// Raises a node to the highest feature level that its binary supports, if every member of its partitions supports
    /// that level too. The feature level determines which disk and wire formats the node may use, so it is raised after
    /// a rolling upgrade.
    pub fn raise_feature_level(node: NodeId) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::RaiseFeatureLevel)).at(Target::Node(node))
    }

    /// Requests that a node persist a generation in preparation for [`ClientRequest::recover`]. All surviving replicas
    /// must get the same generation, which is 131,072 above the highest that any of them has. A forced recovery skips
    /// blocks of 65,536 generations, and a gap of two blocks ensures that a later recovery cannot be mistaken for this
    /// one.
    ///
    /// `chosen` is the node that will continue the partition, and it must be prepared first. The other nodes wait for
    /// it from then on. A node stops waiting when it is itself named as `chosen`, with a higher generation.
    pub fn prepare_recovery(
        partition: PartitionId,
        node: NodeId,
        generation: Generation,
        chosen: NodeId,
    ) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::PrepareRecovery { partition, generation, chosen }))
            .at(Target::Node(node))
    }

    /// Requests that a node continue as the only voter of a partition that has permanently lost its quorum. `end` is
    /// the end of that node's log, or the entry before its first corrupt entry. [`crate::admin::Recovery`] generates
    /// these requests. Entries that only the lost nodes had are lost.
    ///
    /// `prepared` is the generation that was passed to [`ClientRequest::prepare_recovery`]. The members in `retained`
    /// keep their replicas and become learners. Their logs must not be newer than `end`.
    pub fn recover(
        partition: PartitionId,
        node: NodeId,
        end: Position,
        prepared: Generation,
        retained: Vec<NodeId>,
    ) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Recover { partition, end, prepared, retained }))
            .at(Target::Node(node))
    }

    /// Requests that a node give up every leadership that another node can take, or allows it to lead again. The
    /// setting is not durable, so a restarted node may lead again.
    pub fn drain(node: NodeId, drained: bool) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::Drain { drained })).at(Target::Node(node))
    }

    /// Confirms that a node's wall clock is correct. The smoothed clock that the node uses for timestamps then jumps to
    /// the wall clock, even by more than the week that it accepts by itself.
    pub fn accept_time(node: NodeId) -> ClientRequest {
        ClientRequest::new(Request::Admin(Admin::AcceptTime)).at(Target::Node(node))
    }

    /// Sets the node that the request is sent to.
    #[must_use]
    pub fn at(self, target: Target) -> ClientRequest {
        ClientRequest { target, ..self }
    }

    /// Sets the lane. `u32::MAX` is reserved for the client's own lease renewals.
    #[must_use]
    pub fn on_lane(self, lane: u32) -> ClientRequest {
        ClientRequest { lane: Some(lane), ..self }
    }

    /// Sets the timeout of the request, including retries.
    #[must_use]
    pub fn within(self, timeout: Duration) -> ClientRequest {
        ClientRequest { timeout: Some(timeout), ..self }
    }

    /// Returns the appends of a coalesced request, or else the request itself.
    pub(crate) fn split(self) -> Vec<ClientRequest> {
        let with_same_options = |request| ClientRequest { request, target: self.target.clone(), ..self };
        let appends = self.request.split_coalesced().map(|appends| appends.map(with_same_options).collect());
        appends.unwrap_or_else(|| vec![self])
    }

    /// Whether this is a long poll, which waits for a record or a change that may never come.
    pub(crate) fn is_long_poll(&self) -> bool {
        is_long_poll(&self.request)
    }

    /// Returns the size of the payload in bytes.
    pub(crate) fn payload_bytes(&self) -> usize {
        self.request.written_bytes()
    }
}
