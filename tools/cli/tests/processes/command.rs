//! Runs the `tidelog` binary with a timeout, and captures its output.

use crate::clock::{WAIT_TIMEOUT, wait_for};
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};

pub(crate) const TIDELOG_BIN: &str = env!("CARGO_BIN_EXE_tidelog");

/// The exit code and output of one run of the program.
#[derive(Debug)]
pub(crate) struct ProgramOutput {
    /// The exit code, or -1 if a signal ended the program.
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl ProgramOutput {
    /// Parses stdout as one JSON object per line.
    pub(crate) fn json(&self) -> Vec<Value> {
        json_lines(&self.stdout)
    }

    /// Asserts that the command exited with code 0.
    #[track_caller]
    pub(crate) fn assert_success(self) -> ProgramOutput {
        assert_eq!(self.code, 0, "{self:?}");
        self
    }

    /// Asserts that the command exited with `code` and without a panic, and that its error message contains all
    /// `parts`.
    pub(crate) fn assert_failure(&self, code: i32, parts: &[&str]) {
        assert_eq!(self.code, code, "{self:?}");
        let error_line = self.stderr.lines().find(|line| line.starts_with("error: "));
        assert!(error_line.is_some(), "no line begins with \"error: \": {self:?}");
        for part in parts {
            assert!(self.stderr.contains(part), "{part:?} is not in: {}", self.stderr);
        }
        assert!(!self.stderr.contains("panicked"), "{}", self.stderr);
    }
}

pub(crate) fn json_lines(text: &str) -> Vec<Value> {
    let parse_line =
        |line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{line:?} is not JSON: {e}"));
    text.lines().map(parse_line).collect()
}

/// Runs `tidelog` to completion.
pub(crate) fn tidelog(args: &[&str]) -> ProgramOutput {
    tidelog_with_stdin(args, Vec::new())
}

/// Runs `tidelog` to completion, with `input` on its stdin.
pub(crate) fn tidelog_with_stdin(args: &[&str], input: Vec<u8>) -> ProgramOutput {
    run(Command::new(TIDELOG_BIN).args(args), input)
}

/// Runs a command to completion. Kills it and panics if it exceeds `WAIT_TIMEOUT`.
pub(crate) fn run(command: &mut Command, input: Vec<u8>) -> ProgramOutput {
    let piped_command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped_command.spawn().expect("the program starts");
    let mut stdin = child.stdin.take().expect("the stream is piped");
    // Ignore write errors, because the command may exit without reading all of its input.
    let writer = std::thread::spawn(move || drop(stdin.write_all(&input)));
    let stdout = child.stdout.take().expect("the stream is piped");
    let stderr = child.stderr.take().expect("the stream is piped");
    let stdout = read_in_background(stdout);
    let stderr = read_in_background(stderr);
    let exit_status = wait_or_kill(&mut child);
    writer.join().expect("the I/O thread does not panic");
    let output = ProgramOutput {
        code: exit_status.and_then(|status| status.code()).unwrap_or(-1),
        stdout: stdout.join().expect("the I/O thread does not panic"),
        stderr: stderr.join().expect("the I/O thread does not panic"),
    };
    assert!(exit_status.is_some(), "{command:?} did not end within {WAIT_TIMEOUT:?}: {output:?}");
    output
}

/// A background command that prints lines until it is stopped. Dropping this handle kills the command.
pub(crate) struct BackgroundCommand {
    child: Child,
    output: Option<BufReader<ChildStdout>>,
}

impl BackgroundCommand {
    pub(crate) fn start(args: &[&str]) -> BackgroundCommand {
        let mut command = Command::new(TIDELOG_BIN);
        let mut child = command
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the command starts");
        BackgroundCommand { output: child.stdout.take().map(BufReader::new), child }
    }

    /// Waits for the next line, which is JSON.
    pub(crate) fn next_line(&mut self) -> Value {
        let mut line = String::new();
        self.output.as_mut().expect("stdout is still open").read_line(&mut line).expect("stdout is readable");
        json_lines(&line).pop().expect("the command prints another line")
    }

    pub(crate) fn signal(&self, signal: nix::sys::signal::Signal) {
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(self.child.id() as i32), signal)
            .expect("the command is running");
    }

    /// Waits until the command exits by itself, and returns its exit code.
    pub(crate) fn wait_exit(mut self) -> Option<i32> {
        wait_or_kill(&mut self.child)?.code()
    }

    /// Closes the command's stdout pipe, waits until the command exits, and returns its exit code.
    pub(crate) fn stop_reading(mut self) -> Option<i32> {
        self.output = None;
        self.wait_exit()
    }
}

impl Drop for BackgroundCommand {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Waits for a child and returns its exit status, or `None` if it timed out and had to be killed.
fn wait_or_kill(child: &mut Child) -> Option<ExitStatus> {
    let deadline = crate::clock::Deadline::after(WAIT_TIMEOUT);
    // The outer `Some` ends the polling, and the inner value is the result.
    wait_for("a command to exit", || match child.try_wait().expect("the child's status is available") {
        Some(status) => Some(Some(status)),
        None if deadline.has_passed() => {
            let _ = child.kill();
            let _ = child.wait();
            Some(None)
        }
        None => None,
    })
}

fn read_in_background(mut pipe: impl Read + Send + 'static) -> std::thread::JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        pipe.read_to_end(&mut bytes).expect("the pipe is read");
        String::from_utf8(bytes).expect("the program prints UTF-8")
    })
}
