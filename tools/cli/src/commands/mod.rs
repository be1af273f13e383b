//! The subcommands. Each file contains the flags and the implementation of one command, except for those that
//! several commands share, such as `fence` and `lookup`.

pub(crate) mod access;
pub(crate) mod append;
mod append_keys;
mod append_window;
pub(crate) mod backup;
pub(crate) mod bench;
mod certificates;
pub(crate) mod clear_alarm;
pub(crate) mod cluster;
pub(crate) mod config;
mod confirmation;
mod connection;
pub(crate) mod context;
pub(crate) mod cursor;
pub(crate) mod debug;
pub(crate) mod demo;
pub(crate) mod dev;
pub(crate) mod doctor;
mod enforcement;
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
mod outage_watch;
pub(crate) mod pki;
mod quorum_watch;
pub(crate) mod read;
mod read_selection;
mod scope;
pub(crate) mod serve;
pub(crate) mod skip_entry;
pub(crate) mod status;
pub(crate) mod tail;
pub(crate) mod top;
pub(crate) mod user;
pub(crate) mod wal;

use crate::failure::Failure;
use crate::flag;
use crate::framing::Framing;
use crate::output::OutputArgs;
use connection::ClusterArgs;
use serde::Serialize;
use std::time::Duration;
use tidelog::Cluster;
use tidelog_net::Client;
use tidelog_net::client::ConsistentCore;

/// Connects to the cluster and returns a handle to its consistent core.
fn consistent_core(args: &ClusterArgs) -> Result<ConsistentCore, Failure> {
    Ok(args.connect()?.consistent_core())
}

#[derive(clap::Args, Debug)]
pub(crate) struct CommonArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Timeout for each request, including retries
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = flag::duration)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

impl CommonArgs {
    fn client(&self) -> Result<Client, Failure> {
        let client = self.cluster.connect_with(self.cluster.options()?.timeout(self.timeout))?;
        Ok(client.with_timeout(self.cluster.remaining(self.timeout)))
    }

    fn connect(&self) -> Result<Cluster, Failure> {
        Ok(self.client()?.cluster())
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
    /// How records are delimited in the input, or on stdout with --output text
    #[arg(long, value_enum, default_value_t = Framing::Lines)]
    pub(crate) framing: Framing,
}
