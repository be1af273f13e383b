//! One child process, and its output.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The ids of the processes that are not reaped yet, and so cannot have been reused. `None` after [`kill_all`].
static UNREAPED: Mutex<Option<BTreeSet<u32>>> = Mutex::new(Some(BTreeSet::new()));

/// Sends SIGKILL to every [`Process`], and refuses to start any more. A program calls this when it is interrupted.
pub fn kill_all() {
    let mut unreaped = lock(&UNREAPED);
    unreaped.take().into_iter().flatten().for_each(|id| send(id, Signal::SIGKILL));
}

/// A child process. Dropping it kills it, and waits for its end.
#[derive(Debug)]
pub struct Process {
    child: Child,
    is_reaped: bool,
    /// Its standard output.
    pub stdout: Output,
    /// Its standard error, if the command has asked for a pipe.
    pub stderr: Output,
}

impl Process {
    /// Starts a command with a pipe as its stdout.
    pub fn spawn(command: &mut Command) -> io::Result<Process> {
        let mut unreaped = lock(&UNREAPED);
        let ids = unreaped.as_mut().ok_or_else(|| io::Error::other("interrupted"))?;
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        ids.insert(child.id());
        let (stdout, stderr) = (Output::follow(child.stdout.take()), Output::follow(child.stderr.take()));
        Ok(Process { child, is_reaped: false, stdout, stderr })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal, and does not wait. Panics after [`Self::ended`] has returned a status.
    pub fn signal(&self, signal: Signal) {
        assert!(!self.is_reaped, "the process has ended");
        send(self.id(), signal);
    }

    /// Returns the exit status if the process has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        let mut unreaped = lock(&UNREAPED);
        let status = self.child.try_wait().ok()??;
        self.unregister(&mut unreaped);
        Some(status)
    }

    /// Sends SIGKILL, and waits until the process is gone.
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

/// The lines of a pipe. A thread reads them as they come, so the process never waits for its reader.
#[derive(Debug)]
pub struct Output(Arc<(Mutex<Lines>, Condvar)>);

#[derive(Debug)]
struct Lines {
    text: String,
    is_whole: bool,
}

impl Output {
    fn follow(pipe: Option<impl Read + Send + 'static>) -> Output {
        let lines = Lines { text: String::new(), is_whole: pipe.is_none() };
        let shared = Arc::new((Mutex::new(lines), Condvar::new()));
        let output = Output(Arc::clone(&shared));
        let Some(pipe) = pipe else { return output };
        std::thread::spawn(move || {
            let (lines, changed) = &*shared;
            for line in BufReader::new(pipe).lines().map_while(Result::ok) {
                lock(lines).text.extend([&line, "\n"]);
                changed.notify_all();
            }
            lock(lines).is_whole = true;
            changed.notify_all();
        });
        output
    }

    /// Returns the lines so far.
    pub fn text(&self) -> String {
        lock(&self.0.0).text.clone()
    }

    /// Whether the pipe has ended, and all of it is read.
    pub fn is_whole(&self) -> bool {
        lock(&self.0.0).is_whole
    }

    /// Waits for a node's first line that is no `waiting` event.
    pub fn readiness(&self, patience: Duration) -> Readiness {
        let says = |line: &str, event| line.contains(&format!("\"event\":\"{event}\""));
        let judge = |lines: &Lines| match lines.text.lines().find(|line| !says(line, "waiting")) {
            Some(line) if says(line, "ready") => Readiness::Ready(line.into()),
            Some(line) => Readiness::Unexpected(line.into()),
            None if lines.is_whole => Readiness::Ended,
            None => Readiness::Starting,
        };
        let (lines, changed) = &*self.0;
        let waited = changed.wait_timeout_while(lock(lines), patience, |it| judge(it) == Readiness::Starting);
        judge(&waited.unwrap_or_else(PoisonError::into_inner).0)
    }
}

/// The progress of a node's start, by its stdout.
#[derive(PartialEq, Eq, Debug)]
pub enum Readiness {
    /// The node has printed only reasons to wait.
    Starting,
    /// The node has printed this `ready` event.
    Ready(String),
    /// The node has printed this other line.
    Unexpected(String),
    /// The node has ended before it was ready.
    Ended,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn send(id: u32, signal: Signal) {
    // A child that is not reaped takes every signal, also after its end.
    let _ = kill(Pid::from_raw(id.cast_signed()), signal);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    /// Regression: the demo failed because a restarted node printed a `waiting` event before it was ready.
    #[test]
    fn a_node_that_says_why_it_waits_is_not_ready_yet_and_has_not_failed() {
        let (waiting, ready) = (r#"{"event":"waiting","node":3}"#, r#"{"event":"ready","node":3}"#);
        for (last, expected) in [
            (ready, Readiness::Ready(ready.into())),
            ("something else", Readiness::Unexpected("something else".into())),
            (waiting, Readiness::Ended),
        ] {
            let (pipe, mut node) = io::pipe().unwrap();
            let stdout = Output::follow(Some(pipe));
            writeln!(node, "{waiting}\n{waiting}").unwrap();
            assert_eq!(stdout.readiness(Duration::from_millis(10)), Readiness::Starting);
            writeln!(node, "{last}").unwrap();
            drop(node);
            assert_eq!(stdout.readiness(Duration::from_secs(60)), expected);
        }
    }
}
