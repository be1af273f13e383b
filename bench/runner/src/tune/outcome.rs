//! The result of a search: as JSON, as a page for people, and as a profile file.

use super::{Loop, TuneOptions};
use crate::compare::{Row, Table, Verdict};
use crate::error::BenchError;
use crate::host::Host;
use crate::report::{Build, Report, number};
use core::fmt::{self, Display, Formatter};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog::config::{Config, profile_text};

pub(super) const CONFIRMATION_ALPHA: f64 = 0.05;
/// The first words of each profile that a search writes.
pub const PROFILE_HEAD: &str = "Written by `tidelog tune`";

/// The result of a search.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct TuneResult {
    /// The goal and the loads.
    #[serde(flatten)]
    pub options: TuneOptions,
    /// Partitions written to.
    pub partitions: u64,
    /// The result of the confirmation.
    pub conclusion: Conclusion,
    /// The values of the profile. There are none unless the conclusion is a gain.
    pub values: BTreeMap<&'static str, &'static str>,
    /// The starting configuration (A) and the winners (B) in the confirmation. Without a winner, both sides are one
    /// round of the starting configuration.
    pub figures: Vec<Row>,
    /// The rounds of each side in the confirmation.
    pub pairs: usize,
    /// The candidates, in the order in which they were tried.
    pub attempts: Vec<Attempt>,
    /// The keys of the starting configuration that differ from their defaults.
    pub base: BTreeMap<&'static str, String>,
    /// The time that the search took.
    pub elapsed_s: u64,
    /// The machine.
    pub host: Host,
    /// The program that measured.
    pub build: Build,
    /// Caveats.
    pub notes: Vec<String>,
}

/// The result of the confirmation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Conclusion {
    /// A figure of the goal is better, and none is worse.
    Gain,
    /// The winners did not win again.
    WithinNoise,
    /// A figure of the goal is worse, or seems clearly worse.
    Loss,
    /// There was nothing to confirm.
    NoWinner,
}

/// The race of one candidate against the best configuration before it.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Attempt {
    /// The candidate.
    pub values: BTreeMap<&'static str, &'static str>,
    /// How the race ended.
    #[serde(flatten)]
    pub fate: RaceOutcome,
    /// The figures of the race. Those of a winner tend to overstate it.
    pub figures: Vec<Row>,
}

/// How a race ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case", tag = "fate", content = "error")]
pub enum RaceOutcome {
    /// The candidate was better.
    Won,
    /// The candidate was not clearly better.
    NoGain,
    /// A figure of the goal was worse.
    Worse,
    /// The values take effect at rolls of segments, and a round with enough of them would take too long.
    RoundsTooShort,
    /// The race could not end in time.
    OutOfTime,
    /// A node with these values did not run.
    Failed(String),
}

impl TuneResult {
    /// The result without a winner. `first` has a round of `base` for each load of the goal.
    pub(super) fn new(options: TuneOptions, base: &Config, first: &[Report]) -> TuneResult {
        let mut figures = Vec::new();
        for (&kind, report) in options.goal.loops().iter().zip(first) {
            let same = [[report.clone(), report.clone()]];
            let row = |figure: &&str| Row::of_turns(figure, &same, CONFIRMATION_ALPHA);
            figures.extend(options.goal.figures(kind).iter().map(row).chain(kind.written(&same)));
        }
        let Report { host, build, .. } = first[0].clone();
        let debug = "this is a debug build: tune with `cargo build --release`";
        TuneResult {
            options,
            partitions: base.cluster.partitions,
            conclusion: Conclusion::NoWinner,
            values: BTreeMap::new(),
            figures,
            pairs: 0,
            attempts: Vec::new(),
            base: base.changed().into_iter().collect(),
            elapsed_s: 0,
            notes: Vec::from_iter((build.optimised == Some(false)).then(|| debug.to_owned())),
            host,
            build,
        }
    }

    pub(super) fn conclude(&mut self, conclusion: Conclusion, pairs: usize, figures: Vec<Row>) {
        (self.conclusion, self.pairs, self.figures) = (conclusion, pairs, figures);
        if conclusion == Conclusion::Gain {
            self.values = self.winners().flat_map(|winner| winner.values.clone()).collect();
        }
    }

    fn winners(&self) -> impl DoubleEndedIterator<Item = &Attempt> {
        self.attempts.iter().filter(|attempt| attempt.fate == RaceOutcome::Won)
    }

    /// Returns the text of the profile file. The measurements are its comments.
    ///
    /// # Errors
    /// If the configuration refuses a value.
    pub fn profile(&self) -> Result<String, BenchError> {
        let evidence = |key: &str| {
            let winner = self.winners().rfind(|winner| winner.values.contains_key(key));
            let rows = winner.into_iter().flat_map(|winner| &winner.figures);
            rows.fold("In the search, against the best values before it:".to_owned(), |text, row| {
                format!("{text}\n  {row}")
            })
        };
        let evidence: Vec<String> = self.values.keys().map(|key| evidence(key)).collect();
        let values: Vec<_> = self
            .values
            .iter()
            .zip(&evidence)
            .map(|((key, value), why)| (*key, *value, why.as_str()))
            .collect();
        Ok(profile_text(&format!("{PROFILE_HEAD}.\n\n{self}"), &values)?)
    }

    /// Returns the flags of `bench append` for each load of the goal.
    fn loads(&self) -> Vec<String> {
        let TuneOptions { goal, payload_bytes, offered_per_s, writers, .. } = self.options;
        let rest = format!("--payload {payload_bytes} --partitions {}", self.partitions);
        let flags = |kind: &Loop| match kind {
            Loop::Open => format!("--rate {offered_per_s} {rest}"),
            Loop::Closed => format!("--closed {writers} {rest}"),
        };
        goal.loops().iter().map(flags).collect()
    }
}

fn assignments<V: Display>(values: &BTreeMap<&str, V>) -> String {
    values.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

impl Display for Attempt {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let fate = match &self.fate {
            RaceOutcome::Won => "won",
            RaceOutcome::NoGain => "no gain",
            RaceOutcome::Worse => "worse",
            RaceOutcome::RoundsTooShort => "not tried: its effect needs longer rounds",
            RaceOutcome::OutOfTime => "undecided: out of time",
            RaceOutcome::Failed(error) => &format!("failed: {}", error.lines().next().unwrap_or_default()),
        };
        write!(f, "{}: {fate}", assignments(&self.values))?;
        let decisive = match self.fate {
            RaceOutcome::Won => self.figures.iter().find(|row| row.verdict == Verdict::Better),
            RaceOutcome::Worse => self.figures.iter().find(|row| row.verdict == Verdict::Worse),
            _ => self.figures.first(),
        };
        let change = decisive.and_then(|row| Some((&row.figure, 100.0 * (row.estimate?.ratio - 1.0))));
        change.map_or(Ok(()), |(figure, percent)| write!(f, " ({figure} {percent:+.0} %)"))
    }
}

impl Display for TuneResult {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "goal   {}, searched for {} s", self.options.goal.name(), self.elapsed_s)?;
        self.loads().iter().try_for_each(|flags| writeln!(f, "load   {flags}"))?;
        let Host { cores, cpu, kernel, device, device_model, write_cache, filesystem, .. } = &self.host;
        let disk: Vec<&str> = [device, device_model, write_cache, filesystem]
            .into_iter()
            .flatten()
            .map(String::as_str)
            .collect();
        writeln!(f, "host   {cores} × {cpu}, Linux {kernel}\ndisk   {}", disk.join(", "))?;
        writeln!(f, "build  {} {}", self.build.version, self.build.id)?;
        let base = if self.base.is_empty() { "the defaults".to_owned() } else { assignments(&self.base) };
        writeln!(f, "start  {base}\n\nEach candidate against the best values before it:")?;
        self.attempts.iter().try_for_each(|attempt| writeln!(f, "  {attempt}"))?;
        writeln!(f)?;
        self.notes.iter().try_for_each(|note| writeln!(f, "note: {note}"))?;
        if self.attempts.iter().any(|attempt| attempt.fate == RaceOutcome::OutOfTime) {
            writeln!(f, "note: more --seconds would decide the remaining candidates")?;
        }
        if self.values.contains_key("node.shards") {
            writeln!(f, "note: the number of shards is fixed when a data directory is created")?;
        }
        if self.conclusion == Conclusion::NoWinner {
            writeln!(f, "Before and after are the same:")?;
            self.figures.iter().try_for_each(|row| writeln!(f, "  {} {}", row.figure, number(row.a)))?;
        } else {
            let confidence = 100.0 * (1.0 - CONFIRMATION_ALPHA);
            writeln!(
                f,
                "The winners together, in {} new pairs of rounds, at {confidence:.0} % confidence:",
                self.pairs
            )?;
            write!(f, "{}", Table(["before", "after"], &self.figures))?;
        }
        match self.conclusion {
            Conclusion::Gain => {
                write!(f, "The gain is confirmed. The profile sets {}.", assignments(&self.values))
            }
            Conclusion::WithinNoise => {
                write!(f, "The gain is within the noise, so the profile sets no value.")
            }
            Conclusion::Loss => write!(f, "A figure of the goal seems worse, so the profile sets no value."),
            Conclusion::NoWinner => {
                write!(f, "No candidate won by more than the noise, so the profile sets no value.")
            }
        }
    }
}
