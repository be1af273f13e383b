//! The result of a tuning search, rendered as JSON, as human-readable text, and as a configuration profile.
//!
//! The search runs one *race* for each *candidate* (a set of configuration values), in which it measures the candidate
//! against the best configuration so far. The *confirmation* then measures all winners together against the starting
//! configuration, in new rounds.

use super::{LoopKind, TuneOptions};
use crate::compare::{ComparisonOutcome, ComparisonRow, Table};
use crate::error::BenchError;
use crate::host::Host;
use crate::report::{Build, Report};
use crate::statistics::format_number;
use core::fmt::{self, Display, Formatter};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog::config::{Config, profile_text};

/// The significance level of the confirmation, for each metric.
pub(super) const CONFIRMATION_ALPHA: f64 = 0.05;
/// The first words of each profile that a search writes.
pub const PROFILE_HEADER: &str = "Written by `tidelog tune`";

/// The result of a search.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct TuneResult {
    /// The goal and the loads.
    #[serde(flatten)]
    pub options: TuneOptions,
    /// The number of partitions written to.
    pub partitions: u64,
    /// The result of the confirmation, which measures all winning candidates together in new rounds.
    pub conclusion: Conclusion,
    /// The values that the profile sets. This is empty unless the conclusion is a gain.
    pub values: BTreeMap<&'static str, &'static str>,
    /// The confirmation's comparison of the starting configuration (A) with the winners (B). If there was no winner,
    /// both sides are the same single round of the starting configuration.
    #[serde(rename = "figures")]
    pub metrics: Vec<ComparisonRow>,
    /// The number of pairs of rounds in the confirmation.
    pub pairs: usize,
    /// The candidates, in the order in which they were tried.
    pub attempts: Vec<Attempt>,
    /// The keys of the starting configuration that differ from their defaults.
    pub base: BTreeMap<&'static str, String>,
    /// The time that the search took.
    pub elapsed_s: u64,
    /// The host on which the search ran.
    pub host: Host,
    /// The build of the benchmark executable.
    pub build: Build,
    /// Caveats for interpreting the result.
    pub notes: Vec<String>,
}

/// The result of the confirmation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Conclusion {
    /// At least one metric of the goal is better, and none is worse.
    Gain,
    /// The winners' gain was not reproduced.
    WithinNoise,
    /// A metric of the goal is significantly worse, or appears much worse despite the noise.
    Loss,
    /// No candidate won, so there was nothing to confirm.
    NoWinner,
}

/// The race of one candidate, in which it is measured against the best configuration found before it.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Attempt {
    /// The candidate's configuration values.
    pub values: BTreeMap<&'static str, &'static str>,
    /// How the race ended.
    #[serde(flatten)]
    pub outcome: RaceOutcome,
    /// The metrics measured in the race. For a winner, they tend to overstate the gain.
    #[serde(rename = "figures")]
    pub metrics: Vec<ComparisonRow>,
}

/// How a race ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case", tag = "fate", content = "error")]
pub enum RaceOutcome {
    /// The candidate was better.
    Won,
    /// The candidate was not clearly better.
    NoGain,
    /// A metric of the goal was worse.
    Worse,
    /// The values only take effect at segment rolls, and a round with enough rolls would take too long.
    RoundsTooShort,
    /// The race could not finish within the time budget.
    OutOfTime,
    /// A node with these values failed to run.
    Failed(String),
}

impl TuneResult {
    /// Creates a result without a winner. `initial_reports` has one round of `base` for each load of the goal.
    pub(super) fn new(options: TuneOptions, base: &Config, initial_reports: &[Report]) -> TuneResult {
        let mut metrics = Vec::new();
        for (&kind, report) in options.goal.loop_kinds().iter().zip(initial_reports) {
            let identical_pair = [[report.clone(), report.clone()]];
            let row = |metric: &&str| ComparisonRow::from_pairs(metric, &identical_pair, CONFIRMATION_ALPHA);
            metrics.extend(
                options.goal.metrics(kind).iter().map(row).chain(kind.write_volume_row(&identical_pair)),
            );
        }
        let Report { host, build, .. } = initial_reports[0].clone();
        let debug_note = "this is a debug build: tune with `cargo build --release`";
        TuneResult {
            options,
            partitions: base.cluster.partitions,
            conclusion: Conclusion::NoWinner,
            values: BTreeMap::new(),
            metrics,
            pairs: 0,
            attempts: Vec::new(),
            base: base.changed_tunables().into_iter().collect(),
            elapsed_s: 0,
            notes: Vec::from_iter((build.optimised == Some(false)).then(|| debug_note.to_owned())),
            host,
            build,
        }
    }

    pub(super) fn conclude(&mut self, conclusion: Conclusion, pairs: usize, metrics: Vec<ComparisonRow>) {
        (self.conclusion, self.pairs, self.metrics) = (conclusion, pairs, metrics);
        if conclusion == Conclusion::Gain {
            self.values = self.winners().flat_map(|winner| winner.values.clone()).collect();
        }
    }

    fn winners(&self) -> impl DoubleEndedIterator<Item = &Attempt> {
        self.attempts.iter().filter(|attempt| attempt.outcome == RaceOutcome::Won)
    }

    /// Returns the text of the profile file, with the measurements as comments.
    ///
    /// # Errors
    /// If the configuration rejects a value.
    pub fn profile(&self) -> Result<String, BenchError> {
        let evidence_for = |key: &str| {
            let winner = self.winners().rfind(|winner| winner.values.contains_key(key));
            let rows = winner.into_iter().flat_map(|winner| &winner.metrics);
            rows.fold(
                "Measured during the search, compared with the best settings up to then:".to_owned(),
                |text, row| format!("{text}\n  {row}"),
            )
        };
        let evidence: Vec<String> = self.values.keys().map(|key| evidence_for(key)).collect();
        let values: Vec<_> = self
            .values
            .iter()
            .zip(&evidence)
            .map(|((key, value), reason)| (*key, *value, reason.as_str()))
            .collect();
        Ok(profile_text(&format!("{PROFILE_HEADER}.\n\n{self}"), &values)?)
    }

    /// Returns the flags of `bench append` for each load of the goal.
    fn bench_flags(&self) -> Vec<String> {
        let TuneOptions { goal, payload_bytes, offered_per_s, writers, .. } = self.options;
        let common_flags = format!("--payload {payload_bytes} --partitions {}", self.partitions);
        let flags = |kind: &LoopKind| match kind {
            LoopKind::Open => format!("--rate {offered_per_s} {common_flags}"),
            LoopKind::Closed => format!("--closed {writers} {common_flags}"),
        };
        goal.loop_kinds().iter().map(flags).collect()
    }
}

fn format_assignments<V: Display>(values: &BTreeMap<&str, V>) -> String {
    values.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

impl Display for Attempt {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let outcome = match &self.outcome {
            RaceOutcome::Won => "won",
            RaceOutcome::NoGain => "no gain",
            RaceOutcome::Worse => "worse",
            RaceOutcome::RoundsTooShort => "not tried: its effect needs longer rounds",
            RaceOutcome::OutOfTime => "undecided: out of time",
            RaceOutcome::Failed(error) => &format!("failed: {}", error.lines().next().unwrap_or_default()),
        };
        write!(f, "{}: {outcome}", format_assignments(&self.values))?;
        let decisive_row = match self.outcome {
            RaceOutcome::Won => self.metrics.iter().find(|row| row.outcome == ComparisonOutcome::Better),
            RaceOutcome::Worse => self.metrics.iter().find(|row| row.outcome == ComparisonOutcome::Worse),
            _ => self.metrics.first(),
        };
        let change = decisive_row.and_then(|row| Some((&row.metric, 100.0 * (row.estimate?.ratio - 1.0))));
        change.map_or(Ok(()), |(metric, percent)| write!(f, " ({metric} {percent:+.0} %)"))
    }
}

impl Display for TuneResult {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "goal   {}, searched for {} s", self.options.goal.name(), self.elapsed_s)?;
        self.bench_flags().iter().try_for_each(|flags| writeln!(f, "load   {flags}"))?;
        let Host { cores, cpu, kernel, device, device_model, write_cache, filesystem, .. } = &self.host;
        let disk: Vec<&str> = [device, device_model, write_cache, filesystem]
            .into_iter()
            .flatten()
            .map(String::as_str)
            .collect();
        writeln!(f, "host   {cores} × {cpu}, Linux {kernel}\ndisk   {}", disk.join(", "))?;
        writeln!(f, "build  {} {}", self.build.version, self.build.id)?;
        let base =
            if self.base.is_empty() { "the defaults".to_owned() } else { format_assignments(&self.base) };
        writeln!(f, "start  {base}\n\nEach candidate, compared with the best settings up to then:")?;
        self.attempts.iter().try_for_each(|attempt| writeln!(f, "  {attempt}"))?;
        writeln!(f)?;
        self.notes.iter().try_for_each(|note| writeln!(f, "note: {note}"))?;
        if self.attempts.iter().any(|attempt| attempt.outcome == RaceOutcome::OutOfTime) {
            writeln!(f, "note: raise --seconds to evaluate the remaining candidates")?;
        }
        if self.values.contains_key("node.shards") {
            writeln!(f, "note: the number of shards is fixed when a data directory is created")?;
        }
        if self.conclusion == Conclusion::NoWinner {
            writeln!(f, "Results with the starting configuration, which is unchanged:")?;
            self.metrics
                .iter()
                .try_for_each(|row| writeln!(f, "  {} {}", row.metric, format_number(row.a)))?;
        } else {
            let confidence = 100.0 * (1.0 - CONFIRMATION_ALPHA);
            writeln!(
                f,
                "All winning settings combined, in {} new pairs of rounds, at {confidence:.0} % confidence:",
                self.pairs
            )?;
            write!(f, "{}", Table(["before", "after"], &self.metrics))?;
        }
        match self.conclusion {
            Conclusion::Gain => {
                write!(f, "The gain is confirmed. The profile sets {}.", format_assignments(&self.values))
            }
            Conclusion::WithinNoise => {
                write!(f, "The gain is within the noise, so the profile sets no value.")
            }
            Conclusion::Loss => {
                write!(f, "One of the goal's metrics appears to be worse, so the profile sets no value.")
            }
            Conclusion::NoWinner => {
                write!(f, "No candidate won by more than the noise, so the profile sets no value.")
            }
        }
    }
}
