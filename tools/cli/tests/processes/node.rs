//! The waits and assertions of tests about one process, and the files of a node.

use crate::clock::wait_for;
use crate::command::PROGRAM;
use serde_json::Value;
use std::borrow::BorrowMut;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tidelog_launcher::Readiness;
pub(crate) use tidelog_launcher::{Process, free_address};

/// Starts a command, and follows its log.
pub(crate) fn spawn(mut command: Command) -> Process {
    Process::spawn(command.stdin(Stdio::null()).stderr(Stdio::piped())).expect("the program starts")
}

/// Starts a node whose process no cluster owns.
pub(crate) fn serve(config: &Path, flags: &[&str]) -> Process {
    let mut command = Command::new(PROGRAM);
    command.args(["serve", "--config"]).arg(config).args(flags);
    spawn(command)
}

impl ProcessExt for Process {}

/// Each wait fails the test at its time limit.
pub(crate) trait ProcessExt: BorrowMut<Process> + Sized {
    /// Waits for the ready line on stdout and returns it. Only `waiting` lines may precede it.
    fn wait_ready(&mut self) -> Value {
        self.ready_or_ended()
            .unwrap_or_else(|(code, log)| panic!("it ended with {code:?} before it was ready: {log}"))
    }

    /// Returns the ready line, or the exit code and the log if the process ends before it is ready.
    fn ready_or_ended(&mut self) -> Result<Value, (Option<i32>, String)> {
        let process: &mut Process = self.borrow_mut();
        wait_for("the ready line or the end", || match process.stdout.readiness(Duration::ZERO) {
            Readiness::Starting => None,
            Readiness::Ready(line) => Some(Ok(serde_json::from_str(&line).expect("the ready line is JSON"))),
            Readiness::Unexpected(line) => panic!("{line:?} is not the ready line"),
            Readiness::Ended => Some(Err(wait_end(process))),
        })
    }

    /// Returns the log so far.
    fn log(&self) -> String {
        self.borrow().stderr.text()
    }

    /// Waits until the node reports a reason to wait that has all these parts. It must not be ready by then.
    fn wait_waiting(&self, parts: &[&str]) {
        wait_for(&format!("{parts:?} as a reason to wait"), || {
            let text = self.borrow().stdout.text();
            assert!(!text.contains("\"event\":\"ready\""), "it is ready: {text}");
            let waits = |line: &str| {
                line.contains("\"event\":\"waiting\"") && parts.iter().all(|part| line.contains(part))
            };
            text.lines().any(waits).then_some(())
        });
    }

    /// Waits until its log has all these parts.
    fn wait_logged(&self, parts: &[&str]) {
        wait_for(&format!("{parts:?} in a log"), || {
            let log = self.log();
            parts.iter().all(|part| log.contains(part)).then_some(())
        });
    }

    /// Waits for its end, and returns its exit code and its log.
    fn wait_end(mut self) -> (Option<i32>, String) {
        wait_end(self.borrow_mut())
    }
}

fn wait_end(process: &mut Process) -> (Option<i32>, String) {
    let status = wait_for("a node's end", || process.ended());
    // The last lines may still be in the pipe.
    (status.code(), wait_for("its last words", || process.stderr.is_whole().then(|| process.stderr.text())))
}

/// The paths of a node's configuration and data.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) config: PathBuf,
    pub(crate) data: PathBuf,
}

impl Place {
    pub(crate) fn config_name(&self) -> &str {
        self.config.to_str().expect("UTF-8")
    }

    pub(crate) fn data_name(&self) -> &str {
        self.data.to_str().expect("UTF-8")
    }

    /// Changes the configuration.
    pub(crate) fn edit(&self, from: &str, to: &str) {
        let text = std::fs::read_to_string(&self.config).expect("the configuration");
        assert!(text.contains(from), "{from:?} is not in {text}");
        std::fs::write(&self.config, text.replace(from, to)).expect("the configuration");
    }
}

/// Every file below a directory, with its bytes.
pub(crate) fn files(dir: &Path) -> std::collections::BTreeMap<PathBuf, Vec<u8>> {
    let mut files = std::collections::BTreeMap::new();
    let mut left = vec![dir.to_owned()];
    while let Some(dir) = left.pop() {
        for entry in std::fs::read_dir(dir).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                left.push(path);
            } else {
                let bytes = std::fs::read(&path).expect("a file");
                files.insert(path, bytes);
            }
        }
    }
    files
}
