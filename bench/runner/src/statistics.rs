//! The arithmetic that measurements and reports share: the [`Spread`] of a metric, ratios, and rounding.

use core::fmt::{self, Display, Formatter};
use serde::Serialize;

/// The median and the range of a metric over the rounds.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Spread {
    /// The lowest value.
    pub min: f64,
    /// The median.
    pub median: f64,
    /// The highest value.
    pub max: f64,
}

impl Spread {
    /// Returns the spread of `values`, or `None` if there are none.
    pub fn of(values: &[f64]) -> Option<Spread> {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let min = *sorted.first()?;
        let max = *sorted.last()?;
        let count = sorted.len();
        Some(Spread { min, median: (sorted[(count - 1) / 2] + sorted[count / 2]) / 2.0, max })
    }
}

impl Display for Spread {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.pad(&format!(
            "{} ({} to {})",
            format_number(self.median),
            format_number(self.min),
            format_number(self.max)
        ))
    }
}

/// Returns `a / b`, or 0 if `b` is not positive.
pub(crate) fn ratio(a: f64, b: f64) -> f64 {
    if b > 0.0 { a / b } else { 0.0 }
}

/// Rounds `value` to `digits` decimals.
pub(crate) fn rounded(value: f64, digits: i32) -> f64 {
    let scale = 10f64.powi(digits);
    (value * scale).round() / scale
}

/// Formats a number with up to two decimals, using fewer for larger values.
pub(crate) fn format_number(value: f64) -> String {
    let digits = match value.abs() {
        100.0.. => 0,
        10.0.. => 1,
        _ => 2,
    };
    format!("{value:.digits$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_odd_and_even_counts() {
        assert_eq!(Spread::of(&[]), None);
        assert_eq!(Spread::of(&[5.0, 1.0, 3.0]), Some(Spread { min: 1.0, median: 3.0, max: 5.0 }));
        assert_eq!(Spread::of(&[5.0, 1.0, 3.0, 4.0]).unwrap().median, 3.5);
    }
}
