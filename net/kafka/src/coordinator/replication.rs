//! Gives `__consumer_offsets` more replicas when a cluster has grown since that log was created.
//!
//! The log is created with at most one replica per host, so in a cluster that began with one node, each group would
//! depend on a single node forever. The number is raised once, when there are enough hosts for the cluster's default.
//! There is no step from one replica to two, because two replicas do not survive the loss of either.

use crate::node::LocalNode;
use std::collections::BTreeSet;
use std::time::Duration;
use tidelog_metadata::{Command, LogSpec, PartitionMap};
use tidelog_types::LogName;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the command that raises the number of replicas, if that is due.
///
/// A log whose settings were ever altered is left alone, because its number may be an operator's choice. The command
/// fails if an operator alters the log first.
fn growth_command(map: &PartitionMap) -> Option<Command> {
    let log = map.log_named(LogName::GROUPS)?;
    let replicas = map.default_replicas();
    let is_unaltered = log.version == map.entry(log.partitions.get(0)?)?.created_version;
    if !is_unaltered || log.replicas >= replicas {
        return None;
    }
    let nodes = map.registry().iter().map(|(node, _)| node);
    let nodes = nodes.filter(|node| map.accepts_replicas(*node) && map.joining().all(|other| other != *node));
    // A node without a host name counts as a host of its own.
    let hosts = BTreeSet::from_iter(nodes.map(|node| map.nodes().host(node).ok_or(node)));
    let spec = LogSpec { replicas: Some(replicas), ..log.spec() };
    (hosts.len() >= replicas as usize).then(|| Command::alter_log(log.id, Some(log.version), spec))
}

/// Raises the number of replicas when that is due. Never returns. Several nodes may send the same command, and all but
/// the first change nothing.
pub(super) async fn run(node: &LocalNode) {
    loop {
        node.time.sleep(CHECK_INTERVAL).await;
        let Some(command) = growth_command(&node.catalog().map) else { continue };
        match node.cluster.clone().within(COMMAND_TIMEOUT).execute_log_command(command).await {
            Ok(_) => tracing::info!("the cluster has grown, so {} gets more replicas", LogName::GROUPS),
            Err(error) => {
                tracing::debug!(%error, "{} cannot get more replicas yet", LogName::GROUPS);
                node.time.sleep(COMMAND_TIMEOUT).await;
            }
        }
    }
}
