//! Runs another program with a time-out, and measures its processor time.

use crate::Result;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Linux reports processor time in these units (`USER_HZ`).
const TICK: Duration = Duration::from_millis(10);

/// A program that has ended.
pub(crate) struct ProcessOutcome {
    /// Whether the exit code was 0, or `None` if the program was killed at the time-out.
    pub(crate) passed: Option<bool>,
    /// Its standard output and its standard error.
    pub(crate) output: String,
    /// The processor time of all its threads. Other load on the machine changes it little.
    pub(crate) time: Duration,
}

/// Runs the command. Its output also stays in the file `log`.
pub(crate) fn run(command: &mut Command, log: &Path, timeout: Duration) -> Result<ProcessOutcome> {
    let file = File::create(log).map_err(|error| format!("{}: {error}", log.display()))?;
    let child = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn();
    let mut child = child.map_err(|error| format!("{command:?} did not start: {error}"))?;
    let began = Instant::now();
    let (passed, time) = loop {
        // The times are gone once the child has been waited for.
        let time = processor_time(child.id()).ok_or("/proc does not tell the times of a process")?;
        if let Some(status) = child.try_wait()? {
            break (Some(status.success()), time);
        }
        if began.elapsed() >= timeout {
            child.kill()?;
            child.wait()?;
            break (None, time);
        }
        std::thread::sleep(TICK);
    };
    Ok(ProcessOutcome { passed, output: String::from_utf8_lossy(&std::fs::read(log)?).into_owned(), time })
}

/// The sum of the fields 14 to 17 in `proc_pid_stat(5)`. Field 2 is the name, in parentheses.
fn processor_time(process: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    Some(TICK * fields.map(|ticks| ticks.parse::<u32>().ok()).sum::<Option<u32>>()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_does_not_end_is_killed() {
        let log = std::env::temp_dir().join(format!("tidelog-mutations-{}.log", std::process::id()));
        let ended = run(Command::new("sleep").arg("3600"), &log, Duration::ZERO).unwrap();
        std::fs::remove_file(log).unwrap();
        assert_eq!(ended.passed, None);
    }
}
