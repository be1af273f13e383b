//! `tidelog status`: the state of every node and every partition.
//!
//! The command asks all nodes at once: the given ones, and those that the cluster names. Each has a second to
//! answer. The status of many partitions comes in pieces, and a node that has sent one piece has more time
//! for the next.

use super::ClusterArgs;
use crate::failure::{Exit, Failure};
use crate::output::{Output, OutputArgs, Printer};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog::ReplicaRole;
use tidelog::internal::request::{
    FollowerStatus, NodeStatus, PartitionStatus, Reply, SnapshotProgress, WaitStatus,
};
use tidelog::internal::space::about;
use tidelog_bench::clock;
use tidelog_net::{Client, ClientRequest, Error, RequestQueue, Target};
use tidelog_types::{Address, Index, NodeId, PartitionId, filled, is_before_recovery};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog status --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  tidelog status --cluster 127.0.0.1:7101 --output json
  tidelog status --cluster 127.0.0.1:7101 --bounds

One address is enough: the other nodes of the cluster are found through it. Exit code 1 if a node could not be reached,
or if a node that was given up in a recovery leads a partition again.";

/// How long a node has to answer.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The time-out for each further piece. It is longer, because a node that has answered is up and only busy.
const PIECE_TIMEOUT: Duration = Duration::from_secs(5);
/// Most waits of one kind that the text shows for a node.
const WAITS_SHOWN: usize = 10;
/// The interval between checks for newly reported nodes.
const LOOK: Duration = Duration::from_millis(20);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Show how full each queue of a node is, instead of its partitions. The JSON output always has both
    #[arg(long)]
    bounds: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// A node that is being asked, with its answers so far.
struct Asked {
    address: Address,
    sent: clock::Moment,
    sent_wall: Duration,
    line: Line,
    done: bool,
}

#[derive(Serialize)]
pub(super) struct Line {
    pub(super) reachable: bool,
    #[serde(flatten)]
    pub(super) status: NodeStatus,
    /// How far the node's wall clock is ahead of this machine's.
    #[serde(skip_serializing_if = "Option::is_none")]
    clock_skew_ms: Option<i64>,
    /// The error bound of the skew: half the round-trip time.
    #[serde(skip_serializing_if = "Option::is_none")]
    clock_skew_error_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Line {
    /// The replicas of the node, if it answered.
    pub(super) fn partitions(&self) -> &[PartitionStatus] {
        &self.status.partitions
    }
}

impl Asked {
    fn new(address: Address) -> Asked {
        let status = filled!(NodeStatus { address: address.to_string() });
        let line =
            Line { reachable: false, status, clock_skew_ms: None, clock_skew_error_ms: None, error: None };
        Asked { address, sent: clock::now(), sent_wall: clock::wall(), line, done: false }
    }

    /// Asks for the partitions from `first` on.
    fn ask(&mut self, bulk: &mut RequestQueue<Reply>, tag: u64, first: PartitionId) -> Result<(), Failure> {
        (self.sent, self.sent_wall) = (clock::now(), clock::wall());
        let request = ClientRequest::status_from(Target::Address(self.address.clone()), first);
        let timeout = if self.line.reachable { PIECE_TIMEOUT } else { TIMEOUT };
        bulk.request(tag, request.within(timeout))
            .map_err(|_| Failure::failed("the cluster has more nodes than a client can ask at the same time"))
    }

    /// Handles a piece of the node's answer. Returns the partition to ask for next.
    fn answered(&mut self, result: Result<Reply, Error>) -> Option<PartitionId> {
        self.done = true;
        let status = match result {
            Ok(Reply::Status(status)) => *status,
            Ok(_) => {
                self.line.error = Some(
                    "the node sent an answer that is not a status: check that it runs the same version"
                        .into(),
                );
                return None;
            }
            Err(error) => {
                self.line.error = Some(error.to_string());
                return None;
            }
        };
        let next = status.next_partition;
        if self.line.reachable {
            self.line.status.partitions.extend(status.partitions);
            self.line.status.waits.extend(status.waits);
        } else {
            let half = clock::now().since(self.sent) / 2;
            let here = i64::try_from((self.sent_wall + half).as_millis()).unwrap_or(i64::MAX);
            if status.wall_ms > 0 {
                self.line.clock_skew_ms =
                    Some(i64::try_from(status.wall_ms).unwrap_or(i64::MAX).saturating_sub(here));
                self.line.clock_skew_error_ms = Some(u64::try_from(half.as_millis()).unwrap_or(u64::MAX) + 1);
            }
            self.line.reachable = true;
            self.line.status = status;
        }
        // A partition is never named twice, so this ends.
        let last = self.line.status.partitions.last().map(|p| p.partition);
        let next = next.filter(|next| last.is_some_and(|last| last < *next));
        self.line.status.next_partition = None;
        self.done = next.is_none();
        next
    }
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let client = Client::connect(args.cluster.options()).map_err(Failure::failed)?;
    let mut lines = ask_all(&client, &args.cluster.cluster)?;
    forget_who_left(&mut lines, &args.cluster.cluster);
    add_lag(&mut lines);
    let mut out = Printer::new();
    for line in &lines {
        match args.output.output {
            Output::Json => out.object(line)?,
            Output::Text if args.bounds && line.reachable => print_bounds(&mut out, &line.status)?,
            Output::Text => print(&mut out, line)?,
        }
    }
    if args.output.output == Output::Text
        && let Some(warning) = clocks_apart(&lines)
    {
        out.line(warning)?;
    }
    out.flush()?;
    if let Some((partition, [old, new])) = two_logs(&lines) {
        let why = format!(
            "partition {partition} has two logs that serve clients, led by the nodes {old} and {new}"
        );
        return Err(Failure::failed(why).advise(format!(
            "node {old} was given up as lost in a recovery: stop it. `tidelog recover plan` names all such nodes"
        )));
    }
    Ok(if lines.iter().all(|line| line.error.is_none()) { Exit::Done } else { Exit::Failed })
}

/// Returns the status of each node that answers, among those given and those that the cluster names.
pub(super) fn nodes_of(client: &Client, given: &[Address]) -> Result<Vec<NodeStatus>, Failure> {
    let lines = ask_all(client, given)?;
    Ok(lines.into_iter().filter(|line| line.reachable).map(|line| line.status).collect())
}

/// Returns the lines of the given nodes in that order, followed by those of the nodes that the cluster names.
pub(super) fn ask_all(client: &Client, given: &[Address]) -> Result<Vec<Line>, Failure> {
    let mut bulk = client.raw_queue();
    let mut asked: Vec<Asked> = Vec::new();
    let (mut wanted, mut results) = (given.to_vec(), Vec::new());
    loop {
        for address in wanted.drain(..) {
            if !asked.iter().any(|a| a.address == address) {
                let mut node = Asked::new(address);
                node.ask(&mut bulk, asked.len() as u64, PartitionId(0))?;
                asked.push(node);
            }
        }
        bulk.wait(Some(LOOK), &mut results);
        for done in results.drain(..) {
            let Some(node) = usize::try_from(done.tag).ok().and_then(|i| asked.get_mut(i)) else { continue };
            if let Some(next) = node.answered(done.outcome) {
                node.ask(&mut bulk, done.tag, next)?;
            }
        }
        wanted.extend(client.nodes().into_values());
        let news = wanted.iter().any(|address| !asked.iter().any(|a| a.address == *address));
        if !news && asked.iter().all(|node| node.done) {
            break;
        }
    }
    // A node may have been given under another address than the one that the cluster names.
    let mut lines: Vec<Line> = Vec::new();
    let met: Vec<NodeId> = asked.iter().filter(|a| a.line.reachable).map(|a| a.line.status.node).collect();
    for node in asked {
        let id = node.line.status.node;
        let twice = node.line.reachable && lines.iter().any(|l| l.reachable && l.status.node == id);
        let named = client.nodes().into_iter().find(|(_, at)| *at == node.address).map(|(n, _)| n);
        let other_name =
            !node.line.reachable && !given.contains(&node.address) && named.is_some_and(|n| met.contains(&n));
        if !twice && !other_name {
            let mut line = node.line;
            if !line.reachable {
                line.status.node = named.unwrap_or_default();
            }
            lines.push(line);
        }
    }
    Ok(lines)
}

/// Drops unreachable nodes that have left the cluster. The other nodes' configurations name initial members for ever.
fn forget_who_left(lines: &mut Vec<Line>, given: &[Address]) {
    let leads = |line: &Line| {
        let core = line.status.core_partition?;
        line.partitions().iter().find(|p| p.partition == core && p.role == ReplicaRole::Leader).cloned()
    };
    let Some(core) = lines.iter().find_map(leads) else { return };
    let is_member =
        |node: NodeId| [&core.voters, &core.outgoing, &core.learners].iter().any(|of| of.contains(&node));
    let is_given = |line: &Line| given.iter().any(|address| address.to_string() == line.status.address);
    lines.retain(|line| {
        line.reachable || line.status.node == NodeId(0) || is_member(line.status.node) || is_given(line)
    });
}

/// Sets each replica's lag: the distance of its high-water mark from the highest one seen.
fn add_lag(lines: &mut [Line]) {
    let mut highest: BTreeMap<PartitionId, Index> = BTreeMap::new();
    for p in lines.iter().flat_map(|line| &line.status.partitions) {
        let mark = highest.entry(p.partition).or_default();
        *mark = p.high_water.max(*mark);
    }
    for p in lines.iter_mut().flat_map(|line| &mut line.status.partitions) {
        p.lag = highest.get(&p.partition).map(|mark| mark.get() - p.high_water.get());
    }
}

/// Finds a partition with one leader from before a recovery and one from after it, and returns them in that order. Two
/// leaders with closer generations share one log, and the older one is about to step down.
fn two_logs(lines: &[Line]) -> Option<(PartitionId, [NodeId; 2])> {
    let mut leaders = BTreeMap::new();
    for line in lines {
        for p in line.partitions().iter().filter(|p| p.role == ReplicaRole::Leader) {
            let one = (p.generation, line.status.node);
            let Some(other) = leaders.insert(p.partition, one) else { continue };
            let (old, new) = (one.min(other), one.max(other));
            if is_before_recovery(old.0, new.0) {
                return Some((p.partition, [old.1, new.1]));
            }
        }
    }
    None
}

/// Returns a warning if the clocks of two nodes are certainly further apart than replicated time tolerates silently.
fn clocks_apart(lines: &[Line]) -> Option<String> {
    const APART: i64 = 1000;
    let clocks = lines.iter().filter_map(|line| {
        let error = i64::try_from(line.clock_skew_error_ms?).unwrap_or(i64::MAX);
        Some((line.clock_skew_ms?, error, line.status.node))
    });
    let clocks: Vec<_> = clocks.collect();
    let ahead = clocks.iter().max_by_key(|(skew, error, _)| skew - error)?;
    let behind = clocks.iter().min_by_key(|(skew, error, _)| skew + error)?;
    let apart = (ahead.0 - ahead.1) - (behind.0 + behind.1);
    (apart > APART).then(|| {
        format!(
            "the clocks of nodes {} and {} are at least {apart} ms apart: check the time synchronisation of both",
            ahead.2, behind.2
        )
    })
}

fn print_bounds(out: &mut Printer, status: &NodeStatus) -> std::io::Result<()> {
    out.line(format!("node {} at {}:", status.node, status.address))?;
    if status.bounds.is_empty() {
        return out.line("  its build does not report queues");
    }
    out.line(format!("  {:<22} {:>12} {:>12}  fullest shard", "queue", "used", "limit"))?;
    for bound in &status.bounds {
        out.line(format!("  {:<22} {:>12} {:>12}  {}", bound.name, bound.used, bound.limit, bound.shard))?;
    }
    Ok(())
}

fn print(out: &mut Printer, line: &Line) -> std::io::Result<()> {
    let s = &line.status;
    if !line.reachable {
        let node = if s.node == NodeId(0) { String::new() } else { format!("node {} at ", s.node) };
        return out.line(format!(
            "{node}{}: not reachable: {}",
            s.address,
            line.error.as_deref().unwrap_or("no answer")
        ));
    }
    let cluster = if s.cluster.is_empty() { "not bootstrapped yet" } else { &s.cluster };
    out.line(format!(
        "node {} at {}: version {}, up {:.1} s, cluster {cluster}, connected to {:?}",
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
            "  scrubbing{of}: passes {}, {} bytes in this one, {} entries repaired, {} bad places without consequence, {} written again{}{}",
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
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    for wait in &s.waits {
        let count = kinds.entry(&wait.kind).or_default();
        *count += 1;
        if *count <= WAITS_SHOWN {
            out.line(format!("  {}", wait_text(wait)))?;
        }
    }
    for (kind, count) in kinds.into_iter().filter(|(_, count)| *count > WAITS_SHOWN) {
        out.line(format!("  WAIT: {} more of the kind `{kind}`: see --output json", count - WAITS_SHOWN))?;
    }
    if let Some(error) = &line.error {
        out.line(format!("  further partitions are not shown: {error}"))?;
    }
    Ok(())
}

fn ids(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.get()).collect()
}

fn wait_text(wait: &WaitStatus) -> String {
    let WaitStatus { subject, waits_for, waited_ms, command, .. } = wait;
    let seconds = *waited_ms as f64 / 1000.0;
    format!("WAIT: {subject} has waited {seconds:.0} s for {waits_for}. Way out: `{command}`")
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
    use tidelog_types::Generation;

    fn line(node: u64, skew: i64, error: u64, high_water: u64) -> Line {
        let partition = filled!(PartitionStatus { partition: PartitionId(3), high_water: Index(high_water) });
        let status = filled!(NodeStatus { node: NodeId(node), partitions: vec![partition] });
        let (clock_skew_ms, clock_skew_error_ms) = (Some(skew), Some(error));
        Line { reachable: true, status, clock_skew_ms, clock_skew_error_ms, error: None }
    }

    #[test]
    fn lag_is_against_the_highest_mark_seen() {
        let mut lines = [line(1, 0, 1, 40), line(2, 0, 1, 100), line(3, 0, 1, 0)];
        add_lag(&mut lines);
        assert_eq!(lines.map(|l| l.status.partitions[0].lag), [Some(60), Some(0), Some(100)]);
    }

    #[test]
    fn leaders_of_two_logs_are_told_from_a_change_of_the_leader() {
        let leads = |node, generation| {
            let mut line = line(node, 0, 1, 0);
            (line.status.partitions[0].role, line.status.partitions[0].generation) =
                (ReplicaRole::Leader, Generation(generation));
            line
        };
        assert_eq!(two_logs(&[leads(1, 8), leads(2, 7), line(3, 0, 1, 0)]), None);
        assert_eq!(
            two_logs(&[leads(1, 8 + Generation::ERA), leads(2, 9)]),
            Some((PartitionId(3), [2, 1].map(NodeId)))
        );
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

    #[test]
    fn clocks_are_called_apart_only_if_they_surely_are() {
        assert_eq!(clocks_apart(&[line(1, -900, 10, 0), line(2, 50, 10, 0)]), None);
        assert_eq!(clocks_apart(&[line(1, -900, 800, 0), line(2, 900, 10, 0)]), None);
        let said = clocks_apart(&[line(1, -900, 10, 0), line(2, 200, 10, 0), line(3, 0, 1, 0)]).unwrap();
        assert!(said.contains("nodes 2 and 1") && said.contains("at least 1080 ms"), "{said}");
        assert_eq!(clocks_apart(&[]), None);
    }
}
