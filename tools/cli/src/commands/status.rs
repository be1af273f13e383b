//! `tidelog status`: a summary of the cluster, and on request the state of every replica.

use super::ClusterArgs;
use crate::failure::{Exit, Failure};
use crate::health::Health;
use crate::output::{Output, OutputArgs, Printer};
use crate::roll_call::{self, ClusterName, NodeLine};
use std::collections::BTreeMap;
use tidelog::internal::space::about;
use tidelog::status::{
    FollowerStatus, NodeStatus, PartitionStatus, ReplicaRole, SnapshotProgress, WaitStatus,
};
use tidelog_types::{Index, NodeId, PartitionId};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog status --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  tidelog status --cluster 127.0.0.1:7101 --partitions
  tidelog status --cluster 127.0.0.1:7101 --output json

One address is enough: the other nodes of the cluster are found through it. Exit code 1 if a member does not answer, does not \
serve or has a full disk, or if a partition is not served. An address that belongs to no member, such as that of a removed node, \
is only noted. `tidelog cluster health` also fails if something is slow or at risk.";

const FINDINGS_SHOWN: usize = 8;
/// Most waits of one kind that the text shows for a node: in the summary, and with the partitions.
const WAITS_SHOWN: [usize; 2] = [1, 10];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Show each node in detail, with every replica. The JSON output always has everything
    #[arg(long)]
    partitions: bool,
    /// Show how full each queue of a node is
    #[arg(long)]
    bounds: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let client = args.cluster.connect()?;
    let mut lines = roll_call::members(&client, &args.cluster.cluster, roll_call::QUICK)?;
    add_lag(&mut lines);
    let (mut out, health) = (Printer::new(), Health::of(&lines));
    if args.output.output == Output::Json {
        lines.iter().try_for_each(|line| out.object(line))?;
    } else {
        out.line(format!("{} is {}", ClusterName::of(&lines), health.summary()))?;
        health.lines(FINDINGS_SHOWN).iter().try_for_each(|line| out.line(line))?;
        super::node::list::print(&mut out, &lines)?;
        for line in &lines {
            if args.partitions || !line.reachable {
                print(&mut out, line)?;
            }
            print_waits(&mut out, &line.status, WAITS_SHOWN[usize::from(args.partitions)])?;
            if args.bounds && line.reachable {
                print_bounds(&mut out, &line.status)?;
            }
        }
    }
    out.flush()?;
    Ok(if health.serves() { Exit::Done } else { Exit::Failed })
}

/// Sets each replica's lag: the distance of its high-water mark from the highest one seen.
fn add_lag(lines: &mut [NodeLine]) {
    let mut highest: BTreeMap<PartitionId, Index> = BTreeMap::new();
    for p in lines.iter().flat_map(|line| &line.status.partitions) {
        let mark = highest.entry(p.partition).or_default();
        *mark = p.high_water.max(*mark);
    }
    for p in lines.iter_mut().flat_map(|line| &mut line.status.partitions) {
        p.lag = highest.get(&p.partition).map(|mark| mark.get() - p.high_water.get());
    }
}

fn print_bounds(out: &mut Printer, status: &NodeStatus) -> std::io::Result<()> {
    out.line(format!("node {} at {}:", status.node, status.address))?;
    out.line(format!("  {:<22} {:>12} {:>12}  fullest shard", "queue", "used", "limit"))?;
    for bound in &status.bounds {
        out.line(format!("  {:<22} {:>12} {:>12}  {}", bound.name, bound.used, bound.limit, bound.shard))?;
    }
    Ok(())
}

fn print(out: &mut Printer, line: &NodeLine) -> std::io::Result<()> {
    let s = &line.status;
    if !line.reachable {
        let node = if s.node == NodeId(0) { String::new() } else { format!("node {} at ", s.node) };
        return out.line(format!(
            "{node}{}: not reachable: {}",
            s.address,
            line.error.as_deref().unwrap_or("no answer")
        ));
    }
    out.line(format!(
        "node {} at {}: version {}, up {:.1} s, connected to {:?}",
        s.node,
        s.address,
        s.version,
        s.uptime_ms as f64 / 1000.0,
        ids(&s.connected)
    ))?;
    if !s.waiting.is_empty() {
        out.line(format!("  waiting: {}", s.waiting))?;
    }
    if let (Some(skew), Some(error)) = (line.clock_skew_ms, line.clock_skew_error_ms) {
        out.line(format!("  clock: {skew:+} ms against this machine's, give or take {error} ms"))?;
    }
    if s.drained {
        out.line("  drained: leads only what no other node can lead, until `tidelog node undrain`")?;
    }
    if s.stalled_ms > 0 {
        out.line(format!(
            "  disk: STALLED: the oldest record has waited for {:.1} s, and no error is reported",
            s.stalled_ms as f64 / 1000.0
        ))?;
    } else if s.ranks_behind_ms > 0 {
        out.line(format!(
            "  disk: takes writes again; {} stalls so far; ranks behind other nodes in elections for {:.1} s more",
            s.stalls,
            s.ranks_behind_ms as f64 / 1000.0
        ))?;
    }
    if s.waiting_bytes > 0 {
        out.line(format!("  {} bytes received from other nodes wait for the disk", s.waiting_bytes))?;
    }
    if let Some(free) = s.disk_free_bytes {
        let trouble = if s.disk_trouble.is_empty() { String::new() } else { format!("; {}", s.disk_trouble) };
        out.line(format!(
            "  disk: {} free, the WAL has {}, the configuration needs {}{trouble}",
            about(free),
            about(s.disk_log_bytes),
            about(s.disk_needed_bytes)
        ))?;
    } else if !s.disk_trouble.is_empty() {
        out.line(format!("  disk: {}", s.disk_trouble))?;
    }
    for (shard, scrub) in s.scrub.iter().enumerate() {
        let of = if s.scrub.len() > 1 { format!(" shard {shard}") } else { String::new() };
        out.line(format!(
            "  scrubbing{of}: passes {}, {} bytes in this one, {} entries repaired, {} damaged ranges without consequence, {} written again{}{}",
            scrub.passes,
            scrub.bytes,
            scrub.repaired,
            scrub.superseded,
            scrub.rewritten,
            if scrub.last.is_empty() { "" } else { "; last " },
            scrub.last
        ))?;
    }
    let log = |p: &PartitionStatus| {
        if p.log.is_empty() { "-".to_owned() } else { format!("{}/{}", p.log, p.number) }
    };
    let offsets = |p: &PartitionStatus| format!("{}..{}", p.start, p.end);
    let width = |least: usize, of: &dyn Fn(&PartitionStatus) -> String| {
        s.partitions.iter().map(|p| of(p).len()).fold(least, usize::max)
    };
    let (id_width, log_width, offsets_width) =
        (width(9, &|p| p.partition.to_string()), width(10, &log), width(7, &offsets));
    if !s.partitions.is_empty() {
        out.line(format!(
            "  {:<id_width$}  {:<log_width$}  {:<offsets_width$}  role       leader  generation  readable   low-water  held by                       snapshot   applied    durable    high-water  lag        last",
            "partition", "log/number", "offsets"
        ))?;
    }
    for p in &s.partitions {
        let leader = p.leader.map_or("-".to_owned(), |n| n.to_string());
        out.line(format!(
            "  {:<id_width$}  {:<log_width$}  {:<offsets_width$}  {:<9}  {:<6}  {:<10}  {:<9}  {:<9}  {:<28}  {:<9}  {:<9}  {:<9}  {:<10}  {:<9}  {}",
            p.partition.to_string(),
            log(p),
            offsets(p),
            p.role,
            leader,
            p.generation.get(),
            p.first_readable.get(),
            p.low_water.get(),
            p.low_water_held_by,
            p.snapshot.get(),
            p.applied.map_or("none".to_owned(), |applied| applied.to_string()),
            p.durable.get(),
            p.high_water.get(),
            p.lag.unwrap_or(0),
            p.last
        ))?;
        for note in notes(p) {
            out.line(format!("    {note}"))?;
        }
    }
    if let Some(error) = &line.error {
        out.line(format!("  further partitions are not shown: {error}"))?;
    }
    Ok(())
}

fn ids(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.get()).collect()
}

fn print_waits(
    out: &mut Printer,
    NodeStatus { node, waits, .. }: &NodeStatus,
    most: usize,
) -> std::io::Result<()> {
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    for WaitStatus { kind, subject, waits_for, waited_ms, command, .. } in waits {
        if *kinds.entry(kind).and_modify(|count| *count += 1).or_insert(1) <= most {
            let seconds = waited_ms / 1000;
            out.line(format!(
                "WAIT on node {node}: {subject} has waited {seconds} s for {waits_for}. Way out: `{command}`"
            ))?;
        }
    }
    kinds.into_iter().filter(|(_, count)| *count > most).try_for_each(|(kind, count)| {
        out.line(format!(
            "WAIT on node {node}: {} more of the kind `{kind}`: see --output json",
            count - most
        ))
    })
}

/// Describes how far a follower is behind its leader.
fn behind(follower: &FollowerStatus) -> String {
    let FollowerStatus { node, confirmed, entries_behind, bytes_behind, behind_ms, .. } = follower;
    let time = behind_ms.map_or(String::new(), |ms| format!(", {:.1} s", ms as f64 / 1000.0));
    match bytes_behind {
        _ if *confirmed == Index::ZERO => format!("node {node} has confirmed nothing to this leader yet"),
        Some(bytes) => format!("node {node} is {entries_behind} entries ({}{time}) behind", about(*bytes)),
        None => {
            format!("node {node} is {entries_behind} entries behind, some of which the leader has removed")
        }
    }
}

/// Returns the notes for an operator that go with a partition's numbers.
fn notes(p: &PartitionStatus) -> Vec<String> {
    let mut notes = Vec::new();
    if p.role == ReplicaRole::Leader {
        let nodes = |nodes: &[NodeId]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let mut members = format!("configuration {}: voters {}", p.configuration, nodes(&p.voters));
        if !p.outgoing.is_empty() {
            members += &format!(", changing from {}", nodes(&p.outgoing));
        }
        if !p.learners.is_empty() {
            members += &format!(", learners {}", nodes(&p.learners));
        }
        notes.push(members);
        notes.extend(p.followers.iter().filter(|follower| follower.entries_behind > 0).map(behind));
    }
    if !p.dismissed_by.is_empty() {
        notes.push(format!(
            "nodes {:?} say that this replica was removed from the partition. If `tidelog member list` does not show this node there: `tidelog partition forget {} NODE`, with this node's id",
            ids(&p.dismissed_by), p.partition
        ));
    }
    if p.damaged > 0 {
        notes.push(format!("{} entries are damaged here", p.damaged));
    }
    if !p.needs_snapshot.is_empty() {
        notes.push(format!(
            "nodes {:?} need a snapshot, because the entries that they lack have been removed: they fetch it from a node that has one",
            ids(&p.needs_snapshot)
        ));
    }
    if let Some(SnapshotProgress { from, received_bytes, bytes, running_ms, .. }) = &p.receives_snapshot {
        let seconds = *running_ms as f64 / 1000.0;
        let left = match bytes.saturating_sub(*received_bytes) as f64 / *received_bytes as f64 * seconds {
            left if left.is_normal() => format!(", and about {left:.0} s more"),
            _ => String::new(),
        };
        let all = if *bytes == 0 { String::new() } else { format!(" of {}", about(*bytes)) };
        let came = about(*received_bytes);
        notes.push(format!("a snapshot comes from node {from}: {came}{all} in {seconds:.0} s{left}"));
    }
    if !p.lost.is_empty() {
        notes.push(format!(
            "nodes {:?} lack entries that they had confirmed, and no longer count for majorities: see docs/operations.md",
            ids(&p.lost)
        ));
    }
    if p.contradicted {
        notes.push(
            "the leader sent other entries where this node has committed ones: keep the directory of this node, and see docs/operations.md"
                .into(),
        );
    }
    if p.awaits_recovery {
        notes.push("this replica waits for a recovery: see `tidelog recover plan`".into());
    }
    if p.refused_messages > 0 {
        notes.push(format!("{} messages that no correct peer sends were refused", p.refused_messages));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::filled;

    fn line(node: u64, high_water: u64) -> NodeLine {
        let partition = filled!(PartitionStatus { partition: PartitionId(3), high_water: Index(high_water) });
        let status = filled!(NodeStatus { node: NodeId(node), partitions: vec![partition] });
        NodeLine { reachable: true, status, ..NodeLine::default() }
    }

    #[test]
    fn lag_is_against_the_highest_mark_seen() {
        let mut lines = [line(1, 40), line(2, 100), line(3, 0)];
        add_lag(&mut lines);
        assert_eq!(lines.map(|l| l.status.partitions[0].lag), [Some(60), Some(0), Some(100)]);
    }

    #[test]
    fn trouble_is_shown_in_the_text_too() {
        assert!(notes(&PartitionStatus::default()).is_empty());
        let trouble = filled!(PartitionStatus {
            dismissed_by: vec![NodeId(1)],
            damaged: 3,
            needs_snapshot: vec![NodeId(2)],
            receives_snapshot: Some(filled!(SnapshotProgress {
                from: NodeId(4),
                received_bytes: 1 << 20,
                bytes: 5 << 20,
                running_ms: 2000,
            })),
            lost: vec![NodeId(3)],
            contradicted: true,
            refused_messages: 7
        });
        let said = notes(&trouble).join("\n");
        for part in [
            "partition forget 0",
            "3 entries are damaged",
            "in 2 s, and about 8 s more",
            "[2] need a snapshot",
            "from node 4: 1 MiB of 5 MiB",
            "[3] lack",
            "has committed ones",
            "7 messages",
        ] {
            assert!(said.contains(part), "{part}: {said}");
        }
    }

    #[test]
    fn a_leader_says_how_far_the_others_are_behind() {
        let follower = |node, confirmed, entries_behind, bytes_behind: Option<u64>| {
            let (node, confirmed) = (NodeId(node), Index(confirmed));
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
        let said = notes(&leader);
        let said: Vec<&str> = said.iter().skip(1).map(String::as_str).collect();
        assert_eq!(
            said,
            [
                "node 3 is 10 entries (3 MiB, 1.5 s) behind",
                "node 4 is 85 entries behind, some of which the leader has removed",
                "node 5 has confirmed nothing to this leader yet"
            ]
        );
        leader.role = ReplicaRole::Follower;
        assert!(notes(&leader).is_empty());
    }
}
