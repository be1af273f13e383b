//! The certificates for `demo --tls`. They are stored next to the nodes' configuration files.

use crate::commands::pki::{DEFAULT_CLUSTER_NAME, YEAR, validity_from_now};
use crate::failure::Failure;
use std::path::PathBuf;
use tidelog_launcher::LocalCluster;
use tidelog_tls::{Authority, Files};
use tidelog_types::{NodeId, Principal};

/// Creates a certificate authority, and issues certificates for all nodes and for an admin client. Returns the client's
/// files.
pub(super) fn create(cluster: &LocalCluster) -> Result<Files, Failure> {
    Authority::create(&pki_dir(cluster), DEFAULT_CLUSTER_NAME).map_err(Failure::failed)?;
    cluster.nodes().try_for_each(|node| set_up_node(cluster, node))?;
    issue_certificate(cluster, &Principal::Client("admin".into()))
}

/// Issues a certificate for `principal` from the cluster's certificate authority. It is valid for a year.
fn issue_certificate(cluster: &LocalCluster, principal: &Principal) -> Result<Files, Failure> {
    Authority::open(&pki_dir(cluster))
        .and_then(|authority| authority.issue(principal, &[], validity_from_now(YEAR)))
        .map_err(Failure::failed)
}

/// Issues a node's certificate, and adds it to the node's configuration.
pub(super) fn set_up_node(cluster: &LocalCluster, node: u64) -> Result<(), Failure> {
    let Files { ca, certificate, key } = issue_certificate(cluster, &Principal::Node(NodeId(node)))?;
    let text =
        format!("[security]\nmode = \"tls\"\nca = {ca:?}\ncertificate = {certificate:?}\nkey = {key:?}\n");
    cluster.add_section(node, &text).map_err(Failure::failed)
}

/// Returns the directory of the certificate authority, next to the configuration file of node 1.
fn pki_dir(cluster: &LocalCluster) -> PathBuf {
    cluster.config_path(1).with_file_name("pki")
}
