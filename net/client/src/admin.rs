//! [`Admin`]: nodes that join, leave and are replaced, the operator's view of a cluster, and the recovery of partitions
//! that cannot recover by themselves.
//!
//! The decisions of a recovery are made without I/O, so the command `tidelog recover` and the simulator share them. [`RecoveryPlan`]
//! compares the replicas in a [`Survey`]. [`Recovery`] yields the next requests of a plan that the operator has
//! accepted. [`Admin`] talks to the nodes.
//!
//! # Examples
//! ```no_run
//! use tidelog_client::admin::{Consent, RecoveryPlan};
//! use tidelog_client::{Admin, Client, ClientOptions};
//! let admin = Admin::new(Client::connect(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]))?);
//! let plan = RecoveryPlan::new(admin.survey([1, 2, 3]).wait()?, None)?;
//! let mut recovery = plan.accept(&Consent { lost: [2, 3].into(), plan: Some(plan.id.clone()) })?;
//! while let Some(step) = recovery.next(&admin.statuses(recovery.nodes()).wait()?)? {
//!     println!("waiting: {}", admin.perform(step).wait()?);
//!     std::thread::park_timeout(std::time::Duration::from_millis(100));
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod members;
mod plan;
mod recovery;
mod replicas;
mod survey;
#[cfg(test)]
mod tests;

pub use members::{ChangeProgress, DrainProgress, Removal};
pub use plan::{Consent, DamagedEntry, GivenUpEntries, Orphan, PartitionPlan, RecoveryOutlook, RecoveryPlan};
pub use recovery::{Recovery, RecoveryStep};
pub use survey::Survey;

use crate::reads::Target;
use crate::status::NodeStatus;
use crate::{Client, ClientRequest, NodeId, PartitionId, Pending, Reply};
use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidelog_metadata::{Command, ITEMS_MAX, LogInfo, LogRefusal, OrphanPartition};
use tidelog_types::LogId;

/// Time that a node has for one answer.
const ANSWER: Duration = Duration::from_secs(5);

/// The orphans of one command, which has to fit a frame.
const NAMED_AT_ONCE: usize = 128;

/// Nodes, by their ids.
pub type Nodes = BTreeSet<u64>;

/// The ids, with commas between them.
pub fn names(nodes: &Nodes) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

fn numbers<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> Nodes {
    nodes.into_iter().map(|node| node.get()).collect()
}

/// The reason why a recovery cannot start or continue.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{why}: {advice}")]
#[non_exhaustive]
pub struct RecoveryError {
    /// The reason, in words.
    pub why: String,
    /// The operator's next step.
    pub advice: String,
}

impl RecoveryError {
    fn new(why: String, advice: impl Into<String>) -> RecoveryError {
        RecoveryError { why, advice: advice.into() }
    }
}

/// The requests of an operator. The commands `tidelog member`, `tidelog node` and `tidelog recover` call it.
///
/// # Examples
/// ```no_run
/// use tidelog_client::{Admin, Client, ClientOptions, NodeId};
/// let client = Client::connect(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]))?;
/// let admin = Admin::new(client).reporting(|waiting| println!("waiting: {}", waiting.why));
/// admin.replace(NodeId(3), "127.0.0.1:7301".parse()?).wait()?; // a task: .await
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Admin {
    client: Client,
    time_max: Duration,
    /// The nodes that leave or are drained together.
    group: Vec<NodeId>,
    report: Arc<dyn Fn(&ChangeProgress) + Send + Sync>,
}

impl core::fmt::Debug for Admin {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Admin").field("time_max", &self.time_max).finish_non_exhaustive()
    }
}

impl Admin {
    /// Creates an `Admin` that sends its requests through `client`.
    pub fn new(client: Client) -> Admin {
        Admin { client, time_max: Duration::from_secs(3600), group: Vec::new(), report: Arc::new(|_| {}) }
    }

    /// Sets the time after which a change of the nodes ends with [`Error::Unknown`](crate::Error::Unknown). The default
    /// is an hour. The cluster goes on with an order that it has accepted, and the call can be repeated.
    #[must_use]
    pub fn within(self, time_max: Duration) -> Admin {
        Admin { time_max, ..self }
    }

    /// Makes [`Admin::remove`] and [`Admin::drain`] give their order for all these nodes at once, such as those of one host.
    /// No replica then moves from one of them to another. Each call still waits only for its own node.
    #[must_use]
    pub fn together(self, group: Vec<NodeId>) -> Admin {
        Admin { group, ..self }
    }

    /// Sets the function that hears, about ten times a second, what a change of the nodes waits for.
    #[must_use]
    pub fn reporting(self, report: impl Fn(&ChangeProgress) + Send + Sync + 'static) -> Admin {
        Admin { report: Arc::new(report), ..self }
    }

    /// The whole status of each of these nodes that answers.
    pub fn statuses(&self, nodes: impl IntoIterator<Item = u64>) -> Pending<Vec<NodeStatus>> {
        let admin = self.clone();
        let targets = Vec::from_iter(nodes.into_iter().map(|node| Target::Node(NodeId(node))));
        Pending::from_future(async move {
            let ask = |target| admin.client.request(ClientRequest::status(target).within(ANSWER));
            let answers = Vec::from_iter(targets.iter().cloned().map(ask));
            let mut all = Vec::new();
            for (target, answer) in targets.into_iter().zip(answers) {
                let Ok(Reply::Status(mut status)) = answer.await else { continue };
                if admin.complete_status(target, &mut status).await.is_ok() {
                    all.push(*status);
                }
            }
            Ok(all)
        })
    }

    /// Adds the further pieces to the first piece of a node's status. After an error, `status` has those that came.
    #[doc(hidden)]
    pub async fn complete_status(&self, target: Target, status: &mut NodeStatus) -> Result<(), crate::Error> {
        while let Some(first) = status.next_partition.take() {
            let request = ClientRequest::status_from(target.clone(), first).within(ANSWER);
            let Reply::Status(piece) = self.client.request(request).await? else {
                return Err(crate::Error::mismatched());
            };
            status.next_partition = piece.next_partition.filter(|next| *next > first);
            status.partitions.extend(piece.partitions);
            status.waits.extend(piece.waits);
        }
        Ok(())
    }

    /// Asks these nodes for their replicas and for their copies of the partition map. Name every node that may have
    /// survived.
    pub fn survey(&self, nodes: impl IntoIterator<Item = u64>) -> Pending<Survey> {
        let (admin, mut silent) = (self.clone(), Nodes::from_iter(nodes));
        Pending::from_future(async move {
            let answered = admin.statuses(silent.clone()).await?;
            let (mut survey, core) = (Survey::default(), admin.client.consistent_core());
            for node in &answered {
                silent.remove(&node.node.get());
                if node.partitions.iter().any(|p| Some(p.partition) == node.core_partition) {
                    survey.add_map(core.partitions_known_by(node.node).await?);
                }
            }
            let mut survey = Survey { answered, silent, ..survey };
            if let Some((node, doubtful)) = survey.question() {
                for ids in doubtful.chunks(ITEMS_MAX) {
                    let fates = core.lifecycles_known_by(node, ids.to_vec()).await?;
                    survey.fates.extend(ids.iter().map(|id| id.get()).zip(fates));
                }
            }
            Ok(survey)
        })
    }

    /// Makes [orphans](RecoveryPlan::orphans) the partitions of the log `name`, from the number `first` on. With 0 the
    /// log is new, and has the settings that the orphans have. The call can be repeated.
    ///
    /// Fails with [`Error::Log`](crate::Error::Log) unless the log has exactly `first` partitions so far.
    pub fn name_orphans(&self, name: &str, first: u32, orphans: &[Orphan]) -> Pending<LogInfo> {
        let listed =
            |it: &Orphan| OrphanPartition { id: PartitionId(it.partition), initial: it.initial.clone() };
        let (cluster, name, orphans) =
            (self.client.cluster(), name.to_owned(), Vec::from_iter(orphans.iter().map(listed)));
        Pending::from_future(async move {
            let (log, mut named) = (LogId(cluster.backend().clock().unique()), None);
            for (some, first) in orphans.chunks(NAMED_AT_ONCE).zip((first..=u32::MAX).step_by(NAMED_AT_ONCE))
            {
                let command = Command::NameOrphans { log, name: name.clone(), first, orphans: some.to_vec() };
                named = cluster.command_log(command).await?;
            }
            named.ok_or(LogRefusal::NotFound.into())
        })
    }

    /// Sends the requests of a step, and waits for their answers. Returns what the recovery waits for, with the reason of a refusal.
    pub fn perform(&self, step: RecoveryStep) -> Pending<String> {
        let client = self.client.clone();
        Pending::from_future(async move {
            let send = |request: ClientRequest| client.request(request.within(ANSWER));
            let asked: Vec<_> = step.requests.into_iter().map(send).collect();
            let mut refusal = None;
            for answer in asked {
                refusal = refusal.or(answer.await.err());
            }
            Ok(match refusal {
                Some(error) if error.is_denied() => return Err(error),
                Some(error) => format!("{} ({error})", step.waits_for),
                None => step.waits_for,
            })
        })
    }
}
