//! `tidelog lease run`: runs a command while holding a lease, and stops the command before the lease can expire.

use super::job::{ChildCommand, TICK, now};
use super::{already_held, name, to_failure, ttl};
use crate::commands::{ClusterArgs, consistent_core};
use crate::failure::{Exit, Failure};
use crate::logging;
use crate::output::{JsonId, Output, OutputArgs};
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

This acquires the lease, and renews it while COMMAND runs. COMMAND gets the fencing token in TIDELOG_TOKEN, the \
value for --fence (RESOURCE:TOKEN) in TIDELOG_FENCE, and the cluster's addresses in TIDELOG_CLUSTER. It runs in its \
own process group, and cannot read from the terminal. When it exits, the rest of the group is killed, and the lease \
is released.

If renewals fail, the process group gets SIGTERM when 30% of --ttl is left, and SIGKILL when 10% is left. It is also \
killed in time if tidelog itself is killed or suspended.

COMMAND can still outlive the lease: a revocation is only noticed at the next renewal, the whole host can be paused, \
and a process can leave the group or run as another user. Only the fencing token protects against these cases, so \
pass it with every write.

The exit code is that of COMMAND, or 1 if another client holds the resource or the lease was lost.";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Name of the resource to lock. Choose any name that is not a number and does not contain #
    #[arg(value_name = "RESOURCE", value_parser = name)]
    resource: String,
    /// Time to live, from 1s to 1h. If the lease is not renewed for this long, another client can acquire the resource
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = ttl)]
    ttl: Duration,
    /// Wait until the resource is free, instead of failing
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
    let core = consistent_core(&args.cluster)?;
    let resource = args.resource.as_str();
    let print_json =
        |json| if args.output.output == Output::Json { args.output.print(&json, "") } else { Ok(()) };
    let lease = match core.lease(resource, args.ttl).wait().map_err(to_failure)? {
        Ok(lease) => lease,
        Err(conflict) if args.wait => {
            logging::eprint_line(&format!("waiting: {conflict}"));
            core.lease_when_free(resource, args.ttl).wait().map_err(to_failure)?
        }
        Err(conflict) => {
            print_json(serde_json::json!({ "outcome": "held", "holder": conflict.holder }))?;
            return Err(already_held(resource, &conflict));
        }
    };
    let result = supervise(args, &lease);
    let token = lease.token();
    let remaining_ttl = lease.remaining();
    let lease_state = if lease.release().wait_timeout(remaining_ttl).is_ok() {
        "is released"
    } else {
        "will expire after its TTL"
    };
    let Some(status) = result? else {
        print_json(serde_json::json!({ "outcome": "lost", "lease": JsonId(token) }))?;
        let reason = format!(
            "lease {token} of {resource:?} was revoked or not renewed in time, so the command was stopped"
        );
        return Err(Failure::failed(reason).advise(
            "check the cluster with `tidelog status`. A longer --ttl tolerates longer \
                outages",
        ));
    };
    // Like a shell, report death by a signal as 128 plus the signal number.
    let code = status.code().unwrap_or(128 + status.signal().unwrap_or(0)) as u8;
    print_json(serde_json::json!({ "outcome": "ended", "lease": JsonId(token), "exit_code": code }))?;
    logging::eprint_line(&format!(
        "the command exited with code {code}, and lease {token} of {resource:?} {lease_state}"
    ));
    Ok(Exit::ChildCode(code))
}

/// Runs the command to completion. Returns `None` if it was stopped because the lease was lost.
fn supervise(args: &Args, lease: &Lease) -> Result<Option<ExitStatus>, Failure> {
    // The command gets SIGKILL `kill_margin` before the lease can expire, and SIGTERM `grace_period` before that.
    let kill_margin = args.ttl / 10;
    let grace_period = args.ttl / 5;
    // The clock is read before the lease's remaining time, so a pause between the two readings can only make the
    // deadline earlier.
    let deadline = || now() + lease.remaining().saturating_sub(kill_margin);
    let (signal_tx, signal_rx) = std::sync::mpsc::sync_channel(1);
    tidelog_io::signals::on_termination(move |signal_count| _ = signal_tx.send(signal_count))
        .map_err(Failure::failed)?;
    if lease.remaining() <= kill_margin + grace_period {
        return Err(Failure::failed(
            "the lease had almost expired when the response arrived, so the command was not run",
        )
        .advise("retry with a longer --ttl"));
    }
    let run_error = |error| Failure::failed(format!("cannot run {}: {error}", args.command[0].display()));
    let mut child =
        ChildCommand::start(&mut build_command(args, lease.token()), deadline()).map_err(run_error)?;
    let mut is_lease_lost = false;
    loop {
        let exit_status = child.try_wait().map_err(run_error)?;
        if child.remaining().is_zero() || lease.remaining().is_zero() {
            return Ok(None);
        } else if exit_status.is_some() {
            return Ok(exit_status.filter(|_| !is_lease_lost));
        } else if !is_lease_lost {
            child.extend(deadline());
            is_lease_lost = child.remaining() <= grace_period;
            if is_lease_lost {
                child.signal(Signal::SIGTERM);
            }
        }
        // Forward this process's termination signals: the first as SIGTERM, and any later one as SIGKILL.
        if let Ok(signal_count) = signal_rx.recv_timeout(TICK) {
            child.signal(if signal_count == 1 { Signal::SIGTERM } else { Signal::SIGKILL });
        }
    }
}

fn build_command(args: &Args, token: u64) -> Command {
    let mut command = Command::new(&args.command[0]);
    command
        .args(&args.command[1..])
        .env("TIDELOG_TOKEN", token.to_string())
        .env("TIDELOG_FENCE", format!("{}:{token}", args.resource));
    for (variable, value) in args.cluster.environment() {
        match value {
            Some(value) => command.env(variable, value),
            None => command.env_remove(variable),
        };
    }
    if std::io::stdin().is_terminal() {
        // Reading from the terminal would suspend a background process group, and its lease would then be renewed
        // forever.
        command.stdin(Stdio::null());
    }
    command
}
