//! `tidelog node list`: prints one line for each node.

use crate::commands::ClusterArgs;
use crate::failure::{Exit, Failure};
use crate::health::format_age;
use crate::node_survey::{self, NodeReport};
use crate::output::{Output, OutputArgs, Printer, human_size};
use serde::Serialize;
use tidelog::status::ReplicaRole;

pub(super) const EXAMPLES: &str = "Example:
  tidelog node list --cluster 127.0.0.1:7101

A node's state is one of: up; down (unreachable); waiting (running but not serving, for example until it is added); \
drained; leaving (being removed); maintenance; or failed (it was offline for too long, and gets no replicas yet).

The column `up` is the uptime, `leads` is the number of partitions that the node leads, `WAL` is the size of its \
write-ahead log, and `free` and `used` describe its disk. Exits with code 1 only if no node is reachable.";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Row<'a> {
    /// `None` for an address that belongs to no known node.
    node: Option<u64>,
    address: &'a str,
    state: &'static str,
    #[serde(flatten)]
    details: Option<NodeDetails<'a>>,
}

#[derive(Serialize)]
struct NodeDetails<'a> {
    zone: &'a str,
    host: &'a str,
    version: &'a str,
    uptime_ms: u64,
    shards: u32,
    replicas: usize,
    /// The number of partitions that the node leads.
    leaderships: usize,
    /// The size of the node's WAL.
    disk_log_bytes: u64,
    disk_free_bytes: Option<u64>,
    disk_used_percent: Option<u8>,
}

fn row(NodeReport { reachable, status, .. }: &NodeReport) -> Row<'_> {
    // The first state that applies is shown.
    let states = [
        (!reachable, "down"),
        (!status.waiting.is_empty(), "waiting"),
        (status.reports.iter().any(|report| report.is_leaving), "leaving"),
        (status.has_failed, "failed"),
        (status.drained, "drained"),
        (status.in_maintenance, "maintenance"),
    ];
    Row {
        node: Some(status.node.get()).filter(|node| *node > 0),
        address: &status.address,
        state: states.into_iter().find(|(applies, _)| *applies).map_or("up", |(_, state)| state),
        details: reachable.then(|| NodeDetails {
            zone: &status.zone,
            host: &status.host,
            version: &status.version,
            uptime_ms: status.uptime_ms,
            shards: status.shards,
            replicas: status.partitions.len(),
            leaderships: status
                .partitions
                .iter()
                .filter(|replica| replica.role == ReplicaRole::Leader)
                .count(),
            disk_log_bytes: status.disk_log_bytes,
            disk_free_bytes: status.disk_free_bytes,
            disk_used_percent: status.disk_used_percent,
        }),
    }
}

/// Prints the table of the nodes.
pub(crate) fn print(out: &mut Printer, reports: &[NodeReport]) -> std::io::Result<()> {
    let header = [
        "node", "address", "state", "host", "zone", "version", "up", "shards", "replicas", "leads", "WAL",
        "free", "used",
    ];
    let mut rows = Vec::from_iter(reports.iter().map(row));
    rows.sort_by_key(|row| row.node);
    let cells = |Row { node, address, state, details }| {
        let mut cells =
            vec![node.map_or("?".into(), |node| node.to_string()), address.to_owned(), state.to_owned()];
        cells.extend(details.into_iter().flat_map(|details: NodeDetails<'_>| {
            let [host, zone] =
                [details.host, details.zone].map(|name| if name.is_empty() { "-" } else { name });
            let [shards, replicas, leads] = [details.shards as usize, details.replicas, details.leaderships]
                .map(|count| count.to_string());
            [
                host.into(),
                zone.into(),
                details.version.into(),
                format_age(details.uptime_ms),
                shards,
                replicas,
                leads,
                human_size(details.disk_log_bytes),
                details.disk_free_bytes.map_or("-".into(), human_size),
                details.disk_used_percent.map_or("-".into(), |percent| format!("{percent}%")),
            ]
        }));
        cells
    };
    out.table(&header, rows.into_iter().map(cells))
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let client = args.cluster.connect()?;
    let mut reports = node_survey::query_members(&client, &args.cluster.cluster, node_survey::SHORT_TIMEOUT)?;
    node_survey::require_response(&reports)?;
    reports.sort_by_key(|report| report.status.node);
    let mut out = Printer::new();
    match args.output.output {
        Output::Json => reports.iter().try_for_each(|report| out.object(&row(report)))?,
        Output::Text => print(&mut out, &reports)?,
    }
    out.flush()?;
    Ok(Exit::Success)
}
