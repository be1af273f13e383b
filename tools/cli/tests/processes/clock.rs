//! Polling with timeouts, and a watchdog for tests that hang.

use std::io::Write as _;
use std::sync::mpsc::{RecvTimeoutError, Sender};
use std::time::Duration;
use tidelog_runner::clock::{self, Moment};

/// The timeout of a single wait. It is generous, because the machine may be busy with other work.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A time by which something must have happened.
#[derive(Clone, Copy)]
pub(crate) struct Deadline(Moment);

impl Deadline {
    pub(crate) fn after(duration: Duration) -> Deadline {
        Deadline(clock::now().after(duration))
    }

    pub(crate) fn has_passed(self) -> bool {
        clock::now() >= self.0
    }
}

/// Calls `poll` until it returns a value. Panics with `description` after `WAIT_TIMEOUT`.
pub(crate) fn wait_for<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Deadline::after(WAIT_TIMEOUT);
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(!deadline.has_passed(), "after {WAIT_TIMEOUT:?} still waiting for: {description}");
        // Nothing unparks this thread. It sleeps to leave the CPU to the processes that it waits for.
        std::thread::park_timeout(POLL_INTERVAL);
    }
}

/// The timeout of an entire test that uses a cluster. The longest test takes a minute and a half on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Aborts this process, and kills the nodes that it started, if a test does not finish in time. The timeouts of
/// individual waits cannot catch a loop that never waits.
pub(crate) struct Watchdog {
    /// Dropping this sender disconnects the channel, which ends the watchdog's thread.
    _cancel_on_drop: Sender<()>,
}

impl Watchdog {
    pub(crate) fn for_current_test() -> Watchdog {
        Watchdog::with_extra_time(Duration::ZERO)
    }

    /// Starts a watchdog whose timeout is extended by `extra_time`, for a test that is meant to run that long.
    pub(crate) fn with_extra_time(extra_time: Duration) -> Watchdog {
        let timeout = TEST_TIMEOUT + extra_time;
        let (cancel, cancelled) = std::sync::mpsc::channel();
        let test_name = std::thread::current().name().unwrap_or("a test").to_owned();
        std::thread::spawn(move || {
            if cancelled.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
                // Write directly, because the test harness captures the output of print macros until the test ends.
                let message = format!(
                    "error: {test_name} has not finished after {timeout:?}: aborting the test binary\n"
                );
                let _ = std::io::stderr().write_all(message.as_bytes());
                kill_children();
                std::process::abort();
            }
        });
        Watchdog { _cancel_on_drop: cancel }
    }
}

/// Kills the child processes of this process. Linux lists them separately for each thread (task).
fn kill_children() {
    for task in std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let children = std::fs::read_to_string(task.path().join("children")).unwrap_or_default();
        for child in children.split_whitespace().filter_map(|pid| pid.parse().ok()) {
            let _ =
                nix::sys::signal::kill(nix::unistd::Pid::from_raw(child), nix::sys::signal::Signal::SIGKILL);
        }
    }
}
