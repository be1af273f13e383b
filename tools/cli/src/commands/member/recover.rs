//! `tidelog recover`: disaster recovery for partitions that cannot recover by themselves, for example because they have
//! lost their quorum.
//!
//! Only an operator can know that nodes will never come back, or decide to discard an entry that may have been
//! committed. The planner in [`tidelog_net::client::admin`] makes the decisions. This module finds the nodes, prints
//! the plan, and waits for it to be executed.
//!
//! The consistent core is recovered like any other partition. If it thereby loses the entry that created a log, that
//! log's partitions become *orphans*: they keep their records, but belong to no log until `tidelog recover name`
//! attaches them to one.

use crate::clock;
use crate::commands::ClusterArgs;
use crate::commands::confirmation::YesArgs;
use crate::commands::log::describe_settings;
use crate::commands::lookup::partition_label;
use crate::commands::scope::ScopeArgs;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::node_survey::query_all_with_retry;
use crate::output::{Output, OutputArgs, Printer, count};
use crate::progress::WaitIndicator;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_net::client::admin::{
    Admin, Consent, CorruptEntry, DiscardedEntries, Nodes, PartitionPlan, RecoveryError, RecoveryOutlook,
    RecoveryPlan, format_nodes,
};
use tidelog_types::{LogName, PartitionId};

/// The maximum number of routine cases (see `is_routine`) that a plan describes individually without `--verbose`.
const ROUTINE_SHOWN_MAX: u64 = 3;
/// The pause between two recovery steps.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) const EXAMPLES: &str = "Example:
  tidelog recover plan --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

These commands are a last resort for partitions that cannot recover by themselves, and they can lose acknowledged \
records. Start with `tidelog recover plan`, which changes nothing. If a partition still has a majority of its voters \
and only a node's data is lost, use `tidelog node replace` instead.";
const PLAN_EXAMPLES: &str = "Example:
  tidelog recover plan --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

A partition needs a recovery only if a majority of its voters is permanently lost, or if no replica has an intact \
copy of an entry that may have been committed, for example after all nodes lost power.

First start every node that can still run, and pass the addresses of all nodes in --cluster. This command changes \
nothing. One plan covers all affected partitions, and lists the entries that each would discard. Its last line is the \
`tidelog recover apply` command that executes it.

The plan also lists orphans: partitions that belong to no log, because a recovery of the consistent core lost the \
record of their creation. They keep their records, and \
`tidelog recover name` makes them a log again.

Exits with code 1 if a partition is unavailable, has diverged (split brain), or has an unfinished recovery.";
const APPLY_EXAMPLES: &str = "Example:
  tidelog recover apply --plan ID --lost 2,3 --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

Run `tidelog recover plan` first, read the plan, and then run the command in its last line. In each partition, the \
surviving replica with the newest log continues without the lost nodes, and the other replicas follow it.

Records that only the lost nodes had are lost, even if they were acknowledged. Never start the lost nodes on their \
old data directories again, because a majority of them would serve clients independently (split brain). Instead, \
start them on empty directories with `tidelog serve --join`. Then run `tidelog node replace` for each node that \
`tidelog status --partitions` still shows as a member, and `tidelog node add` for the others.

Pass the addresses of all nodes, because a node that was offline may not know the others. Every node must be \
reachable or listed in --lost, even if it seems to have no replica of the partition. The command fails if the current \
plan differs from --plan, and it waits until every surviving replica has had no leader for ten election timeouts.

If the command is interrupted, run it again. If the missing nodes have come back in the meantime, that releases the \
replicas that were prepared for the recovery; omit --lost if all nodes are reachable.

If both a partition and the consistent core are recovered, that log's retention is \
suspended, because a change to its retention settings may have been lost. Check `tidelog log list`, and then run \
`tidelog log alter NAME --resume-retention`.";
const NAME_EXAMPLES: &str = "Example:
  tidelog recover name OLD --as NEW --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

A recovery of the consistent core can lose the record of a log's \
creation. The log's partitions then become orphans, which `tidelog recover plan` lists with their old log name.

This command makes them a log again, with their records, settings and partition numbers. Orphans that had been added \
to an existing log return to that log. After --as, existing replicas still show the old name in the status, and pass \
it to the application's state machine factory.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Show which partitions need a recovery, and what may be lost
    #[command(after_help = PLAN_EXAMPLES)]
    Plan(PlanArgs),
    /// Execute a recovery plan; acknowledged records may be lost
    #[command(after_help = APPLY_EXAMPLES)]
    Apply(ApplyArgs),
    /// Make orphaned partitions a log again
    #[command(after_help = NAME_EXAMPLES)]
    Name(NameArgs),
    /// Skip a metadata entry that no node can apply
    #[command(after_help = crate::commands::skip_entry::EXAMPLES)]
    SkipEntry(crate::commands::skip_entry::Args),
    /// Clear the alarm that a partition may have given up records
    #[command(after_help = crate::commands::clear_alarm::EXAMPLES)]
    ClearAlarm(crate::commands::clear_alarm::Args),
}

#[derive(clap::Args, Debug)]
pub(crate) struct PlanArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    scope: ScopeArgs,
    /// Describe every partition in full, including healthy ones
    #[arg(short, long)]
    verbose: bool,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ApplyArgs {
    /// Ids of the permanently lost nodes, separated by commas. Omit it if all nodes are reachable
    #[arg(long, value_name = "NODES", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..))]
    lost: Vec<u64>,
    /// Plan id from `tidelog recover plan`. Required if a partition may lose entries
    #[arg(long, value_name = "ID")]
    plan: Option<String>,
    /// Print the plan and check the arguments, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    yes: YesArgs,
    #[command(flatten)]
    plan_args: PlanArgs,
    /// How long to wait until the partitions have recovered
    #[arg(long, value_name = "DURATION", default_value = "10min", value_parser = flag::duration)]
    timeout: Duration,
}

#[derive(clap::Args, Debug)]
pub(crate) struct NameArgs {
    /// Former name of the log, as shown by `tidelog recover plan`
    #[arg(value_name = "NAME")]
    name: LogName,
    /// Create a new log with this name instead, and renumber its partitions from 0
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<LogName>,
    /// Use only the orphans with these partition ids, separated by commas
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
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
    /// The partition's log and its number within that log, if a replica has reported them.
    #[serde(flatten)]
    name: Option<&'a PartitionName>,
    /// Whether the partition is an orphan: a recovery of the consistent core has lost the record of its creation.
    orphan: bool,
}

#[derive(Serialize)]
struct PartitionName {
    log: String,
    number: u32,
}

/// The log name and number of each partition that the nodes have a replica of, by partition ID.
type PartitionNames = BTreeMap<u64, PartitionName>;

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Plan(args) => plan(&args),
        Command::Apply(args) => apply(&args),
        Command::Name(args) => name_orphans(args),
        Command::SkipEntry(args) => crate::commands::skip_entry::run(&args),
        Command::ClearAlarm(args) => crate::commands::clear_alarm::run(&args),
    }
}

fn plan(args: &PlanArgs) -> Result<Exit, Failure> {
    let (_, plan, names) = build_plan(args)?;
    let mut out = Printer::new();
    print_plan(&mut out, args, (&plan, &names), plan.partitions.iter())?;
    plan.check_complete().map_err(to_failure)?;
    if args.output.output == Output::Text && plan.partitions.iter().any(PartitionPlan::continues_alone) {
        let lost_flag = Some(format_nodes(&plan.unreachable())).filter(|lost_flag| !lost_flag.is_empty());
        let lost_flag = lost_flag.map_or(String::new(), |lost_flag| format!(" --lost {lost_flag}"));
        let selected = args.scope.partition().and(plan.partitions.first());
        let scope = selected
            .map_or(String::new(), |partition_plan| format!(" {}", PartitionId(partition_plan.partition)));
        out.line(format!(
            "to execute this plan: tidelog recover apply --plan {}{lost_flag}{scope} {}",
            plan.id,
            args.cluster.as_flags()
        ))?;
        out.flush()?;
    }
    Ok(if plan.partitions.iter().all(PartitionPlan::is_healthy) { Exit::Success } else { Exit::Failed })
}

fn apply(args: &ApplyArgs) -> Result<Exit, Failure> {
    let confirmation = args.yes.begin(&args.plan_args.cluster, args.dry_run)?;
    let (admin, plan, names) = build_plan(&args.plan_args)?;
    let plan_id = args.plan.clone().or_else(|| args.dry_run.then(|| plan.id.clone()));
    let consent = Consent { lost: args.lost.iter().copied().collect(), plan: plan_id };
    let mut recovery = plan.accept(&consent).map_err(to_failure)?;
    let mut out = Printer::new();
    let changed_ids = recovery.partitions();
    let is_affected = |partition_plan: &&PartitionPlan| {
        changed_ids.binary_search(&partition_plan.partition).is_ok()
            || partition_plan.is_beyond_recovery()
            || is_orphan(&plan, partition_plan)
    };
    print_plan(&mut out, &args.plan_args, (&plan, &names), plan.partitions.iter().filter(is_affected))?;
    if !changed_ids.is_empty() {
        out.flush()?;
        let partitions = count(changed_ids.len() as u64, "partition");
        confirmation.confirm(&format!(
            "recover {partitions} as planned, and discard the records that the plan does not keep"
        ))?;
    }
    let deadline = clock::now().after(args.plan_args.cluster.remaining(args.timeout));
    let mut indicator = WaitIndicator::new();
    while !args.dry_run
        && let Some(step) = recovery
            .next(&admin.statuses(recovery.nodes()).wait().map_err(Failure::failed)?)
            .map_err(to_failure)?
    {
        let reason = admin.perform(step).wait().map_err(Failure::failed)?;
        if clock::now() >= deadline {
            return Err(Failure::failed(reason).advise("run the command again to continue"));
        }
        indicator.report(&reason, None);
        std::thread::park_timeout(POLL_INTERVAL);
    }
    drop(indicator);
    let unrecoverable_ids: Nodes = plan
        .partitions
        .iter()
        .filter(|partition_plan| partition_plan.is_beyond_recovery())
        .map(|partition_plan| partition_plan.partition)
        .collect();
    if let Some(first) = unrecoverable_ids.first() {
        let more = if unrecoverable_ids.len() > 1 {
            format!(" and {} more", unrecoverable_ids.len() - 1)
        } else {
            String::new()
        };
        let reason = format!("cannot recover partition {}{more}", PartitionId(*first));
        return Err(Failure::failed(reason).advise("`tidelog recover plan` shows the reason"));
    }
    if !args.dry_run && changed_ids.contains(&PartitionId::CORE.get()) {
        args.plan_args.output.print_summary(
            "retention is suspended in the recovered logs that have one: check their settings with `tidelog log list`, \
             then run `tidelog log alter NAME --resume-retention`",
        )?;
        args.plan_args.output.print_summary(
            "Kafka consumers of these logs may have offsets past the new end of the \
         log: reset their offsets before producers resume",
        )?;
    }
    args.plan_args.output.print_summary(match args.dry_run {
        true => format!(
            "dry run: {} would be recovered. Nothing was changed",
            count(changed_ids.len() as u64, "partition")
        ),
        false => format!("partitions recovered: {}. No other partition needs a recovery", changed_ids.len()),
    })?;
    Ok(Exit::Success)
}

fn name_orphans(NameArgs { name, new_name, partitions, cluster, output }: NameArgs) -> Result<Exit, Failure> {
    let plan_args = PlanArgs { cluster, scope: ScopeArgs::default(), verbose: false, output };
    let (admin, RecoveryPlan { mut orphans, .. }, _) = build_plan(&plan_args)?;
    orphans.retain(|orphan| {
        orphan.log == name.as_str() && (partitions.is_empty() || partitions.contains(&orphan.partition))
    });
    let failure = |reason: String, advice| {
        Failure::failed(format!("cannot reattach the orphans of the log {name}: {reason}")).advise(advice)
    };
    // A new log is numbered from 0. Otherwise the orphans keep their numbers, which must then be consecutive.
    let Some(first_number) = orphans.first().map(|orphan| if new_name.is_some() { 0 } else { orphan.number })
    else {
        return Err(failure(
            "no matching orphaned partition was found".into(),
            "`tidelog recover plan` lists the orphans",
        ));
    };
    let retry_advice = "start the nodes that are down, or create a new log with --as";
    if !orphans.is_sorted_by(|a, b| a.number < b.number) {
        return Err(failure(
            "several logs had this name".into(),
            "select the orphans of one log with --partitions",
        ));
    } else if let Some((_, missing_number)) = orphans
        .iter()
        .zip(first_number..)
        .find(|(orphan, number)| new_name.is_none() && orphan.number != *number)
    {
        return Err(failure(format!("its partition {missing_number} is missing"), retry_advice));
    }
    let result =
        admin.name_orphans(new_name.as_ref().unwrap_or(&name).as_str(), first_number, &orphans).wait();
    let log = result.map_err(|error| failure(error.to_string(), retry_advice))?;
    let partitions = count(log.partitions.len().into(), "partition");
    let settings = describe_settings(&log.settings);
    let json = serde_json::json!({ "name": log.name, "partition_count": log.partitions.len() });
    output.print(&json, format!("named {}: {partitions}, {settings}", log.name))?;
    Ok(Exit::Success)
}

/// Queries all nodes, and computes the recovery plan.
fn build_plan(args: &PlanArgs) -> Result<(Admin, RecoveryPlan, PartitionNames), Failure> {
    if args.scope.log().is_some() && args.scope.partition().is_none() {
        return Err(args.scope.missing_partition());
    }
    let client = super::MembersClient::connect(&args.cluster)?.client;
    let reports = query_all_with_retry(&client, &args.cluster.cluster)?;
    let selected_id = args.scope.partition().map(|_| args.scope.id(&client)).transpose()?;
    let replicas =
        reports.iter().flat_map(|report| report.partitions()).filter(|replica| !replica.log.is_empty());
    let replicas = replicas
        .filter(|replica| selected_id.is_none_or(|selected_id| selected_id == replica.partition.get()));
    let name_entries = replicas.map(|replica| {
        (replica.partition.get(), PartitionName { log: replica.log.clone(), number: replica.number })
    });
    let names = name_entries.collect();
    let admin = Admin::new(client);
    let survey = admin
        .survey(reports.iter().filter(|report| report.reachable).map(|report| report.status.node.get()))
        .wait();
    let mut survey = survey.map_err(|error| {
        Failure::failed(format!("cannot fetch the partition map from a node: {error}"))
            .advise("run the command again")
    })?;
    for report in reports.into_iter().filter(|report| !report.reachable) {
        // Node id 0 means that it is not known which node has this address.
        match report.status.node.get() {
            0 => survey.unidentified_addresses.push(report.status.address),
            node => survey.unreachable.extend([node]),
        }
    }
    Ok((admin, RecoveryPlan::new(survey, selected_id).map_err(to_failure)?, names))
}

fn to_failure(error: RecoveryError) -> Failure {
    Failure::failed(error.reason).advise(error.advice)
}

fn is_orphan(plan: &RecoveryPlan, partition: &PartitionPlan) -> bool {
    plan.orphans.binary_search_by_key(&partition.partition, |orphan| orphan.partition).is_ok()
}

/// Whether a partition is a routine case: it has lost its quorum, but has no other problem and no known data loss.
fn is_routine(partition_plan: &PartitionPlan) -> bool {
    partition_plan.outcome == RecoveryOutlook::Recoverable
        && partition_plan.corrupt_entry.is_none()
        && has_no_known_loss(partition_plan)
}

/// Whether a partition keeps its state machine's state and all entries that are known to be committed, and its log has
/// not diverged.
fn has_no_known_loss(partition_plan: &PartitionPlan) -> bool {
    !partition_plan.loses_committed_entries()
        && !partition_plan.loses_state
        && partition_plan.also_led_by.is_none()
        && partition_plan.stranded.is_empty()
        && partition_plan.contradicted.is_empty()
}

/// Prints the partitions that need the operator's attention, followed by the totals of the entire plan.
fn print_plan<'a>(
    out: &mut Printer,
    args: &PlanArgs,
    (plan, names): (&RecoveryPlan, &PartitionNames),
    partitions: impl Iterator<Item = &'a PartitionPlan>,
) -> Result<(), Failure> {
    let shows_all = args.verbose || args.scope.partition().is_some() || args.output.output == Output::Json;
    let mut routine_count = 0;
    for partition_plan in partitions {
        let may_omit = !shows_all && !is_orphan(plan, partition_plan);
        let counts_as_routine =
            may_omit && is_routine(partition_plan) && partition_plan.partition != PartitionId::CORE.get();
        routine_count += u64::from(counts_as_routine);
        let is_omitted_as_healthy = may_omit && partition_plan.is_healthy();
        let is_omitted_as_routine = counts_as_routine && routine_count > ROUTINE_SHOWN_MAX;
        if !is_omitted_as_healthy && !is_omitted_as_routine {
            print_partition(out, args, (plan, names), partition_plan)?;
        }
    }
    if routine_count > ROUTINE_SHOWN_MAX {
        let more = count(routine_count - ROUTINE_SHOWN_MAX, "more partition");
        args.output.print_summary(format!(
            "{more} can be recovered in the same way, and may lose acknowledged records (see --verbose)"
        ))?;
    }
    if let Some(total) = discarded_summary(&plan.partitions) {
        args.output.print_summary(total)?;
    }
    Ok(args.output.print_summary(plan_summary(&plan.partitions))?)
}

/// Summarizes the entries that the plan discards, if there are any.
fn discarded_summary(partitions: &[PartitionPlan]) -> Option<String> {
    let discarded_ranges =
        Vec::from_iter(partitions.iter().filter_map(|partition_plan| partition_plan.given_up));
    let entry_count: u64 = discarded_ranges.iter().map(|range| range.last - range.first + 1).sum();
    let committed_text = match discarded_ranges.iter().filter(|range| range.known_committed).count() as u64 {
        0 => "None is known to be committed, but any of them may have been acknowledged".to_owned(),
        partition_count => {
            format!("In {}, some are KNOWN TO BE COMMITTED", count(partition_count, "partition"))
        }
    };
    let partitions = count(discarded_ranges.len() as u64, "partition");
    (entry_count > 0).then(|| format!("entries to discard: {entry_count}, in {partitions}. {committed_text}"))
}

fn discarded_text(DiscardedEntries { first, last, known_committed, .. }: DiscardedEntries) -> String {
    let entries = if first == last { format!("entry {first}") } else { format!("entries {first} to {last}") };
    let committed =
        if known_committed { "some are KNOWN TO BE COMMITTED" } else { "not known to be committed" };
    format!("discards {entries} ({committed})")
}

/// Returns a single line for a partition whose only problem is a torn tail, because a power loss may leave thousands of
/// such partitions.
fn torn_tail_text(partition_plan: &PartitionPlan) -> Option<String> {
    let is_only_torn = partition_plan.outcome == RecoveryOutlook::Undecidable
        && has_no_known_loss(partition_plan)
        && partition_plan.partition != PartitionId::CORE.get();
    let discarded = discarded_text(partition_plan.given_up.filter(|_| is_only_torn)?);
    let missing = match partition_plan.missing.is_empty() {
        true => String::new(),
        false => {
            format!(", and later entries that only nodes {} have", format_nodes(&partition_plan.missing))
        }
    };
    Some(format!(
        "torn write: {discarded}{missing}. Node {} keeps the entries up to {}",
        partition_plan.node?, partition_plan.kept_to
    ))
}

fn plan_summary(partitions: &[PartitionPlan]) -> String {
    let count_where = |predicate: fn(&PartitionPlan) -> bool| {
        partitions.iter().filter(|partition_plan| predicate(partition_plan)).count()
    };
    let healthy_count = count_where(PartitionPlan::is_healthy);
    let recoverable_count = count_where(PartitionPlan::continues_alone);
    let data_loss_count = count_where(|partition_plan| {
        partition_plan.continues_alone() && partition_plan.loses_committed_entries()
            || partition_plan.skips_corrupt_entries
    });
    format!(
        "{}: {healthy_count} working, {recoverable_count} to recover ({data_loss_count} with certain data loss), {} \
         with other problems",
        count(partitions.len() as u64, "partition"),
        partitions.len() - healthy_count - recoverable_count
    )
}

fn print_partition(
    out: &mut Printer,
    args: &PlanArgs,
    (plan, names): (&RecoveryPlan, &PartitionNames),
    partition: &PartitionPlan,
) -> Result<(), Failure> {
    let id = partition.partition;
    let orphan = is_orphan(plan, partition);
    let name = names.get(&id);
    match args.output.output {
        Output::Json => out.object(&RecoveryLine { partition, plan: &plan.id, name, orphan })?,
        Output::Text => {
            let (log, number) = name.map_or(("", 0), |name| (&name.log, name.number));
            let short_text =
                torn_tail_text(partition).filter(|_| !args.verbose && args.scope.partition().is_none());
            out.line(format!(
                "{}: {}",
                partition_label(id, log, number),
                short_text.unwrap_or_else(|| partition_text(partition))
            ))?;
            if orphan {
                out.line(format!(
                    "  it is an orphan: the consistent core lost the record of its creation, so no log or backup \
                     includes it. Its records are kept, and `tidelog recover name {log}` makes it a log again"
                ))?;
            }
        }
    }
    Ok(out.flush()?)
}

fn partition_text(partition_plan: &PartitionPlan) -> String {
    let mut text = outcome_text(partition_plan);
    if partition_plan.loses_state {
        text += "\n  no reachable replica has the state machine's state, and it cannot be rebuilt from the log. Start \
         a node that has the state, or restore a backup";
    }
    if let Some(other_leader) =
        partition_plan.also_led_by.filter(|_| partition_plan.outcome != RecoveryOutlook::Works)
    {
        text += &format!(
            "\n  split brain: node {other_leader} leads voters {}, which were declared lost, and serves clients from a \
             diverged log. Stop those nodes first",
            format_nodes(&partition_plan.left_behind)
        );
    }
    if !partition_plan.stranded.is_empty() {
        text += &format!(
            "\n  nodes {} are waiting for a recovery that no reachable node has executed. Start the node that was \
             chosen to continue (`chosen` in their stderr). If it is reachable or permanently lost, run \
             `tidelog recover apply`, and list all unreachable nodes in --lost",
            format_nodes(&partition_plan.stranded)
        );
    }
    if !partition_plan.contradicted.is_empty() {
        text += &format!(
            "\n  nodes {} have committed entries that conflict with their leader's, so the log has diverged. Stop the \
             nodes that were declared lost, and replace the conflicting nodes",
            format_nodes(&partition_plan.contradicted)
        );
    }
    text
}

fn outcome_text(partition_plan: &PartitionPlan) -> String {
    let voters = format_nodes(&partition_plan.voters);
    let corruption_text = corruption_text(partition_plan);
    match partition_plan.outcome {
        RecoveryOutlook::Works => available_text(partition_plan),
        RecoveryOutlook::Waits => format!(
            "no leader, but a majority of voters {voters} is reachable and can elect one. If there is still no leader \
             after ten election timeouts, check `tidelog status`, and run `tidelog recover plan` again"
        ),
        RecoveryOutlook::Gone => String::from(
            "no reachable node has a replica, so nothing can be recovered unless a replica comes back. To abandon the \
             whole log, find its name with `tidelog partition list`, and run `tidelog log delete --force`; both need \
             the consistent core",
        ),
        RecoveryOutlook::Corrupt if partition_plan.skips_corrupt_entries => skip_text(partition_plan),
        RecoveryOutlook::Corrupt => format!(
            "every surviving replica has lost committed entries{corruption_text}. They cannot be skipped, because a \
             state machine needs them or the logs differ. Start a node that has them, or restore a backup \
             (`tidelog restore`)"
        ),
        RecoveryOutlook::Recoverable | RecoveryOutlook::Undecidable => recovery_text(partition_plan),
    }
}

/// Returns the clause that names the partition's corrupt entry, or an empty string if it has none.
fn corruption_text(partition_plan: &PartitionPlan) -> String {
    partition_plan.corrupt_entry.as_ref().map_or(
        String::new(),
        |CorruptEntry { node, index, generation, .. }| {
            format!(": entry {index} of generation {generation} is corrupt on node {node}")
        },
    )
}

/// Describes a partition that has a leader, and any work that an earlier recovery has left.
fn available_text(partition_plan: &PartitionPlan) -> String {
    let node = partition_plan.node.unwrap_or(0);
    let mut text = format!("available, led by node {node}");
    let left_behind_nodes = format_nodes(&partition_plan.left_behind);
    if let Some(other_leader) =
        partition_plan.also_led_by.filter(|other_leader| !partition_plan.left_behind.contains(other_leader))
    {
        text += &format!(
            "\n  split brain: node {other_leader} also leads it. One leader continued without the other, so \
             two diverged logs serve clients. Stop the nodes that were declared lost in the last recovery, and \
             remove their data directories"
        );
    } else if let Some(other_leader) = partition_plan.also_led_by {
        text += &format!(
            "\n  split brain: node {other_leader} also leads it, for voters {left_behind_nodes}, which a \
             recovery left out, so two diverged logs serve clients. Stop the nodes that were declared lost, \
             and run `tidelog recover apply` again for the others. Records that only these voters have are not \
             part of the partition"
        );
    } else if !partition_plan.left_behind.is_empty() {
        text += &format!(
            "\n  nodes {left_behind_nodes} still have replicas from before the recovery: stop the nodes that \
             were declared lost, and run `tidelog recover apply` again for the others"
        );
    } else if !partition_plan.left_out.is_empty() {
        let left_out_nodes = format_nodes(&partition_plan.left_out);
        text += &format!(
            "\n  nodes {left_out_nodes} are running, but a recovery left them out of the cluster: stop the nodes \
             that were declared lost, and run `tidelog recover apply` again for the others"
        );
    } else if !partition_plan.unpromoted.is_empty() {
        let learners = format_nodes(&partition_plan.unpromoted);
        text += &format!(
            "\n  the leader is the only voter: run `tidelog recover apply` again to promote nodes {learners} \
             to voters"
        );
    }
    text
}

/// Describes a recovery that skips corrupt entries.
fn skip_text(partition_plan: &PartitionPlan) -> String {
    let kept_to = partition_plan.kept_to;
    let node = partition_plan.node.unwrap_or(0);
    let missing = format_nodes(&partition_plan.missing);
    let corruption_text = corruption_text(partition_plan);
    let mut text = format!(
        "committed entries are corrupt on every reachable replica{corruption_text}. Node {node} can continue \
         by skipping them\n  kept: all intact entries up to {kept_to}\n  lost: the records of the corrupt \
         entries, and any fencing token, cursor, seal, trim or setting in them. Sessions that they may have \
         used expire\n  afterwards: the new cursor `tidelog-recovery` stops trims and retention until you \
         delete it. Backups of this log fail until it is trimmed past the corrupt entries"
    );
    if !partition_plan.missing.is_empty() {
        text += &format!(
            "\n  nodes {missing} may have intact copies and later records: start them instead, if you can"
        );
    }
    if !partition_plan.unreachable.is_empty() {
        text += &format!(
            "\n  before the recovery, nodes {} must be reachable or listed in --lost",
            format_nodes(&partition_plan.unreachable)
        );
    }
    text
}

/// Describes a recovery in which one node continues with its log, and the entries that are kept and lost.
fn recovery_text(partition_plan: &PartitionPlan) -> String {
    let PartitionPlan { kept_to, committed_to, .. } = partition_plan;
    let node = partition_plan.node.unwrap_or(0);
    let voters = format_nodes(&partition_plan.voters);
    let missing = format_nodes(&partition_plan.missing);
    let corruption_text = corruption_text(partition_plan);
    // The chosen log may have other entries at the indexes of the discarded ones.
    let last_undiscarded = partition_plan.given_up.map_or(*kept_to, |entries| entries.first - 1);
    let surely_kept_to = last_undiscarded.min(*committed_to);
    let reason = match partition_plan.outcome {
        RecoveryOutlook::Recoverable => {
            format!("no quorum: voters {missing} of {voters} are missing{corruption_text}")
        }
        _ => {
            format!("no leader can be elected{corruption_text}, and no reachable node has an intact copy")
        }
    };
    let mut text =
        format!("{reason}. Node {node} can continue\n  certainly kept: entries up to {surely_kept_to}");
    if !partition_plan.missing.is_empty() {
        text += &format!(
            "\n  possibly lost: later records that only nodes {missing} had, even if they were acknowledged, \
             and likewise trims, seals, cursors, settings and deletions"
        );
    }
    if let Some(entries) = partition_plan.given_up {
        text += &format!("\n  {}. They may have been acknowledged", discarded_text(entries));
    }
    if partition_plan.partition == PartitionId::CORE.get() {
        text += "\n  warning: a revocation of a client or a removal of a node may be lost, as may a change to a user. Check `tidelog acl list`, `tidelog user list` and `tidelog node list` afterwards";
    }
    if partition_plan.loses_committed_entries() {
        let first = (kept_to + 1).min(*committed_to);
        text += &format!(
            "\n  certainly lost: entries {first} to {committed_to}, unless a missing node comes back, or a \
             corrupt replica that has them is repaired"
        );
    }
    if *kept_to > surely_kept_to {
        text += &format!(
            "\n  also kept: entries {} to {kept_to} of its log, which may never have been acknowledged",
            surely_kept_to + 1
        );
    }
    if !partition_plan.unreachable.is_empty() {
        let unreachable = format_nodes(&partition_plan.unreachable);
        text +=
            &format!("\n  before the recovery, nodes {unreachable} must be reachable or listed in --lost");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::filled;

    #[test]
    fn torn_tail_takes_one_line_unless_committed_entries_are_discarded() {
        let given_up = filled!(DiscardedEntries { first: 91, last: 93 });
        let torn_plan = filled!(PartitionPlan {
            outcome: RecoveryOutlook::Undecidable,
            node: Some(3),
            kept_to: 90,
            committed_to: 90,
            given_up: Some(given_up)
        });
        assert_eq!(
            torn_tail_text(&torn_plan).unwrap(),
            "torn write: discards entries 91 to 93 (not known to be committed). Node 3 keeps the entries up to 90"
        );
        let given_up = Some(filled!(DiscardedEntries { known_committed: true, ..given_up }));
        let committed_loss_plan = filled!(PartitionPlan { committed_to: 91, given_up, ..torn_plan.clone() });
        assert!(
            torn_tail_text(&committed_loss_plan).is_none()
                && partition_text(&committed_loss_plan).contains("KNOWN TO BE COMMITTED")
        );
        assert_eq!(
            discarded_summary(&[torn_plan, committed_loss_plan]).unwrap(),
            "entries to discard: 6, in 2 partitions. In 1 partition, some are KNOWN TO BE COMMITTED"
        );
    }

    #[test]
    fn plan_text_names_losses_and_nodes_to_stop() {
        let lossy_plan = filled!(PartitionPlan {
            outcome: RecoveryOutlook::Recoverable,
            kept_to: 80,
            committed_to: 95,
            unreachable: [1, 6].into()
        });
        // This partition has a leader, but node 1 leads it as well (split brain), so it does not count as working.
        let working_plan = filled!(PartitionPlan { outcome: RecoveryOutlook::Works, also_led_by: Some(1) });
        // The chosen log is longer than the committed one, but has other entries at its end.
        let given_up = Some(filled!(DiscardedEntries { first: 94, last: 95, known_committed: true }));
        let diverged_plan = filled!(PartitionPlan { kept_to: 99, given_up, ..lossy_plan.clone() });
        assert!(!is_routine(&diverged_plan));
        assert!(!is_routine(&lossy_plan), "a known data loss is never omitted");
        assert_eq!(
            plan_summary(&[lossy_plan.clone(), working_plan.clone()]),
            "2 partitions: 0 working, 1 to recover (1 with certain data loss), 1 with other problems"
        );
        let left_behind = Nodes::from([1, 5]);
        for (plan, part) in [
            (lossy_plan.clone(), "certainly lost: entries 81 to 95"),
            (diverged_plan.clone(), "certainly kept: entries up to 93\n"),
            (diverged_plan, "certainly lost: entries 95 to 95"),
            (lossy_plan.clone(), "nodes 1,6 must be reachable"),
            (working_plan.clone(), "continued without the other"),
            (
                filled!(PartitionPlan { left_behind: left_behind.clone(), ..working_plan.clone() }),
                "two diverged logs serve clients",
            ),
            (
                filled!(PartitionPlan { left_behind, also_led_by: Some(5), ..lossy_plan }),
                "node 5 leads voters 1,5, which were declared lost",
            ),
            (filled!(PartitionPlan { stranded: [5].into() }), "nodes 5 are waiting for a recovery"),
            (
                filled!(PartitionPlan { contradicted: [2].into(), ..working_plan }),
                "nodes 2 have committed entries that conflict",
            ),
        ] {
            assert!(partition_text(&plan).contains(part), "{part}: {}", partition_text(&plan));
        }
    }
}
