//! `tidelog node list`: one line for each node.

use crate::commands::ClusterArgs;
use crate::failure::{Exit, Failure};
use crate::health::age;
use crate::output::{Output, OutputArgs, Printer, about};
use crate::roll_call::{self, NodeLine};
use serde::Serialize;
use tidelog::status::ReplicaRole;

pub(super) const EXAMPLES: &str = "Example:
  tidelog node list --cluster 127.0.0.1:7101

A node is up, drained, leaving, in maintenance, failed (it was away for long, and gets no replicas yet), waiting (it does not serve) or down. Exit code 1 only if no node answers.";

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
    answer: Option<NodeDetails<'a>>,
}

#[derive(Serialize)]
struct NodeDetails<'a> {
    zone: &'a str,
    host: &'a str,
    version: &'a str,
    uptime_ms: u64,
    shards: u32,
    replicas: usize,
    leads: usize,
    disk_log_bytes: u64,
    disk_free_bytes: Option<u64>,
    disk_used_percent: Option<u8>,
}

fn row(NodeLine { reachable, status, .. }: &NodeLine) -> Row<'_> {
    let states = [
        (!reachable, "down"),
        (!status.waiting.is_empty(), "waiting"),
        (status.reports.iter().any(|report| report.leaves), "leaving"),
        (status.has_failed, "failed"),
        (status.drained, "drained"),
        (status.in_maintenance, "maintenance"),
    ];
    Row {
        node: Some(status.node.get()).filter(|node| *node > 0),
        address: &status.address,
        state: states.into_iter().find(|(holds, _)| *holds).map_or("up", |(_, state)| state),
        answer: reachable.then(|| NodeDetails {
            zone: &status.zone,
            host: &status.host,
            version: &status.version,
            uptime_ms: status.uptime_ms,
            shards: status.shards,
            replicas: status.partitions.len(),
            leads: status.partitions.iter().filter(|replica| replica.role == ReplicaRole::Leader).count(),
            disk_log_bytes: status.disk_log_bytes,
            disk_free_bytes: status.disk_free_bytes,
            disk_used_percent: status.disk_used_percent,
        }),
    }
}

/// Prints the table of the nodes.
pub(crate) fn print(out: &mut Printer, lines: &[NodeLine]) -> std::io::Result<()> {
    let head = [
        "node", "address", "state", "host", "zone", "version", "up", "shards", "replicas", "leads", "WAL",
        "free", "used",
    ];
    let mut rows = Vec::from_iter(lines.iter().map(row));
    rows.sort_by_key(|row| row.node);
    let cells = |Row { node, address, state, answer }| {
        let mut cells =
            vec![node.map_or("?".into(), |node| node.to_string()), address.to_owned(), state.to_owned()];
        cells.extend(answer.into_iter().flat_map(|it: NodeDetails<'_>| {
            let [host, zone] = [it.host, it.zone].map(|name| if name.is_empty() { "-" } else { name });
            let [shards, replicas, leads] =
                [it.shards as usize, it.replicas, it.leads].map(|count| count.to_string());
            [
                host.into(),
                zone.into(),
                it.version.into(),
                age(it.uptime_ms),
                shards,
                replicas,
                leads,
                about(it.disk_log_bytes),
                it.disk_free_bytes.map_or("-".into(), about),
                it.disk_used_percent.map_or("-".into(), |percent| format!("{percent}%")),
            ]
        }));
        cells
    };
    out.table(&head, rows.into_iter().map(cells))
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let client = args.cluster.connect()?;
    let mut lines = roll_call::members(&client, &args.cluster.cluster, roll_call::QUICK)?;
    roll_call::require_answer(&lines)?;
    lines.sort_by_key(|line| line.status.node);
    let mut out = Printer::new();
    match args.output.output {
        Output::Json => lines.iter().try_for_each(|line| out.object(&row(line)))?,
        Output::Text => print(&mut out, &lines)?,
    }
    out.flush()?;
    Ok(Exit::Done)
}
