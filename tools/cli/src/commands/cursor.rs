//! `tidelog cursor`: manages the cursors of a partition.
//!
//! On the command line, an offset may carry its recovery epoch (`OFFSET@EPOCH`). That number changes when a forced
//! recovery may have lost the end of the log, so that offsets are reused.

use super::CommonArgs;
use super::fence::{AuthorityArgs, failure_with_hint};
use super::lookup::{LogArgs, PartitionArgs, open_log};
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::flag;
use crate::output::{human_size, or_dash};
use serde::Serialize;
use std::time::Duration;
use tidelog::logs::Cursor;
use tidelog_types::{CursorName, LogName, OffsetAndEpoch};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog cursor set default billing --offset 0 --cluster 127.0.0.1:7101
  tidelog cursor list default --cluster 127.0.0.1:7101

A cursor is a named offset in one partition, stored durably with the log. Records at or after a cursor are never \
trimmed or expired, so a consumer can use a cursor to save its position and to protect the records that it has not \
processed yet.

A cursor that was set with --fence can only be moved or deleted with the same fencing token, a higher token, or \
--force.";
const SET_EXAMPLES: &str = "Examples:
  tidelog cursor set default billing --offset 0 --cluster 127.0.0.1:7101
  tidelog cursor set default backup --offset 0 --expires 6h --cluster 127.0.0.1:7101

Records at or after the cursor are never trimmed or expired. A cursor that nobody moves therefore lets the partition \
grow without limit, unless you pass --expires.";
const LIST_EXAMPLES: &str = "Example:
  tidelog cursor list default --cluster 127.0.0.1:7101 --output json";
const DELETE_EXAMPLES: &str = "Example:
  tidelog cursor delete default billing --cluster 127.0.0.1:7101";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Create or move a cursor
    #[command(allow_missing_positional = true, after_help = SET_EXAMPLES)]
    Set(SetArgs),
    /// List the cursors of a log, and how much data each one retains
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
    /// Delete a cursor, so that its records can be trimmed or expired
    #[command(allow_missing_positional = true, after_help = DELETE_EXAMPLES)]
    Delete(NameArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct NameArgs {
    #[command(flatten)]
    partition: PartitionArgs,
    /// Name of the cursor
    #[arg(value_name = "CURSOR")]
    name: CursorName,
    // The fencing token, or `--force`, that permits the change of a cursor that was set with a token.
    #[command(flatten)]
    by: AuthorityArgs,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    cursor: NameArgs,
    /// The offset of the first record that the cursor retains. Add @EPOCH, the recovery epoch in which you read the
    /// offset, to have the request rejected if a disaster recovery has since replaced records
    /// before it
    #[arg(long, value_name = "OFFSET[@EPOCH]", value_parser = flag::offset_and_epoch)]
    offset: OffsetAndEpoch,
    /// Delete the cursor after this time, such as 6h, unless it is set again. If it is set again at the same offset, it
    /// may last up to an eighth longer. Default: it never expires
    #[arg(long, value_name = "DURATION", value_parser = flag::positive_duration)]
    expires: Option<Duration>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    common: CommonArgs,
}

/// The JSON form of a cursor.
#[derive(Serialize)]
pub(super) struct CursorLine {
    name: CursorName,
    offset: u64,
    /// The bytes of the log that the cursor retains.
    bytes: u64,
    expires_in_ms: Option<u64>,
}

impl CursorLine {
    pub(super) fn of(cursor: &Cursor) -> CursorLine {
        let expires_in_ms = cursor.expires_in.map(super::read::ceil_millis);
        CursorLine { name: cursor.name, offset: cursor.offset.get(), bytes: cursor.bytes, expires_in_ms }
    }

    pub(super) fn describe(&self) -> String {
        let expiry = self.expires_in_ms.map(|ms| format!(", expires in {} s", ms.div_ceil(1000)));
        format!(
            "cursor {} at offset {} retains {}{}",
            self.name,
            self.offset,
            human_size(self.bytes),
            expiry.unwrap_or_default()
        )
    }
}

/// One line of `tidelog cursor list`.
#[derive(Serialize)]
struct ListedCursor<'a> {
    log: &'a LogName,
    partition: usize,
    #[serde(flatten)]
    cursor: CursorLine,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    let result = match command {
        Command::Set(args) => set_or_delete(&args.cursor, Some((args.offset, args.expires))),
        Command::Delete(args) => set_or_delete(&args, None),
        Command::List(args) => list(&args),
    };
    allow_closed_stdout(result.map(|()| Exit::Success))
}

/// Sets a cursor to the given position and expiry, or deletes it if `position` is `None`.
fn set_or_delete(
    args: &NameArgs,
    position: Option<(OffsetAndEpoch, Option<Duration>)>,
) -> Result<(), Failure> {
    let target = args.partition.find(&args.common.connect()?, args.common.timeout)?;
    let partition = &target.partition;
    let name = args.name.as_str();
    let authority = args.by.resolve(&args.common)?;
    let request = match position {
        Some((offset_and_epoch, expiry)) => {
            partition.set_cursor_with(authority, name, offset_and_epoch, expiry)
        }
        None => partition.delete_cursor_with(authority, name),
    };
    request
        .wait()
        .map_err(|error| failure_with_hint(format!("cannot change the cursor {name} of {target}"), &error))?;
    let offset = position.map(|(offset_and_epoch, _)| offset_and_epoch.offset);
    let json =
        serde_json::json!({ "log": target.log, "partition": target.number, "name": name, "offset": offset });
    args.common.print(&json, || match offset {
        Some(offset) => format!("the cursor {name} of {target} is at offset {offset}"),
        None => format!("the cursor {name} of {target} is deleted"),
    })
}

fn list(args: &ListArgs) -> Result<(), Failure> {
    let name = args.log.name();
    let log = open_log(&args.common.connect()?, &name, args.common.timeout);
    let partitions = log.and_then(|log| log.describe().wait()?.all());
    let partitions = partitions
        .map_err(|error| Failure::failed(format!("cannot list the cursors of the log {name}: {error}")))?;
    let mut lines = Vec::new();
    for (partition, description) in partitions.iter().enumerate() {
        let cursors = description.cursors.iter().map(CursorLine::of);
        lines.extend(cursors.map(|cursor| ListedCursor { log: &name, partition, cursor }));
    }
    let header = ["partition", "cursor", "offset", "retains", "expires in"];
    Ok(args.common.output.print_table(&header, &lines, |ListedCursor { log, partition, cursor }| {
        vec![
            format!("{log}/{partition}"),
            cursor.name.to_string(),
            cursor.offset.to_string(),
            human_size(cursor.bytes),
            or_dash(cursor.expires_in_ms.map(|ms| format!("{} s", ms.div_ceil(1000)))),
        ]
    })?)
}
