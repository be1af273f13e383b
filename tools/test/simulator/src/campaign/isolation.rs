//! Runs each seed in a process of its own, so that no seed can end a campaign.
//!
//! A thread would not do: it cannot be stopped in an endless loop, and a stack overflow or a failed allocation aborts
//! the whole process. The seed's process enforces its own time limit, so it also ends if the campaign was killed.

use super::build::EXECUTABLE;
use crate::SimOptions;
use crate::report::{Failure, NoticedBy, Outcome, SeedReport};
use crate::run::{PANIC_INVARIANT, run_seed};
use nix::time::{ClockId, clock_gettime};
use std::io;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

/// How often the watchdog looks at the CPU time of its process.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A process that used less CPU time than this since the last check is idle. The watchdog itself uses far less.
const IDLE_CPU_TIME: Duration = Duration::from_millis(2);
/// A seed never waits for anything, so it is blocked for ever if it was idle in this many consecutive checks.
const IDLE_CHECKS_MAX: u32 = 120;
/// The number of final lines of a failed process's stderr that its report quotes.
const QUOTED_LINES: usize = 5;

/// Runs a seed in a child process. If that process ends without a report, the seed has failed.
///
/// # Errors
/// If no process can be started, which is not the seed's fault.
pub(crate) fn run_in_child(options: &SimOptions, cpu_limit: Duration) -> io::Result<SeedReport> {
    let mut command = Command::new(EXECUTABLE);
    command.args(options.replay_command().split(' ').skip(1)).arg("--output=json");
    command.arg(format!("--trace-lines={}", options.trace_lines));
    command.arg(format!("--cpu-limit={}", cpu_limit.as_secs()));
    // A backtrace would displace the message of a panic from the quoted lines.
    report_of(command.env("RUST_BACKTRACE", "0"), options)
}

fn report_of(command: &mut Command, options: &SimOptions) -> io::Result<SeedReport> {
    let output = command.stdin(Stdio::null()).output()?;
    let first_line = output.stdout.split(|byte| *byte == b'\n').next().unwrap_or_default();
    Ok(serde_json::from_slice(first_line).unwrap_or_else(|_| {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let lines = Vec::from_iter(stderr.lines().filter(|line| !line.is_empty()));
        let last_lines = lines[lines.len().saturating_sub(QUOTED_LINES)..].join(" ");
        let message = format!("the seed's process ended without a report ({}): {last_lines}", output.status);
        unfinished_report(options, message)
    }))
}

/// The report of a seed that did not reach its end.
fn unfinished_report(options: &SimOptions, message: String) -> SeedReport {
    let failure = Failure::new(PANIC_INVARIANT, NoticedBy::Campaign, message, options.replay_command());
    SeedReport {
        seed: options.seed,
        outcome: Outcome::Failed,
        failure: Some(failure),
        ..SeedReport::default()
    }
}

/// Runs a seed in this process, which must do nothing else meanwhile. If the seed blocks, or needs more CPU time than
/// `cpu_limit`, another thread passes the failure to `print` and ends the process.
pub(crate) fn run_with_watchdog(
    options: &SimOptions,
    cpu_limit: Duration,
    print: impl FnOnce(&SeedReport) -> io::Result<()> + Send + 'static,
) -> SeedReport {
    let started_at = cpu_time();
    let timed = move |report| SeedReport { cpu_ms: (cpu_time() - started_at).as_millis() as u64, ..report };
    let (running, has_ended) = mpsc::channel();
    let watched_options = options.clone();
    std::thread::spawn(move || {
        if let Some(message) = watch(&has_ended, cpu_limit) {
            // Printing fails if the campaign was killed and has closed the pipe.
            drop(print(&timed(unfinished_report(&watched_options, message))));
            std::process::exit(1);
        }
    });
    let report = run_seed(options);
    drop(running);
    timed(report)
}

/// Watches the process until the sender of `has_ended` is dropped, or returns the reason why the seed must be stopped.
fn watch(has_ended: &Receiver<()>, cpu_limit: Duration) -> Option<String> {
    let mut used = cpu_time();
    let mut idle_checks = 0;
    while has_ended.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let used_before = std::mem::replace(&mut used, cpu_time());
        idle_checks = if used - used_before < IDLE_CPU_TIME { idle_checks + 1 } else { 0 };
        if used > cpu_limit {
            return Some(format!(
                "the seed has not ended within {} CPU seconds (--cpu-limit)",
                cpu_limit.as_secs()
            ));
        } else if idle_checks >= IDLE_CHECKS_MAX {
            return Some("the seed is blocked".to_owned());
        }
    }
    None
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).expect("Linux has this clock").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_that_dies_fails_its_seed() {
        let options = SimOptions { seed: 7, ..SimOptions::default() };
        let mut command = Command::new("sh");
        command.args(["-c", "echo stack overflow >&2; printf '{\"seed\":'; kill -9 $$"]);
        let report = report_of(&mut command, &options).unwrap();
        assert_eq!((report.seed, report.outcome), (7, Outcome::Failed));
        let failure = report.failure.unwrap();
        assert!(failure.message.ends_with("(SIGKILL)): stack overflow"), "{}", failure.message);
        assert_eq!(failure.replay, options.replay_command());
    }

    #[test]
    fn process_that_cannot_start_fails_no_seed() {
        assert!(report_of(&mut Command::new("/no/such/program"), &SimOptions::default()).is_err());
    }
}
