//! The comparison of one figure, and a table of such rows.

use super::Estimate;
use crate::report::{Report, Round, Spread, higher_is_better, number};
use core::fmt::{self, Display, Formatter};
use serde::Serialize;

/// How B did against A.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The whole confidence interval is on the good side.
    Better,
    /// The whole confidence interval is on the bad side.
    Worse,
    /// Of several figures, some are better and some are worse.
    Mixed,
    /// The confidence interval includes equality.
    NoDifference,
    /// There is no confidence interval.
    TooFewRounds,
}

impl Verdict {
    /// Sums up several figures.
    pub fn of_all<'a>(rows: impl IntoIterator<Item = &'a Row>) -> Verdict {
        rows.into_iter().fold(Verdict::TooFewRounds, |all, row| match (all, row.verdict) {
            (all, Verdict::TooFewRounds) => all,
            (Verdict::TooFewRounds | Verdict::NoDifference, one) => one,
            (all, one) if one == all || one == Verdict::NoDifference => all,
            _ => Verdict::Mixed,
        })
    }
}

impl Display for Verdict {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Verdict::Better => "better",
            Verdict::Worse => "worse",
            Verdict::Mixed => "better in some figures and worse in others",
            Verdict::NoDifference => "no difference",
            Verdict::TooFewRounds => "too few rounds",
        })
    }
}

/// One figure of A and B.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Row {
    /// The name of the figure, which ends with the unit of `a` and `b`.
    pub figure: String,
    /// The median of A's rounds.
    pub a: f64,
    /// The median of B's rounds.
    pub b: f64,
    /// The ratio B / A.
    #[serde(flatten)]
    pub estimate: Option<Estimate>,
    /// How B did.
    pub verdict: Verdict,
}

impl Row {
    /// Compares a figure of pairs of reports with one round each.
    pub(crate) fn of_turns(figure: &str, turns: &[[Report; 2]], alpha: f64) -> Row {
        let of = |report: &Report| value(report.rounds.first()?, figure);
        let pairs: Vec<[f64; 2]> = turns.iter().filter_map(|[a, b]| Some([of(a)?, of(b)?])).collect();
        let sides = [0, 1].map(|side| pairs.iter().map(|pair| pair[side]).collect());
        Row::new(figure, &sides, Estimate::of_pairs(&pairs, alpha))
    }

    /// Compares a figure of two separate runs.
    pub(super) fn of_runs(figure: &str, runs: [&Report; 2], alpha: f64, drift: f64) -> Row {
        let sides: [Vec<f64>; 2] =
            runs.map(|run| run.rounds.iter().filter_map(|round| value(round, figure)).collect());
        Row::new(figure, &sides, Estimate::of_runs(&sides[0], &sides[1], alpha, drift))
    }

    fn new(figure: &str, sides: &[Vec<f64>; 2], estimate: Option<Estimate>) -> Row {
        let verdict = match estimate {
            None => Verdict::TooFewRounds,
            Some(found) if found.ratio_low <= 1.0 && found.ratio_high >= 1.0 => Verdict::NoDifference,
            Some(found) if (found.ratio > 1.0) == higher_is_better(figure) => Verdict::Better,
            Some(_) => Verdict::Worse,
        };
        let [a, b] = sides.each_ref().map(|side| Spread::of(side).map_or(0.0, |spread| spread.median));
        Row { figure: figure.to_owned(), a, b, estimate, verdict }
    }

    /// Returns the factor by which B is better: the best guess, and the most that the interval allows.
    pub(crate) fn gain(&self) -> Option<[f64; 2]> {
        let found = self.estimate?;
        Some(match higher_is_better(&self.figure) {
            true => [found.ratio, found.ratio_high],
            false => [1.0 / found.ratio, 1.0 / found.ratio_low],
        })
    }

    /// Returns the change with its interval, in percent.
    fn change(&self) -> String {
        self.estimate.map_or_else(String::new, |found| {
            let [ratio, low, high] =
                [found.ratio, found.ratio_low, found.ratio_high].map(|r| 100.0 * (r - 1.0));
            format!("{ratio:+.1} % ({low:+.1} to {high:+.1})")
        })
    }
}

/// Returns a figure as a positive number, if the round has one.
fn value(round: &Round, figure: &str) -> Option<f64> {
    match round.figure(figure)? {
        value if value > 0.0 => Some(value),
        // A round that stalled is the worst one and must not be left out. It counts as one record.
        _ if higher_is_better(figure) && round.seconds >= f64::MIN_POSITIVE => Some(1.0 / round.seconds),
        _ => None,
    }
}

impl Display for Row {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} -> {}, {}", self.figure, number(self.a), number(self.b), self.change())
    }
}

/// Rows under the names of their two sides.
pub(crate) struct Table<'a>(pub(crate) [&'a str; 2], pub(crate) &'a [Row]);

impl Display for Table<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Table([a, b], rows) = self;
        let width = rows.iter().map(|row| row.figure.len()).max().unwrap_or(0);
        writeln!(f, "  {:width$} {a:>10} {b:>10}  {:28}  verdict", "", "change (interval)")?;
        for row in *rows {
            let (a, b) = (number(row.a), number(row.b));
            write!(f, "  {:width$} {a:>10} {b:>10}  {:28}  {}", row.figure, row.change(), row.verdict)?;
            match row.estimate.filter(|_| row.verdict == Verdict::NoDifference) {
                Some(found) => writeln!(f, " (would show {:.0} %)", found.resolution_percent.ceil())?,
                None => writeln!(f)?,
            }
        }
        Ok(())
    }
}
