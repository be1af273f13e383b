//! Nodes that join, leave, are replaced and are drained.
//!
//! Each call gives the consistent core an order, and then only watches. The core carries the order out, also if the caller
//! is gone. Giving the same order again changes nothing, so an interrupted call is simply repeated.

use super::{Admin, Nodes, names, numbers};
use crate::consistent_core::refused;
use crate::placement::NodeProgress;
use crate::reads::Target;
use crate::status::NodeStatus;
use crate::{Client, ClientRequest, Error, NodeId, PartitionId, Pending, Reply, RequestError};
use core::pin::Pin;
use core::task::Poll;
use core::time::Duration;
use tidelog_metadata::Command;
use tidelog_protocol::AdminReply;
use tidelog_protocol::ReplicaRole;
use tidelog_types::{Address, Monotonic};

/// The interval between two polls of a change in progress.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// The shortest and longest time of a single request.
const REQUEST: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

/// The state of a change that has not ended.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ChangeProgress {
    /// The obstacle, in words.
    pub why: String,
    /// The number of replicas and leaderships that have yet to move, if it is known.
    pub left: Option<u64>,
    /// The bytes of those replicas, or 0 if they are small or not known.
    pub left_bytes: u64,
    /// The progress of a drain, if it is known.
    pub drained: Option<DrainProgress>,
}

/// The progress of a drain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DrainProgress {
    /// The number of partitions that the node leads.
    pub leads: u64,
    /// The number of its replicas that other nodes can take. `None` if its replicas stay.
    pub holds: Option<u64>,
    /// The number of its replicas that no other node can take. `None` if its replicas stay.
    pub keeps: Option<u64>,
}

/// Whether a node can leave its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Removal {
    /// The other nodes can take all of its replicas.
    Possible,
    /// It is no member, and holds nothing. This is the version of the partition map.
    NoMember(u64),
    /// It is the last node that is not drained.
    Last,
    /// Some partitions would have fewer replicas than their logs ask for.
    TooFewNodes {
        /// The most replicas that one of its partitions asks for.
        replicas: usize,
        /// One node of each host that has another node which is not drained.
        others: Nodes,
    },
}

impl Removal {
    /// Describes why `node` cannot leave, with or without `force`. Returns `None` if nothing keeps it.
    pub fn obstacle(&self, node: NodeId, force: bool) -> Option<String> {
        match self {
            Removal::Last => {
                Some(format!("node {node} is the last node that is not drained, and cannot leave"))
            }
            Removal::TooFewNodes { replicas, others } if !force => Some(format!(
                "a partition of node {node} has {replicas} replicas, and only {} on different hosts could hold them without node {node}: {}",
                count(others.len() as u64, "node"),
                names(others)
            )),
            _ => None,
        }
    }
}

impl Admin {
    /// Admits a new node that waits at `address` with `Config::joins` set. Returns when it is a
    /// member. It then gets its share of the partitions by itself.
    pub fn add(&self, node: NodeId, address: Address) -> Pending<NodeProgress> {
        Pending::from_future(self.change().admit(node, address, false))
    }

    /// Admits a node that waits at `address` with an empty data directory, in place of the one that it has lost. Returns
    /// when all of its replicas vote again.
    pub fn replace(&self, node: NodeId, address: Address) -> Pending<NodeProgress> {
        Pending::from_future(self.change().admit(node, address, true))
    }

    /// Finds out whether a node could leave, and changes nothing.
    pub fn removal(&self, node: NodeId) -> Pending<Removal> {
        let change = self.change();
        Pending::from_future(async move { change.removal(node).await })
    }

    /// Moves the replicas of a node to other nodes, and returns when it has left the cluster. It may be down. With `force`,
    /// partitions go on with fewer replicas if there are too few nodes. Returns the version of the partition map.
    pub fn remove(&self, node: NodeId, force: bool) -> Pending<u64> {
        Pending::from_future(self.change().remove(node, force))
    }

    /// Returns when a node leads nothing and holds nothing that another node can take. With `keeps_replicas` it only stops
    /// leading, until it is restarted. The last node that is not drained is refused.
    pub fn drain(&self, node: NodeId, keeps_replicas: bool) -> Pending<DrainProgress> {
        Pending::from_future(self.change().drain(node, true, !keeps_replicas))
    }

    /// Lets a drained node lead and hold partitions again.
    pub fn undrain(&self, node: NodeId) -> Pending<DrainProgress> {
        Pending::from_future(self.change().drain(node, false, true))
    }

    fn change(&self) -> AdminCall {
        AdminCall { admin: self.clone(), until: self.client.shared.clock.now().after(self.time_max) }
    }
}

/// The reason why a step is not done.
enum StepFailure {
    Later(ChangeProgress),
    Never(Error),
}

impl From<Error> for StepFailure {
    fn from(error: Error) -> StepFailure {
        match error {
            Error::Refused(RequestError::MembersUnchanged { again: true, why, .. }) => later(why),
            Error::Refused(RequestError::MembersUnchanged { why, .. }) => StepFailure::Never(refused(why)),
            Error::Refused(RequestError::Invalid { .. } | RequestError::Denied { .. }) => {
                StepFailure::Never(error)
            }
            error => later(format!("the consistent core does not answer: {error}")),
        }
    }
}

fn later(why: String) -> StepFailure {
    StepFailure::Later(ChangeProgress { why, left: None, left_bytes: 0, drained: None })
}

fn moving(left: u64, left_bytes: u64, why: String) -> StepFailure {
    StepFailure::Later(ChangeProgress { why, left: Some(left), left_bytes, drained: None })
}

fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// The members of the consistent core, which are the nodes of the cluster.
struct CoreMembers {
    voting: Nodes,
    all: Nodes,
    /// The replicas of a partition of the first log.
    replication: usize,
}

/// The requests of one call, which share its time.
struct AdminCall {
    admin: Admin,
    until: Monotonic,
}

impl AdminCall {
    /// Returns a client whose requests end with the call. They get a second in any case, so every call asks once.
    fn client(&self) -> Client {
        let client = &self.admin.client;
        client.with_timeout(self.until.since(client.shared.clock.now()).clamp(REQUEST.0, REQUEST.1))
    }

    async fn ask(&self, request: ClientRequest) -> Result<Reply, Error> {
        self.client().request(request).await
    }

    /// Repeats a step until it is done or refused, or the time is up.
    async fn until<T, F: Future<Output = Result<T, StepFailure>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T, Error> {
        let clock = &self.admin.client.shared.clock;
        loop {
            let waiting = match step().await {
                Ok(done) => return Ok(done),
                Err(StepFailure::Never(error)) => return Err(error),
                Err(StepFailure::Later(waiting)) => waiting,
            };
            (self.admin.report)(&waiting);
            if clock.now() >= self.until {
                return Err(Error::Unknown { why: waiting.why });
            }
            clock.sleep(POLL_EVERY).await;
        }
    }

    /// Gives a command to the core. It is not repeated after an unknown outcome, because that could undo a later command.
    async fn order(&self, command: Command) -> Result<u64, Error> {
        self.until(|| async {
            match self.client().consistent_core().command(command.clone()).await {
                Err(unknown @ Error::Unknown { .. }) => Err(StepFailure::Never(unknown)),
                version => Ok(version?),
            }
        })
        .await
    }

    /// Gives a command for a node, and for all that go with it.
    async fn order_all(&self, node: NodeId, command: impl Fn(NodeId) -> Command) -> Result<u64, Error> {
        for other in self.admin.group.iter().filter(|other| **other != node) {
            self.order(command(*other)).await?;
        }
        self.order(command(node)).await
    }

    async fn progress(&self, node: NodeId) -> Result<NodeProgress, StepFailure> {
        Ok(self.client().consistent_core().progress(node).await?)
    }

    /// Returns the wanted number of replicas of each partition that a node holds or is about to get.
    async fn replicas_wanted(&self, node: NodeId) -> Result<Vec<usize>, StepFailure> {
        let mut views = self.client().consistent_core().partitions().await?;
        views.retain(|view| {
            view.members.has(node) || view.order.as_ref().is_some_and(|order| order.to.has(node))
        });
        Ok(views.iter().map(|view| view.replicas as usize).collect())
    }

    /// Returns the status, with the core's replica, of each node that answers. It may stop at one for which `is_enough` holds.
    async fn statuses(&self, is_enough: fn(&NodeStatus) -> bool) -> Vec<NodeStatus> {
        let client = self.admin.client.with_timeout(REQUEST.0);
        let ask = |target| client.status_from(target, PartitionId::CORE);
        let known = client.nodes();
        let contacts =
            client.contacts.iter().filter(|contact| !known.values().any(|address| address == *contact));
        let targets = contacts.cloned().map(Target::Address).chain(known.keys().copied().map(Target::Node));
        let (mut asked, mut found): (Vec<_>, Vec<NodeStatus>) = (targets.map(ask).collect(), Vec::new());
        // A node that is down must not delay the others.
        std::future::poll_fn(|cx| {
            let mut at = 0;
            while let Some(answer) = asked.get_mut(at) {
                let Poll::Ready(answer) = Pin::new(answer).poll(cx) else {
                    at += 1;
                    continue;
                };
                drop(asked.swap_remove(at));
                let Some(status) = answer.ok().filter(|new| found.iter().all(|old| old.node != new.node))
                else {
                    continue;
                };
                let leader = status.partitions.first().and_then(|core| core.leader);
                asked.extend(leader.filter(|leader| !known.contains_key(leader)).map(Target::Node).map(ask));
                found.push(status);
            }
            if asked.is_empty() || found.iter().any(is_enough) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        found
    }

    async fn core(&self) -> Result<CoreMembers, StepFailure> {
        let leads = |status: &NodeStatus| {
            status.partitions.first().is_some_and(|core| core.role == ReplicaRole::Leader)
        };
        let Some(leader) = self.statuses(leads).await.into_iter().find(leads) else {
            return Err(later("no node that answers leads the consistent core".into()));
        };
        let core = &leader.partitions[0];
        let voting = numbers(core.voters.iter().chain(&core.outgoing));
        Ok(CoreMembers {
            all: &voting | &numbers(&core.learners),
            voting,
            replication: leader.replication as usize,
        })
    }

    /// Returns one of the other nodes that are not drained for each host, or `None` if the node is no member and holds nothing.
    async fn others(&self, node: NodeId) -> Result<Option<Nodes>, StepFailure> {
        let mut others = self.core().await?.all;
        // After a recovery of the core, a lost node is no member and still holds partitions.
        if !others.remove(&node.get()) && self.progress(node).await?.holds == 0 {
            return Ok(None);
        }
        let nodes = self.client().consistent_core().nodes().await?;
        let mut hosts = std::collections::BTreeSet::new();
        for it in &nodes {
            let goes = it.drained
                || it.leaves
                || self.admin.group.contains(&it.node)
                || !others.contains(&it.node.get());
            if goes || !it.site.host.is_empty() && !hosts.insert(&it.site.host) {
                others.remove(&it.node.get());
            }
        }
        Ok(Some(others))
    }

    async fn admit(self, node: NodeId, address: Address, replaces: bool) -> Result<NodeProgress, Error> {
        self.until(|| async {
            // The admission is repeated at each poll, because the new directory may be lost as well.
            self.ask(ClientRequest::admit(node, address.clone(), replaces)).await?;
            match self.progress(node).await? {
                progress @ NodeProgress { lost: 0, .. } => Ok(progress),
                NodeProgress { lost, holds, lost_bytes, .. } => Err(moving(
                    lost,
                    lost_bytes,
                    format!("node {node} lacks {lost} of its {}", count(holds, "replica")),
                )),
            }
        })
        .await
    }

    async fn removal(&self, node: NodeId) -> Result<Removal, Error> {
        self.until(|| async {
            let Some(others) = self.others(node).await? else {
                return Ok(Removal::NoMember(self.progress(node).await?.version));
            };
            Ok(match self.replicas_wanted(node).await?.into_iter().max() {
                _ if others.is_empty() => Removal::Last,
                Some(replicas) if replicas > others.len() => Removal::TooFewNodes { replicas, others },
                _ => Removal::Possible,
            })
        })
        .await
    }

    async fn remove(self, node: NodeId, force: bool) -> Result<u64, Error> {
        match self.removal(node).await? {
            Removal::NoMember(version) => return Ok(version),
            removal => removal.obstacle(node, force).map_or(Ok(()), |why| Err(refused(why)))?,
        }
        let version = self.order_all(node, |node| Command::Remove { node, force }).await?;
        self.until(|| async {
            let NodeProgress { holds, holds_bytes, .. } = self.progress(node).await?;
            match holds {
                0 if self.core().await?.all.contains(&node.get()) => {
                    Err(moving(0, 0, format!("node {node} is still a member of the consistent core")))
                }
                0 => Ok(version),
                holds => Err(moving(
                    holds,
                    holds_bytes,
                    format!("node {node} still holds {}", count(holds, "partition")),
                )),
            }
        })
        .await
    }

    /// Drains or undrains a node. A node that restarts meanwhile is drained again.
    async fn drain(self, node: NodeId, drained: bool, moves: bool) -> Result<DrainProgress, Error> {
        let others = self.until(|| self.count_successors(node, moves)).await?;
        if drained && others == 0 {
            return Err(refused(format!(
                "node {node} is not drained: no other node could take over its partitions"
            )));
        } else if moves {
            self.order_all(node, |node| Command::Drain { node, drained }).await?;
        }
        self.until(|| async {
            let leads = match self.ask(ClientRequest::drain(node, drained)).await {
                Ok(Reply::Admin(AdminReply::Drained { leads })) => leads,
                Ok(_) => return Err(StepFailure::Never(Error::mismatched())),
                Err(error) if error.is_denied() => return Err(StepFailure::Never(error)),
                // A node that is down leads nothing.
                Err(_) if moves => 0,
                Err(error) => return Err(later(error.to_string())),
            };
            let (mut progress, mut left_bytes) = (DrainProgress { leads, holds: None, keeps: None }, 0);
            if moves && drained {
                // A replica stays if its partition has more replicas than there are hosts for them.
                let keeps =
                    self.replicas_wanted(node).await?.iter().filter(|wanted| **wanted > others).count()
                        as u64;
                let NodeProgress { holds, holds_bytes, .. } = self.progress(node).await?;
                (progress.holds, progress.keeps) = (Some(holds.saturating_sub(keeps)), Some(keeps));
                left_bytes = if keeps == 0 { holds_bytes } else { 0 };
            }
            let why = match progress.holds {
                _ if !drained => return Ok(progress),
                Some(holds @ 1..) => format!("node {node} still holds {}", count(holds, "replica")),
                _ if leads > 0 => format!("node {node} still leads {}", count(leads, "partition")),
                _ if moves && self.has_spare_vote(node, others).await? => {
                    format!("node {node} still has a vote in the consistent core")
                }
                _ => return Ok(progress),
            };
            Err(StepFailure::Later(ChangeProgress {
                why,
                left: Some(leads + progress.holds.unwrap_or(0)),
                left_bytes,
                drained: Some(progress),
            }))
        })
        .await
    }

    /// Counts the nodes that could take the leaderships of a node, or with `moves` its replicas.
    async fn count_successors(&self, node: NodeId, moves: bool) -> Result<usize, StepFailure> {
        if moves {
            let others = self.others(node).await?;
            return Ok(others
                .ok_or_else(|| refused(format!("node {node} is no member of the cluster")))?
                .len());
        }
        match &self.statuses(|_| false).await[..] {
            [] => Err(later("no node of the cluster answers".into())),
            nodes => Ok(nodes.iter().filter(|other| other.node != node && !other.drained).count()),
        }
    }

    /// Whether a node has a vote in the core that one of `others` nodes could take.
    async fn has_spare_vote(&self, node: NodeId, others: usize) -> Result<bool, StepFailure> {
        let core = self.core().await?;
        Ok(others >= core.replication.clamp(3, 5) && core.voting.contains(&node.get()))
    }
}
