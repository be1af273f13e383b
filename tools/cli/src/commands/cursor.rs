//! `tidelog cursor`: named offsets in a partition, which hold its records back.

use super::log::{self, AuthorityArgs, CommonArgs, PartitionArgs};
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::flag;
use crate::output::about;
use serde::Serialize;
use std::time::Duration;
use tidelog::logs::Cursor;
use tidelog_types::{At, CursorName, LogName};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog cursor set billing --log default --offset 0 --cluster 127.0.0.1:7101
  tidelog cursor list --log default --cluster 127.0.0.1:7101

A cursor is a durable name for an offset. No trim and no retention removes a record at or behind a cursor. A cursor that was set \
with --fence is moved or deleted only with that token, a higher one, or --force.";
const SET_EXAMPLES: &str = "Examples:
  tidelog cursor set billing --log default --offset 0 --cluster 127.0.0.1:7101
  tidelog cursor set backup --log default --offset 0 --expires 6h --cluster 127.0.0.1:7101";
const LIST_EXAMPLES: &str = "Example:
  tidelog cursor list --log default --cluster 127.0.0.1:7101 --output json";
const DELETE_EXAMPLES: &str = "Example:
  tidelog cursor delete billing --log default --cluster 127.0.0.1:7101";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Create or move a cursor
    #[command(after_help = SET_EXAMPLES)]
    Set(SetArgs),
    /// List the cursors of a log, and the bytes that each holds
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
    /// Delete a cursor
    #[command(after_help = DELETE_EXAMPLES)]
    Delete(NameArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct NameArgs {
    /// Name of the cursor
    #[arg(value_name = "CURSOR")]
    name: CursorName,
    #[command(flatten)]
    partition: PartitionArgs,
    #[command(flatten)]
    by: AuthorityArgs,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    cursor: NameArgs,
    /// The first record that the cursor holds
    #[arg(long, value_name = "OFFSET[@ERA]", value_parser = flag::place)]
    offset: At,
    /// Delete the cursor after this time, unless it is set again. A renewal at the same offset lasts up to an eighth longer
    #[arg(long, value_name = "D", value_parser = flag::positive_duration)]
    expires: Option<Duration>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ListArgs {
    /// Name of the log
    #[arg(long, value_name = "NAME", default_value = LogName::DEFAULT)]
    log: LogName,
    #[command(flatten)]
    common: CommonArgs,
}

/// The JSON form of a cursor.
#[derive(Serialize)]
pub(super) struct CursorLine {
    name: CursorName,
    offset: u64,
    bytes: u64,
    expires_in_ms: Option<u64>,
}

impl CursorLine {
    pub(super) fn of(cursor: &Cursor) -> CursorLine {
        let expires_in_ms = cursor.expires_in.map(super::read::milliseconds);
        CursorLine { name: cursor.name, offset: cursor.offset.get(), bytes: cursor.bytes, expires_in_ms }
    }

    pub(super) fn words(&self) -> String {
        let expiry = self.expires_in_ms.map(|ms| format!(", expires in {} s", ms.div_ceil(1000)));
        format!(
            "cursor {} at offset {} holds {}{}",
            self.name,
            self.offset,
            about(self.bytes),
            expiry.unwrap_or_default()
        )
    }
}

#[derive(Serialize)]
struct ListedCursor<'a> {
    log: &'a LogName,
    partition: usize,
    #[serde(flatten)]
    cursor: CursorLine,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    let done = match command {
        Command::Set(args) => change(&args.cursor, Some((args.offset, args.expires))),
        Command::Delete(args) => change(&args, None),
        Command::List(args) => list(&args),
    };
    allow_closed_stdout(done.map(|()| Exit::Done))
}

/// Sets a cursor to a place, with its expiry, or deletes it.
fn change(args: &NameArgs, to: Option<(At, Option<Duration>)>) -> Result<(), Failure> {
    let found = args.partition.find(&args.common.connect()?, args.common.timeout)?;
    let (partition, name) = (&found.partition, args.name.as_str());
    let by = args.by.resolve(&args.common)?;
    let changed = match to {
        Some((at, expiry)) => partition.set_cursor_with(by, name, at, expiry),
        None => partition.delete_cursor_with(by, name),
    };
    changed
        .wait()
        .map_err(|error| log::refused(format!("cannot change the cursor {name} of {found}"), &error))?;
    let offset = to.map(|(at, _)| at.offset);
    let json =
        serde_json::json!({ "log": found.log, "partition": found.number, "name": name, "offset": offset });
    args.common.print(&json, || match offset {
        Some(offset) => format!("the cursor {name} of {found} is at offset {offset}"),
        None => format!("{found} has no cursor {name} now"),
    })
}

fn list(args: &ListArgs) -> Result<(), Failure> {
    let log = log::open(&args.common.connect()?, &args.log, args.common.timeout);
    let partitions = log.and_then(|log| log.describe().wait()?.all());
    let partitions = partitions.map_err(|error| {
        Failure::failed(format!("cannot list the cursors of the log {}: {error}", args.log))
    })?;
    for (partition, described) in partitions.iter().enumerate() {
        for cursor in described.cursors.iter().map(CursorLine::of) {
            let line = ListedCursor { log: &args.log, partition, cursor };
            args.common.print(&line, || format!("partition {partition}: {}", line.cursor.words()))?;
        }
    }
    Ok(())
}
