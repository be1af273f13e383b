//! Waits until every node enforces a change to a client's password, permissions or quotas. Each node has its own copy
//! of these settings, so a change takes effect on a node only some time after it is committed.

use super::ClusterArgs;
use crate::failure::{Exit, Failure};
use crate::output::{OutputArgs, count};
use crate::{clock, flag, node_survey};
use serde_json::json;
use std::time::Duration;
use tidelog_net::Client;
use tidelog_types::NodeId;

/// The interval between polls of the nodes while waiting for them to confirm a change.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(clap::Args, Debug)]
pub(crate) struct EnforcementArgs {
    /// How long to wait for all nodes to confirm the change
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = flag::duration)]
    wait: Duration,
}

impl EnforcementArgs {
    /// Waits for the change to the client `name` that has produced `version` of the cluster's metadata, and prints
    /// `outcome` with the number of nodes that have confirmed it.
    pub(super) fn await_version(
        &self,
        client: &Client,
        cluster: &ClusterArgs,
        output: OutputArgs,
        (name, version): (&str, u64),
        outcome: &str,
    ) -> Result<Exit, Failure> {
        let deadline = clock::now().after(self.wait);
        let (confirmed, unconfirmed) = loop {
            let reports = node_survey::query_members(client, &cluster.cluster, node_survey::SHORT_TIMEOUT)?;
            // A node has the change once its copy of the cluster's metadata has reached the version of the change.
            let has_confirmed = |node: &NodeId| {
                reports
                    .iter()
                    .any(|report| report.status.node == *node && report.status.map_version >= Some(version))
            };
            let members =
                node_survey::core_members(&reports).unwrap_or_else(|| client.nodes().into_keys().collect());
            let (confirmed, unconfirmed): (Vec<_>, Vec<_>) = members.into_iter().partition(has_confirmed);
            if unconfirmed.is_empty() || clock::now() >= deadline {
                break (confirmed, unconfirmed);
            }
            std::thread::park_timeout(POLL_INTERVAL);
        };
        output.print(
            &json!({ "name": name, "version": version, "confirmed": confirmed, "unconfirmed": unconfirmed }),
            format!("{outcome}, confirmed by {}", count(confirmed.len() as u64, "node")),
        )?;
        if unconfirmed.is_empty() {
            return Ok(Exit::Success);
        }
        let nodes = Vec::from_iter(unconfirmed.iter().map(|node| format!("node {node}"))).join(", ");
        Err(Failure::failed(format!("the change is committed, but not confirmed by {nodes}")).advise(
            "an unconfirmed node enforces the old passwords, permissions and quotas until it reaches another node. Stop \
                it, or repeat this command when it is back",
        ))
    }
}
