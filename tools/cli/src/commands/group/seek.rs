//! `tidelog group seek`: moves the committed offsets of a consumer group.

use super::GroupArgs;
use super::store::{GroupStore, Topic};
use crate::failure::Failure;
use crate::flag;
use crate::output::{count, or_dash};
use serde::Serialize;
use std::collections::BTreeSet;
use tidelog::reads::Start;
use tidelog_kafka::{GroupEdit, StoredGroup};
use tidelog_types::{LogName, Offset, ReplicatedMs};

pub(super) const EXAMPLES: &str = "Examples:
  tidelog group seek billing --to end --dry-run --cluster 127.0.0.1:7101
  tidelog group seek billing --to start --cluster 127.0.0.1:7101
  tidelog group seek billing orders --to 2026-03-01T12:00:00Z --cluster 127.0.0.1:7101
  tidelog group seek billing orders/0 --to 17 --cluster 127.0.0.1:7101

The group must have no members, so stop its consumers first. The command changes either all selected offsets or none.

A time selects the first record that was appended at or after that time, or else the end of the partition. The \
timestamps that producers have given their records play no part.";

/// The size of a read that searches for a time. The first record is usually the answer.
const SEARCH_PAGE_BYTES: u32 = 64 << 10;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    group: GroupArgs,
    /// The logs (`orders`) or partitions (`orders/2`) in which to move the group. Default: all partitions of the logs
    /// in which it has committed an offset
    #[arg(value_name = "LOG[/P]", value_parser = parse_selection)]
    selections: Vec<(LogName, Option<u32>)>,
    /// Where the group resumes:
    /// - start: the oldest retained record
    /// - end: the next record that is appended
    /// - 17: an offset, in a single partition
    /// - 10min: a time ago
    /// - 2026-03-01T12:00:00Z or 2026-03-01: a time, or a date in UTC
    /// - @1760000000000: Unix time in milliseconds
    #[arg(long, value_name = "start|end|OFFSET|TIME", value_parser = parse_target, verbatim_doc_comment)]
    to: Target,
    /// Show the new offsets, and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Clone, Copy, Debug)]
enum Target {
    Start,
    End,
    Offset(Offset),
    Time(ReplicatedMs),
}

fn parse_target(text: &str) -> Result<Target, String> {
    match (text, text.parse()) {
        ("start", _) => Ok(Target::Start),
        ("end", _) => Ok(Target::End),
        (_, Ok(offset)) => Ok(Target::Offset(Offset(offset))),
        _ => flag::time(text)
            .map(Target::Time)
            .map_err(|hint| format!("expected `start`, `end`, an offset or a time; for a time, {hint}")),
    }
}

fn parse_selection(text: &str) -> Result<(LogName, Option<u32>), String> {
    let (name, number) = text.split_once('/').map_or((text, None), |(name, number)| (name, Some(number)));
    let number = number.map(str::parse).transpose();
    let number = number.map_err(|_| format!("expected a partition number, as in {name}/0"))?;
    Ok((name.parse::<LogName>().map_err(|error| error.to_string())?, number))
}

/// The move in one partition.
#[derive(Serialize)]
struct MoveLine {
    log: String,
    partition: u32,
    /// The offset that the group had committed.
    previous: Option<i64>,
    offset: u64,
    /// The lag at the new offset.
    lag: u64,
    dry_run: bool,
}

pub(super) fn run(args: &Args) -> Result<(), Failure> {
    let GroupArgs { name, common } = &args.group;
    let mut store = GroupStore::open(common)?;
    let group = store.editable_group(name)?;
    let selected = select_partitions(args, &mut store, &group)?;
    if selected.is_empty() {
        return Err(Failure::usage(format!("the consumer group {name:?} has no committed offsets"))
            .advise("name the logs in which to set them"));
    } else if matches!(args.to, Target::Offset(_)) && selected.len() > 1 {
        let reason = format!("an offset applies to one partition, but {} are selected", selected.len());
        return Err(Failure::usage(reason).advise("name one partition after the group, as LOG/NUMBER"));
    }
    let mut edit = GroupEdit::default();
    let mut lines = Vec::new();
    for (log, partition) in selected {
        let topic = existing_topic(&mut store, &log)?;
        let (offset, end) = resolve(args.to, topic, partition)
            .map_err(|reason| Failure::failed(format!("cannot seek in {log}/{partition}: {reason}")))?;
        edit.set_offset(topic.log.info(), partition, offset);
        let previous = topic.committed_offset(&group, partition);
        let lag = end.0.saturating_sub(offset.0);
        lines.push(MoveLine { log, partition, previous, offset: offset.0, lag, dry_run: args.dry_run });
    }
    if !args.dry_run {
        store.edit(name, &edit)?;
    }
    common.output.print_table(&["partition", "previous", "offset", "lag"], &lines, |line| {
        let partition = format!("{}/{}", line.log, line.partition);
        vec![partition, or_dash(line.previous), line.offset.to_string(), line.lag.to_string()]
    })?;
    let verb = if args.dry_run { "dry run: would move" } else { "moved" };
    let partitions = count(lines.len() as u64, "partition");
    Ok(common.output.print_summary(format!("{verb} the consumer group {name:?} in {partitions}"))?)
}

/// Returns the log and the number of each partition in which the group moves.
fn select_partitions(
    args: &Args,
    store: &mut GroupStore,
    group: &StoredGroup,
) -> Result<BTreeSet<(String, u32)>, Failure> {
    let mut selections =
        BTreeSet::from_iter(args.selections.iter().map(|(log, number)| (log.as_str(), *number)));
    if selections.is_empty() {
        for ((log, _), commit) in &group.offsets {
            let exists = store.topic(log)?.is_some_and(|topic| topic.log.info().topic_id() == commit.topic);
            selections.extend(exists.then_some((log.as_str(), None)));
        }
    }
    let mut selected = BTreeSet::new();
    for (log, number) in selections {
        let all_numbers = 0..existing_topic(store, log)?.bounds.len() as u32;
        match number {
            Some(number) => _ = selected.insert((log.to_owned(), number)),
            None => selected.extend(all_numbers.map(|number| (log.to_owned(), number))),
        }
    }
    Ok(selected)
}

fn existing_topic<'a>(store: &'a mut GroupStore, name: &str) -> Result<&'a Topic, Failure> {
    store.topic(name)?.ok_or_else(|| {
        Failure::failed(format!("there is no log {name}"))
            .advise("`tidelog log list` shows the existing logs")
    })
}

/// Returns the offset that `target` stands for in a partition, and the end of that partition.
fn resolve(target: Target, topic: &Topic, number: u32) -> Result<(Offset, Offset), String> {
    let bounds = topic.bounds.get(number as usize).ok_or("the log has no such partition")?;
    let bounds = bounds.as_ref().map_err(ToString::to_string)?;
    let offset = match target {
        Target::Start => bounds.start,
        Target::End => bounds.end,
        Target::Offset(offset) if (bounds.start..=bounds.end).contains(&offset) => offset,
        Target::Offset(offset) => {
            return Err(format!("offset {offset} is outside its offsets {}..{}", bounds.start, bounds.end));
        }
        Target::Time(time) => {
            let mut reader =
                topic.log.partition(number).read_from(Start::Time(time)).at_most(SEARCH_PAGE_BYTES);
            loop {
                match reader.next().wait().transpose().map_err(|error| error.to_string())? {
                    // In the compacted part of a log, a read may begin before the requested time.
                    Some(record) if record.timestamp < time => {}
                    record => break record.map_or(bounds.end, |record| record.offset.min(bounds.end)),
                }
            }
        }
    };
    Ok((offset, bounds.end))
}
