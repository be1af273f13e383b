//! The trial of one bug: a named test, or a hunt over seeds.
//!
//! A bug is caught only if the test or seed fails with it and passes without it. A failure does not count if only
//! an assertion of the product has noticed it, or if the run has reached its time-out.

use crate::Result;
use crate::process::{self, ProcessOutcome};
use crate::scratch::{Programs, SWITCH};
use crate::source::Source;
use crate::table::Bug;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The time-out of one test or seed.
const RUN_TIME_MAX: Duration = Duration::from_secs(120);
/// A hunt begins no seed after it has used this much processor time.
const HUNT_TIME_MAX: Duration = Duration::from_secs(300);

/// The seeds that are tried on a bug.
#[derive(Clone, Copy)]
pub(crate) struct SeedSearch {
    pub(crate) first: u64,
    pub(crate) seeds: u64,
    /// The simulated seconds of each seed.
    pub(crate) seconds: u64,
}

pub(crate) enum TrialVerdict {
    /// The test or seed that caught the bug, and the processor time of all runs with the bug.
    Caught(String, Duration),
    Missed(String),
    /// The time budget ended first.
    NotRun,
}

impl TrialVerdict {
    pub(crate) fn time_to_catch(&self) -> Option<Duration> {
        if let TrialVerdict::Caught(_, time) = self { Some(*time) } else { None }
    }
}

impl fmt::Display for TrialVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TrialVerdict::Caught(by, time) => write!(f, "{:6.2} s  caught by {by}", time.as_secs_f64()),
            TrialVerdict::Missed(why) => write!(f, "NOT CAUGHT: {why}"),
            TrialVerdict::NotRun => write!(f, "NOT RUN: the time budget is used up"),
        }
    }
}

/// A part of the simulator's report on a seed.
#[derive(Deserialize)]
struct Failure {
    invariant: u8,
    noticed_by: String,
}

/// The result of a run without the bug. An error says how the run ends.
type Control = std::result::Result<(), &'static str>;

/// A test in a program.
struct Test {
    program: PathBuf,
    package: PathBuf,
    /// The test's name with its module path.
    path: String,
}

/// Runs the programs of one build.
pub(crate) struct Trials<'a> {
    source: &'a Source,
    logs: PathBuf,
    runner: PathBuf,
    tests: Vec<Test>,
    /// The end of the time budget.
    end: Option<Instant>,
    /// Whether each command passes without a bug. Many bugs are caught by the same seed.
    controls: Mutex<BTreeMap<String, Control>>,
}

impl Trials<'_> {
    pub(crate) fn new<'a>(
        folder: &Path,
        source: &'a Source,
        programs: Programs,
        end: Option<Instant>,
    ) -> Result<Trials<'a>> {
        let (logs, mut tests) = (folder.join("logs"), Vec::new());
        std::fs::create_dir_all(&logs)?;
        for (program, package) in programs.tests {
            let listed =
                process::run(Command::new(&program).arg("--list"), &logs.join("list"), RUN_TIME_MAX)?;
            for path in listed.output.lines().filter_map(|line| line.strip_suffix(": test")) {
                tests.push(Test { program: program.clone(), package: package.clone(), path: path.into() });
            }
        }
        Ok(Trials { source, logs, runner: programs.runner, tests, end, controls: Mutex::default() })
    }

    /// Runs the test of this name.
    pub(crate) fn test(&self, bug: &Bug, name: &str) -> Result<TrialVerdict> {
        let missed = |why: &str| Ok(self.missed(bug, &format!("the test {name} {why}")));
        let Some(test) = self.tests.iter().find(|test| test.path.rsplit("::").next() == Some(name)) else {
            return missed("is in none of the built programs");
        };
        let mut command = Command::new(&test.program);
        command.current_dir(&test.package).args(["--exact", &test.path, "--include-ignored"]);
        // The first tier runs only a part of a round.
        command.env("TIDELOG_TEST_ROUNDS", "1");
        let Some(ended) = self.run(&mut command, bug, true)? else { return Ok(TrialVerdict::NotRun) };
        match ended.passed {
            None => missed("has reached its time-out"),
            Some(true) => missed("passes with the bug"),
            Some(false) if !has_failed_by_itself(self.source, &ended.output) => {
                missed("fails only by a panic of the product")
            }
            Some(false) => match self.control(&mut command, bug)? {
                None => Ok(TrialVerdict::NotRun),
                Some(Err(how)) => missed(&format!("{how} without the bug")),
                Some(Ok(())) => Ok(TrialVerdict::Caught(format!("the test {name}"), ended.time)),
            },
        }
    }

    /// Runs seeds until a checker reports one of the bug's invariants.
    pub(crate) fn hunt(&self, bug: &Bug, hunt: SeedSearch) -> Result<TrialVerdict> {
        let (mut time, mut tried, mut passed_over) = (Duration::ZERO, 0, BTreeMap::<String, u64>::new());
        let note = |passed_over: &BTreeMap<String, u64>| -> String {
            passed_over.iter().map(|(why, count)| format!("; {count} passed over for {why}")).collect()
        };
        while tried < hunt.seeds && time < HUNT_TIME_MAX {
            let seed = hunt.first + tried;
            let mut command = Command::new(&self.runner);
            command.args([format!("--seed={seed}"), format!("--seconds={}", hunt.seconds)]);
            command.args(["--trace-lines=0", "--output=json"]);
            let Some(ended) = self.run(&mut command, bug, true)? else { return Ok(TrialVerdict::NotRun) };
            (time, tried) = (time + ended.time, tried + 1);
            let why = match (ended.passed, failure(&ended.output)) {
                (Some(true), _) => continue,
                (None, _) => "a time-out".into(),
                (_, None) => "an end without a report".into(),
                (_, Some(Failure { noticed_by, .. })) if noticed_by != "checker" => "a panic".into(),
                (_, Some(Failure { invariant, .. })) if !bug.invariants.contains(&invariant) => {
                    format!("invariant {invariant}")
                }
                (_, Some(Failure { invariant, .. })) => match self.control(&mut command, bug)? {
                    None => return Ok(TrialVerdict::NotRun),
                    Some(Err(how)) => format!("seed {seed}, which {how} WITHOUT THE BUG"),
                    Some(Ok(())) => {
                        let by = format!("seed {seed}, invariant {invariant}{}", note(&passed_over));
                        return Ok(TrialVerdict::Caught(by, time));
                    }
                },
            };
            *passed_over.entry(why).or_default() += 1;
        }
        let why = format!("{tried} seeds took {} s{}", time.as_secs(), note(&passed_over));
        Ok(self.missed(bug, &why))
    }

    fn missed(&self, bug: &Bug, why: &str) -> TrialVerdict {
        TrialVerdict::Missed(format!(
            "{why}\n    rule: {}\n    output: {}",
            bug.rule,
            self.log(bug, true).display()
        ))
    }

    /// Returns whether the command passes without the bug, or `None` if the time budget ends first.
    fn control(&self, command: &mut Command, bug: &Bug) -> Result<Option<Control>> {
        let key = format!("{:?} {:?}", command.get_program(), command.get_args());
        let controls = || self.controls.lock().expect("no job panics");
        if let Some(passes) = controls().get(&key) {
            return Ok(Some(*passes));
        }
        let passes = self.run(command, bug, false)?.map(|ended| match ended.passed {
            Some(true) => Ok(()),
            Some(false) => Err("also fails"),
            None => Err("reaches its time-out"),
        });
        controls().extend(passes.map(|passes| (key, passes)));
        Ok(passes)
    }

    /// Runs the command with the bug switched on or off. Returns `None` if the time budget ends first.
    fn run(&self, command: &mut Command, bug: &Bug, on: bool) -> Result<Option<ProcessOutcome>> {
        let left = self.end.map_or(Duration::MAX, |end| end.saturating_duration_since(Instant::now()));
        if left.is_zero() {
            return Ok(None);
        }
        command.env(SWITCH, if on { bug.name.as_str() } else { "" }).env("RUST_BACKTRACE", "0");
        let ended = process::run(command, &self.log(bug, on), left.min(RUN_TIME_MAX))?;
        Ok(Some(ended).filter(|ended| ended.passed.is_some() || left >= RUN_TIME_MAX))
    }

    fn log(&self, bug: &Bug, on: bool) -> PathBuf {
        self.logs.join(format!("{}{}.log", bug.name, if on { "" } else { ".without" }))
    }
}

/// The failure in the output of the runner of seeds.
fn failure(output: &str) -> Option<Failure> {
    #[derive(Deserialize)]
    struct Report {
        failure: Failure,
    }
    output.lines().find_map(|line| serde_json::from_str::<Report>(line).ok()).map(|report| report.failure)
}

/// Whether the first panic in a test's output is the test's own.
fn has_failed_by_itself(source: &Source, output: &str) -> bool {
    let place = output.split_once(" panicked at ").and_then(|(_, rest)| {
        let mut parts = rest.split(':');
        Some((Path::new(parts.next()?), parts.next()?.parse().ok()?))
    });
    place.is_some_and(|(path, line)| !source.is_product_line(path, line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_assertion_of_the_product_does_not_catch_a_bug() {
        let source = Source::new([("net/server/src/a.rs".into(), b"assert!(false);".to_vec())].into());
        let (product, test) = (
            "thread 'a' panicked at net/server/src/a.rs:1:1:\n",
            "thread 'b' panicked at net/server/tests/b.rs:1:1:\n",
        );
        assert!(has_failed_by_itself(&source, test));
        assert!(!has_failed_by_itself(&source, product));
        assert!(!has_failed_by_itself(&source, &format!("{product}{test}")));
        assert!(!has_failed_by_itself(&source, "memory allocation failed"));
    }
}
