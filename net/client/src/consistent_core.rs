//! [`ConsistentCore`]: the nodes of a cluster, and where its partitions are.

use crate::reads::Target;
use crate::{Client, ClientRequest, Error, Pending};
use core::time::Duration;
use tidelog_metadata::{
    Account, AccountChange, Answer, ClusterSettings, Command, NodeProgress, NodeView, Outcome, PartitionView,
    Query,
};
use tidelog_protocol::{InvalidReason, Level, Outcome as Effect, Reply, RequestError, UnavailableReason};
use tidelog_types::{Index, NodeId, PartitionId, PrincipalId};

/// The most attempts for a [repeatable](Command::is_repeatable) command whose outcome is unknown.
const TRIES: usize = 4;
/// The longest wait of one query at a node. The node must reach the leader for each query, so the client leaves an
/// isolated node after twice this time.
const ASKED_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The consistent core of a cluster: see [`Client::consistent_core`].
///
/// A change of a key, an account, a node or a move is made at most once. After [`Error::Unknown`], look at the state.
#[derive(Clone, Debug)]
pub struct ConsistentCore {
    pub(crate) client: Client,
}

impl ConsistentCore {
    /// Returns every partition, with the nodes that hold it and any move in progress.
    pub fn partitions(&self) -> Pending<Vec<PartitionView>> {
        self.partitions_at(Level::Linearizable, Target::Leader)
    }

    /// Returns all partitions from one node's copy of the map, which may be stale. Works while the core has no
    /// majority.
    pub fn partitions_known(&self) -> Pending<Vec<PartitionView>> {
        self.partitions_at(Level::Local, Target::Leader)
    }

    /// All partitions, from this node's copy of the map. The copy may be old.
    pub fn partitions_known_by(&self, node: NodeId) -> Pending<Vec<PartitionView>> {
        self.partitions_at(Level::Local, Target::Node(node))
    }

    /// The fates of up to 1,024 partitions in this node's copy of the catalog.
    pub(crate) fn lifecycles_known_by(
        &self,
        node: NodeId,
        ids: Vec<PartitionId>,
    ) -> Pending<Vec<tidelog_metadata::PartitionLifecycle>> {
        self.all_at((Level::Local, Target::Node(node)), Query::Fates(ids), |answer| match answer {
            Answer::Fates(fates) => Some((fates, None)),
            _ => None,
        })
    }

    /// The rights and quotas of all clients, in no particular order. This needs the right `admin`.
    pub fn accounts(&self) -> Pending<Vec<Account>> {
        self.all(Query::Accounts(PrincipalId::NONE), |answer| match answer {
            Answer::Accounts { accounts, next } => Some((accounts, next.map(Query::Accounts))),
            _ => None,
        })
    }

    /// Changes the rights or the quotas of a client. A node enforces the change once the `map_version` of its status has
    /// reached the returned version.
    pub fn change_account(&self, name: &str, change: AccountChange) -> Pending<u64> {
        self.command(Command::Account { name: name.into(), change })
    }

    fn partitions_at(&self, level: Level, target: Target) -> Pending<Vec<PartitionView>> {
        self.all_at((level, target), Query::Partitions(PartitionId(0)), |answer| match answer {
            Answer::Partitions { partitions, next, .. } => Some((partitions, next.map(Query::Partitions))),
            _ => None,
        })
    }

    /// Returns whether partitions move to balance the load: see [`ConsistentCore::set_balancing`].
    pub fn is_balancing(&self) -> Pending<bool> {
        self.query(Query::Partitions(PartitionId(0)), Level::Linearizable, |answer| match answer {
            Answer::Partitions { frozen, .. } => Some(!frozen),
            _ => None,
        })
    }

    /// Returns the settings of the cluster.
    pub fn settings(&self) -> Pending<ClusterSettings> {
        self.query(Query::Nodes(NodeId::MAX), Level::Linearizable, |answer| match answer {
            Answer::Nodes { settings, .. } => Some(settings),
            _ => None,
        })
    }

    /// Sets the absence after which a node's replicas move to other nodes (15 s to 7 days, or zero for never), and the usage
    /// above which replicas leave a disk (30 to 100 percent). `None` keeps a setting.
    pub fn set(&self, heal_after: Option<Duration>, disk_high_percent: Option<u8>) -> Pending<u64> {
        self.command(Command::Set { heal_after_ms: heal_after.map(millis), disk_high_percent })
    }

    /// Announces that nodes may be away for this time, so that their replicas stay. Zero ends a maintenance.
    pub fn maintain(&self, nodes: Vec<NodeId>, time: Duration) -> Pending<u64> {
        self.command(Command::Maintain { nodes, time_ms: millis(time) })
    }

    /// Returns the nodes with their sites, disks and marks. A single node that nobody has marked is not listed.
    pub fn nodes(&self) -> Pending<Vec<NodeView>> {
        self.all(Query::Nodes(NodeId(0)), |answer| match answer {
            Answer::Nodes { nodes, next, .. } => Some((nodes, next.map(Query::Nodes))),
            _ => None,
        })
    }

    /// Returns the nodes whose disks are full, from one node's local state. They get no new replicas.
    pub fn full_nodes(&self) -> Pending<Vec<NodeId>> {
        self.query(Query::FullNodes, Level::Local, |answer| match answer {
            Answer::FullNodes(nodes) => Some(nodes),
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

    /// Returns how many replicas a node holds, and how many of them must still be replaced.
    pub fn progress(&self, node: NodeId) -> Pending<NodeProgress> {
        self.query(Query::Progress(node), Level::Linearizable, |answer| match answer {
            Answer::Progress(progress) => Some(progress),
            _ => None,
        })
    }

    /// Moves the replica of a partition from one node to another. The cluster may move it again to balance the load:
    /// see [`ConsistentCore::set_balancing`].
    pub fn move_replica(&self, partition: PartitionId, from: NodeId, to: NodeId) -> Pending<u64> {
        self.command(Command::Move { partition, from, to })
    }

    /// Declares that a partition no longer feeds a state machine, so that moves, trims and backups stop protecting its state.
    /// A replica that still runs a state machine reports it again.
    pub fn forget_state(&self, partition: PartitionId) -> Pending<u64> {
        self.command(Command::ForgetState(partition))
    }

    /// Cancels the move of a partition.
    pub fn cancel_move(&self, partition: PartitionId) -> Pending<u64> {
        self.command(Command::Cancel(partition))
    }

    /// Sets whether partitions get missing replicas and move to balance the load. With balancing off, they only leave
    /// drained nodes.
    pub fn set_balancing(&self, balances: bool) -> Pending<u64> {
        self.command(Command::Freeze(!balances))
    }

    /// Makes the core skip an entry that its state machine fails to apply, and all commands appended after it so far.
    /// The [waits](crate::status::NodeStatus::waits) of the nodes name the entry. The command is refused unless the leader has
    /// failed at that entry.
    ///
    /// Use it only if no node has applied the entry. A node that has applied it replaces its state with that of the
    /// others.
    pub fn skip_entry(&self, entry: Index) -> Pending<u64> {
        self.command(Command::Skip(entry))
    }

    /// Sends one query. `part` returns the result, or `None` for an answer of the wrong kind.
    pub(crate) fn query<T: 'static>(
        &self,
        query: Query,
        level: Level,
        part: fn(Answer) -> Option<T>,
    ) -> Pending<T> {
        let client = self.client.clone();
        Pending::from_future(async move {
            part(ask(&client, &query, level, Target::Leader).await?).ok_or_else(Error::mismatched)
        })
    }

    /// Fetches all pages of a list. `part` returns the items of an answer and the query for the next page, or `None`
    /// for an answer of the wrong kind.
    pub(crate) fn all<T: Send + 'static>(
        &self,
        first: Query,
        part: impl Fn(Answer) -> Option<(Vec<T>, Option<Query>)> + Send + 'static,
    ) -> Pending<Vec<T>> {
        self.all_at((Level::Linearizable, Target::Leader), first, part)
    }

    fn all_at<T: Send + 'static>(
        &self,
        (level, target): (Level, Target),
        first: Query,
        part: impl Fn(Answer) -> Option<(Vec<T>, Option<Query>)> + Send + 'static,
    ) -> Pending<Vec<T>> {
        let client = self.client.clone();
        Pending::from_future(async move {
            let (mut all, mut next) = (Vec::new(), Some(first));
            while let Some(query) = next {
                let answer = ask(&client, &query, level, target.clone()).await?;
                let (found, rest) = part(answer).ok_or_else(Error::mismatched)?;
                all.extend(found);
                next = rest;
            }
            Ok(all)
        })
    }

    /// Runs a command, and returns the version after it.
    pub(crate) fn command(&self, command: Command) -> Pending<u64> {
        let core = self.clone();
        Pending::from_future(async move {
            match core.outcome(command).await? {
                Outcome::Done { version } => Ok(version),
                _ => Err(Error::mismatched()),
            }
        })
    }

    /// Runs a command, and returns its outcome. A refusal is an error, and `NotYet` becomes
    /// [`RequestError::Unavailable`].
    #[doc(hidden)]
    pub async fn outcome(&self, command: Command) -> Result<Outcome, Error> {
        let mut earlier = None;
        for _ in 0..TRIES {
            let error = match self.once(command.clone()).await {
                Ok(None) => unknown(),
                Ok(Some(Outcome::Refused(why))) => refused(why),
                Ok(Some(Outcome::NotYet(why))) => {
                    Error::Refused(RequestError::unavailable(UnavailableReason::Other, why))
                }
                Ok(Some(outcome)) => return Ok(outcome),
                Err(error) => error,
            };
            if error.outcome() != Effect::Unknown || !command.is_repeatable() {
                // This try does not undo what an earlier one may have done.
                return Err(earlier.unwrap_or(error));
            }
            earlier = Some(error);
        }
        let why = "the consistent core has not answered, and may still carry the command out. Check with `tidelog status` that a majority of its voters runs and has disk space. The command can be given again";
        Err(Error::Unknown { why: why.into() })
    }

    /// Sends a command once. Returns `None` if the command is in the log but the node does not know its outcome.
    pub(crate) fn once(&self, command: Command) -> Pending<Option<Outcome>> {
        let client = self.client.clone();
        Pending::from_future(async move {
            let reply = client.request(ClientRequest::command(&command)).await?;
            let Reply::Appended { result, .. } = reply else { return Err(Error::mismatched()) };
            result.ok().map(|result| Outcome::decode(&result).ok_or_else(Error::mismatched)).transpose()
        })
    }
}

pub(crate) async fn ask(
    client: &Client,
    query: &Query,
    level: Level,
    target: Target,
) -> Result<Answer, Error> {
    let request = ClientRequest::query(PartitionId::CORE, query.encode(), level).at(target);
    match client.request(request).await? {
        Reply::Answer { answer } => Answer::decode(&answer).ok_or_else(Error::mismatched),
        _ => Err(Error::mismatched()),
    }
}

/// Waits up to [`ASKED_AGAIN_AFTER`] for an answer. Returns `None` if there is none yet.
pub(crate) async fn await_answer(client: &Client, query: Query) -> Result<Option<Answer>, Error> {
    let request = ClientRequest::query(PartitionId::CORE, query.encode(), Level::Linearizable);
    match client.request(request.wait_for_answer(ASKED_AGAIN_AFTER)).await? {
        Reply::Answer { answer } if answer.is_empty() => Ok(None),
        Reply::Answer { answer } => Answer::decode(&answer).ok_or_else(Error::mismatched).map(Some),
        _ => Err(Error::mismatched()),
    }
}

pub(crate) fn refused(why: String) -> Error {
    Error::Refused(RequestError::invalid(InvalidReason::NotPermitted, why))
}

/// Returns the error for a command that is in the log with an unknown outcome.
pub(crate) fn unknown() -> Error {
    Error::Unknown {
        why: "the command is in the log of the consistent core, but its outcome is not known: another node leads since, or the command could not be applied. Look at the state, and at `tidelog status`".into(),
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
