//! The subcommands. Each file contains the flags and the implementation of one command, except for those that
//! several commands share, such as `fence` and `lookup`.

pub(crate) mod access;
pub(crate) mod append;
pub(crate) mod backup;
pub(crate) mod bench;
mod certificates;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod cursor;
pub(crate) mod debug;
pub(crate) mod demo;
pub(crate) mod dev;
pub(crate) mod doctor;
mod fence;
pub(crate) mod group;
pub(crate) mod init;
pub(crate) mod keys;
pub(crate) mod leader;
pub(crate) mod leases;
pub(crate) mod log;
mod lookup;
pub(crate) mod manual;
pub(crate) mod member;
pub(crate) mod node;
pub(crate) mod pki;
pub(crate) mod read;
pub(crate) mod serve;
pub(crate) mod skip_entry;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod tail;
pub(crate) mod top;
pub(crate) mod tune;
pub(crate) mod wal;

use crate::failure::Failure;
use crate::flag;
use crate::framing::Framing;
use crate::output::OutputArgs;
use serde::Serialize;
use std::time::Duration;
use tidelog::Cluster;
use tidelog_net::client::ConsistentCore;
use tidelog_net::{Client, ClientOptions};
use tidelog_types::Address;

/// The cluster that a client command talks to.
#[derive(Debug, clap::Args)]
pub(crate) struct ClusterArgs {
    /// Addresses of the cluster's nodes, separated by commas. One reachable node is enough
    #[arg(long, value_name = "A,B,C", env = "TIDELOG_CLUSTER", value_delimiter = ',', required = true, value_parser = flag::address)]
    pub(crate) cluster: Vec<Address>,
    /// Connect only to nodes of the cluster with this name
    #[arg(long, value_name = "NAME", env = "TIDELOG_CLUSTER_NAME")]
    cluster_name: Option<String>,
    #[command(flatten)]
    tls: pki::TlsArgs,
}

impl ClusterArgs {
    /// Formats the value of `--cluster`, for use in another command line.
    pub(crate) fn addresses(&self) -> String {
        self.cluster.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    /// Starts a client with the default timeouts.
    pub(crate) fn connect(&self) -> Result<Client, Failure> {
        Client::connect(self.options()?).map_err(Failure::failed)
    }

    /// Starts a client for `addresses` with this cluster's TLS settings, to reach nodes that are not members yet.
    pub(crate) fn connect_to(&self, addresses: Vec<Address>) -> Result<Client, Failure> {
        Client::connect(pki::with_tls(ClientOptions::at(addresses), self.tls.files())?)
            .map_err(Failure::failed)
    }

    /// Returns the client options for this cluster.
    pub(crate) fn options(&self) -> Result<ClientOptions, Failure> {
        let name = self.cluster_name.clone().unwrap_or_default();
        pki::with_tls(ClientOptions::at(self.cluster.clone()).cluster(name), self.tls.files())
    }
}

/// Connects to the cluster and returns a handle to its consistent core, the Raft group that holds its metadata.
fn consistent_core(args: &ClusterArgs) -> Result<ConsistentCore, Failure> {
    Ok(args.connect()?.consistent_core())
}

#[derive(clap::Args, Debug)]
pub(crate) struct CommonArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Timeout for each request, including retries
    #[arg(long, value_name = "D", default_value = "10s", value_parser = flag::duration)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

impl CommonArgs {
    fn client(&self) -> Result<Client, Failure> {
        Client::connect(self.cluster.options()?.timeout(self.timeout)).map_err(Failure::failed)
    }

    fn connect(&self) -> Result<Cluster, Failure> {
        Ok(self.client()?.cluster().within(self.timeout))
    }

    /// Prints a result as JSON or as text.
    fn print(&self, json: &impl Serialize, text: impl FnOnce() -> String) -> Result<(), Failure> {
        Ok(self.output.print(json, text())?)
    }
}

/// Selects a partition, and how its records are framed in a byte stream.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RecordArgs {
    #[command(flatten)]
    pub(crate) partition: lookup::PartitionArgs,
    /// Format of the records in the input, or on stdout with --output text
    #[arg(long, value_enum, default_value_t = Framing::Lines)]
    pub(crate) framing: Framing,
}
