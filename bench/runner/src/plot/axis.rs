//! [`Axis`], a linear or logarithmic scale with labelled ticks at round values.

use super::Unit;
use core::ops::Range;
use plotters::coord::ranged1d::{KeyPointHint, NoDefaultFormatting, Ranged, ValueFormatter};

/// Values are clamped to this range, which bounds the number of ticks for any input.
const VALUE_RANGE: Range<f64> = 1e-3..1e15;

/// One axis of a chart.
#[derive(Clone, Debug)]
pub(crate) struct Axis {
    range: Range<f64>,
    logarithmic: bool,
    /// The value and the label of each tick.
    ticks: Vec<(f64, String)>,
}

impl Axis {
    /// A linear axis from 0 to the first tick above all values.
    pub(crate) fn from_zero(unit: Unit, values: impl IntoIterator<Item = f64>) -> Axis {
        // Leave 2 % of room above the highest value, and aim for five steps.
        let high = extent(values).end * 1.02;
        let step = round_step(high / 5.0);
        Axis::linear(unit, (high / step).ceil() * step, step)
    }

    /// A linear time axis from 0 to exactly `seconds`, with at most `steps` tick intervals.
    pub(crate) fn time(seconds: f64, steps: u32) -> Axis {
        let high = extent([seconds]).end;
        Axis::linear(Unit::Seconds, high, round_step(high / f64::from(steps)))
    }

    /// A linear axis from 0 to 100 %.
    pub(crate) fn percent() -> Axis {
        Axis::linear(Unit::Percent, 100.0, 50.0)
    }

    fn linear(unit: Unit, high: f64, step: f64) -> Axis {
        let ticks = (0..=(high / step + 1e-6) as u32).map(|n| f64::from(n) * step);
        let label = |tick: f64| (tick, if tick == 0.0 { "0".into() } else { unit.format(tick) });
        Axis { range: 0.0..high, logarithmic: false, ticks: ticks.map(label).collect() }
    }

    /// A logarithmic axis around the positive values. It ends at 1, 2 or 5 times a power of ten.
    pub(crate) fn logarithmic(unit: Unit, values: impl IntoIterator<Item = f64>) -> Axis {
        let values = extent(values);
        let round_values =
            || (-4..=16).flat_map(|power| [1.0, 2.0, 5.0].map(|mantissa| mantissa * 10f64.powi(power)));
        let low = round_values().rfind(|tick| *tick < values.start / 1.05).unwrap_or(VALUE_RANGE.start);
        let high = round_values().find(|tick| *tick > values.end * 1.05).unwrap_or(VALUE_RANGE.end);
        let ticks = round_values().filter(|tick| (low..=high).contains(tick));
        Axis {
            range: low..high,
            logarithmic: true,
            ticks: ticks.map(|tick| (tick, unit.format(tick))).collect(),
        }
    }

    /// A percentile axis on which each additional nine (p90, p99, p99.9) takes the same space. Its values come from
    /// [`nines`].
    pub(crate) fn percentiles(values: impl IntoIterator<Item = f64>) -> Axis {
        // The axis shows between two and seven nines.
        let high = extent(values).end.clamp(2.0, 7.0);
        let names = ["50", "90", "99", "99.9", "99.99", "99.999"]; // a longer label would overlap its neighbour
        let ticks = names.iter().zip([0.5, 0.9, 0.99, 0.999, 0.9999, 0.99999].map(nines));
        let ticks =
            ticks.filter(|(_, tick)| *tick <= high + 1e-6).map(|(name, tick)| (tick, format!("p{name}")));
        Axis { range: 0.0..high, logarithmic: false, ticks: ticks.collect() }
    }

    /// The position of a value, from 0 at the start of the axis to 1 at its end.
    pub(super) fn relative_position(&self, value: f64) -> f64 {
        let scale = |value: f64| if self.logarithmic { value.max(f64::MIN_POSITIVE).ln() } else { value };
        let start = scale(self.range.start);
        let end = scale(self.range.end);
        ((scale(value) - start) / (end - start)).clamp(0.0, 1.0)
    }
}

/// The position of a quantile on [`Axis::percentiles`]: 1 for 0.9, 2 for 0.99.
pub(crate) fn nines(quantile: f64) -> f64 {
    -(1.0 - quantile).log10()
}

/// Returns the range from the smallest to the largest positive value.
fn extent(values: impl IntoIterator<Item = f64>) -> Range<f64> {
    let values =
        values.into_iter().filter(|value| *value > 0.0).map(|v| v.clamp(VALUE_RANGE.start, VALUE_RANGE.end));
    values.map(|value| value..value).reduce(|a, b| a.start.min(b.start)..a.end.max(b.end)).unwrap_or(1.0..1.0)
}

/// Rounds `step` up to 1, 2 or 5 times a power of ten.
fn round_step(step: f64) -> f64 {
    let power = 10f64.powf(step.log10().floor());
    [1.0, 2.0, 5.0].into_iter().find(|mantissa| mantissa * power >= step * 0.99).unwrap_or(10.0) * power
}

impl Ranged for Axis {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (from, to): (i32, i32)) -> i32 {
        from + (f64::from(to - from) * self.relative_position(*value)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        // `plotters` asks separately for major (bold) and minor (light) grid lines. This axis has no minor lines.
        let ticks_max = if hint.weight().allow_light_points() { 0 } else { hint.max_num_points() };
        let mut ticks: Vec<f64> = self.ticks.iter().map(|(tick, _)| *tick).collect();
        let is_decade = |tick: &f64| (tick.log10() - tick.log10().round()).abs() < 1e-6;
        if self.logarithmic
            && ticks.len() > ticks_max
            && ticks.iter().filter(|tick| is_decade(tick)).count() > 1
        {
            ticks.retain(is_decade);
        }
        ticks.iter().copied().step_by(ticks.len().div_ceil(ticks_max.max(1)).max(1)).take(ticks_max).collect()
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

impl ValueFormatter<f64> for Axis {
    fn format_ext(&self, value: &f64) -> String {
        self.ticks.iter().find(|(tick, _)| tick == value).map(|(_, label)| label.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use plotters::coord::ranged1d::BoldPoints;

    fn labels(axis: Axis, ticks_max: usize) -> String {
        Vec::from_iter(axis.key_points(BoldPoints(ticks_max)).iter().map(|at| axis.format_ext(at))).join(", ")
    }

    #[test]
    fn ticks_are_round_and_enclose_values() {
        assert_eq!(labels(Axis::from_zero(Unit::Count, [3.0, 7300.0]), 9), "0, 2k, 4k, 6k, 8k");
        assert_eq!(
            labels(Axis::logarithmic(Unit::Micros, [0.0, 310.0, 1900.0]), 9),
            "200 µs, 500 µs, 1 ms, 2 ms"
        );
        assert_eq!(labels(Axis::percentiles([nines(0.999)]), 9), "p50, p90, p99, p99.9");
        assert_eq!(labels(Axis::time(3.4, 10), 9), "0, 0.5 s, 1 s, 1.5 s, 2 s, 2.5 s, 3 s");
    }

    #[test]
    fn short_axis_has_fewer_ticks() {
        assert_eq!(labels(Axis::from_zero(Unit::Count, [7300.0]), 4), "0, 4k, 8k");
        assert_eq!(labels(Axis::logarithmic(Unit::Micros, [90.0, 4e5]), 9), "100 µs, 1 ms, 10 ms, 100 ms");
    }

    #[test]
    fn axis_is_bounded_for_any_input() {
        let cases: [&[f64]; 5] = [&[], &[0.0], &[-1.0, f64::NAN], &[1e-300, 1e300], &[f64::INFINITY]];
        for values in cases {
            let iter = || values.iter().copied();
            for axis in [Axis::from_zero(Unit::Count, iter()), Axis::logarithmic(Unit::Micros, iter())] {
                assert!((2..=9).contains(&axis.key_points(BoldPoints(9)).len()), "{values:?}: {axis:?}");
                assert!(iter().all(|value| (10..=90).contains(&axis.map(&value, (10, 90)))), "{values:?}");
            }
        }
    }
}
