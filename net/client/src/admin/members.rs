//! Adding, removing, replacing and draining nodes.
//!
//! Each call submits a request to the consistent core, and then only polls its progress. The core carries out the
//! request even if the caller goes away. Submitting the same request again changes nothing, so an interrupted call can
//! simply be repeated.

use super::{Admin, Nodes, format_nodes, node_set};
use crate::consistent_core::rejection_error;
use crate::placement::NodeProgress;
use crate::reads::Target;
use crate::status::NodeStatus;
use crate::{Client, ClientRequest, Error, NodeId, PartitionId, Pending, Reply, RequestError};
use core::pin::Pin;
use core::sync::atomic::{AtomicBool, Ordering};
use core::task::Poll;
use core::time::Duration;
use tidelog_metadata::Command;
use tidelog_protocol::{AdminReply, AdmissionId, ReplicaRole};
use tidelog_types::{Address, Monotonic};

/// The interval between two polls of a change in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An admission gets at least this much time, because a later call cannot use this call's lookup of the node.
const ADMISSION_TIME_MIN: Duration = Duration::from_secs(1);
/// The minimum timeout of a single request.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The maximum timeout of a single request.
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// The state of a membership change or drain that has not finished.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ChangeProgress {
    /// A description of what the change is waiting for.
    pub reason: String,
    /// The number of replicas and leaderships that have yet to move, if it is known.
    pub remaining: Option<u64>,
    /// The bytes of those replicas, or 0 if they are small or not known.
    pub remaining_bytes: u64,
    /// The progress of a drain, if it is known.
    pub drain: Option<DrainProgress>,
}

/// The progress of a drain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DrainProgress {
    /// The number of partitions that the node leads.
    pub leaderships: u64,
    /// The number of its replicas that other nodes can take. `None` if the drain does not move replicas.
    pub movable_replicas: Option<u64>,
    /// The number of its replicas that no other node can take. `None` if the drain does not move replicas.
    pub unmovable_replicas: Option<u64>,
}

/// Whether a node can leave its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RemovalCheck {
    /// The other nodes can take all of its replicas.
    Possible,
    /// The node is not a member and hosts no replicas. Contains the version of the partition map.
    NotMember(u64),
    /// It is the last node that is not drained.
    LastNode,
    /// Some partitions would have fewer replicas than their logs are configured for.
    TooFewNodes {
        /// The highest replication factor among the node's partitions.
        replicas: usize,
        /// The nodes that could host the replicas: one other undrained node per host, because a partition's replicas
        /// must be on different hosts.
        others: Nodes,
    },
}

impl RemovalCheck {
    /// Describes why `node` cannot leave, taking `force` into account. Returns `None` if it can leave.
    pub fn obstacle(&self, node: NodeId, force: bool) -> Option<String> {
        match self {
            RemovalCheck::LastNode => Some(format!(
                "node {node} cannot be removed, because it is the last node that is not drained"
            )),
            RemovalCheck::TooFewNodes { replicas, others } if !force => Some(format!(
                "a partition of node {node} has {replicas} replicas, and only {} on different hosts could hold them without node {node}: {}",
                pluralize(others.len() as u64, "node"),
                format_nodes(others)
            )),
            _ => None,
        }
    }
}

impl Admin {
    /// Admits a new node that was started with `Config::joins` set, and so waits at `address` to join a cluster.
    /// Resolves when the node is a member. It then gets its share of the partitions automatically.
    pub fn add(&self, node: NodeId, address: Address) -> Pending<NodeProgress> {
        let replaces = false;
        Pending::from_future(self.start_call().admit(node, address, replaces))
    }

    /// Admits a node that is waiting at `address` with an empty data directory, in place of the directory that it has
    /// lost. Resolves when all of its replicas are voters again.
    pub fn replace(&self, node: NodeId, address: Address) -> Pending<NodeProgress> {
        let replaces = true;
        Pending::from_future(self.start_call().admit(node, address, replaces))
    }

    /// Checks whether a node could be removed, without changing anything.
    pub fn check_removal(&self, node: NodeId) -> Pending<RemovalCheck> {
        let call = self.start_call();
        Pending::from_future(async move { call.check_removal(node).await })
    }

    /// Moves the replicas of a node to other nodes, and resolves when the node has left the cluster. The node may be
    /// down. With `force`, partitions continue with fewer replicas if there are too few nodes. Returns the version of
    /// the partition map.
    pub fn remove(&self, node: NodeId, force: bool) -> Pending<u64> {
        Pending::from_future(self.start_call().remove(node, force))
    }

    /// Drains a node, and resolves when it leads no partition and hosts no replica that another node can take. With
    /// `keeps_replicas`, the node only gives up its leaderships, until it is restarted. Draining the last undrained
    /// node is rejected.
    pub fn drain(&self, node: NodeId, keeps_replicas: bool) -> Pending<DrainProgress> {
        let drained = true;
        let moves_replicas = !keeps_replicas;
        Pending::from_future(self.start_call().drain(node, drained, moves_replicas))
    }

    /// Lets a drained node lead and host partitions again.
    pub fn undrain(&self, node: NodeId) -> Pending<DrainProgress> {
        let drained = false;
        let moves_replicas = true;
        Pending::from_future(self.start_call().drain(node, drained, moves_replicas))
    }

    fn start_call(&self) -> AdminCall {
        AdminCall { admin: self.clone(), deadline: self.client.shared.clock.now().after(self.timeout) }
    }
}

/// The reason why one attempt of a step, which `AdminCall::retry` repeats, has not completed the step.
enum StepFailure {
    Retry(ChangeProgress),
    Fatal(Error),
}

impl From<Error> for StepFailure {
    fn from(error: Error) -> StepFailure {
        match error {
            Error::Rejected(RequestError::MembersUnchanged { retryable: true, reason, .. }) => {
                retry_later(reason)
            }
            Error::Rejected(RequestError::MembersUnchanged { reason, .. }) => {
                StepFailure::Fatal(rejection_error(reason))
            }
            Error::Rejected(RequestError::Invalid { .. } | RequestError::Denied { .. }) => {
                StepFailure::Fatal(error)
            }
            error => retry_later(format!("the consistent core is unavailable: {error}")),
        }
    }
}

fn retry_later(reason: String) -> StepFailure {
    StepFailure::Retry(ChangeProgress { reason, remaining: None, remaining_bytes: 0, drain: None })
}

fn still_moving(remaining: u64, remaining_bytes: u64, reason: String) -> StepFailure {
    StepFailure::Retry(ChangeProgress { reason, remaining: Some(remaining), remaining_bytes, drain: None })
}

fn pluralize(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// The members of the consistent core, which are the nodes of the cluster.
struct CoreMembers {
    /// The voters, including the outgoing ones of a joint configuration.
    voters: Nodes,
    /// The voters and the learners.
    all: Nodes,
    /// The replication factor with which the cluster's first log, `default`, was created.
    replication: usize,
}

/// One call of an `Admin` method. All of its requests share one deadline.
struct AdminCall {
    admin: Admin,
    deadline: Monotonic,
}

impl AdminCall {
    /// Returns a client whose requests time out by the call's deadline. Each request gets at least one second, so every
    /// call makes at least one attempt.
    fn client(&self) -> Client {
        let client = &self.admin.client;
        client.with_timeout(
            self.deadline.since(client.shared.clock.now()).clamp(REQUEST_TIMEOUT_MIN, REQUEST_TIMEOUT_MAX),
        )
    }

    async fn request(&self, request: ClientRequest) -> Result<Reply, Error> {
        self.client().request(request).await
    }

    /// Repeats a step until it succeeds, fails fatally, or the deadline passes.
    async fn retry<T, F: Future<Output = Result<T, StepFailure>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T, Error> {
        let clock = &self.admin.client.shared.clock;
        loop {
            let progress = match step().await {
                Ok(value) => return Ok(value),
                Err(StepFailure::Fatal(error)) => return Err(error),
                Err(StepFailure::Retry(progress)) => progress,
            };
            (self.admin.on_progress)(&progress);
            if clock.now() >= self.deadline {
                return Err(Error::Unknown { reason: progress.reason });
            }
            clock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Submits a command to the core, and returns the resulting version of the partition map. The command is not
    /// retried after an unknown outcome, because a retry could undo a later command.
    async fn submit(&self, command: Command) -> Result<u64, Error> {
        self.retry(|| async {
            match self.client().consistent_core().command(command.clone()).await {
                Err(unknown @ Error::Unknown { .. }) => Err(StepFailure::Fatal(unknown)),
                version => Ok(version?),
            }
        })
        .await
    }

    /// Submits a command for `node`, and for every other node that `Admin::with_group` has named.
    async fn submit_for_group(
        &self,
        node: NodeId,
        command: impl Fn(NodeId) -> Command,
    ) -> Result<u64, Error> {
        for other in self.admin.group.iter().filter(|other| **other != node) {
            self.submit(command(*other)).await?;
        }
        self.submit(command(node)).await
    }

    /// Asks the core how many replicas a node has, and how many it still has to restore.
    async fn progress(&self, node: NodeId) -> Result<NodeProgress, StepFailure> {
        Ok(self.client().consistent_core().progress(node).await?)
    }

    /// Returns the replication factor of each partition that a node hosts or is about to get.
    async fn replication_factors(&self, node: NodeId) -> Result<Vec<usize>, StepFailure> {
        let mut partitions = self.client().consistent_core().partitions().await?;
        partitions.retain(|partition| {
            partition.members.contains(node)
                || partition.move_request.as_ref().is_some_and(|request| request.to.contains(node))
        });
        Ok(partitions.iter().map(|partition| partition.replicas as usize).collect())
    }

    /// Returns the status of each node that responds. A status lists the node's replicas in pages, and only the page
    /// that begins with its replica of the core is fetched. May stop early once a status satisfies `is_enough`.
    async fn statuses(&self, is_enough: fn(&NodeStatus) -> bool) -> Vec<NodeStatus> {
        let client = self.admin.client.with_timeout(REQUEST_TIMEOUT_MIN);
        let request_status = |target| client.status_from(target, PartitionId::CORE);
        let known_nodes = client.nodes();
        let seeds = client.seeds.iter().filter(|seed| !known_nodes.values().any(|address| address == *seed));
        // Ask every node that the client knows, and every seed address that belongs to none of them.
        let targets =
            seeds.cloned().map(Target::Address).chain(known_nodes.keys().copied().map(Target::Node));
        let mut pending: Vec<_> = targets.map(request_status).collect();
        let mut statuses: Vec<NodeStatus> = Vec::new();
        // A node that is down must not delay the others.
        std::future::poll_fn(|cx| {
            let mut index = 0;
            while let Some(response) = pending.get_mut(index) {
                let Poll::Ready(response) = Pin::new(response).poll(cx) else {
                    index += 1;
                    continue;
                };
                drop(pending.swap_remove(index));
                let Some(status) =
                    response.ok().filter(|status| statuses.iter().all(|earlier| earlier.node != status.node))
                else {
                    continue;
                };
                // Also ask the core's leader, if the client does not know it yet.
                let leader = status.partitions.first().and_then(|core| core.leader);
                pending.extend(
                    leader
                        .filter(|leader| !known_nodes.contains_key(leader))
                        .map(Target::Node)
                        .map(request_status),
                );
                statuses.push(status);
            }
            if pending.is_empty() || statuses.iter().any(is_enough) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        statuses
    }

    async fn core_members(&self) -> Result<CoreMembers, StepFailure> {
        let is_leader = |status: &NodeStatus| {
            status.partitions.first().is_some_and(|core| core.role == ReplicaRole::Leader)
        };
        let Some(leader) = self.statuses(is_leader).await.into_iter().find(is_leader) else {
            return Err(retry_later("the consistent core has no reachable leader".into()));
        };
        let core = &leader.partitions[0];
        let voters = node_set(core.voters.iter().chain(&core.outgoing));
        Ok(CoreMembers {
            all: &voters | &node_set(&core.learners),
            voters,
            replication: leader.replication as usize,
        })
    }

    /// Returns the nodes that could take over the replicas of `node`: one other undrained node per host. Returns `None`
    /// if `node` is not a member and hosts no replicas.
    async fn eligible_successors(&self, node: NodeId) -> Result<Option<Nodes>, StepFailure> {
        let mut others = self.core_members().await?.all;
        // After the core was recovered from a loss of quorum, a lost node is no longer a member, but still has replicas
        // assigned to it.
        if !others.remove(&node.get()) && self.progress(node).await?.partitions == 0 {
            return Ok(None);
        }
        let nodes = self.client().consistent_core().nodes().await?;
        let mut hosts = std::collections::BTreeSet::new();
        for candidate in &nodes {
            let is_ineligible = candidate.drained
                || candidate.leaving
                || self.admin.group.contains(&candidate.node)
                || !others.contains(&candidate.node.get());
            if is_ineligible || !candidate.topology.host.is_empty() && !hosts.insert(&candidate.topology.host)
            {
                others.remove(&candidate.node.get());
            }
        }
        Ok(Some(others))
    }

    /// Admits a node, and waits until it has restored the replicas of the data directory that it `replaces`, if any.
    async fn admit(mut self, node: NodeId, address: Address, replaces: bool) -> Result<NodeProgress, Error> {
        let clock = &self.admin.client.shared.clock;
        let admission = AdmissionId(clock.unique_id());
        self.deadline = self.deadline.max(clock.now().after(ADMISSION_TIME_MIN));
        let was_admitted = AtomicBool::new(false);
        self.retry(|| async {
            // The admission is repeated at each poll, because the node may lose its new data directory too, and must
            // then be admitted again.
            let request = ClientRequest::admit_as(admission, node, address.clone(), replaces);
            let result = self.request(request).await.map(drop).map_err(StepFailure::from);
            // The leader looks the node up again every few seconds, and rejects the request meanwhile. That is not
            // worth reporting unless it lasts.
            let is_routine = was_admitted.swap(result.is_ok(), Ordering::Relaxed)
                && matches!(result, Err(StepFailure::Retry(_)));
            let result = if is_routine { result } else { Ok(result?) };
            match self.progress(node).await? {
                progress @ NodeProgress { lost_partitions: 0, .. } => result.map(|()| progress),
                NodeProgress { lost_partitions: lost, partitions: total, lost_bytes, .. } => {
                    Err(still_moving(
                        lost,
                        lost_bytes,
                        format!("node {node} is still missing {lost} of its {}", pluralize(total, "replica")),
                    ))
                }
            }
        })
        .await
    }

    async fn check_removal(&self, node: NodeId) -> Result<RemovalCheck, Error> {
        self.retry(|| async {
            let Some(others) = self.eligible_successors(node).await? else {
                return Ok(RemovalCheck::NotMember(self.progress(node).await?.version));
            };
            Ok(match self.replication_factors(node).await?.into_iter().max() {
                _ if others.is_empty() => RemovalCheck::LastNode,
                Some(replicas) if replicas > others.len() => RemovalCheck::TooFewNodes { replicas, others },
                _ => RemovalCheck::Possible,
            })
        })
        .await
    }

    async fn remove(self, node: NodeId, force: bool) -> Result<u64, Error> {
        match self.check_removal(node).await? {
            RemovalCheck::NotMember(version) => return Ok(version),
            check => check.obstacle(node, force).map_or(Ok(()), |reason| Err(rejection_error(reason)))?,
        }
        let version = self.submit_for_group(node, |node| Command::Remove { node, force }).await?;
        self.retry(|| async {
            let NodeProgress { partitions: replicas, bytes: replica_bytes, .. } = self.progress(node).await?;
            match replicas {
                0 if self.core_members().await?.all.contains(&node.get()) => {
                    Err(still_moving(0, 0, format!("node {node} is still a member of the consistent core")))
                }
                0 => Ok(version),
                replicas => Err(still_moving(
                    replicas,
                    replica_bytes,
                    format!("node {node} still holds {}", pluralize(replicas, "partition")),
                )),
            }
        })
        .await
    }

    /// Drains a node, or undrains it if `drained` is false. The core records the change only if `moves_replicas` is
    /// set. Each poll also tells the node itself, so a node that restarts meanwhile is drained again.
    async fn drain(self, node: NodeId, drained: bool, moves_replicas: bool) -> Result<DrainProgress, Error> {
        let successors = self.retry(|| self.count_successors(node, moves_replicas)).await?;
        if drained && successors == 0 {
            return Err(rejection_error(format!(
                "node {node} is not drained: no other node could take over its partitions"
            )));
        } else if moves_replicas {
            self.submit_for_group(node, |node| Command::Drain { node, drained }).await?;
        }
        self.retry(|| async {
            let leaderships = match self.request(ClientRequest::drain(node, drained)).await {
                Ok(Reply::Admin(AdminReply::Drained { partitions_led: leaderships })) => leaderships,
                Ok(_) => return Err(StepFailure::Fatal(Error::unexpected_reply())),
                Err(error) if error.is_denied() => return Err(StepFailure::Fatal(error)),
                // A node that is down leads nothing.
                Err(_) if moves_replicas => 0,
                Err(error) => return Err(retry_later(error.to_string())),
            };
            let mut progress =
                DrainProgress { leaderships, movable_replicas: None, unmovable_replicas: None };
            let mut remaining_bytes = 0;
            if moves_replicas && drained {
                // A replica stays if its partition has more replicas than there are hosts for them.
                let unmovable = self
                    .replication_factors(node)
                    .await?
                    .iter()
                    .filter(|factor| **factor > successors)
                    .count() as u64;
                let NodeProgress { partitions: replicas, bytes: replica_bytes, .. } =
                    self.progress(node).await?;
                (progress.movable_replicas, progress.unmovable_replicas) =
                    (Some(replicas.saturating_sub(unmovable)), Some(unmovable));
                remaining_bytes = if unmovable == 0 { replica_bytes } else { 0 };
            }
            let reason = match progress.movable_replicas {
                _ if !drained => return Ok(progress),
                Some(replicas @ 1..) => format!("node {node} still holds {}", pluralize(replicas, "replica")),
                _ if leaderships > 0 => {
                    format!("node {node} still leads {}", pluralize(leaderships, "partition"))
                }
                _ if moves_replicas && self.has_transferable_vote(node, successors).await? => {
                    format!("node {node} still has a vote in the consistent core")
                }
                _ => return Ok(progress),
            };
            Err(StepFailure::Retry(ChangeProgress {
                reason,
                remaining: Some(leaderships + progress.movable_replicas.unwrap_or(0)),
                remaining_bytes,
                drain: Some(progress),
            }))
        })
        .await
    }

    /// Counts the nodes that could take over the leaderships of `node`, or its replicas if `moves_replicas` is set.
    async fn count_successors(&self, node: NodeId, moves_replicas: bool) -> Result<usize, StepFailure> {
        if moves_replicas {
            let others = self.eligible_successors(node).await?;
            return Ok(others
                .ok_or_else(|| rejection_error(format!("node {node} is not a member of the cluster")))?
                .len());
        }
        match &self.statuses(|_| false).await[..] {
            [] => Err(retry_later("no node of the cluster is reachable".into())),
            nodes => Ok(nodes.iter().filter(|other| other.node != node && !other.drained).count()),
        }
    }

    /// Whether `node` is still a voter of the core, although there are enough `successors` to provide all voters
    /// without it. Three are enough, because a core with five voters shrinks to three if necessary. The core does not
    /// shrink if the cluster was created with five or more replicas, and then needs five successors.
    async fn has_transferable_vote(&self, node: NodeId, successors: usize) -> Result<bool, StepFailure> {
        let core = self.core_members().await?;
        let seats = if core.replication >= 5 && core.voters.len() > 3 { 5 } else { 3 };
        Ok(successors >= seats && core.voters.contains(&node.get()))
    }
}
