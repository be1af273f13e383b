//! The `tidelog` binary, which runs a node, talks to a cluster, inspects data directories and runs benchmarks.
//! `docs/reference/glossary.md` defines the terms that its comments use.
//!
//! - **Guarantees.** Results go to stdout, and nothing else does. Logs and errors go to stderr. The exit code is 0 for
//!   success, 1 for a failure, and 2 for incorrect usage or configuration.
//! - **Out of scope.** The actual work, which each command delegates to the crate that implements it.

mod advice;
mod announcer;
mod cli;
mod clock;
mod commands;
mod contexts;
mod disk_space;
mod failure;
mod flag;
mod framing;
mod health;
mod local_nodes;
mod logging;
mod node_survey;
mod old_directory;
mod output;
mod owner;
mod partition_names;
mod possible_loss;
mod preflight;
mod progress;
mod signals;
mod systemd;

use std::process::ExitCode;
// This crate has no code, and only enables features of other dependencies.
use tidelog_workspace_hack as _;

/// Runs the command given by this process's arguments, and returns its exit code.
pub fn main() -> ExitCode {
    // An interrupted benchmark re-executes this program only to remove its temporary files, and `lease run`
    // starts it again as the guard of its command.
    if let Some(exit) = signals::sweep_if_requested().or_else(commands::leases::job::guard_if_requested) {
        return exit.code();
    }
    let cli = cli::Cli::from_process_args();
    let _logging = logging::Logging::init(cli.command.log_level());
    let result = cli.command.run();
    // Hold the lock until the process exits, so that a signal cannot terminate it in the middle of the error report.
    std::mem::forget(signals::lock_exit());
    match result {
        Ok(exit) => exit.code(),
        Err(failure) => {
            failure.report();
            failure.exit.code()
        }
    }
}
