//! [`ConsistentCore`] is the client API of the consistent core. It gives access to the nodes of a cluster, the catalog
//! and the partition map, and requests moves of replicas between nodes.

use crate::reads::Target;
use crate::{Client, ClientRequest, Error, Pending};
use core::time::Duration;
use tidelog_metadata::{
    Account, AccountChange, ClusterSettings, Command, NodeProgress, NodeView, Outcome, PartitionView, Query,
    QueryResponse, UserChange, UserView,
};
use tidelog_protocol::{
    ConsistencyLevel, InvalidReason, Outcome as RequestOutcome, Reply, RequestError, UnavailableReason,
};
use tidelog_types::{Index, NodeId, PartitionId, PrincipalId};

/// The maximum number of attempts for a [retryable](Command::is_retryable) command whose outcome is unknown.
const ATTEMPTS_MAX: usize = 4;
/// The longest time that one long-poll query waits at a node. A node must reach the leader at the start of each query,
/// so a client whose node is cut off from the leader switches to another node after twice this time.
const LONG_POLL_WAIT: Duration = Duration::from_secs(1);

/// A handle to the consistent core, the cluster's replicated metadata store. See [`Client::consistent_core`].
///
/// A change to a metadata key, a client's account, a node or a replica move is applied at most once. After
/// [`Error::Unknown`], read the state to find out whether it took effect. Methods that return a `u64` return the
/// version of the metadata after the change.
#[derive(Clone, Debug)]
pub struct ConsistentCore {
    pub(crate) client: Client,
}

impl ConsistentCore {
    /// Returns every partition, with the nodes that host its replicas and any move in progress.
    pub fn partitions(&self) -> Pending<Vec<PartitionView>> {
        self.partitions_at(ConsistencyLevel::Linearizable, Target::Leader)
    }

    /// Returns all partitions from any one node's copy of the partition map, which may be stale. This works even while
    /// the core has no quorum.
    pub fn partitions_stale(&self) -> Pending<Vec<PartitionView>> {
        self.partitions_at(ConsistencyLevel::Local, Target::Leader)
    }

    /// Returns all partitions from the given node's copy of the partition map, which may be stale.
    pub fn partitions_known_by(&self, node: NodeId) -> Pending<Vec<PartitionView>> {
        self.partitions_at(ConsistencyLevel::Local, Target::Node(node))
    }

    /// Returns the lifecycle state of up to 1,024 partitions, according to the given node's copy of the catalog.
    pub(crate) fn lifecycles_known_by(
        &self,
        node: NodeId,
        ids: Vec<PartitionId>,
    ) -> Pending<Vec<tidelog_metadata::PartitionLifecycle>> {
        self.query_all_at((ConsistencyLevel::Local, Target::Node(node)), Query::Lifecycles(ids), |response| {
            match response {
                QueryResponse::Lifecycles(lifecycles) => Some((lifecycles, None)),
                _ => None,
            }
        })
    }

    /// Returns the nodes that are leaving the cluster or have left it, according to the given node's copy of the map.
    pub(crate) fn removed_nodes_known_by(&self, node: NodeId) -> Pending<Vec<NodeId>> {
        self.query_all_at((ConsistencyLevel::Local, Target::Node(node)), Query::RemovedNodes, |response| {
            match response {
                QueryResponse::RemovedNodes(nodes) => Some((nodes, None)),
                _ => None,
            }
        })
    }

    /// Returns the permissions and quotas of all clients, in no particular order. This requires the `admin` permission.
    pub fn accounts(&self) -> Pending<Vec<Account>> {
        self.query_all(Query::Accounts(PrincipalId::NONE), |response| match response {
            QueryResponse::Accounts { accounts, next } => Some((accounts, next.map(Query::Accounts))),
            _ => None,
        })
    }

    /// Changes the permissions or quotas of a client. A node enforces the change once the `map_version` in its status
    /// has reached the returned version.
    pub fn change_account(&self, name: &str, change: AccountChange) -> Pending<u64> {
        self.command(Command::Account { name: name.into(), change })
    }

    /// Returns the users, which log in to the Kafka gateway with a password, in no particular order. This requires the
    /// `admin` permission.
    pub fn users(&self) -> Pending<Vec<UserView>> {
        self.query_all(Query::Users(PrincipalId::NONE), |response| match response {
            QueryResponse::Users { users, next } => Some((users, next.map(Query::Users))),
            _ => None,
        })
    }

    /// Adds or removes a user, or changes its password. A node enforces the change once the `map_version` in its status
    /// has reached the returned version.
    pub fn change_user(&self, name: &str, change: UserChange) -> Pending<u64> {
        self.command(Command::User { name: name.into(), change })
    }

    fn partitions_at(&self, consistency: ConsistencyLevel, target: Target) -> Pending<Vec<PartitionView>> {
        self.query_all_at((consistency, target), Query::Partitions(PartitionId(0)), |response| match response
        {
            QueryResponse::Partitions { partitions, next, .. } => {
                Some((partitions, next.map(Query::Partitions)))
            }
            _ => None,
        })
    }

    /// Returns whether partitions move to balance the load: see [`ConsistentCore::set_balancing`].
    pub fn is_balancing(&self) -> Pending<bool> {
        self.query(Query::Partitions(PartitionId(0)), ConsistencyLevel::Linearizable, |response| {
            match response {
                QueryResponse::Partitions { frozen, .. } => Some(!frozen),
                _ => None,
            }
        })
    }

    /// Returns the settings of the cluster.
    pub fn settings(&self) -> Pending<ClusterSettings> {
        // The settings come with every page of the list of nodes, so request the page after the last node.
        self.query(Query::Nodes(NodeId::MAX), ConsistencyLevel::Linearizable, |response| match response {
            QueryResponse::Nodes { settings, .. } => Some(settings),
            _ => None,
        })
    }

    /// Sets how long a node may be offline before its replicas are re-replicated to other nodes (15 s to 7 days, or
    /// zero for never), and the disk usage above which replicas are moved off a disk (30 to 100 percent). `None` leaves
    /// a setting unchanged.
    pub fn update_settings(
        &self,
        rereplicate_after: Option<Duration>,
        disk_high_percent: Option<u8>,
    ) -> Pending<u64> {
        self.command(Command::SetClusterSettings {
            rereplicate_after_ms: rereplicate_after.map(millis),
            disk_high_percent,
        })
    }

    /// Starts a maintenance window in which these nodes may be offline without their replicas being moved. A duration
    /// of zero ends the window.
    pub fn set_maintenance(&self, nodes: Vec<NodeId>, duration: Duration) -> Pending<u64> {
        self.command(Command::SetMaintenance { nodes, duration_ms: millis(duration) })
    }

    /// Returns the nodes with their topology, disks and flags, such as drained or leaving. The node of a single-node
    /// cluster is not listed until a flag has been set on it.
    pub fn nodes(&self) -> Pending<Vec<NodeView>> {
        self.query_all(Query::Nodes(NodeId(0)), |response| match response {
            QueryResponse::Nodes { nodes, next, .. } => Some((nodes, next.map(Query::Nodes))),
            _ => None,
        })
    }

    /// Returns the nodes whose disks are full, according to one node's local state. These nodes get no new replicas.
    pub fn full_nodes(&self) -> Pending<Vec<NodeId>> {
        self.query(Query::FullNodes, ConsistencyLevel::Local, |response| match response {
            QueryResponse::FullNodes(nodes) => Some(nodes),
            _ => None,
        })
    }

    /// Drains a node, or ends its drain. A drained node gives up its replicas and leaderships as far as other nodes can
    /// take them. Returns the version of the partition map.
    pub fn drain(&self, node: NodeId, drained: bool) -> Pending<u64> {
        self.command(Command::Drain { node, drained })
    }

    /// Removes a node from the cluster as soon as it holds no replicas.
    pub fn remove(&self, node: NodeId) -> Pending<u64> {
        self.command(Command::Remove { node, force: false })
    }

    /// Removes a node even if that leaves partitions with too few replicas.
    pub fn remove_by_force(&self, node: NodeId) -> Pending<u64> {
        self.command(Command::Remove { node, force: true })
    }

    /// Returns how many replicas a node hosts, and how many of them must still be replaced.
    pub fn progress(&self, node: NodeId) -> Pending<NodeProgress> {
        self.query(Query::Progress(node), ConsistencyLevel::Linearizable, |response| match response {
            QueryResponse::Progress(progress) => Some(progress),
            _ => None,
        })
    }

    /// Moves the replica of a partition from one node to another. The cluster may move it again to balance the load:
    /// see [`ConsistentCore::set_balancing`].
    pub fn move_replica(&self, partition: PartitionId, from: NodeId, to: NodeId) -> Pending<u64> {
        self.command(Command::Move { partition, from, to })
    }

    /// Declares that a partition no longer feeds an application's state machine, so that moves, trims and backups stop
    /// protecting that state. If a replica still runs a state machine, it registers the partition as having one again.
    pub fn forget_state(&self, partition: PartitionId) -> Pending<u64> {
        self.command(Command::ForgetStateMachine(partition))
    }

    /// Cancels the move of a partition.
    pub fn cancel_move(&self, partition: PartitionId) -> Pending<u64> {
        self.command(Command::CancelMove(partition))
    }

    /// Sets whether missing replicas are replaced and whether replicas move to balance the load. With balancing off,
    /// replicas only move off drained nodes.
    pub fn set_balancing(&self, enabled: bool) -> Pending<u64> {
        self.command(Command::Freeze(!enabled))
    }

    /// Makes the core skip an entry that its state machine fails to apply, together with all commands appended after it
    /// so far. The nodes report the index of that entry in the [`waits`](crate::status::NodeStatus::waits) field of
    /// their status. The command is rejected unless the leader has failed at that entry.
    ///
    /// Use this only if no node has applied the entry. A node that has applied it replaces its state with that of the
    /// other nodes.
    pub fn skip_entry(&self, entry: Index) -> Pending<u64> {
        self.command(Command::Skip(entry))
    }

    /// Sends one query. `extract` returns the result, or `None` for a response of the wrong kind.
    pub(crate) fn query<T: 'static>(
        &self,
        query: Query,
        consistency: ConsistencyLevel,
        extract: fn(QueryResponse) -> Option<T>,
    ) -> Pending<T> {
        let client = self.client.clone();
        Pending::from_future(async move {
            extract(send_query(&client, &query, consistency, Target::Leader).await?)
                .ok_or_else(Error::unexpected_reply)
        })
    }

    /// Fetches all pages of a list. `extract` returns the items in a response and the query for the next page, or
    /// `None` for a response of the wrong kind.
    pub(crate) fn query_all<T: Send + 'static>(
        &self,
        first_query: Query,
        extract: impl Fn(QueryResponse) -> Option<(Vec<T>, Option<Query>)> + Send + 'static,
    ) -> Pending<Vec<T>> {
        self.query_all_at((ConsistencyLevel::Linearizable, Target::Leader), first_query, extract)
    }

    /// Like `query_all`, but at the given consistency level and target node.
    fn query_all_at<T: Send + 'static>(
        &self,
        (consistency, target): (ConsistencyLevel, Target),
        first_query: Query,
        extract: impl Fn(QueryResponse) -> Option<(Vec<T>, Option<Query>)> + Send + 'static,
    ) -> Pending<Vec<T>> {
        let client = self.client.clone();
        Pending::from_future(async move {
            let mut items = Vec::new();
            let mut pending_query = Some(first_query);
            while let Some(query) = pending_query {
                let response = send_query(&client, &query, consistency, target.clone()).await?;
                let (page, next_query) = extract(response).ok_or_else(Error::unexpected_reply)?;
                items.extend(page);
                pending_query = next_query;
            }
            Ok(items)
        })
    }

    /// Executes a command, and returns the resulting version.
    pub(crate) fn command(&self, command: Command) -> Pending<u64> {
        let core = self.clone();
        Pending::from_future(async move {
            match core.execute(command).await? {
                Outcome::Done { version } => Ok(version),
                _ => Err(Error::unexpected_reply()),
            }
        })
    }

    /// Executes a command, and returns its outcome. A rejection becomes an error, and `NotYet` becomes
    /// [`RequestError::Unavailable`]. A command that is safe to repeat is retried if its outcome is unknown.
    #[doc(hidden)]
    pub async fn execute(&self, command: Command) -> Result<Outcome, Error> {
        let mut earlier_error = None;
        for _ in 0..ATTEMPTS_MAX {
            let error = match self.execute_once(command.clone()).await {
                Ok(None) => unknown_outcome_error(),
                Ok(Some(Outcome::Rejected(reason))) => rejection_error(reason),
                Ok(Some(Outcome::NotYet(reason))) => {
                    Error::Rejected(RequestError::unavailable(UnavailableReason::Other, reason))
                }
                Ok(Some(outcome)) => return Ok(outcome),
                Err(error) => error,
            };
            if error.outcome() != RequestOutcome::Unknown || !command.is_retryable() {
                // An earlier attempt may still have taken effect, so its unknown outcome takes precedence.
                return Err(earlier_error.unwrap_or(error));
            }
            earlier_error = Some(error);
        }
        let reason = "the consistent core did not respond, but the change may still take effect. Check `tidelog health`, and then retry";
        Err(Error::Unknown { reason: reason.into() })
    }

    /// Sends a command once. Returns `None` if the command is in the log but the node does not know its outcome.
    pub(crate) fn execute_once(&self, command: Command) -> Pending<Option<Outcome>> {
        let client = self.client.clone();
        Pending::from_future(async move {
            let reply = client.request(ClientRequest::command(&command)).await?;
            let Reply::Appended { results, .. } = reply else { return Err(Error::unexpected_reply()) };
            results
                .last()
                .ok()
                .map(|result| Outcome::decode(&result).ok_or_else(Error::unexpected_reply))
                .transpose()
        })
    }
}

pub(crate) async fn send_query(
    client: &Client,
    query: &Query,
    consistency: ConsistencyLevel,
    target: Target,
) -> Result<QueryResponse, Error> {
    let request = ClientRequest::query(PartitionId::CORE, query.encode(), consistency).at(target);
    match client.request(request).await? {
        Reply::QueryResult { result: response } => {
            QueryResponse::decode(&response).ok_or_else(Error::unexpected_reply)
        }
        _ => Err(Error::unexpected_reply()),
    }
}

/// Sends a long-poll query that waits up to [`LONG_POLL_WAIT`] for a result. Returns `None` if there is no result yet.
pub(crate) async fn long_poll(client: &Client, query: Query) -> Result<Option<QueryResponse>, Error> {
    let request = ClientRequest::query(PartitionId::CORE, query.encode(), ConsistencyLevel::Linearizable);
    match client.request(request.wait_for_result(LONG_POLL_WAIT)).await? {
        Reply::QueryResult { result: response } if response.is_empty() => Ok(None),
        Reply::QueryResult { result: response } => {
            QueryResponse::decode(&response).ok_or_else(Error::unexpected_reply).map(Some)
        }
        _ => Err(Error::unexpected_reply()),
    }
}

pub(crate) fn rejection_error(reason: String) -> Error {
    Error::Rejected(RequestError::invalid(InvalidReason::NotPermitted, reason))
}

/// Returns the error for a command that is in the log with an unknown outcome.
pub(crate) fn unknown_outcome_error() -> Error {
    Error::Unknown {
        reason: "the metadata change was committed, but the leader changed or could not apply it. Check whether it took effect before you retry".into(),
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
