//! `tidelog recover`: partitions whose majority is lost for good.
//!
//! Only an operator can know that nodes never come back. `plan` compares the replicas that are left, and names
//! the entries that are kept and those that may be lost. `apply` has the replica with the newest log go on
//! alone, and then gives the other ones that are left their votes back ([`steps`]). It can be given again at any time.
//!
//! A replica may have been removed while its node was away, and name voters that have left long ago. So the
//! members are those of the partition map, where that is newer than every log.

mod roll_call;
mod steps;

use super::{Cluster, HowArgs, ListArgs, Nodes, names};
use crate::failure::{Exit, Failure};
use crate::output::{Output, OutputArgs, Printer};
use roll_call::RollCall;
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog::internal::request::{NodeStatus, PartitionStatus};
use tidelog::internal::{GENERATIONS_LEFT_OUT, is_before_recovery};
use tidelog_net::client::PartitionView;
use tidelog_types::{Generation, NodeId};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog recover plan --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  tidelog recover apply --lost 2,3 --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103";
const PLAN_EXAMPLES: &str = "Example:
  tidelog recover plan --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

Start every node that can still run first, and give the addresses of all nodes. \
A partition needs this only if a majority of its voters is lost for good: nothing \
changes until `tidelog recover apply`. Exit code 1 if a partition does not work, has two logs, or has an unfinished recovery.";
const APPLY_EXAMPLES: &str = "Example:
  tidelog recover apply --lost 2,3 --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

Give the addresses of all nodes: one that was away may not know the others. \
Every node must answer or be named with --lost, also one that seems to have no replica of the partition. \
The replica with the newest log goes on without the lost nodes, and the other replicas follow it. \
Give the command again if it was interrupted. If the missing nodes have come back instead, the command ends the wait of \
replicas that were prepared; it needs no --lost if all nodes answer. Records that only the lost nodes had are lost, also \
acknowledged ones. Never start the lost nodes on their old data directories again: a majority of them would go on serving \
clients by itself. New directories take their places (`tidelog member replace`, `tidelog member add`).";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Say which partitions have lost their majority, what would be kept, and what may be lost
    #[command(after_help = PLAN_EXAMPLES)]
    Plan(ListArgs),
    /// Have partitions whose majority is lost go on with the nodes that are left
    #[command(after_help = APPLY_EXAMPLES)]
    Apply(ApplyArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct ApplyArgs {
    /// The nodes that never come back, by their ids; none if all nodes answer
    #[arg(long, value_name = "N,N", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..))]
    lost: Vec<u64>,
    /// The partition; all if absent
    #[arg(long, value_name = "P", value_parser = crate::flag::partition)]
    partition: Option<u64>,
    #[command(flatten)]
    how: HowArgs,
}

/// What can become of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    /// It has a leader.
    Works,
    /// A majority answers: it will elect a leader by itself.
    Waits,
    /// One of the replicas that are left can go on.
    Recoverable,
    /// Every replica that is left has damaged entries.
    Damaged,
    /// No replica answers.
    #[default]
    Gone,
}

/// A partition, and what there is of it.
#[derive(Clone, Debug, Default, Serialize)]
struct Found {
    partition: u64,
    outcome: Outcome,
    voters: Nodes,
    #[serde(skip)]
    learners: Nodes,
    /// Learners that answer, of a partition that has gone on with one voter: its recovery is not finished.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    unpromoted: Nodes,
    /// Voters that do not answer, have no replica, or are barred.
    missing: Nodes,
    /// The same of learners. A learner that was away while the partition went on without its leader does not follow again by
    /// itself.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    missing_learners: Nodes,
    /// Of a partition that is recoverable or has stranded replicas: nodes that must answer or be named as lost before it goes on. Those that are no members
    /// are among them.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    silent: Nodes,
    /// The node that is to go on.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<u64>,
    /// The end of that node's log, which is kept.
    kept_to: u64,
    kept_to_generation: u64,
    /// Entries up to here are known to have been committed. They are surely kept, as far as that log reaches.
    /// Others may have been committed where nobody is left to say so.
    committed_to: u64,
    /// Nodes that still run with replicas of before the partition went on without them.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    left_behind: Nodes,
    /// One of those leads the others, or a node that went on in another recovery leads: it serves clients, too, with
    /// other records.
    #[serde(skip_serializing_if = "Option::is_none")]
    also_led_by: Option<u64>,
    /// Nodes that wait for a recovery of which no log has an entry, although a majority of the voters answers.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    stranded: Nodes,
    /// Nodes that have other committed entries than their leader.
    #[serde(skip_serializing_if = "Nodes::is_empty")]
    contradicted: Nodes,
}

/// Of each partition, the newest members in any node's copy of the partition map. Empty without a consistent core.
type Mapped = BTreeMap<u64, PartitionView>;

fn mapped(cluster: &Cluster<'_>, nodes: &[NodeStatus]) -> Result<Mapped, Failure> {
    let mut newest = Mapped::new();
    for node in
        nodes.iter().filter(|node| node.partitions.iter().any(|p| Some(p.partition) == node.core_partition))
    {
        let views = cluster.client.consistent_core().partitions_known_by(NodeId(node.node)).wait();
        let views = views.map_err(|error| {
            Failure::failed(format!("node {} does not tell its partition map: {error}", node.node))
                .advise("give the command again")
        })?;
        for view in views {
            let age = |view: &PartitionView| (view.members.at, view.order.as_ref().map(|order| order.number));
            if newest.get(&view.partition.get()).is_none_or(|known| age(known) < age(&view)) {
                newest.insert(view.partition.get(), view);
            }
        }
    }
    Ok(newest)
}

impl Found {
    fn look(partition: u64, nodes: &[NodeStatus], mapped: &Mapped) -> Found {
        let of = |node: &'_ NodeStatus| -> Option<(u64, PartitionStatus)> {
            let replica = node.partitions.iter().find(|p| p.partition == partition && !p.barred)?;
            Some((node.node, replica.clone()))
        };
        let replicas: Vec<(u64, PartitionStatus)> = nodes.iter().filter_map(of).collect();
        let end = |p: &PartitionStatus| (p.last_generation, p.last);
        // One that goes on alone leads once that is durable.
        let settled = |p: &PartitionStatus| p.voters.len() > 1 || p.high_water >= p.configuration;
        let leads = |p: &PartitionStatus| p.role == "leader" && settled(p);
        // A leader of replicas from before a recovery does not count, even if the recovered log has no leader.
        let left_behind = left_behind(partition, nodes, &Nodes::new());
        let leaders = replicas.iter().filter(|(node, p)| leads(p) && !left_behind.contains(node));
        let leader = leaders.max_by_key(|(_, p)| p.generation);
        let newest = leader.or_else(|| replicas.iter().max_by_key(|(_, p)| end(p)));
        let Some((_, members)) = newest else { return Found { partition, ..Found::default() } };
        let mut members = members.clone();
        let mut committed_to = replicas.iter().map(|(_, p)| p.high_water).max().unwrap_or(0);
        if let Some(view) = mapped.get(&partition).filter(|_| leader.is_none()) {
            let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.get()).collect::<Vec<u64>>();
            let at = view.members.at;
            if end(&members) < (at.generation.get(), at.index.get()) {
                (members.voters, members.learners) = (ids(&view.members.voters), ids(&view.members.learners));
                members.outgoing.clear();
                committed_to = committed_to.max(at.index.get());
            }
            // A move may have gone further than the map says.
            members.learners.extend(view.order.iter().flat_map(|order| ids(&order.moved().0)));
        }
        let has = |p: &PartitionStatus, node| {
            [&p.voters, &p.outgoing, &p.learners].iter().any(|of| of.contains(node))
        };
        let is_apart =
            |node, p| leader.is_some_and(|(first, of)| first != node && !(has(of, node) && has(p, first)));
        // A single voter that was deposed elects itself again.
        let may_lead =
            |node: &u64, p: &PartitionStatus| leads(p) || p.voters == [*node] && p.outgoing.is_empty();
        let also = replicas
            .iter()
            .find(|(node, p)| may_lead(node, p) && (left_behind.contains(node) || is_apart(node, p)));
        let there = |node: &u64| replicas.iter().any(|(there, _)| there == node);
        let majority =
            |half: &[u64]| half.is_empty() || 2 * half.iter().filter(|n| there(n)).count() > half.len();
        // Among equals a voter: the others that are left ask it first.
        let votes = |node: &u64| members.voters.contains(node);
        let undamaged = replicas.iter().filter(|(_, p)| p.damaged == 0);
        let whole = undamaged.max_by_key(|(node, p)| (end(p), votes(node)));
        let outcome = match whole {
            _ if leader.is_some() => Outcome::Works,
            _ if majority(&members.voters) && majority(&members.outgoing) => Outcome::Waits,
            Some(_) => Outcome::Recoverable,
            None => Outcome::Damaged,
        };
        let chosen = leader.or(whole);
        let voters: Nodes = members.voters.iter().chain(&members.outgoing).copied().collect();
        let is_core = nodes.iter().any(|node| node.core_partition == Some(partition));
        let is_alone =
            leader.is_some() && voters.len() == 1 && members.generation > GENERATIONS_LEFT_OUT && !is_core;
        let answers = |learner: &&u64| nodes.iter().any(|node| node.node == **learner);
        let those = |is: &dyn Fn(&PartitionStatus) -> bool| {
            replicas.iter().filter(|(_, p)| is(p)).map(|(node, _)| *node).collect()
        };
        let newest_entry = Generation(replicas.iter().map(|(_, p)| p.last_generation).max().unwrap_or(0));
        let waits_in_vain = |p: &PartitionStatus| {
            p.awaits_recovery && is_before_recovery(newest_entry, Generation(p.generation))
        };
        Found {
            partition,
            outcome,
            learners: members.learners.iter().copied().collect(),
            unpromoted: members.learners.iter().filter(|node| is_alone && answers(node)).copied().collect(),
            missing: voters.iter().filter(|node| !there(node)).copied().collect(),
            missing_learners: members.learners.iter().filter(|node| !there(node)).copied().collect(),
            silent: Nodes::new(),
            voters,
            node: chosen.map(|(node, _)| *node),
            kept_to: chosen.map_or(0, |(_, p)| p.last),
            kept_to_generation: chosen.map_or(0, |(_, p)| p.last_generation),
            committed_to,
            also_led_by: also.map(|(node, _)| *node),
            stranded: those(&|p| matches!(outcome, Outcome::Works | Outcome::Waits) && waits_in_vain(p)),
            contradicted: those(&|p| p.contradicted),
            left_behind,
        }
    }

    /// These partitions, with the nodes that each waits for.
    fn survey(partitions: impl Iterator<Item = u64>, call: &RollCall, mapped: &Mapped) -> Vec<Found> {
        let nodes = &call.answered;
        // Every node is a member of the core. A silent one may have a newer map than all others, or a replica that no map knows.
        let core = nodes.iter().find_map(|node| node.core_partition);
        let others =
            core.map_or_else(|| call.silent.clone(), |core| Found::look(core, nodes, mapped).absent());
        let mut all: Vec<Found> = partitions.map(|partition| Found::look(partition, nodes, mapped)).collect();
        for found in all.iter_mut().filter(|found| found.needs_all_nodes()) {
            found.silent = call.unheard(&(&found.absent() | &others));
        }
        all
    }

    fn is_recoverable(&self) -> bool {
        self.outcome == Outcome::Recoverable
    }

    /// Whether `apply` may change this partition only if every node answers or is lost.
    fn needs_all_nodes(&self) -> bool {
        self.is_recoverable() || !self.stranded.is_empty()
    }

    /// Whether nothing is left to do.
    fn is_well(&self) -> bool {
        let troubled = [&self.left_behind, &self.unpromoted, &self.stranded, &self.contradicted];
        self.outcome == Outcome::Works
            && self.also_led_by.is_none()
            && troubled.iter().all(|nodes| nodes.is_empty())
    }

    /// Members of which no replica answers.
    fn absent(&self) -> Nodes {
        &self.missing | &self.missing_learners
    }

    fn text(&self) -> String {
        let mut text = self.outcome_text();
        if let Some(also) = self.also_led_by.filter(|_| self.outcome != Outcome::Works) {
            text += &format!(
                "\n  node {also} leads the voters {}, which were given up as lost, and serves clients with another log. Stop those nodes first",
                names(&self.left_behind)
            );
        }
        if !self.stranded.is_empty() {
            text += &format!(
                "\n  the nodes {} wait for a recovery that no node which answers has carried out. Start the node that was to go on. Their stderr names it (`chosen`). If it answers, or is lost for good, `tidelog recover apply` ends the wait: name all nodes that do not answer with --lost",
                names(&self.stranded)
            );
        }
        if !self.contradicted.is_empty() {
            text += &format!(
                "\n  the nodes {} have other committed entries than their leader: there have been two logs. Stop the nodes that were given up as lost, and replace these",
                names(&self.contradicted)
            );
        }
        text
    }

    fn outcome_text(&self) -> String {
        let Found { partition, kept_to, committed_to, .. } = self;
        let (voters, missing) = (names(&self.voters), names(&self.missing));
        let node = self.node.unwrap_or(0);
        match self.outcome {
            Outcome::Works => {
                let mut text = format!("partition {partition}: it works, and node {node} leads it");
                let others = names(&self.left_behind);
                if let Some(also) = self.also_led_by.filter(|also| !self.left_behind.contains(also)) {
                    text += &format!(
                        "\n  node {also} leads it as well: one of the two went on without the other, and two logs serve clients. Stop the nodes that were given up as lost in the last recovery, and remove their data directories"
                    );
                } else if let Some(also) = self.also_led_by {
                    text += &format!(
                        "\n  node {also} leads it as well, for the voters {others}, which were given up as lost: two logs serve clients. Stop those of them that were given up as lost, and give `tidelog recover apply` again for the others; records that only they have are no part of the partition"
                    );
                } else if !self.left_behind.is_empty() {
                    text += &format!(
                        "\n  the nodes {others} have replicas of before it went on without them: stop those that were given up as lost, and give `tidelog recover apply` again for the others"
                    );
                } else if !self.unpromoted.is_empty() {
                    let learners = names(&self.unpromoted);
                    text += &format!(
                        "\n  it is the only voter: give `tidelog recover apply` again, to make the nodes {learners} voters"
                    );
                }
                text
            }
            Outcome::Waits => format!(
                "partition {partition}: it has no leader, and a majority of the voters {voters} answers. It needs no recovery: see with `tidelog status` why nobody is elected"
            ),
            Outcome::Gone => format!(
                "partition {partition}: no node that answers has a replica. Nothing can be recovered unless one comes back"
            ),
            Outcome::Damaged => format!(
                "partition {partition}: the voters {missing} of {voters} are missing, and every log that is left has damaged entries. Nothing can be recovered unless one of the missing nodes comes back"
            ),
            Outcome::Recoverable => {
                let sure = *kept_to.min(committed_to);
                let mut text = format!(
                    "partition {partition}: the voters {missing} of {voters} are missing, and node {node} can go on\n  surely kept: entries up to {sure}\n  perhaps lost: records after that which only the missing nodes had, also if they were acknowledged"
                );
                if committed_to > kept_to {
                    let first = kept_to + 1;
                    text += &format!(
                        "\n  surely lost: entries {first} to {committed_to}, unless a missing node comes back, or a damaged log that has them is repaired"
                    );
                }
                if *kept_to > sure {
                    text += &format!(
                        "\n  kept as well: entries {} to {kept_to} of its log, which may never have been acknowledged",
                        sure + 1
                    );
                }
                if !self.silent.is_empty() {
                    let silent = names(&self.silent);
                    text += &format!(
                        "\n  before it goes on, the nodes {silent} must answer or be named with --lost"
                    );
                }
                text
            }
        }
    }
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Plan(args) => plan(&args),
        Command::Apply(args) => apply(&args),
    }
}

fn partitions(cluster: &Cluster<'_>, one: Option<u64>) -> Result<std::vec::IntoIter<u64>, Failure> {
    let all = cluster.partitions()?;
    match one {
        Some(one) if !all.as_slice().contains(&one) => {
            Err(Failure::failed(format!("there is no partition {one}")))
        }
        Some(one) => Ok(vec![one].into_iter()),
        None => Ok(all),
    }
}

fn say(out: &mut Printer, output: &OutputArgs, found: &Found) -> Result<(), Failure> {
    match output.output {
        Output::Json => out.object(found)?,
        Output::Text => found.text().lines().try_for_each(|line| out.line(line))?,
    }
    Ok(out.flush()?)
}

fn plan(args: &ListArgs) -> Result<Exit, Failure> {
    let cluster = Cluster::connect(&args.cluster)?;
    let wanted = partitions(&cluster, args.partition)?;
    let call = RollCall::take(&cluster)?;
    let mapped = mapped(&cluster, &call.answered)?;
    let all = Found::survey(wanted, &call, &mapped);
    let (mut out, mut exit) = (Printer::new(), Exit::Done);
    for found in &all {
        if !found.is_well() {
            exit = Exit::Failed;
        }
        say(&mut out, &args.output, found)?;
    }
    if all.iter().any(Found::needs_all_nodes) {
        call.is_complete()?;
    }
    Ok(exit)
}

fn apply(args: &ApplyArgs) -> Result<Exit, Failure> {
    let cluster = Cluster::connect(&args.how.cluster)?;
    let wanted = partitions(&cluster, args.partition)?;
    let lost: Nodes = args.lost.iter().copied().collect();
    let call = RollCall::take(&cluster)?;
    let nodes = &call.answered;
    if let Some(node) =
        nodes.iter().find(|node| lost.contains(&node.node) && node.partitions.iter().any(|p| !p.barred))
    {
        return Err(Failure::failed(format!(
            "node {} answers, and has its replicas: it is not lost",
            node.node
        ))
        .advise("name only nodes that never come back"));
    }
    let mapped = mapped(&cluster, nodes)?;
    let found = Found::survey(wanted, &call, &mapped);
    // Nothing changes before all of it is known to be meant.
    if found.iter().any(Found::needs_all_nodes) {
        call.is_complete()?;
    }
    if let Some(split) = found.iter().find(|found| found.also_led_by.is_some()) {
        return Err(Failure::failed(format!(
            "partition {} has two logs that serve clients",
            split.partition
        ))
        .advise("`tidelog recover plan` names their leaders"));
    }
    if let Some(found) = found.iter().find(|found| !found.silent.is_subset(&lost)) {
        let others = &found.silent - &lost;
        let why = if others.is_subset(&found.absent()) {
            format!("partition {}: the members {} do not answer either", found.partition, names(&others))
        } else {
            format!("the nodes {} do not answer either, and may have newer replicas", names(&others))
        };
        return Err(Failure::failed(why).advise(
            "start them, and give the command again; or name them with --lost, too. A barred node counts as lost",
        ));
    }
    let mut out = Printer::new();
    let (mut partitions, mut stranded, mut others) = (Vec::new(), Vec::new(), Vec::new());
    for found in &found {
        match found.outcome {
            _ if !found.contradicted.is_empty() && found.outcome == Outcome::Works => {
                others.push(found.partition)
            }
            _ if !found.stranded.is_empty() => stranded.push(found),
            Outcome::Works
                if left_behind(found.partition, nodes, &lost).is_empty() && found.unpromoted.is_empty() => {}
            Outcome::Recoverable | Outcome::Works => partitions.push(found),
            Outcome::Waits | Outcome::Damaged | Outcome::Gone => others.push(found.partition),
        }
        let is_troubled =
            found.outcome != Outcome::Works || !found.stranded.is_empty() || !found.contradicted.is_empty();
        if is_troubled {
            say(&mut out, &args.how.output, found)?;
        }
    }
    if partitions.is_empty()
        && stranded.is_empty()
        && others.is_empty()
        && args.how.output.output == Output::Text
    {
        out.line("every partition has a majority, and works")?;
        out.flush()?;
    }
    if !args.how.dry_run {
        steps::release(&cluster, args, nodes, &stranded)?;
        steps::go_on(&cluster, args, &lost, nodes, &mapped, &partitions)?;
    }
    for found in stranded.iter().filter(|_| args.how.output.output == Output::Text) {
        let (partition, nodes) = (found.partition, names(&found.stranded));
        let stop = if args.how.dry_run { "would stop" } else { "have stopped" };
        out.line(format!("partition {partition}: the nodes {nodes} {stop} waiting for a recovery"))?;
        out.flush()?;
    }
    match super::without(others.into_iter(), &[]) {
        none if none.is_empty() => Ok(Exit::Done),
        others => Err(Failure::failed(format!("this command does not recover {others}"))
            .advise("`tidelog recover plan` says why")),
    }
}

/// Nodes with replicas of a partition as it was before it went on without them.
fn left_behind(partition: u64, nodes: &[NodeStatus], lost: &Nodes) -> Nodes {
    let replicas = || {
        let of = |node: &'_ NodeStatus| {
            let replica = node.partitions.iter().find(|p| p.partition == partition)?;
            let reached = if replica.role == "leader" { replica.generation } else { replica.last_generation };
            Some((node.node, reached, replica.generation))
        };
        nodes.iter().filter_map(of)
    };
    let newest = Generation(replicas().map(|(_, reached, _)| reached).max().unwrap_or(0));
    let behind = |generation| is_before_recovery(Generation(generation), newest);
    replicas().filter(|(node, _, at)| behind(*at) && !lost.contains(node)).map(|(node, ..)| node).collect()
}

#[cfg(test)]
mod tests;
