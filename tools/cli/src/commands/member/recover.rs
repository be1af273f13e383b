//! `tidelog recover`: the recovery of partitions that cannot recover by themselves.
//!
//! Only an operator can know that nodes never come back, or give up an entry that may have been committed. The planner of
//! [`tidelog_net::client::admin`] makes the decisions. This module finds the nodes, prints the plan, and waits.

use crate::clock;
use crate::commands::ClusterArgs;
use crate::commands::log::{LogArgs, named, settings_words};
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::{Output, OutputArgs, Printer, count};
use crate::progress::WaitIndicator;
use crate::roll_call::ask_persistently;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_net::client::admin::{
    Admin, Consent, DamagedEntry, GivenUpEntries, Nodes, PartitionPlan, RecoveryError, RecoveryOutlook,
    RecoveryPlan, names,
};
use tidelog_types::{LogName, PartitionId};

/// The most partitions of the usual kind that a plan describes without `--verbose`.
const USUAL_MAX: u64 = 3;
/// Time between two steps.
const LOOK: Duration = Duration::from_millis(100);

pub(crate) const EXAMPLES: &str = "Example:
  tidelog recover plan --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103";
const PLAN_EXAMPLES: &str = "Example:
  tidelog recover plan --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

Start every node that can still run first, and give the addresses of all nodes. \
A partition needs this only if a majority of its voters is lost for good, or if nobody has the bytes of an entry that may have \
been committed, as after a power cut of all nodes. One plan covers all such partitions, and lists the entries that each gives up. \
Nothing changes until `tidelog recover apply`. The last line is the command for this plan. \
The plan also lists orphans: partitions whose creation a recovery of the consistent core has lost. They keep their records, and `tidelog recover name` makes them a log again. Exit code 1 if a partition does not work, has two logs, or has an unfinished recovery.";
const APPLY_EXAMPLES: &str = "Example:
  tidelog recover apply --plan ID --lost 2,3 --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

Give the addresses of all nodes: one that was away may not know the others. \
Every node must answer or be named with --lost, also one that seems to have no replica of the partition. \
The command waits until every replica that is left has had no leader for ten election time-outs. It refuses any other \
plan than the one that you have read and name with --plan. \
The replica with the newest log goes on without the lost nodes, and the other replicas follow it. \
Give the command again if it was interrupted. If the missing nodes have come back instead, the command ends the wait of \
replicas that were prepared; it needs no --lost if all nodes answer. Records that only the lost nodes had are lost, also \
acknowledged ones. Never start the lost nodes on their old data directories again: a majority of them would go on serving \
clients by itself. New directories take their places (`tidelog member replace`, `tidelog member add`).

If both the consistent core and a partition are recovered, the retention of that log is suspended, because a change of it may \
be lost. Check `tidelog log list`, and run `tidelog log alter NAME --resume-retention`.";
const NAME_EXAMPLES: &str = "Example:
  tidelog recover name OLD --as NEW --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

`tidelog recover plan` lists the orphans with their old names. They keep their records, settings and numbers. Partitions \
that had been added to a log return to it. Existing replicas show the old name in the status, and give it to the factory \
of state machines.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Show which partitions need a recovery, what would be kept, and what may be lost
    #[command(after_help = PLAN_EXAMPLES)]
    Plan(PlanArgs),
    /// Recover partitions that have lost their quorum, or that wait for an entry which no replica has
    #[command(after_help = APPLY_EXAMPLES)]
    Apply(ApplyArgs),
    /// Give a log its name back, after a recovery of the consistent core has lost its creation
    #[command(after_help = NAME_EXAMPLES)]
    Name(NameArgs),
    /// Make the consistent core skip an entry that no node can apply
    #[command(after_help = crate::commands::skip_entry::EXAMPLES)]
    SkipEntry(crate::commands::skip_entry::Args),
}

#[derive(clap::Args, Debug)]
#[command(mut_arg("log", |log| log.requires("partition")))]
pub(crate) struct PlanArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    log: LogArgs,
    /// The partition; all if absent
    #[arg(long, value_name = "P", value_parser = flag::partition)]
    partition: Option<u64>,
    /// Describe every partition, also those that work and those that are like the ones before
    #[arg(short, long)]
    verbose: bool,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ApplyArgs {
    /// Ids of the nodes that are permanently lost. Omit it if all nodes answer
    #[arg(long, value_name = "N,N", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..))]
    lost: Vec<u64>,
    /// The id of the plan that `tidelog recover plan` has shown; needed if a partition may lose entries
    #[arg(long, value_name = "ID")]
    plan: Option<String>,
    /// Print the plan and check the arguments, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// How long to wait until the partitions have recovered
    #[arg(long, value_name = "D", default_value = "10min", value_parser = flag::duration)]
    timeout: Duration,
    #[command(flatten)]
    of: PlanArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct NameArgs {
    /// The name that the log had
    #[arg(value_name = "NAME")]
    name: LogName,
    /// Make a new log of this name, whose partitions are numbered from 0
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<LogName>,
    /// Only the orphans with these ids
    #[arg(long, value_name = "ID,ID", value_delimiter = ',')]
    partitions: Vec<u64>,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// A line of the JSON output.
#[derive(Serialize)]
struct RecoveryLine<'a> {
    #[serde(flatten)]
    partition: &'a PartitionPlan,
    plan: &'a str,
    /// The partition's log and its number there, if a replica has named them.
    #[serde(flatten)]
    name: Option<&'a Name>,
    /// Whether a recovery of the consistent core has lost the partition's creation.
    orphan: bool,
}

#[derive(Serialize)]
struct Name {
    log: String,
    number: u32,
}

/// The names of the partitions that the nodes have, by their ids.
type Names = BTreeMap<u64, Name>;

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Plan(args) => plan(&args),
        Command::Apply(args) => apply(&args),
        Command::Name(args) => name(args),
        Command::SkipEntry(args) => crate::commands::skip_entry::run(&args),
    }
}

fn plan(args: &PlanArgs) -> Result<Exit, Failure> {
    let (_, plan, found) = survey(args)?;
    let mut out = Printer::new();
    describe(&mut out, args, (&plan, &found), plan.partitions.iter())?;
    plan.check_complete().map_err(refused)?;
    if args.output.output == Output::Text && plan.partitions.iter().any(PartitionPlan::continues_alone) {
        let lost = Some(names(&plan.silent())).filter(|lost| !lost.is_empty());
        let lost = lost.map_or(String::new(), |lost| format!(" --lost {lost}"));
        let only = args.partition.and(plan.partitions.first());
        let partition =
            only.map_or(String::new(), |one| format!(" --partition {}", PartitionId(one.partition)));
        out.line(format!(
            "to accept this: tidelog recover apply --plan {}{lost}{partition} --cluster {}",
            plan.id,
            args.cluster.addresses()
        ))?;
        out.flush()?;
    }
    Ok(if plan.partitions.iter().all(PartitionPlan::is_healthy) { Exit::Done } else { Exit::Failed })
}

fn apply(args: &ApplyArgs) -> Result<Exit, Failure> {
    let until = clock::now().after(args.timeout);
    let (admin, plan, found) = survey(&args.of)?;
    let shown = args.plan.clone().or_else(|| args.dry_run.then(|| plan.id.clone()));
    let consent = Consent { lost: args.lost.iter().copied().collect(), plan: shown };
    let mut recovery = plan.accept(&consent).map_err(refused)?;
    let (mut out, changed) = (Printer::new(), recovery.partitions());
    let begins_in_damage = |p: &&PartitionPlan| {
        changed.binary_search(&p.partition).is_ok() || p.is_beyond_recovery() || is_orphan(&plan, p)
    };
    describe(&mut out, &args.of, (&plan, &found), plan.partitions.iter().filter(begins_in_damage))?;
    let mut wait = WaitIndicator::new();
    while !args.dry_run
        && let Some(step) = recovery
            .next(&admin.statuses(recovery.nodes()).wait().map_err(Failure::failed)?)
            .map_err(refused)?
    {
        let why = admin.perform(step).wait().map_err(Failure::failed)?;
        if clock::now() >= until {
            return Err(Failure::failed(why).advise("give the command again: it goes on from there"));
        }
        wait.tell(&why, None);
        std::thread::park_timeout(LOOK);
    }
    drop(wait);
    let beyond: Nodes =
        plan.partitions.iter().filter(|p| p.is_beyond_recovery()).map(|p| p.partition).collect();
    if let Some(first) = beyond.first() {
        let more = if beyond.len() > 1 { format!(" and {} more", beyond.len() - 1) } else { String::new() };
        let why = format!("this command does not recover partition {}{more}", PartitionId(*first));
        return Err(Failure::failed(why).advise("`tidelog recover plan` says why"));
    }
    if !args.dry_run && changed.contains(&PartitionId::CORE.get()) {
        args.of.output.sum_up("the retention of recovered logs is suspended: check `tidelog log list`, and run `tidelog log alter NAME --resume-retention`")?;
        args.of.output.sum_up("Kafka consumers of these logs may be ahead of the new ends: reset their offsets before producers go on")?;
    }
    args.of.output.sum_up(match args.dry_run {
        true => format!(
            "dry run: {} would be recovered. Nothing was changed",
            count(changed.len() as u64, "partition")
        ),
        false => format!("partitions recovered: {}. No other one needs it", changed.len()),
    })?;
    Ok(Exit::Done)
}

fn name(NameArgs { name, new_name, partitions, cluster, output }: NameArgs) -> Result<Exit, Failure> {
    let all = PlanArgs { cluster, log: LogArgs { log: None }, partition: None, verbose: false, output };
    let (admin, RecoveryPlan { mut orphans, .. }, _) = survey(&all)?;
    orphans.retain(|it| {
        it.log == name.as_str() && (partitions.is_empty() || partitions.contains(&it.partition))
    });
    let fails =
        |why: String, advice| Failure::failed(format!("cannot name the log {name}: {why}")).advise(advice);
    let Some(first) = orphans.first().map(|it| if new_name.is_some() { 0 } else { it.number }) else {
        return Err(fails("no such orphan was found".into(), "`tidelog recover plan` lists the orphans"));
    };
    let anew = "start the nodes that are down, or make a new log with --as";
    if !orphans.is_sorted_by(|a, b| a.number < b.number) {
        return Err(fails(
            "several logs had this name".into(),
            "choose the orphans of one with --partitions",
        ));
    } else if let Some((_, missing)) =
        orphans.iter().zip(first..).find(|(it, number)| new_name.is_none() && it.number != *number)
    {
        return Err(fails(format!("its partition {missing} is missing"), anew));
    }
    let named = admin.name_orphans(new_name.as_ref().unwrap_or(&name).as_str(), first, &orphans).wait();
    let log = named.map_err(|error| fails(error.to_string(), anew))?;
    let (partitions, settings) =
        (count(log.partitions.len().into(), "partition"), settings_words(&log.settings));
    let json = serde_json::json!({ "name": log.name, "partition_count": log.partitions.len() });
    output.print(&json, format!("named {}: {partitions}, {settings}", log.name))?;
    Ok(Exit::Done)
}

/// Finds the nodes, and makes the plan.
fn survey(args: &PlanArgs) -> Result<(Admin, RecoveryPlan, Names), Failure> {
    let client = super::MembersClient::connect(&args.cluster)?.client;
    let lines = ask_persistently(&client, &args.cluster.cluster)?;
    let only = args.partition.map(|partition| args.log.id(&client, partition)).transpose()?;
    let replicas = lines.iter().flat_map(|line| line.partitions()).filter(|p| !p.log.is_empty());
    let replicas = replicas.filter(|p| only.is_none_or(|only| only == p.partition.get()));
    let names = replicas.map(|p| (p.partition.get(), Name { log: p.log.clone(), number: p.number }));
    let found = names.collect();
    let admin = Admin::new(client);
    let survey =
        admin.survey(lines.iter().filter(|line| line.reachable).map(|line| line.status.node.get())).wait();
    let mut survey = survey.map_err(|error| {
        Failure::failed(format!("a node does not tell its partition map: {error}"))
            .advise("give the command again")
    })?;
    for line in lines.into_iter().filter(|line| !line.reachable) {
        match line.status.node.get() {
            0 => survey.nameless.push(line.status.address),
            node => survey.silent.extend([node]),
        }
    }
    Ok((admin, RecoveryPlan::new(survey, only).map_err(refused)?, found))
}

fn refused(error: RecoveryError) -> Failure {
    Failure::failed(error.why).advise(error.advice)
}

fn is_orphan(plan: &RecoveryPlan, partition: &PartitionPlan) -> bool {
    plan.orphans.binary_search_by_key(&partition.partition, |orphan| orphan.partition).is_ok()
}

/// Whether a partition has lost its majority, and has no other problem and no known loss.
fn is_usual(p: &PartitionPlan) -> bool {
    p.outcome == RecoveryOutlook::Recoverable && p.damaged.is_none() && has_no_known_loss(p)
}

/// Whether a partition keeps its state and all entries that are known to be committed, and has a single log.
fn has_no_known_loss(p: &PartitionPlan) -> bool {
    p.kept_to >= p.committed_to
        && !p.loses_state
        && p.also_led_by.is_none()
        && p.stranded.is_empty()
        && p.contradicted.is_empty()
}

/// Prints the partitions that an operator must read about, and the total of the whole plan.
fn describe<'a>(
    out: &mut Printer,
    args: &PlanArgs,
    (plan, found): (&RecoveryPlan, &Names),
    partitions: impl Iterator<Item = &'a PartitionPlan>,
) -> Result<(), Failure> {
    let shows_all = args.verbose || args.partition.is_some() || args.output.output == Output::Json;
    let mut usual = 0;
    for p in partitions {
        let may_omit = !shows_all && !is_orphan(plan, p);
        let is_counted = may_omit && is_usual(p) && p.partition != PartitionId::CORE.get();
        usual += u64::from(is_counted);
        if !(may_omit && p.is_healthy() || is_counted && usual > USUAL_MAX) {
            say(out, args, (plan, found), p)?;
        }
    }
    if usual > USUAL_MAX {
        let more = count(usual - USUAL_MAX, "more partition");
        args.output.sum_up(format!(
            "{more} can go on in the same way, and may lose acknowledged records: --verbose describes each"
        ))?;
    }
    if let Some(total) = total_given_up(&plan.partitions) {
        args.output.sum_up(total)?;
    }
    Ok(args.output.sum_up(total(&plan.partitions))?)
}

/// Sums up the entries that the plan gives up, if there are any.
fn total_given_up(partitions: &[PartitionPlan]) -> Option<String> {
    let all = Vec::from_iter(partitions.iter().filter_map(|p| p.given_up));
    let entries: u64 = all.iter().map(|it| it.last - it.first + 1).sum();
    let committed = match all.iter().filter(|it| it.known_committed).count() as u64 {
        0 => "None is known to be committed, but any of them may have been acknowledged".to_owned(),
        some => format!("In {}, some are KNOWN TO BE COMMITTED", count(some, "partition")),
    };
    let partitions = count(all.len() as u64, "partition");
    (entries > 0).then(|| format!("entries given up: {entries}, in {partitions}. {committed}"))
}

fn given_up_text(GivenUpEntries { first, last, known_committed, .. }: GivenUpEntries) -> String {
    let entries = if first == last { format!("entry {first}") } else { format!("entries {first} to {last}") };
    let committed =
        if known_committed { "some are KNOWN TO BE COMMITTED" } else { "not known to be committed" };
    format!("gives up {entries} ({committed})")
}

/// Returns one line for a partition whose only problem is a torn end. A power cut may leave thousands of them.
fn torn_text(p: &PartitionPlan) -> Option<String> {
    let is_only_torn = p.outcome == RecoveryOutlook::Undecidable
        && has_no_known_loss(p)
        && p.partition != PartitionId::CORE.get();
    let given_up = given_up_text(p.given_up.filter(|_| is_only_torn)?);
    let missing = match p.missing.is_empty() {
        true => String::new(),
        false => format!(", and later entries that only the nodes {} have", names(&p.missing)),
    };
    Some(format!("torn write: {given_up}{missing}. Node {} keeps the entries up to {}", p.node?, p.kept_to))
}

fn total(partitions: &[PartitionPlan]) -> String {
    let number = |is: fn(&PartitionPlan) -> bool| partitions.iter().filter(|p| is(p)).count();
    let (well, recoverable) = (number(PartitionPlan::is_healthy), number(PartitionPlan::continues_alone));
    let losing = number(|p| p.continues_alone() && p.kept_to < p.committed_to || p.skips_corrupt_entries);
    format!(
        "{}: {well} working, {recoverable} to recover ({losing} with entries that are surely lost), {} with other problems",
        count(partitions.len() as u64, "partition"),
        partitions.len() - well - recoverable
    )
}

fn say(
    out: &mut Printer,
    args: &PlanArgs,
    (plan, found): (&RecoveryPlan, &Names),
    partition: &PartitionPlan,
) -> Result<(), Failure> {
    let (id, orphan) = (partition.partition, is_orphan(plan, partition));
    let name = found.get(&id);
    match args.output.output {
        Output::Json => out.object(&RecoveryLine { partition, plan: &plan.id, name, orphan })?,
        Output::Text => {
            let (log, number) = name.map_or(("", 0), |name| (&name.log, name.number));
            let short = torn_text(partition).filter(|_| !args.verbose && args.partition.is_none());
            out.line(format!("{}: {}", named(id, log, number), short.unwrap_or_else(|| text(partition))))?;
            if orphan {
                out.line(format!(
                    "  it is an orphan: the consistent core has lost its creation, so no log and no backup has it. Its records are kept: `tidelog recover name {log}` makes it a log again"
                ))?;
            }
        }
    }
    Ok(out.flush()?)
}

fn text(p: &PartitionPlan) -> String {
    let mut text = outcome_text(p);
    if p.loses_state {
        text += "\n  no replica that answers has the state of its state machine, and the log cannot rebuild it. Bring a node with the state back, or restore a backup";
    }
    if let Some(also) = p.also_led_by.filter(|_| p.outcome != RecoveryOutlook::Works) {
        text += &format!(
            "\n  node {also} leads the voters {}, which were given up as lost, and serves clients with another log. Stop those nodes first",
            names(&p.left_behind)
        );
    }
    if !p.stranded.is_empty() {
        text += &format!(
            "\n  the nodes {} wait for a recovery that no node which answers has carried out. Start the node that was to go on. Their stderr names it (`chosen`). If it answers, or is lost for good, `tidelog recover apply` ends the wait: name all nodes that do not answer with --lost",
            names(&p.stranded)
        );
    }
    if !p.contradicted.is_empty() {
        text += &format!(
            "\n  the nodes {} have other committed entries than their leader: there have been two logs. Stop the nodes that were given up as lost, and replace these",
            names(&p.contradicted)
        );
    }
    text
}

fn outcome_text(p: &PartitionPlan) -> String {
    let PartitionPlan { kept_to, committed_to, .. } = p;
    let (voters, missing) = (names(&p.voters), names(&p.missing));
    let node = p.node.unwrap_or(0);
    let damaged =
        p.damaged.as_ref().map_or(String::new(), |DamagedEntry { node, index, generation, .. }| {
            format!(": entry {index} of generation {generation} is damaged on node {node}")
        });
    match p.outcome {
        RecoveryOutlook::Works => {
            let mut text = format!("it works, and node {node} leads it");
            let others = names(&p.left_behind);
            if let Some(also) = p.also_led_by.filter(|also| !p.left_behind.contains(also)) {
                text += &format!(
                    "\n  node {also} leads it as well: one of the two went on without the other, and two logs serve clients. Stop the nodes that were given up as lost in the last recovery, and remove their data directories"
                );
            } else if let Some(also) = p.also_led_by {
                text += &format!(
                    "\n  node {also} leads it as well, for the voters {others}, which were given up as lost: two logs serve clients. Stop those of them that were given up as lost, and give `tidelog recover apply` again for the others; records that only they have are no part of the partition"
                );
            } else if !p.left_behind.is_empty() {
                text += &format!(
                    "\n  the nodes {others} have replicas of before it went on without them: stop those that were given up as lost, and give `tidelog recover apply` again for the others"
                );
            } else if !p.unpromoted.is_empty() {
                let learners = names(&p.unpromoted);
                text += &format!(
                    "\n  it is the only voter: give `tidelog recover apply` again, to make the nodes {learners} voters"
                );
            }
            text
        }
        RecoveryOutlook::Waits => format!(
            "it has no leader, and a majority of the voters {voters} answers. It can elect one by itself. If it has none after ten election time-outs, see `tidelog status`, and ask for the plan again"
        ),
        RecoveryOutlook::Gone => String::from(
            "no node that answers has a replica. Nothing can be recovered unless one comes back. With the consistent core running, `tidelog partition list` names its log, and `tidelog log delete --force` gives that up",
        ),
        RecoveryOutlook::Damaged if p.skips_corrupt_entries => {
            let mut text = format!(
                "committed entries are corrupt on every replica that answers{damaged}. Node {node} can continue by skipping them\n  kept: all intact entries up to {kept_to}\n  lost: the records of the corrupt entries, and any fencing token, cursor, seal, trim or setting in them. Sessions that they may have used expire\n  afterwards: the new cursor `tidelog-recovery` stops trims and retention until you delete it. Backups of this log fail until it is trimmed past the corrupt entries"
            );
            if !p.missing.is_empty() {
                text += &format!(
                    "\n  the nodes {missing} may have intact copies and later records: start them instead, if you can"
                );
            }
            if !p.silent.is_empty() {
                text +=
                    &format!("\n  first the nodes {} must answer or be named with --lost", names(&p.silent));
            }
            text
        }
        RecoveryOutlook::Damaged => format!(
            "every log that is left has lost committed entries{damaged}. They cannot be skipped, because a state machine needs them or the logs differ. Bring a replica back that has them, or restore a backup (`tidelog restore`)"
        ),
        RecoveryOutlook::Recoverable | RecoveryOutlook::Undecidable => {
            let sure = *kept_to.min(committed_to);
            let why = match p.outcome {
                RecoveryOutlook::Recoverable => {
                    format!("the voters {missing} of {voters} are missing{damaged}")
                }
                _ => format!("nobody can be elected{damaged}, and no node that answers has its bytes"),
            };
            let mut text = format!("{why}. Node {node} can go on\n  surely kept: entries up to {sure}");
            if !p.missing.is_empty() {
                text += &format!(
                    "\n  perhaps lost: records after that which only the nodes {missing} had, also if they were acknowledged; likewise trims, seals, cursors, settings and deletions"
                );
            }
            if let Some(entries) = p.given_up {
                text += &format!("\n  {}. They may have been acknowledged", given_up_text(entries));
            }
            if p.partition == PartitionId::CORE.get() {
                text += "\n  warning: a revocation of a client or a removal of a node may be lost. Check `tidelog acl list` and `tidelog node list` afterwards";
            }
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
            if !p.silent.is_empty() {
                let silent = names(&p.silent);
                text +=
                    &format!("\n  before it goes on, the nodes {silent} must answer or be named with --lost");
            }
            text
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::filled;

    #[test]
    fn torn_partition_takes_one_line_unless_it_gives_up_committed_entries() {
        let given_up = filled!(GivenUpEntries { first: 91, last: 93 });
        let torn = filled!(PartitionPlan {
            outcome: RecoveryOutlook::Undecidable,
            node: Some(3),
            kept_to: 90,
            committed_to: 90,
            given_up: Some(given_up)
        });
        assert_eq!(
            torn_text(&torn).unwrap(),
            "torn write: gives up entries 91 to 93 (not known to be committed). Node 3 keeps the entries up to 90"
        );
        let given_up = Some(filled!(GivenUpEntries { known_committed: true, ..given_up }));
        let committed = filled!(PartitionPlan { committed_to: 91, given_up, ..torn.clone() });
        assert!(torn_text(&committed).is_none() && text(&committed).contains("KNOWN TO BE COMMITTED"));
        assert_eq!(
            total_given_up(&[torn, committed]).unwrap(),
            "entries given up: 6, in 2 partitions. In 1 partition, some are KNOWN TO BE COMMITTED"
        );
    }

    #[test]
    fn the_text_names_the_losses_and_the_nodes_to_stop() {
        let lost = filled!(PartitionPlan {
            outcome: RecoveryOutlook::Recoverable,
            kept_to: 80,
            committed_to: 95,
            silent: [1, 6].into()
        });
        let works = filled!(PartitionPlan { outcome: RecoveryOutlook::Works, also_led_by: Some(1) });
        assert!(!is_usual(&lost), "a known loss is never left out");
        assert_eq!(
            total(&[lost.clone(), works.clone()]),
            "2 partitions: 0 working, 1 to recover (1 with entries that are surely lost), 1 with other problems"
        );
        let left_behind = Nodes::from([1, 5]);
        for (plan, part) in [
            (lost.clone(), "surely lost: entries 81 to 95"),
            (lost.clone(), "the nodes 1,6 must answer"),
            (works.clone(), "went on without the other"),
            (
                filled!(PartitionPlan { left_behind: left_behind.clone(), ..works.clone() }),
                "two logs serve clients",
            ),
            (
                filled!(PartitionPlan { left_behind, also_led_by: Some(5), ..lost }),
                "node 5 leads the voters 1,5, which were given up",
            ),
            (filled!(PartitionPlan { stranded: [5].into() }), "the nodes 5 wait for a recovery"),
            (
                filled!(PartitionPlan { contradicted: [2].into(), ..works }),
                "the nodes 2 have other committed entries",
            ),
        ] {
            assert!(text(&plan).contains(part), "{part}: {}", text(&plan));
        }
    }
}
