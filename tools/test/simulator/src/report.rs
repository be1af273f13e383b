//! The results of runs and of campaigns (runs of many seeds), for people and for scripts.

use crate::campaign::history::History;
use crate::campaign::journal::Part;
use crate::switches;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The minimum number of commits for a seed to count as a meaningful test.
pub(crate) const COMMITS_MIN: u64 = 50;
/// The minimum number of WAL recoveries for a seed to count as a meaningful test.
pub(crate) const RECOVERIES_MIN: u64 = 1;

/// How a seed ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// No invariant was violated, and the run had enough commits and recoveries to be meaningful.
    Ok,
    /// No invariant was violated, but the run had too few commits or recoveries to count.
    Thin,
    /// No invariant was violated, but a partition is legitimately blocked at the end. No replica can tell whether an
    /// entry was committed, so progress could not be required.
    Undecided,
    /// An invariant was violated.
    #[default]
    Failed,
}

/// The component that noticed a failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NoticedBy {
    /// One of the simulator's checkers.
    Checker,
    /// A failed assertion or another panic in the product.
    Panic,
    /// The campaign, because the seed's process aborted or exceeded its time limit.
    Campaign,
}

/// The description of a failure.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Failure {
    /// The invariant's number in `docs/internals/invariants.md`. A panic counts as invariant 17.
    pub(crate) invariant: u8,
    /// The component that noticed the failure.
    pub(crate) noticed_by: NoticedBy,
    /// The number of the simulation event at which the failure was noticed.
    pub(crate) event: u64,
    /// The simulated time of the failure.
    pub(crate) at_ms: u64,
    /// What went wrong.
    pub(crate) message: String,
    /// The command that reproduces the failure.
    pub(crate) replay: String,
    /// The state of every node and replica at that moment.
    pub(crate) state: Vec<String>,
    /// The last lines of the trace, if they were requested.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) trace: Vec<String>,
}

impl Failure {
    /// Describes a failure of which neither the moment nor the cluster's state is known.
    pub(crate) fn new(invariant: u8, noticed_by: NoticedBy, message: String, replay: String) -> Failure {
        Failure {
            invariant,
            noticed_by,
            event: 0,
            at_ms: 0,
            message,
            replay,
            state: Vec::new(),
            trace: Vec::new(),
        }
    }
}

/// The report of one seed's run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)] // A journal may have reports from a build with fewer fields.
pub(crate) struct SeedReport {
    /// The seed.
    pub(crate) seed: u64,
    /// How it ended.
    pub(crate) outcome: Outcome,
    /// The hash of every operation, completion, time and payload. It is equal for equal seeds of one build.
    pub(crate) trace_hash: String,
    /// The number of simulation events.
    pub(crate) events: u64,
    /// The simulated duration of the run.
    pub(crate) simulated_ms: u64,
    /// The simulated seconds under faults.
    pub(crate) seconds: u64,
    /// The CPU time of the run, if it had a process of its own. Only this field differs between two runs of a seed.
    pub(crate) cpu_ms: u64,
    /// The number of nodes.
    pub(crate) nodes: u64,
    /// The number of partitions.
    pub(crate) partitions: u64,
    /// Entries committed.
    pub(crate) commits: u64,
    /// Elections won.
    pub(crate) elections: u64,
    /// Power losses and killed processes.
    pub(crate) crashes: u64,
    /// WALs reopened.
    pub(crate) recoveries: u64,
    /// Appends acknowledged.
    pub(crate) acked: u64,
    /// Appends whose outcome the client never learned.
    pub(crate) unknown: u64,
    /// Appends rejected.
    pub(crate) rejected: u64,
    /// Reads that got a response.
    pub(crate) reads: u64,
    /// How often each fault fired.
    pub(crate) faults: BTreeMap<String, u64>,
    /// The [switches] that were on.
    pub(crate) switches: Vec<String>,
    /// How often each coverage mark (an instrumented rare branch) was reached. See [`tidelog_types::Branch`].
    pub(crate) marks: BTreeMap<String, u64>,
    /// The failure, if the seed failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<Failure>,
}

#[cfg(test)]
impl SeedReport {
    pub(crate) fn passed(seed: u64) -> SeedReport {
        SeedReport { seed, outcome: Outcome::Ok, ..SeedReport::default() }
    }

    pub(crate) fn failed(seed: u64, invariant: u8) -> SeedReport {
        let failure = Some(Failure::new(invariant, NoticedBy::Checker, String::new(), String::new()));
        SeedReport { seed, failure, ..SeedReport::default() }
    }
}

/// How often a campaign has reached a coverage mark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub(crate) struct CoverageCount {
    /// The total count.
    pub(crate) times: u64,
    /// Seeds that reached it at least once.
    pub(crate) seeds: u64,
}

/// The summary of a campaign: the runs of many seeds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub(crate) struct Summary {
    /// Seeds run. A failed seed that a later build repeats counts once.
    pub(crate) seeds: u64,
    /// The number of seeds that passed with enough commits and recoveries to count.
    pub(crate) ok: u64,
    /// Seeds that had too few commits or recoveries to count.
    pub(crate) thin: Vec<u64>,
    /// Seeds that ended with a legitimately blocked partition.
    pub(crate) undecided: Vec<u64>,
    /// Seeds whose last run failed.
    pub(crate) failed: Vec<u64>,
    /// See `SeedReport::commits`. This and the following counters are sums over all seeds.
    pub(crate) commits: u64,
    /// See [`SeedReport::elections`].
    pub(crate) elections: u64,
    /// See [`SeedReport::crashes`].
    pub(crate) crashes: u64,
    /// See [`SeedReport::recoveries`].
    pub(crate) recoveries: u64,
    /// See [`SeedReport::events`].
    pub(crate) events: u64,
    /// See [`SeedReport::simulated_ms`].
    pub(crate) simulated_ms: u64,
    /// See [`SeedReport::cpu_ms`].
    pub(crate) cpu_ms: u64,
    /// For each switch, the number of seeds in which it was on.
    pub(crate) switches: BTreeMap<String, u64>,
    /// Whether the campaign forces a switch. It may then exclude some faults and marks, so it need not reach them all.
    pub(crate) has_overrides: bool,
    /// How often each fault fired.
    pub(crate) faults: BTreeMap<String, u64>,
    /// Faults that never fired in a campaign of at least [`Summary::FAULTS_EXPECTED_FROM`] seeds. Any such fault fails
    /// the campaign.
    pub(crate) faults_never_fired: Vec<String>,
    /// How often each coverage mark was reached.
    pub(crate) marks: BTreeMap<String, CoverageCount>,
    /// Coverage marks that no seed reached. Any of them fails a campaign of at least
    /// [`Summary::MARKS_EXPECTED_FROM`] seeds.
    pub(crate) marks_never_reached: Vec<String>,
    #[serde(flatten)]
    pub(crate) history: History,
}

impl Summary {
    /// In a campaign of at least this many seeds, each fault must have fired.
    pub(crate) const FAULTS_EXPECTED_FROM: u64 = 1_000;
    /// In a campaign of at least this many seeds, each coverage mark must have been reached, and each switch been on.
    pub(crate) const MARKS_EXPECTED_FROM: u64 = 3_000;
    /// At most one in this many seeds may end undecided. With more, a campaign would prove too little.
    pub(crate) const UNDECIDED_ONE_IN: u64 = 50;
    /// Faults that need not fire in a campaign.
    ///
    /// The first is never drawn, because the simulator injects its own misdirected writes, and only where the cluster
    /// can repair them (see [`crate::corruption`]). The second counts repairs of corruption below the start of every
    /// other replica's log. That is rare here, so the consensus crate's test `corruption_below_peer_log_start` covers
    /// it.
    pub(crate) const OPTIONAL_FAULTS: &'static [&'static str] =
        &["misdirected write", "retention: a snapshot point repairs a log"];

    /// Begins a part of the campaign, to which the following reports belong.
    pub(crate) fn begin_part(&mut self, part: &Part) {
        self.has_overrides = part.has_overrides;
        if self.history.use_build(&part.build) {
            // The new build may have renamed or removed some. Its own reports name those that it still expects.
            self.faults.retain(|_, count| *count > 0);
            self.marks.retain(|_, coverage| coverage.times > 0);
            self.switches.retain(|name, _| switches::NAMES.contains(&name.as_str()));
        }
    }

    /// Adds one seed's report. If it repeats a failed seed, it replaces the outcome of that seed. A seed that has
    /// passed before, as in journals that were concatenated, counts only if it fails now.
    pub(crate) fn add(&mut self, report: &SeedReport) {
        if self.history.has_run(report.seed)
            && !self.failed.contains(&report.seed)
            && report.failure.is_none()
        {
            return;
        }
        let has_run = self.history.has_run(report.seed);
        self.history.add(report);
        let earlier_failures = self.failed.extract_if(.., |seed| *seed == report.seed).count();
        self.seeds += u64::from(earlier_failures == 0 && !has_run);
        match report.outcome {
            Outcome::Ok => self.ok += 1,
            Outcome::Thin => self.thin.push(report.seed),
            Outcome::Undecided => self.undecided.push(report.seed),
            Outcome::Failed => self.failed.push(report.seed),
        }
        self.commits += report.commits;
        self.elections += report.elections;
        self.crashes += report.crashes;
        self.recoveries += report.recoveries;
        self.events += report.events;
        self.simulated_ms += report.simulated_ms;
        self.cpu_ms += report.cpu_ms;
        for name in &report.switches {
            *self.switches.entry(name.clone()).or_insert(0) += 1;
        }
        for (fault, count) in &report.faults {
            *self.faults.entry(fault.clone()).or_insert(0) += count;
        }
        for (mark, times) in &report.marks {
            let coverage = self.marks.entry(mark.clone()).or_default();
            coverage.times += times;
            coverage.seeds += u64::from(*times > 0);
        }
    }

    /// Finishes the summary after the last seed.
    pub(crate) fn finish(&mut self) {
        self.thin.sort_unstable();
        self.undecided.sort_unstable();
        self.failed.sort_unstable();
        let unreached_marks = self.marks.iter().filter(|(_, coverage)| coverage.times == 0);
        self.marks_never_reached = unreached_marks.map(|(name, _)| name.clone()).collect();
        for name in switches::NAMES {
            self.switches.entry((*name).to_owned()).or_insert(0);
        }
        if self.seeds >= Summary::FAULTS_EXPECTED_FROM && !self.has_overrides {
            let unfired_faults = self
                .faults
                .iter()
                .filter(|(name, count)| **count == 0 && !Summary::OPTIONAL_FAULTS.contains(&name.as_str()));
            self.faults_never_fired = unfired_faults.map(|(name, _)| name.clone()).collect();
        }
    }

    /// Whether too many seeds ended undecided.
    pub(crate) fn has_too_many_undecided(&self) -> bool {
        let undecided = u64::try_from(self.undecided.len()).unwrap_or(u64::MAX);
        undecided > 1 + self.seeds / Summary::UNDECIDED_ONE_IN
    }

    /// Whether there are at least ten seeds, and none of them passed with enough activity to count.
    pub(crate) fn has_no_meaningful_seed(&self) -> bool {
        self.seeds >= 10 && self.ok == 0
    }

    /// Returns the mean CPU time of a seed, in seconds.
    pub(crate) fn cpu_seconds_mean(&self) -> f64 {
        self.cpu_ms as f64 / 1e3 / self.seeds.max(1) as f64
    }

    /// Returns the reasons for which the campaign has failed.
    pub(crate) fn problems(&self) -> Vec<String> {
        let is_large = self.seeds >= Summary::MARKS_EXPECTED_FROM && !self.has_overrides;
        let unlisted =
            Vec::from_iter(self.switches.keys().filter(|name| !switches::NAMES.contains(&name.as_str())));
        let unused =
            Vec::from_iter(self.switches.iter().filter(|(_, seeds)| **seeds == 0).map(|(name, _)| name));
        let unreached = &self.marks_never_reached;
        let unfired = &self.faults_never_fired;
        let problems = [
            (!self.failed.is_empty(), format!("these seeds fail: {:?}", self.failed)),
            (self.has_too_many_undecided(), "too many seeds are undecided".to_owned()),
            (self.has_no_meaningful_seed(), "no seed counts. Give more --seconds".to_owned()),
            (!unfired.is_empty(), format!("these faults never fired: {unfired:?}")),
            (is_large && !unreached.is_empty(), format!("these marks were never reached: {unreached:?}")),
            (is_large && !unused.is_empty(), format!("these switches were never on: {unused:?}")),
            (!unlisted.is_empty(), format!("add these switches to `switches::NAMES`: {unlisted:?}")),
        ];
        problems.into_iter().filter_map(|(applies, problem)| applies.then_some(problem)).collect()
    }

    /// Whether the campaign passed.
    pub(crate) fn passed(&self) -> bool {
        self.problems().is_empty()
    }
}
