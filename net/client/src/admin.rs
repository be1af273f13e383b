//! [`Admin`] is the operator's API: it adds, removes and replaces nodes, inspects the cluster, and recovers partitions
//! that cannot recover by themselves, for example after a permanent loss of quorum.
//!
//! The recovery logic does no I/O, so that the command `tidelog recover` and the simulator can share it.
//! [`RecoveryPlan`] compares the replicas that a [`Survey`] of the nodes has found. Once the operator has accepted the
//! plan, [`Recovery`] yields the requests for each step, and [`Admin`] sends them to the nodes.
//!
//! If the consistent core itself is recovered, it may have lost the creation of partitions whose replicas still exist.
//! Such a partition is an *orphan*.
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

mod commits;
mod members;
mod plan;
mod recovery;
mod replicas;
mod survey;
#[cfg(test)]
mod tests;

pub use members::{ChangeProgress, DrainProgress, RemovalCheck};
pub use plan::{
    Consent, CorruptEntry, DiscardedEntries, Orphan, PartitionPlan, RecoveryOutlook, RecoveryPlan,
};
pub use recovery::{Recovery, RecoveryStep};
pub use survey::Survey;

use crate::reads::Target;
use crate::status::NodeStatus;
use crate::{Client, ClientRequest, NodeId, PartitionId, Pending, Reply};
use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidelog_metadata::{Command, ITEMS_MAX, LogInfo, LogRejection, OrphanPartition};
use tidelog_types::LogId;

/// The timeout of a single request to a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of orphans in one command to the core, which has to fit into one frame of the wire protocol.
const ORPHANS_PER_COMMAND_MAX: usize = 128;

/// A set of node IDs.
pub type Nodes = BTreeSet<u64>;

/// Formats node IDs as a comma-separated list.
pub fn format_nodes(nodes: &Nodes) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

fn node_set<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> Nodes {
    nodes.into_iter().map(|node| node.get()).collect()
}

/// The reason why a recovery cannot start or continue.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{reason}: {advice}")]
#[non_exhaustive]
pub struct RecoveryError {
    /// A description of the cause.
    pub reason: String,
    /// What the operator should do next.
    pub advice: String,
}

impl RecoveryError {
    fn new(reason: String, advice: impl Into<String>) -> RecoveryError {
        RecoveryError { reason, advice: advice.into() }
    }
}

/// The administrative API of a cluster. The commands `tidelog node`, `tidelog partition` and `tidelog recover` are
/// built on it.
///
/// # Examples
/// ```no_run
/// use tidelog_client::{Admin, Client, ClientOptions, NodeId};
/// let client = Client::connect(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]))?;
/// let admin = Admin::new(client).on_progress(|progress| println!("waiting: {}", progress.reason));
/// admin.replace(NodeId(3), "127.0.0.1:7301".parse()?).wait()?; // or `.await` in async code
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Admin {
    client: Client,
    timeout: Duration,
    /// The nodes that are removed or drained together.
    group: Vec<NodeId>,
    on_progress: Arc<dyn Fn(&ChangeProgress) + Send + Sync>,
}

impl core::fmt::Debug for Admin {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Admin").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

impl Admin {
    /// Creates an `Admin` that sends its requests through `client`.
    pub fn new(client: Client) -> Admin {
        Admin { client, timeout: Duration::from_secs(3600), group: Vec::new(), on_progress: Arc::new(|_| {}) }
    }

    /// Sets the timeout after which adding, removing, replacing or draining a node fails with
    /// [`Error::Unknown`](crate::Error::Unknown). The default is one hour. The cluster continues with a request that it
    /// has already accepted, and the call can be repeated.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Admin {
        Admin { timeout, ..self }
    }

    /// Makes [`Admin::remove`] and [`Admin::drain`] submit their request for all of these nodes at once, for example
    /// for all nodes on one host. No replica then moves from one of them to another. Each call still waits only for its
    /// own node.
    #[must_use]
    pub fn with_group(self, group: Vec<NodeId>) -> Admin {
        Admin { group, ..self }
    }

    /// Sets a callback that reports, about ten times a second, what the addition, removal, replacement or drain of a
    /// node is waiting for.
    #[must_use]
    pub fn on_progress(self, on_progress: impl Fn(&ChangeProgress) + Send + Sync + 'static) -> Admin {
        Admin { on_progress: Arc::new(on_progress), ..self }
    }

    /// Returns the complete status of each of these nodes. Nodes that do not respond are omitted.
    pub fn statuses(&self, nodes: impl IntoIterator<Item = u64>) -> Pending<Vec<NodeStatus>> {
        let admin = self.clone();
        let targets = Vec::from_iter(nodes.into_iter().map(|node| Target::Node(NodeId(node))));
        Pending::from_future(async move {
            let request_status =
                |target| admin.client.request(ClientRequest::status(target).within(REQUEST_TIMEOUT));
            let responses = Vec::from_iter(targets.iter().cloned().map(request_status));
            let mut statuses = Vec::new();
            for (target, response) in targets.into_iter().zip(responses) {
                let Ok(Reply::Status(mut status)) = response.await else { continue };
                if admin.complete_status(target, &mut status).await.is_ok() {
                    statuses.push(*status);
                }
            }
            Ok(statuses)
        })
    }

    /// Fetches the remaining pages of a node's status, and adds them to its first page, `status`. After an error,
    /// `status` contains the pages that have arrived.
    #[doc(hidden)]
    pub async fn complete_status(&self, target: Target, status: &mut NodeStatus) -> Result<(), crate::Error> {
        while let Some(page_start) = status.next_partition.take() {
            let request = ClientRequest::status_from(target.clone(), page_start).within(REQUEST_TIMEOUT);
            let Reply::Status(page) = self.client.request(request).await? else {
                return Err(crate::Error::unexpected_reply());
            };
            // Each page must advance, because otherwise this loop would never end.
            status.next_partition =
                page.next_partition.filter(|next_page_start| *next_page_start > page_start);
            status.partitions.extend(page.partitions);
            status.waits.extend(page.waits);
        }
        Ok(())
    }

    /// Queries these nodes for their replicas and their copies of the partition map. Pass every node that may have
    /// survived.
    pub fn survey(&self, nodes: impl IntoIterator<Item = u64>) -> Pending<Survey> {
        let admin = self.clone();
        let mut unreachable = Nodes::from_iter(nodes);
        Pending::from_future(async move {
            let statuses = admin.statuses(unreachable.clone()).await?;
            let mut survey = Survey::default();
            let core = admin.client.consistent_core();
            for status in &statuses {
                unreachable.remove(&status.node.get());
                // Only a node with a replica of the core has a copy of the partition map.
                if status.partitions.iter().any(|replica| Some(replica.partition) == status.core_partition) {
                    survey.add_map(core.partitions_known_by(status.node).await?);
                }
            }
            let mut survey = Survey { statuses, unreachable, ..survey };
            // Ask one node's copy of the core which nodes were removed, and whether the partitions are live, deleted or
            // unknown to it.
            if let Some((node, partitions)) = survey.lifecycle_query() {
                survey.removed = node_set(&core.removed_nodes_known_by(node).await?);
                for ids in partitions.chunks(ITEMS_MAX) {
                    let lifecycles = core.lifecycles_known_by(node, ids.to_vec()).await?;
                    survey.lifecycles.extend(ids.iter().map(|id| id.get()).zip(lifecycles));
                }
            }
            Ok(survey)
        })
    }

    /// Attaches [orphans](RecoveryPlan::orphans) to the log `name` as its partitions, numbered from `first`. If `first`
    /// is 0, the log is created with the orphans' settings. The call is idempotent.
    ///
    /// Fails with [`Error::Log`](crate::Error::Log) unless the log has exactly `first` partitions so far.
    pub fn name_orphans(&self, name: &str, first: u32, orphans: &[Orphan]) -> Pending<LogInfo> {
        let to_partition = |orphan: &Orphan| OrphanPartition {
            id: PartitionId(orphan.partition),
            initial_replicas: orphan.initial_replicas.clone(),
        };
        let cluster = self.client.cluster();
        let name = name.to_owned();
        let orphans = Vec::from_iter(orphans.iter().map(to_partition));
        Pending::from_future(async move {
            let log_id = LogId(cluster.backend().clock().unique_id());
            let mut log_info = None;
            for (chunk, chunk_first) in orphans
                .chunks(ORPHANS_PER_COMMAND_MAX)
                .zip((first..=u32::MAX).step_by(ORPHANS_PER_COMMAND_MAX))
            {
                let command = Command::NameOrphans {
                    log: log_id,
                    name: name.clone(),
                    first: chunk_first,
                    orphans: chunk.to_vec(),
                };
                log_info = cluster.execute_log_command(command).await?;
            }
            log_info.ok_or(LogRejection::NotFound.into())
        })
    }

    /// Sends the requests of a recovery step, and waits for their responses. Returns a description of what the recovery
    /// is waiting for, including the reason if a request was rejected.
    pub fn perform(&self, step: RecoveryStep) -> Pending<String> {
        let client = self.client.clone();
        Pending::from_future(async move {
            let send = |request: ClientRequest| client.request(request.within(REQUEST_TIMEOUT));
            let responses: Vec<_> = step.requests.into_iter().map(send).collect();
            let mut rejection = None;
            for response in responses {
                rejection = rejection.or(response.await.err());
            }
            Ok(match rejection {
                Some(error) if error.is_denied() => return Err(error),
                Some(error) => format!("{} ({error})", step.waits_for),
                None => step.waits_for,
            })
        })
    }
}
