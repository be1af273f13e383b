//! Runs a child process with a timeout, and measures its CPU time.

use crate::Result;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Linux reports CPU time in these units (`USER_HZ`).
const TICK: Duration = Duration::from_millis(10);

/// The result of a child process that has exited.
pub(crate) struct ProcessOutcome {
    /// Whether the exit code was 0, or `None` if the process was killed at the timeout.
    pub(crate) passed: Option<bool>,
    /// Its standard output and its standard error.
    pub(crate) output: String,
    /// The CPU time of all its threads, which other load on the host hardly affects.
    pub(crate) cpu_time: Duration,
}

/// Runs the command. Its output is also saved in the file `log`.
pub(crate) fn run(command: &mut Command, log: &Path, timeout: Duration) -> Result<ProcessOutcome> {
    run_with_cpu_limit(command, log, timeout, Duration::MAX)
}

/// Like [`run`], but the process also times out when its CPU time reaches `cpu_limit`.
pub(crate) fn run_with_cpu_limit(
    command: &mut Command,
    log: &Path,
    timeout: Duration,
    cpu_limit: Duration,
) -> Result<ProcessOutcome> {
    let file = File::create(log).map_err(|error| format!("{}: {error}", log.display()))?;
    let child = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn();
    let mut child = child.map_err(|error| format!("{command:?} did not start: {error}"))?;
    let started_at = Instant::now();
    let (passed, cpu_time) = loop {
        // Read the CPU time first, because it is no longer available once the child has been reaped.
        let cpu_time = read_cpu_time(child.id()).ok_or("/proc does not tell the times of a process")?;
        if let Some(status) = child.try_wait()? {
            break (Some(status.success()), cpu_time);
        }
        if started_at.elapsed() >= timeout || cpu_time >= cpu_limit {
            child.kill()?;
            child.wait()?;
            break (None, cpu_time);
        }
        std::thread::sleep(TICK);
    };
    Ok(ProcessOutcome {
        passed,
        output: String::from_utf8_lossy(&std::fs::read(log)?).into_owned(),
        cpu_time,
    })
}

/// Returns the CPU time of a process: the sum of fields 14 to 17 in `proc_pid_stat(5)`. Parsing starts after field 2,
/// which is the name in parentheses.
fn read_cpu_time(pid: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    Some(TICK * fields.map(|ticks| ticks.parse::<u32>().ok()).sum::<Option<u32>>()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_is_killed_at_timeout() {
        let log = std::env::temp_dir().join(format!("tidelog-mutations-{}.log", std::process::id()));
        let outcome = run(Command::new("sleep").arg("3600"), &log, Duration::ZERO).unwrap();
        std::fs::remove_file(log).unwrap();
        assert_eq!(outcome.passed, None);
    }
}
