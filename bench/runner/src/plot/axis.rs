//! [`Axis`]: a scale with round, labelled ticks.

use super::Unit;
use core::ops::Range;
use plotters::coord::ranged1d::{KeyPointHint, NoDefaultFormatting, Ranged, ValueFormatter};

/// Values outside this range are drawn at its ends. It bounds the number of ticks for any input.
const VALUES: Range<f64> = 1e-3..1e15;

/// One axis of a chart.
#[derive(Clone, Debug)]
pub(crate) struct Axis {
    range: Range<f64>,
    logarithmic: bool,
    ticks: Vec<(f64, String)>,
}

impl Axis {
    /// A linear axis from 0 to the first tick above all values.
    pub(crate) fn from_zero(unit: Unit, values: impl IntoIterator<Item = f64>) -> Axis {
        let high = extent(values).end * 1.02;
        let step = round_step(high / 5.0);
        Axis::linear(unit, (high / step).ceil() * step, step)
    }

    /// A linear axis of time, from 0 to exactly `seconds`, with at most `steps` steps.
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
        let label = |at: f64| (at, if at == 0.0 { "0".into() } else { unit.text(at) });
        Axis { range: 0.0..high, logarithmic: false, ticks: ticks.map(label).collect() }
    }

    /// A logarithmic axis around the positive values. It ends at 1, 2 or 5 times a power of ten.
    pub(crate) fn logarithmic(unit: Unit, values: impl IntoIterator<Item = f64>) -> Axis {
        let values = extent(values);
        let round = || (-4..=16).flat_map(|power| [1.0, 2.0, 5.0].map(|lead| lead * 10f64.powi(power)));
        let low = round().rfind(|at| *at < values.start / 1.05).unwrap_or(VALUES.start);
        let high = round().find(|at| *at > values.end * 1.05).unwrap_or(VALUES.end);
        let ticks = round().filter(|at| (low..=high).contains(at));
        Axis { range: low..high, logarithmic: true, ticks: ticks.map(|at| (at, unit.text(at))).collect() }
    }

    /// An axis of percentiles, on which each further nine takes the same space. Its values come from [`nines`].
    pub(crate) fn percentiles(values: impl IntoIterator<Item = f64>) -> Axis {
        let high = extent(values).end.clamp(2.0, 7.0);
        let names = ["50", "90", "99", "99.9", "99.99", "99.999"]; // a longer name would touch its neighbour
        let ticks = names.iter().zip([0.5, 0.9, 0.99, 0.999, 0.9999, 0.99999].map(nines));
        let ticks = ticks.filter(|(_, at)| *at <= high + 1e-6).map(|(name, at)| (at, format!("p{name}")));
        Axis { range: 0.0..high, logarithmic: false, ticks: ticks.collect() }
    }

    /// The position of a value, from 0 at the start of the axis to 1 at its end.
    pub(super) fn share(&self, value: f64) -> f64 {
        let scale = |value: f64| if self.logarithmic { value.max(f64::MIN_POSITIVE).ln() } else { value };
        let (start, end) = (scale(self.range.start), scale(self.range.end));
        ((scale(value) - start) / (end - start)).clamp(0.0, 1.0)
    }
}

/// The position of a quantile on [`Axis::percentiles`]: 1 for 0.9, 2 for 0.99.
pub(crate) fn nines(quantile: f64) -> f64 {
    -(1.0 - quantile).log10()
}

/// The least and the greatest of the positive values.
fn extent(values: impl IntoIterator<Item = f64>) -> Range<f64> {
    let values = values.into_iter().filter(|value| *value > 0.0).map(|v| v.clamp(VALUES.start, VALUES.end));
    values.map(|value| value..value).reduce(|a, b| a.start.min(b.start)..a.end.max(b.end)).unwrap_or(1.0..1.0)
}

/// The least of 1, 2 and 5 times a power of ten that is not below `step`.
fn round_step(step: f64) -> f64 {
    let power = 10f64.powf(step.log10().floor());
    [1.0, 2.0, 5.0].into_iter().find(|lead| lead * power >= step * 0.99).unwrap_or(10.0) * power
}

impl Ranged for Axis {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (from, to): (i32, i32)) -> i32 {
        from + (f64::from(to - from) * self.share(*value)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        let room = if hint.weight().allow_light_points() { 0 } else { hint.max_num_points() };
        let mut ticks: Vec<f64> = self.ticks.iter().map(|(at, _)| *at).collect();
        let is_decade = |at: &f64| (at.log10() - at.log10().round()).abs() < 1e-6;
        if self.logarithmic && ticks.len() > room && ticks.iter().filter(|at| is_decade(at)).count() > 1 {
            ticks.retain(is_decade);
        }
        ticks.iter().copied().step_by(ticks.len().div_ceil(room.max(1)).max(1)).take(room).collect()
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

impl ValueFormatter<f64> for Axis {
    fn format_ext(&self, value: &f64) -> String {
        self.ticks.iter().find(|(at, _)| at == value).map(|(_, label)| label.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use plotters::coord::ranged1d::BoldPoints;

    fn labels(axis: Axis, room: usize) -> String {
        Vec::from_iter(axis.key_points(BoldPoints(room)).iter().map(|at| axis.format_ext(at))).join(", ")
    }

    #[test]
    fn ticks_are_round_and_enclose_the_values() {
        assert_eq!(labels(Axis::from_zero(Unit::Count, [3.0, 7300.0]), 9), "0, 2k, 4k, 6k, 8k");
        assert_eq!(
            labels(Axis::logarithmic(Unit::Micros, [0.0, 310.0, 1900.0]), 9),
            "200 µs, 500 µs, 1 ms, 2 ms"
        );
        assert_eq!(labels(Axis::percentiles([nines(0.999)]), 9), "p50, p90, p99, p99.9");
        assert_eq!(labels(Axis::time(3.4, 10), 9), "0, 0.5 s, 1 s, 1.5 s, 2 s, 2.5 s, 3 s");
    }

    #[test]
    fn a_short_axis_has_fewer_ticks() {
        assert_eq!(labels(Axis::from_zero(Unit::Count, [7300.0]), 4), "0, 4k, 8k");
        assert_eq!(labels(Axis::logarithmic(Unit::Micros, [90.0, 4e5]), 9), "100 µs, 1 ms, 10 ms, 100 ms");
    }

    #[test]
    fn any_values_give_a_bounded_axis() {
        let cases: [&[f64]; 5] = [&[], &[0.0], &[-1.0, f64::NAN], &[1e-300, 1e300], &[f64::INFINITY]];
        for values in cases {
            let of = || values.iter().copied();
            for axis in [Axis::from_zero(Unit::Count, of()), Axis::logarithmic(Unit::Micros, of())] {
                assert!((2..=9).contains(&axis.key_points(BoldPoints(9)).len()), "{values:?}: {axis:?}");
                assert!(of().all(|value| (10..=90).contains(&axis.map(&value, (10, 90)))), "{values:?}");
            }
        }
    }
}
