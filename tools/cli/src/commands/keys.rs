//! `tidelog kv`: reads, writes and watches the key-value store of the consistent core.
//!
//! Every change gets a *version* from one increasing sequence, like a revision in etcd. A key has the version of its
//! last change, and version 0 means that the key does not exist.

use super::confirmation::DestructiveArgs;
use super::{ClusterArgs, consistent_core};
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::output::{JsonId, Output, OutputArgs, Printer, count, escaped};
use crate::{flag, logging, signals};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use std::io::{Read, Write};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;
use tidelog_metadata::VALUE_BYTES_MAX;
use tidelog_net::Error;
use tidelog_net::client::Outcome;
use tidelog_net::client::coordination::{Change, Conflict, WatchError};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog kv put jobs/limit 20 --cluster 127.0.0.1:7101
  tidelog kv get jobs/limit --cluster 127.0.0.1:7101
  tidelog kv list jobs/ --cluster 127.0.0.1:7101 --output json

The metadata store is a small key-value store, similar to etcd, for data that all your applications must agree on, \
such as settings, owners and addresses. It is kept by the consistent core. Every change gets a version from one \
increasing sequence, like a revision in etcd.

A value can have up to 24 KiB, and the whole store up to 64 MiB. Append larger data to a log.";
const GET_EXAMPLES: &str = "Examples:
  tidelog kv put jobs/limit 20 --cluster 127.0.0.1:7101
  tidelog kv get jobs/limit --cluster 127.0.0.1:7101

The value is printed unchanged, without a trailing newline. On a terminal, bytes that are not text are escaped.

Exits with 1 if the key does not exist, or if no node responds. To tell the two apart, use --output json, which \
prints a missing key with version 0.";
const PUT_EXAMPLES: &str = "Examples:
  tidelog kv put jobs/limit 20 --cluster 127.0.0.1:7101
  tidelog kv put jobs/owner worker-7 --if-version 0 --cluster 127.0.0.1:7101
  date | tidelog kv put jobs/started - --cluster 127.0.0.1:7101

For a compare-and-swap, read the key's version with `tidelog kv get KEY --output json` or `tidelog kv list`, and \
pass it with --if-version. If the key has a different version by then, nothing is changed and the command exits with \
1.

With --output json, `outcome` is \"done\", \"conflict\" (the version did not match), \"rejected\" (nothing was \
changed) or \"unknown\" (the key may or may not have been changed).";
const DELETE_EXAMPLES: &str = "Examples:
  tidelog kv delete jobs/owner --cluster 127.0.0.1:7101
  tidelog kv delete --prefix jobs/ --cluster 127.0.0.1:7101

With --prefix, the keys are deleted one by one, not atomically, so a key that is created in the meantime may remain.";
const WATCH_EXAMPLES: &str = "Examples:
  tidelog kv watch jobs/ --cluster 127.0.0.1:7101 --output json
  tidelog kv watch jobs/ --from 1 --cluster 127.0.0.1:7101

The command runs until it is interrupted. It prints every change exactly once, even across failovers and node \
restarts. The cluster retains about the last 16,000 changes, and the command exits with 1 if the next change is no \
longer retained.";
const LIST_EXAMPLES: &str = "Example:
  tidelog kv list jobs/ --cluster 127.0.0.1:7101";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Print the value of a key
    #[command(after_help = GET_EXAMPLES)]
    Get(KeyArgs),
    /// Set a key
    #[command(after_help = PUT_EXAMPLES)]
    Put(PutArgs),
    /// Delete a key, or all keys with a prefix
    #[command(after_help = DELETE_EXAMPLES)]
    Delete(DeleteArgs),
    /// List the keys with a given prefix, and their values
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
    /// Watch the keys with a given prefix, and print each change as it happens
    #[command(after_help = WATCH_EXAMPLES)]
    Watch(WatchArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct KeyArgs {
    /// The key
    #[arg(value_name = "KEY")]
    key: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct PutArgs {
    // The key, and the flags that all subcommands share.
    #[command(flatten)]
    at: KeyArgs,
    /// The value, or `-` to read it from standard input
    #[arg(value_name = "VALUE")]
    value: String,
    /// Set the key only if it has this version. 0 means that the key must not exist
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
    /// Delete the key when this lease ends. The value is a lease id from `tidelog lease grant`
    #[arg(long, value_name = "LEASE", conflicts_with = "if_version", value_parser = clap::value_parser!(u64).range(1..))]
    lease: Option<u64>,
}

#[derive(clap::Args, Debug)]
#[command(mut_arg("dry_run", |dry_run| dry_run.requires("prefix")))]
pub(crate) struct DeleteArgs {
    // The key, and the flags that all subcommands share.
    #[command(flatten)]
    at: KeyArgs,
    /// Delete the key only if it has this version
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
    /// Delete all keys that begin with KEY
    #[arg(long, conflicts_with = "if_version")]
    prefix: bool,
    #[command(flatten)]
    destructive: DestructiveArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ListArgs {
    /// The key prefix. Default: all keys
    #[arg(value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct WatchArgs {
    // The prefix to watch, and the flags that all subcommands share.
    #[command(flatten)]
    of: ListArgs,
    /// Start with the change that has this version. Default: print only new changes
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    from: Option<u64>,
    /// Timeout for reaching a node and, without --from, for reading the current version. If this flag is given, refused
    /// connections are retried. After that, the watch waits out any outage
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = flag::duration)]
    timeout: Duration,
}

/// The JSON line for a key. A key or value that is not UTF-8 is encoded in base64.
#[derive(Serialize)]
struct KeyLine<'a> {
    #[serde(flatten)]
    key: JsonKey<'a>,
    #[serde(flatten)]
    value: JsonValue<'a>,
    version: JsonId,
}

/// The JSON line for a key that was deleted.
#[derive(Serialize)]
struct DeletedKeyLine<'a> {
    #[serde(flatten)]
    key: JsonKey<'a>,
    deleted: bool,
    version: JsonId,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum JsonKey<'a> {
    Key(&'a str),
    KeyBase64(String),
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum JsonValue<'a> {
    Value(&'a str),
    ValueBase64(String),
}

impl<'a> JsonKey<'a> {
    fn new(key: &'a [u8]) -> JsonKey<'a> {
        std::str::from_utf8(key).map_or_else(|_| JsonKey::KeyBase64(STANDARD.encode(key)), JsonKey::Key)
    }
}

impl<'a> KeyLine<'a> {
    fn new(key: &'a [u8], value: &'a [u8], version: u64) -> KeyLine<'a> {
        let text = std::str::from_utf8(value);
        let value = text.map_or_else(|_| JsonValue::ValueBase64(STANDARD.encode(value)), JsonValue::Value);
        KeyLine { key: JsonKey::new(key), value, version: JsonId(version) }
    }
}

/// The JSON line for a key that does not exist.
#[derive(Serialize)]
struct AbsentKeyLine<'a> {
    #[serde(flatten)]
    key: JsonKey<'a>,
    version: JsonId,
}

/// The outcome of a change, as JSON.
#[derive(Serialize)]
struct ChangeLine {
    outcome: &'static str,
    /// The key's version, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<JsonId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Get(args) => get(&args),
        Command::Put(args) => {
            let value = match &*args.value {
                "-" => value_from_stdin()?,
                value => value.into(),
            };
            let core = consistent_core(&args.at.cluster)?;
            let result = match (args.if_version, args.lease) {
                (Some(expected_version), _) => {
                    core.put_if(args.at.key.as_str(), value, expected_version).wait()
                }
                (None, Some(lease)) => core.put_leased(args.at.key.as_str(), value, lease).wait().map(Ok),
                (None, None) => core.put(args.at.key.as_str(), value).wait().map(Ok),
            };
            report_change(&args.at, "set", result)
        }
        Command::Delete(args) if args.prefix => delete_all(&args.at, args.destructive),
        Command::Delete(args) => {
            let core = consistent_core(&args.at.cluster)?;
            let result = match args.if_version {
                Some(expected_version) => core.delete_if(args.at.key.as_str(), expected_version).wait(),
                None => core.delete(args.at.key.as_str()).wait().map(Ok),
            };
            report_change(&args.at, "deleted", result)
        }
        Command::List(args) => allow_closed_stdout(list(&args)),
        Command::Watch(args) => allow_closed_stdout(watch(&args)),
    }
}

/// Reads a value from stdin. The excess of an oversized value is only counted, for the error message, and only up to a
/// limit, because the input may be endless.
fn value_from_stdin() -> Result<Vec<u8>, Failure> {
    const COUNTED_BYTES_MAX: u64 = 1 << 30;
    let read_error = |error| Failure::failed(format!("cannot read the value from standard input: {error}"));
    let mut input = std::io::stdin().lock().take(COUNTED_BYTES_MAX);
    let mut value = Vec::new();
    input.by_ref().take(VALUE_BYTES_MAX as u64).read_to_end(&mut value).map_err(read_error)?;
    let excess_bytes = std::io::copy(&mut input, &mut std::io::sink()).map_err(read_error)?;
    if excess_bytes == 0 {
        return Ok(value);
    }
    let bytes = value.len() as u64 + excess_bytes;
    let suffix = if input.limit() == 0 { " or more" } else { "" };
    Err(Failure::failed(format!(
        "a value can have at most {VALUE_BYTES_MAX} bytes, but this value has {bytes}{suffix}"
    ))
    .advise("append the data to a log, and store its offset in the key"))
}

/// Deletes the keys that currently have the prefix. The keys are deleted individually, not atomically.
fn delete_all(
    KeyArgs { key: prefix, cluster, output }: &KeyArgs,
    destructive: DestructiveArgs,
) -> Result<Exit, Failure> {
    const IN_FLIGHT_MAX: usize = 64;
    if prefix.is_empty() {
        // Reject this, because a script with an unset variable passes an empty argument.
        return Err(
            Failure::usage("an empty prefix would delete all keys").advise("pass a prefix that is not empty")
        );
    }
    let confirmation = destructive.begin(cluster)?;
    let core = consistent_core(cluster)?;
    let keys = core.list(prefix.as_str()).wait().map_err(Failure::failed)?;
    let action = format!("permanently delete {} with the prefix {prefix:?}", count(keys.len() as u64, "key"));
    if !confirmation.should_proceed(&action, *output)? {
        return Ok(Exit::Success);
    }
    for chunk in keys.chunks(IN_FLIGHT_MAX) {
        let mut pending: Vec<_> = chunk.iter().map(|entry| core.delete(entry.key.clone())).collect();
        // A deletion is only sent when it is first polled, so poll them all to run them concurrently.
        let result = tidelog_io::wait_on_this_thread(None, |cx| {
            for mut deletion in std::mem::take(&mut pending) {
                if Pin::new(&mut deletion).poll(cx)?.is_pending() {
                    pending.push(deletion);
                }
            }
            if pending.is_empty() { Poll::Ready(Ok::<_, Error>(())) } else { Poll::Pending }
        });
        result.transpose().map_err(|error| {
            Failure::failed(format!(
                "some keys with the prefix {prefix:?} may not have been deleted: {error}"
            ))
            .advise("run the command again")
        })?;
    }
    let json = serde_json::json!({ "outcome": "done", "deleted": keys.len() });
    output.print(&json, format!("deleted {} with the prefix {prefix:?}", count(keys.len() as u64, "key")))?;
    Ok(Exit::Success)
}

fn get(args: &KeyArgs) -> Result<Exit, Failure> {
    let entry = consistent_core(&args.cluster)?.get(args.key.as_str()).wait().map_err(Failure::failed)?;
    let mut out = Printer::new();
    let Some(entry) = entry else {
        if args.output.output == Output::Json {
            out.object(&AbsentKeyLine { key: JsonKey::new(args.key.as_bytes()), version: JsonId(0) })?;
            out.flush()?;
        }
        return Err(Failure::failed(format!("there is no key {:?}", args.key)));
    };
    match args.output.output {
        Output::Json => out.object(&KeyLine::new(&entry.key, &entry.value, entry.version))?,
        Output::Text if out.is_terminal() => {
            let value = entry.value.strip_suffix(b"\n").unwrap_or(&entry.value);
            value.split(|byte| *byte == b'\n').try_for_each(|line| out.line(escaped(line)))?;
        }
        Output::Text => out.writer().write_all(&entry.value)?,
    }
    out.flush()?;
    Ok(Exit::Success)
}

fn list(args: &ListArgs) -> Result<Exit, Failure> {
    let keys = consistent_core(&args.cluster)?.list(args.prefix.as_str()).wait().map_err(Failure::failed)?;
    let mut out = Printer::new();
    for entry in &keys {
        match args.output.output {
            Output::Json => out.object(&KeyLine::new(&entry.key, &entry.value, entry.version))?,
            Output::Text => {
                let key = escaped(&entry.key);
                let value = escaped(&entry.value);
                out.line(format!("{key} = {value}  (version {})", entry.version))?;
            }
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

fn watch(WatchArgs { of: args, from, timeout }: &WatchArgs) -> Result<Exit, Failure> {
    let client = args.cluster.connect()?;
    let from_version = match from {
        Some(from) => *from,
        None => {
            let core = client.with_timeout(args.cluster.remaining(*timeout)).consistent_core();
            core.version().wait().map_err(Failure::failed)? + 1
        }
    };
    signals::on_stdout_closed(|| Exit::Success)?;
    let mut watch = client.consistent_core().watch(args.prefix.as_str(), from_version);
    let mut out = Printer::new();
    loop {
        let Change { version, key, value } = next_change(|| watch.next().wait())?;
        match (args.output.output, &value) {
            (Output::Json, Some(value)) => out.object(&KeyLine::new(&key, value, version))?,
            (Output::Json, None) => out.object(&DeletedKeyLine {
                key: JsonKey::new(&key),
                deleted: true,
                version: JsonId(version),
            })?,
            (Output::Text, Some(value)) => {
                let key = escaped(&key);
                let value = escaped(value);
                out.line(format!("{key} = {value}  (version {version})"))?;
            }
            (Output::Text, None) => {
                out.line(format!("{} was deleted  (version {version})", escaped(&key)))?;
            }
        }
        out.flush()?;
    }
}

/// Waits for the next change, retrying while no node responds.
fn next_change(mut wait: impl FnMut() -> Result<Change, WatchError>) -> Result<Change, Failure> {
    loop {
        match wait() {
            Ok(change) => return Ok(change),
            Err(error @ WatchError::Compacted { .. }) => {
                return Err(Failure::failed(error).advise(
                    "read the keys with `tidelog kv list`, and watch again \
                    without --from",
                ));
            }
            Err(WatchError::Failed(error)) if error.is_transient() => {
                logging::eprint_line(&format!("warning: the watch is interrupted: {error}. Retrying"));
            }
            Err(error) => return Err(Failure::failed(error)),
        }
    }
}

/// Returns the JSON name of a change's outcome, and the key's version if it is known.
fn classify_outcome(result: &Result<Result<u64, Conflict>, Error>) -> (&'static str, Option<u64>) {
    match result {
        Ok(Ok(version)) => ("done", Some(*version)),
        Ok(Err(conflict)) => ("conflict", Some(conflict.version)),
        Err(error) if error.outcome() == Outcome::Unknown => ("unknown", None),
        Err(_) => ("rejected", None),
    }
}

/// Prints the result of a put or a delete. `verb` completes "the key is …". A conflict means that the key did not have
/// the version of `--if-version`.
fn report_change(
    KeyArgs { key, output, .. }: &KeyArgs,
    verb: &str,
    result: Result<Result<u64, Conflict>, Error>,
) -> Result<Exit, Failure> {
    let (outcome, version) = classify_outcome(&result);
    let mut out = Printer::new();
    if output.output == Output::Json {
        let error = result.as_ref().err().map(ToString::to_string);
        out.object(&ChangeLine { outcome, version: version.map(JsonId), error })?;
        out.flush()?;
    }
    let result = result.map_err(|error| match error.outcome() {
        Outcome::Unknown => Failure::failed(format!(
            "no response from the consistent core (the metadata Raft group): the key {key:?} may or may not have \
             been changed"
        ))
        .advise(format!("check with `tidelog status` that a quorum of the core is up and has disk space. The change \
            may still apply until then; afterwards, run `tidelog kv get {key}`")),
        _ => Failure::failed(error),
    });
    let version = match result? {
        Ok(version) => version,
        Err(Conflict { version: 0, .. }) => {
            return Err(Failure::failed(format!("there is no key {key:?}, so nothing was changed")));
        }
        Err(Conflict { version, .. }) => {
            return Err(Failure::failed(format!(
                "version conflict: the key {key:?} has version {version}, so nothing was changed"
            ))
            .advise("read the key again, and pass its current version with --if-version"));
        }
    };
    if output.output == Output::Text {
        out.line(format!("the key {key:?} is {verb}  (version {version})"))?;
        out.flush()?;
    }
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unavailable() -> Error {
        Error::Unavailable { reason: "no node answers".into() }
    }

    fn unknown() -> Error {
        Error::Unknown { reason: "the connection broke".into() }
    }

    #[test]
    fn watch_continues_while_no_node_responds() {
        let change = Change { version: 7, key: b"a".into(), value: None };
        let mut responses = [Err(unavailable().into()), Ok(change), Err(unknown().into())].into_iter();
        let mut next =
            || next_change(|| responses.next().expect("the watch must not retry after a permanent error"));
        assert_eq!(next().ok().map(|change| change.version), Some(7));
        assert!(next().is_err());
    }

    #[test]
    fn unknown_outcome_is_not_reported_as_rejected() {
        assert_eq!(classify_outcome(&Err(unknown())), ("unknown", None));
        assert_eq!(classify_outcome(&Err(unavailable())), ("rejected", None));
    }
}
