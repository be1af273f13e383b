//! The comparison of one metric between systems A and B, and a text table of such comparisons.

use super::Estimate;
use crate::report::{Report, Round, Spread, higher_is_better};
use crate::statistics::format_number;
use core::fmt::{self, Display, Formatter};
use serde::Serialize;

/// How B performed relative to A.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ComparisonOutcome {
    /// The entire confidence interval favours B.
    Better,
    /// The entire confidence interval favours A.
    Worse,
    /// Some metrics are better and others are worse.
    Mixed,
    /// The confidence interval includes equality.
    NoDifference,
    /// There are too few rounds to compute a confidence interval.
    TooFewRounds,
}

impl ComparisonOutcome {
    /// Combines the outcomes of several metrics.
    pub fn combine<'a>(rows: impl IntoIterator<Item = &'a ComparisonRow>) -> ComparisonOutcome {
        rows.into_iter().fold(ComparisonOutcome::TooFewRounds, |combined, row| {
            match (combined, row.outcome) {
                (combined, ComparisonOutcome::TooFewRounds) => combined,
                (ComparisonOutcome::TooFewRounds | ComparisonOutcome::NoDifference, next) => next,
                (combined, next) if next == combined || next == ComparisonOutcome::NoDifference => combined,
                _ => ComparisonOutcome::Mixed,
            }
        })
    }
}

impl Display for ComparisonOutcome {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            ComparisonOutcome::Better => "better",
            ComparisonOutcome::Worse => "worse",
            ComparisonOutcome::Mixed => "better in some metrics and worse in others",
            ComparisonOutcome::NoDifference => "no difference",
            ComparisonOutcome::TooFewRounds => "too few rounds",
        })
    }
}

/// The comparison of one metric between A and B.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct ComparisonRow {
    /// The name of the metric, which ends with the unit of `a` and `b`.
    pub metric: String,
    /// The median of A's rounds.
    pub a: f64,
    /// The median of B's rounds.
    pub b: f64,
    /// The ratio B / A.
    #[serde(flatten)]
    pub estimate: Option<Estimate>,
    /// How B performed relative to A.
    pub outcome: ComparisonOutcome,
}

impl ComparisonRow {
    /// Compares a metric across interleaved pairs of single-round reports. `alpha` is the accepted probability of
    /// reporting a difference that does not exist.
    pub(crate) fn from_pairs(metric: &str, pairs: &[[Report; 2]], alpha: f64) -> ComparisonRow {
        let value_of = |report: &Report| positive_value(report.rounds.first()?, metric);
        let values: Vec<[f64; 2]> =
            pairs.iter().filter_map(|[a, b]| Some([value_of(a)?, value_of(b)?])).collect();
        let sides = [0, 1].map(|side| values.iter().map(|pair| pair[side]).collect());
        ComparisonRow::new(metric, &sides, Estimate::from_pairs(&values, alpha))
    }

    /// Compares a metric between two separate runs, between which the host's speed may have changed by the factor
    /// `drift`.
    pub(super) fn from_runs(metric: &str, runs: [&Report; 2], alpha: f64, drift: f64) -> ComparisonRow {
        let sides: [Vec<f64>; 2] =
            runs.map(|run| run.rounds.iter().filter_map(|round| positive_value(round, metric)).collect());
        ComparisonRow::new(metric, &sides, Estimate::from_runs(&sides[0], &sides[1], alpha, drift))
    }

    fn new(metric: &str, sides: &[Vec<f64>; 2], estimate: Option<Estimate>) -> ComparisonRow {
        let outcome = match estimate {
            None => ComparisonOutcome::TooFewRounds,
            Some(interval) if interval.ratio_low <= 1.0 && interval.ratio_high >= 1.0 => {
                ComparisonOutcome::NoDifference
            }
            Some(interval) if (interval.ratio > 1.0) == higher_is_better(metric) => ComparisonOutcome::Better,
            Some(_) => ComparisonOutcome::Worse,
        };
        let [a, b] = sides.each_ref().map(|side| Spread::of(side).map_or(0.0, |spread| spread.median));
        ComparisonRow { metric: metric.to_owned(), a, b, estimate, outcome }
    }

    /// Formats the change and its confidence interval, in percent.
    fn format_change(&self) -> String {
        self.estimate.map_or_else(String::new, |estimate| {
            let [ratio, low, high] =
                [estimate.ratio, estimate.ratio_low, estimate.ratio_high].map(|r| 100.0 * (r - 1.0));
            format!("{ratio:+.1} % ({low:+.1} to {high:+.1})")
        })
    }
}

/// Returns a round's value of a metric as a positive number, if the round has one.
fn positive_value(round: &Round, metric: &str) -> Option<f64> {
    match round.metric(metric)? {
        value if value > 0.0 => Some(value),
        // A stalled round is the worst case and must not be dropped, so it counts as if it had completed one record.
        _ if higher_is_better(metric) && round.seconds >= f64::MIN_POSITIVE => Some(1.0 / round.seconds),
        _ => None,
    }
}

impl Display for ComparisonRow {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {} -> {}, {}",
            self.metric,
            format_number(self.a),
            format_number(self.b),
            self.format_change()
        )
    }
}

/// A text table of comparison rows. The first field holds the column titles for sides A and B.
pub(crate) struct Table<'a>(pub(crate) [&'a str; 2], pub(crate) &'a [ComparisonRow]);

impl Display for Table<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Table([a, b], rows) = self;
        let width = rows.iter().map(|row| row.metric.len()).max().unwrap_or(0);
        writeln!(f, "  {:width$} {a:>10} {b:>10}  {:28}  result", "", "change (interval)")?;
        for row in *rows {
            let a = format_number(row.a);
            let b = format_number(row.b);
            write!(
                f,
                "  {:width$} {a:>10} {b:>10}  {:28}  {}",
                row.metric,
                row.format_change(),
                row.outcome
            )?;
            match row.estimate.filter(|_| row.outcome == ComparisonOutcome::NoDifference) {
                Some(estimate) => {
                    writeln!(f, " (detection limit: {:.0} %)", estimate.resolution_percent.ceil())?
                }
                None => writeln!(f)?,
            }
        }
        Ok(())
    }
}
