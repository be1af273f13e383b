//! The certificates of `demo --tls`. They lie beside the nodes' configurations.

use crate::commands::pki::{CLUSTER, YEAR, from_now};
use crate::failure::Failure;
use std::path::PathBuf;
use tidelog_launcher::LocalCluster;
use tidelog_tls::{Authority, Files};
use tidelog_types::{NodeId, Principal};

/// Creates an authority, and certifies all nodes and a client with all rights. Returns the client's files.
pub(super) fn create(cluster: &LocalCluster) -> Result<Files, Failure> {
    Authority::create(&dir(cluster), CLUSTER).map_err(Failure::failed)?;
    cluster.nodes().try_for_each(|node| issue(cluster, node))?;
    files(cluster, &Principal::Client("admin".into()))
}

/// Issues a certificate.
fn files(cluster: &LocalCluster, principal: &Principal) -> Result<Files, Failure> {
    Authority::open(&dir(cluster))
        .and_then(|it| it.issue(principal, &[], from_now(YEAR)))
        .map_err(Failure::failed)
}

/// Issues the certificate of a node, and makes the node use it.
pub(super) fn issue(cluster: &LocalCluster, node: u64) -> Result<(), Failure> {
    let Files { ca, certificate, key } = files(cluster, &Principal::Node(NodeId(node)))?;
    let text =
        format!("[security]\nmode = \"tls\"\nca = {ca:?}\ncertificate = {certificate:?}\nkey = {key:?}\n");
    cluster.add_section(node, &text).map_err(Failure::failed)
}

fn dir(cluster: &LocalCluster) -> PathBuf {
    cluster.config_path(1).with_file_name("pki")
}
