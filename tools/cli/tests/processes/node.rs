//! Helpers for a single node: waits and assertions on its process, and access to its files.
//!
//! A node writes its diagnostic log to stderr, and JSON events to stdout. It prints the *ready line* once it has
//! started, and before that a `waiting` line for each reason that delays it.

use crate::clock::wait_for;
use crate::command::TIDELOG_BIN;
use serde_json::Value;
use std::borrow::BorrowMut;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tidelog_launcher::Readiness;
pub(crate) use tidelog_launcher::{Process, free_address};

/// Starts a command, and captures its log (stderr).
pub(crate) fn spawn(mut command: Command) -> Process {
    Process::spawn(command.stdin(Stdio::null()).stderr(Stdio::piped())).expect("the program starts")
}

/// Starts a node whose process is not managed by a `Cluster`.
pub(crate) fn serve(config: &Path, flags: &[&str]) -> Process {
    let mut command = Command::new(TIDELOG_BIN);
    command.args(["serve", "--config"]).arg(config).args(flags);
    spawn(command)
}

impl ProcessExt for Process {}

/// Methods that wait for something to happen in a node's process. Each wait fails the test if it times out.
pub(crate) trait ProcessExt: BorrowMut<Process> + Sized {
    /// Waits for the ready line on stdout and returns it. Only `waiting` lines may precede it.
    fn wait_ready(&mut self) -> Value {
        self.wait_ready_or_exit().unwrap_or_else(|(code, log)| {
            panic!("the process exited with {code:?} before it was ready: {log}")
        })
    }

    /// Returns the ready line, or the exit code and the log if the process exits before it is ready.
    fn wait_ready_or_exit(&mut self) -> Result<Value, (Option<i32>, String)> {
        let process: &mut Process = self.borrow_mut();
        wait_for("the ready line or the exit", || match process.stdout.readiness(Duration::ZERO) {
            Readiness::Starting => None,
            Readiness::Ready(line) => Some(Ok(serde_json::from_str(&line).expect("the ready line is JSON"))),
            Readiness::Unexpected(line) => panic!("{line:?} is not the ready line"),
            Readiness::Exited => Some(Err(wait_exit(process))),
        })
    }

    /// Returns the diagnostic log so far.
    fn log(&self) -> String {
        self.borrow().stderr.text()
    }

    /// Waits until the node prints a `waiting` event, which explains why it is not ready, that contains all `parts`.
    /// The node must not become ready first.
    fn wait_not_ready_because(&self, parts: &[&str]) {
        wait_for(&format!("{parts:?} as a reason to wait"), || {
            let text = self.borrow().stdout.text();
            assert!(!text.contains("\"event\":\"ready\""), "the node is unexpectedly ready: {text}");
            let is_match = |line: &str| {
                line.contains("\"event\":\"waiting\"") && parts.iter().all(|part| line.contains(part))
            };
            text.lines().any(is_match).then_some(())
        });
    }

    /// Waits until the log of the process contains all `parts`.
    fn wait_logged(&self, parts: &[&str]) {
        wait_for(&format!("{parts:?} in the node's log"), || {
            let log = self.log();
            parts.iter().all(|part| log.contains(part)).then_some(())
        });
    }

    /// Waits until the process exits, and returns its exit code and its log.
    fn wait_exit(mut self) -> (Option<i32>, String) {
        wait_exit(self.borrow_mut())
    }
}

fn wait_exit(process: &mut Process) -> (Option<i32>, String) {
    let status = wait_for("the process to exit", || process.exit_status());
    // The last lines may still be in the pipe.
    (
        status.code(),
        wait_for("the rest of the node's log", || {
            process.stderr.is_complete().then(|| process.stderr.text())
        }),
    )
}

/// The paths of a node's configuration and data.
#[derive(Clone, Debug)]
pub(crate) struct NodePaths {
    pub(crate) config: PathBuf,
    pub(crate) data: PathBuf,
}

impl NodePaths {
    pub(crate) fn config_str(&self) -> &str {
        self.config.to_str().expect("UTF-8")
    }

    pub(crate) fn data_str(&self) -> &str {
        self.data.to_str().expect("UTF-8")
    }

    /// Replaces `from` with `to` in the configuration file, which must contain `from`.
    pub(crate) fn edit_config(&self, from: &str, to: &str) {
        let text = std::fs::read_to_string(&self.config).expect("the configuration");
        assert!(text.contains(from), "{from:?} is not in {text}");
        std::fs::write(&self.config, text.replace(from, to)).expect("the configuration");
    }
}

/// Reads every file below a directory, recursively.
pub(crate) fn read_files(dir: &Path) -> std::collections::BTreeMap<PathBuf, Vec<u8>> {
    let mut files = std::collections::BTreeMap::new();
    let mut pending_dirs = vec![dir.to_owned()];
    while let Some(dir) = pending_dirs.pop() {
        for entry in std::fs::read_dir(dir).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                pending_dirs.push(path);
            } else {
                let bytes = std::fs::read(&path).expect("a file");
                files.insert(path, bytes);
            }
        }
    }
    files
}
