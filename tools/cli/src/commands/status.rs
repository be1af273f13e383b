//! `tidelog status`: prints a summary of the cluster and, with `--partitions`, the state of every replica.

mod catch_up;

use super::ClusterArgs;
use super::connection::Patience;
use crate::failure::{Exit, Failure};
use crate::health::Health;
use crate::node_survey::{self, ClusterName, NodeReport};
use crate::output::{Output, OutputArgs, Printer};
use std::collections::BTreeMap;
use tidelog::internal::space::format_rounded_size;
use tidelog::status::{
    FollowerStatus, NodeStatus, PartitionStatus, ReplicaRole, SnapshotProgress, WaitStatus,
};
use tidelog_types::{Index, NodeId, PartitionId};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog status --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  tidelog status --cluster 127.0.0.1:7101 --partitions
  tidelog status --cluster 127.0.0.1:7101 --output json

One address is enough, because the other nodes are discovered through it. A WAIT line reports something that is \
blocked, and suggests a command.

With --partitions, `offsets` is the range of record offsets, and `generation` rises with each election. The other \
positions are indexes of Raft entries, each of which can hold many records: `readable` is the first entry that can \
be read, entries \
before `low-water` may be deleted (`held by` says what keeps the rest), `snapshot` and `applied` show the state \
machine's progress, `durable` is the last fsynced entry, `high-water` the last committed one, and `last` the last one \
in the log. `lag` is the number of committed entries by which the replica trails the most advanced one.

Exits with code 1 if a member is unreachable, is not serving or has a full disk, or if a partition is unavailable. An \
address that belongs to no member, such as that of a removed node, is reported but is not a failure. For a stricter \
check that also fails if something is slow or at risk, use `tidelog health`.";

/// The maximum number of findings (problems that the health check has found) that the text shows.
const FINDINGS_SHOWN: usize = 8;
/// The maximum number of waits of one kind that the text shows for a node: in the summary, and with `--partitions`. A
/// *wait* is a node's report that something is blocked, such as a partition that waits for a leader.
const WAITS_SHOWN: [usize; 2] = [1, 10];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Show each node in detail, with all its replicas. The JSON output always includes these details
    #[arg(long)]
    partitions: bool,
    /// Show the usage and the limit of each node's internal queues
    #[arg(long = "queues", help_heading = "Advanced")]
    bounds: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let client = args.cluster.start_client()?;
    if let Err(error) = args.cluster.wait_connected(&client, Patience::FailFast(node_survey::MEDIUM_TIMEOUT))
    {
        // Monitoring scripts expect a line for each address during an outage, too.
        if args.output.output == Output::Json && !error.is_denied() {
            let reports = node_survey::unreachable_reports(&error);
            reports.iter().try_for_each(|report| args.output.print(report, ""))?;
        }
        return Err(args.cluster.explain(&error));
    }
    let mut reports = node_survey::query_members(&client, &args.cluster.cluster, node_survey::SHORT_TIMEOUT)?;
    add_lag(&mut reports);
    catch_up::explain(&mut reports, describe_lag);
    let mut out = Printer::new();
    let health = Health::from_reports(&reports);
    if args.output.output == Output::Json {
        reports.iter().try_for_each(|report| out.object(report))?;
    } else {
        out.line(format!("{} is {}", ClusterName::of(&reports), health.summary()))?;
        health.finding_lines(FINDINGS_SHOWN).iter().try_for_each(|line| out.line(line))?;
        catch_up::progress_lines(&reports).iter().try_for_each(|line| out.line(format!("  {line}")))?;
        super::node::list::print(&mut out, &reports)?;
        for report in &reports {
            if args.partitions || !report.reachable {
                print_node(&mut out, report)?;
            }
            print_waits(&mut out, &report.status, WAITS_SHOWN[usize::from(args.partitions)])?;
            if args.bounds && report.reachable {
                print_queue_usage(&mut out, &report.status)?;
            }
        }
    }
    out.flush()?;
    Ok(if health.is_serving() { Exit::Success } else { Exit::Failed })
}

/// Sets each replica's lag, which is how far its high-water mark is below the highest one among the partition's
/// replicas.
fn add_lag(reports: &mut [NodeReport]) {
    let mut highest_marks: BTreeMap<PartitionId, Index> = BTreeMap::new();
    for replica in reports.iter().flat_map(|report| &report.status.partitions) {
        let mark = highest_marks.entry(replica.partition).or_default();
        *mark = replica.high_water.max(*mark);
    }
    for replica in reports.iter_mut().flat_map(|report| &mut report.status.partitions) {
        replica.lag = highest_marks.get(&replica.partition).map(|mark| mark.get() - replica.high_water.get());
    }
}

fn print_queue_usage(out: &mut Printer, status: &NodeStatus) -> std::io::Result<()> {
    out.line(format!("node {} at {}:", status.node, status.address))?;
    out.line(format!("  {:<22} {:>12} {:>12}  fullest shard", "queue", "used", "limit"))?;
    for queue in &status.queues {
        out.line(format!("  {:<22} {:>12} {:>12}  {}", queue.name, queue.used, queue.limit, queue.shard))?;
    }
    Ok(())
}

fn print_node(out: &mut Printer, report: &NodeReport) -> std::io::Result<()> {
    let status = &report.status;
    if !report.reachable {
        let node = if status.node == NodeId(0) { String::new() } else { format!("node {} at ", status.node) };
        return out.line(format!(
            "{node}{}: not reachable: {}",
            status.address,
            report.error.as_deref().unwrap_or("no response")
        ));
    }
    out.line(format!(
        "node {} at {}: version {}, up {:.1} s, connected to {:?}",
        status.node,
        status.address,
        status.version,
        status.uptime_ms as f64 / 1000.0,
        ids(&status.connected)
    ))?;
    if !status.waiting.is_empty() {
        out.line(format!("  waiting: {}", status.waiting))?;
    }
    if let (Some(skew), Some(error)) = (report.clock_skew_ms, report.clock_skew_error_ms) {
        out.line(format!("  clock: {skew:+} ms relative to this machine (±{error} ms)"))?;
    }
    if status.drained {
        out.line(
            "  drained: leads only partitions that no other node can lead, until `tidelog node undrain`",
        )?;
    }
    print_disk(out, status)?;
    print_replicas(out, &status.partitions)?;
    if let Some(error) = &report.error {
        out.line(format!("  further partitions are not shown: {error}"))?;
    }
    Ok(())
}

/// Prints the stalls, the space and the scrubbing of a node's disk.
fn print_disk(out: &mut Printer, status: &NodeStatus) -> std::io::Result<()> {
    if status.stalled_ms > 0 {
        out.line(format!(
            "  disk: STALLED: the oldest record has waited for {:.1} s, and no error is reported",
            status.stalled_ms as f64 / 1000.0
        ))?;
    } else if status.deprioritized_ms > 0 {
        out.line(format!(
            "  disk: accepts writes again; {} stalls so far; has a lower priority in elections for another {:.1} s",
            status.stalls,
            status.deprioritized_ms as f64 / 1000.0
        ))?;
    }
    if status.waiting_bytes > 0 {
        out.line(format!(
            "  {} bytes received from other nodes are waiting to be written to \
         disk",
            status.waiting_bytes
        ))?;
    }
    if let Some(free) = status.disk_free_bytes {
        let problem = if status.disk_shortfall.is_empty() {
            String::new()
        } else {
            format!("; {}", status.disk_shortfall)
        };
        out.line(format!(
            "  disk: {} free, the WAL uses {}, the configuration needs {}{problem}",
            format_rounded_size(free),
            format_rounded_size(status.disk_log_bytes),
            format_rounded_size(status.disk_needed_bytes)
        ))?;
    } else if !status.disk_shortfall.is_empty() {
        out.line(format!("  disk: {}", status.disk_shortfall))?;
    }
    // Scrubbing reads the WAL in the background to find corruption.
    for (shard, scrub) in status.scrub.iter().enumerate() {
        let shard_label = if status.scrub.len() > 1 { format!(" shard {shard}") } else { String::new() };
        out.line(format!(
            "  scrubbing{shard_label}: passes {}, {} bytes in the current pass, {} entries repaired, {} corrupt ranges \
             no longer needed, {} summaries or headers rewritten{}{}",
            scrub.passes,
            scrub.bytes,
            scrub.repaired,
            scrub.superseded,
            scrub.rewritten,
            if scrub.last.is_empty() { "" } else { "; last " },
            scrub.last
        ))?;
    }
    Ok(())
}

/// Prints the table of a node's replicas.
fn print_replicas(out: &mut Printer, replicas: &[PartitionStatus]) -> std::io::Result<()> {
    let log = |replica: &PartitionStatus| {
        if replica.log.is_empty() { "-".to_owned() } else { format!("{}/{}", replica.log, replica.number) }
    };
    let offsets = |replica: &PartitionStatus| format!("{}..{}", replica.start, replica.end);
    let width = |min: usize, cell: &dyn Fn(&PartitionStatus) -> String| {
        replicas.iter().map(|replica| cell(replica).len()).fold(min, usize::max)
    };
    // The minimum widths are the lengths of the column titles.
    let id_width = width(9, &|replica| replica.partition.to_string());
    let log_width = width(10, &log);
    let offsets_width = width(7, &offsets);
    if !replicas.is_empty() {
        out.line(format!(
            "  {:<id_width$}  {:<log_width$}  {:<offsets_width$}  role       leader  generation  readable   low-water  held by                       snapshot   applied    durable    high-water  lag        last",
            "partition", "log/number", "offsets"
        ))?;
    }
    for replica in replicas {
        let leader = replica.leader.map_or("-".to_owned(), |node| node.to_string());
        out.line(format!(
            "  {:<id_width$}  {:<log_width$}  {:<offsets_width$}  {:<9}  {:<6}  {:<10}  {:<9}  {:<9}  {:<28}  {:<9}  {:<9}  {:<9}  {:<10}  {:<9}  {}",
            replica.partition.to_string(),
            log(replica),
            offsets(replica),
            replica.role,
            leader,
            replica.generation.get(),
            replica.first_readable.get(),
            replica.low_water.get(),
            replica.low_water_held_by,
            replica.snapshot.get(),
            replica.applied.map_or("none".to_owned(), |applied| applied.to_string()),
            replica.durable.get(),
            replica.high_water.get(),
            replica.lag.unwrap_or(0),
            replica.last
        ))?;
        for note in notes(replica) {
            out.line(format!("    {note}"))?;
        }
    }
    Ok(())
}

fn ids(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.get()).collect()
}

fn print_waits(
    out: &mut Printer,
    NodeStatus { node, waits, .. }: &NodeStatus,
    max_per_kind: usize,
) -> std::io::Result<()> {
    let mut counts_by_kind: BTreeMap<&str, usize> = BTreeMap::new();
    for WaitStatus { kind, subject, waits_for, waited_ms, command, .. } in waits {
        if *counts_by_kind.entry(kind).and_modify(|count| *count += 1).or_insert(1) <= max_per_kind {
            let seconds = waited_ms / 1000;
            out.line(format!(
                "WAIT on node {node}: {subject} has waited {seconds} s for {waits_for}. Next step: `{command}`"
            ))?;
        }
    }
    counts_by_kind.into_iter().filter(|(_, count)| *count > max_per_kind).try_for_each(|(kind, count)| {
        out.line(format!(
            "WAIT on node {node}: {} more of the kind `{kind}`: see --output json",
            count - max_per_kind
        ))
    })
}

/// Describes how far a follower is behind its leader.
fn describe_lag(follower: &FollowerStatus) -> String {
    let FollowerStatus { node, confirmed, entries_behind, bytes_behind, behind_ms, .. } = follower;
    let time = behind_ms.map_or(String::new(), |ms| format!(", {:.1} s", ms as f64 / 1000.0));
    match bytes_behind {
        _ if *confirmed == Index::ZERO => {
            format!("node {node} has not acknowledged any entry to this leader yet")
        }
        Some(bytes) => {
            format!("node {node} is {entries_behind} entries ({}{time}) behind", format_rounded_size(*bytes))
        }
        None => {
            format!("node {node} is {entries_behind} entries behind, some of which the leader has removed")
        }
    }
}

/// Returns the notes for the operator that are printed below a partition's row.
fn notes(replica: &PartitionStatus) -> Vec<String> {
    let mut notes = Vec::new();
    notes.extend(
        replica.possible_loss.map(|loss| loss.describe(replica.partition, &replica.log, replica.number)),
    );
    if replica.role == ReplicaRole::Leader {
        let nodes = |nodes: &[NodeId]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let mut members =
            format!("configuration {}: voters {}", replica.configuration, nodes(&replica.voters));
        if !replica.outgoing.is_empty() {
            members += &format!(", changing from {}", nodes(&replica.outgoing));
        }
        if !replica.learners.is_empty() {
            members += &format!(", learners {}", nodes(&replica.learners));
        }
        notes.push(members);
        notes.extend(
            replica.followers.iter().filter(|follower| follower.entries_behind > 0).map(describe_lag),
        );
    }
    if !replica.removal_reported_by.is_empty() {
        notes.push(format!(
            "nodes {:?} report that this replica was removed from the partition. If `tidelog partition list` \
             confirms that, run `tidelog partition forget {} NODE` with this node's id",
            ids(&replica.removal_reported_by),
            replica.partition
        ));
    }
    if replica.corrupt_entries > 0 {
        notes.push(format!("{} entries are corrupt on this node", replica.corrupt_entries));
    }
    if !replica.needs_snapshot.is_empty() {
        notes.push(format!(
            "nodes {:?} need a snapshot, because the entries that they are missing have been removed: they fetch it \
             from a node that has one",
            ids(&replica.needs_snapshot)
        ));
    }
    if let Some(SnapshotProgress { from, received_bytes, bytes, running_ms, .. }) = &replica.receives_snapshot
    {
        let seconds = *running_ms as f64 / 1000.0;
        let remaining_text =
            match bytes.saturating_sub(*received_bytes) as f64 / *received_bytes as f64 * seconds {
                // The estimate is zero, infinite or NaN if the total size is unknown or nothing has arrived yet.
                remaining_s if remaining_s.is_normal() => format!(", and about {remaining_s:.0} s more"),
                _ => String::new(),
            };
        let of_total =
            if *bytes == 0 { String::new() } else { format!(" of {}", format_rounded_size(*bytes)) };
        let received = format_rounded_size(*received_bytes);
        notes.push(format!(
            "receiving a snapshot from node {from}: {received}{of_total} in {seconds:.0} s{remaining_text}"
        ));
    }
    if !replica.lost.is_empty() {
        notes.push(format!(
            "nodes {:?} lost entries that they had acknowledged, and no longer count towards a quorum: see \
             `tidelog node replace --help`",
            ids(&replica.lost)
        ));
    }
    if replica.contradicted {
        notes.push(
            "the leader's log conflicts with entries committed on this node: keep this node's data directory, stop the \
             cluster, and compare the logs with `tidelog wal verify --compare`"
                .into(),
        );
    }
    if replica.awaits_recovery {
        notes.push("this replica is waiting for a recovery: see `tidelog recover plan`".into());
    }
    if replica.rejected_messages > 0 {
        notes.push(format!(
            "{} messages from peers were rejected because they violate the \
         protocol",
            replica.rejected_messages
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::filled;

    fn node_report(node: u64, high_water: u64) -> NodeReport {
        let partition = filled!(PartitionStatus { partition: PartitionId(3), high_water: Index(high_water) });
        let status = filled!(NodeStatus { node: NodeId(node), partitions: vec![partition] });
        NodeReport { reachable: true, status, ..NodeReport::default() }
    }

    #[test]
    fn lag_is_relative_to_highest_high_water_mark() {
        let mut reports = [node_report(1, 40), node_report(2, 100), node_report(3, 0)];
        add_lag(&mut reports);
        assert_eq!(reports.map(|report| report.status.partitions[0].lag), [Some(60), Some(0), Some(100)]);
    }

    #[test]
    fn notes_describe_replica_problems() {
        assert!(notes(&PartitionStatus::default()).is_empty());
        let unhealthy_replica = filled!(PartitionStatus {
            removal_reported_by: vec![NodeId(1)],
            corrupt_entries: 3,
            needs_snapshot: vec![NodeId(2)],
            receives_snapshot: Some(filled!(SnapshotProgress {
                from: NodeId(4),
                received_bytes: 1 << 20,
                bytes: 5 << 20,
                running_ms: 2000,
            })),
            lost: vec![NodeId(3)],
            contradicted: true,
            rejected_messages: 7
        });
        let text = notes(&unhealthy_replica).join("\n");
        for part in [
            "partition forget 0",
            "3 entries are corrupt",
            "in 2 s, and about 8 s more",
            "[2] need a snapshot",
            "from node 4: 1 MiB of 5 MiB",
            "[3] lost entries",
            "conflicts with entries committed",
            "7 messages",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn leader_notes_show_follower_lag() {
        let follower = |node, confirmed, entries_behind, bytes_behind: Option<u64>| {
            let node = NodeId(node);
            let confirmed = Index(confirmed);
            let behind_ms = bytes_behind.map(|_| 1500);
            filled!(FollowerStatus { node, confirmed, entries_behind, bytes_behind, behind_ms })
        };
        let followers = vec![
            follower(2, 90, 0, Some(0)),
            follower(3, 80, 10, Some(3 << 20)),
            follower(4, 5, 85, None),
            follower(5, 0, 90, None),
        ];
        let mut leader = filled!(PartitionStatus { role: ReplicaRole::Leader, last: Index(90), followers });
        let lines = notes(&leader);
        // Skip the first note, which lists the members. Node 2 is not behind, so it gets no note.
        let lines: Vec<&str> = lines.iter().skip(1).map(String::as_str).collect();
        assert_eq!(
            lines,
            [
                "node 3 is 10 entries (3 MiB, 1.5 s) behind",
                "node 4 is 85 entries behind, some of which the leader has removed",
                "node 5 has not acknowledged any entry to this leader yet"
            ]
        );
        leader.role = ReplicaRole::Follower;
        assert!(notes(&leader).is_empty());
    }
}
