//! A child process and its captured output.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The ids of the processes that have not been reaped yet, so the kernel cannot have reused them. `None` after
/// [`kill_all`].
static UNREAPED: Mutex<Option<BTreeSet<u32>>> = Mutex::new(Some(BTreeSet::new()));

/// Sends SIGKILL to every [`Process`], and prevents new ones from starting. A program calls this when it is
/// interrupted.
pub fn kill_all() {
    let mut unreaped = lock(&UNREAPED);
    unreaped.take().into_iter().flatten().for_each(|id| send_signal(id, Signal::SIGKILL));
}

/// A child process. Dropping it kills the process and waits for it to exit.
#[derive(Debug)]
pub struct Process {
    child: Child,
    is_reaped: bool,
    /// The process's standard output.
    pub stdout: Output,
    /// The process's standard error, if the command was configured to pipe it.
    pub stderr: Output,
}

impl Process {
    /// Spawns a command with its stdout piped.
    pub fn spawn(command: &mut Command) -> io::Result<Process> {
        let mut unreaped = lock(&UNREAPED);
        let ids = unreaped.as_mut().ok_or_else(|| io::Error::other("interrupted"))?;
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        ids.insert(child.id());
        let stdout = Output::capture(child.stdout.take());
        let stderr = Output::capture(child.stderr.take());
        Ok(Process { child, is_reaped: false, stdout, stderr })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal without waiting. Panics if [`Self::exit_status`] has already returned a status.
    pub fn signal(&self, signal: Signal) {
        assert!(!self.is_reaped, "the process has already exited");
        send_signal(self.id(), signal);
    }

    /// Writes a line to the process's standard input. Fails unless the command was configured to pipe it.
    pub fn write_line(&self, line: &str) -> io::Result<()> {
        let mut stdin = self.child.stdin.as_ref().ok_or_else(|| io::Error::other("stdin is not a pipe"))?;
        writeln!(stdin, "{line}")
    }

    /// Returns the exit status if the process has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let mut unreaped = lock(&UNREAPED);
        let status = self.child.try_wait().ok()??;
        self.unregister(&mut unreaped);
        Some(status)
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub fn kill(self) {
        drop(self);
    }

    pub(crate) fn wait(&mut self) -> io::Result<ExitStatus> {
        self.unregister(&mut lock(&UNREAPED));
        self.child.wait()
    }

    fn unregister(&mut self, unreaped: &mut Option<BTreeSet<u32>>) {
        if let (false, Some(ids)) = (std::mem::replace(&mut self.is_reaped, true), unreaped) {
            ids.remove(&self.id());
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.wait();
        if std::thread::panicking() && !self.stderr.text().is_empty() {
            eprintln!("--- log of process {}\n{}", self.id(), self.stderr.text());
        }
    }
}

/// The lines read from a pipe. A background thread reads them as they arrive, so the process never blocks on a full
/// pipe.
#[derive(Debug)]
pub struct Output(Arc<(Mutex<Lines>, Condvar)>);

#[derive(Debug)]
struct Lines {
    text: String,
    /// Whether the pipe has been closed, so that no more lines can arrive.
    is_complete: bool,
}

impl Output {
    fn capture(pipe: Option<impl Read + Send + 'static>) -> Output {
        let lines = Lines { text: String::new(), is_complete: pipe.is_none() };
        let shared = Arc::new((Mutex::new(lines), Condvar::new()));
        let output = Output(Arc::clone(&shared));
        let Some(pipe) = pipe else { return output };
        std::thread::spawn(move || {
            let (lines, changed) = &*shared;
            for line in BufReader::new(pipe).lines().map_while(Result::ok) {
                lock(lines).text.extend([&line, "\n"]);
                changed.notify_all();
            }
            lock(lines).is_complete = true;
            changed.notify_all();
        });
        output
    }

    /// Returns the lines that have been read so far.
    pub fn text(&self) -> String {
        lock(&self.0.0).text.clone()
    }

    /// Whether the pipe has been closed and all of its content has been read.
    pub fn is_complete(&self) -> bool {
        lock(&self.0.0).is_complete
    }

    /// Waits up to `timeout` for the first line of a node's stdout that is not a `waiting` event, and classifies it.
    pub fn readiness(&self, timeout: Duration) -> Readiness {
        let is_event = |line: &str, event| line.contains(&format!("\"event\":\"{event}\""));
        let classify = |lines: &Lines| match lines.text.lines().find(|line| !is_event(line, "waiting")) {
            Some(line) if is_event(line, "ready") => Readiness::Ready(line.into()),
            Some(line) => Readiness::Unexpected(line.into()),
            None if lines.is_complete => Readiness::Exited,
            None => Readiness::Starting,
        };
        let (lines, changed) = &*self.0;
        let result =
            changed.wait_timeout_while(lock(lines), timeout, |lines| classify(lines) == Readiness::Starting);
        classify(&result.unwrap_or_else(PoisonError::into_inner).0)
    }
}

/// The progress of a node's startup, according to its stdout.
#[derive(PartialEq, Eq, Debug)]
pub enum Readiness {
    /// The node has printed only `waiting` events so far.
    Starting,
    /// The node has printed this `ready` event.
    Ready(String),
    /// The node has printed this unexpected line.
    Unexpected(String),
    /// The node exited before it was ready.
    Exited,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn send_signal(id: u32, signal: Signal) {
    // Until a child is reaped, it can be sent any signal, even after it has exited.
    let _ = kill(Pid::from_raw(id.cast_signed()), signal);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the demo failed because a restarted node printed a `waiting` event before it was ready.
    #[test]
    fn waiting_event_means_still_starting() {
        let waiting = r#"{"event":"waiting","node":3}"#;
        let ready = r#"{"event":"ready","node":3}"#;
        for (last_line, expected) in [
            (ready, Readiness::Ready(ready.into())),
            ("something else", Readiness::Unexpected("something else".into())),
            (waiting, Readiness::Exited),
        ] {
            let (pipe, mut node) = io::pipe().unwrap();
            let stdout = Output::capture(Some(pipe));
            writeln!(node, "{waiting}\n{waiting}").unwrap();
            assert_eq!(stdout.readiness(Duration::from_millis(10)), Readiness::Starting);
            writeln!(node, "{last_line}").unwrap();
            drop(node);
            assert_eq!(stdout.readiness(Duration::from_secs(60)), expected);
        }
    }
}
