//! Requests, and the node, connection and time that each is given.

use bytes::Bytes;
use core::ops::RangeBounds;
use core::time::Duration;
use tidelog_metadata::Command;
use tidelog_protocol::frame::STATUS_PARTITIONS_MAX;
use tidelog_protocol::{Level, Patience, Request, Until, index_bounds};
use tidelog_types::{
    Address, AppendOptions, Generation, Index, NodeId, PartitionId, Position, SessionKey, SessionRef,
};

/// Most bytes of records in the answer to [`ClientRequest::read`].
const READ_BYTES_MAX: u32 = 1 << 20;

/// Time that a question has beyond the time for which it waits.
const ANSWERED_WITHIN: Duration = Duration::from_secs(10);

/// The node that a request is sent to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[non_exhaustive]
pub enum Target {
    /// The leader of the partition, wherever it is.
    #[default]
    Leader,
    /// The node with this id.
    Node(NodeId),
    /// The node that listens on this address.
    Address(Address),
}

/// A request, with the node, connection and time that it is given.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use tidelog_client::{ClientRequest, Target};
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
    /// The node that it is sent to. A status has no leader: it needs a node or an address.
    pub target: Target,
    /// The lane, which selects one of the connections to the node. None: the partition selects it, so that
    /// the requests of a partition stay in order.
    pub lane: Option<u32>,
    /// Time for the request, retries included; none: that of the client's options.
    pub timeout: Option<Duration>,
}

/// See [`ClientRequest::awaits_news`].
pub(crate) fn awaits_news(request: &Request) -> bool {
    match request {
        Request::Read { patience, .. } | Request::Query { patience, .. } => {
            matches!(patience.until, Until::FirstRecord | Until::Answered)
        }
        _ => false,
    }
}

impl ClientRequest {
    /// A request to the partition's leader.
    pub fn new(request: Request) -> ClientRequest {
        ClientRequest { request, target: Target::Leader, lane: None, timeout: None }
    }

    /// A plain append.
    pub fn append(partition: PartitionId, payload: impl Into<Bytes>) -> ClientRequest {
        ClientRequest::append_with(partition, AppendOptions::new(), payload)
    }

    /// An append that enters the log at most once.
    pub fn append_once(
        partition: PartitionId,
        session: SessionRef,
        payload: impl Into<Bytes>,
    ) -> ClientRequest {
        ClientRequest::append_with(partition, AppendOptions::new().session(session), payload)
    }

    /// An append under conditions.
    pub fn append_with(
        partition: PartitionId,
        options: AppendOptions,
        payload: impl Into<Bytes>,
    ) -> ClientRequest {
        ClientRequest::new(Request::append(partition, options, payload.into()))
    }

    /// A command for the consistent core. [`ConsistentCore`](crate::ConsistentCore) has a method for each of them.
    pub fn command(command: &Command) -> ClientRequest {
        ClientRequest::new(Request::Command { command: command.encode().into() })
    }

    /// Opens a session, or finds the one that is open under `key`.
    pub fn open_session(partition: PartitionId, key: SessionKey) -> ClientRequest {
        ClientRequest::new(Request::OpenSession { partition, key })
    }

    /// Reads the records of a range of indexes, which begins with the first one if it has no other bound.
    ///
    /// A node that is named ([`Self::at`]) serves every [`Level`], whether it leads or not. It may wait for that as
    /// long as the request has time.
    pub fn read(partition: PartitionId, range: impl RangeBounds<Index>, level: Level) -> ClientRequest {
        let (from, to) = index_bounds(&range);
        let (from, bytes_max) = (from.unwrap_or(Index(1)), READ_BYTES_MAX);
        let patience = Patience::default();
        ClientRequest::new(Request::Read { partition, from, to, bytes_max, level, patience })
    }

    /// The same read with an answer of at most so many bytes of records, or one larger record. Without this it is
    /// 1 MiB.
    ///
    /// A node keeps that much memory free for each read that it works on, and works on few large reads of a connection
    /// at a time. Many small reads at once are faster when they say that they are small.
    #[must_use]
    pub fn at_most(mut self, bytes: u32) -> ClientRequest {
        if let Request::Read { bytes_max, .. } = &mut self.request {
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
        ClientRequest::new(Request::Status { first, partitions_max }).at(target)
    }

    /// Asks the state machine of a partition a question, which it understands. Any replica answers, from a state that
    /// is as fresh as `level` says. The question has at most 32 KiB.
    pub fn query(partition: PartitionId, query: impl Into<Bytes>, level: Level) -> ClientRequest {
        let patience = Patience { until: Until::Applied, ..Patience::default() };
        ClientRequest::new(Request::Query { partition, level, patience, query: query.into() })
    }

    /// The answer to a question comes when it is not empty, or after this time.
    #[must_use]
    pub fn wait_for_answer(mut self, time: Duration) -> ClientRequest {
        if let Request::Query { patience, .. } = &mut self.request {
            *patience = Patience { time, until: Until::Answered };
            self.timeout = Some(time + ANSWERED_WITHIN);
        }
        self
    }

    /// Takes a snapshot of a partition's state machine on one node.
    pub fn snapshot(partition: PartitionId, target: Target) -> ClientRequest {
        ClientRequest::new(Request::Snapshot { partition }).at(target)
    }

    /// Changes the members of a partition: `voters` and `learners` follow the configuration whose id is
    /// `expect` ([`PartitionStatus::configuration`](crate::PartitionStatus)).
    pub fn change_members(
        partition: PartitionId,
        expect: Index,
        voters: impl Into<Vec<NodeId>>,
        learners: impl Into<Vec<NodeId>>,
    ) -> ClientRequest {
        let (voters, learners) = (voters.into(), learners.into());
        ClientRequest::new(Request::Reconfigure { partition, expect, voters, learners, force: false })
    }

    /// The same change of members, even if it leaves fewer voters than the cluster's replication factor.
    #[must_use]
    pub fn forced(mut self) -> ClientRequest {
        if let Request::Reconfigure { force, .. } = &mut self.request {
            *force = true;
        }
        self
    }

    /// Has the consistent core admit the node that waits at `address` to the cluster. With `replace` it takes the place of
    /// a member whose data directory is lost. The core carries that out by itself: see
    /// [`ConsistentCore::progress`](crate::ConsistentCore::progress). Until the node is a member, the answer is
    /// `MembersUnchanged`, which says whether to ask again.
    pub fn admit(node: NodeId, address: impl Into<Address>, replace: bool) -> ClientRequest {
        ClientRequest::new(Request::Admit { node, address: address.into(), replace })
    }

    /// Has the partition's leader hand the leadership over to `to`, or without a name to the voter that is
    /// best placed. The answer comes when another node leads, or says why the leader leads on.
    pub fn transfer_leadership(partition: PartitionId, to: Option<NodeId>) -> ClientRequest {
        ClientRequest::new(Request::Transfer { partition, to })
    }

    /// Has a node give up its replica of a partition, if another node says that it was removed from it.
    pub fn forget(partition: PartitionId, node: NodeId) -> ClientRequest {
        ClientRequest::new(Request::Forget { partition }).at(Target::Node(node))
    }

    /// Has a node use the highest feature level that its program speaks, if every member of its partitions
    /// speaks it as well.
    pub fn raise(node: NodeId) -> ClientRequest {
        ClientRequest::new(Request::Raise).at(Target::Node(node))
    }

    /// Has a node promise a generation before [`ClientRequest::recover`]. Every replica that is left is to promise the
    /// same one: 131,072 above the highest that any of them has. A later recovery then cannot be taken for this one.
    ///
    /// `chosen` is the node that is to go on, and is asked first. The others wait for it from then on. A node stops waiting when it is
    /// itself named as `chosen`, with a higher generation.
    pub fn prepare_recovery(
        partition: PartitionId,
        node: NodeId,
        generation: Generation,
        chosen: NodeId,
    ) -> ClientRequest {
        ClientRequest::new(Request::PrepareRecovery { partition, generation, chosen }).at(Target::Node(node))
    }

    /// Has a node go on alone with a partition whose majority is lost for good. `end` is the end of that
    /// node's log, or the entry before its first damaged one. [`crate::admin::Recovery`] makes these requests. Entries that only the lost nodes had are lost with them.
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
        ClientRequest::new(Request::Recover { partition, end, prepared, kept }).at(Target::Node(node))
    }

    /// Has a node lead nothing that others can lead, or lets it lead again. It is not durable: a node that
    /// was restarted leads again.
    pub fn drain(node: NodeId, drained: bool) -> ClientRequest {
        ClientRequest::new(Request::Drain { drained }).at(Target::Node(node))
    }

    /// Confirms that a node's wall clock is right. The node's time steps to it, also by more than `replication.time_step`.
    pub fn accept_time(node: NodeId) -> ClientRequest {
        ClientRequest::new(Request::AcceptTime).at(Target::Node(node))
    }

    /// Sets the node that the request is sent to.
    #[must_use]
    pub fn at(self, target: Target) -> ClientRequest {
        ClientRequest { target, ..self }
    }

    /// Sets the lane.
    #[must_use]
    pub fn on_lane(self, lane: u32) -> ClientRequest {
        ClientRequest { lane: Some(lane), ..self }
    }

    /// Sets the time for the request, retries included.
    #[must_use]
    pub fn within(self, timeout: Duration) -> ClientRequest {
        ClientRequest { timeout: Some(timeout), ..self }
    }

    /// The partition that the request concerns. A status is placed by the first one that it asks for.
    pub(crate) fn partition(&self) -> PartitionId {
        match &self.request {
            Request::Status { first, .. } => *first,
            request => request.partition().unwrap_or(PartitionId(0)),
        }
    }

    /// Whether it waits for a record or a change that may never come, as those of tails and watches do.
    pub(crate) fn awaits_news(&self) -> bool {
        awaits_news(&self.request)
    }

    /// Bytes of its payload.
    pub(crate) fn bytes(&self) -> usize {
        match &self.request {
            Request::Append { payload, .. } | Request::Command { command: payload } => payload.len(),
            _ => 0,
        }
    }
}
