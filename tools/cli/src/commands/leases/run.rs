//! `tidelog lease run`: runs a command for no longer than a lease is held.

use super::job::{ChildCommand, TICK, now};
use super::{failed, name, taken, ttl};
use crate::commands::{ClusterArgs, consistent_core};
use crate::failure::{Exit, Failure};
use crate::logging;
use crate::output::{Output, OutputArgs};
use nix::sys::signal::Signal;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;
use tidelog_net::client::coordination::Lease;

pub(super) const EXAMPLES: &str = "Examples:
  tidelog lease run nightly --wait --cluster 127.0.0.1:7101 -- date
  tidelog lease run nightly --cluster 127.0.0.1:7101 -- sh -c 'date | tidelog append --fence $TIDELOG_FENCE'

The command finds the fencing token in TIDELOG_TOKEN, RESOURCE:TOKEN in TIDELOG_FENCE, and the addresses in TIDELOG_CLUSTER. \
It runs in a process group of its own, and cannot read from the terminal. When it ends, the rest of the group is killed, \
and the lease is released.

If renewals fail, the group gets SIGTERM when 30 % of --ttl are left, and SIGKILL at 10 %. It is also killed in time if \
this process is killed or suspended. A revocation is noticed at the next renewal. Only the fence protects against that delay, \
against a host that stands still, and against processes that leave the group or run as another user.

The exit code is that of the command, or 1 if the resource is held or the lease was lost.";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// The name of the resource
    #[arg(value_name = "RESOURCE", value_parser = name)]
    resource: String,
    /// Time without a renewal after which others can get the resource: 1 second to 1 hour
    #[arg(long, value_name = "D", default_value = "15s", value_parser = ttl)]
    ttl: Duration,
    /// Wait until the resource is free
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
    /// The command and its arguments
    #[arg(value_name = "COMMAND", last = true, required = true)]
    command: Vec<OsString>,
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let (core, resource) = (consistent_core(&args.cluster)?, args.resource.as_str());
    let tell = |json| if args.output.output == Output::Json { args.output.print(&json, "") } else { Ok(()) };
    let lease = match core.lease(resource, args.ttl).wait().map_err(failed)? {
        Ok(lease) => lease,
        Err(held) if args.wait => {
            logging::say(&format!("waiting: {held}"));
            core.lease_when_free(resource, args.ttl).wait().map_err(failed)?
        }
        Err(held) => {
            tell(serde_json::json!({ "outcome": "held", "holder": held.holder }))?;
            return Err(taken(resource, &held));
        }
    };
    let (ended, token, left) = (supervise(args, &lease), lease.token(), lease.left());
    let fate = if lease.release().wait_timeout(left).is_ok() { "is released" } else { "ends by itself" };
    let Some(status) = ended? else {
        tell(serde_json::json!({ "outcome": "lost", "lease": token }))?;
        let why = format!(
            "lease {token} of {resource:?} was revoked or not renewed in time, so the command was stopped"
        );
        return Err(
            Failure::failed(why).advise("see `tidelog status`. A longer --ttl outlasts a longer outage")
        );
    };
    // Shells report a signal in this way.
    let code = status.code().unwrap_or(128 + status.signal().unwrap_or(0)) as u8;
    tell(serde_json::json!({ "outcome": "ended", "lease": token, "exit_code": code }))?;
    logging::say(&format!(
        "the command has ended with code {code}, and lease {token} of {resource:?} {fate}"
    ));
    Ok(Exit::Passed(code))
}

/// Runs the command to its end. Returns `None` if it was stopped for lack of the lease.
fn supervise(args: &Args, lease: &Lease) -> Result<Option<ExitStatus>, Failure> {
    let (margin, grace) = (args.ttl / 10, args.ttl / 5);
    // The clock is read first, so a pause between the two readings makes the deadline earlier.
    let deadline = || now() + lease.left().saturating_sub(margin);
    let (interrupt, interruptions) = std::sync::mpsc::sync_channel(1);
    tidelog_io::signals::on_termination(move |times| _ = interrupt.send(times)).map_err(Failure::failed)?;
    if lease.left() <= margin + grace {
        return Err(Failure::failed(
            "the lease was nearly over when it was granted, so the command was not run",
        )
        .advise("give a longer --ttl"));
    }
    let cannot = |error| Failure::failed(format!("cannot run {}: {error}", args.command[0].display()));
    let mut job = ChildCommand::start(&mut command(args, lease.token()), deadline()).map_err(cannot)?;
    let mut is_lost = false;
    loop {
        let ended = job.ended().map_err(cannot)?;
        if job.left().is_zero() || lease.left().is_zero() {
            return Ok(None);
        } else if ended.is_some() {
            return Ok(ended.filter(|_| !is_lost));
        } else if !is_lost {
            job.extend(deadline());
            is_lost = job.left() <= grace;
            if is_lost {
                job.signal(Signal::SIGTERM);
            }
        }
        if let Ok(times) = interruptions.recv_timeout(TICK) {
            job.signal(if times == 1 { Signal::SIGTERM } else { Signal::SIGKILL });
        }
    }
}

fn command(args: &Args, token: u64) -> Command {
    let mut command = Command::new(&args.command[0]);
    command
        .args(&args.command[1..])
        .env("TIDELOG_TOKEN", token.to_string())
        .env("TIDELOG_FENCE", format!("{}:{token}", args.resource))
        .env("TIDELOG_CLUSTER", args.cluster.addresses())
        .envs(args.cluster.cluster_name.iter().map(|name| ("TIDELOG_CLUSTER_NAME", name)));
    if std::io::stdin().is_terminal() {
        // A read would suspend a group that is not in the foreground, while its lease is renewed for ever.
        command.stdin(Stdio::null());
    }
    command
}
