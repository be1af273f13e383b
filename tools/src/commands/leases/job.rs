//! [`Job`]: a process group that does not outlive a deadline.
//!
//! The process that renews the lease can be killed or suspended. So a second process, the [`guard`], reads each
//! deadline from a pipe. It kills the group when the last deadline has passed, or when the pipe is closed.

use crate::failure::Exit;
use nix::sys::signal::{Signal, killpg};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

/// The interval at which deadlines are checked. One long wait would not count the time for which the host sleeps.
pub(super) const TICK: Duration = Duration::from_millis(20);

/// The time since the host's boot, which is the same for all processes.
pub(super) fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).expect("every Linux has this clock").into()
}

/// A running command. Dropping it kills the command's process group.
pub(super) struct Job {
    command: Child,
    guard: Child,
    deadline: Duration,
}

impl Job {
    pub(super) fn start(command: &mut Command, deadline: Duration) -> io::Result<Job> {
        // In a group of its own, the guard gets no signals from the terminal. The path also works after an update.
        let mut guard = Command::new("/proc/self/exe");
        guard.arg0("tidelog").args(["lease", "guard"]).process_group(0);
        let guard = guard.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        let mut job = Job { command: command.process_group(0).spawn()?, guard, deadline: Duration::ZERO };
        job.extend(deadline);
        Ok(job)
    }

    /// Moves the deadline, if the new one is noticeably later.
    pub(super) fn extend(&mut self, deadline: Duration) {
        if let Some(pipe) = self.guard.stdin.as_mut().filter(|_| deadline > self.deadline + TICK) {
            // If somebody has killed the guard, this process still watches the deadline.
            let _ = pipe.write_all(format!("{} {}\n", self.command.id(), deadline.as_millis()).as_bytes());
            self.deadline = deadline;
        }
    }

    /// Returns the time until the deadline.
    pub(super) fn left(&self) -> Duration {
        self.deadline.saturating_sub(now())
    }

    pub(super) fn signal(&self, signal: Signal) {
        // An error means that the group has ended.
        let _ = killpg(Pid::from_raw(self.command.id().cast_signed()), signal);
    }

    pub(super) fn ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.command.try_wait()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        let _ = self.guard.kill();
        let _ = self.guard.wait();
    }
}

/// Runs the guard. Each line of its input has a process group and a deadline.
pub(super) fn guard() -> Exit {
    let (sender, orders) = sync_channel(1);
    std::thread::spawn(move || {
        let order = |line: String| {
            let (group, ms) = line.split_once(' ')?;
            Some((
                Pid::from_raw(group.parse().ok().filter(|group| *group > 1)?),
                Duration::from_millis(ms.parse().ok()?),
            ))
        };
        io::stdin().lines().map_while(|line| order(line.ok()?)).try_for_each(|order| sender.send(order))
    });
    let Ok((group, mut deadline)) = orders.recv() else { return Exit::Done };
    loop {
        match orders.recv_timeout(TICK) {
            Ok((_, later)) => deadline = later,
            Err(RecvTimeoutError::Timeout) if now() < deadline => {}
            Err(_) => return killpg(group, Signal::SIGKILL).map_or(Exit::Failed, |()| Exit::Done),
        }
    }
}
