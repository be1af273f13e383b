//! [`ChildCommand`]: a process group that does not outlive a deadline.
//!
//! The process that renews the lease can be killed or suspended. So a second process, the [`guard`], reads each
//! deadline from a pipe. It kills the group when the last deadline has passed, or when the pipe is closed.

use crate::failure::Exit;
use nix::sys::signal::{Signal, killpg};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use std::io::{self, PipeWriter, Read, Write};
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
pub(super) struct ChildCommand {
    command: Child,
    guard: Child,
    pipe: PipeWriter,
    deadline: Duration,
}

impl ChildCommand {
    pub(super) fn start(command: &mut Command, deadline: Duration) -> io::Result<ChildCommand> {
        // In a group of its own, the guard gets no signals from the terminal. The path also works after an update.
        let mut guard = Command::new("/proc/self/exe");
        guard.arg0("tidelog").args(["lease", "guard"]).process_group(0);
        let (input, mut pipe) = io::pipe()?;
        let guard = guard.stdin(input).stdout(Stdio::null()).spawn()?;
        send(&mut pipe, deadline)?;
        // This process can be killed or suspended as soon as the command runs, so the command names itself to the guard.
        tidelog_io::signals::announce(command, pipe.try_clone()?);
        Ok(ChildCommand { command: command.process_group(0).spawn()?, guard, pipe, deadline })
    }

    /// Moves the deadline, if the new one is noticeably later.
    pub(super) fn extend(&mut self, deadline: Duration) {
        if deadline > self.deadline + TICK {
            // If somebody has killed the guard, this process still watches the deadline.
            let _ = send(&mut self.pipe, deadline);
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

impl Drop for ChildCommand {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        let _ = self.guard.kill();
        let _ = self.guard.wait();
    }
}

fn send(pipe: &mut PipeWriter, deadline: Duration) -> io::Result<()> {
    pipe.write_all(&(deadline.as_millis() as u64).to_le_bytes())
}

/// Runs the guard. Its input has little-endian `u64`s: a deadline in milliseconds, the process group, and later deadlines.
pub(super) fn guard() -> Exit {
    let (sender, numbers) = sync_channel(1);
    std::thread::spawn(move || {
        let mut bytes = [0; 8];
        while io::stdin().read_exact(&mut bytes).is_ok() && sender.send(u64::from_le_bytes(bytes)).is_ok() {}
    });
    let (Ok(mut deadline), Ok(Ok(group @ 2..))) = (numbers.recv(), numbers.recv().map(i32::try_from)) else {
        return Exit::Done;
    };
    loop {
        match numbers.recv_timeout(TICK) {
            Ok(later) => deadline = later,
            Err(RecvTimeoutError::Timeout) if now() < Duration::from_millis(deadline) => {}
            Err(_) => {
                return killpg(Pid::from_raw(group), Signal::SIGKILL).map_or(Exit::Failed, |()| Exit::Done);
            }
        }
    }
}
