//! The trial of one bug: runs a named test, or a search over the seeds of the simulator and the protocol fuzzer.
//!
//! A bug counts as caught only if the test or seed fails with the bug and passes without it. A failure does not count
//! if only an assertion in production code noticed it, or if the run timed out.

use crate::Result;
use crate::process::{self, ProcessOutcome};
use crate::scratch::{Executables, SWITCH_ENV_VAR};
use crate::source::Source;
use crate::table::Bug;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The timeout of one test or seed.
const RUN_TIME_MAX: Duration = Duration::from_secs(240);
/// The CPU time of a seed search.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(300);
/// The CPU time of a brief search, and the part of it that the protocol fuzzer gets.
const BRIEF_SEARCH_TIME: Duration = Duration::from_secs(60);
const FUZZER_TIME: Duration = Duration::from_secs(20);
/// The crates whose code the protocol fuzzer runs.
const FUZZED_CRATES: [&str; 2] = ["engine/consensus", "engine/types"];
/// The test that runs the fuzzer's seeds, and the number of seeds in one of its runs.
const FUZZER_TEST: &str = "fuzzer::first_seeds_pass";
const FUZZER_BATCH: u64 = 1_000;

/// The seeds that are tried on a bug.
#[derive(Clone, Copy)]
pub(crate) struct SeedSearch {
    pub(crate) first: u64,
    pub(crate) seeds: u64,
    /// The simulated seconds of each seed, unless the seed draws them.
    pub(crate) seconds: Option<u64>,
}

#[derive(Serialize, Deserialize)]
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
        let Some(outcome) = self.run(&mut command, bug, true, Duration::MAX)? else {
            return Ok(TrialOutcome::NotRun);
        };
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

    /// Runs the protocol fuzzer, if it can reach the bug, and then simulator seeds, for [`BRIEF_SEARCH_TIME`] in all.
    pub(crate) fn search_briefly(
        &self,
        bug: &Bug,
        crate_dir: &str,
        search: SeedSearch,
    ) -> Result<TrialOutcome> {
        let mut cpu_time = Duration::ZERO;
        let mut first = search.first;
        while FUZZED_CRATES.contains(&crate_dir) && cpu_time < FUZZER_TIME {
            let test =
                self.tests.iter().find(|test| test.path == FUZZER_TEST).ok_or("the fuzzer was not built")?;
            let mut command = Command::new(&test.executable);
            command.current_dir(&test.package).args(["--exact", FUZZER_TEST]);
            command.env("TIDELOG_FUZZ_SEEDS", format!("{first}..{}", first + FUZZER_BATCH));
            first += FUZZER_BATCH;
            let Some(outcome) = self.run(&mut command, bug, true, BRIEF_SEARCH_TIME / 2 - cpu_time)? else {
                return Ok(TrialOutcome::NotRun);
            };
            // A run that is too short to be measured must still use up the time.
            cpu_time += outcome.cpu_time.max(Duration::from_millis(10));
            let Some(seed) = seed_failed_by_fuzzer_check(self.source, &outcome.output) else { continue };
            match self.run_control(&mut command, bug)? {
                None => return Ok(TrialOutcome::NotRun),
                Some(Ok(())) => return Ok(TrialOutcome::Caught(format!("fuzzer seed {seed}"), cpu_time)),
                Some(Err(_)) => {}
            }
        }
        self.search_seeds_within(bug, search, cpu_time, BRIEF_SEARCH_TIME)
    }

    /// Runs simulator seeds until a checker reports a violation of one of the bug's invariants.
    pub(crate) fn search_seeds(&self, bug: &Bug, search: SeedSearch) -> Result<TrialOutcome> {
        self.search_seeds_within(bug, search, Duration::ZERO, SEARCH_TIME_MAX)
    }

    /// Continues a search that has already used `cpu_time`, until it has used `cpu_limit`.
    fn search_seeds_within(
        &self,
        bug: &Bug,
        search: SeedSearch,
        mut cpu_time: Duration,
        cpu_limit: Duration,
    ) -> Result<TrialOutcome> {
        let mut seeds_tried = 0;
        let mut ignored_failures = BTreeMap::<String, u64>::new();
        let format_ignored = |ignored_failures: &BTreeMap<String, u64>| -> String {
            ignored_failures
                .iter()
                .map(|(reason, count)| format!("; {count} passed over for {reason}"))
                .collect()
        };
        while seeds_tried < search.seeds && cpu_time < cpu_limit {
            let seed = search.first + seeds_tried;
            let mut command = Command::new(&self.simulator);
            command.arg(format!("--seed={seed}"));
            command.args(search.seconds.map(|seconds| format!("--seconds={seconds}")));
            command.args(["--trace-lines=0", "--output=json"]);
            command.args(bug.switches.iter().map(|switch| format!("--with={switch}")));
            let Some(outcome) = self.run(&mut command, bug, true, cpu_limit - cpu_time)? else {
                return Ok(TrialOutcome::NotRun);
            };
            (cpu_time, seeds_tried) = (cpu_time + outcome.cpu_time, seeds_tried + 1);
            let reason = match (outcome.passed, parse_failure(&outcome.output)) {
                (Some(true), _) => continue,
                (None, _) if cpu_time >= cpu_limit => break,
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
        let variables = Vec::from_iter(command.get_envs().filter(|(name, _)| *name != SWITCH_ENV_VAR));
        let key = format!("{:?} {:?} {variables:?}", command.get_program(), command.get_args());
        let controls = || self.control_results.lock().expect("no job panics");
        if let Some(result) = controls().get(&key) {
            return Ok(Some(*result));
        }
        let result = self.run(command, bug, false, Duration::MAX)?.map(|outcome| match outcome.passed {
            Some(true) => Ok(()),
            Some(false) => Err("also fails"),
            None => Err("reaches its time-out"),
        });
        controls().extend(result.map(|result| (key, result)));
        Ok(result)
    }

    /// Runs the command with the bug switched on or off. Returns `None` if the time budget runs out first.
    fn run(
        &self,
        command: &mut Command,
        bug: &Bug,
        is_bug_enabled: bool,
        cpu_limit: Duration,
    ) -> Result<Option<ProcessOutcome>> {
        let remaining_budget = self
            .deadline
            .map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()));
        if remaining_budget.is_zero() {
            return Ok(None);
        }
        command
            .env(SWITCH_ENV_VAR, if is_bug_enabled { bug.name.as_str() } else { "" })
            .env("RUST_BACKTRACE", "0");
        let log = self.log_path(bug, is_bug_enabled);
        let outcome =
            process::run_with_cpu_limit(command, &log, remaining_budget.min(RUN_TIME_MAX), cpu_limit)?;
        // A timeout that the budget has shortened says nothing about the bug, so the trial counts as not run.
        let has_ended = outcome.passed.is_some() || outcome.cpu_time >= cpu_limit;
        Ok((has_ended || remaining_budget >= RUN_TIME_MAX).then_some(outcome))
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

/// Returns a seed that the fuzzer's output reports as failed by one of its own checks, not by a production assertion.
fn seed_failed_by_fuzzer_check(source: &Source, output: &str) -> Option<u64> {
    let mut failures = output.split("# Fuzzer seed ").skip(1);
    let failure = failures
        .find(|failure| !failure.contains(" panicked at ") || panicked_in_test_code(source, failure))?;
    failure.split(':').next()?.parse().ok()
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

    #[test]
    fn fuzzer_catches_bug_only_by_its_own_checks() {
        let source = Source::new([("engine/consensus/src/a.rs".into(), b"assert!(false);".to_vec())].into());
        let seed_of = |failures: &[&str]| {
            let output = format!(
                "thread 'fuzzer' panicked at engine/consensus/tests/b.rs:1:1:\n{}",
                failures.concat()
            );
            seed_failed_by_fuzzer_check(&source, &output)
        };
        let assertion = "# Fuzzer seed 1: bad\n# It panicked at engine/consensus/src/a.rs:1:1\n";
        let check = "# Fuzzer seed 2: two leaders\n# It panicked at engine/consensus/tests/b.rs:9:1\n";
        let no_progress = "# Fuzzer seed 3: no leader\n";
        assert_eq!([seed_of(&[]), seed_of(&[assertion])], [None, None]);
        assert_eq!([seed_of(&[assertion, check]), seed_of(&[no_progress, assertion])], [Some(2), Some(3)]);
    }
}
