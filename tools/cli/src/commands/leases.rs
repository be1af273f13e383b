//! `tidelog lease` and `tidelog task`: leases on named resources and on the tasks of a group, which an application
//! holds for as long as it keeps renewing them.
//!
//! The consistent core grants the leases. A lease's id is also its fencing token.

pub(crate) mod job;
mod run;

use super::{ClusterArgs, consistent_core};
use crate::clock;
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::output::{JsonId, Output, OutputArgs, Printer, or_dash};
use crate::{flag, logging, signals};
use serde::Serialize;
use std::time::Duration;
use tidelog_metadata::{LEASE_TTL_MS, check_name};
use tidelog_net::Error;
use tidelog_net::client::Outcome;
use tidelog_net::client::coordination::{Claim, HeldTask, ResourceHeld, TaskEvent};
use tidelog_types::Fence;

pub(crate) const LEASE_EXAMPLES: &str = "Examples:
  tidelog lease grant printer --ttl 30s --cluster 127.0.0.1:7101 --output json
  tidelog lease list --cluster 127.0.0.1:7101

A lease is a distributed lock on a named resource. It expires unless it is renewed within its time to live (TTL). \
`tidelog lease run` acquires, renews and releases a lease for you.

A lease's id is also its fencing token, which is higher than the token of every earlier lease. A paused holder may \
not notice that its lease has expired, so pass the token with each write, as in `tidelog append --fence \
RESOURCE:TOKEN`. A partition rejects the token once a later holder has appended to it.";
const GRANT_EXAMPLES: &str = "Examples:
  tidelog lease grant printer --ttl 30s --cluster 127.0.0.1:7101
  tidelog lease grant scanner --ttl 30s --holder desk-7 --wait --cluster 127.0.0.1:7101 --output json

The command prints the lease's id, which is also its fencing token, and exits. The lease is not renewed \
automatically: run `tidelog lease renew` before the TTL ends, or use `tidelog lease run` instead.

Exits with 1 if another client holds the resource. With --output json, `outcome` is \"granted\", \"held\" (by \
another client), \"rejected\" (the request failed) or \"unknown\" (the lease may or may not have been granted).";
const RENEW_EXAMPLES: &str = "Examples:
  LEASE=$(tidelog lease grant plotter --ttl 30s --cluster 127.0.0.1:7101 -o json | jq -r .lease)
  tidelog lease renew $LEASE --cluster 127.0.0.1:7101

Exits with 1 if the lease has ended. Another client may have held the resource since then, so stop using it.";
const REVOKE_EXAMPLES: &str = "Examples:
  LEASE=$(tidelog lease grant copier --ttl 30s --cluster 127.0.0.1:7101 -o json | jq -r .lease)
  tidelog lease revoke $LEASE --cluster 127.0.0.1:7101

The resource becomes free, and the keys that were attached to the lease with `tidelog kv put --lease` are deleted.";
const LIST_EXAMPLES: &str = "Example:
  tidelog lease list --cluster 127.0.0.1:7101 --output json";
pub(crate) const TASK_EXAMPLES: &str = "Example:
  tidelog task join index --tasks 16 --cluster 127.0.0.1:7101 --output json

A task group has a fixed number of tasks, which the cluster distributes over the applications that have joined the \
group. Each task has one holder at a time, and is reassigned if its holder fails. For leader election, use a group \
with one task: its holder is the leader.";
const JOIN_EXAMPLES: &str = "Example:
  tidelog task join index --tasks 16 --cluster 127.0.0.1:7101 --output json

The command prints \"assigned\" for each task that is assigned to this member, with the value for `tidelog append \
--fence`. When the cluster wants to move a task to another member, the command prints \"released\" and releases the \
task immediately.

It runs until it is interrupted, and then leaves the group. It exits with 1 if the member's lease ends, because \
other members may then hold its tasks.";
const TASKS_EXAMPLES: &str = "Examples:
  tidelog task join index --tasks 16 --cluster 127.0.0.1:7101 &
  sleep 1 && tidelog task list index --cluster 127.0.0.1:7101 --output json";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum LeaseCommand {
    /// Acquire a lease on a resource
    #[command(after_help = GRANT_EXAMPLES)]
    Grant(GrantArgs),
    /// Run a command while holding a lease, and stop it before the lease can expire
    #[command(after_help = run::EXAMPLES)]
    Run(run::Args),
    /// Renew a lease for its full TTL
    #[command(after_help = RENEW_EXAMPLES)]
    Renew(LeaseArgs),
    /// End a lease now, and free its resource
    #[command(after_help = REVOKE_EXAMPLES)]
    Revoke(LeaseArgs),
    /// List all leases
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
}

#[derive(clap::Subcommand, Debug)]
pub(crate) enum TaskCommand {
    /// Join a task group, and hold a share of its tasks
    #[command(after_help = JOIN_EXAMPLES)]
    Join(JoinArgs),
    /// List the tasks of a group, with the leases that hold them
    #[command(after_help = TASKS_EXAMPLES)]
    List(TasksArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct GrantArgs {
    /// Name of the resource to lock. Choose any name that is not a number and does not contain #
    #[arg(value_name = "RESOURCE", value_parser = name)]
    resource: String,
    /// Time to live, from 1s to 1h. The lease expires unless it is renewed within this time
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    ttl: Duration,
    /// A name that is unique to this client. A repeated request with the same name renews the same lease, so retries
    /// are safe. Default: a random name
    #[arg(long, value_name = "NAME", value_parser = name)]
    holder: Option<String>,
    /// Wait until the resource is free, instead of failing
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct LeaseArgs {
    /// The id of the lease, as shown by `tidelog lease list`
    #[arg(value_name = "LEASE")]
    lease: u64,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct JoinArgs {
    /// Name of the task group
    #[arg(value_name = "GROUP", value_parser = name)]
    group: String,
    /// Number of tasks in the group, from 1 to 1,024. Required for the first member that joins
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    tasks: Option<u32>,
    /// Time to live of this member's lease, from 1s to 1h. If the command cannot renew the lease for this long, its
    /// tasks are reassigned
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = ttl)]
    ttl: Duration,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct TasksArgs {
    /// Name of the task group
    #[arg(value_name = "GROUP")]
    group: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct GrantLine {
    outcome: &'static str,
    lease: JsonId,
    token: JsonId,
    /// For `tidelog append --fence`.
    fence: String,
    /// The resource's numeric id in fences. It is a string, because many JSON parsers keep only 53 bits of a number.
    resource: String,
    /// The remaining lifetime of the lease, assuming that it began when the request was sent.
    expires_in_ms: u64,
}

/// The line for a lease that was not granted, or whose outcome is unknown.
#[derive(Serialize)]
struct NotGrantedLine {
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    holder: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

#[derive(Serialize)]
struct RenewalLine {
    lease: JsonId,
    renewed: bool,
}

#[derive(Serialize)]
struct RevocationLine {
    lease: JsonId,
}

#[derive(Serialize)]
struct LeaseLine<'a> {
    lease: JsonId,
    #[serde(skip_serializing_if = "Option::is_none")]
    resource: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<&'a str>,
    holder: &'a str,
    ttl_ms: u32,
    /// The number of metadata keys that are deleted when the lease ends.
    keys: u64,
}

#[derive(Serialize)]
struct TaskEventLine {
    event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    task: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fence: Option<String>,
}

#[derive(Serialize)]
struct TaskLine {
    task: u32,
    /// The lease that holds the task, or null if none does.
    lease: Option<JsonId>,
    fence: String,
    release_requested: bool,
}

pub(crate) fn run(command: LeaseCommand) -> Result<Exit, Failure> {
    match command {
        LeaseCommand::Grant(args) => grant(&args),
        LeaseCommand::Run(args) => run::run(&args),
        LeaseCommand::Renew(args) => renew(&args),
        LeaseCommand::Revoke(args) => {
            consistent_core(&args.cluster)?.revoke(args.lease).wait().map_err(to_failure)?;
            args.output.print(
                &RevocationLine { lease: JsonId(args.lease) },
                format!("lease {} has ended", args.lease),
            )?;
            Ok(Exit::Success)
        }
        LeaseCommand::List(args) => allow_closed_stdout(list(&args)),
    }
}

pub(crate) fn run_task(command: TaskCommand) -> Result<Exit, Failure> {
    match command {
        TaskCommand::Join(args) => allow_closed_stdout(join(&args)),
        TaskCommand::List(args) => list_tasks(&args),
    }
}

/// Parses the TTL of a lease.
fn ttl(text: &str) -> Result<Duration, String> {
    let duration = flag::duration(text)?;
    let is_valid = u32::try_from(duration.as_millis()).is_ok_and(|ms| LEASE_TTL_MS.contains(&ms));
    if is_valid { Ok(duration) } else { Err("the TTL must be from 1s to 1h".into()) }
}

/// Parses the name of a resource, a group or a holder.
fn name(text: &str) -> Result<String, String> {
    check_name(text).map(|()| text.to_owned())
}

/// Converts an error into a failure. If no response arrived, the message says that the command may still have taken
/// effect.
fn to_failure(error: Error) -> Failure {
    match error.outcome() {
        Outcome::Unknown => Failure::failed(
            "no response from the consistent core (the metadata Raft group): the command may or may not have taken \
             effect",
        )
        .advise("check with `tidelog lease list`, or run the same command again"),
        _ => Failure::failed(error),
    }
}

fn already_held(resource: &str, conflict: &ResourceHeld) -> Failure {
    Failure::failed(format!("{resource:?} is held by {:?}", conflict.holder))
        .advise("wait for it with --wait")
}

fn grant(args: &GrantArgs) -> Result<Exit, Failure> {
    let core = consistent_core(&args.cluster)?;
    // Without the letter prefix, the name could consist only of decimal digits, and the consistent core rejects a
    // number as a name.
    let holder = args.holder.clone().unwrap_or_else(|| format!("h{:016x}", tidelog_io::random()));
    if args.wait {
        signals::on_stdout_closed(|| Exit::Failed)?;
    }
    let (sent_at, fence) = loop {
        let sent_at = clock::now();
        let grant_result = core.grant(args.resource.as_str(), holder.as_str(), args.ttl).wait();
        // With `--wait`, a resource that is held is not reported, because the request is repeated once it is free.
        if args.output.output == Output::Json && !(args.wait && matches!(&grant_result, Ok(Err(_)))) {
            print_rejection(&grant_result)?;
        }
        let grant_failure = |error: Error| match error.outcome() {
            Outcome::Unknown => to_failure(error).advise(format!(
                "run the command again with --holder {holder}, which returns the same lease if it \
                    was granted"
            )),
            _ => to_failure(error),
        };
        match grant_result.map_err(grant_failure)? {
            Ok(fence) => break (sent_at, fence),
            Err(_) if args.wait => {
                core.wait_until_free(args.resource.as_str()).wait().map_err(to_failure)?;
            }
            Err(conflict) => return Err(already_held(&args.resource, &conflict)),
        }
    };
    // The lease's TTL may have started to run as soon as the request was sent.
    let remaining_ttl = args.ttl.saturating_sub(clock::now().since(sent_at));
    if remaining_ttl.is_zero() {
        return Err(Failure::failed(format!(
            "the lease may already have expired: the response took longer than its TTL of {:?}",
            args.ttl
        ))
        .advise("retry with a longer --ttl"));
    }
    let print_result = print_grant(args, fence, remaining_ttl);
    if print_result.is_err() {
        // The user has not learned the lease's id and so can neither renew nor revoke the lease. Revoke it here.
        core.revoke(fence.token).wait().map_err(to_failure)?;
    }
    print_result?;
    Ok(Exit::Success)
}

/// Prints, as JSON, why a lease was not granted.
fn print_rejection(grant_result: &Result<Result<Fence, ResourceHeld>, Error>) -> std::io::Result<()> {
    let rejection = match grant_result {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(conflict)) => {
            NotGrantedLine { outcome: "held", holder: Some(conflict.holder.clone()), error: None }
        }
        Err(error) => {
            let outcome = if error.outcome() == Outcome::Unknown { "unknown" } else { "rejected" };
            NotGrantedLine { outcome, holder: None, error: Some(error.to_string()) }
        }
    };
    let mut out = Printer::new();
    out.object(&rejection)?;
    out.flush()
}

/// Prints a granted lease.
fn print_grant(
    args: &GrantArgs,
    Fence { resource, token }: Fence,
    remaining_ttl: Duration,
) -> std::io::Result<()> {
    let fence = format!("{}:{token}", args.resource);
    let text = format!("lease {token}: append with --fence {fence}");
    let expires_in_ms = u64::try_from(remaining_ttl.as_millis()).unwrap_or(u64::MAX);
    let lease = token;
    let resource = resource.to_string();
    args.output.print(
        &GrantLine {
            outcome: "granted",
            lease: JsonId(lease),
            token: JsonId(token),
            fence,
            resource,
            expires_in_ms,
        },
        text,
    )
}

fn renew(args: &LeaseArgs) -> Result<Exit, Failure> {
    let lease = args.lease;
    let ended_leases = consistent_core(&args.cluster)?.renew(vec![lease]).wait().map_err(to_failure)?;
    let renewed = ended_leases.is_empty();
    let text = format!("lease {lease} {}", if renewed { "was renewed" } else { "has ended" });
    args.output.print(&RenewalLine { lease: JsonId(lease), renewed }, text)?;
    Ok(if renewed { Exit::Success } else { Exit::Failed })
}

fn list(args: &ListArgs) -> Result<Exit, Failure> {
    let leases = consistent_core(&args.cluster)?.leases().wait().map_err(to_failure)?;
    let lines = Vec::from_iter(leases.iter().map(|lease| {
        let (resource, group) = match &lease.claim {
            Claim::Resource(name) => (Some(name.as_str()), None),
            Claim::Group(name) => (None, Some(name.as_str())),
        };
        let holder = lease.holder.as_str();
        LeaseLine {
            lease: JsonId(lease.lease),
            resource,
            group,
            holder,
            ttl_ms: lease.ttl_ms,
            keys: lease.keys,
        }
    }));
    args.output.print_table(&["lease", "kind", "name", "holder", "TTL", "keys"], &lines, |line| {
        vec![
            line.lease.0.to_string(),
            line.resource.map_or("group", |_| "resource").into(),
            or_dash(line.resource.or(line.group)),
            line.holder.into(),
            format!("{} s", f64::from(line.ttl_ms) / 1000.0),
            line.keys.to_string(),
        ]
    })?;
    Ok(Exit::Success)
}

fn list_tasks(args: &TasksArgs) -> Result<Exit, Failure> {
    let group = consistent_core(&args.cluster)?.group(args.group.as_str()).wait().map_err(to_failure)?;
    let group = group.ok_or_else(|| Failure::failed(format!("there is no task group {:?}", args.group)))?;
    let lines = Vec::from_iter((0u32..).zip(&group.tasks).map(|(number, task)| TaskLine {
        task: number,
        lease: (task.lease != 0).then_some(JsonId(task.lease)),
        fence: format!("{}#{number}:{}", args.group, task.token),
        release_requested: task.release_requested,
    }));
    args.output.print_table(&["task", "lease", "fence"], &lines, |line| {
        let lease = line.lease.map(|JsonId(lease)| lease);
        vec![line.task.to_string(), or_dash(lease), or_dash(lease.map(|_| &line.fence))]
    })?;
    Ok(Exit::Success)
}

fn join(args: &JoinArgs) -> Result<Exit, Failure> {
    let core = consistent_core(&args.cluster)?;
    // A task count of 0 accepts the count that the group already has.
    let mut membership =
        core.join(args.group.as_str(), args.tasks.unwrap_or(0), args.ttl).wait().map_err(to_failure)?;
    let token = membership.token();
    let leave = move || {
        // Revoke the lease, so that other members get the tasks now instead of when it expires.
        match core.revoke(token).wait() {
            Ok(_) => Exit::Success,
            Err(error) => {
                let reason = format!(
                    "error: cannot leave the group: {error}. The tasks are reassigned when the lease expires"
                );
                logging::eprint_line(&reason);
                Exit::Failed
            }
        }
    };
    signals::on_interrupt(leave.clone())?;
    signals::on_stdout_closed(leave)?;
    let mut out = Printer::new();
    let mut print_event = |event: &'static str, task: Option<HeldTask>| -> Result<(), Failure> {
        let fence = task.map(|task| format!("{}#{}:{}", args.group, task.number, task.fence.token));
        match (args.output.output, task) {
            (Output::Json, _) => {
                out.object(&TaskEventLine { event, task: task.map(|task| task.number), fence })?
            }
            (Output::Text, Some(task)) => {
                out.line(format!("{event} task {}, fence {}", task.number, fence.unwrap_or_default()))?;
            }
            (Output::Text, None) => out.line(event)?,
        }
        out.flush()?;
        Ok(())
    };
    loop {
        match membership.next_event().wait().map_err(to_failure)? {
            TaskEvent::Assigned(task) => print_event("assigned", Some(task))?,
            TaskEvent::ReleaseRequested(task) => {
                print_event("released", Some(task))?;
                membership.release_task(task).wait().map_err(to_failure)?;
            }
            _ => {
                // The interrupt handler revokes the lease itself and then exits. Taking the exit lock keeps that
                // revocation from being reported as a lost lease.
                let exit_guard = signals::lock_exit();
                print_event("ended", None)?;
                drop(exit_guard);
                return Err(Failure::failed(format!(
                    "the lease has ended, so other members may hold its tasks now: it could not be renewed for {:?}, \
                     was revoked, or was lost in a disaster recovery",
                    args.ttl
                )));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A parser that stores numbers as `f64` would round this id to 2^53, which may be the id of another lease.
    #[test]
    fn lease_id_above_2_to_the_53_is_an_exact_string_in_json() {
        let lease = JsonId((1 << 53) + 1);
        let listed = LeaseLine { lease, resource: None, group: None, holder: "a", ttl_ms: 1000, keys: 0 };
        for json in [serde_json::to_string(&listed), serde_json::to_string(&RevocationLine { lease })] {
            let json = json.unwrap();
            assert!(json.contains(r#""lease":"9007199254740993""#), "{json}");
        }
    }
}
