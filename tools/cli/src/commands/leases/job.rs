//! [`ChildCommand`]: runs a command in a process group that is killed at a deadline.
//!
//! The process that renews the lease can itself be killed or suspended. Therefore a second process, the [`guard`],
//! reads each new deadline from a pipe. It kills the group when the latest deadline has passed, or when the pipe is
//! closed.

use crate::failure::Exit;
use nix::sys::signal::{Signal, killpg};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use std::io::{self, PipeWriter, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

/// The interval at which deadlines are checked. A single long wait would not count the time during which the host is
/// suspended.
pub(super) const TICK: Duration = Duration::from_millis(20);

/// The name under which this program runs as the guard. Process listings show it.
const GUARD_NAME: &str = "tidelog-lease-guard";

/// Returns the time since the host booted. This clock is the same for all processes, and includes suspension.
pub(super) fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux always has CLOCK_BOOTTIME").into()
}

/// A running command. Dropping it kills the command's process group.
pub(super) struct ChildCommand {
    command: Child,
    guard: Child,
    /// The guard's stdin.
    pipe: PipeWriter,
    /// The time at which the command is killed, on the clock of [`now`].
    deadline: Duration,
}

impl ChildCommand {
    pub(super) fn start(command: &mut Command, deadline: Duration) -> io::Result<ChildCommand> {
        // The guard runs in its own process group, so that it gets no signals from the terminal. `/proc/self/exe` still
        // works after the executable has been replaced by an upgrade.
        let mut guard = Command::new("/proc/self/exe");
        guard.arg0(GUARD_NAME).process_group(0);
        let (input, mut pipe) = io::pipe()?;
        let guard = guard.stdin(input).stdout(Stdio::null()).spawn()?;
        send_deadline(&mut pipe, deadline)?;
        // This process may be killed or suspended as soon as the command runs, so the child reports its own PID to the
        // guard before `exec`.
        tidelog_io::signals::report_pid_before_exec(command, pipe.try_clone()?);
        Ok(ChildCommand { command: command.process_group(0).spawn()?, guard, pipe, deadline })
    }

    /// Extends the deadline, if the new deadline is more than one `TICK` later.
    pub(super) fn extend(&mut self, deadline: Duration) {
        if deadline > self.deadline + TICK {
            // A failure is ignored: if the guard has been killed, this process still enforces the deadline.
            let _ = send_deadline(&mut self.pipe, deadline);
            self.deadline = deadline;
        }
    }

    /// Returns the time until the deadline.
    pub(super) fn remaining(&self) -> Duration {
        self.deadline.saturating_sub(now())
    }

    pub(super) fn signal(&self, signal: Signal) {
        // An error means that all processes of the group have exited.
        let _ = killpg(Pid::from_raw(self.command.id().cast_signed()), signal);
    }

    pub(super) fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.command.try_wait()
    }
}

impl Drop for ChildCommand {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        let _ = self.guard.kill();
        let _ = self.guard.wait();
    }
}

fn send_deadline(pipe: &mut PipeWriter, deadline: Duration) -> io::Result<()> {
    pipe.write_all(&(deadline.as_millis() as u64).to_le_bytes())
}

/// Runs the guard, if this process was started as one.
pub(crate) fn guard_if_requested() -> Option<Exit> {
    (std::env::args_os().next()? == GUARD_NAME).then(guard)
}

/// Runs the guard process. Its stdin carries little-endian `u64`s: the first deadline in milliseconds, the process
/// group ID, and then each later deadline.
fn guard() -> Exit {
    let (sender, receiver) = sync_channel(1);
    std::thread::spawn(move || {
        let mut bytes = [0; 8];
        while io::stdin().read_exact(&mut bytes).is_ok() && sender.send(u64::from_le_bytes(bytes)).is_ok() {}
    });
    // IDs below 2 are rejected, because `killpg` would then signal this process's own group, or all processes.
    let (Ok(mut deadline_ms), Ok(Ok(process_group_id @ 2..))) =
        (receiver.recv(), receiver.recv().map(i32::try_from))
    else {
        return Exit::Success;
    };
    loop {
        match receiver.recv_timeout(TICK) {
            Ok(new_deadline_ms) => deadline_ms = new_deadline_ms,
            Err(RecvTimeoutError::Timeout) if now() < Duration::from_millis(deadline_ms) => {}
            Err(_) => {
                return killpg(Pid::from_raw(process_group_id), Signal::SIGKILL)
                    .map_or(Exit::Failed, |()| Exit::Success);
            }
        }
    }
}
