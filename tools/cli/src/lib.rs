//! The program `tidelog`: it runs a node, talks to a cluster, reads data directories and measures.
//!
//! - **Guarantees.** Results go to stdout and nothing else does. Logs and errors go to stderr. The exit code is 0 for
//!   success, 1 for a failure, and 2 for wrong usage or configuration.
//! - **Not done here.** The work itself: each command calls the crate that does it.

mod admin_port;
mod advice;
mod announcer;
mod cli;
mod clock;
mod commands;
mod disk_space;
mod failure;
mod flag;
mod framing;
mod health;
mod interrupted;
mod logging;
mod output;
mod own_nodes;
mod owner;
mod preflight;
mod progress;
mod roll_call;

use std::process::ExitCode;

/// Runs the command that the arguments of this process name, and returns its exit code.
pub fn main() -> ExitCode {
    if let Some(exit) = interrupted::sweep_if_asked() {
        return exit.code();
    }
    let cli = cli::Cli::of_process();
    let _logging = logging::Logging::begin(cli.command.log_level());
    let result = cli.command.run();
    // Hold the lock until the process exits, so that an interruption cannot end it in the middle of the report.
    std::mem::forget(interrupted::begin_end());
    match result {
        Ok(exit) => exit.code(),
        Err(failure) => {
            failure.report();
            failure.exit.code()
        }
    }
}
