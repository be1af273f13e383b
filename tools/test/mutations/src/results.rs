//! The results of the trials, their summary, and the file from which an interrupted run continues.

use crate::Result;
use crate::trial::TrialOutcome;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;

/// The crates on which acknowledged data depends most. The summary gives their common share of caught bugs.
const CORE_CRATES: [&str; 3] = ["engine/consensus", "engine/wal", "engine/node"];

/// The result of one bug's trial.
#[derive(Serialize, Deserialize)]
pub(crate) struct BugResult {
    pub(crate) name: String,
    /// The directory of the crate that has the bug.
    pub(crate) crate_dir: String,
    /// Whether the trial was a random search, as opposed to a named test.
    pub(crate) is_search: bool,
    pub(crate) outcome: TrialOutcome,
}

/// The results so far.
#[derive(Default)]
pub(crate) struct Results {
    results: Vec<BugResult>,
    /// The file that has a line of JSON for each completed trial.
    file: Option<File>,
}

impl Results {
    /// Opens or creates a file of results. A last line that was torn by a kill is dropped.
    pub(crate) fn open(path: &Path) -> Result<Results> {
        let mut file = File::options().read(true).append(true).create(true).open(path)?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let intact_bytes = text.rfind('\n').map_or(0, |newline| newline + 1);
        let results =
            text[..intact_bytes].lines().map(serde_json::from_str).collect::<serde_json::Result<_>>()?;
        file.set_len(intact_bytes as u64)?;
        Ok(Results { results, file: Some(file) })
    }

    /// Forgets the earlier results of all trials but these, which are given as the bug's name and `is_search`.
    pub(crate) fn retain(&mut self, trials: &BTreeSet<(&str, bool)>) {
        self.results.retain(|result| trials.contains(&(result.name.as_str(), result.is_search)));
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.results.iter().any(|result| result.name == name)
    }

    pub(crate) fn add(&mut self, result: BugResult) -> Result<()> {
        if let Some(file) = self.file.as_mut().filter(|_| !matches!(result.outcome, TrialOutcome::NotRun)) {
            file.write_all((serde_json::to_string(&result)? + "\n").as_bytes())?;
        }
        self.results.push(result);
        Ok(())
    }

    pub(crate) fn missed(&self) -> usize {
        self.results.iter().filter(|result| matches!(result.outcome, TrialOutcome::Missed(_))).count()
    }

    /// Returns the totals, and the times that it took to catch the bugs.
    pub(crate) fn summary(&self) -> String {
        let total = self.results.len();
        let missed = self.missed();
        let not_run =
            self.results.iter().filter(|result| matches!(result.outcome, TrialOutcome::NotRun)).count();
        let caught = total - missed - not_run;
        let mut text =
            format!("{caught} of {total} seeded bugs caught; {missed} not caught, {not_run} not run\n");
        for (label, is_search) in [("by seeds", Some(true)), ("by tests", Some(false)), ("in all", None)] {
            let results =
                self.results.iter().filter(|result| is_search.is_none_or(|is| is == result.is_search));
            let times = results.filter_map(|result| result.outcome.time_to_catch());
            let mut times = Vec::from_iter(times.map(|time| time.as_secs_f64()));
            times.sort_by(f64::total_cmp);
            if let Some(worst) = times.last() {
                let count = times.len();
                let sum = times.iter().sum::<f64>();
                let median = (times[(count - 1) / 2] + times[count / 2]) / 2.0;
                _ = writeln!(
                    text,
                    "{count} {label}: CPU time median {median:.2} s, worst {worst:.2} s, sum {sum:.0} s"
                );
            }
        }
        text
    }

    /// Returns, for each crate, the share of its bugs that were caught, among those whose trial has run.
    pub(crate) fn shares(&self) -> String {
        let mut by_crate = BTreeMap::<&str, Vec<bool>>::new();
        for result in self.results.iter().filter(|result| !matches!(result.outcome, TrialOutcome::NotRun)) {
            by_crate.entry(&result.crate_dir).or_default().push(result.outcome.time_to_catch().is_some());
        }
        let core = CORE_CRATES.iter().filter_map(|dir| by_crate.get(dir)).flatten().copied().collect();
        let mut text = String::new();
        for (label, are_caught) in by_crate.into_iter().chain([("consensus, WAL and node", core)]) {
            let caught = are_caught.iter().filter(|is_caught| **is_caught).count();
            if let Some(percent) = (100 * caught).checked_div(are_caught.len()) {
                _ = writeln!(text, "{label:<24} {caught:>3} of {:>3} caught ({percent} %)", are_caught.len());
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn result(name: &str, crate_dir: &str, outcome: TrialOutcome) -> BugResult {
        BugResult { name: name.into(), crate_dir: crate_dir.into(), is_search: true, outcome }
    }

    #[test]
    fn interrupted_run_continues_and_reports_shares_of_both_parts() {
        let path = std::env::temp_dir().join(format!("tidelog-mutations-{}.results", std::process::id()));
        let caught = || TrialOutcome::Caught("seed 1".into(), Duration::from_secs(2));
        let mut results = Results::open(&path).unwrap();
        results.add(result("a", "engine/wal", caught())).unwrap();
        results.add(result("b", "engine/wal", TrialOutcome::Missed("no seed".into()))).unwrap();
        results.add(result("c", "engine/node", TrialOutcome::NotRun)).unwrap();
        results.add(BugResult { is_search: false, ..result("d", "net/kafka", caught()) }).unwrap();
        results.file.unwrap().write_all(b"{\"name\":").unwrap();

        let mut results = Results::open(&path).unwrap();
        results.retain(&["a", "b", "c", "d"].map(|name| (name, true)).into());
        assert_eq!(["a", "b", "c", "d"].map(|name| results.contains(name)), [true, true, false, false]);
        results.add(result("c", "engine/node", caught())).unwrap();
        results.add(result("d", "net/kafka", TrialOutcome::Missed("no seed".into()))).unwrap();
        assert_eq!(Results::open(&path).unwrap().results.len(), 5);
        std::fs::remove_file(path).unwrap();

        assert!(results.summary().starts_with("2 of 4 seeded bugs caught; 2 not caught, 0 not run\n"));
        let expected = "\
engine/node                1 of   1 caught (100 %)
engine/wal                 1 of   2 caught (50 %)
net/kafka                  0 of   1 caught (0 %)
consensus, WAL and node    2 of   3 caught (66 %)
";
        assert_eq!(results.shares(), expected);
    }
}
