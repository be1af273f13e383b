//! The nodes that a command applies to: either one node, or all nodes of a host.

use crate::failure::Failure;
use std::collections::BTreeSet;
use tidelog_net::Client;
use tidelog_types::NodeId;

/// A node, or a host.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct NodeOrHost {
    /// Id of the node, as shown by `tidelog node list`
    #[arg(value_name = "NODE", required_unless_present = "host", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) node: Option<u64>,
    /// Select all nodes on this host (their node.host setting) instead of one node
    #[arg(long, value_name = "NAME", conflicts_with = "node")]
    pub(crate) host: Option<String>,
}

impl NodeOrHost {
    /// Returns the selected nodes in ascending order; there is at least one. A host is looked up in the consistent
    /// core, which also knows the hosts of nodes that are down.
    pub(crate) fn nodes(&self, client: &Client) -> Result<Vec<NodeId>, Failure> {
        match &self.host {
            Some(host) => nodes_on(client, host),
            None => Ok(Vec::from_iter(self.node.map(NodeId))),
        }
    }
}

/// Returns the members of the cluster that are on a host, in ascending order. There is at least one.
fn nodes_on(client: &Client, host: &str) -> Result<Vec<NodeId>, Failure> {
    let mut nodes = client.consistent_core().nodes().wait().map_err(Failure::failed)?;
    nodes.retain(|view| !view.topology.host.is_empty());
    let nodes_on_host =
        Vec::from_iter(nodes.iter().filter(|view| view.topology.host == host).map(|view| view.node));
    if nodes_on_host.is_empty() {
        let hosts = Vec::from_iter(BTreeSet::from_iter(nodes.iter().map(|view| view.topology.host.as_str())))
            .join(", ");
        let advice = if hosts.is_empty() {
            "no node has set node.host, so select the node by its id".into()
        } else {
            format!("use one of the known hosts: {hosts}")
        };
        return Err(Failure::failed(format!("the cluster has no node on host {host}")).advise(advice));
    }
    Ok(nodes_on_host)
}
