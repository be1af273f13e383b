//! The trial of one bug: runs either a named test, or a search over simulator seeds.
//!
//! A bug counts as caught only if the test or seed fails with the bug and passes without it. A failure does not count
//! if only an assertion in production code noticed it, or if the run timed out.

use crate::Result;
use crate::process::{self, ProcessOutcome};
use crate::scratch::{Executables, SWITCH_ENV_VAR};
use crate::source::Source;
use crate::table::Bug;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The timeout of one test or seed.
const RUN_TIME_MAX: Duration = Duration::from_secs(120);
/// A seed search starts no further seed once it has used this much CPU time.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(300);

/// The seeds that are tried on a bug.
#[derive(Clone, Copy)]
pub(crate) struct SeedSearch {
    pub(crate) first: u64,
    pub(crate) seeds: u64,
    /// The simulated seconds of each seed.
    pub(crate) seconds: u64,
}

pub(crate) enum TrialOutcome {
    /// The test or seed that caught the bug, and the CPU time of all runs with the bug.
    Caught(String, Duration),
    Missed(String),
    /// The time budget ran out first.
    NotRun,
}

impl TrialOutcome {
    pub(crate) fn time_to_catch(&self) -> Option<Duration> {
        if let TrialOutcome::Caught(_, time) = self { Some(*time) } else { None }
    }
}

impl fmt::Display for TrialOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TrialOutcome::Caught(caught_by, time) => {
                write!(f, "{:6.2} s  caught by {caught_by}", time.as_secs_f64())
            }
            TrialOutcome::Missed(reason) => write!(f, "NOT CAUGHT: {reason}"),
            TrialOutcome::NotRun => write!(f, "NOT RUN: the time budget is used up"),
        }
    }
}

/// A part of the simulator's report on a seed.
#[derive(Deserialize)]
struct Failure {
    invariant: u8,
    /// `"checker"` if one of the simulator's checkers reported the violation, as opposed to a panic.
    noticed_by: String,
}

/// The result of a control run, that is, a run without the bug. An error describes how the run failed.
type ControlResult = std::result::Result<(), &'static str>;

/// A test in a test binary.
struct Test {
    executable: PathBuf,
    package: PathBuf,
    /// The test's name with its module path.
    path: String,
}

/// Runs the executables of one build.
pub(crate) struct Trials<'a> {
    source: &'a Source,
    log_dir: PathBuf,
    simulator: PathBuf,
    tests: Vec<Test>,
    /// When the time budget runs out.
    deadline: Option<Instant>,
    /// Caches whether each command passes without a bug, because many bugs are caught by the same seed.
    control_results: Mutex<BTreeMap<String, ControlResult>>,
}

impl Trials<'_> {
    pub(crate) fn new<'a>(
        work_dir: &Path,
        source: &'a Source,
        executables: Executables,
        deadline: Option<Instant>,
    ) -> Result<Trials<'a>> {
        let log_dir = work_dir.join("logs");
        let mut tests = Vec::new();
        std::fs::create_dir_all(&log_dir)?;
        for (executable, package) in executables.tests {
            let listing =
                process::run(Command::new(&executable).arg("--list"), &log_dir.join("list"), RUN_TIME_MAX)?;
            for path in listing.output.lines().filter_map(|line| line.strip_suffix(": test")) {
                tests.push(Test {
                    executable: executable.clone(),
                    package: package.clone(),
                    path: path.into(),
                });
            }
        }
        Ok(Trials {
            source,
            log_dir,
            simulator: executables.simulator,
            tests,
            deadline,
            control_results: Mutex::default(),
        })
    }

    /// Runs the test of this name.
    pub(crate) fn run_test(&self, bug: &Bug, name: &str) -> Result<TrialOutcome> {
        let missed = |reason: &str| Ok(self.missed(bug, &format!("the test {name} {reason}")));
        let Some(test) = self.tests.iter().find(|test| test.path.rsplit("::").next() == Some(name)) else {
            return missed("is in none of the built programs");
        };
        let mut command = Command::new(&test.executable);
        command.current_dir(&test.package).args(["--exact", &test.path, "--include-ignored"]);
        // Without this variable, some randomized tests run only a sample of their cases, and could miss the bug.
        command.env("TIDELOG_TEST_ROUNDS", "1");
        let Some(outcome) = self.run(&mut command, bug, true)? else { return Ok(TrialOutcome::NotRun) };
        match outcome.passed {
            None => missed("has reached its time-out"),
            Some(true) => missed("passes with the bug"),
            Some(false) if !panicked_in_test_code(self.source, &outcome.output) => {
                missed("fails only by a panic of the product")
            }
            Some(false) => match self.run_control(&mut command, bug)? {
                None => Ok(TrialOutcome::NotRun),
                Some(Err(description)) => missed(&format!("{description} without the bug")),
                Some(Ok(())) => Ok(TrialOutcome::Caught(format!("the test {name}"), outcome.cpu_time)),
            },
        }
    }

    /// Runs simulator seeds until a checker reports a violation of one of the bug's invariants.
    pub(crate) fn search_seeds(&self, bug: &Bug, search: SeedSearch) -> Result<TrialOutcome> {
        let mut cpu_time = Duration::ZERO;
        let mut seeds_tried = 0;
        let mut ignored_failures = BTreeMap::<String, u64>::new();
        let format_ignored = |ignored_failures: &BTreeMap<String, u64>| -> String {
            ignored_failures
                .iter()
                .map(|(reason, count)| format!("; {count} passed over for {reason}"))
                .collect()
        };
        while seeds_tried < search.seeds && cpu_time < SEARCH_TIME_MAX {
            let seed = search.first + seeds_tried;
            let mut command = Command::new(&self.simulator);
            command.args([format!("--seed={seed}"), format!("--seconds={}", search.seconds)]);
            command.args(["--trace-lines=0", "--output=json"]);
            let Some(outcome) = self.run(&mut command, bug, true)? else { return Ok(TrialOutcome::NotRun) };
            (cpu_time, seeds_tried) = (cpu_time + outcome.cpu_time, seeds_tried + 1);
            let reason = match (outcome.passed, parse_failure(&outcome.output)) {
                (Some(true), _) => continue,
                (None, _) => "a time-out".into(),
                (_, None) => "an end without a report".into(),
                (_, Some(Failure { noticed_by, .. })) if noticed_by != "checker" => "a panic".into(),
                (_, Some(Failure { invariant, .. })) if !bug.invariants.contains(&invariant) => {
                    format!("invariant {invariant}")
                }
                (_, Some(Failure { invariant, .. })) => match self.run_control(&mut command, bug)? {
                    None => return Ok(TrialOutcome::NotRun),
                    Some(Err(description)) => format!("seed {seed}, which {description} WITHOUT THE BUG"),
                    Some(Ok(())) => {
                        let caught_by = format!(
                            "seed {seed}, invariant {invariant}{}",
                            format_ignored(&ignored_failures)
                        );
                        return Ok(TrialOutcome::Caught(caught_by, cpu_time));
                    }
                },
            };
            *ignored_failures.entry(reason).or_default() += 1;
        }
        let reason =
            format!("{seeds_tried} seeds took {} s{}", cpu_time.as_secs(), format_ignored(&ignored_failures));
        Ok(self.missed(bug, &reason))
    }

    fn missed(&self, bug: &Bug, reason: &str) -> TrialOutcome {
        TrialOutcome::Missed(format!(
            "{reason}\n    rule: {}\n    output: {}",
            bug.rule,
            self.log_path(bug, true).display()
        ))
    }

    /// Returns whether the command passes without the bug, or `None` if the time budget runs out first.
    fn run_control(&self, command: &mut Command, bug: &Bug) -> Result<Option<ControlResult>> {
        let key = format!("{:?} {:?}", command.get_program(), command.get_args());
        let controls = || self.control_results.lock().expect("no job panics");
        if let Some(result) = controls().get(&key) {
            return Ok(Some(*result));
        }
        let result = self.run(command, bug, false)?.map(|outcome| match outcome.passed {
            Some(true) => Ok(()),
            Some(false) => Err("also fails"),
            None => Err("reaches its time-out"),
        });
        controls().extend(result.map(|result| (key, result)));
        Ok(result)
    }

    /// Runs the command with the bug switched on or off. Returns `None` if the time budget runs out first.
    fn run(&self, command: &mut Command, bug: &Bug, is_bug_enabled: bool) -> Result<Option<ProcessOutcome>> {
        let remaining_budget = self
            .deadline
            .map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()));
        if remaining_budget.is_zero() {
            return Ok(None);
        }
        command
            .env(SWITCH_ENV_VAR, if is_bug_enabled { bug.name.as_str() } else { "" })
            .env("RUST_BACKTRACE", "0");
        let outcome =
            process::run(command, &self.log_path(bug, is_bug_enabled), remaining_budget.min(RUN_TIME_MAX))?;
        // A timeout that the budget has shortened says nothing about the bug, so the trial counts as not run.
        Ok(Some(outcome).filter(|outcome| outcome.passed.is_some() || remaining_budget >= RUN_TIME_MAX))
    }

    fn log_path(&self, bug: &Bug, is_bug_enabled: bool) -> PathBuf {
        self.log_dir.join(format!("{}{}.log", bug.name, if is_bug_enabled { "" } else { ".without" }))
    }
}

/// Parses the failure from the simulator's output.
fn parse_failure(output: &str) -> Option<Failure> {
    #[derive(Deserialize)]
    struct Report {
        failure: Failure,
    }
    output.lines().find_map(|line| serde_json::from_str::<Report>(line).ok()).map(|report| report.failure)
}

/// Whether the first panic in a test's output comes from test code, as opposed to production code.
fn panicked_in_test_code(source: &Source, output: &str) -> bool {
    let location = output.split_once(" panicked at ").and_then(|(_, after_marker)| {
        let mut parts = after_marker.split(':');
        Some((Path::new(parts.next()?), parts.next()?.parse().ok()?))
    });
    location.is_some_and(|(path, line)| !source.is_production_line(path, line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn production_assertion_does_not_count_as_catching_bug() {
        let source = Source::new([("net/server/src/a.rs".into(), b"assert!(false);".to_vec())].into());
        let production_panic = "thread 'a' panicked at net/server/src/a.rs:1:1:\n";
        let test_panic = "thread 'b' panicked at net/server/tests/b.rs:1:1:\n";
        assert!(panicked_in_test_code(&source, test_panic));
        assert!(!panicked_in_test_code(&source, production_panic));
        assert!(!panicked_in_test_code(&source, &format!("{production_panic}{test_panic}")));
        assert!(!panicked_in_test_code(&source, "memory allocation failed"));
    }
}
