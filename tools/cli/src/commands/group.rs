//! `tidelog group`: shows, moves and deletes Kafka consumer groups, through the internal log in which they are stored.
//! A Kafka topic is a Tidelog log of the same name.

mod report;
mod seek;
mod store;

use super::CommonArgs;
use super::confirmation::DestructiveArgs;
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::output::{Output, count};
use report::GroupReport;
use store::GroupStore;
use tidelog_kafka::GroupEdit;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog group list --cluster 127.0.0.1:7101
  tidelog group describe billing --cluster 127.0.0.1:7101
  tidelog group seek billing --to end --dry-run --cluster 127.0.0.1:7101

With TLS, these commands require an admin's certificate.";
const LIST_EXAMPLES: &str = "Example:
  tidelog group list --cluster 127.0.0.1:7101

The members shown are those of the last completed rebalance. A group's lag is the number of records between its \
committed offsets and the ends of the partitions. It covers all partitions of the logs that the group reads, and in a \
partition without a committed offset, every record counts.";
const DESCRIBE_EXAMPLES: &str = "Example:
  tidelog group describe billing --cluster 127.0.0.1:7101

In a partition without a committed offset, every record counts as lag. To move the offsets, use `tidelog group seek`.";
const DELETE_EXAMPLES: &str = "Example:
  tidelog group delete billing --cluster 127.0.0.1:7101

The group must have no members, so stop its consumers first. If they return, they start where their \
auto.offset.reset says.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// List the consumer groups, with their member counts and lag
    #[command(after_help = LIST_EXAMPLES)]
    List(CommonArgs),
    /// Show a group's members, and its committed offset and lag in each partition
    #[command(after_help = DESCRIBE_EXAMPLES)]
    Describe(GroupArgs),
    /// Reset a group's offsets to the start, the end, an offset or a time
    #[command(after_help = seek::EXAMPLES)]
    Seek(seek::Args),
    /// Delete a group with its committed offsets
    #[command(after_help = DELETE_EXAMPLES)]
    Delete(DeleteArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct GroupArgs {
    /// Name of the consumer group (Kafka's group.id)
    #[arg(value_name = "GROUP")]
    name: String,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    group: GroupArgs,
    #[command(flatten)]
    destructive: DestructiveArgs,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    let result = match command {
        Command::List(args) => list(&args),
        Command::Describe(args) => describe(&args),
        Command::Seek(args) => seek::run(&args),
        Command::Delete(args) => delete(&args),
    };
    allow_closed_stdout(result.map(|()| Exit::Success))
}

fn list(args: &CommonArgs) -> Result<(), Failure> {
    let mut store = GroupStore::open(args)?;
    let groups = store.all_groups()?;
    let reports = groups.iter().map(|(name, group)| GroupReport::new(&mut store, name, group));
    let reports = reports.collect::<Result<Vec<_>, _>>()?;
    Ok(args.output.print_table(&report::LIST_COLUMNS, &reports, GroupReport::list_cells)?)
}

fn describe(GroupArgs { name, common }: &GroupArgs) -> Result<(), Failure> {
    let mut store = GroupStore::open(common)?;
    let group = store.group(name)?;
    let report = GroupReport::new(&mut store, name, &group)?;
    common.print(&report, || report.summary())?;
    if common.output.output == Output::Text {
        report.print_partitions(common.output)?;
    }
    Ok(())
}

fn delete(DeleteArgs { group: GroupArgs { name, common }, destructive }: &DeleteArgs) -> Result<(), Failure> {
    let confirmation = destructive.begin(&common.cluster)?;
    let store = GroupStore::open(common)?;
    let offsets = count(store.editable_group(name)?.offsets.len() as u64, "committed offset");
    let action = format!("permanently delete the consumer group {name:?} with its {offsets}");
    if confirmation.should_proceed(&action, common.output)? {
        store.edit(name, &GroupEdit::deletion())?;
        let json = serde_json::json!({ "group": name, "state": "deleted" });
        common.print(&json, || format!("deleted the consumer group {name:?}"))?;
    }
    Ok(())
}
